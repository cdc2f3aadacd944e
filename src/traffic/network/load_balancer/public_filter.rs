//! The packet filter of the public address: only the Ingress ports answer there, and nothing redirects them.
//!
//! It is a table of its own, which stays while the node restarts and works without a pod network.
use std::net::{Ipv4Addr, SocketAddr};

use crate::nft::{Base, Batch, Family, Field, Hook, Ip, Kind, LOCAL, NftError, Rule, Socket, Table, Value, Verdict};

const CLOSE: &str = "close";
const KEEP: &str = "keep";
/// Before the rules of Services and host ports.
const PRIORITY: i32 = -120;
const ICMP: Value = Value::Protocol(1);
const TCP: Value = Value::Protocol(6);

pub(super) fn exists(address: Ipv4Addr) -> Result<bool, NftError> {
    Ok(Socket::open()?.tables()?.contains(&table(address)))
}

/// Creates or replaces the table.
pub(super) fn install(address: Ipv4Addr, ports: [u16; 2]) -> Result<(), NftError> {
    let table = table(address);
    let mut batch = Batch::new();
    batch.delete_table(&table);
    batch.add_table(&table);
    for (chain, kind) in [(CLOSE, Kind::Filter), (KEEP, Kind::Nat)] {
        batch.add_chain(&table, chain, Some(Base { kind, hook: Hook::Prerouting, priority: PRIORITY }));
    }

    // What this machine only forwards may be for a foreign machine that has the address.
    let arriving =
        || Rule::new(Ip::V4).is(Field::Destination, Value::Ip(address.into())).is(Field::DestinationType, LOCAL);
    for port in ports {
        let to_ingress = || arriving().is(Field::Protocol, TCP).is(Field::DestinationPort, Value::Port(port));
        batch.add_rule(&table, CLOSE, &to_ingress().verdict(&Verdict::Accept));
        // The first translation of a connection is final, even if it changes nothing.
        batch.add_rule(&table, KEEP, &to_ingress().dnat_to(SocketAddr::new(address.into(), port)));
    }

    // The holder's own connections to the address also come from it, so the replies to them arrive here.
    let own = arriving().is(Field::Source, Value::Ip(address.into()));
    batch.add_rule(&table, CLOSE, &own.verdict(&Verdict::Accept));
    batch.add_rule(&table, CLOSE, &arriving().is(Field::Protocol, ICMP).verdict(&Verdict::Accept));
    batch.add_rule(&table, CLOSE, &arriving().is(Field::Protocol, TCP).reset());
    batch.add_rule(&table, CLOSE, &arriving().reject());
    Socket::open()?.commit(batch)
}

pub(super) fn remove(address: Ipv4Addr) -> Result<(), NftError> {
    let mut batch = Batch::new();
    batch.delete_table(&table(address));
    Socket::open()?.commit(batch)
}

fn table(address: Ipv4Addr) -> Table {
    Table::new(Family::Ipv4, format!("phalanx-public-{address}"))
}
