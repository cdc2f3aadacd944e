//! Rejects cordoned nodes, unless the pod tolerates the `unschedulable` taint.

use phalanx_pods::unschedulable::Reason;

use super::{Constraints, Event, NodeFacts, Plugin, one_of};

/// The taint that a pod must tolerate to go to a cordoned node.
const TAINT: &str = "node.kubernetes.io/unschedulable";

pub const PLUGIN: Plugin = Plugin {
    name: "NodeUnschedulable",
    admits: Some(admits),
    explain: |_, _, _, add_reason| add_reason(&Reason::Cordoned.text()),
    remedy: |snapshot, _, refused| Some(format!("uncordon {}", one_of(snapshot, refused))),
    eased_by: |event| matches!(event, Event::Node { before, now, .. } if before.unschedulable && !now.unschedulable),
    ..Plugin::SILENT
};

fn admits(pod: &Constraints, node: &NodeFacts) -> bool {
    !node.unschedulable || pod.tolerates(TAINT, "", "NoSchedule")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::core::tests::{asking, cluster, info, node, place, with};

    #[test]
    fn pod_reports_cordoned_node_and_is_retried_after_uncordon() {
        let (open, pod) = (node("a", "4", 9), asking("p", "1"));
        let mut snapshot = cluster(&[with(open.clone(), "/spec/unschedulable", json!(true))]);
        let why = snapshot.place(&info(&pod)).unwrap_err();
        assert_eq!(why.to_string(), "0/1 nodes are available: 1 node(s) were unschedulable.");
        assert_eq!(why.advice(), " What would help: uncordon a.");
        let eased = snapshot.upsert_node(&serde_json::from_value(open).unwrap());
        assert!(eased.meets(why.causes));
        assert_eq!(place(&mut snapshot, &pod), "a");
    }
}
