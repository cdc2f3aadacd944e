//! `nodes/NAME/proxy/metrics/cadvisor`: container usage, with the cAdvisor names and labels that Kubernetes dashboards
//! query.
//!
//! Unmeasured values are omitted, and so are cgroups that are not containers. Called by `kubelet`.
use std::fmt::Write;

use phalanx_api::quantity::Quantity;
use phalanx_api::{Object, meta};
use phalanx_sys::metrics::quoted;
use serde_json::Value;

use super::kubelet::{number, second};

/// Name, help text, type, and the JSON pointer into a container's summary.
const CONTAINER_METRICS: [(&str, &str, &str, &str); 19] = [
    ("container_cpu_usage_seconds_total", "CPU time used, in seconds", "counter", "/cpu/usageCoreNanoSeconds"),
    ("container_memory_rss", "Anonymous memory, in bytes", "gauge", "/memory/rssBytes"),
    ("container_memory_usage_bytes", "Memory including caches, in bytes", "gauge", "/memory/usageBytes"),
    (
        "container_memory_working_set_bytes",
        "Memory that cannot be reclaimed immediately, in bytes",
        "gauge",
        "/memory/workingSetBytes",
    ),
    ("container_start_time_seconds", "Start time, in seconds since the epoch", "gauge", "/startTime"),
    ("container_cpu_cfs_periods_total", "Elapsed periods of the CPU limit", "counter", "/cgroup/periods"),
    ("container_cpu_cfs_throttled_periods_total", "Throttled periods", "counter", "/cgroup/throttledPeriods"),
    ("container_cpu_cfs_throttled_seconds_total", "Time spent throttled", "counter", "/cgroup/throttledNanoSeconds"),
    ("container_memory_cache", "Page cache, in bytes", "gauge", "/cgroup/cacheBytes"),
    ("container_memory_mapped_file", "Memory-mapped files, in bytes", "gauge", "/cgroup/mappedFileBytes"),
    ("container_memory_swap", "Swap in use, in bytes", "gauge", "/cgroup/swapBytes"),
    ("container_spec_cpu_period", "Period of the CPU limit, in microseconds", "gauge", "/cgroup/periodMicroseconds"),
    ("container_spec_cpu_quota", "CPU limit, in microseconds per period", "gauge", "/cgroup/quotaMicroseconds"),
    ("container_spec_memory_limit_bytes", "Memory limit, or 0 without one", "gauge", "/cgroup/memoryLimitBytes"),
    ("container_last_seen", "Time of the last sample, in seconds since the epoch", "gauge", "/cpu/time"),
    ("container_fs_usage_bytes", "Size of the writable layer", "gauge", "/rootfs/usedBytes"),
    ("container_fs_limit_bytes", "Size of the writable layer's file system", "gauge", "/rootfs/capacityBytes"),
    ("container_fs_inodes_free", "Free inodes of that file system", "gauge", "/rootfs/inodesFree"),
    ("container_fs_inodes_total", "Inodes of that file system", "gauge", "/rootfs/inodes"),
];
/// Name, help text and JSON pointer for a container's I/O on a block device.
const DEVICE_METRICS: [(&str, &str, &str); 4] = [
    ("container_fs_reads_total", "Completed reads", "/reads"),
    ("container_fs_reads_bytes_total", "Bytes read", "/readBytes"),
    ("container_fs_writes_total", "Completed writes", "/writes"),
    ("container_fs_writes_bytes_total", "Bytes written", "/writeBytes"),
];
/// Name, help text and JSON pointer for a pod's network interface.
const INTERFACE_METRICS: [(&str, &str, &str); 8] = [
    ("container_network_receive_bytes_total", "Bytes received", "/rxBytes"),
    ("container_network_receive_errors_total", "Errors while receiving", "/rxErrors"),
    ("container_network_receive_packets_total", "Packets received", "/rxPackets"),
    ("container_network_receive_packets_dropped_total", "Packets dropped while receiving", "/rxDropped"),
    ("container_network_transmit_bytes_total", "Bytes transmitted", "/txBytes"),
    ("container_network_transmit_errors_total", "Errors while transmitting", "/txErrors"),
    ("container_network_transmit_packets_total", "Packets transmitted", "/txPackets"),
    ("container_network_transmit_packets_dropped_total", "Packets dropped while transmitting", "/txDropped"),
];
/// Name, help text and resource of a node's capacity.
const MACHINE_METRICS: [(&str, &str, &str); 2] =
    [("machine_cpu_cores", "Logical CPUs", "cpu"), ("machine_memory_bytes", "Installed memory, in bytes", "memory")];

