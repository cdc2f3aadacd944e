//! Sends requests on a schedule that ignores slow responses, as independent users do.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A request has failed if its response is not complete this long after it was due.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
/// Further requests wait, and are still timed from when they were due. Only a stalled process has that many.
const IN_FLIGHT_MAX: usize = 600;

/// Starts a request in each period until `stop` is canceled, and then waits for the outcome of each.
///
/// `request` gets the request's number and the time at which it was due.
pub(crate) async fn run<F>(
    period: Duration,
    stop: &CancellationToken,
    request: impl Fn(usize, Instant) -> F,
    report: impl Fn(F::Output),
) where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    // An interval makes up for missed ticks, and returns the time at which each was due.
    let mut schedule = tokio::time::interval(period);
    let mut in_flight = JoinSet::new();
    let mut turn = 0;

    while !stop.is_cancelled() || !in_flight.is_empty() {
        tokio::select! {
            due = schedule.tick(), if !stop.is_cancelled() && in_flight.len() < IN_FLIGHT_MAX => {
                in_flight.spawn(request(turn, due));
                turn += 1;
            }
            Some(joined) = in_flight.join_next() => match joined {
                Ok(outcome) => report(outcome),
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            },
            else => break,
        }
    }
}
