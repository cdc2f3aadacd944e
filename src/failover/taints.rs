//! The taints and conditions that record a node's silence on its Node object and on its pods.
//!
//! Pure. The lease table decides whether a node is silent; this module only records and reads the result. Taints and
//! conditions follow Kubernetes.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use phalanx_api::meta::{KILLED, OUT_OF_SERVICE};
use phalanx_pods as pods;
use phalanx_pods::failover::{DISPLACED, Doubt, is_displaced};

/// The key of the taints of a silent node.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
pub const NO_SCHEDULE: &str = "NoSchedule";
pub const NO_EXECUTE: &str = "NoExecute";

/// The conditions that become `Unknown` when a node is away or lost.
const CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

/// Returns the node marked as lost, or `None` if it already is.
pub fn marked_lost(node: &Node, now: Timestamp) -> Option<Node> {
    marked_silent(node, &[NO_SCHEDULE, NO_EXECUTE], "Node stopped renewing its lease.", now)
}

/// Returns the node marked as away, or `None` if it already is. Such a node gets no new pods and keeps those that it
/// has.
pub fn marked_away(node: &Node, now: Timestamp) -> Option<Node> {
    marked_silent(node, &[NO_SCHEDULE], "Node stopped renewing its lease.", now)
}

/// Returns a lost node marked as proven dead, or `None` if it already is or is not lost.
pub fn marked_dead(node: &Node, now: Timestamp) -> Option<Node> {
    let mut marked = Some(node).filter(|node| is_lost(node) && !is_out_of_service(node))?.clone();
    marked.spec.get_or_insert_default().taints.get_or_insert_default().push(Taint {
        key: OUT_OF_SERVICE.to_owned(),
        effect: NO_SCHEDULE.to_owned(),
        time_added: Some(Time(now)),
        value: Some(KILLED.to_owned()),
    });
    Some(marked)
}

fn marked_silent(node: &Node, effects: &[&str], why: &str, now: Timestamp) -> Option<Node> {
    let mut marked = node.clone();
    let taints = marked.spec.get_or_insert_default().taints.get_or_insert_default();
    for &effect in effects {
        if !taints.iter().any(|taint| taint.key == UNREACHABLE && taint.effect == effect) {
            taints.push(Taint {
                key: UNREACHABLE.to_owned(),
                effect: effect.to_owned(),
                time_added: Some(Time(now)),
                value: None,
            });
        }
    }
    let conditions = marked.status.get_or_insert_default().conditions.get_or_insert_default();
    for type_ in CONDITIONS {
        let known = conditions.iter_mut().find(|condition| condition.type_ == type_);
        match known {
            Some(condition) if condition.status == "Unknown" => {}
            Some(condition) => {
                condition.status = "Unknown".to_owned();
                condition.reason = Some("NodeStatusUnknown".to_owned());
                condition.message = Some(why.to_owned());
                condition.last_transition_time = Some(Time(now));
            }
            None if type_ == "Ready" => conditions.push(NodeCondition {
                type_: type_.to_owned(),
                status: "Unknown".to_owned(),
                reason: Some("NodeStatusNeverUpdated".to_owned()),
                message: Some("Node never posted its status.".to_owned()),
                last_heartbeat_time: None,
                last_transition_time: Some(Time(now)),
            }),
            None => {}
        }
    }
    (marked != *node).then_some(marked)
}

/// Returns the node without the marks of being away, lost or dead, or `None` if it has none.
pub fn marked_back(node: &Node, now: Timestamp) -> Option<Node> {
    let mut marked = node.clone();
    if let Some(spec) = &mut marked.spec
        && let Some(taints) = &mut spec.taints
    {
        let is_own = |taint: &Taint| taint.key == OUT_OF_SERVICE && taint.value.as_deref() == Some(KILLED);
        taints.retain(|taint| taint.key != UNREACHABLE && !is_own(taint));
        if taints.is_empty() {
            spec.taints = None;
        }
    }
    let conditions = marked.status.as_mut().and_then(|status| status.conditions.as_mut());
    for condition in conditions.into_iter().flatten() {
        if condition.status != "Unknown" || !CONDITIONS.contains(&condition.type_.as_str()) {
            continue;
        }
        let ready = condition.type_ == "Ready";
        condition.status = if ready { "True" } else { "False" }.to_owned();
        condition.reason = Some(if ready { "NodeReady" } else { "NodeHasSufficientResources" }.to_owned());
        condition.message = Some("Node renews its lease.".to_owned());
        condition.last_transition_time = Some(Time(now));
    }
    (marked != *node).then_some(marked)
}

