//! Message envelopes, and the ring buffer for mailboxes that drop or keep messages.
//!
//! Most mailboxes are an actix channel that carries each message. A mailbox that drops its oldest message or survives a
//! crash stores messages in a [`Ring`] instead, and its channel carries only [`Pull`] notifications. User code never
//! runs while a ring is locked.
//!
//! [`crate::Ref`] fills the mailbox and the shell drains it. The supervisor passes a kept ring from one incarnation to
//! the next.

use crate::actor::{Actor, Answer, Message, MessageTo};
use crate::error::AskError;
use crate::exit::Exit;
use crate::note::Note;
use crate::panic::drop_guarded;
use crate::pid::Pid;
use crate::shell::{Engine, Host};
use actix::dev::{Envelope, EnvelopeProxy};
use parking_lot::Mutex;
use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// The channel to a caller that waits for a reply.
pub(crate) type Asker<M> = oneshot::Sender<Answer<<M as Message>::Reply>>;

/// A message and its reply channel, if any.
pub(crate) struct Question<M: Message> {
    /// `None` only after the message was taken.
    message: Option<M>,
    asker: Option<Asker<M>>,
}

impl<M: Message> Question<M> {
    #[inline]
    pub(crate) fn new(message: M, asker: Option<Asker<M>>) -> Self {
        Question { message: Some(message), asker }
    }

    /// Constructs the value directly in its box. Copying it there would dominate the cost of sending.
    #[inline]
    pub(crate) fn boxed(message: M, asker: Option<Asker<M>>) -> Box<Self> {
        Box::write(Box::new_uninit(), Question::new(message, asker))
    }

    /// Returns whether the caller has stopped waiting, so that handling the message would be wasted work.
    #[inline]
    pub(crate) fn given_up(&self) -> bool {
        self.asker.as_ref().is_some_and(oneshot::Sender::is_closed)
    }

    #[inline]
    pub(crate) fn take(&mut self) -> (Option<M>, Option<Asker<M>>) {
        (self.message.take(), self.asker.take())
    }

    /// Sends the caller an error instead of a reply.
    pub(crate) fn refuse(&mut self, why: AskError) {
        if let Some(asker) = self.asker.take() {
            // The caller may have stopped waiting.
            let _ = asker.send(Err(Box::new(why)));
        }
    }
}

impl<M: Message> Drop for Question<M> {
    #[inline]
    fn drop(&mut self) {
        // A panic in one message's `Drop` must not lose the messages after it or their callers.
        if let Some(message) = self.message.take() {
            drop_guarded(message);
        }
    }
}

impl<A: Actor, M: MessageTo<A>> EnvelopeProxy<Host<A>> for Question<M> {
    fn handle(&mut self, _: &mut Host<A>, engine: &mut Engine<A>) {
        engine.deliver(self, None, None);
    }
}

/// A message with a deadline or a note. A separate type keeps plain messages small.
pub(crate) struct Timed<M: Message> {
    pub(crate) question: Question<M>,
    pub(crate) deadline: Option<Instant>,
    pub(crate) note: Option<Box<Note>>,
}

impl<A: Actor, M: MessageTo<A>> EnvelopeProxy<Host<A>> for Timed<M> {
    fn handle(&mut self, _: &mut Host<A>, engine: &mut Engine<A>) {
        engine.deliver(&mut self.question, self.deadline, self.note.take());
    }
}

/// The type-erased envelope that actix carries.
pub(crate) struct Parcel<A: Actor>(Envelope<Host<A>>);

impl<A: Actor> Parcel<A> {
    #[inline]
    pub(crate) fn new(content: Box<impl EnvelopeProxy<Host<A>> + Send + 'static>) -> Self {
        Parcel(Envelope::with_proxy(content))
    }

    pub(crate) fn into_envelope(self) -> Envelope<Host<A>> {
        self.0
    }
}

impl<A: Actor> actix::Message for Parcel<A> {
    type Result = ();
}

// ---- the ring ----------------------------------------------------------------------------------------------------------------

/// An entry of a ring.
pub(crate) trait Letter<A: Actor>: Send {
    fn deliver(&mut self, engine: &mut Engine<A>);
    /// See [`Question::refuse`].
    fn refuse(&mut self, why: AskError);
    fn into_any(self: Box<Self>) -> Box<dyn Any + Send>;
}

/// The incarnation that a caller is waiting for. With a kept mailbox this can be a later one than the original
/// recipient, so it is updated when an incarnation takes the request.
pub(crate) type Answerer = Arc<watch::Sender<Pid>>;

pub(crate) struct Posted<M: Message> {
    pub(crate) question: Question<M>,
    pub(crate) deadline: Option<Instant>,
    pub(crate) answerer: Option<Answerer>,
    pub(crate) note: Option<Box<Note>>,
}

