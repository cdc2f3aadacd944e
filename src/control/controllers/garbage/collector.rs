//! Carries out what [`core`](super::core) decides, for one object at a time.
//!
//! The key of a pass is the UID of an object that an event may have affected; its actor stops when nothing is left to
//! do. The graph may be stale, so an object is read from the store before it is deleted.

use std::collections::HashSet;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use phalanx_actors::Backoff;
use serde_json::json;
use tokio::sync::watch;

use super::core::{Decision, FOREGROUND, Graph, Item, ORPHAN, Owner, Propagation, Uid};
use crate::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler, Urgency};
use crate::watches::{Hub, Watches, feed};
use crate::writer::Writer;
use phalanx_api::kinds::parse_group_version;
use phalanx_api::{Kind, Object, Patch, Status, meta};
use phalanx_objects::{
    ApiObject, DeleteOptions, EventType, InformerEvent, ListOptions, ObjectEvent, ObjectRef, ObjectWatch, WatchOptions,
};

/// The kinds that are watched through the shared hubs.
const SHARED: [&str; 5] = ["Pod", "Node", "Namespace", "ReplicaSet", "Deployment"];
/// The kinds that are ignored, because they own nothing and their owners do not matter.
const LEFT_OUT: [&str; 1] = ["Event"];
/// The number of events that are read in one batch.
pub(super) const EVENTS_AT_ONCE: usize = 256;
/// The pause between two batches of a list. Garbage collection is not urgent, and shares its thread with other
/// controllers.
const REST: Duration = Duration::from_millis(1);
/// The backoff for restarting a watch. A custom kind's conversion webhook may be gone for good.
const WATCH_AGAIN: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(30));

/// The controller that deletes objects whose owners are gone.
pub struct GarbageCollector {
    pub(super) writer: Writer,
    watches: Watches,
    graph: Mutex<Graph>,
    /// Uids that wait for their pass.
    pending: Mutex<HashSet<Key>>,
    /// The UIDs that lists have found and that are not queued yet. If a list is interrupted, the next one would not
    /// report them as new.
    listed: Mutex<Vec<Key>>,
    /// The number of built-in kinds that have not been listed yet. Until it is zero, an owner may have unknown
    /// dependents.
    unlisted: watch::Sender<usize>,
}

/// A kind that has not been listed yet.
struct Unlisted(Arc<GarbageCollector>);

impl Unlisted {
    fn new(collector: &Arc<GarbageCollector>) -> Unlisted {
        collector.unlisted.send_modify(|kinds| *kinds += 1);
        Unlisted(Arc::clone(collector))
    }
}

impl Drop for Unlisted {
    fn drop(&mut self) {
        self.0.unlisted.send_modify(|kinds| *kinds -= 1);
    }
}

impl GarbageCollector {
    pub fn new(writer: Writer, watches: Watches) -> GarbageCollector {
        let (graph, pending, listed) = (Mutex::default(), Mutex::default(), Mutex::default());
        GarbageCollector { writer, watches, graph, pending, listed, unlisted: watch::Sender::new(0) }
    }

    fn note(&self, to_check: Vec<Uid>, keys: &mut Vec<Key>) {
        self.pending.lock().extend(to_check.iter().cloned());
        keys.extend(to_check);
    }

    fn shared_feed<K: ApiObject>(self: &Arc<Self>, hub: &Hub<K>) -> Feed {
        let (this, mut unlisted) = (Arc::clone(self), Some(Unlisted::new(self)));
        let (api_version, kind): (Arc<str>, Arc<str>) = (K::API_VERSION.into(), K::KIND.into());
        feed(hub.subscribe(), move |event, keys| match event {
            InformerEvent::Applied { new, .. } => {
                let to_check = this.graph.lock().observe(Item::of(&api_version, &kind, new.metadata()));
                this.note(to_check, keys);
            }
            InformerEvent::Deleted(old) => {
                let to_check = this.graph.lock().gone(old.metadata().uid.as_deref().unwrap_or_default());
                this.note(to_check, keys);
            }
            InformerEvent::Resynced => drop(unlisted.take()),
        })
    }

