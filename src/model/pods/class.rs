//! The three classes of workload, which decide what may happen to a pod while its node is silent.
//!
//! Pure. Volumes do not reveal state: a queue or a scheduler may have none. So only what the author has declared shows
//! that two copies may run at once. Extra replicas, resets, starts after a reboot and `why` all use [`classify`].

mod objects;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodSpec, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use phalanx_api::meta::{EXTRA_REPLICA, OFFLINE_START};

pub use self::objects::{Listed, Objects, is_pinned, is_shared};
use self::objects::{Rollout, Workload};
use crate::failover::unreachable_toleration;
use crate::must_run_once;

/// What happens to a pod while its node is silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// An extra replica starts at once, and is deleted when the node is back.
    Interchangeable,
    /// The pod is replaced for good once nothing has answered for a while.
    Single,
    /// The pod waits for Kubernetes' timeouts, for proof of death, or for its fencing.
    Stationary,
}

/// Why a pod has its class. It displays as a clause about the pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Replicated,
    Autoscaled,
    OptedIn,
    OneReplica,
    /// It is fenced, or belongs to a StatefulSet.
    RunsOnce,
    OptedOut,
    Recreate,
    NoSurge,
    ExclusiveClaim,
    WritableVolume,
    Tolerates,
    /// No controller would start it on another node.
    Pinned,
    NoReplica,
    /// Its workload is not among the objects.
    Unknown,
}

impl Reason {
    pub fn class(self) -> Class {
        match self {
            Self::Replicated | Self::Autoscaled | Self::OptedIn => Class::Interchangeable,
            Self::OneReplica => Class::Single,
            _ => Class::Stationary,
        }
    }

    /// Whether the pod may start without the control plane, because a second copy is harmless or cannot exist.
    pub fn allows_offline_start(self) -> bool {
        self.class() == Class::Interchangeable || self == Self::Pinned
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Replicated => "its workload has several replicas",
            Self::Autoscaled => "an autoscaler may give its workload several replicas",
            Self::OptedIn => "its workload allows extra replicas",
            Self::OneReplica => "it is the only replica",
            Self::RunsOnce => "it must never run twice",
            Self::OptedOut => "its workload forbids extra replicas",
            Self::Recreate => "its Deployment has the Recreate strategy",
            Self::NoSurge => "its Deployment has maxSurge: 0",
            Self::ExclusiveClaim => "it has a claim that only one node can use",
            Self::WritableVolume => "it has a writable volume",
            Self::Tolerates => "it tolerates an unreachable node",
            Self::Pinned => "it is tied to its node",
            Self::NoReplica => "it does not belong to a ReplicaSet",
            Self::Unknown => "its workload is unknown",
        })
    }
}

/// Returns the reason for a pod's class, and with it [the class](Reason::class).
pub fn classify(pod: &Pod, objects: &dyn Objects) -> Reason {
    let Some(spec) = &pod.spec else { return Reason::NoReplica };

    match controller(&pod.metadata).map(|owner| owner.kind.as_str()) {
        _ if must_run_once(pod) => Reason::RunsOnce,
        _ if is_replica(pod) => classify_replica(pod, spec, objects),
        Some("DaemonSet") => Reason::Pinned,
        None if spec.restart_policy.as_deref().is_none_or(|policy| policy == "Always") => classify_pinned(spec),
        _ => Reason::NoReplica,
    }
}

/// Whether a node may start the pod without the control plane, although it may have been replaced meanwhile.
///
/// A node cannot read workloads, so the ReplicaSet controller annotates the replicas that must wait.
pub fn starts_offline(pod: &Pod) -> bool {
    let choice = flag(&pod.metadata, OFFLINE_START);

    match classify(pod, &Listed::default()) {
        Reason::RunsOnce => false,
        Reason::Unknown => choice.or(flag(&pod.metadata, EXTRA_REPLICA)).unwrap_or(true),
        reason => choice.unwrap_or(reason.allows_offline_start()),
    }
}

