//! Switches all volumes of a restore to their new directories, or none.
//!
//! ```text
//! record a `Switch` on each ──▶ pause each ──▶ switch the first ──▶ switch the others ──▶ resume each
//! ```
//! The switch of the first volume is the commit. Whoever resumes a volume, such as a new leader, first either completes
//! all switches or makes that commit impossible.

use k8s_openapi::api::core::v1::PersistentVolume;
use phalanx_api::Status;
use phalanx_api::volume_data::{Arrival, PAUSED, Phase, RestoreSet, Switch, Transfer, annotate};

use super::error::Failure;
use super::{Memory, VolumeData, core};

impl VolumeData {
    /// Records that a volume's new directory is complete.
    pub(super) async fn prepare_switch(&self, volume: &str, set: &RestoreSet, arrival: Arrival) -> Result<(), Status> {
        let switch = Switch { set: set.clone(), arrival, restored_at: self.restore_mark().await };
        self.change_transfer(volume, |transfer| Transfer { switch: Some(switch.clone()), ..transfer }).await
    }

    /// All volumes must be prepared and paused, and have no pods.
    pub(super) async fn commit_switch(&self, set: &RestoreSet) -> Result<(), Failure> {
        let is_committed = self.change(None, first(set), |stored: &mut PersistentVolume| apply(stored, set)).await?;
        if is_committed { Ok(()) } else { Err(Failure::Canceled) }
    }

    /// Lets pods start with a volume again.
    pub(super) async fn resume(&self, volume: &str) -> Result<(), Status> {
        let switch = self.read(volume).await?.and_then(|subject| Transfer::of(&subject.volume)?.switch);
        let Some(Switch { set, .. }) = switch else { return self.annotate_volume(volume, PAUSED, None).await };
        let mark = self.restore_mark().await;

        let mut is_committed = false;
        let decided = self.change(None, first(&set), |stored: &mut PersistentVolume| {
            is_committed = has_switched(stored, &set);
            if !is_committed {
                release(stored, &set, mark.as_deref());
            }
            true
        });
        decided.await?;

        if is_committed {
            for other in set.volumes.values() {
                self.change(None, other, |stored: &mut PersistentVolume| apply(stored, &set)).await?;
            }
        }

        let mut new_place = None;
        let released = self.change(None, volume, |stored: &mut PersistentVolume| {
            new_place = core::place_of(stored).filter(|_| has_switched(stored, &set));
            release(stored, &set, mark.as_deref());
            true
        });
        released.await?;

        self.remember(volume, |memory| *memory = Memory::default());
        if let Some(place) = new_place {
            // If this fails, the next backup does it.
            let _ = self.confirm_lineage(volume, &place).await;
        }
        Ok(())
    }
}

fn first(set: &RestoreSet) -> &str {
    set.volumes.values().next().map_or("", String::as_str)
}

/// The volume's record, while it takes part in this restore.
fn record(volume: &PersistentVolume, set: &RestoreSet) -> Option<(Transfer, Switch)> {
    let mut transfer = Transfer::of(volume)?;
    let switch = transfer.switch.take().filter(|switch| switch.set == *set)?;
    Some((transfer, switch))
}

fn has_switched(volume: &PersistentVolume, set: &RestoreSet) -> bool {
    record(volume, set).is_some_and(|(transfer, _)| transfer.phase == Phase::Finished)
}

/// Switches a volume, which stays paused. Returns false if it has already switched, or was released.
fn apply(volume: &mut PersistentVolume, set: &RestoreSet) -> bool {
    let Some((transfer, switch)) = record(volume, set) else { return false };
    core::switched(volume, &transfer.to, &switch.arrival).map(|next| *volume = next).is_some()
}

/// Ends a volume's part in the restore. `mark` identifies the last restore of the cluster.
fn release(volume: &mut PersistentVolume, set: &RestoreSet, mark: Option<&str>) {
    let Some((mut transfer, switch)) = record(volume, set) else { return };

    // If the cluster was restored since, the switch may have happened, and the copy be the current data.
    if transfer.phase != Phase::Finished && switch.restored_at.as_deref() == mark {
        transfer.leftovers.push(transfer.to.clone());
    }
    core::discarded(transfer, true).write_to(volume);
    annotate(&mut volume.metadata, PAUSED, None);
}

#[cfg(test)]
mod tests;
