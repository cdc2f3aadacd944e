//! A model test of budgets: pods are evicted as the registry does it, while the controller writes from a stale cache.

use jiff::SignedDuration;
use proptest::prelude::*;
use serde_json::json;

use super::*;

const NOW: &str = "2026-01-01T00:00:00Z";

fn now() -> Timestamp {
    NOW.parse().unwrap()
}

fn pod(name: &str, is_ready: bool, is_terminating: bool) -> Pod {
    let state = if is_ready { "True" } else { "False" };
    let mut pod = json!({
        "metadata": {"name": name, "namespace": "default", "labels": {"app": "web"}, "creationTimestamp": NOW},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": state}]},
    });
    if is_terminating {
        pod["metadata"]["deletionTimestamp"] = NOW.into();
    }
    serde_json::from_value(pod).unwrap()
}

fn budget(spec: &Value, status: &Value) -> PodDisruptionBudget {
    let metadata = json!({"name": "web", "namespace": "default", "generation": 2});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
}

#[test]
fn budget_status_matches_kubernetes_and_is_written_once() {
    let pods =
        [pod("a", true, false), pod("b", true, false), pod("c", false, false), pod("d", true, true)].map(Arc::new);
    let mut counted = budget(&json!({"maxUnavailable": "50%"}), &json!({}));
    let status = plan(&counted, &pods, 4, now()).status.unwrap();
    let condition = json!({
        "type": "DisruptionAllowed", "status": "False", "reason": "InsufficientPods", "message": "", "observedGeneration": 2,
        "lastTransitionTime": NOW,
    });
    let expected = json!({
        "currentHealthy": 2, "desiredHealthy": 2, "disruptionsAllowed": 0, "expectedPods": 4, "observedGeneration": 2,
        "conditions": [condition],
    });
    assert_eq!(status, serde_json::from_value::<PodDisruptionBudgetStatus>(expected).unwrap());
    counted.status = Some(status);
    let later = now() + SignedDuration::from_secs(5);
    assert_eq!(plan(&counted, &pods, 4, later), Plan::default());
    let all = [pod("a", true, false), pod("b", true, false), pod("c", true, false)].map(Arc::new);
    let eased = plan(&counted, &all, 4, later).status.unwrap();
    let condition = &eased.conditions.as_ref().unwrap()[0];
    assert_eq!((eased.disruptions_allowed, condition.reason.as_str()), (Some(1), "SufficientPods"));
    let unknown = uncounted(&counted, "no answer", later).unwrap();
    assert_eq!(unknown.conditions.unwrap()[0].reason, "SyncFailed");
}

#[test]
fn a_pod_whose_eviction_never_happened_counts_after_two_minutes_and_is_reported() {
    let pods = [pod("a", true, false), pod("b", true, false)].map(Arc::new);
    let evicted = json!({"disruptedPods": {"a": NOW, "gone": NOW}});
    let mut counted = budget(&json!({"minAvailable": 1}), &evicted);
    let first = plan(&counted, &pods, 0, now());
    let status = first.status.unwrap();
    assert_eq!((status.current_healthy, status.disruptions_allowed), (Some(1), Some(0)));
    assert_eq!(status.disrupted_pods.as_ref().unwrap().keys().collect::<Vec<_>>(), ["a"]);
    let again = first.again_at.unwrap();
    assert_eq!(again, now() + EVICTION_WAIT);
    counted.status = Some(status);
    let last = plan(&counted, &pods, 0, again);
    assert_eq!((last.overdue, last.again_at), (vec![Arc::clone(&pods[0])], None));
    let status = last.status.unwrap();
    assert_eq!((status.disruptions_allowed, status.disrupted_pods), (Some(1), None));
}

