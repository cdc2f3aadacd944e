//! The receipt records of the built-in storage, on a server.
//!
//! Each has an entry in one index of all expiries, so that the cluster's oldest go first when room is short. They only
//! use the room that state and sends do not need, since those cannot be dropped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use phalanx_store::{Consistency, Op, RangeRequest, Store, StoreError, Txn};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::receipts::RECEIPTS_ADDED_MAX;
use super::{Claim, Quota, ReceiptRecord, Swept};
use crate::records::{self, EXPIRIES};
use crate::state::check_owner;
use crate::wire::{Denial, ShardToken, requests};

/// How many receipts one sweep deletes.
const SWEPT_MAX: usize = 1_000;
/// How often a lasting lack of room is reported.
const REPORTED_EVERY: Duration = Duration::from_secs(60);
/// For how long the time that a host has sent with a sweep counts. That exceeds the pause between its sweeps.
const CLOCK_VALID_FOR: Duration = Duration::from_secs(180);
/// Receipts give way when the actors have this part of the server's memory. The store needs several times the size of
/// such small records, and a server that is short of memory refuses all writes.
const MEMORY_PART: u64 = 8;

/// See [`ReceiptStorage::add_receipts`](super::ReceiptStorage::add_receipts).
#[derive(Serialize, Deserialize)]
pub(crate) struct AddReceipts {
    pub(super) claim: Claim,
    pub(super) key: String,
    pub(super) receipts: Vec<ReceiptRecord>,
}

/// See [`ReceiptStorage::sweep_receipts`](super::ReceiptStorage::sweep_receipts).
#[derive(Serialize, Deserialize)]
pub(crate) struct SweepReceipts {
    pub(super) claim: Claim,
    pub(super) now_ms: u64,
    /// See [`Save::quota`](crate::wire::Save::quota).
    pub(super) quota: u64,
}

requests! {
    AddReceipts => Result<(), Denial>,
    SweepReceipts => Result<Swept, Denial>,
}

pub(crate) struct ReceiptRecords {
    store: Arc<dyn Store>,
    quota: Arc<Quota>,
    memory_bytes: u64,
    /// The lock keeps two sweeps from deleting the same receipts.
    sweeps: Mutex<Sweeps>,
}

#[derive(Default)]
struct Sweeps {
    /// When a lack of room was last reported.
    reported: Option<Instant>,
    /// The time of day that each host has last sent, and when.
    clocks: BTreeMap<String, (u64, Instant)>,
}

impl ReceiptRecords {
    pub fn new(store: Arc<dyn Store>, quota: Arc<Quota>) -> Self {
        let memory_bytes = phalanx_sys::footprint::limit_bytes().unwrap_or(u64::MAX);
        Self { store, quota, memory_bytes, sweeps: Mutex::default() }
    }

    /// The write is not fenced, because a receipt that was saved stays true for every later owner.
    pub async fn add(&self, node: &str, AddReceipts { claim, key, receipts }: AddReceipts) -> Result<(), Denial> {
        let shard = ShardToken::from(&claim);
        check_owner(&*self.store, node, &shard).await?;
        if receipts.len() > RECEIPTS_ADDED_MAX {
            return Err(Denial::Failed("the receipts exceed the limits of the leader's version".into()));
        }

        let mut success = Vec::new();
        for ReceiptRecord { id, expiry_ms, value } in receipts {
            let (record, expiry) = records::receipt_keys(&shard, &key, id, expiry_ms);
            success.extend([Op::Put { key: record, value }, Op::Put { key: expiry, value: Bytes::new() }]);
        }
        self.store.txn(Txn { success, ..Txn::default() }).await?;
        Ok(())
    }

