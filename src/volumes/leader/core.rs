//! Decides what a volume needs next, and how its record changes. Pure.

use std::path::Path;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use phalanx_api::volume_data::{
    BACKUP_NOW, BACKUP_STATUS, BACKUP_STOP, BackupStatus, DataState, DataStatus, MOVE_TO, PAUSED, Phase, Place,
    Purpose, RESTORE, Transfer, annotate, annotation, is_being_filled,
};
use phalanx_node_control::volumes::{held, node_of, place_at};
use phalanx_pods::volumes::{is_made, local_directory};

use crate::jobs::{PARTIAL, partial_of};

/// The delay before a failed backup is retried. The longer one applies if each attempt may stop the pods.
const RETRY_S: i64 = 300;
const STOPPING_RETRY_S: i64 = 3_600;
/// A new claim's first backup waits this long, because its database is still being initialized.
const FIRST_BACKUP_S: i64 = 60;
/// How long the partial copy of a failed move is kept for another attempt.
const PARTIAL_KEPT_S: i64 = 3_600;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// An interrupted job has left the volume paused.
    Resume,
    /// Nobody wants the copy any more.
    Discard,
    /// The request of an interrupted copy is gone.
    Abandon,
    RemoveLeftovers,
    Move(String),
    Fill,
    Refill,
    /// Check that the directory exists.
    Probe,
    Backup,
}

/// Which repeated work is due.
#[derive(Clone, Copy, Debug)]
pub(super) struct Due {
    pub probe: bool,
    pub removal: bool,
    pub fill: bool,
}

/// `claim` is the volume's claim, unless that is gone or being deleted. `every_s` is set if it wants backups, and is 0
/// if the cluster has no schedule.
pub(super) fn next_step(
    volume: &PersistentVolume,
    claim: Option<&PersistentVolumeClaim>,
    every_s: Option<i64>,
    due: Due,
    now_s: i64,
) -> Option<Step> {
    if annotation(&volume.metadata, PAUSED).is_some() {
        return Some(Step::Resume);
    }

    let transfer = Transfer::of(volume);
    let phase = transfer.as_ref().map_or(Phase::Finished, |transfer| transfer.phase);
    let is_expired = matches!(phase, Phase::Abandoned { until_s } if until_s <= now_s);
    if is_expired || (claim.is_none() && phase != Phase::Finished) {
        return Some(Step::Discard);
    }
    // This frees the disk before a repeated request needs it.
    if due.removal && transfer.is_some_and(|transfer| !transfer.leftovers.is_empty()) {
        return Some(Step::RemoveLeftovers);
    }
    if let Some(target) = annotation(&volume.metadata, MOVE_TO) {
        return Some(Step::Move(target.to_owned()));
    }

    let claim = claim?;
    let wants_restore = annotation(&claim.metadata, RESTORE).is_some();
    let is_requested = annotation(&claim.metadata, BACKUP_NOW).is_some();
    if is_being_filled(volume) {
        return if is_requested { Some(Step::Backup) } else { (due.fill || wants_restore).then_some(Step::Fill) };
    }
    if wants_restore {
        return Some(Step::Refill);
    }
    if matches!(phase, Phase::Copying | Phase::Copied | Phase::Verified) {
        return Some(Step::Abandon);
    }

    let is_local = place_of(volume).is_some();
    if due.probe && is_local && is_made(volume) {
        return Some(Step::Probe);
    }

    let has_data = !is_missing(claim) && (is_made(volume) || !is_local);
    let is_scheduled = has_data && every_s.is_some_and(|every_s| is_backup_due(claim, every_s, now_s));
    (is_requested || is_scheduled).then_some(Step::Backup)
}

fn is_backup_due(claim: &PersistentVolumeClaim, every_s: i64, now_s: i64) -> bool {
    let last = BackupStatus::of(claim);
    // A timestamp from a clock that was ahead must not postpone the backup.
    let has_passed = |since_s: i64, pause_s: i64| now_s < since_s || now_s - since_s >= pause_s;

    if last.tried_s == 0 {
        let created_s = claim.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second());
        return has_passed(created_s, FIRST_BACKUP_S);
    }
    if last.failure.is_empty() && every_s > 0 {
        return has_passed(last.made_s, every_s);
    }

    let retry_s = if stops_for_backup(claim) { STOPPING_RETRY_S } else { RETRY_S };
    let retry_s = if every_s > 0 { retry_s.min(every_s) } else { retry_s };
    last.every_s != every_s || has_passed(last.tried_s, retry_s)
}

/// Ends the delay after a failed backup, because a restore has probably removed its cause.
pub(super) fn retry_backup(claim: &mut PersistentVolumeClaim) {
    let last = BackupStatus::of(claim);
    if !last.failure.is_empty() {
        let status = serde_json::json!(BackupStatus { tried_s: 0, ..last });
        annotate(&mut claim.metadata, BACKUP_STATUS, Some(status.to_string()));
    }
}

pub(super) fn stops_for_backup(claim: &PersistentVolumeClaim) -> bool {
    annotation(&claim.metadata, BACKUP_STOP) == Some("true")
}

