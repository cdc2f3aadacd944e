//! Finds actors that wait for each other, and fails one of their calls.
//!
//! An actor that awaits a call, in an entity's handler or in `ctx.wait`, handles nothing else. Its node records that
//! [`Wait`]. When an actor does not begin its next call, and other actors wait for it, its host follows the waits from
//! node to node. If they lead back to a call in its own queue, that call can never begin.
//!
//! Following the waits, unlike a chain that travels with each call, also finds two requests that lock the same entities
//! in opposite orders.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_actors::{Backoff, Pid, Retry};
use tokio::time::sleep;

use crate::shard::Shard;
use crate::table::describe;
use crate::wire::{HOST_PATH, Refusal, Wait, Waits};

/// The delays before each search. Most calls begin before the first.
const SEARCH: Backoff = Backoff::doubling(Duration::from_millis(5), Duration::from_millis(100));
/// How many waits one search follows. A longer cycle ends by the timeouts of its calls.
const STEPS_MAX: usize = 64;
const STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// The calls for which each actor of this node is waiting.
#[derive(Default)]
pub(crate) struct WaitTable(Mutex<HashMap<Pid, Vec<Wait>>>);

/// Removes a wait when it is dropped.
pub(crate) struct Waiting<'a> {
    table: &'a WaitTable,
    actor: Pid,
    number: u64,
}

impl WaitTable {
    pub fn add(&self, actor: Pid, wait: Wait) -> Waiting<'_> {
        let number = wait.id.number;
        self.0.lock().entry(actor.clone()).or_default().push(wait);
        Waiting { table: self, actor, number }
    }

    fn of(&self, actor: &Pid) -> Vec<Wait> {
        let table = self.0.lock();
        table.get(actor).into_iter().flatten().take(STEPS_MAX).cloned().collect()
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut table = self.table.0.lock();
        let Some(waits) = table.get_mut(&self.actor) else { return };

        waits.retain(|wait| wait.id.number != self.number);
        if waits.is_empty() {
            table.remove(&self.actor);
        }
    }
}

/// Returns the calls for which the actor of `key` is waiting.
pub(crate) fn waits_of(shard: &Shard, key: &str) -> Vec<Wait> {
    let actor = shard.system.whereis(&shard.path_of(key));
    actor.map(|actor| shard.site.actors.waits().of(&actor)).unwrap_or_default()
}

/// One call of a cycle.
#[derive(Clone, PartialEq)]
struct Step {
    wait: Wait,
    has_begun: bool,
}

/// Breaks the cycles through `key`, and drops the calls that nobody waits for, for as long as it is polled.
pub(crate) async fn watch(shard: &Arc<Shard>, key: &str) -> Infallible {
    let mut retry = Retry::new(&SEARCH);
    loop {
        sleep(retry.next_delay()).await;
        shard.drop_canceled(key);
        if shard.gate.lock().blocks_callers(key) {
            // Boxed, because few calls get here.
            Box::pin(break_cycle(shard, key)).await;
        }
    }
}

async fn break_cycle(shard: &Shard, key: &str) -> Option<()> {
    let cycle = search(shard, key).await?;
    // Each queued call of the cycle has a host that searches, and they must agree on the one that fails.
    let last = &cycle.last()?.wait;
    let queued = cycle.iter().filter(|step| !step.has_begun).map(|step| &step.wait.id);
    if queued.max() != Some(&last.id) {
        return None;
    }

    // The steps were seen at different times. If all are still the same, they existed together.
    if search(shard, key).await? != cycle {
        return None;
    }

    let ticket = shard.gate.lock().held_up(key, &last.id)?;
    if ticket.delivery.withdraw() {
        let waits = std::iter::once(last).chain(cycle.iter().map(|step| &step.wait));
        ticket.answer(Err(Refusal::Cycle(waits.map(|wait| describe(&wait.kind, &wait.key)).collect())));
    }
    Some(())
}

/// Returns the calls that lead from the actor of `key` back to it.
async fn search(shard: &Shard, key: &str) -> Option<Vec<Step>> {
    let transport = &shard.site.link.transport;
    let mut unvisited: VecDeque<_> = waits_of(shard, key).into_iter().map(|wait| (Vec::new(), wait)).collect();

    for _ in 0..STEPS_MAX {
        let (mut path, wait) = unvisited.pop_front()?;
        let is_own = wait.kind == shard.site.shard.kind && wait.key == key && *wait.node == **transport.node();

        let request = Waits(wait.clone());
        let Ok(Some((has_begun, next))) = transport.ask(&wait.node, HOST_PATH, &request, STEP_TIMEOUT).await else {
            continue;
        };

        path.push(Step { wait, has_begun });
        if is_own && !has_begun {
            return Some(path);
        }
        let is_new = |wait: &Wait| path.iter().all(|step| step.wait != *wait);
        unvisited.extend(next.into_iter().filter(is_new).map(|wait| (path.clone(), wait)));
    }
    None
}
