//! Admits only the nodes that have the resources that a pod requests, and prefers those with the most left.
//!
//! The score is Kubernetes' `LeastAllocated`, unless a profile sets another `scoringStrategy`.

use phalanx_pods::unschedulable::Reason;

use super::{Bearing, Event, NodeIndex, Plugin, PodInfo, Requests, Say, Snapshot};
use crate::state::Room;

const MIB: i64 = 1 << 20;

pub const PLUGIN: Plugin = Plugin {
    name: "NodeResourcesFit",
    filter: Some(filter),
    score: Some(score),
    explain,
    remedy,
    bearing: Bearing::unless_promised,
    eased_by: |event| matches!(event, Event::PodGone(_) | Event::Node { grown: true, .. }),
    ..Plugin::SILENT
};

fn has_cpu(room: &Room, asks: &Requests) -> bool {
    asks.cpu_milli <= 0 || room.cpu_used_milli + asks.cpu_milli <= room.cpu_milli
}

fn has_memory(room: &Room, asks: &Requests) -> bool {
    asks.memory_bytes <= 0 || room.memory_used_bytes + asks.memory_bytes <= room.memory_bytes
}

/// Whether one more pod fits by CPU, memory and the number of pods.
pub fn has_room(room: &Room, asks: &Requests) -> bool {
    room.pods < room.pods_max && has_cpu(room, asks) && has_memory(room, asks)
}

/// Whether `amount` is left of a resource other than CPU and memory. `amount` is above 0.
fn has(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, resource: &str, amount: i64) -> bool {
    let promised = snapshot.promised(pod, node).flat_map(|other| other.extended.iter());
    let promised: i64 = promised.filter(|(name, _)| &**name == resource).map(|(_, amount)| amount).sum();
    snapshot.special[node as usize].has(resource, amount + promised)
}

fn filter(snapshot: &Snapshot, pod: &PodInfo, left: &mut Vec<NodeIndex>) {
    let asks = &pod.requests;
    left.retain(|&node| has_room(&snapshot.room[node as usize], asks));
    if !snapshot.promises.is_empty() {
        left.retain(|&node| has_room(&snapshot.room_for(pod, node), asks));
    }
    if !asks.extended.is_empty() {
        left.retain(|&node| asks.extended.iter().all(|(resource, amount)| has(snapshot, pod, node, resource, *amount)));
    }
}

fn score(snapshot: &Snapshot, pod: &PodInfo, weight: i64, left: &[NodeIndex], scores: &mut [i64]) {
    let strategy = snapshot.profiles.get(pod.profile).strategy.as_ref();
    for (score, &node) in scores.iter_mut().zip(left) {
        *score += weight
            * match strategy {
                None => least_allocated(&snapshot.room[node as usize], &pod.requests),
                Some(strategy) => strategy.score(snapshot, pod, node),
            };
    }
}

/// 100 for an empty node, 0 for a full one: the mean over CPU and memory.
fn least_allocated(room: &Room, asks: &Requests) -> i64 {
    let free = |used: i64, all: i64| {
        if all <= 0 || used >= all { 0 } else { (all - used) * 100 / all }
    };
    let cpu = free(room.scored_cpu_used_milli + asks.scored_cpu_milli, room.cpu_milli);
    let memory = free(room.scored_memory_used_bytes + asks.scored_memory_bytes, room.memory_bytes);
    i64::midpoint(cpu, memory)
}

fn explain(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, add_reason: Say<'_>) {
    let (room, asks) = (&snapshot.room_for(pod, node), &pod.requests);
    if room.pods >= room.pods_max {
        add_reason(&Reason::TooManyPods.text());
    }
    if !has_cpu(room, asks) {
        add_reason(&Reason::Insufficient("cpu").text());
    }
    if !has_memory(room, asks) {
        add_reason(&Reason::Insufficient("memory").text());
    }
    for (resource, amount) in &asks.extended {
        if !has(snapshot, pod, node, resource, *amount) {
            add_reason(&Reason::Insufficient(resource).text());
        }
    }
}

/// How much must be freed on the node that lacks the least, among those that would fit the pod if empty.
fn remedy(snapshot: &Snapshot, pod: &PodInfo, refused: &mut Vec<NodeIndex>) -> Option<String> {
    let asks = &pod.requests;
    let lacks = |node: NodeIndex| {
        let room = snapshot.room_for(pod, node);
        let cpu_milli = if has_cpu(&room, asks) { 0 } else { room.cpu_used_milli + asks.cpu_milli - room.cpu_milli };
        let memory_bytes =
            if has_memory(&room, asks) { 0 } else { room.memory_used_bytes + asks.memory_bytes - room.memory_bytes };
        (cpu_milli, memory_bytes)
    };
    refused.retain(|&node| {
        let empty = Room { cpu_used_milli: 0, memory_used_bytes: 0, pods: 0, ..snapshot.room[node as usize] };
        let mut extended = asks.extended.iter();
        has_room(&empty, asks) && extended.all(|(resource, amount)| has(snapshot, pod, node, resource, *amount))
    });
    // One CPU weighs as much as 4 GiB, the typical ratio in a machine.
    let weight = |(cpu_milli, memory_bytes): (i64, i64)| cpu_milli + memory_bytes / (4 * MIB);
    let lacking = |node: &NodeIndex| (weight(lacks(*node)), snapshot.room[*node as usize].number);
    let nearest = refused.iter().copied().min_by_key(lacking)?;
    refused.retain(|&node| node == nearest);
    let (cpu_milli, memory_bytes) = lacks(nearest);
    let what = amounts(cpu_milli, memory_bytes);
    let what = if what.is_empty() { "a pod slot".to_owned() } else { what.join(" and ") };
    Some(format!("free {what} on {}", snapshot.node_name(nearest)))
}

/// Describes the resources that a new node would need for a pod.
pub fn asked(asks: &Requests) -> Vec<String> {
    // Extended resources have a domain in their names. All others are in bytes.
    let extended = asks.extended.iter().map(|(resource, amount)| match resource.contains('/') {
        true => format!("{amount} of {resource}"),
        false => format!("{}Mi of {resource}", mebibytes(*amount)),
    });
    amounts(asks.cpu_milli, asks.memory_bytes).into_iter().chain(extended).collect()
}

/// For example `500m of cpu` and `300Mi of memory`. Zero amounts are omitted.
fn amounts(cpu_milli: i64, memory_bytes: i64) -> Vec<String> {
    let cpu = match cpu_milli {
        ..=0 => None,
        _ if cpu_milli % 1000 == 0 => Some(format!("{} of cpu", cpu_milli / 1000)),
        _ => Some(format!("{cpu_milli}m of cpu")),
    };
    let memory = (memory_bytes > 0).then(|| format!("{}Mi of memory", mebibytes(memory_bytes)));
    cpu.into_iter().chain(memory).collect()
}

/// Rounded up.
fn mebibytes(bytes: i64) -> i64 {
    bytes.saturating_add(MIB - 1) / MIB
}
