//! Whether a pod may have no other node to go to, judging by the pod and its volumes. A node cannot read other nodes.
use std::time::Duration;

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, PersistentVolume, Pod};
use phalanx_pods::volumes::claims_in_use;
use tokio::time::{Instant, timeout_at};

use crate::control_plane::ControlPlane;

/// How long a shutdown waits for the volumes of a pod.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// A volume that cannot be looked up counts as local, because a pod that is kept can still fail over.
pub(super) async fn is_tied(pod: &Pod, node: &str, control: &dyn ControlPlane) -> bool {
    if is_pod_tied(pod) {
        return true;
    }

    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    for key in claims_in_use(pod) {
        let (namespace, claim) = key.split_once('/').unwrap_or_default();
        let found = timeout_at(deadline, control.claimed_volume(namespace, claim)).await;
        if !matches!(found, Ok(Ok(Some(volume))) if !is_volume_tied(&volume, node)) {
            return true;
        }
    }
    false
}

fn is_pod_tied(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let controller = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|of| of.required_during_scheduling_ignored_during_execution.as_ref());
    let terms = required.into_iter().flat_map(|selector| &selector.node_selector_terms);
    let mut rules = terms.flat_map(|term| term.match_expressions.iter().chain(&term.match_fields).flatten());

    controller.is_none_or(|owner| matches!(owner.kind.as_str(), "DaemonSet" | "Node"))
        || spec.node_selector.iter().flatten().any(|(key, _)| !is_platform(key))
        || rules.any(|rule| !is_platform(&rule.key))
}

/// Most charts select by these labels. Any other may exist on one node only.
fn is_platform(label: &str) -> bool {
    matches!(label.trim_start_matches("beta."), "kubernetes.io/os" | "kubernetes.io/arch")
}

fn is_volume_tied(volume: &PersistentVolume, node: &str) -> bool {
    let Some(spec) = &volume.spec else { return false };
    let required = spec.node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref());

    spec.local.is_some() || spec.host_path.is_some() || required.is_some_and(|selector| selects_only(selector, node))
}

/// Any key counts, because storage drivers have their own labels for a node's name.
fn selects_only(selector: &NodeSelector, node: &str) -> bool {
    let names_node = |rule: &NodeSelectorRequirement| {
        rule.operator == "In" && rule.values.iter().flatten().all(|value| value == node)
    };
    let mut terms = selector.node_selector_terms.iter();
    terms.all(|term| term.match_expressions.iter().chain(&term.match_fields).flatten().any(names_node))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn selector(values: &[&str]) -> Value {
        json!({"nodeSelectorTerms": [{"matchExpressions": [{"key": "place", "operator": "In", "values": values}]}]})
    }

    #[test]
    fn a_pod_moves_if_its_controller_can_replace_it_elsewhere() {
        let is_tied = |kind: &str, mut spec: Value| {
            spec["containers"] = json!([]);
            let controls = !kind.is_empty();
            let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": "o", "uid": "u", "controller": controls});
            is_pod_tied(&from_value(json!({"metadata": {"ownerReferences": [owner]}, "spec": spec})).unwrap())
        };
        let among = |nodes: &[&str]| {
            let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": selector(nodes)});
            json!({"affinity": {"nodeAffinity": required}})
        };

        assert!(!is_tied("StatefulSet", json!({})));
        assert!(!is_tied("ReplicaSet", json!({"nodeName": "n1", "nodeSelector": {"kubernetes.io/os": "linux"}})));
        assert!(is_tied("ReplicaSet", among(&["attic", "cellar"])));
        assert!(is_tied("ReplicaSet", among(&["n1"])));
        assert!(is_tied("ReplicaSet", json!({"nodeSelector": {"kubernetes.io/hostname": "n1"}})));
        assert!(is_tied("ReplicaSet", json!({"nodeSelector": {"usb": "zigbee"}})));
        assert!(is_tied("DaemonSet", json!({})));
        assert!(is_tied("", json!({})));
    }

    #[test]
    fn only_a_volume_on_this_node_ties_its_pod() {
        let is_tied = |spec: Value| is_volume_tied(&from_value(json!({"spec": spec})).unwrap(), "n1");

        assert!(is_tied(json!({"local": {"path": "/data"}})));
        assert!(is_tied(json!({"nodeAffinity": {"required": selector(&["n1"])}})));
        assert!(!is_tied(json!({"nodeAffinity": {"required": selector(&["zone-a"])}})));
        assert!(!is_tied(json!({"nfs": {"server": "files", "path": "/"}})));
    }
}
