//! Finds the data that a claim is to get, and copies it into a new directory. Fills a new claim from its data source.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use phalanx_actors::Backoff;
use phalanx_api::Status;
use phalanx_api::volume_data::{
    self, BackupStatus, DataSource, DataState, DataStatus, Lineage, Place, Previous, Purpose, RESTORE, Restore,
    Snapshot, annotation, is_being_filled,
};
use phalanx_pods::volumes::{SELECTED_NODE, capacity, is_made};
use tokio::time::Instant;

use super::core::{self, Arrival};
use super::edge::Use;
use super::error::Failure;
use super::nodes::{JOB_TIMEOUT, TURNS_PER_NODE, target};
use super::records::{Subject, close_request, name, namespace};
use super::{VolumeData, through_cuts};
use crate::jobs::{Cause, Job};
use crate::vault::Repository;

/// The delay before a new claim's data source is tried again.
const RETRY: Backoff = Backoff::doubling(Duration::from_secs(5), Duration::from_secs(600));
/// The most passes of a clone, which needs one during which its source does not change.
const CLONE_PASSES: usize = 10;

/// Where the data comes from.
pub(super) enum Source {
    Backup {
        repository: Repository,
        snapshot: Box<Snapshot>,
    },
    /// A directory, with its volume if it has one.
    Directory(Place, Option<Subject>),
    Previous(Previous),
    Nothing,
}

impl Source {
    /// The ID of the lineage that the claim has with this data.
    pub fn lineage(&self, claim: &PersistentVolumeClaim) -> String {
        match self {
            // What grows from an empty backup is not the data that followed it the first time.
            Self::Backup { repository, snapshot } if repository.claim == name(claim) && !snapshot.is_empty() => {
                snapshot.lineage().to_owned()
            }
            Self::Previous(previous) => previous.lineage.clone(),
            _ => core::new_lineage(),
        }
    }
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
        let filled = self.while_wanted(subject, is_wanted, self.fill_new(subject, claim)).await;

