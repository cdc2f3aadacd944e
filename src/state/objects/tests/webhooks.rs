use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{Cluster, code, config_map, pod};
use crate::delete::COLLECTION_CONCURRENCY;
use crate::*;
use phalanx_api::webhook::{Client, Target};
use phalanx_api::{Kind, Patch, Status};

/// A mock caller that responds according to the webhook's URL path, and records the requests.
#[derive(Default)]
struct Script {
    asked: Mutex<Vec<(String, Value)>>,
}

impl Caller for Script {
    fn call<'a>(&'a self, client: &'a Client, review: Bytes, _: Duration) -> BoxFuture<'a, Result<Bytes, String>> {
        let Target::Url(url) = &client.target else { return Box::pin(async { Err("no endpoints".to_owned()) }) };
        let path = url.rsplit('/').next().unwrap().to_owned();
        let request = serde_json::from_slice::<Value>(&review).unwrap()["request"].take();
        if path == "convert" {
            return Box::pin(async move { Ok(converted(&request).to_string().into()) });
        }
        let patch = |operations: Value| json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(operations.to_string())});
        let count = request["object"]["metadata"]["labels"].as_object().map_or(0, serde_json::Map::len);
        let mut response = match path.as_str() {
            "down" => return Box::pin(async { Err("connection refused".to_owned()) }),
            "nonsense" => return Box::pin(async { Ok(Bytes::from_static(b"<html>")) }),
            "deny" => json!({"allowed": false, "status": {"message": "not today", "code": 403}}),
            "warn" => json!({"allowed": true, "warnings": ["soon gone"]}),
            "label" => patch(json!([{"op": "add", "path": "/metadata/labels", "value": {"a": "1", "b": "2"}}])),
            "count" => {
                patch(json!([{"op": "add", "path": "/metadata/annotations", "value": {"labels": count.to_string()}}]))
            }
            "sidecar" if request["object"]["spec"]["containers"].as_array().map_or(0, Vec::len) == 1 => {
                patch(json!([{"op": "add", "path": "/spec/containers/-", "value": {"name": "side", "image": "side"}}]))
            }
            _ => json!({"allowed": true}),
        };
        response["uid"] = request["uid"].clone();
        self.asked.lock().push((path, request));
        let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
        Box::pin(async move { Ok(review.to_string().into()) })
    }
}

/// Widgets of v1 have a `size`, those of v2 call it `length`.
fn converted(request: &Value) -> Value {
    let version = request["desiredAPIVersion"].as_str().unwrap();
    let (from, to) = if version.ends_with("/v2") { ("size", "length") } else { ("length", "size") };
    let mut objects = request["objects"].clone();
    for object in objects.as_array_mut().unwrap() {
        object["apiVersion"] = version.into();
        object["spec"] = object["spec"].get(from).map_or_else(|| json!({}), |size| json!({ to: size }));
    }
    let response = json!({"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": objects});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview", "response": response})
}

impl Script {
    /// The webhook calls since the last call of this method.
    fn asked(&self) -> Vec<String> {
        let asked = std::mem::take(&mut *self.asked.lock());
        asked.iter().map(|(path, request)| format!("{path} {}", request["operation"].as_str().unwrap())).collect()
    }
}

async fn start() -> (Cluster, Arc<Script>) {
    let (mut cluster, script) = (Cluster::start().await, Arc::new(Script::default()));
    cluster.registry = cluster.registry.clone().with_webhooks(Webhooks::new(script.clone()));
    (cluster, script)
}

/// Configures one webhook with this name, which is also its URL path.
async fn hook(cluster: &Cluster, kind: &str, path: &str, change: Value) {
    let mut hook = json!({
        "name": format!("{path}.example.org"), "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": format!("https://hook.example/{path}")},
        "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]}],
    });
    for (field, value) in change.as_object().unwrap() {
        hook[field] = value.clone();
    }
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": path}, "webhooks": [hook],
    });
    cluster.create(configuration).await.unwrap();
}

