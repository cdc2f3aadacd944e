//! The CustomResourceDefinition controller: accepts a definition's names, and deletes its objects when it is deleted.
//!
//! The conditions that it writes determine which kinds `phalanx-objects` serves.
mod core;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use jiff::Timestamp;
use parking_lot::Mutex;
use phalanx_actors::Retry;
use serde_json::json;

use super::reconcile::{Feed, Key, Next, ReconcileError, Reconciler, WATCH_BACKOFF};
use super::writer::Writer;
use phalanx_api::custom::stored_kind_of;
use phalanx_api::{Kind, Object, Patch, Status, meta};
use phalanx_objects::{DeleteOptions, ListOptions, ObjectEvent, ObjectWatch, WatchOptions};

/// The finalizer that keeps a definition until its objects are gone.
const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";
/// The interval between checks for objects that wait for their finalizers.
const SWEEP_AGAIN: Duration = Duration::from_millis(500);

/// The controller of definitions.
pub struct Definitions {
    writer: Writer,
    /// By name, without their schemas.
    known: Mutex<BTreeMap<Key, Object>>,
    /// Held while a definition's names are accepted, so that of two conflicting definitions the second sees the result
    /// of the first.
    naming: tokio::sync::Mutex<()>,
}

impl Definitions {
    pub fn new(writer: Writer) -> Definitions {
        Definitions { writer, known: Mutex::default(), naming: tokio::sync::Mutex::default() }
    }

    fn kind(&self) -> Result<Arc<Kind>, Status> {
        let kinds = self.writer.registry().kinds();
        let kind = kinds.by_kind("apiextensions.k8s.io", "v1", "CustomResourceDefinition");
        kind.cloned().ok_or_else(Status::unknown_resource)
    }

    async fn step(&self, watch: Option<ObjectWatch>, retry: &mut Retry) -> (Vec<Key>, Option<ObjectWatch>) {
        let Some(mut watch) = watch else {
            return match self.begin().await {
                Ok((keys, watch)) => (keys, Some(watch)),
                Err(status) => {
                    tracing::warn!(%status, "cannot watch CustomResourceDefinitions");
                    tokio::time::sleep(retry.next_delay()).await;
                    (Vec::new(), None)
                }
            };
        };
        retry.reset();

        match watch.next().await {
            Some(ObjectEvent::Added(object) | ObjectEvent::Modified(object)) => {
                let name = Key::from(meta::name(&object));
                let group = object["spec"]["group"].clone();
                self.known.lock().insert(name, core::without_schemas(object));
                (self.of_group(&group), Some(watch))
            }
            Some(ObjectEvent::Deleted(object)) => {
                let name = Key::from(meta::name(&object));
                self.known.lock().remove(&name);
                // Its names are now free for other definitions.
                let mut keys = self.of_group(&object["spec"]["group"]);
                keys.push(name);
                (keys, Some(watch))
            }
            Some(ObjectEvent::Bookmark(_)) => (Vec::new(), Some(watch)),
            Some(ObjectEvent::Error(_)) | None => {
                tokio::time::sleep(WATCH_BACKOFF.initial).await;
                (Vec::new(), None)
            }
        }
    }

    /// Lists all definitions before any names are accepted, and then watches them.
    async fn begin(&self) -> Result<(Vec<Key>, ObjectWatch), Status> {
        let (registry, kind) = (self.writer.registry(), self.kind()?);
        let list = registry.list(&kind, None, &ListOptions::default()).await?;
        let from = WatchOptions { resource_version: list.resource_version.to_string(), ..WatchOptions::default() };
        let watch = registry.watch(&kind, None, &from).await?;
        let mut known = self.known.lock();
        *known = list
            .items
            .into_iter()
            .map(|object| (Key::from(meta::name(&object)), core::without_schemas(object)))
            .collect();
        Ok((known.keys().cloned().collect(), watch))
    }

    fn of_group(&self, group: &Object) -> Vec<Key> {
        let known = self.known.lock();
        known.iter().filter(|(_, other)| other["spec"]["group"] == *group).map(|(name, _)| Arc::clone(name)).collect()
    }

