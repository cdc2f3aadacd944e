//! A key of `phalanx_sharding` behaves as one counter, judged only by what its instances and its callers observe.
//!
//! - It never has two live instances. An instance is live from its creation until it is dropped.
//! - Its fencing token never decreases, and increases when it moves to another machine.
//! - No acknowledged increment is lost, and none is applied twice. Acknowledged values are distinct, each exceeds those
//!   acknowledged before its call began, and `acknowledged <= final <= acknowledged + unknown`.
//! - After the faults it answers through every machine. A run ends with such calls, so the greatest acknowledged value
//!   is the final one.
//!
//! The first two rules also apply to durable entities, which are live from their first handler. Only an instance that is
//! paused is exempt from the first rule, and only until its pause ends; `callbacks` checks that it does nothing. A stalled
//! machine must drop its instances in time, and a crash drops them in the same instant of virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use futures::future::try_join_all;
use phalanx_sharding::Actors;
use tokio::time::{Instant, sleep};

use crate::program::{KEYS, Program};
use crate::world::World;

/// The time limit after the last fault. It exceeds the 10 s for which a host may wait for a lost reply of the leader.
const CALM_MAX: Duration = Duration::from_secs(15);
/// The timeout of one attempt, and the pause before the next.
const TRY_MAX: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(10);

#[derive(Default)]
pub struct Instances {
    keys: BTreeMap<String, History>,
    /// A hash of all activations and acknowledgments with their times, or 0 if there were none.
    pub fingerprint: u64,
    pub broken: Vec<String>,
}

#[derive(Default)]
struct History {
    live: Vec<Live>,
    /// The machine and the token of the latest instance.
    latest: Option<(String, u64)>,
    values: BTreeSet<u64>,
    acknowledged: u64,
    /// The calls that are in flight, or failed but may have been handled.
    unknown: u64,
}

struct Live {
    node: String,
    /// When its latest pause ends, or 0.
    paused_until_ms: u128,
    has_successor: bool,
}

impl History {
    fn greatest(&self) -> u64 {
        self.values.last().copied().unwrap_or(0)
    }
}

impl Instances {
    /// Records a new instance. Returns whether the previous one ran on another machine.
    pub fn created(&mut self, at_ms: u128, key: &str, node: &str, token: u64) -> bool {
        self.mix((at_ms, key, node, token));
        let history = self.keys.entry(key.to_owned()).or_default();
        for other in &mut history.live {
            if at_ms <= other.paused_until_ms {
                other.has_successor = true;
            } else {
                let other = &other.node;
                self.broken.push(format!("after {at_ms} ms {key} has two live instances, on {other} and on {node}"));
            }
        }
        history.live.push(Live { node: node.to_owned(), paused_until_ms: 0, has_successor: false });
        let Some((there, earlier)) = history.latest.replace((node.to_owned(), token)) else { return false };
        let has_moved = there != node;
        if token < earlier || (has_moved && token == earlier) {
            let what = format!("{key} starts on {node} with token {token}, and had token {earlier} on {there}");
            self.broken.push(format!("after {at_ms} ms {what}"));
        }
        has_moved
    }

    pub fn dropped(&mut self, at_ms: u128, key: &str, node: &str) {
        let live = &mut self.keys.entry(key.to_owned()).or_default().live;
        let Some(at) = live.iter().position(|other| other.node == node) else { return };

        let Live { paused_until_ms, has_successor, .. } = live.remove(at);
        if has_successor && at_ms > paused_until_ms {
            let what = format!("{key} had two live instances, although the pause of {node} ended");
            self.broken.push(format!("until {at_ms} ms {what} after {paused_until_ms} ms"));
        }
    }

    /// Records that the instances on a machine are frozen.
    pub fn paused(&mut self, node: &str, until_ms: u128) {
        let live = self.keys.values_mut().flat_map(|history| &mut history.live);
        live.filter(|live| live.node == node).for_each(|live| live.paused_until_ms = until_ms);
    }

    /// Records the start of an increment, whose outcome is unknown for now. Returns the greatest acknowledged value.
    pub fn called(&mut self, key: &str) -> u64 {
        let history = self.keys.entry(key.to_owned()).or_default();
        history.unknown += 1;
        history.greatest()
    }

    /// Records that an increment returned `value`. `before` is what [`Instances::called`] returned for it.
    pub fn acknowledged(&mut self, at_ms: u128, key: &str, before: u64, value: u64) {
        self.mix((at_ms, key, value));
        let history = self.keys.entry(key.to_owned()).or_default();
        history.unknown -= 1;
        history.acknowledged += 1;
        if !history.values.insert(value) {
            self.broken.push(format!("after {at_ms} ms {key} returns {value} a second time: an increment is lost"));
        } else if value < before {
            self.broken.push(format!("after {at_ms} ms {key} returns {value} after {before}: an increment is lost"));
        }
    }

    /// Records that an increment failed with an error that promises that it was not handled.
    pub fn refused(&mut self, key: &str) {
        self.keys.entry(key.to_owned()).or_default().unknown -= 1;
    }

