//! A server whose replica lags behind the others.

use async_trait::async_trait;
use parking_lot::Mutex;
use phalanx_api::Patch;
use phalanx_store::{
    Consistency, KeyValue, Leadership, RangeRequest, RangeResult, ReplicatedStore, Revision, Store, StoreError,
    StoreStatus, Txn, TxnResult, Watch,
};
use serde_json::{Value, json};

use super::{Cluster, code, config_map, pod};
use crate::*;

/// A lagging store: some keys keep their old values until a linearizable read.
struct Behind {
    store: ReplicatedStore,
    earlier: Mutex<Vec<KeyValue>>,
}

impl Behind {
    fn known(&self, found: KeyValue) -> KeyValue {
        self.earlier.lock().iter().find(|kv| kv.key == found.key).cloned().unwrap_or(found)
    }
}

#[async_trait]
impl Store for Behind {
    async fn get(&self, key: &str, consistency: Consistency) -> Result<(Option<KeyValue>, Revision), StoreError> {
        let (found, revision) = self.store.get(key, consistency).await?;
        if consistency == Consistency::Linearizable {
            self.earlier.lock().retain(|kv| *kv.key != *key);
        }
        Ok((found.map(|kv| self.known(kv)), revision))
    }

    async fn range(&self, request: RangeRequest, consistency: Consistency) -> Result<RangeResult, StoreError> {
        let mut result = self.store.range(request, consistency).await?;
        if consistency == Consistency::Linearizable {
            self.earlier.lock().retain(|kv| result.kvs.iter().all(|found| found.key != kv.key));
        }
        result.kvs = result.kvs.into_iter().map(|kv| self.known(kv)).collect();
        Ok(result)
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, StoreError> {
        self.store.txn(txn).await
    }

    async fn txn_many(&self, txns: Vec<Txn>) -> Result<Vec<TxnResult>, StoreError> {
        self.store.txn_many(txns).await
    }

    fn watch(&self, start: String, end: String, from: Revision) -> Result<Watch, StoreError> {
        self.store.watch(start, end, from)
    }

    async fn compact(&self, upto: Revision) -> Result<(), StoreError> {
        self.store.compact(upto).await
    }

    fn revision(&self) -> Revision {
        self.store.revision()
    }

    fn status(&self) -> StoreStatus {
        self.store.status()
    }

    fn leadership(&self) -> tokio::sync::watch::Receiver<Leadership> {
        self.store.leadership()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_server_catches_up_before_rejecting_unknown_token_key() {
    let cluster = Cluster::start().await;
    cluster.create(json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot"}})).await.unwrap();
    let order = TokenOrder::default();
    let first = cluster.registry.issue_token("default", "robot", &order).await.unwrap().token;
    let (keys, _) = cluster.store.get(ACCOUNT_KEY, Consistency::Local).await.unwrap();
    let store = Behind { store: cluster.store.clone(), earlier: Mutex::new(keys.into_iter().collect()) };
    let behind = Registry::new(Kinds::builtin(), Arc::new(store));

    cluster.registry.replace_token_key(0).await.unwrap();
    let second = cluster.registry.issue_token("default", "robot", &order).await.unwrap().token;
    assert_eq!(code(cluster.registry.authenticate(&first).await), 401);
    assert!(behind.authenticate(&first).await.is_ok(), "it has not heard that this one counts no more");
    assert!(behind.authenticate(&second).await.is_ok(), "it has asked");
    assert_eq!(code(behind.authenticate(&first).await), 401, "and heard of that, too");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_server_catches_up_before_denying_based_on_another_object() {
    let cluster = Cluster::start().await;
    let options = WriteOptions::default();
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "c"}, "provisioner": "x.org/x"});
    cluster.create(class).await.unwrap();
    let asking = |size: &str| json!({"resources": {"requests": {"storage": size}}});
    let mut spec = asking("1Gi");
    (spec["accessModes"], spec["storageClassName"]) = (json!(["ReadWriteOnce"]), json!("c"));
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "a"}, "spec": spec});
    let mut claim = cluster.create(claim).await.unwrap();
    claim["status"]["phase"] = "Bound".into();
    let claims = cluster.kind("pvc");
    cluster.registry.update(&claims, Some("default"), "a", Some("status"), claim, &options).await.unwrap();

    let mut everybody = json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "p"}, "value": 3, "globalDefault": true});
    cluster.create(everybody.clone()).await.unwrap();
    let limits =
        |cpu: &str| json!({"spec": {"limits": [{"type": "Container", "max": {"cpu": cpu}, "default": {"cpu": cpu}}]}});
    let mut range = limits("1");
    (range["apiVersion"], range["kind"], range["metadata"]) = (json!("v1"), json!("LimitRange"), json!({"name": "l"}));
    cluster.create(range).await.unwrap();
    let enforced = |level: Value| json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": level}}});
    let change = async |kind: &str, name: &str, change: Value| {
        let (kind, change) = (cluster.kind(kind), Patch::Merge(change));
        cluster.registry.patch(&kind, kind.namespaced.then_some("default"), name, None, &change, &options).await
    };
    change("namespaces", "default", enforced(json!("baseline"))).await.unwrap();

    let mut earlier = Vec::new();
    for kind in ["storageclasses", "priorityclasses", "limitranges", "namespaces"] {
        let range = RangeRequest::prefix(&codec::prefix(&cluster.kind(kind), None));
        earlier.extend(cluster.store.range(range, Consistency::Local).await.unwrap().kvs);
    }
    let store = Behind { store: cluster.store.clone(), earlier: Mutex::new(earlier) };
    let behind = Registry::new(Kinds::builtin(), Arc::new(store));
    for (kind, name, next) in [
        ("storageclasses", "c", json!({"allowVolumeExpansion": true})),
        ("priorityclasses", "p", json!({"globalDefault": false})),
        ("limitranges", "l", limits("4")),
        ("namespaces", "default", enforced(Value::Null)),
    ] {
        change(kind, name, next).await.unwrap();
    }

    let (pods, mut open) = (cluster.kind("pods"), pod("b"));
    open["spec"]["hostNetwork"] = true.into();
    behind.create(&pods, Some("default"), open, &options).await.unwrap();
    let more = Patch::Merge(json!({"spec": asking("2Gi")}));
    behind.patch(&claims, Some("default"), "a", None, &more, &options).await.unwrap();
    everybody["metadata"]["name"] = "q".into();
    behind.create(&cluster.kind("priorityclasses"), None, everybody, &options).await.unwrap();
    let mut greedy = pod("a");
    greedy["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "3"}});
    let made = behind.create(&pods, Some("default"), greedy, &options).await.unwrap();
    assert_eq!(made["spec"]["containers"][0]["resources"]["limits"]["cpu"], "4", "the newest default");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_server_catches_up_before_reporting_terminating_namespace() {
    let cluster = Cluster::start().await;
    let shop = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}});
    cluster.create(shop.clone()).await.unwrap();
    let namespaces = cluster.kind("namespaces");
    cluster.registry.delete(&namespaces, None, "shop", &DeleteOptions::default()).await.unwrap();
    let key = namespaces.storage_key("", "shop");
    let going = cluster.store.get(&key, Consistency::Local).await.unwrap().0.expect("it waits for what is in it");
    assert!(cluster.store.txn(Txn::remove(key, going.mod_revision)).await.unwrap().succeeded);
    let store = Behind { store: cluster.store.clone(), earlier: Mutex::new(vec![going]) };
    let behind = Registry::new(Kinds::builtin(), Arc::new(store));

    cluster.create(shop).await.unwrap();
    let (maps, map) = (cluster.kind("configmaps"), config_map("a", json!({})));
    behind.create(&maps, Some("shop"), map, &WriteOptions::default()).await.unwrap();
    cluster.end().await;
}
