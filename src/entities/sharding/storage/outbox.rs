//! [`OutboxStorage`]: one record for each message that an entity has sent, until it is delivered.

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::{Claim, StorageError, Write};

/// How many records one [`OutboxChanges`] has at most.
pub(crate) const OUTBOX_CHANGES_MAX: usize = 1_000;
/// How many bytes they have at most. A larger record is staged by itself.
pub(crate) const OUTBOX_CHANGE_BYTES_MAX: usize = 512 << 10;

/// The part of a [`Storage`](super::Storage) that keeps pending sends. The rules of that trait apply here too.
///
/// Each key has an *outbox* of opaque records, whose numbers are below 2⁶². A record can exceed
/// [`state_bytes_max`](super::Storage::state_bytes_max) by 8 KiB.
pub trait OutboxStorage: Send + Sync {
    /// Returns the records of a key from the number `first` on, in order. A page should have about a megabyte, and is
    /// empty only if there are no more.
    fn load_outbox<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        first: u64,
    ) -> BoxFuture<'a, Result<Vec<(u64, Bytes)>, StorageError>>;

    /// Like [`Storage::save`](super::Storage::save), and applies `changes` in the same transaction.
    fn save_with_outbox<'a>(
        &'a self,
        claim: &'a Claim,
        write: &'a Write,
        changes: &'a OutboxChanges,
    ) -> BoxFuture<'a, Result<(), StorageError>>;

    /// Applies `changes` atomically and durably, and leaves the key's [`Record`](super::Record) as it is. Changes that
    /// exceed one save are staged in this way, and new messages count only after the save that follows.
    ///
    /// # Errors
    /// [`StorageError::Fenced`] if the shard has a higher token, or unless the key has a record with exactly the claim's
    /// token and this sequence number.
    fn stage_outbox<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        sequence: u64,
        changes: &'a OutboxChanges,
    ) -> BoxFuture<'a, Result<(), StorageError>>;
}

/// Changes of one outbox: up to 1,000, and no number twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OutboxChanges {
    /// The records to add or replace, with their numbers.
    pub put: Vec<(u64, Bytes)>,
    /// The numbers of the records to delete. Some may not exist.
    pub delete: Vec<u64>,
}
