//! The volumes that keep a pod on its machine, or delay its replacement. Pure.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use phalanx_api::quantity::human_duration;
use phalanx_api::volume_data::BackupStatus;
use phalanx_controllers::volumes::attach::{detached_after, is_shared, name_on_nodes};
use phalanx_pods::volumes::fits_node;

use crate::cluster::key;
use crate::scenario::Scenario;

/// The claims of a pod that no other node can use.
pub fn local_claims<'a>(scenario: &Scenario<'a>, pod: &Pod) -> Vec<&'a PersistentVolumeClaim> {
    let fits = |volume: &PersistentVolume, node: &Node| {
        fits_node(volume, key(&node.metadata).1, node.metadata.labels.as_ref().unwrap_or(&Default::default()))
    };
    let local = bound(scenario, pod).filter(|(_, volume)| !scenario.other_nodes().any(|node| fits(volume, node)));

    local.map(|(claim, _)| claim).collect()
}

/// A directory or file of the machine that the pod may write to.
pub fn host_path(pod: &Pod) -> Option<&str> {
    let spec = pod.spec.as_ref()?;
    let mounts = spec.containers.iter().flat_map(|container| container.volume_mounts.iter().flatten());

    mounts.filter(|mount| mount.read_only != Some(true)).find_map(|mount| {
        let volume = spec.volumes.iter().flatten().find(|volume| volume.name == mount.name)?;
        Some(volume.host_path.as_ref()?.path.as_str())
    })
}

/// When the last of a pod's volumes can be attached to another node.
pub fn detached_at(scenario: &Scenario<'_>, pod: &Pod) -> Duration {
    let names = bound(scenario, pod).filter_map(|(_, volume)| name_on_nodes(volume).filter(|_| !is_shared(volume)));
    let waits = names.filter_map(|name| detached_after(Some(&scenario.not_ready), &name, scenario.cluster.facts.now));

    waits.max().filter(|wait| !wait.is_zero()).map_or(Duration::ZERO, |wait| scenario.timing.not_ready_after + wait)
}

/// Describes the backup of the claim that would lose the most.
pub fn last_backup(claims: &[&PersistentVolumeClaim], now: Timestamp) -> String {
    let backups = claims.iter().map(|claim| BackupStatus::of(claim));
    let oldest = backups.min_by_key(|backup| backup.made_s).unwrap_or_default();
    let age = human_duration(now.as_second().saturating_sub(oldest.made_s));

    if oldest.made_s == 0 {
        "no backup".to_owned()
    } else if !oldest.broken.is_empty() {
        format!("last backup {age} ago, and some are damaged")
    } else if oldest.verified_s >= oldest.made_s {
        format!("last verified backup {age} ago")
    } else {
        format!("last backup {age} ago, not verified yet")
    }
}

/// Excludes ephemeral volumes, because a replacement gets new ones.
fn bound<'a>(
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
