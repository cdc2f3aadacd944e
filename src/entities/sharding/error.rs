//! The errors of calls, of topics, of saved state, and of starting a host.

use phalanx_actors::Exit;
use serde::{Deserialize, Serialize};

use crate::client::{CALLS_WAITING_MAX, KEY_BYTES_MAX};
use crate::instance::STATE_BYTES_MAX;
use crate::topics::{EVENT_BYTES_MAX, TOPIC_BYTES_MAX};

/// Why a call to an actor returned no reply. See [`CallError::may_have_been_handled`] before you repeat a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No node accepted the message before the timeout.
    #[error("{actor} is unavailable: {reason}")]
    Unavailable {
        /// The actor's name and key.
        actor: String,
        /// Why the last attempt failed.
        reason: String,
    },
    /// Too many calls of this node are waiting for their actors.
    #[error("{CALLS_WAITING_MAX} calls are already waiting for actors that are moving or unavailable; retry later")]
    Overloaded,
    /// This node has no right to call actors.
    #[error(
        "node {node} may not call actors; to allow it, run `kubectl label node {node} \
         node-restriction.kubernetes.io/phalanx-actors=true`"
    )]
    Forbidden {
        /// This node's name.
        node: String,
    },
    /// The entity's key or the idempotency key is longer than [`KEY_BYTES_MAX`].
    #[error("the key has {0} bytes, and the limit is {KEY_BYTES_MAX}")]
    KeyTooLong(usize),
    /// The message cannot be encoded, is too large, is unknown to the receiver's version, or has the idempotency key of
    /// another request.
    #[error("{actor} cannot receive the message: {reason}")]
    BadMessage {
        /// The actor's name and key.
        actor: String,
        /// What is wrong with the message.
        reason: String,
    },
    /// The actor crashed, stopped or failed to start before it replied.
    #[error("{actor} exited before it replied: {exit}")]
    Exited {
        /// The actor's name and key.
        actor: String,
        /// The exit reason.
        exit: Exit,
    },
    /// The message was sent, but no reply arrived before the timeout.
    #[error("{actor} did not reply in time")]
    Timeout {
        /// The actor's name and key.
        actor: String,
    },
    /// The message was sent, but its node was lost, or the reply was dropped or unreadable.
    #[error("the call to {actor} was interrupted: {reason}")]
    Interrupted {
        /// The actor's name and key.
        actor: String,
        /// What happened.
        reason: String,
    },
    /// The actor has too many unanswered calls. Other actors are not affected.
    #[error("{actor} is busy: {reason}; retry later")]
    Busy {
        /// The actor's name and key.
        actor: String,
        /// Which limit it has reached.
        reason: String,
    },
    /// The actor waits for the caller, directly or through other actors, so it could never handle the message.
    #[error("the call would deadlock: {}; use `tell` or an alarm for one of these calls", .actors.join(" → "))]
    Cycle {
        /// The name and key of each actor, which waits for the next. The first is repeated at the end.
        actors: Vec<String>,
    },
    /// The entity handled the message, but could not save the result. It continues from what is saved.
    #[error("{actor} could not save its state: {error}")]
    NotSaved {
        /// The entity's name and key.
        actor: String,
        /// Why the save failed.
        error: StateError,
    },
}

impl CallError {
    /// Returns whether the actor may have handled the message. If so, repeat the call only if the message is
    /// idempotent.
    pub fn may_have_been_handled(&self) -> bool {
        matches!(self, Self::Exited { .. } | Self::Timeout { .. } | Self::Interrupted { .. } | Self::NotSaved { .. })
    }
}

/// Why state was not loaded or saved. After a failed save, the actor should stop: its memory differs from the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// The encoded state is larger than [`STATE_BYTES_MAX`]. Nothing was saved.
    #[error("the state has {0} bytes, and the limit is {STATE_BYTES_MAX}; keep larger state in your own database")]
    TooLarge(usize),
    /// The actor has been assigned to another node.
    #[error("this instance is fenced: the actor has moved to another node")]
    Fenced,
    /// The saved state is not what this instance last loaded or saved.
    #[error("the saved state has changed since this instance read it; load it before you save")]
    Conflict,
    /// The state cannot be encoded, or the saved state does not match the requested type.
    #[error("cannot encode or decode the state: {0}")]
    Encoding(String),
    /// Replicas have no saved state, because several run at once.
    #[error("a replicated actor has no saved state; use a singleton or an entity")]
    Replicated,
    /// The store did not complete the request. A save may or may not have been applied.
    #[error("the store is unavailable: {0}")]
    Unavailable(String),
    /// An entity's state and alarms are larger than its [storage](crate::Storage) allows. Nothing was saved.
    #[error("the state and its alarms have {bytes} bytes, and the limit is {limit}; split it, or raise `state_limit`")]
    OverLimit {
        /// The encoded size.
        bytes: usize,
        /// The storage's limit.
        limit: usize,
    },
    /// The storage has reached its quota, or an entity has too many undelivered messages. Nothing was saved.
    #[error("{0}")]
    Full(String),
}

/// Why an event was not published or received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum TopicError {
    /// The subscriber was too slow, a node has come or gone, or the leader has changed. Read the current state again.
    #[error("events may have been missed")]
    Missed,
    /// The topic's name is longer than [`TOPIC_BYTES_MAX`].
    #[error("the topic's name has {0} bytes, and the limit is {TOPIC_BYTES_MAX}")]
    NameTooLong(usize),
    /// The encoded event is larger than [`EVENT_BYTES_MAX`].
    #[error("the event has {0} bytes, and the limit is {EVENT_BYTES_MAX}")]
    TooLarge(usize),
    /// The event cannot be encoded, or does not have the subscriber's type.
    #[error("cannot encode or decode the event: {0}")]
    Encoding(String),
    /// This node has no right to take part in actors.
    #[error("{}", CallError::Forbidden { node: node.clone() })]
    Forbidden {
        /// This node's name.
        node: String,
    },
}

impl From<StateError> for Exit {
    fn from(error: StateError) -> Self {
        Exit::Error(error.to_string())
    }
}

/// Why a host did not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HostError {
    /// A registration or the lease is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The actor system did not start.
    #[error("cannot start the program's actors: {0}")]
    Start(String),
}
