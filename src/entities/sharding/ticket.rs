//! A call at its host, from its arrival until it is answered or canceled.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use phalanx_actors::__private::Delivery;
use phalanx_actors::Trace;
use phalanx_transport::Packed;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::entity::{Completion, Permit};
use crate::inspect::Intervention;
use crate::spans::Caller;
use crate::wire::{CallId, Origin, Outcome, Refusal};

/// What a call is charged besides its message, in bytes.
const OVERHEAD_BYTES: usize = 512;

type ReplyTo = Box<dyn FnOnce(Outcome) + Send>;

/// What an actor is asked to do.
pub(crate) enum Work {
    Message(Box<Envelope>),
    /// Runs an entity's due alarm, or removes what has expired.
    Wake {
        /// Why the previous attempt has failed.
        failure: Option<String>,
    },
    /// Deletes the saved state for an administrator.
    Erase,
    /// Changes a send, an alarm or the state of an entity for an administrator.
    Repair(Box<Intervention>),
    /// Returns which of these ids, or of all, belong to an entity's pending messages and alarms.
    Audit(Option<BTreeSet<u64>>),
    /// Gives an entity the result of its delivery or audit.
    Returned(Box<(Completion, Permit)>),
}

pub(crate) struct Envelope {
    pub message: Packed,
    pub idempotency_key: Option<String>,
    /// The handler does not begin after this.
    pub deadline: Instant,
    pub origin: Origin,
    pub caller: Caller,
    pub trace: Option<Trace>,
}

impl Work {
    pub fn bytes(&self) -> usize {
        match self {
            Self::Message(envelope) => OVERHEAD_BYTES + envelope.message.body().len(),
            Self::Wake { .. } | Self::Erase | Self::Repair(_) | Self::Audit(_) | Self::Returned(_) => OVERHEAD_BYTES,
        }
    }

    pub fn name(&self) -> &str {
        match self {
            Self::Message(envelope) => envelope.message.name(),
            Self::Wake { .. } => "an alarm",
            Self::Audit(_) => "an audit",
            Self::Erase => "a deletion",
            Self::Repair(_) => "a repair",
            Self::Returned(_) => "a confirmation",
        }
    }
}

/// The shared part of a call, through which anybody can answer it, once.
pub(crate) struct Ticket {
    /// Set if the caller is an actor that handles nothing else until it has the answer.
    pub blocking: Option<CallId>,
    pub delivery: Arc<Delivery>,
    is_one_way: bool,
    reply_to: Mutex<Option<ReplyTo>>,
    is_over: AtomicBool,
    ended: Notify,
}

impl Ticket {
    /// Without `reply_to`, it is the ticket of a one-way message.
    pub fn new(blocking: Option<CallId>, reply_to: Option<ReplyTo>) -> Arc<Self> {
        Arc::new(Self {
            blocking,
            delivery: Arc::default(),
            is_one_way: reply_to.is_none(),
            reply_to: Mutex::new(reply_to),
            is_over: false.into(),
            ended: Notify::new(),
        })
    }

    /// Returns a ticket and a future for its answer. Dropping the future cancels the call.
    pub fn awaited(blocking: Option<CallId>) -> (Arc<Self>, impl Future<Output = Outcome> + Send + use<>) {
        let (sender, answer) = oneshot::channel();
        let ticket = Self::new(blocking, Some(Box::new(|outcome| drop(sender.send(outcome)))));

        let canceling = Canceling(ticket.clone());
        let answer = async move {
            let _canceling = canceling;
            answer.await.unwrap_or(Err(Refusal::Timeout))
        };
        (ticket, answer)
    }

    /// Sends the answer. Returns it if nobody waits for it.
    pub fn answer(&self, outcome: Outcome) -> Option<Outcome> {
        let Some(reply_to) = self.end() else { return Some(outcome) };
        reply_to(outcome);
        None
    }

    /// Ends the call without an answer. A handler that has begun is not interrupted.
    pub fn cancel(&self) {
        self.delivery.withdraw();
        self.end();
    }

    fn end(&self) -> Option<ReplyTo> {
        self.is_over.store(true, Ordering::SeqCst);
        self.ended.notify_one();
        self.reply_to.lock().take()
    }

    pub fn is_one_way(&self) -> bool {
        self.is_one_way
    }

    pub fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst)
    }

    /// Waits until the call is answered or canceled. Only one task may wait at a time.
    pub async fn over(&self) {
        while !self.is_over() {
            self.ended.notified().await;
        }
    }
}

struct Canceling(Arc<Ticket>);

impl Drop for Canceling {
    fn drop(&mut self) {
        self.0.cancel();
    }
}
