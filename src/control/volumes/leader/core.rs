//! Decides what a volume needs next, and how its record changes. Pure.

use std::path::Path;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use phalanx_api::volume_data::{
    Arrival, BACKUP_NOW, CANCEL, DataState, DataStatus, Lineage, MOVE_TO, PAUSED, Phase, Place, Previous, Purpose,
    RESTORE, Restore, SCREENED, StoppedPods, Transfer, Work, annotate, annotation, is_being_filled,
};
use phalanx_node_control::volumes::{held, node_of, place_at};
use phalanx_pods::volumes::{MADE, is_made, is_replicated, local_directory};

use super::replicated;
use crate::jobs::{PARTIAL, partial_of};

/// How long the partial copy of a failed move is kept for another attempt.
const PARTIAL_KEPT_S: i64 = 3_600;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// An interrupted job has left the volume paused, or its switch open.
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
    /// Check whether the claim may start empty, in a restored cluster.
    Screen,
    /// Check whether the pods that were stopped are back.
    AwaitPods,
    Save(Work),
    CancelBackup,
}

/// Which repeated work is due.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Due {
    pub probe: bool,
    pub removal: bool,
    pub fill: bool,
    pub pods: bool,
    /// Whether the volume awaits its screening.
    pub screening: bool,
    pub backup: Option<Work>,
}

/// `own` is the volume's claim, even if that is being deleted.
pub(super) fn next_step(
    volume: &PersistentVolume,
    own: Option<&PersistentVolumeClaim>,
    due: Due,
    now_s: i64,
) -> Option<Step> {
    if is_held(volume) {
        return Some(Step::Resume);
    }
    if own.and_then(StoppedPods::of).is_some_and(|stopped| stopped.is_held || due.pods) {
        return Some(Step::AwaitPods);
    }

    let is_live = own.is_some_and(|claim| claim.metadata.deletion_timestamp.is_none());
    let transfer = Transfer::of(volume);
    let phase = transfer.as_ref().map_or(Phase::Finished, |transfer| transfer.phase);
    let previous = transfer.as_ref().map_or(&[][..], |transfer| &transfer.previous);
    let is_expired = matches!(phase, Phase::Abandoned { until_s } if until_s <= now_s);
    if is_expired || (!is_live && phase != Phase::Finished) || (is_ending(volume, own) && !previous.is_empty()) {
        return Some(Step::Discard);
    }

    // This frees the disk before a repeated request needs it.
    let has_leftovers = transfer.as_ref().is_some_and(|transfer| !transfer.leftovers.is_empty());
    if due.removal && (has_leftovers || previous.iter().any(|previous| !previous.is_renamed)) {
        return Some(Step::RemoveLeftovers);
    }
    if let Some(target) = annotation(&volume.metadata, MOVE_TO) {
        return Some(Step::Move(target.to_owned()));
    }

    let claim = own?;
    let wants_restore = annotation(&claim.metadata, RESTORE).is_some();
    let request = annotation(&claim.metadata, BACKUP_NOW);
    if request == Some(CANCEL) {
        return Some(Step::CancelBackup);
    }
    if replicated::is_new(volume) {
        return None;
    }
    let requested = due.backup.filter(|_| request.is_some()).map(Step::Save);
    if is_being_filled(volume) {
        // A backup is restored with the rest of its set.
        let wants_backup = matches!(Restore::of(claim), Some(Restore::Backup(_) | Restore::Replace(_)));
        let step = if wants_backup { Step::Refill } else { Step::Fill };
        return requested.or((due.fill || wants_restore).then_some(step));
    }
    if wants_restore || is_unreported(volume, claim) {
        return Some(Step::Refill);
    }
    if matches!(phase, Phase::Copying | Phase::Copied | Phase::Verified) {
        return Some(Step::Abandon);
    }

    let is_local = place_of(volume).is_some();
    if due.probe && is_local && (is_made(volume) || due.screening) {
        return Some(if is_made(volume) { Step::Probe } else { Step::Screen });
    }

    let has_data = !is_missing(claim) && (is_made(volume) || !is_local);
    requested.or(due.backup.filter(|_| has_data).map(Step::Save))
}

/// Whether a job has paused a volume or prepared its switch, and has not resumed it.
pub(super) fn is_held(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PAUSED).is_some() || Transfer::of(volume).is_some_and(|of| of.switch.is_some())
}

/// Whether a volume is about to go, with all its directories.
pub(super) fn is_ending(volume: &PersistentVolume, own: Option<&PersistentVolumeClaim>) -> bool {
    own.is_none() && volume.metadata.deletion_timestamp.is_some()
}

/// Whether a leader has switched the volume to the copy of a restore, but died before it could report that.
pub(super) fn is_unreported(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    DataStatus::of(claim).and_then(|status| status.to).is_some_and(|to| is_at(volume, &to))
}

/// Whether a volume uses this directory. A replicated one takes it along to another node.
pub(super) fn is_at(volume: &PersistentVolume, place: &Place) -> bool {
    place_of(volume).is_some_and(|own| own.path == place.path && (own.node == place.node || is_replicated(volume)))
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
    // A file name has at most 255 bytes, and those of a partial copy and a previous directory are longer.
    let mut folder = format!("{name}_{namespace}_{}", claim.name.unwrap_or_default());
    folder.truncate(230);

    let path = format!("{}/{folder}_{suffix}", parent.trim_end_matches('/'));
    let to = Place { node: node.to_owned(), path };
    match earlier {
        Some(earlier) => Transfer { purpose, phase: Phase::Copying, to, ..discarded(earlier, false) },
        None => Transfer::new(purpose, Phase::Copying, to),
    }
}

