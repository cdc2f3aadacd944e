//! Fault injection rules: which packets are cut, delayed, dropped, reordered or duplicated, per peer and direction.
//!
//! Chaos commands and tests set the rules, and `fault_socket` applies them. With no rule set, the cost is one atomic
//! load per packet.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;

use crate::event::NodeName;

/// The direction of traffic, as seen from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Both directions.
    Both,
    /// From the peer to this node.
    In,
    /// From this node to the peer.
    Out,
}

/// The peers that a fault applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// All peers, including addresses that belong to no known node.
    All,
    /// One node, at any of its addresses.
    Node(NodeName),
}

impl From<&str> for Target {
    fn from(node: &str) -> Self {
        Self::Node(node.into())
    }
}

impl From<String> for Target {
    fn from(node: String) -> Self {
        Self::Node(node.into())
    }
}

impl From<NodeName> for Target {
    fn from(node: NodeName) -> Self {
        Self::Node(node)
    }
}

/// A handle for injecting faults into a transport. Faults apply to packets, so they affect streams, datagrams and
/// handshakes alike. Messages to the node's own name never leave the process and are not affected.
#[derive(Clone, Debug)]
pub struct Faults {
    pub(crate) table: Arc<FaultTable>,
}

impl Faults {
    /// Drops every packet in that direction until the fault is healed.
    pub fn cut(&self, target: impl Into<Target>, direction: Direction) {
        self.table.change(target.into(), direction, |impairment| impairment.cut = true);
    }

    /// Delays every packet to and from the target by `delay`, which adds twice that to the round trip. Zero removes the
    /// fault.
    pub fn delay(&self, target: impl Into<Target>, delay: Duration) {
        self.delay_direction(target, Direction::Both, delay);
    }

    /// Like [`delay`](Self::delay), in the given direction.
    pub fn delay_direction(&self, target: impl Into<Target>, direction: Direction, delay: Duration) {
        self.table.change(target.into(), direction, |impairment| impairment.delay = delay);
    }

    /// Drops each packet to and from the target with this probability (0.0 to 1.0). Zero removes the fault.
    pub fn drop(&self, target: impl Into<Target>, probability: f64) {
        self.drop_direction(target, Direction::Both, probability);
    }

    /// Like [`drop`](Self::drop), in the given direction.
    pub fn drop_direction(&self, target: impl Into<Target>, direction: Direction, probability: f64) {
        self.table.change(target.into(), direction, |impairment| {
            impairment.loss = probability.clamp(0.0, 1.0);
        });
    }

    /// With this probability (0.0 to 1.0), delays a packet to or from the target by a random time of up to `by`, so
    /// that later packets overtake it. Zero removes the fault.
    pub fn reorder(&self, target: impl Into<Target>, probability: f64, by: Duration) {
        self.reorder_direction(target, Direction::Both, probability, by);
    }

    /// Like [`reorder`](Self::reorder), in the given direction.
    pub fn reorder_direction(&self, target: impl Into<Target>, direction: Direction, probability: f64, by: Duration) {
        self.table.change(target.into(), direction, |impairment| {
            impairment.reorder = probability.clamp(0.0, 1.0);
            impairment.reorder_by = if probability > 0.0 { by } else { Duration::ZERO };
        });
    }

    /// Duplicates each packet to and from the target with this probability (0.0 to 1.0). The copy follows after a
    /// random time of up to 10 ms, or up to the `by` of [`reorder`](Self::reorder) if that is longer. Zero removes the
    /// fault.
    pub fn duplicate(&self, target: impl Into<Target>, probability: f64) {
        self.duplicate_direction(target, Direction::Both, probability);
    }

    /// Like [`duplicate`](Self::duplicate), in the given direction.
    pub fn duplicate_direction(&self, target: impl Into<Target>, direction: Direction, probability: f64) {
        self.table.change(target.into(), direction, |impairment| impairment.duplicate = probability.clamp(0.0, 1.0));
    }

    /// Summarizes the faults set for [`Target::All`]: whether either direction is cut, and the longer of the two
    /// delays.
    pub fn global_status(&self) -> (bool, Duration) {
        let Rule { inward, outward } = self.table.rules.lock().all;
        (inward.cut || outward.cut, inward.delay.max(outward.delay))
    }

