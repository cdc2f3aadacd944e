//! Taints for node pressure, and eviction by NoExecute taints, as in Kubernetes.
//!
//! Pure. The `unreachable` taint is handled by [`phalanx_failover::taints`] and [`phalanx_failover::verdict`].

use std::collections::HashMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use crate::pods;
use crate::pods::clock::Start;
pub use phalanx_failover::taints::*;
use phalanx_pods::requests::{MEMORY_PRESSURE, Tolerates};

/// The pressure conditions of a node, each with the taint that keeps new pods away.
const PRESSURES: [(&str, &str); 4] = [
    ("MemoryPressure", MEMORY_PRESSURE),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
];

/// Returns the node with exactly the taints that its pressure conditions call for, or `None` if it already has them.
pub fn marked_short(node: &Node, now: Timestamp) -> Option<Node> {
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let holds = |type_: &str| conditions.iter().any(|of| of.type_ == type_ && of.status == "True");
    let mut marked = node.clone();
    let taints = marked.spec.get_or_insert_default().taints.get_or_insert_default();
    for (condition, key) in PRESSURES {
        let is = |taint: &Taint| taint.key == key && taint.effect == NO_SCHEDULE;
        match (holds(condition), taints.iter().any(is)) {
            (true, false) => taints.push(Taint {
                key: key.to_owned(),
                effect: NO_SCHEDULE.to_owned(),
                time_added: Some(Time(now)),
                value: None,
            }),
            (false, true) => taints.retain(|taint| !is(taint)),
            _ => continue,
        }
    }
    let before = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    if *taints == before {
        return None;
    }
    if taints.is_empty()
        && let Some(spec) = &mut marked.spec
    {
        spec.taints = None;
    }
    Some(marked)
}

/// The status patch for a pod that a taint evicts. Jobs and users rely on its condition.
pub fn driven_away(now: Timestamp) -> Value {
    json!({"status": {"conditions": [{
        "type": pods::DISRUPTION_TARGET, "status": "True", "reason": "DeletionByTaintManager",
        "message": "Taint manager: deleting due to NoExecute taint", "lastTransitionTime": Time(now),
    }]}})
}

/// Pods to delete now, and when the next will be due.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Evictions {
    pub now: Vec<Arc<Pod>>,
    pub next_at: Option<Timestamp>,
}

/// Since when the NoExecute taints of a node count, by key and value.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Seen(HashMap<(String, Option<String>), Start>);

impl Seen {
    /// Records a node's current taints. If the node was seen before (`is_known`), a new taint counts from now, because
    /// its author may have another clock. Otherwise its `timeAdded` is the best available.
    pub fn note(&mut self, node: &Node, is_known: bool, now: Timestamp) {
        let present: HashMap<_, _> = driving(node)
            .map(|taint| (Self::name_of(taint), time_added(taint).filter(|_| !is_known).unwrap_or(now)))
            .collect();
        self.0.retain(|taint, _| present.contains_key(taint));
        for (taint, since) in present {
            self.0.entry(taint).or_insert(Start::new(since)).observe(now);
        }
    }

    pub fn since(&self, taint: &Taint) -> Option<Timestamp> {
        self.0.get(&Self::name_of(taint)).map(Start::effective)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn name_of(taint: &Taint) -> (String, Option<String>) {
        (taint.key.clone(), taint.value.clone())
    }
}

fn time_added(taint: &Taint) -> Option<Timestamp> {
    taint.time_added.as_ref().map(|time| time.0)
}

/// The pods that the node's NoExecute taints evict, except for `unreachable` (see [`phalanx_failover::verdict`]).
/// `since` returns the time from which a taint counts.
pub fn evictions(node: &Node, on_node: &[Arc<Pod>], since: impl Fn(&Taint) -> Timestamp, now: Timestamp) -> Evictions {
    let mut evictions = Evictions::default();
    let driving = driving(node).filter(|taint| taint.key != UNREACHABLE);
    let driving: Vec<(&Taint, Timestamp)> = driving.map(|taint| (taint, since(taint))).collect();
    if driving.is_empty() {
        return evictions;
    }
    for pod in on_node.iter().filter(|pod| pods::is_active(pod)) {
        match due(pod, &driving) {
            Some(at) if at <= now => evictions.now.push(Arc::clone(pod)),
            Some(at) => evictions.next_at = Some(evictions.next_at.map_or(at, |soonest| soonest.min(at))),
            None => {}
        }
    }
    evictions
}

/// When the pod must go: at once for a taint that it does not tolerate, else after the shortest `tolerationSeconds` of
/// the tolerations that apply, else never.
fn due(pod: &Pod, taints: &[(&Taint, Timestamp)]) -> Option<Timestamp> {
    let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default();
    let mut due: Option<Timestamp> = None;
    for (taint, since) in taints {
        let value = taint.value.as_deref().unwrap_or_default();
        let matching: Vec<_> = tolerations
            .iter()
            .filter(|toleration| Tolerates::of(toleration).covers(&taint.key, value, NO_EXECUTE))
            .collect();
        let at = if matching.is_empty() {
            Some(*since)
        } else {
            let shortest = matching.iter().filter_map(|toleration| toleration.toleration_seconds).min();
            // A time that overflows means never.
            shortest.and_then(|seconds| since.checked_add(SignedDuration::from_secs(seconds.max(0))).ok())
        };
        due = match (due, at) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
    }
    due
}

#[cfg(test)]
mod tests {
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

