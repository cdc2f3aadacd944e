//! Copies a claim's data into a new directory, and fills a new claim from its data source.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use phalanx_actors::Backoff;
use phalanx_api::Status;
use phalanx_api::volume_data::{
    Arrival, DATA_STATUS, DataSource, DataState, DataStatus, Place, Purpose, RESTORE, Restore, Snapshot, annotate,
    annotation,
};
use phalanx_pods::volumes::{SELECTED_NODE, is_replicated};
use tokio::time::Instant;

use super::edge::Use;
use super::error::Failure;
use super::nodes::{JOB_TIMEOUT, TURNS_PER_NODE, target};
use super::records::{Subject, close_request, name, namespace};
use super::sources::Source;
use super::{VolumeData, replicated, through_cuts};
use crate::jobs::{Cause, Job};
use crate::vault::Repository;

/// The delay before a new claim's data source is tried again.
const RETRY: Backoff = Backoff::doubling(Duration::from_secs(5), Duration::from_secs(600));
/// The most passes of a clone, which needs one during which its source does not change.
const CLONE_PASSES: usize = 10;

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

        if let Err(Failure::Relocated) = filled {
            // The request stays, for the next primary.
            self.remember(volume, |memory| memory.next_fill = Some(Instant::now() + RETRY.delay(0, 0.0)));
            return self.abandon(volume, true).await;
        }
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
        let request = Restore::of(claim);
        let named = claim.spec.as_ref().and_then(DataSource::of);
        // What the claim has saved or left since then is newer than its source. A replicated volume of a restored
        // cluster is screened here, because it counts as made from the start.
        let is_replicated = is_replicated(&subject.volume);
        if request.is_none() && (named.is_some() || is_replicated) && self.hold_for_earlier_data(claim, named).await? {
            return Ok(());
        }
        // The scheduler selects another node when the first one is removed.
        let Some(node) = replicated::filling_node(&subject.volume, claim) else {
            return if request.is_some() { Err(Failure::NoPod) } else { Ok(()) };
        };

        let source = match (request, named) {
            (Some(request), _) => self.requested(subject, claim, request, false).await?,
            (None, Some(DataSource::Backup { claim: of, snapshot })) => self.backup(claim, of, snapshot, false).await?,
            (None, Some(DataSource::Claim(of))) => self.original(subject, claim, of)?,
            // Its restore has failed or was canceled, or an earlier version has held it. Only its user can decide now.
            (None, None) => match DataStatus::of(claim) {
                Some(status) if status.state == DataState::Copying => return Err(Failure::Canceled),
                Some(status) if is_replicated && status.is_provisional => Source::Nothing,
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
        if is_replicated && request.is_none() && named.is_none() {
            // With a status, the next attempt would wait for its user.
            self.change_claim(claim, |stored| annotate(&mut stored.metadata, DATA_STATUS, None)).await?;
        } else {
            self.report(claim, DataState::Done, message).await?;
        }
        self.switch(subject.name(), &to, &arrival).await
    }

    /// Creates the directory `to`, and returns a message about it. A node creates an empty local one for its first pod.
    pub(super) async fn copy(
        &self,
        source: &Source,
        to: &Place,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
    ) -> Result<String, Failure> {
        let origin = match source {
            Source::Backup(backup) => {
                let time = Timestamp::from_second(backup.snapshot.time_s).unwrap_or_default();
                format!("the backup {} of {} from {time}", backup.snapshot.id, backup.repository.claim)
            }
            Source::Directory(_, Some(Subject { claim: Some(claim), .. })) => format!("the claim {}", name(&**claim)),
            Source::Directory(place, _) => format!("{} on {}", place.path, place.node),
            Source::Previous(_) => "the previous directory".to_owned(),
            Source::Deleted(deleted) => format!("the data of the deleted claim {}", deleted.snapshot.claim),
            Source::Nothing => {
                if is_replicated(&subject.volume) {
                    let job = Job::Create { path: to.path.clone().into() };
                    through_cuts(async || self.nodes.ask(&to.node, &job).await).await?;
                }
                return Ok("the claim starts empty".to_owned());
            }
        };
        let activity = format!("copying {origin} to {}", to.node);
        let copying = |message| DataStatus { to: Some(to.clone()), ..DataStatus::new(DataState::Copying, message) };
        self.write_status(claim, copying(activity.clone())).await?;
        if let Source::Deleted(deleted) = source
            && !is_replicated(&subject.volume)
            && self.revive(deleted, to, subject).await?
        {
            return Ok(format!("took over {origin} on {}", to.node));
        }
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
            if let Source::Deleted(deleted) = source
                && !self.is_still_kept(deleted).await?
            {
                return Err(Failure::DeletedGone(deleted.snapshot.claim.clone()));
            }
            copier.complete().await
        };

        // Making room there could erase the source itself.
        let is_beside_source = matches!(source, Source::Deleted(deleted) if deleted.node == to.node);
        let mut erased = 1;
        loop {
            let copied = through_cuts(async || match source {
                Source::Backup(backup) => self.download(&backup.repository, &backup.snapshot, to, subject, claim).await,
                Source::Directory(from, original) => clone(from, original.as_ref()).await,
                Source::Previous(previous) => clone(&previous.place, None).await,
                Source::Deleted(deleted) => {
                    let from = Place { node: deleted.node.clone(), path: deleted.path.clone() };
                    clone(&from, None).await
                }
                Source::Nothing => Ok(()),
            })
            .await;

            let failure = copied.as_ref().err();
            if is_beside_source || !self.makes_room(failure, to, &mut erased).await {
                copied?;
                break;
            }
        }

        let mut sentences = vec![format!("copied {origin} to {}", to.node)];
        if let Source::Backup(backup) = source {
            sentences.extend(backup.warnings.iter().map(|warning| format!("Warning: {warning}")));
        }
        Ok(sentences.join(". "))
    }

    async fn download(
        &self,
        repository: &Repository,
        snapshot: &Snapshot,
        to: &Place,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
    ) -> Result<(), Failure> {
        let request = Restore::of(claim);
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
}
