//! How long a node may be silent before it is suspect: a pure estimator, one for each node.
//!
//! The timeout is the configured minimum plus two round trips and four times the jitter of renewals, like TCP's
//! retransmission timeout. A long gap between two renewals raises it further, so that the same gap causes no second
//! alarm; that increase fades over five minutes. Used by `lease`.

use crate::lease::{LeaseTimes, Millis};

/// A raised timeout falls back to zero over this time.
const FADE_MS: Millis = 300_000;
/// Until this many gaps have been measured, the timeout is at least a whole lease.
const SAMPLES_MIN: u8 = 8;
/// Each sample has a weight of `1 / SMOOTHING` in the smoothed jitter.
const SMOOTHING: Millis = 8;

/// The configured range of a node's timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutRange {
    /// The timeout on a quiet local network.
    pub min_ms: Millis,
    /// The upper limit of adaptation. A larger `min_ms` takes precedence.
    pub max_ms: Millis,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Timeout {
    /// `None` selects the range of [`LeaseTimes`].
    pub range: Option<TimeoutRange>,
    pub round_trip_ms: Millis,
    /// How late renewals are on average, times [`SMOOTHING`].
    jitter: Millis,
    /// The timeout that the worst recent gap called for, and when.
    raised: (Millis, Millis),
    samples: u8,
    last_renewal: Option<Millis>,
}

impl Timeout {
    pub fn ms(&self, times: &LeaseTimes, now: Millis) -> Millis {
        let TimeoutRange { min_ms, max_ms } = self.range(times);
        let measured = min_ms + 2 * self.round_trip_ms + 4 * self.jitter / SMOOTHING;
        let unmeasured = if self.samples < SAMPLES_MIN { times.ttl_ms + 2 * self.round_trip_ms } else { 0 };
        measured.max(unmeasured).max(self.raised_ms(now)).min(max_ms).max(min_ms)
    }

    /// The longest timeout that the node may have.
    pub fn max_ms(&self, times: &LeaseTimes) -> Millis {
        self.range(times).max_ms
    }

    /// Takes `ms` out of the current gap, because the node had announced that silence.
    pub fn excuse(&mut self, ms: Millis) {
        if let Some(last) = &mut self.last_renewal {
            *last += ms;
        }
    }

    /// Records a renewal. `was_suspect`: the gap before it was a false alarm.
    pub fn renewed(&mut self, times: &LeaseTimes, was_suspect: bool, now: Millis) {
        let Some(last) = self.last_renewal.replace(now) else { return };
        let (gap, max_ms) = (now.saturating_sub(last), self.range(times).max_ms);
        let wanted = match was_suspect {
            // No allowed timeout would have covered this gap, so it predicts little about the next one.
            true if gap >= max_ms => 2 * self.ms(times, now),
            true => 2 * gap,
            false => gap * 3 / 2,
        };
        if wanted.min(max_ms) > self.raised_ms(now) {
            self.raised = (wanted.min(max_ms), now);
        }
        if !was_suspect {
            self.jitter = self.jitter - self.jitter / SMOOTHING + gap.saturating_sub(times.renew_ms);
            self.samples = self.samples.saturating_add(1);
        }
    }

    /// Discards the current gap, which is not the link's fault: the leader was paused, or the node is restarting.
    pub fn interrupt(&mut self) {
        (self.last_renewal, self.samples) = (None, 0);
    }

    fn range(&self, times: &LeaseTimes) -> TimeoutRange {
        self.range.unwrap_or(TimeoutRange { min_ms: times.suspect_ms, max_ms: times.suspect_max_ms })
    }

    fn raised_ms(&self, now: Millis) -> Millis {
        let (raised_ms, at) = self.raised;
        raised_ms * FADE_MS.saturating_sub(now.saturating_sub(at)) / FADE_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A timeout that has seen renewals with these gaps, ten times over, and the time of the last one.
    fn after(gaps: &[Millis]) -> (Timeout, Millis) {
        let (mut timeout, mut now) = (Timeout::default(), 0);
        for gap in gaps.repeat(10) {
            now += gap;
            timeout.renewed(&LeaseTimes::default(), false, now);
        }
        (timeout, now)
    }

    #[test]
    fn the_timeout_follows_rtt_and_jitter_within_its_range() {
        let times = LeaseTimes::default();
        assert_eq!(Timeout::default().ms(&times, 0), times.ttl_ms, "nothing is measured yet");
        let (mut quiet, now) = after(&[150]);
        assert_eq!(quiet.ms(&times, now), 250);
        quiet.round_trip_ms = 500;
        assert_eq!(quiet.ms(&times, now), 1_250);
        quiet.range = Some(TimeoutRange { min_ms: 300, max_ms: 800 });
        assert_eq!(quiet.ms(&times, now), 800);
        quiet.range = Some(TimeoutRange { min_ms: 40_000, max_ms: 800 });
        assert_eq!(quiet.ms(&times, now), 40_000);
        let (jittery, now) = after(&[100, 200]);
        assert!((330..400).contains(&jittery.ms(&times, now)), "{}", jittery.ms(&times, now));
    }

    #[test]
    fn a_false_alarm_raises_the_timeout_temporarily_and_a_long_outage_only_doubles_it() {
        let times = LeaseTimes::default();
        for (gap, expected) in [(1_100, 2_200), (4_000, 5_000), (60_000, 500)] {
            let (mut timeout, mut now) = after(&[150]);
            now += gap;
            timeout.renewed(&times, true, now);
            assert_eq!([timeout.ms(&times, now), timeout.ms(&times, now + FADE_MS)], [expected, 250]);
        }
    }
}
