//! Decides which tracked connections no longer lead to an endpoint of their Service. Pure.
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use crate::nft::Connection;
use crate::{Protocol, ServicePort};

/// The endpoints of one protocol's ports, by destination.
#[derive(Default)]
pub(super) struct Places {
    addresses: HashMap<SocketAddr, Vec<SocketAddr>>,
    node_ports: HashMap<u16, Vec<SocketAddr>>,
    all_ports: HashMap<IpAddr, Vec<SocketAddr>>,
}

impl Places {
    /// Takes ports, each with whether it still exists. Later ones take precedence.
    pub fn of<'a>(protocol: Protocol, ports: impl Iterator<Item = (&'a ServicePort, bool)>) -> Self {
        let mut places = Self::default();
        for (port, is_there) in ports.filter(|(port, _)| port.protocol == protocol || port.is_all_ports) {
            let endpoints =
                || if is_there { [&port.endpoints[..], &port.local_endpoints].concat() } else { Vec::new() };
            for address in port.cluster_ips.iter().chain(&port.external_ips) {
                if port.is_all_ports {
                    places.all_ports.insert(*address, endpoints());
                } else {
                    places.addresses.insert(SocketAddr::new(*address, port.port), endpoints());
                }
            }
            if let Some(node_port) = port.node_port {
                places.node_ports.insert(node_port, endpoints());
            }
        }
        places
    }

    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.node_ports.is_empty() && self.all_ports.is_empty()
    }

    /// Whether a connection leads to something that is not an endpoint of its destination.
    pub fn is_stale(&self, connection: &Connection) -> bool {
        if let Some(endpoints) = self.addresses.get(&connection.to) {
            return !endpoints.contains(&connection.answers);
        }
        if let Some(endpoints) = self.all_ports.get(&connection.to.ip()) {
            return endpoints.iter().all(|endpoint| endpoint.ip() != connection.answers.ip());
        }
        // The same port number on another machine is not our node port, so ignore untranslated connections.
        let endpoints = self.node_ports.get(&connection.to.port());
        connection.answers != connection.to && endpoints.is_some_and(|all| !all.contains(&connection.answers))
    }

    /// Whether a flow may have begun before its node port was opened. One that has had a reply belongs to another
    /// server with this port number, and without its entry a firewall or a network policy would drop further replies.
    pub fn misses_node_port(&self, flow: &Connection) -> bool {
        let endpoints = self.node_ports.get(&flow.to.port());
        let is_untranslated = (flow.answers, flow.client) == (flow.to, flow.from);
        is_untranslated && !flow.answered && endpoints.is_some_and(|all| !all.contains(&flow.to))
    }
}