#[test]
fn a_stale_disruption_target_is_cleared_unless_set_by_the_node() {
    let target = |reason: &str, is_terminating: bool, since: Option<&str>| {
        let mut pod = pod("a", true, is_terminating);
        let told =
            json!([{"type": "DisruptionTarget", "status": "True", "reason": reason, "lastTransitionTime": since}]);
        pod.status.as_mut().unwrap().conditions = serde_json::from_value(told).unwrap();
        spared_at(&pod)
    };
    assert_eq!(target("PreemptionByScheduler", false, Some(NOW)), Some(now() + EVICTION_WAIT));
    assert_eq!(target("PreemptionByScheduler", true, Some(NOW)), None);
    assert_eq!(target(BY_NODE, false, Some(NOW)), None);
    assert!(target("SomebodyElse", false, None).is_some_and(|at| at < now()), "without a time it is due at once");
    assert_eq!(target(BY_NODE, false, None), None);
}

#[derive(Clone, Debug)]
enum Step {
    Evict(usize),
    /// The deletion that follows an eviction.
    Delete(usize),
    End(usize),
    Replace,
    /// The controller's cache catches up.
    Look,
    Pass,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (0usize..12).prop_map(Step::Evict),
        2 => (0usize..12).prop_map(Step::Delete),
        2 => (0usize..12).prop_map(Step::End),
        1 => Just(Step::Replace),
        2 => Just(Step::Look),
        4 => Just(Step::Pass),
    ];
    prop::collection::vec(step, 0..80)
}

proptest! {
    /// In any order of evictions, deletions and passes, no eviction violates the budget, and the status converges to
    /// the truth.
    #[test]
    fn a_budget_is_never_broken(least in 0i64..6, steps in steps()) {
        let mut budget = budget(&json!({"minAvailable": least}), &json!({}));
        let mut live: Vec<Arc<Pod>> = (0..6).map(|n| Arc::new(pod(&format!("p{n}"), true, false))).collect();
        let (mut shown, mut evicted, mut made) = (live.clone(), Vec::<String>::new(), live.len());
        let name = |pod: &Pod| pod.metadata.name.clone().unwrap();
        for step in steps {
            match step {
                Step::Evict(at) if at < live.len() && !pods::is_terminating(&live[at]) => {
                    let object = untyped(&budget);
                    let count = disruption::count(&object, live.iter().map(|pod| member(pod)), 0, now());
                    if count.allowed() > 0 {
                        let status = disruption::status(&object, &count, &name(&live[at]), now());
                        budget.status = serde_json::from_value(status).unwrap();
                        evicted.push(name(&live[at]));
                    }
                }
                Step::Delete(at) if at < live.len() && evicted.contains(&name(&live[at])) => {
                    live[at] = Arc::new(pod(&name(&live[at]), true, true));
                }
                Step::End(at) if at < live.len() && pods::is_terminating(&live[at]) => drop(live.remove(at)),
                Step::Replace if live.len() < 12 => {
                    let fresh = Arc::new(pod(&format!("p{made}"), true, false));
                    made += 1;
                    // A pod is in the cache before it becomes ready.
                    shown.push(Arc::clone(&fresh));
                    live.push(fresh);
                }
                Step::Look => shown = live.clone(),
                Step::Pass => {
                    if let Some(status) = plan(&budget, &shown, 0, now()).status {
                        budget.status = Some(status);
                    }
                }
                _ => {}
            }
            let stay = live.iter().filter(|pod| !pods::is_terminating(pod) && !evicted.contains(&name(pod))).count();
            prop_assert!(stay as i64 >= least, "{stay} stay, {least} are wanted");
        }
        if let Some(status) = plan(&budget, &live, 0, now()).status {
            budget.status = Some(status);
        }
        let stay = live.iter().filter(|pod| !pods::is_terminating(pod) && !evicted.contains(&name(pod))).count();
        prop_assert_eq!(budget.status.as_ref().unwrap().current_healthy, Some(stay as i32));
        prop_assert_eq!(plan(&budget, &live, 0, now()).status, None);
    }
}
