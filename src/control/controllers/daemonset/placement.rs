//! Which nodes get a DaemonSet's pod, and the pod that is created for a node.
//!
//! Pure. The pods tolerate the taints of unhealthy nodes, since a node often needs them to recover; the list is
//! Kubernetes'. So a drain, a lost node or node pressure does not evict them.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec};
use k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, Toleration,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::ownership::controller_reference;
use crate::pods;
use crate::pods::requests::Constraints;
use crate::pods::tasks::{NodeTasks, PodTasks};
use crate::revisions::core::POD_REVISION;

const NODE_NAME: &str = "metadata.name";
/// The template's generation, recorded on the DaemonSet and on its pods.
const GENERATION: &str = "deprecated.daemonset.template.generation";
const POD_GENERATION: &str = "pod-template-generation";

const TOLERATED: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];
/// An additional toleration for pods with `hostNetwork`.
const TOLERATED_ON_HOST: (&str, &str) = ("node.kubernetes.io/network-unavailable", "NoSchedule");

/// How a node fits a DaemonSet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// The node must have a pod.
    Runs,
    /// The node gets no new pod, but may keep the one that it has.
    Stays,
    Never,
}

/// A template's requirements on nodes.
pub struct Placement {
    name: Option<String>,
    constraints: Constraints,
    tasks: PodTasks,
    /// Whether `task/NAME` means a task in this cluster.
    images_are_tasks: bool,
}

impl Placement {
    pub fn of(spec: &DaemonSetSpec) -> Placement {
        let mut pod = spec.template.spec.clone().unwrap_or_default();
        tolerate(&mut pod);
        Placement {
            constraints: Constraints::of(&pod),
            tasks: PodTasks::of(&pod, pod.runtime_class_name.as_deref().filter(|name| !name.is_empty())),
            images_are_tasks: false,
            name: pod.node_name.filter(|name| !name.is_empty()),
        }
    }

    /// Takes into account which tasks the cluster's nodes advertise.
    pub(super) fn among(self, nodes: &[Arc<Node>]) -> Placement {
        Placement { images_are_tasks: nodes.iter().any(|node| NodeTasks::of(node).claims_images()), ..self }
    }

    pub fn fit(&self, node: &Node) -> Fit {
        let (name, none) = (node.metadata.name.as_deref().unwrap_or_default(), BTreeMap::new());
        let is_other = self.name.as_deref().is_some_and(|own| own != name);
        if is_other || !self.constraints.selects(name, node.metadata.labels.as_ref().unwrap_or(&none)) {
            return Fit::Never;
        }
        if NodeTasks::of(node).mismatch(&self.tasks, self.images_are_tasks).is_some() {
            return Fit::Never;
        }
        let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
        let refuses = |effect: &str| {
            taints.iter().filter(|taint| taint.effect == effect).any(|taint| {
                !self.constraints.tolerates(&taint.key, taint.value.as_deref().unwrap_or_default(), effect)
            })
        };
        match (refuses("NoExecute"), refuses("NoSchedule")) {
            (true, _) => Fit::Never,
            (false, true) => Fit::Stays,
            (false, false) => Fit::Runs,
        }
    }
}

fn tolerate(pod: &mut PodSpec) {
    let on_host = (pod.host_network == Some(true)).then_some(TOLERATED_ON_HOST);
    let tolerations = pod.tolerations.get_or_insert_default();
    for (key, effect) in TOLERATED.into_iter().chain(on_host) {
        let toleration = Toleration {
            key: Some(key.to_owned()),
            operator: Some("Exists".to_owned()),
            effect: Some(effect.to_owned()),
            ..Toleration::default()
        };
        if !tolerations.contains(&toleration) {
            tolerations.push(toleration);
        }
    }
}

/// The node that a pod is on, or was created for.
pub fn target(pod: &Pod) -> Option<&str> {
    if let Some(name) = pods::node_name(pod) {
        return Some(name);
    }
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let terms = &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
    let mut fields = terms.iter().flat_map(|term| term.match_fields.iter().flatten());
    let name = fields.find(|field| field.key == NODE_NAME && field.operator == "In")?;
    name.values.as_ref()?.first().map(String::as_str)
}

/// Whether the DaemonSet created the pod from its current template, even if the revision's hash has changed since.
pub fn is_unchanged(set: &DaemonSet, pod: &Pod) -> bool {
    let now = set.metadata.annotations.as_ref().and_then(|annotations| annotations.get(GENERATION));
    let then = pod.metadata.labels.as_ref().and_then(|labels| labels.get(POD_GENERATION));
    let created = |meta: &ObjectMeta| meta.creation_timestamp.as_ref().map(|at| at.0);
    // An older pod was created by another DaemonSet, which had its own generations.
    then.is_some() && then == now && created(&pod.metadata) >= created(&set.metadata)
}

