//! Formats the samples as a Markdown table.

use crate::process::Sample;
use std::collections::BTreeMap;

/// The kind of measurement in a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Wall time and CPU time per operation; lower is better.
    Time,
    /// Operations per second, and CPU time per operation; a higher rate is better.
    Rate,
    /// Bytes per operation: the resident set, and in parentheses the allocated bytes.
    Bytes,
    /// The latencies that the contestant measured itself: p50 and p99.
    Latency,
    /// MiB per second, and CPU time per MiB. One operation is one MiB.
    Throughput,
}

/// One row of the table.
pub struct Row {
    /// The operation's name.
    pub name: &'static str,
    pub title: String,
    pub metric: Metric,
    /// The samples of each column. Empty if the contestant does not support the operation.
    pub samples: Vec<Vec<Sample>>,
    /// The errors of failed contestants, by column.
    pub failures: BTreeMap<usize, String>,
}

/// Returns the median, or the lower of the two middle values.
pub fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_unstable_by(f64::total_cmp);
    values.get(values.len().checked_sub(1)? / 2).copied()
}

fn least(values: Vec<f64>) -> Option<f64> {
    values.into_iter().min_by(f64::total_cmp)
}

fn each(samples: &[Sample], f: impl Fn(&Sample) -> f64) -> Vec<f64> {
    samples.iter().map(f).collect()
}

fn wall(sample: &Sample) -> f64 {
    sample.wall_ns / sample.operations
}

fn cpu(sample: &Sample) -> f64 {
    sample.cpu_ns / sample.operations
}

impl Row {
    /// Creates an empty row.
    pub fn new(name: &'static str, title: &str, metric: Metric, columns: usize) -> Self {
        Row { name, title: title.into(), metric, samples: vec![Vec::new(); columns], failures: BTreeMap::new() }
    }

    /// Prints which peers cost at least `factor` times as much as phalanx, and which do not. `peers` are prefixes of
    /// column titles.
    pub fn goal(&self, columns: &[String], peers: &[&str], factor: f64) {
        let measured = |peer: &&str| {
            let column = columns.iter().position(|title| title.starts_with(*peer))?;
            Some((self.ratio(column)?, peer.trim_end_matches(',').to_owned()))
        };
        let (kept, missed): (Vec<_>, Vec<_>) =
            peers.iter().filter_map(measured).partition(|(ratio, _)| *ratio >= factor);
        let list = |word: &str, peers: Vec<(f64, String)>| {
            let peers: Vec<String> = peers.iter().map(|(ratio, peer)| format!("{peer} {ratio:.2}")).collect();
            if peers.is_empty() { String::new() } else { format!("; {word} for {}", peers.join(", ")) }
        };
        if !kept.is_empty() || !missed.is_empty() {
            let (kept, missed) = (list("met", kept), list("**missed**", missed));
            println!("- {}: at least {factor:.2}{kept}{missed}", self.title);
        }
    }

    /// Returns the value to compare, for which lower is always better.
    pub fn cost(&self, column: usize) -> Option<f64> {
        let samples = self.samples.get(column)?;
        match self.metric {
            Metric::Time | Metric::Rate | Metric::Throughput => median(each(samples, wall)),
            Metric::Bytes => median(each(samples, |s| s.resident_bytes / s.operations)),
            Metric::Latency => median(each(samples, |s| s.further.first().copied().unwrap_or(0.0))),
        }
    }

    /// Returns a column's cost relative to the first column.
    pub fn ratio(&self, column: usize) -> Option<f64> {
        Some(self.cost(column)? / self.cost(0)?)
    }

    /// Like [`Row::ratio`], but by CPU time, which is less sensitive to background load.
    pub fn cpu_ratio(&self, column: usize) -> Option<f64> {
        let of = |column: usize| median(each(self.samples.get(column)?, cpu)).filter(|ns| *ns > 0.0);
        Some(of(column)? / of(0)?)
    }

    fn cell(&self, column: usize) -> String {
        if self.failures.contains_key(&column) {
            return "failed".into();
        }
        let Some(samples) = self.samples.get(column).filter(|samples| !samples.is_empty()) else {
            return String::new();
        };
        let (Some(cost), Some(best)) = (self.cost(column), least(each(samples, wall))) else { return String::new() };
        let cpu = median(each(samples, cpu)).unwrap_or(0.0);
        let mut cell = match self.metric {
            Metric::Time => format!("{} ({}), cpu {}", time(cost), time(best), time(cpu)),
            Metric::Rate => format!("{}/s ({}), cpu {}", count(1e9 / cost), count(1e9 / best), time(cpu)),
            Metric::Throughput => format!("{:.0} MiB/s ({:.0}), cpu {}", 1e9 / cost, 1e9 / best, time(cpu)),
            Metric::Bytes => {
                let asked = median(each(samples, |s| s.further.first().map_or(0.0, |bytes| bytes / s.operations)));
                format!("{cost:.0} B ({:.0})", asked.unwrap_or(0.0))
            }
            Metric::Latency => {
                let p99 = median(each(samples, |s| s.further.get(1).copied().unwrap_or(0.0))).unwrap_or(0.0);
                format!("{} / {}, {}/s, cpu {}", time(cost), time(p99), count(1e9 / best), time(cpu))
            }
        };
        if column > 0
            && let Some(ratio) = self.ratio(column)
        {
            cell.push_str(&format!(", x{ratio:.2}"));
        }
        cell
    }
}

/// The whole table.
pub fn markdown(columns: &[String], rows: &[Row]) -> String {
    let mut out = format!("| operation | {} |\n|---|{}\n", columns.join(" | "), "---|".repeat(columns.len()));
    for row in rows {
        let cells: Vec<String> = (0..columns.len()).map(|column| row.cell(column)).collect();
        out.push_str(&format!("| {} | {} |\n", row.title, cells.join(" | ")));
    }
    for row in rows {
        for (column, failure) in &row.failures {
            out.push_str(&format!("\n{}: {} failed: {failure}\n", row.title, columns[*column]));
        }
    }
    out
}

fn time(ns: f64) -> String {
    match ns {
        ns if ns < 100.0 => format!("{ns:.1} ns"),
        ns if ns < 1e3 => format!("{ns:.0} ns"),
        ns if ns < 1e5 => format!("{:.2} us", ns / 1e3),
        ns if ns < 1e6 => format!("{:.0} us", ns / 1e3),
        ns if ns < 1e9 => format!("{:.1} ms", ns / 1e6),
        ns => format!("{:.2} s", ns / 1e9),
    }
}

fn count(n: f64) -> String {
    match n {
        n if n < 1e4 => format!("{n:.0}"),
        n if n < 1e6 => format!("{:.0} k", n / 1e3),
        n => format!("{:.2} M", n / 1e6),
    }
}
