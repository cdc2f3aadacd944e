//! What keeps a pod from running on another node. `phalanx drill` and `phalanx why` both ask here, so that they agree.
//!
//! Pure. The room on other nodes depends on their pods, so the caller finds it: see [`crate::room`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec, Taint};
use phalanx_api::quantity::human_duration;
use phalanx_api::volume_data::BackupStatus;

use crate::class::Class;
use crate::failover::{is_displaced, is_stateful};
use crate::replication::{is_replaceable, refuge};
use crate::requests::Constraints;
use crate::room::Room;
use crate::volumes::{fits_node, is_provisioned, is_replicated};
use crate::{is_terminating, node_name};

/// The taint that a pod must tolerate to run on a cordoned node.
const CORDONED: &str = "node.kubernetes.io/unschedulable";

/// Why no replacement on another node would continue a pod's work. It displays as a clause about the pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tie {
    Volume(LocalData),
    NoController,
    /// A replacement would lack the files in `path`. If it `is_pinned`, it could not start anyway.
    HostPath {
        path: String,
        is_pinned: bool,
    },
    NodeName,
    /// The labels, taints or cordons of all other nodes exclude it.
    Placement,
    /// The pods on the other nodes that admit it leave no room.
    NoRoom,
}

/// The data of a pod that no other node can use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalData {
    /// The claim that would lose the most in a restore.
    pub claim: String,
    pub has_backup: bool,
    /// Describes that claim's last backup.
    pub backup: String,
    /// A node that admits the pod, if `phalanx volume restore` can put the claim there.
    pub restore_to: Option<String>,
    /// Whether even that node has no room for the pod.
    pub lacks_room: bool,
}

/// The objects that decide a pod's tie.
pub struct Surroundings<'a> {
    /// All nodes, with or without the pod's own.
    pub nodes: &'a [Arc<Node>],
    /// Its bound claims, except for those of ephemeral volumes, which are recreated for a replacement.
    pub volumes: Vec<(&'a PersistentVolumeClaim, &'a PersistentVolume)>,
    /// What its controller would create, if that is known.
    pub template: Option<&'a PodSpec>,
    pub class: Class,
    /// The room on its [`candidates`], by name. One that is missing is taken to have some.
    pub room: &'a BTreeMap<String, Room>,
    pub now: Timestamp,
}

impl fmt::Display for Tie {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(data) => write!(formatter, "its volume is there, {}", data.backup),
            Self::NoController => formatter.write_str("no controller replaces it, and an eviction deletes it for good"),
            Self::HostPath { path, .. } => {
                write!(formatter, "its files in {path} stay there, and a replacement would lack them")
            }
            Self::NodeName => formatter.write_str("its template names that node"),
            Self::Placement => {
                formatter.write_str("every other node is cordoned, tainted, or lacks the labels that it requires")
            }
            Self::NoRoom => formatter.write_str("the pods on the other nodes leave no room for it"),
        }
    }
}