fn partial(place: &Place) -> Place {
    Place { node: place.node.clone(), path: partial_of(Path::new(&place.path)).to_string_lossy().into_owned() }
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
        // Otherwise the finished record would count as a commit.
        transfer.switch = None;
        transfer.leftovers.push(partial(&transfer.to));
    }

    let still_waits = has_claim && transfer.purpose == Purpose::Fill && transfer.phase != Phase::Finished;
    transfer.phase = if still_waits { Phase::Waiting } else { Phase::Finished };
    transfer
}

/// Like [`discarded`], but also removes a copy that has its final name.
pub(super) fn dropped(transfer: Transfer) -> Transfer {
    let copy = has_copy(&transfer).then(|| transfer.to.clone());
    let mut transfer = discarded(transfer, true);
    transfer.leftovers.extend(copy);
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

/// The record after its previous directories were given up.
pub(super) fn without_previous(mut transfer: Transfer) -> Transfer {
    for previous in std::mem::take(&mut transfer.previous) {
        // The node may have renamed it already.
        transfer.leftovers.extend((!previous.is_renamed).then(|| renamed(&previous.place)));
        transfer.leftovers.push(previous.place);
    }
    transfer
}

/// Where a directory is kept after a restore has replaced it.
pub(super) fn renamed(place: &Place) -> Place {
    let path = Path::new(&place.path);
    let name = format!(".{}.previous", path.file_name().unwrap_or_default().display());
    Place { node: place.node.clone(), path: path.with_file_name(name).to_string_lossy().into_owned() }
}

/// The inverse of [`renamed`].
pub(super) fn unrenamed(place: &Place) -> Place {
    let path = Path::new(&place.path);
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let path = path.with_file_name(stem.trim_start_matches('.'));
    Place { node: place.node.clone(), path: path.to_string_lossy().into_owned() }
}

/// The record after a previous directory has lost or regained its old name.
pub(super) fn with_previous_at(mut transfer: Transfer, from: &Place, to: &Place) -> Transfer {
    for previous in transfer.previous.iter_mut().filter(|previous| previous.place == *from) {
        previous.place = to.clone();
        previous.is_renamed = *to == renamed(from);
    }
    transfer
}

/// The complete copy of a restore that was given up. No pod has used it, and its source still exists.
pub(super) fn unused_copy(transfer: &Transfer) -> Option<&Place> {
    Some(&transfer.to).filter(|to| transfer.purpose != Purpose::Move && transfer.leftovers.contains(to))
}

pub(super) fn new_lineage() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// The volume in its new directory `to`. Returns `None` unless that copy is still the current one and, if the volume
/// has had pods, they have been kept away until now. It stays paused only if it waits for the rest of a set.
pub(super) fn switched(volume: &PersistentVolume, to: &Place, arrival: &Arrival) -> Option<PersistentVolume> {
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

    let set = transfer.switch.as_ref().map(|switch| switch.set.clone());
    let current = Previous { place: place_of(volume)?, lineage: Lineage::of(volume).id, is_renamed: false, set };
    let lineage = match arrival {
        Arrival::Moved => {
            transfer.leftovers.push(current.place);
            current.lineage
        }
        Arrival::Filled { lineage } | Arrival::Empty { lineage, .. } => {
            // The missing directory, and the source of an earlier move, may have newer data than the backup.
            transfer.leftovers.retain(|place| place.path.ends_with(PARTIAL));
            lineage.clone()
        }
        Arrival::Replaced { lineage, undone: None } => {
            transfer.previous.push(current);
            lineage.clone()
        }
        // The current directory goes to the other end, so that repeated undos reach every previous one.
        Arrival::Replaced { lineage, undone: Some(undone) } => {
            transfer.previous.retain(|previous| previous.place != *undone);
            transfer.previous.insert(0, current);
            transfer.leftovers.push(undone.clone());
            lineage.clone()
        }
        Arrival::Returned { place, has_data } => {
            let undone = transfer.previous.pop().filter(|previous| previous.place == *place)?;
            if *has_data {
                transfer.previous.insert(0, current);
            } else {
                transfer.leftovers.retain(|place| place.path.ends_with(PARTIAL));
            }

            // The record may have taken over the partial copy of an earlier attempt.
            transfer.leftovers.push(partial(to));
            transfer.to = undone.place;
            undone.lineage
        }
    };
    transfer.phase = Phase::Finished;

    let mut next = held(volume, true).unwrap_or_else(|| volume.clone());
    place_at(&mut next, &transfer.to);
    transfer.write_to(&mut next);
    Lineage::new(lineage).write_to(&mut next);
    if transfer.switch.is_none() {
        annotate(&mut next.metadata, PAUSED, None);
    }
    // The leader has created the directory of a replicated volume.
    if let Arrival::Empty { screened, .. } = arrival
        && !is_replicated(volume)
    {
        annotate(&mut next.metadata, MADE, None);
        annotate(&mut next.metadata, SCREENED, screened.clone());
    }
    Some(next)
}

#[cfg(test)]
mod tests;
