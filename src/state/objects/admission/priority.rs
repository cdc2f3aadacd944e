//! Priority: resolves a pod's PriorityClass, which must exist for a user's pod, into the priority used for scheduling
//! and eviction. At most one class is the global default.

use std::sync::Arc;

use serde_json::Value;

use super::Request;
use crate::{ListOptions, Registry};
use phalanx_api::cause::Cause;
use phalanx_api::{Object, Status, meta, priority};

/// # Errors
/// 403 if a user's pod names a missing class, or if a pod contradicts its class.
pub(super) async fn admit(registry: &Registry, request: &Request<'_>, pod: &mut Object) -> Result<(), Status> {
    let refused = |pod: &Object, why: &str| Status::forbidden(request.kind, meta::name(pod), why);
    let name = pod["spec"]["priorityClassName"].as_str().unwrap_or_default().to_owned();
    let (all, named);
    let class = match name.as_str() {
        "" => {
            all = classes(registry).await?;
            priority::global_default(&all).unwrap_or(&Value::Null)
        }
        name => {
            named = find(registry, name).await?;
            match named.as_deref() {
                Some(class) => class,
                None if request.by_user => {
                    let why = format!("no PriorityClass with name {name} was found");
                    return Err(refused(pod, &why).caused_by(Cause::MissingPriorityClass));
                }
                // Keep templates working that were stored before PriorityClasses were supported.
                None => &Value::Null,
            }
        }
    };
    // A controller's pod comes from a user's template. Without a class, it must not get a higher priority than the user
    // could set directly.
    let is_for_user = !request.by_user && meta::controller(pod).is_some();
    if class.is_null() && is_for_user && pod["spec"]["priority"].as_i64().is_some_and(|given| given > 0) {
        meta::child_mut(pod, "spec").insert("priority".to_owned(), 0.into());
    }
    priority::admit(pod, class, request.by_user).map_err(|why| refused(pod, &why))
}

async fn find(registry: &Registry, name: &str) -> Result<Option<Arc<Object>>, Status> {
    let Some(kind) = registry.kinds.by_kind("scheduling.k8s.io", "v1", "PriorityClass") else { return Ok(None) };
    if let Some(class) = registry.consult(kind, None, name).await? {
        return Ok(Some(class));
    }
    // The system classes also apply in a cluster that was created before classes were stored.
    if let Some(class) = priority::system_classes().find(|class| meta::name(class) == name) {
        return Ok(Some(Arc::new(class)));
    }
    // Confirm with a linearizable read before rejecting.
    Ok(Status::found(registry.get(kind, None, name).await)?.map(Arc::new))
}

async fn classes(registry: &Registry) -> Result<Arc<Vec<Object>>, Status> {
    let Some(kind) = registry.kinds.by_kind("scheduling.k8s.io", "v1", "PriorityClass") else {
        return Ok(Arc::default());
    };
    match registry.classes.objects(&*registry.store, kind) {
        Some(classes) => Ok(classes),
        // The cache is unavailable. A list returns the cause as an error.
        None => Ok(Arc::new(registry.list(kind, None, &ListOptions::local()).await?.items)),
    }
}

/// # Errors
/// 403 for a second global default class.
pub(super) async fn admit_class(registry: &Registry, request: &Request<'_>, class: &Object) -> Result<(), Status> {
    if class["globalDefault"] != Value::Bool(true) {
        return Ok(());
    }
    let Some(kind) = registry.kinds.by_kind("scheduling.k8s.io", "v1", "PriorityClass") else { return Ok(()) };
    // Use a linearizable read, because a rejection must not be based on stale data.
    let classes = registry.list(kind, None, &ListOptions::default()).await?.items;
    let Some(other) = priority::global_default(&classes) else { return Ok(()) };
    let other = meta::name(other);
    let why = format!("PriorityClass {other} is already marked as default. Only one default can exist");
    Err(Status::forbidden(request.kind, meta::name(class), &why))
}
