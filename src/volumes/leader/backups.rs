//! Takes the steps of `schedule`, and records their results on the claim. Saves a claim with restic.
//!
//! A snapshot counts only once it is committed, after everything else has succeeded.

use std::cell::Cell;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_api::Status;
use phalanx_api::volume_data::{
    BACKUP, BACKUP_COMMAND, BACKUP_NOW, BACKUP_STATUS, BACKUP_STOP, BackupStatus, Basis, CANCEL, Controller, Lineage,
    MOVE_TO, Place, RESTORE, Restore, Snapshot, Work, annotate, annotation, is_being_filled, setting,
};
use phalanx_objects::EventType;
use phalanx_pods::node_name;
use phalanx_pods::volumes::{claim_of, is_made};
use ring::digest::{SHA256, digest};
use tokio::time::{Instant, sleep};

use super::edge::{Granted, Use};
use super::error::Failure;
use super::nodes::{JOB_TIMEOUT, QUESTION_TIMEOUT, TURNS_PER_NODE};
use super::records::{Subject, name, namespace, repository_of};
use super::schedule::{Outcome, Situation};
use super::{VolumeData, core, labels, through_cuts};
use crate::jobs::{Backup, Cause, Execution, Job, Report, Stop};
use crate::restic::{Flaw, Saved};
use crate::vault::Repository;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long a command waits for its container to become ready. Then it runs in one that is only running.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const READY_POLL: Duration = Duration::from_millis(250);
/// Containers stay stopped for at most this long, plus twice the time that the backup took while they ran.
const STOPPED_MARGIN: Duration = Duration::from_secs(600);

/// One attempt to save a claim.
struct Attempt<'a> {
    subject: &'a Subject,
    claim: &'a PersistentVolumeClaim,
    place: Place,
    usage: Use<'static>,
    labels: Snapshot,
    basis: Option<Basis>,
    has_stopped: &'a Cell<bool>,
}

