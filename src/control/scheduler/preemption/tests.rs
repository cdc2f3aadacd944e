//! The choice of victims: the loss is minimal, budgets hold, and the snapshot is left unchanged.

use std::collections::BTreeMap;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::super::fit::Causes;
use super::*;
use crate::core::tests::{asking, cluster, info, node, place, pod, with};

fn worth(pod: Value, priority: i32) -> Value {
    with(pod, "/spec/priority", json!(priority))
}

fn of_app(pod: Value, app: &str) -> Value {
    with(pod, "/metadata/labels", json!({"app": app}))
}

fn running(snapshot: &mut Snapshot, pod: Value, node: &str) {
    let pod = with(pod, "/spec/nodeName", json!(node));
    snapshot.upsert_pod(&serde_json::from_value(pod).unwrap());
}

/// The node and the victims for this pod.
fn preempt(snapshot: &mut Snapshot, pod: &Value) -> Option<(String, Vec<String>)> {
    let pod = info(pod);
    snapshot.place(&pod).expect_err("it fits already");
    let plan = snapshot.preempt(&pod).ok()?;
    let victims = plan.victims.iter().map(|victim| victim.name.to_string()).collect();
    Some((snapshot.node_name(plan.node).to_string(), victims))
}

fn budget(app: &str, allowed: u32) -> PodDisruptionBudget {
    serde_json::from_value(json!({
        "metadata": {"name": app, "namespace": "default", "generation": 1},
        "spec": {"selector": {"matchLabels": {"app": app}}},
        "status": {"disruptionsAllowed": allowed, "observedGeneration": 1},
    }))
    .unwrap()
}

#[test]
fn only_lower_priority_pods_are_preempted_and_as_few_as_needed() {
    let mut snapshot = cluster(&[node("a", "4", 9), node("b", "4", 9)]);
    running(&mut snapshot, worth(asking("cheap", "2"), 1), "a");
    running(&mut snapshot, worth(asking("dear", "2"), 5), "a");
    running(&mut snapshot, worth(asking("dearer", "4"), 7), "b");
    assert_eq!(preempt(&mut snapshot, &worth(asking("same", "1"), 1)), None);
    let gentle = with(worth(asking("gentle", "1"), 9), "/spec/preemptionPolicy", json!("Never"));
    assert_eq!(preempt(&mut snapshot, &gentle), None);
    assert_eq!(preempt(&mut snapshot, &worth(asking("large", "5"), 9)), None, "no node is so large");
    let found = preempt(&mut snapshot, &worth(asking("high", "1"), 9));
    assert_eq!(found, Some(("a".to_owned(), vec!["cheap".to_owned()])));
    assert_eq!((snapshot.pods_on("a"), snapshot.pods_on("b")), (2, 1), "nobody has gone yet");
}

#[test]
fn a_pod_that_fits_on_a_suspect_node_preempts_only_once_that_is_not_ready() {
    let taint = json!({"key": "node.kubernetes.io/unreachable", "effect": "PreferNoSchedule"});
    let suspect = with(node("b", "4", 9), "/spec/taints", json!([taint]));
    let not_ready = with(suspect.clone(), "/status/conditions", json!([{"type": "Ready", "status": "Unknown"}]));
    for (silent, preempts) in [(suspect, false), (not_ready, true)] {
        let mut snapshot = cluster(&[node("a", "4", 9), silent]);
        running(&mut snapshot, asking("low", "4"), "a");
        assert_eq!(preempt(&mut snapshot, &worth(asking("high", "1"), 9)).is_some(), preempts);
    }
}

#[test]
fn static_pod_is_never_preempted() {
    let mut snapshot = cluster(&[node("a", "4", 9)]);
    let mirror = with(asking("static", "4"), "/metadata/annotations", json!({"kubernetes.io/config.mirror": "x"}));
    running(&mut snapshot, mirror, "a");
    assert_eq!(preempt(&mut snapshot, &worth(asking("high", "1"), 9)), None);
}

#[test]
fn freed_capacity_is_reserved_for_the_preemptor() {
    let mut snapshot = cluster(&[node("a", "4", 9)]);
    running(&mut snapshot, worth(asking("low", "4"), 1), "a");
    let high = worth(asking("high", "3"), 9);
    assert!(preempt(&mut snapshot, &high).is_some());
    assert_eq!(snapshot.nominated("high").map(|name| &**name), Some("a"));
    assert_eq!(preempt(&mut snapshot, &high), None, "it waits for its victims");
    assert!(snapshot.waits_for_victims("high"));
    snapshot.remove_pod("low");
    assert!(!snapshot.waits_for_victims("high"));
    assert!(place(&mut snapshot, &worth(asking("late", "2"), 5)).contains("Insufficient cpu"));
    assert_eq!(place(&mut snapshot, &worth(asking("small", "1"), 5)), "a");
    assert_eq!(place(&mut snapshot, &high), "a");
    assert_eq!(snapshot.nominated("high"), None);
}

