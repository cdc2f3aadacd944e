//! Wakes the entities of one shard when they are due.
//!
//! The storage has the wakes of all entities, ordered by time. Only the earliest are in memory, so a million pending
//! alarms cost a node one timer and one page for each shard, and a move need not read them all.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use phalanx_actors::Backoff;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::ShardStorage;
use super::message::shortened;
use crate::clock::{duration_ms, is_ahead};
use crate::report::Failure;
use crate::shard::{Shard, Site};
use crate::storage::Wake;
use crate::ticket::{Ticket, Work};
use crate::wire::Refusal;

/// The delays before an alarm that has failed fires again.
pub(super) const ALARM_RETRY: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(300));
/// The delays before an entity is woken again that could not save, or could not be loaded.
const WAKE_RETRY: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(30));
/// How many wakes are read at a time. Twice as many are kept in memory.
const PAGE_WAKES: usize = 512;
/// How many entities of a shard are woken at a time.
const WAKING_MAX: usize = 256;
/// The time of day can jump, also by a suspend, so a sleep ends after this long.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// The delay before an entity is woken again that was stopping.
const REFUSED_DELAY: Duration = Duration::from_millis(20);

/// The earliest wakes of a shard. One that is outdated is harmless: its entity finds nothing to do.
#[derive(Default)]
pub(super) struct Wakes {
    known: Mutex<BTreeSet<Wake>>,
    changed: Notify,
}

impl Wakes {
    pub fn add(&self, key: &str, at_ms: u64) {
        let wake = Wake { at_ms, key: key.to_owned() };
        let mut known = self.known.lock();
        if known.first().is_none_or(|first| wake < *first) || known.len() > 2 * PAGE_WAKES {
            self.changed.notify_one();
        }
        known.insert(wake);
    }

    /// Makes the schedule read the clock now.
    pub fn recheck(&self) {
        self.changed.notify_one();
    }

    pub fn remove(&self, key: &str, at_ms: u64) {
        self.known.lock().remove(&Wake { at_ms, key: key.to_owned() });
    }
}

/// Which of the storage's wakes are known, or are being handled.
enum Horizon {
    Nothing,
    UpTo(Wake),
    All,
}

struct Schedule<'a> {
    storage: &'a ShardStorage,
    horizon: Horizon,
    /// The entities whose wake has failed: when to repeat it, and the number of failures.
    retries: BTreeSet<(Wake, u32)>,
    retried_keys: HashSet<String>,
    /// Why their last wake has failed.
    errors: HashMap<String, String>,
    /// The entities that are being woken, each with whether it has become due again meanwhile.
    waking: HashMap<String, bool>,
    /// The time of day at the last pass.
    seen_ms: u64,
}

/// Wakes the shard's entities for as long as it runs.
pub(crate) async fn run(shard: Arc<Shard>) {
    let storage = ShardStorage::of(&shard.site);
    let mut schedule = Schedule {
        storage,
        horizon: Horizon::Nothing,
        retries: BTreeSet::new(),
        retried_keys: HashSet::new(),
        errors: HashMap::new(),
        waking: HashMap::new(),
        seen_ms: storage.started_ms,
    };
    let mut waking = FuturesUnordered::new();
    let mut failed_reads = 0;

    loop {
        schedule.trim();
        if let Err(error) = schedule.read_page().await {
            tracing::warn!(actor = shard.site.kind.name, %error, "cannot read the alarms of a shard; retrying");
            sleep(WAKE_RETRY.delay(failed_reads, 0.0)).await;
            failed_reads += 1;
            continue;
        }
        failed_reads = 0;

        schedule.follow_clock();
        while waking.len() < WAKING_MAX
            && let Some((key, failures)) = schedule.take_due()
        {
            let is_due_again = schedule.waking.entry(key.clone()).and_modify(|is_due| *is_due = true).or_default();
            if !*is_due_again {
                let error = schedule.errors.get(&key).filter(|_| failures > 0).cloned();
                waking.push(wake(&shard, key, failures, error));
            }
        }

        let delay = schedule.delay().filter(|_| waking.len() < WAKING_MAX);
        tokio::select! {
            biased;
            Some((key, failures, refusal)) = waking.next() => schedule.woken(&shard, key, failures, refusal),
            () = storage.wakes.changed.notified() => {}
            () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
        }
    }
}

/// Counts and reports an alarm that has failed.
pub(super) fn note_failure(site: &Site, key: &str, error: impl Display) {
    site.counters.count_alarm_failure();
    site.counters.note_failure(
        &site.shard.kind,
        key,
        Failure::Alarm,
        format_args!("has an alarm that failed, and is repeated: {error}"),
    );
}