    /// Removes the faults of one node, or all faults if the target is [`Target::All`].
    pub fn heal(&self, target: impl Into<Target>) {
        self.table.heal(target.into());
    }
}

/// The faults that apply in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Impairment {
    pub(crate) cut: bool,
    pub(crate) delay: Duration,
    pub(crate) loss: f64,
    /// The probability that a packet is delayed by up to `reorder_by`.
    pub(crate) reorder: f64,
    pub(crate) reorder_by: Duration,
    pub(crate) duplicate: f64,
}

impl Impairment {
    fn is_clear(&self) -> bool {
        *self == Self::default()
    }

    /// Combines two sets of faults: either can cut, delays add up, and probabilities are independent.
    fn with(self, other: Self) -> Self {
        let either = |a: f64, b: f64| 1.0 - (1.0 - a) * (1.0 - b);
        Self {
            cut: self.cut || other.cut,
            delay: self.delay + other.delay,
            loss: either(self.loss, other.loss),
            reorder: either(self.reorder, other.reorder),
            reorder_by: self.reorder_by.max(other.reorder_by),
            duplicate: either(self.duplicate, other.duplicate),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Rule {
    inward: Impairment,
    outward: Impairment,
}

impl Rule {
    fn impairment(&self, outward: bool) -> Impairment {
        if outward { self.outward } else { self.inward }
    }
}

#[derive(Debug, Default)]
struct Rules {
    all: Rule,
    nodes: HashMap<NodeName, Rule>,
    /// Each node's configured and observed addresses.
    addresses: HashMap<NodeName, Addresses>,
    owners: HashMap<SocketAddr, NodeName>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Addresses {
    set: Option<SocketAddr>,
    seen: Option<SocketAddr>,
}

/// The rules, and the map from addresses to nodes.
#[derive(Debug, Default)]
pub(crate) struct FaultTable {
    active: AtomicBool,
    dead: AtomicBool,
    rules: Mutex<Rules>,
}

impl FaultTable {
    /// Returns whether any fault is set.
    pub(crate) fn is_active(&self) -> bool {
        self.active.load(Ordering::Relaxed)
    }

    /// Permanently blocks all traffic, as if the process had died.
    pub(crate) fn die(&self) {
        self.dead.store(true, Ordering::Relaxed);
        self.active.store(true, Ordering::Release);
    }

    /// Returns the faults for a packet to (`outward`) or from `addr`.
    pub(crate) fn impairment(&self, addr: SocketAddr, outward: bool) -> Impairment {
        if self.dead.load(Ordering::Relaxed) {
            return Impairment { cut: true, ..Impairment::default() };
        }
        let rules = self.rules.lock();
        let all = rules.all.impairment(outward);
        let node = rules.owners.get(&canonical(addr)).and_then(|owner| rules.nodes.get(owner));
        match node {
            Some(rule) => all.with(rule.impairment(outward)),
            None => all,
        }
    }

    /// Returns whether the node is cut in either direction. Checked at the hello, when an unknown address is
    /// identified.
    pub(crate) fn cuts(&self, node: &str) -> bool {
        if !self.is_active() {
            return false;
        }
        let rules = self.rules.lock();
        let cut = |rule: &Rule| rule.inward.cut || rule.outward.cut;
        cut(&rules.all) || rules.nodes.get(node).is_some_and(cut)
    }

    /// Records or clears the address from `set_peer`.
    pub(crate) fn place(&self, node: &NodeName, addr: Option<SocketAddr>) {
        self.rules.lock().locate(node, |a| a.set = addr);
    }

    /// Records the remote address of a connection to the node.
    pub(crate) fn see(&self, node: &NodeName, addr: SocketAddr) {
        self.rules.lock().locate(node, |a| a.seen = Some(addr));
    }

    fn change(&self, target: Target, direction: Direction, mut change: impl FnMut(&mut Impairment)) {
        let mut rules = self.rules.lock();
        let rule = match target {
            Target::All => &mut rules.all,
            Target::Node(node) => rules.nodes.entry(node).or_default(),
        };
        if direction != Direction::Out {
            change(&mut rule.inward);
        }
        if direction != Direction::In {
            change(&mut rule.outward);
        }
        self.refresh(&rules);
    }

    fn heal(&self, target: Target) {
        let mut rules = self.rules.lock();
        match target {
            Target::All => {
                rules.all = Rule::default();
                rules.nodes.clear();
            }
            Target::Node(node) => {
                rules.nodes.remove(&node);
            }
        }
        self.refresh(&rules);
    }

    fn refresh(&self, rules: &Rules) {
        let clear = |rule: &Rule| rule.inward.is_clear() && rule.outward.is_clear();
        let active = !clear(&rules.all) || rules.nodes.values().any(|rule| !clear(rule));
        // A concurrent `die` must take precedence, because it is permanent.
        self.active.store(active || self.dead.load(Ordering::Relaxed), Ordering::Release);
    }
}

impl Rules {
    fn locate(&mut self, node: &NodeName, change: impl FnOnce(&mut Addresses)) {
        let entry = self.addresses.entry(node.clone()).or_default();
        let before = *entry;
        change(entry);
        let after = *entry;
        for old in [before.set, before.seen].into_iter().flatten() {
            let old = canonical(old);
            if self.owners.get(&old) == Some(node) {
                self.owners.remove(&old);
            }
        }
        for new in [after.set, after.seen].into_iter().flatten() {
            self.owners.insert(canonical(new), node.clone());
        }
        if after.set.is_none() && after.seen.is_none() {
            self.addresses.remove(node);
        }
    }
}

/// Converts IPv4-mapped IPv6 addresses, which a dual-stack socket reports, to IPv4.
pub(crate) fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn faults() -> Faults {
        Faults { table: Arc::new(FaultTable::default()) }
    }

    #[test]
    fn no_faults_means_no_overhead_and_healing_restores_that() {
        let faults = faults();
        assert!(!faults.table.is_active());
        faults.cut("n2", Direction::Both);
        faults.delay(Target::All, Duration::from_millis(5));
        assert!(faults.table.is_active());
        faults.heal("n2");
        assert!(faults.table.is_active());
        faults.heal(Target::All);
        assert!(!faults.table.is_active());
    }

    #[test]
    fn a_cut_has_a_direction_and_follows_the_node_to_each_of_its_addresses() {
        let faults = faults();
        let node: NodeName = "n2".into();
        faults.table.place(&node, Some(addr(1)));
        faults.table.see(&node, addr(2));
        faults.cut("n2", Direction::Out);
        for port in [1, 2] {
            assert!(faults.table.impairment(addr(port), true).cut);
            assert!(!faults.table.impairment(addr(port), false).cut);
        }
        assert!(!faults.table.impairment(addr(3), true).cut);
        faults.table.see(&node, addr(3));
        assert!(faults.table.impairment(addr(3), true).cut);
        assert!(!faults.table.impairment(addr(2), true).cut);
    }

    #[test]
    fn cutting_all_cuts_unknown_addresses_too() {
        let faults = faults();
        faults.cut(Target::All, Direction::Both);
        assert!(faults.table.impairment(addr(9), true).cut && faults.table.impairment(addr(9), false).cut);
    }

    #[test]
    fn global_status_reports_only_faults_for_all_peers() {
        let faults = faults();
        faults.cut("n2", Direction::Both);
        assert_eq!(faults.global_status(), (false, Duration::ZERO));
        faults.cut(Target::All, Direction::In);
        faults.delay_direction(Target::All, Direction::Out, Duration::from_millis(5));
        assert_eq!(faults.global_status(), (true, Duration::from_millis(5)));
        faults.heal(Target::All);
        assert_eq!(faults.global_status(), (false, Duration::ZERO));
    }

    #[test]
    fn healing_a_node_keeps_global_faults() {
        let faults = faults();
        faults.table.place(&"n2".into(), Some(addr(1)));
        faults.drop(Target::All, 0.5);
        faults.drop("n2", 0.5);
        assert_eq!(faults.table.impairment(addr(1), true).loss, 0.75);
        faults.heal("n2");
        assert_eq!(faults.table.impairment(addr(1), true).loss, 0.5);
    }

    #[test]
    fn killed_nodes_stay_dead() {
        let faults = faults();
        faults.table.die();
        faults.heal(Target::All);
        assert!(faults.table.is_active() && faults.table.impairment(addr(1), true).cut);
    }
}
