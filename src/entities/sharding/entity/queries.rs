//! Requests that a shard answers from its storage. Except for an audit, they start no entity and wait for no handler.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::try_join_all;
use phalanx_transport::Packed;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::comparison::Omitted;
use super::erased::restore;
use super::message::Address;
use super::outage::read_in_time;
use super::{Entity, Meta, SavedState, ShardStorage};
use crate::call::{Style, Target};
use crate::client::{Actors, CALL_TIMEOUT};
use crate::clock::to_ms;
use crate::error::CallError;
use crate::inspect::PAGE_KEYS_MAX;
use crate::link::RETRY;
use crate::records::encode;
use crate::shard::Shard;
use crate::storage::StorageError;
use crate::table::{Mode, describe, shard_of};
use crate::ticket::{Ticket, Work};
use crate::wire::Refusal;

/// The name of a [`Query`] as a message. No type has this name.
pub(crate) const QUERY: &str = "phalanx/query";
/// How many queries a shard may have.
pub(super) const QUERIES_MAX: usize = 10_000;
/// How many keys a shard is asked for beyond twice its share of a page, so that one round is nearly always enough.
const SPARE_KEYS: usize = 8;
/// How many keys [`Actors::refused_keys`] lists at a time, and how many of their states it reads at once.
const CHECKED_KEYS_MAX: usize = 1_000;
const CHECKED_STATES_MAX: usize = 32;
/// How long [`Actors::catch_up`] waits for alarms, and then for what they have set in motion, which may never end.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize, Deserialize)]
enum Query {
    /// Returns the key's [`StateReply`].
    State,
    /// Returns the ids of the key's messages and alarms. Only 0.1.12 sends it.
    Pending,
    /// Returns the shard's keys that follow `after`, or else begin at `prefix`.
    Keys { prefix: String, after: Option<String>, limit: usize },
    /// Makes the shard read its clock. Returns a key that was due by this time, and whether work is under way.
    Due(u64),
    /// Like `Pending`, but may omit all ids except these.
    PendingAmong(BTreeSet<u64>),
}

/// A version and a state. 0.1.12 sends only those.
#[derive(Serialize, Deserialize)]
struct StateReply(u32, Bytes, #[serde(default)] Omitted);

/// A key whose saved state this program cannot load. See [`Actors::refused_keys`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RefusedKey {
    /// The entity's key.
    pub key: String,
    /// Why its state is refused, and what to do.
    pub reason: String,
}

impl fmt::Display for RefusedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.key, self.reason)
    }
}

async fn ask<T: DeserializeOwned>(target: &Target, query: &Query, style: Style) -> Result<T, CallError> {
    target.call(Packed::named(QUERY, query), style, CALL_TIMEOUT).await?.decode()
}

pub(super) async fn saved_state(target: &Target) -> Result<Option<SavedState>, CallError> {
    let StateReply(version, state, omitted) = ask(target, &Query::State, Style::Repeatable).await?;
    Ok((!state.is_empty()).then_some(SavedState { version, state, omitted }))
}

/// Returns at least those of the ids that belong to pending messages or alarms.
pub(super) async fn pending(
    actors: &Actors,
    Address(name, key): &Address,
    ids: BTreeSet<u64>,
) -> Result<BTreeSet<u64>, CallError> {
    let target = Target::new(actors.clone(), Mode::Sharded, name, key.clone());
    ask(&target, &Query::PendingAmong(ids), Style::Once).await
}

