//! One page of the screen, a table or a text, with its filter, sort order and selection.

use std::cmp::Ordering;
use std::collections::{BTreeSet, VecDeque};

use phalanx_cli_base::text::harmless;

/// Maximum number of rows in a page. The oldest are dropped.
pub const ROWS_MAX: usize = 10_000;
/// The prefix of a filter that is a label selector.
const BY_LABELS: &str = "-l";
/// Commands whose output is followed at its end. Other text is shown from the start.
const FOLLOWED: [&str; 2] = ["logs", "port-forward"];
/// Columns that sort in descending order first.
const MOST_FIRST: [&str; 3] = ["CPU", "MEM", "RESTARTS"];
/// Prefixes of healthy statuses.
const WELL: [&str; 8] = ["Running", "Completed", "Complete", "Succeeded", "Ready", "Active", "Bound", "Available"];

/// Where the content of a page comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    Wall,
    /// The objects of a type, as the user named it. No namespace means all; `wide` adds the extra columns.
    Table {
        resource: String,
        namespace: Option<String>,
        fields: String,
        labels: String,
        wide: bool,
    },
    /// The containers of a pod.
    Containers {
        namespace: String,
        pod: String,
    },
    /// The output of a `phalanx` command with these arguments.
    Text(Vec<String>),
}

impl Source {
    /// Returns whether the page follows the end of its content.
    fn grows(&self) -> bool {
        match self {
            Self::Text(words) => words.first().is_none_or(|word| FOLLOWED.contains(&word.as_str())),
            _ => true,
        }
    }
}

/// An object of a table, or a line of text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Row {
    pub namespace: String,
    pub name: String,
    pub cells: Vec<String>,
    /// The creation timestamp, in the API's format.
    pub created: String,
    /// The controller's type, such as `replicaset.apps`, and name.
    pub owner: Option<(String, String)>,
    /// The object's pod selector, or empty.
    pub selector: String,
}

impl Row {
    /// Returns the namespace and name.
    fn key(&self) -> (String, String) {
        (self.namespace.clone(), self.name.clone())
    }
}

/// One page.
#[derive(Clone, Debug)]
pub struct Page {
    pub title: String,
    pub source: Source,
    /// The full name of its resource, such as `deployments.apps`.
    pub kind: String,
    pub header: Vec<String>,
    pub rows: Vec<Row>,
    /// Index of the selected row among the filtered ones. For text, the last visible line.
    pub chosen: usize,
    /// Whether the end of a text is shown as it grows.
    follows: bool,
    /// The available width and height; zero before the first frame.
    room: (usize, usize),
    /// Show only rows that contain this text or, after `!`, that do not. With `-l`, it is a label selector for the
    /// server.
    pub filter: String,
    /// The label selector that the page was opened with.
    labels: String,
    /// The marked objects, by namespace and name.
    marked: BTreeSet<(String, String)>,
    /// Whether long lines are wrapped.
    pub wraps: bool,
    /// Whether only unhealthy objects are shown.
    pub troubled: bool,
    /// The sort column, and whether the order is descending.
    order: Option<(&'static str, bool)>,
    /// The error that prevents updates, if any.
    pub trouble: String,
}

impl Page {
    pub fn new(title: impl Into<String>, source: Source) -> Self {
        let labels = match &source {
            Source::Table { labels, .. } => labels.clone(),
            _ => String::new(),
        };
        let follows = source.grows();
        Self {
            title: title.into(),
            source,
            labels,
            marked: BTreeSet::new(),
            wraps: false,
            kind: String::new(),
            header: Vec::new(),
            rows: Vec::new(),
            chosen: 0,
            follows,
            room: (0, 0),
            filter: String::new(),
            troubled: false,
            order: None,
            trouble: String::new(),
        }
    }

