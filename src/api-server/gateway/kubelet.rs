//! The kubelet endpoints under `nodes/NAME/proxy/`: `stats/summary`, `metrics` and the paths below it, `pods` and
//! `healthz`.
//!
//! No other kubelet endpoint is served. Called by `proxy`.
use std::collections::BTreeMap;
use std::fmt::Write;

use axum::response::Response;
use serde_json::{Value, json};

use super::negotiate::Encoding;
use super::request::{Query, ResourceRequest, Verb, list_options};
use super::routes::Gate;
use super::{cadvisor, respond};
use phalanx_api::{Object, Status};
use phalanx_sys::metrics::{MEDIA_TYPE as METRICS, quoted};

/// `path` is the full request path.
pub async fn serve(gate: &Gate, wanted: &ResourceRequest, path: &str) -> Result<Response, Status> {
    if wanted.verb != Verb::Get {
        return Err(Status::method_not_allowed());
    }
    let node = gate.registry.get(&wanted.kind, None, &wanted.name).await?;
    // The segments after `api/v1/nodes/NAME/proxy`.
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).skip(5).collect();
    match parts[..] {
        // A node that reports its usage is healthy.
        ["healthz"] => gate.node_access.usage(&wanted.name).await.map(|_| respond::of(200, respond::TEXT, "ok")),
        ["stats", "summary"] => Ok(respond::value(200, Encoding::Json, &gate.node_access.summary(&wanted.name).await?)),
        ["metrics", "resource"] => {
            Ok(respond::of(200, METRICS, metrics(&gate.node_access.summary(&wanted.name).await?)))
        }
        ["metrics", "cadvisor"] => {
            let summary = gate.node_access.summary(&wanted.name).await?;
            let of_containers = cadvisor::metrics(&summary, &pods(gate, &wanted.name).await?);
            Ok(respond::of(200, METRICS, of_containers + &cadvisor::machine(&node)))
        }
        // A node has no such metrics, but kube-prometheus scrapes both paths, and an error raises its alert TargetDown.
        ["metrics", "probes" | "slis"] => Ok(respond::of(200, METRICS, "")),
        ["pods"] => {
            let pods = pods(gate, &wanted.name).await?;
            let list = json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": pods});
            Ok(respond::value(200, Encoding::Json, &list))
        }
        ["metrics"] => {
            let (metrics, summary) =
                tokio::join!(gate.node_access.figures(&wanted.name), gate.node_access.summary(&wanted.name));
            // Serve the member's metrics even if the usage summary is unavailable.
            let of_volumes = summary.map(|summary| volumes(&summary)).unwrap_or_default();
            Ok(respond::of(200, METRICS, metrics? + &of_volumes))
        }
        _ => Ok(respond::page_not_found()),
    }
}

/// The pods of a node.
async fn pods(gate: &Gate, node: &str) -> Result<Vec<Object>, Status> {
    let pods = gate.registry.kinds().by_resource("", "v1", "pods").ok_or_else(Status::unknown_resource)?;
    let there = Query::parse(Some(&format!("fieldSelector=spec.nodeName%3D{node}")));
    Ok(gate.registry.list(pods, None, &list_options(pods, &there)?).await?.items)
}

/// The subject of a metric.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Of {
    Container,
    Node,
    Pod,
}

/// Name, help text, type, subject, and the JSON pointer into the summary. Names and help texts are the kubelet's.
const FAMILIES: [(&str, &str, &str, Of, &str); 7] = [
    (
        "container_cpu_usage_seconds_total",
        "Cumulative cpu time consumed by the container in core-seconds",
        "counter",
        Of::Container,
        "/cpu/usageCoreNanoSeconds",
    ),
    (
        "container_memory_working_set_bytes",
        "Current working set of the container in bytes",
        "gauge",
        Of::Container,
        "/memory/workingSetBytes",
    ),
    (
        "container_start_time_seconds",
        "Start time of the container since unix epoch in seconds",
        "gauge",
        Of::Container,
        "/startTime",
    ),
    (
        "node_cpu_usage_seconds_total",
        "Cumulative cpu time consumed by the node in core-seconds",
        "counter",
        Of::Node,
        "/cpu/usageCoreNanoSeconds",
    ),
    (
        "node_memory_working_set_bytes",
        "Current working set of the node in bytes",
        "gauge",
        Of::Node,
        "/memory/workingSetBytes",
    ),
    (
        "pod_cpu_usage_seconds_total",
        "Cumulative cpu time consumed by the pod in core-seconds",
        "counter",
        Of::Pod,
        "/cpu/usageCoreNanoSeconds",
    ),
    (
        "pod_memory_working_set_bytes",
        "Current working set of the pod in bytes",
        "gauge",
        Of::Pod,
        "/memory/workingSetBytes",
    ),
];

