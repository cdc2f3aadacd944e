//! Filters and scores nodes with the function of an embedding program's profile. See [`crate::profiles`].

use super::{Bearing, Event, NodeIndex, Plugin, PodInfo, Say, Snapshot};
use crate::profiles::Candidate;

pub const PLUGIN: Plugin = Plugin {
    name: "Choice",
    filter: Some(filter),
    score: Some(score),
    // One point of this score outweighs all other plugins together.
    weight: 2_000,
    explain,
    bearing: |_, _| Bearing::Alone,
    // Any event that can change the function's input.
    eased_by: |event| match event {
        Event::Node { before, now, grown } => *grown || before.labels != now.labels,
        Event::PodGone(_) | Event::PodCame => true,
        Event::NodeGone | Event::Namespace => false,
    },
    ..Plugin::SILENT
};

fn choose(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex) -> Option<u8> {
    let at = node as usize;
    let offer = Candidate { pod, node: &snapshot.nodes[at], room: &snapshot.room[at], special: &snapshot.special[at] };
    snapshot.profiles.get(pod.profile).choose(&offer)
}

fn filter(snapshot: &Snapshot, pod: &PodInfo, left: &mut Vec<NodeIndex>) {
    if snapshot.profiles.get(pod.profile).chooses() {
        left.retain(|&node| choose(snapshot, pod, node).is_some());
    }
}

fn score(snapshot: &Snapshot, pod: &PodInfo, weight: i64, left: &[NodeIndex], scores: &mut [i64]) {
    if snapshot.profiles.get(pod.profile).chooses() {
        for (score, &node) in scores.iter_mut().zip(left) {
            *score += weight * i64::from(choose(snapshot, pod, node).unwrap_or(0).min(100));
        }
    }
}

fn explain(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, add_reason: Say<'_>) {
    if choose(snapshot, pod, node).is_none() {
        add_reason("node(s) were rejected by the profile's custom function");
    }
}
