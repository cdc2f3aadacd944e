//! Reads and deletes connection tracking (conntrack) entries. An entry determines how a connection's packets are
//! translated for as long as they keep coming.
use std::net::{IpAddr, SocketAddr};

use nix::errno::Errno;

use super::rule::Ip;
use super::socket::{NftError, Socket};
use super::wire::{Attributes, Message, Writer};

const CONNTRACK: u16 = 1 << 8;
const GET: u16 = CONNTRACK | 1;
const DELETE: u16 = CONNTRACK | 2;
/// The attributes for the original tuple, the reply tuple and the status.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
/// `IPS_SEEN_REPLY` of the kernel's `nf_conntrack_common.h`.
const SEEN_REPLY: u32 = 1 << 1;
/// The attribute that filters a dump by status bits. Needs Linux 5.17; older kernels list everything.
const STATUS_MASK: u16 = 26;

/// The protocols without ports, ICMP and ICMPv6. Their ports are 0 here.
const WITHOUT_PORTS: [u8; 2] = [1, 58];

/// A conntrack entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    pub from: SocketAddr,
    /// The original destination.
    pub to: SocketAddr,
    /// The source of replies. It equals `to` unless the destination is translated.
    pub answers: SocketAddr,
    /// The client's address as the server sees it.
    pub client: SocketAddr,
    /// Whether a reply has been seen.
    pub answered: bool,
}

impl Socket {
    /// Lists all connections of a protocol.
    ///
    /// # Errors
    /// The kernel has no conntrack, or this process may not read it.
    pub fn connections(&mut self, protocol: u8) -> Result<Vec<Connection>, NftError> {
        let read = |message: &Message<'_>, into: &mut Vec<Connection>| {
            into.extend(connection(message.attributes(), protocol));
        };
        self.list("to list connections", GET, 0, |_| {}, read)
    }

    /// Deletes the matching entries of a protocol, so that their next packets pass through all rules like new
    /// connections.
    ///
    /// # Errors
    /// The kernel has no conntrack, or this process may not change it.
    pub fn forget_connections(&mut self, protocol: u8, forget: impl Fn(&Connection) -> bool) -> Result<(), NftError> {
        self.forget(protocol, |_| {}, forget)
    }

    /// Like [`Self::forget_connections`], for entries without a reply. The kernel does the filtering, which matters if
    /// it tracks a million others.
    ///
    /// # Errors
    /// See [`Self::forget_connections`].
    pub fn forget_unanswered(&mut self, protocol: u8, forget: impl Fn(&Connection) -> bool) -> Result<(), NftError> {
        let unanswered = |writer: &mut Writer| {
            writer.u32(STATUS, 0);
            writer.u32(STATUS_MASK, SEEN_REPLY);
        };
        self.forget(protocol, unanswered, |connection| !connection.answered && forget(connection))
    }

    fn forget(
        &mut self,
        protocol: u8,
        which: impl Fn(&mut Writer),
        forget: impl Fn(&Connection) -> bool,
    ) -> Result<(), NftError> {
        let read = |message: &Message<'_>, into: &mut Vec<(Ip, Vec<u8>)>| {
            let found = connection(message.attributes(), protocol).filter(|connection| forget(connection));
            let tuple = message.attributes().find(ORIGINAL);
            into.extend(found.zip(tuple).map(|(connection, tuple)| (Ip::of(connection.to.ip()), tuple.to_vec())));
        };
        for (ip, tuple) in self.list("to list connections", GET, 0, which, read)? {
            match self.request(DELETE, ip.number(), |w| w.nest(ORIGINAL, |w| w.0.extend_from_slice(&tuple))) {
                // The entry expired meanwhile.
                Ok(()) | Err(Errno::ENOENT) => {}
                Err(errno) => return Err(NftError::Refused { what: "to delete a conntrack entry".to_owned(), errno }),
            }
        }
        Ok(())
    }
}

fn connection(entry: Attributes<'_>, protocol: u8) -> Option<Connection> {
    let original = entry.nested(ORIGINAL);
    if original.nested(2).find(1) != Some(&[protocol]) {
        return None;
    }
    let has_ports = !WITHOUT_PORTS.contains(&protocol);
    let (from, to) = ends(original, has_ports)?;
    let (answers, client) = ends(entry.nested(REPLY), has_ports)?;
    let status = entry.find(STATUS).and_then(|status| <[u8; 4]>::try_from(status).ok()).map(u32::from_be_bytes);
    let answered = status.is_some_and(|status| status & SEEN_REPLY != 0);
    Some(Connection { from, to, answers, client, answered })
}

fn ends(tuple: Attributes<'_>, has_ports: bool) -> Option<(SocketAddr, SocketAddr)> {
    let (addresses, ports) = (tuple.nested(1), tuple.nested(2));
    let address = |v4: u16| {
        let four = addresses.find(v4).and_then(|ip| <[u8; 4]>::try_from(ip).ok()).map(IpAddr::from);
        four.or_else(|| addresses.find(v4 + 2).and_then(|ip| <[u8; 16]>::try_from(ip).ok()).map(IpAddr::from))
    };
    let port = |kind| match ports.find(kind).and_then(|port| <[u8; 2]>::try_from(port).ok()) {
        Some(port) => Some(u16::from_be_bytes(port)),
        None => (!has_ports).then_some(0),
    };
    Some((SocketAddr::new(address(1)?, port(2)?), SocketAddr::new(address(2)?, port(3)?)))
}
