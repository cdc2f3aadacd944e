//! The store: one revisioned key-value map (etcd's model), replicated by Raft, read and watched from memory.
//!
//! ```text
//!   objects, controllers             the only callers; they see `trait Store` and the types of this file
//!        │ txn            │ get, range, watch
//!        ▼                ▼
//!   ReplicatedStore ── raft ── state (pure: apply(Command) -> Response; keys, revision, history) ── watch hub
//!        │               │
//!        │ network       ├── log       redb, one writer thread, fsync before acknowledgement; checksums
//!        ▼               └── snapshot  checksummed files, renamed into place
//!   other servers
//! ```
//! Values may be encrypted between the server that writes them and the one that reads them (`encryption`), so no key is
//! needed on disk or in transit. A witness receives the whole log encrypted (`witness_log`).
//!
//! The revision grows by one with every transaction that changes something, and all its changes share that revision. A
//! transaction that changes nothing gets none. Rewriting identical bytes counts as a change.
//!
//! Must never expose an openraft type outside this crate, nor read the clock or draw a random number while applying an
//! entry.
#![forbid(unsafe_code)]

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A point in the history of the store: 0 is the empty store, every transaction that changes something adds one.
pub type Revision = u64;

/// A server's Raft ID. It never changes and is never reused.
pub type ServerId = u64;

/// The first ID of witnesses, which vote and keep the end of the log, but no state. Server IDs stay below it and IDs
/// are never reused, so a witness never becomes a full server.
pub const WITNESS_IDS: ServerId = 1 << 32;

/// Whether `id` belongs to a witness.
pub fn is_witness(id: ServerId) -> bool {
    id >= WITNESS_IDS
}

/// The maximum bytes of keys and values that one [`Txn`] may write. Kubernetes limits a request body to 3 MiB.
pub const TXN_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Most compares and operations together in one [`Txn`].
pub const TXN_OPS_MAX: usize = 4_096;
/// The maximum length of a key in bytes.
pub const KEY_BYTES_MAX: usize = 1_024;

/// A key with its value and revisions. Cheap to clone: key and value are shared, not copied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    pub key: Arc<str>,
    pub value: Bytes,
    /// The revision that created the key (since it was last absent).
    pub create_revision: Revision,
    /// The revision that last wrote it; in a delete event, the revision of the deletion.
    pub mod_revision: Revision,
    /// The number of writes since creation, starting at 1; 0 in a delete event.
    pub version: u64,
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consistency {
    /// Sees every write acknowledged before the read began, on whichever server (Raft's ReadIndex, Raft thesis 6.4).
    /// A cluster's only server needs no round trip for that.
    Linearizable,
    /// Reads what this server has applied, without contacting others. May be stale.
    Local,
}

/// The keys from `start` (inclusive) to `end` (exclusive; empty means no upper bound), in order of their bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeRequest {
    pub start: String,
    pub end: String,
    /// The maximum number of keys; 0 means all. For the next page, pass the last key to [`RangeRequest::after`].
    pub limit: usize,
    /// Read the store as of this revision; `None` means now. Use it for consistent pagination.
    pub revision: Option<Revision>,
    /// Leave the values out.
    pub keys_only: bool,
    /// See [`RangeRequest::uncounted`].
    #[serde(default)]
    pub is_uncounted: bool,
}

impl RangeRequest {
    /// All keys that begin with `prefix`.
    pub fn prefix(prefix: &str) -> RangeRequest {
        RangeRequest { start: prefix.to_owned(), end: prefix_end(prefix), ..RangeRequest::default() }
    }

    /// At most `limit` keys.
    pub fn limit(mut self, limit: usize) -> RangeRequest {
        self.limit = limit;
        self
    }

    /// Lets [`RangeResult::count`] be too low, so that a page of the present takes no longer in a large range.
    pub fn uncounted(mut self) -> RangeRequest {
        self.is_uncounted = true;
        self
    }

    /// As of `revision`.
    pub fn at(mut self, revision: Revision) -> RangeRequest {
        self.revision = Some(revision);
        self
    }

    /// Only keys after `key`, for the next page.
    pub fn after(mut self, key: &str) -> RangeRequest {
        self.start = format!("{key}\0");
        self
    }
}

