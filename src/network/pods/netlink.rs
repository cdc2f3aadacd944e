//! What is asked of the kernel's tables of links, addresses and routes, in one network namespace. No decisions: each call is one
//! question or one change, and what is wanted and there already is not an error.
//!
//! The kernel carries a change out while it is sent, which may take tens of milliseconds: only for threads that may block. Functions are `async` since
//! all who call them are. The numbers are those of the kernel's `linux/rtnetlink.h` and what that includes; here they are in the machine's order.
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

use ipnet::IpNet;
use nix::errno::Errno;
use nix::sys::socket::SockProtocol;
use parking_lot::Mutex;

use super::names;
use crate::nft::{ACKNOWLEDGE, Attributes, Message, NftError, ROOT_AND_MATCH, Socket, Writer, u32_at};

/// Tables, each with what can be done to it.
const LINK: u16 = 16;
const ADDRESS: u16 = 20;
const ROUTE: u16 = 24;
const NEIGHBOUR: u16 = 28;
const QUEUE: u16 = 36;
const NEW: u16 = 0;
const DELETE: u16 = 1;
const GET: u16 = 2;
const SET: u16 = 3;

/// What becomes of something that is there already.
const REPLACE: u16 = 0x500;
const REFUSE: u16 = 0x600;

/// Families of addresses.
const ANY: u8 = 0;
const IPV4: u8 = 2;
const BRIDGE: u8 = 7;
const IPV6: u8 = 10;

/// Attributes of links.
const HARDWARE: u16 = 1;
const NAME: u16 = 3;
const MTU: u16 = 4;
const PEER: u16 = 5;
const INFO: u16 = 18;
const ALIAS: u16 = 20;
const FAMILIES: u16 = 26;
const NAMESPACE: u16 = 28;
/// In [`INFO`].
const KIND: u16 = 1;
const DATA: u16 = 2;
/// In the [`DATA`] of a tunnel.
const FROM: u16 = 4;

/// Attributes of routes.
const TO: u16 = 1;
const OVER: u16 = 4;
const VIA: u16 = 5;
const METRIC: u16 = 6;
const SOURCE: u16 = 7;
const METRICS: u16 = 8;
const WAYS: u16 = 9;
/// In [`METRICS`].
const PATH_MTU: u16 = 2;
/// Kinds of routes.
const UNICAST: u8 = 1;
const LOCAL: u8 = 2;
const UNREACHABLE: u8 = 7;
/// The table of the machine's own addresses, which the kernel looks at first, and the main one.
const TABLE_LOCAL: u8 = 255;
const TABLE_MAIN: u8 = 254;
/// How far something means anything: on this machine, on the link, or everywhere.
const ON_MACHINE: u8 = 254;
const ON_LINK: u8 = 253;
const EVERYWHERE: u8 = 0;

/// Attributes of neighbours, and two properties.
const NEIGHBOUR_IP: u16 = 1;
const NEIGHBOUR_HARDWARE: u16 = 2;
const NEIGHBOUR_TUNNEL: u16 = 7;
const PERMANENT: u16 = 0x80;
const OF_LINK: u8 = 2;

/// A conversation with the kernel about one network namespace.
pub(crate) struct Netlink(Mutex<Socket>);

/// An interface, as far as pods' networks are concerned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Link {
    pub index: u32,
    pub name: String,
    /// The index of the other end, in its own namespace.
    pub peer: Option<u32>,
    pub alias: Option<String>,
    pub mtu: u32,
    pub is_up: bool,
    /// The source address of a tunnel, if it has a fixed one.
    pub source: Option<IpAddr>,
}

/// Which packets an interface lets in, by where they say they come from (`rp_filter`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sources {
    /// From addresses to which answers would leave over the same interface.
    Answered = 1,
    /// From addresses to which there is any way.
    Known = 2,
}

