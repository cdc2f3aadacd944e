//! The calls of one shard, in a bounded queue for each key. Reads no clock and does no I/O.
//!
//! A call stays here until it is answered, so that it can still be answered if its shard's thread is stuck. An actor is
//! stopped, for a handover or because it is idle, only after the gate has closed for it and its calls have completed.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::ticket::{Ticket, Work};
use crate::wire::{CallId, Refusal};

/// How many bytes of calls one actor may have. Further calls to it fail.
pub const QUEUE_BYTES_MAX: usize = 32 << 20;
/// How many bytes of calls all actors of a node may have. Beyond that, only idle actors accept a call, and a small one.
const NODE_BYTES_MAX: usize = 512 << 20;
const SMALL_CALL_BYTES: usize = 64 << 10;

pub(crate) struct Gate {
    phase: Phase,
    slots: HashMap<Arc<str>, Slot>,
    calls_max: usize,
    /// Whether the actors are entities, which never defer a reply.
    has_entities: bool,
    in_flight: usize,
    next_number: u64,
    /// The bytes of calls in all gates of the node.
    node_bytes: Arc<AtomicUsize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// Only calls from actors are admitted, since the calls in flight may be waiting for them.
    Draining,
    Ended,
}

struct Slot {
    last_call: Instant,
    is_stopping: bool,
    /// `None` without calls, so that an idle entity needs little memory.
    activity: Option<Box<Activity>>,
}

#[derive(Default)]
struct Activity {
    calls: BTreeMap<u64, Arc<Call>>,
    /// The queue of the messages, and that of all other work.
    messages: VecDeque<Arc<Call>>,
    chores: VecDeque<Arc<Call>>,
    bytes: usize,
    /// How many of the calls block their callers.
    blocking: usize,
    is_dispatching: bool,
    /// The call whose handler began last, and when.
    latest: Option<(u64, Instant)>,
}

pub(crate) struct Call {
    pub number: u64,
    pub ticket: Arc<Ticket>,
    pub work: Work,
    pub arrived: Instant,
}

/// An actor that has made no progress with its calls for a while.
pub(crate) struct Stalled {
    pub key: Arc<str>,
    pub calls: usize,
    pub since: Instant,
}

impl Gate {
    pub fn new(calls_max: usize, has_entities: bool, node_bytes: Arc<AtomicUsize>) -> Self {
        Self {
            phase: Phase::Open,
            slots: HashMap::new(),
            calls_max,
            has_entities,
            in_flight: 0,
            next_number: 0,
            node_bytes,
        }
    }

    /// Notes a use of `key`, unless the shard or that entity is stopping. Returns the key's shared copy.
    pub fn touch(&mut self, key: &str, is_nested: bool, now: Instant) -> Result<Arc<str>, Refusal> {
        match self.phase {
            Phase::Open => {}
            Phase::Draining if is_nested && self.in_flight > 0 => {}
            Phase::Draining | Phase::Ended => return Err(Refusal::Retry("it is moving to another node".into())),
        }

        let key = self.slots.get_key_value(key).map_or_else(|| Arc::from(key), |(key, _)| key.clone());
        let slot = self.slots.entry(key.clone()).or_insert(Slot { last_call: now, is_stopping: false, activity: None });
        if slot.is_stopping {
            return Err(Refusal::Retry("its idle instance is stopping".into()));
        }
        slot.last_call = now;
        Ok(key)
    }

    /// Queues a call. Returns the key if its queue now needs a dispatcher.
    pub fn admit(
        &mut self,
        key: &str,
        is_nested: bool,
        (ticket, work): (Arc<Ticket>, Work),
        now: Instant,
    ) -> Result<Option<Arc<str>>, Refusal> {
        let key = self.touch(key, is_nested, now)?;
        let bytes = work.bytes();
        let is_message = matches!(work, Work::Message(_));
        if is_message {
            self.drop_canceled(&key, now);
            self.check_room(&key, bytes)?;
        }

        self.next_number += 1;
        self.in_flight += 1;
        self.node_bytes.fetch_add(bytes, Ordering::Relaxed);

        let slot = self.slots.get_mut(&key).expect("`touch` has added it");
        let activity = slot.activity.get_or_insert_default();
        activity.bytes += bytes;
        activity.blocking += usize::from(ticket.blocking.is_some());
        let call = Arc::new(Call { number: self.next_number, ticket, work, arrived: now });
        activity.calls.insert(call.number, call.clone());
        if is_message { &mut activity.messages } else { &mut activity.chores }.push_back(call);

        let was_dispatching = std::mem::replace(&mut activity.is_dispatching, true);
        Ok((!was_dispatching).then_some(key))
    }

