//! Simulated UDP for the real transport, with the same network faults as in-memory messages.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use phalanx_store::ServerId;
use phalanx_transport::udp::{RecvMeta, Transmit};
use phalanx_transport::{AsyncUdpSocket, Network, StartError, Transport, UdpPoller};
use phalanx_transport_sim::{AlwaysWritable, Authority};
use tokio::runtime::Handle;

use crate::servers::{CLUSTER, name};
use crate::weather::Weather;

const PORT: u16 = 7_443;
/// The capacity of a socket's receive buffer, in packets.
const SOCKET_PACKETS_MAX: usize = 4_096;

/// Returns the address of a server or node. Each has its own machine.
pub fn addr(id: ServerId) -> SocketAddr {
    let [.., high, low] = id.to_be_bytes();
    SocketAddr::from(([10, 0, high, low], PORT))
}

fn machine(addr: SocketAddr) -> Option<ServerId> {
    let IpAddr::V4(ip) = addr.ip() else { return None };
    let [_, _, high, low] = ip.octets();
    Some(u16::from_be_bytes([high, low]).into())
}

/// Starts the real transport for each machine. Clones share the network.
#[derive(Clone)]
pub struct Wires {
    packets: Packets,
    authority: Authority,
    seed: u64,
}

impl Wires {
    pub fn new(weather: Weather, seed: u64) -> Wires {
        let packets = Packets { weather, sockets: Arc::default() };
        Wires { packets, authority: Authority::new(CLUSTER), seed }
    }

    /// Starts the transport for one boot of a machine.
    pub fn start(&self, id: ServerId, boot: u64) -> Result<Transport, StartError> {
        let mut config = phalanx_transport_sim::config(&self.authority, &name(id), boot, self.seed);
        config.network = Arc::new(Host { id, packets: self.packets.clone() });
        Transport::start(config)
    }
}

#[derive(Clone)]
struct Packets {
    weather: Weather,
    sockets: Arc<Mutex<BTreeMap<ServerId, Arc<Mutex<Inbox>>>>>,
}

/// A machine's unread packets.
#[derive(Default)]
struct Inbox {
    packets: VecDeque<(SocketAddr, Vec<u8>)>,
    reader: Option<Waker>,
}

impl Packets {
    async fn carry(self, from: ServerId, to: ServerId, packet: Vec<u8>) {
        if !self.weather.travel(from, to).await {
            return;
        }
        let Some(inbox) = self.sockets.lock().get(&to).cloned() else { return };
        let reader = {
            let mut inbox = inbox.lock();
            if inbox.packets.len() < SOCKET_PACKETS_MAX {
                inbox.packets.push_back((addr(from), packet));
            }
            inbox.reader.take()
        };
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

struct Host {
    id: ServerId,
    packets: Packets,
}

impl Network for Host {
    fn bind(&self, _: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let inbox = Arc::<Mutex<Inbox>>::default();
        // Discards the packets for the previous boot.
        self.packets.sockets.lock().insert(self.id, inbox.clone());
        Ok(Arc::new(Socket { id: self.id, packets: self.packets.clone(), inbox, runtime: Handle::current() }))
    }
}

struct Socket {
    id: ServerId,
    packets: Packets,
    inbox: Arc<Mutex<Inbox>>,
    runtime: Handle,
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // As with real UDP, a packet to an unknown address is dropped silently.
        let Some(to) = machine(transmit.destination) else { return Ok(()) };
        let segment_bytes = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        for packet in transmit.contents.chunks(segment_bytes) {
            self.runtime.spawn(self.packets.clone().carry(self.id, to, packet.to_vec()));
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbox = self.inbox.lock();
        let Some((from, packet)) = inbox.packets.pop_front() else {
            inbox.reader = Some(cx.waker().clone());
            return Poll::Pending;
        };
        let len = packet.len().min(bufs[0].len());
        bufs[0][..len].copy_from_slice(&packet[..len]);
        meta[0] = RecvMeta { addr: from, len, stride: len, ecn: None, dst_ip: None };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(addr(self.id))
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Host({})", self.id)
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Socket({})", addr(self.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_found_by_its_address() {
        for id in [1, 255, 256, 65_535] {
            assert_eq!(machine(addr(id)), Some(id));
        }
    }
}