#[test]
fn no_new_preemption_while_pods_on_nominated_node_terminate() {
    let mut snapshot = cluster(&[node("a", "1", 9), node("b", "1", 9)]);
    let leaving = with(asking("leaving", "1"), "/metadata/deletionTimestamp", json!("2026-12-20T00:00:00Z"));
    running(&mut snapshot, leaving, "a");
    running(&mut snapshot, asking("staying", "1"), "b");
    let high = worth(asking("high", "1"), 9);
    assert_eq!(preempt(&mut snapshot, &high), Some(("a".to_owned(), Vec::new())));
    // The next search may start elsewhere.
    snapshot.promises.from = 1;
    assert_eq!(preempt(&mut snapshot, &high), None, "it has only to wait");
    snapshot.remove_pod("leaving");
    assert_eq!(place(&mut snapshot, &high), "a");
}

#[test]
fn ports_and_extended_resources_are_reserved_too() {
    let wants = json!({"containers": [{"name": "c",
        "ports": [{"containerPort": 80, "hostPort": 80}], "resources": {"requests": {"ephemeral-storage": "2"}}}]});
    let mut snapshot = cluster(&[with(node("a", "4", 9), "/status/allocatable/ephemeral-storage", json!("2"))]);
    running(&mut snapshot, pod("low", wants.clone()), "a");
    let high = worth(pod("high", wants.clone()), 9);
    assert!(preempt(&mut snapshot, &high).is_some());
    snapshot.remove_pod("low");
    assert!(place(&mut snapshot, &pod("again", wants.clone())).contains("didn't have free ports"));
    let unported = with(pod("more", wants), "/spec/containers/0/ports", json!([]));
    assert!(place(&mut snapshot, &unported).contains("Insufficient ephemeral-storage"));
    assert_eq!(place(&mut snapshot, &high), "a");
}

#[test]
fn preemption_resolves_port_and_anti_affinity_conflicts() {
    let port = json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]});
    let mut snapshot = cluster(&[node("a", "4", 9)]);
    running(&mut snapshot, pod("web", port.clone()), "a");
    running(&mut snapshot, pod("other", json!({})), "a");
    let found = preempt(&mut snapshot, &worth(pod("high", port), 9));
    assert_eq!(found, Some(("a".to_owned(), vec!["web".to_owned()])));
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "noisy"}}});
    let apart = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let mut snapshot = cluster(&[node("a", "4", 9)]);
    running(&mut snapshot, of_app(pod("noisy", json!({})), "noisy"), "a");
    running(&mut snapshot, pod("other", json!({})), "a");
    let found = preempt(&mut snapshot, &worth(pod("high", json!({"affinity": apart})), 9));
    assert_eq!(found, Some(("a".to_owned(), vec!["noisy".to_owned()])));
}

#[test]
fn nodes_without_lower_priority_blockers_are_skipped() {
    let port = json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]});
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "dear"}}});
    let apart = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let mut snapshot = cluster(&[node("a", "4", 9), node("b", "4", 9)]);
    for on in ["a", "b"] {
        running(&mut snapshot, worth(of_app(pod(&format!("dear-{on}"), port.clone()), "dear"), 7), on);
        running(&mut snapshot, pod(&format!("cheap-{on}"), json!({})), on);
    }
    assert_eq!(preempt(&mut snapshot, &worth(pod("ported", port.clone()), 7)), None);
    assert_eq!(preempt(&mut snapshot, &worth(pod("shy", json!({"affinity": apart.clone()})), 7)), None);
    assert_eq!((snapshot.promises.trials, snapshot.promises.hopeless.len()), (0, 2), "nobody looks for them again");
    assert!(preempt(&mut snapshot, &worth(pod("ported", port), 8)).is_some());
    assert!(preempt(&mut snapshot, &worth(pod("shy", json!({"affinity": apart})), 8)).is_some());
}

