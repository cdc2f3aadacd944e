//! A pod's node selector, and its required and preferred node affinity.

use phalanx_api::runtime_class::NODE_LABEL_PREFIX;
use phalanx_pods::unschedulable::Reason;

use super::{Constraints, Event, NodeFacts, NodeIndex, Plugin, PodInfo, Snapshot, one_of};
use crate::requests::Term;

/// The labels that a node sets on itself. Adding them to another node would not give it that CPU or runtime.
const OWN_LABELS: [&str; 5] =
    ["kubernetes.io/arch", "kubernetes.io/hostname", "kubernetes.io/os", "phalanx.dev/ingress", "phalanx.dev/runtime"];

pub const PLUGIN: Plugin = Plugin {
    name: "NodeAffinity",
    admits: Some(|pod, node| pod.selects(&node.name, &node.labels)),
    leans: Some(leans),
    weight: 2,
    explain: |_, _, _, add_reason| add_reason(&Reason::NodeAffinity.text()),
    remedy,
    eased_by: |event| matches!(event, Event::Node { before, now, .. } if before.labels != now.labels),
    ..Plugin::SILENT
};

/// Whether only the node itself can truthfully set this label.
fn is_own(key: &str) -> bool {
    OWN_LABELS.contains(&key.trim_start_matches("beta.")) || key.starts_with(NODE_LABEL_PREFIX)
}

/// Whether the node would match if a user changed its labels.
fn could_do(pod: &Constraints, node: &NodeFacts) -> bool {
    let label = |key: &String| node.labels.get(key);
    let could = |term: &Term| {
        let mut own = term.labels.iter().filter(|want| is_own(&want.key));
        let is_empty = term.labels.is_empty() && term.fields.is_empty();
        !is_empty && term.admits_name(&node.name) && own.all(|want| want.holds(label(&want.key).map(String::as_str)))
    };
    pod.node_selector.iter().all(|(key, value)| !is_own(key) || label(key) == Some(value))
        && pod.required.as_ref().is_none_or(|terms| terms.iter().any(could))
}

/// Suggests labels, if those are all that is missing and a user may set them.
fn remedy(snapshot: &Snapshot, pod: &PodInfo, refused: &mut Vec<NodeIndex>) -> Option<String> {
    let constraints = &pod.constraints;
    refused.retain(|&node| could_do(constraints, &snapshot.nodes[node as usize]));
    if refused.is_empty() {
        return None;
    }
    let nodes = one_of(snapshot, refused);
    if constraints.required.is_some() {
        return Some(format!("label {nodes} to match its node affinity"));
    }
    let others = constraints.node_selector.iter().filter(|(key, _)| !is_own(key));
    let labels: Vec<String> = others.map(|(key, value)| format!("{key}={value}")).collect();
    Some(format!("label {nodes} {}", labels.join(" ")))
}

/// Describes the labels that a new node would need.
pub fn asked(pod: &Constraints) -> Vec<String> {
    let selector = pod.node_selector.iter().map(|(key, value)| match key.strip_prefix(NODE_LABEL_PREFIX) {
        Some("process") => "the runtime process (--allow-process-runtime)".to_owned(),
        Some(runtime) => format!("the runtime {runtime}"),
        None => format!("{key}={value}"),
    });
    selector.chain(pod.required.iter().map(|_| "the labels that its node affinity requires".to_owned())).collect()
}

/// The sum of the weights of the preferences that the node meets.
fn leans(pod: &Constraints, node: &NodeFacts) -> i64 {
    let met = pod.preferred.iter().filter(|(_, term)| term.matches(&node.name, &node.labels));
    met.map(|(weight, _)| i64::from(*weight)).sum()
}
