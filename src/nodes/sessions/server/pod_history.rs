//! The history that explains a pod after it is gone: why its containers restarted or failed, and why it left its node.
//!
//! Pure. `session` and `node` compare the previous state with each report, and store the results with
//! [`Recorder::remember`](phalanx_objects::Recorder::remember).

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod, PodCondition, PodStatus};
use phalanx_agent_api::PodReport;
use phalanx_api::cause::Cause;
use phalanx_api::kinds::{CUT_OFF, KILLED_WITH, NODE_STOPPED};
pub use phalanx_node_control::liveness::LEFT;
use phalanx_pods::{disruption, is_finished, is_leaving, is_terminating, node_name};

/// A container was restarted.
pub const RESTARTED: &str = "ContainerRestarted";
/// A container failed and will not be restarted.
pub const FAILED: &str = "ContainerFailed";
/// A container was killed after a failed probe.
pub const UNHEALTHY: &str = "ContainerUnhealthy";

/// A node was lost.
pub const LOST: &str = "NodeLost";

/// How many characters from the end of a container's termination message are kept.
const MESSAGE_CHARS_MAX: usize = 300;
const MIB: u64 = 1 << 20;

/// The history entries (reason and message) for what a node's report changes about the pod `before`.
pub fn of_report(before: &Pod, report: &PodReport) -> Vec<(&'static str, String)> {
    let now = &report.status;
    let known = before.status.as_ref();
    let old = known.into_iter().flat_map(statuses);
    let old: Vec<(&str, i32)> = old.map(|status| (&*status.name, status.restart_count)).collect();
    let restarts = |name: &str| old.iter().find(|(known, _)| *known == name).map_or(0, |(_, restarts)| *restarts);
    let mut entries: Vec<(&'static str, String)> = statuses(now)
        .filter(|status| status.restart_count > restarts(&status.name))
        .filter_map(|status| {
            let ended = status.last_state.as_ref()?.terminated.as_ref()?;
            Some((RESTARTED, restart(before, status, ended, report.memory_peaks.get(&status.name))))
        })
        .collect();
    if is_finished(before) || now.phase.as_deref() != Some("Failed") {
        return entries;
    }
    // The node terminated the pod on its own initiative. A pod that fails by itself has no reason.
    if let Some(reason) = now.reason.as_deref().filter(|reason| !reason.is_empty()) {
        let (message, _) = Cause::split(now.message.as_deref().unwrap_or_default());
        entries.push((LEFT, format!("{} was terminated by its node ({reason}): {message}", of(before))));
        return entries;
    }
    // The containers of a deleted pod are expected to end.
    if is_terminating(before) {
        return entries;
    }
    // Sidecars are stopped when the main containers have finished.
    let failures = statuses(now).filter(|status| !is_sidecar(before, &status.name));
    entries.extend(failures.filter_map(|status| {
        let ended = status.state.as_ref()?.terminated.as_ref().filter(|ended| ended.exit_code != 0)?;
        let how = how(before, &status.name, ended, report.memory_peaks.get(&status.name));
        Some((FAILED, format!("{}: container {} ended{how}", of(before), status.name)))
    }));
    entries
}

/// Why a deleted pod left its node; `None` if it appears to be an ordinary deletion.
pub fn of_end(pod: &Pod, is_cordoned: bool) -> Option<String> {
    // Already recorded when its node terminated it.
    if is_leaving(pod) || is_finished(pod) && pod.status.as_ref()?.reason.is_some() {
        return None;
    }
    let target = disruption(pod);
    // A drain evicts the pods of a cordoned node.
    let is_drained = |target: &&PodCondition| is_cordoned && target.reason.as_deref() == Some("EvictionByEvictionAPI");
    match target.filter(|target| !is_drained(target)) {
        Some(target) => {
            let (why, _) = Cause::split(target.message.as_deref().unwrap_or(&target.type_));
            Some(format!("{} left: {why}", of(pod)))
        }
        None => is_cordoned.then(|| format!("{} left because the node was cordoned", of(pod))),
    }
}

/// The entry for a container that was killed after a failed probe. `message` comes from the node.
pub fn of_probe(pod: &Pod, message: &str) -> String {
    format!("{}: {message}", of(pod))
}

/// The entry for a lost node with this many pods. The console (`failure_history.js`) and `phalanx watch` parse it.
pub fn of_node(pods: usize) -> String {
    let named = if pods == 1 { "pod" } else { "pods" };
    format!("It was lost with {pods} {named}: it stopped renewing its lease")
}

fn of(pod: &Pod) -> String {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    format!("Pod {name} on node {}", node_name(pod).unwrap_or_default())
}

fn statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    status.init_container_statuses.iter().chain(&status.container_statuses).flatten()
}

fn is_sidecar(pod: &Pod, container: &str) -> bool {
    let mut init = pod.spec.iter().flat_map(|spec| &spec.init_containers).flatten();
    init.any(|of| of.name == container && of.restart_policy.as_deref() == Some("Always"))
}

