//! Extra replicas for pods on silent nodes.
//!
//! An original pod and the extra pods that stand in for it form a *slot*, which counts as one replica. The node
//! controller marks the pods that need an extra one as displaced, and removes the mark when their node is back. Pure.
//! Called by the ReplicaSet controller.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{NodeSelectorRequirement, NodeSelectorTerm, Pod};

use phalanx_api::failover::REPLACE_AFTER_DEFAULT;
use phalanx_pods::failover::{Doubt, REPLACES, is_displaced, is_reachable, replaces};
use phalanx_pods::{is_ready, node_name};

/// How long Services withhold a new extra pod that [can wait](can_wait).
pub const STANDBY: Duration = REPLACE_AFTER_DEFAULT;

/// An extra pod that is to be created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extra {
    /// The name of the original.
    pub replaces: String,
    /// The silent nodes of the slot. An extra pod that is still pending must not start beside the original when its
    /// node returns.
    pub avoids: Vec<String>,
}

impl Extra {
    /// Turns a pod from the ReplicaSet's template into this extra pod.
    pub fn apply(&self, mut pod: Pod) -> Pod {
        pod.metadata.annotations.get_or_insert_default().insert(REPLACES.to_owned(), self.replaces.clone());
        let affinity = pod.spec.get_or_insert_default().affinity.get_or_insert_default();
        let required =
            &mut affinity.node_affinity.get_or_insert_default().required_during_scheduling_ignored_during_execution;
        let terms = &mut required.get_or_insert_default().node_selector_terms;
        if terms.is_empty() {
            terms.push(NodeSelectorTerm::default());
        }
        // A field selector takes one value.
        let avoided = self.avoids.iter().map(|node| NodeSelectorRequirement {
            key: "metadata.name".to_owned(),
            operator: "NotIn".to_owned(),
            values: Some(vec![node.clone()]),
        });
        terms.iter_mut().for_each(|term| term.match_fields.get_or_insert_default().extend(avoided.clone()));
        pod
    }
}

/// The active pods of one replica: the original first, then the extra pods from oldest to newest.
pub struct Slot(Vec<Arc<Pod>>);

impl Slot {
    /// Groups the active pods of a set.
    pub fn all(active: &[Arc<Pod>]) -> Vec<Slot> {
        let mut slots: BTreeMap<&str, Vec<Arc<Pod>>> = BTreeMap::new();
        active.iter().for_each(|pod| slots.entry(original(pod)).or_default().push(Arc::clone(pod)));
        let ordered = slots.into_values().map(|mut pods| {
            pods.sort_by_key(|pod| (replaces(pod).is_some(), pod.metadata.creation_timestamp.clone()));
            Slot(pods)
        });
        ordered.collect()
    }

    /// The pod by which the slot is ranked when the set shrinks.
    pub fn first(&self) -> &Arc<Pod> {
        &self.0[0]
    }

    pub fn pods(&self) -> &[Arc<Pod>] {
        &self.0
    }

    /// The extra pod to create, if all pods of the slot are displaced.
    pub fn missing(&self) -> Option<Extra> {
        self.0.iter().all(|pod| is_displaced(pod)).then(|| Extra {
            replaces: original(self.first()).to_owned(),
            avoids: self.0.iter().filter_map(|pod| node_name(pod)).map(str::to_owned).collect(),
        })
    }

    /// The extra pods to delete: all that follow the first pod that is not displaced. Until that pod is available, one
    /// that works stays too.
    pub fn surplus(&self, is_available: impl Fn(&Pod) -> bool) -> Vec<Arc<Pod>> {
        let Some(kept) = self.0.iter().position(|pod| !is_displaced(pod)) else { return Vec::new() };
        // The original is gone, so its node need not be avoided any more. A plain replica replaces the extra pod.
        let first = if kept == 0 && is_unscheduled_extra(self.first()) { 0 } else { kept + 1 };
        let mut surplus = self.0[first..].to_vec();

        // A pod on a suspect node may still work.
        let working = surplus.iter().position(|pod| is_reachable(pod));
        let working = working.or_else(|| surplus.iter().position(|pod| is_ready(pod) || Doubt::of(pod).is_some()));
        if let Some(working) = working.filter(|_| !is_available(&self.0[kept])) {
            surplus.remove(working);
        }
        surplus
    }

    /// For a single replica: the first pod, if its replacement is available and has to take over.
    pub fn superseded(&self, is_available: impl Fn(&Pod) -> bool) -> Option<&Arc<Pod>> {
        let has_successor = self.0[1..].iter().any(|pod| is_available(pod) && is_reachable(pod) && !is_displaced(pod));
        Some(self.first()).filter(|first| has_successor && (is_displaced(first) || !is_ready(first)))
    }
}

/// Whether a set can do without a new extra pod while the original's node is only suspect.
///
/// `reachable` counts the slots whose first pod serves.
pub fn can_wait(reachable: usize, slots: usize) -> bool {
    2 * reachable >= slots
}

/// Whether a pod is an extra one that has no node yet.
///
/// Such a pod can be surplus only because it is unscheduled. The scheduler may bind it at any moment, so its deletion
/// must be conditional on the `resourceVersion` that was read.
pub fn is_unscheduled_extra(pod: &Pod) -> bool {
    replaces(pod).is_some() && node_name(pod).is_none()
}

/// Whether any of these pods is displaced, or an extra one.
pub fn is_under_way(active: &[Arc<Pod>]) -> bool {
    active.iter().any(|pod| is_displaced(pod) || replaces(pod).is_some())
}

/// The name of the original in a pod's slot.
pub fn original(pod: &Pod) -> &str {
    replaces(pod).or(pod.metadata.name.as_deref()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_only_ready_pod_of_a_pair_is_kept() {
        let pod = |metadata: Value, ready: &str| {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            Arc::new(serde_json::from_value::<Pod>(json!({"metadata": metadata, "status": status})).unwrap())
        };
        for (original, extra, surplus) in [("True", "True", 1), ("False", "True", 0), ("False", "False", 1)] {
            let pair = [pod(json!({"name": "a"}), original), pod(json!({"annotations": {REPLACES: "a"}}), extra)];
            assert_eq!(Slot::all(&pair)[0].surplus(is_ready).len(), surplus, "{original} {extra}");
        }
    }
}
