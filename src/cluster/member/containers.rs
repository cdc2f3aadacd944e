//! How a member runs containers: from images, isolated by the kernel, or as plain processes of the machine.
//!
//! Isolation is tried, not assumed: the machine is prepared before the agent starts. Where that is refused, or a range of addresses is in use, pods
//! run as processes, and the node says why. A node that has isolated its pods once keeps to that: it starts, for it may be a server, and they wait.
//!
//! Must never touch the machine's network unless the member isolates. Called by `member` when it starts its agent.
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use phalanx_sys::errors::in_one_line;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::pod_paths;
use super::predecessors::owner;
use super::{MemberConfig, MemberError};
use crate::layout::{NodeDir, NodeFile, images, pod_host};
use phalanx_image::{ImageService, Settings};
use phalanx_network::cni::{self, PluginConfig, PluginNetworks};
use phalanx_network::pods::{
    self, Claim, NetworkError, Overlay, PodInterfaces, PodNetworkConfig, PodReach, PodSide, WayOut,
};
use phalanx_network::policies::PolicyFilter;
use phalanx_network::proxy::Proxy;
use phalanx_network::services::{ServiceFilter, ServiceFilterConfig};
use phalanx_network::{BothSides, ClusterNetwork, ServiceTable};
use phalanx_node::volumes::unmount;
use phalanx_node::{Agent, Isolated, Layout, has_isolated, keep_cgroups_in};
use phalanx_rootless::PodHost;
use phalanx_runtime::Runtimes;
use phalanx_runtime::added::{self, AddedRuntime};
use phalanx_runtime::oci::{OciRuntime, Privileges};
use phalanx_runtime::process::ProcessRuntime;

/// How often a node tries to isolate its pods that has done so before: what was refused once may be allowed a moment later.
const ISOLATION_TRIES: u32 = 5;
/// The pause between two tries.
const ISOLATION_RETRY: Duration = Duration::from_secs(1);
/// How often, and how long apart, is looked whether an ended node has let go of its part of the network. One that was killed does so with the last of
/// its threads, which a busy machine or a slow disk may hold up.
const END_LOOKS: u32 = 100;
const END_LOOK: Duration = Duration::from_millis(10);
/// Who answers the pods of a machine: the gateway of all of them, on each of their interfaces.
pub(crate) const GATEWAY: [u8; 4] = [169, 254, 1, 1];

/// What runs the pods that name no runtime class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum DefaultRuntime {
    /// From images where this user may, else as processes
    #[default]
    Auto,
    /// From images, each pod with a network, files and limits of its own
    Oci,
    /// As plain processes of this machine
    Process,
}

impl DefaultRuntime {
    /// As `--runtime` takes it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Oci => "oci",
            Self::Process => "process",
        }
    }
}

/// The ranges of a new cluster: those that it was told to have, or else the first usual ones that are free.
///
/// # Errors
/// This machine uses what it was told. That is refused before anything is made: by itself the cluster would run its pods as processes, which is not
/// what somebody wants who chooses their addresses.
pub(crate) async fn ranges(config: &MemberConfig) -> Result<ClusterNetwork, MemberError> {
    use NetworkError::{ClusterHere, RangeTaken, ServicesTaken};
    // An ordinary user's pods are in a network where nobody else has any.
    if !config.containers.are_isolated() || !nix::unistd::geteuid().is_root() {
        return Ok(config.network.unwrap_or_default());
    }
    if let Some(told) = config.network {
        check_free(config, &told).await?;
        return Ok(told);
    }
    for usual in ClusterNetwork::usual() {
        let free = check_free(config, &usual).await;
        // What else may be wrong is so with any ranges, and is told when the node begins to isolate pods.
        if !matches!(free, Err(RangeTaken { .. } | ServicesTaken { .. } | ClusterHere { .. })) {
            return Ok(usual);
        }
    }
    Ok(ClusterNetwork::default())
}

async fn check_free(config: &MemberConfig, plan: &ClusterNetwork) -> Result<(), NetworkError> {
    match pods::check_free(plan).await {
        // A bridge that CNI plugins have made outlives its cluster, and takes no other addresses.
        Err(NetworkError::RangeTaken { .. }) if config.cni.is_some() => Ok(()),
        checked => checked,
    }
}

/// Why something cannot be had on this machine.
pub(crate) type Refusal = Box<dyn std::error::Error + Send + Sync>;

