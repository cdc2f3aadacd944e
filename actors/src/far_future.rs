//! Overflow-safe deadlines. A user-supplied duration such as `Duration::MAX` means "never" and must not cause a panic
//! when it is added to an instant.

use std::time::Duration;
use tokio::time::Instant;

/// Thirty years: effectively never, yet representable by every clock.
const FOREVER: Duration = Duration::from_secs(30 * 365 * 86_400);

/// Returns `from + time`, without overflowing.
pub(crate) fn later(from: Instant, time: Duration) -> Instant {
    from + time.min(FOREVER)
}
