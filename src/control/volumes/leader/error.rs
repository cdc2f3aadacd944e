//! Why a move, a restore, a clone or a backup failed. Users read these messages on their claims.

use phalanx_api::Status;
use phalanx_api::volume_data::NoLatest;

use crate::jobs::Cause;
use crate::vault::VaultError;

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("it was canceled")]
    Canceled,
    #[error("only local-path and replicated volumes can be saved or cloned, and only local-path ones moved")]
    NotLocal,
    #[error(
        "it is replicated. `phalanx drain` hands it over to its standby, and `phalanx volume restore --into` with \
         --storage-class copies it into another class"
    )]
    Replicated,
    #[error("the replicated volume is changing nodes; try again")]
    Relocated,
    #[error("{0}")]
    NoPrimary(String),
    #[error("no pod has used the volume yet, so it has no data")]
    Unused,
    #[error("the claim or its volume is being deleted")]
    Terminating,
    #[error("the claim has no data yet")]
    NotFilled,

    #[error("the claim or its class has the unknown annotation {0}; correct or remove it")]
    UnknownKey(String),

    #[error("there is no node {0:?}")]
    NoNode(String),
    #[error("the volume's node {0} is no longer in the cluster; name another node for the data with --node")]
    NodeRemoved(String),
    #[error("node {0} cannot copy volumes, because it reports no directory for them")]
    NoVolumeDirectory(String),
    #[error("node {0} is unreachable")]
    Unreachable(String),
    #[error("the connection to node {0} was lost")]
    Lost(String),
    #[error("node {0} has made no progress for too long; check its disk and its network")]
    Stalled(String),
    #[error("node {node}: {message}")]
    OnNode { node: String, message: String, is_resumable: bool, cause: Cause, missing_bytes: u64 },

    #[error("pod {0} would not be recreated, or would lose its work; stop it yourself, or wait until it has finished")]
    Irreplaceable(String),
    #[error("the claim belongs to a pod, and would be deleted with it")]
    Ephemeral,
    #[error("pod {pod} could not run on {node}: {reason}")]
    DoesNotFit { pod: String, node: String, reason: String },
    #[error("pod {pod} would not return: {reason}")]
    WouldNotReturn { pod: String, reason: String },
    #[error("the other replica {0} is not ready, so this one was not stopped")]
    ReplicaDown(String),
    #[error("a pod also uses the claim {0}, which is not moving to the same node; move both with one command")]
    Sibling(String),
    #[error("pod {pod} may not be stopped: {reason} Relax its budget, or scale its workload to zero")]
    Protected { pod: String, reason: String },
    #[error("the claim's pods have not stopped within their grace period")]
    NotStopped,
    #[error("no container that mounts the claim is running, so the backup command cannot run")]
    NoContainer,
    #[error("the files keep changing, so no copy of them is consistent; stop whatever writes to them")]
    Changing,

    #[error(
        "node {0} runs an earlier version, which cannot copy a volume of one moment; upgrade it, or annotate the claim \
         with phalanx.dev/backup-command or phalanx.dev/backup-stop"
    )]
    CannotPause(String),

    #[error("the source claim {0:?} does not exist, or is not bound")]
    NoSource(String),
    #[error("the source is larger than this claim; request at least {0}")]
    TooSmall(String),
    #[error(
        "this namespace has no backup of the claim {0:?}. If the namespace was created again, as after a restore of \
         the cluster, an administrator must annotate it with phalanx.dev/earlier-backups=true"
    )]
    NoBackup(String),
    #[error("the claim {claim:?} has no backup {snapshot:?}; see `phalanx volume backups`")]
    NoSnapshot { claim: String, snapshot: String },
    #[error(
        "the last backup {last} is not available; start all servers, or restore the older one with --snapshot {found}"
    )]
    NotLatest { last: String, found: String },
    #[error(
        "the claim has left {0}, which may be newer. Run `phalanx volume restore` with --from-directory, or with \
         --snapshot, or delete that directory"
    )]
    LeftBehind(String),
    #[error("pod {0} still runs, and may be writing to the old directory; save what it has, and stop it")]
    StillRunning(String),
    #[error("the claim has no node yet; create a pod that uses it")]
    NoPod,
    #[error(
        "this namespace has no data of the deleted claim {0:?}. It has expired or made room for other data, or needs an \
         administrator to annotate the namespace with phalanx.dev/earlier-backups=true"
    )]
    DeletedGone(String),
    #[error("the data of the deleted claim {claim:?} was not found, and node {node} did not answer")]
    DeletedUnknown { claim: String, node: String },
    #[error("the data of the deleted claim {0:?} is still being copied out of its replicated volume; try again")]
    DeletedPending(String),
    #[error("no connected node has a directory of this claim")]
    NoDirectory,
    #[error("the claim has left several directories; delete or rename all but one: {0}")]
    Directories(String),
    #[error("no restore has replaced the claim's directory, or the previous one was deleted")]
    NoPrevious,
    #[error("a pod would stay down, so delete it or scale its workload to zero if you want the undo anyway: {0}")]
    UndoWouldStop(Box<Failure>),
    #[error("a pod would stay down, so choose a node that can run it, or scale its workload to zero first: {0}")]
    RestoreWouldStrand(Box<Failure>),
    #[error(
        "{claim} already has {count} previous directories; delete them with `phalanx volume forget {claim} --previous`"
    )]
    TooManyPrevious { claim: String, count: usize },
    #[error(
        "{why}. Nothing was changed. The restore needs room beside the current data: delete directories of earlier \
         restores with `phalanx volume forget {claim} --previous`, or first move the claim to a larger disk with \
         `phalanx volume move`. Or save the current data with `phalanx volume backup {claim}`, delete the claim, and \
         run `phalanx volume restore {claim} --into {claim} --snapshot ID`; do that for each claim of its set"
    )]
    NoRoomBeside { claim: String, why: Box<Failure> },
    #[error(
        "{why}. Nothing was changed. The restore needs room beside the current data, within the size of the claim: \
         delete directories of earlier restores with `phalanx volume forget {claim} --previous`, raise the claim's \
         request, or restore with --into"
    )]
    NoRoomInside { claim: String, why: Box<Failure> },
    #[error(transparent)]
    NoLatest(#[from] NoLatest),

    #[error("{claim} must be restored with it, but {why}. With --alone, {claim} stays as it is, and may not match")]
    OfSibling { claim: String, why: Box<Failure> },
    #[error("{claim} must be restored with it. Run the command for {claim} instead: {why}")]
    SiblingLineages { claim: String, why: NoLatest },
    #[error("it has not lost its data; add --replace to take it back in time too, which keeps its current directory")]
    NotLost,
    #[error("its snapshot of that backup is gone; choose another backup with --snapshot")]
    NotInSet,
    #[error("it would get data from another moment; name the backup with --snapshot, or undo its later restore first")]
    OtherSet,
    #[error("it has no request; use the current `phalanx volume restore`, or also set its phalanx.dev/restore={0}")]
    NotRequested(String),
    #[error("the directory of {0} has returned in the meantime, so nothing was changed")]
    Reappeared(String),

    #[error(transparent)]
    Vault(#[from] VaultError),
    #[error("{}", .0.message)]
    Store(#[from] Status),
}

impl Failure {
    /// This failure of `claim`, as the cause for another claim of its set.
    pub fn of_sibling(self, claim: &str) -> Self {
        let claim = claim.to_owned();
        match self {
            Self::NoLatest(why @ (NoLatest::Lineages(_) | NoLatest::Apart { .. })) => {
                Self::SiblingLineages { claim, why }
            }
            why => Self::OfSibling { claim, why: Box::new(why) },
        }
    }

    pub fn cause(&self) -> Cause {
        match self {
            Self::Unreachable(_) | Self::Lost(_) => Cause::Connection,
            Self::Vault(error) if error.is_connection() => Cause::Connection,
            Self::Vault(error) if error.concerns_repository() => Cause::Repository,
            Self::OnNode { cause, .. } => *cause,
            _ => Cause::Other,
        }
    }

    /// Whether another attempt can use the partial copy.
    pub fn is_resumable(&self) -> bool {
        !matches!(
            self,
            Self::Canceled
                | Self::NotLost
                | Self::NoRoomBeside { .. }
                | Self::NoRoomInside { .. }
                | Self::OnNode { is_resumable: false, .. }
        )
    }
}
