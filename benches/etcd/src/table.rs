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
    line("writes-1", "writes a second, 1 client", Unit::PerSecond),
    line("p99-1", "p99 of them", Unit::Ms),
    line("writes-16", "writes a second, 16 clients", Unit::PerSecond),
    line("p99-16", "p99 of them", Unit::Ms),
    line("writes-256", "writes a second, 256 clients", Unit::PerSecond),
    line("p99-256", "p99 of them", Unit::Ms),
    line("event-p50", "an event's way to each of 1,000 watchers, median", Unit::Ms),
    line("event-p99", "p99 of them", Unit::Ms),
    line("memory", "memory for 100,000 keys, each server", Unit::Mib),
    line("resident", "the same with files that it maps", Unit::Mib),
    line("kill", "no leader after a kill, median of 10", Unit::Ms),
    line("kill-max", "longest of them", Unit::Ms),
    line("handover", "no leader after a planned handover, median of 10", Unit::Ms),
    line("handover-max", "longest of them", Unit::Ms),
];

/// The notes below the table.
pub const LEGEND: &str = "\
*Ahead*: how many times as good as etcd; below 1 it is behind. Three servers each, processes of this machine with their own defaults, on loopback and
one disk, in turns. A write counts when a majority has it on disk.
- *Clients* are one program for both, with one connection to each server, and ask the leader. Keys have some 45 B, values 256 B.
- *Event*: from when a change is asked for; all watches over one connection.
- *Memory*: growth of the anonymous memory; then of the resident set, in which etcd has the database that it maps.
- *No leader*: the longest time without an acknowledged write, for clients that begin one every 2 ms at any server that lives.
- *Kubernetes API*, if it was asked for: ConfigMaps with such values, with all that belongs to them, by `phalanx bench api`.";

fn cell(column: &Column, line: &Line) -> String {
    match (column.results.get(line.name), line.unit) {
        (None, _) => String::new(),
        (Some(figure), Unit::PerSecond) => format!("{figure:.0}"),
        (Some(figure), Unit::Ms) if *figure < 10.0 => format!("{figure:.2} ms"),
        (Some(figure), Unit::Ms) => format!("{figure:.0} ms"),
        (Some(figure), Unit::Mib) => format!("{figure:.1} MiB"),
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
    let mut out = format!("| | {} | {} | ahead |{titles}\n", ours.title, theirs.title);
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
    let _ = write!(out, "\nAhead in {} of {measured} lines", measured - behind.len());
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
            results: results.iter().map(|(name, figure)| ((*name).to_owned(), *figure)).collect(),
        };
        let ours = column("ours", &[("writes-1", 300.0), ("p99-1", 4.0), ("kill", 300.0)]);
        let theirs = column("theirs", &[("writes-1", 200.0), ("p99-1", 2.0), ("kill", 1_200.0)]);
        let api = column("API", &[("writes-1", 100.0)]);
        let table = markdown(&[ours, theirs, api]);
        assert!(table.starts_with("| | ours | theirs | ahead | API |\n|---|---|---|---|---|\n"), "{table}");
        assert!(table.contains("| writes a second, 1 client | 300 | 200 | 1.50 | 100 |\n"), "{table}");
        assert!(table.contains("| p99 of them | 4.00 ms | 2.00 ms | 0.50 |  |\n"), "{table}");
        assert!(table.contains("| 300 ms | 1200 ms | 4.00 |"), "{table}");
        assert!(table.ends_with("\nAhead in 2 of 3 lines; behind in p99-1.\n"), "{table}");
    }

    #[test]
    fn every_client_count_has_its_rows() {
        for name in crate::CLIENTS.iter().flat_map(|clients| [format!("writes-{clients}"), format!("p99-{clients}")]) {
            assert!(LINES.iter().any(|line| line.name == name), "{name}");
        }
    }
}
