//! Admits only the nodes that can access all of a pod's volumes, and that can get a volume for each unbound claim.
//!
//! `phalanx_pods::volumes` determines those nodes, and which claims must wait.

use phalanx_pods::unschedulable::Reason;

use super::{Constraints, Event, NodeFacts, NodeIndex, Plugin, PodInfo, Say, Snapshot, one_of};
use crate::requests::Term;

pub const PLUGIN: Plugin = Plugin {
    name: "VolumeBinding",
    admits: Some(|pod: &Constraints, node: &NodeFacts| all_reachable(&pod.volumes, node)),
    explain,
    remedy,
    // When the available volumes change, so do the pod's constraints, which makes the queue retry it.
    eased_by: |event| matches!(event, Event::Node { before, now, .. } if before.labels != now.labels),
    ..Plugin::SILENT
};

fn all_reachable(volumes: &[Vec<Term>], node: &NodeFacts) -> bool {
    let reachable = |terms: &Vec<Term>| terms.iter().any(|term| term.matches(&node.name, &node.labels));
    volumes.iter().all(reachable)
}

/// Whether the node can access the pod's bound volumes. If so, it was rejected for lack of a volume for an unbound
/// claim.
fn reaches_known(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex) -> bool {
    let volumes = &pod.constraints.volumes;
    let known = volumes.len().saturating_sub(pod.volumes.open);
    all_reachable(&volumes[..known], &snapshot.nodes[node as usize])
}

fn explain(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, add_reason: Say<'_>) {
    let reason = if reaches_known(snapshot, pod, node) { Reason::NoVolume } else { Reason::VolumeAffinity };
    add_reason(&reason.text());
}

fn remedy(snapshot: &Snapshot, pod: &PodInfo, refused: &mut Vec<NodeIndex>) -> Option<String> {
    let (claim, _) = pod.volumes.unbound.iter().find(|(_, node)| node.is_none())?;
    refused.retain(|&node| reaches_known(snapshot, pod, node));
    if refused.is_empty() {
        return None;
    }
    let nodes = one_of(snapshot, refused);
    Some(format!("create a PersistentVolume that matches the claim {claim} and is accessible from {nodes}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::core::tests::{cluster, node, pod, with};
    use crate::requests::PodInfo;
    use crate::volumes::VolumeView;

    /// A volume on the disk of a node.
    fn disk(name: &str, node: &str, claim: Value) -> Value {
        let host = json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}]);
        json!({"metadata": {"name": name}, "spec": {
            "storageClassName": "disks", "claimRef": claim, "nodeAffinity": {"required": {"nodeSelectorTerms": host}},
        }})
    }

    #[test]
    fn pod_goes_to_node_with_free_volume_or_reports_what_is_missing() {
        let mut snapshot = cluster(&[node("a", "4", 9), node("b", "4", 9)]);
        let mut view = VolumeView::default();
        let class = json!({"metadata": {"name": "disks"}, "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer"});
        view.upsert_class(&serde_json::from_value(class).unwrap());
        let claim =
            json!({"metadata": {"name": "data", "namespace": "default"}, "spec": {"storageClassName": "disks"}});
        view.upsert_claim(&serde_json::from_value(claim).unwrap());
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        let pod = serde_json::from_value(with(pod("p", json!({})), "/spec/volumes", volumes)).unwrap();
        view.upsert_volume(&serde_json::from_value(disk("pv-b", "b", Value::Null)).unwrap());
        let place = snapshot.place(&PodInfo::of(&pod).with_volumes(view.needs(&pod))).unwrap();
        assert_eq!(&**snapshot.node_name(place), "b");

        let taken = disk("pv-b", "b", json!({"namespace": "default", "name": "other"}));
        assert!(view.upsert_volume(&serde_json::from_value(taken).unwrap()));
        let why = snapshot.place(&PodInfo::of(&pod).with_volumes(view.needs(&pod))).unwrap_err();
        let reason = "0/2 nodes are available: 2 node(s) didn't find available persistent volumes to bind.";
        assert_eq!(why.to_string(), reason);
        assert!(why.advice().contains("create a PersistentVolume that matches the claim data"), "{}", why.advice());
    }
}
