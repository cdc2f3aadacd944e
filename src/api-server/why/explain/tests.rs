//! Findings for workloads, namespaces, claims and services.

use phalanx_api::lifecycle::{PVC_PROTECTION, VAC_PROTECTION};
use serde_json::json;

use super::*;

fn said(facts: &Facts) -> String {
    explain(facts).iter().map(Told::line).collect::<Vec<_>>().join("\n")
}

fn of(object: Value) -> Facts {
    Facts { object, ..Facts::default() }
}

#[test]
fn pod_creation_failure_is_shown_by_condition_or_event_until_one_succeeds() {
    let message = "pods \"web-1\" is forbidden: exceeded quota: small, requested: pods=1, used: pods=2, limited: pods=2 [QuotaExceeded]";
    let condition = json!({"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": message});
    let deployment = json!({
        "kind": "Deployment", "metadata": {"name": "web"}, "spec": {"replicas": 3}, "status": {"conditions": [condition]},
    });
    let told = said(&of(deployment));
    assert!(told.starts_with("deployment/web: Its pods are rejected: pods \"web-1\" is forbidden"), "{told}");
    assert!(told.ends_with("What would help: raise the ResourceQuota small, or request less."), "{told}");

    let job = || json!({"kind": "Job", "metadata": {"name": "j"}, "spec": {}});
    let event = |reason: &str, message: &str| json!({"reason": reason, "message": message, "involvedObject": {"kind": "Job", "name": "j"}});
    let refused = event("FailedCreate", "Error creating: serviceaccount \"robot\" not found [MissingServiceAccount]");
    let made = event("SuccessfulCreate", "Created pod: j-1");
    let told = said(&Facts { events: vec![refused.clone()], ..of(job()) });
    assert_eq!(
        told,
        "job/j: Its pods are rejected: serviceaccount \"robot\" not found. What would help: create that ServiceAccount."
    );
    assert_eq!(said(&Facts { events: vec![refused, made], ..of(job()) }), "");
}

#[test]
fn quota_with_capacity_again_is_not_a_blocker() {
    let message = "pods \"web-1\" is forbidden: exceeded quota: few, requested: pods=1, used: pods=1, limited: pods=1 [QuotaExceeded]";
    let condition = json!({"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": message});
    let status = json!({"conditions": [condition]});
    let deployment =
        json!({"kind": "Deployment", "metadata": {"name": "web"}, "spec": {"replicas": 1}, "status": status});
    let told =
        |quotas: Vec<Value>| said(&Facts { others: [("ResourceQuota", quotas)].into(), ..of(deployment.clone()) });
    let quota = |hard: &str, used: &str| {
        let (spec, status) = (json!({"hard": {"pods": hard}}), json!({"used": {"pods": used}}));
        vec![json!({"kind": "ResourceQuota", "metadata": {"name": "few"}, "spec": spec, "status": status})]
    };
    assert!(told(quota("1", "1")).ends_with("What would help: raise the ResourceQuota few, or request less."));
    for now in [quota("1", "0"), quota("2", "1"), Vec::new()] {
        assert_eq!(
            told(now),
            "deployment/web: Its pods were rejected because the ResourceQuota few was full. The quota has capacity now, and creation will be retried."
        );
    }
}

#[test]
fn pods_with_the_same_problem_are_grouped() {
    let pod = |name: &str| {
        let waiting = json!({"waiting": {"reason": "ErrImagePull", "message": "no such image"}});
        json!({
            "kind": "Pod", "metadata": {"name": name},
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]},
            "status": {"phase": "Pending", "containerStatuses": [{"name": "c", "state": waiting}]},
        })
    };
    let deployment = json!({"kind": "Deployment", "metadata": {"name": "web"}, "spec": {"replicas": 2}});
    let told = explain(&Facts { pods: vec![pod("a"), pod("b")], ..of(deployment) });
    assert_eq!(told.len(), 1);
    assert_eq!(told[0].objects, ["pod/a", "pod/b"]);
    assert!(told[0].line().starts_with("2 objects, such as pod/a: Container c cannot get its image i: no such image."));
}

#[test]
fn replaced_failed_pod_is_not_a_blocker() {
    let pod = |name: &str, maker: &str, minute: u32, phase: &str| {
        let owner = json!({"kind": maker, "name": "web-1", "uid": "u", "controller": true});
        let made = format!("2026-01-01T00:{minute:02}:00Z");
        let ready = json!({"type": "Ready", "status": "True"});
        json!({
            "kind": "Pod", "metadata": {"name": name, "creationTimestamp": made, "ownerReferences": [owner]}, "spec": {},
            "status": {"phase": phase, "reason": "Terminated", "message": "The node was shut down", "conditions": [ready]},
        })
    };
    let web = |pods: Vec<Value>| Facts { pods, ..of(json!({"kind": "Deployment", "metadata": {"name": "web"}})) };
    let replaced = web(vec![pod("a", "ReplicaSet", 1, "Failed"), pod("b", "ReplicaSet", 2, "Running")]);
    assert_eq!(said(&replaced), "");
    assert_eq!(well(&replaced), "No problems found; its pod is healthy.");

    let newest = web(vec![pod("a", "ReplicaSet", 2, "Failed"), pod("b", "ReplicaSet", 1, "Running")]);
    assert!(said(&newest).starts_with("pod/a: It has failed permanently"), "{}", said(&newest));
    let counted = web(vec![pod("a", "Job", 1, "Failed"), pod("b", "Job", 2, "Running")]);
    assert!(said(&counted).starts_with("pod/a: It has failed permanently"), "{}", said(&counted));
}

