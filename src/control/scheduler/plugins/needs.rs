//! Admits only the nodes that have the capabilities that a pod needs: non-root users, host privileges, Landlock.
//!
//! Kubernetes has no such plugin. Here it is needed because a node may run as an ordinary user.

use super::{Constraints, Event, NodeFacts, NodeIndex, Plugin, PodInfo, Say, Snapshot};
use crate::needs::Need;

pub const PLUGIN: Plugin = Plugin {
    name: "NodeNeeds",
    admits: Some(|pod, node| lacking(pod, node).is_none()),
    explain,
    eased_by: |event| matches!(event, Event::Node { before, now, .. } if before.lacks != now.lacks),
    ..Plugin::SILENT
};

fn lacking(pod: &Constraints, node: &NodeFacts) -> Option<Need> {
    pod.needs.iter().find(|need| node.lacks.contains(need)).copied()
}

fn explain(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, add_reason: Say<'_>) {
    if let Some(need) = lacking(&pod.constraints, &snapshot.nodes[node as usize]) {
        add_reason(need.refusal());
    }
}
