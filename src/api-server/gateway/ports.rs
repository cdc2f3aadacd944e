//! `GET /phalanx/v1/ports/NAMESPACE/pods/NAME` and `.../services/NAME`: what the nodes observe of an object's ports now.
//!
//! Allowed for whoever may get that object. The caller cannot choose the ports, so the route scans nothing.

use std::collections::BTreeSet;

use axum::response::Response;
use futures::future::join_all;
use phalanx_api::rbac::Ask;
use phalanx_api::reports::{FailedBind, PORTS_PATH, PodPorts, Protocol};
use phalanx_api::{Object, Status, meta};
use phalanx_objects::ListOptions;
use phalanx_why::text::{list_at, str_at};
use serde_json::json;

use super::negotiate::Encoding;
use super::respond;
use super::routes::Gate;
use super::user::User;

/// The most ports of one pod that are checked.
const PORTS_MAX: usize = 128;
/// The most Services of a namespace that are searched for a pod's ports.
const SERVICES_MAX: usize = 500;
/// The most nodes that are asked about a Service, and how many at once.
const NODES_MAX: usize = 64;
const NODES_AT_ONCE: usize = 4;

/// Returns the namespace, resource and name, if `path` is that of this route.
pub fn object(path: &str) -> Option<[&str; 3]> {
    let parts: Vec<&str> = path.strip_prefix(PORTS_PATH)?.split('/').collect();
    let ["", namespace, resource @ ("pods" | "services"), name] = parts[..] else { return None };
    (!namespace.is_empty() && !name.is_empty()).then_some([namespace, resource, name])
}

pub async fn answer(gate: &Gate, user: &User, [namespace, resource, name]: [&str; 3]) -> Result<Response, Status> {
    let ask = Ask::Resource { verb: "get", group: "", resource, subresource: "", namespace, name };
    let _place = gate.place(user, &ask).await?;
    if !gate.authorizer.decide(user, &ask).await?.allowed {
        return Err(user.refused(&ask, ""));
    }

    let kind = gate.registry.kinds().by_resource("", "v1", resource).ok_or_else(Status::unknown_resource)?;
    let object = gate.registry.get(kind, Some(namespace), name).await?;
    let report = match resource {
        "pods" => json!(of_pod(gate, &object).await?),
        _ => json!(of_service(gate, namespace, name).await?),
    };
    Ok(respond::value(200, Encoding::Json, &report))
}

async fn of_pod(gate: &Gate, pod: &Object) -> Result<PodPorts, Status> {
    let node = str_at(pod, "/spec/nodeName");
    if node.is_empty() {
        return Err(Status::bad_request(format!("pod {} has no node yet", meta::name(pod))));
    }

    let services = list(gate, "services", Some(meta::namespace(pod)), SERVICES_MAX).await?;
    let ports: BTreeSet<(Protocol, u16)> = phalanx_why::ports_in_use(pod, &services).take(PORTS_MAX).collect();
    gate.node_access.pod_ports(node, meta::uid(pod), ports).await
}

/// The ports that no node has opened. Nodes that share a machine compete for each port, so one is enough.
async fn of_service(gate: &Gate, namespace: &str, name: &str) -> Result<Vec<FailedBind>, Status> {
    let mut nodes = list(gate, "nodes", None, NODES_MAX).await?;
    let mut doubt = (nodes.len() == NODES_MAX).then(|| Status::internal("there are too many nodes to ask them all"));
    nodes.retain(|node| {
        list_at(node, "/status/conditions").iter().any(|state| state["type"] == "Ready" && state["status"] == "True")
    });

    let mut common: Option<Vec<FailedBind>> = None;
    for nodes in nodes.chunks(NODES_AT_ONCE) {
        let asked = nodes.iter().map(|node| gate.node_access.failed_binds(meta::name(node), namespace, name));
        for answer in join_all(Vec::from_iter(asked)).await {
            match (answer, &mut common) {
                (Ok(own), Some(common)) => common.retain(|bind| own.iter().any(|own| own.socket == bind.socket)),
                (Ok(own), None) => common = Some(own),
                (Err(status), _) => doubt = Some(status),
            }
        }

        if common.as_ref().is_some_and(Vec::is_empty) {
            return Ok(Vec::new());
        }
    }

    match doubt {
        Some(status) => Err(status),
        None => common.ok_or_else(|| Status::internal("no node is ready")),
    }
}

async fn list(gate: &Gate, resource: &str, namespace: Option<&str>, limit: usize) -> Result<Vec<Object>, Status> {
    let kind = gate.registry.kinds().by_resource("", "v1", resource).ok_or_else(Status::unknown_resource)?;
    Ok(gate.registry.list(kind, namespace, &ListOptions { limit, ..ListOptions::default() }).await?.items)
}
