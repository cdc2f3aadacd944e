//! The encoded objects of the feed, and which of them have changed recently. Does no I/O.
//!
//! A subscriber is only a position in the journal. It gets the current version of each object that has changed since,
//! so a slow one skips versions and needs no queue. Subscribers at the same position share their frames.
//!
//! Servers pass through the same states, but number them differently. An agent that changes its server therefore names
//! its state by a checksum of the frames. Unlike a revision, that also differs if the servers watch different kinds or
//! send different fields. Used by `hub`.
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use crate::feed::delta::{Delta, hash};
use crate::feed::packing::Frames;
use crate::feed::{Frame, PATCHED_KIND};
use phalanx_network::objects::ObjectKey;

/// The number of changes that are remembered. A subscriber that is further behind gets a snapshot.
const CHANGES_MAX: usize = 16_384;
/// The same limit for the total size of their deltas.
const DELTA_BYTES_MAX: usize = 16 << 20;
/// The number of batches that are kept for further subscribers.
const BATCHES_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Journal {
    frames: BTreeMap<ObjectKey, Bytes>,
    /// The latest changes, oldest first.
    changes: VecDeque<(ObjectKey, Option<Delta>)>,
    /// The checksum before each change. Apart from `changes`, so that it is quick to search.
    checksums: VecDeque<u64>,
    delta_bytes: usize,
    /// The number of changes ever.
    position: u64,
    /// The sum of the frames' hashes.
    checksum: u64,
    /// The results of [`Journal::since`] since the last change, by its arguments.
    batches: HashMap<(Option<u64>, bool), Arc<Frames>>,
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

        let delta = match (&before, &frame) {
            (Some(before), Some(frame)) if key.kind == PATCHED_KIND => delta(before, frame),
            _ => None,
        };
        self.delta_bytes += delta.as_ref().map_or(0, Delta::size);
        self.changes.push_back((key, delta));
        self.checksums.push_back(self.checksum);
        while self.changes.len() > CHANGES_MAX || self.delta_bytes > DELTA_BYTES_MAX {
            self.checksums.pop_front();
            self.delta_bytes -= self.changes.pop_front().and_then(|(_, delta)| delta).map_or(0, |delta| delta.size());
        }

        let share = |frame: Option<Bytes>| frame.as_deref().map_or(0, hash);
        self.checksum = self.checksum.wrapping_add(share(frame)).wrapping_sub(share(before));
        self.position += 1;
        self.batches.clear();
    }

    /// The frames that bring a subscriber from `position` to the present. They are a snapshot unless the journal
    /// [remembers](Self::remembers) that position. `deltas` is whether the subscriber accepts those.
    pub fn since(&mut self, position: Option<u64>, deltas: bool) -> Arc<Frames> {
        let position = position.filter(|position| self.remembers(*position));
        let arguments = (position, deltas && position.is_some());
        if let Some(frames) = self.batches.get(&arguments) {
            return frames.clone();
        }

        let frames = Arc::new(match position {
            Some(position) => self.changed_since(position, deltas),
            None => std::iter::once(Frame::<()>::Snapshot.encode()).chain(self.frames.values().cloned()).collect(),
        });
        if self.batches.len() == BATCHES_MAX {
            self.batches.clear();
        }
        self.batches.insert(arguments, frames.clone());
        frames
    }

    pub fn position(&self) -> u64 {
        self.position
    }

    pub fn checksum(&self) -> u64 {
        self.checksum
    }

    /// Whether the journal has all changes since this position.
    pub fn remembers(&self, position: u64) -> bool {
        position >= self.oldest()
    }

    /// The position at which the journal had this checksum. It is the earliest, so that a later collision cannot hide
    /// changes.
    pub fn find(&self, checksum: u64) -> Option<u64> {
        let mut checksums = self.checksums.iter().chain([&self.checksum]);
        checksums.position(|then| *then == checksum).map(|index| self.oldest() + index as u64)
    }

    pub fn has(&self, kind: &str) -> bool {
        let first = ObjectKey { kind: kind.to_owned(), namespace: String::new(), name: String::new() };
        self.frames.range(first..).next().is_some_and(|(key, _)| key.kind == kind)
    }

    /// The number of objects of a kind.
    pub fn count(&self, kind: &str) -> usize {
        let first = ObjectKey { kind: kind.to_owned(), namespace: String::new(), name: String::new() };
        self.frames.range(first..).take_while(|(key, _)| key.kind == kind).count()
    }

    fn changed_since(&self, position: u64, deltas: bool) -> Frames {
        let mut changed: BTreeMap<&ObjectKey, Vec<Option<&Delta>>> = BTreeMap::new();
        for (key, delta) in self.changes.range((position - self.oldest()) as usize..) {
            changed.entry(key).or_default().push(delta.as_ref().filter(|_| deltas));
        }

        let frames = changed.into_iter().map(|(key, chain)| match self.frames.get(key) {
            Some(frame) => patched(key, frame, chain).unwrap_or_else(|| frame.clone()),
            None => Frame::<()>::Removed(key.clone()).encode(),
        });
        frames.collect()
    }

    /// The position before the oldest change that is remembered.
    fn oldest(&self) -> u64 {
        self.position - self.changes.len() as u64
    }
}

fn delta(before: &[u8], frame: &[u8]) -> Option<Delta> {
    let delta = Delta::between(str::from_utf8(before).ok()?, str::from_utf8(frame).ok()?);
    is_worthwhile(delta.size(), frame).then_some(delta)
}

/// A [`Frame::Patched`] in place of `frame`, if each change of the object has a delta and together they are small.
fn patched(key: &ObjectKey, frame: &[u8], chain: Vec<Option<&Delta>>) -> Option<Bytes> {
    let chain: Vec<&Delta> = chain.into_iter().collect::<Option<_>>()?;
    if !is_worthwhile(chain.iter().map(|delta| delta.size()).sum(), frame) {
        return None;
    }

    let ObjectKey { namespace, name, .. } = key.clone();
    let deltas = chain.into_iter().cloned().collect();
    Some(Frame::<()>::Patched { namespace, name, deltas, hash: hash(frame) }.encode())
}

fn is_worthwhile(delta_bytes: usize, frame: &[u8]) -> bool {
    delta_bytes < frame.len() / 2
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
        assert!(journal.since(position, true).is_empty(), "nothing has changed");
        write(&mut journal, &[("a", "a2"), ("b", ""), ("a", "a3")]);
        assert_eq!(journal.since(position, true)[..], [Bytes::from("a3"), Frame::<()>::Removed(key("b")).encode()]);
    }

    #[test]
    fn a_state_is_found_on_another_server_only_if_that_had_the_same_objects() {
        let (mut one, mut other) = (Journal::default(), Journal::default());
        write(&mut one, &[("a", "a1"), ("c", "c1"), ("b", "b1"), ("a", "a2"), ("c", "")]);
        write(&mut other, &[("b", "b1"), ("a", "a2")]);
        assert_eq!(other.find(one.checksum()), Some(other.position()));
        write(&mut other, &[("b", "b2")]);
        assert_eq!(other.since(other.find(one.checksum()), true)[..], [Bytes::from("b2")]);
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
        assert_eq!(journal.since(Some(1), true)[..], [Bytes::from("b2")]);
        for position in [None, Some(0)] {
            assert_eq!(
                journal.since(position, true)[..],
                [Frame::<()>::Snapshot.encode(), Bytes::from("a1"), Bytes::from("b2")]
            );
        }
    }
}