/// Returns the key and its earlier failures, and why the wake has failed.
async fn wake(
    shard: &Arc<Shard>,
    key: String,
    failures: u32,
    failure: Option<String>,
) -> (String, u32, Option<Refusal>) {
    let waking = async {
        // An alarm that blocks its thread would otherwise use up the node's threads.
        if shard.stuck_instances(&key) > 0 {
            return Err(Refusal::Unavailable("an earlier instance still blocks a thread".into()));
        }

        let (ticket, answer) = Ticket::awaited(None);
        shard.submit(&key, false, (ticket, Work::Wake { failure }))?;
        answer.await
    };
    let refusal = waking.await.err();
    (key, failures, refusal)
}

impl Schedule<'_> {
    /// After the clock was set back, wakes every entity that may be waiting for a retry, so that it moves that.
    fn follow_clock(&mut self) {
        let now_ms = self.storage.now_ms();
        let before_ms = std::mem::replace(&mut self.seen_ms, now_ms);
        if !is_ahead(before_ms, now_ms) {
            return;
        }

        let last_retry_ms = before_ms + duration_ms(ALARM_RETRY.max + SLEEP_MAX);
        let known = self.storage.wakes.known.lock();
        let near = known.iter().take_while(|wake| wake.at_ms <= last_retry_ms).map(|wake| (wake.clone(), 0));
        let all = std::mem::take(&mut self.retries).into_iter().chain(near);
        self.retries = all.map(|(wake, failures)| (Wake { at_ms: now_ms, ..wake }, failures)).collect();

        for is_due_again in self.waking.values_mut() {
            *is_due_again = true;
        }
    }

    /// Forgets the later wakes if there are too many. They are read again when their time comes.
    fn trim(&mut self) {
        let mut known = self.storage.wakes.known.lock();
        if known.len() <= 2 * PAGE_WAKES {
            return;
        }

        while known.len() > PAGE_WAKES {
            known.pop_last();
        }
        if let Some(last) = known.last().filter(|last| self.is_within_horizon(last)) {
            self.horizon = Horizon::UpTo(last.clone());
        }
    }

    fn is_within_horizon(&self, wake: &Wake) -> bool {
        match &self.horizon {
            Horizon::Nothing => false,
            Horizon::UpTo(last) => wake <= last,
            Horizon::All => true,
        }
    }

    /// Returns whether the storage may have a wake that is earlier than all known ones.
    fn needs_page(&self) -> bool {
        let has_next = self.storage.wakes.known.lock().first().is_some_and(|first| self.is_within_horizon(first));
        !has_next && !matches!(self.horizon, Horizon::All)
    }

    async fn read_page(&mut self) -> Result<(), crate::storage::StorageError> {
        if !self.needs_page() {
            return Ok(());
        }

        let after = if let Horizon::UpTo(last) = &self.horizon { Some(last) } else { None };
        let page = self.storage.read(|storage, claim| storage.wakes(claim, after, PAGE_WAKES)).await?;

        self.horizon = page.last().filter(|_| page.len() >= PAGE_WAKES).cloned().map_or(Horizon::All, Horizon::UpTo);
        self.storage.wakes.known.lock().extend(page);
        Ok(())
    }

    /// Returns the key of an entity that is due, and how often its wake has failed.
    fn take_due(&mut self) -> Option<(String, u32)> {
        let now_ms = self.storage.now_ms();
        if self.retries.first().is_some_and(|(wake, _)| wake.at_ms <= now_ms) {
            let (wake, failures) = self.retries.pop_first()?;
            self.retried_keys.remove(&wake.key);
            return Some((wake.key, failures));
        }

        let mut known = self.storage.wakes.known.lock();
        known.first().filter(|first| first.at_ms <= now_ms)?;
        Some((known.pop_first()?.key, 0))
    }

    /// Returns how long there is nothing to do, or `None` if no wake is pending.
    fn delay(&self) -> Option<Duration> {
        if self.needs_page() {
            return Some(Duration::ZERO);
        }

        let known_ms = self.storage.wakes.known.lock().first().map(|first| first.at_ms);
        let next_ms = known_ms.into_iter().chain(self.retries.first().map(|(wake, _)| wake.at_ms)).min()?;
        Some(Duration::from_millis(next_ms.saturating_sub(self.storage.now_ms())).min(SLEEP_MAX))
    }

    fn woken(&mut self, shard: &Shard, key: String, failures: u32, refusal: Option<Refusal>) {
        let is_due_again = self.waking.remove(&key) == Some(true);
        if refusal.is_none() {
            self.errors.remove(&key);
        }

        let (delay, failures) = match refusal {
            None if is_due_again => (Duration::ZERO, 0),
            None => return,
            Some(Refusal::Retry(_)) => (REFUSED_DELAY, failures),
            Some(refusal) => {
                note_failure(&shard.site, &key, &refusal);
                self.errors.insert(key.clone(), shortened(&refusal));
                // The next attempt only saves the alarm's postponement, so it need not wait.
                (WAKE_RETRY.delay(failures, 0.0), failures.saturating_add(1))
            }
        };

        if delay.is_zero() || self.retried_keys.insert(key.clone()) {
            self.retries.insert((Wake { at_ms: self.storage.now_ms() + duration_ms(delay), key }, failures));
        }
    }
}
