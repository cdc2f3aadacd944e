//! Explains why a DaemonSet matches no node.
//!
//! Pure. The controller only counts the matching nodes. This module finds the cause in their labels, tasks and taints.

use std::collections::BTreeSet;

use phalanx_api::{LabelSelector, meta, typed_of};
use phalanx_pods::tasks::{Mismatch, NodeTasks, PodTasks};
use serde_json::{Value, json};

use crate::facts::{Facts, Finding};
use crate::text::{self, list_at, listed, str_at};

/// Keys of the taints that all DaemonSet pods tolerate.
const TOLERATED: [&str; 4] = [
    "node.kubernetes.io/disk-pressure",
    "node.kubernetes.io/memory-pressure",
    "node.kubernetes.io/pid-pressure",
    "node.kubernetes.io/unschedulable",
];
/// JSON pointer to the required node affinity in a pod spec.
const REQUIRED: &str = "/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms";

/// Whether the controller has found no node for the DaemonSet's current spec.
pub fn is_nowhere(object: &Value) -> bool {
    let status = &object["status"];
    object["kind"] == "DaemonSet"
        && status["desiredNumberScheduled"] == 0
        && status["observedGeneration"] == object["metadata"]["generation"]
}

/// The finding for a DaemonSet that matches no node.
pub fn nowhere(object: &Value, facts: &Facts) -> Option<Finding> {
    let unseen = || Finding::new("It has no pods: no node matches it.");
    let nodes = facts.others("Node").unwrap_or_default();
    is_nowhere(object).then(|| lacking(&object["spec"]["template"]["spec"], nodes).unwrap_or_else(unseen))
}

/// Explains why the pod matches none of `nodes`. Returns `None` if the cause is not obvious.
fn lacking(pod: &Value, nodes: &[Value]) -> Option<Finding> {
    if nodes.is_empty() || !str_at(pod, "/nodeName").is_empty() {
        return None;
    }
    let labels = LabelSelector::from_object(&json!({"matchLabels": pod["nodeSelector"]})).ok()?;
    let mut selected: Vec<&Value> = nodes.iter().filter(|node| labels.matches(meta::labels(node))).collect();
    if selected.is_empty() {
        let finding = Finding::new(format!("It has no pods: no node has the labels {labels}."));
        return Some(finding.helped_by("correct its nodeSelector or the node labels"));
    }
    // Terms that match node names or compare numbers are not evaluated here.
    let read = |term: &Value| LabelSelector::from_object(term).ok().filter(|_| term["matchFields"].is_null());
    let terms: Vec<LabelSelector> = list_at(pod, REQUIRED).iter().map(read).collect::<Option<_>>()?;
    selected.retain(|node| terms.is_empty() || terms.iter().any(|term| term.matches(meta::labels(node))));
    let Some(first) = selected.first() else {
        let which = if labels.is_empty() { String::new() } else { format!(" with the labels {labels}") };
        let finding = Finding::new(format!("It has no pods: no node{which} matches its nodeAffinity."));
        return Some(finding.helped_by("correct its nodeAffinity or the node labels"));
    };
    if let Some(mismatch) = task_mismatch(pod, &selected, nodes) {
        let why = mismatch.refusal().replacen("node(s)", "the nodes that it selects", 1);
        return Some(Finding::new(format!("It has no pods: {why}.")).helped_by(mismatch.remedy()));
    }
    let taints: Vec<Vec<String>> = selected.iter().map(|node| refusing(pod, node)).collect();
    if taints.iter().any(Vec::is_empty) {
        return None;
    }
    let taints: BTreeSet<String> = taints.into_iter().flatten().collect();
    let taints = listed(&taints.into_iter().collect::<Vec<_>>());
    let why = format!("each node that it selects has a taint that it does not tolerate ({taints})");
    let help = format!("add a toleration, or run `phalanx why node/{}`", text::name(first));
    Some(Finding::new(format!("It has no pods: {why}.")).helped_by(help))
}

