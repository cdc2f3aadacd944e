//! Empty strings, aliases and status rules of pods and workloads.

use serde_json::{Value, json};

use super::{create, deployment, pod, problems, problems_of_change};
use crate::{Object, set_defaults, validate_user};

#[test]
fn an_empty_string_is_not_an_omitted_field() {
    for (field, value, wrong) in [
        ("preemptionPolicy", json!(""), "preemptionPolicy"),
        ("runtimeClassName", json!(""), "runtimeClassName"),
        ("securityContext", json!({"fsGroupChangePolicy": ""}), "securityContext.fsGroupChangePolicy"),
        ("serviceAccount", json!("Robot"), "serviceAccountName"),
    ] {
        let mut object = deployment();
        object["spec"]["template"]["spec"][field] = value;
        let found = problems(object);
        assert!(found.len() == 1 && found[0].starts_with(&format!("spec.template.spec.{wrong}:")), "{found:?}");
    }
    let mut object = deployment();
    object["spec"]["strategy"] = json!({"rollingUpdate": {"maxSurge": ""}});
    assert_eq!(problems(object).len(), 1);
}

#[test]
fn a_lease_takes_any_finalizer_and_base64_may_have_spare_bits() {
    let metadata = json!({"name": "a", "finalizers": ["cleanup.example.com"]});
    assert_eq!(
        problems(json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata})),
        [""; 0]
    );
    let (_, secret) =
        create(json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}, "data": {"a": "YR=="}}));
    assert_eq!(secret["data"]["a"], "YQ==");
}

fn workload(kind: &str) -> Object {
    let mut object = deployment();
    object["kind"] = kind.into();
    object
}

#[test]
fn a_malformed_selector_is_not_compared_with_the_template() {
    for kind in ["Deployment", "ReplicaSet", "StatefulSet", "DaemonSet"] {
        let mut object = workload(kind);
        object["spec"]["selector"] = json!({"matchLabels": {"a b": "c"}});
        let found = problems(object);
        assert!(!found.is_empty() && found.iter().all(|problem| problem.starts_with("spec.selector")), "{found:?}");
    }
}

#[test]
fn a_daemon_sets_template_generation_is_a_number() {
    const KEY: &str = "deprecated.daemonset.template.generation";
    let with = |generation: &str| {
        let mut set = workload("DaemonSet");
        set["metadata"]["annotations"] = json!({KEY: generation});
        set
    };
    for (given, stored) in [("5", "5"), ("-1", "1")] {
        assert_eq!(create(with(given)).1["metadata"]["annotations"][KEY], stored);
    }
    let refused = [format!("metadata.annotations[{KEY}]: Invalid value: \"x\": must be an integer")];
    assert_eq!(problems(with("x")), refused);
    assert_eq!(problems_of_change(with("5"), |set| set["metadata"]["annotations"][KEY] = "x".into()), refused);
}

#[test]
fn a_user_cannot_take_back_a_jobs_progress() {
    let (kind, mut old) = create(json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "j"}}));
    old["status"] = json!({"startTime": "2026-01-02T03:04:05Z", "failed": 1, "succeeded": 1});
    let mut new = old.clone();
    new["status"] = json!({});
    let fields = |new: &Object| -> Vec<String> {
        validate_user(&kind, Some(&old), new).into_iter().map(|cause| cause.field).collect()
    };
    assert_eq!(fields(&new), ["status.startTime", "status.failed", "status.succeeded"]);
    new["spec"]["suspend"] = true.into();
    new["status"] = json!({"failed": 2, "succeeded": 1});
    assert_eq!(fields(&new), [""; 0]);
}

#[test]
fn the_two_address_fields_of_a_pod_agree() {
    let both = (json!("10.0.0.1"), json!([{"ip": "10.0.0.1"}]));
    for status in [json!({"podIPs": both.1}), json!({"podIP": both.0, "podIPs": [{"ip": "10.0.0.2"}]})] {
        let (kind, mut object) = create(pod(json!({})));
        object["status"] = status;
        set_defaults(&kind, &mut object);
        assert_eq!((&object["status"]["podIP"], &object["status"]["podIPs"]), (&both.0, &both.1));
    }
}

#[test]
fn a_clients_status_must_be_consistent() {
    let check = |object: &Object, status: Value, field: &str| {
        let (kind, old) = create(object.clone());
        let mut new = old.clone();
        new["status"] = status;
        let fields: Vec<String> = validate_user(&kind, Some(&old), &new).into_iter().map(|cause| cause.field).collect();
        assert_eq!(fields, [format!("status.{field}")]);
        let mut later = new.clone();
        later["status"]["startTime"] = "2026-01-01T00:00:00Z".into();
        assert_eq!(validate_user(&kind, Some(&new), &later), [], "a stored error does not block other changes");
    };
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "j"}});
    check(&job, json!({"ready": 1}), "ready");
    check(&job, json!({"completedIndexes": "0"}), "completedIndexes");
    check(&job, json!({"completionTime": "2026-01-01T00:00:00Z"}), "completionTime");
    let object = pod(json!({}));
    check(&object, json!({"observedGeneration": -1}), "observedGeneration");
    check(&object, json!({"resourceClaimStatuses": [{"name": "a"}]}), "resourceClaimStatuses[0].name");
    check(
        &object,
        json!({"containerStatuses": [{"user": {"linux": {"uid": -1}}}]}),
        "containerStatuses[0].user.linux.uid",
    );
}