/// The first string after all strings that begin with `prefix`; empty (no upper bound) if there is none.
pub fn prefix_end(prefix: &str) -> String {
    let mut end = prefix.to_owned();
    while let Some(last) = end.pop() {
        // Code points sort like their UTF-8 bytes. Surrogates are not characters, and are skipped.
        let next = if last == '\u{D7FF}' { Some('\u{E000}') } else { char::from_u32(u32::from(last) + 1) };
        if let Some(next) = next {
            end.push(next);
            return end;
        }
    }
    end
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeResult {
    pub kvs: Vec<KeyValue>,
    /// The range has more keys after the last one returned.
    pub more: bool,
    /// Keys in the whole range, also those that `limit` left out.
    pub count: usize,
    /// The revision that was read: the one asked for, or the store's at that moment.
    pub revision: Revision,
}

/// If all `compares` hold, run `success`, else `failure`; atomically, at one revision.
///
/// Operations run in order and see the effect of those before them. A key may be written once in one transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    pub compares: Vec<Compare>,
    pub success: Vec<Op>,
    pub failure: Vec<Op>,
}

impl Txn {
    /// Create `key`; when it exists the transaction fails and its one response is the present [`OpResponse::Get`].
    pub fn create(key: impl Into<String>, value: impl Into<Bytes>) -> Txn {
        let key = key.into();
        Txn {
            compares: vec![Compare::Absent { key: key.clone() }],
            failure: vec![Op::Get { key: key.clone() }],
            success: vec![Op::Put { key, value: value.into() }],
        }
    }

    /// Replace `key` if it was last written at `revision`; else fail with the present [`OpResponse::Get`].
    pub fn replace(key: impl Into<String>, value: impl Into<Bytes>, revision: Revision) -> Txn {
        let key = key.into();
        Txn {
            compares: vec![Compare::ModRevision { key: key.clone(), equals: revision }],
            failure: vec![Op::Get { key: key.clone() }],
            success: vec![Op::Put { key, value: value.into() }],
        }
    }

    /// Remove `key` if it was last written at `revision`; else fail with the present [`OpResponse::Get`].
    pub fn remove(key: impl Into<String>, revision: Revision) -> Txn {
        let key = key.into();
        Txn {
            compares: vec![Compare::ModRevision { key: key.clone(), equals: revision }],
            failure: vec![Op::Get { key: key.clone() }],
            success: vec![Op::Delete { key }],
        }
    }

    /// Writes `key`, replacing any existing value.
    pub fn put(key: impl Into<String>, value: impl Into<Bytes>) -> Txn {
        Txn { success: vec![Op::Put { key: key.into(), value: value.into() }], ..Txn::default() }
    }

