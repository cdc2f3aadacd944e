//! Metadata that accompanies a message while tracing or observation is on: the sender's trace and the send time.
//!
//! When both are off, the cost is one thread-local read and one flag check, and the envelope holds `None`. Written by
//! [`crate::Ref`] and read by the shell.

use crate::delivery::Delivery;
use crate::observe::{Measure, Stamp};
use crate::pid::Pid;
use crate::trace::{Scope, Trace};
use std::sync::Arc;
use std::time::Duration;
use tracing::Level;
use tracing::span::EnteredSpan;

/// The `tracing` target of the `DEBUG` spans around handlers.
pub const MESSAGE_SPANS: &str = "phalanx_actors::message";

/// The metadata in an envelope.
pub(crate) struct Note {
    /// The sender's span.
    trace: Option<Trace>,
    stamp: Option<Stamp>,
    delivery: Option<Arc<Delivery>>,
}

impl Note {
    /// Creates the note for a message being sent to `pid`. Usually returns `None`.
    #[inline]
    pub(crate) fn for_message(pid: &Pid) -> Option<Box<Note>> {
        if !Trace::any() && !pid.observed() {
            return None;
        }
        Some(Note::new(pid))
    }

    #[cold]
    fn new(pid: &Pid) -> Box<Note> {
        let stamp = pid.observed().then(|| Stamp::new(pid)).flatten();
        Box::new(Note { trace: Trace::current(), stamp, delivery: None })
    }

    /// Creates the note for a tracked request to `pid`.
    pub(crate) fn tracked(pid: &Pid, delivery: Arc<Delivery>) -> Box<Note> {
        let mut note = Note::new(pid);
        note.delivery = Some(delivery);
        note
    }

    /// Records that the handler begins. Returns false if the request was withdrawn.
    pub(crate) fn begin(&self) -> bool {
        self.delivery.as_ref().is_none_or(|delivery| delivery.begin())
    }
}

/// The guards that are held while a traced or observed handler runs.
pub(crate) struct Instrumented {
    // Fields drop in this order, so the span exits before the trace does.
    _measure: Option<Measure>,
    _span: Option<EnteredSpan>,
    _callers_span: Option<EnteredSpan>,
    _scope: Scope,
    delivery: Option<Arc<Delivery>>,
}

impl Instrumented {
    /// Returns whether a handler needs instrumentation: its message has a note, its actor is observed, or spans are
    /// enabled.
    #[inline]
    pub(crate) fn wanted(pid: &Pid, note: &Option<Box<Note>>) -> bool {
        note.is_some() || pid.observed() || spans_wanted()
    }

    #[cold]
    pub(crate) fn enter(pid: &Pid, note: Option<Box<Note>>, message: &'static str) -> Box<Instrumented> {
        let sender = note.as_ref().and_then(|note| note.trace);
        let waited = note.as_ref().and_then(|note| note.stamp.as_ref()).map_or(Duration::ZERO, Stamp::waited);
        let delivery = note.as_ref().and_then(|note| note.delivery.clone());
        let callers_span = delivery.as_ref().and_then(|delivery| delivery.span()).map(|span| span.clone().entered());
        // The message is no longer queued.
        drop(note);
        let spans = spans_wanted();
        let trace = match sender {
            Some(sender) => Some(sender.child()),
            // Start a trace for an untraced message, so that the spans it causes are connected.
            None => spans.then(Trace::root),
        };
        let span = trace.filter(|_| spans).map(|trace| {
            tracing::debug_span!(
                target: MESSAGE_SPANS,
                "handle",
                actor = pid.path(),
                message,
                trace_id = %format_args!("{:032x}", trace.trace_id()),
                span_id = %format_args!("{:016x}", trace.span_id()),
                parent_id = sender.map(|sender| format!("{:016x}", sender.span_id())),
            )
            .entered()
        });
        let scope = Scope::enter(trace);
        let measure = pid.observed().then(|| Measure::new(pid, message, waited));
        Box::new(Instrumented { _measure: measure, _span: span, _callers_span: callers_span, _scope: scope, delivery })
    }

    /// Ends the handler, which may have begun a [`Ctx::wait`](crate::Ctx::wait).
    pub(crate) fn leave(self, is_waiting: bool) {
        if let Some(delivery) = self.delivery.as_ref().filter(|_| is_waiting) {
            delivery.note_wait();
        }
    }
}

#[inline]
fn spans_wanted() -> bool {
    tracing::span_enabled!(target: MESSAGE_SPANS, Level::DEBUG)
}
