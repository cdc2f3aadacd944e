//! Whether the pods on a node leave room for another. `why` asks here, because it may not depend on the scheduler.
//!
//! Pure. It sees one node, so it finds only what is certain: resources, host ports, and anti-affinity to a pod there.
//! The scheduler can still reject a node for a rule about a whole zone, or for the budget of a victim.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Pod};

use crate::peers::{Namespaces, Peer};
use crate::requests::{Requests, milli, whole};
use crate::{is_finished, is_terminating};

/// From the best to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Room {
    #[default]
    Free,
    ByPreemption,
    Full,
}

impl Room {
    /// The room for a copy of `pod` on a node that has these pods.
    pub fn on(node: &Node, residents: &[Pod], pod: &Pod) -> Self {
        let priority = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        let preempts = pod.spec.as_ref().and_then(|spec| spec.preemption_policy.as_deref()) != Some("Never");
        let staying = || residents.iter().filter(|other| !is_finished(other) && !is_terminating(other));

        if fits(node, staying().collect(), pod) {
            Self::Free
        } else if preempts && fits(node, staying().filter(|other| priority(other) >= priority(pod)).collect(), pod) {
            Self::ByPreemption
        } else {
            Self::Full
        }
    }
}

fn fits(node: &Node, residents: Vec<&Pod>, pod: &Pod) -> bool {
    let asked = pod.spec.as_ref().map(Requests::of).unwrap_or_default();
    let held: Vec<Requests> = residents.iter().map(|other| Requests::held(other)).collect();

    let mut taken = held.iter().flat_map(|other| &other.host_ports);
    let has_ports = !taken.any(|used| asked.host_ports.iter().any(|port| used.conflicts(port)));

    let peer = Peer::of(pod);
    let is_welcome =
        residents.into_iter().map(Peer::of).all(|other| !repels(node, &peer, &other) && !repels(node, &other, &peer));

    has_ports && is_welcome && has_resources(node, &held, &asked)
}

fn has_resources(node: &Node, held: &[Requests], asked: &Requests) -> bool {
    let status = node.status.as_ref();
    let Some(allocatable) = status.and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref())) else {
        return true;
    };

    let mut used: BTreeMap<&str, i64> = BTreeMap::new();
    for (resource, amount) in held.iter().flat_map(amounts) {
        let sum = used.entry(resource).or_default();
        *sum = sum.saturating_add(amount);
    }

    amounts(asked).filter(|(_, amount)| *amount > 0).all(|(resource, amount)| {
        let all = allocatable.get(resource).map_or(0, if resource == "cpu" { milli } else { whole });
        amount <= all.saturating_sub(used.get(resource).copied().unwrap_or(0))
    })
}

fn amounts(requests: &Requests) -> impl Iterator<Item = (&str, i64)> {
    let extended = requests.extended.iter().map(|(resource, amount)| (&**resource, *amount));
    [("pods", 1), ("cpu", requests.cpu_milli), ("memory", requests.memory_bytes)].into_iter().chain(extended)
}

/// Whether the anti-affinity of one pod keeps it from sharing this node with another.
fn repels(node: &Node, one: &Peer, other: &Peer) -> bool {
    let has_label = |key: &str| node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(key));
    // The labels of namespaces are not known here.
    let mut terms = one.apart.iter().filter(|term| term.whom.of_namespaces.as_ref().is_none_or(Vec::is_empty));

    terms.any(|term| has_label(&term.topology_key) && term.whom.selects(other, &Namespaces::new()))
}
