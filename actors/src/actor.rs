//! The traits that users implement: [`Actor`], [`Message`] and [`Handler`], and the reply types.
//!
//! No actix type may appear here, because actix is an implementation detail of this crate.

use crate::ctx::Ctx;
use crate::error::AskError;
use crate::exit::Exit;
use crate::pid::{MonitorRef, Pid};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The state and behavior of an actor. An actor runs on one thread and handles one message at a time, so it does not
/// need to be `Send`.
///
/// A panic in any of these methods, or in `Drop`, ends the actor with [`Exit::Panic`] and is reported to its
/// supervisor.
/// ```
/// use phalanx_actors::testkit::simulate;
/// use phalanx_actors::*;
///
/// struct Till {
///     cents: u64,
/// }
/// impl Actor for Till {
///     fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
///         if self.cents == 0 {
///             return Err(Exit::Error(format!("{}: no change to give", ctx.path())));
///         }
///         Ok(())
///     }
///     fn stopping(&mut self, reason: &Exit, _: &mut Ctx<Self>) {
///         println!("stopping with {} cents: {reason}", self.cents);
///     }
/// }
///
/// /// A one-way message.
/// struct Pay(u64);
/// impl Message for Pay {
///     type Reply = ();
/// }
/// impl Handler<Pay> for Till {
///     fn handle(&mut self, pay: Pay, _: &mut Ctx<Self>) -> Reply<()> {
///         self.cents += pay.0;
///         ().into()
///     }
/// }
///
/// /// A request with a reply.
/// struct Balance;
/// impl Message for Balance {
///     type Reply = u64;
/// }
/// impl Handler<Balance> for Till {
///     fn handle(&mut self, _: Balance, _: &mut Ctx<Self>) -> Reply<u64> {
///         self.cents.into()
///     }
/// }
///
/// simulate(0, |sim| async move {
///     let shop = |cents| {
///         SupervisorSpec::new("shop", Strategy::OneForOne).child(ChildSpec::actor("till", move || Till { cents }))
///     };
///     let failed = sim.system().start(shop(0)).await.unwrap_err();
///     assert_eq!(failed.to_string(), "start failed: child `till` failed to start: shop/till: no change to give");
///
///     sim.system().start(shop(500)).await.unwrap();
///     let till: Ref<Till> = sim.system().lookup("shop/till").unwrap();
///     till.tell(Pay(250)).unwrap(); // returns immediately
///     assert_eq!(till.ask(Balance).await, Ok(750)); // messages from one sender stay in order
/// });
/// ```
#[allow(unused_variables)]
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an actor",
    label = "not an actor",
    note = "an actor is a type with `impl Actor for {Self} {{}}`; all of the trait's methods have defaults"
)]
pub trait Actor: Sized + 'static {
    /// Runs before the first message (OTP `init`). An error fails the start: it is reported to the supervisor, and
    /// [`Actor::stopping`] does not run. [`Exit::Ignore`] is not a failure; it means that the actor has nothing to do
    /// (OTP `ignore`).
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        Ok(())
    }

    /// Runs once [`Ctx::restore`] has loaded the actor's state, also if nothing was saved. Put the start code here that
    /// reads or saves that state, which [`Actor::started`] does not have yet.
    fn restored(&mut self, ctx: &mut Ctx<Self>) {}

    /// Runs during a graceful stop, after the actor's own subtrees have exited (OTP `terminate`), even if its state has
    /// not loaded. Does not run after a panic or a kill.
    fn stopping(&mut self, reason: &Exit, ctx: &mut Ctx<Self>) {}

    /// Called when a monitored process exits. See [`Ctx::monitor`].
    fn down(&mut self, down: Down, ctx: &mut Ctx<Self>) {}

    /// Called when a linked actor exits and this actor traps exits. See [`Ctx::trap_exit`].
    fn exit_signal(&mut self, from: Pid, reason: Exit, ctx: &mut Ctx<Self>) {}
}

/// A type that can be sent to an actor with `tell`, `send` or `ask`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a message",
    label = "cannot be sent to an actor",
    note = "write `impl Message for {Self} {{ type Reply = ..; }}`, with `()` as the reply type of a one-way message"
)]
pub trait Message: Send + 'static {
    /// The type of the reply. Use `()` for a one-way message.
    type Reply: Send + 'static;
}

/// Implemented by actors that handle messages of type `M`.
#[diagnostic::on_unimplemented(
    message = "actor `{Self}` does not handle message `{M}`",
    label = "`{Self}` has no handler for `{M}`",
    note = "implement `Handler<{M}> for {Self}`"
)]
pub trait Handler<M: Message>: Actor {
    /// Handles one message. Must not block, because other actors share the thread. Use [`Ctx::pipe`] and [`Ctx::defer`]
    /// for slow work.
    fn handle(&mut self, msg: M, ctx: &mut Ctx<Self>) -> Reply<M::Reply>;
}

