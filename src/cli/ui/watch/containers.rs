//! Builds the table of a pod's containers.

use phalanx_cli_base::text::{int_at, list_at, name, namespace, str_at};
use serde_json::Value;

use super::page::Row;

/// The name of this view, as in k9s.
pub const KIND: &str = "containers";
const HEADER: [&str; 7] = ["NAME", "READY", "STATUS", "RESTARTS", "PART", "PORTS", "IMAGE"];
/// A pod's container lists, with their status lists and their type.
const PARTS: [(&str, &str, &str); 3] = [
    ("/spec/initContainers", "/status/initContainerStatuses", "first"),
    ("/spec/containers", "/status/containerStatuses", "main"),
    ("/spec/ephemeralContainers", "/status/ephemeralContainerStatuses", "debug"),
];

/// Returns the column names and one row per container.
pub fn rows(pod: &Value) -> (Vec<String>, Vec<Row>) {
    let mut rows = Vec::new();
    for (specs, statuses, part) in PARTS {
        for spec in list_at(pod, specs) {
            let status = list_at(pod, statuses).iter().find(|of| name_of(of) == name_of(spec)).unwrap_or(&Value::Null);
            let ports = list_at(spec, "/ports").iter().map(|port| int_at(port, "/containerPort").to_string());
            let cells = vec![
                name_of(spec).to_owned(),
                if status["ready"] == true { "yes" } else { "no" }.to_owned(),
                state(status),
                int_at(status, "/restartCount").to_string(),
                // An init container that keeps running is a sidecar.
                if spec["restartPolicy"] == "Always" { "sidecar" } else { part }.to_owned(),
                ports.collect::<Vec<_>>().join(","),
                str_at(spec, "/image").to_owned(),
            ];
            rows.push(Row {
                namespace: namespace(pod).to_owned(),
                name: name_of(spec).to_owned(),
                created: str_at(pod, "/metadata/creationTimestamp").to_owned(),
                owner: Some(("pods".to_owned(), name(pod).to_owned())),
                cells,
                ..Row::default()
            });
        }
    }
    (HEADER.map(str::to_owned).to_vec(), rows)
}

fn name_of(container: &Value) -> &str {
    str_at(container, "/name")
}

/// `Running`, `Completed`, `Error (3)`, `CrashLoopBackOff`.
fn state(status: &Value) -> String {
    let state = &status["state"];
    let (ended, code) = (str_at(state, "/terminated/reason"), int_at(state, "/terminated/exitCode"));
    if state["running"].is_object() {
        "Running".to_owned()
    } else if state["terminated"].is_object() {
        if code == 0 { ended.to_owned() } else { format!("{ended} ({code})") }
    } else {
        Some(str_at(state, "/waiting/reason")).filter(|reason| !reason.is_empty()).unwrap_or("Waiting").to_owned()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_container_has_a_row_with_its_state() {
        let spec = json!({
            "initContainers": [{"name": "prepare", "image": "i"}, {"name": "proxy", "image": "p", "restartPolicy": "Always"}],
            "containers": [{"name": "app", "image": "web:1", "ports": [{"containerPort": 80}, {"containerPort": 443}]}],
        });
        let status = json!({
            "initContainerStatuses": [{"name": "prepare", "state": {"terminated": {"exitCode": 3, "reason": "Error"}}}],
            "containerStatuses": [{"name": "app", "ready": true, "restartCount": 2, "state": {"running": {}}}],
        });
        let pod = json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": spec, "status": status});
        let (header, rows) = rows(&pod);
        let cells: Vec<String> = rows.iter().map(|row| row.cells.join(" ")).collect();
        let expected =
            ["prepare no Error (3) 0 first  i", "proxy no Waiting 0 sidecar  p", "app yes Running 2 main 80,443 web:1"];
        assert_eq!((header.len(), cells), (rows[0].cells.len(), expected.map(str::to_owned).to_vec()));
        assert_eq!((rows[2].namespace.as_str(), rows[2].name.as_str()), ("shop", "app"));
    }
}