fn metrics(summary: &Value) -> String {
    let items = |of: &Value, field: &str| of[field].as_array().cloned().unwrap_or_default();
    let mut measured = vec![(Of::Node, String::new(), summary["node"].clone())];
    for pod in items(summary, "pods") {
        let text = |field: &str| pod["podRef"][field].as_str().unwrap_or_default().to_owned();
        let labels = format!("namespace={:?},pod={:?}", text("namespace"), text("name"));
        for container in items(&pod, "containers") {
            let name = container["name"].as_str().unwrap_or_default();
            measured.push((Of::Container, format!("{{container={name:?},{labels}}}"), container));
        }
        measured.push((Of::Pod, format!("{{{labels}}}"), pod));
    }
    let mut text = String::new();
    for (name, help, kind, whose, place) in FAMILIES {
        let _ = writeln!(text, "# HELP {name} [STABLE] {help}\n# TYPE {name} {kind}");
        for (_, labels, of) in measured.iter().filter(|(of, ..)| *of == whose) {
            let at = of.pointer("/cpu/time").and_then(second).unwrap_or_default() * 1_000;
            if let Some(value) = number(of, place) {
                let _ = writeln!(text, "{name}{labels} {value} {at}");
            }
        }
    }
    text + "# HELP resource_scrape_error [STABLE] 1 if there was an error while getting container metrics, 0 otherwise\n\
            # TYPE resource_scrape_error gauge\nresource_scrape_error 0\n"
}

/// Name, help text and summary field of each metric of a claimed volume.
const VOLUME_METRICS: [(&str, &str, &str); 6] = [
    ("kubelet_volume_stats_available_bytes", "Available bytes in the volume", "availableBytes"),
    ("kubelet_volume_stats_capacity_bytes", "Capacity of the volume in bytes", "capacityBytes"),
    ("kubelet_volume_stats_inodes", "Total inodes in the volume", "inodes"),
    ("kubelet_volume_stats_inodes_free", "Free inodes in the volume", "inodesFree"),
    ("kubelet_volume_stats_inodes_used", "Used inodes in the volume", "inodesUsed"),
    ("kubelet_volume_stats_used_bytes", "Used bytes in the volume", "usedBytes"),
];

/// The usage of each claim, in the kubelet's format. Several pods may share a claim.
fn volumes(summary: &Value) -> String {
    let all = |of: &Value, field: &str| of[field].as_array().cloned().unwrap_or_default();
    let mut claims = BTreeMap::new();
    for volume in all(summary, "pods").iter().flat_map(|pod| all(pod, "volume")) {
        let of = |field: &str| volume["pvcRef"][field].as_str().map(quoted);
        if let (Some(namespace), Some(claim)) = (of("namespace"), of("name")) {
            claims.insert(format!("{{namespace={namespace},persistentvolumeclaim={claim}}}"), volume);
        }
    }
    let mut text = String::new();
    for (name, help, field) in VOLUME_METRICS.iter().filter(|_| !claims.is_empty()) {
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge");
        for (labels, volume) in &claims {
            if let Some(value) = volume[field].as_f64() {
                let _ = writeln!(text, "{name}{labels} {value}");
            }
        }
    }
    text
}

/// The number at a JSON pointer. Times are converted to seconds.
pub(super) fn number(of: &Value, place: &str) -> Option<f64> {
    match of.pointer(place)? {
        time @ Value::String(_) => second(time).map(|second| second as f64),
        number if place.ends_with("NanoSeconds") => number.as_f64().map(|of| of / 1e9),
        number => number.as_f64(),
    }
}

/// Converts a timestamp to seconds since the epoch.
pub(super) fn second(time: &Value) -> Option<i64> {
    Some(time.as_str()?.parse::<jiff::Timestamp>().ok()?.as_second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pvc_is_reported_once_and_other_volumes_are_not() {
        let claimed =
            json!({"name": "v", "pvcRef": {"name": "data", "namespace": "d"}, "usedBytes": 7, "capacityBytes": 9});
        let pod = json!({"volume": [claimed, {"name": "tmp", "usedBytes": 1}]});
        let text = volumes(&json!({"pods": [pod, pod, {}]}));
        let used = "kubelet_volume_stats_used_bytes{namespace=\"d\",persistentvolumeclaim=\"data\"} 7";
        assert_eq!(
            text.lines().filter(|line| line.starts_with("kubelet_volume_stats_used_bytes")).collect::<Vec<_>>(),
            [used]
        );
        assert_eq!(volumes(&json!({"pods": [{"volume": [{"name": "tmp"}]}]})), "");
    }

    #[test]
    fn summary_converts_to_prometheus_format() {
        let time = "1970-01-01T00:00:07Z";
        let used = |more: Value| {
            let mut used = json!({
                "cpu": {"time": time, "usageCoreNanoSeconds": 1_500_000_000_u64},
                "memory": {"time": time, "workingSetBytes": 4096},
            });
            used.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            used
        };
        let container = used(json!({"name": "web", "startTime": "1970-01-01T00:00:02Z"}));
        let pod = used(json!({"podRef": {"name": "p", "namespace": "d", "uid": "u"}, "containers": [container]}));
        // A pod that has not started.
        let new = json!({"podRef": {"name": "new", "namespace": "d", "uid": "v"}, "containers": []});
        let text = metrics(&json!({"node": used(json!({})), "pods": [pod, new]}));
        for line in [
            "# TYPE container_cpu_usage_seconds_total counter",
            "container_cpu_usage_seconds_total{container=\"web\",namespace=\"d\",pod=\"p\"} 1.5 7000",
            "container_start_time_seconds{container=\"web\",namespace=\"d\",pod=\"p\"} 2 7000",
            "node_memory_working_set_bytes 4096 7000",
            "pod_memory_working_set_bytes{namespace=\"d\",pod=\"p\"} 4096 7000",
            "resource_scrape_error 0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        assert!(!text.contains("pod=\"new\""), "{text}");
    }
}