    /// Removes `key` if it exists.
    pub fn delete(key: impl Into<String>) -> Txn {
        Txn { success: vec![Op::Delete { key: key.into() }], ..Txn::default() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Compare {
    /// The key was last written at `equals`; 0 means that it must not exist.
    ModRevision { key: String, equals: Revision },
    /// The key exists, whatever its revision.
    Exists { key: String },
    /// The key does not exist.
    Absent { key: String },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    Put {
        key: String,
        value: Bytes,
    },
    /// No change (and no revision) when the key is absent.
    Delete {
        key: String,
    },
    Get {
        key: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnResult {
    /// Whether the compares held: `success` ran, else `failure`.
    pub succeeded: bool,
    /// The revision that the changes got, or the store's revision when nothing changed.
    pub revision: Revision,
    /// One for each operation that ran, in order.
    pub responses: Vec<OpResponse>,
}

impl TxnResult {
    /// The key's state from the first operation: the value that was put or read, or `None` after a delete.
    pub fn first(&self) -> Option<&KeyValue> {
        match self.responses.first()? {
            OpResponse::Put { kv, .. } => Some(kv),
            OpResponse::Get { kv } => kv.as_ref(),
            OpResponse::Delete { .. } => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResponse {
    Put { kv: KeyValue, prev: Option<KeyValue> },
    Delete { prev: Option<KeyValue> },
    Get { kv: Option<KeyValue> },
}

/// This server's view of the leadership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leadership {
    pub leader: Option<ServerId>,
    pub term: u64,
    /// Raft considers this server the leader, and an entry of its own term is applied. It may be partitioned and
    /// unaware of a successor.
    pub in_office: bool,
    /// It is `in_office` *and* a quorum responded recently, so no other server can be the leader. With distant servers
    /// that is only likely; [`ReplicatedStore::heard_ago`] gives proof.
    pub is_self: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// Not yet part of any cluster: neither bootstrapped nor added.
    Uninitialized,
    Learner,
    Follower,
    Candidate,
    Leader,
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: ServerId,
    /// The node's name, by which the transport reaches it.
    pub name: String,
    /// `host:port`.
    pub addr: String,
    /// Whether it votes. Otherwise it is a learner that is still catching up.
    pub voter: bool,
}

/// The store's status, as shown by `phalanx status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreStatus {
    pub server_id: ServerId,
    pub name: String,
    pub role: Role,
    pub term: u64,
    pub leader: Option<ServerId>,
    /// Index of the last log entry that is in the state.
    pub applied_index: u64,
    /// Index of the last entry in the log, committed or not.
    pub last_log_index: u64,
    /// Index of the last entry that the newest snapshot holds.
    pub snapshot_index: u64,
    pub revision: Revision,
    /// The oldest revision that can still be read. A watch may start after it.
    pub oldest_revision: Revision,
    pub keys: u64,
    /// Bytes of all current keys and values.
    pub bytes: u64,
    pub members: Vec<Member>,
    /// A message that explains why this server rejects writes or cannot catch up; `None` if neither is the case.
    pub read_only: Option<String>,
    /// Its log cannot accept replicated entries, so it does not count toward a quorum. Low disk space alone does not
    /// cause this.
    #[serde(default)]
    pub is_stuck: bool,
    /// Free space on the store's disk; `None` until it is first measured.
    #[serde(default)]
    pub free_bytes: Option<u64>,
    /// The entry after which the log starts, and its last entry, each as term, leader and index. They compare like Raft
    /// log IDs. A server whose log ends before a witness's log starts cannot catch up from that witness.
    #[serde(default)]
    pub log_begins: [u64; 3],
    #[serde(default)]
    pub log_ends: [u64; 3],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchEventKind {
    Put,
    Delete,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    pub kind: WatchEventKind,
    /// The new state; for a deletion the key with an empty value and the revision of the deletion.
    pub kv: KeyValue,
    /// The key's previous state.
    pub prev: Option<KeyValue>,
}

/// All events in the watched range after the previous batch, up to and including `revision`.
/// What one transaction changed is never split between two batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchBatch {
    pub revision: Revision,
    pub events: Vec<WatchEvent>,
}

/// Why a watch ended. The watcher lists again and watches from the list's revision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The watcher was too slow, and its next events were dropped from the history.
    #[error("the watch fell behind: it needs revision {wanted}, and the history begins at {oldest}; list again")]
    Lagged { wanted: Revision, oldest: Revision },
    /// The history was replaced under it, because this server received a snapshot from the leader.
    #[error(
        "the watch's history was compacted: it needs revision {wanted}, and the history begins at {oldest}; list again"
    )]
    Compacted { wanted: Revision, oldest: Revision },
    #[error("the store is closed")]
    Closed,
}

/// Why a request to the store failed. Each message states what happened and what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum StoreError {
    /// No leader could be reached within the deadline. Nothing was written: retry.
    #[error(
        "the store has no reachable leader (one needs more than half of the servers): {reason}; retry, and \
         see `phalanx status` if this persists"
    )]
    Unavailable { reason: String },
    /// The outcome is not known: the transaction may have been applied, once, or not. Read before trying again.
    #[error("no answer within {deadline_ms} ms: the write may or may not have been applied; read before you retry")]
    Unknown { deadline_ms: u64 },
    #[error("revision {wanted} is no longer readable, the oldest is {oldest}; list again")]
    Compacted { wanted: Revision, oldest: Revision },
    /// A revision that this server has not reached yet.
    #[error("revision {wanted} is in the future, the store is at {current}")]
    FutureRevision { wanted: Revision, current: Revision },
    #[error("the transaction is too large: {what} is {actual}, the limit is {limit}")]
    TooLarge { what: String, actual: usize, limit: usize },
    #[error("the transaction is not valid: {reason}")]
    Invalid { reason: String },
    /// The leader lacks disk space or memory, and rejects the write. `reason` includes the server's name.
    #[error("{reason}")]
    DiskFull { server: ServerId, reason: String },
    /// The store of a server has stopped. `reason` includes the server's name.
    #[error("{reason}")]
    Corrupt { server: ServerId, reason: String },
    #[error("the store is closed")]
    Closed,
    /// This server lacks the key for a value. The error is always local, never forwarded.
    #[error("{reason}")]
    Encrypted { reason: String },
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Uninitialized => "uninitialized",
            Role::Learner => "learner",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
            Role::Stopped => "stopped",
        })
    }
}

