//! The nftables rules for a node's pods: masquerading of traffic that leaves the cluster, and host ports. There is one
//! table per node and IP version, recreated in one transaction when an agent starts.
//!
//! Pods can reach the host's loopback interface only through a Service, such as the API of a single-machine cluster.
//! All other traffic to it is dropped.
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use nix::errno::Errno;

use super::holds::Holds;
use super::inventory::{Living, PortEntry};
use super::{Attachment, HostPort, NetworkError, Node, NodeRoute, firewall, replication, spoofing};
use crate::Protocol;
use crate::drift::Found;
use crate::nft::{
    Base, Batch, Connection, Data, Element, Family, Field, Hook, Ip, Kind, LOCAL, NftError, Rule, Set, Socket, Table,
    Type, Value, Verdict, status,
};

/// The prefix of the table names. The node's range follows.
const PREFIX: &str = "phalanx-pods-";
/// The map of host ports on one host address: from address, protocol and port to the pod's address and port.
const PORTS_OF_ONE: &str = "host-ports-of-one-address";
/// The map of host ports on all host addresses.
const PORTS_OF_ALL: &str = "host-ports";
/// The set of pods that could reach themselves through a host port. Such hairpin traffic must be masqueraded.
const SELVES: &str = "selves";
const SETS: [&str; 3] = [PORTS_OF_ONE, PORTS_OF_ALL, SELVES];
/// The IP protocol number.
const UDP: u8 = 17;
/// The protocols that are masqueraded: ICMP, TCP, UDP, ICMPv6 and SCTP.
pub(super) const TRANSLATED: [u8; 5] = [1, 6, UDP, 58, 132];

/// A node's table for one IP version.
pub(super) struct Pods {
    pub ip: Ip,
    /// The cluster's pod range.
    pub cluster: IpNet,
    /// The node's pod range.
    pub range: IpNet,
}

fn kinds(node: &Node) -> impl Iterator<Item = Pods> {
    let plan = &node.config.cluster;
    let clusters = [IpNet::V4(plan.pods)].into_iter().chain(plan.pods_v6.map(IpNet::V6));
    let ranges = node.ranges_of(node.config.number);
    clusters.zip(ranges).map(|(cluster, range)| Pods { ip: Ip::of(range.addr()), cluster, range })
}

impl Pods {
    pub fn table(&self) -> Table {
        Table::new(self.family(), format!("{PREFIX}{}", self.name(self.range)))
    }

    fn family(&self) -> Family {
        match self.ip {
            Ip::V4 => Family::Ipv4,
            Ip::V6 => Family::Ipv6,
        }
    }

    /// The table's name, without colons, which `nft` does not accept.
    fn name(&self, range: IpNet) -> String {
        range.network().to_string().replace(':', ".")
    }

