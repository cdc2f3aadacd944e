//! An exclusive pod runs at most once, and on no node that a leader has declared lost.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// What runs now, by nodes: those that hold their lease and were told which pods are their own.
#[derive(Default)]
pub struct Exclusive {
    running: BTreeMap<String, BTreeSet<u64>>,
    pub broken: Vec<String>,
}

impl Exclusive {
    /// From now on a node runs these pods, and no others. Gives how many of them begin.
    pub fn run(&mut self, at_ms: u128, node: &str, pods: BTreeSet<u64>) -> usize {
        let before = self.running.remove(node).unwrap_or_default();
        let begun: Vec<u64> = pods.difference(&before).copied().collect();
        for pod in &begun {
            for (other, _) in self.running.iter().filter(|(_, theirs)| theirs.contains(pod)) {
                self.broken.push(format!("after {at_ms} ms pod {pod} begins on {node}, and runs on {other}"));
            }
        }
        self.running.insert(node.to_owned(), pods);
        begun.len()
    }

    /// A node runs nothing any more: its lease is over, or the node is. Gives whether it ran any.
    pub fn end(&mut self, node: &str) -> bool {
        self.running.remove(node).is_some_and(|pods| !pods.is_empty())
    }

    /// A leader declares a node lost: from now on others may have its pods.
    pub fn lost(&mut self, at_ms: u128, node: &str) {
        if let Some(pods) = self.running.get(node).filter(|pods| !pods.is_empty()) {
            self.broken.push(format!("after {at_ms} ms {node} is declared lost, and still runs the pods {pods:?}"));
        }
    }

    /// What is not as it has to become when nothing is wrong any more: each of these nodes holds its lease and hears what is its own, and each of these
    /// pods runs.
    pub fn missing(&self, nodes: &[String], mut pods: Range<u64>) -> Option<String> {
        if let Some(node) = nodes.iter().find(|node| !self.running.contains_key(*node)) {
            return Some(format!("{node} holds no lease, or nobody tells it what is its own"));
        }
        let pod = pods.find(|pod| !self.running.values().any(|theirs| theirs.contains(pod)))?;
        Some(format!("pod {pod} runs nowhere"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_that_runs_twice_or_on_a_lost_node_is_found() {
        let mut all = Exclusive::default();
        let nodes = ["n1", "n2"].map(str::to_owned);
        assert_eq!(all.run(1, "n1", [0, 1].into()), 2);
        assert_eq!(all.run(2, "n1", [0].into()), 0);
        assert!(all.missing(&nodes, 0..1).is_some_and(|what| what.contains("n2")));
        assert_eq!(all.run(2, "n2", [1].into()), 1);
        assert_eq!(all.missing(&nodes, 0..2), None);
        assert!(all.missing(&nodes, 0..3).is_some_and(|what| what.contains("pod 2")));
        assert_eq!([all.end("n1"), all.end("n1")], [true, false]);
        all.lost(3, "n1");
        all.run(3, "n2", [0, 1].into());
        assert_eq!(all.broken, Vec::<String>::new());

        all.run(4, "n1", [1].into());
        all.run(5, "n1", [1].into());
        assert_eq!(all.broken.len(), 1, "{:?}", all.broken);
        all.lost(6, "n2");
        assert_eq!(all.broken.len(), 2, "{:?}", all.broken);
    }
}
