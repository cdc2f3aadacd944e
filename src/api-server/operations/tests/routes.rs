//! The rules of the routes, against a cluster in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::Fake;
use crate::{Error, PATH, Request, Routes};

const WEB: &str = "/apis/apps/v1/namespaces/default/deployments/web";
const NODE: &str = "/api/v1/nodes/n1";
const TEXT: &str = "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: 2}}";

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Value>,
    /// How many of the next writes a controller overtakes.
    races: u32,
    has_budget: bool,
}

#[derive(Clone, Default)]
struct Cluster(Arc<Mutex<State>>);

impl State {
    fn serve(&mut self, request: &Request<'_>) -> Result<Value, Error> {
        let refused = |code| Error::Server { code, reason: String::new(), message: format!("refused with {code}") };
        let (path, query) = request.path.split_once('?').unwrap_or((request.path, ""));
        let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();

        let (path, object) = match (request.method, path) {
            ("GET", "/api") => return Ok(discovery()),
            ("GET", "/apis" | "/api/v1/persistentvolumes") => return Ok(json!({"items": []})),
            ("GET", "/api/v1/pods") => {
                return Ok(json!({"items": Vec::from_iter(self.objects.values().filter(|it| it["kind"] == "Pod"))}));
            }
            ("GET", _) => return self.objects.get(path).cloned().ok_or_else(|| refused(404)),
            ("POST", _) if path.ends_with("/eviction") && self.has_budget => return Err(refused(429)),
            ("POST", _) if path.ends_with("/eviction") => {
                return self.objects.remove(path.trim_end_matches("/eviction")).ok_or_else(|| refused(404));
            }
            ("POST", _) if path.contains("/namespaces/new/") => return Err(refused(404)),
            ("POST", _) => {
                let mut object = body;
                object["metadata"]["resourceVersion"] = "created".into();
                (format!("{path}/{}", object["metadata"]["name"].as_str().unwrap()), object)
            }
            (method, _) => {
                let live = self.objects.get_mut(path).unwrap();
                if self.races > 0 {
                    self.races -= 1;
                    live["metadata"]["resourceVersion"] = format!("race-{}", self.races).into();
                    live["status"]["replicas"] = self.races.into();
                }
                let version = &body["metadata"]["resourceVersion"];
                if !version.is_null() && *version != live["metadata"]["resourceVersion"] {
                    return Err(refused(409));
                }
                let mut object = if method == "PUT" { json!({}) } else { live.clone() };
                json_patch::merge(&mut object, &body);
                object["metadata"]["resourceVersion"] = "written".into();
                (path.to_owned(), object)
            }
        };
        if !query.contains("dryRun") {
            self.objects.insert(path, object.clone());
        }
        Ok(object)
    }
}

fn discovery() -> Value {
    let group = |group: &str, kind: &str, scope: &str| {
        json!({"metadata": {"name": group}, "versions": [{"version": "v1", "resources": [{
            "resource": format!("{}s", kind.to_lowercase()), "scope": scope, "verbs": ["get"],
            "responseKind": {"kind": kind}, "subresources": [{"subresource": "status", "verbs": []}],
        }]}]})
    };
    json!({"items": [
        group("", "Namespace", "Cluster"),
        group("", "Secret", "Namespaced"),
        group("apps", "Deployment", "Namespaced"),
        group("apiextensions.k8s.io", "CustomResourceDefinition", "Cluster"),
    ]})
}

impl Cluster {
    fn new() -> Self {
        let cluster = Self::default();
        let metadata = json!({"name": "web", "namespace": "default", "resourceVersion": "1", "generation": 1});
        let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": {"replicas": 1}});
        cluster.0.lock().objects.extend([(WEB.to_owned(), web), (NODE.to_owned(), json!({"spec": {}}))]);
        cluster
    }

    fn add_pod(&self, name: &str, owner: &str, volume: &str) {
        let owners = json!([{"kind": owner, "controller": !owner.is_empty()}]);
        let metadata = json!({"name": name, "namespace": "a", "uid": name, "ownerReferences": owners});
        let pod = json!({"kind": "Pod", "metadata": metadata, "spec": {"volumes": [{volume: {}}]}});
        self.0.lock().objects.insert(format!("/api/v1/namespaces/a/pods/{name}"), pod);
    }

    fn objects(&self) -> BTreeMap<String, Value> {
        self.0.lock().objects.clone()
    }

    fn set_spec(&self, path: &str, spec: Value) {
        self.0.lock().objects.get_mut(path).unwrap()["spec"] = spec;
    }

