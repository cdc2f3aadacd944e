//! The data plane's view of one Service port. Data only: `ports` derives it from Services and EndpointSlices, and the
//! packet filter or the proxy implements it.
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use phalanx_api::reports;

/// The transport protocol of a Service port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    /// This protocol in a node's reports, which omit SCTP.
    #[doc(hidden)]
    pub fn observable(self) -> Option<reports::Protocol> {
        match self {
            Self::Tcp => Some(reports::Protocol::Tcp),
            Self::Udp => Some(reports::Protocol::Udp),
            Self::Sctp => None,
        }
    }
}

/// One Service port and its endpoints. Lists are sorted and deduplicated, so that equal ports compare equal.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServicePort {
    /// `namespace/name:port`.
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
    pub cluster_ips: Vec<IpAddr>,
    /// `externalIPs` and the addresses of the load balancer.
    pub external_ips: Vec<IpAddr>,
    /// The port that is open on all of the node's addresses.
    pub node_port: Option<u16>,
    /// The endpoints. If there are none, connections are refused.
    pub endpoints: Vec<SocketAddr>,
    /// The endpoints on this node. If none is ready, its terminating endpoints that are still serving, even if other
    /// nodes have ready ones. For a Service that prefers close endpoints for internal traffic, the close ones.
    pub local_endpoints: Vec<SocketAddr>,
    /// `internalTrafficPolicy: Local`: clients in the cluster get only `local_endpoints`.
    pub internal_local: bool,
    /// `externalTrafficPolicy: Local`: external clients get only `local_endpoints`, and keep their source address.
    pub external_local: bool,
    /// The timeout of `sessionAffinity: ClientIP`, in seconds.
    pub affinity_s: Option<u32>,
    /// `loadBalancerSourceRanges`. Empty allows all clients.
    pub source_ranges: Vec<IpNet>,
    /// Whether this stands for every port of every protocol. Connections then keep their port, and the endpoints have
    /// none. Otherwise, port 0 lets the proxy choose one.
    pub is_all_ports: bool,
    /// Whether a connection is tried again if an endpoint refuses it.
    pub retries_refused: bool,
}

impl ServicePort {
    /// Creates a port without addresses and endpoints.
    pub fn new(name: impl Into<String>, protocol: Protocol, port: u16) -> Self {
        Self {
            name: name.into(),
            protocol,
            port,
            cluster_ips: Vec::new(),
            external_ips: Vec::new(),
            node_port: None,
            endpoints: Vec::new(),
            local_endpoints: Vec::new(),
            internal_local: false,
            external_local: false,
            affinity_s: None,
            source_ranges: Vec::new(),
            is_all_ports: false,
            retries_refused: false,
        }
    }

    /// Whether `source_ranges` also apply to the node port. They do if it has the Service's own port number, because
    /// the nodes are then the load balancer.
    pub(crate) fn restricts_node_port(&self) -> bool {
        self.node_port == Some(self.port) && !self.source_ranges.is_empty()
    }
}
