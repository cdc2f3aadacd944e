//! Keeps connections off the paths to other nodes that are missing or not proven yet, without failing them.
//!
//! Their packets are dropped before conntrack records them, so each retransmission is routed and translated afresh. An
//! unreachable route would fail the connection instead. Replies wait too, because the two ends of a path do not end
//! their holds at the same moment.
//!
//! A socket of the machine itself keeps the source address that it got from the route of its first attempt. Replies to
//! that address would bypass the tunnel, so the tunnel masquerades it.
use std::collections::BTreeSet;
use std::time::Duration;

use ipnet::IpNet;

use super::filter::{Pods, TRANSLATED};
use super::links::Route;
use super::{Node, NodeRoute, Overlay, PodNetworkConfig, names};
use crate::ClusterNetwork;
use crate::nft::{
    Base, Batch, Connection, Element, Field, Hook, Ip, Kind, LOCAL, NftError, Rule, Set, Socket, Type, Value, Verdict,
    state,
};
use crate::plan::overlap;

const HOLDS: &str = "holds";
const TUNNEL_SOURCES: &str = "tunnel-sources";
/// The sets of the first addresses of the ranges in [`Holds`].
const UNPROVEN: &str = "unproven-ranges";
const UNROUTED: &str = "unrouted-ranges";
/// How many nodes may have joined that the member list does not show yet.
const UNLISTED_MAX: u32 = 32;
/// The kernel ends a hold after this time, in case the agent has died during it.
const UNPROVEN_MAX: Duration = Duration::from_secs(30);

/// The pod ranges to which new connections wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Holds {
    /// Only probes may take their routes.
    pub unproven: BTreeSet<IpNet>,
    /// They have no route yet. Only pods wait, because the machine may use such addresses to reach unrelated hosts.
    pub unrouted: BTreeSet<IpNet>,
}

impl Holds {
    /// Adds the sets and rules to a table that is being created.
    pub fn install(&self, batch: &mut Batch, pods: &Pods, node: &Node) {
        let table = pods.table();
        for (set, ranges) in self.sets() {
            batch.add_set(&table, &Set::new(set, &[Type::Address(pods.ip)]).with_timeouts());
            add(batch, set, ranges.iter(), pods);
        }

        batch.add_chain(&table, HOLDS, Some(Base { kind: Kind::Filter, hook: Hook::Postrouting, priority: 0 }));
        for rule in rules(pods) {
            batch.add_rule(&table, HOLDS, &rule);
        }

        let from_machine = Rule::new(pods.ip)
            .is(Field::OutputInterface, Value::Interface(names::tunnel(node.range)))
            .outside(Field::Source, pods.cluster)
            .is(Field::SourceType, LOCAL);
        batch.add_chain(&table, TUNNEL_SOURCES, Some(Base { kind: Kind::Nat, hook: Hook::Postrouting, priority: 101 }));
        batch.add_rule(&table, TUNNEL_SOURCES, &from_machine.masquerade());
    }

    /// Adds the changes to the sets since `before`.
    pub fn update(&self, before: &Self, batch: &mut Batch, pods: &Pods) {
        for ((set, new), (_, old)) in self.sets().into_iter().zip(before.sets()) {
            batch.delete_elements(&pods.table(), set, &elements(old.difference(new), pods));
            add(batch, set, new.difference(old), pods);
        }
    }

