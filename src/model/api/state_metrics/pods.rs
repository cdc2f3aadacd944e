//! The metrics of pods and their containers.

use serde_json::Value;

use super::{Emitter, STATES, number_of};
use crate::fields::{items, text};
use crate::{Object, meta};

const PHASES: [&str; 5] = ["Pending", "Running", "Succeeded", "Failed", "Unknown"];
/// Each container state, and the metric that reports it.
const CONTAINER_STATES: [(&str, &str); 3] = [
    ("running", "kube_pod_container_status_running"),
    ("terminated", "kube_pod_container_status_terminated"),
    ("waiting", "kube_pod_container_status_waiting"),
];
/// Each reason metric, and the location of its value.
const REASONS: [(&str, &str); 3] = [
    ("kube_pod_container_status_waiting_reason", "/state/waiting/reason"),
    ("kube_pod_container_status_terminated_reason", "/state/terminated/reason"),
    ("kube_pod_container_status_last_terminated_reason", "/lastState/terminated/reason"),
];

pub(super) fn emit(emitter: &mut Emitter<'_>, pod: &Object) {
    let (spec, status) = (&pod["spec"], &pod["status"]);
    let by = meta::controller(pod).unwrap_or(&Value::Null);
    let on_host = spec["hostNetwork"].as_bool().unwrap_or_default().to_string();
    emitter.fact(
        "kube_pod_info",
        &[
            ("host_ip", text(status, "hostIP")),
            ("pod_ip", text(status, "podIP")),
            ("node", text(spec, "nodeName")),
            ("created_by_kind", text(by, "kind")),
            ("created_by_name", text(by, "name")),
            ("priority_class", text(spec, "priorityClassName")),
            ("host_network", on_host.as_str()),
        ],
    );
    emitter.owners("kube_pod_owner", pod);
    emitter.one_of("kube_pod_status_phase", &[], "phase", &PHASES, text(status, "phase"));
    if let Some(reason) = status["reason"].as_str() {
        emitter.fact("kube_pod_status_reason", &[("reason", reason)]);
    }
    if let Some(class) = status["qosClass"].as_str() {
        emitter.fact("kube_pod_status_qos_class", &[("qos_class", class)]);
    }
    for condition in items(&status["conditions"]) {
        let name = match text(condition, "type") {
            "Ready" => "kube_pod_status_ready",
            "PodScheduled" => "kube_pod_status_scheduled",
            _ => continue,
        };
        emitter.one_of(name, &[], "condition", &STATES, text(condition, "status"));
    }
    for container in items(&spec["containers"]) {
        let name = text(container, "name");
        let known = items(&status["containerStatuses"]).iter().find(|status| status["name"] == name);
        if let Some(known) = known {
            running(emitter, container, known);
        }
        let labels = [("container", name), ("node", text(spec, "nodeName"))];
        emitter.amounts("kube_pod_container_resource_requests", &labels, &container["resources"]["requests"]);
        emitter.amounts("kube_pod_container_resource_limits", &labels, &container["resources"]["limits"]);
    }
}

/// Emits the metrics from a container's status.
fn running(emitter: &mut Emitter<'_>, container: &Value, status: &Value) {
    let of = ("container", text(container, "name"));
    emitter.fact(
        "kube_pod_container_info",
        &[
            of,
            ("image_spec", text(container, "image")),
            ("image", text(status, "image")),
            ("image_id", text(status, "imageID")),
            ("container_id", text(status, "containerID")),
        ],
    );
    let restarts = status["restartCount"].as_f64().unwrap_or_default();
    emitter.emit("kube_pod_container_status_restarts_total", &[of], restarts);
    emitter.emit("kube_pod_container_status_ready", &[of], number_of(status["ready"] == true));
    for (state, name) in CONTAINER_STATES {
        emitter.emit(name, &[of], number_of(status["state"][state].is_object()));
    }
    for (name, place) in REASONS {
        if let Some(reason) = status.pointer(place).and_then(Value::as_str) {
            emitter.fact(name, &[of, ("reason", reason)]);
        }
    }
    if let Some(code) = status.pointer("/lastState/terminated/exitCode").and_then(Value::as_f64) {
        emitter.emit("kube_pod_container_status_last_terminated_exitcode", &[of], code);
    }
}