/// Where an operator has plugins that make pods' interfaces, and says which.
#[derive(Clone, Debug)]
pub struct CniDirs {
    pub networks: PathBuf,
    pub plugins: PathBuf,
}

/// How a member runs containers.
#[derive(Clone)]
pub enum Containers {
    /// With the runtimes that this program brings.
    Own(DefaultRuntime),
    /// With those of the program that embeds it.
    Given(Runtimes),
}

impl Containers {
    /// Whether pods that name no runtime class are to be isolated, at least where that is possible.
    fn are_isolated(&self) -> bool {
        matches!(self, Self::Own(DefaultRuntime::Auto | DefaultRuntime::Oci))
    }
}

/// All that a member found out about isolation on its machine: how its agent runs pods, and what connects them.
pub(crate) struct Isolation {
    pub runtimes: Runtimes,
    /// What its user cannot give to isolated pods.
    pub privileges: Privileges,
    /// What isolated pods have of the network; else why there is nothing, where the node should say so.
    pub network: Result<IsolatedNetwork, Option<String>>,
}

/// The network of isolated pods on one node.
pub(crate) struct IsolatedNetwork {
    pub isolated: Arc<Isolated>,
    pub policies: PolicyFilter,
    /// The packet filter of its services.
    pub filter: ServiceFilter,
    /// Who makes services true: the filter, and what stands beside it.
    pub table: Arc<dyn ServiceTable>,
    pub reach: PodReach,
}

impl Isolation {
    /// Pods have the network of their node, and the userspace proxy.
    fn none(runtimes: Runtimes, why: Option<String>) -> Self {
        Self { runtimes, privileges: Privileges::default(), network: Err(why) }
    }
}

/// Prepares a member's machine for its pods. `node_ip` is where others reach it.
///
/// # Errors
/// Isolation was asked for, and this machine or user does not allow it.
pub(crate) async fn prepare(config: &MemberConfig, node: &NodeFile, node_ip: IpAddr) -> Result<Isolation, Refusal> {
    let wanted = match &config.containers {
        Containers::Given(runtimes) => return Ok(Isolation::none(runtimes.clone(), None)),
        Containers::Own(wanted) => *wanted,
    };
    let process = Arc::new(ProcessRuntime::new()?.owned_by(owner(node)));
    let (runtimes, refusal) = match wanted {
        DefaultRuntime::Process => (Runtimes::new(process), "it was started with --runtime process".to_owned()),
        _ => match isolate_as_before(config, node, node_ip).await {
            Ok((network, host)) => {
                let oci = OciRuntime::new()?.owned_by(owner(node));
                let (privileges, groups) = Privileges::probe();
                keep_cgroups_in(&config.dir.agent(), &groups)?;
                let oci = host.iter().fold(oci, OciRuntime::kept_by_pods);
                let runtimes = Runtimes::new(Arc::new(oci)).with(process);
                // containerd is root's, and so is the network that it gives pods.
                let runtimes = match added::runtime().filter(|_| host.is_none()) {
                    Some(added) => with_added(runtimes, added, config, &network.isolated)?,
                    None => runtimes,
                };
                return Ok(Isolation { runtimes, privileges, network: Ok(network) });
            }
            Err(refusal) if wanted == DefaultRuntime::Oci => return Err(refusal),
            Err(refusal) => unisolated(&config.dir.agent(), process, in_one_line(&*refusal))?,
        },
    };
    tracing::info!(refusal, runtime = runtimes.default_name(), "pods are not isolated");
    Ok(Isolation::none(runtimes, Some(refusal)))
}

/// Whether pods are isolated there unless something is wrong. Of some users nobody expects it: they may not, and have plain processes.
pub(crate) fn are_to_be_isolated(config: &MemberConfig) -> bool {
    config.containers.are_isolated() && host(&config.dir.0).is_ok()
}

/// What runs pods that cannot be isolated, and why. Those that were so far do not become processes: they wait, and what still runs of them is found.
fn unisolated(agent: &Path, process: Arc<ProcessRuntime>, refusal: String) -> std::io::Result<(Runtimes, String)> {
    if !has_isolated(agent) {
        return Ok((Runtimes::new(process), refusal));
    }
    let why = format!(
        "pods cannot be isolated as before: {refusal}. Remove that cause, if it has not gone by itself, and start this node's agent again: it looks only then. With --runtime process nothing isolates them"
    );
    Ok((Runtimes::new(Arc::new(OciRuntime::new()?)).with(process), why))
}

