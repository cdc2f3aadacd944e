//! Earlier versions of objects: stored by the write that replaces them, and removed in time.

use serde_json::{Value, json};

use super::{Cluster, code, config_map};
use crate::*;
use phalanx_api::{FieldSelector, Patch, Status, meta};
use phalanx_store::{Consistency, RangeRequest, Store, Txn};

impl Cluster {
    /// Patches an object as an API user, and returns the revision.
    async fn change(&self, kind: &str, name: &str, patch: Value) -> u64 {
        let user = WriteOptions { by_user: true, field_manager: Some("kubectl".to_owned()), ..WriteOptions::default() };
        let registry = self.registry.asked_by(json!({"username": "ann"}));
        let patch = Patch::Merge(patch);
        let changed = registry.patch(&self.kind(kind), Some("default"), name, None, &patch, &user).await.unwrap();
        meta::resource_version(&changed).unwrap()
    }

    async fn at(&self, kind: &str, name: &str, revision: u64) -> Result<Object, Status> {
        self.registry.get_at(&self.kind(kind), Some("default"), name, Moment::Revision(revision)).await
    }

    /// Rewrites all keys unchanged, as an encryption key rotation does.
    async fn write_again(&self, prefix: &str) {
        let stored = self.store.range(RangeRequest::prefix(prefix), Consistency::Local).await.unwrap();
        for kv in stored.kvs {
            self.store.txn(Txn::replace(&*kv.key, kv.value, kv.mod_revision)).await.unwrap();
        }
    }