const MUTATING: &str = "MutatingWebhookConfiguration";
const VALIDATING: &str = "ValidatingWebhookConfiguration";

#[tokio::test]
async fn webhook_can_reject_every_kind_of_write() {
    let (cluster, script) = start().await;
    cluster.create(config_map("old", json!({"a": "1"}))).await.unwrap();
    hook(&cluster, VALIDATING, "deny", json!({})).await;
    let denied = "admission webhook \"deny.example.org\" denied the request: not today";
    for refused in [
        cluster.create(config_map("new", json!({}))).await.unwrap_err(),
        cluster.patch("configmap", "old", json!({"data": {"a": "2"}})).await.unwrap_err(),
        cluster.delete("configmap", "old", DeleteOptions::default()).await.unwrap_err(),
    ] {
        assert_eq!((refused.message.as_str(), refused.code), (denied, 403));
    }
    assert_eq!(script.asked(), ["deny CREATE", "deny UPDATE", "deny DELETE"]);
    // The escape hatch: webhooks are not called for their own configurations.
    let kind = cluster.kind("validatingwebhookconfiguration");
    cluster.registry.delete(&kind, None, "deny", &DeleteOptions::default()).await.unwrap();
    cluster.create(config_map("new", json!({}))).await.unwrap();
    assert_eq!(script.asked(), Vec::<String>::new());
    cluster.end().await;
}

#[tokio::test]
async fn webhooks_are_called_for_no_op_user_writes() {
    let (cluster, script) = start().await;
    cluster.create(config_map("old", json!({"a": "1"}))).await.unwrap();
    hook(&cluster, MUTATING, "label", json!({})).await;
    let (kind, user) = (cluster.kind("configmap"), WriteOptions { by_user: true, ..WriteOptions::default() });
    let same = Patch::Merge(json!({"data": {"a": "1"}}));
    // The cluster's own controllers may do so at any time.
    cluster.patch("configmap", "old", json!({"data": {"a": "1"}})).await.unwrap();
    assert_eq!(script.asked(), Vec::<String>::new());
    cluster.registry.patch(&kind, Some("default"), "old", None, &same, &user).await.unwrap();
    let labelled = cluster.get("configmap", "old").await.unwrap();
    assert_eq!(labelled["metadata"]["labels"], json!({"a": "1", "b": "2"}));
    // Now there is nothing to add, so the object keeps its `resourceVersion`.
    let again = cluster.registry.patch(&kind, Some("default"), "old", None, &same, &user).await.unwrap();
    assert_eq!(again, labelled);
    assert_eq!(script.asked(), ["label UPDATE"; 2]);
    hook(&cluster, VALIDATING, "deny", json!({})).await;
    assert_eq!(code(cluster.registry.patch(&kind, Some("default"), "old", None, &same, &user).await), 403);
    assert_eq!(script.asked(), ["label UPDATE", "deny UPDATE"]);
    cluster.end().await;
}

#[tokio::test]
async fn webhooks_see_mutations_of_earlier_and_later_webhooks() {
    let (cluster, script) = start().await;
    hook(&cluster, MUTATING, "count", json!({"reinvocationPolicy": "IfNeeded"})).await;
    hook(&cluster, MUTATING, "label", json!({})).await;
    let made = cluster.create(config_map("a", json!({}))).await.unwrap();
    assert_eq!(made["metadata"]["annotations"], json!({"labels": "2"}));
    assert_eq!(script.asked(), ["count CREATE", "label CREATE", "count CREATE"]);
    cluster.end().await;
}

#[tokio::test]
async fn a_container_that_a_webhook_adds_is_admitted_like_the_others() {
    let (cluster, _) = start().await;
    hook(&cluster, MUTATING, "sidecar", json!({})).await;
    let made = cluster.create(pod("p")).await.unwrap();
    let side = &made["spec"]["containers"][1];
    assert_eq!((&side["name"], &side["imagePullPolicy"]), (&json!("side"), &json!("Always")));
    assert_eq!(side["volumeMounts"], made["spec"]["containers"][0]["volumeMounts"]);
    assert_eq!(made["spec"]["volumes"].as_array().unwrap().len(), 1, "one token for both");
    cluster.end().await;
}

