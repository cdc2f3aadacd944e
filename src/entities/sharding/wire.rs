//! The messages between callers, hosts and the coordinator. New fields go at the end, with defaults.

use bytes::Bytes;
use phalanx_actors::{Exit, Trace};
use phalanx_transport::{Packed, RemoteAddress};
use serde::{Deserialize, Serialize};

use crate::entity::Cause;
use crate::error::StateError;
use crate::history::Stamp;
use crate::storage::{Claim, StorageError};
use crate::table::{KindSpec, Mode, SessionId, Table};

/// The path of the coordinator and of saved state, on every server.
pub(crate) const COORDINATOR_PATH: &str = "sharding/coordinator";
/// The path of a host.
pub(crate) const HOST_PATH: &str = "sharding/host";

/// Why a server did not do what a host requested.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Denial {
    /// The request may succeed later, or on another server.
    Retry(String),
    /// The node may not take part.
    Forbidden,
    /// The session or the assignment has ended.
    Ended,
    /// Another instance has changed the state since this one read it.
    Conflict,
    /// The request cannot succeed.
    Failed(String),
}

/// Why a host returns no reply from an actor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Refusal {
    /// The message was not delivered, and may be sent again.
    #[error("{0}")]
    Retry(String),
    /// The message was not delivered, because this version of the actor cannot read it.
    #[error("{0}")]
    Unreadable(String),
    /// The actor exited, or failed to start.
    #[error("the actor exited: {0}")]
    Exited(Exit),
    /// The message may have been handled.
    #[error("{0}")]
    Failed(String),
    #[error("the call timed out")]
    Timeout,
    /// The message was not delivered, because the actor has too many.
    #[error("the actor is busy: {0}")]
    Busy(String),
    /// The message was not delivered, because these actors wait for each other.
    #[error("the call would deadlock: {}", .0.join(" → "))]
    Cycle(Vec<String>),
    /// The message was not delivered, and sending it again soon would not help.
    #[error("{0}")]
    Unavailable(String),
    /// The message may have been handled, and sending it again would get no reply either.
    #[error("{0}")]
    BadReply(String),
    /// The message was handled, but its changes are probably lost.
    #[error("{0}")]
    NotSaved(StateError),
    /// The message was not delivered, because its [`Stamp`] is outdated or not yet known to be current. It has the
    /// receiver's history if that differs.
    #[error("it or its sender has just moved, or the storage of one may have gone back in time")]
    Unconfirmed(Option<u64>),
}

impl Refusal {
    pub fn of_read(error: StorageError) -> Self {
        match error {
            // The next owner can load it, or has begun to.
            StorageError::Fenced | StorageError::Unavailable(_) | StorageError::Rewound(_) => {
                Self::Retry(error.to_string())
            }
            _ => Self::Unavailable(format!("cannot load its state: {error}")),
        }
    }

    pub fn undecodable(error: &dyn std::fmt::Display) -> Self {
        Self::Unavailable(format!("cannot decode its saved state: {error}; deploy code that can, or replace the state"))
    }
}

/// An encoded reply, or why there is none.
pub(crate) type Outcome = Result<Bytes, Refusal>;

/// Opens a session. It is repeated until the session is in the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Open {
    /// How many sessions this process has had, so that a repeated request finds the same session and a later one does
    /// not.
    pub serial: u64,
    pub lease_ms: u64,
    pub kinds: Vec<KindSpec>,
    /// Whether the host supports outbox records, as all do from 0.1.12 on.
    #[serde(default)]
    pub is_upgraded: bool,
}

/// Extends the lease of a session, and reports the host's progress.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Renew {
    pub session: SessionId,
    pub is_leaving: bool,
    /// The shards that have stopped, and will not start again under the same token.
    pub released: Vec<ShardToken>,
    /// The version of each of the [`Open::kinds`], which the record of a long-lived session may lack.
    #[serde(default)]
    pub versions: Vec<u32>,
    /// See [`Open::is_upgraded`].
    #[serde(default)]
    pub is_upgraded: bool,
}

