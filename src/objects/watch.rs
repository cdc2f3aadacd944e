//! Watches: decodes and filters the store's events, and converts them to Kubernetes watch events.

use std::collections::VecDeque;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::read::parse_resource_version;
use super::{ListOptions, Registry, codec};
use phalanx_api::{FieldSelector, Kind, LabelSelector, Object, Status, meta};
use phalanx_store::{KeyValue, Watch, WatchBatch, WatchEvent, WatchEventKind, prefix_end};

/// How often an idle watch sends a bookmark.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// The annotation of the bookmark that follows the initial events of a watch-list.
pub const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// What to watch, and from which revision.
#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    pub label: LabelSelector,
    pub field: FieldSelector,
    /// If empty or `0`, the existing objects are sent first as [`ObjectEvent::Added`]. Otherwise only changes after
    /// this revision are sent.
    pub resource_version: String,
    /// Makes this a watch-list: sends the existing objects, at least as new as `resource_version`, and then a bookmark
    /// that marks their end.
    pub send_initial_events: bool,
    /// Sends [`ObjectEvent::Bookmark`] periodically.
    pub bookmarks: bool,
}

/// A watch event. `Added` and `Deleted` are also sent when an object starts or stops matching the selectors.
#[derive(Clone, Debug, PartialEq)]
pub enum ObjectEvent {
    Added(Object),
    Modified(Object),
    /// The last state that matched, with the revision of the removal.
    Deleted(Object),
    /// All changes up to the `resourceVersion` of this otherwise empty object have been sent.
    Bookmark(Object),
    /// The final event. List again and restart the watch from there.
    Error(Status),
}

/// A stream of watch events. Dropping it ends the watch.
pub struct ObjectWatch {
    /// The watched kind, in the requested version.
    kind: Kind,
    /// Used to look up a custom kind's current definition. `None` for built-in kinds.
    changing: Option<Registry>,
    label: LabelSelector,
    field: FieldSelector,
    /// See [`ObjectWatch::in_outline`].
    is_outline: bool,
    /// The initial objects in their stored form. They are decoded one at a time, because all pods of a large cluster
    /// would take gigabytes until the client has read them.
    present: VecDeque<KeyValue>,
    /// Events to send after the initial objects.
    ready: VecDeque<ObjectEvent>,
    watch: Watch,
    /// A batch that a webhook must convert to the requested version.
    foreign: Option<WatchBatch>,
    bookmarks: Option<Interval>,
    /// The revision of the last event sent, so that bookmarks never go backward.
    delivered: u64,
    ended: bool,
}

impl Registry {
    /// Watches the objects of a kind, in one namespace or in all.
    ///
    /// # Errors
    /// 410 if `resource_version` has been compacted. The caller must list again.
    pub async fn watch(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        options: &WatchOptions,
    ) -> Result<ObjectWatch, Status> {
        let mut start = codec::prefix(kind, namespace);
        let mut end = prefix_end(&start);
        if let Some(name) = options.field.required("metadata.name")
            && (namespace.is_some() || !kind.namespaced)
        {
            start = codec::key(kind, namespace, name);
            end = format!("{start}\0");
        }
        let version = match options.resource_version.as_str() {
            "" => None,
            text => Some(parse_resource_version(text)?),
        };
        let initial = options.send_initial_events || version.is_none_or(|version| version == 0);
        let mut present = VecDeque::new();
        let from = match version {
            Some(version) if !initial => version,
            _ => {
                let list = ListOptions {
                    label: options.label.clone(),
                    field: options.field.clone(),
                    resource_version: options.resource_version.clone(),
                    ..ListOptions::default()
                };
                let mut take = |kv: &KeyValue| {
                    let is_wanted = !list.is_selective() || list.selected(kind, kv).is_some();
                    present.extend(is_wanted.then(|| kv.clone()));
                    is_wanted
                };
                self.select(kind, namespace, &list, &mut take).await?.resource_version
            }
        };
        let watch = self.store.watch(start, end, from.saturating_add(1)).map_err(codec::store_status)?;
        let mut watch = ObjectWatch {
            kind: kind.clone(),
            changing: kind.custom.is_some().then(|| self.clone()),
            label: options.label.clone(),
            field: options.field.clone(),
            is_outline: false,
            present,
            ready: VecDeque::new(),
            watch,
            foreign: None,
            bookmarks: options.bookmarks.then(|| {
                let mut ticks = interval_at(Instant::now() + BOOKMARK_INTERVAL, BOOKMARK_INTERVAL);
                ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
                ticks
            }),
            delivered: from,
            ended: false,
        };
        if options.send_initial_events {
            let mut bookmark = watch.bookmark(from);
            bookmark["metadata"]["annotations"] = json!({ INITIAL_EVENTS_END: "true" });
            watch.ready.push_back(ObjectEvent::Bookmark(bookmark));
        }
        Ok(watch)
    }
}

