//! What becomes of a shard's calls when its storage fails.
//!
//! A call that the storage holds up is answered with the storage's error just before its deadline, because its caller
//! would otherwise see only a timeout. And when the storage's history ends, the shard does.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_actors::Exit;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::ShardStorage;
use crate::shard::Shard;
use crate::storage::StorageError;
use crate::ticket::{Ticket, Work};
use crate::wire::Refusal;

/// How long before its deadline a call is answered, but at most this fraction of its timeout.
const MARGIN: Duration = Duration::from_millis(250);
const MARGIN_DIVISOR: u32 = 4;
/// How often the deadlines are checked while a request is stalled.
const CHECK_EVERY: Duration = Duration::from_millis(25);

/// What a request to the storage does, and for which key.
#[derive(Clone, Copy)]
pub(super) enum Purpose<'a> {
    List,
    Load(&'a str),
    Save(&'a str),
}

/// The requests of a shard that have failed or are slow, and are not given up.
#[derive(Default)]
pub(super) struct Stalls {
    requests: Mutex<BTreeMap<u64, Stall>>,
    added: Notify,
}

#[derive(Clone)]
struct Stall {
    key: Option<String>,
    is_save: bool,
    error: StorageError,
}

/// A request's place in [`Stalls`], which is freed on drop.
pub(super) struct Tracked<'a> {
    stalls: &'a Stalls,
    purpose: Purpose<'a>,
    number: Option<u64>,
}

impl Stalls {
    pub fn track<'a>(&'a self, purpose: Purpose<'a>) -> Tracked<'a> {
        Tracked { stalls: self, purpose, number: None }
    }
}

impl Tracked<'_> {
    pub fn is_stalled(&self) -> bool {
        self.number.is_some()
    }

    pub fn stall(&mut self, error: StorageError) {
        let key = match self.purpose {
            Purpose::List => None,
            Purpose::Load(key) | Purpose::Save(key) => Some(key.to_owned()),
        };

        let mut requests = self.stalls.requests.lock();
        let number = *self.number.get_or_insert_with(|| requests.last_key_value().map_or(0, |(last, _)| last + 1));
        requests.insert(number, Stall { key, is_save: matches!(self.purpose, Purpose::Save(_)), error });
        self.stalls.added.notify_one();
    }
}

impl Drop for Tracked<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.stalls.requests.lock().remove(&number);
        }
    }
}

/// Watches the shard's storage for as long as the shard runs.
pub(crate) async fn watch(shard: Arc<Shard>) {
    let storage = ShardStorage::of(&shard.site);
    tokio::select! {
        biased;
        _ = storage.binding.ended() => {}
        () = answer_stalled(&shard, &storage.stalls) => {}
    }

    // The calls that were loading answer first, since only they know that their handlers have not run.
    tokio::task::yield_now().await;
    shard.end(&Exit::Shutdown);
}

/// Awaits the reads that a call needs before its handler. If the storage holds them up, the call is answered meanwhile,
/// and must not be handled. The reads go on, or calls with short timeouts could never start a slow entity.
pub(super) async fn read_in_time<T>(
    shard: &Shard,
    ticket: &Ticket,
    arrived: Instant,
    deadline: Option<Instant>,
    reading: impl Future<Output = T>,
) -> T {
    let Some(deadline) = deadline else { return reading.await };
    let storage = ShardStorage::of(&shard.site);
    let overdue = async {
        sleep_until(answer_at(arrived, deadline)).await;
        loop {
            let stalled = storage.stalls.requests.lock().values().next_back().map(|stall| stall.error.clone());
            if let Some(error) = stalled.or_else(|| storage.binding.monitor.probe_error()) {
                return error;
            }
            sleep(CHECK_EVERY).await;
        }
    };

    let mut reading = pin!(reading);
    let error = tokio::select! {
        biased;
        read = &mut reading => return read,
        error = overdue => error,
    };
    ticket.answer(Err(Refusal::Unavailable(format!("cannot load its state: {error}"))));
    reading.await
}

async fn answer_stalled(shard: &Shard, stalls: &Stalls) {
    loop {
        let stalled: Vec<Stall> = stalls.requests.lock().values().cloned().collect();
        if stalled.is_empty() {
            stalls.added.notified().await;
            continue;
        }

        // One key can have many reads under way.
        let by_key: BTreeMap<_, _> =
            stalled.into_iter().filter_map(|stall| Some(((stall.key?, stall.is_save), stall.error))).collect();
        for ((key, is_save), error) in by_key {
            answer_overdue(shard, &key, is_save, &error);
        }
        sleep(CHECK_EVERY).await;
    }
}

fn answer_overdue(shard: &Shard, key: &str, is_save: bool, error: &StorageError) {
    let now = Instant::now();
    let calls = shard.gate.lock().calls(key);

    for call in calls {
        let Work::Message(envelope) = &call.work else { continue };
        if call.ticket.is_over() || now < answer_at(call.arrived, envelope.deadline) {
            continue;
        }

        if call.ticket.delivery.withdraw() {
            call.ticket.answer(Err(Refusal::Unavailable(error.to_string())));
        } else if is_save {
            call.ticket.answer(Err(Refusal::BadReply(format!("it is still trying to save, because {error}"))));
        }
    }
}

fn answer_at(arrived: Instant, deadline: Instant) -> Instant {
    deadline - MARGIN.min(deadline.saturating_duration_since(arrived) / MARGIN_DIVISOR)
}
