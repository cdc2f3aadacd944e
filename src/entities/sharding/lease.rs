//! Until when a session's actors may run. They check it before every callback.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_actors::__private::Fence;

use crate::clock::{Clock, duration_ms};

#[derive(Debug)]
pub(crate) struct Validity {
    clock: Arc<dyn Clock>,
    /// In the clock's uptime.
    until_ms: AtomicU64,
    /// The actors that wait for a renewal. They are killed within one lease if there is none.
    paused: Mutex<Vec<Waker>>,
}

impl Validity {
    pub fn new(clock: Arc<dyn Clock>, until: Duration) -> Self {
        Self { clock, until_ms: duration_ms(until).into(), paused: Mutex::default() }
    }

    pub fn extend(&self, until: Duration) {
        self.until_ms.store(duration_ms(until), Ordering::SeqCst);

        let paused = std::mem::take(&mut *self.paused.lock());
        paused.into_iter().for_each(Waker::wake);
    }

    pub fn end(&self) {
        self.until_ms.fetch_min(duration_ms(self.clock.uptime()), Ordering::SeqCst);
    }

    /// Returns for how long the lease has been invalid.
    pub fn lapsed_for(&self) -> Duration {
        self.clock.uptime().saturating_sub(Duration::from_millis(self.until_ms.load(Ordering::SeqCst)))
    }
}

impl Fence for Validity {
    fn is_open(&self) -> bool {
        duration_ms(self.clock.uptime()) < self.until_ms.load(Ordering::SeqCst)
    }

    fn wake_when_open(&self, waker: &Waker) {
        self.paused.lock().push(waker.clone());
        if self.is_open() {
            waker.wake_by_ref();
        }
    }
}
