//! Admits only the nodes that can satisfy a pod's ResourceClaims (`resource.k8s.io`).
//!
//! [`crate::devices`] determines those nodes. They are passed as a note on the pod, since they depend on all other
//! claims.

use std::cmp::Ordering;
use std::sync::Arc;

use phalanx_pods::unschedulable::Reason;

use super::{Constraints, Event, NodeFacts, Plugin, PodInfo, one_of};
use crate::devices::DeviceNeeds;

const NAME: &str = "DynamicResources";

pub const PLUGIN: Plugin = Plugin {
    name: NAME,
    admits: Some(|pod: &Constraints, node: &NodeFacts| {
        pod.notes.get(NAME).is_none_or(|note| has(note.split_once(' ').unwrap_or_default().1, &node.name))
    }),
    explain: |_, _, _, add_reason| add_reason(&Reason::NoDevices.text()),
    remedy: |snapshot, _, refused| Some(format!("free or add devices on {} for its claims", one_of(snapshot, refused))),
    // The actor notifies the queue of freed devices separately.
    eased_by: |event| matches!(event, Event::Node { before, now, .. } if before.labels != now.labels),
    ..Plugin::SILENT
};

/// The pod with the requirements of its ResourceClaims attached.
#[must_use]
pub fn noted(mut pod: PodInfo, needs: DeviceNeeds) -> PodInfo {
    match needs {
        DeviceNeeds::None => {}
        DeviceNeeds::Waits(why) => {
            pod.volumes.waits.get_or_insert(why);
        }
        DeviceNeeds::On { mut nodes, is_ready } => {
            nodes.sort_unstable();
            // The note changes once the claims are written, which makes the queue retry the pod.
            let state = if is_ready { "ready" } else { "open" };
            let note = format!("{state} {}", nodes.join(","));
            Arc::make_mut(&mut pod.constraints).notes.insert(NAME, note);
        }
    }
    pod
}

/// Whether `name` is in a sorted, comma-separated list. The list may have thousands of entries, and every node is
/// looked up.
fn has(names: &str, name: &str) -> bool {
    let (mut left, name) = (names.as_bytes(), name.as_bytes());
    while !left.is_empty() {
        let (before, after) = left.split_at(left.len() / 2);
        let begin = before.iter().rposition(|byte| *byte == b',').map_or(0, |comma| comma + 1);
        let end = after.iter().position(|byte| *byte == b',').map_or(left.len(), |comma| before.len() + comma);
        match left[begin..end].cmp(name) {
            Ordering::Equal => return true,
            Ordering::Less => left = left.get(end + 1..).unwrap_or_default(),
            Ordering::Greater => left = &left[..begin.saturating_sub(1)],
        }
    }
    false
}

/// Whether a pod has claims that some node can satisfy.
pub fn has_claims(pod: &PodInfo) -> bool {
    pod.constraints.notes.contains_key(NAME)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_lookup_in_eligible_list_matches_whole_names() {
        let all: Vec<String> = (10..40).map(|number| format!("n{number}")).collect();
        for count in 0..all.len() {
            let (there, others) = all.split_at(count);
            let names = there.join(",");
            assert!(
                there.iter().all(|name| has(&names, name)) && !others.iter().any(|name| has(&names, name)),
                "{names}"
            );
            assert!(!has(&names, "n") && !has(&names, "n1") && !has(&names, "n100") && !has(&names, "z"), "{names}");
        }
    }
}
