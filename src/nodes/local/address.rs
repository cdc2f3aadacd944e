//! Where a server can be reached from its own machine while that lacks the server's address.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use crate::layout::{NodeDir, api_address};

/// Returns whether `ip` is not an address of this machine. Always false if the machine allows non-local binds.
pub fn is_elsewhere(ip: IpAddr) -> bool {
    let here = UdpSocket::bind((ip.to_canonical(), 0));
    here.is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Returns where a server listens while its machine lacks the address `api`.
pub fn fallback(api: SocketAddr) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, api.port()).into()
}

/// Returns whether something on this machine listens at the API address of the server in `dir`.
pub(crate) async fn is_api_open(dir: &NodeDir) -> bool {
    let Some(api) = dir.known().ok().flatten().and_then(|node| api_address(&node.member)) else { return false };
    let here = if is_elsewhere(api.ip()) { fallback(api) } else { api };
    tokio::net::TcpStream::connect(here).await.is_ok()
}
