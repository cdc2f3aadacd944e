//! The help page: lays out all keys for a terminal width, and tracks the scroll position.

use phalanx_cli_base::text;
use ratatui::crossterm::event::KeyCode;

/// Minimum width at which section names are placed beside their keys.
const BESIDE_MIN: usize = 90;
/// The width of a section name beside its keys, and the indent of keys below their section name.
const BESIDE: usize = 14;
const BELOW: usize = 3;
/// Spaces between two keys.
const GAP: usize = 4;

/// The keys and their meanings, by context.
const PARTS: [(&str, &[(&str, &str)]); 11] = [
    (
        "everywhere",
        &[
            (":pods :dp SHOP", "list a type in a namespace (or all)"),
            (":po app=web /text", "list with a filter"),
            ("Tab", "complete"),
            ("[ ] -", "history"),
            ("Ctrl-A", "all types"),
            (":tree", "supervision"),
            ("Ctrl-C", "quit"),
            ("/text /!text", "show or hide matches"),
            ("/-l app=web", "filter by label"),
            ("Esc q", "back"),
        ],
    ),
    (
        "the wall",
        &[
            ("arrows", "select a node"),
            ("Enter", "its pods"),
            ("d", "describe"),
            ("Ctrl-K", "kill it"),
            ("Ctrl-L", "kill the leader"),
            ("Ctrl-D", "stop it"),
            ("u", "unplug it"),
            ("x", "partition it"),
            ("z", "delay it"),
            ("h", "heal it"),
            ("s", "start it"),
            ("Ctrl-K to s", "only on a `phalanx up` cluster"),
        ],
    ),
    (
        "a table",
        &[
            ("j k g G PgUp PgDn", "move"),
            ("Enter", "open it"),
            ("d", "describe"),
            ("y", "YAML"),
            ("w", "why"),
            ("c", "copy name"),
            ("e", "edit"),
            ("Ctrl-D", "delete"),
            ("J", "its owner"),
            ("Ctrl-W", "all columns"),
            ("Ctrl-Z", "only unhealthy"),
            ("Space", "mark for Ctrl-D, Ctrl-K"),
            ("Ctrl-Space", "mark a range"),
            ("Ctrl-\\", "none"),
            ("0", "all namespaces"),
            ("1-9", "recent namespaces"),
        ],
    ),
    (
        "sort by",
        &[
            ("N", "name"),
            ("A", "age"),
            ("S", "status"),
            ("R", "ready"),
            ("T", "restarts"),
            ("C", "CPU"),
            ("M", "memory"),
            ("O", "node"),
            ("P", "namespace"),
            ("I", "IP"),
            ("once more", "reverse the order"),
        ],
    ),
    (
        "a workload",
        &[
            ("s", "scale"),
            ("r", "restart"),
            ("u", "roll back one revision"),
            ("i", "image"),
            ("l", "logs"),
            ("F", "ports"),
        ],
    ),
    ("a node", &[("c", "cordon"), ("u", "uncordon"), ("r", "drain")]),
    (
        "a pod",
        &[
            ("l", "logs"),
            ("p", "previous logs"),
            ("s", "shell"),
            ("a", "attach"),
            ("Enter", "its containers"),
            ("o", "its node"),
            ("F", "ports"),
            ("Ctrl-K", "kill"),
            ("X", "crash its containers (`phalanx up` only)"),
        ],
    ),
    (
        "a log",
        &[
            ("0", "its end"),
            ("1", "all"),
            ("2-6", "the last 1, 5, 15, 30, 60 minutes"),
            ("t", "timestamps"),
            ("w", "wrap"),
            ("C", "clear"),
        ],
    ),
    ("a Service", &[("b", "start or stop sending 10 requests a second; the wall shows responses and failures")]),
    ("a Secret", &[("x", "decode it")]),
    ("a CronJob", &[("t", "start it now"), ("s", "suspend or resume it")]),
];

/// Returns the help as lines of at most `width` characters.
pub fn lines(width: usize) -> Vec<String> {
    let is_beside = width >= BESIDE_MIN;
    let indent = if is_beside { BESIDE } else { BELOW };
    let mut all = Vec::new();
    for (name, keys) in PARTS {
        let entries: Vec<String> = keys.iter().map(|(keys, meaning)| format!("{keys}  {meaning}")).collect();
        let mut label = format!(" {name}");
        if !is_beside {
            all.push(std::mem::take(&mut label));
        }
        for line in flowed(&entries, width.saturating_sub(indent).max(1)) {
            all.push(format!("{:indent$}{line}", std::mem::take(&mut label)));
        }
    }
    all
}

