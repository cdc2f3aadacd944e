//! The clients of a simulated control plane: writers of a few shared keys, ledger writers, watchers, and a leadership
//! observer. They pick a random server for each request, and report what they see to the invariants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use phalanx_store::{
    Consistency, KeyValue, OpResponse, RangeRequest, Revision, ServerId, Store, StoreError, Txn, TxnResult, WatchBatch,
};
use tokio::time::sleep;

use crate::chance::Chance;
use crate::linear::{Action, Call, Value};
use crate::pods::objects;
use crate::program::RECORDS;
use crate::world::World;

/// The key that makes watchers exit.
pub const END: &str = "the end";

/// Few keys, so that clients contend.
const KEYS: u64 = 4;
/// Between two requests of a client.
pub const PAUSE_MS: std::ops::RangeInclusive<u64> = 5..=120;
/// How long a watcher stays with a server.
const STAY_MS: std::ops::RangeInclusive<u64> = 50..=1_500;
const POLL_INTERVAL: Duration = Duration::from_millis(3);
/// The additional pause in a calm period, which gives about a dozen requests per minute in total. A storm ends it.
pub const CALM_PAUSE_MS: std::ops::RangeInclusive<u64> = 5_000..=60_000;
const CALM_STAY: Duration = Duration::from_secs(50);
/// The time for a watcher to receive all earlier writes before it leaves a server in a calm period.
const CALM_REST: Duration = Duration::from_secs(10);
const CALM_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A request in flight.
struct Request {
    key: u64,
    name: String,
    began: u64,
    /// The highest revision seen by any client before the request.
    before: Revision,
}

/// Pauses between two requests. Returns the number of the current calm period, if any.
async fn pause(world: &World, chance: &mut Chance) -> Option<u64> {
    sleep(chance.ms(PAUSE_MS)).await;
    if world.pace.is_calm() {
        world.pace.calm(chance.ms(CALM_PAUSE_MS)).await;
        if world.pace.is_calm() {
            world.count("requests in fault-free periods");
        }
    }
    world.calm()
}

/// Reports a failed request to the invariant that calm periods have no failures.
fn was_answered<T>(world: &World, calm: Option<u64>, request: &str, answer: &Result<T, StoreError>) {
    if let Err(error) = answer {
        let calms = [calm, world.calm()];
        world.invariants.lock().answered.failed(world.elapsed().as_millis(), request, calms, error);
    }
}

/// Writes, deletes, reads and swaps the keys that all share, until the end.
pub async fn share(world: Arc<World>, mut chance: Chance) {
    // The last state that this client saw of each key, for compare-and-swap.
    let mut known: BTreeMap<u64, (Value, Revision)> = BTreeMap::new();
    while !world.is_over() {
        let calm = pause(&world, &mut chance).await;
        let Some(store) = world.servers.any(&mut chance) else { continue };
        let key = chance.below(KEYS);
        let (from, revision) = known.get(&key).copied().unwrap_or_default();
        let before = world.invariants.lock().revisions.newest();
        let request = Request { key, name: format!("shared/{key}"), began: world.moment(), before };
        // Every write has a unique value, so a read identifies the write.
        let (name, to) = (request.name.as_str(), request.began);
        let (txn, action) = match chance.below(10) {
            0..=3 => {
                let answer = store.get(name, Consistency::Linearizable).await;
                was_answered(&world, calm, name, &answer);
                if let Ok((found, revision)) = answer {
                    known.insert(key, was_read(&world, &request, found.as_ref(), revision));
                }
                continue;
            }
            4..=6 => (Txn::put(name, to.to_string()), Action::Write(Some(to))),
            7 => (Txn::delete(name), Action::Write(None)),
            _ => (Txn::replace(name, to.to_string(), revision), Action::Swap { from, to: Some(to) }),
        };
        let answer = store.txn(txn).await;
        was_answered(&world, calm, name, &answer);
        if let Some(now) = was_written(&world, &request, action, &answer) {
            known.insert(key, now);
        }
    }
}

/// Records a read, and returns the key's value and revision.
fn was_read(world: &World, request: &Request, found: Option<&KeyValue>, revision: Revision) -> (Value, Revision) {
    let (value, since) = state(found);
    let call = Call { began: request.began, ended: Some(world.moment()), action: Action::Read(value) };
    let mut invariants = world.invariants.lock();
    invariants.linearizable.note(request.key, call);
    invariants.revisions.read(request.before, revision);
    world.count("reads");
    (value, since)
}

/// Records a write, and returns the key's value and revision if they are known.
fn was_written(
    world: &World,
    request: &Request,
    action: Action,
    answer: &Result<TxnResult, StoreError>,
) -> Option<(Value, Revision)> {
    let ended = world.moment();
    let mut invariants = world.invariants.lock();
    let (began, key) = (request.began, request.key);
    match answer {
        Ok(done) => {
            let (value, since) = state(done.first());
            let action = match action {
                Action::Swap { from, .. } if !done.succeeded => Action::Missed { from, found: value },
                other => other,
            };
            invariants.linearizable.note(key, Call { began, ended: Some(ended), action });
            let is_changed = !matches!(done.responses.first(), Some(OpResponse::Delete { prev: None }));
            if done.succeeded && is_changed {
                invariants.revisions.wrote(request.before, done.revision, &request.name, value);
            }
            world.count("writes");
            Some((value, since))
        }
        Err(StoreError::Unknown { .. }) => {
            invariants.linearizable.note(key, Call { began, ended: None, action });
            world.count("writes with an unknown outcome");
            None
        }
        // The store claims that nothing was written. If that is false, a later read fails the check.
        Err(_) => {
            world.count("rejected writes");
            None
        }
    }
}

