//! [`Packed`]: an encoded message inside another message, for code that routes messages without knowing their types.

use std::{borrow::Cow, sync::Arc};

use bytes::Bytes;
use phalanx_actors::__private::Delivery;
use phalanx_actors::AnyRef;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use crate::{
    Transport,
    error::AskError,
    refs,
    registry::Failure,
    remote::{Envelope, Fields, Remote},
};

/// An encoded message with its name and versions. A router carries it to a node, chooses the actor there, and calls
/// [`Transport::ask_packed`]. The message and its reply are encoded with field names.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Packed {
    name: Cow<'static, str>,
    version: u16,
    version_min: u16,
    body: Bytes,
}

impl Packed {
    /// Encodes a message.
    ///
    /// # Errors
    /// [`AskError::Unencodable`] if its `Serialize` implementation fails.
    pub fn new<M: Remote>(message: &M) -> Result<Self, AskError> {
        Ok(Self { version: M::VERSION, version_min: M::MIN_VERSION, ..Self::named(M::NAME, message)? })
    }

    /// Encodes any value as version 1 of the message `name`.
    #[doc(hidden)]
    pub fn named(name: &'static str, message: &impl Serialize) -> Result<Self, AskError> {
        let body = Fields::ByName.encode(message).map_err(|error| AskError::Unencodable(error.to_string()))?;
        Ok(Self { name: name.into(), version: 1, version_min: 1, body: body.into() })
    }

    /// Returns the message's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the encoded message.
    pub fn body(&self) -> &Bytes {
        &self.body
    }
}

impl Transport {
    /// Delivers a message to a local actor of a [shared](Self::share) type, and returns its encoded reply. The handler
    /// sees `deadline`, but the caller must enforce it.
    ///
    /// # Errors
    /// As for an ask from another node.
    pub async fn ask_packed(&self, actor: AnyRef, message: &Packed, deadline: Instant) -> Result<Bytes, AskError> {
        self.ask_tracked(actor, message, deadline, Arc::default()).await
    }

    /// Like [`Transport::ask_packed`], and reports to `delivery` when the handler begins.
    #[doc(hidden)]
    pub async fn ask_tracked(
        &self,
        actor: AnyRef,
        message: &Packed,
        deadline: Instant,
        delivery: Arc<Delivery>,
    ) -> Result<Bytes, AskError> {
        let Packed { name, version, version_min, body } = message;
        let (pid, envelope) = (actor.pid().clone(), Envelope { name, version: *version, version_min: *version_min });
        let outcome = match self.node.shared.hand_over(&actor, &envelope) {
            Ok(hand_over) => {
                (hand_over.ask)(Arc::clone(&self.node), actor, body.clone(), deadline, Some(delivery)).await
            }
            Err(failure) => Err(failure),
        };
        outcome.map(Bytes::from).map_err(|failure| {
            let (node, path) = (self.node().to_string(), pid.path().to_owned());
            match failure {
                Failure::BadMessage(reason) => AskError::BadMessage { path, reason },
                Failure::Exited(exit) => AskError::Exited { node, path, exit },
                Failure::Failed(text) => AskError::Remote(text),
                Failure::NoProc => AskError::NoProc { node, path },
                Failure::NoReply => AskError::NoReply { node, path },
                Failure::Timeout => AskError::Timeout { node, path },
                Failure::UnknownMessage => AskError::UnknownMessage { path, name: name.to_string(), version: *version },
            }
        })
    }

    /// Decodes a reply of [`Transport::ask_packed`], on any node. `path` is used only in the error.
    ///
    /// # Errors
    /// [`AskError::BadReply`] if it is not a reply to `M`.
    pub fn unpack_reply<M: Remote>(&self, path: &str, reply: &[u8]) -> Result<M::Reply, AskError> {
        refs::read_reply(&self.node, path, reply)
    }

    /// Decodes any value as a message is decoded. The error is the reason why it is unreadable.
    #[doc(hidden)]
    pub fn unpack<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, AskError> {
        refs::read_reply(&self.node, "", body)
    }
}
