//! Answers a request for the data of claims: ones that lack their directories, or are to go back in time.
//!
//! ```text
//! lacks its data:  pause ──▶ copy ──▶ switch
//! has its data:    copy beside it ──▶ stop the pods ──▶ switch ──▶ keep the previous directory
//! ```
//! One actor does this for all claims of a set, and holds the turns of their volumes. An undo renames instead of copying.
//! A claim itself is never replaced, so it keeps its settings and its owners.

use futures::future::select_all;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use phalanx_api::Status;
use phalanx_api::volume_data::{
    Arrival, DataState, DataStatus, MOVE_TO, Place, Purpose, RESTORE, RESTORE_NODE, Restore, RestoreSet, Transfer,
    annotation, is_being_filled,
};
use phalanx_pods::volumes::{is_made, is_replicated};
use tokio::time::sleep;

use super::error::Failure;
use super::plans::{Part, Plan};
use super::pods::{has_running_container, is_pending};
use super::records::{Subject, name, namespace};
use super::sources::{Source, last_previous};
use super::turns::Turn;
use super::{TICK, VolumeData, WANTED_POLL, core, replicated};
use crate::jobs::{Cause, Job};

/// How many previous directories a volume may have, for each claim of its set. A script may restore each in turn.
const PREVIOUS_MAX: usize = 3;
const SWITCHED: &str = "the volume has its new directory";

impl VolumeData {
    /// The caller must not hold the volume's turn.
    pub(super) async fn refill(&self, subject: &Subject) -> Result<(), Status> {
        let Some(mut plan) = Box::pin(self.plan_or_answer(subject.name())).await? else { return Ok(()) };

        let turns = tokio::select! {
            biased;
            turns = self.turns_of(&plan) => turns,
            () = self.until_outdated(&plan) => return Ok(()),
        };

        // The actor of another claim has usually made the same plan, and may have been first.
        for part in &mut plan.parts {
            let Some(current) = self.read(part.subject.name()).await?.filter(|current| is_open(part, current)) else {
                drop(turns);
                sleep(WANTED_POLL).await;
                return Ok(());
            };
            part.subject = current;
        }

        let mut cancellations = Vec::new();
        for part in &plan.parts {
            cancellations.push(Box::pin(self.while_requested(&part.subject, std::future::pending())));
        }
        let mut result = tokio::select! {
            biased;
            result = Box::pin(self.restore_parts(&plan.parts)) => result,
            (canceled, ..) = select_all(cancellations) => canceled,
        };
        for part in &plan.parts {
            result = self.blame_takeover(&part.subject, result).await;
        }
        self.finish_restore(&plan, result).await
    }

    /// The parts are sorted, so two actors never wait for each other.
    async fn turns_of(&self, plan: &Plan) -> Vec<Turn> {
        let mut turns = Vec::new();
        for part in &plan.parts {
            turns.push(self.turns.volume(part.subject.name()).await);
        }
        turns
    }

    /// A move also ends a plan, because it holds one turn while it waits for the actors of the other volumes.
    async fn until_outdated(&self, plan: &Plan) {
        let holds = |part: &Part| {
            let cached = self.cached(part.subject.name());
            cached.is_some_and(|now| is_open(part, &now) && annotation(&now.volume.metadata, MOVE_TO).is_none())
        };
        loop {
            sleep(TICK).await;
            if !plan.parts.iter().all(holds) {
                return;
            }
        }
    }

