//! A fenced or StatefulSet pod never runs at the same time as its replacement. A pod fenced by its node's lease never
//! runs on a node that is declared lost.

use std::collections::BTreeMap;

use crate::pods::workloads::{Fence, Workload};

#[derive(Default)]
pub struct Exclusive {
    /// The node and the workload of each such pod whose container runs.
    running: BTreeMap<String, (String, usize)>,
    pub broken: Vec<String>,
}

impl Exclusive {
    pub fn start(&mut self, at_ms: u128, node: &str, pod: &str, workload: usize) {
        for (other, (there, _)) in self.running.iter().filter(|(_, (_, of))| *of == workload) {
            self.broken.push(format!("after {at_ms} ms {pod} starts on {node}, while {other} runs on {there}"));
        }
        self.running.insert(pod.to_owned(), (node.to_owned(), workload));
    }

    pub fn end(&mut self, pod: &str) {
        self.running.remove(pod);
    }

    /// A leader declares a node lost.
    pub fn lost(&mut self, at_ms: u128, node: &str) {
        for (pod, (on, workload)) in &self.running {
            if on == node && Workload::numbered(*workload).fence == Fence::NodeLease {
                self.broken.push(format!("after {at_ms} ms {node} is declared lost, and still runs {pod}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::workloads::KINDS;

    #[test]
    fn a_pod_that_runs_twice_or_on_a_lost_node_is_found() {
        let number = |name| KINDS.iter().position(|kind| kind.name == name).unwrap();
        let mut all = Exclusive::default();
        all.start(1, "n1", "fenced-1", number("fenced"));
        all.start(1, "n1", "leased-2", number("leased"));
        all.end("fenced-1");
        all.lost(2, "n1");
        all.start(3, "n2", "fenced-3", number("fenced"));
        assert_eq!(all.broken, Vec::<String>::new());

        all.start(4, "n2", "leased-4", number("leased"));
        assert_eq!(all.broken.len(), 1, "{:?}", all.broken);
        all.lost(5, "n2");
        assert_eq!(all.broken.len(), 2, "{:?}", all.broken);
    }
}
