//! Asks a machine's kernel for an ICMP echo, which the usual host firewalls admit.
use std::io;
use std::net::IpAddr;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

/// Empty echo requests (RFC 792 and RFC 4443). The kernel computes the checksum of the second.
const REQUEST_V4: [u8; 8] = [8, 0, 0xf7, 0xff, 0, 0, 0, 0];
const REQUEST_V6: [u8; 8] = [128, 0, 0, 0, 0, 0, 0, 0];

/// Sends one request, and resolves when any ICMP message arrives from the machine.
///
/// # Errors
/// There is no route, or this process has neither `CAP_NET_RAW` nor a group in `net.ipv4.ping_group_range`.
pub async fn ping(machine: IpAddr) -> io::Result<()> {
    let (domain, protocol, request) = match machine {
        IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4, REQUEST_V4),
        IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6, REQUEST_V6),
    };
    let open = |kind| Socket::new(domain, kind, Some(protocol));
    let socket = open(Type::DGRAM).or_else(|_| open(Type::RAW))?;
    socket.set_nonblocking(true)?;

    // Both kinds of socket use the system calls of UDP.
    let socket = UdpSocket::from_std(socket.into())?;
    socket.send_to(&request, (machine, 0)).await?;

    while socket.recv_from(&mut [0]).await?.1.ip() != machine {}
    Ok(())
}