    /// The feed of a kind that only this controller watches. Only metadata is kept.
    pub(super) fn own_feed(self: &Arc<Self>, kind: Arc<Kind>) -> Feed {
        // The list of a custom kind may wait for a webhook.
        let unlisted = kind.custom.is_none().then(|| Unlisted::new(self));
        let state = (Arc::clone(self), kind, None::<ObjectWatch>, unlisted, 0_u32);
        futures::stream::unfold(state, |(this, kind, watch, unlisted, failures)| async move {
            if let Some(earlier) = failures.checked_sub(1) {
                tokio::time::sleep(WATCH_AGAIN.delay(earlier, 0.0)).await;
            }
            let (mut keys, watch) = this.step(&kind, watch).await;
            let failures = if watch.is_some() { 0 } else { failures.saturating_add(1) };
            keys.sort_unstable();
            keys.dedup();
            // A kind that cannot be listed must not block the others.
            drop(unlisted);
            Some((keys, (this, kind, watch, None, failures)))
        })
        .boxed_local()
    }

    /// The final check of a kind that is no longer served. Its objects were deleted with its definition, but the watch
    /// may have missed some if the conversion webhook was gone too.
    pub(super) fn final_check(self: &Arc<Self>, kind: Arc<Kind>) -> Feed {
        let this = Arc::clone(self);
        futures::stream::once(async move { this.step(&kind, None).await.0 }).boxed_local()
    }

    /// Reads the next events, or a full list if there is no watch. Returns no watch after it has failed or ended.
    async fn step(&self, kind: &Arc<Kind>, watch: Option<ObjectWatch>) -> (Vec<Key>, Option<ObjectWatch>) {
        let Some(mut watch) = watch else {
            let watch = self.list(kind).await;
            if let Err(status) = &watch {
                tracing::warn!(kind = kind.kind, %status, "the garbage collector cannot watch a kind");
            }
            return (mem::take(&mut *self.listed.lock()), watch.ok());
        };
        let mut keys = Vec::new();
        let (mut next, mut taken) = (watch.next().await, 0);
        loop {
            match next {
                Some(ObjectEvent::Added(object) | ObjectEvent::Modified(object)) => {
                    self.observe(kind, &object, &mut keys);
                }
                Some(ObjectEvent::Deleted(object)) => {
                    let to_check = self.graph.lock().gone(meta::uid(&object));
                    self.note(to_check, &mut keys);
                }
                Some(ObjectEvent::Bookmark(_)) => {}
                Some(ObjectEvent::Error(_)) | None => return (keys, None),
            }
            taken += 1;
            // Wake the controller's actor once for the whole batch.
            next = if taken < EVENTS_AT_ONCE { watch.try_next() } else { None };
            if next.is_none() {
                return (keys, Some(watch));
            }
        }
    }

    async fn list(&self, kind: &Arc<Kind>) -> Result<ObjectWatch, Status> {
        let registry = self.writer.registry();
        let options = ListOptions { resource_version: "0".to_owned(), ..ListOptions::default() };
        let list = match kind.custom {
            None => registry.outlines(kind).await?,
            // Objects of a custom kind may need conversion.
            Some(_) => registry.list(kind, None, &options).await?,
        };
        let present: HashSet<&str> = list.items.iter().map(meta::uid).collect();
        let known: Vec<Uid> = self.graph.lock().uids_of(&kind.group, &kind.kind).cloned().collect();
        for uid in known.iter().filter(|uid| !present.contains(&***uid)) {
            let to_check = self.graph.lock().gone(uid);
            self.note(to_check, &mut self.listed.lock());
        }
        for some in list.items.chunks(EVENTS_AT_ONCE) {
            some.iter().for_each(|object| self.observe(kind, object, &mut self.listed.lock()));
            if some.len() == EVENTS_AT_ONCE {
                tokio::time::sleep(REST).await;
            }
        }
        let options = WatchOptions { resource_version: list.resource_version.to_string(), ..WatchOptions::default() };
        registry.watch(kind, None, &options).await.map(ObjectWatch::in_outline)
    }

    fn observe(&self, kind: &Kind, object: &Object, keys: &mut Vec<Key>) {
        if let Some(item) = item_of(kind, object) {
            let to_check = self.graph.lock().observe(item);
            self.note(to_check, keys);
        }
    }

    fn kind_of(&self, api_version: &str, kind: &str) -> Option<Arc<Kind>> {
        let (group, version) = parse_group_version(api_version);
        self.writer.registry().served().by_kind(group, version, kind).cloned()
    }

    fn is_namespaced(&self, owner: &Owner) -> bool {
        self.kind_of(&owner.api_version, &owner.kind).is_some_and(|kind| kind.namespaced)
    }

