//! Which new messages fit into an outbox.

use std::collections::BTreeMap;

use super::Outbox;
use crate::entity::message::{Address, Message, QueueId, Stage};
use crate::error::StateError;

/// How many bytes of [sent](crate::Context::send) messages an entity may have pending for each receiver, unless it has
/// another [outbox limit](crate::EntityOptions::outbox_limit).
pub const UNDELIVERED_BYTES_MAX: usize = 4 << 20;
/// An outbox is in memory while its entity is, and may take this much there.
const MEMORY_BYTES_MAX: usize = 256 << 20;
/// Beyond this, every receiver that is stuck counts as full, so that together they leave room for the others.
const CROWDED_BYTES: usize = 64 << 20;
/// What a message takes in memory besides what it is charged.
const MEMORY_OVERHEAD_BYTES: usize = 400;
/// How much of an outbox inside the record is open to new work.
const INLINE_BYTES_MAX: usize = 512 << 10;

/// The limits for one handler.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub receiver_bytes: usize,
    /// The size of one record.
    pub record_bytes: usize,
    /// Whether the outbox shares a record with the state.
    pub is_inline: bool,
    /// Whether the handler has handled a send. It gets more room, or two full entities that answer each other would both
    /// wait forever.
    pub continues_work: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LimitError {
    #[error("a message for {to} has {bytes} bytes, and the limit is {limit}; split it")]
    Message { to: Address, bytes: usize, limit: usize },
    #[error(
        "too many of its messages are waiting for {to}, and it has not taken the new one back ({reason}); find the cause \
         with `phalanx why`, or raise `outbox_limit`"
    )]
    Receiver { to: Address, reason: String },
    #[error(
        "its undelivered messages would have {bytes} bytes, and the limit is {limit}; send less at a time, or look for a \
         stuck receiver with `phalanx why`"
    )]
    Total { bytes: usize, limit: usize },
}

impl From<LimitError> for StateError {
    fn from(error: LimitError) -> Self {
        Self::Full(error.to_string())
    }
}

impl Outbox {
    /// Removes and returns those of the new messages whose receivers are full.
    pub fn take_overflow(&self, new: &mut Vec<Message>, limits: Limits) -> Vec<Message> {
        let limit = limits.receiver_bytes.max(1).saturating_mul(if limits.continues_work { 2 } else { 1 });
        let mut rooms = BTreeMap::new();

        let overflows = |message: &mut Message| {
            let room = rooms.entry(message.to.clone()).or_insert_with(|| self.room_for(&message.to, limit));
            let is_first = *room == limit;
            let fits = is_first || message.bytes() <= *room;
            *room = room.saturating_sub(message.bytes());

            // One that could never be sent is a mistake of the handler, which `check` reports.
            !fits && message.bytes() <= limits.record_bytes
        };
        new.extract_if(.., overflows).collect()
    }

    /// Checks the limits that do not depend on the receiver.
    pub fn check(&self, new: &[Message], state_bytes: usize, limits: Limits) -> Result<(), LimitError> {
        if let Some(large) = new.iter().find(|message| message.bytes() > limits.record_bytes) {
            return Err(LimitError::Message { to: large.to.clone(), bytes: large.bytes(), limit: limits.record_bytes });
        }

        let new_bytes: usize = new.iter().map(|message| message.to.queue_bytes() + message.bytes()).sum();
        let room = limits.record_bytes.saturating_sub(state_bytes);
        let (bytes, limit) = match limits.is_inline {
            true if new.is_empty() || limits.continues_work => (self.bytes + new_bytes, room),
            true => (self.bytes + new_bytes, room.min(INLINE_BYTES_MAX)),
            false if new.is_empty() => return Ok(()),
            false => (self.memory_bytes() + new_bytes + new.len() * MEMORY_OVERHEAD_BYTES, MEMORY_BYTES_MAX),
        };
        if bytes > limit { Err(LimitError::Total { bytes, limit }) } else { Ok(()) }
    }

    fn room_for(&self, to: &Address, limit: usize) -> usize {
        let queues = Stage::ALL.map(|stage| self.queues.get(&QueueId { to: to.clone(), stage }));
        let is_stuck = queues.iter().flatten().any(|queue| self.head(queue).status.error.is_some());
        if is_stuck && self.memory_bytes() > CROWDED_BYTES {
            return 0;
        }

        // A declined message waits for its sender, so it takes none of the receiver's room.
        let [sending, withdrawing, _declined] = queues;
        limit.saturating_sub(sending.into_iter().chain(withdrawing).map(|queue| queue.bytes).sum())
    }

    fn memory_bytes(&self) -> usize {
        self.bytes + self.messages.len() * MEMORY_OVERHEAD_BYTES
    }
}
