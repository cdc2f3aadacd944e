//! Computes write pauses from the times of writes and leader kills.

use std::time::Duration;

/// All times are since the run's beginning.
#[derive(Default)]
pub struct Pauses {
    /// When the last write was acknowledged.
    last: Option<Duration>,
    longest: Duration,
    /// Kills of leaders after which no write was acknowledged yet.
    kills: Vec<Duration>,
    after_kills: Vec<Duration>,
}

impl Pauses {
    /// A leader is about to be killed.
    pub fn killed(&mut self, at: Duration) {
        self.kills.push(at);
    }

    /// Records an acknowledged write. One that started before a kill may have been handled by the old leader.
    pub fn wrote(&mut self, began: Duration, ended: Duration) {
        self.longest = self.longest.max(ended.saturating_sub(self.last.unwrap_or(ended)));
        self.last = self.last.max(Some(ended));
        let after = &mut self.after_kills;
        self.kills.retain(|kill| {
            let is_over = began >= *kill;
            if is_over {
                after.push(ended.saturating_sub(*kill));
            }
            !is_over
        });
    }

    /// Discards the current pause, because no server was running.
    pub fn forget(&mut self) {
        self.last = None;
        self.kills.clear();
    }

    /// The longest time between two acknowledged writes.
    pub fn longest(&self) -> Duration {
        self.longest
    }

    /// From each kill of a leader to the next write, the shortest first.
    pub fn after_kills(&self) -> Vec<Duration> {
        let mut sorted = self.after_kills.clone();
        sorted.sort_unstable();
        sorted
    }
}

/// Returns the given percentile of sorted durations.
pub fn percentile(sorted: &[Duration], percent: usize) -> Option<Duration> {
    sorted.get((sorted.len() * percent).div_ceil(100).saturating_sub(1)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn first_write_after_a_kill_must_have_started_after_it() {
        let mut pauses = Pauses::default();
        pauses.wrote(ms(5), ms(10));
        pauses.killed(ms(20));
        pauses.wrote(ms(15), ms(25));
        assert!(pauses.after_kills().is_empty());
        pauses.wrote(ms(30), ms(220));
        pauses.wrote(ms(221), ms(230));
        assert_eq!((pauses.after_kills(), pauses.longest()), (vec![ms(200)], ms(195)));
        pauses.killed(ms(240));
        pauses.forget();
        pauses.wrote(ms(9_000), ms(9_010));
        assert_eq!((pauses.after_kills().len(), pauses.longest()), (1, ms(195)), "no server ran");
    }

    #[test]
    fn percentiles_are_measured_values() {
        let all: Vec<Duration> = (1..=200).map(ms).collect();
        assert_eq!([50, 99, 100].map(|percent| percentile(&all, percent)), [100, 198, 200].map(|n| Some(ms(n))));
        assert_eq!((percentile(&all[..1], 50), percentile(&[], 50)), (Some(ms(1)), None));
    }
}