/// A route of the machine, as far as pods' networks are concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub to: IpNet,
    /// The neighbour that takes the packets; `None`: who they are for is on the link itself.
    pub via: Option<IpAddr>,
    /// `None`: nobody has the addresses.
    pub link: Option<u32>,
    pub metric: u32,
    /// What the machine's own packets come from, if that is not left to the kernel.
    pub source: Option<IpAddr>,
    /// The largest packet, if that is not left to the interface.
    pub mtu: Option<u32>,
    /// The addresses are this machine's own.
    pub local: bool,
    /// It was made by an agent.
    pub ours: bool,
}

impl Route {
    pub fn new(to: IpNet, link: Option<u32>) -> Self {
        Self { to, via: None, link, metric: 0, source: None, mtu: None, local: false, ours: true }
    }

    /// To a single address.
    pub fn host(to: IpAddr, link: u32) -> Self {
        Self::new(to.into(), Some(link))
    }
}

/// Another node at the other end of a tunnel.
pub(crate) struct TunnelEnd {
    pub node: u32,
    /// The network identifier that packets to it carry.
    pub id: u32,
    /// The address that stands for the node: it has the node's hardware address, and that is at `machine`.
    pub stand_in: IpAddr,
    pub machine: IpAddr,
}

impl Netlink {
    /// About the namespace that the calling thread is in now.
    pub fn open() -> io::Result<Self> {
        Ok(Self(Mutex::new(Socket::to(SockProtocol::NetlinkRoute)?)))
    }

    fn change(&self, kind: u16, flags: u16, body: impl FnOnce(&mut Writer)) -> io::Result<()> {
        Ok(self.0.lock().change(kind, flags, body)?)
    }

