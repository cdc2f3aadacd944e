//! Counts the UDP traffic between the agents and each server, at the agents' sockets.
//!
//! Reading it costs the servers nothing, and works while they are overloaded or dead.
//!
//! The sockets also keep an agent small. For a socket that receives many packets at once, QUIC allocates 3 MiB of
//! buffers. These sockets receive into one buffer per thread, and pass on single packets.

use std::cell::RefCell;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use phalanx_transport::udp::{RecvMeta, Transmit};
use phalanx_transport::{AsyncUdpSocket, Network, UdpNetwork, UdpPoller};

thread_local! {
    /// Holds the largest UDP datagram.
    static RECEIVED: RefCell<Vec<u8>> = RefCell::new(vec![0; 1 << 16]);
}

/// A [`Network`] that counts what its sockets exchange with the servers, in both directions.
#[derive(Clone, Debug)]
pub struct Traffic(Arc<[Counter]>);

#[derive(Debug)]
struct Counter {
    server: SocketAddr,
    bytes: AtomicU64,
    packets: AtomicU64,
}

impl Traffic {
    pub fn new(servers: impl Iterator<Item = SocketAddr>) -> Self {
        Self(servers.map(|server| Counter { server, bytes: AtomicU64::new(0), packets: AtomicU64::new(0) }).collect())
    }

    /// The payload bytes and the packets so far.
    pub fn with(&self, server: SocketAddr) -> (u64, u64) {
        self.counter(server).map_or((0, 0), |of| (of.bytes.load(Ordering::Relaxed), of.packets.load(Ordering::Relaxed)))
    }

    /// One system call can carry many packets of `packet_bytes` each.
    fn count(&self, server: SocketAddr, bytes: usize, packet_bytes: usize) {
        if let Some(counter) = self.counter(server) {
            counter.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
            counter.packets.fetch_add(bytes.div_ceil(packet_bytes.max(1)) as u64, Ordering::Relaxed);
        }
    }

    fn counter(&self, server: SocketAddr) -> Option<&Counter> {
        self.0.iter().find(|counter| counter.server == server)
    }
}

impl Network for Traffic {
    fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(Socket { inner: UdpNetwork.bind(addr)?, traffic: self.clone() }))
    }
}

#[derive(Debug)]
struct Socket {
    inner: Arc<dyn AsyncUdpSocket>,
    traffic: Traffic,
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.inner.try_send(transmit)?;
        let bytes = transmit.contents.len();
        self.traffic.count(transmit.destination, bytes, transmit.segment_size.unwrap_or(bytes));
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        RECEIVED.with_borrow_mut(|data| -> Poll<io::Result<usize>> {
            let mut received = [RecvMeta::default()];
            ready!(self.inner.poll_recv(cx, &mut [IoSliceMut::new(data.as_mut_slice())], &mut received))?;
            let [received] = received;
            self.traffic.count(received.addr, received.len, received.stride);
            // QUIC sends at most 10 packets at once, and offers 32 buffers.
            let mut count = 0;
            for (packet, buf) in data[..received.len].chunks(received.stride.max(1)).zip(bufs.iter_mut()) {
                let len = packet.len().min(buf.len());
                buf[..len].copy_from_slice(&packet[..len]);
                meta[count] = RecvMeta { len, stride: len, ..received };
                count += 1;
            }
            Poll::Ready(Ok(count))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        1
    }
}
