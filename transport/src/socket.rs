//! The non-blocking UDP socket that [`UdpNetwork`](crate::UdpNetwork) creates for QUIC.
//!
//! It registers for write readiness only while the kernel's send buffer is full. tokio's socket stays registered, so
//! each packet that leaves the buffer wakes the transport thread, which on loopback means every packet.

use std::{
    io::{self, IoSliceMut},
    net::SocketAddr,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit, UdpSocketState},
};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::{
    io::{Interest, unix::AsyncFd},
    runtime::Handle,
};

/// The requested receive buffer size. The kernel roughly doubles it and caps it at `net.core.rmem_max`.
///
/// The usual 208 KiB holds a hundred packets, so the tail of a burst is lost whenever the transport thread waits for a
/// CPU, and QUIC takes 25 ms to notice. With a megabyte, bulk data queues ahead of urgent messages.
const RECEIVE_BUFFER_BYTES: usize = 1 << 18;
/// The requested size for each peer, if that is more in total. It holds about four small packets, so that all peers can
/// answer at once, as they do to a new leader.
const PEER_BUFFER_BYTES: usize = 2 << 10;

#[derive(Debug)]
pub(crate) struct UdpSocket {
    /// Registered for read readiness.
    io: AsyncFd<std::net::UdpSocket>,
    state: UdpSocketState,
    /// Whether the last send would have blocked, with no write readiness since.
    full: AtomicBool,
    runtime: Handle,
}

impl UdpSocket {
    /// Binds `addr`. Must be called inside the runtime that reads the socket.
    pub(crate) fn bind(addr: SocketAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
        // A smaller buffer only costs speed.
        let _ = socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
        socket.bind(&addr.into())?;
        socket.set_nonblocking(true)?;
        let socket = std::net::UdpSocket::from(socket);
        let state = UdpSocketState::new((&socket).into())?;
        let io = registered(socket, Interest::READABLE)?;
        Ok(Self { io, state, full: AtomicBool::new(false), runtime: Handle::current() })
    }

    /// Grows the receive buffer for this many peers.
    pub(crate) fn make_room(&self, peers: usize) {
        let (socket, bytes) = (self.io.get_ref(), peers.saturating_mul(PEER_BUFFER_BYTES));
        if bytes <= RECEIVE_BUFFER_BYTES {
            return;
        }
        // With `CAP_NET_ADMIN`, this ignores `net.core.rmem_max`.
        #[cfg(target_os = "linux")]
        if rustix::net::sockopt::set_socket_recv_buffer_size_force(socket, bytes).is_ok() {
            return;
        }
        let _ = SockRef::from(socket).set_recv_buffer_size(bytes);
    }
}

/// Registers a descriptor with the current runtime.
#[expect(
    deprecated,
    reason = "its replacement is unsafe because a type may close its descriptor while registered; ours cannot"
)]
fn registered<T: Into<OwnedFd> + AsRawFd>(of: T, interest: Interest) -> io::Result<AsyncFd<T>> {
    AsyncFd::with_interest(of, interest)
}

impl AsyncUdpSocket for UdpSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable { socket: self, registered: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let sent = self.state.send(self.io.get_ref().into(), transmit);
        if matches!(&sent, Err(error) if error.kind() == io::ErrorKind::WouldBlock) {
            self.full.store(true, Ordering::Release);
        }
        sent
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut readable = ready!(self.io.poll_read_ready(cx))?;
            if let Ok(received) = readable.try_io(|io| self.state.recv(io.get_ref().into(), bufs, meta)) {
                return Poll::Ready(received);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.get_ref().local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }
}

/// Notifies one sender when the socket is writable again.
#[derive(Debug)]
struct Writable {
    socket: Arc<UdpSocket>,
    /// A duplicate of the socket, registered for write readiness only while the buffer is full.
    registered: Option<AsyncFd<OwnedFd>>,
}

impl UdpPoller for Writable {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.socket.full.load(Ordering::Acquire) {
            let registered = match &mut this.registered {
                Some(registered) => registered,
                none => {
                    let _entered = this.socket.runtime.enter();
                    let copy = this.socket.io.get_ref().as_fd().try_clone_to_owned()?;
                    none.insert(registered(copy, Interest::WRITABLE)?)
                }
            };
            // If another sender fills the buffer again, the next send will detect it.
            drop(ready!(registered.poll_write_ready(cx))?);
            this.socket.full.store(false, Ordering::Release);
        }
        this.registered = None;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, time::Duration};

    use super::*;

    #[tokio::test]
    async fn blocked_senders_are_woken_when_socket_is_writable() {
        let socket = Arc::new(UdpSocket::bind(([127, 0, 0, 1], 0).into()).expect("a port"));
        let mut pollers = [socket.clone().create_io_poller(), socket.clone().create_io_poller()];
        socket.full.store(true, Ordering::Release);
        for poller in &mut pollers {
            // The socket is writable, which the first poll reports.
            let writable = poll_fn(|cx| poller.as_mut().poll_writable(cx));
            tokio::time::timeout(Duration::from_secs(60), writable).await.expect("told").expect("no error");
            assert!(!socket.full.load(Ordering::Acquire));
        }
    }

    /// Counts how often an otherwise idle thread wakes up while packets are sent.
    #[test]
    fn successful_send_wakes_no_task() {
        const PACKETS: u64 = 100;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let (socket, metrics) = {
            let _entered = runtime.enter();
            (Arc::new(UdpSocket::bind(([127, 0, 0, 1], 0).into()).expect("a port")), runtime.metrics())
        };
        let reader = socket.clone();
        let reading = std::thread::spawn(move || {
            runtime.block_on(poll_fn(|cx| {
                let (mut buffer, mut meta) = ([0; 16], [RecvMeta::default()]);
                let mut buffers = [IoSliceMut::new(&mut buffer)];
                reader.poll_recv(cx, &mut buffers, &mut meta).map_ok(|_| meta[0].len)
            }))
        });
        let other = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
        let transmit = |contents| Transmit {
            destination: other.local_addr().expect("bound"),
            ecn: None,
            contents,
            segment_size: None,
            src_ip: None,
        };
        while metrics.worker_park_count(0) == 0 {
            std::thread::yield_now();
        }
        let before = metrics.worker_park_count(0);
        for _ in 0..PACKETS {
            socket.try_send(&transmit(b"out")).expect("room");
            // Once it is received here, the packet has left the sender.
            other.recv(&mut [0; 16]).expect("arrives");
        }
        let woken = metrics.worker_park_count(0) - before;
        assert!(woken < PACKETS / 2, "woken {woken} times for {PACKETS} packets");
        // The thread still wakes up for incoming packets.
        other.send_to(b"in", socket.local_addr().expect("bound")).expect("room");
        assert_eq!(reading.join().expect("no panic").expect("no error"), 2);
    }
}
