//! Gives a node its separate process for Ingress and DNS.
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use phalanx_data_plane::{Config, Keeper, MemoryLimits};
use phalanx_ingress::data_plane::DataPlane;
use phalanx_node::{AgentConfig, data_plane_cgroup};
use phalanx_runtime::Resources;
use phalanx_runtime::oci::cgroup::Cgroup;

/// Puts each process into a cgroup of its own, so that one that drains cannot use up the memory of its successor.
struct Cgroups(Cgroup);

/// Returns the data plane, and the address at which it already answers DNS queries if it has outlived an agent.
pub(super) async fn keeper(
    cluster_id: &str,
    config: &AgentConfig,
) -> io::Result<(Arc<dyn DataPlane>, Option<SocketAddr>)> {
    let agent = std::path::absolute(&config.dir)?;
    let cgroups = config.isolated.is_some().then(|| Cgroup::at(&data_plane_cgroup(&agent)));
    let cgroups = cgroups.filter(|group| !phalanx_rootless::is_rootless() || group.is_delegated());

    let keeper = Keeper::new(Config {
        agent,
        cluster_id: cluster_id.to_owned(),
        node: config.node.clone(),
        dns: config.cluster_dns.clone(),
        pods: config.pod_reach.clone(),
        metrics: config.figures.clone(),
        disk_reserve_bytes: config.eviction.disk_reserve_bytes(&config.dir),
        limits: cgroups.map(|group| Box::new(Cgroups(group)) as Box<dyn MemoryLimits>),
    });
    let dns = keeper.inherited_dns().await;
    Ok((Arc::new(keeper), dns))
}

impl MemoryLimits for Cgroups {
    fn limit(&self, pid: u32, bytes: u64) -> io::Result<()> {
        let group = self.0.child(&pid.to_string());
        group.create()?;
        group.limit(&Resources {
            memory_limit_bytes: Some(bytes.saturating_add(socket_bytes_max())),
            ..Resources::default()
        })?;
        group.enter(pid)
    }

    fn was_exceeded(&self, pid: u32) -> bool {
        self.0.child(&pid.to_string()).oom_kills() > 0
    }

    fn clean_up(&self) {
        for group in self.0.below() {
            group.remove_empty();
        }
        self.0.remove_empty();
    }
}

/// The most that the kernel uses for TCP buffers. cgroup v2 counts those of the process, so without this allowance slow
/// clients could have it killed.
fn socket_bytes_max() -> u64 {
    // The default of `net.ipv4.tcp_mem` is just below a tenth of the machine's memory (tcp(7)).
    phalanx_sys::footprint::limit_bytes().unwrap_or_default() / 10
}