impl<A: Actor, M: MessageTo<A>> Letter<A> for Posted<M> {
    fn deliver(&mut self, engine: &mut Engine<A>) {
        if let Some(answerer) = &self.answerer {
            answerer.send_replace(engine.pid().clone());
        }
        engine.deliver(&mut self.question, self.deadline, self.note.take());
    }

    fn refuse(&mut self, why: AskError) {
        self.question.refuse(why);
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any + Send> {
        self
    }
}

/// The messages of a mailbox that drops its oldest message or survives a crash.
pub(crate) struct Ring<A: Actor>(Mutex<Letters<A>>);

struct Letters<A: Actor> {
    queue: VecDeque<Box<dyn Letter<A>>>,
    /// The id of the incarnation that receives the messages, or `None` between incarnations. References to earlier
    /// incarnations can no longer add messages.
    owner: Option<u64>,
    /// Whether a [`Pull`] is queued or being handled.
    pulled: bool,
}

/// The result of adding a letter to a ring.
pub(crate) enum Put<A: Actor> {
    Done {
        pull: bool,
    },
    /// The oldest letter was evicted and is returned.
    Instead(Box<dyn Letter<A>>),
    /// The incarnation has exited, and the new letter is returned.
    Closed(Box<dyn Letter<A>>),
}

impl<A: Actor> Ring<A> {
    pub(crate) fn new() -> Self {
        Ring(Mutex::new(Letters { queue: VecDeque::new(), owner: None, pulled: false }))
    }

    /// Makes `pid` the owner. Returns true if letters are already queued, in which case the caller must send a
    /// [`Pull`].
    pub(crate) fn adopt(&self, pid: &Pid) -> bool {
        let mut letters = self.0.lock();
        letters.owner = Some(pid.id());
        letters.pulled = !letters.queue.is_empty();
        pid.start_with(letters.queue.len());
        letters.pulled
    }

    /// Appends a letter. `max` bounds the queue; pass `None` if capacity was already reserved.
    pub(crate) fn put(&self, pid: &Pid, letter: Box<dyn Letter<A>>, max: Option<usize>) -> Put<A> {
        let mut letters = self.0.lock();
        if letters.owner != Some(pid.id()) {
            return Put::Closed(letter);
        }
        if max.is_some_and(|max| letters.queue.len() >= max)
            && let Some(oldest) = letters.queue.pop_front()
        {
            letters.queue.push_back(letter);
            // Count under the lock, because the incarnation's counts are final once the ring is closed.
            pid.count_dropped(1);
            return Put::Instead(oldest);
        }
        if max.is_some() {
            pid.count_queued();
        }
        letters.queue.push_back(letter);
        Put::Done { pull: !std::mem::replace(&mut letters.pulled, true) }
    }

    /// Takes the oldest letter for `pid`. Returns `None` if the ring has another owner, or if it is empty, in which
    /// case the next letter needs a new [`Pull`].
    fn take(&self, pid: &Pid) -> Option<Box<dyn Letter<A>>> {
        let mut letters = self.0.lock();
        if letters.owner != Some(pid.id()) {
            return None;
        }
        let oldest = letters.queue.pop_front();
        letters.pulled = oldest.is_some();
        oldest
    }
}

/// Notifies the actor that its ring has letters.
pub(crate) struct Pull;

impl<A: Actor> EnvelopeProxy<Host<A>> for Pull {
    fn handle(&mut self, _: &mut Host<A>, engine: &mut Engine<A>) {
        let inbox = engine.inbox();
        let Some(ring) = inbox.ring() else { return };
        loop {
            if engine.busy() {
                // The turn is over but letters may remain, so schedule another pull.
                return inbox.pull();
            }
            let Some(mut letter) = ring.take(engine.pid()) else { return };
            letter.deliver(engine);
        }
    }
}

/// A ring with its actor type erased, as held by a pid or a supervisor.
pub(crate) trait Backlog: Send + Sync {
    /// Stops accepting messages for this owner but keeps the queued ones. Does nothing if the owner has changed.
    fn close(&self, owner: u64);
    /// Stops accepting messages, drops the queued ones and returns their number. Callers get `exit` if it is given, and
    /// the pid's exit reason otherwise.
    fn abandon(&self, exit: Option<&Exit>) -> usize;
    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
}

impl<A: Actor> Backlog for Ring<A> {
    fn close(&self, owner: u64) {
        let mut letters = self.0.lock();
        if letters.owner == Some(owner) {
            letters.owner = None;
        }
    }

    fn abandon(&self, exit: Option<&Exit>) -> usize {
        let queue = {
            let mut letters = self.0.lock();
            letters.owner = None;
            std::mem::take(&mut letters.queue)
        };
        let dropped = queue.len();
        for mut letter in queue {
            if let Some(exit) = exit {
                letter.refuse(AskError::Exited(exit.clone()));
            }
        }
        dropped
    }

    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }
}
