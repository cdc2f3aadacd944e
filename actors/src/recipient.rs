//! References that are typed by message instead of by actor, so that a group, pool or test can hold actors of different
//! types.
//!
//! They are location-transparent: references to actors on other machines also implement [`Receive`].

use crate::actor::{Actor, Handler, Message};
use crate::error::{AskError, SendError};
use crate::pid::Pid;
use crate::refs::Ref;
use futures::future::BoxFuture;
use std::fmt;
use std::sync::Arc;

/// A message that was not accepted, with the reason.
#[derive(Debug)]
pub struct Rejected<M> {
    /// Why the message was rejected.
    pub error: SendError,
    /// The rejected message.
    pub message: M,
}

/// The receiver behind a [`Recipient`]. Implemented by [`Ref`] and by transports that forward messages.
pub trait Receive<M: Message>: Send + Sync + 'static {
    /// Accepts the message or returns it. Never waits.
    fn try_tell(&self, message: M) -> Result<(), Rejected<M>>;
    /// Waits for mailbox capacity, then queues the message.
    fn send(&self, message: M) -> BoxFuture<'static, Result<(), SendError>>;
    /// Waits for mailbox capacity, then for the reply.
    fn ask(&self, message: M) -> BoxFuture<'static, Result<M::Reply, AskError>>;
    /// Returns the receiver's pid, or `None` if it does not run in this OS process.
    fn pid(&self) -> Option<Pid>;
}

impl<A: Handler<M>, M: Message> Receive<M> for Ref<A> {
    fn try_tell(&self, message: M) -> Result<(), Rejected<M>> {
        Ref::try_tell(self, message)
    }

    fn send(&self, message: M) -> BoxFuture<'static, Result<(), SendError>> {
        let receiver = self.clone();
        Box::pin(async move { Ref::send(&receiver, message).await })
    }

    fn ask(&self, message: M) -> BoxFuture<'static, Result<M::Reply, AskError>> {
        let receiver = self.clone();
        Box::pin(async move { Ref::ask(&receiver, message).await })
    }

    fn pid(&self) -> Option<Pid> {
        Some(Ref::pid(self))
    }
}

/// A reference to a receiver of messages of type `M`. Cloning it only increments a reference count.
///
/// ```
/// use phalanx_actors::*;
/// struct Tick;
/// impl Message for Tick {
///     type Reply = ();
/// }
/// struct Clock {
///     display: Recipient<Tick>,
/// }
/// fn of<A: Handler<Tick>>(actor: Ref<A>) -> Clock {
///     Clock { display: actor.into() }
/// }
/// ```
pub struct Recipient<M: Message>(Arc<dyn Receive<M>>);

impl<M: Message> Recipient<M> {
    /// Wraps any receiver.
    pub fn new(receiver: impl Receive<M>) -> Self {
        Recipient(Arc::new(receiver))
    }

    /// Queues a message without waiting. See [`Ref::tell`].
    pub fn tell(&self, message: M) -> Result<(), SendError> {
        self.0.try_tell(message).map_err(|rejected| rejected.error)
    }

    /// Like [`Recipient::tell`], but returns the message if it is rejected.
    pub fn try_tell(&self, message: M) -> Result<(), Rejected<M>> {
        self.0.try_tell(message)
    }

    /// Like [`Recipient::tell`], but waits while the mailbox is full. See [`Ref::send`].
    pub async fn send(&self, message: M) -> Result<(), SendError> {
        self.0.send(message).await
    }

    /// Waits for mailbox capacity, then for the reply. See [`Ref::ask`].
    pub async fn ask(&self, message: M) -> Result<M::Reply, AskError> {
        self.0.ask(message).await
    }

    /// Returns the receiver's pid, or `None` if it does not run in this OS process.
    pub fn pid(&self) -> Option<Pid> {
        self.0.pid()
    }
}

impl<A: Handler<M>, M: Message> From<Ref<A>> for Recipient<M> {
    fn from(actor: Ref<A>) -> Self {
        Recipient::new(actor)
    }
}

impl<A: Actor> Ref<A> {
    /// Returns a reference to the same actor that accepts only messages of type `M`.
    pub fn recipient<M: Message>(&self) -> Recipient<M>
    where
        A: Handler<M>,
    {
        Recipient::new(self.clone())
    }
}

impl<M: Message> Clone for Recipient<M> {
    fn clone(&self) -> Self {
        Recipient(self.0.clone())
    }
}

impl<M: Message> fmt::Debug for Recipient<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pid() {
            Some(pid) => write!(f, "Recipient({pid:?})"),
            None => f.write_str("Recipient(elsewhere)"),
        }
    }
}
