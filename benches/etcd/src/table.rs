//! Formats the results as a Markdown table.

use std::collections::BTreeMap;
use std::fmt::Write;

/// The results of one system.
pub struct Column {
    pub title: String,
    /// Keyed by the names in [`LINES`].
    pub results: BTreeMap<String, f64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unit {
    /// Higher is better. For the other units, lower is better.
    PerSecond,
    Ms,
    Mib,
}

struct Line {
    name: &'static str,
    title: &'static str,
    unit: Unit,
}

const fn line(name: &'static str, title: &'static str, unit: Unit) -> Line {
    Line { name, title, unit }
}

/// The rows of the table, in order.
const LINES: [Line; 14] = [
    line("writes-1", "writes per second, 1 client", Unit::PerSecond),
    line("p99-1", "p99 latency", Unit::Ms),
    line("writes-16", "writes per second, 16 clients", Unit::PerSecond),
    line("p99-16", "p99 latency", Unit::Ms),
    line("writes-256", "writes per second, 256 clients", Unit::PerSecond),
    line("p99-256", "p99 latency", Unit::Ms),
    line("event-p50", "watch latency with 1,000 watchers, median", Unit::Ms),
    line("event-p99", "watch latency, p99", Unit::Ms),
    line("memory", "memory for 100,000 keys, per server", Unit::Mib),
    line("resident", "the same, including mapped files", Unit::Mib),
    line("kill", "unavailability after a kill, median of 10", Unit::Ms),
    line("kill-max", "maximum", Unit::Ms),
    line("handover", "unavailability after a planned handover, median of 10", Unit::Ms),
    line("handover-max", "maximum", Unit::Ms),
];

/// The notes below the table.
pub const LEGEND: &str = "\
*Ratio*: above 1, Phalanx is better than etcd by that factor. Each store runs three server processes with its default \
settings on this machine, over loopback and on one disk. The stores take turns. A write counts once a majority has it \
on disk.
- *Clients*: the same program for both stores, with one connection per server. Requests go to the leader. Keys are \
about 45 B, values 256 B.
- *Watch latency*: measured from the write request. All watches share one connection.
- *Memory*: the growth of anonymous memory, then of the resident set, which includes etcd's memory-mapped database.
- *Unavailability*: the longest gap between acknowledged writes, while clients start one every 2 ms on any live \
server.
- *Kubernetes API* (with `--api`): ConfigMaps with the same values, through the full request path, measured by \
`phalanx bench api`.";

fn cell(column: &Column, line: &Line) -> String {
    match (column.results.get(line.name), line.unit) {
        (None, _) => String::new(),
        (Some(value), Unit::PerSecond) => format!("{value:.0}"),
        (Some(value), Unit::Ms) if *value < 10.0 => format!("{value:.2} ms"),
        (Some(value), Unit::Ms) => format!("{value:.0} ms"),
        (Some(value), Unit::Mib) => format!("{value:.1} MiB"),
    }
}

/// Returns the factor by which `ours` is better than `theirs`.
fn ahead(ours: &Column, theirs: &Column, line: &Line) -> Option<f64> {
    let (ours, theirs) = (ours.results.get(line.name)?, theirs.results.get(line.name)?);
    Some(if line.unit == Unit::PerSecond { ours / theirs } else { theirs / ours })
}

/// Renders the first two columns and their ratio, followed by any others.
pub fn markdown(columns: &[Column]) -> String {
    let [ours, theirs, others @ ..] = columns else { return String::new() };
    let more = |cells: Vec<String>| cells.iter().map(|cell| format!(" {cell} |")).collect::<String>();
    let titles = more(others.iter().map(|column| column.title.clone()).collect());
    let mut out = format!("| | {} | {} | ratio |{titles}\n", ours.title, theirs.title);
    // Writing to a string never fails.
    let _ = writeln!(out, "|{}", "---|".repeat(columns.len() + 2));
    let (mut measured, mut behind) = (0, Vec::new());
    for line in &LINES {
        let ratio = ahead(ours, theirs, line);
        if let Some(ratio) = ratio {
            measured += 1;
            if ratio < 1.0 {
                behind.push(line.name);
            }
        }
        let ratio = ratio.map_or(String::new(), |ratio| format!("{ratio:.2}"));
        let rest = more(others.iter().map(|column| cell(column, line)).collect());
        let _ = writeln!(out, "| {} | {} | {} | {ratio} |{rest}", line.title, cell(ours, line), cell(theirs, line));
    }
    let _ = write!(out, "\nAhead in {} of {measured} rows", measured - behind.len());
    if !behind.is_empty() {
        let _ = write!(out, "; behind in {}", behind.join(", "));
    }
    out.push_str(".\n");
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_shows_the_speedup_ratio_of_each_row() {
        let column = |title: &str, results: &[(&str, f64)]| Column {
            title: title.to_owned(),
            results: results.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect(),
        };
        let ours = column("ours", &[("writes-1", 300.0), ("p99-1", 4.0), ("kill", 300.0)]);
        let theirs = column("theirs", &[("writes-1", 200.0), ("p99-1", 2.0), ("kill", 1_200.0)]);
        let api = column("API", &[("writes-1", 100.0)]);
        let table = markdown(&[ours, theirs, api]);
        assert!(table.starts_with("| | ours | theirs | ratio | API |\n|---|---|---|---|---|\n"), "{table}");
        assert!(table.contains("| writes per second, 1 client | 300 | 200 | 1.50 | 100 |\n"), "{table}");
        assert!(table.contains("| p99 latency | 4.00 ms | 2.00 ms | 0.50 |  |\n"), "{table}");
        assert!(table.contains("| 300 ms | 1200 ms | 4.00 |"), "{table}");
        assert!(table.ends_with("\nAhead in 2 of 3 rows; behind in p99-1.\n"), "{table}");
    }

    #[test]
    fn every_client_count_has_its_rows() {
        for name in crate::CLIENTS.iter().flat_map(|clients| [format!("writes-{clients}"), format!("p99-{clients}")]) {
            assert!(LINES.iter().any(|line| line.name == name), "{name}");
        }
    }
}
