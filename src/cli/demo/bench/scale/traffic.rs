//! The network of the light agents, which counts their traffic.
//!
//! ```text
//!   agent ◀── UDP ──▶ server          agent ◀── a queue in memory ──▶ agent
//! ```
//! Packets between agents cost the servers nothing, but the kernel would fill the machine with them. The traffic with a
//! server is counted at the agents' sockets, which works while that server is overloaded or dead.
//!
//! The sockets also keep an agent small. For a socket that receives many packets at once, QUIC allocates 3 MiB of
//! buffers. These sockets receive into one buffer per thread, and pass on single packets.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::ops::Sub;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use parking_lot::{Mutex, RwLock};
use phalanx_transport::udp::{RecvMeta, Transmit};
use phalanx_transport::{AsyncUdpSocket, Network, UdpNetwork, UdpPoller};
use tokio::sync::mpsc;

/// The packets from other agents that may wait for one agent, each of at most 1,500 bytes. Further ones are lost, as in
/// a full socket buffer.
const QUEUE_PACKETS: usize = 128;
/// QUIC sends at most this many packets at once, and offers 32 buffers.
const BURST_PACKETS: usize = 10;

thread_local! {
    /// Holds the largest UDP datagram.
    static RECEIVED: RefCell<Vec<u8>> = RefCell::new(vec![0; 1 << 16]);
}

/// An amount of traffic. The bytes are UDP payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    pub bytes: u64,
    pub packets: u64,
}

impl Sub for Volume {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self { bytes: self.bytes - earlier.bytes, packets: self.packets - earlier.packets }
    }
}

/// The [`Network`] that all agents share.
#[derive(Clone, Debug)]
pub struct Traffic(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    servers: Vec<(SocketAddr, Counter)>,
    between_agents: Counter,
    queues: RwLock<HashMap<SocketAddr, mpsc::Sender<Packet>>>,
}

impl Traffic {
    pub fn new(servers: impl Iterator<Item = SocketAddr>) -> Self {
        let servers = servers.map(|server| (server, Counter::default())).collect();
        Self(Arc::new(Shared { servers, between_agents: Counter::default(), queues: RwLock::default() }))
    }

    /// What the agents have exchanged with a server, in both directions.
    pub fn with(&self, server: SocketAddr) -> Volume {
        self.counter(server).map(Counter::total).unwrap_or_default()
    }

    /// What the agents have sent to each other.
    pub fn between_agents(&self) -> Volume {
        self.0.between_agents.total()
    }

    fn counter(&self, server: SocketAddr) -> Option<&Counter> {
        self.0.servers.iter().find(|(address, _)| *address == server).map(|(_, counter)| counter)
    }
}

impl Network for Traffic {
    fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let udp = UdpNetwork.bind(addr)?;
        let address = udp.local_addr()?;

        // Replaces the queue of a dead agent that had the same port.
        let (sender, queue) = mpsc::channel(QUEUE_PACKETS);
        self.0.queues.write().insert(address, sender);
        Ok(Arc::new(Socket { udp, address, queue: Mutex::new(queue), traffic: self.clone() }))
    }
}

#[derive(Debug, Default)]
struct Counter {
    bytes: AtomicU64,
    packets: AtomicU64,
}

impl Counter {
    /// One system call can carry many packets of `packet_bytes` each.
    fn add(&self, bytes: usize, packet_bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Relaxed);
        self.packets.fetch_add(bytes.div_ceil(packet_bytes.max(1)) as u64, Relaxed);
    }

    fn total(&self) -> Volume {
        Volume { bytes: self.bytes.load(Relaxed), packets: self.packets.load(Relaxed) }
    }
}

#[derive(Debug)]
struct Packet {
    contents: Box<[u8]>,
    meta: RecvMeta,
}

#[derive(Debug)]
struct Socket {
    udp: Arc<dyn AsyncUdpSocket>,
    address: SocketAddr,
    queue: Mutex<mpsc::Receiver<Packet>>,
    traffic: Traffic,
}

