//! A shard's access to its storage: it claims the shard, and repeats requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use phalanx_actors::{Backoff, Retry};
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::EntityKind;
use super::alarms::Wakes;
use super::errands::Errands;
use super::fingerprint::{combine, hash_bytes};
use super::queries::QUERIES_MAX;
use super::receipts::{Receipt, Receipts};
use super::record::{Meta, Retention};
use crate::clock::{Clock, duration_ms, now_ms};
use crate::host::Shared;
use crate::instance::STATE_BYTES_MAX;
use crate::shard::Site;
use crate::storage::{BuiltIn, Claim, Record, Storage, StorageError, Write};
use crate::table::{name_of, shard_of};
use crate::wire::ShardToken;

const RETRY: Backoff = Backoff::doubling(Duration::from_millis(5), Duration::from_millis(250));
/// How long a read is repeated. It is less than a call's timeout, so that the caller learns the cause.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(8);
/// The timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// For how long after a shard's start no receipt expires, unless the window is shorter.
const RECEIPTS_GRACE: Duration = Duration::from_secs(60);
const PARTS_LOADED_AT_ONCE: usize = 128;

pub(crate) struct ShardStorage {
    pub(super) kind: Arc<EntityKind>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) retention: Retention,
    pub(super) started_ms: u64,
    pub(super) wakes: Wakes,
    pub(super) errands: Mutex<Errands>,
    pub(super) solitude: Arc<Semaphore>,
    pub(super) query_slots: Arc<Semaphore>,
    /// For each message that has been handled, whether its handler has ever awaited something.
    has_awaited: Mutex<BTreeMap<String, bool>>,
    storage: Arc<dyn Storage>,
    built_in: Arc<BuiltIn>,
    /// Without the cluster's number, which only `claimed` has.
    claim: Claim,
    claimed: OnceCell<Claim>,
    /// A shard never runs twice under one token, so it can number its writes from the start.
    sequence: AtomicU64,
}

impl ShardStorage {
    pub fn new(host: &Shared, kind: Arc<EntityKind>, shard: &ShardToken) -> Self {
        let options = &kind.options;
        let retention = Retention {
            expire_after_ms: options.expire_after.map(duration_ms),
            receipts_from_ms: now_ms(&*host.clock) + duration_ms(options.idempotency_window.min(RECEIPTS_GRACE)),
        };
        let shards = host.actors.table().shards.get(&shard.kind).map_or(0, Vec::len);

        Self {
            storage: options.storage.clone().unwrap_or_else(|| host.built_in.clone()),
            kind,
            clock: host.clock.clone(),
            retention,
            started_ms: now_ms(&*host.clock),
            wakes: Wakes::default(),
            errands: Mutex::default(),
            solitude: host.solitude.clone(),
            query_slots: Arc::new(Semaphore::new(QUERIES_MAX)),
            has_awaited: Mutex::default(),
            built_in: host.built_in.clone(),
            claim: Claim {
                name: name_of(&shard.kind).to_owned(),
                shard: shard.number,
                token: shard.token,
                shards: shards as u16,
                cluster: 0,
            },
            claimed: OnceCell::new(),
            sequence: 1.into(),
        }
    }

    pub(super) fn of(site: &Site) -> &Self {
        site.storage.as_ref().expect("only the shards of entities start them")
    }

    pub(super) fn now_ms(&self) -> u64 {
        now_ms(&*self.clock)
    }

    /// Returns the limit for an entity's state and alarms.
    pub(super) fn state_limit(&self) -> usize {
        let options = &self.kind.options;
        options.state_limit.unwrap_or(if options.storage.is_some() { self.record_limit() } else { STATE_BYTES_MAX })
    }

    /// Returns the limit for those together with its letters.
    pub(super) fn record_limit(&self) -> usize {
        self.storage.state_bytes_max()
    }

    pub(super) fn owns(&self, key: &str) -> bool {
        shard_of(key, self.claim.shards.into()) == self.claim.shard
    }

