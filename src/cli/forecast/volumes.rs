//! The volumes of a pod, and how they delay its replacement. Pure.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use phalanx_controllers::volumes::attach::{detached_after, is_shared, name_on_nodes};

use crate::cluster::key;
use crate::scenario::Scenario;

/// When the last of a pod's volumes can be attached to another node.
pub fn detached_at(scenario: &Scenario<'_>, pod: &Pod) -> Duration {
    let names = bound(scenario, pod).filter_map(|(_, volume)| name_on_nodes(volume).filter(|_| !is_shared(volume)));
    let waits = names.filter_map(|name| detached_after(Some(&scenario.not_ready), &name, scenario.cluster.facts.now));

    waits.max().filter(|wait| !wait.is_zero()).map_or(Duration::ZERO, |wait| scenario.timing.not_ready_after + wait)
}

/// Excludes ephemeral volumes, because a replacement gets new ones.
pub fn bound<'a>(
    scenario: &Scenario<'a>,
    pod: &Pod,
) -> impl Iterator<Item = (&'a PersistentVolumeClaim, &'a PersistentVolume)> {
    let cluster = scenario.cluster;
    let (namespace, _) = key(&pod.metadata);

    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(move |volume| {
        let claim = cluster.claims.get(namespace, &volume.persistent_volume_claim.as_ref()?.claim_name)?;
        let volume = cluster.volumes.get("", claim.spec.as_ref()?.volume_name.as_ref()?)?;
        Some((&**claim, &**volume))
    })
}
