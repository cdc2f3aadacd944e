//! Saves a claim with restic, and records the result on it.
//!
//! A snapshot counts only once it is committed, after everything else has succeeded.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod};
use phalanx_api::Status;
use phalanx_api::volume_data::{
    BACKUP, BACKUP_COMMAND, BACKUP_NOW, BACKUP_STATUS, BACKUP_STOP, BackupStatus, MOVE_TO, Place, Snapshot, annotate,
    annotation, is_being_filled,
};
use phalanx_objects::EventType;
use phalanx_pods::node_name;
use phalanx_pods::volumes::{claim_of, is_made};
use tokio::time::{Instant, sleep};

use super::error::Failure;
use super::nodes::JOB_TIMEOUT;
use super::records::{Subject, name, namespace};
use super::{VolumeData, core, now_s};
use crate::jobs::{Execution, Job, Report};
use crate::restic::Saved;
use crate::vault::{Grant, Repository};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long a command waits for its container to become ready. Then it runs in one that is only running.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const READY_POLL: Duration = Duration::from_millis(250);
/// Pods stay stopped for at most this long, plus twice the time that the backup took while they ran.
const STOPPED_MARGIN: Duration = Duration::from_secs(600);

impl VolumeData {
    pub(super) async fn back_up(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<(), Status> {
        let volume = subject.name();
        let mut status = BackupStatus::of(claim);
        let started_s = now_s();

        // A move is more urgent, and the backup follows it.
        let is_wanted = |volume: &PersistentVolume, _: &_| annotation(&volume.metadata, MOVE_TO).is_none();
        let result = self.while_wanted(volume, is_wanted, self.save(subject, claim)).await;
        self.resume(volume).await?;

        status.failure = match result {
            Err(Failure::Canceled) => return Ok(()),
            Err(failure) => failure.to_string(),
            Ok((Saved { snapshot, bytes }, grant)) => {
                self.writer.note(claim, EventType::Normal, "BackedUp", &format!("created the backup {snapshot}"));
                status = BackupStatus { made_s: started_s, snapshot, bytes, ..status };
                match grant.prune().await {
                    Ok(()) => String::new(),
                    Err(error) => format!("created {}, but cannot remove old backups: {error}", status.snapshot),
                }
            }
        };
        if !status.failure.is_empty() {
            self.writer.note(claim, EventType::Warning, "BackupFailed", &status.failure);
        }
        status.tried_s = now_s();
        status.every_s = self.vaults.interval_s().await.ok().flatten().unwrap_or(0);

        let status = serde_json::json!(status).to_string();
        self.change_claim(claim, |stored| annotate(&mut stored.metadata, BACKUP_STATUS, Some(status.clone()))).await?;
        self.close_request(claim, &[BACKUP_NOW]).await
    }

    async fn save(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<(Saved, Grant), Failure> {
        let place = subject.place()?;
        if let Some(key) = misspelled_key(claim) {
            return Err(Failure::UnknownKey(key.to_owned()));
        }
        if is_being_filled(&subject.volume) {
            return Err(Failure::NotFilled);
        }
        if !is_made(&subject.volume) {
            return Err(Failure::Unused);
        }
        self.nodes.directory(&place.node)?;

        let _turn = self.nodes.turn(&place.node).await;
        let labels = self.labels(subject, claim).await?;
        let repository = Repository { namespace: namespace(claim).to_owned(), claim: name(claim).to_owned() };
        let stops = core::stops_for_backup(claim);

        let mut limit = JOB_TIMEOUT;
        if stops {
            // A first run that is not committed uploads most data, and shows that stopping the pods is not in vain.
            self.check_stoppable(claim).await?;
            let started = Instant::now();
            let trial = self.vaults.for_backup(&repository, &place.node).await?;
            self.run_restic(&place, &trial, &labels, limit).await?;
            limit = started.elapsed() * 2 + STOPPED_MARGIN;
        }

        let mut grant = self.vaults.for_backup(&repository, &place.node).await?;
        if let Some(command) = annotation(&claim.metadata, BACKUP_COMMAND) {
            self.run_command(claim, command).await?;
        }
        if stops {
            self.stop_pods(subject.name(), claim, &place.node, "saved").await?;
        }
        let saved = self.run_restic(&place, &grant, &labels, limit).await?;
        self.resume(subject.name()).await?;

        self.confirm(subject).await?;
        grant.commit().await?;
        Ok((saved, grant))
    }

    async fn labels(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<Snapshot, Status> {
        let owner = self.writer.registry().api::<Namespace>().get(None, namespace(claim)).await?;
        let spec = subject.volume.spec.clone().unwrap_or_default();

        Ok(Snapshot {
            claim: name(claim).to_owned(),
            claim_uid: claim.metadata.uid.clone().unwrap_or_default(),
            namespace_uid: owner.metadata.uid.unwrap_or_default(),
            capacity: spec.capacity.and_then(|mut sizes| sizes.remove("storage")).unwrap_or_default().0,
            storage_class: spec.storage_class_name.unwrap_or_default(),
            ..Snapshot::default()
        })
    }

    async fn run_restic(
        &self,
        place: &Place,
        grant: &Grant,
        labels: &Snapshot,
        limit: Duration,
    ) -> Result<Saved, Failure> {
        let job = Job::Backup { access: grant.access(), path: place.path.clone().into(), labels: labels.clone() };
        match self.nodes.run(&place.node, &job, limit).await? {
            Report::Saved(saved) => Ok(saved),
            _ => Err(Failure::Lost(place.node.clone())),
        }
    }

    /// Runs the command in a container that mounts the claim. Without a pod, the files are at rest and need none.
    async fn run_command(&self, claim: &PersistentVolumeClaim, command: &str) -> Result<(), Failure> {
        self.watches.pods.informer().synced().await;

        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let mut pods = self.pods_of(claim);
            if pods.is_empty() {
                return Ok(());
            }
            pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
            pods.sort_by(|a, b| name(&**a).cmp(name(&**b)));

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

/// A backup without the command that its user has asked for would look good, but be inconsistent.
fn misspelled_key(claim: &PersistentVolumeClaim) -> Option<&str> {
    let known = [BACKUP, BACKUP_COMMAND, BACKUP_NOW, BACKUP_STATUS, BACKUP_STOP];
    let mut keys = claim.metadata.annotations.as_ref()?.keys().map(String::as_str);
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