    fn ask<T: PartialEq>(
        &self,
        kind: u16,
        flags: u16,
        body: impl Fn(&mut Writer),
        read: impl Fn(&Message<'_>) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let read = |message: &Message<'_>, into: &mut Vec<T>| into.extend(read(message));
        let mut socket = self.0.lock();
        let mut once = || {
            socket.ask("to answer", kind, flags, &body, read).map_err(|error| match error {
                NftError::Refused { errno, .. } => errno.into(),
                NftError::Socket(error) => error,
                other => io::Error::other(other),
            })
        };
        let (before, is_whole) = once()?;
        if is_whole {
            return Ok(before);
        }
        // Where many pods come and go it would never be whole. When something goes, kernels may pass over what stays, but hardly the same thing twice.
        let (mut found, is_whole) = once()?;
        if !is_whole {
            let missed: Vec<T> = before.into_iter().filter(|one| !found.contains(one)).collect();
            found.extend(missed);
        }
        Ok(found)
    }

    fn one_link(&self, which: impl Fn(&mut Writer)) -> io::Result<Option<Link>> {
        match self.ask(LINK | GET, ACKNOWLEDGE, which, link) {
            Ok(found) => Ok(found.into_iter().next()),
            Err(e) if is(&e, Errno::ENODEV) => Ok(None),
            Err(e) => Err(e),
        }
    }

    pub async fn link(&self, name: &str) -> io::Result<Option<Link>> {
        self.one_link(|w| {
            link_header(w, 0, false);
            w.text(NAME, name);
        })
    }

    pub async fn link_at(&self, index: u32) -> io::Result<Option<Link>> {
        self.one_link(|w| link_header(w, index, false))
    }

    /// All interfaces.
    pub async fn links(&self) -> io::Result<Vec<Link>> {
        self.ask(LINK | GET, ROOT_AND_MATCH, |w| link_header(w, 0, false), link)
    }

    /// Makes a pair of interfaces at once: `name` here, [`names::POD_INTERFACE`] in the other namespace. There is no moment at which both
    /// ends are here, so that nothing is left when whoever asks for it dies: the pair ends with either of the namespaces.
    pub async fn add_pair(&self, name: &str, other: &File, mtu: u32) -> io::Result<()> {
        self.change(LINK | NEW, REFUSE, |w| pair(w, name, other.as_raw_fd(), mtu))
    }

    pub async fn add_tunnel(&self, name: &str, node: u32, id: u32, from: Ipv4Addr, mtu: u32) -> io::Result<()> {
        self.change(LINK | NEW, REFUSE, |w| tunnel(w, name, node, id, from, mtu))
    }

    /// Not an error when there is none.
    pub async fn remove_link(&self, index: u32) -> io::Result<()> {
        unless(self.change(LINK | DELETE, 0, |w| link_header(w, index, false)), &[Errno::ENODEV])
    }

    pub async fn set_up(&self, index: u32) -> io::Result<()> {
        self.change(LINK | SET, 0, |w| link_header(w, index, true))
    }

    /// Up, with an alias, which people see in `ip link`. `loopback`: packets from and to 127.0.0.0/8 may pass.
    pub async fn set_up_checked(&self, index: u32, alias: &str, sources: Sources, loopback: bool) -> io::Result<()> {
        self.change(LINK | SET, 0, |w| checked(w, index, alias, sources, loopback))
    }

    /// A single address, which is used at once: nobody else on the link can have it.
    pub async fn add_address(&self, link: u32, address: IpAddr) -> io::Result<()> {
        const AT_ONCE: u8 = 2;
        let added = self.change(ADDRESS | NEW, REFUSE, |w| own_address(w, link, address, AT_ONCE, EVERYWHERE));
        unless(added, &[Errno::EEXIST])
    }

    /// The same for one that means something on this machine alone: the kernel takes it for the source of nothing that goes elsewhere.
    pub async fn add_inner_address(&self, link: u32, address: IpAddr) -> io::Result<()> {
        let added = self.change(ADDRESS | NEW, REFUSE, |w| own_address(w, link, address, 0, ON_MACHINE));
        unless(added, &[Errno::EEXIST])
    }

    /// The same for so many seconds: then the kernel takes it back, unless it was lent again.
    pub async fn lend_address(&self, link: u32, address: IpAddr, seconds: u32) -> io::Result<()> {
        const LIFETIME: u16 = 6;
        self.change(ADDRESS | NEW, REPLACE, |w| {
            own_address(w, link, address, 0, EVERYWHERE);
            // struct ifa_cacheinfo: how long it is preferred, and how long it is valid; the rest is the kernel's.
            w.value(LIFETIME, |w| numbers(w, &[seconds, seconds, 0, 0]));
        })
    }

    /// Not an error when the interface does not have it, or is gone.
    pub async fn remove_address(&self, link: u32, address: IpAddr) -> io::Result<()> {
        let removed = self.change(ADDRESS | DELETE, 0, |w| own_address(w, link, address, 0, EVERYWHERE));
        unless(removed, &[Errno::EADDRNOTAVAIL, Errno::ENODEV])
    }

    /// The route that the kernel takes to an address; `None` when it has none.
    pub async fn route_to(&self, to: IpAddr) -> io::Result<Option<Route>> {
        /// The route as it is in the table, and not what follows from it for this address.
        const AS_IT_IS: u32 = 0x2000;
        let which = |w: &mut Writer| {
            let length = IpNet::from(to).prefix_len();
            w.0.extend_from_slice(&[family(to), length, 0, 0, TABLE_MAIN, 0, EVERYWHERE, 0]);
            numbers(w, &[AS_IT_IS]);
            ip(w, TO, to);
        };
        match self.ask(ROUTE | GET, ACKNOWLEDGE, which, route) {
            Ok(found) => Ok(found.into_iter().next().filter(|route| route.link.is_some())),
            Err(e) if [Errno::EHOSTUNREACH, Errno::ENETUNREACH, Errno::EACCES].iter().any(|none| is(&e, *none)) => {
                Ok(None)
            }
            Err(e) => Err(e),
        }
    }

    /// All routes of the main tables but the default ones.
    pub async fn routes(&self) -> io::Result<Vec<Route>> {
        let mut all = self.all_routes().await?;
        all.retain(|route| route.to.prefix_len() > 0);
        Ok(all)
    }

    /// All routes of the main tables.
    pub async fn all_routes(&self) -> io::Result<Vec<Route>> {
        let mut all = Vec::new();
        for family in [IPV4, IPV6] {
            // A kernel without IPv6 answers with what it has.
            let in_main = |found: &Message<'_>| {
                matches!(*found.body, [of, _, _, _, TABLE_MAIN, ..] if of == family).then(|| route(found)).flatten()
            };
            let which = |w: &mut Writer| {
                w.0.extend_from_slice(&[family, 0, 0, 0]);
                numbers(w, &[0, 0]);
            };
            all.extend(self.ask(ROUTE | GET, ROOT_AND_MATCH, which, in_main)?);
        }
        Ok(all)
    }

