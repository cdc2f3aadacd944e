//! The rule for recorded times: **the record of a past event that lies in the future is not waited for.**
//!
//! Either the clock was ahead then, or it is behind now, and nobody can tell which. So a back-off is simply over
//! ([`is_ahead`]), but a schedule or a deadline starts again ([`Start`]), because acting early would repeat or end
//! somebody's work.
//!
//! Pure. Not for times that are meant to be in the future, such as the expiry of a credential.

use jiff::Timestamp;

/// How far the clocks of a healthy cluster may differ. `phalanx doctor` fails beyond that.
const SKEW_S_MAX: i64 = 300;

/// Whether the time of a past event lies further in the future than skew explains.
pub fn is_ahead(recorded: Timestamp, now: Timestamp) -> bool {
    is_ahead_s(recorded.as_second(), now.as_second())
}

/// Like [`is_ahead`], for seconds since the epoch.
pub fn is_ahead_s(recorded_s: i64, now_s: i64) -> bool {
    recorded_s.saturating_sub(now_s) > SKEW_S_MAX
}

/// The start of a wait. While its record is ahead, the wait counts from when that was first noticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Start {
    recorded: Timestamp,
    effective: Timestamp,
}

impl Start {
    pub fn new(recorded: Timestamp) -> Self {
        Self { recorded, effective: recorded }
    }

    /// Compares the record with the clock, and returns the time from which the wait counts.
    pub fn observe(&mut self, now: Timestamp) -> Timestamp {
        if !is_ahead(self.recorded, now) {
            self.effective = self.recorded;
        } else if is_ahead(self.effective, now) {
            self.effective = now;
        }
        self.effective
    }

    pub fn recorded(&self) -> Timestamp {
        self.recorded
    }

    /// The last result of [`Start::observe`].
    pub fn effective(&self) -> Timestamp {
        self.effective
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_starts_again_once_for_each_step_back_of_the_clock() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut start = Start::new(at(90_000));
        let mut observe = |second| start.observe(at(second)).as_second();

        assert_eq!(observe(89_700), 90_000, "skew");
        assert_eq!([observe(5_000), observe(6_000)], [5_000, 5_000]);
        assert_eq!([observe(20), observe(30)], [20, 20]);
        assert_eq!(observe(90_010), 90_000, "the record was right, and the clock was behind");
    }
}
