//! A pod's state as controllers see it: whether it is active, ready or available, and which pods to delete first.
//!
//! Pure. The rules and the order of deletion are those of Kubernetes' controllers.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};

use phalanx_api::disruption::DISRUPTION_TARGET;
use phalanx_api::kinds::{NODE_STOPPED, pod_has_ended as has_ended};
use phalanx_api::meta::DELETION_COST;

pub fn phase(pod: &Pod) -> &str {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    phase.filter(|phase| !phase.is_empty()).unwrap_or("Pending")
}

pub fn is_finished(pod: &Pod) -> bool {
    has_ended(phase(pod))
}

pub fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Whether a pod is deleted with no grace period left: its node has stopped it or is lost, or it never had a node. Only
/// finalizers keep the object.
pub fn is_given_up(pod: &Pod) -> bool {
    is_terminating(pod) && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// Whether a pod counts as a replica: it has not finished and is not being deleted.
pub fn is_active(pod: &Pod) -> bool {
    !is_finished(pod) && !is_terminating(pod)
}

/// Whether the pod's node is terminating it on its own initiative. Like a pod that is being deleted, it no longer
/// counts for its workload.
pub fn is_leaving(pod: &Pod) -> bool {
    disruption(pod).is_some_and(|target| target.reason.as_deref() == Some("TerminationByKubelet"))
}

/// The message of the `DisruptionTarget` condition of a pod that [`awaits_replacement`]. Nodes and controllers of
/// different versions compare it, so it must not change.
pub const AWAITS_REPLACEMENT: &str = "The node is shutting down, and runs the pod until it is replaced.";
/// The message of a node's `Ready` condition during a graceful shutdown. It is the kubelet's, so it must not change.
pub const NODE_SHUTTING_DOWN: &str = "node is shutting down";

/// Whether a leaving pod keeps running until its ReplicaSet has replaced and deleted it.
pub fn awaits_replacement(pod: &Pod) -> bool {
    is_leaving(pod) && disruption(pod).is_some_and(|target| target.message.as_deref() == Some(AWAITS_REPLACEMENT))
}

/// Whether a pod's containers failed, or never started, only because their node was stopped.
pub fn is_stopped(status: &PodStatus) -> bool {
    let containers = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let reasons = containers.filter_map(|container| {
        let state = container.state.as_ref()?;
        let failed = state.terminated.as_ref().filter(|end| end.exit_code != 0).map(|end| end.reason.as_deref());
        let waits = state.waiting.as_ref().map(|waiting| waiting.reason.as_deref());
        failed.or(waits.filter(|reason| *reason == Some(NODE_STOPPED)))
    });
    let mut reasons = reasons.peekable();
    reasons.peek().is_some() && reasons.all(|reason| reason == Some(NODE_STOPPED))
}

/// The pod's `DisruptionTarget` condition, if something other than its owner is terminating it.
pub fn disruption(pod: &Pod) -> Option<&PodCondition> {
    condition(pod, DISRUPTION_TARGET).filter(|target| target.status == "True")
}

pub fn node_name(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

pub fn condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.as_deref()?.iter().find(|condition| condition.type_ == type_)
}

pub fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|ready| ready.status == "True")
}

fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let ready = condition(pod, "Ready").filter(|ready| ready.status == "True")?;
    ready.last_transition_time.as_ref().map(|time| time.0)
}

/// When a ready pod counts as available: at once without `minReadySeconds`, else that long after it became ready.
/// `None` when it is not ready.
pub fn available_at(pod: &Pod, min_ready_seconds: i32) -> Option<Timestamp> {
    if !is_ready(pod) {
        return None;
    }
    if min_ready_seconds <= 0 {
        return Some(Timestamp::UNIX_EPOCH);
    }
    let since = ready_since(pod)?;
    since.checked_add(jiff::SignedDuration::from_secs(i64::from(min_ready_seconds))).ok()
}

/// Like [`available_at`], but a pod whose readiness is dated in the future does not wait for that date.
pub fn available_from(pod: &Pod, min_ready_seconds: i32, now: Timestamp) -> Option<Timestamp> {
    let is_ahead = min_ready_seconds > 0 && ready_since(pod).is_some_and(|since| crate::clock::is_ahead(since, now));
    if is_ahead { Some(now) } else { available_at(pod, min_ready_seconds) }
}