/// Returns the tie of a pod to its node that is hardest to remove.
pub fn tie(pod: &Pod, surroundings: &Surroundings<'_>) -> Option<Tie> {
    let room = |node: &Node| surroundings.room.get(name(node)).copied().unwrap_or_default();
    let volumes: Vec<&PersistentVolume> = surroundings.volumes.iter().map(|(_, volume)| *volume).collect();
    let refuge = refuge(pod, node_name(pod).unwrap_or_default(), &volumes, surroundings.nodes).ok();
    let is_open = |node: &Node| refuge.is_none_or(|refuge| name(refuge) == name(node));

    let is_other = |node: &&Arc<Node>| node.metadata.name.as_deref() != node_name(pod) && is_open(node);
    let others = || surroundings.nodes.iter().filter(is_other);
    let target = candidates(pod, surroundings.nodes).filter(|node| is_open(node)).min_by_key(|node| room(node));
    let lacks_room = target.is_some_and(|node| room(node) == Room::Full);

    let is_local = |volume: &PersistentVolume| {
        let has_affinity = volume.spec.as_ref().is_some_and(|spec| spec.node_affinity.is_some());
        has_affinity && !others().any(|node| fits_node(volume, name(node), labels(node)))
    };
    let local = surroundings.volumes.iter().filter(|(_, volume)| refuge.is_none() && is_local(volume));
    if let Some((claim, volume)) = local.min_by_key(|(claim, _)| BackupStatus::of(claim).made_s) {
        let backup = BackupStatus::of(claim);
        return Some(Tie::Volume(LocalData {
            claim: claim.metadata.name.clone().unwrap_or_default(),
            has_backup: backup.made_s != 0,
            backup: describe(&backup, surroundings.now),
            restore_to: target
                .filter(|_| is_provisioned(volume) && !is_replicated(volume))
                .map(|node| name(node).to_owned()),
            lacks_room,
        }));
    }

    if !is_replaceable(pod) {
        return Some(Tie::NoController);
    }

    // A replacement that exists may itself have taken the room. If it is pending, the scheduler explains that.
    let has_replacement = is_displaced(pod) || is_terminating(pod) && !is_stateful(pod);
    let is_full = |node: &Node| !has_replacement && room(node) == Room::Full;

    // The template may have been changed since, and a former extra replica avoids the node of an earlier failure.
    let fits_template = |template: &PodSpec| {
        let constraints = Constraints::of(template);
        others().any(|node| admits(node, &constraints) && !is_full(node))
    };
    let pin = match surroundings.template {
        Some(template) if template.node_name.as_deref().is_some_and(|node| !node.is_empty()) => Some(Tie::NodeName),
        Some(template) if fits_template(template) => None,
        _ => target.map_or(Some(Tie::Placement), |node| is_full(node).then_some(Tie::NoRoom)),
    };

    match host_path(pod).filter(|_| surroundings.class == Class::Stationary) {
        Some(path) => Some(Tie::HostPath { path: path.to_owned(), is_pinned: pin.is_some() }),
        None => pin,
    }
}

/// The other nodes whose labels, taints and cordons admit a pod.
pub fn candidates<'a>(pod: &'a Pod, nodes: &'a [Arc<Node>]) -> impl Iterator<Item = &'a Node> {
    let constraints = pod.spec.as_ref().map(Constraints::of).unwrap_or_default();
    let others = nodes.iter().map(|node| &**node).filter(|node| node.metadata.name.as_deref() != node_name(pod));

    others.filter(move |node| admits(node, &constraints))
}

/// A directory or file of the machine that the pod may write to.
fn host_path(pod: &Pod) -> Option<&str> {
    let spec = pod.spec.as_ref()?;
    let mounts = spec.containers.iter().flat_map(|container| container.volume_mounts.iter().flatten());

    mounts.filter(|mount| mount.read_only != Some(true)).find_map(|mount| {
        let volume = spec.volumes.iter().flatten().find(|volume| volume.name == mount.name)?;
        Some(volume.host_path.as_ref()?.path.as_str())
    })
}

pub(crate) fn admits(node: &Node, constraints: &Constraints) -> bool {
    let is_tolerated = |taint: &Taint| {
        let value = taint.value.as_deref().unwrap_or_default();
        taint.effect == "PreferNoSchedule" || constraints.tolerates(&taint.key, value, &taint.effect)
    };
    let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));

    constraints.selects(name(node), labels(node))
        && node.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).all(is_tolerated)
        && (!is_cordoned || constraints.tolerates(CORDONED, "", "NoSchedule"))
}

fn describe(backup: &BackupStatus, now: Timestamp) -> String {
    let age = human_duration(now.as_second().saturating_sub(backup.made_s));

    if backup.made_s == 0 {
        "no backup".to_owned()
    } else if !backup.broken.is_empty() {
        format!("last backup {age} ago, and some are damaged")
    } else if backup.verified_s >= backup.made_s {
        format!("last verified backup {age} ago")
    } else {
        format!("last backup {age} ago, not verified yet")
    }
}

pub(crate) fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

pub(crate) fn labels(node: &Node) -> &BTreeMap<String, String> {
    static NONE: BTreeMap<String, String> = BTreeMap::new();
    node.metadata.labels.as_ref().unwrap_or(&NONE)
}
