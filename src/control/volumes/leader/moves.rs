//! Moves a volume to another node.
//!
//! ```text
//! Copying ──▶ Copied ──▶ pause, stop the pods, copy the rest ──▶ Verified ──▶ switch ──▶ Finished ──▶ remove the source
//! ```
//! Until the switch, a failure only lets the pods start again where they were. The volumes of one pod wait for each
//! other at `Copied` and at `Verified`, so the pod stops once, and they switch together.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use phalanx_api::Status;
use phalanx_api::volume_data::{
    Arrival, DataState, MOVE_TO, Phase, Purpose, Transfer, annotate, annotation, is_being_filled,
};
use phalanx_node_control::volumes::node_of;
use phalanx_objects::EventType;
use phalanx_pods::node_name;
use phalanx_pods::volumes::{claims_of, is_made, is_replicated};
use tokio::time::{Instant, sleep, timeout};

use super::error::Failure;
use super::nodes::TURNS_PER_NODE;
use super::pods::is_pending;
use super::records::{Subject, name, namespace};
use super::{VolumeData, core, through_cuts};

/// The most passes between the first one and the stop. They end once a pass has little to send.
const CATCH_UP_PASSES: usize = 4;
const LITTLE_BYTES: u64 = 16 << 20;
/// The most passes after the stop. One is enough, unless something outside the pods changes the files.
const FINAL_PASSES: usize = 3;
/// How long to wait for the requests of a pod's other claims.
const SIBLING_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long stopped pods wait for the last pass of their other claims.
const SIBLING_PASS_TIMEOUT: Duration = Duration::from_secs(900);
const SIBLING_POLL: Duration = Duration::from_millis(25);

/// Another local-path volume that pods tie to the moving one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Sibling {
    volume: String,
    claim: String,
}

impl VolumeData {
    pub(super) async fn move_to(
        &self,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
        target: &str,
    ) -> Result<(), Status> {
        let volume = subject.name();
        let is_wanted = |volume: &PersistentVolume, _: &_| annotation(&volume.metadata, MOVE_TO) == Some(target);
        let result = match node_of(&subject.volume) == Some(target) {
            true => Ok(()),
            false => self.while_wanted(subject, is_wanted, self.copy_and_switch(subject, claim, target)).await,
        };

        if let Err(failure) = &result {
            self.abandon(volume, failure.is_resumable()).await?;
            self.resume(volume).await?;
        }

        // A switch whose reply was lost has still happened. After the writes above, it can no longer happen.
        let Some(current) = self.read(volume).await? else { return Ok(()) };
        match result {
            Err(failure) if node_of(&current.volume) != Some(target) => {
                let source = node_of(&current.volume).unwrap_or("its node");
                let message = format!("cannot move the volume to {target}, so it stays on {source}: {failure}");
                self.report(claim, DataState::Failed, message).await?;
            }
            _ => {
                // Such a pod was bound to the old node while the volume was paused, and has never started.
                self.replace_idle(claim, |pod| node_name(pod) != Some(target) && is_pending(pod)).await?;
                self.report(claim, DataState::Done, format!("the volume is now on {target}")).await?;
            }
        }
        self.close_move(subject).await
    }

    /// Answers a request for a volume that has no claim.
    pub(super) async fn refuse_move(&self, subject: &Subject) -> Result<(), Status> {
        self.writer.note(&*subject.volume, EventType::Warning, "VolumeCopyFailed", "only a bound volume can be moved");
        self.close_move(subject).await
    }

    async fn close_move(&self, subject: &Subject) -> Result<(), Status> {
        let closed = self.change(None, subject.name(), |stored: &mut PersistentVolume| {
            let is_same = annotation(&stored.metadata, MOVE_TO) == annotation(&subject.volume.metadata, MOVE_TO);
            annotate(&mut stored.metadata, MOVE_TO, None);
            is_same
        });
        closed.await.map(drop)
    }

