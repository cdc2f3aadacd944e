//! A shard's access to its storage: it claims the shard, and repeats requests.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use phalanx_actors::{Backoff, Retry};
use tokio::sync::{Notify, OnceCell, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::EntityKind;
use super::alarms::Wakes;
use super::backlog::Backlog;
use super::fingerprint::{combine, hash_bytes};
use super::outage::{Purpose, Stalls, Tracked};
use super::outgoing::Outgoing;
use super::queries::QUERIES_MAX;
use super::receipts::{Receipt, Receipts};
use super::record::{Meta, Retention};
use super::scope::Scope;
use crate::client::Actors;
use crate::clock::{Clock, duration_ms, now_ms};
use crate::history::{Binding, NO_ANSWER};
use crate::host::Shared;
use crate::instance::STATE_BYTES_MAX;
use crate::shard::Site;
use crate::storage::{BuiltIn, Claim, OutboxChanges, Record, Storage, StorageError, Write};
use crate::table::{name_of, shard_of};
use crate::wire::ShardToken;

const RETRY: Backoff = Backoff::doubling(Duration::from_millis(5), Duration::from_millis(250));
/// How long a read is repeated. It is less than a call's timeout, so that the caller learns the cause.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(8);
/// The timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// A request without an answer counts as stalled after this long.
const STALLED_AFTER: Duration = Duration::from_millis(250);
/// For how long after a shard's start no receipt expires, unless the window is shorter.
const RECEIPTS_GRACE: Duration = Duration::from_secs(60);
const PARTS_LOADED_AT_ONCE: usize = 128;

pub(crate) struct ShardStorage {
    pub(super) kind: Arc<EntityKind>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) retention: Retention,
    pub(super) started_ms: u64,
    pub(super) wakes: Wakes,
    pub backlog: Backlog,
    /// Notified when an entity has archived receipts, or has found the storage full.
    pub(super) needs_sweep: Notify,
    pub(super) outgoing: Mutex<Outgoing>,
    pub(super) solitude: Arc<Semaphore>,
    pub(super) query_slots: Arc<Semaphore>,
    /// For each message that has been handled, whether its handler has ever awaited something.
    has_awaited: Mutex<BTreeMap<String, bool>>,
    pub binding: Arc<Binding>,
    pub(super) stalls: Stalls,
    /// The id of the history if the storage names none.
    default_history: u64,
    /// The keys that have had an unanswered write, as short hashes, which bounds their number.
    in_doubt: Mutex<BTreeSet<u16>>,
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
            has_save_in_doubt: false,
        };
        let table = host.actors.table();
        let shards = table.shards.get(&shard.kind).map_or(0, Vec::len);
        let monitor = host.monitors[&shard.kind].clone();
        let restored = table.history.filter(|_| monitor.is_built_in());

        Self {
            default_history: restored.unwrap_or_else(|| hash_bytes(monitor.storage.name())),
            binding: Arc::new(Binding::new(shard.clone(), monitor)),
            stalls: Stalls::default(),
            kind,
            clock: host.clock.clone(),
            retention,
            started_ms: now_ms(&*host.clock),
            wakes: Wakes::default(),
            backlog: Backlog::default(),
            needs_sweep: Notify::new(),
            outgoing: Mutex::default(),
            solitude: host.solitude.clone(),
            query_slots: Arc::new(Semaphore::new(QUERIES_MAX)),
            has_awaited: Mutex::default(),
            in_doubt: Mutex::default(),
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

    /// Returns the limit for those together with an outbox inside the record, and for one message.
    pub(super) fn record_limit(&self) -> usize {
        self.binding.monitor.storage.state_bytes_max()
    }

    pub(super) fn retention_of(&self, key: &str) -> Retention {
        Retention { has_save_in_doubt: self.in_doubt.lock().contains(&(hash_bytes(key) as u16)), ..self.retention }
    }

    pub(super) fn owns(&self, key: &str) -> bool {
        shard_of(key, self.claim.shards.into()) == self.claim.shard
    }

    /// Returns an id for a message, an alarm or a call. It is not random, so that simulations stay reproducible.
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

    /// Returns the id of the storage's history, once anything has been loaded. All shards of a storage have the same,
    /// until that may have gone back in time.
    pub(super) fn history(&self) -> u64 {
        self.binding.history().unwrap_or(self.default_history)
    }

    /// Returns whether each pending send gets a record of its own.
    pub(super) fn has_outbox_records(&self) -> bool {
        self.current().outbox_storage().is_some()
    }

    /// Returns whether each older receipt gets a record of its own.
    pub(super) fn has_archive(&self) -> bool {
        self.current().receipt_storage().is_some()
    }

    fn current(&self) -> &dyn Storage {
        &**self.binding.bound().map_or(&self.binding.monitor.storage, |bound| &bound.storage)
    }

    /// Returns the binding of the shard whose handler is being polled, if that is in the cluster of `actors`.
    pub fn binding_of_handler(actors: &Actors) -> Option<Arc<Binding>> {
        Scope::of_handler(actors).map(|scope| scope.storage().binding.clone())
    }

    /// Claims the shard if necessary, and repeats a read for a while.
    pub async fn read<'a, T, F>(&'a self, read: impl Fn(&'a dyn Storage, &'a Claim) -> F) -> Result<T, StorageError>
    where
        F: Future<Output = Result<T, StorageError>>,
    {
        self.read_for(Purpose::List, read).await
    }

    pub(super) async fn read_for<'a, T, F>(
        &'a self,
        purpose: Purpose<'a>,
        read: impl Fn(&'a dyn Storage, &'a Claim) -> F,
    ) -> Result<T, StorageError>
    where
        F: Future<Output = Result<T, StorageError>>,
    {
        let deadline = Instant::now() + READ_TIMEOUT;
        let mut retry = Retry::new(&RETRY);
        let mut tracked = self.stalls.track(purpose);
        loop {
            let reading = async {
                let (storage, claim) = self.claimed().await?;
                read(storage, claim).await
            };
            match self.attempt(reading, deadline.saturating_duration_since(Instant::now()), &mut tracked).await {
                Err(StorageError::Unavailable(_)) if Instant::now() + 2 * RETRY.max < deadline => {}
                result => return result,
            }
            self.within_history(sleep(retry.next_delay())).await?;
        }
    }

    async fn claimed(&self) -> Result<(&dyn Storage, &Claim), StorageError> {
        let bound = self.binding.bound()?;
        let claim = || async {
            let cluster = self.built_in.choose(&self.claim, self.binding.monitor.storage.name()).await?;
            let claim = Claim { cluster, ..self.claim.clone() };
            bound.storage.claim(&claim).await.map(|()| claim)
        };
        let claim = self.claimed.get_or_try_init(claim).await?;
        Ok((&*bound.storage, claim))
    }

    /// Makes one attempt to repeat the shard's claim, which shows whether the storage accepts its writes.
    pub async fn claim_again(&self) -> Result<(), StorageError> {
        let claiming = async {
            let (storage, claim) = self.claimed().await?;
            if !self.binding.monitor.is_built_in() {
                // A storage may recognize a rewind by a lost token, which the claim would put back.
                storage.wakes(claim, None, 1).await?;
            }
            storage.claim(claim).await
        };
        claiming.await.inspect_err(|error| self.binding.note_error(error))
    }

    pub async fn load(&self, key: &str) -> Result<Option<Record>, StorageError> {
        self.read_for(Purpose::Load(key), |storage, claim| storage.load(claim, key)).await
    }

    /// Returns all outbox records of a key, in order.
    pub async fn load_outbox(&self, key: &str) -> Result<Vec<(u64, Bytes)>, StorageError> {
        let mut records: Vec<(u64, Bytes)> = Vec::new();
        loop {
            let first = records.last().map_or(0, |(last, _)| last + 1);
            let reading = self.read_for(Purpose::Load(key), |storage, claim| match storage.outbox_storage() {
                Some(outbox) => outbox.load_outbox(claim, key, first),
                None => lacks_outbox(storage),
            });

            let page = reading.await?;
            if page.is_empty() {
                return Ok(records);
            }
            records.extend(page);
        }
    }

    /// Takes the latest receipts out of `meta`, and loads the earlier ones.
    pub(super) async fn load_receipts(&self, key: &str, meta: &mut Meta) -> Result<Receipts, StorageError> {
        let load = |number| async move {
            let reading = self.read_for(Purpose::Load(key), |storage, claim| storage.load_part(claim, key, number));
            let Some(part) = reading.await? else {
                return Ok(Vec::new());
            };
            rmp_serde::from_slice::<Vec<Receipt>>(&part).map_err(|error| StorageError::Failed(error.to_string()))
        };

        let (first, end) = meta.parts;
        let parts = stream::iter(first..end).map(load).buffered(PARTS_LOADED_AT_ONCE).try_collect().await?;

        let mut receipts = Receipts::new(first, parts, std::mem::take(&mut meta.receipts));
        if !self.has_archive() {
            receipts.hold_until(u64::MAX);
        }
        Ok(receipts)
    }

    /// Saves a record together with changes of its outbox. Returns the write's sequence number.
    pub(super) async fn save_with_outbox(
        &self,
        mut write: Write,
        changes: &OutboxChanges,
    ) -> Result<u64, StorageError> {
        write.sequence = self.sequence.fetch_add(1, Ordering::Relaxed);

        let write = &write;
        let saving = self.write(&write.key, |storage, claim| match storage.outbox_storage() {
            _ if changes.put.is_empty() && changes.delete.is_empty() => storage.save(claim, write),
            Some(outbox) => outbox.save_with_outbox(claim, write, changes),
            None => lacks_outbox(storage),
        });
        saving.await?;
        Ok(write.sequence)
    }

    /// Changes the outbox of a key whose last save had this sequence number.
    pub(super) async fn stage_outbox(
        &self,
        key: &str,
        sequence: u64,
        changes: &OutboxChanges,
    ) -> Result<(), StorageError> {
        let staging = self.write(key, |storage, claim| match storage.outbox_storage() {
            Some(outbox) => outbox.stage_outbox(claim, key, sequence, changes),
            None => lacks_outbox(storage),
        });
        staging.await
    }

    /// Repeats a write until it is answered. To give up would leave it open whether the write arrives after the next
    /// load. If the node loses its lease meanwhile, the entity is killed, and its shard gets a new token.
    async fn write<'a>(
        &'a self,
        key: &'a str,
        write: impl Fn(&'a dyn Storage, &'a Claim) -> BoxFuture<'a, Result<(), StorageError>>,
    ) -> Result<(), StorageError> {
        let (storage, claim) = self.claimed().await?;

        let mut retry = Retry::new(&RETRY);
        let mut tracked = self.stalls.track(Purpose::Save(key));
        let mut is_in_doubt = false;
        loop {
            let result = self.attempt(write(storage, claim), ATTEMPT_TIMEOUT, &mut tracked).await;
            self.binding.monitor.note_write(key, &result);
            match result {
                Err(StorageError::Unavailable(reason)) => {
                    tracing::debug!(actor = self.claim.name, key, reason, "cannot save; retrying");
                    is_in_doubt = true;
                    self.in_doubt.lock().insert(hash_bytes(key) as u16);
                }
                // `Full` would promise that nothing was saved.
                Err(StorageError::Full(reason)) if is_in_doubt => return Err(StorageError::Failed(reason)),
                result => return result,
            }
            self.within_history(sleep(retry.next_delay())).await?;
        }
    }

    /// Makes one attempt, and notes what its result says about the storage.
    async fn attempt<T>(
        &self,
        request: impl Future<Output = Result<T, StorageError>>,
        limit: Duration,
        tracked: &mut Tracked<'_>,
    ) -> Result<T, StorageError> {
        let mut request = pin!(request);
        let result = 'answer: {
            if let Ok(result) = timeout(STALLED_AFTER.min(limit), &mut request).await {
                break 'answer result;
            }

            // A claim needs the leader too.
            let name = self.binding.monitor.storage.name();
            let or_leader = if self.claimed.initialized() { "" } else { " or the cluster's leader" };
            let silent = StorageError::Unavailable(format!("{name}{or_leader}: {NO_ANSWER}"));
            if !tracked.is_stalled() {
                tracked.stall(silent.clone());
            }
            self.within_history(timeout(limit.saturating_sub(STALLED_AFTER), request)).await?.unwrap_or(Err(silent))
        };

        if let Err(error) = &result {
            self.binding.note_error(error);
            self.binding.monitor.note_failure();
            tracked.stall(error.clone());
        }
        result
    }

    /// Awaits a future, unless the shard's history ends first.
    async fn within_history<T>(&self, future: impl Future<Output = T>) -> Result<T, StorageError> {
        tokio::select! {
            biased;
            error = self.binding.ended() => Err(error),
            output = future => Ok(output),
        }
    }
}

impl EntityKind {
    pub(crate) fn storage_or(&self, built_in: &Arc<BuiltIn>) -> Arc<dyn Storage> {
        self.options.storage.clone().unwrap_or_else(|| built_in.clone())
    }
}

fn lacks_outbox<T: Send + 'static>(storage: &dyn Storage) -> BoxFuture<'static, Result<T, StorageError>> {
    let reason = format!("it has outbox records, so the storage {} must implement `outbox_storage`", storage.name());
    Box::pin(std::future::ready(Err(StorageError::Failed(reason))))
}
