//! [`EntityRef`] and [`Ask`]: calls to an [`Entity`].

use std::fmt;
use std::future::IntoFuture;
use std::marker::PhantomData;
use std::time::Duration;

use futures::future::BoxFuture;
use phalanx_transport::{AskError, Packed};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Entity, Handle, HasMessage};
use crate::call::{Style, Target};
use crate::client::CALL_TIMEOUT;
use crate::error::CallError;

/// A reference to an [`Entity`], wherever it runs. Creating one sends nothing.
pub struct EntityRef<E> {
    target: Target,
    entity: PhantomData<fn(E)>,
}

impl<E: Entity> EntityRef<E> {
    pub(crate) fn new(target: Target) -> Self {
        Self { target, entity: PhantomData }
    }

    /// Returns the entity's key.
    pub fn key(&self) -> &str {
        self.target.key()
    }

    /// Returns a call, which is sent when it is awaited. The reply arrives after the entity is saved.
    pub fn ask<M: Serialize>(&self, message: M) -> Ask<E::Reply>
    where
        E: Handle<M> + HasMessage<M>,
    {
        Ask {
            target: self.target.clone(),
            message: Packed::named(E::MESSAGE, &message),
            style: Style::Ask,
            timeout: CALL_TIMEOUT,
            reply: PhantomData,
        }
    }

    /// Sends a message, and returns when it is in the entity's queue. It is handled at most once, and after the messages
    /// that were queued before it. It is lost if the node fails or the shard stops before then.
    pub fn tell<M: Serialize>(&self, message: M) -> impl Future<Output = Result<(), CallError>> + Send + use<E, M>
    where
        E: Handle<M> + HasMessage<M>,
    {
        let target = self.target.clone();
        let message = Packed::named(E::MESSAGE, &message);
        async move { target.call(message, Style::Tell, CALL_TIMEOUT).await.map(drop) }
    }
}

impl<E> Clone for EntityRef<E> {
    fn clone(&self) -> Self {
        Self { target: self.target.clone(), entity: PhantomData }
    }
}

impl<E> fmt::Debug for EntityRef<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EntityRef({})", self.target)
    }
}

/// A call with the reply `R`, from [`EntityRef::ask`]. Await it to send it.
#[must_use = "a call is sent only when it is awaited"]
pub struct Ask<R> {
    target: Target,
    message: Result<Packed, AskError>,
    style: Style,
    timeout: Duration,
    reply: PhantomData<fn() -> R>,
}

impl<R> Ask<R> {
    /// Makes the call safe to repeat, and repeats it if the entity's node fails.
    ///
    /// The entity saves the key and its reply together with its state. Within its
    /// [window](super::EntityOptions::idempotency_window), a message of the same type with the same key gets that reply
    /// and is not handled again. The key may have up to 128 bytes.
    pub fn idempotency_key(self, key: impl fmt::Display) -> Self {
        Self { style: Style::Idempotent(key.to_string()), ..self }
    }

    /// Repeats the call if the entity's node fails, even if it may have been handled. Unlike an idempotency key, which
    /// takes precedence, this costs no save. Use it for reads, and for messages that change nothing the second time.
    pub fn repeatable(self) -> Self {
        if matches!(self.style, Style::Ask) { Self { style: Style::Repeatable, ..self } } else { self }
    }

    /// Sets how long the call may take in total. Defaults to [`CALL_TIMEOUT`].
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

impl<R: DeserializeOwned + 'static> IntoFuture for Ask<R> {
    type Output = Result<R, CallError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.target.call(self.message, self.style, self.timeout).await?.decode() })
    }
}

impl<R> fmt::Debug for Ask<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ask({})", self.target)
    }
}