    async fn ask(&self, name: &str, body: Value) -> Result<Value, u16> {
        let cluster = self.clone();
        let api = Fake::new(move |request| cluster.0.lock().serve(request));
        let request = axum::http::Request::post(format!("{PATH}{name}")).header("content-type", "application/json");
        let request = request.body(Body::from(body.to_string())).unwrap();

        let response = Routes::default().answer(Box::new(api), request).await.map_err(|status| status.http_code())?;
        Ok(serde_json::from_slice(&axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap()).unwrap())
    }

    async fn apply(&self, text: &str, seen: Value) -> Result<Value, u16> {
        Ok(self.ask("apply", json!({"text": text, "namespace": "default", "seen": seen})).await?["documents"].take())
    }

    async fn round(&self, confirmed: &[&str], left: &Value) -> Result<Value, u16> {
        self.ask("drain", json!({"node": "n1", "confirmed": confirmed, "left": left})).await
    }
}

#[tokio::test]
async fn an_apply_survives_a_new_status_but_not_a_change_by_somebody_else() {
    let cluster = Cluster::new();
    let before = cluster.objects();
    let preview = cluster.apply(TEXT, Value::Null).await.unwrap()[0].take();
    assert_eq!(preview["action"], "configured");
    assert!(preview["diff"].as_str().unwrap().contains(" spec:\n-  replicas: 1\n+  replicas: 2\n"), "{preview}");
    assert_eq!(cluster.objects(), before);

    cluster.set_spec(WEB, json!({"replicas": 5}));
    let refused = cluster.apply(TEXT, json!([preview["seen"]])).await.unwrap();
    assert!(refused[0]["error"].as_str().unwrap().contains("has changed"), "{refused}");
    assert_eq!(cluster.objects()[WEB]["spec"]["replicas"], 5);

    cluster.set_spec(WEB, json!({"replicas": 1}));
    cluster.0.lock().races = 2;
    let applied = cluster.apply(TEXT, json!([preview["seen"]])).await.unwrap();
    assert_eq!(applied[0]["action"], "configured", "{applied}");
    assert_eq!(applied[0]["warnings"].as_array().unwrap().len(), 1, "the missing annotation is named once");
    assert_eq!(cluster.objects()[WEB]["spec"]["replicas"], 2);
    assert_eq!(cluster.apply(TEXT, json!([])).await, Err(400));
}

#[tokio::test]
async fn a_preview_marks_what_depends_on_an_earlier_document() {
    let secret = "{apiVersion: v1, kind: Secret, metadata: {name: s, namespace: new}, stringData: {a: hunter2}}";
    let definition = "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: cats.a.b}, \
                      spec: {group: a.b, names: {kind: Cat, plural: cats}, versions: [{name: v1, served: true}]}}";
    let namespace = "{apiVersion: v1, kind: Namespace, metadata: {name: new}}";
    let cat = "{apiVersion: a.b/v1, kind: Cat, metadata: {name: tom}}";
    let text = [secret, cat, namespace, secret, definition, cat, TEXT, TEXT].join("\n---\n");

    let documents = Cluster::new().apply(&text, Value::Null).await.unwrap();
    let fields = documents.as_array().unwrap().iter();
    let fields = fields.map(|it| ["error", "unchecked", "seen"].into_iter().find(|key| it[key].is_string()).unwrap());
    let expected = ["error", "error", "seen", "unchecked", "seen", "unchecked", "seen", "unchecked"];
    assert_eq!(Vec::from_iter(fields), expected, "{documents}");
    assert!(!documents.to_string().contains("hunter2"), "{documents}");
}

#[tokio::test]
async fn a_text_that_only_the_command_can_apply_is_refused() {
    let labelled = TEXT.replace("name: web", "name: web, labels: {phalanx.dev/compose-project: shop}");
    let kustomization = "{apiVersion: kustomize.config.k8s.io/v1beta1, kind: Kustomization}";
    for text in ["# nothing", "services: {web: {image: nginx}}", "resources: [a.yaml]", kustomization, &labelled] {
        assert_eq!(Cluster::new().apply(text, Value::Null).await, Err(400), "{text}");
    }
}

#[tokio::test]
async fn an_edit_conflicts_only_with_a_change_outside_the_status() {
    let cluster = Cluster::new();
    let shown = cluster.ask("show", json!({"path": WEB})).await.unwrap();
    let text = shown["yaml"].as_str().unwrap().replace("replicas: 1", "replicas: 3");
    let edit = json!({"path": WEB, "text": text, "seen": shown["seen"], "dryRun": false});

    cluster.0.lock().races = 1;
    cluster.ask("edit", edit.clone()).await.unwrap();
    assert_eq!(cluster.objects()[WEB]["spec"]["replicas"], 3);
    assert_eq!(cluster.ask("edit", edit).await, Err(409));
}

