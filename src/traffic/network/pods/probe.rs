//! The endpoint of a node's probes: a network namespace that is attached like a pod, at the last address of the node's range.
//!
//! Probes therefore take the routes, tunnels and firewall chains that pod traffic takes. They leave from other sockets than those that receive,
//! because a firewall would take two nodes' probes for one established connection. The namespace ends with the process.
//!
//! Must never accept packets from pods, which could crowd out real probes. Used by `paths`.
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

use ipnet::Ipv4Net;
use nix::errno::Errno;
use tokio::net::{TcpSocket, UdpSocket};

use super::links::{Route, is};
use super::netlink::Netlink;
use super::{Attachment, Doing, NetworkError, Node, PodInterfaces, PodSide, names};
use crate::ClusterNetwork;
use crate::nft::{Base, Batch, Family, Field, Hook, Ip, Kind, Rule, Socket, Table, Value, Verdict};

/// The alias of the probe's interface, in place of a pod's uid.
pub(super) const UID: &str = "path-probe";
const PORT: u16 = 7444;
/// The IPv4 and UDP headers.
const HEADER_BYTES: u32 = 28;
/// A probe starts with its round and its size, and is padded to that size. One from a node's own address has the node's
/// number in place of the size.
const FIELD_BYTES: usize = 12;
const ICMP: Value = Value::Protocol(1);

/// A probe that has arrived.
pub(crate) struct Arrival {
    /// The number of the node that sent it.
    pub node: u32,
    pub round: u64,
    /// `None` if it comes from the node's own address.
    pub size: Option<u32>,
}

pub(crate) struct ProbeSocket {
    receiver: UdpSocket,
    as_pod: UdpSocket,
    /// In the machine's namespace. It is never read.
    as_node: std::net::UdpSocket,
    cluster: ClusterNetwork,
    number: u32,
    address: Ipv4Addr,
    namespace: PodSide,
}

