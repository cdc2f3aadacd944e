//! The clock that openraft reads, which runs slower while the servers are far apart.
//!
//! openraft's lease and election timeouts are fixed at startup, and it rejects writes once its lease has expired.
//! Slowing its clock extends all of them in proportion.
//!
//! Must never run faster than real time, because other servers rely on how long this one withholds its vote. Ages, on
//! which fencing depends, are always in real time.

use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

tokio::task_local! {
    /// The clock of the Raft that this task belongs to. Other tasks read real time.
    static CLOCK: RaftClock;
}

/// One server's clock. Clones are the same clock.
#[derive(Clone, Debug)]
pub struct RaftClock(Arc<Mutex<Rate>>);

#[derive(Debug)]
struct Rate {
    /// When the rate last changed.
    since: RaftInstant,
    /// Real seconds for each of Raft's seconds; at least 1.
    slowdown: f64,
}

impl Rate {
    fn now(&self) -> RaftInstant {
        let real = Instant::now();
        let passed = real.saturating_duration_since(self.since.real);
        let passed = if self.slowdown > 1.0 { passed.div_f64(self.slowdown) } else { passed };
        RaftInstant { paced: self.since.paced + passed, real }
    }
}

impl RaftClock {
    /// The clock of the current task, if it belongs to a Raft.
    pub fn current() -> Option<RaftClock> {
        CLOCK.try_with(RaftClock::clone).ok()
    }

    /// Runs `future` on this clock, along with all tasks that openraft spawns from it.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CLOCK.scope(self, future)
    }

    /// From now on, Raft's durations last `slowdown` times as long.
    pub fn slow_down(&self, slowdown: f64) {
        let slowdown = slowdown.max(1.0);
        let mut rate = self.0.lock();
        if rate.slowdown != slowdown {
            *rate = Rate { since: rate.now(), slowdown };
        }
    }
}

impl Default for RaftClock {
    fn default() -> RaftClock {
        RaftClock(Arc::new(Mutex::new(Rate { since: RaftInstant::real_now(), slowdown: 1.0 })))
    }
}

/// A reading of a [`RaftClock`]. Ordered by Raft's time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RaftInstant {
    paced: Instant,
    real: Instant,
}

impl RaftInstant {
    fn real_now() -> RaftInstant {
        let real = Instant::now();
        RaftInstant { paced: real, real }
    }

    /// When the current task's clock will reach this instant, at its current rate.
    pub fn deadline(self) -> Instant {
        let deadline = CLOCK.try_with(|clock| {
            let rate = clock.0.lock();
            let now = rate.now();
            let left = self.paced.saturating_duration_since(now.paced);
            now.real + if rate.slowdown > 1.0 { left.mul_f64(rate.slowdown) } else { left }
        });
        deadline.unwrap_or(self.real)
    }
}

impl openraft::Instant for RaftInstant {
    fn now() -> RaftInstant {
        CLOCK.try_with(|clock| clock.0.lock().now()).unwrap_or_else(|_| RaftInstant::real_now())
    }

    fn elapsed(&self) -> Duration {
        self.real.elapsed()
    }

    fn checked_add(&self, duration: Duration) -> Option<RaftInstant> {
        Some(RaftInstant { paced: self.paced.checked_add(duration)?, real: self.real.checked_add(duration)? })
    }

    fn checked_sub(&self, duration: Duration) -> Option<RaftInstant> {
        Some(RaftInstant { paced: self.paced.checked_sub(duration)?, real: self.real.checked_sub(duration)? })
    }
}

impl Add<Duration> for RaftInstant {
    type Output = RaftInstant;

    fn add(self, duration: Duration) -> RaftInstant {
        RaftInstant { paced: self.paced + duration, real: self.real + duration }
    }
}

impl AddAssign<Duration> for RaftInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for RaftInstant {
    type Output = RaftInstant;

    fn sub(self, duration: Duration) -> RaftInstant {
        RaftInstant { paced: self.paced - duration, real: self.real - duration }
    }
}

impl SubAssign<Duration> for RaftInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

impl Sub for RaftInstant {
    type Output = Duration;

    fn sub(self, earlier: RaftInstant) -> Duration {
        self.paced - earlier.paced
    }
}

#[cfg(test)]
mod tests {
    use openraft::Instant as _;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_clock_extends_deadlines_but_reports_real_ages_and_never_gains() {
        let second = Duration::from_secs(1);
        let clock = RaftClock::default();
        let checks = async {
            let start = RaftInstant::now();
            clock.slow_down(4.0);
            assert_eq!((start + second).deadline(), Instant::now() + 4 * second);

            sleep(4 * second).await;
            assert_eq!(RaftInstant::now() - start, second);
            assert_eq!(start.elapsed(), 4 * second);

            clock.slow_down(0.5);
            sleep(second).await;
            assert_eq!(RaftInstant::now() - start, 2 * second);
        };
        clock.clone().scope(checks).await;
    }
}
