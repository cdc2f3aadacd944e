//! Interactions between kinds, and objects that two kinds share.

use serde_json::{Value, json};

use super::{Cluster, code, config_map, pod};
use crate::*;
use phalanx_api::{Patch, Status, meta};
use phalanx_store::Txn;

fn class(name: &str, value: i64) -> Value {
    json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name}, "value": value})
}

async fn make(cluster: &Cluster, object: Value) -> Result<Object, Status> {
    let kind = cluster.registry.kind_of(&object).unwrap();
    let user = WriteOptions { by_user: true, ..WriteOptions::default() };
    cluster.registry.create(&kind, kind.namespaced.then_some("default"), object, &user).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn classes_and_limit_ranges_apply_to_new_pods() {
    let cluster = Cluster::start().await;
    let mut wanted = pod("a");
    wanted["spec"]["priorityClassName"] = "high".into();
    let refusal = make(&cluster, wanted.clone()).await.unwrap_err();
    assert_eq!(refusal.message, "pods \"a\" is forbidden: no PriorityClass with name high was found");
    let mut high = class("high", 7);
    high["preemptionPolicy"] = "Never".into();
    make(&cluster, high).await.unwrap();
    let made = make(&cluster, wanted).await.unwrap();
    assert_eq!((&made["spec"]["priority"], &made["spec"]["preemptionPolicy"]), (&json!(7), &json!("Never")));
    assert_eq!(code(make(&cluster, class("system-mine", 7)).await), 422, "such names are the system's");

    let mut everybody = class("everybody", 3);
    everybody["globalDefault"] = true.into();
    make(&cluster, everybody.clone()).await.unwrap();
    let made = make(&cluster, pod("b")).await.unwrap();
    assert_eq!((&made["spec"]["priority"], &made["spec"]["priorityClassName"]), (&json!(3), &json!("everybody")));
    meta::set_text(&mut everybody, "name", "other");
    assert_eq!(code(make(&cluster, everybody).await), 403, "one at most is everybody's");
    let classes = cluster.kind("priorityclasses");
    cluster.registry.delete(&classes, None, "everybody", &DeleteOptions::default()).await.unwrap();
    assert_eq!(make(&cluster, pod("e")).await.unwrap()["spec"]["priority"], 0, "the class is gone");

    let limit = json!({"type": "Container", "max": {"cpu": "2"}, "default": {"cpu": "1", "memory": "1Gi"}});
    make(
        &cluster,
        json!({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "l"}, "spec": {"limits": [limit]}}),
    )
    .await
    .unwrap();
    let made = make(&cluster, pod("c")).await.unwrap();
    let amounts = json!({"cpu": "1", "memory": "1Gi"});
    assert_eq!(made["spec"]["containers"][0]["resources"], json!({"limits": amounts, "requests": amounts}));
    assert_eq!(made["status"]["qosClass"], "Guaranteed");
    let mut greedy = pod("d");
    greedy["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "3"}});
    let refusal = make(&cluster, greedy.clone()).await.unwrap_err();
    assert!(refusal.message.ends_with("maximum cpu usage per Container is 2, but limit is 3"), "{refusal}");
    let more = Patch::Merge(json!({"spec": {"limits": [{"type": "Container", "max": {"cpu": "4"}}]}}));
    let (ranges, options) = (cluster.kind("limitranges"), WriteOptions::default());
    cluster.registry.patch(&ranges, Some("default"), "l", None, &more, &options).await.unwrap();
    make(&cluster, greedy).await.expect("a range that changes counts at once");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claim_expands_only_if_its_class_allows_it() {
    let cluster = Cluster::start().await;
    let (registry, options) = (&cluster.registry, WriteOptions::default());
    for (name, grows) in [("fixed", false), ("elastic", true)] {
        let about = json!({"name": name});
        let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": about, "provisioner": "x.org/x",
            "allowVolumeExpansion": grows});
        make(&cluster, class).await.unwrap();
        let asking = |size: &str| json!({"resources": {"requests": {"storage": size}}});
        let mut spec = asking("1Gi");
        (spec["accessModes"], spec["storageClassName"]) = (json!(["ReadWriteOnce"]), json!(name));
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": about, "spec": spec});
        let mut claim = make(&cluster, claim).await.unwrap();
        let kind = registry.kind_of(&claim).unwrap();
        claim["status"]["phase"] = "Bound".into();
        registry.update(&kind, Some("default"), name, Some("status"), claim, &options).await.unwrap();
        let more = Patch::Merge(json!({"spec": asking("2Gi")}));
        match registry.patch(&kind, Some("default"), name, None, &more, &options).await {
            Ok(grown) => assert!(grows && grown["spec"]["resources"]["requests"]["storage"] == "2Gi", "{grown}"),
            Err(refusal) => assert!(!grows && refusal.message.ends_with("must support resize"), "{refusal}"),
        }
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dry_run_objects_do_not_affect_admission() {
    let cluster = Cluster::start().await;
    let registry = &cluster.registry;
    let dry = WriteOptions { by_user: true, dry_run: true, ..WriteOptions::default() };
    let object =
        |kind: &str, spec: Value| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "a"}, "spec": spec});
    let mut everybody = class("everybody", 3);
    everybody["globalDefault"] = true.into();
    let service = object("Service", json!({"clusterIP": "10.96.0.9", "ports": [{"port": 80}]}));
    let before = registry.store().revision();
    for tried in [
        object("LimitRange", json!({"limits": [{"type": "Container", "max": {"cpu": "1"}}]})),
        object("ResourceQuota", json!({"hard": {"pods": "0"}})),
        everybody,
        service.clone(),
    ] {
        let kind = registry.kind_of(&tried).unwrap();
        registry.create(&kind, kind.namespaced.then_some("default"), tried, &dry).await.unwrap();
    }
    assert_eq!(registry.store().revision(), before, "nothing is written");
    let mut greedy = pod("b");
    greedy["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "3"}});
    assert_eq!(make(&cluster, greedy).await.unwrap()["spec"]["priority"], 0);
    assert_eq!(make(&cluster, service).await.unwrap()["spec"]["clusterIP"], "10.96.0.9");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_of_a_kind_share_their_objects() {
    let cluster = Cluster::start().await;
    let (registry, options) = (&cluster.registry, ListOptions::default());
    let kind = |group: &str, version: &str, kind: &str| registry.kinds().by_kind(group, version, kind).unwrap().clone();
    let [old, new] = ["v1", "v2"].map(|version| kind("autoscaling", version, "HorizontalPodAutoscaler"));
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let made = make(
        &cluster,
        json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"},
            "spec": {"maxReplicas": 5, "targetCPUUtilizationPercentage": 50, "scaleTargetRef": target}}),
    );
    assert_eq!(made.await.unwrap()["apiVersion"], "autoscaling/v1");
    let mut seen = registry.get(&new, Some("default"), "a").await.unwrap();
    assert_eq!((&seen["apiVersion"], &seen["kind"]), (&json!("autoscaling/v2"), &json!("HorizontalPodAutoscaler")));
    assert_eq!(seen["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 50);
    seen["spec"]["maxReplicas"] = 9.into();
    registry.update(&new, Some("default"), "a", None, seen, &WriteOptions::default()).await.unwrap();
    let listed = registry.list(&old, None, &options).await.unwrap().items;
    assert_eq!((listed.len(), &listed[0]["spec"]["maxReplicas"]), (1, &json!(9)));
    assert_eq!(listed[0]["spec"]["targetCPUUtilizationPercentage"], 50);

    make(
        &cluster,
        json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": "e"}, "message": "told",
        "involvedObject": {"kind": "Pod", "name": "p", "namespace": "default"}, "reason": "R", "type": "Normal"}),
    )
    .await
    .unwrap();
    let events = registry.list(&kind("events.k8s.io", "v1", "Event"), None, &options).await.unwrap().items;
    assert_eq!((events[0]["note"].as_str(), events[0]["regarding"]["name"].as_str()), (Some("told"), Some("p")));
    let parts = registry.list(&kind("", "v1", "ComponentStatus"), None, &options).await.unwrap().items;
    assert!(parts.len() == 3 && parts.iter().all(|part| part["conditions"][0]["status"] == "True"), "{parts:?}");
    cluster.end().await;
}

