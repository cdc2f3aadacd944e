//! Informers: a typed, in-memory cache of one kind's objects that stays up to date and emits an event for each change.
//!
//! An informer lists and then watches. If the watch ends (a slow reader, a new leader's snapshot, an unavailable
//! store), it lists again, with backoff. The difference between two lists is emitted as events, so no final state is
//! missed, although intermediate states may be. The event queue is bounded, and the informer blocks when it is full.
//! The store's history then acts as the buffer, and a new list recovers if that is not enough. A consumer that reads no
//! events should drop the receiver.
//!
//! If an object's new state cannot be decoded, the informer keeps its last good state until the object is deleted.
//! Otherwise a controller would treat the object as deleted and tear down its dependents.
//!
//! An informer for all objects of a kind decodes the stored text directly into the type, in one pass. One with
//! selectors first needs the generic [`Object`]. Objects from the warm cache ([`super::warm_cache`]) are not decoded
//! again. With very many objects, most are held only as text ([`super::cached`]).
//!
//! The core is type-erased ([`AnyInformer`], [`AnyEvent`]), so it is compiled once instead of for each of more than
//! forty kinds. [`Informer`] and [`InformerEvents`] are the typed wrappers.

use std::collections::{HashMap, HashSet};
use std::marker::PhantomData;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use phalanx_actors::{Backoff, Retry, spawn_linked};
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use super::cached::{Cache, CacheEntry, Decoded};
use super::typed::{ApiObject, Model, model, served_now};
use super::warm_cache::Held;
use super::{ListOptions, ObjectEvent, ObjectWatch, Registry, WatchOptions, codec};
use phalanx_api::{FieldSelector, Kind, LabelSelector, Object, Status, meta};
use phalanx_store::{
    Consistency, KeyValue, RangeRequest, Watch, WatchBatch, WatchError, WatchEvent, WatchEventKind, prefix_end,
};

/// The capacity of the event queue.
const EVENTS_MAX: usize = 1_024;
/// The number of changes applied before any is emitted, so that the reader is woken once for the whole batch.
const BURST_CHANGES: usize = 64;
/// The backoff before listing again.
const PAUSES: Backoff = Backoff::doubling(Duration::from_millis(20), Duration::from_secs(2));

/// Selects the objects that an informer caches.
#[derive(Clone, Debug, Default)]
pub struct InformerOptions {
    /// `None` means all namespaces.
    pub namespace: Option<String>,
    pub label: LabelSelector,
    pub field: FieldSelector,
}

impl InformerOptions {
    /// Whether every object of the kind is wanted.
    fn want_all(&self) -> bool {
        self.namespace.is_none() && self.label.is_empty() && self.field.is_empty()
    }
}

/// A change to an informer's cache. It is emitted after the cache has been updated.
#[derive(Clone, Debug)]
pub enum InformerEvent<K> {
    Applied {
        new: Arc<K>,
        old: Option<Arc<K>>,
    },
    /// The last state that was seen.
    Deleted(Arc<K>),
    /// A list has completed, either the first or one after a watch ended. All missed changes were emitted before this
    /// event.
    Resynced,
}

/// A type-erased [`InformerEvent`].
#[derive(Clone)]
pub enum AnyEvent {
    Applied { new: Decoded, old: Option<Decoded> },
    Deleted(Decoded),
    Resynced,
}

impl AnyEvent {
    /// Converts to a typed event. `K` must be the type of the informer that emitted it.
    pub fn typed<K: ApiObject>(self) -> InformerEvent<K> {
        match self {
            AnyEvent::Applied { new, old } => InformerEvent::Applied { new: typed(new), old: old.map(typed) },
            AnyEvent::Deleted(last) => InformerEvent::Deleted(typed(last)),
            AnyEvent::Resynced => InformerEvent::Resynced,
        }
    }
}

fn typed<K: ApiObject>(object: Decoded) -> Arc<K> {
    object.downcast().expect("invariant: an informer has objects of one type")
}

/// The events of an informer, in the order in which they happened.
pub struct InformerEvents<K> {
    events: mpsc::Receiver<AnyEvent>,
    _type: PhantomData<fn() -> K>,
}

impl<K: ApiObject> InformerEvents<K> {
    /// Wraps the queue of an informer of type `K`. Receiving an object of another type panics.
    pub fn of(events: mpsc::Receiver<AnyEvent>) -> InformerEvents<K> {
        InformerEvents { events, _type: PhantomData }
    }