#[tokio::test]
async fn failing_webhook_blocks_only_requests_that_require_it() {
    let (cluster, _) = start().await;
    hook(&cluster, VALIDATING, "down", json!({"failurePolicy": "Ignore"})).await;
    cluster.create(config_map("a", json!({}))).await.unwrap();
    let only = |resource: &str| json!([{"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": [resource]}]);
    hook(&cluster, MUTATING, "down", json!({"rules": only("secrets")})).await;
    hook(&cluster, MUTATING, "nonsense", json!({"rules": only("configmaps")})).await;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}});
    let refused = cluster.create(secret).await.unwrap_err();
    let why = "Internal error occurred: failed calling webhook \"down.example.org\": failed to call webhook: Post \"https://hook.example/down?timeout=10s\": connection refused";
    assert_eq!((refused.message.as_str(), refused.code), (why, 500));
    let refused = cluster.create(config_map("b", json!({}))).await.unwrap_err();
    let why =
        "Internal error occurred: failed calling webhook \"nonsense.example.org\": received invalid webhook response: ";
    assert!(refused.message.starts_with(why), "{refused}");
    // Objects that must exist before any webhook can run are written without webhooks.
    cluster
        .registry
        .unasked()
        .create(&cluster.kind("configmap"), Some("default"), config_map("b", json!({})), &WriteOptions::default())
        .await
        .unwrap();
    cluster.end().await;
}

#[tokio::test]
async fn webhook_does_not_block_recreation_of_its_own_pods() {
    let (cluster, _) = start().await;
    let spec = json!({"selector": {"app": "guard"}, "ports": [{"port": 443}]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "guard"}, "spec": spec});
    cluster.create(service).await.unwrap();
    let endpoint = json!({"addresses": ["10.0.0.1"], "conditions": {"ready": true}});
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4", "endpoints": [endpoint],
        "metadata": {"name": "guard", "labels": {"kubernetes.io/service-name": "guard"}},
    });
    cluster.create(slice).await.unwrap();
    let client = json!({"service": {"namespace": "default", "name": "guard"}});
    hook(&cluster, VALIDATING, "guard", json!({ "clientConfig": client })).await;
    let mut own = pod("a");
    own["metadata"]["labels"] = json!({"app": "guard"});
    // Allowed for a controller, but never for a user.
    let (user, kind) = (cluster.registry.asked_by(json!({"username": "jane"})), cluster.kind("pod"));
    let refused = user.create(&kind, Some("default"), own.clone(), &WriteOptions::default()).await;
    assert_eq!((code(refused), code(cluster.create(pod("b")).await)), (500, 500));
    assert_eq!(code(cluster.create(own.clone()).await), 500, "one of its pods is known to be there");
    cluster.patch("endpointslice", "guard", json!({"endpoints": []})).await.unwrap();
    cluster.create(own).await.unwrap();
    cluster.delete("pod", "a", DeleteOptions::default()).await.unwrap();
    cluster.end().await;
}

#[tokio::test]
async fn webhook_receives_user_info_and_dry_run_flag() {
    let (cluster, script) = start().await;
    hook(&cluster, VALIDATING, "warn", json!({})).await;
    let dry = WriteOptions { dry_run: true, by_user: true, ..WriteOptions::default() };
    let registry = cluster.registry.asked_by(json!({"username": "jane"}));
    let kind = cluster.kind("configmap");
    registry.create(&kind, Some("default"), config_map("a", json!({})), &dry).await.unwrap();
    assert_eq!(registry.warnings(), ["soon gone"]);
    let (_, request) = script.asked.lock().pop().unwrap();
    assert_eq!((&request["dryRun"], &request["userInfo"]["username"]), (&json!(true), &json!("jane")));
    assert_eq!(code(cluster.get("configmap", "a").await), 404);
    cluster.end().await;
}