    /// Reads what this server has applied.
    pub async fn find(&self, shard: &ShardToken, key: &str, ids: &[u64]) -> Result<Option<Vec<Bytes>>, StoreError> {
        let any = RangeRequest { keys_only: true, ..RangeRequest::prefix(&records::receipts_of(shard, key)) };
        if self.store.range(any.limit(1).uncounted(), Consistency::Local).await?.kvs.is_empty() {
            return Ok(None);
        }

        let mut values = Vec::new();
        for id in ids {
            let range = RangeRequest::prefix(&records::receipts_with_id(shard, key, *id));
            values.extend(self.store.range(range, Consistency::Local).await?.kvs.pop().map(|latest| latest.value));
        }
        Ok(Some(values))
    }

    pub async fn sweep(&self, node: &str, sweep: SweepReceipts) -> Result<Swept, Denial> {
        check_owner(&*self.store, node, &ShardToken::from(&sweep.claim)).await?;
        let mut sweeps = self.sweeps.lock().await;
        sweeps.clocks.insert(node.to_owned(), (sweep.now_ms, Instant::now()));
        let now_ms = self.earliest_clock(&mut sweeps).await?.unwrap_or(sweep.now_ms);

        // Most sweeps find nothing to do, and need only the first entry.
        let Some(first) = self.oldest(1).await?.pop() else { return Ok(Swept::Empty) };
        let room_bytes = (sweep.quota / 3 * 2).min(self.memory_bytes / MEMORY_PART);
        let mut excess_bytes = self.quota.excess(&*self.store, room_bytes).await?;
        if first.expiry_ms >= now_ms && excess_bytes == 0 {
            return Ok(Swept::Done);
        }

        let mut success = Vec::new();
        let mut is_early = false;
        for Entry { key, record_key, expiry_ms } in self.oldest(SWEPT_MAX).await? {
            if expiry_ms >= now_ms && excess_bytes == 0 {
                break;
            }
            is_early |= expiry_ms >= now_ms;

            if excess_bytes > 0 {
                let (record, _) = self.store.get(&record_key, Consistency::Local).await?;
                let bytes = key.len() + record.map_or(0, |record| record.key.len() + record.value.len());
                excess_bytes = excess_bytes.saturating_sub(bytes as u64);
            }
            success.extend([Op::Delete { key }, Op::Delete { key: record_key }]);
        }
        let is_full_page = success.len() == 2 * SWEPT_MAX;
        self.store.txn(Txn { success, ..Txn::default() }).await?;

        if is_early && sweeps.reported.is_none_or(|at| at.elapsed() >= REPORTED_EVERY) {
            sweeps.reported = Some(Instant::now());
            return Ok(Swept::Early);
        }
        Ok(if is_full_page { Swept::Partly } else { Swept::Done })
    }

    /// Returns the earliest time among the running hosts. One whose clock is ahead must not delete the keys of all.
    async fn earliest_clock(&self, sweeps: &mut Sweeps) -> Result<Option<u64>, StoreError> {
        sweeps.clocks.retain(|_, (_, at)| at.elapsed() < CLOCK_VALID_FOR);

        let mut times_ms = Vec::new();
        for (node, (now_ms, _)) in &sweeps.clocks {
            let (host, _) = self.store.get(&records::host_key(node), Consistency::Local).await?;
            times_ms.extend(host.map(|_| *now_ms));
        }
        Ok(times_ms.into_iter().min())
    }

    async fn oldest(&self, limit: usize) -> Result<Vec<Entry>, StoreError> {
        let range = RangeRequest { keys_only: true, ..RangeRequest::prefix(EXPIRIES) };
        let page = self.store.range(range.limit(limit).uncounted(), Consistency::Local).await?;

        let entries = page.kvs.iter().filter_map(|kv| {
            let (expiry_ms, record_key) = records::receipt_at(&kv.key)?;
            Some(Entry { key: kv.key.to_string(), record_key, expiry_ms })
        });
        Ok(entries.collect())
    }
}

/// An entry of the index of expiries.
struct Entry {
    key: String,
    record_key: String,
    expiry_ms: u64,
}
