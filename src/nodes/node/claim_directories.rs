//! What the node offers to the worker that saves and moves local-path volumes. All of it blocks.

use std::io;
use std::path::Path;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use phalanx_api::volume_data::DeletedClaim;
use phalanx_pods::volumes::{claims_of, local_directory};

use crate::Agent;
use crate::eviction::thresholds::{Signal, reserve};
use crate::volumes::{deleted, provisioned, quota};

impl Agent {
    /// Whether a pod on this node may still write to a claim, including one that is stopping.
    #[doc(hidden)]
    pub fn uses_claim(&self, namespace: &str, claim: &str) -> bool {
        self.assignments.all().iter().any(|known| {
            let uses = known.namespace() == namespace && claims_of(&known.pod).any(|used| used == claim);
            uses && !self.assignments.is_over(known.uid())
        })
    }

    /// The directory of this node's new volumes.
    #[doc(hidden)]
    pub fn volume_directory(&self) -> Option<&Path> {
        self.node.options.volume_directory.as_deref()
    }

    /// Limits the size of a directory that becomes a volume, and makes this node follow that volume's resizes and
    /// deletion.
    #[doc(hidden)]
    pub fn adopt_claim_directory(&self, directory: &Path, capacity_bytes: u64) -> io::Result<()> {
        provisioned::mark(self.layout().root())?;
        quota::hold(directory, capacity_bytes).map(drop)
    }

    /// Removes a volume's directory and its limit. The only copy of a deleted claim's data is kept again instead.
    #[doc(hidden)]
    pub fn remove_claim_directory(&self, directory: &Path) -> io::Result<()> {
        deleted::take_back(self.layout().root(), directory)?;
        provisioned::remove(directory)
    }

    /// Copies the data of a deleted replicated volume, which must still be mounted, to this node's own disk. It is then
    /// kept like that of a local one. Keeps nothing of an ephemeral claim, or if the disk lacks the room.
    #[doc(hidden)]
    pub fn keep_replicated_data(&self, volume: &PersistentVolume) -> io::Result<()> {
        let Some(claim) = DeletedClaim::of(volume, Timestamp::now().as_second()) else { return Ok(()) };
        let Some((source, volumes)) = local_directory(volume).zip(self.volume_directory()) else { return Ok(()) };

        // A restored cluster can delete a claim twice, and the data of the first time is older.
        let agent = self.layout().root();
        let deleted_s = volume.metadata.deletion_timestamp.as_ref().map_or(i64::MAX, |time| time.0.as_second());
        if deleted::kept_at_s(agent, &claim.snapshot.id).is_some_and(|kept_s| kept_s >= deleted_s) {
            return Ok(());
        }

        let spare_bytes = || {
            let disk = rustix::fs::statvfs(volumes)?;
            let signals = [Signal::NodefsAvailable, Signal::ImagefsAvailable];
            let total_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);
            let reserve_bytes = match deleted::is_same_disk(volumes, agent) {
                true => reserve(&self.config.eviction.thresholds, &signals, total_bytes),
                false => 0,
            };
            Ok(disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(reserve_bytes))
        };
        deleted::keep_copy(agent, Path::new(source), volumes, claim, spare_bytes)
    }

    /// The deleted claims of a namespace whose data is on this node, or those with one name.
    #[doc(hidden)]
    pub fn deleted_claims(&self, namespace: &str, claim: Option<&str>) -> Vec<DeletedClaim> {
        deleted::list(self.layout().root(), namespace, claim)
    }

    /// Renames the directory of a deleted claim. Returns false if `to` is on another disk.
    #[doc(hidden)]
    pub fn revive_deleted_claim(&self, id: &str, to: &Path) -> io::Result<bool> {
        deleted::revive(self.layout().root(), id, to)
    }

    /// Erases the data of a deleted claim, even if a restore that has not finished has renamed it.
    #[doc(hidden)]
    pub fn erase_deleted_claim(&self, id: &str, directory: &Path) -> io::Result<()> {
        deleted::take_back(self.layout().root(), directory)?;
        deleted::erase(self.layout().root(), id)
    }

    /// Whether the deleted claims on the disk of a directory take at least this much space together.
    #[doc(hidden)]
    pub fn deleted_claims_hold(&self, directory: &Path, bytes: u64) -> bool {
        deleted::hold(self.layout().root(), directory, bytes)
    }

    /// Erases up to `count` of the oldest deleted claims on the disk of a directory. Returns whether there were any.
    #[doc(hidden)]
    pub fn erase_oldest_claims(&self, directory: &Path, count: usize) -> bool {
        deleted::erase_oldest(self.layout().root(), directory, count)
    }
}
