//! The result of a proof, as text and as the field `proof` in the JSON of `phalanx drill`.

use std::cmp::Reverse;

use phalanx_forecast::{Loss, Outcome};
use serde::Serialize;

/// What was forecast and measured for each node.
#[derive(Debug, Serialize)]
pub struct Proof {
    /// The worst measurement comes first.
    nodes: Vec<Trial>,
}

impl Proof {
    pub(super) fn new(mut nodes: Vec<Trial>) -> Self {
        nodes.sort_by_key(|trial| Reverse(trial.worst()));
        Self { nodes }
    }

    /// Returns each node's forecast, as `table` formats it, above its measurements.
    pub fn text(&self, table: impl Fn(&Loss) -> String) -> String {
        let section = |trial: &Trial| {
            let forecast = table(&trial.forecast);
            format!("{}\nWhen {} was unplugged\n{}\n", forecast.trim_end(), trial.forecast.name, trial.rows())
        };
        self.nodes.iter().map(section).collect::<Vec<_>>().join("\n")
    }

    /// Returns the worst measurement. An outage whose end was not seen counts as lasting until the node returns.
    pub fn worst(&self) -> Outcome {
        self.nodes.first().map_or(Outcome::Unknown, Trial::worst)
    }
}

/// The loss of one node.
#[derive(Debug, Serialize)]
pub(super) struct Trial {
    /// Taken just before the node was unplugged.
    #[serde(flatten)]
    pub forecast: Loss,
    pub urls: Vec<Measurement>,
}

impl Trial {
    /// Returns a line for each URL.
    pub fn rows(&self) -> String {
        let url_width = self.urls.iter().map(|row| row.url.len()).max().unwrap_or_default();
        let verdict_width = self.urls.iter().map(|row| row.verdict().len()).max().unwrap_or_default();

        let line =
            |row: &Measurement| format!("  {:url_width$}  {:verdict_width$}  {}", row.url, row.verdict(), row.counts());
        self.urls.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    fn worst(&self) -> Outcome {
        self.urls.iter().map(Measurement::outcome).max().unwrap_or(Outcome::Unknown)
    }
}

/// What became of the requests to one URL while a node was unplugged.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Measurement {
    pub url: String,
    pub service: Service,
    /// Only a lower bound unless the URL has `recovered`.
    pub outage_ms: u64,
    /// Whether the URL answered steadily without the node.
    pub recovered: bool,
    pub sent: usize,
    pub failed: usize,
    /// The requests that succeeded late.
    pub slow: usize,
    /// The latency of the slowest request that succeeded.
    pub slowest_ms: u64,
    pub last_failure: Option<String>,
}

impl Measurement {
    pub fn outcome(&self) -> Outcome {
        match self.service {
            Service::KeptServing => Outcome::KeepsServing,
            _ if self.recovered => Outcome::DownFor { seconds: self.outage_ms.div_ceil(1_000) },
            _ => Outcome::DownUntilReturn,
        }
    }

    pub fn verdict(&self) -> String {
        let state = match self.service {
            Service::KeptServing => return "kept serving".to_owned(),
            Service::Disturbed => "disturbed",
            Service::Down => "down",
        };

        let outage = seconds(self.outage_ms);
        if self.recovered { format!("{state} for {outage}") } else { format!("still {state} after {outage}") }
    }

    pub fn counts(&self) -> String {
        let cause = self.last_failure.as_ref().map(|cause| format!(" ({cause})")).unwrap_or_default();
        let failed = format!("{} of {} requests failed{cause}", self.failed, self.sent);

        match self.slow {
            0 => failed,
            slow => format!("{failed}, {slow} waited up to {}", seconds(self.slowest_ms)),
        }
    }
}

/// How many requests failed or were slow.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Service {
    /// None.
    KeptServing,
    /// Some, or all for less than a second.
    Disturbed,
    /// Nearly all during the outage.
    Down,
}

fn seconds(span_ms: u64) -> String {
    format!("{:.1} s", span_ms as f64 / 1_000.0)
}
