//! Measures the time to place a pod in the scheduler's single-threaded core, without the store, watches or bindings.
//!
//! Run with `cargo bench -p phalanx-scheduler --bench scheduler` on an idle machine.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Pod};
use phalanx_scheduler::core::Snapshot;
use serde_json::{Value, json};

const NODES: usize = 5_000;
const PODS: usize = 10_000;
/// Pods of one owner are scheduled consecutively.
const PODS_OF_AN_OWNER: usize = 200;
const ROUNDS: usize = 5;

fn main() {
    let nodes: Vec<Node> = (0..NODES).map(node).collect();
    println!("{PODS} pods on {NODES} nodes: time per pod, fastest and median of {ROUNDS} rounds");
    let asking =
        |cpu: &str| json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu, "memory": "128Mi"}}}]});
    measure("identical", &nodes, |_| asking("100m"));
    measure("mixed", &nodes, |n| {
        let mut spec = asking("100m");
        match n / PODS_OF_AN_OWNER % 5 {
            0 => spec["nodeSelector"] = json!({"disk": "ssd"}),
            1 => {
                let ssd = json!({"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]});
                let preferred = json!([{"weight": 5, "preference": ssd}]);
                spec["affinity"] =
                    json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}});
            }
            2 => spec["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 8080}]),
            3 => spec["containers"][0]["resources"]["requests"]["ephemeral-storage"] = json!("1Gi"),
            _ => {}
        }
        spec
    });
    let near = |n: usize| json!({"matchLabels": {"app": format!("app-{}", n / PODS_OF_AN_OWNER)}});
    measure("anti-affinity", &nodes, |n| {
        let mut spec = asking("100m");
        let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": near(n)});
        spec["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        spec
    });
    measure("spread over zones", &nodes, |n| {
        let mut spec = asking("100m");
        spec["topologySpreadConstraints"] = json!([{
            "maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": near(n),
        }]);
        spec
    });
    measure("all different", &nodes, |n| {
        let mut spec = asking("100m");
        spec["tolerations"] = json!([{"key": format!("own-{n}"), "operator": "Exists"}]);
        spec
    });
    measure("unschedulable", &nodes, |_| asking("100"));
}

/// Nodes are spread over three zones. Some have taints, and some have SSDs.
fn node(n: usize) -> Node {
    let name = format!("node-{n:04}");
    let zone = format!("zone-{}", n % 3);
    let disk = if n.is_multiple_of(4) { "ssd" } else { "hdd" };
    let taints = match n % 10 {
        0 => json!([{"key": "dedicated", "effect": "NoSchedule"}]),
        1 => json!([{"key": "spot", "effect": "PreferNoSchedule"}]),
        _ => json!([]),
    };
    of(json!({
        "metadata": {"name": name, "labels": {"topology.kubernetes.io/zone": zone, "kubernetes.io/hostname": name, "disk": disk}},
        "spec": {"taints": taints},
        "status": {
            "allocatable": {"cpu": "8", "memory": "32Gi", "pods": "110", "ephemeral-storage": "100Gi"},
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    }))
}

fn measure(what: &str, nodes: &[Node], spec: impl Fn(usize) -> Value) {
    let mut times: Vec<Duration> = (0..ROUNDS).map(|_| round(nodes, &spec)).collect();
    times.sort_unstable();
    let us = |time: Duration| time.as_secs_f64() * 1e6 / PODS as f64;
    println!("{what:<17} {:>6.1} us {:>6.1} us", us(times[0]), us(times[ROUNDS / 2]));
}

/// Places all pods in an empty cluster.
fn round(nodes: &[Node], spec: impl Fn(usize) -> Value) -> Duration {
    let mut snapshot = Snapshot::new();
    for node in nodes {
        snapshot.upsert_node(node);
    }
    let pods: Vec<_> = (0..PODS).map(|n| snapshot.read(&pod(n, spec(n)))).collect();
    let start = Instant::now();
    for pod in &pods {
        if let Ok(node) = snapshot.try_place(pod) {
            snapshot.assume(pod, node);
        }
    }
    start.elapsed()
}

fn pod(n: usize, spec: Value) -> Pod {
    let (name, owner) = (format!("pod-{n}"), format!("owner-{}", n / PODS_OF_AN_OWNER));
    let labels = json!({"app": format!("app-{}", n / PODS_OF_AN_OWNER)});
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": owner, "controller": true});
    of(
        json!({"metadata": {"name": name, "namespace": "default", "uid": name, "labels": labels, "ownerReferences": [owner]}, "spec": spec}),
    )
}

fn of<T: serde::de::DeserializeOwned>(object: Value) -> T {
    serde_json::from_value(object).expect("a valid object")
}
