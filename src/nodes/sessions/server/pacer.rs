//! Spreads bulk work over time, so that the transport's thread stays available for Raft and heartbeats.
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The amount of work that is done without any delay. It covers a change in a cluster of a few hundred nodes.
const BURST: Duration = Duration::from_millis(10);

/// Admits work in the order of arrival, at most one second's worth in each second.
#[derive(Default)]
pub(super) struct Pacer {
    /// When the work that was admitted so far is paid for.
    busy_until: Mutex<Option<Instant>>,
}

impl Pacer {
    /// Waits for earlier work, and delays later work by `cost`.
    pub async fn admit(&self, cost: Duration) {
        let start = self.charge(cost);
        if start > Instant::now() + BURST {
            sleep_until(start - BURST).await;
        }
    }

    /// Delays later work by `cost`. Returns when the earlier work is paid for.
    pub fn charge(&self, cost: Duration) -> Instant {
        let now = Instant::now();
        let mut busy_until = self.busy_until.lock();
        let start = busy_until.map_or(now, |until| until.max(now));
        *busy_until = Some(start + cost);
        start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_passes_at_once_and_more_work_is_spread() {
        let pacer = Pacer::default();
        let cost = BURST / 10;
        let start = Instant::now();
        let admitted = (0..100).map(async |_| {
            pacer.admit(cost).await;
            start.elapsed()
        });

        let delays = futures::future::join_all(admitted).await;

        assert_eq!(delays[10], Duration::ZERO);
        assert!(delays[99] >= cost * 89, "{delays:?}");
    }
}
