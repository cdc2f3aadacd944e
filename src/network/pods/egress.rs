//! The way out of a network that only its own machine knows, for nodes of ordinary users (see `rootless`).
//!
//! ```text
//!  pod ──▶ the pods' machine ──default route──▶ a network with one rule: every connection ends here ──────▶ WayOut
//!                                                                    the machine's network ◀── a new one ────┘
//! ```
//! By then services, policies and translations of addresses have been at work, as for any packet that leaves a machine. Each node has a way
//! of its own with a metric of its own: when one dies, the kernel takes its route back, and the others are used. This needs neither a device nor a
//! network stack of our own.
//!
//! Must never lead to this machine's loopback interface, but to what a service has there. Made by `cluster` with its agent.
use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use nix::sys::socket::{SockaddrIn, getsockopt, sockopt::OriginalDst};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::netlink::{Netlink, Route};
use super::{Attachment, Doing, NetworkError, Node, PodInterfaces, PodReach, PodSide, names};
use crate::nft::{Base, Batch, Family, Field, Hook, Ip, Kind, Rule, Socket, Table, Value};
use crate::proxy::udp;

/// Connections to the outside at a time. More wait in the kernel until one has ended.
const CONNECTIONS_MAX: usize = 4_096;
/// How long somebody outside may take to accept.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after the system refused to hand out a connection (too many open files).
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// What this end of the way is called among the pods.
const UID: &str = "way-out";
/// Their numbers in packets.
const TCP: u8 = 6;
const UDP: u8 = 17;
/// A client that neither says nor hears anything for this long is forgotten: before the kernel forgets where it sends to (30 s).
const UDP_IDLE: Duration = Duration::from_secs(25);
/// The first port that stands for something on the machine's loopback interface.
const STAND_INS_FROM: u16 = 1_024;

/// A node's way out. Ends, with all its connections, when it is dropped.
#[derive(Debug)]
pub struct WayOut {
    address: Ipv4Addr,
    stand_ins: Arc<Mutex<StandIns>>,
    _network: PodSide,
    _end: DropGuard,
    served: JoinHandle<()>,
}

impl Drop for WayOut {
    fn drop(&mut self) {
        self.served.abort();
    }
}

/// Places on the machine's loopback interface that services lead to, by the port that stands for them.
#[derive(Debug, Default)]
struct StandIns {
    ports: HashMap<SocketAddr, u16>,
    meant: HashMap<u16, SocketAddr>,
}

impl StandIns {
    /// `None` when all ports are taken.
    fn port(&mut self, of: SocketAddr) -> Option<u16> {
        if let Some(known) = self.ports.get(&of) {
            return Some(*known);
        }
        let port = STAND_INS_FROM.checked_add(u16::try_from(self.ports.len()).ok()?)?;
        self.ports.insert(of, port);
        self.meant.insert(port, of);
        Some(port)
    }

    /// Where a pod wants to go, if it may. `own`: the address with the ports.
    fn meant(&self, to: SocketAddr, own: Ipv4Addr) -> Option<SocketAddr> {
        if to.ip() == own {
            return self.meant.get(&to.port()).copied();
        }
        (!to.ip().is_loopback() && !to.ip().is_unspecified()).then_some(to)
    }
}

impl WayOut {
    /// Leads everything there that no pod and no service has.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn open(interfaces: &PodInterfaces) -> Result<Self, NetworkError> {
        let doing = || "make the pods' way out".into();
        let number = interfaces.node.config.number;
        // Link-local, so that nobody else can mean it; the gateway's own addresses are below.
        let [.., high, low] = number.to_be_bytes();
        let address = Ipv4Addr::new(169, 254, 128 | high, low);
        let network = PodSide::empty().doing(doing)?;
        let pod = Attachment {
            uid: UID.to_owned(),
            namespace: format!("/proc/self/fd/{}", network.file().as_raw_fd()).into(),
            address,
            host_ports: Vec::new(),
            ingress_bps: None,
            egress_bps: None,
        };
        interfaces.attach(&pod).await?;
        let Arrivals { connections, datagrams, kernel } = network.within(receive()).await.doing(doing)??;
        let metric = names::metric(number);
        let out = Route { via: Some(address.into()), metric, ..Route::new(ANY.into(), None) };
        // Pods that no node of this machine has are not outside either.
        let nobody = Route { metric, ..Route::new(interfaces.node.config.cluster.pods.into(), None) };
        interfaces
            .change(async move |_: &Node| {
                let net = Netlink::open().doing(doing)?;
                let link = net.link(&names::host_end(number, UID)).await.doing(doing)?.map(|link| link.index);
                net.replace_route(nobody).await.doing(doing)?;
                net.replace_route(Route { link, ..out }).await.doing(doing)
            })
            .await?;
        let stand_ins = Arc::<Mutex<StandIns>>::default();
        let (end, known) = (CancellationToken::new(), stand_ins.clone());
        let (kernel, ended) = (Mutex::new(kernel), end.clone());
        let served = tokio::spawn(async move {
            let choose = |client: SocketAddr| {
                let all = kernel.lock().connections(UDP).unwrap_or_default();
                let found = all.iter().find(|connection| connection.client == client)?;
                known.lock().meant(found.to, address)
            };
            let pods = PodReach::default();
            tokio::select! {
                () = udp::pass_on(datagrams, choose, |_| true, UDP_IDLE, &pods, &ended) => {}
                () = crate::restart::on_panic("egress", || serve(&connections, address, known.clone())) => {}
            }
        });
        Ok(Self { address, stand_ins, _network: network, _end: end.drop_guard(), served })
    }

    /// Where pods reach an endpoint of a service: at another place, if it is on this machine's loopback interface.
    pub fn for_pods(&self, endpoint: SocketAddr) -> SocketAddr {
        let port = if endpoint.ip().is_loopback() { self.stand_ins.lock().port(endpoint) } else { None };
        port.map_or(endpoint, |port| SocketAddr::new(self.address.into(), port))
    }
}