    /// Returns the underlying queue.
    pub fn untyped(self) -> mpsc::Receiver<AnyEvent> {
        self.events
    }

    /// Receives the next event, or `None` once the informer has stopped. Cancel safe.
    pub async fn recv(&mut self) -> Option<InformerEvent<K>> {
        self.events.recv().await.map(AnyEvent::typed)
    }

    /// Receives the next event without waiting.
    ///
    /// # Errors
    /// The queue is empty or closed.
    pub fn try_recv(&mut self) -> Result<InformerEvent<K>, TryRecvError> {
        self.events.try_recv().map(AnyEvent::typed)
    }
}

struct Shared {
    /// `None` when this cluster does not serve it.
    kind: Option<Arc<Kind>>,
    model: &'static dyn Model,
    objects: Cache,
    synced: watch::Sender<bool>,
}

impl Shared {
    fn new(kind: Option<Arc<Kind>>, model: &'static dyn Model, objects: Cache) -> Shared {
        Shared { kind, model, objects, synced: watch::Sender::new(false) }
    }

    /// Returns the object, decoding it if only its text is cached.
    fn get_or_decode(&self, kept: &CacheEntry) -> Option<Decoded> {
        kept.decoded().or_else(|| self.model.stored(self.kind.as_deref()?, &kept.stored))
    }

    /// Like `get_or_decode`, but caches the decoded object for later reads.
    fn open(&self, kept: &Arc<CacheEntry>) -> Option<Decoded> {
        if let Some(object) = kept.decoded() {
            return Some(object);
        }
        let object = self.get_or_decode(kept)?;
        self.objects.hold(kept, object.clone());
        Some(object)
    }
}

/// A cache of the objects of type `K`. It stays up to date until the last clone is dropped.
pub struct Informer<K> {
    any: AnyInformer,
    _type: PhantomData<fn() -> K>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Informer { any: self.any.clone(), _type: PhantomData }
    }
}

/// A type-erased [`Informer`].
#[derive(Clone)]
pub struct AnyInformer {
    shared: Arc<Shared>,
    _task: Arc<Abort>,
}

struct Abort(AbortHandle);

impl Drop for Abort {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl AnyInformer {
    fn start(
        registry: &Registry,
        model: &'static dyn Model,
        options: InformerOptions,
    ) -> (AnyInformer, mpsc::Receiver<AnyEvent>) {
        let (events, receiver) = mpsc::channel(EVENTS_MAX);
        let (group, version, kind) = model.name();
        let served = registry.served().by_kind(group, version, kind).cloned();
        let shared = Arc::new(Shared::new(served, model, Cache::default()));
        let ahead = Mutex::new(if options.want_all() { registry.ahead.take(model) } else { HashMap::new() });
        let follower = Follower { shared: shared.clone(), events, ahead };
        let driver = Driver { registry: registry.clone(), name: kind, options, follower };
        (AnyInformer { shared, _task: Arc::new(Abort(driver.start())) }, receiver)
    }

    /// A snapshot of all objects, decoded lazily, oldest first. Objects that were created together stay together.
    pub fn in_order(&self) -> Box<dyn Iterator<Item = Decoded> + Send> {
        let shared = Arc::clone(&self.shared);
        Box::new(shared.objects.in_order().into_iter().filter_map(move |kept| shared.open(&kept)))
    }

    /// As [`Informer::is_synced`].
    pub fn is_synced(&self) -> bool {
        *self.shared.synced.borrow()
    }
}

impl<K: ApiObject> Informer<K> {
    /// Starts on the current tokio runtime.
    pub fn start(registry: &Registry, options: InformerOptions) -> (Informer<K>, InformerEvents<K>) {
        Informer::start_as(registry, model::<K>(), options)
    }

    /// Like [`Informer::start`], with a model that decodes to `K`.
    pub(super) fn start_as(
        registry: &Registry,
        model: &'static dyn Model,
        options: InformerOptions,
    ) -> (Informer<K>, InformerEvents<K>) {
        let (any, events) = AnyInformer::start(registry, model, options);
        (Informer { any, _type: PhantomData }, InformerEvents::of(events))
    }

    pub fn untyped(&self) -> &AnyInformer {
        &self.any
    }

    /// Looks up an object by `namespace/name`, or by `name` for cluster-scoped kinds.
    pub fn get(&self, key: &str) -> Option<Arc<K>> {
        let shared = &self.any.shared;
        shared.open(&shared.objects.get(key)?).map(typed)
    }

