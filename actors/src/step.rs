//! Spans for user-visible steps of work, such as serving a request, creating an object or starting a container.
//!
//! They are recorded by a `tracing` subscriber that enables [`STEP_SPANS`]. Without one, a step costs a single check.

use crate::trace::Trace;
use std::fmt::Display;
use tracing::{Level, Span};

/// The `tracing` target of the `DEBUG` spans of [`Step`]s.
pub const STEP_SPANS: &str = "phalanx_actors::step";

/// A span for one step of a trace. It ends when it is dropped. The constructors return `None` if steps are not being
/// recorded.
#[derive(Debug)]
pub struct Step {
    trace: Trace,
    span: Span,
}

impl Step {
    /// Returns whether a subscriber records steps.
    #[inline]
    pub fn wanted() -> bool {
        tracing::span_enabled!(target: STEP_SPANS, Level::DEBUG)
    }

    /// Opens the root step of a trace, with the span id of `trace` itself. `about` names the object being worked on,
    /// and `cause` links to the span in another trace that led to this one.
    pub fn first(trace: Trace, name: &str, about: &str, cause: Option<Trace>) -> Option<Step> {
        Step::wanted().then(|| Step::open(trace, None, name, about, cause))
    }

    /// Opens a child step of `parent`.
    pub fn within(parent: Trace, name: &str, about: &str) -> Option<Step> {
        Step::wanted().then(|| Step::open(parent.child(), Some(parent), name, about, None))
    }

    /// Opens a step in the trace of the object with this UUID, on any node. See [`Trace::of_uuid`].
    pub fn of_uuid(uuid: &str, name: &str, about: &str) -> Option<Step> {
        if !Step::wanted() {
            return None;
        }
        Step::within(Trace::of_uuid(uuid)?, name, about)
    }

    fn open(trace: Trace, parent: Option<Trace>, name: &str, about: &str, cause: Option<Trace>) -> Step {
        let span = tracing::debug_span!(
            target: STEP_SPANS,
            // Otherwise an enclosing span would stay open until this one ends.
            parent: None::<tracing::span::Id>,
            "step",
            name = name,
            about = about,
            trace_id = %format_args!("{:032x}", trace.trace_id()),
            span_id = %format_args!("{:016x}", trace.span_id()),
            parent_id = parent.map(|parent| format!("{:016x}", parent.span_id())),
            cause = cause.map(|cause| cause.to_string()),
            error = tracing::field::Empty,
        );
        Step { trace, span }
    }

    /// Returns the trace context to use as the parent of child steps.
    pub fn trace(&self) -> Trace {
        self.trace
    }

    /// Marks the step as failed.
    pub fn fail(&self, why: &dyn Display) {
        self.span.record("error", tracing::field::display(why));
    }
}
