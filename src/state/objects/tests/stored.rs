//! How existing stored objects, including invalid ones, affect other requests.

use k8s_openapi::api::apps::v1::Deployment;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{Cluster, WAIT, code, pod};
use crate::*;
use phalanx_api::{Patch, meta};
use phalanx_store::{Store, Txn};

async fn next<K: ApiObject>(events: &mut InformerEvents<K>) -> InformerEvent<K> {
    timeout(WAIT, events.recv()).await.expect("an event").expect("the informer goes on")
}

fn deployment(name: &str) -> Value {
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "x"}]}});
    let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undecodable_object_hides_no_other_and_is_not_treated_as_deleted() {
    let cluster = Cluster::start().await;
    for name in ["whole", "broken"] {
        cluster.create(deployment(name)).await.unwrap();
    }
    let (informer, mut events) = Informer::<Deployment>::start(&cluster.registry, InformerOptions::default());
    timeout(WAIT, informer.synced()).await.unwrap();
    while !matches!(next(&mut events).await, InformerEvent::Resynced) {}

    // An object as another version might have stored it.
    let kind = cluster.kind("deploy");
    let mut broken = cluster.get("deploy", "broken").await.unwrap();
    broken["spec"]["replicas"] = (1_i64 << 31).into();
    let key = kind.storage_key("default", "broken");
    cluster.store.txn(Txn::put(key, serde_json::to_vec(&broken).unwrap())).await.unwrap();
    let api = cluster.registry.api::<Deployment>();
    let listed = api.list(Some("default"), &ListOptions::default()).await.unwrap();
    assert_eq!(listed.len(), 1);
    assert_eq!(listed[0].metadata.name.as_deref(), Some("whole"));

    // The next event is of the next object that can be read.
    let labels = Patch::Merge(json!({"metadata": {"labels": {"a": "b"}}}));
    api.patch(Some("default"), "whole", None, &labels, &WriteOptions::default()).await.unwrap();
    let InformerEvent::Applied { new, .. } = next(&mut events).await else { panic!("nothing is gone") };
    assert_eq!(new.metadata.name.as_deref(), Some("whole"));
    assert_eq!(informer.get("default/broken").unwrap().spec.as_ref().unwrap().replicas, Some(1), "as last read");
    let (late, _events) = Informer::<Deployment>::start(&cluster.registry, InformerOptions::default());
    timeout(WAIT, late.synced()).await.unwrap();
    assert_eq!(late.len(), 1);

    // The object can be repaired and deleted.
    let mended = Patch::Merge(json!({"spec": {"replicas": 2}}));
    let options = WriteOptions::default();
    cluster.registry.patch(&kind, Some("default"), "broken", Some("scale"), &mended, &options).await.unwrap();
    let InformerEvent::Applied { new, .. } = next(&mut events).await else { panic!("it is there again") };
    assert_eq!(new.spec.as_ref().unwrap().replicas, Some(2));
    cluster.delete("deploy", "broken", DeleteOptions::default()).await.unwrap();
    let InformerEvent::Deleted(last) = next(&mut events).await else { panic!("it is gone") };
    assert_eq!(last.metadata.name.as_deref(), Some("broken"));
    assert_ne!(last.metadata.resource_version, new.metadata.resource_version, "that of its deletion");
    cluster.end().await;
}

/// Creates a workload, then adds `more` to its pod spec in the store, as an earlier release could have.
async fn stored_earlier(cluster: &Cluster, kind: &str, more: &Value) -> Value {
    let mut workload = deployment("old");
    workload["kind"] = kind.into();
    let mut workload = cluster.create(workload).await.unwrap();
    meta::metadata_mut(&mut workload).remove("resourceVersion");
    meta::child_mut(&mut workload["spec"]["template"], "spec").extend(more.as_object().unwrap().clone());
    let key = cluster.kind(kind).storage_key("default", "old");
    cluster.store.txn(Txn::put(key, serde_json::to_vec(&workload).unwrap())).await.unwrap();
    workload
}