    /// Whether an owner exists in the store. An owner of a kind that is not served counts as existing.
    async fn owner_exists(&self, namespace: &str, owner: &Owner) -> Result<bool, Status> {
        let Some(kind) = self.kind_of(&owner.api_version, &owner.kind) else { return Ok(true) };
        match self.writer.registry().get(&kind, Some(namespace), &owner.name).await {
            Ok(found) => Ok(meta::uid(&found) == &*owner.uid),
            Err(status) if status.http_code() == 404 => Ok(false),
            Err(status) => Err(status),
        }
    }

    /// The object's current state. Returns `None`, and updates the graph, if the object is gone or differs from the
    /// graph.
    async fn live(&self, item: &Item) -> Result<Option<(Arc<Kind>, Object)>, Status> {
        let Some(kind) = self.kind_of(&item.api_version, &item.kind) else { return Ok(None) };
        let found = match self.writer.registry().get(&kind, Some(&item.namespace), &item.name).await {
            Ok(found) if meta::uid(&found) == &*item.uid => found,
            Ok(_) => return Ok(None),
            Err(status) if status.http_code() == 404 => return Ok(None),
            Err(status) => return Err(status),
        };
        Ok(Some((kind, found)))
    }

    /// Carries out one decision. Returns whether there may be another.
    async fn step_object(&self, uid: &str) -> Result<bool, Status> {
        let (decision, item) = {
            let graph = self.graph.lock();
            let Some(item) = graph.item(uid).cloned() else { return Ok(false) };
            (graph.decide(uid), item)
        };
        if decision == Decision::Nothing {
            return Ok(false);
        }
        if let Decision::Verify(owners) = &decision {
            for owner in owners {
                let exists = self.owner_exists(&item.namespace, owner).await?;
                self.graph.lock().verified(&item.namespace, owner, exists);
            }
            return Ok(true);
        }
        let Some((kind, object)) = self.live(&item).await? else { return Ok(false) };
        let now = item_of(&kind, &object);
        if now.as_ref() != Some(&*item) {
            // The watch will report the same change, and its consequences are handled then.
            if let Some(now) = now {
                self.graph.lock().observe(now);
            }
            return Ok(true);
        }
        if !item.deleting {
            self.warn_of_strays(&item, &object);
        }
        match decision {
            Decision::Nothing | Decision::Warn | Decision::Verify(_) => {}
            // A namespaced owner of a cluster-scoped object cannot be looked up, so the object stays.
            Decision::Delete(_) if !kind.namespaced && item.owners.iter().any(|owner| self.is_namespaced(owner)) => {}
            Decision::Delete(propagation) => self.delete(&kind, &object, propagation).await?,
            Decision::DropOwners(owners) => self.drop_owners(&kind, &object, &owners).await?,
            Decision::RemoveForegroundFinalizer => self.remove_finalizer(&kind, &object, FOREGROUND).await?,
            Decision::ReleaseDependents(dependents) => {
                for dependent in dependents {
                    let item = self.graph.lock().item(&dependent).cloned();
                    let Some(item) = item else { continue };
                    if let Some((kind, object)) = self.live(&item).await? {
                        self.drop_owners(&kind, &object, std::slice::from_ref(&Arc::from(uid))).await?;
                    }
                }
                self.remove_finalizer(&kind, &object, ORPHAN).await?;
            }
        }
        Ok(false)
    }

    /// Records a warning for each namespaced owner that cannot own this object because they are not in the same
    /// namespace.
    fn warn_of_strays(&self, item: &Item, object: &Object) {
        let (api_version, kind) = (item.api_version.to_string(), item.kind.to_string());
        let about = ObjectRef { api_version, kind, ..ObjectRef::of(object) };
        let namespace = &item.namespace;
        for owner in &item.owners {
            let is_elsewhere = self.graph.lock().item(&owner.uid).is_some_and(|known| !known.may_own(item));
            let is_stray = is_elsewhere || namespace.is_empty() && self.is_namespaced(owner);
            if !is_stray {
                continue;
            }
            let Owner { api_version, kind, name, uid, .. } = owner;
            let reference = format!("[{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}]");
            let message = format!("ownerRef {reference} does not exist in namespace \"{namespace}\"");
            self.writer.note_of(&about, EventType::Warning, "OwnerRefInvalidNamespace", &message);
        }
    }

