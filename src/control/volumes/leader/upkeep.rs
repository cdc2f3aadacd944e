//! Work that nobody requests: removes leftover directories, and reports claims whose data is missing.

use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use phalanx_api::Status;
use phalanx_api::volume_data::{DATA_STATUS, DataState, DataStatus, Place, Transfer, annotate, is_being_filled};
use phalanx_objects::DeleteOptions;
use phalanx_pods::volumes::is_replicated;
use tokio::time::Instant;

use super::error::Failure;
use super::records::{Subject, name, namespace};
use super::{TICK, VolumeData, core, replicated};
use crate::jobs::{Job, PARTIAL};

/// How often a directory that exists is checked again.
const PROBE_INTERVAL: Duration = Duration::from_secs(300);
/// A removal continues on its node after this, and is then asked for again.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

impl VolumeData {
    /// Gives up a volume's copy.
    pub(super) async fn discard(&self, subject: &Subject) -> Result<(), Status> {
        let has_claim = subject.claim.is_some();
        if !has_claim && is_being_filled(&subject.volume) {
            // It has never had data, whatever its reclaim policy is.
            self.writer.delete(&*subject.volume, DeleteOptions::default()).await?;
        }

        self.remember(subject.name(), |memory| memory.next_removal = None);
        let is_ending = core::is_ending(&subject.volume, subject.any_claim());
        let policy = subject.volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
        let discarded = self.change_transfer(subject.name(), |transfer| match core::discarded(transfer, has_claim) {
            transfer if !is_ending => transfer,
            transfer if policy == Some("Delete") => core::without_previous(transfer),
            transfer => Transfer { previous: Vec::new(), ..transfer },
        });
        discarded.await
    }

    /// Ends a copy whose request was removed while no leader was running it.
    pub(super) async fn cancel(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<(), Status> {
        self.report(claim, DataState::Failed, "the copy was canceled".to_owned()).await?;
        // If this fails, the directory stays, and is reported to whoever restores the claim.
        let _ = self.discard_unswitched(subject).await;
        self.abandon(subject.name(), false).await
    }

    /// Takes their names from the directories that restores have replaced.
    pub(super) async fn rename_previous(&self, subject: &Subject) -> Result<(), Failure> {
        let all = Transfer::of(&subject.volume).map(|transfer| transfer.previous).unwrap_or_default();
        for from in all.into_iter().filter(|previous| !previous.is_renamed).map(|previous| previous.place) {
            let to = core::renamed(&from);
            if self.is_reachable(subject, &from) {
                self.nodes
                    .ask(&from.node, &Job::Rename { from: from.path.clone().into(), to: to.path.clone().into() })
                    .await?;
            }

            self.change_transfer(subject.name(), |transfer| core::with_previous_at(transfer, &from, &to)).await?;
        }
        Ok(())
    }

    /// Whether a directory can still be changed, now or later. As with a deleted claim, a node that has left the cluster
    /// keeps its own. That of a replicated volume outlives its node, and is erased with the volume.
    fn is_reachable(&self, subject: &Subject, place: &Place) -> bool {
        match is_replicated(&subject.volume) {
            true => !core::is_ending(&subject.volume, subject.any_claim()),
            false => self.nodes.exists(&place.node),
        }
    }

    pub(super) async fn remove_leftovers(&self, subject: &Subject) -> Result<(), Status> {
        if let Err(error) = self.rename_previous(subject).await {
            tracing::debug!(%error, "cannot rename a previous directory yet");
        }

        let Some(transfer) = Transfer::of(&subject.volume) else { return Ok(()) };
        // If the new node dies right after a move, the source is the best data that is left.
        let is_safe = match (subject.place(), subject.any_claim()) {
            _ if is_replicated(&subject.volume) && is_being_filled(&subject.volume) => true,
            (Ok(place), Some(_)) => self.nodes.has(&place).await.unwrap_or(false),
            _ => true,
        };

        let mut places = transfer.leftovers.clone();
        places.retain(|place| is_safe || place.path.ends_with(PARTIAL) || core::unused_copy(&transfer) == Some(place));

        let mut removed = Vec::new();
        for place in places {
            let result = match self.is_reachable(subject, &place) {
                true => {
                    let job = Job::Remove { path: place.path.clone().into() };
                    self.nodes.run(&place.node, &job, REMOVAL_TIMEOUT).await.map(drop)
                }
                false => Ok(()),
            };
            match result {
                Ok(()) => removed.push(place),
                Err(error) => tracing::debug!(path = place.path, %error, "cannot remove a leftover directory yet"),
            }
        }

        self.remember(subject.name(), |memory| memory.next_removal = Some(Instant::now() + TICK));
        let changed = self.change_transfer(subject.name(), |mut transfer| {
            transfer.leftovers.retain(|place| !removed.contains(place));
            transfer
        });
        changed.await
    }

    /// Checks that a volume's directory exists. A node that does not answer changes nothing.
    pub(super) async fn probe(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<(), Status> {
        let Ok(place) = subject.place() else { return Ok(()) };
        let has_node = self.nodes.exists(&place.node);
        let exists = match has_node {
            true => self.nodes.has(&place).await.ok(),
            false => (!replicated::has_successor(&subject.volume)).then_some(false),
        };

        let pause = if exists == Some(true) { PROBE_INTERVAL } else { TICK };
        self.remember(subject.name(), |memory| memory.next_probe = Some(Instant::now() + pause));

        match (exists, core::is_missing(claim)) {
            (Some(true), true) => {
                self.change_claim(claim, |stored| annotate(&mut stored.metadata, DATA_STATUS, None)).await
            }
            (Some(false), _) => {
                let node = &place.node;
                let command = format!("phalanx volume restore {} -n {}", name(claim), namespace(claim));
                let message = match has_node {
                    true if is_replicated(&subject.volume) => format!(
                        "its volume has no directory {}. Get its latest backup with `{command}`, or start without its \
                         data with `{command} --empty`",
                        place.path
                    ),
                    false if is_replicated(&subject.volume) => replicated::without_primary(&subject.volume, claim),
                    true => format!(
                        "{node} has no directory {}. Mount its disk, get its latest backup with `{command}`, or \
                         start without its data with `{command} --empty`",
                        place.path
                    ),
                    false => {
                        format!(
                            "its node {node} is not in the cluster. Add it again, or run `{command} --node NODE`, with \
                             --empty to start without its data"
                        )
                    }
                };
                if DataStatus::of(claim)
                    .is_some_and(|known| known.state == DataState::Missing && known.message == message)
                {
                    return Ok(());
                }
                self.report(claim, DataState::Missing, message).await
            }
            _ => Ok(()),
        }
    }
}