        if let Err(failure) = filled {
            self.abandon(volume, failure.is_resumable()).await?;
            self.report(claim, DataState::Failed, format!("cannot fill the volume: {failure}")).await?;
            self.remember(volume, |memory| {
                memory.next_fill = Some(Instant::now() + RETRY.delay(memory.failed_fills, 0.0));
                memory.failed_fills += 1;
            });
        }
        self.change_claim(claim, |stored| close_request(stored, claim)).await
    }

    async fn fill_new(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<(), Failure> {
        let request = annotation(&claim.metadata, RESTORE).and_then(Restore::parse);
        let named = claim.spec.as_ref().and_then(DataSource::of);
        // What the claim has saved or left since then is newer than its source.
        if request.is_none() && named.is_some() && self.hold_for_earlier_data(claim, named).await? {
            return Ok(());
        }
        // The scheduler selects another node when the first one is removed.
        let Some(node) = annotation(&claim.metadata, SELECTED_NODE) else {
            return if request.is_some() { Err(Failure::NoPod) } else { Ok(()) };
        };

        let source = match (request, named) {
            (Some(request), _) => self.requested(subject, claim, request).await?,
            (None, Some(DataSource::Backup { claim: of, snapshot })) => self.backup(claim, of, snapshot).await?,
            (None, Some(DataSource::Claim(of))) => self.original(subject, claim, of)?,
            // Its restore has failed or was canceled, or an earlier version has held it. Only its user can decide now.
            (None, None) => match DataStatus::of(claim).map(|status| status.state) {
                Some(DataState::Copying) => return Err(Failure::Canceled),
                Some(_) => return Ok(()),
                None => Source::Nothing,
            },
        };

        let to = self.begin(subject.name(), claim, Purpose::Fill, node).await?;
        let message = self.copy(&source, &to, subject, claim).await?;
        let lineage = source.lineage(claim);
        let arrival = match source {
            Source::Nothing if request.is_some() => Arrival::Empty { lineage, screened: self.restore_mark().await },
            Source::Nothing => Arrival::Empty { lineage, screened: None },
            _ => Arrival::Filled { lineage },
        };

        // The claim binds after the switch, and must not show an old status then.
        self.report(claim, DataState::Done, message).await?;
        self.switch(subject.name(), &to, &arrival).await
    }

    /// Creates the directory `to`, unless it is to be empty, and returns a message about it.
    pub(super) async fn copy(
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
            Source::Previous(_) => "the previous directory".to_owned(),
            Source::Nothing => return Ok("the claim starts empty".to_owned()),
        };
        let activity = format!("copying {origin} to {}", to.node);
        let copying = |message| DataStatus { to: Some(to.clone()), ..DataStatus::new(DataState::Copying, message) };
        self.write_status(claim, copying(activity.clone())).await?;
        let _turn = self.turns.fair(&format!("restores on {}", to.node), namespace(claim), TURNS_PER_NODE).await;

        let progress = async |step: String| {
            // The next write reports a store that keeps failing.
            let _ = self.write_status(claim, copying(format!("{activity}: {step}"))).await;
        };
        let clone = async |from: &Place, original: Option<&Subject>| {
            let mut copier = self.nodes.copier(from, to, &subject.volume).await?;
            copier.converge(CLONE_PASSES, &progress).await?;
            if let Some(original) = original {
                self.confirm(original).await?;
            }
            copier.complete().await
        };
        through_cuts(async || match source {
            Source::Backup { repository, snapshot } => self.download(repository, snapshot, to, subject, claim).await,
            Source::Directory(from, original) => clone(from, original.as_ref()).await,
            Source::Previous(previous) => clone(&previous.place, None).await,
            Source::Nothing => Ok(()),
        })
        .await?;
        Ok(format!("copied {origin} to {}", to.node))
    }

    async fn download(
        &self,
        repository: &Repository,
        snapshot: &Snapshot,
        to: &Place,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
    ) -> Result<(), Failure> {
        let request = annotation(&claim.metadata, RESTORE).and_then(Restore::parse);
        let is_needed = repository.claim == name(claim) && !matches!(request, Some(Restore::Replace(_)));

        let restore = async |usage: Use<'_>| {
            let grant = self.vaults.grant(repository, &to.node, usage).await?;
            let into = target(to, &subject.volume);
            let job = Job::Restore { access: grant.access(), snapshot: snapshot.id.clone(), into, is_needed };
            self.nodes.run(&to.node, &job, JOB_TIMEOUT).await.map(drop)
        };
        match restore(Use::Restore(&snapshot.id)).await {
            Err(failure) if failure.cause() == Cause::Repository => {
                restore(Use::Salvage(&snapshot.id)).await.map_err(|_| failure)
            }
            restored => restored,
        }
    }

    pub(super) async fn requested(
        &self,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
        request: Restore<'_>,
    ) -> Result<Source, Failure> {
        match request {
            Restore::Backup(None) => {
                self.require_no_orphans(claim).await?;
                self.backup(claim, name(claim), None).await
            }
            Restore::Backup(id) | Restore::Replace(id) => self.backup(claim, name(claim), id).await,
            Restore::Nothing => Ok(Source::Nothing),
            Restore::Undo => self.last_previous(subject).await.map(Source::Previous),
            Restore::DiscardPrevious => Err(Failure::NoPrevious),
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
        let snapshots = through_cuts(async || Ok(self.vaults.snapshots(&repository).await?)).await?;

        let snapshot = match id {
            // restic prints short and long IDs.
            Some(id) => snapshots
                .into_iter()
                .find(|snapshot| id.starts_with(&snapshot.id))
                .ok_or_else(|| Failure::NoSnapshot { claim: of.to_owned(), snapshot: id.to_owned() })?,
            None => {
                let saved = self.volume_of(namespace(claim), of);
                let saved = saved.as_ref().and_then(|saved| Some((saved.any_claim()?, &*saved.volume)));
                latest(snapshots, of, saved, self.now_s())?
            }
        };
        Ok(Source::Backup { repository, snapshot: Box::new(snapshot) })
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
}

/// Selects the latest backup of the claim with the name `of`. `saved` is that claim with its volume, if it is bound.
fn latest(
    mut snapshots: Vec<Snapshot>,
    of: &str,
    saved: Option<(&PersistentVolumeClaim, &PersistentVolume)>,
    now_s: i64,
) -> Result<Snapshot, Failure> {
    // A claim that has had data of its own must not get that of a deleted claim with its name.
    let used = saved.filter(|(_, volume)| is_made(volume) && !is_being_filled(volume));
    if let Some((claim, volume)) = used {
        let lineage = Lineage::of(volume).id;
        let created_s = claim.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second());
        snapshots.retain(|snapshot| {
            claim.metadata.uid.as_ref() == Some(&snapshot.claim_uid)
                || snapshot.lineage() == lineage
                || snapshot.time_s > created_s
        });
    }
    let snapshot = volume_data::latest(&snapshots, now_s)?.ok_or_else(|| Failure::NoBackup(of.to_owned()))?;

    // It may be in a directory on a server that is down.
    let last = used.map(|(claim, _)| BackupStatus::of(claim)).unwrap_or_default();
    if last.snapshot != snapshot.id && last.made_s > snapshot.time_s {
        return Err(Failure::NotLatest { last: last.snapshot, found: snapshot.id.clone() });
    }
    Ok(snapshot.clone())
}

#[cfg(test)]
mod tests {
    use phalanx_api::volume_data::{BACKUP_STATUS, LINEAGE};
    use phalanx_pods::volumes::MADE;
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

        let volume = |annotations| serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
        let used = volume(json!({MADE: "true"}));
        let of = |count: usize, volume| latest(all[..count].to_vec(), "db", Some((&claim, volume)), 300);

        assert_eq!(of(3, &used).unwrap().id, "second");
        assert!(matches!(of(2, &used), Err(Failure::NotLatest { .. })));
        assert!(matches!(of(1, &used), Err(Failure::NoBackup(_))));
        assert_eq!(latest(all[..1].to_vec(), "db", None, 300).unwrap().id, "deleted");

        let unused = volume(json!({}));
        assert_eq!(of(1, &unused).unwrap().id, "deleted");
        let restored = volume(json!({MADE: "true", LINEAGE: r#"{"id": "other"}"#}));
        assert!(
            matches!(of(1, &restored), Err(Failure::NotLatest { .. })),
            "the backup that it was filled from counts"
        );
    }
}