    fn pod(name: &str, tolerations: Value) -> Arc<Pod> {
        let value = json!({
            "metadata": {"name": name, "uid": name},
            "spec": {"nodeName": "n", "containers": [], "tolerations": tolerations},
            "status": {"phase": "Running"},
        });
        Arc::new(serde_json::from_value(value).unwrap())
    }

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + seconds).unwrap()
    }

    fn names(pods: &[Arc<Pod>]) -> Vec<&str> {
        pods.iter().map(|pod| pod.metadata.name.as_deref().unwrap()).collect()
    }

    #[test]
    fn an_away_node_gets_no_new_pods_and_keeps_existing_ones() {
        let before = node(json!([{"key": "own", "effect": "NoSchedule"}]));
        let away = marked_away(&before, at(0)).unwrap();
        assert!(is_away(&away) && !is_away(&before));
        assert_eq!(marked_away(&away, at(1)), None, "said once");
        let all = [pod("plain", json!([]))];
        assert_eq!(evictions(&away, &all, |_| at(0), at(1)), Evictions::default());
        let back = marked_back(&away, at(2)).unwrap();
        assert_eq!(back.spec, before.spec);
        assert_eq!(marked_back(&back, at(3)), None);

        let lost = marked_lost(&away, at(30)).unwrap();
        assert!(is_lost(&lost) && !is_away(&lost));
        assert_eq!(evictions(&lost, &all, |_| at(30), at(31)), Evictions::default());
        assert_eq!(marked_dead(&away, at(31)), None, "it is not lost");
        let dead = marked_dead(&lost, at(31)).unwrap();
        assert_eq!(marked_back(&dead, at(32)).unwrap().spec, before.spec);
    }

    #[test]
    fn a_node_under_pressure_gets_no_pods_until_it_recovers() {
        let own = json!([{"key": "own", "effect": "NoSchedule"}]);
        let mut short = node(own.clone());
        assert_eq!(marked_short(&short, at(0)), None);
        short.status.as_mut().unwrap().conditions.as_mut().unwrap()[1].status = "True".to_owned();
        let mut marked = marked_short(&short, at(0)).unwrap();
        let keys = |node: &Node| -> Vec<String> {
            let taints = node.spec.as_ref().unwrap().taints.iter().flatten();
            taints.map(|taint| format!("{}:{}", taint.key, taint.effect)).collect()
        };
        assert_eq!(keys(&marked), ["own:NoSchedule", "node.kubernetes.io/disk-pressure:NoSchedule"]);
        assert_eq!(marked_short(&marked, at(1)), None, "said once");
        // The condition becomes unknown.
        marked.status.as_mut().unwrap().conditions.as_mut().unwrap()[1].status = "Unknown".to_owned();
        assert_eq!(marked_short(&marked, at(2)).unwrap().spec, node(own).spec);
    }

    #[test]
    fn a_user_taint_evicts_pods_that_do_not_tolerate_it() {
        let tainted =
            node(json!([{"key": "k", "value": "v", "effect": "NoExecute"}, {"key": "s", "effect": "NoSchedule"}]));
        let all = [
            pod("plain", json!([])),
            pod("tolerates", json!([{"key": "k", "value": "v", "effect": "NoExecute"}])),
            pod(
                "short",
                json!([
                    {"key": "k", "operator": "Exists", "tolerationSeconds": 60},
                    {"operator": "Exists", "tolerationSeconds": 10},
                ]),
            ),
        ];
        let evicted = evictions(&tainted, &all, |_| at(0), at(5));
        assert_eq!((names(&evicted.now), evicted.next_at), (vec!["plain"], Some(at(10))));
        assert_eq!(evictions(&node(json!([])), &all, |_| at(0), at(5)), Evictions::default());
    }

    #[test]
    fn a_taint_is_timed_from_when_it_was_observed_regardless_of_its_timestamp() {
        let tainted =
            |added: i64| node(json!([{"key": "k", "effect": "NoExecute", "timeAdded": at(added).to_string()}]));
        let since = |seen: &Seen, node: &Node| driving(node).map(|taint| seen.since(taint)).collect::<Vec<_>>();
        for added in [-3_600, 3_600] {
            let (mut seen, tainted) = (Seen::default(), tainted(added));
            seen.note(&node(json!([])), false, at(0));
            assert!(seen.is_empty());
            seen.note(&tainted, true, at(1));
            seen.note(&tainted, true, at(2));
            assert_eq!(since(&seen, &tainted), [Some(at(1))]);
            seen.note(&node(json!([])), true, at(3));
            seen.note(&tainted, true, at(4));
            assert_eq!(since(&seen, &tainted), [Some(at(4))], "it came again");
        }
        // A new leader did not see the taint being added.
        let (mut seen, tainted) = (Seen::default(), tainted(-60));
        seen.note(&tainted, false, at(0));
        seen.note(&tainted, true, at(1));
        assert_eq!(since(&seen, &tainted), [Some(at(-60))]);
        seen.note(&tainted, true, at(-9_000));
        seen.note(&tainted, true, at(-8_000));
        assert_eq!(since(&seen, &tainted), [Some(at(-9_000))], "the clock was set back");
    }
}