    /// Rows that the filter lets through.
    pub fn shown(&self) -> Vec<&Row> {
        let filter = if self.filter.starts_with(BY_LABELS) { "" } else { self.filter.as_str() };
        let (wanted, is_wanted) = match filter.strip_prefix('!') {
            Some(unwanted) => (unwanted.to_lowercase(), false),
            None => (filter.to_lowercase(), true),
        };
        let has = |text: &String| text.to_lowercase().contains(&wanted);
        let fits = |row: &&Row| wanted.is_empty() || (has(&row.namespace) || row.cells.iter().any(has)) == is_wanted;
        self.rows.iter().filter(|row| !self.troubled || self.is_troubled(row)).filter(fits).collect()
    }

    /// Returns a new source if the filter changes the label selector.
    pub fn select(&mut self) -> Option<Source> {
        let wanted = self.filter.strip_prefix(BY_LABELS).unwrap_or_default().trim();
        let all: Vec<&str> = [&*self.labels, wanted].into_iter().filter(|labels| !labels.is_empty()).collect();
        let all = all.join(",");
        match &mut self.source {
            Source::Table { labels, .. } if *labels != all => *labels = all,
            _ => return None,
        }
        Some(self.source.clone())
    }

    /// Toggles the mark of the selected object.
    pub fn mark(&mut self) {
        let Some(key) = self.choice() else { return };
        if !self.marked.remove(&key) {
            self.marked.insert(key);
        }
    }

    /// Marks all rows from the nearest marked one above down to the selection.
    pub fn mark_range(&mut self) {
        let shown = self.shown();
        let until = &shown[..shown.len().min(self.chosen + 1)];
        let first = until.iter().rposition(|row| self.is_marked(row)).unwrap_or(self.chosen);
        let keys: Vec<_> = until.iter().skip(first).map(|row| row.key()).collect();
        self.marked.extend(keys);
    }

    pub fn unmark(&mut self) {
        self.marked.clear();
    }

    pub fn is_marked(&self, row: &Row) -> bool {
        !self.marked.is_empty() && self.marked.contains(&row.key())
    }

    /// Returns the marked objects, or the selected one if none is marked.
    pub fn meant(&self) -> Vec<&Row> {
        match self.marked.is_empty() {
            true => self.shown().get(self.chosen).copied().into_iter().collect(),
            false => self.rows.iter().filter(|row| self.is_marked(row)).collect(),
        }
    }