    /// Answers the request, unless it needs a new directory.
    async fn plan_or_answer(&self, volume: &str) -> Result<Option<Plan>, Status> {
        let _turn = self.turns.volume(volume).await;
        let Some(subject) = self.read(volume).await?.filter(|subject| !core::is_held(&subject.volume)) else {
            return Ok(None);
        };
        let Some(claim) = subject.any_claim() else { return Ok(None) };

        let result = match Restore::of(claim) {
            // A repeated undo would return to the data that its user has just left.
            _ if core::is_unreported(&subject.volume, claim) => Ok(SWITCHED),
            None if request_of(claim).is_none() => return Ok(None),
            None => Err(Failure::Canceled),
            Some(Restore::Backup(None)) if subject.claim.is_none() => Err(Failure::NotLost),
            Some(Restore::DiscardPrevious) if subject.claim.is_some() => {
                self.change_transfer(volume, core::without_previous).await?;
                Ok("the previous directories are being deleted")
            }
            Some(request) => match self.while_requested(&subject, self.plan_restore(&subject, request)).await {
                Ok(plan) => return Ok(Some(plan)),
                Err(failure) => Err(failure),
            },
        };

        self.abandon(volume, result.as_ref().is_err_and(Failure::is_resumable)).await?;
        let status = match result {
            Ok(message) => DataStatus::new(DataState::Done, message.to_owned()),
            Err(failure) => refusal(&failure),
        };
        self.answer_restore(volume, claim, status).await?;
        Ok(None)
    }

    async fn while_requested<T>(
        &self,
        subject: &Subject,
        job: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let request = subject.any_claim().and_then(request_of);
        let is_wanted = |_: &_, current: &PersistentVolumeClaim| request_of(current) == request;
        self.while_wanted(subject, is_wanted, job).await
    }

    /// Runs until the switch is committed. Returns a message for each part.
    async fn restore_parts(&self, parts: &[Part]) -> Result<Vec<String>, Failure> {
        let volumes =
            parts.iter().map(|part| (name(&*part.claim).to_owned(), part.subject.name().to_owned())).collect();
        let set = RestoreSet { id: uuid::Uuid::new_v4().to_string(), volumes };

        for part in parts {
            self.check_part(part, PREVIOUS_MAX * parts.len()).await?;
        }
        for part in parts {
            // A missing directory may return, with a disk or a node. No pod may then start with it and be switched away.
            if !part.has_data {
                self.pause(part.subject.name(), "restored").await?;
            }
            // An interrupted attempt has left copies, whose space this one needs.
            self.remove_leftovers(&part.subject).await?;
        }

        let mut messages = Vec::new();
        for part in parts {
            messages.push(Box::pin(self.prepare_part(part, &set)).await?);
        }

        // Much may have changed during the copies.
        for part in parts {
            if part.has_data {
                self.check_return(part).await?;
            } else if self.has_data(&part.subject).await? {
                return Err(if parts.len() == 1 {
                    Failure::NotLost
                } else {
                    Failure::Reappeared(name(&*part.claim).to_owned())
                });
            }
        }
        for part in parts {
            if part.has_data {
                self.stop_pods(part.subject.name(), &part.claim, &self.node_for(part)?, "restored", "a restore")
                    .await?;
            }
        }

        // From here on, a takeover corrects the prepared switches, which name a node.
        for part in parts {
            self.require_in_place(&part.subject).await?;
        }
        self.commit_switch(&set).await?;
        Ok(messages)
    }

    /// The node that gets a claim's data.
    fn node_for(&self, part: &Part) -> Result<String, Failure> {
        let volume = &part.subject.volume;
        if is_being_filled(volume) {
            return replicated::filling_node(volume, &part.claim).map(str::to_owned).ok_or(Failure::NoPod);
        }

        let old = part.subject.place()?.node;
        match annotation(&part.claim.metadata, RESTORE_NODE) {
            _ if self.nodes.exists(&old) => Ok(old),
            _ if is_replicated(volume) => Err(Failure::NoPrimary(replicated::without_primary(volume, &part.claim))),
            Some(node) => Ok(node.to_owned()),
            None => Err(Failure::NodeRemoved(old)),
        }
    }

