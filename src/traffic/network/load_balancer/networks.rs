//! The networks that a machine is attached to. ARP is link-local, so only a machine on an address's network can
//! announce it.
//!
//! Nodes report their networks in a condition, from which the control plane selects the node for each address.
use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::LinkAddr;

/// The Node condition whose message lists its [`Networks`].
pub const ON_NETWORKS: &str = "OnNetworks";
const BETWEEN: &str = ", ";

/// The IPv4 networks that a machine is on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks(Vec<Ipv4Net>);

impl Networks {
    /// The current networks of this machine.
    ///
    /// # Errors
    /// The interfaces cannot be listed.
    pub fn here() -> io::Result<Self> {
        let all: Vec<InterfaceAddress> = getifaddrs()?.collect();
        let mut networks = Vec::new();
        for (_, network) in attached(&all) {
            if !networks.contains(&network) {
                networks.push(network);
            }
        }
        Ok(Self(networks))
    }

    /// Parses the networks that a node has reported.
    pub fn told(text: &str) -> Self {
        Self(text.split(BETWEEN).filter_map(|network| network.parse().ok()).collect())
    }

    pub fn have(&self, address: Ipv4Addr) -> bool {
        self.0.iter().any(|network| network.contains(&address))
    }
}

impl fmt::Display for Networks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, network) in self.0.iter().enumerate() {
            write!(f, "{}{network}", if n == 0 { "" } else { BETWEEN })?;
        }
        Ok(())
    }
}

/// The interfaces that lead to other hosts, each with its network. A /32 address, such as a load balancer address that
/// this machine holds, does not count.
fn attached(all: &[InterfaceAddress]) -> impl Iterator<Item = (&str, Ipv4Net)> {
    all.iter().filter_map(|of| {
        let is_on = of.flags.contains(InterfaceFlags::IFF_RUNNING) && !of.flags.contains(InterfaceFlags::IFF_LOOPBACK);
        let ip = of.address.as_ref()?.as_sockaddr_in()?.ip();
        let mask = of.netmask.as_ref()?.as_sockaddr_in()?.ip();
        let network = Ipv4Net::with_netmask(ip, mask).ok()?.trunc();
        (is_on && network.prefix_len() < 32).then_some((of.interface_name.as_str(), network))
    })
}

/// The interface on which to announce an address: one on its network, or else the one with the node's address. Returns
/// `None` if that is not Ethernet, or if the node's address is local to this machine.
///
/// # Errors
/// No interface is suitable.
pub(super) fn interface_for(address: Ipv4Addr, node_ip: IpAddr) -> io::Result<Option<LinkAddr>> {
    if node_ip.is_loopback() {
        return Ok(None);
    }
    let all: Vec<InterfaceAddress> = getifaddrs()?.collect();
    let has_own = |of: &&InterfaceAddress| {
        of.address.as_ref().is_some_and(|at| match node_ip {
            IpAddr::V4(ip) => at.as_sockaddr_in().is_some_and(|at| at.ip() == ip),
            IpAddr::V6(ip) => at.as_sockaddr_in6().is_some_and(|at| at.ip() == ip),
        })
    };
    let own = all.iter().find(has_own).map(|of| of.interface_name.as_str());
    let near = attached(&all).filter(|(_, network)| network.contains(&address)).map(|(name, _)| name);
    let name = near.max_by_key(|name| Some(*name) == own).or(own);
    let name = name.ok_or_else(|| io::Error::other(format!("no interface has the node's address {node_ip}")))?;
    Ok(ethernet(&all, name))
}