fn restart(pod: &Pod, status: &ContainerStatus, ended: &ContainerStateTerminated, peak_bytes: Option<&u64>) -> String {
    let (name, restarts) = (&status.name, status.restart_count);
    let how = how(pod, name, ended, peak_bytes);
    format!("{}: container {name} was restarted (restart {restarts}) because it had ended{how}", of(pod))
}

/// Describes how a container ended, with its peak memory and last message. The text follows the word "ended".
fn how(pod: &Pod, name: &str, ended: &ContainerStateTerminated, peak_bytes: Option<&u64>) -> String {
    let code = ended.exit_code;
    let (message, _) = Cause::split(ended.message.as_deref().unwrap_or_default());
    // In that case the message comes from the node.
    let is_cut_off = ended.reason.as_deref() == Some(NODE_STOPPED) && message == CUT_OFF;
    let is_killed_with = KILLED_WITH.contains(&message);
    let mut text = match ended.reason.as_deref() {
        Some("OOMKilled") => match memory_limit(pod, name) {
            Some(limit) => format!(" when it exceeded its memory limit of {limit}"),
            None => " when memory ran out".to_owned(),
        },
        Some(NODE_STOPPED) if is_cut_off => format!(" when {CUT_OFF}"),
        Some(NODE_STOPPED) => " with its node".to_owned(),
        _ if is_killed_with => format!(", {message}"),
        None | Some("" | "Error" | "Completed") => format!(" with exit code {code}"),
        Some(reason) => format!(" with exit code {code} ({reason})"),
    };
    // A container that reached its limit used exactly that much.
    let is_known = ended.reason.as_deref() == Some("OOMKilled") && memory_limit(pod, name).is_some();
    if let Some(bytes) = peak_bytes.filter(|_| !is_known) {
        text.push_str(&format!(", and had used up to {}Mi of memory", bytes.div_ceil(MIB)));
    }
    let words = if is_cut_off || is_killed_with { "" } else { message };
    let words = words.split_whitespace().collect::<Vec<_>>().join(" ");
    let left_out = words.chars().count().saturating_sub(MESSAGE_CHARS_MAX);
    let words: String = words.chars().skip(left_out).collect();
    if !words.is_empty() {
        text.push_str(&format!(". Last message: {words}"));
    }
    text
}

