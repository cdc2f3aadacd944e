//! Gives data to a claim that has none: a new claim from its data source, or a claim that has lost its directory.
//!
//! In a restored cluster, every new claim passes here. The backup may be older than the claim's first life, and its pod
//! must not start with an empty volume while the data is on some node or in a backup.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::future::join_all;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use phalanx_actors::Backoff;
use phalanx_api::Status;
use phalanx_api::volume_data::{
    DATA_STATUS, DEFAULT_DIRECTORY, DataSource, DataState, DataStatus, Place, Purpose, RESTORE, RESTORE_NODE, Restore,
    Transfer, annotate, annotation, recent_restore_s,
};
use phalanx_objects::EventType;
use phalanx_pods::volumes::{MADE, SELECTED_NODE, capacity, is_made};

use super::error::Failure;
use super::nodes::{JOB_TIMEOUT, target};
use super::records::{Subject, name, namespace};
use super::{VolumeData, core, now_s};
use crate::jobs::{Job, Report};
use crate::vault::Repository;

/// The delay before a new claim's data source is tried again.
const RETRY: Backoff = Backoff::doubling(Duration::from_secs(5), Duration::from_secs(600));
/// The most passes of a clone, which needs one during which its source does not change.
const CLONE_PASSES: usize = 10;
/// How long after a restore new claims wait for nodes that have not connected yet.
const RECONNECT_S: i64 = 120;

/// Where the data comes from.
enum Source {
    Backup {
        repository: Repository,
        snapshot: String,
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
        let source = match (request, claim.spec.as_ref().and_then(DataSource::of)) {
            (Some(request), _) => self.requested(claim, request).await?,
            (None, Some(DataSource::Backup { claim: of, snapshot })) => self.backup(claim, of, snapshot).await?,
            (None, Some(DataSource::Claim(of))) => self.original(subject, claim, of)?,
            (None, None) if self.may_start_empty(claim).await? => Source::Nothing,
            (None, None) => return Ok(()),
        };
        if let Source::Nothing = source {
            return Ok(self.leave_empty(subject.name(), claim).await?);
        }

        // The scheduler selects another node if the first one is removed.
        let node = annotation(&claim.metadata, SELECTED_NODE).ok_or(Failure::Canceled)?;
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

        if !matches!(result, Ok(Some(_))) {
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
            Source::Backup { repository, snapshot } => format!("the backup {snapshot} of {}", repository.claim),
            Source::Directory(_, Some(Subject { claim: Some(claim), .. })) => format!("the claim {}", name(&**claim)),
            Source::Directory(place, _) => format!("{} on {}", place.path, place.node),
            Source::Nothing => return Err(Failure::NotNew),
        };
        let activity = format!("copying {origin} to {}", to.node);
        self.report(claim, DataState::Copying, activity.clone()).await?;
        let _turn = self.nodes.turn(&to.node).await;

        if let Source::Backup { repository, snapshot } = source {
            let grant = self.vaults.for_restore(repository, snapshot, &to.node).await?;
            let into = target(to, &subject.volume);
            let job = Job::Restore { access: grant.access(), snapshot: snapshot.clone(), into };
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
            Restore::Backup(snapshot) => self.backup(claim, name(claim), snapshot).await,
            Restore::Nothing => Ok(Source::Nothing),
            Restore::Directory => match self.orphans(claim).await.as_slice() {
                [] => Err(Failure::NoDirectory),
                [place] => Ok(Source::Directory(place.clone(), None)),
                places => Err(Failure::Directories(listed(places))),
            },
        }
    }

