//! Records the requests to one URL, and derives its outage. Does no I/O.
//!
//! A request is *affected* if it failed or was slow. The outage lasts from the first affected request to the last, and
//! at least as long as a slow one waited. So neither a partial failure nor a hang that ends well is hidden.

use std::time::Duration;

use super::report::{Measurement, Service};

/// A URL has recovered if no request was affected for this long.
pub(super) const STEADY: Duration = Duration::from_secs(5);
/// A response is slow if it takes this much longer than before the proof.
const SLOW: Duration = Duration::from_secs(1);
/// A URL was down, rather than disturbed, if this share of the requests was affected for at least [`SLOW`].
const DOWN_PERCENT: usize = 90;

pub(super) struct Log {
    period: Duration,
    slow: Duration,
    /// Bounded by the longest time that a node stays unplugged.
    requests: Vec<Request>,
}

struct Request {
    due: Duration,
    reply: Reply,
}

#[derive(Clone, Debug)]
pub(super) enum Reply {
    Pending,
    After(Duration),
    Failed(String),
}

impl Log {
    pub fn new(period: Duration, usual_latency: Duration) -> Self {
        Self { period, slow: usual_latency + SLOW, requests: Vec::new() }
    }

    /// Records a request, and returns its index for [`Self::finish`].
    pub fn begin(&mut self, due: Duration) -> usize {
        self.requests.push(Request { due, reply: Reply::Pending });
        self.requests.len() - 1
    }

    pub fn finish(&mut self, index: usize, reply: Reply) {
        self.requests[index].reply = reply;
    }

    pub fn is_steady(&self) -> bool {
        let count = STEADY.div_duration_f64(self.period) as usize;
        !self.requests.iter().rev().take(count).any(|request| self.is_affected(request))
    }

    /// Sums up the log, once every request has finished.
    pub fn measurement(&self, url: String) -> Measurement {
        let mut failures = Vec::new();
        let mut latencies = Vec::new();
        for request in &self.requests {
            match &request.reply {
                Reply::Failed(cause) => failures.push(cause.as_str()),
                Reply::After(latency) => latencies.push(*latency),
                Reply::Pending => {}
            }
        }
        let slow = latencies.iter().filter(|latency| **latency > self.slow).count();
        let slowest = latencies.into_iter().max().unwrap_or_default();

        let first = self.requests.iter().position(|request| self.is_affected(request));
        let last = self.requests.iter().rposition(|request| self.is_affected(request));
        let (service, span) = first.zip(last).map_or((Service::KeptServing, Duration::ZERO), |(first, last)| {
            let span = self.requests[last].due.saturating_sub(self.requests[first].due) + self.period;
            // A long wait lengthens the outage. If the requests sent meanwhile were served, the URL was not down.
            let during_wait = slowest.saturating_sub(self.slow).div_duration_f64(self.period) as usize;
            let sent = during_wait.max(last - first + 1);
            let is_down = span >= SLOW && (failures.len() + slow) * 100 >= sent * DOWN_PERCENT;
            (if is_down { Service::Down } else { Service::Disturbed }, span)
        });
        let outage = if slow > 0 { span.max(slowest) } else { span };

        Measurement {
            url,
            service,
            outage_ms: outage.as_millis() as u64,
            recovered: self.is_steady(),
            sent: self.requests.len(),
            failed: failures.len(),
            slow,
            slowest_ms: slowest.as_millis() as u64,
            last_failure: failures.pop().map(str::to_owned),
        }
    }

    fn is_affected(&self, request: &Request) -> bool {
        match request.reply {
            Reply::Pending => self.requests.last().is_some_and(|newest| newest.due > request.due + self.slow),
            Reply::After(latency) => latency > self.slow,
            Reply::Failed(_) => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_forecast::Outcome;

    use super::*;

    /// Each character is a request, two a second: `x` failed, `?` is pending, and a digit is a latency in seconds.
    fn log(requests: &str) -> Log {
        let period = Duration::from_millis(500);
        let mut log = Log::new(period, Duration::ZERO);

        for (turn, letter) in (0_u32..).zip(requests.chars()) {
            let index = log.begin(period * turn);
            match letter.to_digit(10) {
                Some(seconds) => log.finish(index, Reply::After(Duration::from_secs(seconds.into()))),
                None if letter == 'x' => log.finish(index, Reply::Failed("reset".into())),
                None => {}
            }
        }
        log
    }

    #[test]
    fn hangs_partial_failures_and_unfinished_outages_are_reported() {
        let down = |seconds| Outcome::DownFor { seconds };
        let cases = [
            ("0000000000", Outcome::KeepsServing, "kept serving", "0 of 10 requests failed"),
            ("x0000000000", down(1), "disturbed for 0.5 s", "1 of 11 requests failed (reset)"),
            ("0xxxx0000000000", down(2), "down for 2.0 s", "4 of 15 requests failed (reset)"),
            ("x0x0x0000000000", down(3), "disturbed for 2.5 s", "3 of 15 requests failed (reset)"),
            ("3322110000000000", down(3), "down for 3.0 s", "0 of 16 requests failed, 4 waited up to 3.0 s"),
            ("x4x0000000000", down(4), "disturbed for 4.0 s", "2 of 13 requests failed (reset), 1 waited up to 4.0 s"),
            ("0xxxx", Outcome::DownUntilReturn, "still down after 2.0 s", "4 of 5 requests failed (reset)"),
            ("x0x00", Outcome::DownUntilReturn, "still disturbed after 1.5 s", "2 of 5 requests failed (reset)"),
        ];

        for (requests, outcome, verdict, counts) in cases {
            let measured = log(requests).measurement(String::new());

            assert_eq!(measured.outcome(), outcome, "{requests}");
            assert_eq!(measured.verdict(), verdict);
            assert_eq!(measured.counts(), counts);
        }
    }

    #[test]
    fn a_pending_request_counts_once_it_is_slow() {
        assert!(log("00000000?0").is_steady());
        assert!(!log("000000?000").is_steady());
    }
}
