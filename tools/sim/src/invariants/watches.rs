//! A watch delivers every change in its range once and in order, even when it resumes on another server.

use std::collections::BTreeMap;

use phalanx_store::Revision;

use crate::linear::Value;

/// A range of revisions that was watched without a gap.
struct Span {
    /// The revision before the span.
    after: Revision,
    /// The last revision in the span.
    upto: Revision,
    seen: BTreeMap<Revision, (String, Value)>,
}

#[derive(Default)]
pub struct Watches {
    /// By watcher.
    spans: BTreeMap<u64, Vec<Span>>,
    broken: Vec<String>,
}

impl Watches {
    /// Starts a span after a revision, for a first watch or after a relist.
    pub fn begin(&mut self, watcher: u64, after: Revision) {
        self.spans.entry(watcher).or_default().push(Span { after, upto: after, seen: BTreeMap::new() });
    }

    /// Records a batch that is complete up to `upto`.
    pub fn note(&mut self, watcher: u64, upto: Revision, events: Vec<(Revision, String, Value)>) {
        let Some(span) = self.spans.get_mut(&watcher).and_then(|spans| spans.last_mut()) else { return };
        let mut last = span.upto;
        for (revision, key, value) in events {
            if revision <= last || revision > upto {
                let what =
                    format!("watcher {watcher} got revision {revision} of {key} after {last}, in a batch up to {upto}");
                self.broken.push(what);
            }
            last = last.max(revision);
            span.seen.insert(revision, (key, value));
        }
        span.upto = span.upto.max(upto);
    }

    /// Checks that a watcher has received everything up to `due`, after ample time without faults.
    pub fn leave(&mut self, watcher: u64, due: Revision) {
        let upto = self.spans.get(&watcher).and_then(|spans| spans.last()).map_or(0, |span| span.upto);
        if upto < due {
            self.broken.push(format!("watcher {watcher} stalled at revision {upto} while waiting for {due}"));
        }
    }

    /// Returns the violations, given all acknowledged changes.
    pub fn check(&self, changes: &BTreeMap<Revision, (String, Value)>) -> Vec<String> {
        let mut broken = self.broken.clone();
        for (watcher, span) in
            self.spans.iter().flat_map(|(watcher, spans)| spans.iter().map(move |span| (watcher, span)))
        {
            for (revision, change) in changes.range(span.after + 1..=span.upto.max(span.after + 1)) {
                let seen = span.seen.get(revision);
                if *revision <= span.upto && seen != Some(change) {
                    broken.push(format!("watcher {watcher} got {seen:?} at revision {revision}, expected {change:?}"));
                }
            }
        }
        broken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_duplicates_and_reordering_are_detected() {
        let event = |revision: Revision| (revision, "k".to_owned(), Some(revision));
        let changes: BTreeMap<_, _> = (1..=5).map(|revision| (revision, ("k".to_owned(), Some(revision)))).collect();
        let check = |batches: &[(Revision, &[Revision])]| {
            let mut all = Watches::default();
            all.begin(1, 1);
            for (upto, revisions) in batches {
                all.note(1, *upto, revisions.iter().copied().map(event).collect());
            }
            all.check(&changes).len()
        };
        assert_eq!(check(&[]), 0);
        assert_eq!(check(&[(3, &[2, 3]), (4, &[4])]), 0, "what comes after its last batch is not missing");
        assert_eq!(check(&[(3, &[3])]), 1, "a gap");
        assert_eq!(check(&[(3, &[2, 3]), (4, &[3, 4])]), 1, "twice");
        assert_eq!(check(&[(3, &[3, 2])]), 1, "not in order");
        assert_eq!(check(&[(2, &[2, 3])]), 1, "more than the batch has");
    }

    #[test]
    fn stalled_watch_is_detected() {
        let mut all = Watches::default();
        all.begin(1, 1);
        all.note(1, 3, vec![(3, "k".to_owned(), None)]);
        all.leave(1, 3);
        assert_eq!(all.broken, Vec::<String>::new());
        all.leave(1, 4);
        assert_eq!(all.broken.len(), 1);
    }
}
