//! Prometheus metrics about objects, with the names and labels of kube-state-metrics, which Kubernetes dashboards and
//! alerts query.
//!
//! ```text
//! object ── table: each kind's metrics and their fields; pods: the same for pods ──▶ Lines ──▶ text
//! ```
//! Pure. A field that Kubernetes omits when it is 0 is reported as 0. Unknown values are not reported.

mod pods;
mod table;

use std::collections::BTreeMap;
use std::fmt::Write;

use phalanx_sys::metrics::quoted;
use serde_json::Value;

use crate::fields::{items, text};
use crate::quantity::Quantity;
use crate::{Object, meta};

pub use table::KINDS;

/// The statuses of a condition. Each gets a series, because alerts may query any of them.
const STATES: [&str; 3] = ["true", "false", "unknown"];

/// The name prefixes of resources that are measured in bytes.
const BYTES: [&str; 4] = ["memory", "storage", "ephemeral-storage", "hugepages-"];

/// A metric name, and the location of its value in an object.
type Place = (&'static str, &'static str);

/// A kind and its metrics.
pub struct Told {
    pub group: &'static str,
    pub version: &'static str,
    pub plural: &'static str,
    /// The label that holds an object's name.
    label: &'static str,
    /// Metrics that are 0 if their field is absent.
    counts: &'static [Place],
    /// Metrics that are omitted if their field is absent.
    known: &'static [Place],
    /// Emits the metrics that are not plain fields.
    more: fn(&mut Emitter<'_>, &Object),
}

/// Samples grouped by metric name, as the text format requires.
#[derive(Default)]
pub struct Lines(BTreeMap<&'static str, String>);

impl Lines {
    /// Adds the metrics of one object.
    pub fn add(&mut self, definition: &Told, object: &Object) {
        let mut labels = String::new();
        if !meta::namespace(object).is_empty() {
            put(&mut labels, "namespace", meta::namespace(object));
        }
        put(&mut labels, definition.label, meta::name(object));
        if ["pods", "services"].contains(&definition.plural) {
            put(&mut labels, "uid", meta::uid(object));
        }
        let mut emitter = Emitter { lines: self, labels };
        for (name, place) in definition.counts {
            emitter.emit(name, &[], object.pointer(place).and_then(number).unwrap_or_default());
        }
        for (name, place) in definition.known {
            if let Some(value) = object.pointer(place).and_then(number) {
                emitter.emit(name, &[], value);
            }
        }
        (definition.more)(&mut emitter, object);
    }

    /// Renders the samples in Prometheus' text format.
    pub fn text(self) -> String {
        let mut text = String::new();
        for (name, lines) in self.0 {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            // Writing to a `String` never fails.
            let _ = writeln!(text, "# TYPE {name} {kind}");
            text += &lines;
        }
        text
    }
}

/// Emits the metrics of one object.
struct Emitter<'a> {
    lines: &'a mut Lines,
    /// The labels that identify the object.
    labels: String,
}

impl Emitter<'_> {
    fn emit(&mut self, name: &'static str, more: &[(&str, &str)], value: f64) {
        let lines = self.lines.0.entry(name).or_default();
        lines.push_str(name);
        lines.push('{');
        lines.push_str(&self.labels);
        for (label, value) in more {
            put(lines, label, value);
        }
        let _ = writeln!(lines, "}} {value}");
    }

    /// Emits an info metric, whose labels carry the information.
    fn fact(&mut self, name: &'static str, labels: &[(&str, &str)]) {
        self.emit(name, labels, 1.0);
    }

    /// Emits one series for each value in `all`: 1 for the current value, and 0 for the others.
    fn one_of(&mut self, name: &'static str, more: &[(&str, &str)], label: &str, all: &[&str], is: &str) {
        for &one in all {
            let mut labels = more.to_vec();
            labels.push((label, one));
            self.emit(name, &labels, number_of(one.eq_ignore_ascii_case(is)));
        }
    }

    /// Emits all conditions of the object.
    fn conditions(&mut self, name: &'static str, object: &Object) {
        for condition in items(&object["status"]["conditions"]) {
            let labels = [("condition", text(condition, "type"))];
            self.one_of(name, &labels, "status", &STATES, text(condition, "status"));
        }
    }

    fn owners(&mut self, name: &'static str, object: &Object) {
        let owners = meta::owner_references(object);
        for owner in owners {
            let controls = owner["controller"].as_bool().unwrap_or_default().to_string();
            let labels = [
                ("owner_kind", text(owner, "kind")),
                ("owner_name", text(owner, "name")),
                ("owner_is_controller", controls.as_str()),
            ];
            self.fact(name, &labels);
        }
        if owners.is_empty() {
            self.fact(name, &[("owner_kind", ""), ("owner_name", ""), ("owner_is_controller", "")]);
        }
    }

