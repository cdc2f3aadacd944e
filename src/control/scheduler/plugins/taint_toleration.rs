//! Rejects nodes with taints that the pod does not tolerate. `PreferNoSchedule` only lowers the score.

use std::collections::BTreeMap;

use phalanx_pods::unschedulable::Reason;

use super::{Constraints, Event, NodeFacts, NodeIndex, Plugin, PodInfo, Say, Snapshot};

pub const PLUGIN: Plugin = Plugin {
    name: "TaintToleration",
    admits: Some(|pod, node| refusing(pod, node).next().is_none()),
    leans: Some(leans),
    weight: 3,
    explain,
    remedy,
    eased_by: |event| matches!(event, Event::Node { before, now, .. } if before.taints != now.taints),
    ..Plugin::SILENT
};

/// Key, value, effect.
type Taint = (String, String, String);

/// The taints that keep the pod away.
fn refusing<'a>(pod: &'a Constraints, node: &'a NodeFacts) -> impl Iterator<Item = &'a Taint> {
    node.taints.iter().filter(move |(key, value, effect)| {
        matches!(effect.as_str(), "NoSchedule" | "NoExecute") && !pod.tolerates(key, value, effect)
    })
}

/// A negative score for the untolerated `PreferNoSchedule` taints.
fn leans(pod: &Constraints, node: &NodeFacts) -> i64 {
    let asking = node.taints.iter().filter(|(_, _, effect)| effect == "PreferNoSchedule");
    -(asking.filter(|(key, value, effect)| !pod.tolerates(key, value, effect)).count() as i64)
}

fn explain(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, add_reason: Say<'_>) {
    if let Some((key, value, _)) = refusing(&pod.constraints, &snapshot.nodes[node as usize]).next() {
        add_reason(&Reason::Taint { key, value }.text());
    }
}

/// Suggests tolerating the taints that keep the pod off the most nodes. Taints that report a node's health are never
/// suggested.
fn remedy(snapshot: &Snapshot, pod: &PodInfo, refused: &mut Vec<NodeIndex>) -> Option<String> {
    let taints_of = |node: NodeIndex| &snapshot.nodes[node as usize].taints;
    let refusing_on = |node: NodeIndex| refusing(&pod.constraints, &snapshot.nodes[node as usize]);
    refused.retain(|&node| !refusing_on(node).any(|(key, _, _)| key.starts_with("node.kubernetes.io/")));
    let mut counts: BTreeMap<&Vec<Taint>, usize> = BTreeMap::new();
    for node in refused.iter().copied() {
        *counts.entry(taints_of(node)).or_default() += 1;
    }
    let (most, _) = counts.into_iter().max_by_key(|(_, nodes)| *nodes)?;
    refused.retain(|&node| taints_of(node) == most);
    let name = |(key, value, _): &Taint| if value.is_empty() { key.clone() } else { format!("{key}={value}") };
    let mut names: Vec<String> = refusing_on(*refused.first()?).map(name).collect();
    // A key may occur with several effects.
    names.sort();
    names.dedup();
    let taints = if names.len() == 1 { "taint" } else { "taints" };
    Some(format!("tolerate the {taints} {}", names.join(" and ")))
}
