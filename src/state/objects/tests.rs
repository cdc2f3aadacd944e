mod behind;
mod hosts;
mod kinds;
mod own_keys;
mod pod_security;
mod policies;
mod quotas;
mod services;
mod stored;
mod tokens;
mod typed;
mod versions;
mod webhooks;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::*;
use phalanx_api::{FieldSelector, Kind, LabelSelector, Patch, Reason, Status, meta};
use phalanx_store::{ReplicatedStore, store_of_one};

pub const WAIT: Duration = Duration::from_secs(60);

/// An object registry on a real single-server store.
pub struct Cluster {
    pub registry: Registry,
    pub store: ReplicatedStore,
    _dir: tempfile::TempDir,
}

impl Cluster {
    pub async fn start() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        Cluster { registry, store, _dir: dir }
    }

    pub fn kind(&self, name: &str) -> Arc<Kind> {
        self.registry.kinds().by_any_name(name).unwrap().clone()
    }

    pub async fn create(&self, object: Value) -> Result<Object, Status> {
        let kind = self.registry.kind_of(&object).unwrap();
        let namespace = object["metadata"]["namespace"].as_str().or(kind.namespaced.then_some("default"));
        self.registry.create(&kind, namespace, object.clone(), &WriteOptions::default()).await
    }

    pub async fn patch(&self, kind: &str, name: &str, patch: Value) -> Result<Object, Status> {
        let patch = Patch::Merge(patch);
        let kind = self.kind(kind);
        self.registry.patch(&kind, Some("default"), name, None, &patch, &WriteOptions::default()).await
    }

    pub async fn delete(&self, kind: &str, name: &str, options: DeleteOptions) -> Result<Deleted, Status> {
        self.registry.delete(&self.kind(kind), Some("default"), name, &options).await
    }

    pub async fn get(&self, kind: &str, name: &str) -> Result<Object, Status> {
        self.registry.get(&self.kind(kind), Some("default"), name).await
    }

    pub async fn end(self) {
        self.store.shutdown().await;
    }
}

pub fn config_map(name: &str, data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

pub fn pod(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "web"}},
        "spec": {"containers": [{"name": "c", "image": "nginx"}]},
    })
}

pub fn code<T: std::fmt::Debug>(result: Result<T, Status>) -> u16 {
    result.unwrap_err().http_code()
}

