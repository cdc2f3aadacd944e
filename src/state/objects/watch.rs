//! Watches: filters the store's events, and converts them to Kubernetes watch events.
//!
//! An object is decoded only if a field selector or the caller needs that. Otherwise its stored text is passed on.

use std::collections::VecDeque;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::read::parse_resource_version;
use super::{ListOptions, Registry, codec, texts};
use phalanx_api::stored::Canonical;
use phalanx_api::{FieldSelector, Kind, LabelSelector, Object, Status, meta};
use phalanx_store::{KeyValue, Watch, WatchBatch, WatchEvent, WatchEventKind, prefix_end};

/// How often an idle watch sends a bookmark.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// Space in a line for the `resourceVersion` and the type of the event.
const LINE_OVERHEAD_BYTES: usize = 64;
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

/// An event that waits to be sent.
enum Queued {
    Change(Change, State),
    Bookmark(Object),
    Error(Status),
}

#[derive(Clone, Copy)]
enum Change {
    Added,
    Modified,
    Deleted,
}

/// An object, with the revision of its event.
enum State {
    Stored(KeyValue),
    Decoded(Object),
}

/// Converts an event to the form that the caller wants.
type Render<T> = fn(&ObjectWatch, Queued) -> Result<T, Status>;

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
    ready: VecDeque<Queued>,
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
                    let is_wanted =
                        !list.is_selective() || list.selects(kind, kv, Canonical::of(kind, &kv.value).as_ref());
                    present.extend(is_wanted.then(|| kv.clone()));
                    is_wanted
                };
                self.select(kind, namespace, &list, &mut take).await?.resource_version
            }
        };
        let mut watch = self.store.watch(start, end, from.saturating_add(1)).map_err(codec::store_status)?;
        if let Some(name) = options.field.required("metadata.name") {
            watch.require_suffix(format!("/{name}"));
        }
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
            watch.ready.push_back(Queued::Bookmark(bookmark));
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
        self.next_as(Self::event).await
    }

    /// The next event, if one is available without waiting.
    pub fn try_next(&mut self) -> Option<ObjectEvent> {
        self.try_next_as(Self::event)
    }

    /// Like [`ObjectWatch::next`], as a line of JSON with `object` and `type`. Not for outlines.
    pub async fn next_line(&mut self) -> Option<Vec<u8>> {
        self.next_as(Self::line).await
    }

    /// Like [`ObjectWatch::try_next`], in the form of [`ObjectWatch::next_line`].
    pub fn try_next_line(&mut self) -> Option<Vec<u8>> {
        self.try_next_as(Self::line)
    }

    async fn next_as<T>(&mut self, render: Render<T>) -> Option<T> {
        loop {
            if let Some(event) = self.next_queued(render) {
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
                    self.ready.push_back(Queued::Bookmark(bookmark));
                }
            }
        }
    }

    fn try_next_as<T>(&mut self, render: Render<T>) -> Option<T> {
        loop {
            let event = self.next_queued(render);
            if event.is_some() || self.ended || self.foreign.is_some() {
                return event;
            }
            match self.watch.try_next()? {
                Ok(batch) => self.receive(batch),
                Err(error) => self.fail(codec::watch_status(error)),
            }
        }
    }

    /// The next queued event that can be decoded.
    fn next_queued<T>(&mut self, render: Render<T>) -> Option<T> {
        loop {
            let queued = match self.present.pop_front() {
                Some(kv) => Queued::Change(Change::Added, State::Stored(kv)),
                None => {
                    // Free the buffer, because it is not needed again and watches are long-lived.
                    self.present = VecDeque::new();
                    self.ready.pop_front()?
                }
            };
            match render(self, queued) {
                Ok(event) => return Some(event),
                Err(status) => tracing::error!(%status, "skipped a watch event that cannot be decoded"),
            }
        }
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
            match self.change(event) {
                Ok(event) => self.ready.extend(event),
                Err(status) => tracing::error!(%status, "skipped a watch event that cannot be decoded"),
            }
        }
    }

    fn fail(&mut self, status: Status) {
        self.ready.push_back(Queued::Error(status));
        self.ended = true;
    }

    /// What a store event means for this watch's selection.
    fn change(&self, event: WatchEvent) -> Result<Option<Queued>, Status> {
        let revision = event.kv.mod_revision;
        let before = match event.prev {
            Some(prev) => self.selected(KeyValue { mod_revision: revision, ..prev })?,
            None => None,
        };
        let now = match event.kind {
            WatchEventKind::Put => self.selected(event.kv)?,
            WatchEventKind::Delete => None,
        };
        Ok(match (before, now) {
            (None, Some(now)) => Some(Queued::Change(Change::Added, now)),
            (Some(_), Some(now)) => Some(Queued::Change(Change::Modified, now)),
            (Some(before), None) => Some(Queued::Change(Change::Deleted, before)),
            (None, None) => None,
        })
    }

    /// Returns the object if it matches the selectors.
    fn selected(&self, kv: KeyValue) -> Result<Option<State>, Status> {
        if self.field.is_empty() {
            if self.label.is_empty() {
                return Ok(Some(State::Stored(kv)));
            }
            if let Some(labels) = Canonical::of(&self.kind, &kv.value).map(|object| object.labels()) {
                return Ok(self.label.matches(labels.as_object()).then_some(State::Stored(kv)));
            }
        }
        let object = self.decode(&kv)?;
        let matches = self.label.matches(meta::labels(&object)) && self.field.matches(&object);
        Ok(matches.then_some(State::Decoded(object)))
    }

    fn decode(&self, kv: &KeyValue) -> Result<Object, Status> {
        match self.is_outline {
            true => codec::outline_at(kv, kv.mod_revision),
            false => codec::decode(&self.kind, kv),
        }
    }

    fn event(&self, queued: Queued) -> Result<ObjectEvent, Status> {
        let (change, object) = match queued {
            Queued::Change(change, State::Stored(kv)) => (change, self.decode(&kv)?),
            Queued::Change(change, State::Decoded(object)) => (change, object),
            Queued::Bookmark(bookmark) => return Ok(ObjectEvent::Bookmark(bookmark)),
            Queued::Error(status) => return Ok(ObjectEvent::Error(status)),
        };
        Ok(match change {
            Change::Added => ObjectEvent::Added(object),
            Change::Modified => ObjectEvent::Modified(object),
            Change::Deleted => ObjectEvent::Deleted(object),
        })
    }

    fn line(&self, queued: Queued) -> Result<Vec<u8>, Status> {
        let (word, state) = match queued {
            Queued::Change(Change::Added, state) => ("ADDED", state),
            Queued::Change(Change::Modified, state) => ("MODIFIED", state),
            Queued::Change(Change::Deleted, state) => ("DELETED", state),
            Queued::Bookmark(bookmark) => ("BOOKMARK", State::Decoded(bookmark)),
            Queued::Error(status) => ("ERROR", State::Decoded(status.to_value())),
        };
        let mut line = b"{\"object\":".to_vec();
        match state {
            State::Stored(kv) => {
                line.reserve(kv.value.len() + LINE_OVERHEAD_BYTES);
                texts::write(&self.kind, &kv, Canonical::of(&self.kind, &kv.value), false, &mut line)?;
            }
            State::Decoded(object) => serde_json::to_writer(&mut line, &object).map_err(Status::internal)?,
        }
        for part in [",\"type\":\"", word, "\"}\n"] {
            line.extend_from_slice(part.as_bytes());
        }
        Ok(line)
    }
}