/// Fits as many entries as possible into each line, and wraps an entry that is longer than a line.
fn flowed(entries: &[String], width: usize) -> Vec<String> {
    let letters = |text: &str| text.chars().count();
    let mut lines: Vec<String> = Vec::new();
    for entry in entries {
        let has_room = lines.last().is_some_and(|line| letters(line) + GAP + letters(entry) <= width);
        if let Some(line) = lines.last_mut().filter(|_| has_room) {
            line.push_str(&format!("{:GAP$}{entry}", ""));
            continue;
        }
        let mut line = String::new();
        for word in entry.split_inclusive(' ') {
            if !line.trim().is_empty() && letters(&line) + letters(word.trim_end()) > width {
                lines.push(line.trim_end().to_owned());
                line = "  ".to_owned();
            }
            line.push_str(word);
        }
        lines.push(line);
    }
    lines
}

/// The scroll position of the help.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reading {
    /// The first visible line.
    first: usize,
    /// The largest value of `first`; 0 if everything fits.
    last: usize,
    /// The number of lines that Page Up and Page Down scroll.
    jump: usize,
}

impl Reading {
    /// Adapts to the available width and height.
    pub fn fit(&mut self, width: usize, room: usize) {
        self.last = lines(width).len().saturating_sub(room);
        self.first = self.first.min(self.last);
        self.jump = room.saturating_sub(1).max(1);
    }

    /// Handles a key press. Returns false if it closes the help.
    pub fn key(&mut self, code: KeyCode) -> bool {
        let to = match code {
            _ if self.last == 0 => return false,
            KeyCode::Down | KeyCode::Char('j') => self.first + 1,
            KeyCode::Up | KeyCode::Char('k') => self.first.saturating_sub(1),
            KeyCode::PageDown | KeyCode::Char(' ') => self.first + self.jump,
            KeyCode::PageUp => self.first.saturating_sub(self.jump),
            KeyCode::Home | KeyCode::Char('g') => 0,
            KeyCode::End | KeyCode::Char('G') => self.last,
            _ => return false,
        };
        self.first = to.min(self.last);
        true
    }

    /// Returns the visible lines.
    pub fn seen(&self, width: usize, room: usize) -> Vec<String> {
        lines(width).into_iter().skip(self.first).take(room).collect()
    }

    /// Returns the hint for scrolling and closing.
    pub fn advice(&self) -> String {
        match self.last {
            0 => " any key closes this help".to_owned(),
            last => {
                let more = text::counted(last - self.first, "more line");
                format!(" j k Space scroll ({more}), other keys close help")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_listed_at_every_width() {
        for width in [20, 40, 60, 80, 120, 200] {
            let all = lines(width);
            assert!(all.iter().all(|line| line.chars().count() <= width), "{width}: {all:#?}");
            let summary = all.join(" ").split_whitespace().collect::<Vec<_>>().join(" ");
            for (keys, meaning) in PARTS.iter().flat_map(|(_, keys)| keys.iter()) {
                assert!(summary.contains(&format!("{keys} {meaning}")), "{width}: {keys}");
            }
        }
    }

    #[test]
    fn a_usual_terminal_shows_all_and_a_small_one_scrolls() {
        let mut help = Reading::default();
        help.fit(120, 22);
        assert!(!help.key(KeyCode::Down), "it is all there, so any key ends it");
        help.fit(60, 13);
        assert_eq!((help.seen(60, 13).len(), help.seen(60, 13)[0].as_str()), (13, " everywhere"));
        assert!(help.key(KeyCode::Char('j')) && help.seen(60, 13)[0].starts_with("   :pods"));
        assert!(help.key(KeyCode::End) && help.seen(60, 13).last() == lines(60).last());
        assert!(help.key(KeyCode::PageUp) && help.key(KeyCode::Home) && !help.key(KeyCode::Char('q')));
        help.key(KeyCode::End);
        help.fit(120, 40);
        assert_eq!(help.seen(120, 40), lines(120), "a larger window shows more");
    }
}
