//! The settings of an agent, with Kubernetes' defaults. They do not change while it lives.
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Taint;
use phalanx_sys::metrics::Metrics;

use super::addresses::PodNetwork;
use super::crash_loop::CrashLoopTimes;
use super::eviction;
use super::pod_setup::Isolated;
use phalanx_network::cni::PluginNetworks;
use phalanx_network::dns::{CLUSTER_DOMAIN, ClusterDns};
use phalanx_network::ingress::IngressPorts;
use phalanx_network::pods::PodReach;
use phalanx_network::policies::PolicyFilter;
use phalanx_network::{ClusterNetwork, ServiceTable};
use phalanx_runtime::oci::Privileges;

/// kubelet's default `maxPods`.
pub const PODS_MAX: u32 = 110;
/// Where a kubelet looks for seccomp profiles, and so whoever brings them to machines puts them.
const SECCOMP: &str = "/var/lib/kubelet/seccomp";

/// Settings of an agent.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// The node's name.
    pub node: String,
    /// Everything of this agent on disk; nobody else's.
    pub dir: PathBuf,
    /// Where others reach the machine.
    pub host_ip: IpAddr,
    /// Where its own pods reach it, if `host_ip` is a loopback address, by which they would reach themselves.
    pub inner_ip: Option<IpAddr>,
    /// Labels beside the well-known ones.
    pub labels: BTreeMap<String, String>,
    /// `spec.taints` are the control plane's; these go with the registration.
    pub taints: Vec<Taint>,
    pub pods_max: u32,
    /// Where pods get their addresses; disjoint for nodes that share a machine, see [`PodNetwork::loopback`].
    pub pod_network: PodNetwork,
    pub crash_loop: CrashLoopTimes,
    /// Resources to announce instead of what the machine has (`cpu`, `memory`, ...), as quantities.
    pub capacity: BTreeMap<String, String>,
    /// Who makes services true here; `None`: the userspace proxy, which needs no privileges.
    pub service_table: Option<Arc<dyn ServiceTable>>,
    /// Who makes NetworkPolicies true here; `None`: nobody, as where pods have no network of their own.
    pub policies: Option<PolicyFilter>,
    /// Where the node's resolver answers; port 0: on any, see [`Services::dns`](super::Services::dns).
    pub dns: SocketAddr,
    /// Where clients of Ingresses come in, at [`AgentConfig::host_ip`].
    pub ingress: IngressPorts,
    /// Where the member answers as a kubelet does, if it does.
    pub kubelet_port: Option<u16>,
    /// The cluster's domain, and where its pods ask for names.
    pub cluster_dns: ClusterDns,
    /// For the runtimes that isolate; `None`: this node has none.
    pub isolated: Option<Arc<Isolated>>,
    /// What its user cannot give to isolated pods; told as conditions of the node.
    pub privileges: Privileges,
    /// How the agent itself connects to pods.
    pub pod_reach: PodReach,
    /// When the machine counts as short of something, and pods have to go.
    pub eviction: eviction::Settings,
    /// Why pods here have no network and limits of their own; told as a condition of the node.
    pub not_isolated: Option<String>,
    /// Where the manifests of static pods are; `None`: this node has none.
    pub manifests: Option<PathBuf>,
    /// Below it are the seccomp profiles that pods name (`localhostProfile`).
    pub seccomp: PathBuf,
    /// Where the agent counts.
    pub figures: Metrics,
}

impl AgentConfig {
    /// Kubernetes' defaults, for the first node of a machine.
    pub fn new(node: impl Into<String>, dir: impl Into<PathBuf>) -> Self {
        Self {
            node: node.into(),
            dir: dir.into(),
            host_ip: IpAddr::from([127, 0, 0, 1]),
            inner_ip: None,
            labels: BTreeMap::new(),
            taints: Vec::new(),
            pods_max: PODS_MAX,
            pod_network: PodNetwork::loopback(0),
            crash_loop: CrashLoopTimes::default(),
            capacity: BTreeMap::new(),
            service_table: None,
            policies: None,
            dns: SocketAddr::from(([127, 0, 0, 1], 0)),
            ingress: IngressPorts::Off,
            kubelet_port: None,
            cluster_dns: ClusterDns {
                domain: CLUSTER_DOMAIN.to_owned(),
                addresses: vec![ClusterNetwork::default().dns_service().into()],
            },
            isolated: None,
            privileges: Privileges::default(),
            pod_reach: PodReach::default(),
            eviction: eviction::Settings::default(),
            not_isolated: None,
            manifests: None,
            seccomp: SECCOMP.into(),
            figures: Metrics::default(),
        }
    }

    /// The node's address as the cluster shows it (`InternalIP`, `status.hostIP`).
    pub(crate) fn node_ip(&self) -> IpAddr {
        self.inner_ip.unwrap_or(self.host_ip)
    }

    /// Who makes the interfaces of isolated pods, if that is not the agent.
    pub(crate) fn plugins(&self) -> Option<&PluginNetworks> {
        self.isolated.as_ref()?.plugins.as_ref()
    }
}