fn memory_limit<'a>(pod: &'a Pod, container: &str) -> Option<&'a str> {
    let spec = pod.spec.as_ref()?;
    let mut all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let limits = all.find(|of| of.name == container)?.resources.as_ref()?.limits.as_ref()?;
    limits.get("memory").map(|limit| limit.0.as_str())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::*;

    fn pod(status: Value) -> Pod {
        let limits = json!({"limits": {"memory": "64Mi"}});
        let spec = json!({"nodeName": "n2", "containers": [{"name": "app", "resources": limits}]});
        serde_json::from_value(json!({"metadata": {"name": "web-1"}, "spec": spec, "status": status})).unwrap()
    }

    fn ran(restarts: i32, ended: Value) -> Value {
        let last = if ended.is_null() { json!({}) } else { json!({"terminated": ended}) };
        let app = json!({"name": "app", "restartCount": restarts, "lastState": last, "image": "", "imageID": "", "ready": true});
        json!({"phase": "Running", "containerStatuses": [app]})
    }

    fn entries(before: &Pod, now: Value) -> Vec<(&'static str, String)> {
        entries_with(before, now, BTreeMap::new())
    }

    fn entries_with(before: &Pod, now: Value, memory_peaks: BTreeMap<String, u64>) -> Vec<(&'static str, String)> {
        let (namespace, name, uid) = ("d".to_owned(), "web-1".to_owned(), "u".to_owned());
        of_report(before, &PodReport { namespace, name, uid, status: pod(now).status.unwrap(), memory_peaks })
    }

    #[test]
    fn restart_is_recorded_once_with_last_termination() {
        let (new, killed) = (pod(json!({})), json!({"exitCode": 137, "reason": "OOMKilled"}));
        assert!(entries(&new, ran(0, Value::Null)).is_empty());
        let first = entries(&new, ran(1, killed.clone()));
        let of = "Pod web-1 on node n2: container app was restarted";
        let why = "because it had ended when it exceeded its memory limit of 64Mi";
        assert_eq!(first, [(RESTARTED, format!("{of} (restart 1) {why}"))]);
        let known = pod(ran(1, killed.clone()));
        assert!(entries(&known, ran(1, killed)).is_empty(), "that is known");
        let failed = json!({"exitCode": 3, "reason": "Error", "message": "no\nconfig\n"});
        let why = "because it had ended with exit code 3. Last message: no config";
        assert_eq!(entries(&known, ran(2, failed)), [(RESTARTED, format!("{of} (restart 2) {why}"))]);
        let stopped = json!({"exitCode": 137, "signal": 9, "reason": "NodeStopped"});
        assert_eq!(
            entries(&known, ran(2, stopped)),
            [(RESTARTED, format!("{of} (restart 2) because it had ended with its node"))]
        );
        let message = "the node could not reach a leader";
        let cut_off = json!({"exitCode": 137, "signal": 9, "reason": "NodeStopped", "message": message});
        let why = format!("because it had ended when {message}");
        assert_eq!(entries(&known, ran(2, cut_off)), [(RESTARTED, format!("{of} (restart 2) {why}"))]);
        let message = "killed together with its node";
        let killed = json!({"exitCode": 137, "signal": 9, "reason": "Error", "message": message});
        let why = format!("because it had ended, {message}");
        assert_eq!(entries(&known, ran(2, killed)), [(RESTARTED, format!("{of} (restart 2) {why}"))]);
        let peaks = BTreeMap::from([("app".to_owned(), 40 * MIB - 1)]);
        let crashed = entries_with(&known, ran(2, json!({"exitCode": 139, "reason": "Error"})), peaks);
        let why = "because it had ended with exit code 139, and had used up to 40Mi of memory";
        assert_eq!(crashed, [(RESTARTED, format!("{of} (restart 2) {why}"))]);
    }

    #[test]
    fn permanent_container_failure_is_recorded_once() {
        let app = json!({"name": "app", "restartCount": 0, "image": "", "imageID": "", "ready": false,
            "state": {"terminated": {"exitCode": 3, "reason": "Error"}}});
        let failed = json!({"phase": "Failed", "containerStatuses": [app]});
        let peaks = BTreeMap::from([("app".to_owned(), 40 * MIB)]);
        let why = "Pod web-1 on node n2: container app ended with exit code 3, and had used up to 40Mi of memory";
        let running = pod(ran(0, Value::Null));
        assert_eq!(entries_with(&running, failed.clone(), peaks.clone()), [(FAILED, why.to_owned())]);
        assert!(entries_with(&pod(failed.clone()), failed.clone(), peaks).is_empty(), "that is known");
        let ended = json!({"name": "proxy", "restartCount": 0, "image": "", "imageID": "", "ready": false,
            "state": {"terminated": {"exitCode": 143}}});
        let mut beside = failed.clone();
        beside["initContainerStatuses"] = json!([ended]);
        let mut served = running.clone();
        assert_eq!(entries(&served, beside.clone()).len(), 2, "one that is to end by itself");
        let proxy = json!([{"name": "proxy", "restartPolicy": "Always"}]);
        served.spec.as_mut().unwrap().init_containers = serde_json::from_value(proxy).unwrap();
        assert_eq!(entries(&served, beside).len(), 1, "a sidecar ends with the others");
        let mut deleted = running;
        deleted.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        assert!(entries(&deleted, failed).is_empty(), "somebody wanted that");
    }

    #[test]
    fn pod_terminated_by_its_node_is_recorded_with_the_reason() {
        let running = pod(ran(0, Value::Null));
        let evicted =
            json!({"phase": "Failed", "reason": "Evicted", "message": "The node was low on resource: memory."});
        let why = "Pod web-1 on node n2 was terminated by its node (Evicted): The node was low on resource: memory.";
        assert_eq!(entries(&running, evicted.clone()), [(LEFT, why.to_owned())]);
        assert!(entries(&pod(evicted.clone()), evicted.clone()).is_empty());
        assert!(entries(&running, json!({"phase": "Failed"})).is_empty());
        assert_eq!(of_end(&pod(evicted), true), None, "already recorded");
    }

    #[test]
    fn a_lost_node_is_remembered_with_the_number_of_its_pods() {
        let entries = [0, 1, 12].map(of_node);
        assert!(entries.iter().all(|entry| entry.ends_with(": it stopped renewing its lease")));
        for (entry, begins) in entries.iter().zip(["with 0 pods", "with 1 pod:", "with 12 pods"]) {
            assert!(entry.contains(begins), "{entry}");
        }
    }

    #[test]
    fn user_deleted_pod_leaves_no_history() {
        let running = pod(ran(0, Value::Null));
        assert_eq!(of_end(&running, false), None);
        assert_eq!(of_end(&running, true).as_deref(), Some("Pod web-1 on node n2 left because the node was cordoned"));
        let preempted =
            json!([{"type": "DisruptionTarget", "status": "True", "message": "for a pod of higher priority"}]);
        let left = of_end(&pod(json!({"phase": "Running", "conditions": preempted})), false);
        assert_eq!(left.as_deref(), Some("Pod web-1 on node n2 left: for a pod of higher priority"));
        let evicted = json!([{"type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI"}]);
        let drained = of_end(&pod(json!({"phase": "Running", "conditions": evicted})), true);
        assert_eq!(drained.as_deref(), Some("Pod web-1 on node n2 left because the node was cordoned"));
    }
}
