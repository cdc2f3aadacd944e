//! `metrics.k8s.io`: the current usage of nodes and pods, as shown by `kubectl top`.
//!
//! ```text
//! requested objects (names, labels, nodes) ──▶ their nodes, queried concurrently ──▶ NodeMetrics, PodMetrics
//! ```
//! Nothing is stored. A node that does not respond in time is omitted along with its pods, and does not delay the
//! others. A request for one node with `?past=true`, a Phalanx extension, also returns its last hour. Called by
//! `routes`.
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use axum::http::HeaderMap;
use axum::response::Response;
use serde_json::{Value, json};

use super::negotiate::form;
use super::request::{self, Query, ResourceRequest, Verb};
use super::respond;
use super::routes::Gate;
use phalanx_agent_api::usage::{NodeUsage, PastUsage, Usage};
use phalanx_api::table::ListMeta;
use phalanx_api::{Kind, Kinds, Object, Status, meta};

pub const GROUP: &str = "metrics.k8s.io";
const VERSION: &str = "v1beta1";
/// The parameter for a node's last hour.
const PAST: &str = "past";
const NODES: &str = "nodes";
const PODS: &str = "pods";

/// Adds the metrics kinds, which are selected like the objects that they describe.
pub fn beside(kinds: &Kinds) -> Arc<Kinds> {
    let measured = [(NODES, "NodeMetrics"), (PODS, "PodMetrics")].into_iter().filter_map(|(plural, kind)| {
        let about = kinds.by_resource("", "v1", plural)?;
        Some(Kind {
            group: GROUP.to_owned(),
            version: VERSION.to_owned(),
            kind: kind.to_owned(),
            singular: String::new(),
            short_names: Vec::new(),
            categories: Vec::new(),
            verbs: vec!["get".to_owned(), "list".to_owned()],
            subresources: Vec::new(),
            ..Kind::clone(about)
        })
    });
    Arc::new(measured.fold(kinds.clone(), Kinds::with))
}

pub async fn serve(
    gate: &Gate,
    wanted: &ResourceRequest,
    headers: &HeaderMap,
    query: &Query,
) -> Result<Response, Status> {
    let form = form(headers, query)?;
    let (kind, namespace) = (&wanted.kind, wanted.namespace.as_deref());
    let about = gate.registry.kinds().by_resource("", "v1", &kind.plural).ok_or_else(Status::unknown_resource)?;
    if wanted.verb == Verb::Get {
        let missing = |status: Status| if status.code == 404 { Status::not_found(kind, &wanted.name) } else { status };
        let object = gate.registry.get(about, namespace, &wanted.name).await.map_err(missing)?;
        let measured = measure(gate, kind, &[object]).await.pop();
        let mut measured = measured.ok_or_else(|| Status::not_found(kind, &wanted.name))?;
        if kind.plural == NODES && query.flag(PAST) {
            // The current usage is useful without the history.
            let past = gate.node_access.past_usage(&wanted.name).await.unwrap_or_default();
            let moment = |of: &PastUsage| json!({"timestamp": meta::time(of.at), "usage": quantities(of.usage)});
            measured[PAST] = past.iter().map(moment).collect();
        }
        return Ok(respond::value(200, form.encoding, &form.object(kind, measured)));
    }
    let list = gate.registry.list(about, namespace, &request::list_options(about, query)?).await?;
    let measured = measure(gate, kind, &list.items).await;
    let page = ListMeta { continue_token: &list.continue_token, ..ListMeta::default() };
    Ok(respond::value(200, form.encoding, &form.list(kind, measured, &page)))
}

/// The metrics of those objects whose nodes respond.
async fn measure(gate: &Gate, kind: &Kind, objects: &[Object]) -> Vec<Object> {
    let place = |object: &Object| match kind.plural.as_str() {
        NODES => meta::name(object).to_owned(),
        _ => object["spec"]["nodeName"].as_str().unwrap_or_default().to_owned(),
    };
    let nodes: BTreeSet<String> = objects.iter().map(place).filter(|node| !node.is_empty()).collect();
    let asked = nodes.into_iter().map(|node| async move {
        match gate.node_access.usage(&node).await {
            Ok(usage) => Some((node, usage)),
            Err(error) => {
                tracing::debug!(%node, error = error.message, "cannot get the usage of a node");
                None
            }
        }
    });
    let known: HashMap<String, NodeUsage> = futures::future::join_all(asked).await.into_iter().flatten().collect();
    let measured = |object: &Object| {
        let node = known.get(&place(object))?;
        let mut metrics = json!({
            "kind": kind.kind,
            "apiVersion": kind.api_version(),
            "metadata": {"name": meta::name(object), "creationTimestamp": meta::time(node.at)},
            "timestamp": meta::time(node.at),
            "window": format!("{}.{:03}s", node.window_ms / 1_000, node.window_ms % 1_000),
        });
        for field in ["namespace", "labels"] {
            if !object["metadata"][field].is_null() {
                metrics["metadata"][field] = object["metadata"][field].clone();
            }
        }
        if kind.plural == NODES {
            metrics["usage"] = quantities(node.machine);
            return Some(metrics);
        }
        let own = node.containers.iter().filter(|container| container.pod_uid == meta::uid(object));
        let containers: Vec<Value> =
            own.map(|of| json!({"name": of.container, "usage": quantities(of.usage)})).collect();
        metrics["containers"] = containers.into();
        // Omit a pod without any running, measurable container.
        metrics["containers"].as_array().is_some_and(|containers| !containers.is_empty()).then_some(metrics)
    };
    objects.iter().filter_map(measured).collect()
}

fn quantities(usage: Usage) -> Value {
    json!({"cpu": format!("{}n", usage.cpu_nanocores), "memory": format!("{}Ki", usage.memory_bytes.div_ceil(1024))})
}
