//! [`Delivery`]: tells a router whether the handler of a request has begun.

use std::future::poll_fn;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU8};
use std::task::Poll;

use futures::task::AtomicWaker;
use tracing::Span;

const PENDING: u8 = 0;
const BEGUN: u8 = 1;
const WITHDRAWN: u8 = 2;

/// Accompanies a request; see [`Ref::ask_tracked`](crate::Ref::ask_tracked). A request that has not begun when its
/// actor exits can safely be sent again.
#[derive(Debug, Default)]
pub struct Delivery {
    state: AtomicU8,
    has_waited: AtomicBool,
    waker: AtomicWaker,
    span: OnceLock<Span>,
}

impl Delivery {
    /// Sets the span in which the handler runs. Only the first call counts.
    pub fn set_span(&self, span: Span) {
        self.span.get_or_init(|| span);
    }

    pub(crate) fn span(&self) -> Option<&Span> {
        self.span.get()
    }

    /// Marks the handler as begun. Returns false if it must not run.
    pub fn begin(&self) -> bool {
        let has_begun = self.state.compare_exchange(PENDING, BEGUN, AcqRel, Acquire).is_ok();
        self.waker.wake();
        has_begun
    }

    /// Ensures that the handler never runs. Returns false if it has already begun.
    pub fn withdraw(&self) -> bool {
        self.state.compare_exchange(PENDING, WITHDRAWN, AcqRel, Acquire) != Err(BEGUN)
    }

    /// Returns whether the handler has begun.
    pub fn has_begun(&self) -> bool {
        self.state.load(Acquire) == BEGUN
    }

    pub(crate) fn note_wait(&self) {
        self.has_waited.store(true, Release);
    }

    /// Returns whether the handler has called [`Ctx::wait`](crate::Ctx::wait).
    pub fn has_waited(&self) -> bool {
        self.has_waited.load(Acquire)
    }

    /// Waits until the handler has begun. Only one task may wait at a time.
    pub async fn begun(&self) {
        poll_fn(|cx| {
            self.waker.register(cx.waker());
            if self.has_begun() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}
