//! Starts, stops and restarts the agent nodes of a simulated cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use phalanx_store::ServerId;

use crate::members::{Cluster, End, Member};
use crate::packets::Wires;
use crate::servers::name;

/// Node IDs start after this value, which no server ID reaches.
pub const NODE_IDS: ServerId = 1 << 15;
/// The maximum number of nodes.
pub const NODES_MAX: u64 = 1_000;

/// Returns whether `id` belongs to a node.
pub fn is_node(id: ServerId) -> bool {
    (NODE_IDS + 1..=NODE_IDS + NODES_MAX).contains(&id)
}

pub struct Nodes {
    pub cluster: Arc<Cluster>,
    wires: Wires,
    all: Mutex<BTreeMap<ServerId, Node>>,
}

#[derive(Default)]
struct Node {
    boots: u64,
    /// `None` while it is down.
    member: Option<Member>,
}

impl Nodes {
    pub fn new(wires: Wires, cluster: Arc<Cluster>) -> Nodes {
        Nodes { cluster, wires, all: Mutex::default() }
    }

    /// Starts a new or stopped node. Does nothing if it is running.
    pub fn start(&self, id: ServerId) -> Result<(), String> {
        let mut all = self.all.lock();
        let node = all.entry(id).or_default();
        if node.member.is_some() {
            return Ok(());
        }
        node.boots += 1;
        let transport = self.wires.start(id, node.boots);
        let transport = transport.map_err(|error| format!("{} failed to start: {error}", name(id)))?;
        self.cluster.enter(id);
        node.member = Some(Member::start(&self.cluster, id, transport, None));
        Ok(())
    }

    /// Ends a node's process, if it runs.
    pub async fn stop(&self, id: ServerId, how: End) {
        let boot = self.all.lock().get(&id).and_then(|node| Some(node.member.as_ref()?.boot.clone()));
        if let Some(boot) = boot.filter(|_| how == End::Orderly) {
            boot.announce_restart(None).await;
        }
        let member = self.all.lock().get_mut(&id).and_then(|node| node.member.take());
        if let Some(member) = member {
            member.end(how).await;
        }
        self.cluster.ended(id, how);
    }

    /// Returns the running nodes.
    pub fn up(&self) -> Vec<ServerId> {
        self.those(|node| node.member.is_some())
    }

    pub fn down(&self) -> Vec<ServerId> {
        self.those(|node| node.member.is_none())
    }

    fn those(&self, are: impl Fn(&Node) -> bool) -> Vec<ServerId> {
        self.all.lock().iter().filter(|(_, node)| are(node)).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::Plan;

    #[test]
    fn invariants_hold_in_cluster_with_nodes_under_faults() {
        // Two machines stay down for longer than their leases, one of them with proof.
        let report = crate::run(Plan { nodes: 3, ..Plan::new(202, Duration::from_secs(2)) }).unwrap();
        assert!(report.broken.is_empty() && report.counts.contains_key("lost nodes"), "{report}");
    }
}
