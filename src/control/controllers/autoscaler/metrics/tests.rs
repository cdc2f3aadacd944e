//! The proposals of resource metrics, for pods that are ready, new, without metrics, or gone.

use phalanx_agent_api::usage::Usage;
use serde_json::{Value, json};

use super::*;

const NOW: &str = "2026-01-01T01:00:00Z";

fn at(text: &str) -> Timestamp {
    text.parse().unwrap()
}

/// A pod that requests 100m of CPU.
fn pod(name: &str, is_ready: bool, start: &str) -> Arc<Pod> {
    let ready =
        json!({"type": "Ready", "status": if is_ready { "True" } else { "False" }, "lastTransitionTime": start});
    let value = json!({
        "metadata": {"name": name, "uid": name},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "100m"}}}]},
        "status": {"phase": "Running", "startTime": start, "conditions": [ready]},
    });
    Arc::new(serde_json::from_value(value).unwrap())
}

fn old(name: &str) -> Arc<Pod> {
    pod(name, true, "2026-01-01T00:00:00Z")
}

/// The usage of pods, in millicores.
fn usages(of: &[(&str, u64)]) -> Usages {
    let containers = of.iter().map(|(pod, millis)| ContainerUsage {
        pod_uid: (*pod).to_owned(),
        container: "c".to_owned(),
        usage: Usage { cpu_nanocores: millis * 1_000_000, memory_bytes: 0 },
    });
    let containers = containers.collect();
    Usages::of([NodeUsage { at: at(NOW), window_ms: 1_000, machine: Usage::default(), containers }])
}

fn ask(target: Value, pods: &[Arc<Pod>], used: &[(&str, u64)]) -> Result<Proposal, Unknown> {
    let metric = json!({"type": "Resource", "resource": {"name": "cpu", "target": target}});
    let metric: MetricSpec = serde_json::from_value(metric).unwrap();
    let replicas = i32::try_from(pods.len()).unwrap();
    propose(&metric, pods, &usages(used), (replicas, Tolerance { up: 0.1, down: 0.1 }, at(NOW)))
}

fn wanted(pods: &[Arc<Pod>], used: &[(&str, u64)]) -> i32 {
    ask(json!({"type": "Utilization", "averageUtilization": 50}), pods, used).unwrap().replicas
}

#[test]
fn usage_above_target_scales_up_and_below_target_scales_down() {
    let two = [old("a"), old("b")];
    assert_eq!(wanted(&two, &[("a", 100), ("b", 100)]), 4);
    assert_eq!(wanted(&two, &[("a", 10), ("b", 30)]), 1);
    assert_eq!(wanted(&two, &[("a", 54), ("b", 54)]), 2, "within a tenth of the target nothing happens");
    let average = json!({"type": "AverageValue", "averageValue": "25m"});
    let proposal = ask(average, &two, &[("a", 50), ("b", 50)]).unwrap();
    assert_eq!(proposal.replicas, 4);
    assert_eq!(proposal.status.resource.unwrap().current.average_value, Some(Quantity("50m".to_owned())));
}

#[test]
fn pods_without_metrics_dampen_scaling() {
    let three = [old("a"), old("b"), old("silent")];
    assert_eq!(wanted(&three, &[("a", 100), ("b", 100)]), 4, "as if the third did nothing");
    assert_eq!(wanted(&three, &[("a", 20), ("b", 20)]), 3, "as if it did all that it may");
    let with_new = [old("a"), pod("new", false, "2026-01-01T00:59:50Z")];
    assert_eq!(wanted(&with_new, &[("a", 90), ("new", 900)]), 2, "its start is no work");
    assert_eq!(ask(json!({"averageUtilization": 50}), &with_new, &[]).unwrap_err().reason, "FailedGetResourceMetric");
}

#[test]
fn a_missing_request_is_named() {
    let mut bare = (*old("a")).clone();
    bare.spec.as_mut().unwrap().containers[0].resources = None;
    let why = ask(json!({"averageUtilization": 50}), &[Arc::new(bare.clone())], &[("a", 1)]).unwrap_err();
    assert!(
        why.message.ends_with("missing request for cpu in container c of Pod a [MissingRequest]"),
        "{}",
        why.message
    );
    // Pod-level requests count too.
    bare.spec.as_mut().unwrap().resources = serde_json::from_value(json!({"requests": {"cpu": "100m"}})).unwrap();
    assert_eq!(wanted(&[Arc::new(bare)], &[("a", 100)]), 2);
}

#[test]
fn a_pod_that_started_while_a_clock_was_ahead_counts() {
    assert_eq!(wanted(&[pod("a", true, "2027-01-01T00:00:00Z")], &[("a", 100)]), 2);
}