pub fn is_available(pod: &Pod, min_ready_seconds: i32, now: Timestamp) -> bool {
    available_from(pod, min_ready_seconds, now).is_some_and(|at| at <= now)
}

/// The `count` pods of `pods` to delete first. `related` are all pods of the same workload; nodes with more of them
/// lose theirs first.
pub fn to_delete(pods: &[Arc<Pod>], related: &[Arc<Pod>], count: usize) -> Vec<Arc<Pod>> {
    let mut crowd: HashMap<&str, usize> = HashMap::new();
    for pod in crate::failover::one_each(related.iter().filter(|pod| is_active(pod)), |_| true) {
        if let Some(node) = node_name(pod) {
            *crowd.entry(node).or_default() += 1;
        }
    }
    let rank = |pod: &Pod| node_name(pod).and_then(|node| crowd.get(node)).copied().unwrap_or(0);
    let mut order: Vec<&Arc<Pod>> = pods.iter().collect();
    order.sort_by(|a, b| goes_before(a, rank(a), b, rank(b)));
    order.into_iter().take(count).cloned().collect()
}

/// Kubernetes' order: unassigned, pending, not ready, cheap to delete, on a crowded node, ready for less time,
/// restarted more often, younger.
fn goes_before(a: &Pod, rank_a: usize, b: &Pod, rank_b: usize) -> Ordering {
    let assigned = |pod: &Pod| node_name(pod).is_some();
    let phase_rank = |pod: &Pod| match phase(pod) {
        "Pending" => 0,
        "Unknown" => 1,
        _ => 2,
    };
    let cost = |pod: &Pod| -> i32 {
        let annotation = pod.metadata.annotations.as_ref().and_then(|all| all.get(DELETION_COST));
        annotation.and_then(|text| text.parse().ok()).unwrap_or(0)
    };
    let restarts = |pod: &Pod| {
        let statuses = pod.status.as_ref().and_then(|status| status.container_statuses.as_deref());
        statuses.unwrap_or_default().iter().map(|status| status.restart_count).max().unwrap_or(0)
    };
    let created = |pod: &Pod| pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
    // A missing time counts as the youngest.
    let younger_first = |a: Option<Timestamp>, b: Option<Timestamp>| match (a, b) {
        (None, None) => Ordering::Equal,
        (None, _) => Ordering::Less,
        (_, None) => Ordering::Greater,
        (Some(a), Some(b)) => b.cmp(&a),
    };
    assigned(a)
        .cmp(&assigned(b))
        .then_with(|| phase_rank(a).cmp(&phase_rank(b)))
        .then_with(|| is_ready(a).cmp(&is_ready(b)))
        .then_with(|| cost(a).cmp(&cost(b)))
        .then_with(|| rank_b.cmp(&rank_a))
        .then_with(|| {
            if is_ready(a) && is_ready(b) { younger_first(ready_since(a), ready_since(b)) } else { Ordering::Equal }
        })
        .then_with(|| restarts(b).cmp(&restarts(a)))
        .then_with(|| younger_first(created(a), created(b)))
        .then_with(|| a.metadata.uid.cmp(&b.metadata.uid))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{STATEFUL_NAME, is_exclusive};

    fn pod(name: &str, changes: &[(&str, Value)]) -> Arc<Pod> {
        let mut value = json!({
            "metadata": {"name": name, "uid": name, "annotations": {}, "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"nodeName": "n", "containers": []},
            "status": {
                "phase": "Running",
                "containerStatuses": [],
                "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:10Z"}],
            },
        });
        for (path, change) in changes {
            let (parent, key) = path.rsplit_once('/').unwrap();
            match key.parse::<usize>() {
                Ok(at) => value.pointer_mut(parent).unwrap()[at] = change.clone(),
                Err(_) => value.pointer_mut(parent).unwrap()[key] = change.clone(),
            }
        }
        Arc::new(serde_json::from_value(value).unwrap())
    }

    fn first(pods: &[Arc<Pod>], related: &[Arc<Pod>]) -> String {
        to_delete(pods, related, 1)[0].metadata.name.clone().unwrap()
    }

    #[test]
    fn each_ordering_rule_breaks_ties_of_earlier_rules() {
        let plain = pod("plain", &[]);
        let status = |restarts: i32| json!([{"name": "c", "image": "i", "imageID": "", "ready": true, "restartCount": restarts}]);
        let rules = [
            pod("unassigned", &[("/spec/nodeName", Value::Null)]),
            pod("pending", &[("/status/phase", json!("Pending"))]),
            pod("not-ready", &[("/status/conditions/0/status", json!("False"))]),
            pod("cheap", &[("/metadata/annotations", json!({(DELETION_COST): "-5"}))]),
            pod("ready-for-less", &[("/status/conditions/0/lastTransitionTime", json!("2026-01-01T00:00:20Z"))]),
            pod("restarted", &[("/status/containerStatuses", status(3))]),
            pod("younger", &[("/metadata/creationTimestamp", json!("2026-01-01T00:00:05Z"))]),
        ];
        for pair in rules.windows(2) {
            let pods = [pair[1].clone(), plain.clone(), pair[0].clone()];
            let order: Vec<_> = to_delete(&pods, &[], 3).iter().map(|pod| pod.metadata.name.clone().unwrap()).collect();
            let expected = [&pair[0], &pair[1], &plain].map(|pod| pod.metadata.name.clone().unwrap());
            assert_eq!(order, expected);
        }
    }

    #[test]
    fn a_pod_of_a_stateful_set_is_exclusive_with_or_without_the_set() {
        let labelled = |of: &str| pod("db-0", &[("/metadata/labels", json!({(STATEFUL_NAME): of}))]);
        let owner = json!([{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "s"}]);
        assert!(is_exclusive(&pod("db-0", &[("/metadata/ownerReferences", owner)])));
        assert!(
            is_exclusive(&labelled("db-0")) && !is_exclusive(&labelled("db-1")),
            "a copy under another name is none"
        );
        assert!(!is_exclusive(&pod("db-0", &[])));
    }

    #[test]
    fn pod_counts_as_stopped_with_its_node_if_nothing_failed_by_itself() {
        let is_stopped = |ends: &[(i32, &str)]| {
            let container = |(code, reason): &(i32, &str)| {
                json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0,
                    "state": {"terminated": {"exitCode": code, "reason": reason}}})
            };
            let containers: Vec<Value> = ends.iter().map(container).collect();
            is_stopped(&serde_json::from_value(json!({"containerStatuses": containers})).unwrap())
        };
        assert!(is_stopped(&[(143, NODE_STOPPED)]) && is_stopped(&[(0, "Completed"), (137, NODE_STOPPED)]));
        assert!(!is_stopped(&[(143, "Error")]) && !is_stopped(&[(1, "Error"), (143, NODE_STOPPED)]));
        assert!(!is_stopped(&[(0, "Completed")]) && !is_stopped(&[]), "nothing has failed");
        let waits = |reason: &str| {
            let state = json!({"waiting": {"reason": reason}});
            let container =
                json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "state": state});
            super::is_stopped(&serde_json::from_value(json!({"containerStatuses": [container]})).unwrap())
        };
        assert!(waits(NODE_STOPPED) && !waits("ContainerCreating"), "it may have begun since");
    }

    #[test]
    fn pod_on_crowded_node_is_deleted_first() {
        let alone = pod("alone", &[("/spec/nodeName", json!("m"))]);
        let crowded = pod("crowded", &[]);
        let sibling = pod("sibling", &[]);
        let related = [alone.clone(), crowded.clone(), sibling];
        assert_eq!(first(&[alone, crowded], &related), "crowded");
    }

    #[test]
    fn a_pod_becomes_available_min_ready_seconds_after_it_is_ready() {
        let pod = pod("p", &[]);
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        assert!(is_available(&pod, 0, at("2026-01-01T00:00:10Z")));
        assert!(!is_available(&pod, 5, at("2026-01-01T00:00:14Z")));
        assert!(is_available(&pod, 5, at("2026-01-01T00:00:15Z")));
        assert!(!is_available(&pod, 5, at("2026-01-01T00:00:00Z")), "skew");
        assert!(is_available(&pod, 5, at("2025-01-01T00:00:00Z")), "a clock was ahead");
    }
}
