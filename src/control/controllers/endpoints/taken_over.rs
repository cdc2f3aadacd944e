//! The pods with a replicated volume that were deleted while their node was lost.
//!
//! Such a pod goes at once, because its successor may need its name. But nodes end connections only to addresses in a
//! slice, so it stays in its slices, as [replaced](super::failover::Role::Replaced), until its node returns or is
//! deleted. A new leader drops it from them: nodes act as soon as they see it.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use phalanx_failover::taints::is_lost;

use super::core;
use crate::ownership::Labels;
use crate::pods::node_name;
use crate::pods::volumes::{claims_of, is_replicated};
use crate::watches::Watches;

#[derive(Default)]
pub(super) struct TakenOver(Vec<Arc<Pod>>);

impl TakenOver {
    /// Keeps a deleted pod if it is one of them.
    pub fn deleted(&mut self, pod: &Pod, watches: &Watches) {
        if core::counts(pod) && is_on_lost_node(pod, watches) && has_replicated_volume(pod, watches) {
            let mut pod = pod.clone();
            pod.metadata.deletion_timestamp.get_or_insert(Time(Timestamp::now()));
            self.0.push(Arc::new(pod));
        }
    }

    /// Removes and returns those whose node is no longer lost, and may give their addresses to other pods.
    pub fn release(&mut self, watches: &Watches) -> Vec<Arc<Pod>> {
        self.0.extract_if(.., |pod| !is_on_lost_node(pod, watches)).collect()
    }

    pub fn selected(&self, service: &Service, selector: &Labels) -> Vec<Arc<Pod>> {
        let neighbors = self.0.iter().filter(|pod| pod.metadata.namespace == service.metadata.namespace);
        neighbors.filter(|pod| core::selects(selector, pod.metadata.labels.as_ref())).cloned().collect()
    }
}

fn is_on_lost_node(pod: &Pod, watches: &Watches) -> bool {
    node_name(pod).and_then(|name| watches.nodes.informer().get(name)).is_some_and(|node| is_lost(&node))
}

fn has_replicated_volume(pod: &Pod, watches: &Watches) -> bool {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let volume = |claim: String| {
        let claim = watches.claims.informer().get(&format!("{namespace}/{claim}"))?;
        watches.volumes.informer().get(claim.spec.as_ref()?.volume_name.as_deref()?)
    };
    claims_of(pod).filter_map(volume).any(|volume| is_replicated(&volume))
}