    /// All objects, by key.
    pub fn snapshot(&self) -> HashMap<String, Arc<K>> {
        let all = self.any.shared.objects.all().into_iter();
        all.filter_map(|(key, kept)| Some((String::from(&*key), self.get_or_decode(&kept)?))).collect()
    }

    /// All objects, in no particular order.
    pub fn objects(&self) -> Vec<Arc<K>> {
        self.some(|_| true)
    }

    /// The objects that match the predicate, in no particular order. The others take no additional memory.
    pub fn some(&self, is_wanted: impl Fn(&K) -> bool) -> Vec<Arc<K>> {
        let all = self.any.shared.objects.all().into_iter();
        all.filter_map(|(_, kept)| self.get_or_decode(&kept)).filter(|object| is_wanted(object)).collect()
    }

    /// Whether any object matches whose key starts with `prefix`. The predicate must not use this informer.
    #[doc(hidden)]
    pub fn any(&self, prefix: &str, matches: impl Fn(&K) -> bool) -> bool {
        let objects = &self.any.shared.objects;
        objects
            .any(|key, kept| key.starts_with(prefix) && self.get_or_decode(kept).is_some_and(|object| matches(&object)))
    }

    fn get_or_decode(&self, kept: &CacheEntry) -> Option<Arc<K>> {
        self.any.shared.get_or_decode(kept).map(typed)
    }

    pub fn len(&self) -> usize {
        self.any.shared.objects.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the first list is complete.
    pub fn is_synced(&self) -> bool {
        self.any.is_synced()
    }

    /// Waits for the first list.
    pub async fn synced(&self) {
        // The sender lives in `shared`, so the wait cannot fail.
        let _ = self.any.shared.synced.subscribe().wait_for(|synced| *synced).await;
    }
}

/// The cache key of an object: `namespace/name`, or `name` for cluster-scoped kinds.
pub fn object_key<K: ApiObject>(object: &K) -> String {
    key_in(object.metadata())
}

fn key_in(metadata: &ObjectMeta) -> String {
    key(metadata.namespace.as_deref().unwrap_or_default(), metadata.name.as_deref().unwrap_or_default())
}

fn key(namespace: &str, name: &str) -> String {
    if namespace.is_empty() { name.to_owned() } else { format!("{namespace}/{name}") }
}

fn key_of(object: &Object) -> String {
    key(meta::namespace(object), meta::name(object))
}

/// A change received from the store.
enum Change {
    /// An object in its stored form. It may already have been seen.
    Stored(KeyValue),
    /// The same from a list, with its cache key.
    Listed(String, KeyValue),
    Applied(Object),
    /// A deletion, with the last stored state at the revision of the deletion.
    Removed(String, Option<KeyValue>),
    /// A deletion, with the last state that matched the selectors.
    Deleted(String, Object),
    /// A list is complete.
    Resynced,
}

/// Updates the cache and emits the events.
struct Follower {
    shared: Arc<Shared>,
    events: mpsc::Sender<AnyEvent>,
    /// Objects from the warm cache, kept until the first list is complete.
    ahead: Mutex<Held>,
}

impl Follower {
    /// Applies all changes to the cache, then emits their events.
    async fn change(&self, kind: &Kind, changes: Vec<Change>) {
        let emitted: Vec<AnyEvent> = changes.into_iter().filter_map(|change| self.take_in(kind, change)).collect();
        for event in emitted {
            // A consumer that dropped the receiver uses only the cache.
            let _ = self.events.send(event).await;
        }
    }

    /// Applies one change. Returns its event, or `None` if there is nothing to emit.
    fn take_in(&self, kind: &Kind, change: Change) -> Option<AnyEvent> {
        let model = self.shared.model;
        match change {
            Change::Stored(kv) => self.apply(self.read(kind, &kv)?, kv),
            Change::Listed(key, kv) => self.apply(self.unchanged(&key, &kv).or_else(|| self.read(kind, &kv))?, kv),
            Change::Applied(object) => self.apply(model.served(&object)?, without_text(&object)),
            Change::Removed(key, last) => self.delete(&key, last.and_then(|kv| model.stored(kind, &kv))),
            Change::Deleted(key, last) => self.delete(&key, model.served(&last)),
            Change::Resynced => {
                drop(mem::take(&mut *self.ahead.lock()));
                self.shared.synced.send_replace(true);
                Some(AnyEvent::Resynced)
            }
        }
    }

    /// The cached object, if it was decoded from `kv`. Consumers get no event for it and keep sharing it, so decoding
    /// it again would leave two copies in memory.
    fn unchanged(&self, key: &str, kv: &KeyValue) -> Option<Decoded> {
        self.shared.objects.get(key).filter(|kept| kept.stored == *kv)?.decoded()
    }

