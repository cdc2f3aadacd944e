//! Measures recovery for the demo, the failover benchmark and `watch`: a workload, its observers, and a write probe.
//!
//! ```text
//!   one observer per server ── list, watch ──▶ Change ──▶ Board (newest version wins) ──▶ Ready pods per node
//!   one prober per server ── create a ConfigMap, with retries ──▶ the first acknowledged write
//! ```
//! All servers are watched at once, so the result is when a client can first see the recovery, not when one watch has
//! reconnected. Times are this process's wall clock, starting just before the fault.

pub mod board;
pub mod observe;
pub mod write;

use std::time::Duration;

use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_local::{ClusterView, LocalNode, kubeconfig};
use phalanx_sys::errors::root_cause;
use serde_json::{Value, json};

/// Namespace of the workload.
pub const NAMESPACE: &str = "default";
/// Label value of the workload's pods.
pub const APP: &str = "phalanx-demo";
/// Port of the workload, on each pod's own address.
pub const PORT: u16 = 8080;
/// The file in the demo's cluster directory with the counts of its requests, as JSON.
pub const REQUESTS_FILE: &str = "requests.json";
/// Timeout for a request to a healthy cluster.
pub const ANSWER_DEADLINE: Duration = Duration::from_secs(10);

/// Returns a Deployment of `phalanx demo-server`.
pub fn workload(replicas: usize) -> Value {
    let field = |name: &str, path: &str| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": APP, "namespace": NAMESPACE, "labels": {"app": APP}},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": APP}},
            "template": {
                "metadata": {"labels": {"app": APP}},
                "spec": {
                    "runtimeClassName": "process",
                    "terminationGracePeriodSeconds": 1,
                    "containers": [{
                        "name": "web", "image": "phalanx", "command": ["phalanx", "demo-server"],
                        "ports": [{"containerPort": PORT}],
                        "env": [
                            field("POD_NAME", "metadata.name"),
                            field("NODE_NAME", "spec.nodeName"),
                            field("POD_IP", "status.podIP"),
                            {"name": "PORT", "value": PORT.to_string()},
                        ],
                        "readinessProbe": {"httpGet": {"path": "/healthz", "port": PORT}, "periodSeconds": 1},
                        "resources": {"requests": {"cpu": "5m", "memory": "8Mi"}},
                    }],
                },
            },
        },
    })
}

/// Returns a client for each server, with the node's name.
pub async fn clients(cluster: &ClusterView) -> Result<Vec<(String, ApiClient)>, CliError> {
    let path = cluster.dir.kubeconfig();
    let failed = |why: String| CliError::new(format!("{}: {why}", path.display()));
    let kubeconfig = kubeconfig::read(&path).map_err(|e| failed(e.to_string()))?;
    let mut clients = Vec::new();
    for (name, url) in servers(&cluster.nodes()) {
        let config = kubeconfig::way(kubeconfig.clone()).await;
        let mut config = config.map_err(|e| failed(root_cause(&e).to_string()))?;
        config.cluster_url = url.parse().map_err(|e| failed(format!("{url}: {e}")))?;
        let mut client = ApiClient::from_config(config)?;
        client.namespace = NAMESPACE.into();
        clients.push((name, client));
    }
    if clients.is_empty() {
        return Err(CliError::new("the cluster has no reachable server"));
    }
    Ok(clients)
}

fn servers(nodes: &[LocalNode]) -> Vec<(String, String)> {
    nodes.iter().filter_map(|n| Some((n.name.clone(), n.api_url.clone()?))).collect()
}

/// Tries the servers in turn until one responds. For use on a healthy or almost recovered cluster.
pub async fn any<T>(
    clients: &[(String, ApiClient)],
    ask: impl AsyncFn(&ApiClient) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let deadline = tokio::time::Instant::now() + ANSWER_DEADLINE;
    let mut last = CliError::new("no server responded");
    while tokio::time::Instant::now() < deadline {
        for (_, client) in clients {
            match tokio::time::timeout(Duration::from_secs(2), ask(client)).await {
                Ok(Ok(answer)) => return Ok(answer),
                // A client error is final, except for 429 Too Many Requests and above.
                Ok(Err(error @ CliError::Server { code: 400..=428, .. })) => return Err(error),
                Ok(Err(error)) => last = error,
                Err(_) => last = CliError::new(format!("{} did not respond within 2 s", client.server)),
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Err(last)
}

/// Gives the nodes of a local cluster the failover timing of real machines.
pub async fn use_production_timing(cluster: &ClusterView, clients: &[(String, ApiClient)]) -> Result<(), CliError> {
    let patch = json!({"metadata": {"annotations": {phalanx_api::meta::NOT_READY_AT_ONCE: "false"}}});
    for node in cluster.nodes() {
        let path = format!("/api/v1/nodes/{}", node.name);
        let annotate = async |client: &ApiClient| match client
            .patch(&path, "application/merge-patch+json", &patch)
            .await
        {
            // Unlike a 404, this error is retried.
            Err(CliError::Server { code: 404, .. }) => Err(CliError::new(format!("{} has not registered", node.name))),
            result => result,
        };
        any(clients, annotate).await?;
    }
    Ok(())
}

/// Waits for a leader other than `not`, and returns its name.
pub async fn leader(cluster: &ClusterView, not: Option<&str>) -> Result<String, CliError> {
    let deadline = tokio::time::Instant::now() + ANSWER_DEADLINE;
    loop {
        let status = cluster.report().await;
        if let Some(leader) = status.leader.as_deref().filter(|l| !l.is_empty() && Some(*l) != not) {
            return Ok(leader.to_owned());
        }
        if tokio::time::Instant::now() > deadline {
            return Err(CliError::new(format!("the cluster had no leader for {} s", ANSWER_DEADLINE.as_secs())));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
