//! Gives each host port of a node to only one pod.

use phalanx_pods::unschedulable::Reason;

use super::{Bearing, Event, NodeIndex, Plugin, PodInfo, Say, Snapshot, one_of};

pub const PLUGIN: Plugin = Plugin {
    name: "NodePorts",
    filter: Some(filter),
    explain,
    bearing: Bearing::unless_promised,
    remedy: |snapshot, _, refused| Some(format!("free its ports on {}", one_of(snapshot, refused))),
    eased_by: |event| matches!(event, Event::PodGone(had) if !had.host_ports.is_empty()),
    ..Plugin::SILENT
};

fn filter(snapshot: &Snapshot, pod: &PodInfo, left: &mut Vec<NodeIndex>) {
    if !pod.requests.host_ports.is_empty() {
        left.retain(|&node| are_free(snapshot, pod, node));
    }
}

fn are_free(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex) -> bool {
    let promised = snapshot.promised(pod, node).flat_map(|other| other.host_ports.iter());
    let mut taken = snapshot.special[node as usize].host_ports.iter().chain(promised);
    !taken.any(|used| pod.requests.host_ports.iter().any(|port| used.conflicts(port)))
}

fn explain(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, add_reason: Say<'_>) {
    if !are_free(snapshot, pod, node) {
        add_reason(&Reason::HostPorts.text());
    }
}
