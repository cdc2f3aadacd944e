//! Following objects: the store's events, decoded, selected, and told in Kubernetes' words.

use std::collections::VecDeque;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::read::parse_resource_version;
use super::{ListOptions, Registry, codec};
use phalanx_api::{FieldSelector, Kind, LabelSelector, Object, Status, meta};
use phalanx_store::{KeyValue, Watch, WatchBatch, WatchEvent, WatchEventKind, prefix_end};

/// How often a watch that nothing happens on tells how far it has come.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// Marks the bookmark behind the initial events of a watch-list.
pub const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// What to follow, and from where.
#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    pub label: LabelSelector,
    pub field: FieldSelector,
    /// Empty or `0`: the present objects come first as [`ObjectEvent::Added`]. Else only what came after this revision.
    pub resource_version: String,
    /// A watch-list: the present objects first (none older than `resource_version`), then a bookmark that says so.
    pub send_initial_events: bool,
    /// Send [`ObjectEvent::Bookmark`] now and then.
    pub bookmarks: bool,
}

/// What happened. `Added` and `Deleted` are also told when an object begins or ceases to match the selectors.
#[derive(Clone, Debug, PartialEq)]
pub enum ObjectEvent {
    Added(Object),
    Modified(Object),
    /// The last state that matched, with the revision at which it went.
    Deleted(Object),
    /// Everything up to the `resourceVersion` of this otherwise empty object has been told.
    Bookmark(Object),
    /// The last word: list again and start from there.
    Error(Status),
}

/// A stream of events. Dropping it ends it.
pub struct ObjectWatch {
    /// Whose objects, in the version that was asked for.
    kind: Kind,
    /// Knows what a custom kind looks like now; none for others.
    changing: Option<Registry>,
    label: LabelSelector,
    field: FieldSelector,
    /// See [`ObjectWatch::in_outline`].
    is_outline: bool,
    /// What was there when it began, as the store has it. Each is read when its turn comes: together all pods of a large cluster would take
    /// gigabytes, for as long as their client takes them.
    present: VecDeque<KeyValue>,
    /// Comes behind that.
    ready: VecDeque<ObjectEvent>,
    watch: Watch,
    /// Waits for a webhook to turn it into the version that was asked for.
    foreign: Option<WatchBatch>,
    bookmarks: Option<Interval>,
    /// The revision of the last thing told, so that a bookmark never goes back.
    told: u64,
    ended: bool,
}

impl Registry {
    /// Follows the objects of a kind, in one namespace or in all.
    ///
    /// # Errors
    /// 410 when the history no longer goes back to `resource_version`: list again.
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
            told: from,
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
    /// Tells from now on no more of an object than its name, who owns it, and whether and for whom it goes: for who follows all there are. Not for a
    /// watch with selectors.
    #[must_use]
    pub fn in_outline(self) -> ObjectWatch {
        ObjectWatch { is_outline: true, ..self }
    }

    /// The next event; `None` after [`ObjectEvent::Error`]. Cancel safe.
    pub async fn next(&mut self) -> Option<ObjectEvent> {
        loop {
            if let Some(event) = self.in_line() {
                return Some(event);
            }
            if self.ended {
                return None;
            }
            if let (Some(batch), Some(registry)) = (&self.foreign, &self.changing) {
                // It stays where it is until that is done, so that nothing is lost when the caller gives up.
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

    /// What can be told without waiting.
    pub fn try_next(&mut self) -> Option<ObjectEvent> {
        while self.present.is_empty() && self.ready.is_empty() && !self.ended && self.foreign.is_none() {
            match self.watch.try_next()? {
                Ok(batch) => self.receive(batch),
                Err(error) => self.fail(codec::watch_status(error)),
            }
        }
        self.in_line()
    }

    /// The next of those that wait here.
    fn in_line(&mut self) -> Option<ObjectEvent> {
        while let Some(kv) = self.present.pop_front() {
            if let Some(object) = codec::legible(&self.kind, &kv) {
                return Some(ObjectEvent::Added(object));
            }
        }
        // There will be no more, and a watch lasts for long.
        self.present = VecDeque::new();
        self.ready.pop_front()
    }

    /// A bookmark of where this watch stands; what is still in line is not counted as told.
    pub fn progress(&self) -> Object {
        let is_all_told = self.present.is_empty() && self.ready.is_empty() && self.foreign.is_none();
        let revision = if is_all_told { self.told.max(self.watch.progress()) } else { self.told };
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
        // By an earlier schema, fields that came since would be missing, and who writes the object back would remove them.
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
        self.told = self.told.max(batch.revision);
        for event in batch.events {
            // One that leaves the selection is told, too, and of one that is gone only the text before says anything.
            let may_be = |kv: &KeyValue| codec::may_be_selected(&self.kind, &self.field, kv);
            if !may_be(&event.kv) && !event.prev.as_ref().is_some_and(may_be) {
                continue;
            }
            match self.tell(&event) {
                Ok(event) => self.ready.extend(event),
                Err(status) => tracing::error!(%status, "an event is left out"),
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

    fn tell(&self, event: &WatchEvent) -> Result<Option<ObjectEvent>, Status> {
        let selective = !self.label.is_empty() || !self.field.is_empty();
        let revision = event.kv.mod_revision;
        // The state before is only worth reading where it is sent or decides.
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
    async fn what_was_there_takes_no_memory_of_its_own_until_it_is_told() {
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