impl Socket {
    fn poll_udp(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        RECEIVED.with_borrow_mut(|data| -> Poll<io::Result<usize>> {
            let mut received = [RecvMeta::default()];
            ready!(self.udp.poll_recv(cx, &mut [IoSliceMut::new(data.as_mut_slice())], &mut received))?;
            let [received] = received;
            if let Some(counter) = self.traffic.counter(received.addr) {
                counter.add(received.len, received.stride);
            }

            let mut count = 0;
            for (packet, buf) in data[..received.len].chunks(received.stride.max(1)).zip(bufs.iter_mut()) {
                meta[count] = deliver(packet, received, buf);
                count += 1;
            }
            Poll::Ready(Ok(count))
        })
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.udp.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let bytes = transmit.contents.len();
        let packet_bytes = transmit.segment_size.unwrap_or(bytes).max(1);
        if let Some(counter) = self.traffic.counter(transmit.destination) {
            self.udp.try_send(transmit)?;
            counter.add(bytes, packet_bytes);
            return Ok(());
        }

        self.traffic.0.between_agents.add(bytes, packet_bytes);
        if let Some(queue) = self.traffic.0.queues.read().get(&transmit.destination) {
            let meta = RecvMeta { addr: self.address, ecn: transmit.ecn, ..RecvMeta::default() };
            for contents in transmit.contents.chunks(packet_bytes) {
                // The packet is lost if the queue is full or the agent is dead.
                let _ = queue.try_send(Packet { contents: contents.into(), meta });
            }
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // Read both sources each time. A busy endpoint reads only once per turn, and one source would starve the other.
        let mut count = 0;
        while (count == 0 || count + BURST_PACKETS <= bufs.len())
            && let Poll::Ready(received) = self.poll_udp(cx, &mut bufs[count..], &mut meta[count..])?
        {
            count += received;
        }

        let mut queue = self.queue.lock();
        while count < bufs.len()
            && let Poll::Ready(Some(packet)) = queue.poll_recv(cx)
        {
            meta[count] = deliver(&packet.contents, packet.meta, &mut bufs[count]);
            count += 1;
        }

        if count > 0 { Poll::Ready(Ok(count)) } else { Poll::Pending }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.udp.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        1
    }
}

/// Copies one packet into `buf`, and returns its description.
fn deliver(packet: &[u8], meta: RecvMeta, buf: &mut [u8]) -> RecvMeta {
    let len = packet.len().min(buf.len());
    buf[..len].copy_from_slice(&packet[..len]);
    RecvMeta { len, stride: len, ..meta }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::FutureExt;

    use super::*;

    fn send(from: &dyn AsyncUdpSocket, destination: SocketAddr, contents: &[u8]) {
        let transmit = Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None };
        from.try_send(&transmit).expect("sent");
    }

    /// Returns the sender and the size of a packet that is already waiting.
    fn receive(socket: &dyn AsyncUdpSocket) -> Option<(SocketAddr, usize)> {
        let mut buffer = [0; 16];
        let mut meta = [RecvMeta::default()];
        let received = poll_fn(|cx| socket.poll_recv(cx, &mut [IoSliceMut::new(&mut buffer)], &mut meta));
        tokio::task::unconstrained(received).now_or_never()?.expect("received");
        Some((meta[0].addr, meta[0].len))
    }

    #[tokio::test]
    async fn servers_get_udp_and_agents_a_bounded_queue() {
        let server = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let server_address = server.local_addr().expect("bound");
        let traffic = Traffic::new([server_address].into_iter());
        let [one, other] = [(); 2].map(|()| traffic.bind(([127, 0, 0, 1], 0).into()).expect("a port"));
        let one_address = one.local_addr().expect("bound");

        send(&*one, server_address, b"lease");
        assert_eq!(server.recv_from(&mut [0; 16]).await.expect("received"), (5, one_address));

        for _ in 0..=QUEUE_PACKETS {
            send(&*one, other.local_addr().expect("bound"), b"hi");
        }
        let received: Vec<_> = std::iter::from_fn(|| receive(&*other)).collect();
        assert_eq!(received, [(one_address, 2); QUEUE_PACKETS]);

        let sent = QUEUE_PACKETS as u64 + 1;
        assert_eq!(traffic.between_agents(), Volume { bytes: 2 * sent, packets: sent });
        assert_eq!(traffic.with(server_address), Volume { bytes: 5, packets: 1 });
    }
}
