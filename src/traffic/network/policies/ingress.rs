//! How a node recognizes the connections that the Ingress of another node opens to its pods.
//!
//! Their source is an address of that node, but so is the source of everything that it masquerades, such as traffic
//! through its node ports. The Ingress therefore sends with the highest hop limit, which no packet that a machine has
//! forwarded can have (RFC 5082). The source address stays what it is for all other traffic of the node, so `ipBlock`
//! rules keep matching.
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use socket2::SockRef;
use tokio::net::TcpSocket;

use super::TCP;
use crate::nft::{Field, Rule, Value};

const HOP_LIMIT: u8 = u8::MAX;
/// The set of the nodes' addresses.
pub(super) const SOURCES: &str = "nodes";

/// Lets the connection that this socket will open to `pod` pass as the Ingress's.
pub fn identify(socket: &TcpSocket, pod: SocketAddr) -> io::Result<()> {
    let socket = SockRef::from(socket);
    if pod.is_ipv4() { socket.set_ttl_v4(HOP_LIMIT.into()) } else { socket.set_unicast_hops_v6(HOP_LIMIT.into()) }
}

/// Matches those connections in a forward chain, where this machine has already counted its own hop.
pub(super) fn recognize(rule: Rule) -> Rule {
    rule.has_hop_limit(HOP_LIMIT - 1).is(Field::Protocol, Value::Protocol(TCP)).in_set(&[Field::Source], SOURCES)
}

/// The addresses from which nodes connect to other nodes' pods: their own, and in tunnels the first of their ranges.
pub fn node_addresses<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::new();
    for node in nodes {
        let own = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let own = own.filter(|address| address.type_ == "InternalIP");
        addresses.extend(own.filter_map(|address| address.address.parse::<IpAddr>().ok()));

        let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr));
        addresses.extend(ranges.filter_map(|range| range.parse::<IpNet>().ok()).map(|range| range.network()));
    }
    addresses
}
