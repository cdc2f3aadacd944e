//! Watches the objects of custom kinds, which are added and removed while the collector runs.

use std::collections::HashMap;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::{AbortHandle, SelectAll, abortable};

use super::GarbageCollector;
use crate::reconcile::Feed;
use phalanx_api::{Kind, Kinds};

/// Group, version and name of a kind.
type Id = (String, String, String);

struct Followed {
    collector: Arc<GarbageCollector>,
    served: Arc<Kinds>,
    /// One feed per served custom kind, plus the final checks of removed kinds.
    feeds: SelectAll<Feed>,
    /// The watched kinds, each with the handle that stops its feed.
    ends: HashMap<Id, (Arc<Kind>, AbortHandle)>,
}

impl GarbageCollector {
    /// All custom kinds in one feed, each in the version that clients prefer.
    pub(super) fn custom_feed(self: &Arc<Self>) -> Feed {
        futures::stream::unfold(Followed::new(self), |mut followed| async move {
            loop {
                let registry = followed.collector.writer.registry().clone();
                tokio::select! {
                    Some(keys) = followed.feeds.next() => return Some((keys, followed)),
                    served = registry.served_after(&followed.served) => followed.served = served,
                }
                followed.adjust();
            }
        })
        .boxed_local()
    }
}

impl Followed {
    fn new(collector: &Arc<GarbageCollector>) -> Followed {
        let (collector, served) = (Arc::clone(collector), collector.writer.registry().served());
        let mut followed = Followed { collector, served, feeds: SelectAll::new(), ends: HashMap::new() };
        followed.adjust();
        followed
    }

    /// Starts watching new kinds, and stops watching removed ones.
    fn adjust(&mut self) {
        let mut wanted: HashMap<Id, &Arc<Kind>> = HashMap::new();
        for kind in self.served.iter().filter(|kind| kind.custom.is_some()) {
            // The first version of several.
            if !wanted.values().any(|known| known.is(&kind.group, &kind.kind)) {
                wanted.insert((kind.group.clone(), kind.version.clone(), kind.kind.clone()), kind);
            }
        }
        let mut left = Vec::new();
        self.ends.retain(|id, (kind, end)| {
            // After a definition has changed, another webhook may convert its objects.
            let stays = wanted.get(id).is_some_and(|&now| Arc::ptr_eq(now, kind));
            if !stays {
                end.abort();
                left.push(Arc::clone(kind));
            }
            stays
        });
        for kind in left {
            // If the kind is watched again, all its objects are listed anyway.
            if !wanted.values().any(|known| known.is(&kind.group, &kind.kind)) {
                self.feeds.push(self.collector.final_check(kind));
            }
        }
        for (id, kind) in wanted {
            if self.ends.contains_key(&id) {
                continue;
            }
            let (feed, end) = abortable(self.collector.own_feed(Arc::clone(kind)));
            self.feeds.push(feed.boxed_local());
            self.ends.insert(id, (Arc::clone(kind), end));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use futures::future::try_join_all;
    use phalanx_api::{Object, Patch, meta};
    use phalanx_objects::{DeleteOptions, Recorder, Registry, WriteOptions};
    use phalanx_store::store_of_one;
    use serde_json::{Value, json};
    use tokio::runtime::Handle;
    use tokio::time::Instant;

    use super::*;
    use crate::garbage::collector::EVENTS_AT_ONCE;
    use crate::reconcile::{Key, Reconciler};
    use crate::watches::Watches;
    use crate::writer::Writer;

    /// Defines widgets with these versions, the first being the storage version. Returns the kind of definitions.
    async fn define_widgets(registry: &Registry, versions: &[&str], conversion: Value) -> Arc<Kind> {
        let names = json!({"plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList"});
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        let version =
            |name: &&str| json!({"name": name, "served": true, "storage": *name == versions[0], "schema": schema});
        let spec = json!({
            "group": "example.org", "scope": "Namespaced", "names": names, "conversion": conversion,
            "versions": versions.iter().map(version).collect::<Vec<_>>(),
        });
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": "widgets.example.org"}, "spec": spec,
        });
        let (kind, options) = (registry.kind_of(&definition).unwrap(), WriteOptions::default());
        let mut definition = registry.create(&kind, None, definition, &options).await.unwrap();
        definition["status"]["acceptedNames"] = names;
        definition["status"]["conditions"] = json!([{"type": "Established", "status": "True"}]);
        registry.update(&kind, None, "widgets.example.org", Some("status"), definition, &options).await.unwrap();
        kind
    }

    fn collector(registry: &Registry) -> Arc<GarbageCollector> {
        let writer = Writer::new(registry.clone(), Recorder::start(registry.clone()), "garbage-collector");
        Arc::new(GarbageCollector::new(writer, Watches::start(registry, &Handle::current())))
    }

