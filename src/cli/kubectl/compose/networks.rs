//! Refuses a project whose `networks` its nodes could not enforce.

use std::collections::BTreeSet;

use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::remark;
use phalanx_cli_base::text::{list_at, str_at};
use phalanx_compose::membership::isolates;
use phalanx_compose::{SERVICE, live};
use serde_json::Value;

use super::list;
use crate::manifest::Intent;

const CAUSE: &str = "the file's networks cannot isolate its services, because nodes run them as plain processes";

/// Ordered from the best to the worst.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Isolation {
    Possible,
    /// A local cluster is for development, and its user may be unable to isolate pods.
    MissingLocally,
    Missing,
}

/// Judges by the nodes, and by the pods that would be replaced, which the role `edit` can list too. A node starts no
/// pod that it cannot isolate, whatever this check has seen.
pub(super) async fn check(client: &ApiClient, wanted: &[Intent]) -> Result<(), CliError> {
    let services = Vec::from_iter(wanted.iter().filter(|new| isolates(&new.object)));
    if services.is_empty() {
        return Ok(());
    }

    let mut worst = isolation(&visible(client, "/api/v1/nodes", "").await?);
    for namespace in BTreeSet::from_iter(services.iter().map(|new| new.namespace.as_str())) {
        let names =
            BTreeSet::from_iter(services.iter().filter(|new| new.namespace == namespace).map(|new| new.name.as_str()));
        let pods = visible(client, &format!("/api/v1/namespaces/{namespace}/pods"), SERVICE).await?;
        let own = pods.iter().filter(|pod| live::service(pod).is_some_and(|name| names.contains(name)));
        worst = own.map(isolation_of_pod).fold(worst, Isolation::max);
    }

    match worst {
        Isolation::Possible => {}
        Isolation::MissingLocally => remark(&format!("Warning: {CAUSE}")),
        Isolation::Missing => {
            let remedy =
                "first move them to nodes with --runtime oci, or give all services one network that is not internal";
            return Err(CliError::new(format!("{CAUSE}, so nothing was changed; {remedy}")));
        }
    }
    Ok(())
}

/// Applying needs no right to list nodes or pods.
async fn visible(client: &ApiClient, path: &str, labels: &str) -> Result<Vec<Value>, CliError> {
    match list(client, path, labels).await {
        Err(CliError::Server { code: 403, .. }) => Ok(Vec::new()),
        listed => listed,
    }
}

/// A plain process has a loopback address.
fn isolation_of_pod(pod: &Value) -> Isolation {
    let is_loopback = |field: &str| str_at(pod, field).starts_with("127.");
    let has_ended = matches!(str_at(pod, "/status/phase"), "Succeeded" | "Failed");
    if has_ended || pod["spec"]["hostNetwork"] == true || !is_loopback("/status/podIP") {
        return Isolation::Possible;
    }

    if is_loopback("/status/hostIP") { Isolation::MissingLocally } else { Isolation::Missing }
}

fn isolation(nodes: &[Value]) -> Isolation {
    let runs_processes = |node: &Value| node["metadata"]["labels"]["phalanx.dev/runtime"] == "process";
    if nodes.is_empty() || !nodes.iter().all(runs_processes) {
        return Isolation::Possible;
    }

    let is_local = |node: &Value| {
        list_at(node, "/status/addresses").iter().any(|address| str_at(address, "/address").starts_with("127."))
    };
    if nodes.iter().all(is_local) { Isolation::MissingLocally } else { Isolation::Missing }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_shows_whether_its_node_can_isolate_it() {
        for (phase, pod, host, expected) in [
            ("Running", "127.1.0.1", "192.0.2.1", Isolation::Missing),
            ("Running", "127.1.0.1", "127.0.0.1", Isolation::MissingLocally),
            ("Running", "10.244.0.2", "192.0.2.1", Isolation::Possible),
            ("Failed", "127.1.0.1", "192.0.2.1", Isolation::Possible),
        ] {
            let pod = json!({"status": {"phase": phase, "podIP": pod, "hostIP": host}});
            assert_eq!(isolation_of_pod(&pod), expected, "{pod}");
        }
    }

    #[test]
    fn networks_need_a_node_that_runs_containers() {
        let node = |runtime: &str, address: &str| {
            let labels = json!({"phalanx.dev/runtime": runtime});
            json!({"metadata": {"labels": labels}, "status": {"addresses": [{"address": address}]}})
        };

        assert_eq!(isolation(&[node("process", "192.0.2.1")]), Isolation::Missing);
        assert_eq!(isolation(&[node("process", "127.0.0.1")]), Isolation::MissingLocally);
        assert_eq!(isolation(&[node("process", "192.0.2.1"), node("oci", "192.0.2.2")]), Isolation::Possible);
    }
}
