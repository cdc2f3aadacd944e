//! How an agent spaces its requests, so that their total rate stays about the same as the cluster grows. Pure.

use std::time::Duration;

use phalanx_actors::Backoff;

/// Up to this many members, nothing is delayed.
const UNPACED_MAX: usize = 150;
/// The longest interval of a poll: kubelet's `syncFrequency`.
const POLL_MAX: Duration = Duration::from_secs(60);
/// The first delay before a retry with the same leader.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The average time between the registrations of two nodes with a new leader.
const RECONNECT_SPACING: Duration = Duration::from_micros(200);

/// The delays in a cluster with this many members. Each takes a random number between 0 and 1.
#[derive(Clone, Copy)]
pub(super) struct Pacing(pub usize);

impl Pacing {
    /// The interval of a poll that has the interval `usual` in a small cluster.
    pub fn poll(self, usual: Duration, chance: f64) -> Duration {
        self.stretched(usual).min(POLL_MAX).mul_f64(1.0 - chance / 4.0).max(usual)
    }

    /// The delay before a request is repeated, after `failures` earlier repetitions.
    pub fn retry(self, failures: u32, chance: f64) -> Duration {
        let backoff = Backoff { jitter: 0.5, ..Backoff::doubling(RETRY_PAUSE, self.stretched(RETRY_PAUSE)) };
        backoff.delay(failures, chance).max(RETRY_PAUSE)
    }

    /// The delay before a node registers with a new leader.
    pub fn reconnect(self, chance: f64) -> Duration {
        RECONNECT_SPACING.mul_f64(self.0.saturating_sub(UNPACED_MAX) as f64 * chance)
    }

    fn stretched(self, usual: Duration) -> Duration {
        usual.mul_f64(self.0.max(UNPACED_MAX) as f64 / UNPACED_MAX as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: Duration = Duration::from_secs(10);

    #[test]
    fn a_small_cluster_is_not_slowed_down() {
        for chance in [0.0, 1.0] {
            let pacing = Pacing(UNPACED_MAX);
            assert_eq!(pacing.poll(USUAL, chance), USUAL);
            assert_eq!(pacing.retry(20, chance), RETRY_PAUSE);
            assert_eq!(pacing.reconnect(chance), Duration::ZERO);
        }
    }

    #[test]
    fn a_large_cluster_polls_once_a_minute_and_backs_off() {
        let pacing = Pacing(5_000);
        assert_eq!([0.0, 1.0].map(|chance| pacing.poll(USUAL, chance).as_secs()), [60, 45]);
        assert_eq!([0, 20].map(|failures| pacing.retry(failures, 0.0).as_millis()), [50, 1_666]);
        assert!(pacing.reconnect(1.0) < Duration::from_secs(1));
    }
}
