//! Shared by the benchmarks: process resource usage and number formatting.

use std::time::Duration;

use phalanx_runtime::proc;

/// The resource usage of a process since it started.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Used {
    pub cpu_s: f64,
    pub memory_bytes: f64,
}

impl Used {
    /// Parses Prometheus' text format.
    pub fn parse(text: &str) -> Option<Used> {
        let value = |name: &str| metric(text, name);
        let (cpu_s, memory_bytes) = (value("process_cpu_seconds_total")?, value("process_resident_memory_bytes")?);
        Some(Used { cpu_s, memory_bytes })
    }

    /// Returns the usage of this process.
    pub fn here() -> Used {
        Used::of(std::process::id().cast_signed())
    }

    /// Returns the usage of a process on this machine.
    pub fn of(pid: i32) -> Used {
        let cpu_ns = proc::stat(pid).map_or(0, |stat| stat.cpu_ticks * proc::NS_PER_TICK);
        Used { cpu_s: cpu_ns as f64 / 1e9, memory_bytes: proc::resident_bytes(pid) as f64 }
    }
}

/// Returns the value of a metric without labels from Prometheus' text format.
pub fn metric(text: &str, name: &str) -> Option<f64> {
    let mut values = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    values.next()?.split_whitespace().next()?.parse().ok()
}

pub fn per_second(count: usize, took: Duration) -> f64 {
    count as f64 / took.as_secs_f64().max(1e-9)
}

pub fn mib(bytes: f64) -> f64 {
    bytes / 1_048_576.0
}

/// Rounds to three decimal places.
pub fn rounded(number: f64) -> f64 {
    (number * 1e3).round() / 1e3
}

/// Formats an optional number as a table cell.
pub fn known(value: Option<f64>, digits: usize) -> String {
    value.map_or("?".to_owned(), |number| format!("{number:.digits$}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_resource_usage_is_read_from_its_metrics() {
        let text = "# TYPE process_cpu_seconds_total counter\nprocess_cpu_seconds_total 1.5\n\
                    process_cpu_seconds_total_more 9\nprocess_resident_memory_bytes 2.5e+07 1700000000\n";
        assert_eq!(Used::parse(text), Some(Used { cpu_s: 1.5, memory_bytes: 2.5e7 }));
        assert_eq!(Used::parse("process_cpu_seconds_total 1.5\n"), None);
        assert!(Used::here().memory_bytes > 0.0);
    }
}