    /// Frees the places of the oldest calls whose callers have given up.
    pub fn drop_canceled(&mut self, key: &str, now: Instant) {
        while let Some(activity) = self.activity_mut(key)
            && activity.messages.front().is_some_and(|call| call.ticket.is_over())
            && let Some(call) = activity.messages.pop_front()
        {
            self.finish(key, call.number, now);
        }
    }

    fn check_room(&self, key: &str, bytes: usize) -> Result<(), Refusal> {
        let (calls, queued_bytes) = self.activity(key).map_or((0, 0), |known| (known.calls.len(), known.bytes));
        let is_node_full = self.node_bytes.load(Ordering::Relaxed) + bytes > NODE_BYTES_MAX;

        if calls >= self.calls_max {
            Err(Refusal::Busy(format!("it has {calls} unanswered calls")))
        } else if queued_bytes + bytes > QUEUE_BYTES_MAX {
            Err(Refusal::Busy(format!("its unanswered calls have {queued_bytes} bytes")))
        } else if is_node_full && (calls > 0 || bytes > SMALL_CALL_BYTES) {
            Err(Refusal::Busy(format!("the unanswered calls of its node have {NODE_BYTES_MAX} bytes")))
        } else {
            Ok(())
        }
    }

    /// Takes the next call of a key. Without `prefers_messages`, an alarm goes first, so that it is not late.
    pub fn next(&mut self, key: &str, prefers_messages: bool) -> Option<Arc<Call>> {
        let Activity { messages, chores, .. } = self.activity_mut(key)?;
        let [first, second] = if prefers_messages { [messages, chores] } else { [chores, messages] };
        first.pop_front().or_else(|| second.pop_front())
    }

    /// Returns the next messages of a key, and leaves them queued.
    pub fn upcoming(&self, key: &str, limit: usize) -> Vec<Arc<Call>> {
        self.activity(key).into_iter().flat_map(|activity| &activity.messages).take(limit).cloned().collect()
    }

    pub fn has_queued(&self, key: &str) -> bool {
        self.activity(key).is_some_and(|activity| !activity.messages.is_empty() || !activity.chores.is_empty())
    }

    /// Returns whether the key has queued calls. If not, the next one needs a new dispatcher.
    pub fn continue_dispatching(&mut self, key: &str) -> bool {
        let has_queued = self.has_queued(key);
        if let Some(slot) = self.slots.get_mut(key)
            && let Some(activity) = &mut slot.activity
        {
            activity.is_dispatching = has_queued;
            slot.activity.take_if(|activity| activity.calls.is_empty());
        }
        has_queued
    }

    /// Returns the unanswered calls of a key.
    pub fn calls(&self, key: &str) -> Vec<Arc<Call>> {
        self.activity(key).into_iter().flat_map(|activity| activity.calls.values()).cloned().collect()
    }

    /// Returns the unanswered calls of a key whose handlers have begun.
    pub fn begun(&self, key: &str) -> Vec<Arc<Call>> {
        let calls = self.activity(key).into_iter().flat_map(|activity| activity.calls.values());
        calls.filter(|call| call.ticket.delivery.has_begun()).cloned().collect()
    }

    /// Notes that the handler of a call has begun.
    pub fn begin(&mut self, key: &str, number: u64, now: Instant) {
        if let Some(activity) = self.activity_mut(key) {
            activity.latest = Some((number, now));
        }
    }

    /// Removes a call that has left its queue.
    pub fn finish(&mut self, key: &str, number: u64, now: Instant) {
        let Some(slot) = self.slots.get_mut(key) else { return };
        let Some(activity) = &mut slot.activity else { return };
        let Some(entry) = activity.calls.remove(&number) else { return };

        activity.bytes -= entry.work.bytes();
        activity.blocking -= usize::from(entry.ticket.blocking.is_some());
        slot.activity.take_if(|activity| activity.calls.is_empty() && !activity.is_dispatching);
        slot.last_call = now;
        self.in_flight -= 1;
        self.node_bytes.fetch_sub(entry.work.bytes(), Ordering::Relaxed);
    }

    /// Marks the entities that have had no call for `timeout` as stopping, and returns their keys in order.
    pub fn take_idle(&mut self, timeout: Duration, now: Instant) -> Vec<Arc<str>> {
        let mut idle = Vec::new();
        for (key, slot) in &mut self.slots {
            if slot.activity.is_none() && now.duration_since(slot.last_call) >= timeout {
                slot.is_stopping = true;
                idle.push(key.clone());
            }
        }

        // The order of a hash map would make simulations irreproducible.
        idle.sort_unstable();
        idle
    }

