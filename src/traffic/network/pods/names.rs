//! The names of a node's interfaces, routes and tunnels. They are pure functions of the node's number or range and of
//! the pod, so that a restarted agent finds what the previous one created, and agents on one machine never collide,
//! even across clusters.
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::Ipv4Net;

/// Linux limits interface names to 15 bytes.
const NAME_BYTES_MAX: usize = 15;
/// The prefix of the host ends of pods and of tunnels.
pub(super) const INTERFACE_PREFIX: &str = "px";
/// The name of the pod's end of its veth pair.
pub(super) const POD_INTERFACE: &str = "eth0";
/// The address of every host end, which is every pod's gateway. It is link-local, so it never leaves the machine.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
const GATEWAY_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
/// VXLAN's port by RFC 7348.
pub(crate) const VXLAN_PORT: u16 = 4789;
/// The VXLAN overhead over IPv4: Ethernet 14, IP 20, UDP 8, VXLAN 8.
pub(super) const VXLAN_BYTES: u32 = 50;
/// The WireGuard overhead over IPv6, which also leaves room for IPv4: IP 40, UDP 8, WireGuard 32.
pub(super) const WIREGUARD_BYTES: u32 = 80;

/// The gateway for an address of a pod.
pub(super) fn gateway(pod: IpAddr) -> IpAddr {
    if pod.is_ipv4() { GATEWAY.into() } else { GATEWAY_V6.into() }
}

/// The address from which a node probes its own Ingress ports. It is link-local, like the gateway.
pub(super) fn visitor(node: u32) -> Ipv4Addr {
    Ipv4Addr::new(169, 254, 1, 2 + (node % 250) as u8)
}

/// The host end of a pod's pair: `px<node>-<hash of the uid>`.
pub(super) fn host_end(node: u32, uid: &str) -> String {
    let mut name = host_ends(node);
    let hash = format!("{:016x}", fnv1a(uid.as_bytes()));
    // The last digits of the hash vary most.
    name.push_str(&hash[hash.len() - NAME_BYTES_MAX.saturating_sub(name.len()).min(hash.len())..]);
    name
}

/// Whether an interface is the host end of a pod of this node, or of a node with its number in another cluster.
pub(super) fn is_host_end(node: u32, name: &str) -> bool {
    name.starts_with(&host_ends(node))
}

/// The prefix of the host ends of a node's pods.
pub(super) fn host_ends(node: u32) -> String {
    format!("{INTERFACE_PREFIX}{node:x}-")
}

/// The name of a node's tunnel interface, from its pod range.
pub(super) fn tunnel(range: Ipv4Net) -> String {
    format!("{INTERFACE_PREFIX}-{:06x}-vxlan", tunnel_id(range))
}

/// The name of a node's WireGuard interface, from its pod range.
pub(super) fn wireguard(range: Ipv4Net) -> String {
    format!("{INTERFACE_PREFIX}-{:06x}-wg", tunnel_id(range))
}

/// The VXLAN network identifier of the node with this pod range: the range's 24-bit prefix. Packets to the node carry
/// it, so that nodes on one machine can share the UDP port.
pub(super) fn tunnel_id(range: Ipv4Net) -> u32 {
    u32::from(range.network()) >> 8
}

/// The MAC address of a node's tunnel interface. It is locally administered and derived from the node number, so peers
/// need no ARP.
pub(super) fn tunnel_mac(node: u32) -> [u8; 6] {
    let [a, b, c, d] = node.to_be_bytes();
    [0x02, 0x50, a, b, c, d]
}

/// The node whose [`tunnel_mac`] this is.
pub(super) fn tunnel_node(mac: &[u8]) -> Option<u32> {
    match *mac {
        [0x02, 0x50, a, b, c, d] => Some(u32::from_be_bytes([a, b, c, d])),
        _ => None,
    }
}

/// The metric of a node's routes. Nodes on one machine each have their own route to a destination, and remove only
/// their own.
pub(super) fn metric(node: u32) -> u32 {
    10_000 + node
}

/// 64-bit FNV-1a, which is stable across versions.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_and_differ_by_node_and_by_pod() {
        // A fixed value, because a newer agent must find what an older one created.
        assert_eq!(host_end(3, "0b0e8a3c-7e2e-4f0e-9a7e-2d3c0a5d1f11"), "px3-607949d73c2");
        for node in [0, 1, 1023, u32::MAX] {
            assert_eq!(host_end(node, "a").len(), NAME_BYTES_MAX, "{node}");
            assert_ne!(host_end(node, "a"), host_end(node, "b"));
        }
        assert_ne!(host_end(1, "a"), host_end(2, "a"));
        let tunnel = tunnel("10.244.1.0/24".parse().unwrap());
        assert_eq!((tunnel.as_str(), tunnel.len()), ("px-0af401-vxlan", NAME_BYTES_MAX));
        assert_eq!(tunnel_node(&tunnel_mac(70_000)), Some(70_000));
    }
}