    /// Creates a [`lost`] widget whose preferred version needs a conversion webhook that does not exist.
    async fn unconverted(registry: &Registry) -> Object {
        registry.ensure_bootstrap().await.unwrap();
        let client = json!({"url": "https://hook.example/convert"});
        let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": client});
        define_widgets(registry, &["v1", "v2"], json!({"strategy": "Webhook", "webhook": webhook})).await;
        let kind = registry.kind_of(&lost("w")).unwrap();
        registry.create(&kind, Some("default"), lost("w"), &WriteOptions::default()).await.unwrap()
    }

    /// A widget whose owner does not exist.
    fn lost(name: &str) -> Object {
        let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "gone"});
        let metadata = json!({"name": name, "ownerReferences": [owner]});
        json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": metadata})
    }

    #[tokio::test]
    async fn unconvertible_objects_are_tracked_once_their_crd_is_fixed() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        let widget = unconverted(&registry).await;
        let mut followed = Followed::new(&collector(&registry));
        assert_eq!(followed.feeds.next().await, Some(Vec::new()));

        let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"});
        let definitions = registry.kind_of(&definition).unwrap();
        let mended = Patch::Merge(json!({"spec": {"conversion": {"strategy": "None", "webhook": null}}}));
        let options = WriteOptions::default();
        registry.patch(&definitions, None, "widgets.example.org", None, &mended, &options).await.unwrap();
        followed.served = registry.served();
        followed.adjust();
        assert_eq!(followed.feeds.next().await, Some(vec![meta::uid(&widget).into()]));
        store.shutdown().await;
    }

    #[tokio::test]
    async fn listed_objects_are_reported_even_if_a_crd_change_interrupts_the_list() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let definitions = define_widgets(&registry, &["v1"], json!({"strategy": "None"})).await;
        let (kind, options) = (registry.kind_of(&lost("w")).unwrap(), WriteOptions::default());
        // Enough objects that the list pauses before its end.
        let widgets = (0..EVENTS_AT_ONCE).map(|n| lost(&format!("w{n}")));
        let made = widgets.map(|widget| registry.create(&kind, Some("default"), widget, &options));
        let made = try_join_all(made).await.unwrap();
        let uid: Key = meta::uid(&made[0]).into();

        let collector = collector(&registry);
        let mut followed = Followed::new(&collector);
        while !collector.exists(&uid) {
            assert!(followed.feeds.next().now_or_never().is_none(), "the list is over");
            tokio::task::yield_now().await;
        }
        let changed = Patch::Merge(json!({"spec": {"names": {"categories": ["all"]}}}));
        registry.patch(&definitions, None, "widgets.example.org", None, &changed, &options).await.unwrap();
        followed.served = registry.served();
        followed.adjust();
        let told = followed.feeds.next().await.expect("another list");
        assert!(told.contains(&uid), "{told:?}");
        store.shutdown().await;
    }

    #[tokio::test]
    async fn listing_backs_off_while_conversion_is_unavailable() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        unconverted(&registry).await;
        let mut followed = Followed::new(&collector(&registry));
        tokio::time::pause();
        let began = Instant::now();
        for _ in 0..8 {
            assert_eq!(followed.feeds.next().await, Some(Vec::new()));
        }
        assert!(began.elapsed() > Duration::from_secs(10), "{:?}", began.elapsed());
        tokio::time::resume();
        store.shutdown().await;
    }

    #[tokio::test]
    async fn dependents_of_a_custom_object_are_deleted_even_if_its_crd_was_deleted_first() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let options = WriteOptions::default();
        let create = async |object: Value| {
            let kind = registry.kind_of(&object).unwrap();
            let namespace = kind.namespaced.then_some("default");
            let made = registry.create(&kind, namespace, object, &options).await.unwrap();
            (kind, made)
        };
        let definitions = define_widgets(&registry, &["v1"], json!({"strategy": "None"})).await;
        let name = "widgets.example.org";
        let widget = json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": "w"}});
        let (widgets, widget) = create(widget).await;
        let owner = json!({"apiVersion": "example.org/v1", "kind": "Widget", "name": "w", "uid": meta::uid(&widget)});
        let metadata = json!({"name": "m", "ownerReferences": [owner]});
        let (maps, map) = create(json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})).await;

        let collector = collector(&registry);
        collector.own_feed(maps).next().await.unwrap();
        let mut followed = Followed::new(&collector);
        followed.feeds.next().await.unwrap();

        registry.delete(&widgets, Some("default"), "w", &DeleteOptions::default()).await.unwrap();
        registry.delete(&definitions, None, name, &DeleteOptions::default()).await.unwrap();
        let free = Patch::Merge(json!({"metadata": {"finalizers": null}}));
        registry.patch(&definitions, None, name, None, &free, &options).await.unwrap();
        followed.served = registry.served();
        followed.adjust();
        let told = followed.feeds.next().await.expect("a last look");
        assert!(told.iter().any(|uid| **uid == *meta::uid(&map)), "{told:?}");
        store.shutdown().await;
    }
}
