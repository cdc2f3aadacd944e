//! CrashLoopBackOff: the delay before a container is restarted.
//!
//! The containers' supervisor applies the delay ([`backoff`]). [`CrashLoop`] computes the same delay for the pod's
//! status. As in Kubernetes, the first restart is immediate, then the delay doubles from 10 s to 300 s, and 10 minutes
//! of running reset it.
use std::time::Duration;

use phalanx_actors::Backoff;

/// The restart delays. The defaults are those of Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrashLoopTimes {
    /// The delay of the second restart. The first restart is immediate.
    pub step: Duration,
    pub max: Duration,
    /// Running for this long resets the delay.
    pub reset_after: Duration,
}

impl Default for CrashLoopTimes {
    fn default() -> Self {
        Self { step: Duration::from_secs(10), max: Duration::from_secs(300), reset_after: Duration::from_secs(600) }
    }
}

/// The supervisor's backoff for a container.
pub fn backoff(times: CrashLoopTimes) -> Backoff {
    Backoff {
        initial: Duration::ZERO,
        step: times.step,
        factor: 2.0,
        max: times.max,
        reset_after: times.reset_after,
        jitter: 0.0,
    }
}

/// Counts the restarts of one container.
#[derive(Clone, Copy, Debug, Default)]
pub struct CrashLoop {
    restarts: u32,
}

impl CrashLoop {
    /// Records an exit of a container that ran for `ran`, and returns the restart delay.
    pub fn ended(&mut self, times: CrashLoopTimes, ran: Duration) -> Duration {
        if ran >= times.reset_after {
            self.restarts = 0;
        }
        let delay = backoff(times).delay(self.restarts, 0.0);
        self.restarts = self.restarts.saturating_add(1);
        delay
    }
}

/// Formats a duration as Go does (`10s`, `2m40s`), so that messages match the kubelet's.
pub fn go_duration(duration: Duration) -> String {
    let secs = duration.as_secs();
    let rest = match duration.subsec_millis() {
        0 => (secs % 60).to_string(),
        ms => format!("{}.{}", secs % 60, format!("{ms:03}").trim_end_matches('0')),
    };
    match (secs / 3600, secs / 60 % 60) {
        (0, 0) if secs == 0 && duration.subsec_millis() > 0 => format!("{}ms", duration.subsec_millis()),
        (0, 0) => format!("{rest}s"),
        (0, m) => format!("{m}m{rest}s"),
        (h, m) => format!("{h}h{m}m{rest}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_always_fails_exits_at_0_0_10_30_70_seconds() {
        let (mut crash, mut at, mut exits) = (CrashLoop::default(), 0, vec![]);
        for _ in 0..9 {
            exits.push(at);
            at += crash.ended(CrashLoopTimes::default(), Duration::ZERO).as_secs();
        }
        assert_eq!(exits, [0, 0, 10, 30, 70, 150, 310, 610, 910]);
    }

    #[test]
    fn backoff_resets_after_ten_minutes_of_running() {
        let mut crash = CrashLoop { restarts: 7 };
        assert_eq!(crash.ended(CrashLoopTimes::default(), Duration::from_secs(599)).as_secs(), 300);
        assert_eq!(crash.ended(CrashLoopTimes::default(), Duration::from_secs(600)).as_secs(), 0);
    }

    #[test]
    fn durations_are_formatted_as_in_go() {
        for (ms, text) in
            [(0, "0s"), (300, "300ms"), (10_000, "10s"), (1_500, "1.5s"), (160_000, "2m40s"), (3_600_000, "1h0m0s")]
        {
            assert_eq!(go_duration(Duration::from_millis(ms)), text);
        }
    }
}
