//! RuntimeClass: checks that a pod's class exists, and applies its scheduling constraints and overhead.
//! Also finds a pod's runtime for Pod Security.

use std::sync::Arc;

use super::Request;
use crate::Registry;
use phalanx_api::cause::Cause;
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
                Arc::new(found.map_err(|status| {
                    match status.http_code() {
                        404 => refused(pod, &format!("pod rejected: RuntimeClass {name:?} not found"))
                            .caused_by(Cause::MissingRuntimeClass),
                        _ => status,
                    }
                })?)
            }
        },
        _ => Arc::default(),
    };
    runtime_class::admit(pod, &class).map_err(|why| refused(pod, &why))
}

/// Returns the runtime of a pod or a template, if it is [privileged](runtime_class::privileged) wherever the pod can
/// run. If that depends on a node that is yet to be chosen, the scheduler avoids such nodes.
pub(super) async fn privileged(
    registry: &Registry,
    pod: &Object,
    is_pod: bool,
) -> Result<Option<&'static str>, Status> {
    let kind = |group, name| registry.kinds.by_kind(group, "v1", name).ok_or_else(Status::unknown_resource);
    let named = |field: &str| pod["spec"][field].as_str().filter(|name| !name.is_empty());

    let name = named("runtimeClassName");
    let class = match name {
        Some(name) if !is_pod => registry.consult(kind("node.k8s.io", "RuntimeClass")?, None, name).await?,
        _ => None,
    };
    let recorded = meta::annotation(pod, runtime_class::HANDLER).filter(|_| is_pod);
    let handler = class.as_ref().and_then(|class| class["handler"].as_str()).or(recorded).or(name);
    let on = |node: &Object| runtime_class::privileged(handler, |key| meta::label(node, key));

    let nodes = kind("", "Node")?;
    if let Some(name) = named("nodeName") {
        return Ok(match registry.consult(nodes, None, name).await? {
            Some(node) => on(&node),
            None => on(&Status::found(registry.get(nodes, None, name).await)?.unwrap_or_default()),
        });
    }
    if handler == Some(runtime_class::TASK)
        && registry.consult_all(nodes, None).await?.iter().any(|node| on(node).is_none())
    {
        return Ok(None);
    }
    Ok(on(&Object::Null))
}
