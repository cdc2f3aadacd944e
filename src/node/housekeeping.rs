//! What is removed from the agent's disk, and when: a pod's content with the pod, dead containers when room is short, and what
//! nobody knows any more when an agent starts.
//!
//! ```text
//! a container starts anew   all but its last run go (one dead run is kept: kubelet's `maximum-dead-containers-per-container`)
//! a pod is evicted          all but its status goes
//! a pod is deleted          everything goes
//! ```
//! Must never touch what a living container uses. Called by `pod` and `eviction`.
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::disk::{Assignment, Assignments, Layout, containers};
use super::volumes::Volumes;
use phalanx_runtime::Runtimes;

/// Removes what a pod has on disk, but not its assignment and its status. Nothing of it runs any more. Blocks.
pub(crate) fn remove_content(of: &Assignment, layout: &Layout, volumes: &Volumes) {
    volumes.remove(of.uid());
    layout.remove_pod(of.namespace(), of.name(), of.uid());
}

/// Removes what ended containers have written beside their logs: of pods that are over everything, of others all but the last
/// run, by which their state is known. By that images may become free, too. Blocks.
pub(crate) fn remove_dead_containers(assignments: &Assignments) {
    let layout = assignments.layout();
    for known in assignments.all() {
        let uid = known.uid();
        let status = layout.read_status(uid).unwrap_or_default();
        let over = status.phase.as_deref().is_some_and(phalanx_pods::has_ended);
        // One that is ending may still have containers that run.
        let lists = [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
        let ended = lists
            .into_iter()
            .flatten()
            .flatten()
            .all(|of| of.state.as_ref().is_some_and(|state| state.running.is_none()));
        for container in containers(&known.pod) {
            let mut dead = layout.attempts(uid, &container.name);
            if !(over && ended) {
                dead.pop();
            }
            dead.into_iter().for_each(|attempt| remove(&layout.attempt(uid, &container.name, attempt)));
        }
    }
}

/// Removes what is left of pods that are none of this agent's any more: another agent died while it removed them.
pub(crate) async fn remove_forgotten(assignments: &Assignments, runtimes: &Runtimes) {
    let layout = assignments.layout();
    let mut found: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for place in [layout.containers(), layout.logs(), layout.work()] {
        for entry in std::fs::read_dir(place).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            // Logs are named after the pod, too; no uid has such a character.
            let uid = name.rsplit('_').next().unwrap_or_default().to_owned();
            found.entry(uid).or_default().push(entry.path());
        }
    }
    for (uid, paths) in found {
        // A damaged assignment is left alone, and so is what it stands for.
        if assignments.find(&uid).is_some() || layout.assignment(&uid).exists() {
            continue;
        }
        if is_inhabited(&uid, layout, runtimes).await {
            tracing::warn!(uid, "containers run here of a pod that nobody knows; they are left alone");
            continue;
        }
        let _ = tokio::task::spawn_blocking(move || paths.iter().for_each(|path| remove(path))).await;
    }
}

/// Whether the sandbox or a container of a pod runs, left by an earlier agent.
pub(crate) async fn is_inhabited(uid: &str, layout: &Layout, runtimes: &Runtimes) -> bool {
    let containers = std::fs::read_dir(layout.pod_containers(uid)).into_iter().flatten().flatten();
    let names: Vec<String> = containers.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    let dirs = names
        .iter()
        .flat_map(|name| layout.attempts(uid, name).into_iter().map(|attempt| layout.attempt(uid, name, attempt)));
    let dirs: Vec<PathBuf> = dirs.collect();
    for runtime in runtimes.all() {
        if runtime.find_sandbox(&layout.sandbox(uid)).await.is_some() {
            return true;
        }
        for dir in &dirs {
            if let Ok(Some(container)) = runtime.adopt(dir).await
                && tokio::time::timeout(Duration::ZERO, container.wait()).await.is_err()
            {
                return true;
            }
        }
    }
    false
}

fn remove(path: &Path) {
    if let Err(error) = super::volumes::remove_tree(path) {
        tracing::warn!(dir = %path.display(), %error, "cannot remove what is left of a container");
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use jiff::Timestamp;
    use k8s_openapi::api::core::v1::PodStatus;
    use serde_json::json;

    use super::*;
    use phalanx_runtime::sim::SimRuntime;

    fn assignment(uid: &str) -> Assignment {
        let pod = json!({"metadata": {"name": "web", "namespace": "default", "uid": uid}, "spec": {"containers": [{"name": "c"}]}});
        let pod = Arc::new(serde_json::from_value(pod).unwrap());
        Assignment {
            pod,
            ip: None,
            plugin_ips: Vec::new(),
            accepted_at: Timestamp::now(),
            stop: None,
            resize: None,
            manifest: None,
        }
    }

    fn status(phase: &str, state: serde_json::Value) -> PodStatus {
        let container =
            json!({"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 2, "state": state});
        serde_json::from_value(json!({"phase": phase, "containerStatuses": [container]})).unwrap()
    }

    #[tokio::test]
    async fn dead_runs_go_when_room_is_short_and_what_nobody_knows_when_an_agent_starts() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path().to_owned());
        let first = Assignments::load(layout.clone()).unwrap();
        for (uid, phase, state) in [
            ("runs", "Running", json!({"running": {}})),
            ("over", "Succeeded", json!({"terminated": {"exitCode": 0}})),
            ("ending", "Failed", json!({"running": {}})),
        ] {
            first.put(assignment(uid));
            layout.write_status(uid, &status(phase, state));
        }
        for uid in ["runs", "over", "ending", "gone", "damaged"] {
            for attempt in 0..3 {
                fs::create_dir_all(layout.attempt(uid, "c", attempt).join("upper/deep")).unwrap();
            }
            fs::create_dir_all(layout.pod_logs("default", "web", uid).join("c")).unwrap();
            fs::create_dir_all(layout.pod_work(uid)).unwrap();
        }
        fs::write(layout.assignment("damaged"), "{").unwrap();
        remove_dead_containers(&first);
        let left = |uid: &str| layout.attempts(uid, "c");
        assert_eq!((left("runs"), left("over"), left("ending")), (vec![2], vec![], vec![2]));
        let next = Assignments::load(layout.clone()).unwrap();
        remove_forgotten(&next, &Runtimes::new(Arc::new(SimRuntime::default()))).await;
        for uid in ["runs", "over", "ending", "damaged"] {
            assert!(layout.pod_containers(uid).exists() && layout.pod_logs("default", "web", uid).exists(), "{uid}");
        }
        for gone in [layout.pod_containers("gone"), layout.pod_logs("default", "web", "gone"), layout.pod_work("gone")]
        {
            assert!(!gone.exists(), "{}", gone.display());
        }
    }
}
