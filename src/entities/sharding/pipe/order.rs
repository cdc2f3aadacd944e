//! Keeps a request that was delayed in an earlier pipe from arriving after its retry. Pure.

use std::collections::BTreeMap;

use crate::table::Table;

/// A node uses a pipe only after the host has accepted it, so the host's numbers have the order of their use.
#[derive(Default)]
pub(crate) struct PipeOrder {
    accepted: u64,
    /// The latest pipe that each node has used. One that was only opened may be an attempt that it has given up.
    latest: BTreeMap<String, u64>,
}

impl PipeOrder {
    /// Returns the number of a new pipe.
    pub fn accept(&mut self, table: &Table) -> u64 {
        // The tokens of a node end with its session.
        self.latest.retain(|node, _| table.hosts.contains_key(node));
        self.accepted += 1;
        self.accepted
    }

    /// Notes a request in a pipe. Returns false if its node has used a later one.
    pub fn admit(&mut self, node: &str, pipe: u64) -> bool {
        let latest = self.latest.entry(node.to_owned()).or_default();
        *latest = pipe.max(*latest);
        *latest == pipe
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipe_is_refused_once_its_node_has_used_a_later_one() {
        let mut order = PipeOrder::default();
        let [other, first, second] = [(); 3].map(|()| order.accept(&Table::default()));

        let requests = [("a", first), ("a", second), ("a", first), ("b", other)];
        assert_eq!(requests.map(|(node, pipe)| order.admit(node, pipe)), [true, true, false, true]);
    }
}