/// The interface of the store for all higher layers.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// One key, and the store's revision at that moment.
    async fn get(&self, key: &str, consistency: Consistency) -> Result<(Option<KeyValue>, Revision), StoreError>;

    /// A range of keys, now or at an older revision.
    async fn range(&self, request: RangeRequest, consistency: Consistency) -> Result<RangeResult, StoreError>;

    /// Runs one transaction, forwarding it to the leader if necessary. Returns once a quorum has it on disk *and this
    /// server has applied it*, so that a later local read sees it.
    async fn txn(&self, txn: Txn) -> Result<TxnResult, StoreError>;

    /// Many independent transactions in as few log entries as possible: one network round and one disk write for thousands.
    /// Each succeeds or fails for itself and gets its own revision; results are in the order of `txns`. After an error the
    /// first of them may have been applied: those that filled whole entries of the log.
    async fn txn_many(&self, txns: Vec<Txn>) -> Result<Vec<TxnResult>, StoreError>;

    /// Events of the keys from `start` to `end` (exclusive; empty means no upper bound) with a revision of `from` or higher,
    /// without gap or duplicate; 0 means from now on. [`StoreError::Compacted`] when `from` is older than the history.
    /// If `from` is in the future, the watch waits for it.
    fn watch(&self, start: String, end: String, from: Revision) -> Result<Watch, StoreError>;

    /// Discards the history before `upto` on all servers. Older revisions can no longer be read or watched.
    async fn compact(&self, upto: Revision) -> Result<(), StoreError>;

    /// The revision that this server has applied.
    fn revision(&self) -> Revision;

    fn status(&self) -> StoreStatus;

    /// Subscribes to leadership changes.
    fn leadership(&self) -> tokio::sync::watch::Receiver<Leadership>;

    /// Subscribes to the reason why this server has stopped applying the log, if it has. By default it never does, and
    /// the channel is closed.
    fn staleness(&self) -> tokio::sync::watch::Receiver<Option<Stale>> {
        tokio::sync::watch::channel(None).1
    }
}

mod agreement;
mod check;
mod copy;
mod disk;
mod encryption;
mod faults;
mod interval;
mod io_executor;
mod log;
mod lost_entries;
mod machine;
mod memory;
mod network;
mod pace;
mod packed;
mod panics;
mod raft;
mod raft_runtime;
mod reclaim;
mod requests;
mod retry;
mod rows;
mod service;
mod snapshot;
mod start;
mod state;
mod transport;
mod types;
mod watch;
mod wire;
mod witness_log;

pub use copy::{Remains, StoreCopy};
pub use disk::{LAST_RESERVE_BYTES, RESERVE_BYTES, free_bytes};
pub use encryption::envelope::{SECRET_KEY_BYTES, SecretKey};
pub use faults::StoreFaults;
pub use memory::{MemoryNetwork, store_of_one};
pub use network::{RaftService, RaftTransport, SnapshotBody, TransportError};
pub use pace::{ROUND_TRIP_MS_MAX, sync_time};
pub use raft::{Budget, Encryption, EraseError, ReplicatedStore, Stale, Witness};
pub use raft_runtime::chance_from;
pub use snapshot::is_unencrypted_copy;
pub use start::{ElectionTimings, StartError, StoreConfig};
pub use state::HistoryLimits;
pub use transport::QuicTransport;
pub use types::Peer;
pub use watch::Watch;

#[cfg(test)]
mod tests;