#[test]
fn terminating_pods_after_rollout_are_not_blockers() {
    let pod = |name: &str, until: Value| {
        let (metadata, ready) =
            (json!({"name": name, "deletionTimestamp": until}), json!({"type": "Ready", "status": "True"}));
        json!({"kind": "Pod", "metadata": metadata, "spec": {}, "status": {"phase": "Running", "conditions": [ready]}})
    };
    let after = |replicas: u32, until: &str| Facts {
        pods: vec![pod("new", Value::Null), pod("old", until.into())],
        now: "2026-01-01T12:00:00Z".parse().unwrap(),
        ..of(json!({"kind": "Deployment", "metadata": {"name": "web"}, "spec": {"replicas": replicas}}))
    };
    let over = after(1, "2026-01-01T12:00:30Z");
    assert_eq!((said(&over), well(&over)), (String::new(), "No problems found; its pod is healthy.".to_owned()));
    assert_eq!(
        said(&after(2, "2026-01-01T12:00:30Z")),
        "pod/old: It is terminating, with 30s of its grace period left."
    );
    assert!(said(&after(1, "2026-01-01T11:59:00Z")).starts_with("pod/old: It should have terminated 60s ago"));
}

#[test]
fn stuck_deletion_names_its_blocker() {
    let gone = |kind: &str, finalizer: &str| {
        let since = "2026-01-01T00:00:00Z";
        json!({"kind": kind, "metadata": {"name": "x", "deletionTimestamp": since, "finalizers": [finalizer]}})
    };
    let user = json!({
        "kind": "Pod", "metadata": {"name": "p"}, "status": {"phase": "Running"},
        "spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "x"}}]},
    });
    let claim = Facts { pods: vec![user], ..of(gone("PersistentVolumeClaim", PVC_PROTECTION)) };
    assert_eq!(
        said(&claim),
        "persistentvolumeclaim/x: Its deletion is pending: pod/p uses it. What would help: delete these pods."
    );
    assert!(said(&of(gone("ConfigMap", "x.org/keep"))).contains("x.org/keep is still among its finalizers."));
    let class = said(&of(gone("VolumeAttributesClass", VAC_PROTECTION)));
    assert!(class.contains("pending: claims or volumes still reference it."), "{class}");

    let mut namespace = gone("Namespace", "kubernetes");
    let message = "Some content in the namespace has finalizers remaining: x.org/keep in 1 resource instances";
    namespace["status"]["conditions"] =
        json!([{"type": "NamespaceFinalizersRemaining", "status": "True", "message": message}]);
    let told = said(&of(namespace));
    assert!(told.contains(message) && told.contains("remove the finalizers"), "{told}");
}

#[test]
fn service_without_endpoints_and_unbound_claim_are_reported() {
    let service = json!({"kind": "Service", "metadata": {"name": "s"}, "spec": {"selector": {"app": "web"}}});
    assert!(said(&of(service)).contains("no pod has the labels app=web."));
    let claim = json!({"kind": "PersistentVolumeClaim", "metadata": {"name": "c"}, "status": {"phase": "Pending"}});
    let whom = json!({"kind": "PersistentVolumeClaim", "name": "c"});
    let event =
        json!({"reason": "ProvisioningFailed", "message": "storageclass \"fast\" not found", "involvedObject": whom});
    let told = said(&Facts { events: vec![event], ..of(claim) });
    assert!(told.contains("It has no volume yet: storageclass \"fast\" not found."), "{told}");
}

#[test]
fn reverted_volume_change_is_not_a_problem() {
    let error = json!({"type": "ModifyVolumeError", "status": "True", "message": "9000 iops are too many"});
    let change = json!({"status": "Infeasible", "targetVolumeAttributesClassName": "gold"});
    let status = json!({"phase": "Bound", "currentVolumeAttributesClassName": "silver", "modifyVolumeStatus": change,
        "conditions": [error]});
    let asking = |class: &str| {
        let spec = json!({"volumeAttributesClassName": class});
        said(&of(json!({"kind": "PersistentVolumeClaim", "metadata": {"name": "c"}, "spec": spec, "status": status})))
    };
    assert!(asking("gold").contains("9000 iops are too many."));
    assert_eq!(asking("silver"), "");
}

#[test]
fn service_cidr_waits_for_its_services_not_for_manual_edit() {
    let metadata = json!({"name": "more", "deletionTimestamp": "2026-01-01T00:00:00Z",
        "finalizers": ["networking.k8s.io/service-cidr-finalizer"]});
    let told = said(&of(json!({"kind": "ServiceCIDR", "metadata": metadata})));
    assert!(told.contains("Services still use addresses") && !told.contains("phalanx edit"), "{told}");
}

#[test]
fn absence_of_blockers_is_reported() {
    let map = of(json!({"kind": "ConfigMap", "metadata": {"name": "m"}}));
    assert_eq!((said(&map), well(&map)), (String::new(), "No known problems.".to_owned()));
    let ended = of(json!({"kind": "Pod", "metadata": {"name": "p"}, "status": {"phase": "Succeeded"}}));
    assert_eq!((said(&ended), well(&ended)), (String::new(), "It has completed.".to_owned()));
}