    /// Builds the whole table, with the elements of the running pods.
    fn rules(&self, node: &Node, living: &Living) -> Batch {
        let table = self.table();
        let loopback = match self.ip {
            Ip::V4 => IpNet::new_assert(Ipv4Addr::LOCALHOST.into(), 8),
            Ip::V6 => IpNet::from(IpAddr::from(Ipv6Addr::LOCALHOST)),
        };
        let address = Type::Address(self.ip);
        let rule = || Rule::new(self.ip);
        // IPv6 cannot route from the loopback interface to others.
        let to_machine = match self.ip {
            Ip::V4 => rule().is(Field::DestinationType, LOCAL),
            Ip::V6 => rule().is(Field::DestinationType, LOCAL).outside(Field::Destination, loopback),
        };
        let mut batch = Batch::new();
        batch.delete_table(&table);
        batch.add_table(&table);
        batch.add_set(&table, &Set::map(PORTS_OF_ONE, &[address, Type::Protocol, Type::Port], &[address, Type::Port]));
        batch.add_set(&table, &Set::map(PORTS_OF_ALL, &[Type::Protocol, Type::Port], &[address, Type::Port]));
        batch.add_set(&table, &Set::new(SELVES, &[address, address]));

        let sources = Base { kind: Kind::Nat, hook: Hook::Postrouting, priority: 100 };
        batch.add_chain(&table, "sources", Some(sources));
        let outside = rule().within(Field::Source, self.range).outside(Field::Destination, self.cluster).masquerade();
        let itself = rule().in_set(&[Field::Source, Field::Destination], SELVES).masquerade();
        // Otherwise the pod would reply to its own loopback interface.
        let from_loopback = rule().within(Field::Source, loopback).within(Field::Destination, self.range).masquerade();
        for rule in [outside, itself, from_loopback] {
            batch.add_rule(&table, "sources", &rule);
        }
        // Plugins may give the first address of the range to a pod.
        let may_replicate = self.ip == Ip::V4 && !node.config.plugins;
        for (chain, hook) in [("destinations", Hook::Prerouting), ("own-destinations", Hook::Output)] {
            // After Services (-100), or a host port would take the same port of a load balancer address.
            batch.add_chain(&table, chain, Some(Base { kind: Kind::Nat, hook, priority: -99 }));
            if may_replicate {
                batch.add_rule(&table, chain, &replication::to_own_ports(node).verdict(&Verdict::Accept));
            }
            let port = [Field::Destination, Field::Protocol, Field::DestinationPort];
            for (fields, map) in [(&port[..], PORTS_OF_ONE), (&port[1..], PORTS_OF_ALL)] {
                batch.add_rule(&table, chain, &to_machine.clone().dnat_from(fields, map));
            }
        }
        // Pod interfaces route loopback addresses, for Services with endpoints there and for host port clients on the
        // host itself. No pod may reach anything else on the host's loopback interface.
        batch.add_chain(&table, "guard", Some(Base { kind: Kind::Filter, hook: Hook::Input, priority: 0 }));
        let intruder = rule()
            .within(Field::Destination, loopback)
            .is_not(Field::InputInterface, Value::Interface("lo".into()))
            .lacks(Field::ConnectionStatus, status::DNAT);
        batch.add_rule(&table, "guard", &intruder.verdict(&Verdict::Drop));
        spoofing::forbid(&mut batch, &table, self.ip, node);
        if may_replicate {
            replication::guard(&mut batch, &table, node);
        }
        living.holds.install(&mut batch, self, node);
        if let Some(gate) = &living.gate {
            gate.install(&mut batch, self, node);
        }

        for set in SETS {
            batch.add_elements(&table, set, living.elements(self.ip, set));
        }
        batch
    }

    /// Lists the elements of a set, each with its pod's address.
    fn elements(&self, socket: &mut Socket, set: &str) -> Result<Vec<(IpAddr, Element)>, NftError> {
        let elements = match socket.elements(&self.table(), set) {
            Err(error) if error.is_missing() => Vec::new(),
            result => result?,
        };
        let with_pod = |element: Element| {
            let pod = match &element.data {
                Some(Data::Values(to)) => to,
                _ => &element.key,
            };
            Some((self.address_in(pod)?, element))
        };
        Ok(elements.into_iter().filter_map(with_pod).collect())
    }

    /// Decodes the address at the start of a key or of map data.
    pub fn address_in(&self, bytes: &[u8]) -> Option<IpAddr> {
        match self.ip {
            Ip::V4 => bytes.first_chunk().map(|ip: &[u8; 4]| IpAddr::from(*ip)),
            Ip::V6 => bytes.first_chunk().map(|ip: &[u8; 16]| IpAddr::from(*ip)),
        }
    }

    /// The set and element for a host port. `None` if its host IP is of the other IP version.
    fn element(&self, pod: IpAddr, port: &HostPort) -> Option<(&'static str, Element)> {
        let protocol = Value::Protocol(match port.protocol {
            Protocol::Tcp => 6,
            Protocol::Udp => UDP,
            Protocol::Sctp => 132,
        });
        let to = [Value::Ip(pod), Value::Port(port.container_port)];
        let host_port = Value::Port(port.host_port);
        match port.host_ip.filter(|ip| !ip.is_unspecified()) {
            None => Some((PORTS_OF_ALL, Element::new(&[protocol, host_port]).gives(&to))),
            Some(ip) if Ip::of(ip) == self.ip => {
                Some((PORTS_OF_ONE, Element::new(&[Value::Ip(ip), protocol, host_port]).gives(&to)))
            }
            Some(_) => None,
        }
    }
}

