//! What the agent does only for the `task` runtime: it advertises the tasks, and prepares their volumes.
//!
//! A task shares the file system of its program, so nothing is mounted. The agent writes the same files as for a
//! container, and the runtime maps mount paths to them. That needs no privileges.
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, Volume};

use super::Agent;
use super::control_plane::EventType;
use super::disk::containers;
use super::env::NodeFacts;
use super::pod_setup::CREATING;
use super::volumes::PodFiles;
use phalanx_pods::tasks::{self, NodeTasks};
use phalanx_runtime::{Mount, RuntimeError, Runtimes};
use phalanx_sys::errors::in_one_line;

/// Returns what a node with these runtimes advertises.
pub(crate) fn advertised(runtimes: &Runtimes) -> NodeTasks {
    let mut advertised = NodeTasks::default();
    if let Some(runtime) = runtimes.all().find_map(|runtime| runtime.tasks()) {
        advertised.names = runtime.registry().names().into_iter().collect();
        advertised.version = runtime.registry().version();
        advertised.only_tasks = runtime.runs_only_tasks();
    }
    advertised
}

/// Fails if the container's tag is not this node's version, as after an upgrade of a node that kept its pods.
pub(crate) fn check_version(runtimes: &Runtimes, container: &Container) -> Result<(), RuntimeError> {
    let Some((task, Some(tag))) = tasks::task_of(container) else { return Ok(()) };
    let advertised = advertised(runtimes);
    if advertised.has_version(tag) {
        return Ok(());
    }
    Err(RuntimeError::Config(format!(
        "this node has version {} of the task {task}, not {tag}; change the image's tag, or delete the pod",
        advertised.version.unwrap_or_default()
    )))
}

/// Writes the files of a task's volumes, and returns its mounts.
pub(crate) async fn mounts(
    agent: &Agent,
    pod: &Pod,
    container: &Container,
    facts: &NodeFacts,
    env: &[(String, String)],
) -> Result<Vec<Mount>, RuntimeError> {
    let wanted = container.volume_mounts.as_deref().unwrap_or_default();
    if wanted.is_empty() {
        return Ok(Vec::new());
    }
    let reduced = for_volumes(pod);
    let volumes = reduced.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    if let Some(mount) = wanted.iter().find(|mount| volumes.iter().all(|volume| volume.name != mount.name)) {
        return Err(RuntimeError::Config(format!(
            "container {:?} mounts volume {:?} at {}, but the runtime \"task\" supports only configMap, secret, \
             downwardAPI and projected volumes",
            container.name, mount.name, mount.mount_path
        )));
    }
    let prepared = agent.volumes.prepare(&reduced, facts, PodFiles::default()).await.map_err(|error| {
        let message = error.marked_message();
        agent.recorder.pod(pod, None, EventType::Warning, "FailedMount", message.clone());
        RuntimeError::Waiting { reason: CREATING, message }
    })?;
    prepared.mounts(container, env).map_err(|error| RuntimeError::Config(in_one_line(&error)))
}

/// Returns the pod with only the volumes that its tasks can read. It has no security context, because tasks run as the
/// agent's user, who must own the files.
pub(crate) fn for_volumes(pod: &Pod) -> Arc<Pod> {
    let is_used = |volume: &Volume| {
        let mut mounts = containers(pod).flat_map(|container| container.volume_mounts.iter().flatten());
        let is_files = volume.config_map.is_some()
            || volume.secret.is_some()
            || volume.downward_api.is_some()
            || volume.projected.is_some();
        is_files && mounts.any(|mount| mount.name == volume.name)
    };
    let mut reduced = pod.clone();
    if let Some(spec) = &mut reduced.spec {
        spec.volumes.get_or_insert_default().retain(is_used);
        spec.security_context = None;
        for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
            container.security_context = None;
        }
    }
    Arc::new(reduced)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use phalanx_runtime::task::{TaskRegistry, TaskRuntime};

    #[tokio::test]
    async fn node_advertises_its_version_and_runs_no_other() {
        let registry = TaskRegistry::new();
        registry.register("mailer", |_| async { Ok::<(), String>(()) });
        registry.set_version("2");
        let runtime = TaskRuntime::new(registry, tokio::runtime::Handle::current()).only_tasks();
        let runtimes = Runtimes::new(Arc::new(runtime));
        let tasks = advertised(&runtimes);
        assert!(tasks.only_tasks && tasks.names.contains("mailer"), "{tasks:?}");
        let check = |image: &str| {
            let container = Container { image: Some(image.to_owned()), ..Container::default() };
            check_version(&runtimes, &container).map_err(|error| error.to_string())
        };
        assert_eq!((check("task/mailer"), check("task/mailer:2")), (Ok(()), Ok(())));
        assert!(check("task/mailer:1").unwrap_err().starts_with("this node has version 2 of the task mailer, not 1"));
    }

    #[test]
    fn only_mounted_files_are_prepared_and_they_keep_their_owner() {
        let mounts = json!([{"name": "config", "mountPath": "/a"}, {"name": "host", "mountPath": "/b"}]);
        let pod = json!({"metadata": {}, "spec": {
            "securityContext": {"fsGroup": 7},
            "containers": [{"name": "c", "volumeMounts": mounts}],
            "volumes": [
                {"name": "config", "configMap": {"name": "c"}},
                {"name": "unused", "secret": {"secretName": "s"}},
                {"name": "host", "hostPath": {"path": "/b"}},
            ],
        }});
        let spec = for_volumes(&serde_json::from_value(pod).unwrap()).spec.clone().unwrap();
        let names: Vec<&str> = spec.volumes.iter().flatten().map(|volume| volume.name.as_str()).collect();
        assert_eq!((names, spec.security_context.is_none()), (vec!["config"], true));
    }
}
