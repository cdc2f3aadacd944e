//! Garbage collection of the agent's disk: a pod's files go with the pod, dead containers under disk pressure, and
//! orphaned files when the agent starts.
//!
//! ```text
//! a container restarts      older runs are removed (one dead run is kept: kubelet's `maximum-dead-containers-per-container`)
//! a pod is evicted          all but its status is removed
//! a pod is deleted          everything is removed
//! ```
//! Must never touch the files of a running container. Called by `pod` and `eviction`.
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::disk::{Assignment, Assignments, Layout, containers};
use super::volumes::Volumes;
use phalanx_runtime::Runtimes;
use phalanx_runtime::blocking::blocking;

/// Removes the files of a stopped pod, except its assignment and status. Blocks.
pub(crate) fn remove_content(of: &Assignment, layout: &Layout, volumes: &Volumes) {
    volumes.remove(of.uid());
    layout.remove_pod(of.namespace(), of.name(), of.uid());
}

/// Removes the files of terminated containers, except logs. For a pod that has not ended, each container's last run is
/// kept, because it records the container's state. This can also make images unused. Blocks.
pub(crate) fn remove_dead_containers(assignments: &Assignments) {
    let layout = assignments.layout();
    for known in assignments.all() {
        let uid = known.uid();
        let status = layout.read_status(uid).unwrap_or_default();
        let over = status.phase.as_deref().is_some_and(phalanx_pods::has_ended);
        // A pod that is stopping may still have running containers.
        let lists = [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
        let ended = lists
            .into_iter()
            .flatten()
            .flatten()
            .all(|of| of.state.as_ref().is_some_and(|state| state.running.is_none()));
        for container in containers(&known.pod) {
            let mut dead = layout.attempts(uid, &container.name);
            if !(over && ended && layout.is_saved(uid)) {
                dead.pop();
            }
            dead.into_iter().for_each(|attempt| remove(&layout.attempt(uid, &container.name, attempt)));
        }
    }
}

/// Removes the files of pods that are no longer assigned. An agent that crashed during cleanup leaves these.
pub(crate) async fn remove_forgotten(assignments: &Assignments, runtimes: &Runtimes) {
    let layout = assignments.layout();
    let own = layout.clone();
    for (uid, paths) in blocking(move || files_without_assignment(&own)).await {
        if assignments.find(&uid).is_some() {
            continue;
        }
        if has_running_processes(&uid, layout, runtimes).await {
            tracing::warn!(uid, "found running containers of an unknown pod; leaving them alone");
            continue;
        }
        let _ = phalanx_sys::spawn_blocking(move || paths.iter().for_each(|path| remove(path))).await;
    }
}

/// The directories of the pods that have no assignment on disk, by UID. A corrupt assignment keeps its pod's files.
/// Blocks.
fn files_without_assignment(layout: &Layout) -> BTreeMap<String, Vec<PathBuf>> {
    let mut found: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for place in [layout.containers(), layout.logs(), layout.work()] {
        for entry in std::fs::read_dir(place).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            // Log directories are named `<namespace>_<pod>_<uid>`, and a UID contains no underscore.
            let uid = name.rsplit('_').next().unwrap_or_default().to_owned();
            found.entry(uid).or_default().push(entry.path());
        }
    }

    found.retain(|uid, _| !layout.assignment(uid).exists());
    found
}

/// The state directories of all runs of a pod's containers. Blocks.
fn run_directories(layout: &Layout, uid: &str) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    for entry in std::fs::read_dir(layout.pod_containers(uid)).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        dirs.extend(layout.attempts(uid, &name).into_iter().map(|attempt| layout.attempt(uid, &name, attempt)));
    }
    dirs
}

/// Whether an earlier agent left a pod's sandbox or one of its containers running.
pub(crate) async fn has_running_processes(uid: &str, layout: &Layout, runtimes: &Runtimes) -> bool {
    let own = layout.clone();
    let own_uid = uid.to_owned();
    let dirs = blocking(move || run_directories(&own, &own_uid)).await;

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
        tracing::warn!(dir = %path.display(), %error, "cannot remove the files of a container");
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
    async fn gc_removes_dead_runs_on_low_disk_and_unknown_pods_at_startup() {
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
