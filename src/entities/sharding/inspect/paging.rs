//! The order in which pending work is paged: by name, shard, key and [`Rank`]. Pure.
//!
//! None of these changes while work is pending, so no page skips any. The time of a wake does change.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{InspectError, PAGE_KEYS_MAX, PendingWork};

/// The place of work within its entity: when it was sent, or 0 for an alarm, and its ID.
pub(crate) type Rank = (u64, u64);

/// Where the listing of a shard continues. The default is its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    pub key: String,
    pub rank: Rank,
}

/// Where the next page begins.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cursor {
    pub name: String,
    pub shard: u16,
    pub position: Position,
}

impl Cursor {
    pub fn decode(text: &str) -> Result<Self, InspectError> {
        let cursor = hex::decode(text).ok().and_then(|bytes| rmp_serde::from_slice(&bytes).ok());
        cursor.ok_or_else(|| InspectError::Invalid("`after` must be the `next` of an earlier page".into()))
    }

    pub fn encode(&self) -> String {
        hex::encode(rmp_serde::to_vec(self).expect("a cursor consists of strings and numbers"))
    }
}

/// The first keys from a start on, out of any number that arrive in any order.
#[derive(Default)]
pub(crate) struct KeyWindow {
    start: String,
    keys: BTreeSet<String>,
}

impl KeyWindow {
    pub(super) fn new(start: &str) -> Self {
        Self { start: start.to_owned(), keys: BTreeSet::new() }
    }

    pub fn add(&mut self, key: &str) {
        if key >= self.start.as_str() {
            self.keys.insert(key.to_owned());
        }
        if self.keys.len() > PAGE_KEYS_MAX {
            self.keys.pop_last();
        }
    }

    /// Returns the keys, and the start of the next window if there may be more.
    pub(super) fn finish(mut self) -> (BTreeSet<String>, Option<Position>) {
        let next = if self.keys.len() == PAGE_KEYS_MAX { self.keys.pop_last() } else { None };
        (self.keys, next.map(|key| Position { key, rank: Rank::default() }))
    }
}

/// Keeps the `room` lowest ranks in their order of delivery. Returns the lowest rank that it has removed.
pub(super) fn truncate(work: &mut Vec<(Rank, PendingWork)>, room: usize) -> Option<Rank> {
    let mut ranks: Vec<Rank> = work.iter().map(|(rank, _)| *rank).collect();
    ranks.sort_unstable();

    let end = *ranks.get(room)?;
    work.retain(|(rank, _)| *rank < end);
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_cover_each_key_once() {
        let all: BTreeSet<String> = (0..2 * PAGE_KEYS_MAX).map(|key| key.to_string()).chain([String::new()]).collect();
        let mut seen = Vec::new();
        let mut start = Some(Position::default());

        while let Some(position) = start {
            let mut window = KeyWindow::new(&position.key);
            all.iter().rev().chain(&all).for_each(|key| window.add(key));

            let (keys, next) = window.finish();
            assert!(keys.len() < PAGE_KEYS_MAX);
            seen.extend(keys);
            start = next;
        }
        assert_eq!(seen, Vec::from_iter(all));
    }

    #[test]
    fn a_cursor_carries_any_key_and_other_text_is_refused() {
        let position = Position { key: "a/\0é&".into(), rank: (1, u64::MAX) };
        let cursor = Cursor { name: "log".into(), shard: 3, position };
        assert_eq!(Cursor::decode(&cursor.encode()), Ok(cursor));

        for text in ["", "9", "93", "aéb", "key"] {
            assert!(matches!(Cursor::decode(text), Err(InspectError::Invalid(_))), "{text}");
        }
    }
}