async fn next(watch: &mut ObjectWatch) -> ObjectEvent {
    timeout(WAIT, watch.next()).await.expect("an event").expect("the watch goes on")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn object_is_created_once_and_identical_write_is_a_no_op() {
    let cluster = Cluster::start().await;
    let created = cluster.create(config_map("a", json!({"k": "v"}))).await.unwrap();
    assert_eq!(meta::namespace(&created), "default");
    assert!(!meta::uid(&created).is_empty() && meta::creation_timestamp(&created).is_some());
    assert_eq!(cluster.get("cm", "a").await.unwrap(), created);
    assert_eq!(code(cluster.create(config_map("a", json!({}))).await), 409);

    let revision = cluster.store_revision();
    assert_eq!(cluster.patch("cm", "a", json!({"data": {"k": "v"}})).await.unwrap(), created);
    let kind = cluster.kind("cm");
    let options = WriteOptions::default();
    let same = cluster.registry.update(&kind, Some("default"), "a", None, created.clone(), &options).await.unwrap();
    assert_eq!(same, created);
    assert_eq!(cluster.store_revision(), revision);

    let mut generated = config_map("", json!({}));
    generated["metadata"] = json!({"generateName": "web-"});
    let generated = cluster.create(generated).await.unwrap();
    assert!(meta::name(&generated).starts_with("web-") && meta::name(&generated).len() == 9);
    cluster.end().await;
}

impl Cluster {
    fn store_revision(&self) -> u64 {
        self.registry.store().revision()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_version_conflicts_and_unconditional_writes_all_succeed() {
    let cluster = Cluster::start().await;
    let first = cluster.create(config_map("a", json!({}))).await.unwrap();
    cluster.patch("cm", "a", json!({"data": {"x": "1"}})).await.unwrap();
    let kind = cluster.kind("cm");
    let stale = cluster
        .registry
        .update(&kind, Some("default"), "a", None, first.clone(), &WriteOptions::default())
        .await
        .unwrap_err();
    assert!(
        stale.message.starts_with("Operation cannot be fulfilled on configmaps \"a\": the object has been modified")
    );
    let mut another = first.clone();
    meta::set_text(&mut another, "uid", "someone-else");
    meta::set_text(&mut another, "resourceVersion", "");
    let options = WriteOptions::default();
    assert_eq!(code(cluster.registry.update(&kind, Some("default"), "a", None, another, &options).await), 409);

    let writers = (0..8).map(|n| {
        let (registry, kind) = (cluster.registry.clone(), kind.clone());
        tokio::spawn(async move {
            let patch = Patch::Merge(json!({"data": {format!("w{n}"): "1"}}));
            registry.patch(&kind, Some("default"), "a", None, &patch, &WriteOptions::default()).await
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap().unwrap();
    }
    let data = cluster.get("cm", "a").await.unwrap()["data"].clone();
    assert_eq!(data.as_object().unwrap().len(), 9);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_answers_like_a_write_and_stores_nothing() {
    let cluster = Cluster::start().await;
    let kind = cluster.kind("cm");
    let dry = WriteOptions { dry_run: true, ..WriteOptions::default() };
    let made = cluster.registry.create(&kind, Some("default"), config_map("a", json!({})), &dry).await.unwrap();
    assert!(!meta::uid(&made).is_empty());
    assert_eq!(code(cluster.get("cm", "a").await), 404);
    cluster.create(config_map("a", json!({"x": "1"}))).await.unwrap();
    assert_eq!(code(cluster.registry.create(&kind, Some("default"), config_map("a", json!({})), &dry).await), 409);
    let patch = Patch::Merge(json!({"data": {"x": "2"}}));
    let changed = cluster.registry.patch(&kind, Some("default"), "a", None, &patch, &dry).await.unwrap();
    assert_eq!(changed["data"]["x"], "2");
    let options = DeleteOptions { dry_run: true, ..DeleteOptions::default() };
    cluster.delete("cm", "a", options).await.unwrap();
    assert_eq!(cluster.get("cm", "a").await.unwrap()["data"]["x"], "1");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn create_fails_in_missing_or_terminating_namespace() {
    let cluster = Cluster::start().await;
    let mut lost = config_map("a", json!({}));
    lost["metadata"]["namespace"] = "nope".into();
    let status = cluster.create(lost.clone()).await.unwrap_err();
    assert_eq!(status.message, "namespaces \"nope\" not found");
    cluster.create(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "nope"}})).await.unwrap();
    cluster.create(lost.clone()).await.unwrap();
    let namespaces = cluster.kind("ns");
    let going = cluster.registry.delete(&namespaces, None, "nope", &DeleteOptions::default()).await.unwrap();
    assert!(matches!(&going, Deleted::Terminating(ns) if ns["status"]["phase"] == "Terminating"), "{going:?}");
    meta::set_text(&mut lost, "name", "b");
    let status = cluster.create(lost).await.unwrap_err();
    assert_eq!(
        status.message,
        "configmaps \"b\" is forbidden: unable to create new content in namespace nope because it is being terminated"
    );
    // The namespace is removed together with its finalizer.
    let mut done = going.object().clone();
    done["spec"]["finalizers"] = json!([]);
    cluster.registry.update(&namespaces, None, "nope", Some("finalize"), done, &WriteOptions::default()).await.unwrap();
    assert_eq!(code(cluster.registry.get(&namespaces, None, "nope").await), 404);
    let immortal = cluster.registry.delete(&namespaces, None, "default", &DeleteOptions::default()).await;
    assert_eq!(immortal.unwrap_err().message, "namespaces \"default\" is forbidden: this namespace may not be deleted");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn system_priority_classes_outlive_all_others() {
    let cluster = Cluster::start().await;
    let mine = json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "mine"}});
    cluster.create(mine).await.unwrap();
    let refused = cluster.delete("priorityclass", "system-node-critical", DeleteOptions::default()).await.unwrap_err();
    let why = "this is a system priority class and cannot be deleted";
    let message = format!("priorityclasses.scheduling.k8s.io \"system-node-critical\" is forbidden: {why}");
    assert_eq!((refused.http_code(), refused.message), (403, message));
    let (kind, all) = (cluster.kind("priorityclass"), ListOptions::default());
    let deleted = cluster.registry.delete_collection(&kind, None, &all, &DeleteOptions::default()).await.unwrap();
    assert_eq!(deleted.iter().map(meta::name).collect::<Vec<_>>(), ["mine"]);
    assert_eq!(cluster.registry.list(&kind, None, &all).await.unwrap().items.len(), 2);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finalizers_and_grace_hold_an_object_until_they_are_done() {
    let cluster = Cluster::start().await;
    let mut held = config_map("a", json!({}));
    held["metadata"]["finalizers"] = json!(["example.com/hold"]);
    let created = cluster.create(held).await.unwrap();
    let wrong = DeleteOptions { uid: Some("nope".to_owned()), ..DeleteOptions::default() };
    assert_eq!(code(cluster.delete("cm", "a", wrong).await), 409);
    let going = cluster.delete("cm", "a", DeleteOptions::default()).await.unwrap();
    assert!(matches!(&going, Deleted::Terminating(cm) if meta::is_terminating(cm)));
    let again = cluster.delete("cm", "a", DeleteOptions::default()).await.unwrap();
    assert_eq!(again, going, "a second delete changes nothing");
    cluster.patch("cm", "a", json!({"metadata": {"finalizers": null}})).await.unwrap();
    assert_eq!(code(cluster.get("cm", "a").await), 404);

    let foreground = DeleteOptions { propagation: Some(Propagation::Foreground), ..DeleteOptions::default() };
    cluster.create(config_map("b", json!({}))).await.unwrap();
    let going = cluster.delete("cm", "b", foreground).await.unwrap();
    assert_eq!(meta::finalizers(going.object()), ["foregroundDeletion"]);

    // An unscheduled pod is removed at once. A scheduled pod is removed when its node confirms.
    cluster.create(pod("free")).await.unwrap();
    assert!(matches!(cluster.delete("pod", "free", DeleteOptions::default()).await.unwrap(), Deleted::Removed(_)));
    cluster.create(pod("bound")).await.unwrap();
    cluster.bind("bound", "", "n1").await.unwrap();
    let going = cluster.delete("pod", "bound", DeleteOptions::default()).await.unwrap();
    assert_eq!(going.object()["metadata"]["deletionGracePeriodSeconds"], 30);
    let now = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    assert!(matches!(cluster.delete("pod", "bound", now).await.unwrap(), Deleted::Removed(_)));
    assert_eq!(code(cluster.delete("cm", "a", DeleteOptions::default()).await), 404);
    assert_ne!(meta::uid(&created), "");
    cluster.end().await;
}

impl Cluster {
    async fn bind(&self, name: &str, uid: &str, node: &str) -> Result<(), Status> {
        let binding = Binding {
            namespace: "default".to_owned(),
            name: name.to_owned(),
            uid: uid.to_owned(),
            node: node.to_owned(),
            ..Binding::default()
        };
        self.registry.bind_many(vec![binding]).await.remove(0)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_pages_are_consistent_under_concurrent_writes() {
    let cluster = Cluster::start().await;
    for n in 0..7 {
        let mut object = config_map(&format!("c{n}"), json!({}));
        object["metadata"]["labels"] = json!({"parity": if n % 2 == 0 { "even" } else { "odd" }});
        cluster.create(object).await.unwrap();
    }
    let kind = cluster.kind("cm");
    for (selector, expected) in [("", 7), ("parity=odd", 3)] {
        let mut options =
            ListOptions { limit: 2, label: LabelSelector::parse(selector).unwrap(), ..ListOptions::default() };
        let mut names = Vec::new();
        loop {
            let page = cluster.registry.list(&kind, Some("default"), &options).await.unwrap();
            assert!(page.items.len() <= 2);
            if names.is_empty() && selector.is_empty() {
                assert_eq!(page.remaining, Some(5));
            }
            names.extend(page.items.iter().map(|item| meta::name(item).to_owned()));
            let _ = cluster.create(config_map("c0a", json!({}))).await;
            if page.continue_token.is_empty() {
                break;
            }
            options.continue_token = page.continue_token;
        }
        assert_eq!(names.len(), expected, "{names:?}");
        let _ = cluster.delete("cm", "c0a", DeleteOptions::default()).await;
    }
    let one = ListOptions { field: FieldSelector::parse(&kind, "metadata.name=c3").unwrap(), ..ListOptions::default() };
    assert_eq!(cluster.registry.list(&kind, Some("default"), &one).await.unwrap().items.len(), 1);
    assert_eq!(cluster.registry.list(&kind, None, &one).await.unwrap().items.len(), 1);
    let broken = ListOptions { continue_token: "xx".to_owned(), ..ListOptions::default() };
    assert_eq!(code(cluster.registry.list(&kind, None, &broken).await), 400);
    let exact = ListOptions {
        resource_version: "1".to_owned(),
        version_match: Some(VersionMatch::Exact),
        ..ListOptions::default()
    };
    assert_eq!(cluster.registry.list(&kind, None, &exact).await.unwrap().items.len(), 0);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_can_continue_after_its_first_page_is_outdated() {
    let cluster = Cluster::start().await;
    for name in ["a", "b", "c"] {
        cluster.create(config_map(name, json!({}))).await.unwrap();
    }
    let (kind, mut options) = (cluster.kind("cm"), ListOptions { limit: 1, ..ListOptions::default() });
    let first = cluster.registry.list(&kind, Some("default"), &options).await.unwrap();
    options.continue_token = first.continue_token;
    cluster.create(config_map("d", json!({}))).await.unwrap();
    cluster.registry.store().compact(cluster.store_revision()).await.unwrap();
    assert_eq!(code(cluster.registry.list(&kind, Some("default"), &options).await), 410);
    options.continue_token = continue_now(&options.continue_token).unwrap();
    let mut names = Vec::new();
    while !options.continue_token.is_empty() {
        let page = cluster.registry.list(&kind, Some("default"), &options).await.unwrap();
        names.extend(page.items.iter().map(|item| meta::name(item).to_owned()));
        options.continue_token = page.continue_token;
    }
    assert_eq!(names, ["b", "c", "d"]);
    assert_eq!(continue_now("xx"), None);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_reports_objects_that_start_and_stop_matching() {
    let cluster = Cluster::start().await;
    let kind = cluster.kind("cm");
    let before = cluster.store_revision();
    let options = WatchOptions {
        label: LabelSelector::parse("on=yes").unwrap(),
        resource_version: before.to_string(),
        ..WatchOptions::default()
    };
    let mut watch = cluster.registry.watch(&kind, Some("default"), &options).await.unwrap();
    cluster.create(config_map("a", json!({"n": "1"}))).await.unwrap();
    cluster.patch("cm", "a", json!({"metadata": {"labels": {"on": "yes"}}})).await.unwrap();
    let changed = cluster.patch("cm", "a", json!({"data": {"n": "2"}})).await.unwrap();
    let off = cluster.patch("cm", "a", json!({"metadata": {"labels": {"on": "no"}}})).await.unwrap();
    assert!(matches!(next(&mut watch).await, ObjectEvent::Added(cm) if cm["data"]["n"] == "1"));
    assert_eq!(next(&mut watch).await, ObjectEvent::Modified(changed.clone()));
    let ObjectEvent::Deleted(last) = next(&mut watch).await else { panic!("it left the selection") };
    assert_eq!(last["data"], changed["data"]);
    assert_eq!(meta::label(&last, "on"), Some("yes"), "the last state that matched");
    assert_eq!(meta::resource_version(&last), meta::resource_version(&off), "at the revision it left");

    // A watch-list sends the existing objects, then a bookmark, then the changes.
    let options = WatchOptions { send_initial_events: true, bookmarks: true, ..WatchOptions::default() };
    let mut watch = cluster.registry.watch(&kind, Some("default"), &options).await.unwrap();
    assert_eq!(next(&mut watch).await, ObjectEvent::Added(off.clone()));
    let ObjectEvent::Bookmark(end) = next(&mut watch).await else { panic!("the end of the initial events") };
    assert_eq!(meta::annotation(&end, INITIAL_EVENTS_END), Some("true"));
    cluster.delete("cm", "a", DeleteOptions::default()).await.unwrap();
    let ObjectEvent::Deleted(gone) = next(&mut watch).await else { panic!("the deletion") };
    assert!(meta::resource_version(&gone) > meta::resource_version(&off));

    cluster.store.compact(cluster.store_revision()).await.unwrap();
    let old = WatchOptions { resource_version: before.to_string(), ..WatchOptions::default() };
    assert_eq!(code(cluster.registry.watch(&kind, None, &old).await.map(|_| ())), 410);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_watch_reports_only_that_nodes_pods() {
    let cluster = Cluster::start().await;
    let kind = cluster.kind("pod");
    let field = FieldSelector::parse(&kind, "spec.nodeName=n1").unwrap();
    let resource_version = cluster.store_revision().to_string();
    let options = WatchOptions { field: field.clone(), resource_version, ..WatchOptions::default() };
    let mut watch = cluster.registry.watch(&kind, None, &options).await.unwrap();
    for (name, node) in [("other", "n2"), ("own", "n1")] {
        cluster.create(pod(name)).await.unwrap();
        cluster.bind(name, "", node).await.unwrap();
    }
    let of_node = ListOptions { field, ..ListOptions::default() };
    let listed = cluster.registry.list(&kind, None, &of_node).await.unwrap().items;
    assert_eq!(listed.iter().map(meta::name).collect::<Vec<_>>(), ["own"]);
    let now = || DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    for name in ["other", "own"] {
        cluster.delete("pod", name, now()).await.unwrap();
    }
    assert_eq!(next(&mut watch).await, ObjectEvent::Added(listed[0].clone()));
    assert!(matches!(next(&mut watch).await, ObjectEvent::Deleted(pod) if meta::name(&pod) == "own"));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_is_bound_once_and_only_the_intended_pod() {
    let cluster = Cluster::start().await;
    let labels = json!({"topology.kubernetes.io/zone": "z1", "other": "x"});
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1", "labels": labels}});
    cluster.create(node).await.unwrap();
    let created = cluster.create(pod("a")).await.unwrap();
    cluster.create(pod("b")).await.unwrap();
    let binding = |name: &str, uid: &str| Binding {
        namespace: "default".to_owned(),
        name: name.to_owned(),
        uid: uid.to_owned(),
        node: "n1".to_owned(),
        metadata: json!({"annotations": {"gpu": "2"}}),
    };
    let answers = cluster
        .registry
        .bind_many(vec![binding("a", meta::uid(&created)), binding("b", "another"), binding("nope", "")])
        .await;
    assert!(answers[0].is_ok());
    assert_eq!(answers[1].as_ref().unwrap_err().http_code(), 409);
    assert_eq!(answers[2].as_ref().unwrap_err().message, "pods \"nope\" not found");
    let bound = cluster.get("pod", "a").await.unwrap();
    assert_eq!(bound["spec"]["nodeName"], "n1");
    let told = json!({"app": "web", "topology.kubernetes.io/zone": "z1"});
    assert_eq!((&bound["metadata"]["labels"], &bound["metadata"]["annotations"]["gpu"]), (&told, &json!("2")));
    let mut placed = pod("placed");
    placed["spec"]["nodeName"] = "n1".into();
    assert_eq!(cluster.create(placed).await.unwrap()["metadata"]["labels"], told);
    cluster.bind("b", "", "n1").await.unwrap();
    assert_eq!(cluster.get("pod", "b").await.unwrap()["metadata"]["labels"], told);
    let scheduled = bound["status"]["conditions"].as_array().unwrap();
    assert!(scheduled.iter().any(|c| c["type"] == "PodScheduled" && c["status"] == "True"));
    let again = cluster.bind("a", "", "n2").await.unwrap_err();
    assert!(again.message.ends_with("pod a is already assigned to node \"n1\""), "{}", again.message);
    let mut gated = pod("gated");
    gated["spec"]["schedulingGates"] = json!([{"name": "example.org/wait"}]);
    cluster.create(gated).await.unwrap();
    assert_eq!(code(cluster.bind("gated", "", "n1").await), 409, "whatever scheduler thinks that it may");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statuses_are_batched_and_unchanged_ones_skipped() {
    let cluster = Cluster::start().await;
    let created = cluster.create(pod("a")).await.unwrap();
    let kind = cluster.kind("pod");
    let report = |uid: &str, phase: &str| StatusReport {
        namespace: "default".to_owned(),
        name: "a".to_owned(),
        uid: uid.to_owned(),
        status: json!({"phase": phase}),
    };
    let reports = vec![report(meta::uid(&created), "Running"), report("another", "Failed")];
    let answers = cluster.registry.update_status_many(&kind, reports).await;
    assert_eq!(answers[0].as_ref().unwrap()["status"]["phase"], "Running");
    assert_eq!(answers[1].as_ref().unwrap_err().http_code(), 409);
    let revision = cluster.store_revision();
    let answers = cluster.registry.update_status_many(&kind, vec![report(meta::uid(&created), "Running")]).await;
    assert!(answers[0].is_ok());
    assert_eq!(cluster.store_revision(), revision);
    // Of two reports about one object in one call, the later one wins.
    let uid = meta::uid(&created);
    let answers =
        cluster.registry.update_status_many(&kind, vec![report(uid, "Pending"), report(uid, "Succeeded")]).await;
    assert!(answers.iter().all(Result::is_ok));
    assert_eq!(cluster.get("pod", "a").await.unwrap()["status"]["phase"], "Succeeded");

    let late = cluster.registry.update_status_many(&kind, vec![report(uid, "Running")]).await;
    assert_eq!(late[0].as_ref().unwrap()["status"]["phase"], "Succeeded", "an ended pod stays ended");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn informer_reaches_current_state_after_compaction() {
    let cluster = Cluster::start().await;
    cluster.create(config_map("early", json!({}))).await.unwrap();
    let options = InformerOptions { namespace: Some("default".to_owned()), ..InformerOptions::default() };
    let (informer, mut events) = Informer::<ConfigMap>::start(&cluster.registry, options);
    timeout(WAIT, informer.synced()).await.unwrap();
    assert!(informer.get("default/early").is_some());
    let mut seen = Vec::new();
    for n in 0..50 {
        cluster.create(config_map(&format!("c{n}"), json!({}))).await.unwrap();
    }
    cluster.delete("cm", "early", DeleteOptions::default()).await.unwrap();
    cluster.store.compact(cluster.store_revision()).await.unwrap();
    cluster.create(config_map("last", json!({}))).await.unwrap();
    timeout(WAIT, async {
        while !(seen.contains(&"last".to_owned()) && seen.contains(&"-early".to_owned())) {
            match events.recv().await.unwrap() {
                InformerEvent::Applied { new, .. } => seen.push(new.metadata.name.clone().unwrap()),
                InformerEvent::Deleted(old) => seen.push(format!("-{}", old.metadata.name.clone().unwrap())),
                InformerEvent::Resynced => {}
            }
        }
    })
    .await
    .unwrap();
    assert_eq!(informer.len(), 51);
    assert!(informer.get("default/early").is_none());
    for n in 0..50 {
        assert!(seen.contains(&format!("c{n}")), "c{n} in {seen:?}");
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_events_are_counted_in_one_object() {
    let cluster = Cluster::start().await;
    let created = cluster.create(pod("a")).await.unwrap();
    let recorder = Recorder::start(cluster.registry.clone());
    let about = ObjectRef::of(&created);
    for _ in 0..3 {
        recorder.record(&about, EventType::Warning, "BackOff", "restarting \"web\"\n", "kubelet");
    }
    recorder.record(&about, EventType::Normal, "Started", "started", "kubelet");
    let kind = cluster.kind("events");
    let field = FieldSelector::parse(&kind, "involvedObject.name=a").unwrap();
    let list = ListOptions { field, ..ListOptions::default() };
    let events = timeout(WAIT, async {
        loop {
            let events = cluster.registry.list(&kind, Some("default"), &list).await.unwrap().items;
            if events.len() == 2 && events.iter().any(|event| event["count"] == 3) {
                return events;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .unwrap();
    let repeated = events.iter().find(|event| event["count"] == 3).unwrap();
    assert_eq!(repeated["reason"], "BackOff");
    let reasons: Vec<_> = events.iter().map(|event| event["reason"].clone()).collect();
    assert_eq!(reasons, ["BackOff", "Started"], "a list is in the order in which they happened");
    assert_eq!(repeated["involvedObject"]["uid"], meta::uid(&created));
    assert_eq!(recorder.dropped(), 0);

    // A new leader's recorder has none of the previous one's state, but continues the counts.
    drop(recorder);
    let next = Recorder::start(cluster.registry.clone());
    next.record(&about, EventType::Warning, "BackOff", "restarting \"web\"\n", "kubelet");
    timeout(WAIT, async {
        loop {
            let events = cluster.registry.list(&kind, Some("default"), &list).await.unwrap().items;
            assert_eq!(events.len(), 2);
            if events.iter().any(|event| event["count"] == 4) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .unwrap();
    cluster.end().await;
}

#[tokio::test]
async fn pending_events_are_flushed_when_recorders_are_dropped() {
    let cluster = Cluster::start().await;
    let about = ObjectRef::of(&cluster.create(pod("a")).await.unwrap());
    Recorder::start(cluster.registry.clone()).record(&about, EventType::Normal, "Started", "started", "kubelet");
    let (kind, list) = (cluster.kind("events"), ListOptions::local());
    let told = async {
        while cluster.registry.list(&kind, Some("default"), &list).await.unwrap().items.is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(WAIT, told).await.unwrap();
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_for_many_objects_share_one_log_entry() {
    let cluster = Cluster::start().await;
    let recorder = Recorder::start(cluster.registry.clone());
    let told = ["a", "b"].map(|name| {
        let [api_version, kind, namespace] = ["v1", "Pod", "default"].map(str::to_owned);
        let about = ObjectRef { api_version, kind, namespace, name: name.to_owned(), ..ObjectRef::default() };
        (about, format!("{name} has a node"))
    });
    let before = cluster.store.status().applied_index;
    recorder.record_once(told.into(), EventType::Normal, "Scheduled", "default-scheduler");
    let (kind, list) = (cluster.kind("events"), ListOptions::local());
    let events = timeout(WAIT, async {
        loop {
            let events = cluster.registry.list(&kind, Some("default"), &list).await.unwrap().items;
            if events.len() == 2 {
                return events;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .unwrap();
    assert_eq!(cluster.store.status().applied_index, before + 1);
    let said: Vec<_> = events.iter().map(|event| (&event["message"], &event["count"])).collect();
    assert_eq!(said, [(&json!("a has a node"), &json!(1)), (&json!("b has a node"), &json!(1))]);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_history_is_kept_on_its_controlling_owner() {
    let cluster = Cluster::start().await;
    let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": {
        "metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "nginx"}]}}});
    let mut owners = Value::Null;
    for (kind, name) in [("Deployment", "web"), ("ReplicaSet", "web-1")] {
        let mut metadata = json!({"name": name});
        if owners.is_array() {
            metadata["ownerReferences"] = owners;
        }
        let object = json!({"apiVersion": "apps/v1", "kind": kind, "metadata": metadata, "spec": spec});
        let uid = meta::uid(&cluster.create(object).await.unwrap()).to_owned();
        owners = json!([{"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": uid, "controller": true}]);
    }
    let mut own = pod("web-1-x");
    own["metadata"]["ownerReferences"] = owners;
    let own: Pod = serde_json::from_value(cluster.create(own).await.unwrap()).unwrap();
    let recorder = Recorder::start(cluster.registry.clone());
    // The last one is recorded twice.
    for restart in (0..22).chain([21]) {
        recorder.remember(&own, "ContainerRestarted", &format!("restart {restart}"), "kubelet");
    }
    let label = LabelSelector::parse(HISTORY).unwrap();
    let (kind, list) = (cluster.kind("events"), ListOptions { label, ..ListOptions::default() });
    let events = timeout(WAIT, async {
        loop {
            let events = cluster.registry.list(&kind, Some("default"), &list).await.unwrap().items;
            if events.last().is_some_and(|event| event["count"] == 2) {
                return events;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .unwrap();
    assert_eq!((events.len(), &events[0]["message"]), (20, &json!("restart 2")), "the oldest go");
    assert_eq!(
        (&events[0]["involvedObject"]["name"], &events[0]["related"]["name"]),
        (&json!("web"), &json!("web-1-x"))
    );
    assert!(cluster.registry.remembers(&events[0]).await);
    cluster.delete("deploy", "web", DeleteOptions::default()).await.unwrap();
    assert!(!cluster.registry.remembers(&events[0]).await, "it goes as other events do");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scale_is_a_view_of_the_replicas() {
    let cluster = Cluster::start().await;
    cluster
        .create(json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
            "spec": {"replicas": 2, "selector": {"matchLabels": {"a": "b"}}, "template": {
                "metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "nginx"}]}}},
        }))
        .await
        .unwrap();
    let kind = cluster.kind("deploy");
    let scale = cluster.registry.scale(&kind, Some("default"), "web").await.unwrap();
    assert_eq!((&scale["spec"]["replicas"], &scale["status"]["selector"]), (&json!(2), &json!("a=b")));
    let patch = |replicas: i64| Patch::Merge(json!({"spec": {"replicas": replicas}}));
    let options = WriteOptions::default();
    let registry = &cluster.registry;
    let scaled = registry.patch(&kind, Some("default"), "web", Some("scale"), &patch(5), &options).await.unwrap();
    assert_eq!((&scaled["kind"], &scaled["spec"]["replicas"]), (&json!("Scale"), &json!(5)));
    let target = cluster.get("deploy", "web").await.unwrap();
    assert_eq!((&target["spec"]["replicas"], meta::generation(&target)), (&json!(5), 2));
    let negative = registry.patch(&kind, Some("default"), "web", Some("scale"), &patch(-1), &options).await;
    assert_eq!(
        negative.unwrap_err().message,
        "Scale.autoscaling \"web\" is invalid: spec.replicas: Invalid value: -1: must be greater than or equal to 0"
    );
    // A number too large for the field would make the Deployment unreadable.
    let revision = cluster.store_revision();
    let mut huge = scale.clone();
    huge["spec"]["replicas"] = (1_i64 << 31).into();
    let replaced = registry.update(&kind, Some("default"), "web", Some("scale"), huge, &options).await;
    let patched = registry.patch(&kind, Some("default"), "web", Some("scale"), &patch(1 << 31), &options).await;
    for (refused, code) in [(replaced.unwrap_err(), 400), (patched.unwrap_err(), 422)] {
        let why = "cannot unmarshal number 2147483648 into Go struct field ScaleSpec.spec.replicas of type int32";
        assert!(refused.http_code() == code && refused.message.contains(why), "{refused}");
    }
    assert_eq!(cluster.store_revision(), revision);
    let stale = registry.update(&kind, Some("default"), "web", Some("scale"), scale, &options).await;
    assert_eq!(code(stale), 409);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patch_producing_an_invalid_object_is_blamed_in_the_error() {
    let cluster = Cluster::start().await;
    let labels = json!({"a": "b"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "nginx"}]}});
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec});
    cluster.create(web).await.unwrap();
    let kind = cluster.kind("deploy");
    let strict = WriteOptions { field_validation: FieldValidation::Strict, ..WriteOptions::default() };
    let refused = async |media_type: &str, patch: Value| {
        let patch = phalanx_api::parse_patch(media_type, patch.to_string().as_bytes()).unwrap();
        let patched = cluster.registry.patch(&kind, Some("default"), "web", None, &patch, &strict).await;
        let refused = patched.unwrap_err();
        let causes = &refused.details.as_ref().unwrap().causes;
        assert_eq!((refused.code, refused.reason, causes.len()), (422, Some(Reason::Invalid), 1), "{media_type}");
        assert_eq!((&*causes[0].reason, &*causes[0].field), ("FieldValueInvalid", "patch"));
        refused.message
    };
    let said = |why: &str| format!(" \"\" is invalid: patch: Invalid value: \"\": {why}");
    let typed = "json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32";
    let (merge, strategic) = ("application/merge-patch+json", "application/strategic-merge-patch+json");
    for media_type in [merge, strategic] {
        assert_eq!(refused(media_type, json!({"spec": {"replicas": "abc"}})).await, said(typed));
        let unknown = "strict decoding error: unknown field \"spec.replica\"";
        assert_eq!(refused(media_type, json!({"spec": {"replica": 1}})).await, said(unknown));
    }
    let operation = json!([{"op": "replace", "path": "/spec/replicas", "value": "abc"}]);
    assert_eq!(refused("application/json-patch+json", operation).await, said(typed));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admission_of_new_object_depends_on_other_objects() {
    let cluster = Cluster::start().await;
    let mut robot = pod("r");
    robot["spec"]["serviceAccountName"] = "robot".into();
    let refused = cluster.create(robot.clone()).await.unwrap_err();
    assert_eq!(
        refused.message,
        "pods \"r\" is forbidden: error looking up service account default/robot: serviceaccount \"robot\" not found"
    );
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot"}, "imagePullSecrets": [{"name": "s"}]});
    cluster.create(account).await.unwrap();
    let made = cluster.create(robot).await.unwrap();
    assert_eq!(made["spec"]["imagePullSecrets"], json!([{"name": "s"}]));
    let mount = &made["spec"]["containers"][0]["volumeMounts"][0];
    assert_eq!(mount["mountPath"], "/var/run/secrets/kubernetes.io/serviceaccount");
    assert_eq!(made["spec"]["volumes"][0]["name"], mount["name"]);
    let mut plain = pod("p");
    plain["spec"]["automountServiceAccountToken"] = false.into();
    assert!(cluster.create(plain).await.unwrap()["spec"].get("volumes").is_none());

    let mut fast = pod("f");
    fast["spec"]["runtimeClassName"] = "fast".into();
    let refused = cluster.create(fast.clone()).await.unwrap_err();
    assert_eq!(refused.message, "pods \"f\" is forbidden: pod rejected: RuntimeClass \"fast\" not found");
    let class = json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "fast"}, "handler": "process",
        "overhead": {"podFixed": {"cpu": "10m"}}});
    cluster.create(class).await.unwrap();
    assert_eq!(cluster.create(fast).await.unwrap()["spec"]["overhead"], json!({"cpu": "10m"}));

    // A token is valid while its account and its pod exist.
    let order = TokenOrder { pod: Some(("r".to_owned(), String::new())), ..TokenOrder::default() };
    let registry = &cluster.registry;
    let token = registry.issue_token("default", "robot", &order).await.unwrap().token;
    let user = AccountUser { namespace: "default".to_owned(), name: "robot".to_owned() };
    assert_eq!(registry.authenticate(&token).await.unwrap(), user);
    assert_eq!(code(registry.issue_token("default", "default", &order).await), 404, "no such account yet");
    let ties = registry.bearer(&token, &[]).await.unwrap().ties();
    cluster.delete("pods", "r", DeleteOptions::default()).await.unwrap();
    assert_eq!(code(registry.authenticate(&token).await), 401);
    let [account, ended] = &ties[..] else { panic!("an account and its pod, and not {ties:?}") };
    assert!(registry.is_there(account).await.unwrap() && !registry.is_there(ended).await.unwrap());
    // The same holds for its Secret.
    cluster.create(json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "end"}})).await.unwrap();
    let bound = |kind: &str| json!({"spec": {"boundObjectRef": {"kind": kind, "apiVersion": "v1", "name": "end"}}});
    let given = registry.token_request("default", "robot", &bound("Secret")).await.unwrap();
    let token = given["status"]["token"].as_str().unwrap();
    assert_eq!(registry.authenticate(token).await.unwrap(), user);
    cluster.delete("secrets", "end", DeleteOptions::default()).await.unwrap();
    assert_eq!(code(registry.authenticate(token).await), 401);
    assert_eq!(code(registry.token_request("default", "robot", &bound("Node")).await), 404);
    assert_eq!(code(registry.token_request("default", "robot", &bound("ConfigMap")).await), 422);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_events_share_one_log_entry_with_individual_results() {
    let cluster = Cluster::start().await;
    let event = |name: &str, namespace: &str| {
        let about = json!({"kind": "Pod", "name": "a", "namespace": namespace});
        let object = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": {"name": name, "namespace": namespace},
            "involvedObject": about, "reason": "Scheduled", "type": "Normal",
        });
        (object, WriteOptions::default())
    };
    let before = cluster.store.status().applied_index;
    let objects = vec![event("a", "default"), event("b", "nowhere"), event("a", "default"), event("c", "default")];
    let answers = cluster.registry.create_many(&cluster.kind("events"), objects).await;
    let codes: Vec<_> = answers.into_iter().map(|answer| answer.err().map(|status| status.http_code())).collect();
    assert_eq!(codes, [None, Some(404), Some(409), None]);
    assert_eq!(cluster.store.status().applied_index, before + 1);
    assert!(cluster.get("events", "c").await.is_ok());
    cluster.end().await;
}