/// A guard that allows writing only pods, as for a node.
struct PodsAlone;

impl Guard for PodsAlone {
    fn write(&self, write: &Write<'_>) -> Result<(), String> {
        if write.kind.is("", "Pod") { Ok(()) } else { Err("it is no pod".to_owned()) }
    }

    fn token(&self, _order: &TokenOrder, _pod: Option<&Object>) -> Result<(), String> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undecodable_object_is_never_stored() {
    let cluster = Cluster::start().await;
    let revision = |name: &str, levels: usize| {
        let data = (0..levels).fold(json!({}), |below, _| json!({"a": below}));
        json!({"apiVersion": "apps/v1", "kind": "ControllerRevision", "metadata": {"name": name}, "data": data, "revision": 1})
    };
    make(&cluster, revision("shallow", 60)).await.unwrap();
    assert!(cluster.get("controllerrevisions", "shallow").await.is_ok());
    // The object alone could be decoded, but not with its `managedFields`.
    assert_eq!(code(make(&cluster, revision("deep", 124)).await), 400);
    assert_eq!(code(cluster.get("controllerrevisions", "deep").await), 404);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_is_evicted_only_if_its_budget_allows_it() {
    let cluster = Cluster::start().await;
    let (registry, pods) = (&cluster.registry, cluster.kind("pods"));
    let ready = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    for name in ["a", "b"] {
        let mut pod = cluster.create(pod(name)).await.unwrap();
        pod["status"] = ready.clone();
        registry.update(&pods, Some("default"), name, Some("status"), pod, &WriteOptions::default()).await.unwrap();
    }
    make(
        &cluster,
        json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "web"},
        "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}}),
    )
    .await
    .unwrap();
    let evict = |name: &'static str| {
        let (registry, pods) = (registry.clone(), pods.clone());
        async move { registry.evict(&pods, "default", name, &DeleteOptions::default()).await }
    };
    // A dry run does not consume the budget.
    let node = registry.guarded(Arc::new(PodsAlone));
    let dry = DeleteOptions { dry_run: true, ..DeleteOptions::default() };
    for name in ["a", "b"] {
        node.evict(&pods, "default", name, &dry).await.unwrap();
    }
    let other = DeleteOptions { uid: Some("other".to_owned()), ..DeleteOptions::default() };
    assert_eq!(code(registry.evict(&pods, "default", "a", &other).await), 409, "nor who means another pod");
    // Of two concurrent evictions, only one succeeds.
    let (one, other) = tokio::join!(evict("a"), evict("b"));
    let gone = [&one, &other].into_iter().flatten().map(Deleted::object);
    let told = gone.map(|pod| pod["status"]["conditions"].to_string().contains("EvictionByEvictionAPI"));
    assert_eq!(told.collect::<Vec<_>>(), [true], "who sees it end knows why");
    let refusal = [one, other].into_iter().filter_map(Result::err).collect::<Vec<_>>();
    assert_eq!(refusal.len(), 1);
    assert_eq!((refusal[0].http_code(), refusal[0].details.as_ref().unwrap().causes.len()), (429, 1));
    assert_eq!(refusal[0].message, "Cannot evict pod as it would violate the pod's disruption budget.");
    cluster.end().await;
}

