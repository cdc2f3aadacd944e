//! The state of a retry loop: a [`Backoff`] and the number of consecutive failures.

use crate::spec::Backoff;
use std::time::Duration;

/// Counts consecutive failures, and returns the delay before each retry.
///
/// Jitter is drawn from an unseeded generator. Code that must be reproducible uses a backoff without jitter, or passes
/// its own random number to [`Backoff::delay`].
/// ```
/// use phalanx_actors::{Backoff, Retry};
/// use std::time::Duration;
///
/// const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(2));
///
/// let mut retry = Retry::new(&BACKOFF);
/// assert_eq!(retry.next_delay(), Duration::from_millis(50));
/// assert_eq!(retry.next_delay(), Duration::from_millis(100));
///
/// retry.reset(); // after a success
/// assert_eq!(retry.next_delay(), Duration::from_millis(50));
/// ```
#[derive(Clone, Debug)]
pub struct Retry {
    backoff: &'static Backoff,
    failures: u32,
}

impl Retry {
    /// Creates the state of a loop that has not failed yet.
    pub const fn new(backoff: &'static Backoff) -> Self {
        Retry { backoff, failures: 0 }
    }

    /// Records a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let chance = crate::trace::random().get() as f64 / u64::MAX as f64;
        let delay = self.backoff.delay(self.failures, chance);
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Starts again from the first delay. Call it after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// Returns the number of failures since the last reset.
    pub fn failures(&self) -> u32 {
        self.failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn jitter_spreads_delays_below_the_maximum() {
        const BACKOFF: Backoff = Backoff { jitter: 0.5, ..Backoff::doubling(SECOND, SECOND) };
        let mut retry = Retry::new(&BACKOFF);

        let delays: BTreeSet<Duration> = (0..100).map(|_| retry.next_delay()).collect();

        assert!(delays.iter().all(|delay| (SECOND / 2..=SECOND).contains(delay)), "{delays:?}");
        assert!(delays.len() > 50, "{delays:?}");
        assert_eq!(retry.failures(), 100);
    }
}
