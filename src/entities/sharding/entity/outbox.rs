//! The messages that an entity has sent, until they have taken effect or it has handled their return. Pure.
//!
//! ```text
//!  SENDER                                     RECEIVER
//!  saves the message with its state
//!  delivers it, with backoff ───────────────▶ unless it has a receipt: handles or declines it, and saves a receipt
//!  delivers a declined one to itself
//!  removes it with its next save
//!  has it no longer ◀──────── audit ───────── a minute after the last delivery, and then drops the receipt
//! ```
//! So a receipt outlasts any outage of the sender, and still none stays forever.

mod inline;
mod limits;
mod records;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use phalanx_actors::Backoff;

pub(super) use self::inline::Inline;
pub use self::limits::UNDELIVERED_BYTES_MAX;
pub(super) use self::limits::{LimitError, Limits};
pub(super) use self::records::Changes;
use super::DeclineReason;
use super::message::{Address, Batch, Message, QueueId, Stage, Status};
use crate::clock::duration_ms;

const RETRY: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(60));
const BATCH_MESSAGES_MAX: usize = 128;
/// A larger message is delivered by itself.
const BATCH_BYTES_MAX: usize = 512 << 10;

/// The pending messages of one sender.
#[derive(Default)]
pub(crate) struct Outbox {
    /// By the numbers of their records, which follow the order of sending.
    messages: BTreeMap<u64, Box<Message>>,
    /// The number of each id.
    numbers: BTreeMap<u64, u64>,
    last_number: u64,
    queues: BTreeMap<QueueId, Queue>,
    schedule: BTreeSet<(Phase, QueueId)>,
    last_turn: u64,
    bytes: usize,
    /// The numbers of the messages that differ from their records.
    changed: BTreeSet<u64>,
    /// The ids and numbers of the messages that only the storage still has.
    removed: BTreeMap<u64, u64>,
    /// The numbers of the records that were staged for a write that never came.
    abandoned: Vec<u64>,
    /// Whether a delivery has failed or was repeated since the last write.
    has_news: bool,
}

struct Queue {
    numbers: BTreeSet<u64>,
    bytes: usize,
    phase: Phase,
    /// A message up to this number may have crashed its receiver. Each goes alone, so that the culprit becomes known.
    last_suspect: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Ready(Position),
    Delivering,
    /// Until this time.
    Waiting(u64),
}

/// The place of a ready queue in one of two lines, so that stuck receivers cannot hold up the others.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub is_retry: bool,
    pub turn: u64,
}

/// What has become of a [`Batch`].
pub(crate) struct Delivery {
    pub(super) queue: QueueId,
    /// The ids of the messages that have taken effect.
    pub(super) accepted: Vec<u64>,
    /// The id of the next message, and why that has not.
    pub(super) rejected: Option<(u64, Rejection)>,
}

