//! Inter-pod affinity and anti-affinity, of both the incoming pod and the running pods.
//!
//! The counts are in [`crate::affinity_index`]. As in Kubernetes, the first of several pods with affinity to each other
//! may go anywhere, and a node without the topology label is near no pod.

use phalanx_pods::unschedulable::Reason;

use super::{Bearing, Event, NodeIndex, Plugin, PodInfo, Say, Snapshot};
use crate::affinity_index::Refusal;

pub const PLUGIN: Plugin = Plugin {
    name: "InterPodAffinity",
    prepare: Some(|snapshot, pod| snapshot.crowd.study(&pod.peer, &pod.constraints, &snapshot.nodes)),
    filter: Some(filter),
    score: Some(score),
    weight: 2,
    explain,
    remedy,
    bearing: |snapshot, _| match snapshot.crowd.view.is_bound() || snapshot.crowd.view.is_liked() {
        true => Bearing::Sorts(|snapshot, _, node| snapshot.crowd.surroundings(node)),
        false => Bearing::Alone,
    },
    eased_by: |event| match event {
        Event::PodGone(_) | Event::PodCame | Event::NodeGone | Event::Namespace => true,
        Event::Node { before, now, .. } => before.labels != now.labels,
    },
    ..Plugin::SILENT
};

fn filter(snapshot: &Snapshot, _: &PodInfo, left: &mut Vec<NodeIndex>) {
    if snapshot.crowd.view.is_bound() {
        left.retain(|&node| snapshot.crowd.refuses(node).is_none());
    }
}

/// Normalizes the scores: 100 for the best node, 0 for the worst.
fn score(snapshot: &Snapshot, _: &PodInfo, weight: i64, left: &[NodeIndex], scores: &mut [i64]) {
    let crowd = &snapshot.crowd;
    if !crowd.view.is_liked() {
        return;
    }
    let likings = left.iter().map(|&node| crowd.liking(node));
    let (least, most) = likings.fold((i64::MAX, i64::MIN), |(least, most), now| (least.min(now), most.max(now)));
    if least < most {
        for (score, &node) in scores.iter_mut().zip(left) {
            *score += weight * ((crowd.liking(node) - least) * 100 / (most - least));
        }
    }
}

fn explain(snapshot: &Snapshot, _: &PodInfo, node: NodeIndex, add_reason: Say<'_>) {
    match snapshot.crowd.refuses(node) {
        Some(Refusal::Near) => add_reason(&Reason::PodAffinity.text()),
        Some(Refusal::Apart) => add_reason(&Reason::PodAntiAffinity.text()),
        Some(Refusal::Unwelcome) => add_reason(&Reason::ExistingAntiAffinity.text()),
        None => {}
    }
}

/// Advice for unmet affinity. For anti-affinity, only another node helps.
fn remedy(snapshot: &Snapshot, pod: &PodInfo, refused: &mut Vec<NodeIndex>) -> Option<String> {
    refused.retain(|&node| {
        let labels = &snapshot.nodes[node as usize].labels;
        snapshot.crowd.refuses(node) == Some(Refusal::Near)
            && pod.peer.near.iter().all(|term| labels.contains_key(&term.topology_key))
    });
    (!refused.is_empty()).then(|| "start a pod that matches its pod affinity".to_owned())
}
