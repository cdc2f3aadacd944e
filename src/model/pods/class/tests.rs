use phalanx_api::meta::{COMPOSE_PROJECT, EXCLUSIVE};
use phalanx_api::typed_of;
use serde_json::{Value, json};

use super::*;

type Change = (&'static str, Value);

/// Classifies the pod of a Deployment of one, after changing the fields at these dotted paths.
fn reason(changes: &[Change]) -> Reason {
    let owned_by = |kind| json!({"namespace": "shop", "name": "web", "ownerReferences": [{"kind": kind, "name": "web", "controller": true}]});
    let metadata = json!({"namespace": "shop", "name": "web"});
    let container = json!({"name": "c", "volumeMounts": [{"name": "rw"}, {"name": "ro", "readOnly": true}]});
    let mut all = json!({
        "pod": {"metadata": owned_by("ReplicaSet"), "spec": {"nodeName": "n1", "containers": [container]}},
        "set": {"metadata": owned_by("Deployment"), "spec": {}},
        "deployment": {"metadata": metadata, "spec": {}},
        "claim": {"metadata": metadata},
        "autoscaler": {"metadata": metadata, "spec": {"maxReplicas": 1, "scaleTargetRef": {"kind": "Deployment", "name": "web"}}},
    });
    for (path, value) in changes {
        *path.split('.').fold(&mut all, |object, field| &mut object[field]) = value.clone();
    }

    let objects = Listed {
        replica_sets: vec![typed_of(&all["set"]).unwrap()],
        deployments: vec![typed_of(&all["deployment"]).unwrap()],
        claims: vec![typed_of(&all["claim"]).unwrap()],
        autoscalers: vec![typed_of(&all["autoscaler"]).unwrap()],
        ..Listed::default()
    };
    classify(&typed_of(&all["pod"]).unwrap(), &objects)
}

fn volume(name: &str, kind: &str) -> Change {
    ("pod.spec.volumes", json!([{"name": name, kind: {"claimName": "web"}}]))
}

fn several() -> Change {
    ("deployment.spec.replicas", json!(2))
}

fn asks(value: &str) -> Change {
    ("deployment.metadata.annotations", json!({EXTRA_REPLICA: value}))
}

#[test]
fn a_lone_replica_is_single_only_without_a_writable_volume() {
    assert_eq!(reason(&[]).class(), Class::Single);
    assert_eq!(reason(&[volume("rw", "configMap")]), Reason::OneReplica);

    for kind in ["emptyDir", "hostPath", "persistentVolumeClaim", "ephemeral", "nfs", "csi", "iscsi"] {
        assert_eq!(reason(&[volume("rw", kind)]), Reason::WritableVolume, "{kind}");
        assert_eq!(reason(&[volume("ro", kind)]), Reason::OneReplica, "{kind}");
        assert_eq!(reason(&[volume("rw", kind), several()]), Reason::Replicated, "{kind}");
        assert_eq!(reason(&[volume("rw", kind), asks("true")]), Reason::OptedIn, "{kind}");
    }
}

#[test]
fn only_its_own_autoscaler_makes_a_replica_interchangeable() {
    let scales = ("autoscaler.spec.maxReplicas", json!(2));
    assert_eq!(reason(std::slice::from_ref(&scales)), Reason::Autoscaled);

    for other in
        ["autoscaler.metadata.namespace", "autoscaler.spec.scaleTargetRef.name", "autoscaler.spec.scaleTargetRef.kind"]
    {
        assert_eq!(reason(&[scales.clone(), (other, json!("other"))]), Reason::OneReplica, "{other}");
    }
}

#[test]
fn some_workloads_are_stationary_even_if_they_ask() {
    for (change, expected) in [
        (("deployment.spec.strategy.type", json!("Recreate")), Reason::Recreate),
        (("claim.spec.accessModes", json!(["ReadWriteOncePod"])), Reason::ExclusiveClaim),
        (("set.spec.template.spec.nodeName", json!("n1")), Reason::Pinned),
        (("pod.spec.tolerations", json!([{"operator": "Exists"}])), Reason::Tolerates),
        (("pod.metadata.annotations", json!({EXCLUSIVE: "10s"})), Reason::RunsOnce),
        (("deployment.metadata.name", json!("other")), Reason::Unknown),
        (asks("false"), Reason::OptedOut),
    ] {
        assert_eq!(reason(&[several(), asks("true"), volume("ro", "persistentVolumeClaim"), change]), expected);
        assert_eq!(expected.class(), Class::Stationary);
    }
}

#[test]
fn a_surge_of_zero_counts_only_if_the_author_chose_it() {
    for zero in [json!(0), json!("0%")] {
        let no_surge = ("deployment.spec.strategy.rollingUpdate.maxSurge", zero);
        let compose = ("deployment.metadata.labels", json!({COMPOSE_PROJECT: "shop"}));

        assert_eq!(reason(&[no_surge.clone(), several()]), Reason::NoSurge);
        assert_eq!(reason(&[no_surge.clone(), asks("true")]), Reason::OptedIn);
        assert_eq!(reason(&[no_surge, compose]), Reason::OneReplica);
    }
}

#[test]
fn a_task_has_the_class_of_any_other_pod() {
    let task = || ("pod.spec.runtimeClassName", json!("task"));

    assert_eq!(reason(&[task()]), Reason::OneReplica);
    assert_eq!(reason(&[task(), volume("rw", "emptyDir")]), Reason::WritableVolume);
    assert_eq!(reason(&[task(), several()]), Reason::Replicated);
    assert_eq!(reason(&[task(), asks("true")]), Reason::OptedIn);
}

#[test]
fn only_harmless_pods_and_those_that_ask_start_offline() {
    for (owner, writes, annotations, expected) in [
        (Some("ReplicaSet"), true, json!({}), true),
        (Some("ReplicaSet"), false, json!({OFFLINE_START: "false"}), false),
        (Some("ReplicaSet"), false, json!({EXTRA_REPLICA: "false"}), false),
        (Some("DaemonSet"), true, json!({}), true),
        (Some("Job"), false, json!({}), false),
        (Some("Job"), true, json!({OFFLINE_START: "true"}), true),
        (Some("StatefulSet"), false, json!({OFFLINE_START: "true"}), false),
        (None, false, json!({}), true),
        (None, true, json!({}), false),
    ] {
        let owners = owner.map(|kind| json!([{"kind": kind, "controller": true}]));
        let pod = json!({
            "metadata": {"annotations": annotations, "ownerReferences": owners},
            "spec": {
                "containers": [{"name": "c", "volumeMounts": [{"name": "v", "readOnly": !writes}]}],
                "volumes": [{"name": "v", "hostPath": {"path": "/data"}}],
            },
        });
        assert_eq!(starts_offline(&typed_of(&pod).unwrap()), expected, "{owner:?} {writes} {annotations}");
    }
}
