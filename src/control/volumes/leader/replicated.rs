//! What differs for a replicated volume.
//!
//! All its directories are in its own file system, and are on whichever node is the primary. So only their paths tell
//! them apart, and a job must end when that node changes.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use phalanx_api::replication::{CONTINUE_ON, MOUNTS, Record, Request};
use phalanx_api::volume_data::annotation;
use phalanx_node_control::volumes::node_of;
use phalanx_pods::volumes::{SELECTED_NODE, is_replicated};

use super::VolumeData;
use super::error::Failure;
use super::records::{Subject, name, namespace};

impl VolumeData {
    /// Fails if a volume has changed nodes since it was read, or is about to.
    pub(super) async fn require_in_place(&self, subject: &Subject) -> Result<(), Failure> {
        if !is_replicated(&subject.volume) {
            return Ok(());
        }

        match self.read(subject.name()).await? {
            Some(current) if is_relocated(&subject.volume, &current.volume) => Err(Failure::Relocated),
            _ => Ok(()),
        }
    }

    /// Names a takeover as the cause of a failure, instead of whichever step has noticed it first.
    pub(super) async fn blame_takeover<T>(&self, subject: &Subject, result: Result<T, Failure>) -> Result<T, Failure> {
        if result.is_err() && matches!(self.require_in_place(subject).await, Err(Failure::Relocated)) {
            return Err(Failure::Relocated);
        }
        result
    }
}

/// The parent of all directories of a replicated volume.
pub(super) fn file_system(volume: &PersistentVolume) -> Option<String> {
    is_replicated(volume).then(|| format!("{MOUNTS}/{}", name(volume)))
}

/// Whether a volume's file system has yet to be made.
pub(super) fn is_new(volume: &PersistentVolume) -> bool {
    Record::of(volume).is_some_and(|record| record.is_new())
}

/// The node that fills a new volume. A takeover leaves the scheduler's choice behind.
pub(super) fn filling_node<'a>(volume: &'a PersistentVolume, claim: &'a PersistentVolumeClaim) -> Option<&'a str> {
    if is_replicated(volume) { node_of(volume) } else { annotation(&claim.metadata, SELECTED_NODE) }
}

/// Whether the primary has changed, or has been asked to step down. It cannot while a job keeps its file system busy.
pub(super) fn is_relocated(old: &PersistentVolume, new: &PersistentVolume) -> bool {
    let Some((old, new)) = Record::of(old).zip(Record::of(new)) else { return false };
    old.primary.node != new.primary.node || (new.request.is_some() && new.request != old.request)
}

/// Whether two volumes are on one node, or one is following the other. A set must not split in the midst of a takeover.
pub(super) fn are_together(one: &PersistentVolume, other: &PersistentVolume) -> bool {
    let follows = |volume: &PersistentVolume, ahead: &PersistentVolume| {
        Record::of(volume).is_some_and(|of| of.request.is_some() && Some(of.standby.node.as_str()) == node_of(ahead))
    };
    node_of(one) == node_of(other) || follows(one, other) || follows(other, one)
}

/// Whether the standby is about to replace the primary.
pub(super) fn has_successor(volume: &PersistentVolume) -> bool {
    Record::of(volume).is_some_and(|record| match record.request {
        Some(Request::Choice(_)) => true,
        Some(_) => record.is_paired(),
        None => false,
    })
}

/// What to do about a volume whose primary is no longer in the cluster.
pub(super) fn without_primary(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> String {
    let primary = node_of(volume).unwrap_or_default();
    let standby = Record::of(volume).map(|record| record.standby.node).unwrap_or_default();
    format!(
        "its node {primary} is not in the cluster. Add it again, or continue with the copy on {standby}, which may lack \
         recent writes: `phalanx annotate pv {} {CONTINUE_ON}={standby}`. If neither is possible, restore a backup into \
         a new claim with `phalanx volume restore {} -n {} --into NEW`",
        name(volume),
        name(claim),
        namespace(claim)
    )
}

#[cfg(test)]
mod tests;