#[cfg(test)]
mod tests {
    use phalanx_store::{Consistency, RangeRequest, Store, Txn};

    use super::*;
    use crate::DeleteOptions;
    use crate::tests::{Cluster, config_map};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn lines_match_decoded_events() {
        let cluster = Cluster::start().await;
        let (kind, namespace) = (cluster.kind("cm"), Some("default"));
        cluster.create(config_map("a", json!({}))).await.unwrap();
        let mut watches = Vec::new();
        for (label, field, words) in [
            ("", "", "ADDED BOOKMARK MODIFIED MODIFIED ADDED DELETED"),
            ("x=1", "", "BOOKMARK ADDED DELETED ADDED"),
            ("x!=1", "metadata.name=a", "ADDED BOOKMARK DELETED ADDED DELETED"),
        ] {
            let (label, field) = (LabelSelector::parse(label).unwrap(), FieldSelector::parse(&kind, field).unwrap());
            let options = WatchOptions { label, field, send_initial_events: true, ..WatchOptions::default() };
            let watch = || cluster.registry.watch(&kind, namespace, &options);
            watches.push((watch().await.unwrap(), watch().await.unwrap(), words));
        }
        for value in ["1", "2"] {
            cluster.patch("cm", "a", json!({"metadata": {"labels": {"x": value}}})).await.unwrap();
        }
        let unsorted = r#"{"metadata":{"name":"old","labels":{"x":"1"}},"kind":"ConfigMap"}"#;
        for (name, text) in [("damaged", r#"{"metadata":{},"spec":x}"#), ("old", unsorted)] {
            cluster.store.txn(Txn::put(kind.storage_key("default", name), text)).await.unwrap();
        }
        cluster.delete("cm", "a", DeleteOptions::default()).await.unwrap();

        for (mut events, mut lines, words) in watches {
            for word in words.split(' ') {
                let (found, object) = match events.try_next().unwrap() {
                    ObjectEvent::Added(object) => ("ADDED", object),
                    ObjectEvent::Modified(object) => ("MODIFIED", object),
                    ObjectEvent::Deleted(object) => ("DELETED", object),
                    ObjectEvent::Bookmark(object) => ("BOOKMARK", object),
                    ObjectEvent::Error(status) => panic!("{status}"),
                };
                assert_eq!(found, word, "{words}");
                let line = String::from_utf8(lines.next_line().await.unwrap()).unwrap();
                assert_eq!(line, format!("{}\n", json!({"type": word, "object": object})));
            }
            assert_eq!((events.try_next(), lines.try_next_line()), (None, None));
        }
        cluster.end().await;
    }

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
