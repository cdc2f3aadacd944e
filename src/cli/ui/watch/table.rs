//! Lays out a table, dropping the columns that do not fit the terminal.
//!
//! Columns are dropped from the right, since the important ones are on the left. Those in [`STAYING`] and the sort
//! column go last, and the name always stays.

use phalanx_cli_base::columns::{Columns, line_width};
use phalanx_cli_base::text::harmless;

use super::page::{Page, Row};

/// The columns to keep longest, most important first.
const STAYING: [&str; 5] = ["NAME", "MESSAGE", "STATUS", "OBJECT", "READY"];
/// Minimum width at which a truncated message is still useful.
const MESSAGE_MIN: usize = 20;

/// The titles, and a line for each of these rows.
pub struct Lines {
    pub titles: String,
    pub rows: Vec<String>,
    /// The number of columns that do not fit.
    pub hidden: usize,
}

/// Formats rows as lines of at most `width` characters, unless the name alone is longer.
pub fn lines(page: &Page, rows: &[&Row], width: usize) -> Lines {
    let titles = page.titles();
    let all: Vec<&[String]> = std::iter::once(titles.as_slice()).chain(rows.iter().map(|row| &*row.cells)).collect();
    let count = all.iter().map(|cells| cells.len()).max().unwrap_or_default();
    let letters = |at: usize| {
        let cells = all.iter().filter_map(|cells| cells.get(at));
        cells.map(|cell| harmless(cell).chars().count()).max().unwrap_or_default()
    };
    let letters: Vec<usize> = (0..count).map(letters).collect();
    let shown = fitting_columns(&page.header, &letters, page.sorted_by(), width);
    let chosen = |cells: &[String]| -> Vec<String> {
        // A row may have fewer cells than there are columns.
        shown.iter().filter_map(|at| cells.get(*at)).cloned().collect()
    };
    let mut columns = Columns::default();
    let all: Vec<Vec<String>> = all.into_iter().map(chosen).collect();
    all.iter().for_each(|cells| columns.fit(cells));
    let mut lines = all.iter().map(|cells| columns.line(cells).trim_end().to_owned());
    Lines { titles: lines.next().unwrap_or_default(), rows: lines.collect(), hidden: count - shown.len() }
}

/// Returns the indices of the columns that fit. `letters` holds the width of each column.
fn fitting_columns(header: &[String], letters: &[usize], sorted_by: Option<&str>, width: usize) -> Vec<usize> {
    let title = |at: usize| header.get(at).map_or("", String::as_str);
    // The highest rank is dropped first.
    let rank = |at: &usize| match STAYING.iter().position(|staying| *staying == title(*at)) {
        Some(0) => 0,
        _ if sorted_by == Some(title(*at)) => 1,
        Some(place) => 1 + place,
        None => 1 + STAYING.len() + *at,
    };
    let needed = |at: &usize| match title(*at) {
        "MESSAGE" => letters[*at].min(MESSAGE_MIN),
        _ => letters[*at],
    };
    let mut shown: Vec<usize> = (0..letters.len()).collect();
    while shown.len() > 1 && line_width(&shown.iter().map(needed).collect::<Vec<_>>()) > width {
        let first = shown.iter().copied().max_by_key(rank);
        shown.retain(|at| Some(*at) != first);
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::super::page::Source;
    use super::*;

    fn texts(words: &str) -> Vec<String> {
        words.split(' ').map(str::to_owned).collect()
    }

    /// Returns the titles that fit a width, if each column is ten characters wide.
    fn titles(header: &str, sorted_by: Option<&str>, width: usize) -> String {
        let header = texts(header);
        let shown = fitting_columns(&header, &vec![10; header.len()], sorted_by, width);
        shown.into_iter().map(|at| header[at].as_str()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn columns_are_dropped_from_the_right_and_essential_ones_last() {
        let pods = "NAMESPACE NAME READY STATUS RESTARTS AGE NODE CPU MEM";
        for (width, expected) in [
            (200, pods),
            (100, "NAMESPACE NAME READY STATUS RESTARTS AGE NODE"),
            (60, "NAMESPACE NAME READY STATUS"),
            (40, "NAME READY STATUS"),
            (30, "NAME STATUS"),
            (3, "NAME"),
        ] {
            assert_eq!(titles(pods, None, width), expected, "{width}");
        }
        assert_eq!(titles(pods, Some("CPU"), 30), "NAME CPU", "what it is sorted by is looked at");
        assert_eq!(titles("TYPE REASON OBJECT MESSAGE", None, 30), "OBJECT MESSAGE");
    }

    #[test]
    fn rows_and_headers_stay_aligned_when_columns_are_dropped() {
        let mut page = Page::new("pods", Source::Wall);
        let row = |cells: &str| Row { cells: texts(cells), ..Row::default() };
        page.fill(texts("NAME READY STATUS IP"), vec![row("web 1/1 Running 10.0.0.1"), row("database 0/1 Pending")]);
        let rows = page.shown();
        let all = lines(&page, &rows, 80);
        assert_eq!(all.titles, "NAME       READY   STATUS    IP");
        assert_eq!((all.rows[0].as_str(), all.hidden), ("web        1/1     Running   10.0.0.1", 0));
        let narrow = lines(&page, &rows, 30);
        assert_eq!((narrow.titles.as_str(), narrow.hidden), ("NAME       READY   STATUS", 1));
        assert_eq!(narrow.rows, ["web        1/1     Running", "database   0/1     Pending"]);
        assert!(lines(&Page::new("", Source::Wall), &[], 10).titles.is_empty());
    }
}
