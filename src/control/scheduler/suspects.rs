//! How the scheduler treats a suspect node: one that is silent, but still Ready.
//!
//! Pure. Such a node gets no new pods. It may be back in a moment, so a pod that it has room for preempts no others.

use super::plugins::node_resources;
use super::requests::PodInfo;
use super::state::{NodeFacts, Snapshot};

const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

/// Closes a suspect node to new pods. Its `PreferNoSchedule` taint stays in the facts only while the node is Ready.
pub(super) fn closed(mut node: NodeFacts) -> NodeFacts {
    if !node.ready {
        node.taints.retain(|taint| !is_suspicion(taint));
    } else if node.taints.iter().any(is_suspicion) {
        node.ready = false;
        node.taints.push((UNREACHABLE.to_owned(), String::new(), "NoSchedule".to_owned()));
    }
    node
}

fn is_suspicion((key, _, effect): &(String, String, String)) -> bool {
    key == UNREACHABLE && effect == "PreferNoSchedule"
}

impl Snapshot {
    /// Whether a suspect node has the labels, CPU and memory that the pod needs.
    pub(super) fn suspect_has_room_for(&self, pod: &PodInfo) -> bool {
        self.nodes.iter().zip(&self.room).any(|(node, room)| {
            node.present
                && !node.unschedulable
                && node.taints.iter().any(is_suspicion)
                && pod.constraints.selects(&node.name, &node.labels)
                && node_resources::has_room(room, &pod.requests)
        })
    }
}