/// Defines widgets in two versions with this schema, and accepts the definition as its controller would.
pub(crate) async fn define_widgets(cluster: &Cluster, schema: Value) -> Object {
    let names = json!({"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList"});
    let version = |name: &str| json!({"name": name, "served": true, "storage": name == "v1", "schema": {"openAPIV3Schema": schema}});
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "widgets.example.org"},
        "spec": {"group": "example.org", "scope": "Namespaced", "names": names, "versions": [version("v1"), version("v2")]},
    });
    let mut definition = cluster.create(definition).await.unwrap();
    definition["status"]["acceptedNames"] = names;
    definition["status"]["conditions"] = json!([{"type": "Established", "status": "True"}]);
    let (kind, options) = (cluster.kind("crd"), WriteOptions::default());
    cluster.registry.update(&kind, None, "widgets.example.org", Some("status"), definition, &options).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expected_pod_count_is_controller_scale_including_custom_kinds() {
    let cluster = Cluster::start().await;
    let open = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let mut definition = define_widgets(&cluster, json!({"type": "object", "properties": {"spec": open}})).await;
    let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"});
    definition["spec"]["versions"][0]["subresources"] = json!({"scale": scale});
    let (kind, options) = (cluster.kind("crd"), WriteOptions::default());
    cluster.registry.update(&kind, None, "widgets.example.org", None, definition, &options).await.unwrap();
    let widget =
        json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": {"size": 5}});
    let widget = make(&cluster, widget).await.unwrap();
    let template = json!({"metadata": {"labels": {"app": "web"}}, "spec": pod("p")["spec"]});
    let spec = json!({"selector": {"matchLabels": {"app": "web"}}, "template": template});
    let daemon = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "d"}, "spec": spec});
    let daemon = make(&cluster, daemon).await.unwrap();
    let mut owners = Owners::default();
    for owner in [&widget, &widget, &daemon, &daemon, &daemon, &Value::Null] {
        let (name, uid) = (meta::name(owner), meta::uid(owner));
        owners.add(uid, || json!({"apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": name, "uid": uid}));
    }
    assert_eq!(cluster.registry.wanted_pods("default", &owners).await.unwrap(), 5 + 3 + 1);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_violation_in_unchanged_field_is_a_warning() {
    let cluster = Cluster::start().await;
    let spec = json!({"type": "object", "properties": {"size": {"type": "integer"}, "color": {"type": "string"}}});
    let mut definition = define_widgets(&cluster, json!({"type": "object", "properties": {"spec": spec}})).await;
    let widget =
        json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": {"size": 9}});
    make(&cluster, widget.clone()).await.unwrap();
    let size =
        &mut definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["size"];
    size["x-kubernetes-validations"] = json!([{"rule": "self < 5", "message": "too large"}]);
    let (definitions, options) = (cluster.kind("crd"), WriteOptions::default());
    cluster.registry.update(&definitions, None, "widgets.example.org", None, definition, &options).await.unwrap();

    let registry = cluster.registry.asked_by(json!({"username": "ann"}));
    let kind = registry.kind_of(&widget).unwrap();
    let change = async |spec: Value| {
        let patch = Patch::Merge(json!({"spec": spec}));
        registry.patch(&kind, Some("default"), "a", None, &patch, &options).await
    };
    change(json!({"color": "red"})).await.unwrap();
    assert_eq!(registry.warnings(), ["spec.size: Invalid value: \"integer\": too large"]);
    assert_eq!(code(change(json!({"size": 8})).await), 422);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_object_update_requires_current_resource_version() {
    let cluster = Cluster::start().await;
    let open = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let schema = json!({"type": "object", "properties": {"spec": open, "status": open}});
    let mut definition = define_widgets(&cluster, schema).await;
    let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"});
    definition["spec"]["versions"][0]["subresources"] = json!({"status": {}, "scale": scale});
    let (registry, system) = (&cluster.registry, WriteOptions::default());
    registry.update(&cluster.kind("crd"), None, "widgets.example.org", None, definition, &system).await.unwrap();
    let mut widget =
        json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": {"size": 5}});
    let made = make(&cluster, widget.clone()).await.unwrap();
    let kind = registry.kind_of(&made).unwrap();
    let user = WriteOptions { by_user: true, ..WriteOptions::default() };
    let put = async |part: Option<&str>, object: &Value| {
        registry.update(&kind, Some("default"), "a", part, object.clone(), &user).await
    };
    widget["spec"]["size"] = 6.into();
    widget["status"] = json!({"size": 6});
    let why = "widgets.example.org \"a\" is invalid: metadata.resourceVersion: Invalid value: 0: must be specified for an update";
    for version in ["", "0"] {
        meta::set_text(&mut widget, "resourceVersion", version);
        for part in [None, Some("status")] {
            let refused = put(part, &widget).await.unwrap_err();
            assert_eq!((refused.http_code(), &*refused.message), (422, why), "{part:?} {version:?}");
        }
    }
    // A Scale and a patch need no `resourceVersion`.
    let scale =
        json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "a"}, "spec": {"replicas": 7}});
    assert_eq!(put(Some("scale"), &scale).await.unwrap()["spec"]["replicas"], 7);
    let patch = Patch::Merge(json!({"spec": {"size": 8}}));
    let patched = registry.patch(&kind, Some("default"), "a", None, &patch, &user).await.unwrap();
    assert_eq!(code(put(None, &made).await), 409);
    meta::set_text(&mut widget, "resourceVersion", patched["metadata"]["resourceVersion"].as_str().unwrap());
    assert_eq!(put(None, &widget).await.unwrap()["spec"]["size"], 6);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_includes_fields_added_later() {
    let cluster = Cluster::start().await;
    let mut definition = define_widgets(&cluster, json!({"type": "object"})).await;
    let widget = json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": "a"}, "size": 3});
    let kind = cluster.registry.kind_of(&widget).unwrap();
    let mut watch = cluster.registry.watch(&kind, Some("default"), &WatchOptions::default()).await.unwrap();
    let schema = json!({"type": "object", "properties": {"size": {"type": "integer"}}});
    definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"] = schema;
    let (kind, options) = (cluster.kind("crd"), WriteOptions::default());
    cluster.registry.update(&kind, None, "widgets.example.org", None, definition, &options).await.unwrap();
    make(&cluster, widget).await.unwrap();
    let Some(ObjectEvent::Added(seen)) = watch.next().await else { panic!("it was made") };
    assert_eq!(seen["size"], 3);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_count_custom_objects_once_and_services_that_change() {
    let cluster = Cluster::start().await;
    let registry = &cluster.registry;
    define_widgets(&cluster, json!({"type": "object"})).await;
    let widget = |name: &str| json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": name}});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"}, "spec": {"type": "NodePort", "ports": [{"port": 80}]}});
    make(&cluster, widget("a")).await.unwrap();
    make(&cluster, service).await.unwrap();
    let hard = json!({"count/widgets.example.org": "2", "services.nodeports": "1"});
    make(
        &cluster,
        json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": hard}}),
    )
    .await
    .unwrap();
    make(&cluster, widget("b")).await.unwrap();
    assert_eq!(code(make(&cluster, widget("c")).await), 403);

    let mut changes = registry.quota_changes().await.unwrap();
    changes.next().await.unwrap();
    cluster.patch("svc", "s", json!({"spec": {"type": "ClusterIP", "ports": [{"port": 80}]}})).await.unwrap();
    assert_eq!(changes.next().await.unwrap().into_iter().collect::<Vec<_>>(), ["default"]);
    assert!(registry.recount("default").await.unwrap());
    let used = cluster.get("quota", "q").await.unwrap()["status"]["used"].clone();
    assert_eq!(used, json!({"count/widgets.example.org": "2", "services.nodeports": "0"}));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_applies_to_attributes_class_change_but_not_status_or_deadline() {
    let cluster = Cluster::start().await;
    let term = json!({"scopeName": "VolumeAttributesClass", "operator": "In", "values": ["gold"]});
    let spec = json!({"hard": {"persistentvolumeclaims": "1"}, "scopeSelector": {"matchExpressions": [term]}});
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "gold"}, "spec": spec});
    make(&cluster, quota).await.unwrap();
    let says = async |name: &str, status: Value| {
        let (kind, patch) = (cluster.kind("pvc"), Patch::Merge(json!({"status": status})));
        let (part, options) = (Some("status"), WriteOptions::default());
        cluster.registry.patch(&kind, Some("default"), name, part, &patch, &options).await.unwrap();
    };
    for name in ["a", "b"] {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        let claim =
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec});
        make(&cluster, claim).await.unwrap();
        says(name, json!({"phase": "Bound"})).await;
    }
    let gold = json!({"spec": {"volumeAttributesClassName": "gold"}});
    cluster.patch("pvc", "a", gold.clone()).await.unwrap();
    assert_eq!(code(cluster.patch("pvc", "b", gold).await), 403);
    assert_eq!(cluster.get("quota", "gold").await.unwrap()["status"]["used"], json!({"persistentvolumeclaims": "1"}));
    cluster.patch("pvc", "a", json!({"metadata": {"labels": {"x": "y"}}})).await.unwrap();
    says("b", json!({"currentVolumeAttributesClassName": "gold"})).await;
    assert!(cluster.registry.recount("default").await.unwrap());
    assert_eq!(cluster.get("quota", "gold").await.unwrap()["status"]["used"], json!({"persistentvolumeclaims": "2"}));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_that_gets_a_deadline_is_charged_to_its_new_scope() {
    let cluster = Cluster::start().await;
    let spec = json!({"hard": {"pods": "1"}, "scopes": ["Terminating"]});
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "short"}, "spec": spec});
    make(&cluster, quota).await.unwrap();
    for name in ["p", "q"] {
        make(&cluster, pod(name)).await.unwrap();
    }
    cluster.registry.recount("default").await.unwrap();
    let mut changes = cluster.registry.quota_changes().await.unwrap();
    let namespaces = changes.next().await;
    let deadline = |seconds: u32| json!({"spec": {"activeDeadlineSeconds": seconds}});
    cluster.patch("pods", "p", deadline(60)).await.unwrap();
    let recounted = tokio::time::timeout(super::WAIT, changes.next()).await;
    assert_eq!(recounted.expect("the scope that it left is counted again"), namespaces);
    cluster.patch("pods", "p", deadline(30)).await.unwrap();
    let refusal = cluster.patch("pods", "q", deadline(60)).await.unwrap_err();
    assert!(refusal.message.contains("exceeded quota: short, requested: pods=1, used: pods=1"), "{refusal}");
    cluster.patch("quota", "short", json!({"spec": {"hard": {"pods": null, "requests.cpu": "1"}}})).await.unwrap();
    let refusal = cluster.patch("pods", "q", deadline(60)).await.unwrap_err();
    assert!(refusal.message.contains("failed quota: short: must specify requests.cpu"), "{refusal}");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_cannot_both_take_the_last_quota_unit() {
    let cluster = Cluster::start().await;
    let registry = &cluster.registry;
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": {"configmaps": "3"}}});
    cluster.create(config_map("before", json!({}))).await.unwrap();
    make(&cluster, quota).await.unwrap();
    let names = ["a", "b", "c", "d", "e"];
    let made = futures::future::join_all(names.map(|name| make(&cluster, config_map(name, json!({}))))).await;
    let refusals: Vec<Status> = made.into_iter().filter_map(Result::err).collect();
    assert_eq!(refusals.len(), 3, "{refusals:?}");
    let words = "exceeded quota: q, requested: configmaps=1, used: configmaps=3, limited: configmaps=3";
    assert!(refusals.iter().all(|status| status.message.ends_with(words)), "{refusals:?}");

    // More concurrent writes than one write has attempts.
    let more = Patch::Merge(json!({"spec": {"hard": {"secrets": "300"}}}));
    registry.patch(&cluster.kind("quota"), Some("default"), "q", None, &more, &WriteOptions::default()).await.unwrap();
    let secret = |at: usize| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": format!("s{at}")}});
    let made = futures::future::join_all((0..270).map(|at| make(&cluster, secret(at)))).await;
    let refusals: Vec<Status> = made.into_iter().filter_map(Result::err).collect();
    assert!(refusals.is_empty(), "{refusals:?}");

    // A deletion frees quota after the recount.
    let mut changes = registry.quota_changes().await.unwrap();
    assert_eq!(changes.next().await.unwrap().into_iter().collect::<Vec<_>>(), ["default"]);
    cluster.delete("configmaps", "before", DeleteOptions::default()).await.unwrap();
    assert_eq!(changes.next().await.unwrap().into_iter().collect::<Vec<_>>(), ["default"]);
    assert!(registry.recount("default").await.unwrap());
    assert_eq!(cluster.get("quota", "q").await.unwrap()["status"]["used"]["configmaps"], "2");
    make(&cluster, config_map("after", json!({}))).await.unwrap();
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_is_recounted_during_concurrent_creates() {
    let cluster = Cluster::start().await;
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": {"secrets": "900"}}});
    make(&cluster, quota).await.unwrap();
    let used = async || cluster.get("quota", "q").await.unwrap()["status"]["used"]["secrets"].clone();
    let secret = |name: String| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}});
    for at in 0..10 {
        make(&cluster, secret(format!("old{at}"))).await.unwrap();
        cluster.delete("secrets", &format!("old{at}"), DeleteOptions::default()).await.unwrap();
    }
    assert_eq!(used().await, "10", "nobody has counted what has gone");
    let making = async {
        for at in 0..60 {
            make(&cluster, secret(format!("new{at}"))).await.unwrap();
        }
    };
    let counting = async {
        for _ in 0..20 {
            assert!(cluster.registry.recount("default").await.unwrap());
        }
    };
    tokio::join!(making, counting);
    assert_eq!(used().await, "60");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_leftovers_of_a_deleted_namespace_are_removed() {
    let cluster = Cluster::start().await;
    define_widgets(&cluster, json!({"type": "object"})).await;
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "old"}});
    let namespace = cluster.create(namespace).await.unwrap();
    for at in ["old", "default"] {
        let metadata = json!({"name": "left", "namespace": at});
        for (api_version, kind) in [("v1", "ConfigMap"), ("example.org/v1", "Widget")] {
            cluster.create(json!({"apiVersion": api_version, "kind": kind, "metadata": metadata})).await.unwrap();
        }
    }
    assert_eq!(cluster.registry.remove_strays().await.unwrap(), 0);
    // Remove the namespace as a server would that considers it empty.
    let key = cluster.kind("namespaces").storage_key("", "old");
    let gone = Txn::remove(key, meta::resource_version(&namespace).unwrap());
    assert!(cluster.registry.store().txn(gone).await.unwrap().succeeded);
    assert_eq!(cluster.registry.remove_strays().await.unwrap(), 2);
    let maps = cluster.registry.list(&cluster.kind("cm"), Some("old"), &ListOptions::default()).await.unwrap();
    assert!(maps.items.is_empty());
    assert!(cluster.get("cm", "left").await.is_ok(), "that of another namespace stays");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_a_collection_stops_at_the_limit() {
    let cluster = Cluster::start().await;
    for name in ["a", "b", "c", "d"] {
        cluster.create(pod(name)).await.unwrap();
    }
    let (pods, options) = (cluster.kind("pods"), DeleteOptions::default());
    let names = |list: &ObjectList| list.items.iter().map(meta::name).collect::<Vec<_>>().join(" ");
    let one = ListOptions { limit: 1, ..ListOptions::default() };
    let first = cluster.registry.delete_list(&pods, Some("default"), &one, &options).await.unwrap();
    assert_eq!(names(&first), "a");
    let two = ListOptions { limit: 2, continue_token: first.continue_token, ..ListOptions::default() };
    assert_eq!(names(&cluster.registry.delete_list(&pods, Some("default"), &two, &options).await.unwrap()), "b c");
    assert_eq!(names(&cluster.registry.list(&pods, None, &ListOptions::default()).await.unwrap()), "d");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_is_resized_within_its_qos_class() {
    let cluster = Cluster::start().await;
    let mut small = pod("p");
    small["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "100m"}});
    cluster.create(small).await.unwrap();
    let kind = cluster.kind("pods");
    let resize = async |resources: Value| {
        let patch = Patch::Strategic(json!({"spec": {"containers": [{"name": "c", "resources": resources}]}}));
        cluster.registry.patch(&kind, Some("default"), "p", Some("resize"), &patch, &WriteOptions::default()).await
    };
    let grown = resize(json!({"requests": {"cpu": "200m"}})).await.unwrap();
    assert_eq!(grown["spec"]["containers"][0]["resources"]["requests"]["cpu"], "200m");
    assert_eq!(meta::generation(&grown), 2);
    let refused = resize(json!({"requests": {"cpu": null}})).await.unwrap_err();
    assert!(refused.message.contains("Pod QOS Class may not change"), "{refused}");
    let refused = resize(json!({"requests": {"example.com/gpu": "1"}})).await.unwrap_err();
    assert!(refused.message.contains("only cpu and memory resources are mutable"), "{refused}");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptying_a_namespace_respects_finalizers_and_other_namespaces_and_skips_corrupt_objects() {
    let cluster = Cluster::start().await;
    // Its name begins with that of the emptied one.
    cluster.create(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default2"}})).await.unwrap();
    for metadata in [
        json!({"name": "plain", "namespace": "default"}),
        json!({"name": "held", "namespace": "default", "finalizers": ["example.org/hold"]}),
        json!({"name": "plain", "namespace": "default2"}),
    ] {
        cluster.create(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})).await.unwrap();
    }
    let kind = cluster.kind("cm");
    cluster.registry.store().txn(Txn::put(kind.storage_key("default", "corrupt"), "{")).await.unwrap();
    cluster.registry.delete_all_in(&kind, "default", &DeleteOptions::default()).await.unwrap();
    assert_eq!(code(cluster.get("cm", "plain").await), 404);
    assert!(meta::is_terminating(&cluster.get("cm", "held").await.unwrap()));
    assert!(!meta::is_terminating(&cluster.registry.get(&kind, Some("default2"), "plain").await.unwrap()));
    cluster.end().await;
}
