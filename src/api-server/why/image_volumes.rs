//! Names the data that a Compose service keeps in an image's `VOLUME` without a claim.
//!
//! Pure. The pod's node reports these paths.

use phalanx_api::image_volumes::{OF_CONTAINER, OF_POD, reported};
use phalanx_api::meta;
use serde_json::Value;

use crate::container;
use crate::facts::{Facts, Finding};
use crate::text::str_at;

/// The findings for a pod, or for the pods of a workload.
pub fn findings(facts: &Facts) -> Vec<Finding> {
    match str_at(&facts.object, "/kind") {
        "Pod" => of_pod(&facts.object),
        "Deployment" | "StatefulSet" | "DaemonSet" => {
            facts.pods.iter().map(of_pod).find(|found| !found.is_empty()).unwrap_or_default()
        }
        _ => Vec::new(),
    }
}

/// The findings for a pod that is meant to keep running.
pub fn of_pod(pod: &Value) -> Vec<Finding> {
    let mut found = Vec::new();
    if pod["spec"]["restartPolicy"] != "Always" || pod["status"]["phase"] != "Running" || meta::is_terminating(pod) {
        return found;
    }

    let is_global = meta::controller(pod).is_some_and(|owner| owner["kind"] == "DaemonSet");
    let storage = if is_global { "an absolute path" } else { "a named volume" };
    let losses = [
        (OF_POD, "survives a crash, but is lost when the pod is replaced, as by a change or a drain"),
        (OF_CONTAINER, "is lost whenever the container restarts"),
    ];
    for status in container::statuses(pod) {
        for (name, loss) in losses {
            let paths = reported(status, name).join(", ");
            if paths.is_empty() {
                continue;
            }

            let container = str_at(status, "/name");
            let risk = format!("The image of {container} has a VOLUME at {paths} without a claim. Its data {loss}.");
            found.push(Finding::new(risk).helped_by(format!(
                "save the data with `phalanx cp`, and mount {storage} there in the Compose file; if it needs no \
                 keeping, list the path under `tmpfs`"
            )));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(policy: &str, name: &str, path: &str) -> Value {
        let status = json!({"name": "db", "volumeMounts": [{"name": name, "mountPath": path}]});
        json!({"spec": {"restartPolicy": policy}, "status": {"phase": "Running", "containerStatuses": [status]}})
    }

    #[test]
    fn only_a_services_data_without_a_claim_is_a_risk() {
        assert!(
            of_pod(&pod("Always", OF_POD, "/data"))[0].obstacle.contains("/data without a claim. Its data survives")
        );
        assert!(of_pod(&pod("Always", OF_CONTAINER, "/data"))[0].obstacle.contains("whenever the container restarts"));

        for safe in [pod("Always", "data", "/data"), pod("Always", OF_POD, "/tmp"), pod("Never", OF_POD, "/data")] {
            assert!(of_pod(&safe).is_empty(), "{safe}");
        }
    }
}