/// Creates the node's tables, keeping the host ports of running pods.
pub(super) fn prepare(node: &Node) -> Result<(), NetworkError> {
    let mut socket = Socket::open()?;
    let mut living = node.living.lock();
    for pods in kinds(node) {
        for set in SETS {
            for (address, element) in pods.elements(&mut socket, set)? {
                living.keep(address, (pods.ip, set, element));
            }
        }
        if let Some(gate) = &mut living.gate {
            gate.inherit(&mut socket, &pods)?;
        }
        socket.commit(pods.rules(node, &living))?;
    }
    drop(living);
    firewall::open(node).map(drop)
}

/// Recreates the node's tables from the inventory, discarding their content.
pub(super) fn make(node: &Node) -> Result<(), NetworkError> {
    let mut socket = Socket::open()?;
    let living = node.living.lock();
    Ok(kinds(node).try_for_each(|pods| socket.commit(pods.rules(node, &living)))?)
}

/// Makes the gate, if the node has one, admit these nodes and further source addresses of theirs.
pub(super) fn admit(node: &Node, nodes: &[NodeRoute], sources: BTreeSet<IpAddr>) -> Result<(), NetworkError> {
    let mut living = node.living.lock();
    let Some(gate) = &mut living.gate else { return Ok(()) };
    let before = gate.clone();
    gate.set_nodes(nodes, sources);
    if *gate == before {
        return Ok(());
    }

    let mut batch = Batch::new();
    for pods in kinds(node) {
        gate.update(&before, &mut batch, &pods, node);
    }
    update(node, &living, batch).inspect_err(|_| living.gate = Some(before))
}

/// Changes the ranges to which new connections wait.
pub(super) fn hold(node: &Node, change: impl FnOnce(&mut Holds)) -> Result<(), NetworkError> {
    let mut living = node.living.lock();
    if living.has_left {
        return Ok(());
    }

    let before = living.holds.clone();
    change(&mut living.holds);
    if living.holds == before {
        return Ok(());
    }

    let mut batch = Batch::new();
    for pods in kinds(node) {
        living.holds.update(&before, &mut batch, &pods);
    }
    update(node, &living, batch).inspect_err(|_| living.holds = before)
}

/// Commits changes to the tables, or recreates them if another program has just deleted them.
fn update(node: &Node, living: &Living, batch: Batch) -> Result<(), NetworkError> {
    let mut socket = Socket::open()?;
    Ok(socket.commit(batch).or_else(|_| kinds(node).try_for_each(|pods| socket.commit(pods.rules(node, living))))?)
}

/// Recreates the tables that another program deleted or changed. Returns whether there were any.
pub(super) fn repair(node: &Node, found: &Found) -> Result<bool, NetworkError> {
    let mut repaired = firewall::open(node)?;
    let living = node.living.lock();
    // The node may have left since the check.
    if living.has_left {
        return Ok(repaired);
    }
    let mut socket = Socket::open()?;
    let seen = found.now(&mut socket)?;
    for pods in kinds(node).filter(|pods| !seen.is_whole(&pods.table())) {
        socket.commit(pods.rules(node, &living))?;
        repaired = true;
        // Connections made meanwhile were not masqueraded, so they cannot get replies. Deleting their entries fixes the
        // next packet.
        let is_lost = |open: &Connection| {
            let leaves = pods.range.contains(&open.from.ip()) && !pods.cluster.contains(&open.to.ip());
            leaves && open.client.ip() == open.from.ip() && open.answers.ip() == open.to.ip()
        };
        for protocol in TRANSLATED {
            socket.forget_unanswered(protocol, is_lost)?;
        }
    }
    Ok(repaired)
}

