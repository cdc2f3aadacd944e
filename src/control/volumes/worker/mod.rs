//! Runs the leader's jobs on a node. Accepts them only from servers.

mod aside;
mod backups;
mod bridge;
mod copies;
mod deleted;
mod directories;
mod moments;
mod mounts;

use std::any::Any;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use phalanx_transport::Transport;
use tokio::sync::OwnedMutexGuard;

use self::copies::Offer;
pub use self::deleted::DeletedData;
use self::directories::Draft;
use self::moments::Obstacle;
use self::mounts::{Pins, mount_point};
pub use crate::jobs::Execution;
use crate::jobs::{Cause, Inbox, Job, Outbox, PATH, Report, Target, partial_of};
use crate::restic::{self, ResticError};
use crate::tree::TreeError;
use crate::vault::Access;

/// What a worker needs from its node. All methods but the async ones and those about other nodes may block.
#[async_trait]
pub trait Machine: Send + Sync + 'static {
    fn is_server(&self, node: &str) -> bool;

    /// Opens a connection to another node, if there is none.
    fn connect(&self, node: &str);

    /// Whether a pod on this node may still write to a claim.
    fn is_used(&self, namespace: &str, claim: &str) -> bool;

    /// The space that must stay free on the disk of a directory.
    fn reserve(&self, directory: &Path) -> io::Result<Reserve>;

    /// Fails if the image policy rejects an image.
    fn check_image(&self, image: &str) -> io::Result<()>;

    /// Makes a directory one of the node's volumes, and limits its size where that is possible.
    fn adopt(&self, directory: &Path, capacity_bytes: u64) -> io::Result<()>;

    /// Removes a directory and its limit. Succeeds if it does not exist.
    fn remove(&self, directory: &Path) -> io::Result<()>;

    fn deleted(&self) -> &dyn DeletedData;

    /// Runs a command, and returns its exit code and the end of its output. Dropping the future kills it.
    async fn execute(&self, execution: &Execution) -> io::Result<(i32, String)>;

    /// Stops the containers of these claims, until the result or the future is dropped. Stops none if it fails.
    async fn pause(&self, namespace: &str, claims: &[String]) -> io::Result<Box<dyn Any + Send>>;

    /// Freezes the containers that write to these claims, until the result is dropped or `limit` has passed.
    fn freeze(&self, namespace: &str, claims: &[String], limit: Duration) -> io::Result<Box<dyn Frozen>>;

    /// The directory of the node's new volumes.
    fn volume_directory(&self) -> Option<PathBuf>;
}

/// The result of [`Machine::freeze`].
pub trait Frozen {
    /// Whether no container can have written to the claims since they were frozen.
    fn is_intact(&self) -> bool;
}

/// The free space that a disk needs.
#[derive(Clone, Copy, Debug)]
pub struct Reserve {
    /// With less, the node evicts pods.
    pub eviction_bytes: u64,
    /// More room, for the pods that are running.
    pub margin_bytes: u64,
}

impl Reserve {
    fn total_bytes(self) -> u64 {
        self.eviction_bytes.saturating_add(self.margin_bytes)
    }
}

