//! Services on rootless nodes, whose pods have a network separate from the host's. The packet filter serves the pods,
//! and the userspace proxy serves the host and node ports.
//!
//! Makes no decisions: both sides get the same updates. Called by the agent's `services` actor.
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use phalanx_api::reports::FailedBind;

use super::pods::EgressProxy;
use super::ports::TableChange;
use super::proxy::Proxy;
use super::services::ServiceFilter;
use super::{ListenerLink, ServicePort, ServiceTable, ServiceTableError};

/// Both data planes of a node.
#[derive(Debug)]
pub struct BothSides {
    pods: ServiceFilter,
    machine: Proxy,
    egress: Arc<EgressProxy>,
}

impl BothSides {
    pub fn new(pods: ServiceFilter, machine: Proxy, egress: Arc<EgressProxy>) -> Self {
        Self { pods, machine, egress }
    }

    fn for_pods(&self, mut ports: Vec<ServicePort>) -> Vec<ServicePort> {
        for port in &mut ports {
            for endpoints in [&mut port.endpoints, &mut port.local_endpoints] {
                endpoints.iter_mut().for_each(|endpoint| *endpoint = self.egress.for_pods(*endpoint));
                endpoints.sort();
            }
        }
        ports
    }
}

/// Removes the cluster IPs. The host has no route to them, and the same addresses may be in use on its network.
fn for_machine(mut ports: Vec<ServicePort>) -> Vec<ServicePort> {
    ports.iter_mut().for_each(|port| port.cluster_ips.clear());
    ports
}

#[async_trait]
impl ServiceTable for BothSides {
    async fn replace_ports(&self, all: Vec<ServicePort>) -> Result<(), ServiceTableError> {
        self.machine.replace_ports(for_machine(all.clone())).await?;
        self.pods.replace_ports(self.for_pods(all)).await
    }

    async fn apply_change(&self, change: TableChange) -> Result<(), ServiceTableError> {
        let TableChange { changed, removed } = change;
        self.machine.apply_change(TableChange::new(for_machine(changed.clone()), removed.clone())).await?;
        self.pods.apply_change(TableChange::new(self.for_pods(changed), removed)).await
    }

    fn announced(&self, port: &str) -> Option<SocketAddr> {
        self.machine.announced(port)
    }

    async fn failed_binds(&self, port: &str) -> Vec<FailedBind> {
        self.machine.failed_binds(port).await
    }

    async fn vacate(&self) -> Result<(), ServiceTableError> {
        self.machine.vacate().await?;
        self.pods.vacate().await
    }

    fn links(&self) -> Vec<ListenerLink> {
        vec![self.machine.link(), self.egress.link()]
    }
}