    async fn versions(&self, kind: &str, name: &str) -> Vec<Version> {
        self.registry.versions(&self.kind(kind), Some("default"), name).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn object_is_readable_at_each_revision_even_after_deletion() {
    let cluster = Cluster::start().await;
    let made = meta::resource_version(&cluster.create(config_map("a", json!({"k": "1"}))).await.unwrap()).unwrap();
    let second = cluster.change("cm", "a", json!({"data": {"k": "2"}})).await;
    // The cluster's own writes create no versions. They become part of the current one.
    cluster.patch("cm", "a", json!({"data": {"own": "x"}})).await.unwrap();
    let third = cluster.change("cm", "a", json!({"data": {"k": "3"}})).await;
    let versions = cluster.versions("cm", "a").await;
    let shown: Vec<_> = versions.iter().map(|version| (version.from.revision, version.by.as_str())).collect();
    assert_eq!(shown, [(made, ""), (second, "ann (kubectl)"), (third, "ann (kubectl)")]);
    for prefix in ["/registry/configmaps/default/", VERSIONS_PREFIX] {
        cluster.write_again(prefix).await;
    }
    assert_eq!(cluster.at("cm", "a", third).await.unwrap()["data"], json!({"k": "3", "own": "x"}));

    cluster.delete("cm", "a", DeleteOptions::default()).await.unwrap();
    let gone = cluster.registry.store().revision();
    assert_eq!(code(cluster.at("cm", "a", made - 1).await), 404);
    assert_eq!(cluster.at("cm", "a", made).await.unwrap()["data"], json!({"k": "1"}));
    assert_eq!(cluster.at("cm", "a", third - 1).await.unwrap()["data"], json!({"k": "2", "own": "x"}));
    assert_eq!(cluster.at("cm", "a", third).await.unwrap()["data"], json!({"k": "3", "own": "x"}));
    assert_eq!(code(cluster.at("cm", "a", gone).await), 404);
    assert_eq!(code(cluster.at("cm", "a", gone + 1_000).await), 400, "nobody knows the future");
    let hour = jiff::SignedDuration::from_hours(1);
    let kind = cluster.kind("cm");
    let ahead = async |ahead: jiff::SignedDuration| {
        let moment = Moment::Time(jiff::Timestamp::now() + ahead);
        let list = cluster.registry.list_at(&kind, Some("default"), &ListOptions::default(), moment).await;
        list.map(|list| list.items.len()).map_err(|status| status.message)
    };
    assert!(ahead(hour).await.is_err_and(|why| why.ends_with(" is in the future")), "there is no version now");

    // A new object with the same name is a different object.
    let new = cluster.create(config_map("a", json!({"new": "1"}))).await.unwrap();
    assert_eq!(code(cluster.at("cm", "a", gone).await), 404);
    let made = format!("is in the future: the newest version is from {}", meta::creation_timestamp(&new).unwrap());
    assert!(ahead(hour).await.is_err_and(|why| why.ends_with(&made)), "{made}");
    assert_eq!(ahead(jiff::SignedDuration::from_secs(5)).await, Ok(1), "clocks differ a little");
    let list = async |revision| {
        let options = ListOptions::default();
        let list =
            cluster.registry.list_at(&kind, Some("default"), &options, Moment::Revision(revision)).await.unwrap();
        list.items.iter().map(|object| object["data"].clone()).collect::<Vec<_>>()
    };
    assert_eq!(list(second).await, [json!({"k": "2", "own": "x"})]);
    assert_eq!(list(gone).await, Vec::<Value>::new());
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_retention_is_bounded() {
    let cluster = Cluster::start().await;
    let made = meta::resource_version(&cluster.create(config_map("a", json!({}))).await.unwrap()).unwrap();
    for n in 0..15 {
        cluster.change("cm", "a", json!({"data": {"n": n.to_string()}})).await;
    }
    // Writing the same is no change.
    cluster.change("cm", "a", json!({"data": {"n": "14"}})).await;
    let versions = cluster.versions("cm", "a").await;
    assert_eq!(versions.len(), 11, "ten, and the present one");
    assert_eq!(versions[0].object.as_ref().unwrap()["data"]["n"], "4");
    assert_eq!(code(cluster.at("cm", "a", made).await), 410, "it was there");
    for (name, forgotten) in [("a", vec!["default/a".to_owned()]), ("b", vec![])] {
        let options = ListOptions { field: FieldSelector::name(name), ..ListOptions::default() };
        let moment = Moment::Revision(made);
        let list = cluster.registry.list_at(&cluster.kind("cm"), None, &options, moment).await.unwrap();
        assert_eq!(list.forgotten, forgotten, "nobody hears of others who asks for {name}");
    }

    // For very large objects only the existence of a version is recorded. Updates still work.
    cluster.create(config_map("large", json!({"k": "x".repeat(1_048_500)}))).await.unwrap();
    cluster.change("cm", "large", json!({"data": {"k": "y".repeat(1_048_500)}})).await;
    let large = cluster.versions("cm", "large").await;
    assert_eq!(large.iter().map(|version| version.object.is_some()).collect::<Vec<_>>(), [false, true]);

    let kind = cluster.kind("cm");
    let forget = async |after: u64| cluster.registry.forget_versions(&kind, Some("default"), "a", after).await.unwrap();
    assert_eq!(forget(u64::MAX).await, 0, "all of it was before");
    assert_eq!((forget(0).await, forget(0).await), (10, 0));
    let known: Vec<_> = cluster.versions("cm", "a").await.into_iter().map(|version| version.object).collect();
    assert!(matches!(known.as_slice(), [None, Some(_)]), "it has not always been as it is");
    assert_eq!(code(cluster.at("cm", "a", made).await), 410);
    let later = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(31 * 24);
    assert_eq!(cluster.registry.forget_old_versions(later).await.unwrap(), 0);
    for name in ["a", "large"] {
        cluster.delete("cm", name, DeleteOptions::default()).await.unwrap();
    }
    assert_eq!(cluster.registry.forget_old_versions(later).await.unwrap(), 4);
    let left = cluster.store.range(RangeRequest::prefix("/phalanx/versions"), Consistency::Local).await.unwrap();
    assert!(left.kvs.is_empty(), "{:?}", left.kvs);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_and_controller_owned_objects_have_no_versions() {
    let cluster = Cluster::start().await;
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "l"}, "spec": {}});
    cluster.create(lease).await.unwrap();
    cluster.change("leases", "l", json!({"spec": {"holderIdentity": "me"}})).await;
    assert_eq!(code(cluster.at("leases", "l", 1).await), 405);
    let mut owned = config_map("owned", json!({}));
    owned["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "apps/v1", "kind": "Deployment", "name": "d", "uid": "u", "controller": true}]);
    cluster.create(owned).await.unwrap();
    cluster.change("cm", "owned", json!({"data": {"k": "1"}})).await;
    cluster.delete("cm", "owned", DeleteOptions::default()).await.unwrap();
    let left = cluster.store.range(RangeRequest::prefix("/phalanx/versions"), Consistency::Local).await.unwrap();
    assert!(left.kvs.is_empty(), "{:?}", left.kvs);
    cluster.end().await;
}
