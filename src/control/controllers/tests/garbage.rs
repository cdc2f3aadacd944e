//! Objects that are deleted with their owner, namespace or node, with the scheduler and all controllers.

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use k8s_openapi::api::admissionregistration::v1::ValidatingWebhookConfiguration;
use phalanx_api::webhook::Client;
use phalanx_objects::{Caller, Webhooks};
use phalanx_store::{Consistency, Txn};

use super::*;

/// A webhook client whose calls all fail.
struct Down;

impl Caller for Down {
    fn call<'a>(&'a self, _: &'a Client, _: Bytes, _: Duration) -> BoxFuture<'a, Result<Bytes, String>> {
        Box::pin(async { Err("connection refused".to_owned()) })
    }
}

/// A registry in which every update or deletion of an object labeled `kept` must pass such a webhook.
async fn asking(registry: &Registry) -> Registry {
    let hook = json!({
        "name": "down.example.org", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": "https://hook.example/down"}, "objectSelector": {"matchLabels": {"kept": "yes"}},
        "rules": [{"operations": ["UPDATE", "DELETE"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"]}],
    });
    let hooks = serde_json::from_value(json!({"metadata": {"name": "down"}, "webhooks": [hook]})).unwrap();
    let configurations = registry.api::<ValidatingWebhookConfiguration>();
    configurations.create(None, &hooks, &WriteOptions::default()).await.unwrap();
    registry.clone().with_webhooks(Webhooks::new(Arc::new(Down)))
}

/// Removes pods without a node at once; the cluster's own collector waits 40 seconds.
async fn collect_orphans(cluster: &Cluster, registry: Registry) {
    let (watches, recorder) = (cluster.watches.clone(), Recorder::start(registry.clone()));
    let impatient = move || {
        let writer = Writer::new(registry.clone(), recorder.clone(), "pod-garbage-collector");
        orphans::Orphans::after(jiff::SignedDuration::ZERO, writer, watches.clone())
    };
    let collector = SupervisorSpec::new("impatient", Strategy::OneForOne).child(reconcile::kind_child(impatient, None));
    cluster.system.start(collector).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_a_deployment_deletes_its_replica_sets_and_pods() {
    for propagation in [Propagation::Background, Propagation::Foreground] {
        let cluster = Cluster::start(2).await;
        cluster.create::<Deployment>(deployment("web", 3)).await;
        cluster.rolled_out("web", "nginx:1").await;
        cluster.delete::<Deployment>("web", Some(propagation)).await;
        cluster.until::<Pod>("no pods", <[Pod]>::is_empty).await;
        cluster.until::<ReplicaSet>("no sets", <[ReplicaSet]>::is_empty).await;
        cluster.until::<Deployment>("no deployment", <[Deployment]>::is_empty).await;
        let idle = |system: &System| system.tree().iter().all(|info| !info.path.contains("/objects/default_web"));
        let deadline = Instant::now() + WITHIN;
        while !idle(&cluster.system) {
            assert!(Instant::now() < deadline, "actors of objects that are gone remain");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orphaned_pods_live_on_and_are_adopted_again() {
    let cluster = Cluster::start(2).await;
    let set = |name: &str| {
        let mut set = deployment(name, 2);
        set["spec"]["selector"] = json!({"matchLabels": {"app": "shared"}});
        set["spec"]["template"]["metadata"]["labels"] = json!({"app": "shared"});
        set
    };
    cluster.create::<ReplicaSet>(set("first")).await;
    let before: HashSet<_> = cluster.ready_pods(2).await.into_iter().map(|pod| pod.metadata.uid).collect();
    cluster.delete::<ReplicaSet>("first", Some(Propagation::Orphan)).await;
    cluster.until::<ReplicaSet>("no sets", <[ReplicaSet]>::is_empty).await;
    let free = |pods: &[Pod]| pods.iter().all(|pod| pod.metadata.owner_references.is_none());
    cluster.until::<Pod>("pods without owner", free).await;
    cluster.create::<ReplicaSet>(set("second")).await;
    let owned = |pods: &[Pod]| {
        pods.iter().all(|pod| ownership::controller_of(&pod.metadata).is_some_and(|o| o.name == "second"))
    };
    let pods = cluster.until::<Pod>("pods of the second set", owned).await;
    assert_eq!(pods.into_iter().map(|pod| pod.metadata.uid).collect::<HashSet<_>>(), before);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_is_emptied_and_deleted() {
    let cluster = Cluster::start(2).await;
    let namespace: Namespace = serde_json::from_value(json!({"metadata": {"name": "doomed"}})).unwrap();
    let options = WriteOptions::default();
    cluster.registry.api::<Namespace>().create(None, &namespace, &options).await.unwrap();
    let web: Deployment = serde_json::from_value(deployment("web", 3)).unwrap();
    cluster.registry.api::<Deployment>().create(Some("doomed"), &web, &options).await.unwrap();
    let map: ConfigMap = serde_json::from_value(json!({"metadata": {"name": "cm"}, "data": {"a": "b"}})).unwrap();
    cluster.registry.api::<ConfigMap>().create(Some("doomed"), &map, &options).await.unwrap();
    cluster.ready_pods(3).await;
    let begun = std::time::Instant::now();
    cluster.registry.api::<Namespace>().delete(None, "doomed", &DeleteOptions::default()).await.unwrap();
    let lacks_map = |all: &[ConfigMap]| all.iter().all(|map| map.metadata.name.as_deref() != Some("cm"));
    cluster.until::<ConfigMap>("the content is deleted", lacks_map).await;
    assert!(begun.elapsed().as_secs() >= 1, "a client first has time to delete it");
    let gone = |all: &[Namespace]| all.iter().all(|namespace| namespace.metadata.name.as_deref() != Some("doomed"));
    cluster.until::<Namespace>("the namespace is gone", gone).await;
    assert!(cluster.list::<Pod>().await.is_empty());
    let maps = cluster.list::<ConfigMap>().await;
    assert!(maps.iter().all(|map| map.metadata.namespace.as_deref() != Some("doomed")), "{maps:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_of_a_nonexistent_node_are_deleted_and_then_their_namespace() {
    let cluster = Cluster::start(1).await;
    let namespace = serde_json::from_value(json!({"metadata": {"name": "left"}})).unwrap();
    cluster.registry.api::<Namespace>().create(None, &namespace, &WriteOptions::default()).await.unwrap();
    let pod = |node: &str| {
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "x"}]});
        serde_json::from_value::<Pod>(json!({"metadata": {"name": node}, "spec": spec})).unwrap()
    };
    let api = cluster.registry.api::<Pod>();
    for node in ["gone", "node-0"] {
        api.create(Some("left"), &pod(node), &WriteOptions::default()).await.unwrap();
    }
    collect_orphans(&cluster, cluster.registry.clone()).await;
    let kept = |all: &[Pod]| all.len() == 1 && pods::node_name(&all[0]) == Some("node-0") && pods::is_ready(&all[0]);
    cluster.until::<Pod>("only the pod whose node exists", kept).await;
    cluster.registry.api::<Namespace>().delete(None, "left", &DeleteOptions::default()).await.unwrap();
    let left = |all: &[Namespace]| all.iter().all(|of| of.metadata.name.as_deref() != Some("left"));
    cluster.until::<Namespace>("no such namespace", left).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_webhook_blocking_one_orphaned_pod_does_not_block_deleting_others() {
    let cluster = Cluster::start(0).await;
    let pod = |name: &str, kept: &str| {
        let spec = json!({"nodeName": "gone", "containers": [{"name": "c", "image": "x"}]});
        json!({"metadata": {"name": name, "labels": {"kept": kept}}, "spec": spec})
    };
    cluster.create::<Pod>(pod("free", "no")).await;
    // Enough others that it is unlikely to be handled first.
    for number in 0..9 {
        cluster.create::<Pod>(pod(&format!("kept-{number}"), "yes")).await;
    }
    collect_orphans(&cluster, asking(&cluster.registry).await).await;
    let is_kept = |pod: &Pod| pod.metadata.name.as_deref() != Some("free");
    let left = cluster.until::<Pod>("only those that are kept", |all| all.iter().all(is_kept)).await;
    assert_eq!(left.len(), 9);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_event_is_deleted_regardless_of_webhooks() {
    let cluster = Cluster::start(0).await;
    let registry = asking(&cluster.registry).await;
    let at = "2001-01-01T00:00:00Z";
    let metadata = json!({"name": "old", "namespace": "default", "labels": {"kept": "yes"}, "creationTimestamp": at});
    let event = json!({"apiVersion": "v1", "kind": "Event", "metadata": metadata, "lastTimestamp": at});
    let key = registry.kinds().of(&event).unwrap().storage_key("default", "old");
    cluster.store.txn(Txn::put(key.clone(), event.to_string())).await.unwrap();
    let writer = Writer::new(registry.clone(), Recorder::start(registry), "garbage-collector");
    Arc::new(crate::garbage::OldEvents::new(writer)).reconcile("all".into()).await.unwrap();
    assert!(cluster.store.get(&key, Consistency::Local).await.unwrap().0.is_none());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_on_a_lost_node_become_not_ready_even_if_a_node_webhook_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_of_one(dir.path()).await.unwrap();
    let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
    registry.ensure_bootstrap().await.unwrap();
    let options = WriteOptions::default();
    // The node was under pressure before it was lost, and its conditions are now unknown.
    let taints = json!([
        {"key": "node.kubernetes.io/disk-pressure", "effect": "NoSchedule"},
        {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"},
    ]);
    let node = json!({"metadata": {"name": "n1", "labels": {"kept": "yes"}}, "spec": {"taints": taints}});
    registry.api::<Node>().create(None, &serde_json::from_value(node).unwrap(), &options).await.unwrap();
    let tolerations = json!([{"operator": "Exists"}]);
    let spec = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "x"}], "tolerations": tolerations});
    let metadata = json!({"name": "log", "annotations": {"phalanx.dev/not-ready-after": "0s"}});
    let pods = registry.api::<Pod>();
    let pod = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
    let mut pod = pods.create(Some("default"), &pod, &options).await.unwrap();
    let ready = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    pod.status = serde_json::from_value(ready).unwrap();
    pods.update_status(&pod, &options).await.unwrap();

    let registry = asking(&registry).await;
    let watches = Watches::start(&registry, &Handle::current());
    let writer = Writer::new(registry.clone(), Recorder::start(registry), "node-controller");
    let nodes = Arc::new(nodes::Nodes::new(writer, watches));
    let listening = futures::stream::select_all(nodes.feeds()).for_each(|_| std::future::ready(()));
    tokio::select! {
        passed = Arc::clone(&nodes).reconcile("n1".into()) => assert!(passed.is_ok(), "{passed:?}"),
        () = listening => panic!("the watches have ended"),
    }
    assert!(!pods::is_ready(&pods.get(Some("default"), "log").await.unwrap()));
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_of_a_namespace_terminate_before_their_configuration_is_deleted() {
    let cluster = Cluster::start(1).await;
    let namespaces = cluster.registry.api::<Namespace>();
    let namespace = serde_json::from_value(json!({"metadata": {"name": "left"}})).unwrap();
    namespaces.create(None, &namespace, &WriteOptions::default()).await.unwrap();
    let (pods, maps) = (cluster.registry.api::<Pod>(), cluster.registry.api::<ConfigMap>());
    let map = serde_json::from_value(json!({"metadata": {"name": "settings"}})).unwrap();
    maps.create(Some("left"), &map, &WriteOptions::default()).await.unwrap();
    let metadata = json!({"name": "slow", "finalizers": ["example.com/hold"]});
    let pod = json!({"metadata": metadata, "spec": {"containers": [{"name": "c", "image": "x"}]}});
    pods.create(Some("left"), &serde_json::from_value(pod).unwrap(), &WriteOptions::default()).await.unwrap();
    namespaces.delete(None, "left", &DeleteOptions::default()).await.unwrap();
    // Written at the end of a sweep.
    let waits = |all: &[Namespace]| {
        let mut conditions = all.iter().filter_map(|of| of.status.as_ref()?.conditions.as_ref()).flatten();
        let message = |of: &NamespaceCondition| of.message.clone().unwrap_or_default();
        conditions.any(|of| message(of) == "Some resources are remaining: pods. has 1 resource instances")
    };
    cluster.until::<Namespace>("it waits for its pod", waits).await;
    assert!(maps.get(Some("left"), "settings").await.unwrap().metadata.deletion_timestamp.is_none());
    let done = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    pods.patch(Some("left"), "slow", None, &done, &WriteOptions::default()).await.unwrap();
    let gone = |all: &[Namespace]| all.iter().all(|of| of.metadata.name.as_deref() != Some("left"));
    cluster.until::<Namespace>("no such namespace", gone).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_in_an_ownership_cycle_are_all_deleted_with_one() {
    let cluster = Cluster::start(0).await;
    for propagation in [Propagation::Foreground, Propagation::Background] {
        let names = ["a", "b", "c"];
        let mut uids = Vec::new();
        for name in names {
            let map: ConfigMap = cluster.create(json!({"metadata": {"name": name}})).await;
            uids.push(map.metadata.uid.unwrap());
        }
        for (at, name) in names.iter().enumerate() {
            let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": names[(at + 1) % 3], "uid": uids[(at + 1) % 3], "blockOwnerDeletion": true});
            cluster.patch::<ConfigMap>(name, json!({"metadata": {"ownerReferences": [owner]}})).await;
        }
        cluster.delete::<ConfigMap>("a", Some(propagation)).await;
        let gone = |all: &[ConfigMap]| !all.iter().any(|map| names.contains(&map.metadata.name.as_deref().unwrap()));
        cluster.until::<ConfigMap>("none of them", gone).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_in_a_namespace_owns_nothing_outside_it() {
    let cluster = Cluster::start(0).await;
    let options = WriteOptions::default();
    let namespace = serde_json::from_value(json!({"metadata": {"name": "other"}})).unwrap();
    cluster.registry.api::<Namespace>().create(None, &namespace, &options).await.unwrap();
    let owner: ConfigMap = serde_json::from_value(json!({"metadata": {"name": "owner"}})).unwrap();
    let owner = cluster.registry.api::<ConfigMap>().create(Some("other"), &owner, &options).await.unwrap();
    let reference = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner.metadata.uid});
    let metadata = json!({"name": "stray", "ownerReferences": [reference]});
    let role: ClusterRole = serde_json::from_value(json!({"metadata": metadata, "rules": []})).unwrap();
    cluster.registry.api::<ClusterRole>().create(None, &role, &options).await.unwrap();
    cluster.create::<ConfigMap>(json!({"metadata": metadata})).await;
    let named = |map: &ConfigMap, name: &str| map.metadata.name.as_deref() == Some(name);
    let maps = cluster.until::<ConfigMap>("no stray map", |all| !all.iter().any(|map| named(map, "stray"))).await;
    assert!(maps.iter().any(|map| named(map, "owner")));
    cluster.event("OwnerRefInvalidNamespace", "does not exist in namespace \"default\"").await;
    cluster.event("OwnerRefInvalidNamespace", "does not exist in namespace \"\"").await;
    cluster.registry.api::<ClusterRole>().get(None, "stray").await.unwrap();
    cluster.stop().await;
}
