//! What agents leave of their pods on this machine, and how it ends: containers and sandboxes outlive their agent, control groups and networks
//! outlive even them.
//!
//! Must never be called while the actors of the pods run: they would start anew what ends here. Called by `cluster`, before an agent's tree starts and
//! after it has ended.
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::container::AFTER_SIGNAL_MIN;
use super::disk::{Assignment, Assignments, Layout, containers};
use super::sync::own_grace;
use super::{Agent, is_exclusive};
use phalanx_network::cni::PluginNetworks;
use phalanx_runtime::Runtimes;
use phalanx_runtime::oci::kill_node_sandboxes;
use phalanx_runtime::process::kill_node_processes;
use phalanx_sys::errors::in_one_line;
use phalanx_sys::seconds;

/// What is killed is gone within this time, unless it hangs in the kernel.
pub(crate) const KILLED_WITHIN: Duration = Duration::from_secs(5);

/// Ends every container of a node, SIGTERM, SIGKILL after its pod's own grace, at most `grace`, and takes back the sandboxes.
pub(crate) async fn stop_containers(
    assignments: &Assignments,
    runtimes: &Runtimes,
    plugins: Option<&PluginNetworks>,
    grace: Duration,
) {
    let layout = assignments.layout();
    let mut stops = Vec::new();
    for known in assignments.all() {
        let Some(runtime) = assignments.runtime_of(runtimes, &known.pod) else { continue };
        for container in containers(&known.pod) {
            let last = layout.attempts(known.uid(), &container.name).into_iter().next_back();
            let Some(attempt) = last else { continue };
            let (runtime, dir) = (runtime.clone(), layout.attempt(known.uid(), &container.name, attempt));
            // Nobody is left to fence it should the lease lapse meanwhile.
            let own = seconds(own_grace(&known.pod)).max(AFTER_SIGNAL_MIN);
            let grace = if is_exclusive(&known.pod) { Duration::ZERO } else { grace.min(own) };
            stops.push(async move {
                let Ok(Some(container)) = runtime.adopt(&dir).await else { return };
                // Signals to a container that has ended are no errors; one that does not heed them is killed.
                let _ = container.ask_to_end().await;
                if tokio::time::timeout(grace, container.wait()).await.is_err() {
                    let _ = container.kill().await;
                    let _ = tokio::time::timeout(KILLED_WITHIN, container.wait()).await;
                }
            });
        }
    }
    futures::future::join_all(stops).await;
    let sandboxes = assignments.all().into_iter().filter_map(|known| {
        let runtime = assignments.runtime_of(runtimes, &known.pod).filter(|runtime| runtime.isolates())?;
        let dir = layout.sandbox(known.uid());
        Some(async move {
            if let Some(plugins) = plugins {
                let namespace = runtime.find_sandbox(&dir).await.and_then(|sandbox| sandbox.network_namespace);
                if let Err(error) = plugins.detach(known.uid(), namespace.as_deref()).await {
                    tracing::warn!(error = %in_one_line(&error), "a part of a pod's network is left");
                }
            }
            if let Err(error) = runtime.remove_sandbox(&dir).await {
                tracing::warn!(error = %in_one_line(&error), "cannot remove the sandbox of a pod");
            }
        })
    });
    futures::future::join_all(sandboxes).await;
}

impl Agent {
    /// Ends what still runs of pods that this agent runs in another way, as after a start with another `--runtime`: it would not be found, and the pods
    /// would run twice. They get other addresses: none serves both ways.
    pub(super) fn end_former_ways(&self) {
        for known in self.assignments.all() {
            let Some(isolates) = self.runtime_of(&known.pod).map(|runtime| runtime.isolates()) else { continue };
            let on_host = known.pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true));
            let was_isolated = match known.ip {
                Some(ip) => !self.addresses.is_shared(ip),
                None if on_host => self.layout.sandbox(known.uid()).exists(),
                // Without an address nothing of it has begun.
                None => continue,
            };
            if was_isolated == isolates {
                continue;
            }
            let end = if isolates { kill_node_processes } else { kill_node_sandboxes };
            end(&self.layout.pod_containers(known.uid()));
            if known.ip.is_some() {
                self.addresses.release(known.uid());
                self.assignments.put(Assignment { ip: None, plugin_ips: Vec::new(), ..known });
            }
        }
    }
}

/// What an agent notes in its directory: the control group that all of its own are in.
const CGROUP_BASE_FILE: &str = "cgroup";

/// Has the agent with this directory make control groups below `base`, from now on.
pub fn keep_cgroups_in(agent: &Path, base: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(agent)?;
    std::fs::write(agent.join(CGROUP_BASE_FILE), base.as_os_str().as_encoded_bytes())
}

/// Whether any agent with this directory has isolated its pods: each of those notes their control group.
pub fn has_isolated(agent: &Path) -> bool {
    agent.join(CGROUP_BASE_FILE).exists()
}

/// The part of the cgroup tree of the agent with this absolute directory, below the root of each hierarchy.
pub fn cgroup_of(agent: &Path) -> PathBuf {
    let base = std::fs::read_to_string(agent.join(CGROUP_BASE_FILE)).unwrap_or_default();
    // FNV-1a: the same in every version.
    let hash = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = agent.as_os_str().as_encoded_bytes().iter().fold(0xcbf2_9ce4_8422_2325, hash);
    Path::new(&base).join("phalanx").join(format!("{hash:016x}"))
}

/// Removes what the kernel keeps of an agent's isolated pods when all of their processes were killed. Blocks.
pub fn forget_pods(agent: &Path) {
    if let Ok(agent) = std::path::absolute(agent) {
        if let Some(added) = phalanx_runtime::added::runtime() {
            added.kill_pods(&cgroup_of(&agent), &agent);
        }
        phalanx_runtime::oci::remove_leftovers(&cgroup_of(&agent), &Layout::new(agent.clone()).containers());
    }
}