/// Why a job failed on this node.
#[derive(Debug, thiserror::Error)]
enum JobError {
    #[error("only servers may send jobs for volumes")]
    NotServer,
    #[error("{} is not the directory of a volume", .0.display())]
    NotVolume(PathBuf),
    #[error("the directory {} does not exist; mount its disk", .0.display())]
    Missing(PathBuf),
    #[error("the replicated volume is not mounted here at the moment; try again, or see `phalanx why` for its claim")]
    NotMounted,
    #[error("an earlier attempt has left the complete copy {}; try again, and delete that if you do not need it", .0.display())]
    Taken(PathBuf),
    #[error("the copy is not verified")]
    Unverified,
    #[error("cannot read from node {node}: {reason}")]
    Source { node: String, reason: String },
    #[error("cannot run the backup command: {0}")]
    NotRun(io::Error),
    #[error("the backup command exited with code {code}: {output}")]
    Command { code: i32, output: String },
    #[error(transparent)]
    NotStopped(io::Error),
    #[error("the containers were stopped for {0} s without a finished backup, and have been started again")]
    StoppedTooLong(u64),
    #[error("not all containers have stopped within {0} s, so the others have been started again")]
    StillRunning(u64),
    #[error("no copy of one moment could be made: {}. {}", .0, .0.remedy())]
    NoMoment(#[from] Obstacle),
    #[error(
        "restic has missed {path:?} of the claim {claim} while the pod ran, so the backup was discarded; try again"
    )]
    NotInParent { claim: String, path: String },
    #[error(transparent)]
    Image(io::Error),
    #[error("{}: {error}", .path.display())]
    File { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Tree(#[from] TreeError),
    #[error(transparent)]
    Restic(#[from] ResticError),
    #[error("the job was interrupted: {0}")]
    Interrupted(#[from] io::Error),
}

impl JobError {
    fn at(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |error| Self::File { path, error }
    }

    fn cause(&self) -> Cause {
        match self {
            Self::Source { .. } | Self::Interrupted(_) | Self::NotMounted => Cause::Connection,
            Self::Tree(TreeError::Stream(_)) => Cause::Connection,
            Self::Restic(ResticError::Vault(error)) if error.is_connection() => Cause::Connection,
            Self::Restic(ResticError::Vault(error)) if error.concerns_repository() => Cause::Repository,
            Self::Restic(ResticError::Failed(_)) => Cause::Repository,
            Self::NotStopped(_) => Cause::NotStopped,
            Self::Tree(TreeError::NoSpace { .. }) => Cause::NoSpace,
            Self::Restic(ResticError::NoSpace { .. } | ResticError::NoSpaceForHoles(_)) => Cause::NoSpace,
            _ => Cause::Other,
        }
    }

    /// At least this much more space would have been needed.
    fn missing_bytes(&self) -> u64 {
        let restic = match self {
            Self::Tree(TreeError::NoSpace { missing_bytes, .. }) => return *missing_bytes,
            Self::Restic(ResticError::NoSpaceForHoles(error)) => &**error,
            Self::Restic(error) => error,
            _ => return 0,
        };
        match restic {
            ResticError::NoSpace { free_bytes, needed_bytes, .. } => needed_bytes.saturating_sub(*free_bytes),
            _ => 0,
        }
    }

    /// Whether to keep the partial copy. One that has filled its disk must go at once.
    fn is_resumable(&self) -> bool {
        !matches!(self, Self::Taken(_) | Self::Tree(TreeError::NoSpace { .. }) | Self::Restic(_) | Self::File { .. })
    }
}

struct Worker {
    transport: Transport,
    machine: Arc<dyn Machine>,
    /// The agent's directory.
    agent: PathBuf,
    /// By ticket.
    offers: Mutex<HashMap<String, Offer>>,
    /// The directories that jobs are changing.
    locks: Mutex<HashMap<PathBuf, Weak<tokio::sync::Mutex<()>>>>,
    /// Held during a freeze. Two sets may share a pod, and the end of one freeze would end the other.
    pause_turn: Arc<Mutex<()>>,
}

/// Registers the handlers for jobs, and for the nodes that read offered directories.
pub fn serve(transport: &Transport, agent: PathBuf, machine: Arc<dyn Machine>) {
    if let Some(volumes) = machine.volume_directory() {
        let machine = machine.clone();
        drop(phalanx_sys::spawn_blocking(move || aside::remove_leftovers(&volumes, &*machine)));
    }

    let worker = Arc::new(Worker {
        transport: transport.clone(),
        machine,
        agent,
        offers: Mutex::default(),
        locks: Mutex::default(),
        pause_turn: Arc::default(),
    });
    copies::serve(&worker);

    transport.serve_stream(PATH, move |peer, header, send, receive| {
        let worker = worker.clone();
        async move {
            let mut outbox = Outbox(send);
            let mut inbox = Inbox::new(receive);
            let result = worker.run(&peer.node, &header, &mut inbox, &mut outbox).await;
            let report = result.unwrap_or_else(|error| Report::Failed {
                message: error.to_string(),
                is_resumable: error.is_resumable(),
                cause: error.cause(),
                missing_bytes: error.missing_bytes(),
            });

            // These fail only if the leader no longer waits.
            let _ = outbox.send(&report).await;
            let _ = outbox.0.finish().await;
        }
    });
}

impl Worker {
    async fn run(&self, peer: &str, header: &[u8], inbox: &mut Inbox, outbox: &mut Outbox) -> Result<Report, JobError> {
        if !self.machine.is_server(peer) {
            return Err(JobError::NotServer);
        }

        let job: Job = serde_json::from_slice(header).map_err(io::Error::from)?;
        let mounts: BTreeSet<PathBuf> = job.directories().into_iter().filter_map(|path| mount_point(path)).collect();
        if mounts.is_empty() {
            return Box::pin(self.run_job(job, inbox, outbox)).await;
        }

        let pins = blocking(move || Pins::new(mounts)).await?;
        let result = Box::pin(self.run_job(job, inbox, outbox)).await;
        blocking(move || pins.check()).await?;
        result
    }

    async fn run_job(&self, job: Job, inbox: &mut Inbox, outbox: &mut Outbox) -> Result<Report, JobError> {
        if let Job::Pull { from, ticket, into } = job {
            return self.pull(&from, ticket, into, inbox, outbox).await;
        }
        if let Job::BackupMoment(set) = job {
            return Box::pin(self.back_up_moment(set, inbox, outbox)).await;
        }
        tokio::select! {
            result = self.run_without_commands(job, outbox) => result,
            () = inbox.closed() => Err(io::Error::from(io::ErrorKind::ConnectionAborted).into()),
        }
    }

    async fn run_without_commands(&self, job: Job, outbox: &mut Outbox) -> Result<Report, JobError> {
        let machine = self.machine.clone();
        match job {
            Job::Offer { path, to, ticket } => self.offer(path, to, ticket, outbox).await,
            Job::Pull { .. } | Job::BackupMoment(_) => Err(io::Error::from(io::ErrorKind::InvalidInput).into()),
            Job::Restore { access, snapshot, into, is_needed } => {
                self.restore(&access, &snapshot, into, is_needed).await
            }
            Job::Backup(backup) => self.back_up(*backup, outbox).await.map(Report::Saved),
            Job::BackupStopped(set) => self.back_up_stopped(set, outbox).await.map(Report::Saved),
            Job::Execute(execution) => match machine.execute(&execution).await.map_err(JobError::NotRun)? {
                (0, _) => Ok(Report::Done),
                (code, output) => Err(JobError::Command { code, output }),
            },
            Job::Remove { path } => {
                let guard = self.lock(&path).await?;
                blocking(move || {
                    let _guard = guard;
                    machine.remove(&path).map_err(JobError::at(&path))?;
                    Ok(Report::Done)
                })
                .await
            }
            Job::Deleted(job) => blocking(move || deleted::run(&*machine, job)).await,
            Job::Exists { path } => blocking(move || directories::exists(&path)).await.map(Report::Answer),
            Job::IsUsed { namespace, claim } => {
                blocking(move || Ok(machine.is_used(&namespace, &claim))).await.map(Report::Answer)
            }
            Job::Find { parents, namespace, claim } => {
                blocking(move || directories::find(&parents, &namespace, &claim)).await.map(Report::Found)
            }
            Job::Identify { path } => {
                let path = existing(path).await?;
                blocking(move || directories::identify(&path)).await.map(Report::Identity)
            }
            Job::Rename { from, to } => blocking(move || directories::rename(&from, &to)).await.map(|()| Report::Done),
            Job::Create { path } => blocking(move || directories::create(&path)).await.map(|()| Report::Done),
            Job::CheckImages(images) => {
                let check = move || images.iter().try_for_each(|image| machine.check_image(image));
                blocking(move || check().map_err(JobError::Image)).await.map(|()| Report::Done)
            }
        }
    }

    async fn restore(
        &self,
        access: &Access,
        snapshot: &str,
        into: Target,
        is_needed: bool,
    ) -> Result<Report, JobError> {
        let draft = self.draft(&into).await?;
        let machine = self.machine.clone();
        let (draft, reserve_bytes) = blocking(move || {
            let reserve = draft.begin_empty(&*machine)?;
            Ok((draft, if is_needed { reserve.eviction_bytes } else { reserve.total_bytes() }))
        })
        .await?;

        let restored = restic::restore(&self.transport, &self.agent, access, snapshot, &draft.partial, reserve_bytes);
        let restored = restored.await?;

        let machine = self.machine.clone();
        blocking(move || draft.complete_from(&restored, into.capacity_bytes, &*machine)).await?;
        Ok(Report::Done)
    }

    async fn draft(&self, into: &Target) -> Result<Draft, JobError> {
        directories::check(&into.path)?;
        let guard = self.lock(&partial_of(&into.path)).await?;
        Ok(Draft::new(into, guard))
    }

    /// Waits until no other job changes this directory. A canceled job's thread may still be finishing a write.
    async fn lock(&self, path: &Path) -> Result<OwnedMutexGuard<()>, JobError> {
        directories::check(path)?;
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(path).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(path.to_owned(), Arc::downgrade(&lock));
            lock
        };

        Ok(lock.lock_owned().await)
    }
}

/// Returns the path of a volume that is to be read. Without this check, a lost volume could be saved as an empty one.
async fn existing(path: PathBuf) -> Result<PathBuf, JobError> {
    blocking(move || match directories::exists(&path)? {
        true => Ok(path),
        false => Err(JobError::Missing(path)),
    })
    .await
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, JobError> + Send + 'static,
) -> Result<T, JobError> {
    phalanx_sys::spawn_blocking(work).await.map_err(io::Error::from)?
}