    fn sets(&self) -> [(&'static str, &BTreeSet<IpNet>); 2] {
        [(UNPROVEN, &self.unproven), (UNROUTED, &self.unrouted)]
    }
}

/// The numbers of the listed nodes, of those that have left, and of those that may have just joined.
pub(crate) fn possible_numbers(cluster: ClusterNetwork, nodes: &[NodeRoute]) -> impl Iterator<Item = u32> + use<> {
    let last = nodes.iter().map(|node| node.number).max().unwrap_or(0).saturating_add(UNLISTED_MAX);
    (0..=last).take_while(move |number| cluster.node(*number).is_some())
}

/// Returns the ranges of possible nodes that only a default route or another wide one covers.
pub(super) fn unrouted(
    config: &PodNetworkConfig,
    nodes: &[NodeRoute],
    routed: impl Iterator<Item = IpNet>,
) -> BTreeSet<IpNet> {
    // Plugins and routers may know the way.
    if config.plugins || config.overlay == Overlay::Routes {
        return BTreeSet::new();
    }

    let cluster = config.cluster;
    // A node's own address may lie in a range that no node has.
    let routed = routed.chain(nodes.iter().map(|node| IpNet::from(node.address)));
    let routed: BTreeSet<IpNet> = routed.filter(|to| cluster.pods().any(|pods| pods.contains(to))).collect();
    let is_routed = |range: &IpNet| routed.contains(range) || routed.iter().any(|to| overlap(to, range));

    let others = possible_numbers(cluster, nodes).filter(|number| *number != config.number);
    others.flat_map(|number| cluster.parts(number)).filter(|range| !is_routed(range)).collect()
}

/// The holds of a starting agent. The routes that it finds stay in use.
pub(super) fn at_start(config: &PodNetworkConfig, nodes: &[NodeRoute], routes: &[Route]) -> Holds {
    Holds { unproven: BTreeSet::new(), unrouted: unrouted(config, nodes, routes.iter().map(|route| route.to)) }
}

/// Lets the machine's pending connections to ranges that have just moved to the tunnel be masqueraded at their next
/// attempt.
pub(super) fn retry_through_tunnel(cluster: ClusterNetwork, ranges: &[IpNet]) -> Result<(), NftError> {
    if ranges.is_empty() {
        return Ok(());
    }

    let is_stuck = |pending: &Connection| {
        let is_from_pods = cluster.pods().any(|pods| pods.contains(&pending.client.ip()));
        !is_from_pods && ranges.iter().any(|range| range.contains(&pending.answers.ip()))
    };
    let mut socket = Socket::open()?;
    TRANSLATED.into_iter().try_for_each(|protocol| socket.forget_unanswered(protocol, is_stuck))
}

fn rules(pods: &Pods) -> Vec<Rule> {
    let rule = || Rule::new(pods.ip);

    let mut exempt = vec![
        rule().outside(Field::Destination, pods.cluster),
        // Other nodes may share this machine. Their pods need no path, and follow their own node's table.
        rule().starts_with(Field::OutputInterface, names::INTERFACE_PREFIX),
        rule().within(Field::Source, pods.cluster).outside(Field::Source, pods.range),
    ];
    // Probes go to the last address of a range.
    exempt.extend((pods.ip == Ip::V4).then(|| rule().ends_with(Field::Destination, u8::MAX)));

    let begun_by_pod = rule().has(Field::ConnectionState, state::NEW).within(Field::Source, pods.range);
    let held = [
        rule().network_in_set(Field::Destination, pods.range, UNPROVEN),
        begun_by_pod.network_in_set(Field::Destination, pods.range, UNROUTED),
    ];
    let exempt = exempt.into_iter().map(|rule| rule.verdict(&Verdict::Accept));
    exempt.chain(held.map(|rule| rule.counter().verdict(&Verdict::Drop))).collect()
}

fn add<'a>(batch: &mut Batch, set: &str, ranges: impl Iterator<Item = &'a IpNet>, pods: &Pods) {
    let limit = |element: Element| if set == UNPROVEN { element.lasts(UNPROVEN_MAX) } else { element };
    batch.add_elements(&pods.table(), set, &elements(ranges, pods).into_iter().map(limit).collect::<Vec<_>>());
}

fn elements<'a>(ranges: impl Iterator<Item = &'a IpNet>, pods: &Pods) -> Vec<Element> {
    let addresses = ranges.map(IpNet::network).filter(|address| Ip::of(*address) == pods.ip);
    addresses.map(|address| Element::new(&[Value::Ip(address)])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_wait_only_for_the_ranges_that_would_follow_a_wide_route() {
        let node_ip = [192, 0, 2, 1].into();
        let cluster = ClusterNetwork::default();
        let config =
            PodNetworkConfig { cluster, number: 1, node_ip, mtu: None, overlay: Overlay::Auto, plugins: false };
        let waits_for = |config: &PodNetworkConfig, routes: &[&str]| -> Vec<u32> {
            let nodes = [NodeRoute { number: 3, address: node_ip }];
            let ranges = unrouted(config, &nodes, routes.iter().map(|to| to.parse().unwrap()));
            (0..100).filter(|number| cluster.parts(*number).any(|range| ranges.contains(&range))).collect()
        };

        let routes = ["0.0.0.0/0", "10.0.0.0/8", "10.244.2.0/24", "10.244.4.128/25", "10.244.8.0/21", "10.244.16.0/20"];
        assert_eq!(waits_for(&config, &routes), [0, 3, 5, 6, 7, 32, 33, 34, 35]);
        assert!(waits_for(&config, &["10.244.0.0/14"]).is_empty());
        let inside = NodeRoute { number: 3, address: [10, 244, 9, 7].into() };
        assert!(!unrouted(&config, &[inside], std::iter::empty()).iter().any(|range| range.contains(&inside.address)));
        assert!(waits_for(&PodNetworkConfig { overlay: Overlay::Routes, ..config.clone() }, &[]).is_empty());
        assert!(waits_for(&PodNetworkConfig { plugins: true, ..config }, &[]).is_empty());
    }
}