    /// Returns a row's cell in the column with this title, or an empty string.
    pub fn cell<'a>(&self, row: &'a Row, title: &str) -> &'a str {
        let at = self.header.iter().position(|known| known == title);
        at.and_then(|at| row.cells.get(at)).map_or("", String::as_str)
    }

    /// Returns whether an object has an unhealthy status or is not fully ready.
    fn is_troubled(&self, row: &Row) -> bool {
        let (status, ready) = (self.cell(row, "STATUS"), self.cell(row, "READY"));
        let is_well = status.is_empty() || WELL.iter().any(|well| status.starts_with(well));
        let lacks = ready.split_once('/').is_some_and(|(ready, all)| ready != all) && !status.starts_with("Complete");
        !is_well || lacks
    }

    /// Returns the sort column, if the user has chosen one.
    pub fn sorted_by(&self) -> Option<&str> {
        self.order.map(|(column, _)| column)
    }

    /// Returns the column titles, with an arrow on the sort column.
    pub fn titles(&self) -> Vec<String> {
        let title = |title: &String| match self.order {
            Some((column, last_first)) if column == title => format!("{title}{}", if last_first { "↓" } else { "↑" }),
            _ => title.clone(),
        };
        self.header.iter().map(title).collect()
    }

    /// Replaces the rows, keeping the same object selected.
    pub fn fill(&mut self, header: Vec<String>, rows: Vec<Row>) {
        let chosen = self.choice();
        (self.header, self.rows) = (header, rows);
        if !self.marked.is_empty() {
            let there: BTreeSet<(String, String)> = self.rows.iter().map(Row::key).collect();
            self.marked.retain(|key| there.contains(key));
        }
        self.arrange(chosen);
    }

    /// Sorts by this column, or reverses the order if it is already the sort column.
    pub fn sort_by(&mut self, column: &'static str) {
        let last_first = match self.order {
            Some((known, last_first)) if known == column => !last_first,
            _ => MOST_FIRST.contains(&column),
        };
        let chosen = self.choice();
        self.order = Some((column, last_first));
        self.arrange(chosen);
    }

    /// Returns the namespace and name of the selected object.
    fn choice(&self) -> Option<(String, String)> {
        self.shown().get(self.chosen).map(|row| row.key())
    }

    /// Sorts the rows and selects this object again.
    fn arrange(&mut self, chosen: Option<(String, String)>) {
        let at = self.order.and_then(|(column, _)| self.header.iter().position(|title| title == column));
        if let (Some((column, last_first)), Some(at)) = (self.order, at) {
            let cell = |row: &Row| row.cells.get(at).cloned().unwrap_or_default();
            self.rows.sort_by(|a, b| {
                let order = match column {
                    // The youngest first.
                    "AGE" => b.created.cmp(&a.created),
                    _ => compare(&cell(a), &cell(b)),
                };
                if last_first { order.reverse() } else { order }
            });
        }
        let shown = self.shown();
        let is_chosen = |row: &&Row| {
            chosen.as_ref().is_some_and(|(namespace, name)| row.namespace == *namespace && row.name == *name)
        };
        let again = shown.iter().position(is_chosen).unwrap_or(self.chosen);
        self.chosen = again.min(shown.len().saturating_sub(1));
    }

    /// Appends lines of text. The view follows the end unless the user has scrolled up.
    pub fn append(&mut self, lines: Vec<String>) {
        self.rows.extend(lines.into_iter().map(|line| Row { cells: vec![line], ..Row::default() }));
        let over = self.rows.len().saturating_sub(ROWS_MAX);
        self.rows.drain(..over);
        self.chosen = self.within(if self.follows { usize::MAX } else { self.chosen });
    }

    /// Switches the page to another text source.
    pub fn renew(&mut self, source: Source) {
        (self.source, self.follows) = (source, true);
        self.clear();
    }

    /// Removes all lines.
    pub fn clear(&mut self) {
        self.rows.clear();
        self.chosen = 0;
    }

    /// Adapts to the available size, keeping the first visible line of text.
    pub fn fit(&mut self, width: usize, lines: usize) {
        if self.room == (width, lines) {
            return;
        }
        let first = self.chosen.saturating_sub(self.room.1.saturating_sub(1));
        self.room = (width, lines);
        if matches!(self.source, Source::Text(_)) && !self.follows {
            self.chosen = self.within(first + lines.saturating_sub(1));
        }
    }

    /// Returns the step of Page Up and Page Down, which overlaps by one line.
    pub fn jump(&self) -> usize {
        self.room.1.saturating_sub(1).max(1)
    }

    /// Returns the nearest selectable row. For text, that is at least the end of the first screen, so that the first
    /// key press scrolls.
    fn within(&self, at: usize) -> usize {
        let shown = self.shown();
        let (width, mut left) = self.room;
        let least = match (&self.source, self.wraps) {
            (Source::Text(_), false) => left.saturating_sub(1),
            (Source::Text(_), true) => {
                let fits = |row: &&&Row| {
                    let rest = left.checked_sub(pieces(row, width).len());
                    left = rest.unwrap_or(0);
                    rest.is_some()
                };
                shown.iter().take_while(fits).count().saturating_sub(1)
            }
            _ => 0,
        };
        at.max(least).min(shown.len().saturating_sub(1))
    }

    /// Returns up to `room` wrapped lines that end at the selected line, if there are enough above it.
    pub fn wrapped(&self, width: usize, room: usize) -> Vec<String> {
        let shown = self.shown();
        let mut lines = VecDeque::new();
        let (until, behind) = shown.split_at(shown.len().min(self.chosen + 1));
        for row in until.iter().rev() {
            if lines.len() >= room {
                break;
            }
            pieces(row, width).into_iter().rev().for_each(|piece| lines.push_front(piece));
        }
        lines.drain(..lines.len().saturating_sub(room));
        for row in behind {
            if lines.len() >= room {
                break;
            }
            lines.extend(pieces(row, width));
        }
        lines.truncate(room);
        lines.into()
    }

    pub fn go(&mut self, to: usize) {
        self.chosen = self.within(to);
        self.follows = self.source.grows() && self.chosen + 1 >= self.shown().len();
    }

    /// Toggles line wrapping.
    pub fn wrap(&mut self) {
        let is_beginning = !self.follows && self.chosen == self.within(0);
        self.wraps = !self.wraps;
        if is_beginning {
            self.chosen = self.within(0);
        }
    }
}

