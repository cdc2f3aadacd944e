//! Starts jobs on nodes.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use phalanx_api::volume_data::{NODE_DIRECTORY, Place, annotation, is_being_filled};
use phalanx_objects::Hub;
use phalanx_pods::volumes::{capacity, is_replicated};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::edge::{Reader, Workers, Writer};
use super::error::Failure;
use crate::jobs::{Command, Inbox, Job, Moment, Outbox, Report, StoppedBackups, Target};
use crate::restic::Saved;
use crate::tree::Pass;
use crate::vault::Access;

/// The number of backups of one node that run at once, and likewise of its moves and of its restores.
pub(super) const TURNS_PER_NODE: usize = 3;
/// The number of short questions in flight. A new leader has one for every volume.
const QUESTIONS_MAX: usize = 16;
pub(super) const QUESTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit for a job that reports no progress.
pub(super) const JOB_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// How long a copy may go without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct Nodes {
    workers: Arc<dyn Workers>,
    nodes: Hub<Node>,
    questions: Semaphore,
}

/// A running job. Dropping it cancels the job.
struct Call {
    node: String,
    outbox: Outbox<Writer>,
    inbox: Inbox<Reader>,
}

/// A running copy of a directory.
pub(super) struct Copier {
    _offer: Call,
    pull: Call,
}

/// A running [`Moment`].
pub(super) struct MomentCall(Call);

/// Why [`Nodes::save_stopped`] has failed.
pub(super) struct Unsaved {
    /// The first backup without a snapshot. If the cause is a repository, it is this one's.
    pub index: usize,
    pub failure: Failure,
}

impl Nodes {
    pub fn new(workers: Arc<dyn Workers>, nodes: Hub<Node>) -> Self {
        Self { workers, nodes, questions: Semaphore::new(QUESTIONS_MAX) }
    }

    pub fn exists(&self, node: &str) -> bool {
        self.nodes.informer().get(node).is_some()
    }

    pub fn declares(&self, node: &str, feature: &str) -> bool {
        let Some(node) = self.nodes.informer().get(node) else { return false };
        let features = node.status.as_ref().and_then(|status| status.declared_features.as_ref());
        features.is_some_and(|features| features.iter().any(|declared| declared == feature))
    }

    /// The directory of a node's new volumes. Fails unless the node can run a job now.
    pub fn directory(&self, node: &str) -> Result<String, Failure> {
        let object = self.nodes.informer().get(node).ok_or_else(|| Failure::NoNode(node.to_owned()))?;
        let directory =
            annotation(&object.metadata, NODE_DIRECTORY).ok_or_else(|| Failure::NoVolumeDirectory(node.to_owned()))?;
        match self.workers.is_connected(node) {
            true => Ok(directory.to_owned()),
            false => Err(Failure::Unreachable(node.to_owned())),
        }
    }

    /// Runs a job that has one report.
    pub async fn run(&self, node: &str, job: &Job, limit: Duration) -> Result<Report, Failure> {
        self.start(node, job).await?.next(limit).await
    }

    /// Returns a snapshot for each backup, in their order.
    pub async fn save_stopped(&self, node: &str, set: StoppedBackups) -> Result<Vec<Saved>, Unsaved> {
        let count = set.backups.len();
        let deadline = Instant::now() + Duration::from_secs(set.limit_s) + QUESTION_TIMEOUT;
        let job = Job::BackupStopped(set);
        let mut call = self.start(node, &job).await.map_err(|failure| Unsaved { index: 0, failure })?;

        let mut snapshots = Vec::new();
        for index in 0..count {
            match call.next(deadline.saturating_duration_since(Instant::now())).await {
                Ok(Report::Saved(saved)) => snapshots.push(saved),
                Ok(_) => return Err(Unsaved { index, failure: Failure::Lost(node.to_owned()) }),
                Err(failure) => return Err(Unsaved { index, failure }),
            }
        }
        Ok(snapshots)
    }

    pub async fn save_moment(&self, node: &str, set: Moment) -> Result<MomentCall, Failure> {
        self.start(node, &Job::BackupMoment(set)).await.map(MomentCall)
    }

    /// Runs a short job.
    pub async fn ask(&self, node: &str, job: &Job) -> Result<Report, Failure> {
        let _permit = self.questions.acquire().await;
        self.run(node, job, QUESTION_TIMEOUT).await
    }

    pub async fn has(&self, place: &Place) -> Result<bool, Failure> {
        let answer = self.ask(&place.node, &Job::Exists { path: place.path.clone().into() }).await?;
        Ok(!matches!(answer, Report::Answer(false)))
    }

