//! Redirects the host's own queries to the cluster DNS address, as sent by pods with `ClusterFirstWithHostNet`, to the
//! DNS server of one of its nodes.
//!
//! Every node on a machine redirects to itself, and a running node must take precedence. The table is therefore owned
//! by its process and deleted with it (Linux 5.12; on older kernels it stays until the node is started or stopped). It
//! runs before the Service rules. A copy of the rule in the node's Service table runs after them and stays, so that the
//! node's data plane gets the queries while no node is running.
use std::net::SocketAddr;

use ipnet::Ipv4Net;

use super::number;
use crate::Protocol;
use crate::drift::Seen;
use crate::nft::{Base, Batch, Family, Field, Hook, Ip, Kind, NftError, Rule, Socket, Table, Value};

/// The prefix of the table names. The node's range follows.
pub(super) const PREFIX: &str = "phalanx-names-";
const OUTPUT: &str = "output";
/// Just before the Service rules, which have no endpoint for that address.
const PRIORITY: i32 = -101;

/// The socket that owns the redirect table. Dropping it deletes the table.
#[derive(Debug)]
pub(super) struct Names {
    socket: Socket,
    table: Table,
    /// The current redirect: the DNS address and its target.
    led: Option<(SocketAddr, SocketAddr)>,
}

impl Names {
    /// Opens the socket in the current network namespace, for the node with this range. Changes nothing.
    pub fn open(range: Ipv4Net) -> Result<Self, NftError> {
        let table = Table::new(Family::Ipv4, format!("{PREFIX}{}", range.network()));
        Ok(Self { socket: Socket::open()?, table, led: None })
    }

    /// Redirects queries for `dns` to `resolver`. `None` removes the redirect.
    pub fn lead(&mut self, dns: SocketAddr, resolver: Option<SocketAddr>) -> Result<(), NftError> {
        let led = resolver.filter(SocketAddr::is_ipv4).map(|resolver| (dns, resolver));
        self.socket.commit(self.rules(led, true)).or_else(|_| self.socket.commit(self.rules(led, false)))?;
        self.led = led;
        Ok(())
    }

    /// Recreates the table if another program has removed it.
    pub fn repair(&mut self, seen: &Seen<'_>) -> Result<(), NftError> {
        match self.led {
            Some((dns, resolver)) if !seen.is_whole(&self.table) => self.lead(dns, Some(resolver)),
            _ => Ok(()),
        }
    }

    fn rules(&self, led: Option<(SocketAddr, SocketAddr)>, is_own: bool) -> Batch {
        let table = &self.table;
        let mut batch = Batch::new();
        batch.delete_table(table);
        let Some((dns, resolver)) = led else { return batch };
        if is_own {
            batch.add_own_table(table);
        } else {
            batch.add_table(table);
        }
        batch.add_chain(table, OUTPUT, Some(Base { kind: Kind::Nat, hook: Hook::Output, priority: PRIORITY }));
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let question = Rule::new(Ip::V4).is(Field::Destination, Value::Ip(dns.ip()));
            let question = question.is(Field::Protocol, Value::Protocol(number(protocol)));
            let question = question.is(Field::DestinationPort, Value::Port(dns.port()));
            batch.add_rule(table, OUTPUT, &question.dnat_to(resolver));
        }
        batch
    }
}