    fn read(&self, kind: &Kind, kv: &KeyValue) -> Option<Decoded> {
        let known = self.ahead.lock().remove(&kv.key);
        match known {
            Some((revision, object)) if revision == kv.mod_revision => Some(object),
            _ => self.shared.model.stored(kind, kv),
        }
    }

    fn apply(&self, new: Decoded, stored: KeyValue) -> Option<AnyEvent> {
        let metadata = self.shared.model.metadata(&new)?;
        let (created, revision) = (metadata.creation_timestamp.as_ref(), stored.mod_revision);
        let kept = CacheEntry::new(stored, created.map_or(i64::MIN, |at| at.0.as_second()), new.clone());
        match self.shared.objects.put(&key_in(metadata), kept) {
            Some(before) if before.stored.mod_revision == revision => None,
            before => {
                Some(AnyEvent::Applied { new, old: before.and_then(|before| self.shared.get_or_decode(&before)) })
            }
        }
    }

    fn delete(&self, key: &str, last: Option<Decoded>) -> Option<AnyEvent> {
        let held = self.shared.objects.remove(key);
        last.or_else(|| self.shared.get_or_decode(&*held?)).map(AnyEvent::Deleted)
    }
}

/// A cache entry without text, for a selected or converted object that cannot be decoded again from the store.
fn without_text(object: &Object) -> KeyValue {
    let mod_revision = meta::resource_version(object).unwrap_or(0);
    KeyValue { key: Arc::default(), value: Bytes::new(), create_revision: 0, mod_revision, version: 0 }
}

/// The watch that follows a list.
enum News {
    /// Watches all objects under a prefix, in their stored form.
    Stored(String, Watch),
    /// Watches with selectors, or objects that may need conversion.
    Selected(Box<ObjectWatch>),
}

impl News {
    /// The next changes, or `None` if the watch has ended.
    async fn next(&mut self) -> Option<Result<Vec<Change>, Status>> {
        match self {
            News::Stored(prefix, watch) => watch.next().await.map(|batch| stored_changes(prefix, batch)),
            News::Selected(watch) => watch.next().await.map(selected_changes),
        }
    }

    /// The changes that are available without waiting.
    fn try_next(&mut self) -> Option<Result<Vec<Change>, Status>> {
        match self {
            News::Stored(prefix, watch) => watch.try_next().map(|batch| stored_changes(prefix, batch)),
            News::Selected(watch) => watch.try_next().map(selected_changes),
        }
    }
}

fn stored_changes(prefix: &str, batch: Result<WatchBatch, WatchError>) -> Result<Vec<Change>, Status> {
    let change = |WatchEvent { kind, kv, prev }| match kind {
        WatchEventKind::Put => Change::Stored(kv),
        WatchEventKind::Delete => {
            let last = prev.map(|prev| KeyValue { mod_revision: kv.mod_revision, ..prev });
            Change::Removed(key_below(prefix, &kv.key), last)
        }
    };
    Ok(batch.map_err(codec::watch_status)?.events.into_iter().map(change).collect())
}

fn selected_changes(event: ObjectEvent) -> Result<Vec<Change>, Status> {
    match event {
        ObjectEvent::Added(object) | ObjectEvent::Modified(object) => Ok(vec![Change::Applied(object)]),
        ObjectEvent::Deleted(object) => Ok(vec![Change::Deleted(key_of(&object), object)]),
        ObjectEvent::Bookmark(_) => Ok(Vec::new()),
        ObjectEvent::Error(status) => Err(status),
    }
}

/// The cache key for the store key `key`.
fn key_below(prefix: &str, key: &str) -> String {
    key.strip_prefix(prefix).unwrap_or(key).to_owned()
}

struct Driver {
    registry: Registry,
    /// The kind's name, for log messages.
    name: &'static str,
    options: InformerOptions,
    follower: Follower,
}

impl Driver {
    fn start(self) -> AbortHandle {
        spawn_linked(&tokio::runtime::Handle::current(), self.run()).abort_handle()
    }

