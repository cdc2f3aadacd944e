//! The *archive*: the receipts that have left their entity for a [`ReceiptStorage`](crate::ReceiptStorage).
//!
//! ```text
//!  saved with the state ── 5 minutes ──▶ copied to a record ──▶ dropped by the next save ── a day ──▶ swept
//! ```
//! So a retry in the first minutes needs no read, an activation loads only those minutes, and a save stays one write. A
//! receipt is in both places for a moment, and never in neither.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::ShardStorage;
use super::fingerprint::hash_bytes;
use super::outage::Purpose;
use super::receipts::Receipt;
use crate::report::Failure;
use crate::shard::{Shard, Site};
use crate::storage::{RECEIPTS_ADDED_MAX, ReceiptRecord, Storage, StorageError, Swept};

/// The pause between two sweeps of a shard, and its additional wait while it archives nothing.
const SWEEP_PAUSE: Duration = Duration::from_secs(5);
const SWEEP_IDLE: Duration = Duration::from_secs(60);

/// The value of a [`ReceiptRecord`]. It is a MessagePack array, because a cluster can have millions.
#[derive(Serialize, Deserialize)]
struct Archived {
    id: String,
    expiry_ms: u64,
    reply: Option<Bytes>,
    digest: Option<u64>,
}

/// What an entity has learned about its archive. It is valid until the entity archives more.
#[derive(Default)]
pub(super) struct Lookups {
    is_archive_empty: bool,
    /// The results of the last lookup, by the ids of receipts.
    answers: HashMap<String, Option<Receipt>>,
}

impl Lookups {
    pub fn knows(&self, id: &str) -> bool {
        self.is_archive_empty || self.answers.contains_key(id)
    }

    pub fn find(&self, id: &str) -> Option<&Receipt> {
        self.answers.get(id)?.as_ref()
    }

    /// Reads the archived receipts of a key that have these ids.
    pub async fn load(storage: &ShardStorage, key: &str, ids: Vec<String>) -> Result<Self, StorageError> {
        let hashes: Vec<u64> = ids.iter().map(hash_bytes).collect();
        let finding = storage.read_for(Purpose::Load(key), |storage, claim| match storage.receipt_storage() {
            Some(archive) => archive.find_receipts(claim, key, &hashes),
            None => lacks_archive(storage),
        });
        let Some(values) = finding.await? else { return Ok(Self { is_archive_empty: true, ..Self::default() }) };

        let mut answers: HashMap<_, _> = ids.into_iter().map(|id| (id, None)).collect();
        for value in values {
            let Archived { id, expiry_ms, reply, digest } =
                rmp_serde::from_slice(&value).map_err(|error| StorageError::Failed(error.to_string()))?;
            let receipt = Receipt { id: id.clone(), expiry_ms, reply, digest, ..Receipt::default() };
            answers.insert(id, Some(receipt));
        }
        Ok(Self { is_archive_empty: false, answers })
    }
}

/// Copies receipts of a key to the archive, and returns their ids.
pub(super) async fn add(
    storage: &ShardStorage,
    key: &str,
    receipts: Vec<Receipt>,
) -> Result<Vec<String>, StorageError> {
    let ids = receipts.iter().map(|receipt| receipt.id.clone()).collect();
    let by_id: BTreeMap<_, _> = receipts.into_iter().map(record_of).map(|record| (record.id, record)).collect();
    let records: Vec<ReceiptRecord> = by_id.into_values().collect();

    for chunk in records.chunks(RECEIPTS_ADDED_MAX) {
        let adding = storage.read(|storage, claim| match storage.receipt_storage() {
            Some(archive) => archive.add_receipts(claim, key, chunk),
            None => lacks_archive(storage),
        });
        adding.await?;
        storage.needs_sweep.notify_one();
    }
    Ok(ids)
}

fn record_of(Receipt { id, expiry_ms, reply, digest, .. }: Receipt) -> ReceiptRecord {
    let hash = hash_bytes(&id);
    let value = rmp_serde::to_vec(&Archived { id, expiry_ms, reply, digest }).expect("it has text, numbers and bytes");
    ReceiptRecord::new(hash, expiry_ms, value.into())
}

/// Deletes the expired receipts of a shard for as long as it runs.
pub(crate) async fn sweep(shard: Arc<Shard>) {
    let storage = ShardStorage::of(&shard.site);
    sleep(SWEEP_PAUSE).await;

    while storage.has_archive() {
        let sweeping = storage.read(|archive, claim| match archive.receipt_storage() {
            Some(archive) => archive.sweep_receipts(claim, storage.now_ms()),
            None => lacks_archive(archive),
        });

        match sweeping.await {
            Ok(Swept::Partly) => continue,
            Ok(Swept::Early) => {
                report_early_loss(
                    &shard.site,
                    "raise `actor_state_quota`, add memory to the servers, or use PostgreSQL",
                );
                continue;
            }
            Ok(Swept::Empty) => storage.needs_sweep.notified().await,
            Ok(Swept::Done) => _ = timeout(SWEEP_IDLE, storage.needs_sweep.notified()).await,
            Err(error) => {
                tracing::debug!(actor = shard.site.kind.name, %error, "cannot delete expired receipts; retrying");
                sleep(SWEEP_IDLE).await;
            }
        }
        sleep(SWEEP_PAUSE).await;
    }
}

/// Reports that receipts were dropped before their time.
pub(super) fn report_early_loss(site: &Site, remedy: &str) {
    let description = format!(
        "the storage of {} has forgotten idempotency keys early for lack of room, so a retry after more than five minutes \
         can be handled twice; {remedy}",
        site.kind.name
    );
    site.counters.note("", Failure::Forgetting, description);
}

fn lacks_archive<T: Send + 'static>(storage: &dyn Storage) -> BoxFuture<'static, Result<T, StorageError>> {
    let reason = format!("the storage {} must implement `receipt_storage` in all of its histories", storage.name());
    Box::pin(std::future::ready(Err(StorageError::Failed(reason))))
}
