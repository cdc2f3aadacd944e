//! The rules that reserve the ports of replicated volumes for the machines themselves.
//!
//! Replication runs between the first addresses of two pod ranges. No pod has such an address, and `spoofing` keeps pods
//! from forging one. But a tunnel's masquerading would lend it to them, so no node forwards to these ports.
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use phalanx_api::replication::{FIRST_PORT, SLOTS};

use super::{Node, names};
use crate::nft::{Base, Batch, Field, Hook, Ip, Kind, ORIGINAL, Rule, Table, Value, Verdict, state};

const ARRIVING: &str = "replication";
const FORWARDED: &str = "replication-forwarded";
/// The IP protocol number.
const TCP: Value = Value::Protocol(6);

/// The mask under which the first addresses of all nodes equal the address of the cluster's pod range.
pub(super) fn first_addresses_mask(pods: Ipv4Net) -> Ipv4Addr {
    pods.netmask() | Ipv4Addr::new(0, 0, 0, u8::MAX)
}

/// Matches packets to this node's replication ports.
pub(super) fn to_own_ports(node: &Node) -> Rule {
    to_ports(Rule::new(Ip::V4).is(Field::Destination, Value::Ip(node.range.network().into())))
}

/// Adds the rules to the node's IPv4 table.
pub(super) fn guard(batch: &mut Batch, table: &Table, node: &Node) {
    let pods = node.config.cluster.pods;
    let rule = || Rule::new(Ip::V4);
    let at_first = |rule: Rule, end| rule.masked(end, first_addresses_mask(pods), pods.network());
    let accept = |rule: Rule| rule.verdict(&Verdict::Accept);
    let refuse = |rule: Rule| rule.counter().verdict(&Verdict::Drop);
    // A client may happen to have one of the ports.
    let reply = || accept(rule().is_not(Field::ConnectionDirection, ORIGINAL));

    let arriving = vec![
        accept(rule().is_not(Field::Destination, Value::Ip(node.range.network().into()))),
        reply(),
        accept(rule().is(Field::InputInterface, Value::Interface("lo".into()))),
        accept(at_first(to_own_ports(node), Field::Source)),
        refuse(to_own_ports(node)),
        // `firewall` has opened all ports to first addresses, which any host can forge outside a tunnel.
        accept(rule().arrives_on(names::INTERFACE_PREFIX)),
        refuse(at_first(rule(), Field::Source).has(Field::ConnectionState, state::NEW)),
    ];
    let forwarded = vec![reply(), refuse(to_ports(at_first(rule(), Field::Destination)))];

    for (chain, hook, rules) in [(ARRIVING, Hook::Input, arriving), (FORWARDED, Hook::Forward, forwarded)] {
        batch.add_chain(table, chain, Some(Base { kind: Kind::Filter, hook, priority: 0 }));
        for rule in rules {
            batch.add_rule(table, chain, &rule);
        }
    }
}

fn to_ports(rule: Rule) -> Rule {
    let last = FIRST_PORT + SLOTS - 1;
    rule.is(Field::Protocol, TCP).between(Field::DestinationPort, Value::Port(FIRST_PORT), Value::Port(last))
}

#[cfg(test)]
mod tests;
