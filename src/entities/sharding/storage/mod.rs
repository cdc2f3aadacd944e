//! Where entities keep their state: the [`Storage`] trait, and its implementation on the cluster's own store.

mod built_in;
mod outbox;
mod outbox_records;
mod quota;
mod receipt_records;
mod receipts;
mod server;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

pub use self::built_in::BUILT_IN;
pub(crate) use self::built_in::{BuiltIn, STATE_LIMIT_MAX};
pub(crate) use self::outbox::{OUTBOX_CHANGE_BYTES_MAX, OUTBOX_CHANGES_MAX};
pub use self::outbox::{OutboxChanges, OutboxStorage};
pub(crate) use self::quota::Quota;
pub(crate) use self::receipt_records::{AddReceipts, SweepReceipts};
pub(crate) use self::receipts::{RECEIPTS_ADDED_MAX, RECEIPTS_FOUND_MAX};
pub use self::receipts::{ReceiptRecord, ReceiptStorage, Swept};
pub(crate) use self::server::{Batch, LookupBatch, OutboxBatch, Server, stored_keys};

/// A place for the state of entities, in place of the built-in store. See
/// [`EntityOptions::storage`](crate::EntityOptions::storage).
///
/// For each key it has one [`Record`], and numbered *parts* with the replies of earlier idempotent calls. All values are
/// opaque. The futures are polled on the actors' threads, which come and go, so run connections on a runtime of your
/// own.
///
/// Every method must see the effects of all calls that have returned, from any node. Each may be repeated, and an
/// attempt that has failed may still arrive later.
pub trait Storage: Send + Sync + 'static {
    /// Returns a name such as `postgres`. The cluster refuses to run an entity on a storage with another name than the
    /// one that it first ran on.
    fn name(&self) -> &str;

    /// Returns the maximum size of an entity's encoded state, alarms and undelivered messages. A record's `meta` can add
    /// 8 KiB.
    fn state_bytes_max(&self) -> usize;

    /// Records the token of a shard, and is called before any other method with that claim. Once it has returned, no
    /// save with a lower token may succeed, not even one that has already begun. A node repeats one claim every few
    /// seconds, to check that the storage is usable.
    ///
    /// # Errors
    /// [`StorageError::Fenced`] if a higher token was recorded. [`StorageError::Failed`] if the name was claimed by
    /// another cluster or with another number of shards, because their tokens and wakes would not match.
    fn claim<'a>(&'a self, claim: &'a Claim) -> BoxFuture<'a, Result<(), StorageError>>;

    /// Reads the record of a key.
    fn load<'a>(&'a self, claim: &'a Claim, key: &'a str) -> BoxFuture<'a, Result<Option<Record>, StorageError>>;

    /// Reads one part of a key.
    fn load_part<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        part: u64,
    ) -> BoxFuture<'a, Result<Option<Bytes>, StorageError>>;

    /// Applies a write atomically and durably, and stores its token and sequence number with the record.
    ///
    /// It does nothing, and succeeds, if the record already has the same token and sequence number.
    ///
    /// # Errors
    /// [`StorageError::Fenced`] if the shard has a higher token, or the record a higher pair of token and sequence
    /// number.
    fn save<'a>(&'a self, claim: &'a Claim, write: &'a Write) -> BoxFuture<'a, Result<(), StorageError>>;

    /// Returns up to `limit` of the shard's wakes that follow `after`, in the order of [`Wake`]. Fewer than `limit` means
    /// that there are no more.
    fn wakes<'a>(
        &'a self,
        claim: &'a Claim,
        after: Option<&'a Wake>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<Wake>, StorageError>>;

    /// Returns up to `limit` of the shard's keys that follow `after` and have a non-empty state, each with the size of
    /// that state. They are ordered by their bytes, and fewer than `limit` means that there are no more.
    fn keys<'a>(
        &'a self,
        claim: &'a Claim,
        after: Option<&'a str>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<(String, u64)>, StorageError>>;

    /// Returns where each pending send gets a record of its own. By default all are part of their sender's [`Record`], and
    /// share its limit.
    fn outbox_storage(&self) -> Option<&dyn OutboxStorage> {
        None
    }

    /// Returns where each older receipt gets a record of its own. By default all stay in their entity's parts, which each
    /// activation loads, and the oldest are dropped beyond 16 MiB. A wrapper must forward this method.
    fn receipt_storage(&self) -> Option<&dyn ReceiptStorage> {
        None
    }

    /// Returns the storage's current history. The default, `None`, promises that it never goes back in time while a
    /// member runs. A wrapper must forward this method, and wrap the history's storage too.
    fn current_history(&self) -> BoxFuture<'_, Result<Option<History>, StorageError>> {
        Box::pin(std::future::ready(Ok(None)))
    }
}

/// A period in which a [`Storage`] has lost no write. A failover or a restore begins a new one.
#[derive(Clone)]
#[non_exhaustive]
pub struct History {
    /// It is the same on all nodes, and differs from that of any other period or database.
    pub id: u64,
    /// The storage within this period. Afterward its requests change nothing, and fail with [`StorageError::Rewound`].
    pub storage: Arc<dyn Storage>,
}

impl History {
    /// Creates a history from its fields.
    pub fn new(id: u64, storage: impl Storage) -> Self {
        Self { id, storage: Arc::new(storage) }
    }
}

impl std::fmt::Debug for History {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("History").field("id", &self.id).finish_non_exhaustive()
    }
}

/// One node's right to a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The entity's [name](crate::Entity::NAME).
    pub name: String,
    /// The number of the shard. A key never changes its shard within one cluster.
    pub shard: u16,
    /// The fencing token, which is greater after every move of the shard. It fits an `i64`.
    pub token: u64,
    /// How many shards the entity has in this cluster.
    pub shards: u16,
    /// A random number that identifies the cluster, also after a restore. It fits an `i64`.
    pub cluster: u64,
}

/// What is saved for one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The entity as MessagePack. It is empty if the entity has no state, but still remembers calls.
    pub state: Bytes,
    /// The entity's version, alarms, undelivered messages and latest idempotent calls.
    pub meta: Bytes,
    /// When the entity must next be woken, in milliseconds since 1970. It fits an `i64`.
    pub wake_ms: Option<u64>,
}

/// One atomic change of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The entity's key: any text, including NUL characters.
    pub key: String,
    /// It is greater in each later write under one token, and fits an `i64`.
    pub sequence: u64,
    /// The new record. `None` deletes it.
    pub record: Option<Record>,
    /// A part to add or replace, with its number.
    pub put_part: Option<(u64, Bytes)>,
    /// The numbers of the parts to delete. Some may not exist.
    pub delete_parts: Range<u64>,
}

/// The [`Record::wake_ms`] of a key. Wakes are ordered by time, and then by the bytes of their keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Wake {
    /// In milliseconds since 1970.
    pub at_ms: u64,
    /// The entity's key.
    pub key: String,
}

/// Why a [`Storage`] did not do what was requested.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// Another node has claimed the shard.
    #[error("its storage knows a later fencing token than this node has")]
    Fenced,
    /// The request is repeated. A write may have been applied.
    #[error("its storage is unavailable: {0}")]
    Unavailable(String),
    /// There is no room for the write, which was not applied.
    #[error("{0}")]
    Full(String),
    /// The request cannot succeed until somebody intervenes.
    #[error("{0}")]
    Failed(String),
    /// The [`History`] has ended, for this reason.
    #[error("its storage may have gone back in time: {0}")]
    Rewound(String),
}
