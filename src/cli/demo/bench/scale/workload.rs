//! The objects of the benchmark: nodes, one Deployment and one Service per application, and pod statuses. Does no I/O.

use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

/// The label that keeps the pods off the servers, which would run them. It is also the prefix of application names.
const LABEL: &str = "bench-scale";
/// The first address and the size of the benchmarking range 198.18.0.0/15 (RFC 2544), which is not routed.
const ADDRESSES: (u32, u32) = (0xC612_0000, 1 << 17);
/// The image of all pods.
const IMAGE: &str = "registry.invalid/bench/web";
/// The number of other images on each node, and in the whole cluster.
const NODE_IMAGES: u32 = 9;
const CLUSTER_IMAGES: u32 = 100;

/// The number of replicas of each application.
pub fn replicas(pods: usize, apps: usize) -> Vec<usize> {
    (0..apps).map(|app| pods / apps + usize::from(app < pods % apps)).collect()
}

/// The application with this name.
pub fn app_named(name: &str) -> Option<usize> {
    name.strip_prefix(LABEL)?.strip_prefix('-')?.parse().ok()
}

/// The application of a pod.
pub fn app_of(pod: &Pod) -> Option<usize> {
    app_named(pod.metadata.labels.as_ref()?.get("app")?)
}

/// Whether a pod has a Ready condition that is not true. A new pod has none.
pub fn is_unready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status != "True")
}

pub fn deployment(app: usize, replicas: usize) -> Value {
    let name = format!("{LABEL}-{app}");
    let requests = json!({"cpu": "10m", "memory": "16Mi"});
    let container = json!({"name": "web", "image": format!("{IMAGE}:1"), "resources": {"requests": requests}});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"nodeSelector": {LABEL: "true"}, "containers": [container]},
            },
        },
    })
}

pub fn service(app: usize) -> Value {
    let name = format!("{LABEL}-{app}");
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"port": 8080}]},
    })
}

/// A Ready node with room for `pods` pods.
pub fn node(name: &str, index: u32, pods: usize, now: &str) -> Value {
    let (cpu, memory) = (format!("{}m", 40 * pods), format!("{}Mi", 64 * pods));
    let amounts = json!({"cpu": cpu, "memory": memory, "pods": pods.to_string()});
    let labels = json!({"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", LABEL: "true"});
    let condition = |kind: &str, status: &str| {
        json!({
            "type": kind, "status": status, "reason": "Benchmark", "lastHeartbeatTime": now, "lastTransitionTime": now,
        })
    };
    let pressures = ["MemoryPressure", "DiskPressure", "PIDPressure"].map(|kind| condition(kind, "False"));
    let conditions: Vec<Value> = pressures.into_iter().chain([condition("Ready", "True")]).collect();
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": labels},
        "status": {"capacity": amounts, "allocatable": amounts, "conditions": conditions, "images": images(index)},
    })
}

/// The images of the node with this index. They differ between nodes, or the leader would plan no warm images.
fn images(index: u32) -> Vec<Value> {
    let image = |name: String| {
        let names = [format!("{name}@sha256:{:064x}", name.len()), format!("{name}:1")];
        json!({"names": names, "sizeBytes": 50_000_000})
    };
    let others = (index..index + NODE_IMAGES).map(|number| format!("{IMAGE}-{}", number % CLUSTER_IMAGES));
    others.chain([IMAGE.to_owned()]).map(image).collect()
}

/// The status of the `number`th pod to become Ready.
pub fn ready(number: u32, now: &str) -> Value {
    let (first, count) = ADDRESSES;
    let address = Ipv4Addr::from(first + 1 + number % (count - 2)).to_string();
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": now}));
    json!({
        "phase": "Running", "startTime": now, "podIP": address, "podIPs": [{"ip": address}], "conditions": conditions,
        "qosClass": "Burstable",
        "containerStatuses": [{
            "name": "web", "image": format!("{IMAGE}:1"), "imageID": "",
            "restartCount": 0, "ready": true, "started": true,
            "state": {"running": {"startedAt": now}},
        }],
    })
}