const ANY: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0);

/// Where everything arrives, and what knows where it was to go.
struct Arrivals {
    connections: TcpListener,
    datagrams: UdpSocket,
    kernel: Socket,
}

/// Makes the network that it is called in the end of all connections.
async fn receive() -> Result<Arrivals, NetworkError> {
    let doing = || "receive what pods send to the outside".into();
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).await.doing(doing)?;
    let port = listener.local_addr().doing(doing)?.port();
    let datagrams = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).await.doing(doing)?;
    let table = Table::new(Family::Ipv4, "phalanx-way-out");
    let mut batch = Batch::new();
    batch.add_table(&table);
    batch.add_chain(&table, "all", Some(Base { kind: Kind::Nat, hook: Hook::Prerouting, priority: -100 }));
    for protocol in [TCP, UDP] {
        let rule = Rule::new(Ip::V4).is(Field::Protocol, Value::Protocol(protocol)).redirect(port);
        batch.add_rule(&table, "all", &rule);
    }
    let mut kernel = Socket::open()?;
    kernel.commit(batch)?;
    Ok(Arrivals { connections: listener, datagrams, kernel })
}

async fn serve(listener: &TcpListener, own: Ipv4Addr, stand_ins: Arc<Mutex<StandIns>>) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut connections = JoinSet::new();
    loop {
        // It is never closed.
        let place = places.clone().acquire_owned().await;
        while connections.try_join_next().is_some() {}
        let Ok((pod, _)) = crate::sockets::accept(listener).await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let to = getsockopt(&pod, OriginalDst).ok().map(|to| SocketAddrV4::from(SockaddrIn::from(to)));
        let to = to.and_then(|to| stand_ins.lock().meant(to.into(), own));
        connections.spawn(async move {
            let _place = place;
            if let Err(error) = pass_on(pod, to).await {
                tracing::debug!(?to, %error, "a pod's connection to the outside has failed");
            }
        });
    }
}

async fn pass_on(mut pod: TcpStream, to: Option<SocketAddr>) -> std::io::Result<()> {
    let connected = async { crate::sockets::connect(to.ok_or(std::io::ErrorKind::ConnectionRefused)?).await };
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, connected).await;
    let done = match connected.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into())) {
        Ok(mut outside) => {
            let _ = (pod.set_nodelay(true), outside.set_nodelay(true));
            let copied = tokio::io::copy_bidirectional(&mut pod, &mut outside).await.map(drop);
            if copied.is_err() {
                let _ = outside.set_zero_linger();
            }
            copied
        }
        Err(error) => Err(error),
    };
    if done.is_err() {
        // The pod sees an error instead of an end.
        let _ = pod.set_zero_linger();
    }
    done
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_place_on_loopback_has_one_port_that_stands_for_it() {
        let mut stand_ins = StandIns::default();
        let api: SocketAddr = "127.0.0.1:6443".parse().unwrap();
        let other: SocketAddr = "127.0.0.2:6443".parse().unwrap();
        let port = stand_ins.port(api).unwrap();
        assert_ne!(stand_ins.port(other), Some(port));
        assert_eq!((stand_ins.port(api), stand_ins.meant[&port]), (Some(port), api));
        let own = Ipv4Addr::new(169, 254, 128, 1);
        let world: SocketAddr = "192.0.2.1:53".parse().unwrap();
        assert_eq!(stand_ins.meant((own, port).into(), own), Some(api));
        assert_eq!((stand_ins.meant((own, 1).into(), own), stand_ins.meant(api, own)), (None, None));
        assert_eq!(stand_ins.meant(world, own), Some(world));
        for n in 0..=u16::MAX {
            stand_ins.port((Ipv4Addr::new(127, 1, 0, 1), n).into());
        }
        assert_eq!(stand_ins.port("127.9.9.9:1".parse().unwrap()), None);
        assert_eq!(stand_ins.port(api), Some(port));
    }
}
