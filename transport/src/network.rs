//! The [`Network`] abstraction, through which every socket is created. A simulation supplies its own implementation.

use std::{
    future::Future,
    io::{self, IoSliceMut},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use futures::future::BoxFuture;
use quinn::{
    AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use tokio::{runtime::Handle, time::Sleep};

use crate::driven::Driven;

/// How long to wait for a machine to report that a port is closed.
const REFUSAL_MAX: Duration = Duration::from_millis(50);

/// Receives the number of a transport's peers whenever it grows. See [`Network::bind_for_peers`].
pub type OnPeers = Box<dyn Fn(usize) + Send + Sync>;

/// Creates the socket that a transport sends and receives packets on.
pub trait Network: std::fmt::Debug + Send + Sync + 'static {
    /// Binds `addr`; called once, inside the runtime that the transport runs on.
    fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>>;

    /// Like [`Network::bind`], for a socket whose buffers grow with the number of peers.
    fn bind_for_peers(&self, addr: SocketAddr) -> io::Result<(Arc<dyn AsyncUdpSocket>, OnPeers)> {
        Ok((self.bind(addr)?, Box::new(|_| {})))
    }

    /// Returns whether the machine at `addr` reports that the port is closed. See
    /// [`Transport::is_refused`](crate::Transport::is_refused).
    fn is_refused(&self, _addr: SocketAddr) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }
}

/// The operating system's UDP.
#[derive(Clone, Copy, Debug, Default)]
pub struct UdpNetwork;

impl Network for UdpNetwork {
    fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        #[cfg(unix)]
        return Ok(Arc::new(crate::socket::UdpSocket::bind(addr)?));
        #[cfg(not(unix))]
        TokioRuntime.wrap_udp_socket(std::net::UdpSocket::bind(addr)?)
    }

    #[cfg(unix)]
    fn bind_for_peers(&self, addr: SocketAddr) -> io::Result<(Arc<dyn AsyncUdpSocket>, OnPeers)> {
        let socket = Arc::new(crate::socket::UdpSocket::bind(addr)?);
        // Weak, so that a closed transport releases its port.
        let weak = Arc::downgrade(&socket);
        let grow = move |peers| {
            if let Some(socket) = weak.upgrade() {
                socket.make_room(peers);
            }
        };
        Ok((socket, Box::new(grow)))
    }

    fn is_refused(&self, addr: SocketAddr) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            let answer = tokio::time::timeout(REFUSAL_MAX, knock(addr)).await;
            matches!(answer, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
        })
    }
}

/// Sends a non-QUIC packet, which a listener would ignore, and waits for an error in response.
async fn knock(addr: SocketAddr) -> io::Result<()> {
    let own: IpAddr = if addr.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = tokio::net::UdpSocket::bind((own, 0)).await?;
    // Only a connected UDP socket reports that its packet was refused.
    socket.connect(addr).await?;
    socket.send(&[0]).await?;
    socket.recv(&mut [0]).await.map(|_| ())
}

/// Runs QUIC's timers and tasks on one runtime, whichever thread creates them.
#[derive(Debug)]
pub(crate) struct DriverRuntime {
    pub(crate) handle: Handle,
    /// Whether other threads may poll the tasks. False in a simulation, where a node runs entirely on its own runtime.
    pub(crate) shared: bool,
}

impl Runtime for DriverRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        let _entered = self.handle.enter();
        Box::pin(LazyTimer { sleep: Box::pin(tokio::time::sleep_until(at.into())), at: at.into() })
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        if self.shared {
            Driven::spawn(&self.handle, future);
        } else {
            self.handle.spawn(future);
        }
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let _entered = self.handle.enter();
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }
}

/// A timer that is not rescheduled when it is postponed, and instead fires early once. QUIC moves its timers back and
/// forth with every packet, and moving one ahead of all others wakes the runtime's thread, which is usually not the
/// sending thread.
#[derive(Debug)]
struct LazyTimer {
    /// Never later than `at`.
    sleep: Pin<Box<Sleep>>,
    at: tokio::time::Instant,
}

impl AsyncTimer for LazyTimer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        self.at = at.into();
        if self.at < self.sleep.deadline() {
            self.sleep.as_mut().reset(at.into());
        }
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(Future::poll(self.sleep.as_mut(), cx));
            if self.sleep.deadline() >= self.at || tokio::time::Instant::now() >= self.at {
                return Poll::Ready(());
            }
            let at = self.at;
            self.sleep.as_mut().reset(at);
        }
    }
}

/// Replaces the socket of a stopped endpoint. Handlers that hold the transport may keep the endpoint alive, and it must
/// not keep the address in use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClosedSocket(pub(crate) SocketAddr);

impl AsyncUdpSocket for ClosedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(*self)
    }

    fn try_send(&self, _: &Transmit<'_>) -> io::Result<()> {
        Ok(())
    }

    fn poll_recv(&self, _: &mut Context<'_>, _: &mut [IoSliceMut<'_>], _: &mut [RecvMeta]) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.0)
    }
}

impl UdpPoller for ClosedSocket {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn closed_port_is_detected_as_refused_and_silent_port_is_not() {
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
        let addr = socket.local_addr().expect("bound");
        assert!(!UdpNetwork.is_refused(addr).await);
        // The socket now receives only from itself. It keeps the port, so that the probe cannot reach another process.
        socket.connect(addr).expect("its own address");
        assert!(UdpNetwork.is_refused(addr).await);
    }
}