impl ObjectWatch {
    /// Reduces further objects to their identity, owners, deletion state and finalizers, for callers that watch every
    /// object in the cluster. Not for watches with selectors.
    #[must_use]
    pub fn in_outline(self) -> ObjectWatch {
        ObjectWatch { is_outline: true, ..self }
    }

    /// The next event; `None` after [`ObjectEvent::Error`]. Cancel safe.
    pub async fn next(&mut self) -> Option<ObjectEvent> {
        loop {
            if let Some(event) = self.next_queued() {
                return Some(event);
            }
            if self.ended {
                return None;
            }
            if let (Some(batch), Some(registry)) = (&self.foreign, &self.changing) {
                // Keep the batch until the conversion completes, so that cancellation loses nothing.
                let made = registry.batch_in_version(&self.kind, batch.clone()).await;
                self.foreign = None;
                match made {
                    Ok(batch) => self.take(batch),
                    Err(status) => self.fail(status),
                }
                continue;
            }
            let tick = async {
                match &mut self.bookmarks {
                    Some(ticks) => ticks.tick().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                batch = self.watch.next() => match batch {
                    Some(Ok(batch)) => self.receive(batch),
                    Some(Err(error)) => self.fail(codec::watch_status(error)),
                    None => self.ended = true,
                },
                _ = tick => {
                    let bookmark = self.progress();
                    self.ready.push_back(ObjectEvent::Bookmark(bookmark));
                }
            }
        }
    }

    /// The next event, if one is available without waiting.
    pub fn try_next(&mut self) -> Option<ObjectEvent> {
        while self.present.is_empty() && self.ready.is_empty() && !self.ended && self.foreign.is_none() {
            match self.watch.try_next()? {
                Ok(batch) => self.receive(batch),
                Err(error) => self.fail(codec::watch_status(error)),
            }
        }
        self.next_queued()
    }

    /// The next queued event.
    fn next_queued(&mut self) -> Option<ObjectEvent> {
        while let Some(kv) = self.present.pop_front() {
            if let Some(object) = codec::legible(&self.kind, &kv) {
                return Some(ObjectEvent::Added(object));
            }
        }
        // Free the buffer, because it is not needed again and watches are long-lived.
        self.present = VecDeque::new();
        self.ready.pop_front()
    }

    /// A bookmark for the watch's current position, which excludes events that are still queued.
    pub fn progress(&self) -> Object {
        let is_all_delivered = self.present.is_empty() && self.ready.is_empty() && self.foreign.is_none();
        let revision = if is_all_delivered { self.delivered.max(self.watch.progress()) } else { self.delivered };
        self.bookmark(revision)
    }

    fn bookmark(&self, revision: u64) -> Object {
        json!({
            "apiVersion": self.kind.api_version(),
            "kind": self.kind.kind,
            "metadata": { "resourceVersion": revision.to_string() },
        })
    }

    fn receive(&mut self, batch: WatchBatch) {
        // With a stale schema, newer fields would be pruned, and a client that writes the object back would remove
        // them.
        if let Some(registry) = &self.changing {
            let served = registry.served();
            let now = served.by_kind(&self.kind.group, &self.kind.version, &self.kind.kind);
            if let Some(now) = now.filter(|now| now.custom != self.kind.custom) {
                self.kind = Kind::clone(now);
            }
        }
        match self.kind.custom.as_ref().is_some_and(|custom| custom.conversion.is_some()) {
            true => self.foreign = Some(batch),
            false => self.take(batch),
        }
    }

    fn take(&mut self, batch: WatchBatch) {
        self.delivered = self.delivered.max(batch.revision);
        for event in batch.events {
            // Check the previous value too: an object may be leaving the selection, and a deleted object has no other
            // value.
            let may_be = |kv: &KeyValue| codec::may_be_selected(&self.kind, &self.field, kv);
            if !may_be(&event.kv) && !event.prev.as_ref().is_some_and(may_be) {
                continue;
            }
            match self.to_object_event(&event) {
                Ok(event) => self.ready.extend(event),
                Err(status) => tracing::error!(%status, "skipped a watch event that cannot be decoded"),
            }
        }
    }

    fn fail(&mut self, status: Status) {
        self.ready.push_back(ObjectEvent::Error(status));
        self.ended = true;
    }

    fn decode(&self, kv: &KeyValue, revision: u64) -> Result<Object, Status> {
        match self.is_outline {
            true => codec::outline_at(kv, revision),
            false => codec::decode_at(&self.kind, kv, revision),
        }
    }

    fn matches(&self, object: &Object) -> bool {
        self.label.matches(meta::labels(object)) && self.field.matches(object)
    }

    fn to_object_event(&self, event: &WatchEvent) -> Result<Option<ObjectEvent>, Status> {
        let selective = !self.label.is_empty() || !self.field.is_empty();
        let revision = event.kv.mod_revision;
        // Decode the previous state only if it is sent or needed for filtering.
        let before = match &event.prev {
            Some(prev) if selective || event.kind == WatchEventKind::Delete => {
                let object = self.decode(prev, revision)?;
                self.matches(&object).then_some(object)
            }
            _ => None,
        };
        if event.kind == WatchEventKind::Delete {
            return Ok(before.map(ObjectEvent::Deleted));
        }
        let now = self.decode(&event.kv, revision)?;
        let was = if selective { before.is_some() } else { event.prev.is_some() };
        Ok(match (was, self.matches(&now)) {
            (false, true) => Some(ObjectEvent::Added(now)),
            (true, true) => Some(ObjectEvent::Modified(now)),
            (true, false) => before.map(ObjectEvent::Deleted),
            (false, false) => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use phalanx_store::{Consistency, RangeRequest, Store};

    use super::*;
    use crate::tests::{Cluster, config_map};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn initial_events_are_not_copied_until_sent() {
        let cluster = Cluster::start().await;
        let (kind, namespace) = (cluster.kind("cm"), Some("default"));
        let mut made = Vec::new();
        for name in ["a", "b"] {
            made.push(cluster.create(config_map(name, json!({}))).await.unwrap());
        }
        let options = WatchOptions { send_initial_events: true, ..WatchOptions::default() };
        let mut watch = cluster.registry.watch(&kind, namespace, &options).await.unwrap();
        let stored = RangeRequest::prefix(&codec::prefix(&kind, namespace));
        let stored = cluster.store.range(stored, Consistency::Local).await.unwrap().kvs;
        assert_eq!(watch.present.len(), made.len());
        let is_shared = |(waiting, stored): (&KeyValue, &KeyValue)| waiting.value.as_ptr() == stored.value.as_ptr();
        assert!(watch.present.iter().zip(&stored).all(is_shared));

        for made in made {
            assert_eq!(watch.try_next(), Some(ObjectEvent::Added(made)));
        }
        assert!(matches!(watch.try_next(), Some(ObjectEvent::Bookmark(_))), "that was all");
        assert_eq!(watch.try_next(), None);
        cluster.end().await;
    }
}
