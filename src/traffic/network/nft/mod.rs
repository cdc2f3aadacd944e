//! A client for nftables that does not need the `nft` program. It covers what the pod network, Services and network
//! policies use.
//!
//! ```text
//! Rule, Set, Element ──▶ Batch ──(bytes)──▶ Socket ──▶ kernel: applies all of it atomically, or names the rejected part
//! ```
//! [`Batch`] and its inputs are pure encoders. [`Socket`] sends batches and lists the kernel's state. This module must
//! know nothing about Services or pods, and touch only the tables that it is given.
//!
//! This example creates a table that masquerades pod traffic behind the node's address, and forwards a host port to a
//! pod:
//! ```no_run
//! use phalanx_network::nft::*;
//! let table = Table::new(Family::Ipv4, "phalanx-pods-7");
//! let pods = "10.244.0.0/14".parse()?;
//!
//! let mut batch = Batch::new();
//! batch.delete_table(&table); // in the same transaction, so the table is never missing
//! batch.add_table(&table);
//! batch.add_chain(&table, "sources", Some(Base { kind: Kind::Nat, hook: Hook::Postrouting, priority: 100 }));
//! let leaves = Rule::new(Ip::V4).within(Field::Source, pods).outside(Field::Destination, pods).masquerade();
//! batch.add_rule(&table, "sources", &leaves);
//!
//! // Host ports are a map, so that a pod adds and removes one element: protocol . port : address . port.
//! let address = Type::Address(Ip::V4);
//! batch.add_set(&table, &Set::map("host-ports", &[Type::Protocol, Type::Port], &[address, Type::Port]));
//! batch.add_chain(&table, "destinations", Some(Base { kind: Kind::Nat, hook: Hook::Prerouting, priority: -100 }));
//! let to_pod = Rule::new(Ip::V4)
//!     .is(Field::DestinationType, LOCAL)
//!     .dnat_from(&[Field::Protocol, Field::DestinationPort], "host-ports");
//! batch.add_rule(&table, "destinations", &to_pod);
//!
//! let mut socket = Socket::open()?; // belongs to the network namespace in which it is opened
//! socket.commit(batch)?;
//!
//! let port = Element::new(&[Value::Protocol(6), Value::Port(8080)])
//!     .gives(&[Value::Ip("10.244.7.2".parse()?), Value::Port(80)]);
//! let mut batch = Batch::new();
//! batch.add_elements(&table, "host-ports", [&port]);
//! socket.commit(batch)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
mod affinity;
mod batch;
mod connections;
mod rule;
mod set;
mod socket;
mod wire;

pub use affinity::Memory;
pub(crate) use batch::Deletions;
pub use batch::{Base, Batch, Family, Hook, Kind, Table};
pub use connections::Connection;
pub(crate) use rule::Listed;
pub use rule::{Field, Ip, LOCAL, ORIGINAL, Rule, state, status};
pub use set::{Data, Element, Gives, Set, TYPES_MAX, Type, Value, Verdict, bytes};
pub(crate) use socket::ACKNOWLEDGE;
#[cfg(feature = "networking")]
pub(crate) use socket::ROOT_AND_MATCH;
pub use socket::{NftError, Socket};
pub(crate) use wire::{Attributes, Message, Writer};

#[cfg(test)]
mod tests;