    /// Returns the violations of a finished run.
    pub fn check(&self) -> Vec<String> {
        let mut broken = self.broken.clone();
        for (key, history) in &self.keys {
            let (last, acknowledged, unknown) = (history.greatest(), history.acknowledged, history.unknown);
            if !(acknowledged..=acknowledged + unknown).contains(&last) {
                broken.push(format!("{key} ends at {last}, after {acknowledged} acknowledged and {unknown} unknown"));
            }
        }
        broken
    }

    /// Adds an event to the fingerprint.
    pub fn mix(&mut self, event: impl Hash) {
        let mut hasher = DefaultHasher::new();
        (self.fingerprint, event).hash(&mut hasher);
        self.fingerprint = hasher.finish();
    }
}

/// Waits until every key has answered through every running machine. Does nothing without actors.
pub async fn every_key_answers(world: &World) -> Result<(), String> {
    let Some(program) = world.program() else { return Ok(()) };
    let mut rounds = Vec::new();
    for (node, actors) in program.callers() {
        rounds.push(call_every_key(program, node, actors));
    }
    try_join_all(rounds).await.map(drop)
}

async fn call_every_key(program: &Program, node: String, actors: Actors) -> Result<(), String> {
    let deadline = Instant::now() + CALM_MAX;
    for key in KEYS {
        while let Err(error) = program.increment(&actors, key, TRY_MAX).await {
            if Instant::now() >= deadline {
                return Err(format!("every key answers: after {CALM_MAX:?} without faults, {node} gets: {error}"));
            }
            sleep(PAUSE).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_store::{Consistency, RangeRequest, Store, Txn};

    use super::*;
    use crate::Plan;
    use crate::program::RECORDS;

    #[test]
    fn invariants_hold_for_actors_under_faults() {
        let report = crate::run(Plan { nodes: 2, actors: true, ..Plan::new(1, Duration::from_secs(2)) }).unwrap();
        assert!(report.broken.is_empty(), "{report}");
        let of_actors = ["activations", "actor moves", "actor calls", "repeated idempotent calls", "alarms", "events"];
        for what in of_actors.into_iter().chain(["transfers", "credits"]) {
            assert!(report.counts.contains_key(what), "no {what}: {report}");
        }
    }

    #[test]
    fn store_that_forgets_leases_and_state_is_detected() {
        let broken = crate::runtime(1, || ()).unwrap().block_on(crate::locally(async {
            let world = Arc::new(World::new(&Plan { nodes: 1, actors: true, ..Plan::new(1, Duration::ZERO) }).unwrap());
            let program = world.program().unwrap();
            // The node's instances must outlive the restart of the server.
            *program.lease.lock() = Duration::from_secs(60);
            world.end_clients();
            crate::found(&world, 1).await.unwrap();
            crate::populate(&world, 1).await.unwrap();
            // Half of the shards move to the node in the meantime.
            sleep(Duration::from_secs(1)).await;
            every_key_answers(&world).await.unwrap();
            assert_eq!(world.invariants.lock().instances.check(), Vec::<String>::new());

            world.servers.weather.split(&world.machines(), |id| id == 1);
            let (_, store) = world.servers.running().pop().unwrap();
            for record in store.range(RangeRequest::prefix(RECORDS), Consistency::Local).await.unwrap().kvs {
                store.txn(Txn::delete(&*record.key)).await.unwrap();
            }
            world.crash(1).await;
            world.start_again(1).await.unwrap();
            let (server, actors) = program.callers().into_iter().find(|(node, _)| node == "s1").unwrap();
            call_every_key(program, server, actors).await.unwrap();
            world.end().await;
            let invariants = world.invariants.lock();
            invariants.instances.check().join("\n")
        }));
        for what in ["two live instances, on n1 and on s1", "an increment is lost", "ends at 2, after 3 acknowledged"] {
            assert!(broken.contains(what), "{what:?} is not in {broken:?}");
        }
    }

    #[test]
    fn token_that_decreases_or_stays_across_a_move_is_detected() {
        let mut all = Instances::default();
        for (node, token, broken) in [("n1", 5, 0), ("n1", 5, 0), ("n2", 6, 0), ("n1", 6, 1), ("n1", 4, 2)] {
            all.created(1, "a", node, token);
            all.dropped(1, "a", node);
            assert_eq!(all.check().len(), broken, "{:?}", all.check());
        }
    }

    #[test]
    fn second_instance_is_allowed_only_while_the_first_is_paused() {
        for (paused, created_ms, dropped_ms, broken) in
            [("n1", 10, 10, 0), ("n1", 5, 11, 1), ("n1", 11, 11, 1), ("n3", 5, 5, 1)]
        {
            let mut all = Instances::default();
            all.created(1, "a", "n1", 1);
            all.paused(paused, 10);
            all.created(created_ms, "a", "n2", 2);
            all.dropped(dropped_ms, "a", "n1");
            assert_eq!(all.check().len(), broken, "{:?}", all.check());
        }
    }

    #[test]
    fn only_a_call_with_an_unknown_outcome_explains_a_gap() {
        for is_refused in [false, true] {
            let mut all = Instances::default();
            all.called("a");
            if is_refused {
                all.refused("a");
            }
            let before = all.called("a");
            all.acknowledged(1, "a", before, 2);
            assert_eq!(all.check().len(), usize::from(is_refused), "{:?}", all.check());
        }
    }
}
