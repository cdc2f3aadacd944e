//! Reads and changes a WireGuard interface over generic netlink. `netlink-packet-wireguard` encodes the attributes.
//!
//! Must never print an attribute: the kernel's replies contain the private key.
use std::io;

use ipnet::IpNet;
use netlink_packet_wireguard::{
    WireguardAddressFamily as Family, WireguardAllowedIp, WireguardAllowedIpAttr as RangeAttribute,
    WireguardAttribute as Attribute, WireguardCmd as Command, WireguardPeer, WireguardPeerAttribute as PeerAttribute,
    WireguardPeerFlags as PeerFlags,
};
use nix::errno::Errno;
use nix::sys::socket::SockProtocol;
use rtnetlink::LinkWireguard;
use rtnetlink::packet_core::{Emitable, NlasIterator, Parseable};

use super::{CREATE, Netlink, Request, io_error};
use crate::nft::{ACKNOWLEDGE, Message, ROOT_AND_MATCH, Socket, Writer};
use crate::pods::links::{Device, DeviceChange};

/// A generic netlink message starts with its command, its version and two reserved bytes.
const HEADER_BYTES: usize = 4;
const VERSION: u8 = 1;

impl Netlink {
    /// # Errors
    /// `EOPNOTSUPP` if the kernel has no WireGuard.
    pub async fn add_wireguard(&self, name: &str) -> io::Result<()> {
        self.change(Request::NewLink(LinkWireguard::new(name).build()), CREATE)
    }

    /// Reads a WireGuard interface of the calling thread's network namespace.
    pub async fn wireguard(&self, name: &str) -> io::Result<Device> {
        let (mut socket, family) = open()?;
        let request = |w: &mut Writer| encode(w, Command::GetDevice, name, Vec::new());
        let read = |message: &Message<'_>, into: &mut Vec<Attribute>| {
            let attributes = NlasIterator::new(message.body.get(HEADER_BYTES..).unwrap_or_default());
            into.extend(attributes.flatten().filter_map(|attribute| Attribute::parse(&attribute).ok()));
        };
        let (attributes, _) = socket.ask("a query", family, ROOT_AND_MATCH, request, read).map_err(io_error)?;
        Ok(decode(attributes))
    }

    /// Changes a WireGuard interface of the calling thread's network namespace.
    pub async fn change_wireguard(&self, name: &str, changes: &[DeviceChange]) -> io::Result<()> {
        let (mut socket, family) = open()?;
        for change in changes {
            socket.change(family, 0, |w| encode(w, Command::SetDevice, name, attributes(change)))?;
        }
        Ok(())
    }
}

/// Returns whether the kernel is known to lack WireGuard. The question makes it load the module, if there is one.
pub fn lacks_wireguard() -> bool {
    open().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Returns a socket, and the number that the kernel has assigned to WireGuard's messages.
fn open() -> io::Result<(Socket, u16)> {
    // From the kernel's `genetlink.h`.
    const CONTROLLER: u16 = 0x10;
    const GET_FAMILY: u8 = 3;
    const FAMILY_ID: u16 = 1;
    const FAMILY_NAME: u16 = 2;
    let mut socket = Socket::to(SockProtocol::NetlinkGeneric)?;
    let request = |w: &mut Writer| {
        w.0.extend_from_slice(&[GET_FAMILY, VERSION, 0, 0]);
        w.text(FAMILY_NAME, "wireguard");
    };
    let read = |message: &Message<'_>, into: &mut Vec<u16>| {
        into.extend(message.attributes().find(FAMILY_ID).and_then(|id| id.try_into().ok()).map(u16::from_ne_bytes));
    };
    let (found, _) = socket.ask("a query", CONTROLLER, ACKNOWLEDGE, request, read).map_err(io_error)?;
    Ok((socket, *found.first().ok_or(Errno::ENOENT)?))
}

fn encode(w: &mut Writer, command: Command, name: &str, mut attributes: Vec<Attribute>) {
    attributes.push(Attribute::IfName(name.to_owned()));
    w.0.extend_from_slice(&[command.into(), VERSION, 0, 0]);
    let start = w.0.len();
    w.0.resize(start + attributes.as_slice().buffer_len(), 0);
    attributes.as_slice().emit(&mut w.0[start..]);
}

fn attributes(change: &DeviceChange) -> Vec<Attribute> {
    let peer = match change {
        DeviceChange::Key(key) => return vec![Attribute::PrivateKey(key.private)],
        DeviceChange::Port(port) => return vec![Attribute::ListenPort(*port)],
        DeviceChange::Remove(key) => vec![PeerAttribute::PublicKey(*key), PeerAttribute::Flags(PeerFlags::RemoveMe)],
        DeviceChange::Peer { key, endpoint, ranges, keepalive_s } => {
            let mut peer = vec![PeerAttribute::PublicKey(*key), PeerAttribute::PersistentKeepalive(*keepalive_s)];
            peer.extend(endpoint.map(PeerAttribute::Endpoint));
            if let Some(ranges) = ranges {
                peer.push(PeerAttribute::Flags(PeerFlags::ReplaceAllowedIps));
                peer.push(PeerAttribute::AllowedIps(ranges.iter().map(allowed).collect()));
            }
            peer
        }
    };
    vec![Attribute::Peers(vec![WireguardPeer(peer)])]
}

fn allowed(range: &IpNet) -> WireguardAllowedIp {
    let family = if range.addr().is_ipv4() { Family::Ipv4 } else { Family::Ipv6 };
    let (address, prefix) = (RangeAttribute::IpAddr(range.addr()), RangeAttribute::Cidr(range.prefix_len()));
    WireguardAllowedIp(vec![RangeAttribute::Family(family), address, prefix])
}

/// Merges the messages of a dump. A peer may continue in the next message.
fn decode(attributes: Vec<Attribute>) -> Device {
    let mut device = Device::default();
    for attribute in attributes {
        match attribute {
            Attribute::PublicKey(key) => device.key = Some(key),
            Attribute::ListenPort(port) => device.port = port,
            Attribute::Peers(peers) => peers.iter().for_each(|peer| decode_peer(&mut device, &peer.0)),
            _ => {}
        }
    }
    device
}

fn decode_peer(device: &mut Device, attributes: &[PeerAttribute]) {
    let [PeerAttribute::PublicKey(key), attributes @ ..] = attributes else { return };
    let peer = device.peers.entry(*key).or_default();
    for attribute in attributes {
        match attribute {
            PeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(*endpoint),
            PeerAttribute::PersistentKeepalive(seconds) => peer.keepalive_s = *seconds,
            PeerAttribute::LastHandshake(time) => peer.handshake_s = Some(time.seconds).filter(|time| *time != 0),
            PeerAttribute::AllowedIps(ranges) => peer.ranges.extend(ranges.iter().filter_map(range)),
            _ => {}
        }
    }
}

fn range(allowed: &WireguardAllowedIp) -> Option<IpNet> {
    let (mut address, mut prefix) = (None, None);
    for attribute in &allowed.0 {
        match attribute {
            RangeAttribute::IpAddr(ip) => address = Some(*ip),
            RangeAttribute::Cidr(length) => prefix = Some(*length),
            _ => {}
        }
    }
    IpNet::new(address?, prefix?).ok()
}
