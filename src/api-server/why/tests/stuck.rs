//! Deadlocks are named, and an error in a condition is never hidden.

use serde_json::{Value, json};

use crate::{Facts, Told, explain};

fn said(facts: &Facts) -> String {
    explain(facts).iter().map(Told::line).collect::<Vec<_>>().join("\n")
}

fn of(object: Value) -> Facts {
    Facts { object, ..Facts::default() }
}

fn pod(name: &str, revision: &str, spec: Value, phase: &str, conditions: Value) -> Value {
    let metadata = json!({"name": name, "labels": {"controller-revision-hash": revision}});
    json!({"kind": "Pod", "metadata": metadata, "spec": spec, "status": {"phase": phase, "conditions": conditions}})
}

fn ready() -> Value {
    json!({"type": "Ready", "status": "True"})
}

#[test]
fn read_only_node_is_not_told_to_free_space() {
    let disk =
        json!({"type": "DiskPressure", "status": "True", "reason": "ReadOnlyFilesystem", "message": "read-only"});
    let node = json!({"kind": "Node", "metadata": {"name": "n1"}, "status": {"conditions": [ready(), disk]}});
    let helps: Vec<_> = crate::node::findings(&node).into_iter().filter_map(|finding| finding.help).collect();
    assert!(helps.len() == 1 && helps[0].contains("repair the file system"), "{helps:?}");
}

#[test]
fn error_in_a_condition_is_reported_for_every_kind() {
    for (kind, status, reason, is_error) in [
        ("Synced", "False", "", true),
        ("Degraded", "True", "", true),
        ("KernelDeadlock", "True", "", true),
        ("NonStructuralSchema", "True", "", true),
        ("Issuing", "False", "RequestFailed", true),
        ("FailureDomainsReady", "False", "", true),
        ("FailureDomainsReady", "True", "", false),
        ("UpdateAvailable", "False", "NoUpdateAvailable", false),
        ("Degraded", "False", "ErrorResolved", false),
        ("Issuing", "False", "NoErrors", false),
        ("Progressing", "True", "Failover", false),
    ] {
        let condition = json!({"type": kind, "status": status, "reason": reason, "message": "boom"});
        let status = json!({"phase": "Bound", "conditions": [ready(), condition]});
        for of_kind in ["Widget", "Node", "PersistentVolumeClaim", "PodDisruptionBudget"] {
            let told = said(&of(json!({"kind": of_kind, "metadata": {"name": "x"}, "status": status})));
            assert_eq!(told.contains("boom"), is_error, "{of_kind} {condition}: {told}");
        }
    }
}

#[test]
fn failed_resize_is_reported_for_the_pod_and_its_workload() {
    let failed = json!({"type": "PodResizeInProgress", "status": "True", "reason": "Error", "message": "in use"});
    let pod = pod("p", "a", json!({"nodeName": "n1"}), "Running", json!([ready(), failed]));
    let workload = Facts { pods: vec![pod.clone()], ..of(json!({"kind": "Deployment", "metadata": {"name": "d"}})) };
    for told in [said(&of(pod)), said(&workload)] {
        assert!(told.starts_with("pod/p: Its resize has failed and is being retried: in use."), "{told}");
    }
}

#[test]
fn unready_pod_of_an_abandoned_template_should_be_deleted() {
    let told = |update: &str| {
        let set = json!({"kind": "StatefulSet", "metadata": {"name": "db"}, "status": {"updateRevision": update}});
        said(&Facts { pods: vec![pod("db-0", "bad", json!({"nodeName": "n1"}), "Running", json!([]))], ..of(set) })
    };
    assert!(told("good").contains("`phalanx delete pod db-0`"), "{}", told("good"));
    assert!(!told("bad").contains("delete"), "{}", told("bad"));
}