/// Returns a key's value and modification revision, which is 0 if it does not exist.
fn state(found: Option<&KeyValue>) -> (Value, Revision) {
    found.map_or((None, 0), |kv| (number(&kv.value), kv.mod_revision))
}

fn number(value: &[u8]) -> Value {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Creates one key after the other, until the end.
pub async fn fill_ledger(world: Arc<World>, client: u64, mut chance: Chance) {
    let mut n = 0;
    while !world.is_over() {
        let calm = pause(&world, &mut chance).await;
        let Some(store) = world.servers.any(&mut chance) else { continue };
        n += 1;
        let key = format!("ledger/{client}/{n}");
        let before = world.invariants.lock().revisions.newest();
        let answer = store.txn(Txn::create(key.as_str(), n.to_string())).await;
        was_answered(&world, calm, &key, &answer);
        let mut invariants = world.invariants.lock();
        if let Ok(done) = &answer
            && done.succeeded
        {
            invariants.revisions.wrote(before, done.revision, &key, Some(n));
            world.count("ledger entries");
        }
        invariants.acknowledged.created(key, &answer);
    }
}

/// Follows all changes until [`END`].
pub async fn watch(world: Arc<World>, watcher: u64, mut chance: Chance) {
    let mut last = 0;
    world.invariants.lock().watches.begin(watcher, last);
    loop {
        sleep(Duration::from_millis(1)).await;
        let Some(store) = world.servers.any(&mut chance) else { continue };
        let mut changes = match store.watch(String::new(), String::new(), last + 1) {
            Ok(changes) => changes,
            // Relist and resume, like a real client.
            Err(StoreError::Compacted { .. }) => {
                let listed = store.range(RangeRequest::prefix(END), Consistency::Linearizable).await;
                let Ok(listed) = listed else { continue };
                last = listed.revision;
                world.invariants.lock().watches.begin(watcher, last);
                world.count("watcher relists");
                if listed.count > 0 {
                    return;
                }
                continue;
            }
            Err(_) => continue,
        };
        let at_least = chance.ms(STAY_MS);
        let stay = async {
            sleep(at_least).await;
            world.pace.calm(CALM_STAY).await;
            let due = world.invariants.lock().revisions.newest();
            world.pace.calm(CALM_REST).await;
            due
        };
        tokio::pin!(stay);
        loop {
            let next = tokio::select! {
                biased;
                next = changes.next() => next,
                due = &mut stay => {
                    // Outside a calm period, faults may have delayed events.
                    if world.pace.is_calm() {
                        world.invariants.lock().watches.leave(watcher, due);
                    }
                    break;
                }
            };
            let Some(Ok(batch)) = next else { break };
            last = batch.revision;
            if was_delivered(&world, watcher, &batch) {
                return;
            }
        }
    }
}

/// Records a batch. Returns true if it contains [`END`].
fn was_delivered(world: &World, watcher: u64, batch: &WatchBatch) -> bool {
    // Skip the keys of pods and actors, because several of them change in one revision, unlike those of the clients.
    let is_skipped = |key: &str| key.starts_with(objects::KEYS) || key.starts_with(RECORDS);
    let events = batch.events.iter().filter(|event| !is_skipped(&event.kv.key)).map(|event| {
        world.count("watch events");
        // A deletion has an empty value, which is no number.
        (event.kv.mod_revision, event.kv.key.to_string(), number(&event.kv.value))
    });
    world.invariants.lock().watches.note(watcher, batch.revision, events.collect());
    batch.events.iter().any(|event| &*event.kv.key == END)
}

/// Polls which servers claim leadership, until the run ends.
pub async fn observe(world: Arc<World>) {
    while !world.is_over() {
        sleep(POLL_INTERVAL).await;
        world.pace.calm(CALM_POLL_INTERVAL).await;
        let leaders = world.servers.running().into_iter().filter(|(_, store)| store.is_heard()).map(|(id, _)| id);
        let leaders: Vec<ServerId> = leaders.collect();
        world.invariants.lock().leader.note(world.elapsed().as_millis(), &leaders);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::Plan;

    const LONG: Duration = Duration::from_secs(3_600);

    #[tokio::test(start_paused = true)]
    async fn stalled_server_is_detected_in_fault_free_phase() {
        let world = Arc::new(World::new(&Plan::new(1, Duration::ZERO)).unwrap());
        crate::found(&world, 3).await.unwrap();
        world.set_calm(true);
        world.servers.weather.hold(3);
        for part in 0..5 {
            tokio::spawn(share(world.clone(), Chance::of(1, part)));
        }
        tokio::spawn(watch(world.clone(), 0, Chance::of(1, 5)));
        let noticed = async {
            for what in ["requests", "watches"] {
                while !world.invariants.lock().check().0.iter().any(|broken| broken.starts_with(what)) {
                    sleep(Duration::from_secs(1)).await;
                }
            }
        };
        timeout(LONG, noticed).await.expect("in time");
        world.end().await;
    }
}
