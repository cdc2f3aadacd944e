//! LimitRanger: applies the namespace's default requests and limits to new pods, and enforces its bounds on new pods
//! and claims. The rules are in [`phalanx_api::limits`].

use std::sync::Arc;

use super::Request;
use crate::{ListOptions, Registry};
use phalanx_api::cause::Cause;
use phalanx_api::{Object, Status, limits, meta, set_defaults};

/// Applies the defaults to a new pod. A webhook may still bring it within the bounds, so they are checked later.
pub(super) async fn admit(registry: &Registry, request: &Request<'_>, pod: &mut Object) -> Result<(), Status> {
    let known = ranges(registry, request).await?;
    if known.is_empty() {
        return Ok(());
    }

    let given = pod.clone();
    complete(request, pod, &known);
    if limits::check(pod, &known).is_err() {
        *pod = given;
        complete(request, pod, &newest(registry, request).await?);
    }
    Ok(())
}

/// # Errors
/// 403 if the pod or claim requests too little or too much.
pub(super) async fn check(registry: &Registry, request: &Request<'_>, object: &Object) -> Result<(), Status> {
    if refuse(request, object, &ranges(registry, request).await?).is_ok() {
        return Ok(());
    }
    refuse(request, object, &newest(registry, request).await?)
}

async fn ranges(registry: &Registry, request: &Request<'_>) -> Result<Arc<Vec<Object>>, Status> {
    let Some(kind) = registry.kinds.by_kind("", "v1", "LimitRange") else { return Ok(Arc::default()) };
    registry.consult_all(kind, Some(request.namespace)).await
}

/// The latest LimitRanges. A rejection must never be based on stale data.
async fn newest(registry: &Registry, request: &Request<'_>) -> Result<Vec<Object>, Status> {
    let Some(kind) = registry.kinds.by_kind("", "v1", "LimitRange") else { return Ok(Vec::new()) };
    Ok(registry.list(kind, Some(request.namespace), &ListOptions::default()).await?.items)
}

fn complete(request: &Request<'_>, pod: &mut Object, ranges: &[Object]) {
    if limits::complete(pod, ranges) {
        // The QoS class depends on the requests and limits, so it must be recomputed.
        meta::child_mut(pod, "status").remove("qosClass");
        set_defaults(request.kind, pod);
    }
}

fn refuse(request: &Request<'_>, object: &Object, ranges: &[Object]) -> Result<(), Status> {
    limits::check(object, ranges)
        .map_err(|why| Status::forbidden(request.kind, meta::name(object), &why).caused_by(Cause::LimitRangeViolated))
}
