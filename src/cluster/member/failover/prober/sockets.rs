//! Sends one probe at a time. A reply does not show which machine has sent it.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::time::Duration;

use phalanx_failover::single::{Reply, Silence};
use phalanx_gateway::is_remote;
use phalanx_network::ping;
use tokio::io::Interest;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

/// Returns the reply, and the connection if it was accepted.
pub(super) async fn connect(port: SocketAddr, wait: Duration) -> (Reply, Option<TcpStream>) {
    match timeout(wait, TcpStream::connect(port)).await {
        Ok(Ok(stream)) => (Reply::Accepted, Some(stream)),
        Ok(Err(error)) => (reply_of(&error), None),
        Err(_) => (Reply::None, None),
    }
}

pub(super) async fn answers_ping(ip: IpAddr) -> bool {
    matches!(timeout(Silence::ROUND, ping(ip)).await, Ok(Ok(())))
}

/// Every firewall admits the transport's port, where the kernel refuses datagrams while the node's process is down.
pub(super) async fn refuses(transport: SocketAddr) -> bool {
    let exchange = async {
        let any: IpAddr = if transport.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0)).await?;
        socket.connect(transport).await?;
        socket.send(&[0]).await?;

        socket.ready(Interest::ERROR).await?;
        socket.take_error()
    };

    match timeout(Silence::ROUND, exchange).await {
        Ok(Ok(Some(error)) | Err(error)) => reply_of(&error) != Reply::None,
        Ok(Ok(None)) | Err(_) => false,
    }
}

/// Probes another node's pod range for the leader. The result comes with the first answer, within the leader's round.
pub(crate) fn range_answers(address: SocketAddr) -> Pin<Box<dyn Future<Output = bool> + Send>> {
    Box::pin(async move {
        if !is_remote(address.ip()) {
            return false;
        }

        tokio::select! {
            true = answers_ping(address.ip()) => true,
            true = refuses(address) => true,
            else => false,
        }
    })
}

fn reply_of(error: &io::Error) -> Reply {
    match error.kind() {
        ErrorKind::ConnectionRefused => Reply::Refused,
        // This machine's own shortage says nothing about the other, so it must not count as silence.
        _ if phalanx_sys::open_files::is_exhausted(error) => Reply::Reacted,
        _ => Reply::None,
    }
}
