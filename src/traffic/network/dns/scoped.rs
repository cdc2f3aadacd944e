//! Parses the addresses of name servers, including link-local ones such as `fe80::1%eth0`, which routers announce.
use std::net::{SocketAddr, SocketAddrV6};

use nix::net::if_::if_nametoindex;

/// Parses the address in a `nameserver` line. Its interface is a number, or a name that must exist.
pub(super) fn parse(text: &str, port: u16) -> Option<SocketAddr> {
    let Some((ip, interface)) = text.split_once('%') else { return Some(SocketAddr::new(text.parse().ok()?, port)) };
    let scope = if_nametoindex(interface).ok().or_else(|| interface.parse().ok())?;
    Some(SocketAddrV6::new(ip.parse().ok()?, port, 0, scope).into())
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
