//! Gives data to a claim that has none: a new claim from its data source, or a claim that has lost its directory.
//!
//! In a restored cluster, every new claim passes here, and `earlier` decides whether it may start.

use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use phalanx_actors::Backoff;
use phalanx_api::Status;
use phalanx_api::volume_data::{
    BackupStatus, DATA_STATUS, DataSource, DataState, Place, Purpose, RESTORE, RESTORE_NODE, Restore, Snapshot,
    Transfer, annotate, annotation,
};
use phalanx_node_control::volumes::{node_of, place_at};
use phalanx_pods::volumes::{MADE, SELECTED_NODE, capacity, is_made};

use super::error::Failure;
use super::nodes::{JOB_TIMEOUT, target};
use super::pods::{has_running_container, is_pending};
use super::records::{Subject, name, namespace};
use super::{VolumeData, core};
use crate::jobs::Job;
use crate::vault::Repository;

/// The delay before a new claim's data source is tried again.
const RETRY: Backoff = Backoff::doubling(Duration::from_secs(5), Duration::from_secs(600));
/// The most passes of a clone, which needs one during which its source does not change.
const CLONE_PASSES: usize = 10;

/// Where the data comes from.
enum Source {
    Backup {
        repository: Repository,
        snapshot: Snapshot,
    },
    /// A directory, with its volume if it has one.
    Directory(Place, Option<Subject>),
    Nothing,
}