/// With the runtime that this program brings, if this machine has what it needs.
fn with_added(
    runtimes: Runtimes,
    added: &dyn AddedRuntime,
    config: &MemberConfig,
    isolated: &Isolated,
) -> Result<Runtimes, Refusal> {
    let (socket, images) = (config.containerd.as_deref(), isolated.images.clone());
    let opened = added.open(socket, &config.dir.agent(), std::env::current_exe()?, images)?;
    Ok(opened.into_iter().fold(runtimes, Runtimes::with))
}

/// Where pods have their network: `None` for the machine's own, which only root may change.
fn host(dir: &Path) -> Result<Option<PodHost>, Refusal> {
    match PodHost::find(&pod_host(dir)) {
        Ok(host) => Ok(Some(host)),
        Err(_) if nix::unistd::geteuid().is_root() => Ok(None),
        Err(why) => Err(format!("this node's user is not root, and {why}").into()),
    }
}

/// Does something in the pods' network, which need not be the machine's.
async fn beside_pods<T: Send, F: Future<Output = Result<T, Refusal>>>(
    network: Option<&PodSide>,
    work: impl FnOnce() -> F + Send,
) -> Result<T, Refusal> {
    let Some(network) = network else { return work().await };
    let runtime = Handle::current();
    network.run(|| runtime.block_on(work())).map_err(|error| format!("cannot enter the pods' network: {error}"))?
}

async fn isolate_as_before(
    config: &MemberConfig,
    node: &NodeFile,
    node_ip: IpAddr,
) -> Result<(IsolatedNetwork, Option<PodHost>), Refusal> {
    let mut tries = if has_isolated(&config.dir.agent()) { ISOLATION_TRIES } else { 1 };
    loop {
        tries -= 1;
        match isolate(config, node, node_ip).await {
            Err(refusal) if tries > 0 => {
                tracing::info!(%refusal, "pods cannot be isolated yet; trying again");
                tokio::time::sleep(ISOLATION_RETRY).await;
            }
            done => return done,
        }
    }
}

/// Prepares the machine, or what an ordinary user has for one, for isolated pods. Nothing has changed where that is refused.
async fn isolate(
    config: &MemberConfig,
    node: &NodeFile,
    node_ip: IpAddr,
) -> Result<(IsolatedNetwork, Option<PodHost>), Refusal> {
    let Some(host) = host(&config.dir.0)? else { return Ok((open(config, node, node_ip).await?, None)) };
    if config.cni.is_some() {
        return Err("only root may have CNI plugins make pods' interfaces".into());
    }
    let side = PodSide::new(host.network()?);
    let inside = beside_pods(Some(&side), || open(config, node, node_ip)).await?;
    let way_out = WayOut::open(inside.isolated.interfaces().await?).await?;
    let reach = PodReach::from_inside(side, node.network.pods);
    let kept = Layout::new(config.dir.agent()).service_addresses();
    let proxy = Proxy::new(Handle::current(), kept, reach.clone());
    let table = Arc::new(BothSides::new(inside.filter.clone(), proxy, Arc::new(way_out)));
    Ok((IsolatedNetwork { table, reach, ..inside }, Some(host)))
}

async fn open(config: &MemberConfig, node: &NodeFile, node_ip: IpAddr) -> Result<IsolatedNetwork, Refusal> {
    let (cluster, number) = (node.network, node.member.index);
    let claim = Claim::new(&cluster, &node.cluster_id, number)?;
    let plugins = config.cni.is_some();
    let pod_paths::Settings { overlay, mtu } = pod_paths::Settings::load(&config.dir)?;
    let network = PodNetworkConfig { cluster, number, node_ip, mtu, overlay, plugins };
    let images = ImageService::open(&images(&config.dir.0), Settings::default())?;
    let plugins = config.cni.clone().map(|CniDirs { networks, plugins }| {
        let (records, ranges) = (plugin_records(&config.dir), network.ranges().collect());
        PluginNetworks::new(PluginConfig { networks, plugins, records, ranges })
    });
    let isolated = Isolated::new(images, network, claim, plugins);
    isolated.interfaces().await?;
    let range = cluster.node(number).ok_or_else(|| format!("no addresses are left for the pods of node {number}"))?;
    let filter = ServiceFilter::open(ServiceFilterConfig { cluster, range })?.at(node_ip);
    let filter = if config.cni.is_some() { filter.with_plugins() } else { filter };
    let policies = PolicyFilter::open(range)?;
    let table = Arc::new(filter.clone());
    Ok(IsolatedNetwork { isolated: Arc::new(isolated), policies, filter, table, reach: PodReach::default() })
}