    async fn delete(&self, kind: &Kind, object: &Object, propagation: Propagation) -> Result<(), Status> {
        let options = DeleteOptions {
            uid: Some(meta::uid(object).to_owned()),
            resource_version: object["metadata"]["resourceVersion"].as_str().map(str::to_owned),
            propagation: Some(match propagation {
                Propagation::Background => phalanx_objects::Propagation::Background,
                Propagation::Foreground => phalanx_objects::Propagation::Foreground,
                Propagation::Orphan => phalanx_objects::Propagation::Orphan,
            }),
            ..DeleteOptions::default()
        };
        let deleted =
            self.writer.registry().delete(kind, Some(meta::namespace(object)), meta::name(object), &options).await;
        match deleted {
            Err(status) if status.http_code() != 404 => Err(status),
            _ => Ok(()),
        }
    }

    async fn drop_owners(&self, kind: &Kind, object: &Object, owners: &[Uid]) -> Result<(), Status> {
        let Ok(meta) = metadata_of(object) else { return Ok(()) };
        let mut kept = meta.owner_references.unwrap_or_default();
        let before = kept.len();
        kept.retain(|owner| !owners.iter().any(|uid| **uid == *owner.uid));
        if kept.len() == before {
            return Ok(());
        }
        let kept = if kept.is_empty() { json!(null) } else { json!(kept) };
        self.patch(kind, object, json!({"ownerReferences": kept})).await
    }

    async fn remove_finalizer(&self, kind: &Kind, object: &Object, finalizer: &str) -> Result<(), Status> {
        let kept: Vec<&str> = meta::finalizers(object).into_iter().filter(|own| *own != finalizer).collect();
        let kept = if kept.is_empty() { json!(null) } else { json!(kept) };
        self.patch(kind, object, json!({"finalizers": kept})).await
    }

    async fn patch(&self, kind: &Kind, object: &Object, mut change: Object) -> Result<(), Status> {
        change["uid"] = meta::uid(object).into();
        change["resourceVersion"] = object["metadata"]["resourceVersion"].clone();
        let patch = Patch::Merge(json!({"metadata": change}));
        let (namespace, name) = (Some(meta::namespace(object)), meta::name(object));
        match self.writer.registry().patch(kind, namespace, name, None, &patch, &self.writer.options()).await {
            Err(status) if status.http_code() != 404 => Err(status),
            _ => Ok(()),
        }
    }
}

fn metadata_of(object: &Object) -> Result<ObjectMeta, serde_json::Error> {
    phalanx_api::typed_of(&object["metadata"])
}

fn item_of(kind: &Kind, object: &Object) -> Option<Item> {
    let meta = metadata_of(object).ok()?;
    Some(Item::of(&kind.api_version().into(), &kind.kind.as_str().into(), &meta))
}

impl Reconciler for GarbageCollector {
    const NAME: &'static str = "garbagecollector";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let watches = &self.watches;
        let mut feeds = vec![
            self.shared_feed(&watches.pods),
            self.shared_feed(&watches.nodes),
            self.shared_feed(&watches.namespaces),
            self.shared_feed(&watches.replica_sets),
            self.shared_feed(&watches.deployments),
        ];
        let kinds = self.writer.registry().kinds().iter();
        let own = kinds.filter(|kind| {
            let kind_name = kind.kind.as_str();
            kind.allows("watch")
                && !kind.is_another_version()
                && !SHARED.contains(&kind_name)
                && !LEFT_OUT.contains(&kind_name)
        });
        feeds.extend(own.map(|kind| self.own_feed(Arc::clone(kind))));
        feeds.push(self.custom_feed());
        feeds
    }

    /// Whether the key is still pending. These actors stop when their work is done.
    fn exists(&self, key: &str) -> bool {
        self.pending.lock().contains(key)
    }

    fn ready(&self) -> Option<Ready> {
        let mut unlisted = self.unlisted.subscribe();
        Some(Box::pin(async move { drop(unlisted.wait_for(|kinds| *kinds == 0).await) }))
    }

    /// Pods are often listed before their owners, and need nothing.
    fn urgency(&self, key: &str) -> Urgency {
        if self.graph.lock().decide(key) != Decision::Nothing {
            return Urgency::Later;
        }
        self.pending.lock().remove(key);
        Urgency::Never
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let _ = self.unlisted.subscribe().wait_for(|kinds| *kinds == 0).await;
        self.pending.lock().remove(&key);
        while self.step_object(&key).await.map_err(ReconcileError::from)? {}
        Ok(Next::Gone)
    }
}
