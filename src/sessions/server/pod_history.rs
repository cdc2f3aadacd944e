//! What people will ask about a pod when it is long gone: why its containers were started again or failed, and why it left its node.
//!
//! Pure. `session` and `node` compare what they knew with what they hear, and have the answers remembered
//! ([`Recorder::remember`](phalanx_objects::Recorder::remember)).

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod, PodCondition, PodStatus};
use phalanx_agent_api::PodReport;
use phalanx_api::kinds::{CUT_OFF, KILLED_WITH, NODE_STOPPED};
pub use phalanx_controllers::nodes::LEFT;
use phalanx_pods::{disruption, is_finished, is_leaving, is_terminating, node_name};

/// A container was started again.
pub const RESTARTED: &str = "ContainerRestarted";
/// A container failed, and nobody starts it again.
pub const FAILED: &str = "ContainerFailed";
/// A probe ended a container.
pub const UNHEALTHY: &str = "ContainerUnhealthy";

/// A node was lost.
pub const LOST: &str = "NodeLost";

/// The longest end of a container's last words, in characters.
const WORDS_CHARS_MAX: usize = 300;
const MIB: u64 = 1 << 20;

/// What is new in a node's report about a pod that was known as `before`: a reason and a sentence each.
pub fn of_report(before: &Pod, report: &PodReport) -> Vec<(&'static str, String)> {
    let now = &report.status;
    let known = before.status.as_ref();
    let old = known.into_iter().flat_map(statuses);
    let old: Vec<(&str, i32)> = old.map(|status| (&*status.name, status.restart_count)).collect();
    let restarts = |name: &str| old.iter().find(|(known, _)| *known == name).map_or(0, |(_, restarts)| *restarts);
    let mut told: Vec<(&'static str, String)> = statuses(now)
        .filter(|status| status.restart_count > restarts(&status.name))
        .filter_map(|status| {
            let ended = status.last_state.as_ref()?.terminated.as_ref()?;
            Some((RESTARTED, restart(before, status, ended, report.memory_peaks.get(&status.name))))
        })
        .collect();
    if is_finished(before) || now.phase.as_deref() != Some("Failed") {
        return told;
    }
    // The node ended it for reasons of its own; a pod that fails by itself has none.
    if let Some(reason) = now.reason.as_deref().filter(|reason| !reason.is_empty()) {
        let message = now.message.as_deref().unwrap_or_default();
        told.push((LEFT, format!("{} had to end ({reason}): {message}", of(before))));
        return told;
    }
    // Who is deleted ends since somebody wants it.
    if is_terminating(before) {
        return told;
    }
    // Sidecars are ended when those that they serve are over.
    let failures = statuses(now).filter(|status| !is_sidecar(before, &status.name));
    told.extend(failures.filter_map(|status| {
        let ended = status.state.as_ref()?.terminated.as_ref().filter(|ended| ended.exit_code != 0)?;
        let how = how(before, &status.name, ended, report.memory_peaks.get(&status.name));
        Some((FAILED, format!("{}: container {} ended{how}", of(before), status.name)))
    }));
    told
}

/// Why a pod went that was deleted, and has ended; `None` where that was somebody's wish, as far as anybody knows.
pub fn of_end(pod: &Pod, is_cordoned: bool) -> Option<String> {
    // That was told when its node ended it.
    if is_leaving(pod) || is_finished(pod) && pod.status.as_ref()?.reason.is_some() {
        return None;
    }
    let target = disruption(pod);
    // Who empties a node evicts its pods.
    let is_drained = |target: &&PodCondition| is_cordoned && target.reason.as_deref() == Some("EvictionByEvictionAPI");
    match target.filter(|target| !is_drained(target)) {
        Some(target) => Some(format!("{} left: {}", of(pod), target.message.as_deref().unwrap_or(&target.type_))),
        None => is_cordoned.then(|| format!("{} left, for the node was cordoned", of(pod))),
    }
}

/// `said`: by its node, of a container that a probe has ended.
pub fn of_probe(pod: &Pod, said: &str) -> String {
    format!("{}: {said}", of(pod))
}

/// Of a node that is lost, with so many pods. The walls of the console (`past.js`) and of `phalanx watch` read from it.
pub fn of_node(pods: usize) -> String {
    let named = if pods == 1 { "pod" } else { "pods" };
    format!("It was lost with {pods} {named}: nobody heard of it any more")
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
    format!("{}: container {name} was started again (restart {restarts}), for it had ended{how}", of(pod))
}

/// How a container ended, with what it had used and said: what comes behind "ended".
fn how(pod: &Pod, name: &str, ended: &ContainerStateTerminated, peak_bytes: Option<&u64>) -> String {
    let code = ended.exit_code;
    let message = ended.message.as_deref().unwrap_or_default();
    // Then the message is its node's.
    let is_cut_off = ended.reason.as_deref() == Some(NODE_STOPPED) && message == CUT_OFF;
    let is_killed_with = KILLED_WITH.contains(&message);
    let mut told = match ended.reason.as_deref() {
        Some("OOMKilled") => match memory_limit(pod, name) {
            Some(limit) => format!(" when it wanted more memory than its limit of {limit}"),
            None => " when there was no memory for it".to_owned(),
        },
        Some(NODE_STOPPED) if is_cut_off => format!(" when {CUT_OFF}"),
        Some(NODE_STOPPED) => " with its node".to_owned(),
        _ if is_killed_with => format!(", {message}"),
        None | Some("" | "Error" | "Completed") => format!(" with exit code {code}"),
        Some(reason) => format!(" with exit code {code} ({reason})"),
    };
    // Who had reached his limit had used just that.
    let is_known = ended.reason.as_deref() == Some("OOMKilled") && memory_limit(pod, name).is_some();
    if let Some(bytes) = peak_bytes.filter(|_| !is_known) {
        told.push_str(&format!(", and had used up to {}Mi of memory", bytes.div_ceil(MIB)));
    }
    let words = if is_cut_off || is_killed_with { "" } else { message };
    let words = words.split_whitespace().collect::<Vec<_>>().join(" ");
    let left_out = words.chars().count().saturating_sub(WORDS_CHARS_MAX);
    let words: String = words.chars().skip(left_out).collect();
    if !words.is_empty() {
        told.push_str(&format!(". It said last: {words}"));
    }
    told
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

    fn told(before: &Pod, now: Value) -> Vec<(&'static str, String)> {
        told_with(before, now, BTreeMap::new())
    }

    fn told_with(before: &Pod, now: Value, memory_peaks: BTreeMap<String, u64>) -> Vec<(&'static str, String)> {
        let (namespace, name, uid) = ("d".to_owned(), "web-1".to_owned(), "u".to_owned());
        of_report(before, &PodReport { namespace, name, uid, status: pod(now).status.unwrap(), memory_peaks })
    }

    #[test]
    fn a_restart_is_told_once_with_how_the_container_had_ended() {
        let (new, killed) = (pod(json!({})), json!({"exitCode": 137, "reason": "OOMKilled"}));
        assert!(told(&new, ran(0, Value::Null)).is_empty());
        let first = told(&new, ran(1, killed.clone()));
        let of = "Pod web-1 on node n2: container app was started again";
        let why = "for it had ended when it wanted more memory than its limit of 64Mi";
        assert_eq!(first, [(RESTARTED, format!("{of} (restart 1), {why}"))]);
        let known = pod(ran(1, killed.clone()));
        assert!(told(&known, ran(1, killed)).is_empty(), "that is known");
        let failed = json!({"exitCode": 3, "reason": "Error", "message": "no\nconfig\n"});
        let why = "for it had ended with exit code 3. It said last: no config";
        assert_eq!(told(&known, ran(2, failed)), [(RESTARTED, format!("{of} (restart 2), {why}"))]);
        let stopped = json!({"exitCode": 137, "signal": 9, "reason": "NodeStopped"});
        assert_eq!(
            told(&known, ran(2, stopped)),
            [(RESTARTED, format!("{of} (restart 2), for it had ended with its node"))]
        );
        let message = "the node could not reach a leader";
        let cut_off = json!({"exitCode": 137, "signal": 9, "reason": "NodeStopped", "message": message});
        let why = format!("for it had ended when {message}");
        assert_eq!(told(&known, ran(2, cut_off)), [(RESTARTED, format!("{of} (restart 2), {why}"))]);
        let message = "killed together with its node";
        let killed = json!({"exitCode": 137, "signal": 9, "reason": "Error", "message": message});
        let why = format!("for it had ended, {message}");
        assert_eq!(told(&known, ran(2, killed)), [(RESTARTED, format!("{of} (restart 2), {why}"))]);
        let peaks = BTreeMap::from([("app".to_owned(), 40 * MIB - 1)]);
        let crashed = told_with(&known, ran(2, json!({"exitCode": 139, "reason": "Error"})), peaks);
        let why = "for it had ended with exit code 139, and had used up to 40Mi of memory";
        assert_eq!(crashed, [(RESTARTED, format!("{of} (restart 2), {why}"))]);
    }

    #[test]
    fn a_container_that_fails_for_good_is_told_of_once() {
        let app = json!({"name": "app", "restartCount": 0, "image": "", "imageID": "", "ready": false,
            "state": {"terminated": {"exitCode": 3, "reason": "Error"}}});
        let failed = json!({"phase": "Failed", "containerStatuses": [app]});
        let peaks = BTreeMap::from([("app".to_owned(), 40 * MIB)]);
        let why = "Pod web-1 on node n2: container app ended with exit code 3, and had used up to 40Mi of memory";
        let running = pod(ran(0, Value::Null));
        assert_eq!(told_with(&running, failed.clone(), peaks.clone()), [(FAILED, why.to_owned())]);
        assert!(told_with(&pod(failed.clone()), failed.clone(), peaks).is_empty(), "that is known");
        let ended = json!({"name": "proxy", "restartCount": 0, "image": "", "imageID": "", "ready": false,
            "state": {"terminated": {"exitCode": 143}}});
        let mut beside = failed.clone();
        beside["initContainerStatuses"] = json!([ended]);
        let mut served = running.clone();
        assert_eq!(told(&served, beside.clone()).len(), 2, "one that is to end by itself");
        let proxy = json!([{"name": "proxy", "restartPolicy": "Always"}]);
        served.spec.as_mut().unwrap().init_containers = serde_json::from_value(proxy).unwrap();
        assert_eq!(told(&served, beside).len(), 1, "a sidecar ends with the others");
        let mut deleted = running;
        deleted.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        assert!(told(&deleted, failed).is_empty(), "somebody wanted that");
    }

    #[test]
    fn a_pod_that_its_node_ends_is_told_of_by_its_reason() {
        let running = pod(ran(0, Value::Null));
        let evicted =
            json!({"phase": "Failed", "reason": "Evicted", "message": "The node was low on resource: memory."});
        let why = "Pod web-1 on node n2 had to end (Evicted): The node was low on resource: memory.";
        assert_eq!(told(&running, evicted.clone()), [(LEFT, why.to_owned())]);
        assert!(told(&pod(evicted.clone()), evicted.clone()).is_empty());
        assert!(told(&running, json!({"phase": "Failed"})).is_empty());
        assert_eq!(of_end(&pod(evicted), true), None, "that was told");
    }

    #[test]
    fn a_lost_node_is_remembered_with_the_number_of_its_pods() {
        let told = [0, 1, 12].map(of_node);
        assert!(told.iter().all(|told| told.ends_with(": nobody heard of it any more")));
        for (told, begins) in told.iter().zip(["with 0 pods", "with 1 pod:", "with 12 pods"]) {
            assert!(told.contains(begins), "{told}");
        }
    }

    #[test]
    fn who_is_deleted_by_somebodys_wish_has_no_story() {
        let running = pod(ran(0, Value::Null));
        assert_eq!(of_end(&running, false), None);
        assert_eq!(of_end(&running, true).as_deref(), Some("Pod web-1 on node n2 left, for the node was cordoned"));
        let preempted =
            json!([{"type": "DisruptionTarget", "status": "True", "message": "for a pod of higher priority"}]);
        let left = of_end(&pod(json!({"phase": "Running", "conditions": preempted})), false);
        assert_eq!(left.as_deref(), Some("Pod web-1 on node n2 left: for a pod of higher priority"));
        let evicted = json!([{"type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI"}]);
        let drained = of_end(&pod(json!({"phase": "Running", "conditions": evicted})), true);
        assert_eq!(drained.as_deref(), Some("Pod web-1 on node n2 left, for the node was cordoned"));
    }
}