/// A message that actors of type `A` handle. Implemented for every `M` where `A: Handler<M>`; do not implement it
/// yourself.
///
/// The sending methods use this bound instead of [`Handler`] because it gives better compiler errors. With the bound
/// `A: Handler<M>`, the compiler infers `M` from an actor's only handler and reports a type mismatch instead of a
/// missing handler.
#[diagnostic::on_unimplemented(
    message = "actor `{A}` does not handle message `{Self}`",
    label = "`{A}` has no handler for `{Self}`",
    note = "implement `Handler<{Self}> for {A}`"
)]
pub trait MessageTo<A: Actor>: Message {
    /// See [`Handler::handle`].
    #[doc(hidden)]
    fn handled_by(self, actor: &mut A, ctx: &mut Ctx<A>) -> Reply<Self::Reply>;
}

impl<A: Handler<M>, M: Message> MessageTo<A> for M {
    #[inline]
    fn handled_by(self, actor: &mut A, ctx: &mut Ctx<A>) -> Reply<M::Reply> {
        actor.handle(self, ctx)
    }
}

/// The notification that a monitored process has exited (OTP `DOWN`). Delivered exactly once per monitor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Down {
    /// The value that [`Ctx::monitor`] returned.
    pub monitor: MonitorRef,
    /// The process that exited.
    pub pid: Pid,
    /// The exit reason, or [`Exit::NoProc`] if the process had exited before it was monitored.
    pub reason: Exit,
}

/// The result of handling a message.
pub enum Reply<R> {
    /// An immediate reply.
    Now(R),
    /// The reply will be sent later through a [`Replier`] (OTP `{noreply, State}`). Created by [`Ctx::defer`].
    Later(Later<R>),
}

impl<R> From<R> for Reply<R> {
    fn from(reply: R) -> Self {
        Reply::Now(reply)
    }
}

/// A placeholder for a deferred reply. It connects the [`Replier`] to the waiting caller.
pub struct Later<R>(Arc<Mutex<Slot<R>>>);

/// Replies to a message after its handler has returned (OTP `gen_server:reply`). If it is dropped without a reply, the
/// caller gets [`crate::AskError::NoReply`].
pub struct Replier<R> {
    slot: Option<Arc<Mutex<Slot<R>>>>,
    pid: Pid,
}

/// A reply, or the reason why there is none. The error is boxed because it is rare.
pub(crate) type Answer<R> = Result<R, Box<AskError>>;

enum Slot<R> {
    Empty,
    Asker(oneshot::Sender<Answer<R>>),
    Answer(Answer<R>),
    Done,
}

impl<R> Reply<R> {
    pub(crate) fn later(pid: Pid) -> (Self, Replier<R>) {
        let slot = Arc::new(Mutex::new(Slot::Empty));
        (Reply::Later(Later(slot.clone())), Replier { slot: Some(slot), pid })
    }

    /// Sends the reply to the caller, if one is waiting.
    #[inline]
    pub(crate) fn resolve(self, asker: Option<oneshot::Sender<Answer<R>>>) {
        match (self, asker) {
            (Reply::Now(_), None) => {}
            (Reply::Now(reply), Some(asker)) => {
                // The caller may have stopped waiting.
                let _ = asker.send(Ok(reply));
            }
            (Reply::Later(later), asker) => later.resolve(asker),
        }
    }
}

impl<R> Later<R> {
    fn resolve(self, asker: Option<oneshot::Sender<Answer<R>>>) {
        let Some(asker) = asker else { return };
        let mut slot = self.0.lock();
        match std::mem::replace(&mut *slot, Slot::Done) {
            Slot::Answer(answer) => {
                let _ = asker.send(answer);
            }
            _ => *slot = Slot::Asker(asker),
        }
    }
}

impl<R> Replier<R> {
    /// Sends the reply. Does nothing if the message was not sent with `ask`, or if the caller has stopped waiting.
    pub fn reply(mut self, reply: R) {
        self.give(Ok(reply));
    }

    fn give(&mut self, answer: Answer<R>) {
        let Some(slot) = self.slot.take() else { return };
        let mut slot = slot.lock();
        match std::mem::replace(&mut *slot, Slot::Done) {
            Slot::Asker(asker) => {
                let _ = asker.send(answer);
            }
            _ => *slot = Slot::Answer(answer),
        }
    }
}

impl<R> Drop for Replier<R> {
    fn drop(&mut self) {
        // If the actor is exiting, just close the channel: the caller then gets the exit reason.
        if !std::thread::panicking() && !self.pid.ending() {
            self.give(Err(Box::new(AskError::NoReply)));
        }
    }
}
