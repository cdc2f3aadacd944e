//! The stored record of which nodes are lost. The next leader reads it, and treats those nodes as lost at once.
//!
//! ```text
//!   lost ──▶ recorded, while its pods are being replaced
//!   back ──▶ record deleted ──▶ only then may it get pods again
//! ```
//! If the leader is killed between two steps, its successor does no harm: a recorded node has no pods to lose. For each
//! node the latest state wins, whatever happened to the previous write. Pure; the caller performs the writes.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

/// The maximum number of nodes in one write.
const BATCH_NODES: usize = 64;

/// A node, and its lost incarnation; `None` if the node is back.
pub type Mark = (String, Option<u64>);

/// One leader's view of the record, and its pending writes.
#[derive(Debug, Default)]
pub struct Marks {
    /// Nodes that may be recorded as lost.
    written: BTreeSet<String>,
    /// The latest state of nodes, not written yet.
    pending: BTreeMap<String, Option<u64>>,
    /// The write in flight: either nodes that are back, or lost ones.
    under_way: BTreeMap<String, Option<u64>>,
    /// Nodes that were removed from the cluster during that write.
    gone: BTreeSet<String>,
}

impl Marks {
    /// Starts from the nodes that are recorded as lost.
    pub fn new(lost: impl IntoIterator<Item = String>) -> Marks {
        Marks { written: lost.into_iter().collect(), ..Marks::default() }
    }

    pub fn lost(&mut self, node: &str, incarnation: u64) {
        self.pending.insert(node.to_owned(), Some(incarnation));
    }

    /// Reports that a node is back. Returns true if it has no record and may get pods at once; otherwise
    /// [`Marks::done`] returns it later.
    pub fn back(&mut self, node: &str) -> bool {
        self.pending.remove(node);
        let is_marked = self.written.contains(node) || self.under_way.contains_key(node);
        if is_marked {
            self.pending.insert(node.to_owned(), None);
        }
        !is_marked
    }

    /// Forgets a node that was removed from the cluster together with its record.
    pub fn forget(&mut self, node: &str) {
        self.written.remove(node);
        self.pending.remove(node);
        if self.under_way.contains_key(node) {
            self.gone.insert(node.to_owned());
        }
    }

    /// Returns the next write. Only one is in flight at a time, because the next may reverse it. Nodes that are back
    /// are written first and separately: they wait for the write, and a nearly full store rejects any transaction that
    /// adds data.
    pub fn begin(&mut self) -> Option<Vec<Mark>> {
        if !self.under_way.is_empty() {
            return None;
        }
        let is_any_back = self.pending.values().any(Option::is_none);
        let now = self.pending.iter().filter(|(_, state)| state.is_none() == is_any_back).take(BATCH_NODES);
        let marks: Vec<Mark> = now.map(|(node, state)| (node.clone(), *state)).collect();
        for (node, state) in &marks {
            self.pending.remove(node);
            self.under_way.insert(node.clone(), *state);
        }
        (!marks.is_empty()).then_some(marks)
    }

    /// Reports that the write succeeded. Returns the nodes that may get pods again.
    pub fn done(&mut self) -> Vec<String> {
        let (mut back, gone) = (Vec::new(), mem::take(&mut self.gone));
        for (node, state) in mem::take(&mut self.under_way) {
            if state.is_some() {
                self.written.insert(node);
                continue;
            }
            self.written.remove(&node);
            if !self.pending.contains_key(&node) && !gone.contains(&node) {
                back.push(node);
            }
        }
        back
    }

    /// Reports that the outcome of the write is unknown. It is retried unless a newer state supersedes it.
    pub fn failed(&mut self) {
        let gone = mem::take(&mut self.gone);
        for (node, state) in mem::take(&mut self.under_way) {
            self.written.insert(node.clone());
            if !gone.contains(&node) {
                self.pending.entry(node).or_insert(state);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begun(marks: &mut Marks) -> Vec<Mark> {
        marks.begin().unwrap_or_default()
    }

    #[test]
    fn a_returning_node_gets_pods_only_after_its_lost_mark_is_cleared() {
        let mut marks = Marks::new(["n3".to_owned()]);
        assert!(marks.back("n2"), "nobody has ever lost it");
        assert_eq!(marks.begin(), None);
        assert!(!marks.back("n3"));
        assert_eq!(begun(&mut marks), [("n3".to_owned(), None)]);
        assert_eq!(marks.done(), ["n3"]);
        assert!(marks.back("n3"), "it is not written down any more");
    }

    #[test]
    fn the_latest_state_of_a_flapping_node_is_written_last() {
        let mut marks = Marks::default();
        marks.lost("n3", 5);
        assert_eq!(begun(&mut marks), [("n3".to_owned(), Some(5))]);
        assert!(!marks.back("n3"), "the first write is under way");
        assert_eq!(marks.begin(), None, "and the second waits for it");
        assert!(marks.done().is_empty());
        assert_eq!(begun(&mut marks), [("n3".to_owned(), None)]);
        marks.lost("n3", 6);
        assert!(marks.done().is_empty(), "it is lost again");
        assert_eq!(begun(&mut marks), [("n3".to_owned(), Some(6))]);
        assert!(marks.done().is_empty());

        // No write has started for this node.
        marks.lost("n4", 1);
        assert!(marks.back("n4"));
        assert_eq!(marks.begin(), None);
    }

    #[test]
    fn a_write_with_an_unknown_outcome_is_retried() {
        let mut marks = Marks::new(["n3".to_owned()]);
        assert!(!marks.back("n3"));
        assert_eq!(begun(&mut marks), [("n3".to_owned(), None)]);
        marks.failed();
        assert_eq!(begun(&mut marks), [("n3".to_owned(), None)]);
        assert_eq!(marks.done(), ["n3"]);
        marks.lost("n4", 2);
        assert_eq!(begun(&mut marks), [("n4".to_owned(), Some(2))]);
        marks.failed();
        assert!(!marks.back("n4"), "it may be written down");
        assert_eq!(begun(&mut marks), [("n4".to_owned(), None)]);
        assert_eq!(marks.done(), ["n4"]);
    }

    #[test]
    fn clearing_a_lost_mark_takes_priority_over_writing_a_new_one() {
        let mut marks = Marks::new(["n3".to_owned()]);
        marks.lost("n1", 1);
        assert!(!marks.back("n3"));
        assert_eq!(begun(&mut marks), [("n3".to_owned(), None)]);
        assert_eq!(marks.done(), ["n3"]);
        assert_eq!(begun(&mut marks), [("n1".to_owned(), Some(1))]);
    }

    #[test]
    fn a_removed_node_is_not_reported_as_back() {
        let mut marks = Marks::new(["n3".to_owned(), "n4".to_owned()]);
        marks.lost("n5", 1);
        marks.forget("n5");
        assert_eq!(marks.begin(), None);
        assert!(!marks.back("n3") && !marks.back("n4"));
        assert_eq!(begun(&mut marks).len(), 2);
        marks.forget("n3");
        marks.failed();
        assert_eq!(begun(&mut marks), [("n4".to_owned(), None)]);
        marks.forget("n4");
        assert!(marks.done().is_empty());

        // Another machine with the same name.
        assert!(marks.back("n4"));
    }

    #[test]
    fn many_nodes_are_written_in_several_batches() {
        let mut marks = Marks::default();
        for node in 0..=BATCH_NODES {
            marks.lost(&node.to_string(), 1);
        }
        assert_eq!(begun(&mut marks).len(), BATCH_NODES);
        marks.done();
        assert_eq!(begun(&mut marks).len(), 1);
    }
}