    /// # Errors
    /// `EEXIST`: there is another one to the same place with the same metric.
    pub async fn add_route(&self, route: Route) -> io::Result<()> {
        self.change(ROUTE | NEW, REFUSE, |w| way(w, &route))
    }

    pub async fn replace_route(&self, route: Route) -> io::Result<()> {
        self.change(ROUTE | NEW, REPLACE, |w| way(w, &route))
    }

    pub async fn remove_route(&self, route: Route) -> io::Result<()> {
        unless(self.change(ROUTE | DELETE, 0, |w| way(w, &route)), &[Errno::ESRCH])
    }

    /// Says where another end of a tunnel is.
    pub async fn add_tunnel_end(&self, link: u32, end: TunnelEnd) -> io::Result<()> {
        let TunnelEnd { node, id, stand_in, machine } = end;
        let hardware = names::tunnel_mac(node);
        self.change(NEIGHBOUR | NEW, REPLACE, |w| {
            neighbour_header(w, family(stand_in), link, PERMANENT, 0);
            ip(w, NEIGHBOUR_IP, stand_in);
            w.bytes(NEIGHBOUR_HARDWARE, &hardware);
        })?;
        self.change(NEIGHBOUR | NEW, REPLACE, |w| {
            neighbour_header(w, BRIDGE, link, PERMANENT, OF_LINK);
            w.bytes(NEIGHBOUR_HARDWARE, &hardware);
            ip(w, NEIGHBOUR_IP, machine);
            number(w, NEIGHBOUR_TUNNEL, id);
        })
    }

    /// Forgets the other ends of a tunnel whose nodes are not wanted any more.
    pub async fn keep_tunnel_ends(&self, link: u32, wanted: impl Fn(u32) -> bool) -> io::Result<()> {
        let end = |found: &Message<'_>| neighbour(found).filter(|(of, ..)| *of == link);
        for (_, stand_in, hardware) in
            self.ask(NEIGHBOUR | GET, ROOT_AND_MATCH, |w| neighbour_header(w, ANY, 0, 0, 0), end)?
        {
            if names::tunnel_node(&hardware).is_none_or(&wanted) {
                continue;
            }
            let forwarded = self.change(NEIGHBOUR | DELETE, 0, |w| {
                neighbour_header(w, BRIDGE, link, 0, OF_LINK);
                w.bytes(NEIGHBOUR_HARDWARE, &hardware);
            });
            unless(forwarded, &[Errno::ENOENT])?;
            let known = self.change(NEIGHBOUR | DELETE, 0, |w| {
                neighbour_header(w, family(stand_in), link, 0, 0);
                ip(w, NEIGHBOUR_IP, stand_in);
            });
            unless(known, &[Errno::ENOENT])?;
        }
        Ok(())
    }

    /// Makes a queueing discipline the one of its interface.
    pub async fn set_queue(&self, queue: impl FnOnce(&mut Writer)) -> io::Result<()> {
        self.change(QUEUE | NEW, REPLACE, queue)
    }
}

// ---- what is written -----------------------------------------------------------------------------------------------------------

pub(super) fn numbers(w: &mut Writer, values: &[u32]) {
    for value in values {
        w.0.extend_from_slice(&value.to_ne_bytes());
    }
}

fn number(w: &mut Writer, kind: u16, value: u32) {
    w.bytes(kind, &value.to_ne_bytes());
}

fn ip(w: &mut Writer, kind: u16, address: IpAddr) {
    match address {
        IpAddr::V4(address) => w.bytes(kind, &address.octets()),
        IpAddr::V6(address) => w.bytes(kind, &address.octets()),
    }
}

fn family(address: IpAddr) -> u8 {
    if address.is_ipv4() { IPV4 } else { IPV6 }
}

