//! [`EntityRef`] and [`Ask`]: calls to an [`Entity`].

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use phalanx_transport::{AskError, Packed};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::erased::{checked, restore};
use super::fingerprint::{Fingerprint, Ignoring};
use super::message::Address;
use super::{Entity, Handle, HasMessage, Scope, queries};
use crate::call::{Style, Target};
use crate::client::CALL_TIMEOUT;
use crate::error::CallError;
use crate::wire::Origin;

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
        let digest = |ignoring| Fingerprint::of(&message, ignoring).ok().map(|fingerprint| fingerprint.hash);
        Ask {
            digest: digest(Ignoring::Nothing),
            nested_digest: Scope::of_handler(self.target.actors()).and_then(|_| digest(Ignoring::Times)),
            sent: Mutex::default(),
            target: self.target.clone(),
            message: Packed::named(E::MESSAGE, &message),
            style: Style::Ask,
            timeout: CALL_TIMEOUT,
        }
    }

    /// Sends a message, and returns when it is in the entity's queue. It is handled at most once, and after the messages
    /// that were queued before it. It is lost if the node fails or the shard stops before then.
    ///
    /// In the handler of an entity, it is a [`send`](super::Context::send).
    pub fn tell<M: Serialize>(&self, message: M) -> impl Future<Output = Result<(), CallError>> + Send + use<E, M>
    where
        E: Handle<M> + HasMessage<M>,
    {
        let target = self.target.clone();
        let message = Packed::named(E::MESSAGE, &message);
        let to = Address(E::NAME.to_owned(), self.key().to_owned());
        async move {
            match Scope::of_handler(target.actors()) {
                Some(scope) => scope.send(to, message.map_err(Into::into).and_then(|sent| checked::<E>(&scope, sent))),
                None => target.call(message, Style::Tell, CALL_TIMEOUT).await.map(drop),
            }
        }
    }

    /// Returns the entity as it was last saved, or `None` if it has no saved state. That includes every change that was
    /// acknowledged before. It does not wait for a running handler, and is repeated across failures.
    pub fn saved(&self) -> impl Future<Output = Result<Option<E>, CallError>> + Send + use<E> {
        let target = self.target.clone();
        async move {
            let saved = queries::saved_state(&target).await?;
            saved.map(restore).transpose().map_err(|error| CallError::Unavailable {
                actor: target.to_string(),
                reason: format!("this node cannot decode its saved state: {error}; upgrade it, or use `ask`"),
            })
        }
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
    /// The hashes of the message for an idempotency key of the caller, and for a derived one.
    digest: Option<u64>,
    nested_digest: Option<u64>,
    /// The lock only makes the call `Sync`.
    sent: Mutex<Option<BoxFuture<'static, Result<R, CallError>>>>,
}

impl<R> Ask<R> {
    /// Makes the call safe to repeat, and repeats it if the entity's node fails.
    ///
    /// The entity saves the key and its reply together with its state. Within its
    /// [window](super::EntityOptions::idempotency_window), a message of the same type with the same key gets that reply
    /// and is not handled again. The key may have up to 128 bytes. If the message has other content, it
    /// is refused with [`CallError::BadMessage`].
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

impl<R: DeserializeOwned + 'static> Ask<R> {
    /// Returns the call as a boxed future.
    pub fn into_future(self) -> BoxFuture<'static, Result<R, CallError>> {
        Box::pin(self)
    }

    fn send(&self) -> BoxFuture<'static, Result<R, CallError>> {
        let (style, origin) = match (&self.style, &self.message, Scope::of_handler(self.target.actors())) {
            (Style::Ask, Ok(message), Some(scope)) => {
                let (key, origin) = scope.derive_key(&self.target.to_string(), message.name(), self.nested_digest);
                (Style::Idempotent(key), origin)
            }
            _ => (self.style.clone(), Origin { digest: self.digest, ..Origin::default() }),
        };

        let target = self.target.clone();
        let message = self.message.clone();
        let timeout = self.timeout;
        Box::pin(async move { target.call_from(origin, message, style, timeout).await?.decode() })
    }
}

impl<R: DeserializeOwned + 'static> Future for Ask<R> {
    type Output = Result<R, CallError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.sent.lock().get_or_insert_with(|| self.send()).as_mut().poll(cx)
    }
}

impl<R> fmt::Debug for Ask<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ask({})", self.target)
    }
}
