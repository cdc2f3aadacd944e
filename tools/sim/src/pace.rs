//! Switches between storms, in which clients send requests constantly, and calm periods, in which they rarely do. A
//! calm hour costs little more than the servers' heartbeats.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

/// Statistics about storms of faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Storms {
    /// The number of storms.
    pub count: u64,
    /// Their total duration, in virtual time.
    pub time: Duration,
}

impl Storms {
    /// Adds `more` to the totals.
    pub(crate) fn add(&mut self, more: Storms) {
        self.count += more.count;
        self.time += more.time;
    }
}

/// Whether the run is in a calm period. It starts in a storm.
#[derive(Default)]
pub struct Pace {
    is_calm: watch::Sender<bool>,
}

impl Pace {
    pub fn set_calm(&self, is_calm: bool) {
        self.is_calm.send_replace(is_calm);
    }

    pub fn is_calm(&self) -> bool {
        *self.is_calm.borrow()
    }

    /// Waits until the calm period ends, for at most `most`. Returns at once during a storm.
    pub async fn calm(&self, most: Duration) {
        let mut now = self.is_calm.subscribe();
        // `self` keeps the sender alive.
        let _ = timeout(most, now.wait_for(|is_calm| !*is_calm)).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clients_do_not_pause_during_a_storm_and_wake_when_one_starts() {
        let (pace, begun, long) = (Pace::default(), Instant::now(), Duration::from_secs(60));
        pace.calm(long).await;
        assert_eq!(begun.elapsed(), Duration::ZERO);
        pace.set_calm(true);
        pace.calm(long).await;
        assert!(begun.elapsed() >= long);
        let begun = Instant::now();
        let storm = async {
            sleep(Duration::from_secs(1)).await;
            pace.set_calm(false);
        };
        tokio::join!(pace.calm(long), storm);
        assert!(begun.elapsed() < Duration::from_secs(2));
    }
}
