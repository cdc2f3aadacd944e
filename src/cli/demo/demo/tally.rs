//! Counts the visitor's requests, and formats the counts. Does no I/O.

use std::fmt;
use std::time::Duration;

use phalanx_cli_base::text::{counted, ms};
use serde_json::{Value, json};

/// What became of the requests so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    /// Includes the requests that still wait for a response.
    pub sent: u64,
    pub failed: u64,
    /// The requests that the visitor sent a second time.
    pub repeated: u64,
    /// The longest time from when a request was due until it succeeded or failed.
    pub slowest: Duration,
}

impl Tally {
    pub fn json(&self) -> Value {
        let slowest_ms = (self.slowest.as_secs_f64() * 10_000.0).round() / 10.0;
        json!({"sent": self.sent, "failed": self.failed, "repeated": self.repeated, "slowestMs": slowest_ms})
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sent, failed, repeated, slowest } = *self;
        write!(f, "{} sent, {failed} failed, {repeated} repeated, slowest {}", counted(sent, "request"), ms(slowest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_and_the_json_have_the_same_counts() {
        let tally = Tally { sent: 900, failed: 1, repeated: 2, slowest: Duration::from_micros(41_260) };

        assert_eq!(tally.to_string(), "900 requests sent, 1 failed, 2 repeated, slowest 41 ms");
        assert_eq!(tally.json(), json!({"sent": 900, "failed": 1, "repeated": 2, "slowestMs": 41.3}));
    }
}