/// What a controller would create from the template of `owner`: a ReplicaSet or a pod.
fn child_of(owner: &Value) -> Value {
    let spec = &owner["spec"];
    let mut child = if owner["kind"] == "Deployment" {
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet",
            "spec": {"selector": spec["selector"], "template": spec["template"]}})
    } else {
        json!({"apiVersion": "v1", "kind": "Pod", "spec": spec["template"]["spec"]})
    };
    child["metadata"] = json!({"generateName": "child-", "ownerReferences": [{"apiVersion": "apps/v1",
        "kind": owner["kind"], "name": meta::name(owner), "uid": meta::uid(owner), "controller": true}]});
    child
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn controllers_copy_templates_that_an_earlier_release_stored() {
    let cluster = Cluster::start().await;
    let terms = json!([{"topologyKey": "zone", "namespaces": [""]}]);
    let mut more = json!({
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}},
        "serviceAccountName": "default",
    });
    let owner = stored_earlier(&cluster, "Deployment", &more).await;
    let set = cluster.create(child_of(&owner)).await.unwrap();
    assert_eq!(set["spec"]["template"], owner["spec"]["template"], "an old leader compares them exactly");
    cluster.create(child_of(&set)).await.unwrap();

    let mut worse = child_of(&set);
    worse["spec"]["hostname"] = "Not A Name".into();
    assert_eq!(code(cluster.create(worse).await), 422, "the template does not have this error");
    let (pods, by_user) = (cluster.kind("pods"), WriteOptions { by_user: true, ..WriteOptions::default() });
    assert_eq!(code(cluster.registry.create(&pods, Some("default"), child_of(&set), &by_user).await), 422);

    let owner = stored_earlier(&cluster, "StatefulSet", &more).await;
    cluster.create(child_of(&owner)).await.unwrap();
    cluster.delete("sts", "old", DeleteOptions::default()).await.unwrap();
    more["volumes"] = json!([{"name": "../v", "emptyDir": {}}]);
    let owner = stored_earlier(&cluster, "StatefulSet", &more).await;
    assert_eq!(code(cluster.create(child_of(&owner)).await), 422, "no release accepted this pod");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn critical_pods_get_their_class_priority() {
    let cluster = Cluster::start().await;
    for (class, priority) in [("system-node-critical", 2_000_001_000), ("system-cluster-critical", 2_000_000_000)] {
        let mut wanted = pod(class);
        wanted["spec"]["priorityClassName"] = class.into();
        let made = cluster.create(wanted.clone()).await.unwrap();
        assert_eq!(made["spec"]["priority"], priority, "{class}, in any namespace");
        wanted["spec"]["priority"] = 7.into();
        assert_eq!(code(cluster.create(wanted).await), 403, "a pod does not choose its priority");
    }
    assert_eq!(cluster.create(pod("plain")).await.unwrap()["spec"]["priority"], 0);
    // A controller creates the pod from a template that predates PriorityClasses.
    let mut old = pod("old");
    old["spec"]["priorityClassName"] = "high".into();
    assert_eq!(cluster.create(old.clone()).await.unwrap()["spec"]["priority"], 0);
    // Permission to write a template does not allow preempting other pods.
    for class in [json!("high"), Value::Null] {
        let mut made = old.clone();
        made["metadata"] = json!({"generateName": "made-", "ownerReferences": [
            {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "u", "controller": true},
        ]});
        made["spec"]["priorityClassName"] = class;
        made["spec"]["priority"] = 2_000_000_000.into();
        assert_eq!(cluster.create(made).await.unwrap()["spec"]["priority"], 0);
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_token_is_valid_while_the_secret_exists() {
    let cluster = Cluster::start().await;
    let registry = &cluster.registry;
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot"}});
    let uid = meta::uid(&cluster.create(account.clone()).await.unwrap()).to_owned();
    let token = registry.secret_token("default", "key", ("robot", &uid)).await.unwrap();
    assert_eq!(code(registry.authenticate(&token).await), 401, "there is no such Secret");
    let secret =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key"}, "stringData": {"token": token}});
    cluster.create(secret.clone()).await.unwrap();
    let user = AccountUser { namespace: "default".to_owned(), name: "robot".to_owned() };
    assert_eq!(registry.authenticate(&token).await.unwrap(), user);
    let secret_of_now = registry.bearer(&token, &[]).await.unwrap().ties().pop().unwrap();
    assert!(registry.is_there(&secret_of_now).await.unwrap());
    let other = registry.secret_token("default", "key", ("robot", "another")).await.unwrap();
    assert_eq!(code(registry.authenticate(&other).await), 401, "it is not the one that lies there");
    let invalid = json!({"metadata": {"labels": {"kubernetes.io/legacy-token-invalid-since": "2026-01-01"}}});
    cluster.patch("secrets", "key", invalid).await.unwrap();
    assert_eq!(code(registry.authenticate(&token).await), 401, "it was taken back");
    cluster.delete("secrets", "key", DeleteOptions::default()).await.unwrap();
    assert_eq!(code(registry.authenticate(&token).await), 401, "the Secret is gone");
    cluster.create(secret).await.unwrap();
    assert!(registry.authenticate(&token).await.is_ok());
    assert!(!registry.is_there(&secret_of_now).await.unwrap(), "another of its name");
    cluster.delete("sa", "robot", DeleteOptions::default()).await.unwrap();
    cluster.create(account).await.unwrap();
    assert_eq!(code(registry.authenticate(&token).await), 401, "its account is another by now");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespace_on_cluster_scoped_object_is_dropped() {
    let cluster = Cluster::start().await;
    let change = json!({"metadata": {"namespace": "default", "labels": {"a": "b"}}});
    let patched = cluster.patch("storageclasses", "local-path", change).await.unwrap();
    assert_eq!((meta::label(&patched, "a"), meta::namespace(&patched)), (Some("b"), ""));
    cluster.end().await;
}