pub(super) enum Rejection {
    Declined(DeclineReason),
    /// Without an error, it is too early to call the message stuck.
    Failed {
        error: Option<String>,
        blame: Blame,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Blame {
    /// No handler has run.
    Nobody,
    /// The handler of this message has failed.
    Handler,
    /// Any handler of the batch may have failed.
    Unknown,
}

impl Outbox {
    pub(super) fn add(&mut self, message: Message) {
        self.last_number += 1;
        self.changed.insert(self.last_number);
        self.insert(self.last_number, message);
    }

    /// Drops a message. Returns whether it was pending.
    pub fn remove(&mut self, id: u64) -> bool {
        let Some((number, _)) = self.take(id) else { return false };
        self.changed.remove(&number);
        self.removed.insert(id, number);
        true
    }

    pub(super) fn clear(&mut self) {
        while let Some((&id, _)) = self.numbers.first_key_value() {
            self.remove(id);
        }
    }

    /// Ends the backoff of a message's queue, and returns whether it exists. With a history, the caller vouches that no
    /// restore up to then has brought the message back.
    pub fn retry(&mut self, id: u64, history: Option<u64>) -> bool {
        let Some(message) = self.change(id) else { return false };
        message.status.history = history.or(message.status.history);
        message.status.retry_ms = 0;

        let queue = message.queue();
        if matches!(self.queues[&queue].phase, Phase::Waiting(_)) {
            self.make_ready(&queue);
        }
        true
    }

    /// Begins to take a message back. Returns false if it does not exist, or is declined already.
    pub fn withdraw(&mut self, id: u64) -> bool {
        let stage = self.find(id).map(|message| message.stage);
        if stage == Some(Stage::Sending) {
            self.advance(id, Stage::Withdrawing, None);
        }
        matches!(stage, Some(Stage::Sending | Stage::Withdrawing))
    }

    /// Makes the queues ready whose time has come.
    pub(super) fn release_due(&mut self, now_ms: u64) {
        while let Some((Phase::Waiting(at_ms), queue)) = self.first_from(Phase::Waiting(0))
            && *at_ms <= now_ms
        {
            self.make_ready(&queue.clone());
        }
    }

    /// Makes the queues ready whose time is impossibly far away. Returns whether there were any.
    pub(super) fn release_distant(&mut self, is_too_far: impl Fn(u64) -> bool) -> bool {
        let mut has_released = false;
        while let Some((Phase::Waiting(at_ms), queue)) = self.schedule.last()
            && is_too_far(*at_ms)
        {
            self.make_ready(&queue.clone());
            has_released = true;
        }
        has_released
    }

    /// Returns the next batch of a ready queue, which then waits for [`Outbox::complete`].
    pub(super) fn begin_delivery(&mut self, id: &QueueId, sender: Address, history: u64) -> Batch {
        self.set_phase(id, Phase::Delivering);

        let messages = self.next_batch(id);
        Batch {
            from: if id.stage == Stage::Declined { id.to.clone() } else { sender },
            messages: messages.iter().map(|message| (message.id, message.content.clone())).collect(),
            failures: self.is_repeating(&self.queues[id]).into(),
            statuses: messages.iter().map(|message| Status { error: None, ..message.status.clone() }).collect(),
            history: Some(history),
        }
    }

    /// Applies the result of a delivery to the messages that an operator has not moved meanwhile.
    pub(super) fn complete(&mut self, delivery: &Delivery, now_ms: u64) {
        let Delivery { queue, accepted, rejected } = delivery;
        let is_in_queue = |outbox: &Self, id| outbox.find(id).is_some_and(|message| message.stage == queue.stage);
        self.has_news |= rejected.is_some() || self.queues.get(queue).is_some_and(|queue| self.is_repeating(queue));

        for &id in accepted {
            if is_in_queue(self, id) {
                self.remove(id);
            }
        }
        self.make_ready(queue);

        match rejected.as_ref().filter(|(id, _)| is_in_queue(self, *id)) {
            Some((id, Rejection::Declined(reason))) => self.advance(*id, Stage::Declined, Some(reason.clone())),
            Some((id, Rejection::Failed { error, blame })) => self.postpone(*id, error.clone(), *blame, now_ms),
            None => {}
        }
    }

    /// Returns the first queue of a line from a position on, and the position that follows it.
    pub(super) fn next_ready(&self, from: Position) -> Option<(QueueId, Position)> {
        let (Phase::Ready(found), queue) = self.first_from(Phase::Ready(from))? else { return None };
        (found.is_retry == from.is_retry).then(|| (queue.clone(), Position { turn: found.turn + 1, ..from }))
    }

    pub(super) fn next_batch_bytes(&self, id: &QueueId) -> usize {
        self.next_batch(id).into_iter().map(Message::bytes).sum()
    }

    pub(super) fn next_retry_ms(&self) -> Option<u64> {
        let (Phase::Waiting(at_ms), _) = self.first_from(Phase::Waiting(0))? else { return None };
        Some(*at_ms)
    }

    /// Returns when the entity must be woken: for a retry, to save its progress, or to resume after a crash.
    pub(super) fn next_wake_ms(&self, now_ms: u64) -> Option<u64> {
        // Each wake saves the whole state, so they become rarer while a large backlog drains.
        let (_, newest) = self.messages.last_key_value()?;
        let delay = Duration::from_millis(now_ms.saturating_sub(newest.status.sent_ms)).clamp(RETRY.initial, RETRY.max);

        let progress_ms = self.is_active().then(|| now_ms + duration_ms(delay));
        progress_ms.into_iter().chain(self.next_retry_ms()).min()
    }

    /// Returns whether the results of deliveries should be saved now. Usually they wait for the next write or wake.
    pub(super) fn should_save(&self, wake_ms: Option<u64>, now_ms: u64) -> bool {
        let is_wake_near = wake_ms.is_some_and(|wake_ms| wake_ms <= now_ms + duration_ms(RETRY.initial));
        !self.is_active() && (self.has_news || !is_wake_near)
    }

    /// Returns all messages, the oldest first.
    pub fn messages(&self) -> impl Iterator<Item = &Message> {
        self.messages.values().map(Box::as_ref)
    }

    /// Returns the first message of each queue that is stuck, with the length of the queue.
    pub fn failing(&self) -> impl Iterator<Item = (&Message, usize)> {
        let heads = self.queues.values().map(|queue| (self.head(queue), queue.numbers.len()));
        heads.filter(|(message, _)| message.status.error.is_some())
    }

    pub fn find(&self, id: u64) -> Option<&Message> {
        Some(&self.messages[self.numbers.get(&id)?])
    }

    /// Returns whether a message can be delivered again, if only after a crash.
    pub(super) fn may_repeat(&self, id: u64) -> bool {
        self.numbers.contains_key(&id) || self.removed.contains_key(&id)
    }

    /// Returns the ids of all messages that can be delivered again.
    pub(super) fn ids(&self) -> impl Iterator<Item = u64> {
        self.numbers.keys().chain(self.removed.keys()).copied()
    }

    fn insert(&mut self, number: u64, message: Message) {
        let queue = self.queues.entry(message.queue()).or_insert_with_key(|id| {
            self.last_turn += 1;
            let position = Position { is_retry: message.status.failures > 0, turn: self.last_turn };
            let retry_ms = message.status.retry_ms;
            let phase = if retry_ms == 0 { Phase::Ready(position) } else { Phase::Waiting(retry_ms) };
            self.schedule.insert((phase, id.clone()));
            self.bytes += id.to.queue_bytes();
            Queue { numbers: BTreeSet::new(), bytes: 0, phase, last_suspect: 0 }
        });
        queue.numbers.insert(number);
        queue.bytes += message.bytes();

        self.bytes += message.bytes();
        self.numbers.insert(message.id, number);
        self.messages.insert(number, Box::new(message));
    }

    fn take(&mut self, id: u64) -> Option<(u64, Message)> {
        let number = self.numbers.remove(&id)?;
        let message = *self.messages.remove(&number)?;
        let queue_id = message.queue();
        let queue = self.queues.get_mut(&queue_id)?;

        let was_first = queue.first() == number;
        let phase = queue.phase;
        queue.numbers.remove(&number);
        queue.bytes -= message.bytes();
        self.bytes -= message.bytes();

        if queue.numbers.is_empty() {
            self.bytes -= message.to.queue_bytes();
            self.queues.remove(&queue_id);
            self.schedule.remove(&(phase, queue_id));
        } else if was_first && phase != Phase::Delivering {
            self.make_ready(&queue_id);
        }
        Some((number, message))
    }

    fn change(&mut self, id: u64) -> Option<&mut Message> {
        let number = *self.numbers.get(&id)?;
        self.changed.insert(number);
        self.messages.get_mut(&number).map(Box::as_mut)
    }

    fn advance(&mut self, id: u64, stage: Stage, reason: Option<DeclineReason>) {
        let Some((number, message)) = self.take(id) else { return };
        let status = Status { attempts: 0, failures: 0, retry_ms: 0, error: None, reason, ..message.status };

        self.changed.insert(number);
        self.insert(number, Message { stage, status, ..message });
    }

    fn postpone(&mut self, id: u64, error: Option<String>, blame: Blame, now_ms: u64) {
        let Some(message) = self.change(id) else { return };
        let queue_id = message.queue();
        let status = &mut message.status;

        // Rounded, so that the retries of many queues share one wake and its save.
        let delay_ms = duration_ms(RETRY.delay(status.failures, 0.0));
        let retry_ms = now_ms + delay_ms - now_ms % (delay_ms / 4);
        status.retry_ms = retry_ms;
        status.failures = status.failures.saturating_add(1);
        status.attempts = status.attempts.saturating_add((blame == Blame::Handler).into());
        status.error = error.or(status.error.take());

        self.set_phase(&queue_id, Phase::Waiting(retry_ms));
        if let Some(queue) = self.queues.get_mut(&queue_id).filter(|_| blame == Blame::Unknown) {
            queue.suspect_batch();
        }
    }

    fn make_ready(&mut self, id: &QueueId) {
        if let Some(queue) = self.queues.get(id) {
            let is_retry = self.head(queue).status.failures > 0;
            self.last_turn += 1;
            self.set_phase(id, Phase::Ready(Position { is_retry, turn: self.last_turn }));
        }
    }

    fn set_phase(&mut self, id: &QueueId, phase: Phase) {
        let Some(queue) = self.queues.get_mut(id) else { return };
        let entry = (std::mem::replace(&mut queue.phase, phase), id.clone());
        self.schedule.remove(&entry);
        self.schedule.insert((phase, entry.1));
    }

    fn first_from(&self, phase: Phase) -> Option<&(Phase, QueueId)> {
        let least = QueueId { to: Address(String::new(), String::new()), stage: Stage::Sending };
        self.schedule.range((Bound::Included((phase, least)), Bound::Unbounded)).next()
    }

    fn is_active(&self) -> bool {
        self.schedule.first().is_some_and(|(phase, _)| *phase <= Phase::Delivering)
    }

    fn head(&self, queue: &Queue) -> &Message {
        &self.messages[&queue.first()]
    }

    fn is_repeating(&self, queue: &Queue) -> bool {
        queue.first() <= queue.last_suspect || self.head(queue).status.failures > 0
    }

    fn next_batch(&self, id: &QueueId) -> Vec<&Message> {
        let queue = &self.queues[id];
        let count = if self.is_repeating(queue) { 1 } else { BATCH_MESSAGES_MAX };
        let messages = queue.numbers.iter().take(count).map(|number| &*self.messages[number]);

        let mut bytes = 0;
        let fits = |message: &&Message| {
            bytes += message.bytes();
            bytes <= BATCH_BYTES_MAX.max(message.bytes())
        };
        messages.take_while(fits).collect()
    }
}

impl Queue {
    fn suspect_batch(&mut self) {
        self.last_suspect = self.numbers.iter().take(BATCH_MESSAGES_MAX).fold(0, |_, number| *number);
    }

    fn first(&self) -> u64 {
        *self.numbers.first().expect("invariant: an empty queue is removed")
    }
}
