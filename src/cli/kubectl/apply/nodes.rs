//! Warns if no node can run the applied pods as containers.

use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::remark;
use phalanx_cli_base::text::{harmless, list_at, str_at};
use phalanx_pods::needs::{NO_CONTAINERS, NO_IMAGE};
use serde_json::Value;

use crate::rollout::status::condition;

/// The reasons of the condition `PodsIsolated=False` on a node for which nobody chose plain processes.
const UNCHOSEN: [&str; 3] = [NO_CONTAINERS, "Refused", FALLBACK];
/// The reason of a node that runs the commands of images as plain processes anyway.
const FALLBACK: &str = "Fallback";

/// Prints the nodes' cause and remedy. A user who may not list nodes is not warned.
pub async fn warn_without_containers(client: &ApiClient) {
    // In a healthy cluster, one node settles the question.
    if common_cause(client, "/api/v1/nodes?limit=1").await.is_some()
        && let Some(cause) = common_cause(client, "/api/v1/nodes").await
    {
        let effect = match str_at(&cause, "/reason") {
            FALLBACK => "these pods run directly on the machine, with access to its files",
            _ => "no node can run these pods as containers",
        };
        remark(&format!("Warning: {effect}: {}", harmless(str_at(&cause, "/message"))));
    }
}

/// Whether an object has pods that have not chosen another runtime.
pub fn needs_containers(object: &Value) -> bool {
    let workload = object.pointer("/spec/jobTemplate").unwrap_or(object);
    let pod = &workload.pointer("/spec/template").unwrap_or(workload)["spec"];
    pod["runtimeClassName"].is_null()
        && list_at(pod, "/containers").iter().any(|container| container["image"] != NO_IMAGE)
}

async fn common_cause(client: &ApiClient, path: &str) -> Option<Value> {
    let nodes = client.get(path).await.ok()?;
    let cause = |node| condition(node, "PodsIsolated", "False").filter(|it| UNCHOSEN.contains(&str_at(it, "/reason")));

    let causes: Vec<&Value> = list_at(&nodes, "/items").iter().map(cause).collect::<Option<_>>()?;
    causes.first().copied().cloned()
}