    /// Writes a definition's accepted names, and whether it is established.
    async fn accept(&self, name: &str, definition: &Object) -> Result<(), Status> {
        let _turn = self.naming.lock().await;
        let status = {
            let known = self.known.lock();
            let others = known.iter().filter(|(other, _)| &***other != name).map(|(_, other)| other);
            core::accepted(definition, others, self.writer.registry().kinds(), Timestamp::now())
        };
        let Some(mut status) = status else { return Ok(()) };
        // A merge patch keeps the fields that it omits.
        for field in ["categories", "shortNames"] {
            if status["acceptedNames"].get(field).is_none() {
                status["acceptedNames"][field] = Object::Null;
            }
        }
        let version = &definition["metadata"]["resourceVersion"];
        let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version}, "status": status}));
        let (registry, options) = (self.writer.registry(), self.writer.options());
        let accepted = registry.patch(&*self.kind()?, None, name, Some("status"), &patch, &options).await?;
        // Update the cache now, because the next definition may be handled before the watch reports this write.
        let mut known = self.known.lock();
        if let Some(known) = known.get_mut(name).filter(|known| known["metadata"]["resourceVersion"] == *version) {
            *known = core::without_schemas(accepted);
        }
        Ok(())
    }

    /// Deletes all objects of a kind. Returns whether none is left.
    async fn sweep(&self, kind: &Kind) -> Result<bool, Status> {
        let (registry, all) = (self.writer.registry(), ListOptions::default());
        registry.delete_selected(kind, None, &all, &DeleteOptions::default()).await?;
        Ok(registry.list(kind, None, &ListOptions { limit: 1, ..all }).await?.items.is_empty())
    }

    /// Deletes a definition's objects and then removes its finalizer, or reports in a condition why objects remain.
    /// Returns whether it is done.
    async fn clean(&self, name: &str) -> Result<bool, Status> {
        let (registry, kind) = (self.writer.registry(), self.kind()?);
        let definition = registry.get(&kind, None, name).await?;
        if !meta::finalizers(&definition).contains(&CLEANUP) {
            return Ok(true);
        }
        if let Some(objects) = stored_kind_of(&definition) {
            let swept = self.sweep(&objects).await;
            if !matches!(swept, Ok(true)) {
                let failure = swept.as_ref().err().map(Status::marked_message);
                if let Some(conditions) = core::terminating(&definition, failure.as_deref(), Timestamp::now()) {
                    let metadata = json!({"resourceVersion": definition["metadata"]["resourceVersion"]});
                    let patch = Patch::Merge(json!({"metadata": metadata, "status": {"conditions": conditions}}));
                    registry.patch(&kind, None, name, Some("status"), &patch, &self.writer.options()).await?;
                }
                return swept;
            }
        }
        let kept: Vec<&str> = meta::finalizers(&definition).into_iter().filter(|own| *own != CLEANUP).collect();
        let version = &definition["metadata"]["resourceVersion"];
        let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version, "finalizers": kept}}));
        registry.patch(&kind, None, name, None, &patch, &self.writer.options()).await?;
        Ok(true)
    }
}

impl Reconciler for Definitions {
    const NAME: &'static str = "definitions";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let state = (Arc::clone(self), None::<ObjectWatch>, Retry::new(&WATCH_BACKOFF));
        let feed = futures::stream::unfold(state, |(this, watch, mut retry)| async move {
            let (keys, watch) = this.step(watch, &mut retry).await;
            Some((keys, (this, watch, retry)))
        });
        vec![feed.boxed_local()]
    }

    fn exists(&self, key: &str) -> bool {
        self.known.lock().contains_key(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let Some(definition) = self.known.lock().get(&key).cloned() else { return Ok(Next::Gone) };
        if !meta::is_terminating(&definition) {
            self.accept(&key, &definition).await?;
            return Ok(Next::Settled);
        }
        match self.clean(&key).await {
            Ok(true) => Ok(Next::Settled),
            Ok(false) => Ok(Next::After(SWEEP_AGAIN)),
            Err(status) if status.http_code() == 404 => Ok(Next::Settled),
            Err(status) => Err(status.into()),
        }
    }
}
