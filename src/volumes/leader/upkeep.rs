//! Work that nobody requests: removes leftover directories, and reports claims whose data is missing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};
use phalanx_api::Status;
use phalanx_api::volume_data::{
    DATA_STATUS, DataState, DataStatus, RESTORED_AT, Transfer, annotate, annotation, is_being_filled,
};
use phalanx_objects::DeleteOptions;

use super::records::{Subject, name, namespace};
use super::{TICK, VolumeData, core, now_s};
use crate::jobs::{Job, PARTIAL};

/// How often a directory that exists is checked again.
const PROBE_INTERVAL: Duration = Duration::from_secs(300);
/// A removal continues on its node after this, and is then asked for again.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
const MARK_RETRY: Duration = Duration::from_secs(1);

impl VolumeData {
    /// Gives up a volume's copy.
    pub(super) async fn discard(&self, subject: &Subject) -> Result<(), Status> {
        let has_claim = subject.claim.is_some();
        if !has_claim && is_being_filled(&subject.volume) {
            // It has never had data, whatever its reclaim policy is.
            self.writer.delete(&*subject.volume, DeleteOptions::default()).await?;
        }

        self.remember(subject.name(), |memory| memory.next_removal = None);
        self.change_transfer(subject.name(), |transfer| core::discarded(transfer, has_claim)).await
    }

    /// Ends a copy whose request was removed while no leader was running it.
    pub(super) async fn cancel(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<(), Status> {
        self.report(claim, DataState::Failed, "the copy was canceled".to_owned()).await?;
        self.abandon(subject.name(), false).await
    }

    pub(super) async fn remove_leftovers(&self, subject: &Subject) -> Result<(), Status> {
        let Some(transfer) = Transfer::of(&subject.volume) else { return Ok(()) };
        // If the new node dies right after a move, the source is the best data that is left.
        let is_safe = match (subject.place(), &subject.claim) {
            (Ok(place), Some(_)) => self.nodes.has(&place).await.unwrap_or(false),
            _ => true,
        };

        let mut removed = Vec::new();
        for place in transfer.leftovers.into_iter().filter(|place| is_safe || place.path.ends_with(PARTIAL)) {
            // As with a deleted claim, a node that has left the cluster keeps its directory.
            let result = match self.nodes.exists(&place.node) {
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
        let exists = if has_node { self.nodes.has(&place).await.ok() } else { Some(false) };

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
                    true => format!("{node} has no directory {}. Mount its disk, or run `{command}`", place.path),
                    false => {
                        format!("its node {node} is not in the cluster. Add it again, or run `{command} --node NODE`")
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

    /// Records when this cluster was restored, which makes new claims check for earlier data.
    pub(super) async fn mark_restored(self: Arc<Self>) {
        if self.first_term == 0 {
            return;
        }

        let ending = format!("/{}", self.first_term);
        let mark = |system: &mut Namespace| {
            if !annotation(&system.metadata, RESTORED_AT).is_some_and(|mark| mark.ends_with(&ending)) {
                annotate(&mut system.metadata, RESTORED_AT, Some(format!("{}{ending}", now_s())));
            }
            true
        };
        while let Err(error) = self.change(None, "kube-system", &mark).await {
            tracing::debug!(%error, "cannot record the restore; retrying");
            tokio::time::sleep(MARK_RETRY).await;
        }
    }
}