/// The new pod for a node. `hash` names the revision of the template.
pub fn new_pod(set: &DaemonSet, hash: &str, node: &str) -> Pod {
    let template = set.spec.as_ref().map(|spec| spec.template.clone()).unwrap_or_default();
    let meta = template.metadata.unwrap_or_default();
    let mut labels = meta.labels.unwrap_or_default();
    labels.insert(POD_REVISION.to_owned(), hash.to_owned());
    if let Some(generation) = set.metadata.annotations.as_ref().and_then(|annotations| annotations.get(GENERATION)) {
        labels.insert(POD_GENERATION.to_owned(), generation.clone());
    }
    let mut spec = template.spec.unwrap_or_default();
    tolerate(&mut spec);
    let this = NodeSelectorRequirement {
        key: NODE_NAME.to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    // Replaces the template's required affinity, which the node is known to satisfy.
    let affinity = spec.affinity.get_or_insert_default().node_affinity.get_or_insert_default();
    affinity.required_during_scheduling_ignored_during_execution = Some(NodeSelector {
        node_selector_terms: vec![NodeSelectorTerm { match_expressions: None, match_fields: Some(vec![this]) }],
    });
    Pod {
        metadata: ObjectMeta {
            generate_name: Some(format!("{}-", set.metadata.name.as_deref().unwrap_or_default())),
            namespace: set.metadata.namespace.clone(),
            labels: Some(labels),
            annotations: meta.annotations,
            finalizers: meta.finalizers,
            owner_references: Some(vec![controller_reference("apps/v1", "DaemonSet", &set.metadata)]),
            ..ObjectMeta::default()
        },
        spec: Some(spec),
        status: None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn fit(pod: Value, node: Value) -> Fit {
        let spec = json!({"selector": {}, "template": {"spec": pod}});
        let node: Node = serde_json::from_value(node).unwrap();
        Placement::of(&serde_json::from_value(spec).unwrap()).fit(&node)
    }

    fn tainted(key: &str, effect: &str) -> Value {
        json!({"metadata": {"name": "n", "labels": {"disk": "ssd"}}, "spec": {"taints": [{"key": key, "effect": effect}]}})
    }

    #[test]
    fn nodes_are_selected_by_name_label_and_taint() {
        let plain = || json!({"metadata": {"name": "n", "labels": {"disk": "ssd"}}});
        let any = || json!({"containers": []});
        assert_eq!(fit(any(), plain()), Fit::Runs);
        assert_eq!(fit(json!({"containers": [], "nodeSelector": {"disk": "ssd"}}), plain()), Fit::Runs);
        assert_eq!(fit(json!({"containers": [], "nodeSelector": {"disk": "hdd"}}), plain()), Fit::Never);
        assert_eq!(fit(json!({"containers": [], "nodeName": "m"}), plain()), Fit::Never);
        assert_eq!(fit(any(), tainted("dedicated", "NoSchedule")), Fit::Stays);
        assert_eq!(fit(any(), tainted("dedicated", "NoExecute")), Fit::Never);
        assert_eq!(fit(any(), tainted("dedicated", "PreferNoSchedule")), Fit::Runs);
        assert_eq!(fit(any(), tainted("node.kubernetes.io/unschedulable", "NoSchedule")), Fit::Runs);
        assert_eq!(fit(any(), tainted("node.kubernetes.io/unreachable", "NoExecute")), Fit::Runs);
        let network = || tainted("node.kubernetes.io/network-unavailable", "NoSchedule");
        assert_eq!(fit(any(), network()), Fit::Stays);
        assert_eq!(fit(json!({"containers": [], "hostNetwork": true}), network()), Fit::Runs);
    }

    #[test]
    fn no_pod_is_created_for_a_node_whose_program_cannot_run_it() {
        let annotations = json!({"phalanx.dev/tasks": "a", "phalanx.dev/only-tasks": "true"});
        let member = json!({"name": "m", "labels": {"phalanx.dev/runtime": "task"}, "annotations": annotations});
        let nodes = [member, json!({"name": "n"})]
            .map(|metadata| Arc::new(serde_json::from_value::<Node>(json!({"metadata": metadata})).unwrap()));
        let fits = |image: &str| {
            let spec = json!({"selector": {}, "template": {"spec": {"containers": [{"name": "c", "image": image}]}}});
            let placement = Placement::of(&serde_json::from_value(spec).unwrap()).among(&nodes);
            nodes.each_ref().map(|node| placement.fit(node))
        };
        assert_eq!(fits("nginx"), [Fit::Never, Fit::Runs]);
        assert_eq!(fits("task/a"), [Fit::Runs, Fit::Never]);
        assert_eq!(fits("task/b"), [Fit::Never, Fit::Never]);
    }

    #[test]
    fn a_pod_is_pinned_to_the_node_it_was_created_for() {
        let value = json!({
            "metadata": {"name": "d", "uid": "d", "annotations": {GENERATION: "3"}},
            "spec": {"selector": {}, "template": {"metadata": {"labels": {"app": "x"}}, "spec": {"containers": []}}},
        });
        let set: DaemonSet = serde_json::from_value(value).unwrap();
        let mut pod = new_pod(&set, "hash", "n1");
        assert_eq!(target(&pod), Some("n1"));
        let labels = pod.metadata.labels.as_ref().unwrap();
        assert_eq!((&*labels[POD_REVISION], &*labels[POD_GENERATION], labels.len()), ("hash", "3", 3));
        assert_eq!(pod.spec.as_ref().unwrap().tolerations.as_ref().unwrap().len(), TOLERATED.len());
        pod.spec.as_mut().unwrap().node_name = Some("n2".to_owned());
        assert_eq!((target(&pod), target(&Pod::default())), (Some("n2"), None));
    }
}
