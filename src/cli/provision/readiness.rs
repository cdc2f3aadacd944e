//! The last check of `apply`: a cluster is ready if `status` finds no problem, and pod traffic passes between its machines.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use phalanx_cli_base::CliError;
use phalanx_cli_base::error::remark;
use phalanx_cli_base::text::{harmless, list_at, str_at};
use phalanx_security::TokenRole as Role;
use serde_json::Value;

use crate::file::{ClusterFile, Host};
use crate::fleet::Fleet;
use crate::status::Status;

/// How long a problem may last. Nodes read their files every 10 s, and turn on encryption in stages.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until the cluster is ready, at `not_before` or later.
pub async fn wait(fleet: &Fleet<'_>, not_before: Instant) -> Result<(), CliError> {
    tokio::time::sleep_until(not_before.into()).await;
    let deadline = Instant::now() + TIMEOUT;
    let servers: Vec<String> = fleet.file.servers().map(|host| host.name.clone()).collect();

    loop {
        let answer = fleet.status_when(&servers, Duration::ZERO, |_| true).await;
        let found = match &answer {
            Some((server, status)) => match fleet.nodes(server).await {
                Ok(nodes) => problems(fleet.file, status, &nodes),
                Err(error) => vec![format!("cannot read the nodes on {error}")],
            },
            None => vec!["it has no leader; see `phalanx status` on a server".to_owned()],
        };
        if found.is_empty() {
            for line in answer.iter().flat_map(|(_, status)| &status.warnings) {
                remark(&format!("warning: {}", harmless(line)));
            }
            return Ok(());
        }
        if Instant::now() >= deadline {
            let name = &fleet.file.name;
            let found = found.join("\n  ");
            return Err(CliError::Message(format!(
                "all steps are done, but the cluster {name} is not ready:\n  {found}"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns why the cluster is not ready. `nodes` are its Node objects.
fn problems(file: &ClusterFile, status: &Status, nodes: &BTreeMap<String, Value>) -> Vec<String> {
    let mut found = status.problems.clone();
    let unhealthy = file.hosts.iter().filter(|host| !status.is_healthy(&host.name));
    found.extend(unhealthy.map(|host| format!("{0} is not healthy; see `journalctl -u phalanx` on {0}", host.name)));
    if !found.is_empty() {
        // The conditions would repeat these.
        return found;
    }

    // Nodes probe those to which they are connected, which includes all servers.
    let probing: Vec<&Host> = file.hosts.iter().filter(|host| is_probing(file, host)).collect();
    let are_paths_probed = probing.len() > 1 && probing.iter().any(|host| host.role == Role::Server);
    let encrypts = file.servers().any(|host| file.settings_of(host).is_on("encrypt-pod-traffic"));
    for host in probing {
        let conditions = nodes.get(&host.name).map_or(&[][..], |node| list_at(node, "/status/conditions"));
        let check = |kind: &str, unknown: &str| match conditions.iter().find(|condition| condition["type"] == kind) {
            Some(condition) if condition["status"] == "True" && condition["reason"] != "PeersUnreachable" => None,
            Some(condition) => Some(format!("{}: {}", host.name, str_at(condition, "/message"))),
            None => Some(format!("{}: {unknown}; see `journalctl -u phalanx` there", host.name)),
        };

        if are_paths_probed {
            found.extend(check("PodNetworkReady", "no probe of pod traffic to another machine has been answered"));
        }
        if encrypts {
            found.extend(check("PodTrafficEncrypted", "its pod traffic is not encrypted"));
        }
    }
    found
}

/// Returns whether the node has the built-in pod network, whose paths it probes.
fn is_probing(file: &ClusterFile, host: &Host) -> bool {
    let settings = file.settings_of(host);
    let isolates = settings.text("runtime").is_none_or(|runtime| runtime == "oci");
    host.role != Role::Witness && isolates && settings.get("cni").is_none()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn found(settings: &str, backups: Option<&str>, condition: &Value) -> String {
        let hosts = "[{name: s, address: 192.0.2.1, role: server}, {name: a, address: 192.0.2.2, role: agent}]";
        let file = ClusterFile::parse(&format!("name: prod\nsettings: {{{settings}}}\nhosts: {hosts}")).expect("valid");
        let row = |name: &str| {
            json!({
                "name": name, "state": "Ready", "answers": true, "fenced": false,
                "keptOut": null, "readOnly": null, "podNetwork": null,
            })
        };
        let rows = [row("s"), row("a")];
        let status =
            json!({"leader": "s", "nodes": rows, "servers": null, "backups": backups, "inheritsFencing": true});
        let nodes = ["s", "a"].map(|name| (name.to_owned(), json!({"status": {"conditions": [condition]}})));
        problems(&file, &Status::of(&status).expect("a leader"), &nodes.into()).join("\n")
    }

    #[test]
    fn a_cluster_is_ready_only_without_problems_and_with_proven_pod_traffic() {
        let paths =
            |reason: &str| json!({"type": "PodNetworkReady", "status": "True", "reason": reason, "message": "M"});
        assert_eq!(found("", None, &paths("Reachable")), "");
        assert_eq!(found("", Some("failed"), &paths("Reachable")), "backups: failed");
        assert_eq!(found("", None, &paths("PeersUnreachable")), "s: M\na: M");
        assert!(found("", None, &Value::Null).starts_with("s: no probe"));
        assert!(found("encrypt-pod-traffic: true", None, &paths("Reachable")).contains("not encrypted"));
        assert_eq!(found("runtime: process", None, &Value::Null), "");
    }
}