/// Where it is written what CNI plugins have made for a node's pods.
fn plugin_records(dir: &NodeDir) -> PathBuf {
    dir.agent().join("cni")
}

/// Takes back what the node has in the machine's network, when it and its pods stop for good. The next start makes it anew.
pub(crate) async fn disconnect(agent: &Agent, filter: &ServiceFilter) {
    let complain =
        |error: &dyn std::fmt::Display| tracing::warn!(%error, "something of the node stays in the machine's network");
    if let Err(error) = filter.remove().await {
        complain(&error);
    }
    let Some(isolated) = agent.isolated() else { return };
    if let Some(interfaces) = isolated.opened()
        && let Err(error) = interfaces.close().await
    {
        complain(&error);
    }
    if let Some(policies) = agent.policies()
        && let Err(error) = policies.remove()
    {
        complain(&error);
    }
}

/// The same for a node that runs no more, and had `dir`: it may have been killed, and nobody else knows what it had. What is still mounted for its pods
/// goes, too, and what CNI plugins have made for them.
pub(crate) async fn forget(dir: &Path, node: &NodeFile) -> Result<(), Refusal> {
    let Ok(host) = host(dir) else { return Ok(()) };
    let network = host.as_ref().map(PodHost::network).transpose()?.map(PodSide::new);
    if beside_pods(network.as_ref(), || lives_elsewhere(node)).await? {
        tracing::info!(dir = %dir.display(), "a copy of a living node's directory has nothing of the machine");
        return Ok(());
    }
    let (undone, unmounted) = match &host {
        // Whatever the pods of an ordinary user mount ends with them, and they have no plugins.
        Some(_) => (Ok(()), Ok(())),
        None => {
            let dir = NodeDir(dir.into());
            let undone = cni::forget(&plugin_records(&dir)).await;
            (undone, tokio::task::spawn_blocking(move || unmount(&dir.agent())).await?)
        }
    };
    let had_plugins = plugin_records(&NodeDir(dir.into())).exists();
    beside_pods(network.as_ref(), || clear(node, had_plugins)).await?;
    unmounted?;
    Ok(undone?)
}

/// Whether the node lives, and its directory is another one: nobody runs in the one that is asked about.
async fn lives_elsewhere(node: &NodeFile) -> Result<bool, Refusal> {
    for _ in 0..END_LOOKS {
        if !pods::is_alive(&node.cluster_id, node.member.index)? {
            return Ok(false);
        }
        tokio::time::sleep(END_LOOK).await;
    }
    Ok(true)
}

async fn clear(node: &NodeFile, plugins: bool) -> Result<(), Refusal> {
    let (cluster, number) = (node.network, node.member.index);
    let Some(range) = cluster.node(number) else { return Ok(()) };
    if pods::is_taken_over(&cluster, &node.cluster_id, number)? {
        return Ok(());
    }
    let node_ip = std::net::Ipv4Addr::LOCALHOST.into();
    let network = PodNetworkConfig { cluster, number, node_ip, mtu: None, overlay: Overlay::Auto, plugins };
    PodInterfaces::left(network)?.close().await?;
    let filter = ServiceFilter::open(ServiceFilterConfig { cluster, range })?;
    filter.remove().await?;
    Ok(PolicyFilter::open(range)?.remove()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_that_were_isolated_become_no_plain_processes() {
        let agent = tempfile::tempdir().expect("tempdir");
        let refused = || {
            let process = Arc::new(ProcessRuntime::new().expect("this program"));
            let (runtimes, why) = unisolated(agent.path(), process, "there is no nftables".to_owned()).expect("found");
            assert!(runtimes.select(Some("process")).is_some() && why.contains("there is no nftables"), "{why}");
            // The cause may have gone by itself, and the pods wait still.
            (runtimes.default_name(), why.contains("start this node's agent again"))
        };
        assert_eq!(refused(), ("process", false), "a new node");
        keep_cgroups_in(agent.path(), Path::new("")).expect("noted");
        assert_eq!(refused(), ("oci", true));
    }
}
