//! What pods tell, and their containers.

use serde_json::Value;

use super::{STATES, Teller, number_of};
use crate::fields::{items, text};
use crate::{Object, meta};

const PHASES: [&str; 5] = ["Pending", "Running", "Succeeded", "Failed", "Unknown"];
/// What a container is, by the name in its status, and who tells it.
const CONTAINER_STATES: [(&str, &str); 3] = [
    ("running", "kube_pod_container_status_running"),
    ("terminated", "kube_pod_container_status_terminated"),
    ("waiting", "kube_pod_container_status_waiting"),
];
/// Why it is so, and where that stands.
const REASONS: [(&str, &str); 3] = [
    ("kube_pod_container_status_waiting_reason", "/state/waiting/reason"),
    ("kube_pod_container_status_terminated_reason", "/state/terminated/reason"),
    ("kube_pod_container_status_last_terminated_reason", "/lastState/terminated/reason"),
];

pub(super) fn tell(teller: &mut Teller<'_>, pod: &Object) {
    let (spec, status) = (&pod["spec"], &pod["status"]);
    let by = meta::controller(pod).unwrap_or(&Value::Null);
    let on_host = spec["hostNetwork"].as_bool().unwrap_or_default().to_string();
    teller.fact(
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
    teller.owners("kube_pod_owner", pod);
    teller.one_of("kube_pod_status_phase", &[], "phase", &PHASES, text(status, "phase"));
    if let Some(reason) = status["reason"].as_str() {
        teller.fact("kube_pod_status_reason", &[("reason", reason)]);
    }
    if let Some(class) = status["qosClass"].as_str() {
        teller.fact("kube_pod_status_qos_class", &[("qos_class", class)]);
    }
    for condition in items(&status["conditions"]) {
        let name = match text(condition, "type") {
            "Ready" => "kube_pod_status_ready",
            "PodScheduled" => "kube_pod_status_scheduled",
            _ => continue,
        };
        teller.one_of(name, &[], "condition", &STATES, text(condition, "status"));
    }
    for container in items(&spec["containers"]) {
        let name = text(container, "name");
        let known = items(&status["containerStatuses"]).iter().find(|status| status["name"] == name);
        if let Some(known) = known {
            running(teller, container, known);
        }
        let labels = [("container", name), ("node", text(spec, "nodeName"))];
        teller.amounts("kube_pod_container_resource_requests", &labels, &container["resources"]["requests"]);
        teller.amounts("kube_pod_container_resource_limits", &labels, &container["resources"]["limits"]);
    }
}

/// What its node says of a container.
fn running(teller: &mut Teller<'_>, container: &Value, status: &Value) {
    let of = ("container", text(container, "name"));
    teller.fact(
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
    teller.tell("kube_pod_container_status_restarts_total", &[of], restarts);
    teller.tell("kube_pod_container_status_ready", &[of], number_of(status["ready"] == true));
    for (state, name) in CONTAINER_STATES {
        teller.tell(name, &[of], number_of(status["state"][state].is_object()));
    }
    for (name, place) in REASONS {
        if let Some(reason) = status.pointer(place).and_then(Value::as_str) {
            teller.fact(name, &[of, ("reason", reason)]);
        }
    }
    if let Some(code) = status.pointer("/lastState/terminated/exitCode").and_then(Value::as_f64) {
        teller.tell("kube_pod_container_status_last_terminated_exitcode", &[of], code);
    }
}
