//! Reaches name servers at link-local addresses such as `fe80::1%eth0`, which routers announce.
//!
//! hickory's configuration has no place for the interface, so `forward` gives it sockets that know the full address.
use std::io;
use std::net::{SocketAddr, SocketAddrV6};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hickory_resolver::net::runtime::{DnsUdpSocket, RuntimeProvider, TokioHandle, TokioRuntimeProvider, TokioTime};
use nix::net::if_::if_nametoindex;
use tokio::net::UdpSocket;

/// Parses the address in a `nameserver` line. Its interface is a number, or a name that must exist.
pub(super) fn parse(text: &str, port: u16) -> Option<SocketAddr> {
    let Some((ip, interface)) = text.split_once('%') else { return Some(SocketAddr::new(text.parse().ok()?, port)) };
    let scope = if_nametoindex(interface).ok().or_else(|| interface.parse().ok())?;
    Some(SocketAddrV6::new(ip.parse().ok()?, port, 0, scope).into())
}

/// Opens sockets to one server.
#[derive(Clone)]
pub(super) struct Sockets {
    server: SocketAddr,
    tokio: TokioRuntimeProvider,
}

impl Sockets {
    pub fn new(server: SocketAddr) -> Self {
        Self { server, tokio: TokioRuntimeProvider::default() }
    }
}

impl RuntimeProvider for Sockets {
    type Handle = TokioHandle;
    type Timer = TokioTime;
    type Udp = Udp;
    type Tcp = <TokioRuntimeProvider as RuntimeProvider>::Tcp;

    fn create_handle(&self) -> TokioHandle {
        self.tokio.create_handle()
    }

    fn connect_tcp(
        &self,
        _: SocketAddr,
        local: Option<SocketAddr>,
        timeout: Option<Duration>,
    ) -> BoxFuture<'static, io::Result<Self::Tcp>> {
        self.tokio.connect_tcp(self.server, local, timeout)
    }

    fn bind_udp(&self, local: SocketAddr, _: SocketAddr) -> BoxFuture<'static, io::Result<Udp>> {
        let server = self.server;
        Box::pin(async move { UdpSocket::bind(local).await.map(|socket| Udp { socket, server }) })
    }
}

pub(super) struct Udp {
    socket: UdpSocket,
    server: SocketAddr,
}

impl DnsUdpSocket for Udp {
    type Time = TokioTime;

    fn poll_recv_from(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<(usize, SocketAddr)>> {
        DnsUdpSocket::poll_recv_from(&self.socket, cx, buffer)
    }

    fn poll_send_to(&self, cx: &mut Context<'_>, buffer: &[u8], _: SocketAddr) -> Poll<io::Result<usize>> {
        self.socket.poll_send_to(cx, buffer, self.server)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_server_keeps_its_interface() {
        for (text, expected) in [
            ("192.0.2.1", "192.0.2.1:53"),
            ("2001:db8::1", "[2001:db8::1]:53"),
            ("fe80::1%lo", "[fe80::1%1]:53"),
            ("fe80::1%3", "[fe80::1%3]:53"),
        ] {
            assert_eq!(parse(text, 53), Some(expected.parse().unwrap()), "{text}");
        }
        assert_eq!(["fe80::1%missing0", "192.0.2.1%lo", "name"].map(|text| parse(text, 53)), [None; 3]);
    }
}