    /// Prepares a copy of `from` for `volume`.
    pub async fn copier(&self, from: &Place, to: &Place, volume: &PersistentVolume) -> Result<Copier, Failure> {
        let ticket = uuid::Uuid::new_v4().to_string();
        let offer = Job::Offer { path: from.path.clone().into(), to: to.node.clone(), ticket: ticket.clone() };
        let mut offer = self.start(&from.node, &offer).await?;
        offer.next(QUESTION_TIMEOUT).await?;

        let pull = Job::Pull { from: from.node.clone(), ticket, into: target(to, volume) };
        let mut pull = self.start(&to.node, &pull).await?;
        pull.next(STALL_TIMEOUT).await?;
        Ok(Copier { _offer: offer, pull })
    }

    async fn start(&self, node: &str, job: &Job) -> Result<Call, Failure> {
        self.directory(node)?;

        let (send, receive) = self.workers.start(node, job).await?;
        Ok(Call { node: node.to_owned(), outbox: Outbox(send), inbox: Inbox::new(receive) })
    }
}

pub(super) fn target(to: &Place, volume: &PersistentVolume) -> Target {
    let is_alone = is_replicated(volume) && is_being_filled(volume);
    Target { path: to.path.clone().into(), capacity_bytes: capacity(volume).unsigned_abs(), is_alone }
}

impl Call {
    async fn send(&mut self, command: Command) -> Result<(), Failure> {
        self.outbox.send(&command).await.map_err(|_| Failure::Lost(self.node.clone()))
    }

    async fn next(&mut self, limit: Duration) -> Result<Report, Failure> {
        let node = self.node.clone();
        match timeout(limit, self.inbox.next()).await {
            Ok(Ok(Report::Failed { message, is_resumable, cause, missing_bytes })) => {
                Err(Failure::OnNode { node, message, is_resumable, cause, missing_bytes })
            }
            Ok(Ok(report)) => Ok(report),
            Ok(Err(_)) => Err(Failure::Lost(node)),
            Err(_) => Err(Failure::Stalled(node)),
        }
    }
}

impl MomentCall {
    pub async fn saved(&mut self) -> Result<Saved, Failure> {
        match self.0.next(JOB_TIMEOUT).await {
            Ok(Report::Saved(saved)) => Ok(saved),
            Ok(_) => Err(self.lost()),
            // A node that does not know the job reports nothing but the error of its parser.
            Err(Failure::OnNode { node, message, .. }) if message.contains("unknown variant `BackupMoment`") => {
                Err(Failure::CannotPause(node))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Whether the latest snapshots may be committed. Otherwise the node waits for more grants.
    pub async fn is_complete(&mut self) -> Result<bool, Failure> {
        match self.0.next(JOB_TIMEOUT).await? {
            Report::Answer(is_complete) => Ok(is_complete),
            _ => Err(self.lost()),
        }
    }

    pub async fn proceed(&mut self, accesses: Vec<Access>) -> Result<(), Failure> {
        let sent = self.0.outbox.send(&accesses).await;
        sent.map_err(|_| self.lost())
    }

    /// Waits until the containers run again.
    pub async fn thawed(&mut self) -> Result<(), Failure> {
        match self.0.next(JOB_TIMEOUT).await? {
            Report::Done => Ok(()),
            _ => Err(self.lost()),
        }
    }

    pub fn lost(&self) -> Failure {
        Failure::Lost(self.0.node.clone())
    }
}

impl Copier {
    /// Copies what has changed. `progress` gets a text such as `12 of 900 MiB`.
    pub async fn pass(&mut self, progress: impl AsyncFn(String)) -> Result<Pass, Failure> {
        self.pull.send(Command::Pass).await?;
        loop {
            match self.pull.next(STALL_TIMEOUT).await? {
                Report::Passed(pass) => return Ok(pass),
                Report::Progress { done_bytes, total_bytes } => {
                    progress(format!("{} of {} MiB", done_bytes >> 20, total_bytes >> 20)).await;
                }
                _ => return Err(Failure::Lost(self.pull.node.clone())),
            }
        }
    }

    /// Copies until the copy is exact, in at most `passes` passes.
    pub async fn converge(&mut self, passes: usize, progress: impl AsyncFn(String)) -> Result<(), Failure> {
        for _ in 0..passes {
            if self.pass(&progress).await?.is_exact {
                return Ok(());
            }
        }
        Err(Failure::Changing)
    }

    /// Gives an exact copy its final name.
    pub async fn complete(mut self) -> Result<(), Failure> {
        self.pull.send(Command::Complete).await?;
        self.pull.next(STALL_TIMEOUT).await.map(drop)
    }
}
