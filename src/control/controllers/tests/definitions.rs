//! The lifecycle of custom kinds, with all controllers.

use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use phalanx_api::{Kind, Object, Patch, Status, meta};
use phalanx_objects::{DeleteOptions, ListOptions, WriteOptions};
use serde_json::{Value, json};

use super::Cluster;

/// How long a controller may take on a busy machine.
const WITHIN: Duration = Duration::from_secs(30);

fn definition(group: &str) -> Object {
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {"size": {"type": "integer", "default": 1}}}}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": format!("widgets.{group}")},
        "spec": {"group": group, "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]},
    })
}

fn widget(group: &str, metadata: Value) -> Object {
    json!({"apiVersion": format!("{group}/v1"), "kind": "Widget", "metadata": metadata, "spec": {}})
}

impl Cluster {
    async fn make(&self, object: Object) -> Object {
        let kind = self.registry.kind_of(&object).expect("served");
        let namespace = kind.namespaced.then_some("default");
        self.registry.create(&kind, namespace, object, &WriteOptions::default()).await.expect("created")
    }

    /// Waits until widgets of a group are served.
    async fn widgets(&self, group: &str) -> std::sync::Arc<Kind> {
        let served = async {
            let mut served = self.registry.served();
            loop {
                if let Some(kind) = served.by_kind(group, "v1", "Widget") {
                    return kind.clone();
                }
                served = self.registry.served_after(&served).await;
            }
        };
        tokio::time::timeout(WITHIN, served).await.expect("a definition is served")
    }

