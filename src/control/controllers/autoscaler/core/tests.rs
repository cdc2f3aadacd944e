//! An autoscaler's behavior over time.

use k8s_openapi::api::autoscaling::v2::MetricStatus;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn spec(behavior: Value) -> HorizontalPodAutoscalerSpec {
    let target = json!({"kind": "Deployment", "name": "web"});
    serde_json::from_value(json!({"scaleTargetRef": target, "minReplicas": 2, "maxReplicas": 50, "behavior": behavior}))
        .unwrap()
}

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + second).unwrap()
}

fn wants(replicas: i32) -> Result<Proposal, Unknown> {
    Ok(Proposal { replicas, metric: "cpu".to_owned(), status: MetricStatus::default() })
}

fn silent() -> Result<Proposal, Unknown> {
    Err(Unknown { reason: "FailedGetPodsMetric", message: "no".to_owned() })
}

/// Decides, and applies the decision.
fn step(spec: &HorizontalPodAutoscalerSpec, replicas: i32, wanted: i32, history: &mut History, second: i64) -> i32 {
    let decision = decide(spec, replicas, &[wants(wanted)], history, at(second));
    if decision.replicas != replicas {
        history.note(at(second), decision.replicas - replicas);
    }
    decision.replicas
}

#[test]
fn scale_up_is_immediate_and_scale_down_waits_for_the_stabilization_window() {
    let (spec, mut history) = (spec(Value::Null), History::default());
    assert_eq!(step(&spec, 4, 20, &mut history, 0), 8, "twice as many in 15 seconds");
    assert_eq!(step(&spec, 8, 20, &mut history, 5), 8);
    assert_eq!(step(&spec, 8, 20, &mut history, 15), 16);
    assert_eq!(step(&spec, 16, 3, &mut history, 30), 16);
    assert_eq!(step(&spec, 16, 3, &mut history, 314), 16);
    assert_eq!(step(&spec, 16, 3, &mut history, 315), 3);
}

#[test]
fn policies_limit_the_scaling_rate() {
    let policy = |of: &str, value: i32| json!({"type": of, "value": value, "periodSeconds": 60});
    let both = json!([policy("Pods", 1), policy("Percent", 50)]);
    let down = |select: &str| json!({"scaleDown": {"stabilizationWindowSeconds": 0, "selectPolicy": select, "policies": both}});
    let first = |behavior: Value| step(&spec(behavior), 10, 2, &mut History::default(), 0);
    assert_eq!([first(down("Max")), first(down("Min")), first(down("Disabled"))], [5, 9, 10]);
}

#[test]
fn unknown_metrics_never_cause_a_scale_down() {
    let spec = spec(json!({"scaleDown": {"stabilizationWindowSeconds": 0}}));
    let decided = |proposals: &[Result<Proposal, Unknown>]| decide(&spec, 5, proposals, &mut History::default(), at(0));
    assert_eq!(decided(&[wants(3), silent()]).replicas, 5);
    assert_eq!(decided(&[wants(8), silent()]).replicas, 8);
    assert_eq!(decided(&[wants(3), wants(4)]).replicas, 4);
    let off = decided(&[silent()]);
    assert!(off.findings.iter().any(|finding| finding.type_ == "ScalingActive" && !finding.holds));
    assert_eq!(
        decide(&spec, 0, &[wants(5)], &mut History::default(), at(0)).replicas,
        0,
        "off until somebody starts it"
    );
}

#[test]
fn each_metric_status_keeps_its_index() {
    let metadata = serde_json::from_value(json!({"name": "web"})).unwrap();
    let autoscaler = HorizontalPodAutoscaler { metadata, spec: spec(Value::Null), status: None };
    let memory = MetricStatus { type_: "Resource".to_owned(), ..MetricStatus::default() };
    let told = |proposals: &[Result<Proposal, Unknown>]| {
        let decision = decide(&autoscaler.spec, 2, proposals, &mut History::default(), at(0));
        status(&autoscaler, (2, &decision, false), proposals, at(0)).current_metrics
    };
    let known = Proposal { replicas: 2, metric: "memory".to_owned(), status: memory.clone() };
    assert_eq!(told(&[silent(), Ok(known)]), Some(vec![MetricStatus::default(), memory]));
    assert_eq!(told(&[silent()]), None);
}

proptest! {
    /// The count stays within its limits, at most doubles (or grows by four) in 15 seconds, and never drops below a
    /// recommendation of the last 5 minutes.
    #[test]
    fn replicas_respect_limits_scaling_rate_and_stabilization_window(wanted in prop::collection::vec((1i64..40, 0i32..80), 1..80)) {
        let (spec, mut history) = (spec(Value::Null), History::default());
        let (mut now, mut replicas, mut past) = (0, 5, vec![(0i64, 5i32, 5i32)]);
        for (seconds, wanted) in wanted {
            now += seconds;
            let next = step(&spec, replicas, wanted, &mut history, now);
            prop_assert!((2..=50).contains(&next));
            let before = past.iter().rev().find(|(at, ..)| now - at >= 15).map_or(5, |(_, replicas, _)| *replicas);
            if next > replicas {
                prop_assert!(next <= (before * 2).max(before + 4), "{before} to {next}");
            }
            if next < replicas {
                let recent = past.iter().filter(|(at, ..)| now - at < 300).map(|(.., wanted)| *wanted).max();
                prop_assert!(next >= recent.unwrap_or(0).min(replicas), "{next} of {recent:?}");
            }
            replicas = next;
            past.push((now, replicas, wanted));
        }
    }
}

#[test]
fn failures_are_reported_only_after_the_first_15_seconds() {
    let created = Timestamp::from_second(1_800_000_000).unwrap();
    let mut autoscaler = HorizontalPodAutoscaler::default();
    autoscaler.metadata.creation_timestamp = Some(Time(created));
    let reasons = ["FailedGetScale", "FailedGetResourceMetric", "InvalidSelector", "AmbiguousSelector"];

    for (age, reported) in [(0, 1), (15, 1), (16, 4), (-3_600, 4)] {
        let mut findings = reasons.map(|reason| Finding::new("ScalingActive", false, reason, "")).to_vec();
        drop_early_failures(&autoscaler, &mut findings, created + SignedDuration::from_secs(age));
        assert_eq!(findings.len(), reported, "after {age} s");
    }
}

#[test]
fn the_stabilization_window_restarts_after_the_clock_was_set_back() {
    let spec = spec(Value::Null);
    let mut history = History::default();

    assert_eq!(step(&spec, 4, 8, &mut history, 90_000), 8);
    assert_eq!(step(&spec, 8, 3, &mut history, 0), 8);
    assert_eq!(step(&spec, 8, 3, &mut history, 300), 3);
}