#[test]
fn surge_names_the_old_pod_that_has_the_host_port() {
    let containers = json!([{"ports": [{"hostPort": 80}]}]);
    let message = "0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports.";
    let unscheduled = json!([{"type": "PodScheduled", "status": "False", "message": message}]);
    let pods = [
        pod("old", "a", json!({"nodeName": "n1", "containers": containers}), "Running", json!([ready()])),
        pod("new", "b", json!({"containers": containers}), "Pending", unscheduled),
    ];
    let told = |kind: &str, replicas: u32| {
        let rolling = json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": "25%"}});
        let spec = json!({"replicas": replicas, "strategy": rolling, "updateStrategy": rolling});
        said(&Facts { pods: pods.to_vec(), ..of(json!({"kind": kind, "metadata": {"name": "x"}, "spec": spec})) })
    };
    for (kind, setting) in [("DaemonSet", "(maxSurge)"), ("Deployment", "(maxUnavailable")] {
        let told = told(kind, 1);
        assert!(told.contains("the old pod/old uses the host port 80") && told.contains(setting), "{told}");
    }
    assert!(!told("Deployment", 4).contains("deadlocked"));
}

#[test]
fn surge_names_the_anti_affinity_behind_a_lack_of_room() {
    let term = json!({"labelSelector": {}, "topologyKey": "kubernetes.io/hostname"});
    let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let message = "0/1 nodes are available: 1 Insufficient cpu. What would help: add a node that satisfies the pod \
                   anti-affinity rules.";
    let unscheduled = json!([{"type": "PodScheduled", "status": "False", "message": message}]);
    let pods = vec![
        pod("old", "a", json!({"nodeName": "n1", "affinity": affinity}), "Running", json!([ready()])),
        pod("new", "b", json!({"affinity": affinity}), "Pending", unscheduled),
    ];
    let spec = json!({"replicas": 1, "strategy": {"rollingUpdate": {"maxUnavailable": 0}}});

    let told = said(&Facts { pods, ..of(json!({"kind": "Deployment", "metadata": {"name": "x"}, "spec": spec})) });
    assert!(told.contains("the old pod/old excludes the new one by anti-affinity"), "{told}");
}

