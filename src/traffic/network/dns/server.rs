//! The DNS server. It serves UDP and TCP on one address, answers from the zone, and forwards all other queries.
//!
//! Started by the data plane or by the agent's `services` actor, and stopped when it is dropped.
mod handler;
mod tcp;
mod udp;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::handler::Handler;
use super::forward::{Forwarder, QUERY_TIMEOUT, Upstreams};
use super::zone::Zone;
use crate::ListenerLink;

/// How long [`DnsServer::finish`] waits at most. Clients have given up by then.
const FINISH_TIMEOUT: Duration = QUERY_TIMEOUT.saturating_add(Duration::from_secs(1));
/// The number of attempts to find a port that is free for both UDP and TCP.
const PORT_TRIES: usize = 16;

/// The DNS server could not be started.
#[derive(Debug, thiserror::Error)]
#[error("the resolver cannot listen on {addr}: {source}")]
pub struct DnsError {
    addr: SocketAddr,
    source: io::Error,
}

/// A running DNS server.
pub struct DnsServer {
    addr: SocketAddr,
    listeners: [JoinHandle<()>; 2],
    handler: Arc<Handler>,
    finishing: CancellationToken,
}

/// The non-blocking sockets of a server, on one address.
pub struct DnsSockets {
    pub udp: std::net::UdpSocket,
    pub tcp: std::net::TcpListener,
}

impl DnsSockets {
    /// Binds `addr`; port 0 picks a free port.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn bind(addr: SocketAddr) -> Result<Self, DnsError> {
        bind(addr).map_err(|source| DnsError { addr, source })
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.listeners.iter().for_each(JoinHandle::abort);
    }
}

impl DnsServer {
    /// Listens on `addr`; port 0 picks a free port. `never` lists addresses that lead back to this server (those of the
    /// DNS Service), which are never used as upstreams.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn start(
        addr: SocketAddr,
        zone: Arc<RwLock<Zone>>,
        upstreams: Upstreams,
        never: Vec<IpAddr>,
    ) -> Result<Self, DnsError> {
        Self::start_linked(addr, zone, upstreams, never, ListenerLink::default()).await
    }

    /// Like [`DnsServer::start`], and reports the panics of its listeners to `link`.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn start_linked(
        addr: SocketAddr,
        zone: Arc<RwLock<Zone>>,
        upstreams: Upstreams,
        never: Vec<IpAddr>,
        link: ListenerLink,
    ) -> Result<Self, DnsError> {
        let sockets = DnsSockets::bind(addr)?;
        Self::serve(sockets, zone, upstreams, never, &link).map_err(|source| DnsError { addr, source })
    }

    /// Like [`DnsServer::start_linked`], on sockets that another process may share. Runs on the current runtime.
    ///
    /// # Errors
    /// The sockets are unusable.
    pub fn serve(
        sockets: DnsSockets,
        zone: Arc<RwLock<Zone>>,
        upstreams: Upstreams,
        mut never: Vec<IpAddr>,
        link: &ListenerLink,
    ) -> io::Result<Self> {
        let udp = Arc::new(UdpSocket::from_std(sockets.udp)?);
        let tcp = Arc::new(TcpListener::from_std(sockets.tcp)?);
        let addr = tcp.local_addr()?;
        if addr.port() == 53 {
            never.push(addr.ip());
        }

        let handler = Arc::new(Handler { zone, forwarder: Forwarder::new(upstreams, never) });
        let finishing = CancellationToken::new();
        let receive = {
            let handler = handler.clone();
            let finishing = finishing.clone();
            move || udp::receive(udp.clone(), handler.clone(), finishing.clone())
        };
        let accept = {
            let handler = handler.clone();
            let finishing = finishing.clone();
            move || tcp::accept(tcp.clone(), handler.clone(), tcp::CONNECTIONS_MAX, finishing.clone())
        };

        let runtime = Handle::current();
        let listeners = [link.start(&runtime, "UDP DNS", receive), link.start(&runtime, "TCP DNS", accept)];
        Ok(Self { addr, listeners, handler, finishing })
    }

    /// Replaces the upstream servers that the server was started with, for all further queries.
    pub fn set_upstreams(&self, upstreams: Upstreams) {
        self.handler.forwarder.set_upstreams(upstreams);
    }

    /// Stops receiving at once, which leaves the sockets to another process. Returns when the queries that were already
    /// received are answered.
    pub async fn finish(mut self) {
        self.finishing.cancel();
        let _ = tokio::time::timeout(FINISH_TIMEOUT, futures::future::join_all(&mut self.listeners)).await;
    }

    /// The UDP and TCP address of the server.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }
}

/// The TCP listen backlog.
const BACKLOG: i32 = 128;

/// Binds even if the host does not have the address yet: the gateway address appears only with the first pod.
fn socket(addr: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), kind, None)?;
    if addr.is_ipv4() {
        socket.set_freebind_v4(true)?;
    }
    if kind == Type::STREAM {
        socket.set_reuse_address(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(socket)
}

fn bind(addr: SocketAddr) -> io::Result<DnsSockets> {
    let mut tries = 0;
    loop {
        let tcp = socket(addr, Type::STREAM)?;
        tcp.listen(BACKLOG)?;
        let tcp = std::net::TcpListener::from(tcp);
        match socket(tcp.local_addr()?, Type::DGRAM) {
            Ok(udp) => return Ok(DnsSockets { udp: udp.into(), tcp }),
            Err(error) if addr.port() == 0 && tries < PORT_TRIES && error.kind() == io::ErrorKind::AddrInUse => {
                tries += 1
            }
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests;
