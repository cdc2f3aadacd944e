//! [`ReceiptStorage`]: one record for each idempotent call that an entity remembers beyond the first minutes.

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::{Claim, StorageError};

/// How many ids one lookup has at most. Their receipts fit one message between nodes.
pub(crate) const RECEIPTS_FOUND_MAX: usize = 32;
/// How many receipts are added at a time at most.
pub(crate) const RECEIPTS_ADDED_MAX: usize = 1_000;

/// The part of a [`Storage`](super::Storage) that keeps older receipts. The rules of that trait apply here too.
///
/// A *receipt* has the reply to an idempotent call. It is first saved with its entity, and moves here after five minutes.
/// It is written once, read by its key and id, and deleted by its time.
pub trait ReceiptStorage: Send + Sync {
    /// Adds up to 1,000 receipts of a key durably. No id occurs twice. An earlier receipt with the same id has expired or
    /// is a copy, and may be replaced.
    fn add_receipts<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        receipts: &'a [ReceiptRecord],
    ) -> BoxFuture<'a, Result<(), StorageError>>;

    /// Returns the values of the key's receipts that have one of up to 32 ids, in any order and even if they have expired.
    /// `None` means that the key has no receipts at all, which spares it further lookups.
    fn find_receipts<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        ids: &'a [u64],
    ) -> BoxFuture<'a, Result<Option<Vec<Bytes>>, StorageError>>;

    /// Deletes some of the shard's receipts that have expired before `now_ms`. It may delete those of other shards too.
    fn sweep_receipts<'a>(&'a self, claim: &'a Claim, now_ms: u64) -> BoxFuture<'a, Result<Swept, StorageError>>;
}

/// One receipt in a [`ReceiptStorage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReceiptRecord {
    /// A hash of the message's type and the idempotency key.
    pub id: u64,
    /// When it may be deleted, in milliseconds since 1970. It fits an `i64`.
    pub expiry_ms: u64,
    /// It is opaque, and has less than 64 KiB.
    pub value: Bytes,
}

impl ReceiptRecord {
    /// Creates a receipt from its fields.
    pub fn new(id: u64, expiry_ms: u64, value: Bytes) -> Self {
        Self { id, expiry_ms, value }
    }
}

/// The result of [`ReceiptStorage::sweep_receipts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Swept {
    /// The shard has no receipts, so it is not swept again until it adds one.
    Empty,
    /// The remaining receipts have not expired.
    Done,
    /// It has deleted some, and there may be more to delete.
    Partly,
    /// Like `Partly`, but it has deleted receipts before their time for lack of room. That is reported.
    Early,
}
