//! Admits only the nodes that have the runtime of a pod's RuntimeClass. If no node has it, the pod goes to any node and
//! waits there, as in Kubernetes, whose scheduler ignores runtimes.
//!
//! [`Runtimes`] is the plugin's part of the snapshot: the runtimes that exist in the cluster.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::Pod;

use super::{Bearing, Event, NodeFacts, NodeIndex, Plugin, PodInfo, Say, Snapshot};
use crate::needs;
use phalanx_api::runtime_class::NODE_LABEL_PREFIX;

const NAME: &str = "RuntimeClass";

pub const PLUGIN: Plugin = Plugin {
    name: NAME,
    filter: Some(filter),
    // When a node's labels change, the whole ranking is rebuilt anyway.
    bearing: |_, _| Bearing::Alone,
    explain,
    eased_by: |event| match event {
        Event::Node { before, now, .. } => before.labels != now.labels,
        Event::NodeGone => true,
        _ => false,
    },
    pod_note: label,
    ..Plugin::SILENT
};

/// How many nodes have each runtime, by its label.
#[derive(Debug, Default)]
pub struct Runtimes {
    nodes: HashMap<String, usize>,
}

impl Runtimes {
    pub fn add(&mut self, node: &BTreeMap<String, String>) {
        for label in labels(node) {
            *self.nodes.entry(label.clone()).or_default() += 1;
        }
    }

    /// Removes a node that was added with these labels.
    pub fn remove(&mut self, node: &BTreeMap<String, String>) {
        for label in labels(node) {
            if let Some(nodes) = self.nodes.get_mut(label) {
                *nodes -= 1;
                if *nodes == 0 {
                    self.nodes.remove(label);
                }
            }
        }
    }
}

fn labels(node: &BTreeMap<String, String>) -> impl Iterator<Item = &String> {
    let own = node.iter().filter(|(label, value)| label.starts_with(NODE_LABEL_PREFIX) && *value == "true");
    own.map(|(label, _)| label)
}

/// The label of the nodes that have the pod's runtime.
fn label(pod: &Pod) -> Option<String> {
    needs::handler(pod).map(|handler| format!("{NODE_LABEL_PREFIX}{handler}"))
}

/// The label that the pod's node must have, if any node has it.
fn wanted<'a>(snapshot: &Snapshot, pod: &'a PodInfo) -> Option<&'a String> {
    pod.constraints.notes.get(NAME).filter(|label| snapshot.runtimes.nodes.contains_key(*label))
}

fn has(node: &NodeFacts, label: &str) -> bool {
    node.labels.get(label).is_some_and(|value| value == "true")
}

fn filter(snapshot: &Snapshot, pod: &PodInfo, left: &mut Vec<NodeIndex>) {
    if let Some(label) = wanted(snapshot, pod) {
        left.retain(|&node| has(&snapshot.nodes[node as usize], label));
    }
}

fn explain(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, add_reason: Say<'_>) {
    if wanted(snapshot, pod).is_some_and(|label| !has(&snapshot.nodes[node as usize], label)) {
        add_reason("node(s) didn't have the runtime of the pod's RuntimeClass");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::core::tests::{cluster, node, place, pod, with};

    #[test]
    fn pod_goes_to_node_with_its_runtime_or_anywhere_if_none_has_it() {
        let kata =
            |name: &str| with(node(name, "4", 9), "/metadata/labels", json!({"runtime.phalanx.dev/kata": "true"}));
        let vm = pod("vm", json!({"runtimeClassName": "kata"}));
        let mut other = pod("other", json!({"runtimeClassName": "vm"}));
        other["metadata"]["annotations"] = json!({"phalanx.dev/runtime-handler": "kata"});

        let mut snapshot = cluster(&[node("a", "4", 9), node("b", "4", 9)]);
        assert_eq!(place(&mut snapshot, &vm), "a");
        snapshot.upsert_node(&serde_json::from_value(kata("b")).unwrap());
        for pod in [&vm, &other] {
            assert_eq!(place(&mut snapshot, pod), "b");
        }
        assert_eq!(place(&mut snapshot, &pod("plain", json!({}))), "a");
        // If the node with the runtime cannot take the pod, the pod waits.
        let full = with(kata("b"), "/spec/unschedulable", json!(true));
        snapshot.upsert_node(&serde_json::from_value(full).unwrap());
        assert_eq!(
            place(&mut snapshot, &vm),
            "0/2 nodes are available: 1 node(s) didn't have the runtime of the pod's RuntimeClass, \
             1 node(s) were unschedulable."
        );
        assert_ne!(snapshot.remove_node("b"), crate::fit::Causes::NONE);
        assert_eq!(place(&mut snapshot, &vm), "a");
    }
}