#[tokio::test]
async fn a_restart_needs_the_generation_that_was_seen() {
    let cluster = Cluster::new();
    assert_eq!(cluster.ask("restart", json!({"path": WEB, "generation": 7})).await, Err(409));

    cluster.0.lock().races = 1;
    let restarted = cluster.ask("restart", json!({"path": WEB, "generation": 1})).await.unwrap();
    assert_eq!(restarted["message"], "deployment.apps/web restarted");
}

#[tokio::test]
async fn a_path_selects_only_one_object() {
    let cluster = Cluster::new();
    let list = WEB.trim_end_matches("/web");
    let tails = ["", "/", "/..", "/%2e%2e", "/web/scale", "/web%2Fscale", "/web%252Fscale", "/web?watch=1", "/web#a"];
    let others = ["/api/v1/namespaces/default/secrets", "/api/v1/watch/secrets", "https://example.org/api/v1/a/b"];
    for path in tails.map(|tail| format!("{list}{tail}")).into_iter().chain(others.map(str::to_owned)) {
        for name in ["show", "rollout"] {
            assert_eq!(cluster.ask(name, json!({"path": path})).await, Err(400), "{name} {path}");
        }
    }
    for name in ["..", "n1/proxy", "n1,a=b", "n1?a"] {
        assert_eq!(cluster.ask("drain-plan", json!({"node": name})).await, Err(400), "{name}");
        assert_eq!(cluster.ask("apply", json!({"text": TEXT, "namespace": name})).await, Err(400), "{name}");
    }
}

#[tokio::test]
async fn a_drain_evicts_only_confirmed_losses_and_ends_when_its_node_is_uncordoned() {
    let cluster = Cluster::new();
    cluster.add_pod("cache", "ReplicaSet", "emptyDir");
    cluster.add_pod("log", "DaemonSet", "emptyDir");
    cluster.add_pod("web", "ReplicaSet", "secret");
    let before = cluster.objects();

    let plan = cluster.ask("drain-plan", json!({"node": "n1"})).await.unwrap();
    let cache = json!({"namespace": "a", "name": "cache", "uid": "cache", "losesData": true, "isUnreplaced": false});
    assert_eq!((&plan["evicted"][0], &plan["staying"][0]["name"]), (&cache, &json!("log")));
    assert_eq!(cluster.round(&[], &Value::Null).await, Err(409));
    assert_eq!(cluster.objects(), before);

    cluster.0.lock().has_budget = true;
    let blocked = cluster.round(&["cache"], &Value::Null).await.unwrap();
    assert_eq!(
        blocked,
        json!({"state": "draining", "left": ["cache", "web"], "message": "waiting to evict a/cache: refused with 429"})
    );

    cluster.0.lock().has_budget = false;
    cluster.set_spec(NODE, json!({}));
    let left = &blocked["left"];
    assert_eq!(cluster.round(&["cache"], left).await.unwrap()["state"], "uncordoned");
    assert_eq!(cluster.objects().len(), before.len());

    // A replacement that tolerates the cordon would otherwise be evicted again and again.
    cluster.set_spec(NODE, json!({"unschedulable": true}));
    cluster.add_pod("returned", "ReplicaSet", "emptyDir");
    assert_eq!(cluster.round(&[], left).await, Err(409));
    assert_eq!(cluster.round(&["cache"], left).await.unwrap()["state"], "draining");
    assert_eq!(cluster.round(&["cache"], left).await.unwrap()["state"], "drained");
    let pods = cluster.objects().into_keys().filter_map(|path| Some(path.split_once("/pods/")?.1.to_owned()));
    assert_eq!(Vec::from_iter(pods), ["log", "returned"]);
}

#[tokio::test]
async fn a_document_whose_diff_was_not_shown_changes_no_existing_object() {
    let cluster = Cluster::new();
    let before = cluster.objects();

    let refused = cluster.apply(TEXT, json!([null])).await.unwrap();
    assert!(refused[0]["error"].as_str().unwrap().contains("review it again"), "{refused}");
    assert_eq!(cluster.objects(), before);

    let twice = format!("{TEXT}\n---\n{}", TEXT.replace('2', "3")).replace("web", "new");
    assert_eq!(cluster.apply(&twice, json!(["absent", null])).await.unwrap()[1]["action"], "configured");
}
