//! Exponential backoff, for the restarts of a child and for any other retry.
//!
//! Pure: the caller supplies the time and the random number.

use crate::spec::Backoff;
use std::time::Duration;

impl Backoff {
    /// Creates a backoff that starts at `first` and doubles up to `max`. [`Retry`](crate::Retry) counts the failures
    /// of a loop that uses it.
    /// ```
    /// use phalanx_actors::Backoff;
    /// use std::time::Duration;
    ///
    /// const PAUSES: Backoff = Backoff::doubling(Duration::from_millis(50), Duration::from_secs(2));
    /// let pauses = [0, 1, 2, 3, 99].map(|failures_before| PAUSES.delay(failures_before, 0.0).as_millis());
    /// assert_eq!(pauses, [50, 100, 200, 400, 2_000]);
    /// // Up to 50% jitter, so that clients that failed together do not retry together.
    /// let spread = Backoff { jitter: 0.5, ..PAUSES };
    /// assert_eq!([0.0, 0.5, 1.0].map(|chance| spread.delay(1, chance).as_millis()), [100, 75, 50]);
    /// ```
    pub const fn doubling(first: Duration, max: Duration) -> Self {
        let (step, reset_after) = (first.saturating_mul(2), Duration::MAX);
        Backoff { initial: first, step, factor: 2.0, max, reset_after, jitter: 0.0 }
    }

    /// Returns the delay after `earlier` previous delays; 0 gives [`initial`](Self::initial).
    ///
    /// `chance` is a random number in 0.0..1.0 that selects how much of the [`jitter`](Self::jitter) is subtracted; 0.0
    /// gives the full delay. The function is pure, and the result never exceeds [`max`](Self::max).
    pub fn delay(&self, earlier: u32, chance: f64) -> Duration {
        let base = match earlier {
            0 => self.initial.as_secs_f64(),
            n => self.step.as_secs_f64() * self.factor.max(1.0).powi((n - 1).min(i32::MAX as u32) as i32),
        };
        let longest = self.max.as_secs_f64();
        // This also caps infinity. NaN (zero times infinity) becomes the maximum.
        let capped = if base < longest { base } else { longest };
        // Treat NaN as zero.
        let part = |share: f64| if share.is_nan() { 0.0 } else { share.clamp(0.0, 1.0) };
        // A value too large for a `Duration` becomes the maximum.
        Duration::try_from_secs_f64(capped * (1.0 - part(self.jitter) * part(chance))).unwrap_or(self.max)
    }
}

/// The number of restarts of a child since its backoff was last reset.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Attempts(u32);

impl Attempts {
    /// Records that the child exited after running for `ran`.
    pub(crate) fn ended(&mut self, spec: &Backoff, ran: Duration) {
        if ran >= spec.reset_after {
            self.0 = 0;
        }
    }

    /// Returns the delay of the next restart. For `chance`, see [`Backoff::delay`].
    pub(crate) fn next_delay(&mut self, spec: &Backoff, chance: f64) -> Duration {
        let attempt = self.0;
        self.0 = self.0.saturating_add(1);
        spec.delay(attempt, chance)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn spec() -> Backoff {
        Backoff { initial: MS(0), step: MS(100), factor: 2.0, max: MS(1_000), reset_after: MS(5_000), jitter: 0.0 }
    }

    #[test]
    fn the_first_restart_is_at_once_then_delays_grow_to_the_maximum() {
        let mut a = Attempts::default();
        let got: Vec<_> = (0..7).map(|_| a.next_delay(&spec(), 0.0)).collect();
        assert_eq!(got, [MS(0), MS(100), MS(200), MS(400), MS(800), MS(1_000), MS(1_000)]);
    }

    #[test]
    fn backoff_resets_after_a_long_run() {
        let mut a = Attempts(9);
        a.ended(&spec(), MS(4_999));
        assert_eq!(a.next_delay(&spec(), 0.0), MS(1_000));
        a.ended(&spec(), MS(5_000));
        assert_eq!(a.next_delay(&spec(), 0.0), MS(0));
    }

    #[test]
    fn jitter_only_shortens_the_delay_within_its_fraction() {
        let s = Backoff { jitter: 0.5, ..spec() };
        for chance in [0.0, 0.3, 0.999] {
            let d = Attempts(1).next_delay(&s, chance);
            assert!(d <= MS(100) && d >= MS(50), "{d:?}");
        }
    }

    #[test]
    fn nan_and_infinite_backoff_parameters_do_not_panic() {
        let odd = Backoff { jitter: f64::NAN, factor: f64::NAN, ..spec() };
        assert_eq!(Attempts(1).next_delay(&odd, 0.5), MS(100));
        let odd = Backoff { jitter: f64::INFINITY, factor: f64::INFINITY, ..spec() };
        assert_eq!(Attempts(2).next_delay(&odd, 0.0), MS(1_000));
        let ever = Backoff { initial: Duration::MAX, max: Duration::MAX, ..spec() };
        assert_eq!(Attempts(0).next_delay(&ever, 0.0), Duration::MAX);
    }

    #[test]
    fn endless_attempts_stay_at_the_maximum() {
        let mut a = Attempts(u32::MAX);
        assert_eq!(a.next_delay(&spec(), 0.0), MS(1_000));
        assert_eq!(a.next_delay(&spec(), 0.0), MS(1_000));
    }

    #[test]
    fn retry_delays_double_up_to_the_maximum() {
        let pauses = Backoff::doubling(MS(50), MS(2_000));
        let got: Vec<_> = (0..8).map(|failures| pauses.delay(failures, 0.9)).collect();
        assert_eq!(got, [50, 100, 200, 400, 800, 1_600, 2_000, 2_000].map(MS));
        assert_eq!(pauses.delay(u32::MAX, 0.0), MS(2_000));
        assert_eq!(Backoff::doubling(Duration::MAX, Duration::MAX).delay(3, 0.0), Duration::MAX);
        // The maximum applies even if it is shorter than the first delay.
        assert_eq!(Backoff::doubling(MS(50), MS(20)).delay(0, 0.0), MS(20));
    }
}
