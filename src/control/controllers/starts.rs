//! The times from which controllers count their deadlines, by the rule of [`clock`](crate::pods::clock).
//!
//! A new leader counts from its own first pass, which only makes a deadline later.

use std::collections::HashMap;
use std::time::Instant;

use jiff::Timestamp;
use parking_lot::Mutex;

use crate::pods::clock::{Start, is_ahead};
use crate::reconcile::Key;

/// The objects whose wait has a recorded start in the future.
#[derive(Default)]
pub(crate) struct Starts(Mutex<HashMap<Key, Start>>);

impl Starts {
    /// Returns the time that replaces `recorded`, if that is ahead.
    pub fn replacement(&self, key: &Key, recorded: Option<Timestamp>, now: Timestamp) -> Option<Timestamp> {
        let mut starts = self.0.lock();
        let known = starts.remove(key);
        let recorded = recorded.filter(|recorded| is_ahead(*recorded, now))?;

        let start = known.filter(|known| known.recorded() == recorded).unwrap_or(Start::new(recorded));
        Some(starts.entry(Key::clone(key)).or_insert(start).observe(now))
    }

    pub fn forget(&self, key: &str) {
        self.0.lock().remove(key);
    }
}

/// The time of `instant` by the current clock, however that was set in between.
pub(crate) fn wall_time(instant: Instant, now: Timestamp) -> Timestamp {
    now.checked_sub(instant.elapsed()).unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_future_record_counts_from_when_it_was_first_seen() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let starts = Starts::default();
        let replacement = |recorded, now| starts.replacement(&Key::from("n/j"), Some(at(recorded)), at(now));

        assert_eq!([replacement(9_000, 10), replacement(9_000, 20)], [Some(at(10)); 2]);
        assert_eq!(replacement(9_500, 30), Some(at(30)));
        assert_eq!(replacement(35, 40), None);
        assert!(starts.0.lock().is_empty());
    }
}