    /// Emits resource amounts, each in its unit.
    fn amounts(&mut self, name: &'static str, more: &[(&str, &str)], amounts: &Value) {
        for (resource, amount) in amounts.as_object().into_iter().flatten() {
            let Ok(amount) = Quantity::from_value(amount) else { continue };
            let (unit, value) = match resource.as_str() {
                "cpu" => ("core", amount.milli() as f64 / 1e3),
                bytes if BYTES.iter().any(|known| bytes.starts_with(known)) => ("byte", amount.value() as f64),
                _ => ("integer", amount.value() as f64),
            };
            let resource = resource.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
            let mut labels = more.to_vec();
            labels.extend([("resource", resource.as_str()), ("unit", unit)]);
            self.emit(name, &labels, value);
        }
    }
}

/// Appends a label and escapes its value.
fn put(labels: &mut String, label: &str, value: &str) {
    if !labels.is_empty() && !labels.ends_with('{') {
        labels.push(',');
    }
    let _ = write!(labels, "{label}={}", quoted(value));
}

/// Converts a number, a timestamp (to seconds since 1970) or a boolean to a sample value.
fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Bool(is_so) => Some(number_of(*is_so)),
        Value::String(time) => time.parse::<jiff::Timestamp>().ok().map(|time| time.as_second() as f64),
        number => number.as_f64(),
    }
}

