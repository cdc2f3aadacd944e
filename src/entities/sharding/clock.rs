//! The clocks of a host: the time of day for alarms, and an uptime for the lease.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use nix::time::clock_gettime;
use phalanx_sys::clock::WITH_SUSPEND;

/// How far the clocks of a healthy cluster may differ.
const SKEW_MS_MAX: u64 = 300_000;

/// The clocks of a host. A simulation supplies its own.
pub trait Clock: Debug + Send + Sync + 'static {
    /// Returns the time of day.
    fn now(&self) -> SystemTime;

    /// Returns a time that never goes back, and that continues while the machine is suspended.
    fn uptime(&self) -> Duration;
}

#[derive(Debug)]
pub(crate) struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    fn uptime(&self) -> Duration {
        // `Instant` stops during a suspend, while the leader's clock goes on.
        clock_gettime(WITH_SUSPEND).expect("every supported kernel has this clock").into()
    }
}

/// The machine's clocks, with a time of day that a test can move ahead.
#[derive(Debug, Default)]
pub struct SkippingClock {
    ahead_ms: AtomicU64,
}

impl SkippingClock {
    /// Moves the time of day ahead. Leases and timeouts are not affected.
    pub fn skip(&self, duration: Duration) {
        self.ahead_ms.fetch_add(duration_ms(duration), Ordering::SeqCst);
    }
}

impl Clock for SkippingClock {
    fn now(&self) -> SystemTime {
        SystemClock.now() + Duration::from_millis(self.ahead_ms.load(Ordering::SeqCst))
    }

    fn uptime(&self) -> Duration {
        SystemClock.uptime()
    }
}

/// Returns the milliseconds since 1970. It rounds up, so that no alarm is early.
pub(crate) fn to_ms(time: SystemTime) -> u64 {
    let nanos = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos();
    // The limit fits the signed integers of databases.
    i64::try_from(nanos.div_ceil(1_000_000)).unwrap_or(i64::MAX).unsigned_abs()
}

pub(crate) fn from_ms(ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(ms)
}

/// Returns the milliseconds since 1970 that have fully passed.
pub(crate) fn now_ms(clock: &dyn Clock) -> u64 {
    duration_ms(clock.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

/// Returns whole milliseconds, limited so that the sum of two still fits an `i64`.
pub(crate) fn duration_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).min(1 << 61)
}

/// Returns whether a recorded time exceeds the latest possible one by more than skew explains.
pub(crate) fn is_ahead(recorded_ms: u64, latest_ms: u64) -> bool {
    recorded_ms.saturating_sub(latest_ms) > SKEW_MS_MAX
}