#[test]
fn long_search_resumes_in_the_next_cycle() {
    let nodes: Vec<Value> = (0..250).map(|at| node(&format!("n{at:03}"), "1", 9)).collect();
    let mut snapshot = cluster(&nodes);
    for at in 0..250 {
        let app = if at == 249 { "free" } else { "kept" };
        running(&mut snapshot, of_app(asking(&format!("p{at}"), "1"), app), &format!("n{at:03}"));
    }
    snapshot.upsert_budget(&budget("kept", 0));
    let (high, other) = (info(&worth(asking("high", "1"), 9)), info(&worth(asking("other", "500m"), 9)));
    snapshot.place(&high).unwrap_err();
    let mut turns = 1;
    let plan = loop {
        match snapshot.preempt(&high) {
            Ok(plan) => break plan,
            Err(why) => assert_eq!(why, Fruitless::Unfinished),
        }
        assert_eq!(snapshot.preempt(&other), Err(Fruitless::Busy));
        snapshot.next_turn();
        turns += 1;
    };
    assert_eq!((&**snapshot.node_name(plan.node), turns), ("n249", 3));
}

#[test]
fn budget_protected_pods_are_spared_and_others_preempted() {
    let mut snapshot = cluster(&[node("a", "2", 9), node("b", "2", 9)]);
    running(&mut snapshot, of_app(asking("kept", "2"), "db"), "a");
    running(&mut snapshot, worth(asking("dear", "2"), 5), "b");
    snapshot.upsert_budget(&budget("db", 0));
    let high = worth(asking("high", "2"), 9);
    assert_eq!(preempt(&mut snapshot, &high), Some(("b".to_owned(), vec!["dear".to_owned()])));
    snapshot.renounce("high");
    assert_eq!(
        snapshot.upsert_budget(&budget("db", 1)),
        Causes::BUDGETS,
        "who is worth more is tried again, and nobody else"
    );
    assert_eq!(preempt(&mut snapshot, &high), Some(("a".to_owned(), vec!["kept".to_owned()])));
}

#[test]
fn critical_pod_violates_a_budget_only_as_a_last_resort() {
    let mut snapshot = cluster(&[node("a", "2", 9), node("b", "2", 9)]);
    running(&mut snapshot, of_app(asking("kept", "1"), "db"), "a");
    running(&mut snapshot, worth(of_app(asking("kept-too", "1"), "db"), 1), "a");
    running(&mut snapshot, worth(asking("dear", "2"), 5), "b");
    snapshot.upsert_budget(&budget("db", 0));
    let critical = |name: &str| worth(asking(name, "1500m"), 2_000_000_000);
    assert_eq!(preempt(&mut snapshot, &critical("first")), Some(("b".to_owned(), vec!["dear".to_owned()])));
    assert_eq!(preempt(&mut snapshot, &worth(asking("high", "1"), 1_000_000_000)), None);
    let second = worth(asking("second", "1"), 2_000_000_000);
    assert_eq!(preempt(&mut snapshot, &second), Some(("a".to_owned(), vec!["kept".to_owned()])));
}

proptest! {
    /// For any running pods: victims have a lower priority, no budget is violated, the pod fits once they are gone, and
    /// until then the snapshot is unchanged.
    #[test]
    fn a_budget_is_never_broken(
        pods in prop::collection::vec((0usize..3, 1u32..20, 0i32..4, 0usize..3), 1..25),
        allowed in prop::collection::vec(0u32..3, 3),
        asks in 1u32..40,
        priority in 0i32..6,
    ) {
        let mut snapshot = cluster(&[node("n0", "4", 8), node("n1", "4", 8), node("n2", "4", 8)]);
        for (at, (on, cpu, priority, app)) in pods.iter().enumerate() {
            let pod = asking(&format!("p{at}"), &format!("{cpu}00m"));
            running(&mut snapshot, worth(of_app(pod, &format!("app{app}")), *priority), &format!("n{on}"));
        }
        for (app, allowed) in allowed.iter().enumerate() {
            snapshot.upsert_budget(&budget(&format!("app{app}"), *allowed));
        }
        let used = |snapshot: &Snapshot| -> Vec<(i64, u32)> {
            snapshot.room.iter().map(|room| (room.cpu_used_milli, room.pods)).collect()
        };
        let before = used(&snapshot);
        let high = info(&worth(asking("high", &format!("{asks}00m")), priority));
        if snapshot.place(&high).is_err() && let Ok(plan) = snapshot.preempt(&high) {
            prop_assert_eq!(&before, &used(&snapshot));
            let mut gone: BTreeMap<usize, u32> = BTreeMap::new();
            for victim in &plan.victims {
                let (_, _, worth, app) = pods[victim.name[1..].parse::<usize>().unwrap()];
                prop_assert!(worth < priority);
                *gone.entry(app).or_default() += 1;
            }
            for (app, pods) in gone {
                prop_assert!(pods <= allowed[app], "{pods} of app{app} go, and {} may", allowed[app]);
            }
            for victim in &plan.victims {
                snapshot.remove_pod(&victim.uid);
            }
            prop_assert!(snapshot.place(&high).is_ok());
        }
    }
}