pub(super) fn is_missing(claim: &PersistentVolumeClaim) -> bool {
    DataStatus::of(claim).is_some_and(|status| status.state == DataState::Missing)
}

/// The names of the volumes that may belong to a claim. One that is being filled is not bound yet.
pub(super) fn volume_names(claim: &PersistentVolumeClaim) -> impl Iterator<Item = String> {
    let bound = claim.spec.as_ref().and_then(|spec| spec.volume_name.clone());
    bound.into_iter().chain(claim.metadata.uid.as_ref().map(|uid| format!("pvc-{uid}")))
}

/// What changes when a node restarts or returns: its boot ID, and when its readiness last changed.
pub(super) fn presence(node: &Node) -> Option<(&str, Option<&Time>)> {
    let status = node.status.as_ref()?;
    let ready = status.conditions.iter().flatten().find(|condition| condition.type_ == "Ready")?;
    Some((&status.node_info.as_ref()?.boot_id, ready.last_transition_time.as_ref()))
}

/// Where a local-path volume is.
pub(super) fn place_of(volume: &PersistentVolume) -> Option<Place> {
    Some(Place { node: node_of(volume)?.to_owned(), path: local_directory(volume)?.to_owned() })
}

/// The record of a copy into `parent` on `node`. It continues the volume's partial copy if that is there. Otherwise the
/// directory is named with `suffix`, which must be new.
pub(super) fn begun(volume: &PersistentVolume, purpose: Purpose, node: &str, parent: &str, suffix: &str) -> Transfer {
    let earlier = Transfer::of(volume);
    let is_usable = |earlier: &Transfer| {
        has_copy(earlier) && earlier.to.node == node && Path::new(&earlier.to.path).parent() == Some(Path::new(parent))
    };
    if let Some(earlier) = earlier.clone().filter(is_usable) {
        return Transfer { purpose, phase: Phase::Copying, ..earlier };
    }

    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    let namespace = claim.namespace.unwrap_or_default();
    // A file name has at most 255 bytes, and the partial copy's is longer.
    let mut folder = format!("{name}_{namespace}_{}", claim.name.unwrap_or_default());
    folder.truncate(230);

    let path = format!("{}/{folder}_{suffix}", parent.trim_end_matches('/'));
    let leftovers = earlier.map(|earlier| discarded(earlier, false).leftovers).unwrap_or_default();
    Transfer { purpose, phase: Phase::Copying, to: Place { node: node.to_owned(), path }, leftovers }
}

fn has_copy(transfer: &Transfer) -> bool {
    !matches!(transfer.phase, Phase::Waiting | Phase::Finished)
}

/// The record without its copy. A new volume keeps waiting for its data as long as it has a claim.
///
/// A copy that has its final name is never removed. If the cluster was restored from a backup that was made during the
/// transfer, it is the volume's current data.
pub(super) fn discarded(mut transfer: Transfer, has_claim: bool) -> Transfer {
    if has_copy(&transfer) {
        let path = partial_of(Path::new(&transfer.to.path)).to_string_lossy().into_owned();
        transfer.leftovers.push(Place { node: transfer.to.node.clone(), path });
    }

    let still_waits = has_claim && transfer.purpose == Purpose::Fill && transfer.phase != Phase::Finished;
    transfer.phase = if still_waits { Phase::Waiting } else { Phase::Finished };
    transfer
}

/// The record after a failure.
pub(super) fn abandoned(transfer: Transfer, is_resumable: bool, now_s: i64) -> Transfer {
    match transfer.phase {
        Phase::Abandoned { .. } if is_resumable => transfer,
        _ if is_resumable && has_copy(&transfer) => {
            Transfer { phase: Phase::Abandoned { until_s: now_s + PARTIAL_KEPT_S }, ..transfer }
        }
        _ => discarded(transfer, true),
    }
}

/// The volume in its new directory `to`, and no longer paused. Returns `None` unless that copy is still the current
/// one and, if the volume has had pods, they have been kept away until now.
pub(super) fn switched(volume: &PersistentVolume, to: &Place) -> Option<PersistentVolume> {
    let mut transfer = Transfer::of(volume).filter(|transfer| transfer.to == *to)?;
    let is_paused = annotation(&volume.metadata, PAUSED).is_some();
    let is_requested = annotation(&volume.metadata, MOVE_TO) == Some(&to.node);
    let is_safe = match transfer.purpose {
        Purpose::Move => is_paused && is_requested && transfer.phase == Phase::Verified,
        Purpose::Refill => is_paused && transfer.phase == Phase::Copying,
        Purpose::Fill => transfer.phase == Phase::Copying,
    };
    if !is_safe {
        return None;
    }

    if transfer.purpose == Purpose::Move {
        transfer.leftovers.push(place_of(volume)?);
    } else {
        // The missing directory, and the source of an earlier move, may have newer data than the backup.
        transfer.leftovers.retain(|place| place.path.ends_with(PARTIAL));
    }
    transfer.phase = Phase::Finished;

    let mut next = held(volume, true).unwrap_or_else(|| volume.clone());
    place_at(&mut next, to);
    transfer.write_to(&mut next);
    annotate(&mut next.metadata, PAUSED, None);
    Some(next)
}

#[cfg(test)]
mod tests;