/// The table elements for a pod's host ports.
pub(super) fn entries(node: &Node, pod: Ipv4Addr, host_ports: &[HostPort]) -> Vec<PortEntry> {
    let mut entries = Vec::new();
    if host_ports.is_empty() {
        return entries;
    }
    for (pods, address) in kinds(node).zip(node.addresses_of(pod)) {
        entries.push((pods.ip, SELVES, Element::new(&[Value::Ip(address), Value::Ip(address)])));
        let ports = host_ports.iter().filter_map(|port| pods.element(address, port));
        entries.extend(ports.map(|(set, port)| (pods.ip, set, port)));
    }
    entries
}

/// Opens a pod's host ports.
pub(super) fn open_ports(node: &Node, pod: &Attachment) -> Result<(), NetworkError> {
    let mut socket = Socket::open()?;
    let entries = entries(node, pod.address, &pod.host_ports);
    {
        let mut living = node.living.lock();
        let mut batch = Batch::new();
        for pods in kinds(node) {
            for (_, set, element) in entries.iter().filter(|(ip, ..)| *ip == pods.ip) {
                batch.add_elements(&pods.table(), set, [element]);
            }
        }
        let opened = match socket.commit(batch.clone()) {
            // Another program has just deleted the tables.
            Err(error) if error.is_missing() => {
                kinds(node).try_for_each(|pods| socket.commit(pods.rules(node, &living)))?;
                socket.commit(batch)
            }
            opened => opened,
        };
        match opened {
            Err(NftError::Refused { errno: Errno::EEXIST, .. }) => return Err(NetworkError::HostPortTaken),
            result => result?,
        }
        if let Some(known) = living.pods.get_mut(&pod.uid) {
            known.entries = entries;
        }
    }
    // Otherwise existing UDP flows to these ports would keep going to their previous destination.
    let udp: Vec<u16> = pod.host_ports.iter().filter(|p| p.protocol == Protocol::Udp).map(|p| p.host_port).collect();
    if !udp.is_empty() {
        let own: Vec<IpAddr> = node.addresses_of(pod.address).collect();
        let stale = |old: &Connection| udp.contains(&old.to.port()) && !own.contains(&old.answers.ip());
        socket.forget_connections(UDP, stale)?;
    }
    Ok(())
}

/// Closes the host ports of pods that no longer exist.
pub(super) fn close_ports(node: &Node) -> Result<(), NetworkError> {
    let mut socket = Socket::open()?;
    let living = node.living.lock();
    for pods in kinds(node) {
        for set in SETS {
            // Delete them one at a time, because another task may be deleting them too.
            let gone = pods.elements(&mut socket, set)?.into_iter().filter(|(pod, _)| !living.has(*pod));
            for (_, element) in gone.collect::<Vec<_>>() {
                let mut batch = Batch::new();
                batch.delete_elements(&pods.table(), set, [&element]);
                match socket.commit(batch) {
                    Err(error) if error.is_missing() => {}
                    result => result?,
                }
            }
        }
    }
    Ok(())
}

pub(super) fn remove(node: &Node) -> Result<(), NetworkError> {
    let mut batch = Batch::new();
    for pods in kinds(node) {
        batch.delete_table(&pods.table());
    }
    Ok(Socket::open()?.commit(batch)?)
}

/// Undoes [`firewall::open`] once no node of the cluster has tables here, because they all share those rules.
pub(super) fn leave_others(node: &Node) -> Result<(), NetworkError> {
    let mut socket = Socket::open()?;
    let is_of_cluster = |table: &Table| {
        let range = table.name.strip_prefix(PREFIX).and_then(|range| range.parse::<Ipv4Addr>().ok());
        range.is_some_and(|range| node.config.cluster.pods.contains(&range))
    };
    if socket.tables()?.iter().any(is_of_cluster) {
        return Ok(());
    }
    firewall::close(node)
}
