//! The order in which a controller reconciles objects when it starts, as on a new leader: objects with pending work
//! come first.
//!
//! ```text
//!   reported before the caches are synced ──▶ unsorted ──open──▶ something is missing: at once
//!                                                            ├─▶ probably nothing to do: later, a few at a time
//!                                                            └─▶ nothing to do: never
//!   reported afterwards ───────────────────────────────────────▶ at once, because it has changed
//! ```
//! Pure. Holds each object once, so the store's size bounds it. Used by [`reconcile`](super::reconcile).

use std::collections::{HashSet, VecDeque};

use super::reconcile::Key;

/// The number of objects that are classified in one turn.
const SORTED_AT_ONCE: usize = 256;
/// The number of non-urgent objects that are reconciled in one turn.
const CALM_AT_ONCE: usize = 32;

/// How soon to reconcile an object that has not changed since its controller started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// The object lacks something that users wait for, such as the pods of a lost node.
    Now,
    Later,
    /// There is nothing to do for the object.
    Never,
}

#[derive(Debug, Default)]
pub struct Backlog {
    is_open: bool,
    /// The queued objects that have not been reconciled meanwhile.
    waiting: HashSet<Key>,
    unsorted: VecDeque<Key>,
    calm: VecDeque<Key>,
}

impl Backlog {
    /// Reports a new or changed object. Returns its key if it must be reconciled at once.
    pub fn named(&mut self, key: Key) -> Option<Key> {
        if self.is_open {
            self.waiting.remove(&key);
            return Some(key);
        }
        if self.waiting.insert(Key::clone(&key)) {
            self.unsorted.push_back(key);
        }
        None
    }

    /// Reports that the caches are synced, so reconciling can start.
    pub fn open(&mut self) {
        self.is_open = true;
    }

    /// Returns the objects to reconcile in this turn, which may be none. No object is returned twice.
    pub fn turn(&mut self, urgency: impl Fn(&str) -> Urgency) -> Vec<Key> {
        let mut now = Vec::new();
        if !self.is_open {
            return now;
        }
        if self.unsorted.is_empty() {
            while now.len() < CALM_AT_ONCE
                && let Some(key) = self.calm.pop_front()
            {
                if self.waiting.remove(&key) {
                    now.push(key);
                }
            }
            return now;
        }
        let some = self.unsorted.len().min(SORTED_AT_ONCE);
        for key in self.unsorted.drain(..some).filter(|key| self.waiting.contains(key)).collect::<Vec<_>>() {
            match urgency(&key) {
                Urgency::Later => {
                    self.calm.push_back(key);
                    continue;
                }
                Urgency::Now => now.push(Key::clone(&key)),
                Urgency::Never => {}
            }
            self.waiting.remove(&key);
        }
        now
    }

    /// Whether no object waits for its turn.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urgency(key: &str) -> Urgency {
        match key.split('-').next() {
            Some("short") => Urgency::Now,
            Some("done") => Urgency::Never,
            _ => Urgency::Later,
        }
    }

    fn turns(backlog: &mut Backlog) -> Vec<Vec<Key>> {
        let mut turns = Vec::new();
        while !backlog.is_empty() {
            turns.push(backlog.turn(urgency));
        }
        turns
    }

    #[test]
    fn urgent_objects_come_first_and_the_rest_in_small_batches() {
        let mut backlog = Backlog::default();
        let calm = 3 * SORTED_AT_ONCE;
        for number in 0..calm {
            assert_eq!(backlog.named(format!("calm-{number}").into()), None);
            assert_eq!(backlog.named(format!("done-{number}").into()), None);
        }
        for key in ["short-1", "short-2", "short-1"] {
            assert_eq!(backlog.named(key.into()), None, "not all is known");
        }
        assert_eq!(backlog.turn(urgency), Vec::<Key>::new());
        backlog.open();
        let turns = turns(&mut backlog);
        let all: Vec<&Key> = turns.iter().flatten().collect();
        assert_eq!(all[..2], [&Key::from("short-1"), &Key::from("short-2")]);
        assert_eq!(all.len(), 2 + calm, "each once, and none for which there is nothing to do");
        assert!(all[2..].iter().all(|key| key.starts_with("calm-")));
        assert!(turns.iter().all(|turn| turn.len() <= CALM_AT_ONCE));
    }

    #[test]
    fn an_object_with_a_new_event_skips_the_backlog() {
        let mut backlog = Backlog::default();
        for number in 0..1_000 {
            backlog.named(format!("calm-{number}").into());
        }
        backlog.open();
        backlog.turn(urgency);
        assert_eq!(backlog.named("calm-999".into()), Some("calm-999".into()));
        assert_eq!(backlog.named("new".into()), Some("new".into()));
        let all: Vec<Key> = turns(&mut backlog).concat();
        assert_eq!(all.len(), 999, "it is not looked at twice");
        assert!(!all.contains(&"calm-999".into()));
    }
}