impl VolumeData {
    pub(super) async fn situation(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Situation {
        let request = annotation(&claim.metadata, BACKUP_NOW).filter(|request| *request != CANCEL);
        let wants_backups = self.wants_backups(claim);
        if !wants_backups && request.is_none() {
            return Situation { now_s: self.now_s(), ..Situation::default() };
        }

        // The attempt reports why there is no schedule.
        let settings = self.vaults.settings().await.ok().flatten();
        let place = core::place_of(&subject.volume);
        let node = place.as_ref().and_then(|place| self.watches.nodes.informer().get(&place.node));
        let is_connected = place.as_ref().map(|place| self.nodes.directory(&place.node).is_ok());
        let version = node.as_ref().and_then(|node| Some(&node.status.as_ref()?.node_info.as_ref()?.kubelet_version));
        let circumstances = serde_json::json!([
            settings.as_ref().map(|settings| settings.changed_s),
            place,
            is_connected,
            version,
            self.backup_settings(claim),
        ]);

        let checksum = digest(&SHA256, circumstances.to_string().as_bytes());
        Situation {
            every_s: wants_backups.then(|| settings.map_or(0, |settings| settings.every_s)),
            request: request.map(str::to_owned),
            circumstances: phalanx_sys::hex(&checksum.as_ref()[..4]),
            created_s: claim.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
            lineage: Lineage::of(&subject.volume).id,
            is_terminating: subject.claim.is_none(),
            now_s: self.now_s(),
        }
    }

    /// The claim's command, and whether its containers are to be stopped.
    fn backup_settings(&self, claim: &PersistentVolumeClaim) -> (Option<String>, bool) {
        let class = self.class_of(claim);
        let value = |key| setting(claim, class.as_deref(), key);
        (value(BACKUP_COMMAND).map(str::to_owned), value(BACKUP_STOP) == Some("true"))
    }

    pub(super) async fn back_up(
        &self,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
        work: Work,
    ) -> Result<(), Status> {
        let before = BackupStatus::of(claim);
        let situation = self.situation(subject, claim).await;
        let saves = matches!(work, Work::Backup | Work::Repair);

        let has_stopped = Cell::new(false);
        let job = async {
            match saves {
                true => through_cuts(async || self.save(subject, claim, work, &situation, &has_stopped).await).await,
                false => self.verify(subject, claim, work, &situation).await,
            }
        };
        let settings = self.backup_settings(claim);
        let is_wanted = |volume: &PersistentVolume, current: &PersistentVolumeClaim| {
            let is_asked = self.wants_backups(current) || annotation(&current.metadata, BACKUP_NOW).is_some();
            is_asked && !is_preempted(volume, current, &situation, saves) && self.backup_settings(current) == settings
        };

        let outcome = match self.while_wanted(subject, is_wanted, job).await {
            Ok(outcome) => outcome,
            Err(Failure::Canceled) => return Ok(()),
            Err(failure) if !saves => Outcome::NotChecked(failure.to_string()),
            Err(failure) => Outcome::NotSaved {
                why: failure.to_string(),
                concerns_repository: failure.cause() == Cause::Repository,
                has_stopped: has_stopped.get(),
            },
        };
        let mut status = situation.after(&before, work, outcome, self.now_s());
        status.every_s = self.vaults.settings().await.ok().flatten().map_or(0, |settings| settings.every_s);

        self.announce(claim, &before, &status);
        self.write_backup_status(claim, &status).await
    }

    /// Answers a request to cancel. The job that it was meant for has already ended.
    pub(super) async fn cancel_backup(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<(), Status> {
        let status = self.situation(subject, claim).await.canceled(&BackupStatus::of(claim));
        self.write_backup_status(claim, &status).await
    }

    /// Also removes the request, if it has been answered and is still the same.
    async fn write_backup_status(&self, claim: &PersistentVolumeClaim, status: &BackupStatus) -> Result<(), Status> {
        let answered = annotation(&claim.metadata, BACKUP_NOW).filter(|_| status.request.is_empty());
        let written = self.change_claim(claim, |stored| {
            annotate(&mut stored.metadata, BACKUP_STATUS, Some(serde_json::json!(status).to_string()));
            if answered.is_some() && annotation(&stored.metadata, BACKUP_NOW) == answered {
                annotate(&mut stored.metadata, BACKUP_NOW, None);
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

    async fn save(
        &self,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
        work: Work,
        situation: &Situation,
        has_stopped: &Cell<bool>,
    ) -> Result<Outcome, Failure> {
        let place = subject.place()?;
        let class = self.class_of(claim);
        if let Some(key) = misspelled_key(&claim.metadata).or_else(|| misspelled_key(&class.as_ref()?.metadata)) {
            return Err(Failure::UnknownKey(key.to_owned()));
        }
        if is_being_filled(&subject.volume) {
            return Err(Failure::NotFilled);
        }
        if !is_made(&subject.volume) {
            return Err(Failure::Unused);
        }
        self.nodes.directory(&place.node)?;
        self.watches.pods.informer().synced().await;

        let status = BackupStatus::of(claim);
        let owner = self.writer.registry().api::<Namespace>().get(None, namespace(claim)).await?;
        let labels = Snapshot {
            namespace_uid: owner.metadata.uid.unwrap_or_default(),
            lineage: self.confirm_lineage(subject.name(), &place).await?,
            is_extra: !situation.is_scheduled(&status),
            restored_at: self.restore_mark().await.unwrap_or_default(),
            ..labels::of(claim, &subject.volume)
        };
        let usage = if work == Work::Repair { Use::Repair } else { Use::Backup };
        let basis = status.basis.filter(|_| work != Work::Repair);
        let attempt = Attempt { subject, claim, place, usage, labels, basis, has_stopped };

        let (command, stops) = self.backup_settings(claim);
        let saved = match stops {
            true => self.save_stopped(&attempt, command.as_deref()).await?,
            false => self.save_live(&attempt, command.as_deref()).await?,
        };
        Ok(Outcome::Saved(saved))
    }

    async fn save_live(&self, attempt: &Attempt<'_>, command: Option<&str>) -> Result<Saved, Failure> {
        if let Some(command) = command {
            // No dump is written for a destination that cannot take it.
            self.vaults.grant(&repository_of(attempt.claim), &attempt.place.node, Use::Backup).await?;
            self.run_command(attempt.claim, command).await?;
        }

        let _turn = self.backup_turn(attempt).await;
        let mut uploaded = self.upload(attempt).await?;
        if matches!(uploaded.0.flaw, Some(Flaw::Renamed(_))) {
            drop(uploaded);
            uploaded = self.upload(attempt).await?;
        }
        self.commit(attempt, uploaded).await
    }

    async fn save_stopped(&self, attempt: &Attempt<'_>, command: Option<&str>) -> Result<Saved, Failure> {
        let Attempt { subject, claim, place, .. } = attempt;
        self.nodes.require_current(&place.node)?;

        // A first run that is not committed uploads most data, and shows that stopping the containers is not in vain.
        let turn = self.backup_turn(attempt).await;
        let started = Instant::now();
        self.upload(attempt).await?;
        // Sidecars get their grace period after the other containers.
        let grace = self.stop_timeout(claim) * 2;
        let limit = started.elapsed() * 2 + STOPPED_MARGIN + grace;
        drop(turn);

        let _replicas = self.replica_turn(claim).await?;
        if let Some(command) = command {
            self.run_command(claim, command).await?;
        }
        self.check_budgets(claim, self.writer.registry()).await?;

        let turn = self.backup_turn(attempt).await;
        let grant = self.vaults.grant(&repository_of(claim), &place.node, attempt.usage).await?;
        let before = self.begin_stop(claim, "a backup", limit).await?;
        let Repository { namespace, claim: claim_name } = repository_of(claim);
        let stop = Stop { namespace, claim: claim_name, grace_s: grace.as_secs(), limit_s: limit.as_secs() };
        let saved = match self.run_restic(attempt, &*grant, Some(stop), limit + QUESTION_TIMEOUT).await {
            Err(failure) if failure.cause() == Cause::NotStopped => {
                self.change_stopped(claim, |_| before.clone()).await?;
                return Err(failure);
            }
            saved => saved,
        };
        attempt.has_stopped.set(true);

        let committed = async { self.commit(attempt, (saved?, grant)).await }.await;
        drop(turn);
        self.await_return(subject.name()).await?;
        committed
    }

    async fn backup_turn(&self, attempt: &Attempt<'_>) -> impl Sized {
        self.turns.fair(&format!("backups on {}", attempt.place.node), namespace(attempt.claim), TURNS_PER_NODE).await
    }

    async fn upload(&self, attempt: &Attempt<'_>) -> Result<(Saved, Box<dyn Granted>), Failure> {
        let grant = self.vaults.grant(&repository_of(attempt.claim), &attempt.place.node, attempt.usage).await?;
        Ok((self.run_restic(attempt, &*grant, None, JOB_TIMEOUT).await?, grant))
    }

    async fn run_restic(
        &self,
        attempt: &Attempt<'_>,
        grant: &dyn Granted,
        stop: Option<Stop>,
        limit: Duration,
    ) -> Result<Saved, Failure> {
        let Attempt { place, labels, basis, .. } = attempt;
        let path = place.path.clone().into();
        let job = Backup { access: grant.access(), path, labels: labels.clone(), basis: basis.clone(), stop };

        match self.nodes.run(&place.node, &Job::Backup(Box::new(job)), limit).await? {
            Report::Saved(saved) => Ok(saved),
            _ => Err(Failure::Lost(place.node.clone())),
        }
    }

    async fn commit(
        &self,
        attempt: &Attempt<'_>,
        (saved, mut grant): (Saved, Box<dyn Granted>),
    ) -> Result<Saved, Failure> {
        self.confirm(attempt.subject).await?;
        grant.commit().await?;
        Ok(saved)
    }

    /// Runs the command in a container that mounts the claim. Without a pod, the files are at rest and need none.
    async fn run_command(&self, claim: &PersistentVolumeClaim, command: &str) -> Result<(), Failure> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let mut pods = self.pods_of(claim);
            if pods.is_empty() {
                return Ok(());
            }
            pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
            // The container of a Job on the same claim is unlikely to have the command's programs.
            let is_job = |pod: &Pod| Controller::of(&pod.metadata).is_some_and(|owner| owner.kind == "Job");
            pods.sort_by_cached_key(|pod| (is_job(pod), name(&**pod).to_owned()));

            let is_late = Instant::now() >= deadline;
            let found = pods.iter().find_map(|pod| Some((pod, container_for(pod, name(claim), !is_late)?)));
            if let Some((pod, container)) = found {
                let job = Job::Execute(Execution {
                    namespace: namespace(claim).to_owned(),
                    pod: name(&**pod).to_owned(),
                    uid: pod.metadata.uid.clone().unwrap_or_default(),
                    container: container.to_owned(),
                    command: command.to_owned(),
                });
                return self.nodes.run(node_name(pod).unwrap_or_default(), &job, COMMAND_TIMEOUT).await.map(drop);
            }

            if is_late {
                return Err(Failure::NoContainer);
            }
            sleep(READY_POLL).await;
        }
    }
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

/// A backup without the command that its user has asked for would look good, but be inconsistent.
fn misspelled_key(object: &ObjectMeta) -> Option<&str> {
    let known = [BACKUP, BACKUP_COMMAND, BACKUP_NOW, BACKUP_STATUS, BACKUP_STOP];
    let mut keys = object.annotations.as_ref()?.keys().map(String::as_str);
    keys.find(|key| key.starts_with(BACKUP) && !known.contains(key))
}

/// The first container that mounts a claim, if it runs. Another one would lack the command's programs.
fn container_for<'a>(pod: &'a Pod, claim: &str, must_be_ready: bool) -> Option<&'a str> {
    let spec = pod.spec.as_ref()?;
    let is_claimed = |mounted: &str| {
        let mut volumes = spec.volumes.iter().flatten();
        volumes.any(|volume| volume.name == mounted && claim_of(pod, volume).as_deref() == Some(claim))
    };
    let container = spec
        .containers
        .iter()
        .find(|container| container.volume_mounts.iter().flatten().any(|mount| is_claimed(&mount.name)))?;

    let statuses = pod.status.as_ref()?.container_statuses.as_ref()?;
    let status = statuses.iter().find(|status| status.name == container.name)?;
    let is_running = status.state.as_ref().is_some_and(|state| state.running.is_some());
    (is_running && (status.ready || !must_be_ready)).then_some(container.name.as_str())
}
