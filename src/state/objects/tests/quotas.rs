//! Quotas and LimitRanges across several writes.

use serde_json::{Value, json};

use super::policies::make;
use super::{Cluster, WAIT, code, pod};
use crate::{DeleteOptions, WriteOptions, codec};
use phalanx_api::{Object, Patch, Status, meta};
use phalanx_store::Txn;

fn object(api_version: &str, kind: &str, spec: Value) -> Object {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "a"}, "spec": spec})
}

fn with_sidecar(cpu: &str) -> Object {
    let mut pod = pod("a");
    let resources = json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
    pod["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "1"}});
    pod["spec"]["initContainers"] =
        json!([{"name": "s", "image": "x", "restartPolicy": "Always", "resources": resources}]);
    pod
}

async fn resize_sidecar(cluster: &Cluster, cpu: &str) -> Result<Object, Status> {
    let patch = Patch::Merge(json!({"spec": {"initContainers": with_sidecar(cpu)["spec"]["initContainers"]}}));
    let options = WriteOptions::default();
    cluster.registry.patch(&cluster.kind("pods"), Some("default"), "a", Some("resize"), &patch, &options).await
}

async fn recounted(cluster: &Cluster) -> Value {
    cluster.registry.recount("default").await.unwrap();
    cluster.get("quota", "a").await.unwrap()["status"]["used"].take()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_name_with_a_usage_is_enforced() {
    let cluster = Cluster::start().await;
    let mut hard = json!({
        "gpu.deviceclass.resource.k8s.io/devices": "0",
        "count/leases.coordination.k8s.io": "0",
        "count/horizontalpodautoscalers.autoscaling": "0",
    });
    let used = hard.clone();
    hard["count/misspelled"] = "0".into();
    cluster.create(object("v1", "ResourceQuota", json!({"hard": hard}))).await.unwrap();
    assert_eq!(recounted(&cluster).await, used);

    let request = json!({"name": "r", "exactly": {"deviceClassName": "gpu"}});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    for refused in [
        object("resource.k8s.io/v1", "ResourceClaim", json!({"devices": {"requests": [request]}})),
        object("coordination.k8s.io/v1", "Lease", json!({})),
        object("autoscaling/v1", "HorizontalPodAutoscaler", json!({"maxReplicas": 2, "scaleTargetRef": target})),
    ] {
        assert_eq!(code(cluster.create(refused).await), 403);
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_smaller_pod_and_a_new_selector_cause_a_recount() {
    let cluster = Cluster::start().await;
    cluster.create(object("v1", "ResourceQuota", json!({"hard": {"cpu": "9"}}))).await.unwrap();
    cluster.create(with_sidecar("3")).await.unwrap();

    let mut changes = cluster.registry.quota_changes().await.unwrap();
    let namespaces = changes.next().await;
    resize_sidecar(&cluster, "1").await.unwrap();
    assert_eq!(tokio::time::timeout(WAIT, changes.next()).await.unwrap(), namespaces);
    assert_eq!(recounted(&cluster).await, json!({"cpu": "2"}));

    let selector = json!({"matchExpressions": [{"scopeName": "Terminating", "operator": "Exists"}]});
    cluster.patch("quota", "a", json!({"spec": {"scopeSelector": selector}})).await.unwrap();
    assert_eq!(tokio::time::timeout(WAIT, changes.next()).await.unwrap(), namespaces);
    assert_eq!(recounted(&cluster).await, json!({"cpu": "0"}));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_create_that_missed_a_new_quota_causes_a_recount() {
    let cluster = Cluster::start().await;
    let mut admitted = cluster.create(pod("a")).await.unwrap();
    admitted["metadata"]["name"] = "late".into();
    admitted["metadata"]["uid"] = "late".into();

    let mut changes = cluster.registry.quota_changes().await.unwrap();
    changes.next().await.unwrap();
    cluster.create(object("v1", "ResourceQuota", json!({"hard": {"pods": "2"}}))).await.unwrap();
    let namespaces = changes.next().await;
    assert_eq!(recounted(&cluster).await, json!({"pods": "1"}));

    let pods = cluster.kind("pods");
    let uncharged = Txn::create(codec::key(&pods, Some("default"), "late"), codec::encode(&pods, &admitted).unwrap());
    assert!(cluster.registry.store.txn(uncharged).await.unwrap().succeeded);
    assert_eq!(tokio::time::timeout(WAIT, changes.next()).await.unwrap(), namespaces);
    assert_eq!(recounted(&cluster).await, json!({"pods": "2"}));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_usage_is_counted_instead_of_taken_as_zero() {
    let cluster = Cluster::start().await;
    cluster.create(object("v1", "ResourceQuota", json!({"hard": {"pods": "1"}}))).await.unwrap();
    cluster.create(pod("a")).await.unwrap();

    let quotas = cluster.kind("quota");
    let patch = Patch::Merge(json!({"status": {"used": null}}));
    let options = WriteOptions::default();
    let quota = cluster.registry.patch(&quotas, Some("default"), "a", Some("status"), &patch, &options).await.unwrap();
    assert_eq!(quota["status"], json!({"hard": {"pods": "1"}}));

    assert_eq!(code(cluster.create(pod("b")).await), 403);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_range_applies_after_validation_and_to_resized_sidecars() {
    let cluster = Cluster::start().await;
    let limits = json!({"limits": [{"type": "Container", "max": {"cpu": "2"}}]});
    cluster.create(object("v1", "LimitRange", limits)).await.unwrap();

    let mut above_its_default_limit = pod("a");
    above_its_default_limit["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "3"}});
    assert_eq!(code(cluster.create(above_its_default_limit).await), 422);
    assert_eq!(code(cluster.create(with_sidecar("3")).await), 403);

    cluster.create(with_sidecar("1")).await.unwrap();
    assert_eq!(code(resize_sidecar(&cluster, "3").await), 403);
    resize_sidecar(&cluster, "2").await.unwrap();
    cluster.end().await;
}

/// A pod of a ReplicaSet. All but `first` stand in for that one.
fn copy(name: &str, cpu: &str) -> Object {
    let mut pod = pod(name);
    pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
    pod["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "web", "controller": true}]);
    if name != "first" {
        pod["metadata"]["annotations"] = json!({meta::REPLACES: "first"});
    }
    pod
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_counts_once_through_any_number_of_failovers() {
    let cluster = Cluster::start().await;
    let full = json!({"pods": "1", "cpu": "2"});
    cluster.create(object("v1", "ResourceQuota", json!({"hard": full}))).await.unwrap();
    cluster.create(copy("first", "2")).await.unwrap();

    for (old, new) in [("first", "second"), ("second", "third"), ("third", "fourth")] {
        assert_eq!(code(cluster.create(copy(new, "3")).await), 403, "what it adds is charged");
        cluster.create(copy(new, "2")).await.unwrap();
        assert_eq!(recounted(&cluster).await, full);

        cluster.delete("pods", old, DeleteOptions::default()).await.unwrap();
        assert_eq!(recounted(&cluster).await, full);
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_gains_nothing_by_forging_a_pair() {
    let cluster = Cluster::start().await;
    let user = cluster.registry.asked_by(json!({"username": "dev"}));
    cluster.create(object("v1", "ResourceQuota", json!({"hard": {"pods": "1"}}))).await.unwrap();
    cluster.create(copy("second", "1")).await.unwrap();

    for name in ["first", "forged"] {
        assert_eq!(code(make(&user, copy(name, "1")).await), 403, "{name}");
    }
    let mut of_another_set = copy("other", "1");
    of_another_set["metadata"]["ownerReferences"][0]["uid"] = "other".into();
    assert_eq!(code(cluster.create(of_another_set).await), 403);

    // An orphaned replacement still names its original, whose name is free.
    cluster.patch("pods", "second", json!({"metadata": {"ownerReferences": null}})).await.unwrap();
    cluster.patch("quota", "a", json!({"spec": {"hard": {"pods": "2"}}})).await.unwrap();
    make(&user, pod("first")).await.unwrap();
    assert_eq!(recounted(&cluster).await, json!({"pods": "2"}));
    cluster.end().await;
}
