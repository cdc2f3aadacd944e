//! How long the machine has slept. The clock that programs measure time by stands still meanwhile (`CLOCK_MONOTONIC`, see clock_gettime(2)), and the
//! cluster's does not: a node that wakes up would take its lease for held, and run what others run by now. Where all servers sleep with the machine
//! nobody was awake who could have given away what it runs, and no sleep counts.
//!
//! Must never say more than it was: a node that believes that it slept ends its exclusive pods. Used by `endpoint`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;

use super::lease::Millis;

/// Whoever is interrupted between its two clocks finds too little, so several looks are taken at first.
const FIRST_LOOKS: usize = 3;
/// No machine sleeps for less, and no two clocks that are read one after the other differ by so much.
const SLEEP_MS_MIN: Millis = 100;

/// Counts from when it was made.
#[derive(Debug)]
pub struct Sleep {
    /// The most that the machine has slept since it was started, as far as seen; and how much of it counts.
    seen: Mutex<(Millis, Millis)>,
    /// All servers sleep with this machine.
    is_shared: AtomicBool,
    /// How long it had slept when it was last seen to have woken up, and when that was.
    woke: Mutex<(Millis, Option<Instant>)>,
}

impl Sleep {
    pub fn begin() -> Self {
        Self::after((0..FIRST_LOOKS).map(|_| all_sleep_ms()).max().unwrap_or_default())
    }

    fn after(all_ms: Millis) -> Self {
        Self { seen: Mutex::new((all_ms, 0)), is_shared: AtomicBool::default(), woke: Mutex::default() }
    }

    /// Says whether all servers sleep with this machine. Until somebody says so, others count as awake.
    pub fn share(&self, is_shared: bool) {
        self.is_shared.store(is_shared, Ordering::SeqCst);
    }

    /// The time of this machine, which is the same for all of its processes, and whether it stands still while the machine sleeps: it does where no
    /// sleep counts.
    pub fn clock(&self) -> (Millis, bool) {
        let stands_still = self.is_shared.load(Ordering::SeqCst);
        let clock = if stands_still { ClockId::CLOCK_MONOTONIC } else { ClockId::CLOCK_BOOTTIME };
        (u64::try_from(time_of(clock).as_millis()).unwrap_or(u64::MAX), stands_still)
    }

    /// How long the machine has slept since, as far as it counts.
    pub fn slept_ms(&self) -> Millis {
        self.look(all_sleep_ms())
    }

    /// Whether it was seen to have woken up within the last `ms`. What was heard before the sleep seems to be that recent.
    pub fn has_woken_within(&self, ms: Millis) -> bool {
        let slept_ms = self.slept_ms();
        let mut woke = self.woke.lock();
        if slept_ms >= woke.0 + SLEEP_MS_MIN {
            *woke = (slept_ms, Some(Instant::now()));
        }
        woke.1.is_some_and(|at| at.elapsed() < Duration::from_millis(ms))
    }

    /// `all_ms` is how long the machine has slept since it was started.
    fn look(&self, all_ms: Millis) -> Millis {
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
        self.look(before_ms + slept_ms);
    }
}

fn time_of(clock: ClockId) -> Duration {
    clock_gettime(clock).map(Duration::from).unwrap_or_default()
}

fn all_sleep_ms() -> Millis {
    // In this order: time that passes in between makes it less.
    let [with_sleep, awake] = [ClockId::CLOCK_BOOTTIME, ClockId::CLOCK_MONOTONIC].map(time_of);
    u64::try_from(with_sleep.saturating_sub(awake).as_millis()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleep_is_counted_once_and_a_late_look_takes_nothing_back() {
        let sleep = Sleep::after(100);
        assert_eq!([100, 5_100, 4_000, 5_101].map(|all_ms| sleep.look(all_ms)), [0, 5_000, 5_000, 5_001]);
        sleep.share(true);
        assert_eq!(sleep.look(9_101), 5_001, "nobody was awake");
        sleep.share(false);
        assert_eq!(sleep.look(9_102), 5_002);
        assert!(Sleep::begin().slept_ms() < 1_000, "this machine is awake");
    }

    #[test]
    fn who_wakes_up_is_told_so_for_a_while() {
        const LONG_MS: Millis = 3_600_000;
        let sleep = Sleep::begin();
        assert!(!sleep.has_woken_within(LONG_MS));
        sleep.pretend(60_000);
        assert_eq!([LONG_MS, LONG_MS, 0].map(|ms| sleep.has_woken_within(ms)), [true, true, false]);
    }
}