    /// Finds a backup of the claim `of`, in the namespace of `claim`.
    async fn backup(&self, claim: &PersistentVolumeClaim, of: &str, id: Option<&str>) -> Result<Source, Failure> {
        let repository = Repository { namespace: namespace(claim).to_owned(), claim: of.to_owned() };
        let snapshots = self.vaults.snapshots(&repository).await?;

        // restic prints short and long IDs.
        let found = snapshots.into_iter().rfind(|snapshot| id.is_none_or(|id| id.starts_with(&snapshot.id)));
        match (found, id) {
            (Some(snapshot), _) => Ok(Source::Backup { repository, snapshot: snapshot.id }),
            (None, Some(id)) => Err(Failure::NoSnapshot { claim: of.to_owned(), snapshot: id.to_owned() }),
            (None, None) => Err(Failure::NoBackup(of.to_owned())),
        }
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

    /// Whether a new claim without a source may have an empty volume. If an earlier claim has left data, reports that.
    async fn may_start_empty(&self, claim: &PersistentVolumeClaim) -> Result<bool, Status> {
        // It was held before, or a restore has failed. Only its user can decide now.
        if let Some(status) = DataStatus::of(claim) {
            if status.state == DataState::Copying {
                self.report(claim, DataState::Failed, format!("cannot fill the volume: {}", Failure::Canceled)).await?;
            }
            return Ok(false);
        }

        let namespaces = self.watches.namespaces.informer();
        namespaces.synced().await;
        let system = namespaces.get("kube-system");
        let Some(restored_s) = system.and_then(|system| recent_restore_s(&system.metadata, now_s())) else {
            return Ok(true);
        };

        let orphans = self.orphans(claim).await;
        let repository = Repository { namespace: namespace(claim).to_owned(), claim: name(claim).to_owned() };
        let (left, flag) = match self.vaults.latest_s(&repository).await {
            _ if !orphans.is_empty() => (listed(&orphans), " --from-directory"),
            Ok(Some(made_s)) if made_s <= restored_s => ("backups".to_owned(), ""),
            result => {
                if let Err(error) = result {
                    // An outage of the destination must not block every new claim for a month.
                    let message = format!("cannot check for backups of an earlier claim with this name: {error}");
                    self.writer.note(claim, EventType::Warning, "BackupsUnknown", &message);
                }
                let nodes = self.watches.nodes.informer().objects();
                let is_absent = |node: &str| matches!(self.nodes.directory(node), Err(Failure::Unreachable(_)));
                return Ok(now_s() - restored_s >= RECONNECT_S || !nodes.iter().any(|node| is_absent(name(&**node))));
            }
        };

        let command = format!("phalanx volume restore {} -n {}", name(claim), namespace(claim));
        let message = format!(
            "before the cluster was restored, a claim with this name left {left}. Get that data with \
             `{command}{flag}`, or start without it with `{command} --empty`"
        );
        self.report(claim, DataState::Missing, message).await?;
        Ok(false)
    }

    /// The directories that are named after a claim, but belong to no other volume. Nodes that do not answer are skipped.
    async fn orphans(&self, claim: &PersistentVolumeClaim) -> Vec<Place> {
        let nodes = self.watches.nodes.informer().objects();
        let searches = nodes.iter().map(|node| name(&**node)).map(async |node| {
            let parents = [self.nodes.directory(node).ok(), self.class_path(claim), Some(DEFAULT_DIRECTORY.to_owned())];
            let parents = parents.into_iter().flatten().map(PathBuf::from).collect();
            let job = Job::Find { parents, namespace: namespace(claim).to_owned(), claim: name(claim).to_owned() };
            match self.nodes.ask(node, &job).await {
                Ok(Report::Found(paths)) => paths.into_iter().map(|path| (path, node.to_owned())).collect(),
                _ => Vec::new(),
            }
        });

        // Nodes on one machine report the same path.
        let mut found: BTreeMap<String, String> = join_all(searches).await.into_iter().flatten().collect();
        let is_own = |volume: &PersistentVolume| core::volume_names(claim).any(|own| own == name(volume));
        for volume in self.watches.volumes.informer().some(|volume| !is_own(volume)) {
            let leftovers = Transfer::of(&volume).map(|transfer| transfer.leftovers).unwrap_or_default();
            for place in leftovers.into_iter().chain(core::place_of(&volume)) {
                found.remove(&place.path);
            }
        }
        found.into_iter().map(|(path, node)| Place { node, path }).collect()
    }

    /// Turns a waiting volume into an ordinary new one.
    async fn leave_empty(&self, volume: &str, claim: &PersistentVolumeClaim) -> Result<(), Status> {
        if annotation(&claim.metadata, DATA_STATUS).is_some() || annotation(&claim.metadata, RESTORE).is_some() {
            self.report(claim, DataState::Done, "the claim starts empty".to_owned()).await?;
        }

        let changed = self.change(None, volume, |stored: &mut PersistentVolume| {
            let Some(transfer) = Transfer::of(stored) else { return false };
            core::discarded(transfer, false).write_to(stored);
            annotate(&mut stored.metadata, MADE, None);
            true
        });
        changed.await.map(drop)
    }
}

fn listed(places: &[Place]) -> String {
    let all: Vec<String> = places.iter().map(|place| format!("{} on {}", place.path, place.node)).collect();
    all.join(", ")
}
