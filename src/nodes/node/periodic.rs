//! The agent's tasks that run every ten seconds: rotating logs, listing images, detecting OOM kills and refused
//! processes, and sampling usage.
//!
//! Must never stop a container.
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use phalanx_actors::{Actor, Ctx, Exit};
use tokio::sync::watch;

use super::EventType;
use super::devices;
use super::disk::Assignments;
use super::images::Images;
use super::log_links;
use super::report::Recorder;
use super::streams::RunningContainers;
use super::usage::Past;
use super::volumes::csi;
use phalanx_runtime::container_log;

/// kubelet's `containerLogMonitorInterval`.
const ROUND: Duration = Duration::from_secs(10);

/// The uid of a pod, and the name of a container in it.
type ContainerOf = (String, String);

/// The actor `periodic`.
#[derive(Clone)]
pub(crate) struct Rounds {
    pub assignments: Arc<Assignments>,
    /// `None` if this node gives containers no devices.
    pub device_claims: Option<Arc<devices::Claims>>,
    pub device_plugins: Arc<devices::Plugins>,
    pub images: Arc<Images>,
    pub running_containers: Arc<RunningContainers>,
    pub recorder: Arc<Recorder>,
    pub past: Past,
    /// Whether pods have cgroups.
    #[cfg(feature = "containers")]
    pub isolates: bool,
    /// `None` if this node mounts no volumes.
    pub storage: Option<Arc<csi::Drivers>>,
}

/// The OOM kill count of each container run at the last check.
#[derive(Default)]
struct OomKillCounts(Option<HashMap<String, u64>>);

impl OomKillCounts {
    /// Returns the new OOM kills per container. The first call returns none, because an earlier agent has reported
    /// those.
    fn since(&mut self, now: Vec<(ContainerOf, String, u64)>) -> Vec<(ContainerOf, u64)> {
        let runs = now.iter().map(|(_, run, kills)| (run.clone(), *kills)).collect();
        let Some(before) = self.0.replace(runs) else { return Vec::new() };
        let more = |(of, run, kills): (ContainerOf, String, u64)| {
            let more = kills.saturating_sub(before.get(&run).copied().unwrap_or(0));
            (more > 0).then_some((of, more))
        };
        now.into_iter().filter_map(more).collect()
    }
}

impl Actor for Rounds {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        ctx.spawn(self.clone().keep());
        #[cfg(feature = "containers")]
        if self.isolates {
            ctx.spawn(super::pids::refusals::report(self.assignments.clone(), self.recorder.clone(), ROUND));
        }
        Ok(())
    }
}

impl Rounds {
    async fn keep(self) {
        // The device task also sees the sockets of CSI drivers. The storage task sleeps while there are none.
        let some_plugin = watch::Sender::new(false);
        let devices = async {
            if let Some(claims) = &self.device_claims {
                let plugins = &self.device_plugins;
                let following = devices::follow(claims, plugins, &self.assignments, &some_plugin, ROUND);
                tokio::join!(plugins.keep(ROUND), following);
            }
        };
        let storage = async {
            if let Some(drivers) = &self.storage {
                csi::follow(drivers, &self.assignments, some_plugin.subscribe(), ROUND).await;
            }
        };
        // Run concurrently, because a driver may be slow to respond.
        tokio::join!(self.maintain(), devices, storage);
    }

    async fn maintain(&self) {
        let mut losses = OomKillCounts::default();
        loop {
            self.past.keep();
            let (assignments, images) = (self.assignments.clone(), self.images.clone());
            let walk = phalanx_sys::spawn_blocking(move || {
                maintain_logs(&assignments);
                images.list();
            });
            let _ = walk.await;
            for (of, lost) in losses.since(self.oom_kills().await) {
                self.report_oom_kill(&of, lost);
            }
            tokio::time::sleep(ROUND).await;
        }
    }

    async fn oom_kills(&self) -> Vec<(ContainerOf, String, u64)> {
        let mut kills = Vec::new();
        for (of, container) in self.running_containers.running() {
            if let Some(count) = container.oom_kills().await {
                kills.push((of, container.id().to_owned(), count));
            }
        }
        kills
    }

    /// Records an event for an OOM kill that the container survived and may not even notice.
    fn report_oom_kill(&self, (uid, container): &ContainerOf, lost: u64) {
        let Some(known) = self.assignments.find(uid) else { return };
        let processes = if lost == 1 { "a process" } else { "processes" };
        let message = format!(
            "Memory cgroup out of memory: the kernel killed {processes} of container {container}, which keeps running"
        );
        let field = Some(format!("spec.containers{{{container}}}"));
        self.recorder.pod(&known.pod, field, EventType::Warning, "OOMKilling", message);
    }
}

/// Compresses rotated logs, and adds missing links, such as those of containers that an earlier version started.
fn maintain_logs(assignments: &Assignments) {
    log_links::prune(assignments.layout());
    for known in assignments.all() {
        let logs = assignments.layout().pod_logs(known.namespace(), known.name(), known.uid());
        let containers = std::fs::read_dir(logs).into_iter().flatten().flatten();
        let files = containers.flat_map(|of| std::fs::read_dir(of.path()).into_iter().flatten().flatten());
        for log in files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|end| end == "log")) {
            log_links::add(assignments.layout(), &log);
            if let Err(error) = container_log::compress(&log) {
                tracing::debug!(log = %log.display(), %error, "cannot rotate a log");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_reported_once_per_run() {
        let mut losses = OomKillCounts::default();
        let mut new_kills = |run: &str, kills| {
            let found = losses.since(vec![(("u".to_owned(), "c".to_owned()), run.to_owned(), kills)]);
            found.into_iter().map(|(_, lost)| lost).collect::<Vec<_>>()
        };
        assert!(new_kills("u_c_0", 3).is_empty(), "before this agent began");
        assert_eq!(new_kills("u_c_0", 5), [2]);
        assert!(new_kills("u_c_0", 5).is_empty());
        assert_eq!(new_kills("u_c_1", 1), [1], "it restarted since");
    }
}
