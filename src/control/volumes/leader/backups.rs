//! Takes the steps of `schedule`, and records their results on the claims.
//!
//! Whichever claim of a set is due first saves the whole set. Each claim then checks its own repository.

use std::cell::Cell;
use std::future::pending;

use futures::future::select_all;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use phalanx_api::Status;
use phalanx_api::volume_data::{
    BACKUP_COMMAND, BACKUP_NOW, BACKUP_STATUS, BACKUP_STOP, BackupStatus, CANCEL, Lineage, MOMENT_FEATURE, MOVE_TO,
    RESTORE, Restore, Work, annotate, annotation, setting,
};
use phalanx_objects::EventType;
use ring::digest::{SHA256, digest};
use tokio::time::sleep;

use super::error::Failure;
use super::members::{Member, request_of};
use super::records::{Subject, name, namespace};
use super::saving::Attempt;
use super::schedule::{Outcome, SharedBackup, Situation, next_backup};
use super::{TICK, VolumeData, core, through_cuts};
use crate::jobs::Cause;
use crate::restic::Saved;

/// What a claim or its class asks for, to make its backups consistent.
#[derive(PartialEq, Eq)]
pub(super) struct BackupSettings {
    pub command: Option<String>,
    pub stops: bool,
}

impl VolumeData {
    pub(super) async fn situation(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Situation {
        let request = annotation(&claim.metadata, BACKUP_NOW).filter(|request| *request != CANCEL);
        let wants_backups = self.wants_backups(claim);
        let place = core::place_of(&subject.volume);
        // A node of an earlier release would save a database that never existed, so the default waits for its upgrade.
        let is_upgraded = place.as_ref().is_some_and(|place| self.nodes.declares(&place.node, MOMENT_FEATURE));
        let is_covered = is_upgraded && self.is_default(claim);
        if !wants_backups && !is_covered && request.is_none() {
            return Situation { now_s: self.now_s(), ..Situation::default() };
        }

        // The attempt reports why there is no schedule.
        let settings = self.vaults.settings().await.ok().flatten();
        let is_default = is_covered && settings.is_some();
        let node = place.as_ref().and_then(|place| self.watches.nodes.informer().get(&place.node));
        let is_connected = place.as_ref().map(|place| self.nodes.directory(&place.node).is_ok());
        let version = node.as_ref().and_then(|node| Some(&node.status.as_ref()?.node_info.as_ref()?.kubelet_version));
        let BackupSettings { command, stops } = self.backup_settings(claim);
        let circumstances = serde_json::json!([
            settings.as_ref().map(|settings| settings.changed_s),
            place,
            is_connected,
            version,
            [command, stops],
        ]);

        let checksum = digest(&SHA256, circumstances.to_string().as_bytes());
        Situation {
            calendar: settings.as_ref().map(|settings| settings.calendar.clone()).unwrap_or_default(),
            every_s: (wants_backups || is_default).then(|| settings.map_or(0, |settings| settings.every_s)),
            is_default,
            request: request.map(str::to_owned),
            circumstances: hex::encode(&checksum.as_ref()[..4]),
            created_s: claim.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
            lineage: Lineage::of(&subject.volume).id,
            is_terminating: subject.claim.is_none(),
            now_s: self.now_s(),
        }
    }

    pub(super) fn backup_settings(&self, claim: &PersistentVolumeClaim) -> BackupSettings {
        let class = self.class_of(claim);
        let value = |key| setting(claim, class.as_deref(), key);
        BackupSettings { command: value(BACKUP_COMMAND).map(str::to_owned), stops: value(BACKUP_STOP) == Some("true") }
    }

    /// Saves the set of a claim. If one of its volumes is busy, the backup stays due.
    pub(super) async fn back_up(&self, origin: &Subject) -> Result<(), Status> {
        let is_background = origin.any_claim().is_some_and(|claim| self.is_unasked(claim));
        let turns = if is_background { self.background_turn(origin).await } else { Ok([None, None]) };
        let Ok(_turns) = turns else { return Ok(()) };

        let Some(members) = self.gather(origin, is_background).await? else { return Ok(()) };
        let recorded = members.iter().filter(|_| self.has_node(origin));
        let mut shared = SharedBackup {
            claims: recorded.map(|member| name(&member.claim).to_owned()).collect(),
            request: members.iter().find_map(|member| request_of(&member.claim)).map(str::to_owned),
            is_scheduled: members.iter().any(|member| member.situation.is_scheduled(&member.status)),
            began_s: members[0].situation.now_s,
            flaw: None,
        };
        tracing::debug!(volume = origin.name(), claims = ?shared.claims, is_background, "saving a set");

        let attempt =
            Attempt { members: &members, shared: &shared, culprit: Cell::new(None), has_stopped: Cell::new(false) };
        let result = tokio::select! {
            result = Box::pin(through_cuts(async || self.save(&attempt).await)) => result,
            (ended, ..) = select_all(members.iter().map(|member| Box::pin(self.withdrawal(member)))) => {
                ended.and(Err(Failure::Canceled))
            }
            () = Box::pin(self.obstruction(&members)) => Err(Failure::Canceled),
        };
        let has_failed = result.is_err();
        let outcomes: Vec<Outcome> = match result {
            Err(Failure::Canceled) => return Ok(()),
            Err(Failure::Relocated) => {
                // The backup stays due, and would keep the file system busy again.
                sleep(TICK).await;
                return Ok(());
            }
            Err(_) if self.leave_out_added(&members) => return Ok(()),
            Err(failure) => members.iter().map(|member| not_saved(&attempt, member, &failure)).collect(),
            Ok(saved) => {
                let mut needed = members.iter().zip(&saved).filter(|(member, _)| !member.is_added);
                shared.flaw = needed.find_map(|(member, saved)| flaw_of(member, saved));
                saved.into_iter().map(Outcome::Saved).collect()
            }
        };

        // The claim that was due goes last, so a new leader repeats the backup unless all have its result.
        let mut results: Vec<_> = members.iter().zip(outcomes).collect();
        if has_failed && is_background {
            results.retain(|(member, _)| member.situation.is_default || member.subject.name() == origin.name());
        }
        results.sort_by_key(|(member, _)| member.subject.name() == origin.name());
        let ended_s = self.now_s();
        for (member, outcome) in results {
            let request = request_of(&member.claim).or(shared.request.as_deref());
            let after = |before: &BackupStatus| shared.after(&member.situation, before, outcome.clone(), ended_s);
            self.record_backup(&member.claim, request, after).await?;
        }
        Ok(())
    }

    /// Resolves when a member no longer wants its backup.
    async fn withdrawal(&self, member: &Member) -> Result<(), Failure> {
        let settings = self.backup_settings(&member.claim);
        let is_wanted = |volume: &PersistentVolume, current: &PersistentVolumeClaim| {
            let is_same = self.backup_settings(current) == settings;
            is_same && self.is_saved(current) && !is_preempted(volume, current, &member.situation, true)
        };
        self.while_wanted(&member.subject, is_wanted, pending()).await
    }

    pub(super) async fn check_backups(
        &self,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
        work: Work,
    ) -> Result<(), Status> {
        let situation = self.situation(subject, claim).await;
        let is_wanted = |volume: &PersistentVolume, current: &PersistentVolumeClaim| {
            self.is_saved(current) && !is_preempted(volume, current, &situation, false) && !self.is_awaited(current)
        };

        let check = async {
            // One at a time, which leaves turns for the claims that have asked.
            let is_background = situation.is_default && situation.request.is_none();
            let _turn = if is_background { self.turns.take("background checks", 1).await } else { None };
            self.verify(subject, claim, work, &situation).await
        };

        let outcome = match self.while_wanted(subject, is_wanted, check).await {
            Ok(outcome) => outcome,
            Err(Failure::Canceled | Failure::Relocated) => return Ok(()),
            Err(failure) => Outcome::NotChecked(failure.to_string()),
        };
        let after = |before: &BackupStatus| situation.after(before, work, outcome.clone(), self.now_s());
        self.record_backup(claim, situation.request.as_deref(), after).await
    }

    fn is_saved(&self, claim: &PersistentVolumeClaim) -> bool {
        self.wants_backups(claim) || self.is_default(claim) || annotation(&claim.metadata, BACKUP_NOW).is_some()
    }

    /// Answers a request to cancel, for the whole set, because any other member would start the backup again.
    pub(super) async fn cancel_backup(&self, origin: &Subject) -> Result<(), Status> {
        self.watches.pods.informer().synced().await;

        // No backup of the set begins until the request is removed.
        let mut volumes = self.whole_set_of(origin);
        volumes.sort_by_key(|volume| volume == origin.name());
        for volume in volumes {
            let Some(subject) = self.read(&volume).await? else { continue };
            let Some(claim) = subject.any_claim() else { continue };

            let situation = self.situation(&subject, claim).await;
            self.record_backup(claim, request_of(claim), |before| situation.canceled(before)).await?;
        }
        Ok(())
    }

    /// Changes a claim's status, and removes `request` if that answers it.
    ///
    /// A claim that was saved for another's request gets a copy until its check ends, so that clients can wait for it.
    async fn record_backup(
        &self,
        claim: &PersistentVolumeClaim,
        request: Option<&str>,
        change: impl Fn(&BackupStatus) -> BackupStatus,
    ) -> Result<(), Status> {
        let every_s = self.vaults.settings().await.ok().flatten().map_or(0, |settings| settings.every_s);
        let had_request = annotation(&claim.metadata, BACKUP_NOW).is_some();

        let before = BackupStatus::of(claim);
        self.announce(claim, &before, &change(&before));

        let written = self.change_claim(claim, |stored| {
            let status = BackupStatus { every_s, ..change(&BackupStatus::of(stored)) };
            annotate(&mut stored.metadata, BACKUP_STATUS, Some(serde_json::json!(status).to_string()));

            let current = annotation(&stored.metadata, BACKUP_NOW);
            if current == request || (current.is_none() && !had_request) {
                annotate(&mut stored.metadata, BACKUP_NOW, Some(status.request).filter(|open| !open.is_empty()));
            }
        });
        written.await
    }

    fn announce(&self, claim: &PersistentVolumeClaim, before: &BackupStatus, after: &BackupStatus) {
        if after.snapshot != before.snapshot {
            self.writer.note(claim, EventType::Normal, "BackedUp", &format!("created the backup {}", after.snapshot));
        }
        if !after.failure.is_empty() && (after.failure != before.failure || after.failures > before.failures) {
            self.writer.note(claim, EventType::Warning, "BackupFailed", &after.failure);
        }
        if let Some(damage) = after.damage(namespace(claim), name(claim)).filter(|_| after.broken != before.broken) {
            self.writer.note(claim, EventType::Warning, "BackupDamaged", &damage);
        }
    }
}

fn not_saved(attempt: &Attempt<'_>, member: &Member, failure: &Failure) -> Outcome {
    let why = match attempt.culprit.get().filter(|culprit| *culprit != name(&member.claim)) {
        Some(culprit) => format!("cannot save the claim {culprit} of the same set: {failure}"),
        None => failure.to_string(),
    };

    // A retry of any member repeats a repair, which costs as much as a stop.
    let repairs = attempt.members.iter().any(|member| next_backup(&member.status) == Work::Repair);
    // Hundreds of claims may fail in the background for one cause, such as a node without restic.
    let is_costly = repairs || attempt.has_stopped.get() || member.is_background;
    Outcome::NotSaved { why, concerns_repository: failure.cause() == Cause::Repository, is_costly }
}

fn flaw_of(member: &Member, saved: &Saved) -> Option<String> {
    let flaw = saved.flaw.as_ref()?;
    Some(format!("the backup of the claim {} in the same set is not exact: {flaw}", name(&member.claim)))
}

/// Whether a step must give way. Whatever a user asks for is more urgent than a check, and a move more than a backup.
fn is_preempted(volume: &PersistentVolume, claim: &PersistentVolumeClaim, began: &Situation, saves: bool) -> bool {
    let request = annotation(&claim.metadata, BACKUP_NOW);
    let restore = annotation(&claim.metadata, RESTORE).and_then(Restore::parse);
    let is_withdrawn = request == Some(CANCEL) || (began.request.is_some() && request.is_none());

    let has_other_work = match saves {
        true => matches!(restore, Some(Restore::Replace(_) | Restore::Undo)),
        false => restore.is_some() || request != began.request.as_deref(),
    };
    is_withdrawn || has_other_work || annotation(&volume.metadata, MOVE_TO).is_some()
}