fn number_of(is_so: bool) -> f64 {
    f64::from(u8::from(is_so))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Kinds;

    /// The metrics of these objects of one kind.
    fn told(plural: &str, objects: &[Object]) -> String {
        let kind = KINDS.iter().find(|kind| kind.plural == plural).expect("a kind that tells something");
        let mut lines = Lines::default();
        objects.iter().for_each(|object| lines.add(kind, object));
        lines.text()
    }

    #[track_caller]
    fn has(text: &str, lines: &[&str]) {
        for line in lines {
            assert!(text.lines().any(|found| found == *line), "{line}\n{text}");
        }
    }

    #[test]
    fn each_kind_with_state_metrics_is_served() {
        let kinds = Kinds::builtin();
        for kind in KINDS {
            let served = kinds.by_resource(kind.group, kind.version, kind.plural);
            assert!(served.is_some(), "{}/{} {}", kind.group, kind.version, kind.plural);
        }
    }

    #[test]
    fn a_pod_exports_the_metrics_that_dashboards_and_alerts_use() {
        let pod = json!({
            "metadata": {"name": "p", "namespace": "d", "uid": "u", "creationTimestamp": "1970-01-01T00:00:07Z",
                "ownerReferences": [{"kind": "ReplicaSet", "name": "web-1", "controller": true}]},
            "spec": {"nodeName": "n1", "containers": [{"name": "web", "image": "nginx",
                "resources": {"requests": {"cpu": "250m", "memory": "64Mi"}, "limits": {"example.org/gpu": "1"}}}]},
            "status": {"phase": "Running", "hostIP": "10.0.0.1", "podIP": "10.1.0.2",
                "conditions": [{"type": "Ready", "status": "False"}],
                "containerStatuses": [{"name": "web", "restartCount": 3, "image": "docker.io/nginx", "imageID": "i", "containerID": "c",
                    "state": {"waiting": {"reason": "CrashLoopBackOff"}},
                    "lastState": {"terminated": {"reason": "OOMKilled", "exitCode": 137}}}]},
        });
        let text = told("pods", &[pod]);
        let of = r#"namespace="d",pod="p",uid="u""#;
        for line in [
            format!(
                r#"kube_pod_owner{{{of},owner_kind="ReplicaSet",owner_name="web-1",owner_is_controller="true"}} 1"#
            ),
            format!("kube_pod_created{{{of}}} 7"),
            format!(r#"kube_pod_status_phase{{{of},phase="Running"}} 1"#),
            format!(r#"kube_pod_status_phase{{{of},phase="Pending"}} 0"#),
            format!(r#"kube_pod_status_ready{{{of},condition="true"}} 0"#),
            format!(r#"kube_pod_status_ready{{{of},condition="false"}} 1"#),
            format!(r#"kube_pod_container_status_restarts_total{{{of},container="web"}} 3"#),
            format!(r#"kube_pod_container_status_waiting_reason{{{of},container="web",reason="CrashLoopBackOff"}} 1"#),
            format!(r#"kube_pod_container_status_last_terminated_reason{{{of},container="web",reason="OOMKilled"}} 1"#),
            format!(
                r#"kube_pod_container_resource_requests{{{of},container="web",node="n1",resource="cpu",unit="core"}} 0.25"#
            ),
            format!(
                r#"kube_pod_container_resource_requests{{{of},container="web",node="n1",resource="memory",unit="byte"}} 67108864"#
            ),
            format!(
                r#"kube_pod_container_resource_limits{{{of},container="web",node="n1",resource="example_org_gpu",unit="integer"}} 1"#
            ),
        ] {
            has(&text, &[&line]);
        }
        has(&text, &["# TYPE kube_pod_container_status_restarts_total counter", "# TYPE kube_pod_info gauge"]);
        assert!(!text.contains("kube_pod_start_time"), "it has not begun:\n{text}");
    }

    #[test]
    fn a_deployment_without_pods_exports_zeros() {
        let text = told(
            "deployments",
            &[json!({"metadata": {"name": "web", "namespace": "d", "generation": 2}, "spec": {"replicas": 3},
                "status": {"conditions": [{"type": "Available", "status": "False", "reason": "Few"}]}})],
        );
        let of = r#"namespace="d",deployment="web""#;
        has(
            &text,
            &[
                &format!("kube_deployment_spec_replicas{{{of}}} 3"),
                &format!("kube_deployment_status_replicas_available{{{of}}} 0"),
                &format!("kube_deployment_metadata_generation{{{of}}} 2"),
                &format!(
                    r#"kube_deployment_status_condition{{{of},reason="Few",condition="Available",status="false"}} 1"#
                ),
            ],
        );
    }

    #[test]
    fn a_not_ready_node_exports_the_series_that_alerts_use() {
        let node = json!({
            "metadata": {"name": "n1", "labels": {"node-role.kubernetes.io/control-plane": ""}},
            "spec": {"unschedulable": true, "taints": [{"key": "a", "effect": "NoSchedule"}]},
            "status": {"conditions": [{"type": "Ready", "status": "Unknown"}], "allocatable": {"cpu": "2", "pods": "110"},
                "addresses": [{"type": "InternalIP", "address": "10.0.0.1"}], "nodeInfo": {"kubeletVersion": "v1"}},
        });
        let text = told("nodes", &[node]);
        has(
            &text,
            &[
                r#"kube_node_status_condition{node="n1",condition="Ready",status="true"} 0"#,
                r#"kube_node_status_condition{node="n1",condition="Ready",status="unknown"} 1"#,
                r#"kube_node_spec_unschedulable{node="n1"} 1"#,
                r#"kube_node_spec_taint{node="n1",key="a",value="",effect="NoSchedule"} 1"#,
                r#"kube_node_role{node="n1",role="control-plane"} 1"#,
                r#"kube_node_status_allocatable{node="n1",resource="cpu",unit="core"} 2"#,
                r#"kube_node_status_allocatable{node="n1",resource="pods",unit="integer"} 110"#,
            ],
        );
    }

    #[test]
    fn a_claim_exports_its_last_backup_or_zero() {
        let annotations = json!({
            "phalanx.dev/backup-status": r#"{"madeS": 70, "verifiedS": 60, "failure": "no space"}"#,
            "phalanx.dev/data-status": r#"{"state": "Missing", "message": ""}"#,
        });
        let saved = json!({"metadata": {"name": "a", "annotations": annotations}});
        let text = told("persistentvolumeclaims", &[saved, json!({"metadata": {"name": "b"}})]);
        has(
            &text,
            &[
                r#"phalanx_volume_last_backup_timestamp_seconds{persistentvolumeclaim="a"} 70"#,
                r#"phalanx_volume_last_backup_timestamp_seconds{persistentvolumeclaim="b"} 0"#,
                r#"phalanx_volume_last_verified_timestamp_seconds{persistentvolumeclaim="a"} 60"#,
                r#"phalanx_volume_backup_failed{persistentvolumeclaim="a"} 1"#,
                r#"phalanx_volume_backup_failed{persistentvolumeclaim="b"} 0"#,
                r#"phalanx_volume_data_missing{persistentvolumeclaim="a"} 1"#,
                r#"phalanx_volume_data_missing{persistentvolumeclaim="b"} 0"#,
            ],
        );
    }

    #[test]
    fn a_replicated_volume_exports_its_current_copies() {
        let labels = r#"{persistentvolume="pv",namespace="shop",persistentvolumeclaim="data",node="n1"}"#;

        for (state, since_s, copies) in [("Paired", None, 2), ("Alone", Some(40), 1), ("Unknown", None, 0)] {
            let record = json!({
                "era": 0, "version": 1, "slot": 0, "bytes": 1, "state": state, "needsComparison": false, "leftovers": [],
                "primary": {"node": "n1", "id": "a"}, "standby": {"node": "n2", "id": "b"}, "aloneSinceS": since_s,
            });
            let volume = json!({
                "metadata": {"name": "pv", "annotations": {"phalanx.dev/replication": record.to_string()}},
                "spec": {"claimRef": {"namespace": "shop", "name": "data"}},
            });

            let text = told("persistentvolumes", &[volume]);
            has(&text, &[&format!("phalanx_volume_current_copies{labels} {copies}")]);
            let since = format!("phalanx_volume_one_copy_since_timestamp_seconds{labels} 40");
            assert_eq!(text.contains(&since), since_s.is_some(), "{text}");
        }
    }

    #[test]
    fn series_are_grouped_by_metric_and_object_names_cannot_inject_lines() {
        let named = |name: &str| json!({"metadata": {"name": name}, "status": {"phase": "Active"}});
        let text = told("namespaces", &[named("a"), named("b\"} 1\nkube_pod_info{x=\"")]);
        let names: Vec<&str> = text.lines().map(|line| line.split(['{', ' ']).next().unwrap_or_default()).collect();
        assert_eq!(
            names,
            [
                "#",
                "kube_namespace_status_phase",
                "kube_namespace_status_phase",
                "kube_namespace_status_phase",
                "kube_namespace_status_phase"
            ]
        );
        has(&text, &[r#"kube_namespace_status_phase{namespace="a",phase="Active"} 1"#]);
    }
}