    async fn check_part(&self, part: &Part, previous_max: usize) -> Result<(), Failure> {
        let Part { subject, claim, .. } = part;
        let node = self.node_for(part)?;

        if !part.has_data {
            // A container keeps its mount of a directory that was renamed, or of a disk that was detached.
            let has_mount = node == subject.place()?.node && is_made(&subject.volume);
            let running = self.pods_of(claim).into_iter().find(|pod| has_mount && has_running_container(pod));
            if let Some(pod) = running {
                return Err(Failure::StillRunning(name(&*pod).to_owned()));
            }

            // The scheduler has chosen the node of a new claim, a claim whose node exists can be restored nowhere else,
            // and an undo only returns to an earlier state.
            let stays = node == subject.place()?.node;
            if is_being_filled(&subject.volume) || stays || matches!(part.source, Source::Previous(_)) {
                return Ok(());
            }
            return self.check_arrival(claim, subject.name(), &node).await;
        }

        let count = Transfer::of(&subject.volume).map_or(0, |transfer| transfer.previous.len());
        if !matches!(part.source, Source::Previous(_)) && count >= previous_max {
            return Err(Failure::TooManyPrevious { claim: name(&**claim).to_owned(), count });
        }

        self.check_stoppable(claim).await?;
        self.check_return(part).await?;
        self.discard_unswitched(subject).await
    }

    /// Fails unless the claim's pods could run afterwards. An undo ignores pods that have no node anyway, as
    /// when their disk is full.
    async fn check_return(&self, part: &Part) -> Result<(), Failure> {
        let is_undo = matches!(part.source, Source::Previous(_));
        if is_undo && self.running(&part.claim).is_empty() {
            return Ok(());
        }

        match self.check_replacements(&part.claim, Vec::new(), &self.node_for(part)?).await {
            Err(why @ Failure::DoesNotFit { .. }) if is_undo => Err(Failure::UndoWouldStop(Box::new(why))),
            checked => checked,
        }
    }

    /// Provides a claim's new directory, and returns a message about it.
    async fn prepare_part(&self, part: &Part, set: &RestoreSet) -> Result<String, Failure> {
        let Part { subject, claim, has_data, .. } = part;
        let volume = subject.name();
        let purpose = if is_being_filled(&subject.volume) { Purpose::Fill } else { Purpose::Refill };
        let to = self.begin(volume, claim, purpose, &self.node_for(part)?).await?;

        let mut undone = None;
        if matches!(part.source, Source::Previous(_)) {
            self.rename_previous(subject).await?;
            undone = Some(last_previous(&self.read(volume).await?.ok_or(Failure::Terminating)?)?);
        }
        if let Some(previous) = undone.as_ref().filter(|previous| previous.place.node == to.node) {
            let place = self.rename_back(part, &previous.place).await?;
            self.prepare_switch(volume, set, Arrival::Returned { place, has_data: *has_data }).await?;
            return Ok("returned to the previous directory".to_owned());
        }

        // After a move, the previous directory is on another node.
        let remote = undone.clone().map(Source::Previous);
        let source = remote.as_ref().unwrap_or(&part.source);
        let message = match self.copy(source, &to, subject, claim).await {
            Err(failure) if *has_data && failure.cause() == Cause::NoSpace => {
                let claim = name(&**claim).to_owned();
                let why = Box::new(failure);
                return Err(match is_replicated(&subject.volume) {
                    true => Failure::NoRoomInside { claim, why },
                    false => Failure::NoRoomBeside { claim, why },
                });
            }
            copied => copied?,
        };

        let lineage = source.lineage(claim);
        let arrival = match source {
            Source::Nothing => Arrival::Empty { lineage, screened: self.restore_mark().await },
            _ if *has_data => Arrival::Replaced { lineage, undone: undone.map(|previous| previous.place) },
            _ => Arrival::Filled { lineage },
        };
        self.prepare_switch(volume, set, arrival).await?;
        Ok(message)
    }

