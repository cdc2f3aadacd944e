//! Admits only the nodes that have the runtime of a pod's RuntimeClass. If no node has it, the pod goes to any node and
//! waits there, as in Kubernetes, whose scheduler ignores runtimes. A process pod stays unscheduled instead.
//!
//! Also rejects the nodes on which the pod's runtime would violate its namespace's Pod Security level, and those
//! that cannot run its images. If no node can, the pod waits on one of them, which reports the cause.
//!
//! [`Runtimes`] is the plugin's part of the snapshot: the runtimes that exist in the cluster.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::Pod;

use phalanx_pods::unschedulable::Reason;

use super::{Bearing, Event, NodeFacts, NodeIndex, Plugin, PodInfo, Say, Snapshot};
use crate::needs;
use phalanx_api::runtime_class::{self, NODE_LABEL_PREFIX, PROCESS, TASK};

const NAME: &str = "RuntimeClass";
const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

pub const PLUGIN: Plugin = Plugin {
    name: NAME,
    filter: Some(filter),
    // When the labels of a node or a namespace change, the whole ranking is rebuilt anyway.
    bearing: |_, _| Bearing::Alone,
    explain,
    eased_by: |event| match event {
        Event::Node { before, now, .. } => before.labels != now.labels,
        Event::NodeGone | Event::Namespace => true,
        _ => false,
    },
    pod_note: note,
    ..Plugin::SILENT
};

/// How many nodes have each runtime, by its label.
#[derive(Debug, Default)]
pub struct Runtimes {
    nodes: HashMap<String, usize>,
    total: usize,
    without_containers: usize,
}

impl Runtimes {
    pub fn add(&mut self, node: &BTreeMap<String, String>) {
        self.total += 1;
        self.without_containers += usize::from(lacks_containers(node));

        for label in labels(node) {
            *self.nodes.entry(label.clone()).or_default() += 1;
        }
    }

    /// Removes a node that was added with these labels.
    pub fn remove(&mut self, node: &BTreeMap<String, String>) {
        self.total -= 1;
        self.without_containers -= usize::from(lacks_containers(node));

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

/// The label of the nodes that have the pod's runtime, or else that the pod has no image. Most pods need no note.
fn note(pod: &Pod) -> Option<String> {
    match needs::handler(pod) {
        Some(handler) => Some(format!("{NODE_LABEL_PREFIX}{handler}")),
        None => (!needs::has_image(pod)).then(|| needs::NO_IMAGE.to_owned()),
    }
}

fn lacks_containers(node: &BTreeMap<String, String>) -> bool {
    node.get(needs::CONTAINERS_LABEL).is_some_and(|value| value == "false")
}

/// Whether the pod has images but no RuntimeClass, and only some nodes run such pods.
fn must_check_containers(snapshot: &Snapshot, pod: &PodInfo) -> bool {
    let runtimes = &snapshot.runtimes;
    (1..runtimes.total).contains(&runtimes.without_containers) && !pod.constraints.notes.contains_key(NAME)
}

/// The label that the pod's node must have, if any.
fn wanted<'a>(snapshot: &Snapshot, pod: &'a PodInfo) -> Option<&'a String> {
    let label = pod.constraints.notes.get(NAME)?;
    (snapshot.runtimes.nodes.contains_key(label) || handler(pod) == Some(PROCESS)).then_some(label)
}

fn handler(pod: &PodInfo) -> Option<&str> {
    pod.constraints.notes.get(NAME)?.strip_prefix(NODE_LABEL_PREFIX)
}

/// Whether some node has a runtime without isolation, and the pod's namespace forbids privileged pods or is not known
/// yet.
fn must_check_isolation(snapshot: &Snapshot, pod: &PodInfo) -> bool {
    let is_unisolated = |label: &String| matches!(label.strip_prefix(NODE_LABEL_PREFIX), Some(PROCESS | TASK));
    let enforces = |labels: &BTreeMap<String, String>| labels.get(ENFORCE).is_some_and(|level| level != "privileged");
    snapshot.runtimes.nodes.keys().any(is_unisolated) && snapshot.crowd.namespace(&pod.namespace).is_none_or(enforces)
}

fn is_privileged(pod: &PodInfo, node: &NodeFacts) -> bool {
    runtime_class::privileged(handler(pod), |key| node.labels.get(key).map(String::as_str)).is_some()
}

fn has(node: &NodeFacts, label: &str) -> bool {
    node.labels.get(label).is_some_and(|value| value == "true")
}

fn filter(snapshot: &Snapshot, pod: &PodInfo, left: &mut Vec<NodeIndex>) {
    if let Some(label) = wanted(snapshot, pod) {
        left.retain(|&node| has(&snapshot.nodes[node as usize], label));
    }
    if must_check_containers(snapshot, pod) {
        left.retain(|&node| !lacks_containers(&snapshot.nodes[node as usize].labels));
    }
    if must_check_isolation(snapshot, pod) {
        left.retain(|&node| !is_privileged(pod, &snapshot.nodes[node as usize]));
    }
}

fn explain(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, add_reason: Say<'_>) {
    if wanted(snapshot, pod).is_some_and(|label| !has(&snapshot.nodes[node as usize], label)) {
        let reason = if handler(pod) == Some(PROCESS) { Reason::NoProcessRuntime } else { Reason::NoRuntime };
        add_reason(&reason.text());
    } else if must_check_containers(snapshot, pod) && lacks_containers(&snapshot.nodes[node as usize].labels) {
        add_reason(needs::NO_CONTAINERS_REFUSAL);
    } else if must_check_isolation(snapshot, pod) && is_privileged(pod, &snapshot.nodes[node as usize]) {
        add_reason(&Reason::NotIsolated.text());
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

    #[test]
    fn pod_security_keeps_pods_off_nodes_that_would_not_isolate_them() {
        let labels = json!({"phalanx.dev/runtime": "process", "runtime.phalanx.dev/process": "true"});
        let mut snapshot = cluster(&[with(node("a", "4", 9), "/metadata/labels", labels)]);
        let web = pod("web", json!({}));
        assert!(place(&mut snapshot, &web).contains("Pod Security"), "the namespace is not known yet");

        for (level, fits) in [("privileged", true), ("baseline", false)] {
            snapshot.set_namespace("default", Some(&[(super::ENFORCE.to_owned(), level.to_owned())].into()));
            assert_eq!(place(&mut snapshot, &web) == "a", fits, "{level}");
        }
    }

    #[test]
    fn pod_with_an_image_avoids_nodes_without_containers_if_there_are_others() {
        let unable = with(node("a", "4", 9), "/metadata/labels", json!({"runtime.phalanx.dev/oci": "false"}));
        let cordoned = with(node("b", "4", 9), "/spec/unschedulable", json!(true));
        let of = |image: &str| pod(image, json!({"containers": [{"name": "c", "image": image}]}));

        let mut snapshot = cluster(&[unable, cordoned]);
        assert!(place(&mut snapshot, &of("web")).contains("could not run containers"));
        assert_eq!(place(&mut snapshot, &of("none")), "a");

        assert_ne!(snapshot.remove_node("b"), crate::fit::Causes::NONE);
        assert_eq!(place(&mut snapshot, &of("web")), "a");
    }

    #[test]
    fn process_pod_waits_for_a_node_that_offers_processes() {
        let placed = place(&mut cluster(&[node("a", "4", 9)]), &pod("p", json!({"runtimeClassName": "process"})));
        assert!(placed.contains("didn't have the runtime"), "{placed}");
    }
}
