//! Answers a request for the data of a bound claim: one that lacks its directory, or one that is to go back in time.
//!
//! ```text
//! lacks its data:  pause ──▶ copy ──▶ switch
//! has its data:    copy beside it ──▶ stop the pods ──▶ switch ──▶ keep the previous directory
//! ```
//! The claim itself is never replaced, so it keeps its settings and its owners.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use phalanx_api::Status;
use phalanx_api::volume_data::{
    DataState, DataStatus, Previous, Purpose, RESTORE, RESTORE_NODE, Restore, Transfer, annotation, awaits_screening,
};
use phalanx_pods::volumes::is_made;
use tokio::time::Instant;

use super::core::{self, Arrival};
use super::earlier::Earlier;
use super::error::Failure;
use super::fills::Source;
use super::pods::{has_running_container, is_pending};
use super::records::{Subject, name, namespace};
use super::{TICK, VolumeData, through_cuts};

/// How many previous directories a volume may have.
const PREVIOUS_MAX: usize = 3;
const SWITCHED: &str = "the volume has its new directory";

impl VolumeData {
    pub(super) async fn refill(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<(), Status> {
        let volume = subject.name();
        let request = annotation(&claim.metadata, RESTORE);
        let is_wanted = |_: &_, current: &PersistentVolumeClaim| annotation(&current.metadata, RESTORE) == request;
        let result = self.while_wanted(subject, is_wanted, self.answer(subject, claim)).await;

        if !matches!(result, Ok(Some(_))) {
            self.abandon(volume, result.as_ref().is_err_and(Failure::is_resumable)).await?;
            self.resume(volume).await?;
        }
        // A switch whose reply was lost has still happened. After the writes above, it can no longer happen.
        let current = self.read(volume).await?;
        let has_switched = current.is_some_and(|current| core::place_of(&current.volume) != subject.place().ok());
        let (state, message) = match result {
            Ok(Some(message)) => (DataState::Done, message),
            Err(_) if has_switched => (DataState::Done, SWITCHED.to_owned()),
            Ok(None) => (DataState::Present, "the claim has not lost its data, so nothing was restored".to_owned()),
            Err(failure) => (DataState::Failed, format!("cannot restore the volume: {failure}")),
        };

        // The probe replaces a failure by `Missing` again. Until then, the client can read it.
        self.remember(volume, |memory| memory.next_probe = Some(Instant::now() + TICK));
        self.answer_restore(claim, DataStatus::new(state, message)).await
    }

    /// Returns `None` if the claim has its data, and keeps it.
    async fn answer(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<Option<String>, Failure> {
        // A repeated undo would return to the data that its user has just left.
        if core::is_unreported(&subject.volume, claim) {
            return Ok(Some(SWITCHED.to_owned()));
        }

        let request = annotation(&claim.metadata, RESTORE).and_then(Restore::parse).ok_or(Failure::Canceled)?;
        if subject.claim.is_none() {
            return if matches!(request, Restore::Backup(None)) { Ok(None) } else { Err(Failure::Terminating) };
        }
        if request == Restore::DiscardPrevious {
            self.change_transfer(subject.name(), core::without_previous).await?;
            self.remember(subject.name(), |memory| memory.next_removal = None);
            return Ok(Some("the previous directories are being deleted".to_owned()));
        }

        let replaces = matches!(request, Restore::Replace(_) | Restore::Undo);
        match through_cuts(async || self.has_data(subject).await).await? {
            true if replaces => self.replace(subject, claim, request).await.map(Some),
            true => Ok(None),
            false if replaces || self.has_lost_data(subject, claim, request).await => {
                self.fill_again(subject, claim, request).await
            }
            false => Ok(None),
        }
    }

    async fn has_data(&self, subject: &Subject) -> Result<bool, Failure> {
        let place = subject.place()?;
        Ok(self.nodes.exists(&place.node) && self.nodes.has(&place).await?)
    }

    /// Whether a volume without a directory has had one. After a restore of the cluster, its record may not know.
    async fn has_lost_data(&self, subject: &Subject, claim: &PersistentVolumeClaim, request: Restore<'_>) -> bool {
        if is_made(&subject.volume) {
            return true;
        }
        if !awaits_screening(&subject.volume, &self.system().await) {
            return false;
        }
        request != Restore::Backup(None) || !matches!(self.earlier_data(claim, None).await, Earlier::Nothing)
    }

    async fn fill_again(
        &self,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
        request: Restore<'_>,
    ) -> Result<Option<String>, Failure> {
        let volume = subject.name();
        let old = subject.place()?;
        let has_node = self.nodes.exists(&old.node);

        // A container keeps its mount of a directory that was renamed, or of a disk that was detached.
        let has_mount = has_node && is_made(&subject.volume);
        if let Some(pod) = self.pods_of(claim).iter().find(|pod| has_mount && has_running_container(pod)) {
            return Err(Failure::StillRunning(name(&**pod).to_owned()));
        }

        let node = match annotation(&claim.metadata, RESTORE_NODE) {
            _ if has_node => old.node.as_str(),
            Some(node) => node,
            None => return Err(Failure::NodeRemoved(old.node.clone())),
        };
        let source = self.requested(subject, claim, request).await?;

        // The old directory may return, with a disk or a node. No pod may then start with it and be switched away.
        self.pause(volume, "restored").await?;
        let to = self.begin(volume, claim, Purpose::Refill, node).await?;
        let message = self.copy(&source, &to, subject, claim).await?;
        if self.has_data(subject).await? {
            self.discard_copy(volume, &to).await?;
            return Ok(None);
        }

        let arrival = match source {
            Source::Nothing => Arrival::Empty { lineage: core::new_lineage(), screened: self.restore_mark().await },
            _ => Arrival::Filled { lineage: source.lineage(claim) },
        };
        self.switch(volume, &to, &arrival).await?;

        // A pod that has run before would keep waiting for the old directory.
        self.replace_idle(claim, |pod| !is_pending(pod) && !has_running_container(pod)).await?;
        Ok(Some(message))
    }

    async fn replace(
        &self,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
        request: Restore<'_>,
    ) -> Result<String, Failure> {
        let volume = subject.name();
        let node = subject.place()?.node;
        self.nodes.require_current(&node)?;
        let count = Transfer::of(&subject.volume).map_or(0, |transfer| transfer.previous.len());
        if request != Restore::Undo && count >= PREVIOUS_MAX {
            return Err(Failure::TooManyPrevious(count));
        }

        let source = self.requested(subject, claim, request).await?;
        self.check_stoppable(claim).await?;
        self.check_replacements(claim, Vec::new(), &node).await?;

        self.discard_unswitched(subject).await?;
        let to = self.begin(volume, claim, Purpose::Refill, &node).await?;
        let message = self.copy(&source, &to, subject, claim).await?;

        let undone = if let Source::Previous(previous) = &source { Some(previous.place.clone()) } else { None };
        let switched = async {
            // Much may have changed during the copy.
            self.check_replacements(claim, Vec::new(), &node).await?;
            self.stop_pods(volume, claim, &node, "restored", "a restore").await?;
            self.switch(volume, &to, &Arrival::Replaced { lineage: source.lineage(claim), undone }).await
        };
        if let Err(failure) = switched.await {
            self.discard_copy(volume, &to).await?;
            return Err(failure);
        }

        let arguments = format!("{} -n {}", name(claim), namespace(claim));
        Ok(format!(
            "{message}. The previous directory is kept: `phalanx volume restore {arguments} --undo` returns to it, and \
             `phalanx volume forget {arguments} --previous` deletes it"
        ))
    }

    /// The directory that an undo returns to.
    pub(super) async fn last_previous(&self, subject: &Subject) -> Result<Previous, Failure> {
        self.rename_previous(subject).await?;

        let current = self.read(subject.name()).await?.and_then(|current| Transfer::of(&current.volume));
        current.and_then(|mut transfer| transfer.previous.pop()).ok_or(Failure::NoPrevious)
    }
}