/// Returns the pod with `doubt` in its Ready condition and with or without the `displaced` annotation, or `None` if
/// nothing changes. When its node is back, a pod regains its previous readiness until the node reports otherwise,
/// unless it was fenced.
pub fn judged(pod: &Pod, doubt: Option<Doubt>, displaced: bool, now: Timestamp) -> Option<Pod> {
    let was = Doubt::of(pod);
    let is_open = !pods::is_finished(pod) && (pods::is_ready(pod) || was.is_some_and(|was| was != Doubt::Fenced));
    let is_misjudged = is_open && was != doubt;
    if !is_misjudged && displaced == is_displaced(pod) {
        return None;
    }
    let mut judged = pod.clone();
    let annotations = judged.metadata.annotations.get_or_insert_default();
    match displaced {
        true => annotations.insert(DISPLACED.to_owned(), "true".to_owned()),
        false => annotations.remove(DISPLACED),
    };
    judged.metadata.annotations.take_if(|annotations| annotations.is_empty());
    let conditions = judged.status.as_mut().and_then(|status| status.conditions.as_mut());
    for ready in conditions.into_iter().flatten().filter(|condition| is_misjudged && condition.type_ == "Ready") {
        if was.is_some() != doubt.is_some() {
            ready.last_transition_time = Some(Time(now));
        }
        ready.status = if doubt.is_some() { "False" } else { "True" }.to_owned();
        ready.reason = doubt.map(|doubt| doubt.reason().to_owned());
        ready.message = doubt.map(|doubt| doubt.message().to_owned());
    }
    Some(judged)
}

/// Whether the pod has a mark from [`judged`] that must be removed when its node returns.
pub fn is_marked(pod: &Pod) -> bool {
    is_displaced(pod) || Doubt::of(pod).is_some_and(|doubt| doubt != Doubt::Fenced)
}

/// The node's NoExecute taints.
pub fn driving(node: &Node) -> impl Iterator<Item = &Taint> {
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.filter(|taint| taint.effect == NO_EXECUTE)
}

/// Whether the node is marked as lost.
pub fn is_lost(node: &Node) -> bool {
    driving(node).any(|taint| taint.key == UNREACHABLE)
}

/// Whether the node is marked as away, but not as lost.
pub fn is_away(node: &Node) -> bool {
    is_silent(node) && !is_lost(node)
}

/// Whether the node is marked as away or lost.
pub fn is_silent(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| taint.key == UNREACHABLE)
}

/// Whether the node has the `out-of-service` taint, which states that nothing runs on it. The taint counts only while
/// the node is lost.
pub fn is_out_of_service(node: &Node) -> bool {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).any(|taint| taint.key == OUT_OF_SERVICE)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(taints: Value) -> Node {
        let value = json!({
            "metadata": {"name": "n"},
            "spec": {"taints": taints},
            "status": {"conditions": [
                {"type": "Ready", "status": "True", "reason": "NodeReady"},
                {"type": "DiskPressure", "status": "False"},
            ]},
        });
        serde_json::from_value(value).unwrap()
    }

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + seconds).unwrap()
    }

    #[test]
    fn a_lost_node_is_tainted_and_unknown_and_comes_back_as_it_was() {
        let before = node(json!([{"key": "own", "effect": "NoSchedule"}]));
        let lost = marked_lost(&before, at(0)).unwrap();
        let taints = lost.spec.as_ref().unwrap().taints.as_ref().unwrap();
        assert_eq!(taints.len(), 3);
        let conditions = lost.status.as_ref().unwrap().conditions.as_ref().unwrap();
        assert!(conditions.iter().all(|condition| condition.status == "Unknown"));
        assert_eq!(marked_lost(&lost, at(1)), None, "said once");
        let back = marked_back(&lost, at(2)).unwrap();
        assert_eq!(back.spec, before.spec);
        let status: Vec<_> = back
            .status
            .as_ref()
            .unwrap()
            .conditions
            .as_ref()
            .unwrap()
            .iter()
            .map(|condition| condition.status.as_str())
            .collect();
        assert_eq!(status, ["True", "False"]);
        assert_eq!(marked_back(&back, at(3)), None);
    }

    #[test]
    fn a_pod_that_stays_on_a_lost_node_is_not_ready_until_the_node_is_back() {
        let with = |phase: &str, ready: Value| -> Pod {
            serde_json::from_value(json!({"metadata": {}, "status": {"phase": phase, "conditions": [ready]}})).unwrap()
        };
        const SUSPECT: Option<Doubt> = Some(Doubt::NodeSuspect);
        let ready = with("Running", json!({"type": "Ready", "status": "True"}));
        let fenced = judged(&ready, Some(Doubt::Fenced), false, at(0)).unwrap();
        assert_eq!(judged(&fenced, None, false, at(1)), None, "it has stopped");
        let displaced = judged(&ready, None, true, at(0)).unwrap();
        assert!(is_marked(&displaced) && pods::is_ready(&displaced));
        assert_eq!(judged(&displaced, None, false, at(1)).as_ref(), Some(&ready));
        assert_eq!(judged(&ready, None, false, at(0)), None);
        let doubted = judged(&ready, SUSPECT, false, at(0)).unwrap();
        assert!(!pods::is_ready(&doubted));
        assert_eq!(judged(&doubted, SUSPECT, false, at(1)), None, "said once");
        let back = judged(&doubted, None, false, at(2)).unwrap();
        let told = pods::condition(&back, "Ready").unwrap();
        assert_eq!(
            (told.status.as_str(), &told.reason, &told.last_transition_time),
            ("True", &None, &Some(Time(at(2))))
        );
        let ill = with("Running", json!({"type": "Ready", "status": "False", "reason": "ContainersNotReady"}));
        assert_eq!(
            (judged(&ill, SUSPECT, false, at(0)), judged(&ill, None, false, at(0))),
            (None, None),
            "its node has said so"
        );
        assert_eq!(judged(&with("Succeeded", json!({"type": "Ready", "status": "True"})), SUSPECT, false, at(0)), None);
    }
}
