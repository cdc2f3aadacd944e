//! Removes what the isolated pods of a stopped or frozen node leave on the machine, or in the rootless pod host.

use std::path::{Path, PathBuf};
use std::time::Duration;

use phalanx_local::layout::{NodeDir, NodeFile, entries, pod_host};
use phalanx_network::cni;
use phalanx_network::pods::{self, EgressProxy, Overlay, PodInterfaces, PodNetworkConfig, PodSide};
use phalanx_network::policies::PolicyFilter;
use phalanx_network::services::{ServiceFilter, ServiceFilterConfig};
use phalanx_node::Layout;
use phalanx_node::volumes::unmount;
use phalanx_rootless::PodHost;
use phalanx_runtime::oci::kill_all_for_certain;
use phalanx_sys::errors::Cause;
use tokio::runtime::Handle;

/// How many times, and at which interval, to check whether a stopped node has released its network claim. A killed
/// process releases it with its last thread, which load or a slow disk can delay.
const EXIT_POLLS: u32 = 100;
const EXIT_POLL: Duration = Duration::from_millis(10);

/// Removes the network state, pod mounts and CNI resources of the stopped or killed node in `dir`.
pub async fn forget(dir: &Path, node: &NodeFile) -> Result<(), Cause> {
    let Ok(host) = host(dir) else { return Ok(()) };
    let network = host.as_ref().map(PodHost::network).transpose()?.map(PodSide::new);
    if beside_pods(network.as_ref(), || is_running_elsewhere(node)).await? {
        tracing::info!(dir = %dir.display(), "skipping the cleanup: this directory is a copy of a running node's");
        return Ok(());
    }
    let (undone, unmounted) = match &host {
        // Rootless mounts disappear with their pods, and rootless nodes use no plugins.
        Some(_) => (Ok(()), Ok(())),
        None => {
            let dir = NodeDir(dir.into());
            let undone = cni::forget(&plugin_records(&dir)).await;
            (undone, phalanx_sys::spawn_blocking(move || unmount(&dir.agent())).await?)
        }
    };
    let had_plugins = plugin_records(&NodeDir(dir.into())).exists();
    beside_pods(network.as_ref(), || clear(node, had_plugins)).await?;
    unmounted?;
    Ok(undone?)
}

/// Unmounts and detaches the copies of replicated volumes of the node in `dir`, whose pods have been stopped. Their files
/// stay.
pub async fn release_copies(dir: &NodeDir) -> Result<(), Cause> {
    let Some(volumes) = prepare_release(dir).await? else { return Ok(()) };
    Ok(phalanx_replication::node::release_all(&volumes).await?)
}

/// If the node in `dir` has copies of replicated volumes, kills whatever is left of its stopped pods, and returns the
/// directory of the copies. A survivor would see writes succeed that their release discards.
pub async fn prepare_release(dir: &NodeDir) -> Result<Option<PathBuf>, Cause> {
    let volumes = dir.0.join(entries::VOLUMES);
    let pods = Layout::new(dir.agent()).containers();

    let prepare = move || {
        let mut files = std::fs::read_dir(&volumes).into_iter().flatten().flatten();
        if !files.any(|file| file.path().extension().is_some_and(|extension| extension == "copy")) {
            return Ok(None);
        }
        kill_all_for_certain(&pods)?;
        volumes.canonicalize().map(Some)
    };
    Ok(phalanx_sys::spawn_blocking(prepare).await??)
}

/// Removes the rules and the route by which the frozen node in `dir` would still direct the traffic of others. Its pods
/// keep their interfaces, so their connections stay silent.
pub async fn bypass(dir: &Path, node: &NodeFile) -> Result<(), Cause> {
    let cluster = node.network;
    let Some(range) = cluster.node(node.member.index) else { return Ok(()) };
    let host = host(dir)?;
    let network = host.as_ref().map(PodHost::network).transpose()?.map(PodSide::new);

    let remove = || async move {
        ServiceFilter::open(ServiceFilterConfig { cluster, range })?.remove().await?;
        // This also closes all host ports, because these interfaces know of no pod.
        Ok(EgressProxy::bypass(&interfaces_left(node, false)?).await?)
    };
    beside_pods(network.as_ref(), remove).await
}

/// Returns the rootless pod host, or `None` if root uses the machine's own network.
pub fn host(dir: &Path) -> Result<Option<PodHost>, Cause> {
    match PodHost::find(&pod_host(dir)) {
        Ok(host) => Ok(Some(host)),
        Err(_) if nix::unistd::geteuid().is_root() => Ok(None),
        Err(why) => Err(format!("this node's user is not root, and {why}").into()),
    }
}

/// Runs `work` in the pods' network namespace, if they have a separate one.
pub async fn beside_pods<T: Send, F: Future<Output = Result<T, Cause>>>(
    network: Option<&PodSide>,
    work: impl FnOnce() -> F + Send,
) -> Result<T, Cause> {
    let Some(network) = network else { return work().await };
    let runtime = Handle::current();
    network.run(|| runtime.block_on(work())).map_err(|error| format!("cannot enter the pods' network: {error}"))?
}

/// Returns the directory that records what CNI plugins have set up for a node's pods.
pub fn plugin_records(dir: &NodeDir) -> PathBuf {
    dir.agent().join("cni")
}

/// The interfaces of a node that no longer runs.
fn interfaces_left(node: &NodeFile, plugins: bool) -> Result<PodInterfaces, pods::NetworkError> {
    let cluster = node.network;
    let number = node.member.index;
    let node_ip = std::net::Ipv4Addr::LOCALHOST.into();
    PodInterfaces::left(PodNetworkConfig { cluster, number, node_ip, mtu: None, overlay: Overlay::Auto, plugins })
}

/// Returns whether the node is still running, which means that it runs from another directory.
async fn is_running_elsewhere(node: &NodeFile) -> Result<bool, Cause> {
    for _ in 0..EXIT_POLLS {
        if !pods::is_alive(&node.cluster_id, node.member.index)? {
            return Ok(false);
        }
        tokio::time::sleep(EXIT_POLL).await;
    }
    Ok(true)
}

async fn clear(node: &NodeFile, plugins: bool) -> Result<(), Cause> {
    let (cluster, number) = (node.network, node.member.index);
    let Some(range) = cluster.node(number) else { return Ok(()) };
    if pods::is_taken_over(&cluster, &node.cluster_id, number)? {
        return Ok(());
    }
    interfaces_left(node, plugins)?.close().await?;
    let filter = ServiceFilter::open(ServiceFilterConfig { cluster, range })?;
    filter.remove().await?;
    Ok(PolicyFilter::open(range)?.remove()?)
}
