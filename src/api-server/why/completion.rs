//! Explains containers that have exited with 0 in a pod that always restarts.
//!
//! Pure. A Compose service gets advice in the terms of its file.

use phalanx_api::meta;
use phalanx_pods::completion::{self, MAY_COMPLETE};
use serde_json::Value;

use crate::facts::{Finding, flag};
use crate::pod;
use crate::text::{list_at, quoted};

const COMPOSE_SERVICE: &str = "phalanx.dev/compose-service";

/// The names of the pod's tasks that have completed.
pub fn completed(pod: &Value) -> Vec<String> {
    let Some(Ok(typed)) = meta::annotation(pod, MAY_COMPLETE).map(|_| phalanx_api::typed_of(pod)) else {
        return Vec::new();
    };

    completion::tasks(&typed).filter(|task| completion::has_completed(&typed, task)).map(str::to_owned).collect()
}

/// Whether the pod has nothing left to run, so that it does not matter where it is, or whether it has a node.
pub fn is_idle(pod: &Value) -> bool {
    let completed = completed(pod).len();
    completed > 0
        && completed == list_at(pod, "/spec/containers").len()
        && list_at(pod, "/spec/initContainers").is_empty()
}

/// The sentences for a healthy pod with a completed task.
pub fn note(pod: &Value) -> Option<String> {
    let names = completed(pod);
    let stopped = match names.as_slice() {
        [] => return None,
        [name] => format!("Container {name} exited with code 0 and stays stopped"),
        _ => format!("Containers {} exited with code 0 and stay stopped", names.join(", ")),
    };

    Some(format!("{stopped}. To run it again, {}.", how_to_start(pod)))
}

/// The finding for a server that has exited with 0, if it stays stopped.
pub fn stopped_server(pod: &Value, spec: &Value, name: &str) -> Option<Finding> {
    let stays = meta::annotation(pod, MAY_COMPLETE) == Some("true") && spec["restartPolicy"] != "Always";
    let what = format!("Container {name} exited with code 0 and stays stopped, but it has ports or a health check.");

    stays.then(|| Finding::new(what).helped_by(format!("to start it, {}", how_to_start(pod))))
}

/// The advice for a container that is restarted whenever it exits with 0.
pub fn loop_help(pod: &Value) -> &'static str {
    match meta::label(pod, COMPOSE_SERVICE) {
        Some(_) => "keep the process running, or set `restart: \"no\"` in the Compose file if it is a task",
        None => "keep the process running, or use a Job",
    }
}

fn how_to_start(pod: &Value) -> String {
    let once = match pod::owner(pod).filter(|owner| !owner.starts_with("replica")) {
        Some(owner) => format!("use `phalanx rollout restart {}{}`", quoted(&owner), flag(pod)),
        None => "recreate the pod".to_owned(),
    };

    match meta::label(pod, COMPOSE_SERVICE) {
        Some(_) => format!("{once}; to restart it after every exit, set `restart: always` in the Compose file"),
        None => once,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Facts, container};

    #[test]
    fn a_completed_task_is_no_problem_unlike_a_stopped_server_or_a_loop() {
        let owner = json!({"kind": "StatefulSet", "name": "seed", "controller": true});
        let mut pod = json!({
            "kind": "Pod",
            "metadata": {"namespace": "shop", "labels": {COMPOSE_SERVICE: "seed"}, "ownerReferences": [owner]},
            "spec": {"restartPolicy": "Always", "containers": [{"name": "c"}]},
            "status": {"containerStatuses": [{"name": "c", "state": {"terminated": {"exitCode": 0}}}]},
        });
        let help = |pod: &Value| container::findings(pod, &Facts::default()).pop().and_then(|found| found.help);
        let restart = "`phalanx rollout restart statefulset/seed -n shop`";
        assert!(help(&pod).unwrap().contains("`restart: \"no\"`"));

        pod["metadata"]["annotations"] = json!({MAY_COMPLETE: "true"});
        assert_eq!(help(&pod), None);
        pod["status"]["phase"] = "Pending".into();
        assert!(pod::is_well(&pod), "it needs no node");
        assert!(note(&pod).unwrap().contains(restart));

        pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80}]);
        assert!(help(&pod).unwrap().contains(restart));
        assert_eq!(note(&pod), None);
    }
}
