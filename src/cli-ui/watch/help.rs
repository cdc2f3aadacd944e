//! The help: all keys, in as many lines as a terminal of some width makes of them, and how far somebody has read. Pure.

use phalanx_cli_base::text;
use ratatui::crossterm::event::KeyCode;

/// A terminal with so many letters a line has room for the names of the parts beside their keys.
const BESIDE_MIN: usize = 90;
/// Room for such a name, and how far keys stand from the edge where it has a line of its own.
const BESIDE: usize = 14;
const BELOW: usize = 3;
/// Blanks between two keys.
const GAP: usize = 4;

/// What the keys do, by where one is: those that belong together, and what they mean.
const PARTS: [(&str, &[(&str, &str)]); 11] = [
    (
        "everywhere",
        &[
            (":pods :dp SHOP", "a table, and of which namespace (all: of all)"),
            (":po app=web /text", "only some of it"),
            ("Tab", "completes"),
            ("[ ] -", "earlier tables"),
            ("Ctrl-A", "all types"),
            (":tree", "supervision"),
            ("Ctrl-C", "quit"),
            ("/text /!text", "only what has it, or has not"),
            ("/-l app=web", "by labels"),
            ("Esc q", "back"),
        ],
    ),
    (
        "the wall",
        &[
            ("arrows", "choose a machine"),
            ("Enter", "its pods"),
            ("d", "describe"),
            ("Ctrl-K", "kill it"),
            ("Ctrl-L", "kill the leader"),
            ("Ctrl-D", "stop it"),
            ("x", "cut it off"),
            ("z", "slow it down"),
            ("h", "heal it"),
            ("s", "start it"),
            ("Ctrl-K to s", "where `phalanx up` made the cluster"),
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
            ("Ctrl-Z", "only trouble"),
            ("Space", "mark for Ctrl-D, Ctrl-K"),
            ("Ctrl-Space", "all up to here"),
            ("Ctrl-\\", "none"),
            ("0", "all namespaces"),
            ("1-9", "those that were looked at"),
        ],
    ),
    (
        "sorted by",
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
            ("once more", "the other way round"),
        ],
    ),
    (
        "a workload",
        &[
            ("s", "scale"),
            ("r", "restart"),
            ("u", "back to the revision before"),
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
            ("p", "logs of its run before"),
            ("s", "shell"),
            ("a", "attach"),
            ("Enter", "each of its containers"),
            ("o", "its node"),
            ("F", "ports"),
            ("Ctrl-K", "kill"),
            ("X", "crash its containers, where `phalanx up` made them"),
        ],
    ),
    (
        "a log",
        &[
            ("0", "its end"),
            ("1", "all"),
            ("2-6", "the last 1, 5, 15, 30, 60 minutes"),
            ("t", "times"),
            ("w", "wrap"),
            ("C", "clear"),
        ],
    ),
    (
        "a Service",
        &[("b", "ask it ten times a second, or no more: the wall tells how many answers come, and how many fail")],
    ),
    ("a Secret", &[("x", "what it holds")]),
    ("a CronJob", &[("t", "start it now"), ("s", "suspend or resume it")]),
];

/// The help as lines of at most this many letters.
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

/// As many entries in each line as have room there. One that is longer than a line goes on in the next one.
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

/// How far somebody has read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reading {
    /// The line that is seen first.
    first: usize,
    /// The last one that can be it; 0 where all has room.
    last: usize,
    /// What a page up or down moves by.
    jump: usize,
}

impl Reading {
    /// The terminal has so much room for the help now.
    pub fn fit(&mut self, width: usize, room: usize) {
        self.last = lines(width).len().saturating_sub(room);
        self.first = self.first.min(self.last);
        self.jump = room.saturating_sub(1).max(1);
    }

    /// What a key does. False: it ends the help.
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

    /// The lines that are seen.
    pub fn seen(&self, width: usize, room: usize) -> Vec<String> {
        lines(width).into_iter().skip(self.first).take(room).collect()
    }

    /// How to go on, and how to end it.
    pub fn advice(&self) -> String {
        match self.last {
            0 => " any key ends this help".to_owned(),
            last => {
                let more = text::counted(last - self.first, "more line");
                format!(" j k Space move ({more}), others end this help")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_told_at_every_width() {
        for width in [20, 40, 60, 80, 120, 200] {
            let all = lines(width);
            assert!(all.iter().all(|line| line.chars().count() <= width), "{width}: {all:#?}");
            let told = all.join(" ").split_whitespace().collect::<Vec<_>>().join(" ");
            for (keys, meaning) in PARTS.iter().flat_map(|(_, keys)| keys.iter()) {
                assert!(told.contains(&format!("{keys} {meaning}")), "{width}: {keys}");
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