/// struct ifinfomsg: family and type, index, flags, and which flags count.
fn link_header(w: &mut Writer, index: u32, up: bool) {
    numbers(w, &[0, index, up.into(), up.into()]);
}

fn pair(w: &mut Writer, name: &str, other: i32, mtu: u32) {
    const OTHER_END: u16 = 1;
    link_header(w, 0, false);
    w.text(NAME, name);
    number(w, MTU, mtu);
    w.nest(INFO, |w| {
        w.text(KIND, "veth");
        w.nest(DATA, |w| {
            w.nest(OTHER_END, |w| {
                link_header(w, 0, false);
                w.text(NAME, names::POD_INTERFACE);
                number(w, MTU, mtu);
                w.bytes(NAMESPACE, &other.to_ne_bytes());
            });
        });
    });
}

fn tunnel(w: &mut Writer, name: &str, node: u32, id: u32, from: Ipv4Addr, mtu: u32) {
    const ID: u16 = 1;
    const LEARNS: u16 = 7;
    const PORT: u16 = 15;
    link_header(w, 0, false);
    w.text(NAME, name);
    w.bytes(HARDWARE, &names::tunnel_mac(node));
    number(w, MTU, mtu);
    w.nest(INFO, |w| {
        w.text(KIND, "vxlan");
        w.nest(DATA, |w| {
            number(w, ID, id);
            w.bytes(PORT, &names::VXLAN_PORT.to_be_bytes());
            w.bytes(FROM, &from.octets());
            w.u8(LEARNS, 0);
        });
    });
}

fn checked(w: &mut Writer, index: u32, alias: &str, sources: Sources, loopback: bool) {
    const SETTINGS: u16 = 1;
    const FORWARDING: u16 = 1;
    const RP_FILTER: u16 = 8;
    const ROUTE_LOCALNET: u16 = 26;
    link_header(w, index, true);
    w.text(ALIAS, alias);
    w.nest(FAMILIES, |w| {
        w.nest(IPV4.into(), |w| {
            w.nest(SETTINGS, |w| {
                // New interfaces may have it off.
                number(w, FORWARDING, 1);
                number(w, RP_FILTER, sources as u32);
                if loopback {
                    number(w, ROUTE_LOCALNET, 1);
                }
            });
        });
    });
}

/// struct ifaddrmsg, and the address, which is alone in its network.
fn own_address(w: &mut Writer, link: u32, address: IpAddr, flags: u8, scope: u8) {
    const NETWORK: u16 = 1;
    const OWN: u16 = 2;
    w.0.extend_from_slice(&[family(address), IpNet::from(address).prefix_len(), flags, scope]);
    numbers(w, &[link]);
    ip(w, NETWORK, address);
    ip(w, OWN, address);
}

/// struct rtmsg, and what a route has.
fn way(w: &mut Writer, route: &Route) {
    /// The neighbour is on the link, though no route says so.
    const VIA_LINK: u32 = 4;
    let (table, scope, kind) = match route.link {
        Some(_) if route.local => (TABLE_LOCAL, ON_MACHINE, LOCAL),
        Some(_) if route.via.is_none() => (TABLE_MAIN, ON_LINK, UNICAST),
        Some(_) => (TABLE_MAIN, EVERYWHERE, UNICAST),
        None => (TABLE_MAIN, EVERYWHERE, UNREACHABLE),
    };
    let length = route.to.prefix_len();
    w.0.extend_from_slice(&[family(route.to.addr()), length, 0, 0, table, names::PROTOCOL, scope, kind]);
    numbers(w, &[if route.via.is_some() { VIA_LINK } else { 0 }]);
    if length > 0 {
        ip(w, TO, route.to.network());
    }
    if let Some(via) = route.via {
        ip(w, VIA, via);
    }
    if let Some(link) = route.link {
        number(w, OVER, link);
    }
    if let Some(source) = route.source {
        ip(w, SOURCE, source);
    }
    if route.metric > 0 {
        number(w, METRIC, route.metric);
    }
    if let Some(mtu) = route.mtu {
        w.value(METRICS, |w| number(w, PATH_MTU, mtu));
    }
}

