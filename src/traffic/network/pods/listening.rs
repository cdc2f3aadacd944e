//! Lists the sockets that listen in a pod's network, from the kernel's tables. Never connects to them.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use phalanx_api::reports::{Protocol, Socket};
use socket2::{Domain, Type};

/// Returns the listening sockets for which `is_wanted` holds, in the network namespace at a path, or else in the
/// machine's. A socket for both IP families is listed once for each.
///
/// # Errors
/// The namespace no longer exists, or the system has no such tables.
pub async fn listening(
    namespace: Option<PathBuf>,
    is_wanted: impl Fn(&Socket) -> bool + Send + 'static,
) -> io::Result<BTreeSet<Socket>> {
    match namespace {
        Some(path) => super::namespace::within(&File::open(path)?, move || read(is_wanted)).await?,
        None => phalanx_sys::spawn_blocking(move || read(is_wanted)).await?,
    }
}

fn read(is_wanted: impl Fn(&Socket) -> bool) -> io::Result<BTreeSet<Socket>> {
    let mut found = BTreeSet::new();
    for (table, protocol) in TABLES {
        let file = match File::open(format!("/proc/thread-self/net/{table}")) {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound && table.ends_with('6') => continue,
            file => file?,
        };

        for line in BufReader::new(file).lines().take(ROWS_MAX) {
            found.extend(parse(&line?, protocol).filter(&is_wanted));
        }
    }

    let twins: Vec<Socket> = found.iter().filter_map(ipv4_twin).collect();
    found.extend(twins);
    Ok(found)
}

/// Parses a row such as `0: 0100007F:1F40 00000000:0000 0A ...`, if its socket listens.
fn parse(row: &str, protocol: Protocol) -> Option<Socket> {
    let mut columns = row.split_whitespace();
    let (ip, port) = columns.nth(1)?.split_once(':')?;
    let state = if protocol == Protocol::Tcp { TCP_LISTEN } else { UDP_UNCONNECTED };
    if columns.nth(1)? != state {
        return None;
    }

    let mut bytes = Vec::new();
    for start in (0..ip.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(ip.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(Socket { protocol, address: SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?) })
}

/// The IPv4 address on which a socket at `[::]` also listens.
fn ipv4_twin(socket: &Socket) -> Option<Socket> {
    if socket.address.is_ipv4() || !socket.address.ip().is_unspecified() {
        return None;
    }

    // The tables do not show `IPV6_V6ONLY`, but only such a socket leaves the IPv4 port free. A UDP socket that tried
    // this could receive somebody's datagram.
    let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, socket.address.port()));
    let bind = || {
        let trial = socket2::Socket::new(Domain::IPV4, Type::STREAM, None)?;
        trial.set_reuse_address(true)?;
        trial.bind(&address.into())
    };
    (socket.protocol == Protocol::Udp || bind().is_err()).then_some(Socket { address, ..*socket })
}

const TABLES: [(&str, Protocol); 4] =
    [("tcp", Protocol::Tcp), ("tcp6", Protocol::Tcp), ("udp", Protocol::Udp), ("udp6", Protocol::Udp)];
/// Bounds the work on a busy machine. TCP listeners come first.
const ROWS_MAX: usize = 65_536;
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn a_listener_is_found_and_its_client_is_not() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = std::net::TcpStream::connect(address).unwrap();

        let found = read(|socket| socket.address.ip() == address.ip()).unwrap();
        assert!(found.contains(&Socket { protocol: Protocol::Tcp, address }));
        assert!(!found.contains(&Socket { protocol: Protocol::Tcp, address: client.local_addr().unwrap() }));
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn both_families_are_parsed() {
        let parsed = |ip: &str| Some(parse(&format!("0: {ip}:1F40 0:0 07"), Protocol::Udp)?.address.to_string());

        assert_eq!(parsed("00000000000000000000000001000000").unwrap(), "[::1]:8000");
        assert_eq!(parsed("0000000000000000FFFF00000100007F").unwrap(), "127.0.0.1:8000");
        assert_eq!(parsed("0100007"), None);
    }
}
