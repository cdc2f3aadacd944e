//! Pauses and suspends of one process.
//!
//! Its actor system is a `LocalSet` of its own. A *pause* stops polling that, so its timers are overdue afterwards, those
//! of the lease too. The process's other tasks keep running: its store, its transport, and the host's tasks.
//!
//! All machines share tokio's clock, so none can sleep while the others go on. A *suspend* therefore shows only the
//! moment of waking up: the uptime has jumped, and no timer knows of it.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use phalanx_sharding::Clock;
use tokio::sync::watch;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep_until};

/// The time of day at the start of a run, as the time since 1970.
const START: Duration = Duration::from_secs(1_800_000_000);

/// Returns the time of day on all machines, at a time of the run.
pub fn time_of_day(elapsed: Duration) -> SystemTime {
    SystemTime::UNIX_EPOCH + START + elapsed
}

/// The clocks of one process.
#[derive(Debug)]
pub struct VirtualClock {
    started: Instant,
    /// From when the uptime counts.
    booted: Mutex<Instant>,
    suspended_for: Mutex<Duration>,
}

impl VirtualClock {
    pub fn new(started: Instant) -> Self {
        Self { started, booted: Mutex::new(Instant::now()), suspended_for: Mutex::default() }
    }

    pub fn jump(&self, by: Duration) {
        *self.suspended_for.lock() += by;
    }

    /// Plants a bug: the uptime does not count the next `length`.
    #[cfg(test)]
    pub fn stand_still(&self, length: Duration) {
        *self.booted.lock() += length;
    }
}

impl Clock for VirtualClock {
    fn now(&self) -> SystemTime {
        time_of_day(self.started.elapsed())
    }

    fn uptime(&self) -> Duration {
        self.booted.lock().elapsed() + *self.suspended_for.lock()
    }
}

/// Until when an actor system is paused.
pub struct Pause(watch::Sender<Instant>);

impl Default for Pause {
    fn default() -> Self {
        Self(watch::Sender::new(Instant::now()))
    }
}

impl Pause {
    /// Begins or extends a pause, and returns when it ends.
    pub fn extend(&self, until: Instant) -> Instant {
        self.0.send_modify(|end| *end = until.max(*end));
        self.end()
    }

    pub fn end(&self) -> Instant {
        *self.0.borrow()
    }

    /// Runs an actor system, except during pauses.
    pub async fn run(self: Arc<Self>, mut system: LocalSet) {
        let mut ends = self.0.subscribe();
        loop {
            let end = *ends.borrow_and_update();
            if end > Instant::now() {
                sleep_until(end).await;
            }

            tokio::select! {
                biased;
                _ = ends.changed() => {}
                () = &mut system => return,
            }
        }
    }
}
