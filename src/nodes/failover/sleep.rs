//! Measures how long the machine was suspended. `CLOCK_MONOTONIC` stops during a suspend (see clock_gettime(2)) while
//! the cluster goes on, so a node that resumes would assume that it holds its lease, and run pods that have been
//! replaced. If all servers are suspended with the machine, none can have replaced its pods, and the suspend does not
//! count.
//!
//! Must never overestimate: a node that believes it was suspended stops its exclusive pods. Used by `endpoint`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use phalanx_sys::clock::{AWAKE, WITH_SUSPEND};

use super::lease::Millis;

/// A thread that is preempted between reading the two clocks measures too little, so the baseline takes several
/// samples.
const BASELINE_SAMPLES: usize = 3;
/// Shorter than any suspend, and longer than the gap between two consecutive clock reads.
const SLEEP_MS_MIN: Millis = 100;

/// The time spent suspended since this value was created.
#[derive(Debug)]
pub struct Sleep {
    /// The highest total suspend time seen since boot, and the part of it that counts.
    seen: Mutex<(Millis, Millis)>,
    /// All servers are suspended together with this machine.
    is_shared: AtomicBool,
    /// The total suspend time at the last observed resume, and when that was.
    woke: Mutex<(Millis, Option<Instant>)>,
}

impl Sleep {
    pub fn begin() -> Self {
        Self::after((0..BASELINE_SAMPLES).map(|_| all_sleep_ms()).max().unwrap_or_default())
    }

    fn after(all_ms: Millis) -> Self {
        Self { seen: Mutex::new((all_ms, 0)), is_shared: AtomicBool::default(), woke: Mutex::default() }
    }

    /// Sets whether all servers are suspended together with this machine. The default is false.
    pub fn share(&self, is_shared: bool) {
        self.is_shared.store(is_shared, Ordering::SeqCst);
    }

    /// The machine's time, which all its processes share, and whether that clock stops during a suspend. It does if
    /// suspends do not count.
    pub fn clock(&self) -> (Millis, bool) {
        let stands_still = self.is_shared.load(Ordering::SeqCst);
        let clock = if stands_still { AWAKE } else { WITH_SUSPEND };
        (u64::try_from(time_of(clock).as_millis()).unwrap_or(u64::MAX), stands_still)
    }

    /// The suspend time that counts against the lease.
    pub fn slept_ms(&self) -> Millis {
        self.observe(all_sleep_ms())
    }

    /// Whether the machine resumed within the last `ms`. Messages from before the suspend then look recent.
    pub fn has_woken_within(&self, ms: Millis) -> bool {
        let slept_ms = self.slept_ms();
        let mut woke = self.woke.lock();
        if slept_ms >= woke.0 + SLEEP_MS_MIN {
            *woke = (slept_ms, Some(Instant::now()));
        }
        woke.1.is_some_and(|at| at.elapsed() < Duration::from_millis(ms))
    }

    /// `all_ms` is the total suspend time since boot.
    fn observe(&self, all_ms: Millis) -> Millis {
        let (most_ms, counted_ms) = &mut *self.seen.lock();
        let more_ms = all_ms.saturating_sub(*most_ms);
        *most_ms += more_ms;
        if !self.is_shared.load(Ordering::SeqCst) {
            *counted_ms += more_ms;
        }
        *counted_ms
    }

    #[cfg(test)]
    pub fn pretend(&self, slept_ms: Millis) {
        let before_ms = self.seen.lock().0;
        self.observe(before_ms + slept_ms);
    }
}

fn time_of(clock: ClockId) -> Duration {
    clock_gettime(clock).map(Duration::from).unwrap_or_default()
}

fn all_sleep_ms() -> Millis {
    // In this order, a delay in between makes the result smaller.
    let [with_sleep, awake] = [WITH_SUSPEND, AWAKE].map(time_of);
    u64::try_from(with_sleep.saturating_sub(awake).as_millis()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleep_is_counted_once_and_a_stale_reading_does_not_reduce_it() {
        let sleep = Sleep::after(100);
        assert_eq!([100, 5_100, 4_000, 5_101].map(|all_ms| sleep.observe(all_ms)), [0, 5_000, 5_000, 5_001]);
        sleep.share(true);
        assert_eq!(sleep.observe(9_101), 5_001, "nobody was awake");
        sleep.share(false);
        assert_eq!(sleep.observe(9_102), 5_002);
        assert!(Sleep::begin().slept_ms() < 1_000, "this machine is awake");
    }

    #[test]
    fn a_wakeup_is_reported_within_the_given_window() {
        const LONG_MS: Millis = 3_600_000;
        let sleep = Sleep::begin();
        assert!(!sleep.has_woken_within(LONG_MS));
        sleep.pretend(60_000);
        assert_eq!([LONG_MS, LONG_MS, 0].map(|ms| sleep.has_woken_within(ms)), [true, true, false]);
    }
}
