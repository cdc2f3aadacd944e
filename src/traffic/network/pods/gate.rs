//! Keeps other hosts than the cluster's nodes away from pod addresses, cluster IPs and the VXLAN tunnel.
//!
//! `firewall` lets all traffic to pods through the host's own rules, which cannot hold a list of nodes. These rules in
//! the node's table narrow that down. They precede DNAT, so node ports, host ports and load balancers are not affected.
//! Cluster IPs from added ranges are known only to the rules of Services, which mark such packets for a second check.
use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::filter::Pods;
use super::{Node, NodeRoute, names};
use crate::nft::{
    Base, Batch, Element, Field, Hook, Ip, Kind, LOCAL, NftError, Rule, Set, Socket, Type, Value, Verdict, state,
    status,
};
use crate::services::UNCHECKED_MARK;

const GATE: &str = "gate";
const MARKED: &str = "gate-marked";
const CLIENTS: &str = "gate-clients";
/// The set of the addresses that the nodes' own packets come from.
const MACHINES: &str = "machines";
/// The set of the first addresses of the nodes' pod ranges.
const RANGES: &str = "pod-ranges";
/// The priorities of the two checks. Both follow connection tracking.
const BEFORE_DNAT: i32 = -150;
const AFTER_DNAT: i32 = -90;
const UDP: Value = Value::Protocol(17);

/// Who may connect to pod addresses and cluster IPs through a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gate {
    clients: Vec<IpNet>,
    nodes: Vec<NodeRoute>,
    /// Further addresses that packets of the nodes come from.
    sources: BTreeSet<IpAddr>,
    /// Those that the previous agent knew. A stopped node cannot report its own, but its ports keep forwarding.
    inherited: BTreeSet<IpAddr>,
}

impl Gate {
    /// Admits the cluster's nodes with their pods, and `clients`. The list of nodes follows their routes later.
    pub fn new(clients: Vec<IpNet>, nodes: Vec<NodeRoute>) -> Self {
        Self { clients, nodes, ..Self::default() }
    }

    /// The networks that are admitted besides the nodes.
    pub fn clients(&self) -> &[IpNet] {
        &self.clients
    }

    pub(super) fn nodes(&self) -> &[NodeRoute] {
        &self.nodes
    }

    /// Takes over the further addresses of nodes from the previous agent's table.
    pub(super) fn inherit(&mut self, socket: &mut Socket, pods: &Pods) -> Result<(), NftError> {
        let elements = match socket.elements(&pods.table(), MACHINES) {
            Err(error) if error.is_missing() => Vec::new(),
            result => result?,
        };

        let addresses = elements.iter().filter_map(|element| pods.address_in(&element.key));
        let further = addresses.filter(|address| self.nodes.iter().all(|node| node.address != *address));
        self.inherited.extend(further);
        Ok(())
    }

    /// Sets the nodes, and the further addresses that they have reported.
    pub(super) fn set_nodes(&mut self, nodes: &[NodeRoute], sources: BTreeSet<IpAddr>) {
        // Any inherited address may be that of a node that has left.
        let numbers: BTreeSet<u32> = nodes.iter().map(|node| node.number).collect();
        if self.nodes.iter().any(|node| !numbers.contains(&node.number)) {
            self.inherited.clear();
        }

        self.nodes = nodes.to_vec();
        self.sources = sources;
    }

    /// Adds the sets and rules to a table that is being created.
    pub(super) fn install(&self, batch: &mut Batch, pods: &Pods, node: &Node) {
        let table = pods.table();
        for set in [MACHINES, RANGES] {
            batch.add_set(&table, &Set::new(set, &[Type::Address(pods.ip)]));
            batch.add_elements(&table, set, &self.elements(set, pods, node));
        }

        batch.add_chain(&table, CLIENTS, None);
        for admitted in self.admitted(pods, node) {
            batch.add_rule(&table, CLIENTS, &admitted.verdict(&Verdict::Accept));
        }
        batch.add_rule(&table, CLIENTS, &Rule::new(pods.ip).counter().verdict(&Verdict::Drop));

        for (chain, priority, rules) in
            [(GATE, BEFORE_DNAT, entrance(pods, node)), (MARKED, AFTER_DNAT, marked(pods, node))]
        {
            batch.add_chain(&table, chain, Some(Base { kind: Kind::Filter, hook: Hook::Prerouting, priority }));
            for rule in rules {
                batch.add_rule(&table, chain, &rule);
            }
        }
    }

    /// Adds the changes to the sets since `before`.
    pub(super) fn update(&self, before: &Self, batch: &mut Batch, pods: &Pods, node: &Node) {
        for set in [MACHINES, RANGES] {
            let old = before.elements(set, pods, node);
            let new = self.elements(set, pods, node);
            batch.delete_elements(&pods.table(), set, old.difference(&new));
            batch.add_elements(&pods.table(), set, new.difference(&old));
        }
    }