/// One assignment of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardToken {
    pub kind: String,
    pub number: u16,
    pub token: u64,
}

impl From<&Claim> for ShardToken {
    fn from(claim: &Claim) -> Self {
        Self { kind: Mode::Sharded.kind(&claim.name), number: claim.shard, token: claim.token }
    }
}

/// Ends a session whose actors have all stopped.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Close {
    pub session: SessionId,
}

/// The epoch of a coordinator, and the number of changes that it has published.
pub(crate) type Version = (u64, u64);

/// Waits for a table other than `known`. The reply is `None` if there is none for a while.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Follow {
    pub known: Version,
}

/// Reads the saved state of a key, with its revision.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Load {
    pub shard: ShardToken,
    pub key: String,
}

/// Replaces or deletes the saved state of a key, if it still has the revision `expected`. Returns the new revision.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Save {
    pub shard: ShardToken,
    pub key: String,
    pub expected: u64,
    /// Unique under the token, so that a repeated request recognizes its own write.
    pub write: u64,
    /// `None` deletes the state. So does an empty value, which stays as a tombstone that rejects earlier writes.
    pub value: Option<Bytes>,
    /// The state may not grow if all actors together have saved this many bytes.
    #[serde(default)]
    pub quota: Option<u64>,
}

/// A call, as a [pipe](crate::pipe) carries it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    pub kind: String,
    pub key: String,
    pub timeout_ms: u64,
    /// The caller is an actor. A shard that waits for its calls in flight still admits this one, since they may be
    /// waiting for it.
    pub is_nested: bool,
    /// The caller is an actor that handles nothing else until it has the reply.
    pub is_blocking: bool,
    /// It is answered when it is queued.
    pub is_one_way: bool,
    pub idempotency_key: Option<String>,
    /// The description of the caller's span.
    pub span: Option<String>,
    pub trace: Option<Trace>,
    pub message: Packed,
    #[serde(default)]
    pub origin: Origin,
    /// Set if an entity or its shard has made the request.
    #[serde(default)]
    pub stamp: Option<Box<Stamp>>,
}

/// What an entity needs to know about a call that may be repeated.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// A hash of the message's content, which a repetition must match.
    pub digest: Option<u64>,
    /// The idempotency key is derived from what the calling handler handles.
    pub is_derived: bool,
    /// The receipt must be kept while this is pending, and for `window_ms`.
    pub cause: Option<Cause>,
    pub window_ms: u64,
    /// An earlier attempt was lost with its node.
    pub is_repeated: bool,
    /// For how long the receipt is kept if there is room; 0 unless that is longer than `window_ms`.
    #[serde(default)]
    pub long_window_ms: u64,
}

/// Identifies a call in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CallId {
    /// The calling node.
    pub node: String,
    pub number: u64,
}

/// A call for which an actor is waiting, and the actor and node to which it was sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Wait {
    pub id: CallId,
    pub kind: String,
    pub key: String,
    pub node: String,
}

/// Returns whether a call has begun, and for what its actor is waiting. The reply is `None` unless that holds up the
/// call.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Waits(pub Wait);

/// How 0.1.12 sends a call if it has found no pipe. Its fields are skipped, and it is always refused.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Deliver;

/// Starts an actor if necessary, and returns its address.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Locate {
    pub kind: String,
    pub key: String,
}

macro_rules! requests {
    ($($request:ident => $reply:ty),* $(,)?) => {$(
        impl phalanx_transport::Remote for $request {
            const NAME: &'static str = stringify!($request);
            type Reply = $reply;
        }
    )*};
}
pub(crate) use requests;

requests! {
    Open => Result<SessionId, Denial>,
    Renew => Result<(), Denial>,
    Close => (),
    Follow => Result<Option<(Version, Table)>, Denial>,
    Load => Result<Option<(u64, Bytes)>, Denial>,
    Save => Result<u64, Denial>,
    Deliver => Outcome,
    Waits => Option<(bool, Vec<Wait>)>,
    Locate => Result<RemoteAddress, Refusal>,
}
