//! Applies a pod's `topologySpreadConstraints`. Without any, spreads the pods of one owner evenly over nodes and zones.
//!
//! The counts for constraints are in [`crate::affinity_index`]. [`Groups`] replaces Kubernetes' default constraints: it
//! groups pods by owner, whether or not a Service selects them.

use std::collections::HashMap;

use phalanx_pods::unschedulable::Reason;

use super::{Bearing, Event, NodeIndex, Plugin, PodInfo, Say, Snapshot};
use crate::affinity_index::{Crowd, Even};

pub const PLUGIN: Plugin = Plugin {
    name: "PodTopologySpread",
    prepare: Some(prepare),
    filter: Some(filter),
    score: Some(score),
    weight: 2,
    explain,
    bearing: |snapshot, pod| match pod.group {
        Some(_) => Bearing::Sorts(|snapshot, _, node| {
            let zone = snapshot.room[node as usize].zone;
            (u64::from(snapshot.groups.on_node[node as usize]) << 32) | u64::from(zone)
        }),
        None if snapshot.crowd.view.even.is_empty() => Bearing::Alone,
        None => Bearing::Sorts(|snapshot, _, node| snapshot.crowd.surroundings(node)),
    },
    eased_by: |event| match event {
        Event::PodGone(_) | Event::PodCame | Event::NodeGone => true,
        Event::Node { before, now, .. } => before.labels != now.labels || before.taints != now.taints,
        Event::Namespace => false,
    },
    ..Plugin::SILENT
};

/// How many pods of each group run on each node.
#[derive(Debug, Default)]
pub struct Groups {
    counts: HashMap<u64, HashMap<NodeIndex, u32>>,
    /// The group whose counts by node and zone are cached. Pods of one owner arrive consecutively, so it rarely
    /// changes.
    shown: Option<u64>,
    on_node: Vec<u32>,
    in_zone: Vec<u32>,
}

impl Groups {
    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    pub fn add(&mut self, group: u64, node: NodeIndex, zone: u32) {
        *self.counts.entry(group).or_default().entry(node).or_default() += 1;
        if self.shown == Some(group) {
            self.on_node[node as usize] += 1;
            self.in_zone[zone as usize] += 1;
        }
    }

    pub fn remove(&mut self, group: u64, node: NodeIndex, zone: u32) {
        if let Some(counts) = self.counts.get_mut(&group) {
            if let Some(count) = counts.get_mut(&node) {
                *count -= 1;
                if *count == 0 {
                    counts.remove(&node);
                }
            }
            if counts.is_empty() {
                self.counts.remove(&group);
            }
        }
        if self.shown == Some(group) {
            self.on_node[node as usize] -= 1;
            self.in_zone[zone as usize] -= 1;
        }
    }

    /// Drops the cached counts, because nodes or zones were added, or a node has moved.
    pub fn look_anew(&mut self) {
        self.shown = None;
    }
}

/// Why a constraint rejects a node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Uneven {
    /// The node is in no domain.
    Outside,
    Skewed,
}

fn refuses(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex) -> Option<Uneven> {
    let (crowd, labels) = (&snapshot.crowd, &snapshot.nodes[node as usize].labels);
    let mut required = pod.peer.spread.iter().zip(&crowd.view.even).filter(|(_, even)| even.required);
    required.find_map(|(spread, even)| match crowd.skew(even, node) {
        // Only eligible nodes count. While there are none, the first one cannot be skewed.
        None if crowd.domains(even) == 0 && labels.contains_key(&spread.topology_key) => None,
        None => Some(Uneven::Outside),
        Some(skew) if skew > even.max_skew => Some(Uneven::Skewed),
        Some(_) => None,
    })
}

fn filter(snapshot: &Snapshot, pod: &PodInfo, left: &mut Vec<NodeIndex>) {
    if snapshot.crowd.view.even.iter().any(|even| even.required) {
        left.retain(|&node| refuses(snapshot, pod, node).is_none());
    }
}

