//! Admits only the nodes that have a pod's tasks, and keeps other pods off the nodes that run only tasks.
//!
//! The rules are in [`phalanx_pods::tasks`]. They depend on whether any node has tasks, so this is a filter and not a
//! cached verdict. [`Advertised`] is the plugin's part of the snapshot.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{Node, Pod};
use phalanx_pods::tasks::{Mismatch, NodeTasks, PodTasks};
use serde_json::json;

use super::{Bearing, Event, NodeIndex, Plugin, PodInfo, Say, Snapshot};
use crate::needs;

const NAME: &str = "Tasks";

pub const PLUGIN: Plugin = Plugin {
    name: NAME,
    filter: Some(filter),
    // When a node's note changes, the whole ranking is rebuilt anyway.
    bearing: |_, _| Bearing::Alone,
    explain,
    eased_by: |event| match event {
        Event::Node { before, now, .. } => before.notes.get(NAME) != now.notes.get(NAME),
        Event::NodeGone => true,
        _ => false,
    },
    pod_note,
    // Only compared, to detect changes.
    node_note: |node| advertised(node).map(|tasks| format!("{tasks:?}")),
    ..Plugin::SILENT
};

/// The nodes that have tasks or run only tasks.
#[derive(Debug, Default)]
pub struct Advertised {
    nodes: HashMap<NodeIndex, NodeTasks>,
}

impl Advertised {
    /// Records a node's current state; `None` if it was deleted.
    pub fn set(&mut self, index: NodeIndex, node: Option<&Node>) {
        self.nodes.remove(&index);
        self.nodes.extend(node.and_then(advertised).map(|tasks| (index, tasks)));
    }

    /// Returns a function that finds why a node cannot run the pod.
    fn check(&self, pod: &PodInfo) -> impl Fn(NodeIndex) -> Option<Mismatch> {
        let note = pod.constraints.notes.get(NAME).and_then(|note| serde_json::from_str(note).ok());
        let (tasks, has_class, has_others) = note.unwrap_or_default();
        let (pod, none) = (PodTasks { tasks, has_class, has_others }, NodeTasks::default());
        let images_are_tasks = self.nodes.values().any(NodeTasks::claims_images);
        move |node| self.nodes.get(&node).unwrap_or(&none).mismatch(&pod, images_are_tasks)
    }

    /// The advice for a pod that this plugin rejects on all of these nodes. It is about the closest match.
    pub(crate) fn remedy(&self, pod: &PodInfo, nodes: impl Iterator<Item = NodeIndex>) -> Option<String> {
        let mismatches: Option<Vec<Mismatch>> = nodes.map(self.check(pod)).collect();
        mismatches?.iter().max().map(Mismatch::remedy)
    }
}

fn advertised(node: &Node) -> Option<NodeTasks> {
    Some(NodeTasks::of(node)).filter(|tasks| tasks.only_tasks || !tasks.names.is_empty())
}

fn pod_note(pod: &Pod) -> Option<String> {
    let PodTasks { tasks, has_class, has_others } = PodTasks::of(pod.spec.as_ref()?, needs::handler(pod));
    (!tasks.is_empty()).then(|| json!([tasks, has_class, has_others]).to_string())
}

fn filter(snapshot: &Snapshot, pod: &PodInfo, left: &mut Vec<NodeIndex>) {
    if !snapshot.tasks.nodes.is_empty() || pod.constraints.notes.contains_key(NAME) {
        let mismatch = snapshot.tasks.check(pod);
        left.retain(|&node| mismatch(node).is_none());
    }
}

fn explain(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, add_reason: Say<'_>) {
    if let Some(mismatch) = snapshot.tasks.check(pod)(node) {
        add_reason(&mismatch.refusal());
    }
}

#[cfg(test)]
mod tests {
    use phalanx_pods::tasks::{NAMES, ONLY_TASKS, VERSION};
    use serde_json::{Value, json};

    use crate::core::tests::{cluster, info, node, place, pod, with};

    fn member(tasks: &str, version: &str) -> Value {
        let labeled = with(node("m", "4", 9), "/metadata/labels", json!({"phalanx.dev/runtime": "task"}));
        with(labeled, "/metadata/annotations", json!({NAMES: tasks, VERSION: version, ONLY_TASKS: "true"}))
    }

    fn running(name: &str, image: &str) -> Value {
        pod(name, json!({"containers": [{"name": "c", "image": image}]}))
    }

    #[test]
    fn tasks_and_containers_go_to_their_own_nodes() {
        let mut snapshot = cluster(&[node("z", "4", 9), member("mailer", "1")]);
        for name in ["a", "b"] {
            assert_eq!(place(&mut snapshot, &running(name, "nginx")), "z");
        }
        for name in ["c", "d", "e", "f"] {
            assert_eq!(place(&mut snapshot, &running(name, "task/mailer")), "m");
        }
        snapshot.remove_node("m");
        assert_eq!(place(&mut snapshot, &running("g", "task/mailer")), "z", "an ordinary image");
    }

    #[test]
    fn pod_waits_until_a_node_advertises_its_version() {
        let mut snapshot = cluster(&[node("z", "4", 9), member("mailer", "1")]);
        let pod = running("p", "task/mailer:2");
        let why = snapshot.place(&info(&pod)).unwrap_err();
        assert_eq!(
            format!("{why}{}", why.advice()),
            "0/2 nodes are available: 1 node(s) didn't have the task mailer, 1 node(s) didn't have version 2 of the \
             task mailer. What would help: start a node with version 2 of the program, or use the image task/mailer."
        );
        let eased = snapshot.upsert_node(&serde_json::from_value(member("mailer", "2")).unwrap());
        assert!(eased.meets(why.causes));
        assert_eq!(place(&mut snapshot, &pod), "m");
    }
}
