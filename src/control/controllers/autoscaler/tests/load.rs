//! A closed loop of measurement and scaling, under a load that rises and falls.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscalerSpec;
use k8s_openapi::api::core::v1::Pod;
use phalanx_agent_api::usage::{ContainerUsage, NodeUsage, Usage};
use serde_json::{Value, json};

use crate::autoscaler::core::{self, History};
use crate::autoscaler::metrics::{Usages, propose};

/// The seconds between two passes, and from a pod's start until it takes its share of the load.
const INTERVAL: i64 = 5;
const START: i64 = 9;
const NOTHING: [(i64, usize); 0] = [];

/// Pods that request 100m of CPU and have a target of 50m.
struct Workload {
    spec: HorizontalPodAutoscalerSpec,
    history: History,
    /// When each pod started.
    pods: Vec<i64>,
    now: i64,
}

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + second).unwrap()
}

fn pod(number: usize, began: i64, is_ready: bool) -> Arc<Pod> {
    let (name, status) = (format!("p{number}"), if is_ready { "True" } else { "False" });
    let since = at(if is_ready { began + START } else { began });
    let ready = json!({"type": "Ready", "status": status, "lastTransitionTime": since});
    let pod: Pod = serde_json::from_value(json!({
        "metadata": {"name": name, "uid": name},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "100m"}}}]},
        "status": {"phase": "Running", "startTime": at(began), "conditions": [ready]},
    }))
    .unwrap();
    Arc::new(pod)
}

impl Workload {
    /// Two long-running pods.
    fn new(behavior: Value) -> Workload {
        let cpu = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}});
        let spec = json!({
            "scaleTargetRef": {"kind": "Deployment", "name": "web"}, "minReplicas": 2, "maxReplicas": 50,
            "metrics": [{"type": "Resource", "resource": cpu}], "behavior": behavior,
        });
        let spec = serde_json::from_value(spec).unwrap();
        Workload { spec, history: History::default(), pods: vec![-1_000; 2], now: 0 }
    }

    /// Applies a total `load` in millicores for `seconds`. Returns when the replica count changed, and to what.
    fn under(&mut self, load: u64, seconds: i64) -> Vec<(i64, usize)> {
        let (end, mut changes) = (self.now + seconds, Vec::new());
        while self.now < end {
            let before = self.pods.len();
            self.look(load);
            if self.pods.len() != before {
                changes.push((self.now, self.pods.len()));
            }
            self.now += INTERVAL;
        }
        changes
    }

    fn look(&mut self, load: u64) {
        let works = |began: &i64| self.now >= began + START;
        let share = load / self.pods.iter().filter(|began| works(began)).count() as u64;
        let pods = self.pods.iter().enumerate().map(|(number, began)| pod(number, *began, works(began)));
        let pods: Vec<Arc<Pod>> = pods.collect();
        let containers = self.pods.iter().enumerate().map(|(number, began)| {
            // Startup uses CPU, but serves none of the load.
            let cpu_millis = if works(began) { share } else { 900 };
            let usage = Usage { cpu_nanocores: cpu_millis * 1_000_000, memory_bytes: 0 };
            ContainerUsage { pod_uid: format!("p{number}"), container: "c".to_owned(), usage }
        });
        let containers = containers.collect();
        let node = NodeUsage { at: at(self.now), window_ms: 1_000, machine: Usage::default(), containers };
        let replicas = i32::try_from(self.pods.len()).unwrap();
        let state = (replicas, core::tolerance(&self.spec), at(self.now));
        let metric = &self.spec.metrics.as_ref().unwrap()[0];
        let proposal = propose(metric, &pods, &Usages::of([node]), state);
        let decision = core::decide(&self.spec, replicas, &[proposal], &mut self.history, at(self.now));
        if decision.replicas != replicas {
            self.history.note(at(self.now), decision.replicas - replicas);
        }
        self.pods.resize(usize::try_from(decision.replicas).unwrap(), self.now);
    }
}

#[test]
fn pods_follow_the_load_up_at_once_and_down_after_five_quiet_minutes() {
    let mut web = Workload::new(Value::Null);
    assert_eq!(web.under(100, 60), NOTHING, "as much as two pods are there for");
    assert_eq!(web.under(1_200, 60), [(60, 6), (75, 12), (90, 24)], "never more than it takes");
    // A quiet minute removes no pod, and the five-minute window restarts with the load.
    assert_eq!(web.under(200, 60), NOTHING);
    assert_eq!(web.under(1_200, INTERVAL), NOTHING);
    assert_eq!(web.under(200, 600), [(480, 4)]);
    assert_eq!(web.under(0, 600), [(1_080, 2)]);
}

#[test]
fn policies_and_windows_apply_in_both_directions() {
    let policy = |of: &str, value: i32, seconds: i32| json!([{"type": of, "value": value, "periodSeconds": seconds}]);
    let mut web = Workload::new(json!({
        "scaleUp": {"stabilizationWindowSeconds": 30, "policies": policy("Percent", 50, 30)},
        "scaleDown": {"stabilizationWindowSeconds": 0, "policies": policy("Pods", 2, 60)},
    }));
    let up = [(30, 3), (60, 5), (90, 8), (120, 12), (150, 18), (180, 24)];
    assert_eq!(web.under(1_200, 240), up);
    assert_eq!(web.under(200, 180), [(240, 22), (300, 20), (360, 18)]);
    assert_eq!(web.under(900, 60), NOTHING, "what is left is just enough");
}

#[test]
fn each_direction_has_its_own_tolerance() {
    let mut web = Workload::new(json!({"scaleUp": {"tolerance": "500m"}, "scaleDown": {"tolerance": "0"}}));
    assert_eq!(web.under(140, 60), NOTHING);
    assert_eq!(web.under(160, 30), [(60, 4)]);
    assert_eq!(web.under(148, 330), [(385, 3)]);
}
