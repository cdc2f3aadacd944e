//! Serves an address that moves between machines, such as the servers' virtual IP.
//!
//! A client that waits for a response does not notice that the address has moved, until it sends something and the new
//! holder resets the connection. So a server closes such connections when it releases the address, and its kernel
//! probes them every second, in case the process is frozen.
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;

#[cfg(not(target_os = "linux"))]
pub(super) use nix::sys::socket::sockopt::TcpKeepAlive as TcpKeepIdle;
#[cfg(target_os = "linux")]
pub(super) use nix::sys::socket::sockopt::TcpKeepIdle;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::{Acceptor, SHARED_BACKLOG, Socket, accept};

/// The time before each TCP keepalive probe, in seconds.
const KEEPALIVE_S: u32 = 1;
/// Many, so that a client's connection survives a brief outage. Linux allows 127.
const KEEPALIVE_PROBES: u32 = 120;

/// A gateway's handle for a floating address. Clients are authenticated and authorized as on its own address.
#[derive(Clone)]
pub struct FloatingAddress {
    pub(super) own: SocketAddr,
    pub(super) acceptor: Acceptor,
    pub(super) listeners: TaskTracker,
}

impl FloatingAddress {
    /// Listens on `address`, which the machine need not have yet. The returned future serves it and never completes.
    ///
    /// # Errors
    /// The port is in use.
    pub fn listen(&self, address: SocketAddr) -> io::Result<impl Future<Output = Infallible> + Send + use<>> {
        let is_covered = self.own.ip().is_unspecified() && self.own.port() == address.port();
        let listener = (!is_covered).then(|| {
            let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
            socket.set_reuseaddr(true)?;
            // Elsewhere, `bind` fails unless the machine has the address.
            #[cfg(target_os = "linux")]
            setsockopt(&socket, sockopt::IpFreebind, &true)?;
            socket.bind(address)?;
            socket.listen(SHARED_BACKLOG)
        });
        let (listener, Self { acceptor, listeners, .. }) = (listener.transpose()?, self.clone());
        Ok(async move {
            if let Some(listener) = listener {
                let until = acceptor.end.leaving.clone();
                listeners.track_future(accept(Socket::new(listener), acceptor, until)).await;
            }
            std::future::pending().await
        })
    }

    /// Sets the address that the machine holds now, and closes the connections to the previous one.
    pub fn set_held(&self, address: Option<IpAddr>) {
        self.acceptor.end.floating.send_replace(address);
    }
}

/// Makes the kernel probe an idle connection every second. On a listener, this covers the connections in its backlog.
pub(super) fn probe_often(socket: &impl AsFd) {
    // The connection also works without it.
    let _ = setsockopt(socket, sockopt::KeepAlive, &true);
    let _ = setsockopt(socket, TcpKeepIdle, &KEEPALIVE_S);
    // Linux waits this long even after a probe that was answered.
    let _ = setsockopt(socket, sockopt::TcpKeepInterval, &KEEPALIVE_S);
    let _ = setsockopt(socket, sockopt::TcpKeepCount, &KEEPALIVE_PROBES);
}

/// Returns a future that resolves when the machine releases the address of `tcp`; never, if that does not float.
pub(super) fn released(tcp: &TcpStream, held: &watch::Sender<Option<IpAddr>>) -> impl Future<Output = ()> + use<> {
    let (mut held, local) = (held.subscribe(), tcp.local_addr().ok().map(|at| at.ip().to_canonical()));
    let floats = local.is_some() && *held.borrow() == local;
    if floats {
        probe_often(tcp);
    }
    async move {
        if !floats || held.wait_for(|held| *held != local).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