    /// Waits until an object is gone.
    async fn gone(&self, kind: &Kind, namespace: Option<&str>, name: &str) {
        let gone = async {
            loop {
                let mut changes = self.registry.store().watch("/registry/".to_owned(), String::new(), 0).expect("open");
                match self.registry.get(kind, namespace, name).await {
                    Err(status) if status.http_code() == 404 => return,
                    _ => drop(changes.next().await),
                }
            }
        };
        tokio::time::timeout(WITHIN, gone).await.unwrap_or_else(|_| panic!("{name} is still there"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_objects_have_the_same_lifecycle_as_builtin_ones() {
    let cluster = Cluster::start(0).await;
    let definitions = cluster.registry.kinds().by_any_name("crd").expect("served").clone();
    cluster.make(definition("example.org")).await;
    let widgets = cluster.widgets("example.org").await;

    // The garbage collector handles them.
    let owner: ConfigMap = cluster.create(json!({"metadata": {"name": "owner"}})).await;
    let owned = json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner.metadata.uid}]);
    let made = cluster.make(widget("example.org", json!({"name": "owned", "ownerReferences": owned}))).await;
    assert_eq!(made["spec"]["size"], 1);
    cluster.delete::<ConfigMap>("owner", None).await;
    cluster.gone(&widgets, Some("default"), "owned").await;

    // They are deleted with their namespace.
    cluster.make(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "other"}})).await;
    let other = widget("example.org", json!({"name": "w"}));
    cluster.registry.create(&widgets, Some("other"), other, &WriteOptions::default()).await.expect("created");
    cluster.registry.api::<Namespace>().delete(None, "other", &DeleteOptions::default()).await.expect("deleted");
    let namespaces = cluster.registry.kinds().by_any_name("ns").expect("served").clone();
    cluster.gone(&namespaces, None, "other").await;

    // And with their definition, which waits for finalizers and accepts no new objects.
    cluster.make(widget("example.org", json!({"name": "held", "finalizers": ["example.org/hold"]}))).await;
    cluster.make(widget("example.org", json!({"name": "free"}))).await;
    let name = "widgets.example.org";
    cluster.registry.delete(&definitions, None, name, &DeleteOptions::default()).await.expect("marked");
    cluster.gone(&widgets, Some("default"), "free").await;
    let ending = cluster.registry.get(&definitions, None, name).await.expect("still there");
    assert!(meta::is_terminating(&ending) && !cluster.widgets("example.org").await.allows("create"));
    let free = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    cluster
        .registry
        .patch(&widgets, Some("default"), "held", None, &free, &WriteOptions::default())
        .await
        .expect("free");
    cluster.gone(&definitions, None, name).await;
    assert!(cluster.registry.served().by_kind("example.org", "v1", "Widget").is_none());
    let left: Result<_, Status> = cluster.registry.list(&widgets, None, &ListOptions::default()).await;
    assert_eq!(left.expect("listed").items, [] as [Object; 0]);

    // Of two definitions that claim one kind at once, exactly one gets it.
    let rival = |plural: &str| {
        let mut rival = definition("example.net");
        rival["metadata"]["name"] = format!("{plural}.example.net").into();
        rival["spec"]["names"]["plural"] = plural.into();
        rival
    };
    tokio::join!(cluster.make(rival("gadgets")), cluster.make(rival("gizmos")));
    let answered = async {
        loop {
            let mut changes = cluster.registry.store().watch("/registry/".to_owned(), String::new(), 0).expect("open");
            let all = cluster.registry.list(&definitions, None, &ListOptions::default()).await.expect("listed").items;
            let mut words: Vec<String> = Vec::new();
            for condition in all.iter().filter_map(|one| one["status"]["conditions"].as_array()).flatten() {
                if condition["type"] == "Established" {
                    words.extend(condition["status"].as_str().map(str::to_owned));
                }
            }
            if words.len() == 2 {
                words.sort();
                return words;
            }
            drop(changes.next().await);
        }
    };
    assert_eq!(tokio::time::timeout(WITHIN, answered).await.expect("both are answered"), ["False", "True"]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kind_that_cannot_be_converted_is_reported_and_blocks_no_other() {
    let cluster = Cluster::start(0).await;
    let (registry, options) = (&cluster.registry, WriteOptions::default());
    let definitions = registry.kinds().by_any_name("crd").expect("served").clone();
    let namespaces = registry.kinds().by_any_name("ns").expect("served").clone();
    cluster.make(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "other"}})).await;
    for group in ["a.example.org", "b.example.org"] {
        cluster.make(definition(group)).await;
        let (kind, object) = (cluster.widgets(group).await, widget(group, json!({"name": "w"})));
        registry.create(&kind, Some("other"), object, &options).await.expect("created");
    }
    let name = "widgets.a.example.org";
    let mut old = definition("a.example.org")["spec"]["versions"][0].clone();
    let mut new = old.clone();
    (old["served"], old["storage"], new["name"]) = (json!(false), json!(false), json!("v2"));
    let client = json!({"service": {"name": "gone", "namespace": "default"}});
    let conversion =
        json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": client}});
    let patch = Patch::Merge(json!({"spec": {"versions": [old, new], "conversion": conversion}}));
    registry.patch(&definitions, None, name, None, &patch, &options).await.expect("patched");
    let converted = async {
        let mut served = registry.served();
        while served.by_kind("a.example.org", "v2", "Widget").is_none() {
            served = registry.served_after(&served).await;
        }
    };
    tokio::time::timeout(WITHIN, converted).await.expect("the new version is served");

    for (kind, name, reason) in
        [(&namespaces, "other", "ContentDeletionFailed"), (&definitions, name, "InstanceDeletionFailed")]
    {
        registry.delete(kind, None, name, &DeleteOptions::default()).await.expect("marked");
        let reported = async {
            loop {
                let mut changes = registry.store().watch("/registry/".to_owned(), String::new(), 0).expect("open");
                let object = registry.get(kind, None, name).await.expect("still there");
                let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
                if let Some(condition) = conditions.find(|condition| condition["reason"] == reason) {
                    return condition["message"].to_string();
                }
                drop(changes.next().await);
            }
        };
        let message = tokio::time::timeout(WITHIN, reported).await.expect(reason);
        assert!(message.contains("conversion webhook for a.example.org/v1"), "{message}");
    }
    let others = cluster.widgets("b.example.org").await;
    cluster.gone(&others, Some("other"), "w").await;
    cluster.stop().await;
}