/// Renders a kubelet `summary`. The node's `pods` supply the image names.
pub fn metrics(summary: &Value, pods: &[Object]) -> String {
    let (mut containers, mut interfaces) = (Vec::new(), Vec::new());
    for pod in items(summary, "/pods") {
        let text = |field: &str| pod["podRef"][field].as_str().unwrap_or_default();
        let of_pod = format!("namespace={},pod={}", quoted(text("namespace")), quoted(text("name")));
        let object = pods.iter().find(|object| meta::uid(object) == text("uid"));
        for container in items(pod, "/containers") {
            let name = container["name"].as_str().unwrap_or_default();
            let image = object.and_then(|object| image(object, name)).unwrap_or_default();
            containers.push((format!("container={},image={},{of_pod}", quoted(name), quoted(image)), container));
        }
        let at = pod.pointer("/network/time").and_then(second).unwrap_or_default();
        for interface in items(pod, "/network/interfaces") {
            let name = interface["name"].as_str().unwrap_or_default();
            interfaces.push((format!("interface={},{of_pod}", quoted(name)), interface, at));
        }
    }
    let mut text = String::new();
    for (name, help, kind, place) in CONTAINER_METRICS {
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        // cAdvisor's label for the sum over all CPUs.
        let more = if name.starts_with("container_cpu_usage") { ",cpu=\"total\"" } else { "" };
        for (labels, of) in &containers {
            let at = of.pointer("/cpu/time").and_then(second).unwrap_or_default() * 1_000;
            if let Some(value) = number(of, place) {
                let _ = writeln!(text, "{name}{{{labels}{more}}} {value} {at}");
            }
        }
    }
    for (name, help, place) in DEVICE_METRICS {
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
        for (labels, of) in &containers {
            let at = of.pointer("/cpu/time").and_then(second).unwrap_or_default() * 1_000;
            for (device, counters) in of.pointer("/cgroup/devices").and_then(Value::as_object).into_iter().flatten() {
                if let Some(value) = number(counters, place) {
                    let _ = writeln!(text, "{name}{{{labels},device={}}} {value} {at}", quoted(device));
                }
            }
        }
    }
    for (name, help, place) in INTERFACE_METRICS {
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} counter");
        for (labels, of, at) in &interfaces {
            if let Some(value) = number(of, place) {
                let _ = writeln!(text, "{name}{{{labels}}} {value} {}", at * 1_000);
            }
        }
    }
    text
}

/// Renders the capacity of a Node.
pub fn machine(node: &Object) -> String {
    let mut text = String::new();
    for (name, help, resource) in MACHINE_METRICS {
        if let Ok(capacity) = Quantity::from_value(&node["status"]["capacity"][resource]) {
            let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge\n{name} {}", capacity.value());
        }
    }
    text
}

fn items<'a>(of: &'a Value, place: &str) -> &'a [Value] {
    of.pointer(place).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn image<'a>(pod: &'a Object, container: &str) -> Option<&'a str> {
    let lists = ["/spec/containers", "/spec/initContainers", "/spec/ephemeralContainers"];
    let mut all = lists.iter().flat_map(|list| items(pod, list));
    all.find(|of| of["name"] == container)?["image"].as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn containers_and_interfaces_have_the_labels_that_dashboards_select_by() {
        let time = "1970-01-01T00:00:07Z";
        let container = json!({
            "name": "web", "cpu": {"time": time, "usageCoreNanoSeconds": 1_500_000_000_u64}, "memory": {"workingSetBytes": 4096},
            "cgroup": {
                "throttledNanoSeconds": 500_000_000, "cacheBytes": 8, "swapBytes": 0, "memoryLimitBytes": 8192,
                "quotaMicroseconds": 5000, "devices": {"/dev/sda": {"readBytes": 3}},
            },
            "rootfs": {"usedBytes": 9},
        });
        let eth0 = json!({"name": "eth0", "rxBytes": 5, "txBytes": 6, "rxPackets": 2});
        let network = json!({"time": time, "interfaces": [eth0]});
        let of = json!({"name": "p", "namespace": "d", "uid": "u"});
        let summary = json!({"pods": [{"podRef": of, "containers": [container], "network": network}]});
        let pod = json!({"metadata": {"uid": "u"}, "spec": {"containers": [{"name": "web", "image": "nginx"}]}});
        let text = metrics(&summary, &[pod]);
        let labels = "container=\"web\",image=\"nginx\",namespace=\"d\",pod=\"p\"";
        for line in [
            format!("container_cpu_usage_seconds_total{{{labels},cpu=\"total\"}} 1.5 7000"),
            format!("container_memory_working_set_bytes{{{labels}}} 4096 7000"),
            format!("container_cpu_cfs_throttled_seconds_total{{{labels}}} 0.5 7000"),
            format!("container_memory_cache{{{labels}}} 8 7000"),
            format!("container_memory_swap{{{labels}}} 0 7000"),
            format!("container_spec_memory_limit_bytes{{{labels}}} 8192 7000"),
            format!("container_spec_cpu_quota{{{labels}}} 5000 7000"),
            format!("container_last_seen{{{labels}}} 7 7000"),
            format!("container_fs_usage_bytes{{{labels}}} 9 7000"),
            format!("container_fs_reads_bytes_total{{{labels},device=\"/dev/sda\"}} 3 7000"),
            "container_network_transmit_bytes_total{interface=\"eth0\",namespace=\"d\",pod=\"p\"} 6 7000".to_owned(),
            "container_network_receive_packets_total{interface=\"eth0\",namespace=\"d\",pod=\"p\"} 2 7000".to_owned(),
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        assert!(!text.contains("container_memory_rss{"), "{text}");
        // Image names are user input.
        let name = "n\"} 1\ncontainer_cpu_usage_seconds_total{é=\"";
        let pod = json!({"metadata": {"uid": "u"}, "spec": {"containers": [{"name": "web", "image": name}]}});
        let text = metrics(&summary, &[pod]);
        let label = r#"image="n\"} 1\ncontainer_cpu_usage_seconds_total{é=\"","#;
        assert!(text.contains(label), "{text}");
    }

    #[test]
    fn machine_series_are_the_capacity_of_the_node() {
        let text = machine(&json!({"status": {"capacity": {"cpu": "4", "memory": "2Ki"}}}));
        let series: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(series, ["machine_cpu_cores 4", "machine_memory_bytes 2048"]);
        assert_eq!(machine(&json!({})), "");
    }
}