fn explain(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, add_reason: Say<'_>) {
    match refuses(snapshot, pod, node) {
        Some(Uneven::Outside) => add_reason(&Reason::NoTopologyLabel.text()),
        Some(Uneven::Skewed) => add_reason(&Reason::Skew.text()),
        None => {}
    }
}

/// Prefers domains with few pods. As in Kubernetes, constraints over few domains have less weight, since their counts
/// differ more.
fn score_constraints(crowd: &Crowd, worth: i64, left: &[NodeIndex], scores: &mut [i64]) {
    let wished = || crowd.view.even.iter().filter(|even| !even.required);
    let weight = |even: &Even| (((crowd.domains(even) + 2) as f64).ln() * 1000.0) as i64;
    // `None` for a node that is in no domain: it is the last choice.
    let crowding = |node: NodeIndex| {
        wished().try_fold(0_i64, |sum, even| {
            let pods = i64::from(crowd.fullness(even, node)?);
            Some(sum + pods * weight(even) + i64::from(even.max_skew - 1) * 1000)
        })
    };
    if wished().next().is_none() {
        return;
    }
    let known = left.iter().filter_map(|&node| crowding(node));
    let (least, most) = known.fold((i64::MAX, 0_i64), |(least, most), now| (least.min(now), most.max(now)));
    for (score, &node) in scores.iter_mut().zip(left) {
        if let Some(crowding) = crowding(node) {
            let evenness = if most == 0 { 100 } else { (most + least - crowding) * 100 / most };
            *score += worth * evenness;
        }
    }
}

fn prepare(snapshot: &mut Snapshot, pod: &PodInfo) {
    snapshot.crowd.study(&pod.peer, &pod.constraints, &snapshot.nodes);
    let Snapshot { groups, room, zones, .. } = snapshot;
    if pod.group.is_none() || groups.shown == pod.group {
        return;
    }
    groups.on_node.clear();
    groups.on_node.resize(room.len(), 0);
    groups.in_zone.clear();
    groups.in_zone.resize(zones.len() + 1, 0);
    for (&node, &count) in pod.group.and_then(|group| groups.counts.get(&group)).into_iter().flatten() {
        groups.on_node[node as usize] = count;
        groups.in_zone[room[node as usize].zone as usize] += count;
    }
    groups.shown = pod.group;
}

fn score(snapshot: &Snapshot, pod: &PodInfo, weight: i64, left: &[NodeIndex], scores: &mut [i64]) {
    if pod.group.is_none() {
        return score_constraints(&snapshot.crowd, weight, left, scores);
    }
    let groups = &snapshot.groups;
    let here = |node: NodeIndex| groups.on_node[node as usize];
    let around = |node: NodeIndex| groups.in_zone[snapshot.room[node as usize].zone as usize];
    let on_nodes = Range::of(left.iter().map(|&node| here(node)));
    if on_nodes.most == 0 {
        return;
    }
    let zoned = snapshot.zones.len() > 1;
    let in_zones = if zoned { Range::of(left.iter().map(|&node| around(node))) } else { on_nodes };
    for (score, &node) in scores.iter_mut().zip(left) {
        let mut evenness = on_nodes.evenness(here(node));
        if zoned {
            evenness = i64::midpoint(evenness, in_zones.evenness(around(node)));
        }
        *score += weight * evenness;
    }
}

#[derive(Clone, Copy)]
struct Range {
    least: u32,
    /// Above 0 whenever `evenness` is called: a pod on a node also counts in its zone.
    most: u32,
}

impl Range {
    fn of(counts: impl Iterator<Item = u32>) -> Range {
        counts.fold(Range { least: u32::MAX, most: 0 }, |range, count| Range {
            least: range.least.min(count),
            most: range.most.max(count),
        })
    }

    /// 100 where the group has the fewest pods, and less where it has more.
    fn evenness(self, count: u32) -> i64 {
        let (least, most) = (i64::from(self.least), i64::from(self.most));
        (most + least - i64::from(count)) * 100 / most
    }
}
