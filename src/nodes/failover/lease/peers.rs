//! The peers that probe a node for the leader, and their answers once that node is lost.

use super::{LeaseState, LeaseTable, MESH_NODES_MAX, PROBERS_MAX};

impl LeaseTable {
    /// Chooses the peers to ask whether they reach a lost node. Successive turns go through all of them.
    pub(crate) fn ask_about(&mut self, node: &str, turn: usize) -> Vec<String> {
        let all: Vec<&String> = self.probers(node).collect();
        let first = (turn * PROBERS_MAX).checked_rem(all.len()).unwrap_or(0);
        let chosen = all.iter().cycle().skip(first).take(PROBERS_MAX.min(all.len()));
        let asked: Vec<String> = chosen.map(|name| (*name).clone()).collect();

        // The peers of a node that is not lost yet belong to the round that decides on its lease.
        let Some(lease) = self.nodes.get_mut(node).filter(|lease| lease.state == LeaseState::Lost) else {
            return Vec::new();
        };
        lease.asked.clone_from(&asked);
        lease.is_reached = false;
        asked
    }

    /// Whether one of the peers that were last asked has reached this lost node.
    pub(crate) fn is_reached(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|lease| lease.is_reached)
    }

    /// The other nodes that are connected to this one, and whose leases are held.
    pub(super) fn probers<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a String> {
        let (hubs, others) = if self.is_large() { (self.hubs.len(), 0) } else { (0, MESH_NODES_MAX) };
        let connected = self.hubs.iter().take(hubs).chain(self.nodes.keys().take(others));

        connected.filter(move |name| {
            let is_held = self.nodes.get(*name).is_some_and(|lease| lease.state == LeaseState::Held);
            is_held && *name != node && **name != self.me
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::{LeaseEvent, LeaseTimes};

    #[test]
    fn peers_take_turns_and_only_those_that_were_asked_vouch_for_a_lost_node() {
        let mut table = LeaseTable::new("n1", LeaseTimes::default(), (1..=6).map(|n| (format!("n{n}"), 1)), 0);
        let reached = |by: &str| LeaseEvent::Probed { node: "n2".into(), by: by.into(), reached: true };
        assert!(table.ask_about("n2", 0).is_empty());

        table.mark_lost("n2");
        assert_eq!(table.ask_about("n2", 0), ["n3", "n4", "n5"]);
        table.on_event(reached("n6"), 0);
        assert!(!table.is_reached("n2"));

        assert_eq!(table.ask_about("n2", 1), ["n6", "n3", "n4"]);
        table.on_event(reached("n6"), 0);
        assert!(table.is_reached("n2"));
        assert_eq!(table.state("n2", 0), Some((LeaseState::Lost, 0)));

        table.ask_about("n2", 2);
        assert!(!table.is_reached("n2"));
    }
}
