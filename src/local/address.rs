//! Where a server can be reached from its own machine while that lacks the server's address.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

/// Returns whether `ip` is not an address of this machine. Always false if the machine allows non-local binds.
pub fn is_elsewhere(ip: IpAddr) -> bool {
    let here = UdpSocket::bind((ip.to_canonical(), 0));
    here.is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Returns where a server listens while its machine lacks the address `api`.
pub fn fallback(api: SocketAddr) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, api.port()).into()
}
