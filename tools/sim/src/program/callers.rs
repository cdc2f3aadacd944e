//! The callers and the subscribers of the [`Journal`]s, which report what they observe to the invariants.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use phalanx_sharding::{Actors, CALL_TIMEOUT, TopicError};
use tokio::time::sleep;

use super::Program;
use super::journal::{AlarmChange, Change, Event, Journal, KEYS, ReadEffects, TOPIC};
use crate::chance::Chance;
use crate::clients::{CALM_PAUSE_MS, PAUSE_MS};
use crate::notes::Notes;
use crate::world::World;

/// The idempotency window. It is short, so that receipts expire during a run.
pub const WINDOW: Duration = Duration::from_secs(20);
/// For how long a call is repeated. With its timeout, that is within the window.
pub const REPEAT_MAX: Duration = Duration::from_secs(8);
/// How far ahead an alarm is set.
const ALARM_MS: RangeInclusive<u64> = 0..=2_000;
/// The timeout of an impatient call, which often ends while its handler runs or saves.
pub const IMPATIENT_MS: RangeInclusive<u64> = 2..=40;
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// An idempotent call, which may be sent many times.
#[derive(Clone, Copy)]
pub struct Call {
    pub key: &'static str,
    pub change: Change,
    created: Duration,
}

impl Program {
    /// Returns a call that has not been sent yet.
    pub fn new_call(&self, key: &'static str, alarm: AlarmChange) -> Call {
        let id = self.notes.moment();
        let mut invariants = self.notes.invariants.lock();
        invariants.idempotent.created(key, id);
        match alarm {
            AlarmChange::None => {}
            AlarmChange::Set(at) => invariants.alarms.setting(key, id, at),
            AlarmChange::Cancel(alarm) => invariants.alarms.canceling(alarm),
        }
        Call { key, change: Change { id, alarm }, created: self.notes.elapsed() }
    }

    /// Sends a call through a machine. Returns whether it was acknowledged before the timeout or that process ended.
    pub async fn send(&self, through: &str, call: Call, limit: Duration) -> bool {
        let _calling = self.calling.read().await;
        let Some(process) = self.process(through) else { return false };
        let Change { id, alarm } = call.change;
        let period = self.notes.invariants.lock().idempotent.sheltered_period().filter(|_| limit >= CALL_TIMEOUT);

        let asking = process.actors.get::<Journal>(call.key).ask(call.change).idempotency_key(id).timeout(limit);
        let reply = tokio::select! {
            biased;
            () = process.ended() => return false,
            reply = asking => reply,
        };

        let at_ms = self.notes.elapsed().as_millis();
        let mut invariants = self.notes.invariants.lock();
        let changed = match reply {
            Ok(changed) => changed,
            Err(error) => {
                invariants.idempotent.failed(at_ms, period, through, &error);
                self.notes.count("failed idempotent calls");
                return false;
            }
        };

        invariants.instances.mix((at_ms, id, changed.count));
        if !invariants.idempotent.replied(at_ms, id, changed.count) {
            self.notes.count("repeated idempotent calls");
            return true;
        }

        self.notes.count("idempotent calls");
        invariants.events.acknowledged(id);
        match alarm {
            AlarmChange::None => {}
            AlarmChange::Set(_) => invariants.alarms.set(id),
            AlarmChange::Cancel(alarm) => invariants.alarms.canceled(alarm, changed.has_canceled),
        }
        true
    }

    /// Waits until the idempotent calls that are in flight have ended.
    pub async fn answered(&self) {
        drop(self.calling.write().await);
    }

    /// Reads the effects of a journal's alarms through a machine. Nothing is reported if that fails.
    pub async fn read_effects(&self, through: &Actors, key: &'static str) {
        let confirmed = self.notes.invariants.lock().alarms.effects_seen(key);
        let effects = through.get::<Journal>(key).ask(ReadEffects { confirmed }).timeout(READ_TIMEOUT).await;

        let mut invariants = self.notes.invariants.lock();
        for (number, id) in effects.unwrap_or_default() {
            invariants.alarms.saved(key, number, id);
        }
    }
}

/// Changes random journals through random machines, and repeats calls whether or not they were acknowledged.
pub async fn call(world: Arc<World>, mut chance: Chance) {
    let Some(program) = world.program() else { return };
    let mut acknowledged = VecDeque::<Call>::new();
    let mut unacknowledged = None::<Call>;
    let mut cancelable = None;

    loop {
        sleep(chance.ms(PAUSE_MS)).await;
        if unacknowledged.is_none() {
            world.pace.calm(chance.ms(CALM_PAUSE_MS)).await;
        }
        if world.is_over() {
            return;
        }

        let is_recent = |call: &Call| world.elapsed() < call.created + REPEAT_MAX;
        acknowledged.retain(is_recent);
        let Some(((node, actors), key)) = chance.pick(&program.callers()).zip(chance.pick(&KEYS)) else { continue };
        let limit = if chance.below(4) == 0 { chance.ms(IMPATIENT_MS) } else { CALL_TIMEOUT };

        let call = match (unacknowledged.take().filter(is_recent), chance.below(8)) {
            (Some(call), _) => call,
            (None, 0) => {
                program.read_effects(&actors, key).await;
                continue;
            }
            (None, 1 | 2) => {
                if let Some(call) = chance.pick(acknowledged.make_contiguous()) {
                    program.send(&node, call, limit).await;
                }
                continue;
            }
            (None, 3..=5) => program.new_call(key, AlarmChange::Set(world.elapsed() + chance.ms(ALARM_MS))),
            (None, _) => match cancelable.take() {
                Some((key, alarm)) => program.new_call(key, AlarmChange::Cancel(alarm)),
                None => program.new_call(key, AlarmChange::None),
            },
        };

        if !program.send(&node, call, limit).await {
            unacknowledged = Some(call);
            continue;
        }
        acknowledged.push_back(call);
        if matches!(call.change.alarm, AlarmChange::Set(_)) {
            cancelable = Some((call.key, call.change.id));
        }
    }
}

/// Receives the journals' events on one machine, for as long as its process runs.
pub async fn subscribe(notes: Arc<Notes>, node: String, actors: Actors) {
    let mut events = actors.subscribe::<Event>(TOPIC).await.expect("every machine may take part");
    notes.invariants.lock().events.subscribed(&node);

    loop {
        let event = events.recv().await;
        let at_ms = notes.elapsed().as_millis();
        let mut invariants = notes.invariants.lock();
        match event {
            Ok(Event { id, count }) => {
                invariants.events.received(&node, id);
                invariants.idempotent.observed(at_ms, id, count);
                notes.count("events");
            }
            Err(TopicError::Missed) => {
                invariants.events.missed(&node);
                notes.count("reports of missed events");
            }
            Err(error) => invariants.events.broken.push(format!("after {at_ms} ms {node} gets: {error}")),
        }
    }
}