/// The closest mismatch, if no program on the `selected` nodes can run the pod.
fn task_mismatch(pod: &Value, selected: &[&Value], nodes: &[Value]) -> Option<Mismatch> {
    let advertised = |node: &Value| {
        let node = typed_of(&json!({"metadata": node["metadata"]}));
        NodeTasks::of(&node.unwrap_or_default())
    };
    let handler = Some(str_at(pod, "/runtimeClassName")).filter(|name| !name.is_empty());
    let tasks = PodTasks::of(&typed_of(pod).ok()?, handler);
    let images_are_tasks = nodes.iter().any(|node| advertised(node).claims_images());
    let all: Option<Vec<Mismatch>> =
        selected.iter().map(|node| advertised(node).mismatch(&tasks, images_are_tasks)).collect();
    all?.into_iter().max()
}

/// The node's taints that the pod does not tolerate.
fn refusing(pod: &Value, node: &Value) -> Vec<String> {
    let tolerates = |taint: &Value| {
        list_at(pod, "/tolerations").iter().any(|own| {
            let is_any = |field: &str| str_at(own, field).is_empty();
            (is_any("/key") || own["key"] == taint["key"])
                && (is_any("/effect") || own["effect"] == taint["effect"])
                && (own["operator"] == "Exists" || str_at(own, "/value") == str_at(taint, "/value"))
        })
    };
    let refuses = |taint: &&Value| {
        let is_wish = taint["effect"] == "PreferNoSchedule";
        !is_wish && !TOLERATED.contains(&str_at(taint, "/key")) && !tolerates(taint)
    };
    let shown = |taint: &Value| match str_at(taint, "/value") {
        "" => str_at(taint, "/key").to_owned(),
        value => format!("{}={value}", str_at(taint, "/key")),
    };
    list_at(node, "/spec/taints").iter().filter(refuses).map(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn per_node_problem_is_reported_only_when_clear() {
        let node = |name: &str, taint: Value| {
            let labels = json!({"gpu": "yes", "cores": "8"});
            json!({"metadata": {"name": name, "labels": labels}, "spec": {"taints": [taint]}})
        };
        let cordon = json!({"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"});
        let taint = json!({"key": "dedicated", "value": "db", "effect": "NoSchedule"});
        let tainted = [node("n1", taint), node("n2", json!({"key": "old", "effect": "NoExecute"}))];
        let needs = |operator: &str| {
            let term = json!({"matchExpressions": [{"key": "cores", "operator": operator, "values": ["4"]}]});
            let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
            json!({"nodeSelector": {"gpu": "yes"}, "affinity": {"nodeAffinity": required}})
        };
        let told = |pod: Value, nodes: &[Value]| lacking(&pod, nodes).map(|finding| finding.obstacle);
        let says = |why: &str| Some(format!("It has no pods: {why}."));

        let labels = json!({"nodeSelector": {"gpu": "yes", "zone": "a"}});
        assert_eq!(told(labels.clone(), &tainted), says("no node has the labels gpu=yes,zone=a"));
        assert_eq!(told(labels, &[]), None);
        assert_eq!(told(needs("In"), &tainted), says("no node with the labels gpu=yes matches its nodeAffinity"));
        let refused = "each node that it selects has a taint that it does not tolerate";
        assert_eq!(told(needs("NotIn"), &tainted), says(&format!("{refused} (dedicated=db and old)")));
        assert_eq!(told(needs("Gt"), &tainted), None, "numbers are not compared here");
        assert_eq!(told(json!({"nodeName": "n3"}), &tainted), None);
        let tolerant = json!({"tolerations": [{"key": "dedicated", "operator": "Exists"}]});
        assert_eq!(told(tolerant.clone(), &tainted[1..]), says(&format!("{refused} (old)")));
        assert_eq!(told(tolerant, &tainted), None, "it may be on n1");
        assert_eq!(told(json!({}), &[node("n1", cordon)]), None);
        let member = json!({"metadata": {"name": "m", "annotations": {"phalanx.dev/only-tasks": "true"}}});
        let container = json!({"containers": [{"name": "c", "image": "nginx"}]});
        assert_eq!(told(container, &[member]), says("the nodes that it selects could run only tasks"));
    }

    #[test]
    fn only_counts_for_the_current_template_are_reported() {
        let set = |observed: Value, desired: u32| {
            let status = json!({"observedGeneration": observed, "desiredNumberScheduled": desired});
            json!({"kind": "DaemonSet", "metadata": {"generation": 2}, "status": status})
        };
        let sets = [set(json!(2), 0), set(json!(2), 1), set(json!(1), 0), set(Value::Null, 0)];
        assert_eq!(sets.map(|set| is_nowhere(&set)), [true, false, false, false]);
    }
}
