//! RuntimeClass: checks that a pod's class exists, and applies its scheduling constraints and overhead.

use std::sync::Arc;

use super::Request;
use crate::Registry;
use phalanx_api::{Object, Status, meta, runtime_class};

/// # Errors
/// 403 if the class does not exist or the pod contradicts it.
pub(super) async fn admit(registry: &Registry, request: &Request<'_>, pod: &mut Object) -> Result<(), Status> {
    let kind = request.kind;
    let refused = |pod: &Object, why: &str| Status::forbidden(kind, meta::name(pod), why);
    let name = pod["spec"]["runtimeClassName"].as_str().filter(|name| !name.is_empty());
    let class = match (name, registry.kinds.by_kind("node.k8s.io", "v1", "RuntimeClass")) {
        (Some(name), Some(classes)) => match registry.consult(classes, None, name).await? {
            Some(class) => class,
            None => {
                // Use a linearizable read, because a rejection must not be based on stale data.
                let found = registry.get(classes, None, name).await;
                Arc::new(found.map_err(|status| match status.http_code() {
                    404 => refused(pod, &format!("pod rejected: RuntimeClass {name:?} not found")),
                    _ => status,
                })?)
            }
        },
        _ => Arc::default(),
    };
    runtime_class::admit(pod, &class).map_err(|why| refused(pod, &why))
}
