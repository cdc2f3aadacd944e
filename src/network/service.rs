//! The data plane's view of one Service port. Data only: `ports` derives it from Services and EndpointSlices, and the
//! packet filter or the proxy implements it.
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use phalanx_api::reports;

/// No name of a Service or a port contains a space.
const RETRIED: &str = " (retried)";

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
}

impl ServicePort {
    /// Whether this stands for every port of every protocol. Connections then keep their port, and the endpoints have
    /// none. With any other name, port 0 lets the proxy choose one.
    pub(crate) fn is_all_ports(&self) -> bool {
        self.port == 0 && self.name.ends_with(":*")
    }

    /// Returns an entry without addresses, which asks that a connection is tried again if an endpoint of this port
    /// refuses it. The struct is released, so it cannot get a field for that.
    pub(crate) fn retried(&self) -> Self {
        Self {
            name: format!("{}{RETRIED}", self.name),
            port: 0,
            cluster_ips: Vec::new(),
            external_ips: Vec::new(),
            node_port: None,
            affinity_s: None,
            ..self.clone()
        }
    }

    /// Whether this is the result of [`Self::retried`].
    pub(crate) fn lists_retried(&self) -> bool {
        self.name.ends_with(RETRIED)
    }

    /// Whether `source_ranges` also apply to the node port. They do if it has the Service's own port number, because
    /// the nodes are then the load balancer.
    pub(crate) fn restricts_node_port(&self) -> bool {
        self.node_port == Some(self.port) && !self.source_ranges.is_empty()
    }
}