impl Actors {
    /// Returns up to `limit` keys of `E` that have saved state, begin with `prefix` and follow `after`, ordered by their
    /// bytes. Fewer than `limit` means that there are no more. For the next page, pass the last key as `after`.
    ///
    /// Each page asks all shards, and is not a snapshot.
    pub async fn keys<E: Entity>(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<String>, CallError> {
        let shards = self.each_shard(E::NAME).await?;
        let mut keys: Vec<String> = Vec::new();

        while keys.len() < limit {
            let share = ((limit - keys.len()) / shards.len()).min(PAGE_KEYS_MAX);
            let asked = (2 * share + SPARE_KEYS).min(PAGE_KEYS_MAX);
            let after = keys.last().map(String::as_str).or(after).filter(|after| *after >= prefix);
            let query = Query::Keys { prefix: prefix.to_owned(), after: after.map(str::to_owned), limit: asked };
            let pages: Vec<Vec<String>> = ask_all(&shards, &query).await?;

            // Beyond the end of a full page, its shard may have further keys.
            let end = pages.iter().filter(|page| page.len() >= asked).filter_map(|page| page.last()).min().cloned();
            keys.extend(pages.into_iter().flatten().filter(|key| end.as_ref().is_none_or(|end| key <= end)));
            keys.sort_unstable();
            if end.is_none() {
                break;
            }
        }

        keys.truncate(limit);
        Ok(keys)
    }

    /// Like [`Self::keys`], but returns only the keys whose saved state `E` would refuse to load.
    ///
    /// Call it from the new code before you deploy that, on a member that does not register the entity. It reads every
    /// state until it has found `limit` keys, decodes them here, and neither starts nor changes an entity.
    pub async fn refused_keys<E: Entity>(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<RefusedKey>, CallError> {
        let mut refused = Vec::new();
        let mut after = after.map(str::to_owned);

        loop {
            let mut keys = self.keys::<E>(prefix, after.as_deref(), CHECKED_KEYS_MAX).await?;
            for chunk in keys.chunks(CHECKED_STATES_MAX) {
                refused
                    .extend(try_join_all(chunk.iter().map(|key| self.refusal::<E>(key))).await?.into_iter().flatten());
                if refused.len() >= limit {
                    refused.truncate(limit);
                    return Ok(refused);
                }
            }

            if keys.len() < CHECKED_KEYS_MAX {
                return Ok(refused);
            }
            after = keys.pop();
        }
    }

    async fn refusal<E: Entity>(&self, key: &str) -> Result<Option<RefusedKey>, CallError> {
        let target = Target::new(self.clone(), Mode::Sharded, E::NAME, key.to_owned());
        let Some(saved) = saved_state(&target).await? else { return Ok(None) };

        let loaded = catch_unwind(AssertUnwindSafe(|| restore::<E>(saved)));
        let error = loaded.unwrap_or_else(|_| Err("the code panics when it loads the state".into())).err();
        Ok(error.map(|error| RefusedKey { key: key.to_owned(), reason: error.to_string() }))
    }

    /// Waits until the entities with these names have done what was due by `time`. Call it after their clocks have jumped.
    #[doc(hidden)]
    pub async fn catch_up(&self, names: &[String], time: SystemTime) -> Result<(), CallError> {
        let shards = try_join_all(names.iter().map(|name| self.each_shard(name))).await?.concat();
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let mut last_due = Instant::now();
        let mut was_quiet = false;

        loop {
            let answers: Vec<(Option<String>, bool)> = ask_all(&shards, &Query::Due(to_ms(time))).await?;
            let is_quiet = answers.iter().all(|answer| *answer == (None, false));
            match answers.into_iter().find_map(|(due, _)| due) {
                Some(actor) if Instant::now() >= deadline => {
                    let reason =
                        "it is still due after a minute; it cannot be loaded, or sets alarms without `ctx.now()`"
                            .into();
                    return Err(CallError::Unavailable { actor, reason });
                }
                Some(_) => last_due = Instant::now(),
                // Twice, since work can pass to a shard that has just answered.
                None if (is_quiet && was_quiet) || last_due.elapsed() >= SETTLE_TIMEOUT => return Ok(()),
                None => {}
            }

            was_quiet = is_quiet;
            sleep(RETRY / 4).await;
        }
    }

    /// Returns one entity of each shard, through which a query reaches that shard.
    async fn each_shard(&self, name: &str) -> Result<Vec<Target>, CallError> {
        let target = |key: String| Target::new(self.clone(), Mode::Sharded, name, key);
        let count = loop {
            if let Some(shards) = self.table().shards.get(&Mode::Sharded.kind(name)) {
                break shards.len();
            }
            // It waits for the table, or explains why the name is unknown.
            saved_state(&target(String::new())).await?;
        };

        let mut targets = BTreeMap::new();
        let mut keys = (0_u64..).map(|number| number.to_string());
        while targets.len() < count
            && let Some(key) = keys.next()
        {
            targets.entry(shard_of(&key, count)).or_insert_with(|| target(key));
        }
        Ok(targets.into_values().collect())
    }
}

async fn ask_all<T: DeserializeOwned>(shards: &[Target], query: &Query) -> Result<Vec<T>, CallError> {
    try_join_all(shards.iter().map(|shard| ask(shard, query, Style::Repeatable))).await
}

/// Begins to answer a query.
pub(crate) fn submit(
    shard: &Arc<Shard>,
    key: String,
    query: &Packed,
    deadline: Instant,
    ticket: Arc<Ticket>,
) -> Result<(), Refusal> {
    let site = &shard.site;
    let query = site.link.transport.unpack(query.body()).map_err(|error| Refusal::Unreadable(error.to_string()))?;
    let slot = ShardStorage::of(site).query_slots.clone().try_acquire_owned();
    let slot = slot.map_err(|_| Refusal::Busy(format!("its shard has {QUERIES_MAX} unanswered reads")))?;

    let unanswered = Unanswered(ticket);
    let answering = shard.clone();
    shard.spawn_linked(async move {
        let reading = Box::pin(answer(&answering, &key, query));
        let outcome = read_in_time(&answering, &unanswered.0, Instant::now(), Some(deadline), reading).await;
        // Without the lease, a later owner may have saved more.
        if answering.site.may_run() {
            unanswered.0.answer(outcome.map_err(Refusal::of_read));
        }
        drop(slot);
    });
    Ok(())
}

/// Sends the caller to the next owner if the shard stops first.
struct Unanswered(Arc<Ticket>);

impl Drop for Unanswered {
    fn drop(&mut self) {
        self.0.answer(Err(Refusal::Retry("its shard has stopped".into())));
    }
}

async fn answer(shard: &Arc<Shard>, key: &str, query: Query) -> Result<Bytes, StorageError> {
    let storage = ShardStorage::of(&shard.site);
    let load = async || {
        let record = storage.load(key).await?.unwrap_or_default();
        let meta = Meta::decode(&record.meta).map_err(|error| StorageError::Failed(error.to_string()))?;
        Ok::<_, StorageError>((meta, record.state))
    };

    // Every receiver of a large fan-out asks, and must not have the whole outbox read again.
    let pending = async |among| {
        let is_running = shard.gate.lock().has_instance(key);
        if !is_running && let Some(ids) = load().await?.0.pending() {
            return Ok(encode(&ids));
        }

        let unavailable = |refusal: Refusal| StorageError::Unavailable(refusal.to_string());
        let (ticket, answer) = Ticket::awaited(None);
        shard.submit(key, false, (ticket, Work::Audit(among))).map_err(unavailable)?;
        answer.await.map_err(unavailable)
    };

    Ok(match query {
        Query::State => load().await.map(|(meta, state)| encode(&StateReply(meta.version, state, meta.omitted)))?,
        Query::Pending => pending(None).await?,
        Query::PendingAmong(ids) => pending(Some(ids)).await?,
        Query::Keys { prefix, after, limit } => encode(&keys(storage, &prefix, after.as_deref(), limit).await?),
        Query::Due(time_ms) => {
            storage.wakes.recheck();
            let first = storage.read(|storage, claim| storage.wakes(claim, None, 1)).await?.pop();
            let due = first.filter(|wake| wake.at_ms <= time_ms.max(storage.now_ms()));

            let is_busy = due.is_some() || shard.gate.lock().in_flight() > 0 || !storage.outgoing.lock().is_empty();
            let overdue = due.filter(|wake| wake.at_ms <= time_ms);
            encode(&(overdue.map(|wake| describe(&shard.site.shard.kind, &wake.key)), is_busy))
        }
    })
}

async fn keys(
    storage: &ShardStorage,
    prefix: &str,
    after: Option<&str>,
    limit: usize,
) -> Result<Vec<String>, StorageError> {
    // A storage lists only what follows a key, and the prefix itself may be one.
    let mut keys = Vec::new();
    if after.is_none() && storage.owns(prefix) && storage.load(prefix).await?.is_some_and(|own| !own.state.is_empty()) {
        keys.push(prefix.to_owned());
    }

    let start = after.or(Some(prefix));
    let page = storage.read(|storage, claim| storage.keys(claim, start, limit.min(PAGE_KEYS_MAX))).await?;
    keys.extend(page.into_iter().map(|(key, _)| key).take_while(|key| key.starts_with(prefix)));
    Ok(keys)
}