/// The interface on whose network `address` is, provided that this machine does not have it permanently.
pub(super) fn vacant_on(address: Ipv4Addr) -> io::Result<LinkAddr> {
    let all: Vec<InterfaceAddress> = getifaddrs()?.collect();
    let refused =
        |why: &str| io::Error::other(format!("{address} {why}; choose an unused address of the servers' network"));
    let ip = |of: &InterfaceAddress| Some(of.address.as_ref()?.as_sockaddr_in()?.ip());
    // An earlier process may have left it as a /32, which does not count as attached.
    if all.iter().any(|of| ip(of) == Some(address) && attached(std::slice::from_ref(of)).next().is_some()) {
        return Err(refused("is this machine's own address"));
    }
    let near = attached(&all).find(|(_, network)| network.contains(&address));
    let (name, network) = near.ok_or_else(|| refused("is on no network that this machine is connected to"))?;
    if [network.network(), network.broadcast()].contains(&address) {
        return Err(refused("is not the address of a host"));
    }
    ethernet(&all, name).ok_or_else(|| refused(&format!("is on {name}, which does not use ARP")))
}

/// The interface that has `address` as a /32.
pub(super) fn lent_on(address: Ipv4Addr) -> io::Result<Option<LinkAddr>> {
    let all: Vec<InterfaceAddress> = getifaddrs()?.collect();
    let is_lent = |of: &&InterfaceAddress| {
        let [ip, mask] = [&of.address, &of.netmask].map(|at| Some(at.as_ref()?.as_sockaddr_in()?.ip()));
        ip == Some(address) && mask == Some(Ipv4Addr::BROADCAST)
    };
    Ok(all.iter().filter(is_lent).find_map(|of| ethernet(&all, &of.interface_name)))
}

/// The MACs of this machine.
pub(super) fn macs() -> io::Result<Vec<[u8; 6]>> {
    Ok(getifaddrs()?.filter_map(|of| of.address?.as_link_addr()?.addr()).collect())
}

fn ethernet(all: &[InterfaceAddress], name: &str) -> Option<LinkAddr> {
    let mut links = all.iter().filter(|of| of.interface_name == name);
    let link = links.find_map(|of| of.address.as_ref()?.as_link_addr().copied());
    link.filter(|link| link.addr().is_some_and(|mac| mac != [0; 6]))
}

#[cfg(test)]
mod tests {
    use nix::net::if_::if_nametoindex;

    use super::*;
    use crate::tests::namespace::Namespace;

    #[test]
    fn node_answers_arp_on_the_network_containing_the_address() {
        let (Some(host), Some(other)) = (Namespace::new(), Namespace::new()) else { return };
        host.join(&other, "one", "192.168.8.1", "192.168.8.2");
        host.join(&other, "two", "192.168.9.1", "192.168.9.2");
        // A held load balancer address does not count as a network.
        host.ip("address add 203.0.113.7/32 dev one");
        let near: [Ipv4Addr; 2] = ["192.168.8.240".parse().unwrap(), "192.168.9.240".parse().unwrap()];
        let networks = loop {
            let networks = host.run(|| Networks::here().unwrap());
            // The kernel reports the carrier shortly after an interface comes up.
            if near.iter().all(|address| networks.have(*address)) {
                break networks;
            }
            std::thread::yield_now();
        };
        let far = "203.0.113.7".parse().unwrap();
        assert!(!networks.have(far) && !networks.have(Ipv4Addr::LOCALHOST));
        assert_eq!(Networks::told(&networks.to_string()), networks);
        assert!(!Networks::told("").have(near[0]));
        host.run(|| {
            let own = "192.168.8.1".parse().unwrap();
            for (address, name) in [(near[0], "one"), (near[1], "two"), (far, "one")] {
                let link = interface_for(address, own).unwrap().expect("one of Ethernet");
                assert_eq!(link.ifindex(), if_nametoindex(name).unwrap() as usize, "{address}");
            }
            assert_eq!(vacant_on(near[1]).unwrap().ifindex(), if_nametoindex("two").unwrap() as usize);
            for wrong in ["192.168.8.1", "192.168.8.255", "203.0.113.7", "127.0.0.2"] {
                assert!(vacant_on(wrong.parse().unwrap()).is_err(), "{wrong}");
            }
            assert!(interface_for(near[0], Ipv4Addr::LOCALHOST.into()).unwrap().is_none());
        });
    }
}
