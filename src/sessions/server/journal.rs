//! The encoded objects of the feed, and which of them have changed recently. Does no I/O.
//!
//! A subscriber is only a position in the journal. It gets the current version of each object that has changed since,
//! so a slow one skips versions and needs no queue.
//!
//! Servers pass through the same states, but number them differently. An agent that changes its server therefore names
//! its state by a checksum of the frames. Unlike a revision, that also differs if the servers watch different kinds or
//! send different fields. Used by `hub`.
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hasher};

use bytes::Bytes;

use crate::feed::Frame;
use phalanx_network::objects::ObjectKey;

/// The number of changes that are remembered. A subscriber that is further behind gets a snapshot.
const CHANGES_MAX: usize = 16_384;

#[derive(Default)]
pub(super) struct Journal {
    frames: BTreeMap<ObjectKey, Bytes>,
    /// The latest changes, oldest first, each with the checksum before it.
    changes: VecDeque<(ObjectKey, u64)>,
    /// The number of changes ever.
    position: u64,
    /// The sum of the frames' hashes.
    checksum: u64,
}

impl Journal {
    /// Sets an object's frame, or removes the object.
    pub fn set(&mut self, key: ObjectKey, frame: Option<Bytes>) {
        let before = match &frame {
            Some(frame) => self.frames.insert(key.clone(), frame.clone()),
            None => self.frames.remove(&key),
        };
        if before == frame {
            return;
        }
        if self.changes.len() == CHANGES_MAX {
            self.changes.pop_front();
        }
        self.changes.push_back((key, self.checksum));
        self.checksum = self.checksum.wrapping_add(hash(frame)).wrapping_sub(hash(before));
        self.position += 1;
    }

    pub fn position(&self) -> u64 {
        self.position
    }

    pub fn checksum(&self) -> u64 {
        self.checksum
    }

    /// The position at which the journal had this checksum. It is the earliest, so that a later collision cannot hide
    /// changes.
    pub fn find(&self, checksum: u64) -> Option<u64> {
        let mut checksums = self.changes.iter().map(|(_, before)| *before).chain([self.checksum]);
        checksums.position(|then| then == checksum).map(|index| self.oldest() + index as u64)
    }

    pub fn has(&self, kind: &str) -> bool {
        let first = ObjectKey { kind: kind.to_owned(), namespace: String::new(), name: String::new() };
        self.frames.range(first..).next().is_some_and(|(key, _)| key.kind == kind)
    }

    /// The frames that bring a subscriber from `position` to the present. Without a position, they are a snapshot.
    pub fn since(&self, position: Option<u64>) -> Vec<Bytes> {
        let Some(skipped) = position.and_then(|position| position.checked_sub(self.oldest())) else {
            return std::iter::once(Frame::<()>::Snapshot.encode()).chain(self.frames.values().cloned()).collect();
        };
        let changed: BTreeSet<&ObjectKey> = self.changes.range(skipped as usize..).map(|(key, _)| key).collect();
        let current = |key: &ObjectKey| match self.frames.get(key) {
            Some(frame) => frame.clone(),
            None => Frame::<()>::Removed(key.clone()).encode(),
        };
        changed.into_iter().map(current).collect()
    }

    /// The position before the oldest change that is remembered.
    fn oldest(&self) -> u64 {
        self.position - self.changes.len() as u64
    }
}

/// Builds of different Rust versions may hash differently, which only costs a snapshot.
fn hash(frame: Option<Bytes>) -> u64 {
    frame.map_or(0, |frame| {
        let mut hasher = DefaultHasher::new();
        hasher.write(&frame);
        hasher.finish()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> ObjectKey {
        ObjectKey { kind: "Node".to_owned(), namespace: String::new(), name: name.to_owned() }
    }

    /// Sets each object to its frame. An empty frame removes it.
    fn write(journal: &mut Journal, changes: &[(&str, &'static str)]) {
        for &(name, frame) in changes {
            journal.set(key(name), (!frame.is_empty()).then(|| Bytes::from(frame)));
        }
    }

    #[test]
    fn a_slow_subscriber_gets_only_the_latest_version_of_what_changed() {
        let mut journal = Journal::default();
        write(&mut journal, &[("a", "a1"), ("b", "b1"), ("c", "c1")]);
        let position = Some(journal.position());
        write(&mut journal, &[("a", "a1"), ("d", "")]);
        assert!(journal.since(position).is_empty(), "nothing has changed");
        write(&mut journal, &[("a", "a2"), ("b", ""), ("a", "a3")]);
        assert_eq!(journal.since(position), [Bytes::from("a3"), Frame::<()>::Removed(key("b")).encode()]);
    }

    #[test]
    fn a_state_is_found_on_another_server_only_if_that_had_the_same_objects() {
        let (mut one, mut other) = (Journal::default(), Journal::default());
        write(&mut one, &[("a", "a1"), ("c", "c1"), ("b", "b1"), ("a", "a2"), ("c", "")]);
        write(&mut other, &[("b", "b1"), ("a", "a2")]);
        assert_eq!(other.find(one.checksum()), Some(other.position()));
        write(&mut other, &[("b", "b2")]);
        assert_eq!(other.since(other.find(one.checksum())), [Bytes::from("b2")]);
        write(&mut one, &[("d", "d1")]);
        assert_eq!(other.find(one.checksum()), None);
    }

    #[test]
    fn a_subscriber_beyond_the_history_gets_a_snapshot() {
        let mut journal = Journal::default();
        write(&mut journal, &[("a", "a1")]);
        for _ in 0..CHANGES_MAX / 2 {
            write(&mut journal, &[("b", "b1"), ("b", "b2")]);
        }
        assert_eq!(journal.since(Some(1)), [Bytes::from("b2")]);
        for position in [None, Some(0)] {
            assert_eq!(journal.since(position), [Frame::<()>::Snapshot.encode(), Bytes::from("a1"), Bytes::from("b2")]);
        }
    }
}
