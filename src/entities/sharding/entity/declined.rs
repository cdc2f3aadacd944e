//! [`Declined`]: a sent message that returns to its sender.

use std::fmt;

use phalanx_transport::{Packed, Transport};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::message::Address;
use super::{BoxError, Entity, MessageOf};

/// A [sent](super::Context::send) message that has had no effect, and never will. See [`Entity::declined`].
#[derive(Clone)]
pub struct Declined {
    pub(super) to: Address,
    pub(super) content: Packed,
    pub(super) reason: DeclineReason,
    pub(super) transport: Transport,
}

impl Declined {
    /// Returns the message. Fails unless it is an `M` that was sent to an `E`.
    pub fn decode<E: Entity, M: MessageOf<E>>(&self) -> Result<M, BoxError> {
        if self.entity_name() != E::NAME || self.message_name() != M::MESSAGE_NAME {
            let expected = format!("{} to {}", M::MESSAGE_NAME, E::NAME);
            return Err(format!("expected {expected}, found {} to {}", self.message_name(), self.entity_name()).into());
        }

        self.decode_retired()
    }

    /// Returns a message that its receiver no longer lists in [`handles!`](crate::handles). Check
    /// [`Declined::message_name`] first, because any type with the same fields would match.
    pub fn decode_retired<M: DeserializeOwned>(&self) -> Result<M, BoxError> {
        Ok(self.transport.unpack(self.content.body())?)
    }

    /// Returns the [name](Entity::NAME) of the receiver.
    pub fn entity_name(&self) -> &str {
        &self.to.0
    }

    /// Returns the key of the receiver.
    pub fn key(&self) -> &str {
        &self.to.1
    }

    /// Returns the name of the message's type.
    pub fn message_name(&self) -> &str {
        self.content.name()
    }

    /// Returns why the message has come back.
    pub fn reason(&self) -> &DeclineReason {
        &self.reason
    }
}

impl fmt::Debug for Declined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Declined")
            .field("to", &self.to)
            .field("message", &self.message_name())
            .field("reason", &self.reason)
            .finish_non_exhaustive()
    }
}

/// Why a message was [`Declined`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum DeclineReason {
    /// Its handler has called [`Context::decline`](super::Context::decline). This is the beginning of its reason.
    #[error("the receiver has declined it: {0}")]
    Receiver(String),
    /// The messages for its receiver would have exceeded the [outbox limit](super::EntityOptions::outbox_limit).
    #[error("too many messages are waiting for the receiver")]
    Full,
    /// An operator has discarded it.
    #[error("an operator has discarded it")]
    Discarded,
}

impl DeclineReason {
    /// Stands in for a reason that was dropped, by an earlier version or for lack of room.
    pub(super) fn unknown() -> Self {
        Self::Receiver(String::new())
    }
}
