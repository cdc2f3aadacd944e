//! How a shard that moves finishes its calls within the grace period.
//!
//! ```text
//! running ──▶ settling ── its earlier calls have ended ──▶ closed ── all calls have ended ──▶ stopped
//!             no alarm begins,                             new calls wait
//!             but other keys are served                    for the next host
//! ```
//! A shard that closed at once would let one slow handler fail the calls to all its other keys. For the same
//! reason it settles again if a slow handler has begun meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{CLOSED_TIMEOUT, Shard};
use crate::link::RETRY;

/// A handover that has begun.
pub(super) struct Handover {
    begun: Instant,
    /// The number of the last call that it waits for.
    last_call: AtomicU64,
}

impl Shard {
    /// Waits for the calls and alarms in flight, for at most the grace period, and stops all actors.
    pub async fn hand_over(&self) {
        let handover = self.begin_handover();
        let deadline = handover.begun + self.grace;

        let drained = async {
            loop {
                self.settle().await;
                self.close();
                if timeout(CLOSED_TIMEOUT, self.until_drained()).await.is_ok() || !self.has_running_handler() {
                    return;
                }

                let mut gate = self.gate.lock();
                handover.last_call.store(gate.last_number(), Ordering::Relaxed);
                gate.reopen();
            }
        };
        let _ = timeout_at(deadline, drained).await;

        self.close();
        self.stop_actors().await;
    }

    /// Begins the handover, and waits for the calls from before it. It leaves some time for those that arrive meanwhile.
    pub async fn settle(&self) {
        let handover = self.begin_handover();
        let deadline = handover.begun + self.grace.saturating_sub(CLOSED_TIMEOUT);

        let _ = timeout_at(deadline, self.until_finished(handover.last_call.load(Ordering::Relaxed))).await;
    }

    /// Waits until the call with this number and all earlier ones have ended.
    pub async fn until_finished(&self, last_call: u64) {
        let keys = self.gate.lock().busy_keys();
        for key in keys {
            while self.gate.lock().has_call_up_to(&key, last_call) {
                sleep(RETRY / 4).await;
            }
        }
    }

    /// Returns whether the handover is waiting for this entity, so that a further call would only prolong it. Another
    /// kind of actor may need that call to complete a deferred reply.
    pub(super) fn is_waiting_for(&self, key: &str) -> bool {
        let handover = self.handover.get().filter(|_| self.site.storage.is_some());
        handover
            .is_some_and(|handover| self.gate.lock().has_call_up_to(key, handover.last_call.load(Ordering::Relaxed)))
    }

    fn begin_handover(&self) -> &Handover {
        self.closed.cancel();
        self.handover
            .get_or_init(|| Handover { begun: Instant::now(), last_call: self.gate.lock().last_number().into() })
    }

    /// Returns whether the unanswered calls are more than deferred replies, which may come only from `stopping`.
    fn has_running_handler(&self) -> bool {
        let gate = self.gate.lock();
        let has_waited = |key: &Arc<str>| gate.begun(key).iter().any(|call| call.ticket.delivery.has_waited());
        self.site.storage.is_some() || gate.busy_keys().iter().any(has_waited)
    }
}
