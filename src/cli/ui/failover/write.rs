//! The write probe: measures when the next write is acknowledged, and checks that it survives.

use std::time::{Duration, Instant};

use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_sys::percent;
use serde_json::json;
use tokio::task::JoinSet;

use super::NAMESPACE;

/// The pause after a failed attempt.
const RETRY: Duration = Duration::from_millis(5);
/// Timeout of one attempt.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(2);
/// The label of the probe's ConfigMaps.
const LABEL: &str = "phalanx-demo-write";

/// The first write that a server acknowledged.
#[derive(Clone, Debug)]
pub struct Accepted {
    /// When the acknowledgement came.
    pub at: Instant,
    /// Name of the ConfigMap.
    pub name: String,
}

/// Creates ConfigMaps at all these servers until one is acknowledged.
pub async fn first_accepted(clients: &[ApiClient], limit: Duration) -> Result<Accepted, CliError> {
    let mut loops = JoinSet::new();
    for client in clients {
        loops.spawn(attempts(client.clone()));
    }
    let first = tokio::time::timeout(limit, async {
        while let Some(ended) = loops.join_next().await {
            if let Ok(accepted) = ended {
                return Some(accepted);
            }
        }
        None
    });
    match first.await {
        Ok(Some(accepted)) => Ok(accepted),
        _ => Err(CliError::new(format!("no server accepted a write within {} s", limit.as_secs()))),
    }
}

/// Sends one write at a time, because a server holds it until there is a leader. Concurrent ones would each need a TLS
/// handshake, and delay the recovery that they measure.
async fn attempts(client: ApiClient) -> Accepted {
    let path = format!("/api/v1/namespaces/{NAMESPACE}/configmaps");
    loop {
        let name = format!("{LABEL}-{}", uuid::Uuid::new_v4().simple());
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": name, "labels": {"app": LABEL}}, "data": {"written": "yes"}});

        if let Ok(Ok(_)) = tokio::time::timeout(ATTEMPT_DEADLINE, client.post(&path, &object)).await {
            return Accepted { at: Instant::now(), name };
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Returns whether an acknowledged write still exists.
pub async fn is_there(client: &ApiClient, name: &str) -> Result<bool, CliError> {
    Ok(client.find(&format!("/api/v1/namespaces/{NAMESPACE}/configmaps/{}", percent::encode(name))).await?.is_some())
}
