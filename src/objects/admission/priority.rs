//! Priority: a class that a user's pod names must exist, and says what the pod is worth, for the scheduler and when its node runs short of
//! something. One class at most is that of pods without any.

use std::sync::Arc;

use serde_json::Value;

use super::Request;
use crate::{ListOptions, Registry};
use phalanx_api::{Object, Status, meta, priority};

/// # Errors
/// 403 in Kubernetes' words for a user's pod whose class does not exist, and for one that contradicts its class.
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
                    return Err(refused(pod, &format!("no PriorityClass with name {name} was found")));
                }
                // A template that was stored before there were classes goes on.
                None => &Value::Null,
            }
        }
    };
    // A controller makes what a user has written into a template. Without a class that is worth no more than if he made it himself.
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
    // A cluster of before classes were stored has the system's all the same.
    if let Some(class) = priority::system_classes().find(|class| meta::name(class) == name) {
        return Ok(Some(Arc::new(class)));
    }
    // Refused only by the newest state's word.
    Ok(Status::found(registry.get(kind, None, name).await)?.map(Arc::new))
}

async fn classes(registry: &Registry) -> Result<Arc<Vec<Object>>, Status> {
    let Some(kind) = registry.kinds.by_kind("scheduling.k8s.io", "v1", "PriorityClass") else {
        return Ok(Arc::default());
    };
    match registry.classes.objects(&*registry.store, kind) {
        Some(classes) => Ok(classes),
        // It says why they cannot be read.
        None => Ok(Arc::new(registry.list(kind, None, &ListOptions::local()).await?.items)),
    }
}

/// # Errors
/// 403 for a second class that is everybody's.
pub(super) async fn admit_class(registry: &Registry, request: &Request<'_>, class: &Object) -> Result<(), Status> {
    if class["globalDefault"] != Value::Bool(true) {
        return Ok(());
    }
    let Some(kind) = registry.kinds.by_kind("scheduling.k8s.io", "v1", "PriorityClass") else { return Ok(()) };
    // Refused only by the newest state's word.
    let classes = registry.list(kind, None, &ListOptions::default()).await?.items;
    let Some(other) = priority::global_default(&classes) else { return Ok(()) };
    let other = meta::name(other);
    let why = format!("PriorityClass {other} is already marked as default. Only one default can exist");
    Err(Status::forbidden(request.kind, meta::name(class), &why))
}