#[tokio::test]
async fn namespace_can_exclude_its_objects_from_a_webhook() {
    let (cluster, script) = start().await;
    let unless = json!({"matchExpressions": [{"key": "free", "operator": "DoesNotExist"}]});
    hook(&cluster, VALIDATING, "deny", json!({"namespaceSelector": unless})).await;
    let free =
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "free", "labels": {"free": "yes"}}});
    cluster.create(free).await.unwrap();
    let mut inside = config_map("a", json!({}));
    inside["metadata"]["namespace"] = "free".into();
    cluster.create(inside).await.unwrap();
    assert_eq!(script.asked(), Vec::<String>::new());
    assert_eq!(code(cluster.create(config_map("a", json!({}))).await), 403);
    cluster.end().await;
}

#[tokio::test]
async fn webhook_is_called_only_if_match_conditions_hold() {
    let (cluster, script) = start().await;
    let when = |expression: &str| json!({"matchConditions": [{"name": "when", "expression": expression}]});
    let expression =
        "request.operation == 'CREATE' && object.data.a == '1' && namespaceObject.metadata.name == 'default'";
    hook(&cluster, VALIDATING, "deny", when(expression)).await;
    cluster.create(config_map("a", json!({"a": "2"}))).await.unwrap();
    assert_eq!(script.asked(), Vec::<String>::new());
    assert_eq!(code(cluster.create(config_map("b", json!({"a": "1"}))).await), 403);
    assert_eq!(script.asked(), ["deny CREATE"]);
    // If a condition fails to evaluate, `failurePolicy` decides and the webhook is not called.
    let refused = cluster.create(config_map("c", json!({}))).await.unwrap_err();
    assert!(refused.message.contains("resulted in error"), "{refused}");
    assert_eq!((refused.code, script.asked()), (403, Vec::new()));
    cluster.end().await;
}

#[tokio::test]
async fn webhook_sees_and_mutates_scale_subresource() {
    let (cluster, script) = start().await;
    let template = json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"selector": {"matchLabels": {"app": "a"}}, "template": template},
    });
    cluster.create(deployment).await.unwrap();
    hook(&cluster, VALIDATING, "warn", json!({})).await;
    let (kind, three) = (cluster.kind("deployment"), Patch::Merge(json!({"spec": {"replicas": 3}})));
    let options = WriteOptions::default();
    let scaled: Result<Object, Status> =
        cluster.registry.patch(&kind, Some("default"), "web", Some("scale"), &three, &options).await;
    assert_eq!(scaled.unwrap()["spec"]["replicas"], 3);
    let (_, request) = script.asked.lock().pop().unwrap();
    assert_eq!((&request["subResource"], &request["object"]["kind"]), (&json!("scale"), &json!("Scale")));
    assert_eq!(
        (&request["oldObject"]["spec"]["replicas"], &request["object"]["spec"]["replicas"]),
        (&json!(1), &json!(3))
    );
    cluster.end().await;
}

/// Widgets in two versions, which the webhook of their definition converts.
async fn define_widgets(cluster: &Cluster) -> [Arc<Kind>; 2] {
    let names = json!({"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList"});
    let version = |name: &str, field: &str| {
        let spec = json!({"type": "object", "properties": {field: {"type": "integer"}}});
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
        json!({"name": name, "served": true, "storage": name == "v1", "schema": schema})
    };
    let client = json!({"url": "https://hook.example/convert"});
    let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": client});
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.example.org"},
        "spec": {
            "group": "example.org", "scope": "Namespaced", "names": names,
            "versions": [version("v1", "size"), version("v2", "length")],
            "conversion": {"strategy": "Webhook", "webhook": webhook},
        },
    });
    let (registry, options) = (&cluster.registry, WriteOptions::default());
    let mut definition = cluster.create(definition).await.unwrap();
    definition["status"]["acceptedNames"] = names;
    definition["status"]["conditions"] = json!([{"type": "Established", "status": "True"}]);
    let definitions = cluster.kind("customresourcedefinition");
    registry.update(&definitions, None, "widgets.example.org", Some("status"), definition, &options).await.unwrap();
    let widget = |version: &str| json!({"apiVersion": format!("example.org/{version}"), "kind": "Widget"});
    ["v1", "v2"].map(|version| registry.kind_of(&widget(version)).unwrap())
}

