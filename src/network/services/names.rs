//! The machine's own questions to the cluster's DNS address, as pods of its network ask them (`ClusterFirstWithHostNet`): led to the resolver of one of
//! the machine's nodes.
//!
//! All nodes of a machine would lead them to themselves, also those that have died. So this is a table that the kernel takes back with the process
//! that made it (Linux 5.12; on older ones it stays until the node is started or stopped). Its questions come before any service's rules.
use std::net::SocketAddr;

use ipnet::Ipv4Net;

use super::number;
use crate::Protocol;
use crate::drift::Seen;
use crate::nft::{Base, Batch, Family, Field, Hook, Ip, Kind, NftError, Rule, Socket, Table, Value};

/// What the names of these tables begin with; the node's range follows.
pub(super) const PREFIX: &str = "phalanx-names-";
const OUTPUT: &str = "output";
/// Just before services, whose rules know nobody at that address.
const PRIORITY: i32 = -101;

/// The table, or the right to make it. Ends when this is dropped.
#[derive(Debug)]
pub(super) struct Names {
    socket: Socket,
    table: Table,
    /// Where questions to which address go.
    led: Option<(SocketAddr, SocketAddr)>,
}

impl Names {
    /// For the network namespace in which this is called, and the node with this range. Changes nothing.
    pub fn open(range: Ipv4Net) -> Result<Self, NftError> {
        let table = Table::new(Family::Ipv4, format!("{PREFIX}{}", range.network()));
        Ok(Self { socket: Socket::open()?, table, led: None })
    }

    /// Leads questions to `dns` to `resolver`; `None`: they are not led anywhere.
    pub fn lead(&mut self, dns: SocketAddr, resolver: Option<SocketAddr>) -> Result<(), NftError> {
        let led = resolver.filter(SocketAddr::is_ipv4).map(|resolver| (dns, resolver));
        self.socket.commit(self.rules(led, true)).or_else(|_| self.socket.commit(self.rules(led, false)))?;
        self.led = led;
        Ok(())
    }

    /// Makes it anew if somebody has removed it.
    pub fn mend(&mut self, seen: &Seen<'_>) -> Result<(), NftError> {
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
