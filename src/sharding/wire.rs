//! The messages between callers, hosts and the coordinator. New fields go at the end, with defaults.

use bytes::Bytes;
use phalanx_actors::Exit;
use phalanx_transport::{Packed, Remote, RemoteAddress};
use serde::{Deserialize, Serialize};

use crate::table::{KindSpec, SessionId, Table};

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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Refusal {
    /// The message was not delivered, and may be sent again.
    Retry(String),
    /// The message was not delivered, because this version of the actor cannot read it.
    Unreadable(String),
    /// The actor exited, or failed to start.
    Exited(Exit),
    /// The message may have been handled.
    Failed(String),
    Timeout,
}

/// Opens a session. It is repeated until the session is in the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Open {
    /// How many sessions this process has had, so that a repeated request finds the same session and a later one does
    /// not.
    pub serial: u64,
    pub lease_ms: u64,
    pub kinds: Vec<KindSpec>,
}

/// Extends the lease of a session, and reports the host's progress.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Renew {
    pub session: SessionId,
    pub is_leaving: bool,
    /// The shards that have stopped, and will not start again under the same token.
    pub released: Vec<ShardToken>,
}

/// One assignment of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardToken {
    pub kind: String,
    pub number: u16,
    pub token: u64,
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
}

/// Delivers a message to an actor, which is started if necessary, and returns its encoded reply.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Deliver {
    pub kind: String,
    pub key: String,
    pub timeout_ms: u64,
    /// The caller is an actor. A shard that waits for its calls in flight still admits this one, since they may be
    /// waiting for it.
    pub is_nested: bool,
    pub message: Packed,
}

/// Starts an actor if necessary, and returns its address.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Locate {
    pub kind: String,
    pub key: String,
}

macro_rules! requests {
    ($($request:ident => $reply:ty),* $(,)?) => {$(
        impl Remote for $request {
            const NAME: &'static str = stringify!($request);
            type Reply = $reply;
        }
    )*};
}

requests! {
    Open => Result<SessionId, Denial>,
    Renew => Result<(), Denial>,
    Close => (),
    Follow => Result<Option<(Version, Table)>, Denial>,
    Load => Result<Option<(u64, Bytes)>, Denial>,
    Save => Result<u64, Denial>,
    Deliver => Result<Bytes, Refusal>,
    Locate => Result<RemoteAddress, Refusal>,
}
