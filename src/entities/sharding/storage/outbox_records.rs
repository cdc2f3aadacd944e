//! The outbox records of the built-in storage, on a server: their pages, their limits and their share of the quota.

use std::collections::BTreeSet;

use bytes::Bytes;
use phalanx_store::{Consistency, Op, RangeRequest, Store, StoreError};

use super::{OUTBOX_CHANGES_MAX, OutboxChanges};
use crate::records;
use crate::wire::ShardToken;

/// What a change adds to a transaction besides its value. It covers the longest key.
pub(super) const CHANGE_OVERHEAD_BYTES: usize = 320;
/// Only a page with a single record is larger.
const PAGE_BYTES_MAX: usize = 1 << 20;
const PAGE_RECORDS_MAX: usize = 4_096;
/// The size up to which an outbox can grow in a full store. Otherwise a message whose handler sends another could
/// never be delivered.
const RESERVE_BYTES: usize = 64 << 10;

/// The outbox of one entity, as this server has applied it.
pub(super) struct OutboxRecords<'a> {
    store: &'a dyn Store,
    prefix: String,
}

impl<'a> OutboxRecords<'a> {
    pub fn new(store: &'a dyn Store, shard: &ShardToken, key: &str) -> Self {
        Self { store, prefix: records::outbox_of(shard, key) }
    }

    /// Returns a page of the records from the number `first` on.
    pub async fn page(&self, first: u64) -> Result<Vec<(u64, Bytes)>, StoreError> {
        // Without values, so that no more than a page is decrypted.
        let range = RangeRequest { start: self.key(first), keys_only: true, ..RangeRequest::prefix(&self.prefix) };
        let listed = self.store.range(range.limit(PAGE_RECORDS_MAX), Consistency::Local).await?;

        let mut page = Vec::new();
        let mut bytes = 0;
        for kv in listed.kvs {
            let Ok(number) = kv.key[self.prefix.len()..].parse::<u64>() else { continue };
            let Some(record) = self.get(number).await? else { continue };

            bytes += record.len();
            if bytes > PAGE_BYTES_MAX && !page.is_empty() {
                break;
            }
            page.push((number, record));
        }
        Ok(page)
    }

    /// Returns whether the changes add a message, and leave the outbox larger than its reserve.
    pub async fn outgrows_reserve(&self, changes: &OutboxChanges) -> Result<bool, StoreError> {
        let mut has_new_message = false;
        for (number, _) in &changes.put {
            has_new_message = has_new_message || self.get(*number).await?.is_none();
        }
        if !has_new_message {
            return Ok(false);
        }

        let mut bytes: usize = changes.put.iter().map(|(_, record)| record.len()).sum();
        let changed = numbers(changes);
        let mut first = Some(0);
        while let Some(number) = first.filter(|_| bytes <= RESERVE_BYTES) {
            let page = self.page(number).await?;
            let kept = page.iter().filter(|(number, _)| !changed.contains(number));
            bytes += kept.map(|(_, record)| record.len()).sum::<usize>();
            first = page.last().and_then(|(last, _)| last.checked_add(1));
        }
        Ok(bytes > RESERVE_BYTES)
    }

    /// Returns the writes that apply the changes.
    pub fn ops(&self, changes: OutboxChanges) -> Vec<Op> {
        let deletes = changes.delete.into_iter().map(|number| Op::Delete { key: self.key(number) });
        let puts = changes.put.into_iter().map(|(number, value)| Op::Put { key: self.key(number), value });
        deletes.chain(puts).collect()
    }

    async fn get(&self, number: u64) -> Result<Option<Bytes>, StoreError> {
        let (found, _) = self.store.get(&self.key(number), Consistency::Local).await?;
        Ok(found.map(|kv| kv.value))
    }

    fn key(&self, number: u64) -> String {
        format!("{}{number:020}", self.prefix)
    }
}

/// Returns how many bytes the changes add to a transaction at most.
pub(super) fn change_bytes(changes: &OutboxChanges) -> usize {
    let values: usize = changes.put.iter().map(|(_, record)| record.len()).sum();
    values + (changes.put.len() + changes.delete.len()) * CHANGE_OVERHEAD_BYTES
}

/// Returns whether there are not too many changes, and no number occurs twice.
pub(super) fn are_valid(changes: &OutboxChanges) -> bool {
    let count = changes.put.len() + changes.delete.len();
    count <= OUTBOX_CHANGES_MAX && numbers(changes).len() == count
}

fn numbers(changes: &OutboxChanges) -> BTreeSet<u64> {
    changes.put.iter().map(|(number, _)| number).chain(&changes.delete).copied().collect()
}
