//! Converts user-supplied seconds to a duration that can safely be added to any time.
//!
//! Kubernetes fields accept any 64-bit number, and `Instant + Duration` panics on overflow. Every duration from outside
//! must pass through here first.
use std::time::Duration;

/// A hundred years, which is effectively forever.
const SECONDS_MAX: u64 = 100 * 365 * 24 * 3600;

/// Converts seconds to a duration. A negative number becomes zero, and the maximum is a hundred years.
pub fn seconds(given: impl TryInto<u64>) -> Duration {
    Duration::from_secs(given.try_into().unwrap_or(0).min(SECONDS_MAX))
}

#[cfg(test)]
mod tests {
    use std::time::{Instant, SystemTime};

    use super::*;

    #[test]
    fn any_user_duration_can_be_added_to_a_time() {
        assert_eq!([seconds(-1), seconds(0), seconds(30)].map(|of| of.as_secs()), [0, 0, 30]);
        for long in [seconds(i64::MAX), seconds(u64::MAX), seconds(i32::MAX)] {
            assert!(long.as_secs() > 50 * 365 * 24 * 3600);
            assert!(
                Instant::now().checked_add(long * 2).is_some() && SystemTime::now().checked_add(long * 2).is_some()
            );
        }
        assert_eq!(seconds(i64::MIN), Duration::ZERO);
    }
}
