//! Has a claim's repository checked, and removes the backups that have expired once all data was read back.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use phalanx_api::volume_data::{BackupStatus, Work};
use phalanx_objects::EventType;

use super::error::Failure;
use super::records::{Subject, repository_of};
use super::retention::{self, Policy};
use super::schedule::{Outcome, Situation};
use super::{VolumeData, through_cuts};
use crate::vault::{Inspection, Verdict};

/// How many repositories are checked at once. Further ones wait.
const CHECKS_MAX: usize = 3;

impl VolumeData {
    pub(super) async fn verify(
        &self,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
        work: Work,
        situation: &Situation,
    ) -> Result<Outcome, Failure> {
        subject.place()?;
        let status = BackupStatus::of(claim);
        let repository = repository_of(claim);
        let _turn = self.turns.fair("checks", &repository.namespace, CHECKS_MAX).await;

        let inspect = async |read_bytes_max: u64| -> Result<Verdict, Failure> {
            let inspection = Inspection { read_bytes_max, broken: status.broken.clone() };
            through_cuts(async || Ok(self.vaults.inspect(&repository, inspection.clone()).await?)).await
        };
        let mut verdict = inspect(situation.read_bytes_max(&status, work)).await?;

        if let Some(count) = situation.vanished(&status, &verdict) {
            let message = format!("the destination has {count} fewer backups than at the last check");
            self.writer.note(claim, EventType::Warning, "BackupsMissing", &message);
        }

        // The last backup is no replacement for others if it is known not to be exact.
        let Some(settings) = self.vaults.settings().await?.filter(|_| status.flaw.is_empty()) else {
            return Ok(Outcome::Checked { verdict, unexpired: None });
        };
        let restore = self.restore().await.filter(|restore| restore.is_recent);
        let policy = Policy {
            keep: settings.keep,
            every_s: settings.every_s,
            lineage: &situation.lineage,
            restored_at: restore.as_ref().map(|restore| restore.mark.as_str()),
        };

        // The destination may be full. Then the space cannot wait for the next regular reading.
        let is_urgent = work == Work::Diagnose && status.failures == 1 && !verdict.is_read && verdict.broken.is_empty();
        if is_urgent && !retention::surplus(&verdict.snapshots, &status.snapshot, &policy).is_empty() {
            verdict = inspect(u64::MAX).await?;
        }

        let expired = retention::expired(&verdict, &status.snapshot, &policy);
        verdict.snapshots.retain(|snapshot| !expired.contains(&snapshot.id));

        // A directory mostly fails because it is full, and what the failed backup has uploaded would keep it so.
        let has_remains = work == Work::Diagnose && settings.is_directory && verdict.is_whole();
        let removed = match has_remains || !expired.is_empty() {
            true => self.vaults.expire(&repository, expired).await,
            false => Ok(()),
        };
        Ok(Outcome::Checked { verdict, unexpired: removed.err().map(|error| error.to_string()) })
    }
}