    fn elements(&self, set: &str, pods: &Pods, node: &Node) -> BTreeSet<Element> {
        let own = NodeRoute { number: node.config.number, address: node.config.node_ip };
        let nodes = self.nodes.iter().chain([&own]);

        let addresses: Vec<IpAddr> = match set {
            MACHINES => nodes.map(|other| other.address).chain(self.sources.union(&self.inherited).copied()).collect(),
            _ => nodes.flat_map(|other| node.ranges_of(other.number)).map(|range| range.network()).collect(),
        };
        let usable = addresses.into_iter().filter(|address| Ip::of(*address) == pods.ip && !address.is_loopback());
        usable.map(|address| Element::new(&[Value::Ip(address)])).collect()
    }

    /// The matches for the senders that are admitted.
    fn admitted(&self, pods: &Pods, node: &Node) -> Vec<Rule> {
        let rule = || Rule::new(pods.ip);

        // A reply to an unassigned range would leave by the default route, and so reach whoever forged the address.
        let from_pods = match node.config.plugins {
            true => rule().within(Field::Source, pods.cluster),
            false => rule().network_in_set(Field::Source, pods.range, RANGES).outside(Field::Source, pods.range),
        };
        let clients = self.clients.iter().filter(|client| Ip::of(client.addr()) == pods.ip);
        let from_clients = clients.map(|client| rule().within(Field::Source, *client));
        [from_pods, rule().in_set(&[Field::Source], MACHINES)].into_iter().chain(from_clients).collect()
    }
}

/// The rules that select the packets whose senders are checked.
fn entrance(pods: &Pods, node: &Node) -> Vec<Rule> {
    let rule = || Rule::new(pods.ip);
    let mut rules = vec![accept(rule().is(Field::InputInterface, Value::Interface("lo".into())))];

    // The tunnel trusts the addresses inside its packets, so no client may use it.
    if pods.ip == Ip::V4 {
        let stranger = rule()
            .is(Field::Protocol, UDP)
            .is(Field::DestinationPort, Value::Port(names::VXLAN_PORT))
            .vxlan_id_within(node.range)
            .is(Field::DestinationType, LOCAL)
            .not_in_set(&[Field::Source], MACHINES);
        rules.push(stranger.counter().verdict(&Verdict::Drop));
    }

    rules.push(accept(rule().has(Field::ConnectionState, state::ESTABLISHED | state::RELATED)));
    rules.extend(from_inside(pods, node).map(accept));

    let services = node.config.cluster.services().filter(|services| Ip::of(services.addr()) == pods.ip);
    rules.extend(services.map(|services| check(rule().within(Field::Destination, services))));

    // The first address of the range is local, and leads to every port of the machine. It may be the node's address.
    if pods.ip == Ip::V4 && !node.config.plugins && node.config.inner_ip().is_none() {
        rules.push(check(rule().within(Field::Destination, IpNet::from(pods.range.network()))));
    }

    // The machine's own network may lie inside the pod range.
    rules.push(accept(rule().is(Field::DestinationType, LOCAL)));
    rules.push(check(match node.config.plugins {
        true => rule().within(Field::Destination, pods.cluster),
        false => rule().network_in_set(Field::Destination, pods.range, RANGES),
    }));
    rules
}

/// The rules that check the senders of marked packets.
fn marked(pods: &Pods, node: &Node) -> Vec<Rule> {
    let rule = || Rule::new(pods.ip);

    let mut rules = vec![
        accept(rule().lacks(Field::Mark, UNCHECKED_MARK)),
        // Other programs use this bit too, as wg-quick does. Services set it only on a first packet that they translate.
        accept(rule().lacks(Field::ConnectionStatus, status::DNAT)),
        accept(rule().has(Field::ConnectionState, state::ESTABLISHED | state::RELATED)),
        rule().clear_mark(UNCHECKED_MARK),
    ];
    rules.extend(from_inside(pods, node).map(accept));
    rules.push(check(rule()));
    rules
}

/// The matches for packets from pods and tunnels.
fn from_inside(pods: &Pods, node: &Node) -> impl Iterator<Item = Rule> {
    let rule = || Rule::new(pods.ip);

    // Plugins choose the interfaces and addresses of pods, so only the node's own interface is known to be outside.
    let of_plugins = node.config.plugins.then(|| match &node.uplink {
        Some(uplink) => rule().is_not(Field::InputInterface, Value::Interface(uplink.clone())),
        None => rule(),
    });
    [rule().arrives_on(names::INTERFACE_PREFIX)].into_iter().chain(of_plugins)
}

fn accept(rule: Rule) -> Rule {
    rule.verdict(&Verdict::Accept)
}

fn check(rule: Rule) -> Rule {
    rule.verdict(&Verdict::Goto(CLIENTS.to_owned()))
}
