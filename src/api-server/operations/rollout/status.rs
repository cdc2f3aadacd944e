//! Computes the status of a rollout, with kubectl's messages (k8s.io/kubectl/pkg/polymorphichelpers, `StatusViewer`).

use crate::text::{self, int_at, str_at};
use serde_json::Value;

/// The status message and whether the rollout is complete, or an error if it cannot complete.
pub type RolloutProgress = Result<(String, bool), String>;

/// Returns the rollout status of any supported workload.
pub fn status_of(workload: &Value) -> RolloutProgress {
    match str_at(workload, "/kind") {
        "DaemonSet" => daemon_set_status(workload),
        "StatefulSet" => stateful_set_status(workload),
        _ => deployment_status(workload),
    }
}

/// Returns the rollout status of a Deployment. An exceeded progress deadline is an error.
fn deployment_status(deployment: &Value) -> RolloutProgress {
    let name = text::name(deployment);
    if is_unseen(deployment) {
        return Ok(("Waiting for deployment spec update to be observed...".into(), false));
    }
    let exceeded = text::list_at(deployment, "/status/conditions")
        .iter()
        .any(|c| str_at(c, "/type") == "Progressing" && str_at(c, "/reason") == "ProgressDeadlineExceeded");
    if exceeded {
        return Err(format!("deployment \"{name}\" exceeded its progress deadline"));
    }
    let wanted = deployment.pointer("/spec/replicas").and_then(Value::as_i64).unwrap_or(1);
    let all = int_at(deployment, "/status/replicas");
    let updated = int_at(deployment, "/status/updatedReplicas");
    let available = int_at(deployment, "/status/availableReplicas");
    let waiting = |what: String| Ok((format!("Waiting for deployment \"{name}\" rollout to finish: {what}..."), false));
    if updated < wanted {
        return waiting(format!("{updated} out of {wanted} new replicas have been updated"));
    }
    if all > updated {
        return waiting(format!("{} old replicas are pending termination", all - updated));
    }
    if available < updated {
        return waiting(format!("{available} of {updated} updated replicas are available"));
    }
    Ok((format!("deployment \"{name}\" successfully rolled out"), true))
}

/// The condition of this type, if it has this status.
pub fn condition<'a>(object: &'a Value, kind: &str, status: &str) -> Option<&'a Value> {
    text::list_at(object, "/status/conditions").iter().find(|it| it["type"] == kind && it["status"] == status)
}

/// Whether the status describes an earlier spec.
pub fn is_unseen(workload: &Value) -> bool {
    int_at(workload, "/metadata/generation") > int_at(workload, "/status/observedGeneration")
}

/// Rejects the `OnDelete` strategy, whose rollouts never complete by themselves.
fn check_strategy(workload: &Value) -> Result<(), String> {
    match str_at(workload, "/spec/updateStrategy/type") {
        "" | "RollingUpdate" => Ok(()),
        _ => Err("rollout status is only available for RollingUpdate strategy type".to_owned()),
    }
}

fn daemon_set_status(set: &Value) -> RolloutProgress {
    check_strategy(set)?;
    if is_unseen(set) {
        return Ok(("Waiting for daemon set spec update to be observed...".into(), false));
    }
    let name = text::name(set);
    let wanted = int_at(set, "/status/desiredNumberScheduled");
    let updated = int_at(set, "/status/updatedNumberScheduled");
    let available = int_at(set, "/status/numberAvailable");
    let what = if updated < wanted {
        format!("{updated} out of {wanted} new pods have been updated")
    } else if available < wanted {
        format!("{available} of {wanted} updated pods are available")
    } else {
        return Ok((format!("daemon set \"{name}\" successfully rolled out"), true));
    };
    Ok((format!("Waiting for daemon set \"{name}\" rollout to finish: {what}..."), false))
}

