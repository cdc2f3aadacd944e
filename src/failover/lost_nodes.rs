//! Which nodes are written down as lost, where the next leader looks: it has the pods of those replaced at once.
//!
//! ```text
//!   lost ──▶ written down, while its pods are being replaced
//!   back ──▶ taken out ──▶ and only then may it have pods again
//! ```
//! A leader that is killed between two steps leaves none that its successor would take wrongly: whoever is written down has no pods to lose. Of each
//! node the newest word counts, whatever became of the write before. Pure; `roles` writes.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

/// Nodes that one write speaks of.
const AT_ONCE: usize = 64;

/// A node, and the boot of it that is lost; none when it is back.
pub type Mark = (String, Option<u64>);

/// As one leader keeps them.
#[derive(Debug, Default)]
pub struct Marks {
    /// Nodes that may be written down as lost.
    written: BTreeSet<String>,
    /// The newest word on nodes, not written yet.
    pending: BTreeMap<String, Option<u64>>,
    /// What is being written: of nodes that are back, or of lost ones.
    under_way: BTreeMap<String, Option<u64>>,
    /// Nodes that have left the cluster meanwhile.
    gone: BTreeSet<String>,
}

impl Marks {
    /// Of a leader that finds these written down.
    pub fn new(lost: impl IntoIterator<Item = String>) -> Marks {
        Marks { written: lost.into_iter().collect(), ..Marks::default() }
    }

    pub fn lost(&mut self, node: &str, incarnation: u64) {
        self.pending.insert(node.to_owned(), Some(incarnation));
    }

    /// True if nothing says that it is lost, so that it may have pods at once. Else [`Marks::done`] says when.
    pub fn back(&mut self, node: &str) -> bool {
        self.pending.remove(node);
        let is_marked = self.written.contains(node) || self.under_way.contains_key(node);
        if is_marked {
            self.pending.insert(node.to_owned(), None);
        }
        !is_marked
    }

    /// It has left the cluster, with all that was written of it.
    pub fn forget(&mut self, node: &str) {
        self.written.remove(node);
        self.pending.remove(node);
        if self.under_way.contains_key(node) {
            self.gone.insert(node.to_owned());
        }
    }

    /// What is to be written now. One write at a time: the next may say the opposite. Those that are back come first, and by themselves: they wait
    /// for it, and a store that is short of room refuses what is new, with all that comes with it.
    pub fn begin(&mut self) -> Option<Vec<Mark>> {
        if !self.under_way.is_empty() {
            return None;
        }
        let is_any_back = self.pending.values().any(Option::is_none);
        let now = self.pending.iter().filter(|(_, word)| word.is_none() == is_any_back).take(AT_ONCE);
        let marks: Vec<Mark> = now.map(|(node, word)| (node.clone(), *word)).collect();
        for (node, word) in &marks {
            self.pending.remove(node);
            self.under_way.insert(node.clone(), *word);
        }
        (!marks.is_empty()).then_some(marks)
    }

    /// What was begun is written. Gives the nodes that may have pods again.
    pub fn done(&mut self) -> Vec<String> {
        let (mut back, gone) = (Vec::new(), mem::take(&mut self.gone));
        for (node, word) in mem::take(&mut self.under_way) {
            if word.is_some() {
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

    /// What was begun is written, or not: nobody knows. It is to be written again, unless there is a newer word.
    pub fn failed(&mut self) {
        let gone = mem::take(&mut self.gone);
        for (node, word) in mem::take(&mut self.under_way) {
            self.written.insert(node.clone());
            if !gone.contains(&node) {
                self.pending.entry(node).or_insert(word);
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
    fn a_node_that_is_back_has_pods_when_no_later_leader_takes_it_for_lost() {
        let mut marks = Marks::new(["n3".to_owned()]);
        assert!(marks.back("n2"), "nobody has ever lost it");
        assert_eq!(marks.begin(), None);
        assert!(!marks.back("n3"));
        assert_eq!(begun(&mut marks), [("n3".to_owned(), None)]);
        assert_eq!(marks.done(), ["n3"]);
        assert!(marks.back("n3"), "it is not written down any more");
    }

    #[test]
    fn of_a_node_that_comes_and_goes_the_newest_word_is_written_last() {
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

        // Nothing of it was begun.
        marks.lost("n4", 1);
        assert!(marks.back("n4"));
        assert_eq!(marks.begin(), None);
    }

    #[test]
    fn what_may_be_written_or_not_is_written_again() {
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
    fn whoever_is_back_does_not_wait_for_the_mark_of_a_lost_one() {
        let mut marks = Marks::new(["n3".to_owned()]);
        marks.lost("n1", 1);
        assert!(!marks.back("n3"));
        assert_eq!(begun(&mut marks), [("n3".to_owned(), None)]);
        assert_eq!(marks.done(), ["n3"]);
        assert_eq!(begun(&mut marks), [("n1".to_owned(), Some(1))]);
    }

    #[test]
    fn a_node_that_has_left_is_not_back() {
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

        // Another machine of that name.
        assert!(marks.back("n4"));
    }

    #[test]
    fn many_nodes_are_written_in_several_turns() {
        let mut marks = Marks::default();
        for node in 0..=AT_ONCE {
            marks.lost(&node.to_string(), 1);
        }
        assert_eq!(begun(&mut marks).len(), AT_ONCE);
        marks.done();
        assert_eq!(begun(&mut marks).len(), 1);
    }
}