    /// Forgets an entity that has stopped.
    pub fn forget(&mut self, key: &str) {
        self.slots.remove(key);
    }

    /// Refuses further calls, except those that the calls in flight may need.
    pub fn close(&mut self) {
        if self.phase == Phase::Open {
            self.phase = Phase::Draining;
        }
    }

    /// Undoes [`Gate::close`].
    pub fn reopen(&mut self) {
        if self.phase == Phase::Draining {
            self.phase = Phase::Open;
        }
    }

    /// Refuses all further calls, and returns the unanswered ones with their keys, oldest first.
    pub fn end(&mut self) -> Vec<(Arc<str>, Arc<Ticket>)> {
        self.phase = Phase::Ended;
        self.in_flight = 0;

        let mut calls = BTreeMap::new();
        for (key, slot) in self.slots.drain() {
            let Some(activity) = slot.activity else { continue };
            self.node_bytes.fetch_sub(activity.bytes, Ordering::Relaxed);
            calls.extend(
                activity.calls.into_iter().map(|(number, entry)| (number, (key.clone(), entry.ticket.clone()))),
            );
        }
        calls.into_values().collect()
    }

    /// Returns the keys that have unanswered calls, in order.
    pub fn busy_keys(&self) -> Vec<Arc<str>> {
        let busy = self.slots.iter().filter(|(_, slot)| slot.activity.is_some());
        let mut keys: Vec<_> = busy.map(|(key, _)| key.clone()).collect();
        keys.sort_unstable();
        keys
    }

    /// Returns the number of the latest call.
    pub fn last_number(&self) -> u64 {
        self.next_number
    }

    /// Returns whether a key has an unanswered call with this number or an earlier one.
    pub fn has_call_up_to(&self, key: &str, number: u64) -> bool {
        self.activity(key).is_some_and(|activity| activity.calls.range(..=number).next().is_some())
    }

    pub fn is_drained(&self) -> bool {
        self.phase != Phase::Open && self.in_flight == 0
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub fn has_instance(&self, key: &str) -> bool {
        self.slots.contains_key(key)
    }

    pub fn instances(&self) -> usize {
        self.slots.len()
    }

    /// Returns whether an actor waits for one of the calls to `key`, and not all of them have begun.
    pub fn blocks_callers(&self, key: &str) -> bool {
        let Some(activity) = self.activity(key).filter(|activity| activity.blocking > 0) else { return false };
        activity.calls.values().rev().any(|call| !call.ticket.delivery.has_begun())
    }

    /// Returns the ticket of a blocking call whose answer depends on what the actor is waiting for: it has not begun,
    /// or it is the latest that has, and began a wait. Any other has a deferred reply, which the actor can send meanwhile.
    pub fn held_up(&self, key: &str, id: &CallId) -> Option<Arc<Ticket>> {
        let activity = self.activity(key)?;
        let (number, entry) = activity.calls.iter().find(|(_, entry)| entry.ticket.blocking.as_ref() == Some(id))?;

        let is_latest = activity.latest.is_some_and(|(latest, _)| latest == *number);
        let delivery = &entry.ticket.delivery;
        let has_waited = self.has_entities || delivery.has_waited();
        let is_held_up = !entry.ticket.is_over() && (!delivery.has_begun() || (is_latest && has_waited));
        is_held_up.then(|| entry.ticket.clone())
    }

    /// Returns the actors that have begun no call for `limit`, although they have one. Without `counts_begun`, calls
    /// with a deferred reply do not count.
    pub fn stalled(&self, limit: Duration, counts_begun: bool, now: Instant) -> Vec<Stalled> {
        let stalled = self.slots.iter().filter_map(|(key, slot)| {
            let activity = slot.activity.as_ref()?;
            let oldest = activity.calls.values().find(|entry| counts_begun || !entry.ticket.delivery.has_begun())?;
            let since = activity.latest.map_or(oldest.arrived, |(_, begun)| begun.max(oldest.arrived));
            let is_stalled = now.duration_since(since) >= limit;
            is_stalled.then(|| Stalled { key: key.clone(), calls: activity.calls.len(), since })
        });
        stalled.collect()
    }

    fn activity(&self, key: &str) -> Option<&Activity> {
        self.slots.get(key)?.activity.as_deref()
    }

    fn activity_mut(&mut self, key: &str) -> Option<&mut Activity> {
        self.slots.get_mut(key)?.activity.as_deref_mut()
    }
}
