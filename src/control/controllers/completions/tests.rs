//! Which new pods inherit a completion.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use super::*;
use crate::pods::completion::MAY_COMPLETE;
use crate::pods::failover::REPLACES;

/// A pod on the node of the same name. Only `seed` is a task.
fn pod(kind: &str, name: &str, phase: &str, exit_code: i32) -> Pod {
    let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": "o", "uid": "o", "controller": true});
    let containers = json!([
        {"name": "seed"},
        {"name": "web", "ports": [{"containerPort": 80}]},
        {"name": "loop", "restartPolicy": "Always"},
    ]);
    let status = |name| json!({"name": name, "state": {"terminated": {"exitCode": exit_code}}});
    let statuses = ["seed", "web", "loop"].map(status);

    serde_json::from_value(json!({
        "metadata": {"name": name, "annotations": {MAY_COMPLETE: "true"}, "ownerReferences": [owner]},
        "spec": {"nodeName": name, "containers": containers},
        "status": {"phase": phase, "containerStatuses": statuses},
    }))
    .unwrap()
}

fn replica(name: &str, phase: &str, exit_code: i32) -> Pod {
    pod("ReplicaSet", name, phase, exit_code)
}

fn completions(record: &str, pods: Vec<Pod>, wanted: usize) -> Completions {
    let mut revision = ObjectMeta::default();
    annotate(&mut revision, COMPLETED_TASKS, record.to_owned());

    Completions::of(&revision, &pods.into_iter().map(Arc::new).collect::<Vec<_>>(), |_| wanted)
}

fn inherited(completions: &mut Completions, mut pod: Pod) -> String {
    completions.pass_on(&mut pod);
    annotation(&pod.metadata, COMPLETED_TASKS).unwrap_or_default().to_owned()
}

#[test]
fn only_tasks_that_exited_with_0_are_recorded() {
    for phase in ["Running", "Failed"] {
        assert_eq!(completions("", vec![replica("a", phase, 0)], 1).record(), "/seed=1");
        assert_eq!(completions("", vec![replica("a", phase, 143)], 1).record(), "");
    }
    assert_eq!(completions("x,/seed=-1,=/", Vec::new(), 1).record(), "");
}

#[test]
fn a_replacement_inherits_and_an_added_replica_runs() {
    let mut known = completions("/seed=2", vec![replica("a", "Running", 0)], 3);

    assert_eq!(inherited(&mut known, replica("", "Pending", 1)), "seed");
    assert_eq!(inherited(&mut known, replica("", "Pending", 1)), "");
}

#[test]
fn an_extra_pod_inherits_from_its_own_replica() {
    let mut known = completions("", vec![replica("a", "Running", 0), replica("b", "Running", 1)], 2);

    for (original, expected) in [("b", ""), ("a", "seed")] {
        let mut extra = replica("", "Pending", 1);
        annotate(&mut extra.metadata, REPLACES, original.to_owned());
        assert_eq!(inherited(&mut known, extra), expected);
    }
}

#[test]
fn a_replica_that_was_scaled_away_is_forgotten() {
    assert_eq!(completions("/seed=1", Vec::new(), 0).record(), "");
    assert_eq!(completions("/seed=1", vec![replica("b", "Running", 1)], 1).record(), "");
}

#[test]
fn a_completion_belongs_to_its_ordinal_or_node() {
    for (kind, record) in [("StatefulSet", "1/seed=1"), ("DaemonSet", "o-1/seed=1")] {
        assert_eq!(completions("", vec![pod(kind, "o-1", "Running", 0)], 1).record(), record);

        let mut known = completions(record, Vec::new(), 1);
        assert_eq!(inherited(&mut known, pod(kind, "o-0", "Pending", 1)), "");
        assert_eq!(inherited(&mut known, pod(kind, "o-1", "Pending", 1)), "seed");
    }
}