    /// Gives a previous directory its old name. That is recorded first, so that the upkeep reverts it after a failure.
    async fn rename_back(&self, part: &Part, from: &Place) -> Result<Place, Failure> {
        let to = core::unrenamed(from);
        self.change_transfer(part.subject.name(), |transfer| core::with_previous_at(transfer, from, &to)).await?;

        self.nodes.ask(&to.node, &Job::Rename { from: from.path.clone().into(), to: to.path.clone().into() }).await?;
        if !self.nodes.has(&to).await? {
            return Err(Failure::NoPrevious);
        }

        let status = DataStatus::new(DataState::Copying, "returning to the previous directory".to_owned());
        self.write_status(&part.claim, DataStatus { to: Some(to.clone()), ..status }).await?;
        Ok(to)
    }

    /// Completes or reverts the switch, and answers all requests.
    async fn finish_restore(&self, plan: &Plan, result: Result<Vec<String>, Failure>) -> Result<(), Status> {
        for part in &plan.parts {
            self.resume(part.subject.name()).await?;
            self.abandon(part.subject.name(), result.as_ref().is_err_and(Failure::is_resumable)).await?;
        }

        for (index, Part { subject, claim, has_data, .. }) in plan.parts.iter().enumerate() {
            // A switch whose reply was lost has still happened. After the writes above, it can no longer happen.
            let current = self.read(subject.name()).await?;
            let has_switched =
                current.zip(subject.place().ok()).is_some_and(|(now, old)| !core::is_at(&now.volume, &old));
            if has_switched && !has_data {
                // A pod that has run before would keep waiting for the old directory.
                self.replace_idle(claim, |pod| !is_pending(pod) && !has_running_container(pod)).await?;
            }

            let status = match &result {
                Ok(messages) if has_switched => success(plan, index, &messages[index]),
                Err(_) if has_switched => success(plan, index, SWITCHED),
                Ok(_) => refusal(&Failure::Canceled),
                Err(failure) => refusal(failure),
            };
            self.answer_restore(subject.name(), claim, status).await?;
        }
        Ok(())
    }
}

fn request_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    annotation(&claim.metadata, RESTORE)
}

/// Whether a part is still to be done as planned.
fn is_open(part: &Part, current: &Subject) -> bool {
    let Some(claim) = &current.claim else { return false };

    let is_same = request_of(claim) == request_of(&part.claim) && current.place().ok() == part.subject.place().ok();
    is_same && !core::is_held(&current.volume) && !core::is_unreported(&current.volume, claim)
}

fn success(plan: &Plan, index: usize, outcome: &str) -> DataStatus {
    let part = &plan.parts[index];
    let mut sentences = vec![outcome.to_owned()];
    if !plan.absent.is_empty() {
        let absent = plan.absent.join(", ");
        sentences
            .push(format!("Warning: {absent} is in the same set, but has no volume, and was not restored with it"));
    }
    if part.has_data {
        let arguments = format!("{} -n {}", name(&*part.claim), namespace(&*part.claim));
        let undo = if !plan.parts.iter().all(|part| part.has_data) {
            // A claim that had lost its data has nothing to return to.
            format!("`phalanx volume restore {arguments} --undo --alone`")
        } else if index == 0 {
            format!("`phalanx volume restore {arguments} --undo`")
        } else {
            // A second command would undo the undo.
            format!("the undo of {}, which covers the whole set", name(&*plan.parts[0].claim))
        };
        sentences.push(format!(
            "The replaced directory is kept for {undo}, until `phalanx volume forget {arguments} --previous` deletes it"
        ));
    }

    DataStatus { set: plan.requests.clone(), ..DataStatus::new(DataState::Done, sentences.join(". ")) }
}

fn refusal(failure: &Failure) -> DataStatus {
    match failure {
        Failure::NotLost => {
            DataStatus::new(DataState::Present, "the claim has not lost its data, so nothing was restored".to_owned())
        }
        _ => DataStatus::new(DataState::Failed, format!("cannot restore the volume: {failure}")),
    }
}