    async fn copy_and_switch(
        &self,
        subject: &Subject,
        claim: &PersistentVolumeClaim,
        target: &str,
    ) -> Result<(), Failure> {
        let volume = subject.name();
        let from = subject.place()?;
        if is_replicated(&subject.volume) {
            return Err(Failure::Replicated);
        }
        if is_being_filled(&subject.volume) {
            return Err(Failure::NotFilled);
        }
        if !is_made(&subject.volume) {
            return Err(Failure::Unused);
        }
        through_cuts(async || self.nodes.directory(target).and(self.nodes.directory(&from.node))).await?;

        let progress = async |step: String| {
            // The next write reports a store that keeps failing.
            let _ = self.report(claim, DataState::Copying, format!("moving to {target}: {step}")).await;
        };
        progress("checking the pods".to_owned()).await;
        self.check_stoppable(claim).await?;
        let siblings = self.siblings(claim, &from.node, target).await?;
        let moving: Vec<String> =
            siblings.iter().map(|sibling| sibling.volume.clone()).chain([volume.to_owned()]).collect();
        self.check_replacements(claim, moving.clone(), target).await?;

        self.discard_unswitched(subject).await?;
        let to = self.begin(volume, claim, Purpose::Move, target).await?;
        progress("copying".to_owned()).await;
        let copy = async || {
            let turn = self.turns.fair(&format!("moves on {}", from.node), namespace(claim), TURNS_PER_NODE).await;
            let mut copier = self.nodes.copier(&from, &to, &subject.volume).await?;
            copier.pass(&progress).await?;
            drop(turn);

            self.enter(volume, Phase::Copied).await?;
            self.wait_for_siblings(&siblings, target, &[Phase::Copied, Phase::Verified]).await?;
            for _ in 0..CATCH_UP_PASSES {
                if copier.pass(&progress).await?.sent_bytes < LITTLE_BYTES {
                    break;
                }
            }
            Ok(copier)
        };
        let mut erased = 1;
        let mut copier = loop {
            let copied = through_cuts(&copy).await;
            let failure = copied.as_ref().err();
            if !self.makes_room(failure, &to, &mut erased).await {
                break copied?;
            }
        };

        // Much may have changed during the copy.
        self.check_replacements(claim, moving, target).await?;
        progress("stopping the pods, and copying the rest".to_owned()).await;
        self.stop_pods(volume, claim, &from.node, &format!("moved to {target}"), "a move").await?;
        copier.converge(FINAL_PASSES, &progress).await?;

        self.enter(volume, Phase::Verified).await?;
        let verified = timeout(SIBLING_PASS_TIMEOUT, self.wait_for_siblings(&siblings, target, &[Phase::Verified]));
        verified.await.map_err(|_| Failure::Stalled(target.to_owned()))??;
        copier.complete().await?;
        self.switch(volume, &to, &Arrival::Moved).await
    }

    /// Returns the volumes that must move with this claim, once all of them have a request.
    async fn siblings(
        &self,
        claim: &PersistentVolumeClaim,
        source: &str,
        target: &str,
    ) -> Result<BTreeSet<Sibling>, Failure> {
        let mut siblings = BTreeSet::new();
        let mut unvisited = self.pods_of(claim);
        while let Some(pod) = unvisited.pop() {
            for other in claims_of(&pod).filter(|other| other != name(claim)) {
                let Some(subject) = self.volume_of(namespace(claim), &other) else { continue };
                let is_tied = core::place_of(&subject.volume).is_some_and(|place| place.node == source);
                // It cannot move, so the check of the replacements refuses.
                let is_tied = is_tied && !is_replicated(&subject.volume);
                let sibling = Sibling { volume: subject.name().to_owned(), claim: other };
                if is_tied && !subject.is_ephemeral() && siblings.insert(sibling) {
                    unvisited.extend(subject.claim.iter().flat_map(|claim| self.pods_of(claim)));
                }
            }
        }

        let deadline = Instant::now() + SIBLING_REQUEST_TIMEOUT;
        for sibling in &siblings {
            while let Err(failure) = self.has_reached(sibling, target, &[]) {
                if Instant::now() >= deadline {
                    return Err(failure);
                }
                sleep(SIBLING_POLL).await;
            }
        }
        Ok(siblings)
    }

    async fn wait_for_siblings(
        &self,
        siblings: &BTreeSet<Sibling>,
        target: &str,
        phases: &[Phase],
    ) -> Result<(), Failure> {
        for sibling in siblings {
            while !self.has_reached(sibling, target, phases)? {
                sleep(SIBLING_POLL).await;
            }
        }
        Ok(())
    }

    /// Whether a sibling is in one of these phases, or has arrived. Fails if it is not moving to `target`.
    fn has_reached(&self, sibling: &Sibling, target: &str, phases: &[Phase]) -> Result<bool, Failure> {
        let Some(volume) = self.watches.volumes.informer().get(&sibling.volume) else { return Ok(true) };
        if node_of(&volume) == Some(target) {
            return Ok(true);
        }

        match annotation(&volume.metadata, MOVE_TO) == Some(target) {
            true => Ok(Transfer::of(&volume).is_some_and(|transfer| phases.contains(&transfer.phase))),
            false => Err(Failure::Sibling(sibling.claim.clone())),
        }
    }
}
