//! Services on nodes whose pods have a network apart from the machine's (of ordinary users, see `rootless`): by the packet filter for pods, and by
//! the userspace proxy for everybody else on the machine and for those who come to a node port.
//!
//! Must never decide anything about a service: each side is told the same. Called by the agent's actor of services.
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;

use super::pods::WayOut;
use super::proxy::Proxy;
use super::services::ServiceFilter;
use super::{ServicePort, ServiceTable, ServiceTableError};

/// Both data planes of a node.
#[derive(Debug)]
pub struct BothSides {
    pods: ServiceFilter,
    machine: Proxy,
    way_out: Arc<WayOut>,
}

impl BothSides {
    pub fn new(pods: ServiceFilter, machine: Proxy, way_out: Arc<WayOut>) -> Self {
        Self { pods, machine, way_out }
    }

    fn for_pods(&self, mut ports: Vec<ServicePort>) -> Vec<ServicePort> {
        for port in &mut ports {
            for endpoints in [&mut port.endpoints, &mut port.local_endpoints] {
                endpoints.iter_mut().for_each(|endpoint| *endpoint = self.way_out.for_pods(*endpoint));
                endpoints.sort();
            }
        }
        ports
    }
}

/// The machine has no way to the services' own addresses, and somebody else may have one to the same.
fn for_machine(mut ports: Vec<ServicePort>) -> Vec<ServicePort> {
    ports.iter_mut().for_each(|port| port.cluster_ips.clear());
    ports
}

#[async_trait]
impl ServiceTable for BothSides {
    async fn replace(&self, all: Vec<ServicePort>) -> Result<(), ServiceTableError> {
        self.machine.replace(for_machine(all.clone())).await?;
        self.pods.replace(self.for_pods(all)).await
    }

    async fn apply(&self, changed: Vec<ServicePort>, removed: Vec<String>) -> Result<(), ServiceTableError> {
        self.machine.apply(for_machine(changed.clone()), removed.clone()).await?;
        self.pods.apply(self.for_pods(changed), removed).await
    }

    fn announced(&self, port: &str) -> Option<SocketAddr> {
        self.machine.announced(port)
    }
}
