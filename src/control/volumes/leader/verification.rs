//! Has a claim's repository checked, and removes the backups that have expired once all data was read back.
//!
//! The check that removes a set reads the repositories of its other claims too, and removes it from all of them.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use phalanx_api::volume_data::{BACKUP_STATUS, BackupStatus, Lineage, RESTORE, Work, annotate, annotation};
use phalanx_objects::EventType;

use super::error::Failure;
use super::records::{Subject, name, namespace, repository_of};
use super::retention::{self, Expired, Histories, History, Policy};
use super::schedule::{Outcome, Situation};
use super::{VolumeData, through_cuts};
use crate::vault::{Inspection, Repository, Verdict};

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
        let mut status = BackupStatus::of(claim);
        let repository = repository_of(claim);

        // Nothing can be removed from a repository while it is read, so the claims of a set take turns.
        let first = status.set.first().unwrap_or(&repository.claim);
        let _set = self.turns.take(&format!("checks with {}/{first}", repository.namespace), 1).await;
        let _turn = self.turns.fair("checks", &repository.namespace, CHECKS_MAX).await;

        let mut read_bytes_max = situation.read_bytes_max(&status, work);
        let mut verdict = self.inspect(claim, read_bytes_max).await?;

        // The check of another claim may have removed some in the meantime.
        let current = self.read(subject.name()).await?;
        if let Some(current) = current.as_ref().and_then(Subject::any_claim) {
            status.count = BackupStatus::of(current).count;
        }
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
            calendar: settings.calendar,
            restored_at: restore.as_ref().map(|restore| restore.mark.as_str()),
        };

        let own = History {
            snapshots: verdict.snapshots.clone(),
            lineage: situation.lineage.clone(),
            latest: Some(status.snapshot),
        };
        let mut histories = self.histories(claim, own).await;

        // The destination may be full. Then the space cannot wait for the next regular reading.
        let is_urgent = work == Work::Diagnose && status.failures == 1 && verdict.broken.is_empty();
        if is_urgent && !retention::expired(name(claim), &histories, &policy).is_empty() {
            read_bytes_max = u64::MAX;
            if !verdict.is_read {
                verdict = self.inspect(claim, read_bytes_max).await?;
            }
        }
        histories.entry(repository.claim.clone()).or_default().accept(&verdict);

        let mut expired = self.confirm_expiry(claim, histories, &policy, read_bytes_max).await;
        if let Some(ids) = expired.get(name(claim)) {
            verdict.snapshots.retain(|snapshot| !ids.contains(&snapshot.id));
        }

        // A directory mostly fails because it is full, and what the failed backup has uploaded would keep it so.
        if work == Work::Diagnose && settings.is_directory && verdict.is_whole() {
            expired.entry(repository.claim).or_default();
        }
        let removed = self.remove_expired(claim, expired).await;
        Ok(Outcome::Checked { verdict, unexpired: removed.err().map(|error| error.to_string()) })
    }

    async fn inspect(&self, claim: &PersistentVolumeClaim, read_bytes_max: u64) -> Result<Verdict, Failure> {
        let repository = repository_of(claim);
        let inspection = Inspection { read_bytes_max, broken: BackupStatus::of(claim).broken };
        through_cuts(async || Ok(self.vaults.inspect(&repository, inspection.clone()).await?)).await
    }

    /// Lists the backups of all claims that are connected to `claim` by sets.
    async fn histories(&self, claim: &PersistentVolumeClaim, own: History) -> Histories {
        let mut pending = own.siblings();
        let mut seen = BTreeSet::from([name(claim).to_owned()]);
        let mut histories = Histories::from([(name(claim).to_owned(), own)]);

        while let Some(sibling) = pending.pop_first() {
            if !seen.insert(sibling.clone()) {
                continue;
            }
            match self.history_of(namespace(claim), &sibling).await {
                Ok(history) => {
                    pending.extend(history.siblings());
                    histories.insert(sibling, history);
                }
                Err(error) => tracing::debug!(%error, claim = %sibling, "cannot list its backups, so its sets stay"),
            }
        }
        histories
    }

    async fn history_of(&self, namespace: &str, claim: &str) -> Result<History, Failure> {
        let repository = Repository { namespace: namespace.to_owned(), claim: claim.to_owned() };
        let mut history = History { snapshots: self.vaults.all_snapshots(&repository).await?, ..History::default() };

        let Some(cached) = self.volume_of(namespace, claim) else { return Ok(history) };
        let Some(subject) = self.read(cached.name()).await? else { return Ok(history) };
        let Some(claim) = subject.any_claim() else { return Ok(history) };

        let status = BackupStatus::of(claim);
        let is_sound = status.flaw.is_empty() && status.broken.is_empty() && status.next != Some(Work::Repair);
        if is_sound && annotation(&claim.metadata, RESTORE).is_none() {
            history.lineage = Lineage::of(&subject.volume).id;
            history.latest = Some(status.snapshot);
        }
        Ok(history)
    }

    /// Reads back the other repositories that an expiry relies on. One that is too large leaves it to its own check.
    async fn confirm_expiry(
        &self,
        claim: &PersistentVolumeClaim,
        mut histories: Histories,
        policy: &Policy<'_>,
        read_bytes_max: u64,
    ) -> Expired {
        let mut needed = BTreeSet::new();
        for member in retention::expired(name(claim), &histories, policy).into_keys() {
            needed.extend(histories[&member].current_siblings().iter().cloned());
            needed.insert(member);
        }

        for (sibling, history) in &mut histories {
            if sibling == name(claim) || history.latest.is_none() {
                continue;
            }

            // The sibling's own check reports what is wrong with its repository.
            let verdict = match self.cached_claim(namespace(claim), sibling) {
                Some(other) if needed.contains(sibling) => self.inspect(&other, read_bytes_max).await.ok(),
                _ => None,
            };
            match verdict {
                Some(verdict) => history.accept(&verdict),
                None => history.latest = None,
            }
        }
        retention::expired(name(claim), &histories, policy)
    }

    /// What an interruption leaves of a set is still expired at the next check.
    async fn remove_expired(&self, claim: &PersistentVolumeClaim, expired: Expired) -> Result<(), Failure> {
        let mut result = Ok(());
        for (member, ids) in expired {
            // Its next check would otherwise report them as missing.
            if member != name(claim)
                && let Some(sibling) = self.cached_claim(namespace(claim), &member)
            {
                self.change_claim(&sibling, |stored| lower_count(stored, ids.len())).await?;
            }

            let repository = Repository { namespace: namespace(claim).to_owned(), claim: member };
            result = result.and(self.vaults.expire(&repository, ids).await);
        }
        Ok(result?)
    }
}

fn lower_count(claim: &mut PersistentVolumeClaim, removed: usize) {
    let mut status = BackupStatus::of(claim);
    status.count = status.count.saturating_sub(removed);
    annotate(&mut claim.metadata, BACKUP_STATUS, Some(serde_json::json!(status).to_string()));
}
