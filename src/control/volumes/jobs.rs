//! What the leader asks of a node. Each job has its own stream, and is canceled when that ends.
//!
//! The header is a [`Job`]. Both directions then carry one JSON value on each line.

use std::io;
use std::path::{Path, PathBuf};

use phalanx_api::volume_data::{Basis, DeletedClaim, Snapshot};
use phalanx_transport::{RecvStream, SendStream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

use crate::restic::Saved;
use crate::tree::Pass;
use crate::vault::Access;

/// The transport path of jobs. Only servers may use it.
pub const PATH: &str = "volumes/jobs";
/// The ending of the name of an incomplete copy.
pub const PARTIAL: &str = ".partial";
/// A longer line ends the job.
const LINE_BYTES_MAX: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
pub enum Job {
    /// Lets the node `to` read a directory with `ticket`, from [`Report::Done`] until the job ends.
    Offer {
        path: PathBuf,
        to: String,
        ticket: String,
    },
    /// Copies an offered directory, by [`Command`]s.
    Pull {
        from: String,
        ticket: String,
        into: Target,
    },
    Restore {
        access: Access,
        snapshot: String,
        into: Target,
        /// Whether the claim has no other data. It may then take all space up to the node's eviction threshold.
        #[serde(default)]
        is_needed: bool,
    },
    Backup(Box<Backup>),
    Execute(Execution),
    Remove {
        path: PathBuf,
    },
    /// Asks whether a directory exists.
    Exists {
        path: PathBuf,
    },
    /// Asks whether a pod on the node may still write to a claim.
    IsUsed {
        namespace: String,
        claim: String,
    },
    /// Lists the directories in `parents` that are named after a claim, and are not empty.
    Find {
        parents: Vec<PathBuf>,
        namespace: String,
        claim: String,
    },
    /// Asks what distinguishes a directory from a later one at its path.
    Identify {
        path: PathBuf,
    },
    /// Renames a directory, if it exists.
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    /// Fails if the node's image policy rejects one of the images.
    CheckImages(Vec<String>),
    /// Has one [`Report::Saved`] for each backup, in their order.
    BackupStopped(StoppedBackups),
    BackupMoment(Moment),
    Deleted(DeletedJob),
    /// Creates the empty directory of a replicated volume, unless it exists.
    Create {
        path: PathBuf,
    },
}

impl Job {
    /// The directories that it reads or changes.
    pub fn directories(&self) -> Vec<&PathBuf> {
        match self {
            Self::Offer { path, .. }
            | Self::Remove { path }
            | Self::Exists { path }
            | Self::Identify { path }
            | Self::Create { path }
            | Self::Deleted(DeletedJob::Erase { path, .. } | DeletedJob::MakeRoom { path, .. }) => vec![path],
            Self::Pull { into, .. } | Self::Restore { into, .. } | Self::Deleted(DeletedJob::Revive { into, .. }) => {
                vec![&into.path]
            }
            Self::Backup(backup) => vec![&backup.path],
            Self::BackupStopped(StoppedBackups { backups, .. }) | Self::BackupMoment(Moment { backups, .. }) => {
                backups.iter().map(|backup| &backup.path).collect()
            }
            Self::Find { parents, .. } => parents.iter().collect(),
            Self::Rename { from, to } => vec![from, to],
            Self::Execute(_) | Self::IsUsed { .. } | Self::CheckImages(_) | Self::Deleted(DeletedJob::List { .. }) => {
                Vec::new()
            }
        }
    }
}

/// A job on the data that a node keeps of deleted claims.
#[derive(Serialize, Deserialize)]
pub enum DeletedJob {
    List {
        namespace: String,
        claim: Option<String>,
    },
    /// Renames a claim's directory, and answers whether that was possible.
    Revive {
        id: String,
        into: Target,
    },
    Erase {
        id: String,
        path: PathBuf,
    },
    /// Erases the oldest on the disk that is to get the directory `path`, unless all together hold less than
    /// `missing_bytes`. Answers whether it has erased any.
    MakeRoom {
        path: PathBuf,
        count: usize,
        missing_bytes: u64,
    },
}

#[derive(Serialize, Deserialize)]
pub struct Backup {
    pub access: Access,
    pub path: PathBuf,
    pub labels: Snapshot,
    #[serde(default)]
    pub basis: Option<Basis>,
    #[serde(default)]
    pub stop: Option<Stop>,
}

/// Saves several claims within one stop of all containers that mount any of them. The node starts those again when the
/// job ends in any way.
#[derive(Serialize, Deserialize)]
pub struct StoppedBackups {
    pub namespace: String,
    /// Each names its claim in its labels, and has no `stop` of its own.
    pub backups: Vec<Backup>,
    /// How long the containers may take to stop.
    pub grace_s: u64,
    /// The job fails after this long, even if the leader is frozen.
    pub limit_s: u64,
}

/// Saves several claims as they were at one moment. Lists have one item for each backup, in their order.
///
/// ```text
/// node    reads the claims while pods run   Saved…, and Answer(true) if nothing has changed
/// leader  grants that show those snapshots  Vec<Access>
/// node    pauses, and saves that moment     Done after the pause, Saved…, and Answer(true) if no parent was used
/// leader  grants that show both             Vec<Access>
/// node    compares them                     Answer(true)
/// ```
/// `Answer(true)` ends the job, and means that the latest snapshots may be committed.
#[derive(Serialize, Deserialize)]
pub struct Moment {
    pub namespace: String,
    /// Each names its claim in its labels, and has no `stop`.
    pub backups: Vec<Backup>,
    /// The longest pause.
    pub pause_s: u64,
}

/// The form of [`StoppedBackups`] in which a leader of 0.1.12 asks for one claim.
#[derive(Clone, Serialize, Deserialize)]
pub struct Stop {
    pub namespace: String,
    pub claim: String,
    pub grace_s: u64,
    pub limit_s: u64,
}

/// A directory that a job creates.
#[derive(Clone, Serialize, Deserialize)]
pub struct Target {
    pub path: PathBuf,
    pub capacity_bytes: u64,
    /// Whether nothing else uses its file system, so that no space has to stay free.
    #[serde(default)]
    pub is_alone: bool,
}

/// Where a copy is until it is complete.
pub fn partial_of(path: &Path) -> PathBuf {
    path.with_file_name(format!(".{}{PARTIAL}", path.file_name().unwrap_or_default().display()))
}

/// A shell command in a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Execution {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    pub container: String,
    pub command: String,
}