#[tokio::test]
async fn conversion_webhook_converts_custom_objects_to_each_version() {
    let (cluster, _) = start().await;
    let [v1, v2] = define_widgets(&cluster).await;
    let (registry, options) = (&cluster.registry, WriteOptions::default());
    let from_now =
        WatchOptions { resource_version: registry.store().revision().to_string(), ..WatchOptions::default() };
    let mut watch = registry.watch(&v2, None, &from_now).await.unwrap();
    let new = json!({
        "apiVersion": "example.org/v2", "kind": "Widget", "metadata": {"name": "w"}, "spec": {"length": 3},
    });
    let made = registry.create(&v2, Some("default"), new, &options).await.unwrap();
    assert_eq!(made["spec"], json!({"length": 3}));
    assert_eq!(registry.get(&v1, Some("default"), "w").await.unwrap()["spec"], json!({"size": 3}));
    let longer = Patch::Merge(json!({"spec": {"length": 4}}));
    registry.patch(&v2, Some("default"), "w", None, &longer, &options).await.unwrap();
    assert_eq!(registry.list(&v1, None, &ListOptions::default()).await.unwrap().items[0]["spec"], json!({"size": 4}));
    for length in [3, 4] {
        let event = tokio::time::timeout(super::WAIT, watch.next()).await.unwrap().unwrap();
        let (ObjectEvent::Added(object) | ObjectEvent::Modified(object)) = event else { panic!("another event") };
        assert_eq!(object["spec"], json!({"length": length}));
    }
    cluster.end().await;
}

#[tokio::test]
async fn quota_counts_custom_objects_while_their_conversion_webhook_is_down() {
    let (cluster, _) = start().await;
    let [v1, _] = define_widgets(&cluster).await;
    let (registry, options) = (&cluster.registry, WriteOptions::default());
    for name in ["a", "b"] {
        let widget = json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": name}});
        registry.create(&v1, Some("default"), widget, &options).await.unwrap();
    }
    let (definitions, name) = (cluster.kind("customresourcedefinition"), "widgets.example.org");
    let mut definition = registry.get(&definitions, None, name).await.unwrap();
    definition["spec"]["versions"][0]["served"] = false.into();
    definition["spec"]["conversion"]["webhook"]["clientConfig"]["url"] = "https://hook.example/down".into();
    registry.update(&definitions, None, name, None, definition, &options).await.unwrap();

    let (quotas, hard) = (cluster.kind("resourcequota"), json!({"count/widgets.example.org": "5", "secrets": "5"}));
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": hard}});
    registry.create(&quotas, Some("default"), quota, &options).await.unwrap();
    assert!(registry.recount("default").await.unwrap());
    let quota = registry.get(&quotas, Some("default"), "q").await.unwrap();
    assert_eq!(quota["status"]["used"]["count/widgets.example.org"], "2");
    cluster.end().await;
}

