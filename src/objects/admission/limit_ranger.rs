//! LimitRanger: applies the namespace's default requests and limits to new pods, and enforces its bounds on new pods
//! and claims. The rules are in [`phalanx_api::limits`].

use std::sync::Arc;

use super::Request;
use crate::{ListOptions, Registry};
use phalanx_api::{Object, Status, limits, meta, set_defaults};

/// # Errors
/// 403 if the object requests too little or too much.
pub(super) async fn admit(registry: &Registry, request: &Request<'_>, object: &mut Object) -> Result<(), Status> {
    let known = ranges(registry, request).await?;
    if known.is_empty() {
        return Ok(());
    }
    let given = object.clone();
    if complete(request, object, &known).is_ok() {
        return Ok(());
    }
    *object = given;
    complete(request, object, &newest(registry, request).await?)
}

/// Like [`admit`], for an existing object.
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

fn complete(request: &Request<'_>, object: &mut Object, ranges: &[Object]) -> Result<(), Status> {
    if request.kind.is("", "Pod") && limits::complete(object, ranges) {
        // The QoS class depends on the requests and limits, so it must be recomputed.
        meta::child_mut(object, "status").remove("qosClass");
        set_defaults(request.kind, object);
    }
    refuse(request, object, ranges)
}

fn refuse(request: &Request<'_>, object: &Object, ranges: &[Object]) -> Result<(), Status> {
    limits::check(object, ranges).map_err(|why| Status::forbidden(request.kind, meta::name(object), &why))
}