/// Whether a ReplicaSet or ReplicationController controls the pod.
pub fn is_replica(pod: &Pod) -> bool {
    controller(&pod.metadata).is_some_and(|owner| matches!(&*owner.kind, "ReplicaSet" | "ReplicationController"))
}

/// How long the replacement of a replica must be Ready before it is available: the `minReadySeconds` of its set.
pub fn min_ready(pod: &Pod, objects: &dyn Objects) -> Duration {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let seconds = controller(&pod.metadata).and_then(|owner| match owner.kind.as_str() {
        "ReplicaSet" => objects.replica_set(namespace, &owner.name)?.spec.as_ref()?.min_ready_seconds,
        "ReplicationController" => {
            objects.replication_controller(namespace, &owner.name)?.spec.as_ref()?.min_ready_seconds
        }
        _ => None,
    });

    Duration::from_secs(u64::try_from(seconds.unwrap_or(0)).unwrap_or(0))
}

fn classify_replica(pod: &Pod, spec: &PodSpec, objects: &dyn Objects) -> Reason {
    let Some(workload) = Workload::of(pod, objects) else { return Reason::Unknown };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let choice = workload.choice.or(flag(&pod.metadata, EXTRA_REPLICA));

    let mut claims = spec.volumes.iter().flatten().filter_map(|volume| volume.persistent_volume_claim.as_ref());
    let is_exclusive = |name: &str| objects.claim(namespace, name).is_none_or(|claim| !is_shared(&claim));

    if workload.rollout == Rollout::Recreate {
        Reason::Recreate
    } else if claims.any(|claim| is_exclusive(&claim.claim_name)) {
        Reason::ExclusiveClaim
    } else if choice == Some(false) {
        Reason::OptedOut
    } else if choice.is_none() && workload.rollout == Rollout::NoSurge {
        Reason::NoSurge
    } else if workload.is_pinned {
        classify_pinned(spec)
    } else if unreachable_toleration(pod) == Some(None) {
        Reason::Tolerates
    } else if choice == Some(true) {
        Reason::OptedIn
    } else if workload.replicas > 1 {
        Reason::Replicated
    } else if workload.is_autoscaled(namespace, objects) {
        Reason::Autoscaled
    } else if storage(spec) == Storage::None {
        Reason::OneReplica
    } else {
        Reason::WritableVolume
    }
}

/// An administrator may have moved such a pod's data while its node was off.
fn classify_pinned(spec: &PodSpec) -> Reason {
    if storage(spec) == Storage::Lasting { Reason::WritableVolume } else { Reason::Pinned }
}

/// How long the data lasts that a pod can write to its volumes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Storage {
    None,
    /// As long as the pod.
    Temporary,
    Lasting,
}

impl Storage {
    fn of(volume: &Volume) -> Self {
        let is_read_only = volume.config_map.is_some()
            || volume.secret.is_some()
            || volume.downward_api.is_some()
            || volume.projected.is_some()
            || volume.image.is_some()
            || volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only == Some(true))
            || volume.nfs.as_ref().is_some_and(|nfs| nfs.read_only == Some(true))
            || volume.csi.as_ref().is_some_and(|csi| csi.read_only == Some(true));

        if is_read_only {
            Self::None
        } else if volume.empty_dir.is_some() || volume.ephemeral.is_some() {
            Self::Temporary
        } else {
            Self::Lasting
        }
    }
}

fn storage(spec: &PodSpec) -> Storage {
    let is_mounted_writable = |volume: &&Volume| {
        spec.containers.iter().chain(spec.init_containers.iter().flatten()).any(|container| {
            let mut mounts = container.volume_mounts.iter().flatten();
            mounts.any(|mount| mount.name == volume.name && mount.read_only != Some(true))
                || container.volume_devices.iter().flatten().any(|device| device.name == volume.name)
        })
    };

    spec.volumes.iter().flatten().filter(is_mounted_writable).map(Storage::of).max().unwrap_or(Storage::None)
}

fn controller(metadata: &ObjectMeta) -> Option<&OwnerReference> {
    metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

fn flag(metadata: &ObjectMeta, key: &str) -> Option<bool> {
    metadata.annotations.as_ref()?.get(key)?.parse().ok()
}