/// struct ndmsg.
fn neighbour_header(w: &mut Writer, family: u8, link: u32, state: u16, flags: u8) {
    numbers(w, &[u32::from_ne_bytes([family, 0, 0, 0]), link]);
    w.0.extend_from_slice(&state.to_ne_bytes());
    w.0.extend_from_slice(&[flags, 0]);
}

// ---- what is read --------------------------------------------------------------------------------------------------------------

fn number_of(value: &[u8]) -> Option<u32> {
    value.try_into().ok().map(u32::from_ne_bytes)
}

fn ip_of(value: &[u8]) -> Option<IpAddr> {
    let four = <[u8; 4]>::try_from(value).map(IpAddr::from);
    four.or_else(|_| <[u8; 16]>::try_from(value).map(IpAddr::from)).ok()
}

fn link(message: &Message<'_>) -> Option<Link> {
    let (header, rest) = message.body.split_at_checked(16)?;
    let found = Attributes(rest);
    let tunnel = Some(found.nested(INFO)).filter(|info| info.text(KIND).as_deref() == Some("vxlan"));
    Some(Link {
        index: u32_at(header, 4),
        name: found.text(NAME).unwrap_or_default(),
        peer: found.find(PEER).and_then(number_of),
        alias: found.text(ALIAS),
        mtu: found.find(MTU).and_then(number_of).unwrap_or_default(),
        is_up: u32_at(header, 8) & 1 == 1,
        source: tunnel.and_then(|info| info.nested(DATA).find(FROM)).and_then(ip_of),
    })
}

/// `None` for what is not a route of IP.
fn route(message: &Message<'_>) -> Option<Route> {
    let (&[family, length, _, _, _, protocol, _, kind, ..], rest) = message.body.split_first_chunk::<12>()?;
    let found = Attributes(rest);
    // The default route has no destination.
    let to = match (found.find(TO), family) {
        (Some(to), IPV4 | IPV6) => IpNet::new(ip_of(to)?, length),
        (None, IPV4) => IpNet::new(IpAddr::from([0; 4]), 0),
        (None, IPV6) => IpNet::new(IpAddr::from([0; 16]), 0),
        _ => return None,
    };
    // Where there are several ways, the first stands for all.
    let first = found.find(WAYS).and_then(first_way);
    let link = found.find(OVER).and_then(number_of).or(first.map(|(link, _)| link));
    Some(Route {
        to: to.ok()?,
        via: found.find(VIA).or_else(|| first?.1.find(VIA)).and_then(ip_of),
        link: link.filter(|_| [UNICAST, LOCAL].contains(&kind)),
        metric: found.find(METRIC).and_then(number_of).unwrap_or_default(),
        source: found.find(SOURCE).and_then(ip_of),
        mtu: found.nested(METRICS).find(PATH_MTU).and_then(number_of),
        local: kind == LOCAL,
        ours: protocol == names::PROTOCOL,
    })
}

/// The link of the first way of several, and what else is said of it (struct rtnexthop: length, flags, weight, link).
fn first_way(ways: &[u8]) -> Option<(u32, Attributes<'_>)> {
    const HEADER: usize = 8;
    let header = ways.get(..HEADER)?;
    let length = usize::from(u16::from_ne_bytes([header[0], header[1]]));
    Some((u32_at(header, 4), Attributes(ways.get(HEADER..length)?)))
}

/// Its link, its address, and its hardware address.
fn neighbour(message: &Message<'_>) -> Option<(u32, IpAddr, Vec<u8>)> {
    let (header, rest) = message.body.split_at_checked(12)?;
    let found = Attributes(rest);
    Some((u32_at(header, 4), ip_of(found.find(NEIGHBOUR_IP)?)?, found.find(NEIGHBOUR_HARDWARE)?.to_vec()))
}

pub(super) fn is(error: &io::Error, errno: Errno) -> bool {
    error.raw_os_error() == Some(errno as i32)
}

fn unless(result: io::Result<()>, fine: &[Errno]) -> io::Result<()> {
    result.or_else(|e| if fine.iter().any(|errno| is(&e, *errno)) { Ok(()) } else { Err(e) })
}

#[cfg(test)]
mod tests;