fn stateful_set_status(set: &Value) -> RolloutProgress {
    check_strategy(set)?;
    if int_at(set, "/status/observedGeneration") == 0 || is_unseen(set) {
        return Ok(("Waiting for statefulset spec update to be observed...".into(), false));
    }
    let wanted = set.pointer("/spec/replicas").and_then(Value::as_i64).unwrap_or(1);
    let (ready, updated) = (int_at(set, "/status/readyReplicas"), int_at(set, "/status/updatedReplicas"));
    if ready < wanted {
        return Ok((format!("Waiting for {} pods to be ready...", wanted - ready), false));
    }
    let available = int_at(set, "/status/availableReplicas");
    if super::rolled_back::is_wanted(set) && available < wanted {
        return Ok((format!("Waiting for {} pods to be available...", wanted - available), false));
    }
    // Pods below the partition are not updated.
    let partition = int_at(set, "/spec/updateStrategy/rollingUpdate/partition");
    if partition > 0 {
        let new = (wanted - partition).max(0);
        return Ok(match updated < new {
            true => {
                let what = format!("{updated} out of {new} new pods have been updated");
                (format!("Waiting for partitioned roll out to finish: {what}..."), false)
            }
            false => (format!("partitioned roll out complete: {updated} new pods have been updated..."), true),
        });
    }
    let (current, update) = (str_at(set, "/status/currentRevision"), str_at(set, "/status/updateRevision"));
    if current != update {
        let what = format!("{updated} pods at revision {update}");
        return Ok((format!("waiting for statefulset rolling update to complete {what}..."), false));
    }
    let pods = int_at(set, "/status/currentReplicas");
    Ok((format!("statefulset rolling update complete {pods} pods at revision {current}..."), true))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn deployment(updated: i64, all: i64, available: i64) -> Value {
        json!({"metadata": {"name": "web", "generation": 2}, "spec": {"replicas": 2}, "status": {
            "observedGeneration": 2, "updatedReplicas": updated, "replicas": all, "availableReplicas": available}})
    }

    #[test]
    fn rollout_progress_is_reported_step_by_step() {
        let say = |d: Value| deployment_status(&d).expect("no deadline");
        let mut unseen = deployment(2, 2, 2);
        unseen["status"]["observedGeneration"] = 1.into();
        assert_eq!(say(unseen), ("Waiting for deployment spec update to be observed...".into(), false));
        let wait = |what: &str| (format!("Waiting for deployment \"web\" rollout to finish: {what}..."), false);
        assert_eq!(say(deployment(1, 3, 2)), wait("1 out of 2 new replicas have been updated"));
        assert_eq!(say(deployment(2, 3, 2)), wait("1 old replicas are pending termination"));
        assert_eq!(say(deployment(2, 2, 1)), wait("1 of 2 updated replicas are available"));
        assert_eq!(say(deployment(2, 2, 2)), ("deployment \"web\" successfully rolled out".into(), true));
    }

    #[test]
    fn a_rollout_past_its_deadline_is_an_error() {
        let mut d = deployment(1, 2, 1);
        d["status"]["conditions"] = json!([{"type": "Progressing", "reason": "ProgressDeadlineExceeded"}]);
        assert!(deployment_status(&d).expect_err("late").contains("exceeded its progress deadline"));
    }

    #[test]
    fn a_daemon_set_is_rolled_out_when_each_node_has_its_new_pod() {
        let say = |updated: i64, available: i64| {
            let status = json!({"observedGeneration": 1, "desiredNumberScheduled": 3,
                "updatedNumberScheduled": updated, "numberAvailable": available});
            let set = json!({"kind": "DaemonSet", "metadata": {"name": "log", "generation": 1}, "status": status});
            status_of(&set).expect("rolling")
        };
        let wait = |what: &str| (format!("Waiting for daemon set \"log\" rollout to finish: {what}..."), false);
        assert_eq!(say(1, 3), wait("1 out of 3 new pods have been updated"));
        assert_eq!(say(3, 2), wait("2 of 3 updated pods are available"));
        assert_eq!(say(3, 3), ("daemon set \"log\" successfully rolled out".to_owned(), true));
        let by_hand = json!({"kind": "DaemonSet", "spec": {"updateStrategy": {"type": "OnDelete"}}});
        assert!(status_of(&by_hand).is_err());
    }

    #[test]
    fn a_stateful_set_is_rolled_out_down_to_its_partition() {
        let say = |ready: i64, updated: i64, partition: i64, revisions: [&str; 2]| {
            let status = json!({"observedGeneration": 1, "readyReplicas": ready, "updatedReplicas": updated,
                "currentReplicas": 3, "currentRevision": revisions[0], "updateRevision": revisions[1]});
            let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"partition": partition}});
            let spec = json!({"replicas": 3, "updateStrategy": strategy});
            let set = json!({"kind": "StatefulSet", "metadata": {"generation": 1}, "spec": spec, "status": status});
            status_of(&set).expect("rolling")
        };
        assert_eq!(say(2, 1, 0, ["a", "b"]), ("Waiting for 1 pods to be ready...".to_owned(), false));
        let (text, done) = say(3, 1, 0, ["a", "b"]);
        assert!(!done && text.ends_with("1 pods at revision b..."), "{text}");
        assert!(say(3, 3, 0, ["b", "b"]).1 && say(3, 1, 2, ["a", "b"]).1 && !say(3, 0, 2, ["a", "b"]).1);
    }
}
