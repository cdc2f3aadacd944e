//! The endpoint of a node's path probes: a UDP socket in a network namespace that is attached like a pod, at the last address of the node's range.
//!
//! Probes therefore take the routes, tunnels and firewall chains that pod traffic takes, and nothing listens on the machine. The namespace ends
//! with the process.
//!
//! Must never accept packets from pods, which could crowd out real probes. Used by `paths`.
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

use tokio::net::UdpSocket;

use super::{Attachment, Doing, NetworkError, PodInterfaces, PodSide};
use crate::ClusterNetwork;
use crate::nft::{Base, Batch, Family, Hook, Ip, Kind, Rule, Socket, Table, Verdict};

/// The alias of the probe's interface, in place of a pod's uid.
pub(super) const UID: &str = "path-probe";
const PORT: u16 = 7444;
/// The IPv4 and UDP headers.
const HEADER_BYTES: u32 = 28;
/// A probe starts with its round and its size, and is padded to that size.
const FIELD_BYTES: usize = 12;

/// A probe that has arrived.
pub(crate) struct Arrival {
    /// The number of the node that sent it.
    pub node: u32,
    pub round: u64,
    pub size: u32,
}

pub(crate) struct ProbeSocket {
    socket: UdpSocket,
    cluster: ClusterNetwork,
    _namespace: PodSide,
}

impl ProbeSocket {
    /// Replaces the node's previous endpoint, if there is one. `None` if the node has left.
    pub async fn open(interfaces: &PodInterfaces) -> Result<Option<Self>, NetworkError> {
        // Held so that `close` cannot run in between and leave the interface behind.
        let _node_routes = interfaces.node_routes.lock().await;
        if interfaces.node.living.lock().has_left {
            return Ok(None);
        }
        let doing = || "open the socket for path probes".into();
        let namespace = PodSide::empty().doing(doing)?;
        let bound = namespace.within(async {
            admit_only_probes()?;
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)).await.doing(|| "bind the socket for path probes".into())
        });
        let socket = bound.await.doing(doing)??;
        let pod = Attachment {
            uid: UID.to_owned(),
            namespace: format!("/proc/self/fd/{}", namespace.file().as_raw_fd()).into(),
            address: interfaces.node.range.broadcast(),
            host_ports: Vec::new(),
            ingress_bps: None,
            egress_bps: None,
        };
        interfaces.attach(&pod).await?;
        Ok(Some(Self { socket, cluster: interfaces.node.config.cluster, _namespace: namespace }))
    }

    /// Sends an IP packet of `size` bytes that may not be fragmented.
    ///
    /// # Errors
    /// The probe's own interface is gone or down.
    pub async fn send(&self, node: u32, round: u64, size: u32) -> io::Result<()> {
        let Some(range) = self.cluster.node(node) else { return Ok(()) };
        let mut packet = [&round.to_be_bytes()[..], &size.to_be_bytes()].concat();
        packet.resize((size.saturating_sub(HEADER_BYTES) as usize).max(FIELD_BYTES), 0);
        self.socket.send_to(&packet, (range.broadcast(), PORT)).await.map(drop)
    }

    /// Waits for the next probe. Cancel safe.
    pub async fn receive(&self) -> io::Result<Arrival> {
        loop {
            // The padding is cut off.
            let mut fields = [0; FIELD_BYTES];
            let (FIELD_BYTES, from) = self.socket.recv_from(&mut fields).await? else { continue };
            let IpAddr::V4(from) = from.ip() else { continue };
            let node = u32::from(from).wrapping_sub(self.cluster.pods.network().into()) >> 8;
            let [round @ .., a, b, c, d] = fields;
            return Ok(Arrival { node, round: u64::from_be_bytes(round), size: u32::from_be_bytes([a, b, c, d]) });
        }
    }
}

/// Also drops ICMP errors, so the namespace never learns a path MTU and never fragments a probe.
fn admit_only_probes() -> Result<(), NetworkError> {
    let table = Table::new(Family::Ipv4, "phalanx-probe");
    let mut batch = Batch::new();
    batch.add_table(&table);
    batch.add_chain(&table, "input", Some(Base { kind: Kind::Filter, hook: Hook::Input, priority: 0 }));
    batch.add_rule(&table, "input", &Rule::new(Ip::V4).source_ends_with(u8::MAX).verdict(&Verdict::Accept));
    batch.add_rule(&table, "input", &Rule::new(Ip::V4).verdict(&Verdict::Drop));
    Ok(Socket::open()?.commit(batch)?)
}