    async fn run(self) {
        let mut retry = Retry::new(&PAUSES);
        loop {
            let followed = self.follow(&mut retry).await;
            let pause = retry.next_delay();
            match followed {
                // Expected errors: the history was compacted, which the next list fixes, or this server is shutting
                // down.
                Err(status) if status.http_code() == 410 || codec::is_closed(&status) => {
                    tracing::debug!(kind = self.name, %status, "the informer is listing again");
                }
                Err(status) => {
                    tracing::warn!(kind = self.name, %status, retry_ms = pause.as_millis() as u64, "the informer lost its watch");
                }
                Ok(()) => {}
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Lists and watches once. The first event resets `retry`.
    async fn follow(&self, retry: &mut Retry) -> Result<(), Status> {
        let Shared { kind, model, .. } = &*self.follower.shared;
        let kind = served_now(&self.registry, kind.as_ref(), model.name())?;
        let kind = &*kind;
        let (present, from) = self.present(kind).await?;
        self.replace(kind, present).await;
        let mut news = self.news(kind, from).await?;
        while let Some(first) = news.next().await {
            retry.reset();
            let (mut changes, mut next, mut end) = (Vec::new(), Some(first), None);
            while let Some(some) = next {
                match some {
                    Ok(some) => changes.extend(some),
                    Err(status) => end = Some(status),
                }
                next = if changes.len() < BURST_CHANGES && end.is_none() { news.try_next() } else { None };
            }
            self.change(kind, changes.into_iter()).await;
            if let Some(status) = end {
                return Err(status);
            }
        }
        Ok(())
    }

    /// Whether all objects are wanted in their stored form. Custom kinds may need conversion.
    fn wants_stored(&self, kind: &Kind) -> bool {
        self.options.want_all() && kind.custom.is_none() && !Registry::is_view(kind)
    }

    /// Starts a watch after the revision `from`.
    async fn news(&self, kind: &Kind, from: u64) -> Result<News, Status> {
        if self.wants_stored(kind) {
            let prefix = codec::prefix(kind, None);
            let watch = self.registry.store.watch(prefix.clone(), prefix_end(&prefix), from.saturating_add(1));
            return Ok(News::Stored(prefix, watch.map_err(codec::store_status)?));
        }
        let options = WatchOptions {
            label: self.options.label.clone(),
            field: self.options.field.clone(),
            resource_version: from.to_string(),
            ..WatchOptions::default()
        };
        // A watch from revision 0 would replay the objects that the cache already has.
        let watch = self.registry.watch(kind, self.options.namespace.as_deref(), &options).await?;
        Ok(News::Selected(Box::new(watch)))
    }

    /// Lists all objects by cache key, with the revision of the local replica.
    async fn present(&self, kind: &Kind) -> Result<(Vec<(String, Change)>, u64), Status> {
        if self.wants_stored(kind) {
            let prefix = codec::prefix(kind, None);
            let stored = self.registry.store.range(RangeRequest::prefix(&prefix), Consistency::Local).await;
            let stored = stored.map_err(codec::store_status)?;
            let of_key = |kv: KeyValue| {
                let key = key_below(&prefix, &kv.key);
                (key.clone(), Change::Listed(key, kv))
            };
            return Ok((stored.kvs.into_iter().map(of_key).collect(), stored.revision));
        }
        let list = ListOptions {
            label: self.options.label.clone(),
            field: self.options.field.clone(),
            resource_version: "0".to_owned(),
            ..ListOptions::default()
        };
        let list = self.registry.list(kind, self.options.namespace.as_deref(), &list).await?;
        let present = list.items.into_iter().map(|object| (key_of(&object), Change::Applied(object)));
        Ok((present.collect(), list.resource_version))
    }

    /// Replaces the cache's contents. An object that exists but cannot be decoded is not treated as deleted.
    async fn replace(&self, kind: &Kind, present: Vec<(String, Change)>) {
        let copies = &self.follower.shared.objects;
        let mut gone = copies.names();
        if !gone.is_empty() {
            let keys: HashSet<&str> = present.iter().map(|(key, _)| key.as_str()).collect();
            gone.retain(|key| !keys.contains(key.as_str()));
        }
        let gone = gone.into_iter().map(|key| Change::Removed(key, None));
        copies.expect(present.len());
        self.change(kind, gone.chain(present.into_iter().map(|(_, change)| change)).chain([Change::Resynced])).await;
    }

    /// Applies changes in small batches, so that the reader can start early and other tasks can run.
    async fn change(&self, kind: &Kind, mut changes: impl Iterator<Item = Change>) {
        loop {
            let burst: Vec<Change> = changes.by_ref().take(BURST_CHANGES).collect();
            if burst.is_empty() {
                break;
            }
            self.follower.change(kind, burst).await;
        }
    }
}

#[cfg(test)]
mod tests;