#[test]
fn node_name_is_blamed_for_a_claim_that_waits_for_the_scheduler() {
    let volumes = json!([{"persistentVolumeClaim": {"claimName": "data"}}]);
    let pod = pod("p", "a", json!({"nodeName": "n1", "volumes": volumes}), "Pending", json!([]));
    let claim = json!({"kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"storageClassName": "local"}, "status": {"phase": "Pending"}});
    let class = json!({"metadata": {"name": "local"}, "volumeBindingMode": "WaitForFirstConsumer"});
    for object in [&pod, &claim] {
        let others = [("PersistentVolumeClaim", vec![claim.clone()]), ("StorageClass", vec![class.clone()])].into();
        let told = said(&Facts { pods: vec![pod.clone()], others, ..of(object.clone()) });
        assert!(told.contains("pod/p bypasses the scheduler with nodeName") && told.contains("nodeSelector"), "{told}");
    }
}

#[test]
fn budget_that_limits_preemption_is_named() {
    let message = "0/1 nodes are available: 1 Insufficient cpu.";
    let unscheduled = json!([{"type": "PodScheduled", "status": "False", "message": message}]);
    let budget = json!({"metadata": {"name": "db", "namespace": "shop"}, "status": {"expectedPods": 1}});
    let others = [("PodDisruptionBudget", vec![budget])].into();
    let told = said(&Facts { others, ..of(pod("p", "a", json!({"priority": 9}), "Pending", unscheduled)) });
    assert!(told.contains("allows no evictions, such as shop/db."), "{told}");
}

#[test]
fn deleted_definition_names_the_webhook_instead_of_its_finalizer() {
    let metadata = json!({"name": "x", "deletionTimestamp": "2026-01-01T00:00:00Z",
        "finalizers": ["customresourcecleanup.apiextensions.k8s.io"]});
    let failed = json!({"type": "Terminating", "status": "True", "reason": "InstanceDeletionFailed",
        "message": "conversion webhook for example.org/v1, Kind=Gadget failed [ConversionFailed]"});
    let status = json!({"conditions": [failed]});
    let told = said(&of(json!({"kind": "CustomResourceDefinition", "metadata": metadata, "status": status})));
    assert!(told.contains("start that conversion webhook") && !told.contains("finalizer"), "{told}");
}

#[test]
fn rollout_whose_old_pods_fill_the_quota_is_a_deadlock() {
    let message = "exceeded quota: q, requested: x [QuotaExceeded]";
    let failure = json!({"type": "ReplicaFailure", "status": "True", "message": message});
    let told = |unavailable: u32, updated: u32| {
        let spec = json!({"replicas": 2, "strategy": {"rollingUpdate": {"maxUnavailable": unavailable}}});
        let status = json!({"replicas": 2, "updatedReplicas": updated, "conditions": [failure]});
        said(&of(json!({"kind": "Deployment", "metadata": {"name": "d"}, "spec": spec, "status": status})))
    };
    assert!(told(0, 0).contains("ResourceQuota q, or set maxUnavailable to 1 in deployment/d"), "{}", told(0, 0));
    assert!(!told(1, 0).contains("deadlock") && !told(0, 2).contains("deadlock"));
}

#[test]
fn definition_names_its_unreachable_conversion_webhook() {
    let webhook = json!({"clientConfig": {"service": {"namespace": "shop", "name": "convert"}}});
    let definition = json!({"kind": "CustomResourceDefinition", "spec": {"conversion": {"webhook": webhook}}});
    let told = said(&Facts { others: [("Service", Vec::new())].into(), ..of(definition.clone()) });
    assert!(told.contains("its conversion webhook: there is no Service shop/convert."), "{told}");
    assert_eq!(said(&of(definition)), "", "the user may not read Services");
}

#[test]
fn budget_is_blamed_only_for_the_evictions_that_it_refuses() {
    let node = json!({"kind": "Node", "metadata": {"name": "n1"}, "spec": {"unschedulable": true}});
    let budget = |name: &str, policy: &str, healthy: u32| {
        json!({"metadata": {"name": name}, "spec": {"selector": {}, "unhealthyPodEvictionPolicy": policy},
            "status": {"currentHealthy": healthy, "desiredHealthy": 1}})
    };
    let told = |phase: &str, budgets: Vec<Value>| {
        let pods = vec![pod("p", "a", json!({"nodeName": "n1"}), phase, json!([]))];
        said(&Facts { pods, nodes: vec![node.clone()], budgets, ..of(node.clone()) })
    };
    assert!(told("Running", vec![budget("b", "", 0)]).contains("unhealthyPodEvictionPolicy: AlwaysAllow"));
    assert!(told("Running", vec![budget("b", "", 1), budget("c", "", 1)]).contains("Budgets b and c select it"));
    for (phase, policy, healthy) in [("Pending", "", 0), ("Running", "AlwaysAllow", 0), ("Running", "", 1)] {
        let told = told(phase, vec![budget("b", policy, healthy)]);
        assert!(!told.contains("cannot be evicted"), "{told}");
    }
}

#[test]
fn container_that_keeps_a_job_from_completing_is_named() {
    let mut pod = pod("p", "a", json!({"nodeName": "n1", "restartPolicy": "Never"}), "Running", json!([]));
    pod["status"]["containerStatuses"] = json!([
        {"name": "work", "state": {"terminated": {"exitCode": 0}}}, {"name": "proxy", "state": {"running": {}}},
    ]);
    let told = said(&of(pod));
    assert!(told.contains("Exited: work. Running: proxy.") && told.contains("restartPolicy: Always"), "{told}");
}

#[test]
fn cron_job_reports_a_rejected_job_while_one_is_due() {
    let told = |now: &str| {
        let cron = json!({"kind": "CronJob", "metadata": {"name": "c"}, "spec": {"schedule": "0 * * * *"},
            "status": {"lastScheduleTime": "2026-01-01T00:00:00Z"}});
        let event = json!({"reason": "FailedCreate", "message": "Error creating job: no",
            "involvedObject": {"kind": "CronJob", "name": "c"}});
        said(&Facts { events: vec![event], now: now.parse().unwrap(), ..of(cron) })
    };
    assert_eq!(told("2026-01-01T01:30:00Z"), "cronjob/c: Its jobs are rejected: no.");
    assert_eq!(told("2026-01-01T00:30:00Z"), "");
}

#[test]
fn external_name_that_cannot_resolve_is_reported() {
    let told = |to: &str| said(&of(json!({"kind": "Service", "spec": {"type": "ExternalName", "externalName": to}})));
    assert!(told("192.0.2.7").contains("is an IP address"));
    assert!(told("db.shop.svc").contains("db.shop.svc.cluster.local"));
    assert_eq!(told("db.example.org."), "");
}

fn event(about: &Value, kind: &str, reason: &str, message: &str) -> Value {
    let whom = json!({"kind": about["kind"], "name": about["metadata"]["name"]});
    json!({"type": kind, "reason": reason, "message": message, "involvedObject": whom,
        "lastTimestamp": "2026-01-01T12:00:00Z"})
}

#[test]
fn object_that_waits_is_never_called_healthy() {
    let serving = pod("p", "a", json!({"nodeName": "n1"}), "Running", json!([ready()]));
    let old = json!({"currentRevision": "a", "updateRevision": "b", "replicas": 1});
    let new = json!({"currentRevision": "a", "updateRevision": "b", "replicas": 1, "updatedReplicas": 1});
    let on_delete = json!({"updateStrategy": {"type": "OnDelete"}});
    let partition = json!({"updateStrategy": {"rollingUpdate": {"partition": 1}}});
    let released = json!({"persistentVolumeReclaimPolicy": "Retain"});
    let grown = json!({"resources": {"requests": {"storage": "2Gi"}}});
    let bound = |size: &str| json!({"phase": "Bound", "capacity": {"storage": size}});
    let approved = json!({"conditions": [{"type": "Approved", "status": "True"}]});
    for (kind, spec, status, expected) in [
        ("StatefulSet", json!({"replicas": 2}), json!({}), "It has 1 of 2 pods."),
        ("StatefulSet", partition.clone(), old.clone(), "below the partition 1"),
        ("StatefulSet", partition, new.clone(), ""),
        ("StatefulSet", on_delete.clone(), old, "OnDelete"),
        ("StatefulSet", on_delete, new, ""),
        ("Deployment", json!({"minReadySeconds": 90}), json!({"readyReplicas": 1}), "minReadySeconds of 90"),
        ("Job", json!({"parallelism": 0}), json!({}), "its parallelism is 0"),
        ("Job", json!({"managedBy": "x.org/queue"}), json!({}), "managed by x.org/queue"),
        ("PersistentVolume", released, json!({"phase": "Released"}), "remove spec.claimRef"),
        ("PersistentVolumeClaim", grown.clone(), bound("1Gi"), "only 1Gi of the requested 2Gi"),
        ("PersistentVolumeClaim", grown, bound("2048Mi"), ""),
        ("CertificateSigningRequest", json!({}), json!({}), "waiting for approval"),
        ("CertificateSigningRequest", json!({"signerName": "x.org/ca"}), approved, "the signer x.org/ca"),
        ("VolumeAttachment", json!({}), json!({"attachError": {"message": "boom"}}), "boom"),
        ("Widget", json!({}), json!({"phase": "PartiallyFailed", "message": "boom"}), "boom"),
        ("Widget", json!({}), json!({"state": "pending"}), "Its state is pending."),
        ("Widget", json!({}), json!({"observedGeneration": 1}), "has not processed its latest change"),
        ("Widget", json!({}), json!({"phase": "Running", "observedGeneration": 2, "error": ""}), ""),
    ] {
        let object = json!({"kind": kind, "metadata": {"name": "x", "generation": 2}, "spec": spec, "status": status});
        let told = said(&Facts { pods: vec![serving.clone()], ..of(object) });
        assert!(told.contains(expected) && told.is_empty() == expected.is_empty(), "{kind} {expected:?}: {told}");
    }
}

#[test]
fn warning_applies_until_it_is_old_or_superseded() {
    let told = |edited: &str, now: &str, kinds: &[&str]| {
        let edit = json!({"time": format!("2026-01-01T{edited}:00Z")});
        let widget = json!({"kind": "Widget", "metadata": {"name": "x", "managedFields": [edit]}});
        let events = kinds.iter().map(|kind| event(&widget, kind, "Sync", "boom")).collect();
        said(&Facts { events, now: format!("2026-01-01T{now}:00Z").parse().unwrap(), ..of(widget) })
    };
    assert_eq!(told("11:00", "12:10", &["Normal", "Warning"]), "widget/x: Its latest event is a warning: boom.");
    assert_eq!(told("11:00", "12:10", &["Warning", "Normal"]), "");
    assert_eq!(told("12:05", "12:10", &["Warning"]), "");
    assert_eq!(told("11:00", "12:30", &["Warning"]), "");
}

#[test]
fn unbound_claim_names_what_keeps_a_volume_from_it() {
    let told = |mode: &str, size: &str, phase: &str| {
        let spec = json!({"accessModes": [mode], "resources": {"requests": {"storage": size}}});
        let claim = json!({"kind": "PersistentVolumeClaim", "metadata": {"name": "c"}, "spec": spec});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
            "persistentVolumeReclaimPolicy": "Retain"});
        let volume = json!({"metadata": {"name": "v"}, "spec": spec, "status": {"phase": phase}});
        let events = vec![event(&claim, "Normal", "FailedBinding", "none")];
        said(&Facts { events, others: [("PersistentVolume", vec![volume])].into(), ..of(claim) })
    };
    for (mode, size, phase, expected) in [
        ("ReadWriteMany", "1Gi", "Available", "the PersistentVolume v lacks the access mode ReadWriteMany."),
        ("ReadWriteOnce", "2Gi", "Available", "the PersistentVolume v has only 1Gi."),
        ("ReadWriteOnce", "1Gi", "Released", "remove spec.claimRef"),
        ("ReadWriteOnce", "1Gi", "Available", "It has no volume yet: none."),
        ("ReadWriteOnce", "2Gi", "Bound", "It has no volume yet: none."),
    ] {
        let told = told(mode, size, phase);
        assert!(told.contains(expected), "{told}");
    }
}