/// A step of [`Job::Pull`].
#[derive(Serialize, Deserialize)]
pub enum Command {
    Pass,
    /// Gives the copy its final name, and ends the job. The last pass must have been exact.
    Complete,
}

#[derive(Serialize, Deserialize)]
pub enum Report {
    Progress {
        done_bytes: u64,
        total_bytes: u64,
    },
    Passed(Pass),
    Saved(Saved),
    Answer(bool),
    Found(Vec<String>),
    Identity(String),
    Done,
    /// Ends the job. `is_resumable` is false if the partial copy is of no use to another attempt.
    Failed {
        message: String,
        is_resumable: bool,
        #[serde(default)]
        cause: Cause,
        /// With [`Cause::NoSpace`], a lower bound of the space that the job lacks.
        #[serde(default)]
        missing_bytes: u64,
    },
    Deleted(Vec<DeletedClaim>),
}

/// What a failure on a node means for the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// A connection to another node or to the vault has ended, or a replicated volume is not mounted yet. Another attempt
    /// may succeed at once.
    Connection,
    /// The repository may be damaged, or the destination full.
    Repository,
    /// The containers were not stopped.
    NotStopped,
    /// The copy does not fit on its disk.
    NoSpace,
    #[default]
    #[serde(other)]
    Other,
}

/// The sending half of a job's stream.
pub struct Outbox<W = SendStream>(pub W);

impl<W: AsyncWrite + Unpin> Outbox<W> {
    pub async fn send(&mut self, value: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(value)?;
        line.push(b'\n');
        self.0.write_all(&line).await
    }
}

/// The receiving half of a job's stream.
pub struct Inbox<R = RecvStream>(BufReader<R>);

impl<R: AsyncRead + Unpin> Inbox<R> {
    pub fn new(stream: R) -> Self {
        Self(BufReader::new(stream))
    }

    pub async fn next<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = Vec::new();
        (&mut self.0).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await?;
        if line.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        Ok(serde_json::from_slice(&line)?)
    }

    /// Resolves when the other side ends the job, or is gone. Consumes nothing.
    pub async fn closed(&mut self) {
        if self.0.fill_buf().await.is_ok_and(|waiting| !waiting.is_empty()) {
            std::future::pending().await
        }
    }
}