/// Splits a line into pieces of this width. An empty line is one piece.
fn pieces(row: &Row, width: usize) -> Vec<String> {
    let letters: Vec<char> = harmless(&row.cells.concat()).chars().collect();
    match letters.is_empty() {
        true => vec![String::new()],
        false => letters.chunks(width.max(1)).map(|piece| piece.iter().collect()).collect(),
    }
}

/// Compares cells by their leading numbers, or else as text. A column uses the same unit in all rows.
fn compare(a: &str, b: &str) -> Ordering {
    let number = |text: &str| {
        let end = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
        (end > 0).then(|| text[..end].parse().unwrap_or(u128::MAX))
    };
    match (number(a), number(b)) {
        (Some(one), Some(other)) if one != other => one.cmp(&other),
        _ => a.cmp(b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &str, ready: &str, status: &str, restarts: &str, created: &str) -> Row {
        let cells = [name, ready, status, restarts, "?"].map(str::to_owned).to_vec();
        Row { name: name.into(), cells, created: created.into(), ..Row::default() }
    }

    fn names(page: &Page) -> Vec<&str> {
        page.shown().iter().map(|row| row.name.as_str()).collect()
    }

    #[test]
    fn a_table_is_sorted_by_any_column_and_stays_so() {
        let mut page = Page::new("pods", Source::Wall);
        let header = ["NAME", "READY", "STATUS", "RESTARTS", "AGE"].map(str::to_owned).to_vec();
        let rows = vec![
            row("a", "1/1", "Running", "9 (5m ago)", "2026-01-02T00:00:00Z"),
            row("b", "0/1", "Error", "10", "2026-01-03T00:00:00Z"),
            row("c", "0/1", "Completed", "0", "2026-01-01T00:00:00Z"),
        ];
        page.fill(header.clone(), rows.clone());
        page.go(2);
        page.sort_by("RESTARTS");
        assert_eq!((names(&page), page.chosen), (vec!["b", "a", "c"], 2));
        page.sort_by("AGE");
        assert_eq!((names(&page), page.chosen), (vec!["b", "a", "c"], 2));
        page.sort_by("AGE");
        assert_eq!((names(&page), page.chosen), (vec!["c", "a", "b"], 0), "the choice stays with its object");
        page.fill(header, rows);
        assert_eq!((names(&page), page.titles()[4].as_str()), (vec!["c", "a", "b"], "AGE↓"));
        page.troubled = true;
        assert_eq!(names(&page), ["b"], "what has done its work is in no trouble");
    }

    #[test]
    fn numbers_of_any_length_are_compared_numerically() {
        let mut all = ["10m", "x", "9m", "", "99999999999999999999999999999999999999999999", "<unknown>"];
        all.sort_by(|a, b| compare(a, b));
        assert_eq!(all, ["", "9m", "10m", "99999999999999999999999999999999999999999999", "<unknown>", "x"]);
    }
    #[test]
    fn filters_support_negation_and_server_side_label_selectors() {
        let (resource, labels) = ("pods".to_owned(), "app=web".to_owned());
        let source = Source::Table { resource, namespace: None, fields: String::new(), labels, wide: false };
        let mut page = Page::new("pods", source);
        page.fill(Vec::new(), ["a", "b"].map(|name| row(name, "1/1", "Running", "0", "")).to_vec());
        page.filter = "!A".into();
        assert_eq!(names(&page), ["b"]);
        assert_eq!(page.select(), None);
        let mut selected = |filter: &str| {
            page.filter = filter.into();
            assert_eq!(names(&page).len(), 2, "the server knows which these are");
            let Some(Source::Table { labels, .. }) = page.select() else { return String::new() };
            labels
        };
        assert_eq!([selected("-l tier=db"), selected("-l tier=db"), selected("")], ["app=web,tier=db", "", "app=web"]);
    }

    #[test]
    fn marks_follow_their_objects_and_replace_the_selection() {
        let mut page = Page::new("pods", Source::Wall);
        let rows = ["a", "b", "c", "d"].map(|name| row(name, "1/1", "Running", "0", ""));
        page.fill(Vec::new(), rows.to_vec());
        let meant = |page: &Page| page.meant().iter().map(|row| row.name.clone()).collect::<Vec<_>>();
        page.go(1);
        assert_eq!(meant(&page), ["b"]);
        page.mark();
        page.go(3);
        page.mark_range();
        assert_eq!(meant(&page), ["b", "c", "d"]);
        page.mark();
        page.fill(Vec::new(), rows[..2].to_vec());
        assert_eq!((meant(&page), page.chosen), (vec!["b".to_owned()], 1));
        page.unmark();
        page.go(0);
        assert_eq!(meant(&page), ["a"]);
    }

    #[test]
    fn text_opens_at_the_top_and_a_log_at_the_end() {
        let page = |word: &str| {
            let mut page = Page::new("", Source::Text(vec![word.to_owned()]));
            page.fit(9, 3);
            page.append((0..9).map(|line| line.to_string()).collect());
            page
        };
        assert_eq!(page("logs").wrapped(9, 3), ["6", "7", "8"]);
        let mut text = page("describe");
        assert_eq!(text.wrapped(9, 3), ["0", "1", "2"]);
        text.go(text.chosen + 1);
        assert_eq!(text.wrapped(9, 3), ["1", "2", "3"], "the first key moves it");
        text.fit(9, 5);
        assert_eq!(text.wrapped(9, 5), ["1", "2", "3", "4", "5"], "a larger window begins where it did");
        text.go(text.chosen + text.jump());
        assert_eq!(text.wrapped(9, 5)[4], "8");
        text.go(0);
        assert_eq!(text.wrapped(9, 5)[0], "0");
        text.clear();
        text.append(["a".repeat(30), "b".to_owned(), "c".to_owned(), "d".to_owned()].to_vec());
        text.wrap();
        assert_eq!(text.wrapped(9, 5), ["aaaaaaaaa", "aaaaaaaaa", "aaaaaaaaa", "aaa", "b"]);
    }

    #[test]
    fn long_lines_wrap() {
        let mut page = Page::new("log", Source::Text(Vec::new()));
        page.append(["abcdef", "", "gh", "ijkl"].map(str::to_owned).to_vec());
        assert_eq!(page.wrapped(4, 3), ["", "gh", "ijkl"]);
        assert_eq!(page.wrapped(2, 3), ["gh", "ij", "kl"]);
        page.go(0);
        assert_eq!(page.wrapped(4, 3), ["abcd", "ef", ""]);
        assert_eq!(page.wrapped(4, 9).len(), 5);
        assert!(Page::new("", Source::Wall).wrapped(0, 0).is_empty());
    }
}