#[test]
fn unscheduled_pod_reports_why_its_claim_is_not_created() {
    let told = |reason: &str, message: &str, spec: Value| {
        let unscheduled = json!([{"type": "PodScheduled", "status": "False", "message": message}]);
        let pod = pod("p", "a", spec, "Pending", unscheduled);
        said(&Facts { events: vec![event(&pod, "Warning", reason, "boom")], ..of(pod) })
    };
    let devices = json!({"resourceClaims": [{"resourceClaimTemplateName": "gpu"}]});
    let expected = "pod/p: Its claim cannot be created: boom.";
    assert_eq!(told("FailedResourceClaimCreation", "waiting", devices), expected);
    assert_eq!(told("FailedBinding", "persistentvolumeclaim \"p-v\" not found", json!({})), expected);
    assert!(!told("FailedBinding", "Insufficient cpu", json!({})).contains("boom"));
}

#[test]
fn surge_names_the_old_pod_that_counts_against_the_spread() {
    let told = |reason: &str| {
        let spread = json!({"whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}});
        let message = format!("0/1 nodes are available: 1 node(s) didn't match pod topology spread {reason}.");
        let unscheduled = json!([{"type": "PodScheduled", "status": "False", "message": message}]);
        let pods = vec![
            pod("old", "a", json!({"nodeName": "n1"}), "Running", json!([ready()])),
            pod("new", "b", json!({"topologySpreadConstraints": [spread]}), "Pending", unscheduled),
        ];
        let spec = json!({"replicas": 1, "strategy": {"rollingUpdate": {"maxUnavailable": 0}}});
        said(&Facts { pods, ..of(json!({"kind": "Deployment", "spec": spec})) })
    };
    assert!(told("constraints").contains("deadlocked: the old pod/old counts against"));
    assert!(!told("constraints (missing required label)").contains("deadlocked"));
}