    /// Returns an id for a letter, an alarm or a call. It is not random, so that simulations stay reproducible.
    pub(super) fn new_id(&self) -> u64 {
        let Claim { name, shard, token, .. } = &self.claim;
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        [u64::from(*shard), *token, self.started_ms, sequence].into_iter().fold(hash_bytes(name), combine)
    }

    pub(super) fn never_awaits(&self, message: &str) -> bool {
        self.has_awaited.lock().get(message) == Some(&false)
    }

    pub(super) fn note_handler(&self, message: &str, has_awaited: bool) {
        let mut known = self.has_awaited.lock();
        match known.get_mut(message) {
            Some(known) => *known |= has_awaited,
            None => _ = known.insert(message.to_owned(), has_awaited),
        }
    }

    /// Claims the shard if necessary, and repeats a read for a while.
    pub async fn read<'a, T, F>(&'a self, read: impl Fn(&'a dyn Storage, &'a Claim) -> F) -> Result<T, StorageError>
    where
        F: Future<Output = Result<T, StorageError>>,
    {
        let deadline = Instant::now() + READ_TIMEOUT;
        let mut retry = Retry::new(&RETRY);
        loop {
            let reading = async { read(&*self.storage, self.claimed().await?).await };
            match attempt(reading, deadline.saturating_duration_since(Instant::now())).await {
                Err(StorageError::Unavailable(_)) if Instant::now() + 2 * RETRY.max < deadline => {}
                result => return result,
            }
            sleep(retry.next_delay()).await;
        }
    }

    async fn claimed(&self) -> Result<&Claim, StorageError> {
        let claim = || async {
            let cluster = self.built_in.choose(&self.claim, self.storage.name()).await?;
            let claim = Claim { cluster, ..self.claim.clone() };
            self.storage.claim(&claim).await.map(|()| claim)
        };
        self.claimed.get_or_try_init(claim).await
    }

    pub async fn load(&self, key: &str) -> Result<Option<Record>, StorageError> {
        self.read(|storage, claim| storage.load(claim, key)).await
    }

    /// Takes the latest receipts out of `meta`, and loads the earlier ones.
    pub(super) async fn load_receipts(&self, key: &str, meta: &mut Meta) -> Result<Receipts, StorageError> {
        let load = |number| async move {
            let Some(part) = self.read(|storage, claim| storage.load_part(claim, key, number)).await? else {
                return Ok(Vec::new());
            };
            rmp_serde::from_slice::<Vec<Receipt>>(&part).map_err(|error| StorageError::Failed(error.to_string()))
        };

        let (first, end) = meta.parts;
        let parts = stream::iter(first..end).map(load).buffered(PARTS_LOADED_AT_ONCE).try_collect().await?;
        Ok(Receipts::new(first, parts, std::mem::take(&mut meta.receipts)))
    }

    /// Repeats a write until it is answered. To give up would leave it open whether the write arrives after the next
    /// load. If the node loses its lease meanwhile, the entity is killed, and its shard gets a new token.
    pub(super) async fn save(&self, mut write: Write) -> Result<(), StorageError> {
        let claim = self.claimed().await?;
        write.sequence = self.sequence.fetch_add(1, Ordering::Relaxed);

        let mut retry = Retry::new(&RETRY);
        let mut is_in_doubt = false;
        loop {
            match attempt(self.storage.save(claim, &write), ATTEMPT_TIMEOUT).await {
                Err(StorageError::Unavailable(reason)) => {
                    tracing::debug!(actor = self.claim.name, key = write.key, reason, "cannot save; retrying");
                    is_in_doubt = true;
                }
                // `Full` would promise that nothing was saved.
                Err(StorageError::Full(reason)) if is_in_doubt => return Err(StorageError::Failed(reason)),
                result => return result,
            }
            sleep(retry.next_delay()).await;
        }
    }
}

async fn attempt<T>(
    request: impl Future<Output = Result<T, StorageError>>,
    limit: Duration,
) -> Result<T, StorageError> {
    timeout(limit, request).await.unwrap_or_else(|_| Err(StorageError::Unavailable("it does not answer".into())))
}
