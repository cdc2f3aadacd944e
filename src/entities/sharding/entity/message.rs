//! A message that one entity has sent to another, and how it is delivered. Stored and sent as MessagePack maps.

use std::fmt;

use phalanx_actors::Trace;
use phalanx_transport::Packed;
use serde::{Deserialize, Serialize};

use super::DeclineReason;

/// What a message, and again a queue, is charged besides its texts.
pub(super) const OVERHEAD_BYTES: usize = 56;
/// How much of an error or a reason is kept.
const REASON_CHARS_MAX: usize = 300;

/// The name and the key of an entity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Address(pub String, pub String);

impl Address {
    /// Returns what a queue for this receiver is charged.
    pub(super) fn queue_bytes(&self) -> usize {
        self.0.len() + self.1.len() + OVERHEAD_BYTES
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the entity {} {:?}", self.0, self.1)
    }
}

/// An entity, and the id of its message or alarm. While that is pending, its effects can be requested again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cause(pub Address, pub u64);

/// The content of an outbox record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Message {
    pub id: u64,
    pub to: Address,
    pub stage: Stage,
    pub content: Packed,
    pub status: Status,
}

impl Message {
    pub fn bytes(&self) -> usize {
        self.content.name().len() + self.content.body().len() + OVERHEAD_BYTES
    }

    pub(super) fn queue(&self) -> QueueId {
        QueueId { to: self.to.clone(), stage: self.stage }
    }
}

/// What a message is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// The receiver must handle it.
    Sending,
    /// An operator has discarded it, and the receiver must confirm that it has not taken effect.
    Withdrawing,
    /// It will never take effect, and the sender must handle that.
    Declined,
}

impl Stage {
    pub(super) const ALL: [Self; 3] = [Self::Sending, Self::Withdrawing, Self::Declined];

    /// Returns the stage of the [`Batch`] that has this name as a call.
    pub(super) fn of_call(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|stage| stage.call() == name)
    }

    /// No type has these names, so a version refuses the stages that it does not know.
    pub(super) fn call(self) -> &'static str {
        match self {
            Self::Sending => "phalanx/send",
            Self::Withdrawing => "phalanx/withdraw",
            Self::Declined => "phalanx/declined",
        }
    }
}

/// Messages keep their order within a queue, and queues do not wait for each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueId {
    pub to: Address,
    pub stage: Stage,
}

/// Where a message has come from, and how its delivery has gone in its current stage.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    pub sent_ms: u64,
    /// The history of the sender's storage in which it was last known to be pending. Format 3 has none.
    pub history: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub trace: Option<Trace>,
    /// How often its handler has failed.
    #[serde(skip_serializing_if = "is_default")]
    pub attempts: u32,
    /// How often its delivery has failed, for any reason.
    #[serde(skip_serializing_if = "is_default")]
    pub failures: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub retry_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub reason: Option<DeclineReason>,
}

/// The oldest messages of a queue.
#[derive(Serialize, Deserialize)]
pub(super) struct Batch {
    /// Their sender, or the entity that has declined them.
    pub from: Address,
    #[serde(rename = "letters")]
    pub messages: Vec<(u64, Packed)>,
    /// Above 0 if an earlier delivery may have begun their handlers.
    pub failures: u32,
    /// One for each message.
    #[serde(default)]
    pub statuses: Vec<Status>,
    /// The current history of the sender's storage.
    #[serde(default)]
    pub history: Option<u64>,
}

/// The reply to a [`Batch`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Acknowledgment {
    /// How many of its messages have taken effect.
    pub count: usize,
    /// Why the next has not. `None` if it only has to wait.
    pub problem: Option<String>,
    /// Whether the problem comes from running the handler.
    #[serde(skip_serializing_if = "is_default")]
    pub has_run: bool,
    /// Set if the problem is final.
    #[serde(skip_serializing_if = "is_default")]
    pub declined: Option<DeclineReason>,
}

/// Returns as much of an error or a reason as is saved.
pub(super) fn shortened(reason: impl fmt::Display) -> String {
    reason.to_string().chars().take(REASON_CHARS_MAX).collect()
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