#[tokio::test]
async fn field_managers_are_checked_in_the_version_they_applied() {
    let (cluster, _) = start().await;
    let [v1, v2] = define_widgets(&cluster).await;
    let apply = |kind: &Arc<Kind>, manager: &str, spec: Value, force: bool| {
        let (registry, kind) = (cluster.registry.clone(), kind.clone());
        let options =
            WriteOptions { by_user: true, field_manager: Some(manager.to_owned()), ..WriteOptions::default() };
        let mut wanted = json!({"apiVersion": kind.api_version(), "kind": "Widget", "metadata": {"name": "w"}});
        if !spec.is_null() {
            wanted["spec"] = spec;
        }
        async move { registry.apply(&kind, Some("default"), "w", None, &wanted, force, &options).await }
    };
    let owners = |object: &Object| -> Vec<Value> {
        let entries = object["metadata"]["managedFields"].as_array().unwrap();
        entries.iter().map(|entry| entry["manager"].clone()).collect()
    };
    apply(&v1, "one", json!({"size": 3}), false).await.unwrap();
    let refused = apply(&v2, "two", json!({"length": 4}), false).await.unwrap_err();
    assert_eq!(
        (refused.message.as_str(), refused.code),
        ("Apply failed with 1 conflict: conflict with \"one\": .spec.size", 409)
    );

    // A field that one manager gives up stays while another manager owns it.
    apply(&v2, "two", json!({"length": 3}), false).await.unwrap();
    let left = apply(&v1, "one", Value::Null, false).await.unwrap().object;
    assert_eq!((&left["spec"], owners(&left)), (&json!({"size": 3}), vec![json!("two")]));

    let taken = apply(&v1, "one", json!({"size": 5}), true).await.unwrap().object;
    assert_eq!((&taken["spec"], owners(&taken)), (&json!({"size": 5}), vec![json!("one")]));
    // The same manager applies the same field in another version, under its new name.
    let moved = apply(&v2, "one", json!({"length": 5}), false).await.unwrap().object;
    assert_eq!((&moved["spec"], owners(&moved)), (&json!({"length": 5}), vec![json!("one")]));
    let gone = apply(&v1, "one", Value::Null, false).await.unwrap().object;
    assert_eq!(gone["metadata"].get("managedFields"), None, "{gone}");
    assert!(gone["spec"]["size"].is_null(), "{gone}");
    cluster.end().await;
}

/// A mock caller that counts concurrent calls. It fails at once for the object `last`, and allows others later.
#[derive(Default)]
struct Busy {
    calls: AtomicUsize,
    calls_max: AtomicUsize,
}

impl Caller for Busy {
    fn call<'a>(&'a self, _: &'a Client, review: Bytes, _: Duration) -> BoxFuture<'a, Result<Bytes, String>> {
        Box::pin(async move {
            let request = serde_json::from_slice::<Value>(&review).unwrap()["request"].take();
            if request["name"] == "last" {
                return Err("connection refused".to_owned());
            }
            self.calls_max.fetch_max(self.calls.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            tokio::task::yield_now().await;
            self.calls.fetch_sub(1, Ordering::SeqCst);
            let response = json!({"allowed": true, "uid": request["uid"]});
            let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
            Ok(Bytes::from(review.to_string()))
        })
    }
}

#[tokio::test]
async fn emptying_a_namespace_limits_webhook_calls_and_deletes_everything_before_a_rejection() {
    let (mut cluster, busy) = (Cluster::start().await, Arc::new(Busy::default()));
    cluster.registry = cluster.registry.clone().with_webhooks(Webhooks::new(busy.clone()));
    let names = (0..2 * COLLECTION_CONCURRENCY).map(|number| format!("a{number}")).chain(["last".to_owned()]);
    try_join_all(names.map(|name| cluster.create(config_map(&name, json!({}))))).await.unwrap();
    hook(&cluster, VALIDATING, "busy", json!({})).await;
    let kind = cluster.kind("configmap");
    cluster.registry.delete_all_in(&kind, "default", &DeleteOptions::default()).await.unwrap_err();
    assert!(busy.calls_max.load(Ordering::SeqCst) <= COLLECTION_CONCURRENCY);
    let left = cluster.registry.list(&kind, Some("default"), &ListOptions::default()).await.unwrap().items;
    assert_eq!(left.first().map(phalanx_api::meta::name), Some("last"));
    cluster.end().await;
}