impl ProbeSocket {
    /// Replaces the node's previous endpoint, if there is one. `None` if the node has left.
    pub async fn open(interfaces: &PodInterfaces) -> Result<Option<Self>, NetworkError> {
        // Held so that `close` cannot run in between and leave the interface behind.
        let _node_routes = interfaces.node_routes.lock().await;
        if interfaces.node.living.lock().has_left {
            return Ok(None);
        }
        let cluster = interfaces.node.config.cluster;
        let number = interfaces.node.config.number;
        let address = interfaces.node.range.broadcast();

        let doing = || "open the sockets for path probes".into();
        let namespace = PodSide::empty().doing(doing)?;
        namespace.within(async move { admit_only_probes(cluster.pods) }).await.doing(doing)??;
        let pod = Attachment {
            uid: UID.to_owned(),
            namespace: format!("/proc/self/fd/{}", namespace.file().as_raw_fd()).into(),
            address,
            host_ports: Vec::new(),
            ingress_bps: None,
            egress_bps: None,
        };
        interfaces.attach(&pod).await?;

        let bound = namespace.within(async move {
            io::Result::Ok((UdpSocket::bind((address, PORT)).await?, UdpSocket::bind((address, 0)).await?))
        });
        let (receiver, as_pod) = bound.await.flatten().doing(doing)?;
        let as_node = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).doing(doing)?;
        as_node.set_nonblocking(true).doing(doing)?;
        Ok(Some(Self { receiver, as_pod, as_node, cluster, number, address, namespace }))
    }

    /// Sends an IP packet of `size` bytes that may not be fragmented.
    ///
    /// # Errors
    /// The probe's own interface is gone or down.
    pub async fn send(&self, node: u32, round: u64, size: u32) -> io::Result<()> {
        let Some(range) = self.cluster.node(node) else { return Ok(()) };
        let mut packet = [&round.to_be_bytes()[..], &size.to_be_bytes()].concat();
        packet.resize((size.saturating_sub(HEADER_BYTES) as usize).max(FIELD_BYTES), 0);
        self.as_pod.send_to(&packet, (range.broadcast(), PORT)).await.map(drop)
    }

    /// Sends a probe from the machine itself, as the Ingress and node ports do. Returns its source address, or `None` if
    /// there is no route, or if the receiver would take it for a pod's packet.
    pub fn send_as_node(&self, node: u32, round: u64) -> Option<IpAddr> {
        let to = (self.cluster.node(node)?.broadcast(), PORT);
        let packet = [&round.to_be_bytes()[..], &self.number.to_be_bytes()].concat();
        // A probe that the machine's own firewall refuses is lost like any other.
        let _ = self.as_node.send_to(&packet, to);

        let lookup = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
        lookup.connect(to).ok()?;
        let IpAddr::V4(source) = lookup.local_addr().ok()?.ip() else { return None };
        (!self.cluster.pods.contains(&source) || source.octets()[3] == 0).then_some(source.into())
    }

    /// Waits for the next probe. Cancel safe.
    pub async fn receive(&self) -> io::Result<Arrival> {
        loop {
            // The padding is cut off.
            let mut fields = [0; FIELD_BYTES];
            let (FIELD_BYTES, from) = self.receiver.recv_from(&mut fields).await? else { continue };
            let IpAddr::V4(from) = from.ip() else { continue };
            let [round @ .., a, b, c, d] = fields;
            let round = u64::from_be_bytes(round);
            let last = u32::from_be_bytes([a, b, c, d]);

            if !self.cluster.pods.contains(&from) || from.octets()[3] != u8::MAX {
                return Ok(Arrival { node: last, round, size: None });
            }
            let node = u32::from(from).wrapping_sub(self.cluster.pods.network().into()) >> 8;
            return Ok(Arrival { node, round, size: Some(last) });
        }
    }

    /// Opens a socket that is like one in a pod.
    pub async fn socket_of_pod(&self) -> io::Result<UdpSocket> {
        self.namespace.within(UdpSocket::bind((self.address, 0))).await.flatten()
    }

    /// Opens a socket whose packets the machine takes for those of an unknown host, once [`Self::admit_visitor`] has run.
    pub async fn socket_of_visitor(&self) -> io::Result<TcpSocket> {
        let socket = self.namespace.within(async { TcpSocket::new_v4() }).await.flatten()?;
        socket.bind((names::visitor(self.number), 0).into())?;
        Ok(socket)
    }

    /// Gives the namespace a second address outside the pod range, with a route to it. Returns whether that was missing.
    pub async fn admit_visitor(&self, interfaces: &PodInterfaces) -> Result<bool, NetworkError> {
        let namespace = self.namespace.clone();
        interfaces
            .change(async move |node: &Node| {
                add_visitor(node, &namespace).await.doing(|| "add the address for probes of the Ingress".into())
            })
            .await
    }
}

async fn add_visitor(node: &Node, namespace: &PodSide) -> io::Result<bool> {
    let address = names::visitor(node.config.number).into();
    let inside = namespace.run(Netlink::open)??;
    let eth0 = inside.link(names::POD_INTERFACE).await?.ok_or(Errno::ENODEV)?;
    inside.add_address(eth0.index, address).await?;

    let host = Netlink::open()?;
    let host_end = host.link(&names::host_end(node.config.number, UID)).await?.ok_or(Errno::ENODEV)?;
    match host.add_route(Route::host(address, host_end.index)).await {
        Err(error) if is(&error, Errno::EEXIST) => Ok(false),
        added => added.map(|()| true),
    }
}

/// Also drops ICMP errors, so the namespace never learns a path MTU and never fragments a probe.
fn admit_only_probes(pods: Ipv4Net) -> Result<(), NetworkError> {
    let rule = || Rule::new(Ip::V4);
    let rules = [
        rule().is(Field::Protocol, ICMP).verdict(&Verdict::Drop),
        // No pod has the last or the first address of a range. Tunnels give the first one to a node's own packets.
        rule().ends_with(Field::Source, u8::MAX).verdict(&Verdict::Accept),
        rule().ends_with(Field::Source, 0).verdict(&Verdict::Accept),
        rule().within(Field::Source, pods.into()).verdict(&Verdict::Drop),
    ];

    let table = Table::new(Family::Ipv4, "phalanx-probe");
    let mut batch = Batch::new();
    batch.add_table(&table);
    batch.add_chain(&table, "input", Some(Base { kind: Kind::Filter, hook: Hook::Input, priority: 0 }));
    for rule in &rules {
        batch.add_rule(&table, "input", rule);
    }
    Ok(Socket::open()?.commit(batch)?)
}
