//! Whether the leader keeps the majority that it needs to replace a single replica or take over a volume. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use phalanx_failover::majority::{Presence, has_majority};
use phalanx_failover::taints::{is_agentless, is_silent};
use phalanx_local::status::{ClusterStatus, NodeState};

/// Whether a majority of all machines stays in touch when this one falls silent.
pub fn survives(status: &ClusterStatus, nodes: &[Arc<Node>], lost: &str) -> bool {
    // A witness has no Node, and only the status shows that it is down.
    let voters = status.servers.iter().flat_map(|servers| &servers.voters);
    let mut machines: BTreeMap<&str, Presence> = voters.map(|name| (name.as_str(), Presence::InTouch)).collect();
    for row in &status.nodes {
        if matches!(row.state, NodeState::Suspect | NodeState::Lost | NodeState::Stopped) {
            machines.insert(row.name.as_str(), Presence::OutOfTouch);
        }
    }

    for node in nodes.iter().filter(|node| !is_agentless(node)) {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let presence = machines.entry(name).or_insert(Presence::InTouch);
        if is_silent(node) {
            *presence = Presence::of_absent(Some(&**node));
        }
    }

    machines.insert(lost, Presence::OutOfTouch);
    has_majority(machines.into_values())
}