impl VolumeData {
    /// Fills the volume of a new claim.
    pub(super) async fn fill(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<(), Status> {
        let volume = subject.name();
        self.remember(volume, |memory| memory.next_fill = Some(Instant::now() + RETRY.delay(memory.failed_fills, 0.0)));

        let node = annotation(&claim.metadata, SELECTED_NODE);
        let request = annotation(&claim.metadata, RESTORE);
        let is_wanted = |_: &_, current: &PersistentVolumeClaim| {
            annotation(&current.metadata, SELECTED_NODE) == node && annotation(&current.metadata, RESTORE) == request
        };
        let filled = self.while_wanted(volume, is_wanted, self.fill_new(subject, claim)).await;

        if let Err(failure) = filled {
            self.abandon(volume, failure.is_resumable()).await?;
            self.report(claim, DataState::Failed, format!("cannot fill the volume: {failure}")).await?;
            self.remember(volume, |memory| {
                memory.next_fill = Some(Instant::now() + RETRY.delay(memory.failed_fills, 0.0));
                memory.failed_fills += 1;
            });
        }
        self.close_request(claim, &[RESTORE, RESTORE_NODE]).await
    }

    async fn fill_new(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<(), Failure> {
        let request = annotation(&claim.metadata, RESTORE).and_then(Restore::parse);
        let named = claim.spec.as_ref().and_then(DataSource::of);
        if request.is_none() && named.is_some() && self.restored_s().await.is_some() {
            self.require_no_orphans(claim).await?;
        }
        // The scheduler selects another node when the first one is removed.
        let Some(node) = annotation(&claim.metadata, SELECTED_NODE) else {
            return if request.is_some() { Err(Failure::NoPod) } else { Ok(()) };
        };

        let source = match (request, named) {
            (Some(request), _) => self.requested(claim, request).await?,
            (None, Some(DataSource::Backup { claim: of, snapshot })) => self.backup(claim, of, snapshot).await?,
            (None, Some(DataSource::Claim(of))) => self.original(subject, claim, of)?,
            (None, None) if self.may_start_empty(claim).await? => Source::Nothing,
            (None, None) => return Ok(()),
        };
        if let Source::Nothing = source {
            return self.leave_empty(subject, claim, node).await;
        }

        let to = self.begin(subject.name(), claim, Purpose::Fill, node).await?;
        let message = self.copy(&source, &to, subject, claim).await?;

        // The claim binds after the switch, and must not show an old status then.
        self.report(claim, DataState::Done, message).await?;
        self.switch(subject.name(), &to).await
    }

    /// Answers a request to restore a bound claim.
    pub(super) async fn refill(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<(), Status> {
        let volume = subject.name();
        let request = annotation(&claim.metadata, RESTORE);
        let is_wanted = |_: &_, current: &PersistentVolumeClaim| annotation(&current.metadata, RESTORE) == request;
        let result = self.while_wanted(volume, is_wanted, self.fill_again(subject, claim)).await;

        if matches!(result, Ok(Some(_))) {
            self.change_claim(claim, core::retry_backup).await?;
        } else {
            self.abandon(volume, result.as_ref().is_err_and(Failure::is_resumable)).await?;
            self.resume(volume).await?;
        }
        let (state, message) = match result {
            Ok(Some(message)) => (DataState::Done, message),
            Ok(None) => (DataState::Present, "the claim has not lost its data, so nothing was restored".to_owned()),
            Err(failure) => (DataState::Failed, format!("cannot restore the volume: {failure}")),
        };
        self.report(claim, state, message).await?;

        // The probe replaces a failure by `Missing` again. Until then, the client can read it.
        self.remember(volume, |memory| memory.next_probe = Some(Instant::now() + super::TICK));
        self.close_request(claim, &[RESTORE, RESTORE_NODE]).await
    }

    /// Returns `None` if the claim has its data.
    async fn fill_again(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<Option<String>, Failure> {
        let volume = subject.name();
        let old = subject.place()?;
        let has_node = self.nodes.exists(&old.node);
        let has_data = async || Ok::<_, Failure>(self.nodes.exists(&old.node) && self.nodes.has(&old).await?);
        if !is_made(&subject.volume) || has_data().await? {
            return Ok(None);
        }

        // A container keeps its mount of a directory that was renamed, or of a disk that was detached.
        if let Some(pod) = self.pods_of(claim).iter().find(|pod| has_node && has_running_container(pod)) {
            return Err(Failure::StillRunning(name(&**pod).to_owned()));
        }

        let node = match annotation(&claim.metadata, RESTORE_NODE) {
            _ if has_node => old.node.as_str(),
            Some(node) => node,
            None => return Err(Failure::NodeRemoved(old.node.clone())),
        };
        let request = annotation(&claim.metadata, RESTORE).and_then(Restore::parse);
        let source = match self.requested(claim, request.ok_or(Failure::Canceled)?).await? {
            Source::Nothing => return Err(Failure::NotNew),
            source => source,
        };

        // The old directory may return, with a disk or a node. No pod may then start with it and be switched away.
        self.pause(volume, "restored").await?;
        let to = self.begin(volume, claim, Purpose::Refill, node).await?;
        let message = self.copy(&source, &to, subject, claim).await?;
        if has_data().await? {
            let unused = self.change_transfer(volume, |mut transfer| {
                transfer.leftovers.push(to.clone());
                core::discarded(transfer, true)
            });
            return Ok(unused.await.map(|()| None)?);
        }

        self.switch(volume, &to).await?;

        // A pod that has run before would keep waiting for the old directory.
        self.replace_idle(claim, |pod| !is_pending(pod) && !has_running_container(pod)).await?;
        Ok(Some(message))
    }

    /// Creates the directory `to`, and returns a message about it.
    async fn copy(
        &self,
        source: &Source,
        to: &Place,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
    ) -> Result<String, Failure> {
        let origin = match source {
            Source::Backup { repository, snapshot } => {
                let time = Timestamp::from_second(snapshot.time_s).unwrap_or_default();
                format!("the backup {} of {} from {time}", snapshot.id, repository.claim)
            }
            Source::Directory(_, Some(Subject { claim: Some(claim), .. })) => format!("the claim {}", name(&**claim)),
            Source::Directory(place, _) => format!("{} on {}", place.path, place.node),
            Source::Nothing => return Err(Failure::NotNew),
        };
        let activity = format!("copying {origin} to {}", to.node);
        self.report(claim, DataState::Copying, activity.clone()).await?;
        let _turn = self.nodes.turn(&to.node).await;

        if let Source::Backup { repository, snapshot } = source {
            let grant = self.vaults.for_restore(repository, &snapshot.id, &to.node).await?;
            let into = target(to, &subject.volume);
            let job = Job::Restore { access: grant.access(), snapshot: snapshot.id.clone(), into };
            self.nodes.run(&to.node, &job, JOB_TIMEOUT).await?;
        }

        if let Source::Directory(from, original) = source {
            let progress = async |step: String| {
                // The next write reports a store that keeps failing.
                let _ = self.report(claim, DataState::Copying, format!("{activity}: {step}")).await;
            };
            let mut copier = self.nodes.copier(from, to, &subject.volume).await?;
            copier.converge(CLONE_PASSES, progress).await?;
            if let Some(original) = original {
                self.confirm(original).await?;
            }
            copier.complete().await?;
        }
        Ok(format!("copied {origin} to {}", to.node))
    }

    async fn requested(&self, claim: &PersistentVolumeClaim, request: Restore<'_>) -> Result<Source, Failure> {
        match request {
            Restore::Backup(Some(id)) => self.backup(claim, name(claim), Some(id)).await,
            Restore::Backup(None) => {
                self.require_no_orphans(claim).await?;
                self.backup(claim, name(claim), None).await
            }
            Restore::Nothing => Ok(Source::Nothing),
            Restore::Directory => {
                let orphans = self.orphans(claim).await;
                match orphans.places.as_slice() {
                    [] => Err(Failure::NoDirectory),
                    [place] => Ok(Source::Directory(place.clone(), None)),
                    _ => Err(Failure::Directories(orphans.listed())),
                }
            }
        }
    }

    /// Finds a backup of the claim `of`, in the namespace of `claim`.
    async fn backup(&self, claim: &PersistentVolumeClaim, of: &str, id: Option<&str>) -> Result<Source, Failure> {
        let repository = Repository { namespace: namespace(claim).to_owned(), claim: of.to_owned() };
        let snapshots = self.vaults.snapshots(&repository).await?;

        let snapshot = match id {
            // restic prints short and long IDs.
            Some(id) => snapshots
                .into_iter()
                .find(|snapshot| id.starts_with(&snapshot.id))
                .ok_or_else(|| Failure::NoSnapshot { claim: of.to_owned(), snapshot: id.to_owned() })?,
            None => latest(snapshots, of, self.cached_claim(namespace(claim), of).as_deref())?,
        };
        Ok(Source::Backup { repository, snapshot })
    }

    /// Finds the claim that a clone is made of.
    fn original(&self, clone: &Subject, claim: &PersistentVolumeClaim, of: &str) -> Result<Source, Failure> {
        let original = self.volume_of(namespace(claim), of).filter(|original| original.claim.is_some());
        let original = original.ok_or_else(|| Failure::NoSource(of.to_owned()))?;
        let place = original.place()?;

        if capacity(&original.volume) > capacity(&clone.volume) {
            let size = original.volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage").cloned());
            return Err(Failure::TooSmall(size.unwrap_or_default().0));
        }
        match is_made(&original.volume) {
            true => Ok(Source::Directory(place, Some(original))),
            false => Err(Failure::Unused),
        }
    }

    /// Turns a waiting volume into an ordinary new one on `node`.
    async fn leave_empty(&self, subject: &Subject, claim: &PersistentVolumeClaim, node: &str) -> Result<(), Failure> {
        let elsewhere = match node_of(&subject.volume) == Some(node) {
            true => None,
            false => Some(self.begin(subject.name(), claim, Purpose::Fill, node).await?),
        };
        if annotation(&claim.metadata, DATA_STATUS).is_some() || annotation(&claim.metadata, RESTORE).is_some() {
            self.report(claim, DataState::Done, "the claim starts empty".to_owned()).await?;
        }

        let changed = self.change(None, subject.name(), |stored: &mut PersistentVolume| {
            let Some(transfer) = Transfer::of(stored) else { return false };
            core::discarded(transfer, false).write_to(stored);
            annotate(&mut stored.metadata, MADE, None);
            if let Some(place) = &elsewhere {
                place_at(stored, place);
            }
            true
        });
        Ok(changed.await.map(drop)?)
    }
}

/// Selects the latest backup of the claim with the name `of`. `saved` is that claim, if it exists.
fn latest(snapshots: Vec<Snapshot>, of: &str, saved: Option<&PersistentVolumeClaim>) -> Result<Snapshot, Failure> {
    // A claim that has had data of its own must not get that of a deleted claim with its name.
    let bound = saved.filter(|claim| claim.spec.as_ref().is_some_and(|spec| spec.volume_name.is_some()));
    let belongs = |snapshot: &Snapshot| {
        bound.is_none_or(|claim| {
            let created_s = claim.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second());
            claim.metadata.uid.as_ref() == Some(&snapshot.claim_uid) || snapshot.time_s > created_s
        })
    };
    let snapshot = snapshots.into_iter().rfind(belongs).ok_or_else(|| Failure::NoBackup(of.to_owned()))?;

    // It may be in a directory on a server that is down.
    let last = bound.map(BackupStatus::of).unwrap_or_default();
    if last.snapshot != snapshot.id && last.made_s > snapshot.time_s {
        return Err(Failure::NotLatest { last: last.snapshot, found: snapshot.id });
    }
    Ok(snapshot)
}

#[cfg(test)]
mod tests {
    use phalanx_api::volume_data::BACKUP_STATUS;
    use serde_json::json;

    use super::*;

    #[test]
    fn latest_is_never_an_older_backup_or_that_of_a_deleted_claim() {
        let snapshot = |id: &str, uid: &str, time_s| Snapshot {
            id: id.to_owned(),
            claim_uid: uid.to_owned(),
            time_s,
            ..Snapshot::default()
        };
        let status = json!({"snapshot": "second", "madeS": 200}).to_string();
        let metadata =
            json!({"uid": "own", "creationTimestamp": "1970-01-01T00:01:00Z", "annotations": {BACKUP_STATUS: status}});
        let claim = serde_json::from_value(json!({"metadata": metadata, "spec": {"volumeName": "pv"}})).unwrap();
        let all = [snapshot("deleted", "other", 10), snapshot("first", "own", 100), snapshot("second", "own", 200)];

        assert_eq!(latest(all.to_vec(), "db", Some(&claim)).unwrap().id, "second");
        assert!(matches!(latest(all[..2].to_vec(), "db", Some(&claim)), Err(Failure::NotLatest { .. })));
        assert!(matches!(latest(all[..1].to_vec(), "db", Some(&claim)), Err(Failure::NoBackup(_))));
        assert_eq!(latest(all[..1].to_vec(), "db", None).unwrap().id, "deleted");
    }
}
