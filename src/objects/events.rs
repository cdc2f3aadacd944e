//! Records Kubernetes Events. Repeats increment a count instead of creating new events.
//!
//! As in client-go, an event's name ends with the time when it was first recorded. Event timestamps have whole seconds,
//! but sorting one object's events by name gives their exact order. A new leader finds the previous leader's events and
//! continues their counts.
//!
//! Recording never blocks and never fails: if the queue is full, the oldest entry is dropped and counted. Events that
//! must be kept for longer are handled by [`history`].

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};

use self::history::Memory;
use super::{Registry, WriteOptions, codec};
use phalanx_api::{Kind, Object, Patch, Status, meta};
use phalanx_store::{Consistency, RangeRequest};

pub mod history;
mod text;

/// The queue's capacity, equal to the scheduler's maximum number of bindings in flight.
const QUEUE_MAX: usize = 4_096;
/// The maximum number of records written in one batch.
const BATCH_RECORDS: usize = 1_024;
/// The maximum number of distinct events whose names are cached. Others are looked up in the store again.
const SERIES_MAX: usize = 4_096;
/// The maximum message length in characters, as in Kubernetes.
const MESSAGE_CHARS_MAX: usize = 1_024;
/// The maximum length of an event name without its time suffix. Names are limited to 253 characters.
const ABOUT_CHARS_MAX: usize = 253 - 17;
/// The number of write attempts before a record is dropped.
const WRITE_TRIES: u32 = 3;
/// The time allowed for flushing the queue after the last recorder is dropped. If a leader stepped down, this is long
/// enough for the next to be elected.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventType {
    Normal,
    Warning,
}

impl EventType {
    fn as_str(self) -> &'static str {
        match self {
            EventType::Normal => "Normal",
            EventType::Warning => "Warning",
        }
    }
}

/// The object an event is about: `involvedObject`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ObjectRef {
    pub api_version: String,
    pub kind: String,
    /// Empty for cluster-scoped objects, whose events live in the namespace `default`.
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub resource_version: String,
    /// A part of the object, such as `spec.containers{web}`. Usually empty.
    pub field_path: String,
}

impl ObjectRef {
    pub fn of(object: &Object) -> ObjectRef {
        ObjectRef {
            api_version: meta::api_version(object).to_owned(),
            kind: meta::kind(object).to_owned(),
            namespace: meta::namespace(object).to_owned(),
            name: meta::name(object).to_owned(),
            uid: meta::uid(object).to_owned(),
            resource_version: object["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned(),
            field_path: String::new(),
        }
    }

    /// A reference to a typed object.
    pub fn of_typed<K: super::ApiObject>(object: &K) -> ObjectRef {
        let metadata = object.metadata();
        ObjectRef {
            api_version: K::API_VERSION.to_owned(),
            kind: K::KIND.to_owned(),
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
            uid: metadata.uid.clone().unwrap_or_default(),
            resource_version: metadata.resource_version.clone().unwrap_or_default(),
            field_path: String::new(),
        }
    }

    /// A reference to a part of the same object.
    #[must_use]
    pub fn part(mut self, field_path: impl Into<String>) -> ObjectRef {
        self.field_path = field_path.into();
        self
    }
}

#[derive(Clone, Debug)]
struct Record {
    about: ObjectRef,
    event_type: EventType,
    reason: String,
    message: String,
    component: String,
    /// The node where the event happened, if relevant.
    host: String,
    /// Strictly later than the time of every earlier record.
    at: Timestamp,
    /// Set if the event belongs in the long-term history.
    memory: Option<Memory>,
    /// The event occurs only once, so there is no earlier one to count it with.
    is_once: bool,
}

/// A hash of the fields that make two records the same event. Few are cached, so collisions are negligible.
type Series = u64;

/// The names of recently recorded events.
#[derive(Default)]
struct Names {
    /// A random hash key, so that messages cannot be crafted to collide.
    secret: RandomState,
    known: HashMap<Series, String>,
}

impl Names {
    fn series(&self, record: &Record) -> Series {
        let Record { about, event_type, reason, message, component, host, at: _, memory: _, is_once: _ } = record;
        // The object's `resourceVersion` changes all the time and does not distinguish events.
        let ObjectRef { api_version, kind, namespace, name, uid, resource_version: _, field_path } = about;
        self.secret.hash_one((
            (api_version, kind, namespace, name, uid, field_path),
            (event_type, reason, message, component, host),
        ))
    }
}

#[derive(Default)]
struct Queue {
    records: Mutex<VecDeque<Record>>,
    /// The time of the last record. Changed only while `records` is locked.
    newest: Mutex<Timestamp>,
    wake: Notify,
    dropped: AtomicU64,
}

impl Queue {
    /// Removes and returns the oldest batch of records.
    fn take(&self) -> Vec<Record> {
        let mut records = self.records.lock();
        let count = records.len().min(BATCH_RECORDS);
        records.drain(..count).collect()
    }
}

/// Writes events in the background. After the last clone is dropped, it flushes the queue and stops. Cheap to clone.
#[derive(Clone)]
pub struct Recorder {
    queue: Arc<Queue>,
    /// The queue's count of dropped records, as a Prometheus metric.
    dropped: metrics::Counter,
    /// Closed when the last clone is gone.
    _open: watch::Sender<()>,
}

impl Recorder {
    /// Starts on the current tokio runtime.
    pub fn start(registry: Registry) -> Recorder {
        let queue = Arc::new(Queue::default());
        let dropped = registry.metrics().record(
            || metrics::counter!(description: "Events that were dropped without being written", "phalanx_events_dropped_total"),
        );
        let (open, is_open) = watch::channel(());
        let mut closed = is_open.clone();
        let (writing, given_up) = (write_all(registry, queue.clone(), is_open), async move {
            // Nothing is ever sent.
            let _ = closed.changed().await;
            tokio::time::sleep(FLUSH_TIMEOUT).await;
        });
        phalanx_actors::spawn_linked(&tokio::runtime::Handle::current(), async move {
            tokio::select! {
                () = writing => {}
                () = given_up => {}
            }
        });
        Recorder { queue, dropped, _open: open }
    }

    /// Records an event. `component` is its source, such as `default-scheduler`.
    pub fn record(&self, about: &ObjectRef, event_type: EventType, reason: &str, message: &str, component: &str) {
        self.record_on(about, event_type, reason, message, component, "");
    }

    /// Like [`Recorder::record`], with the node where the event happened.
    pub fn record_on(
        &self,
        about: &ObjectRef,
        event_type: EventType,
        reason: &str,
        message: &str,
        component: &str,
        host: &str,
    ) {
        self.push([Record {
            about: about.clone(),
            event_type,
            reason: reason.to_owned(),
            message: shortened(message).to_owned(),
            component: component.to_owned(),
            host: host.to_owned(),
            at: Timestamp::now(),
            memory: None,
            is_once: false,
        }]);
    }

    /// Records one event for each of many objects, each with its own message. Each must occur only once, because they
    /// are written in a batch without looking for duplicates.
    pub fn record_once(&self, what: Vec<(ObjectRef, String)>, event_type: EventType, reason: &str, component: &str) {
        if what.is_empty() {
            return;
        }
        let at = Timestamp::now();
        let records = what.into_iter().map(|(about, mut message)| {
            message.truncate(shortened(&message).len());
            let (reason, component, host) = (reason.to_owned(), component.to_owned(), String::new());
            Record { about, event_type, reason, message, component, host, at, memory: None, is_once: true }
        });
        // Build the records before locking the queue.
        self.push(records.collect::<Vec<_>>());
    }

    /// Records an event about a pod or node in the long-term history, where it outlives the pod.
    pub fn remember<K: super::ApiObject>(&self, about: &K, reason: &str, message: &str, component: &str) {
        let owner = about.metadata().owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
        let memory = Memory { owner: owner.cloned() };
        self.keep(ObjectRef::of_typed(about), EventType::Normal, reason, message, component, memory);
    }

    /// Records a history event on the workload itself instead of on its owner. It is kept while the workload exists.
    pub fn remember_own<K: super::ApiObject>(
        &self,
        about: &K,
        event_type: EventType,
        reason: &str,
        message: &str,
        component: &str,
    ) {
        self.keep(ObjectRef::of_typed(about), event_type, reason, message, component, Memory { owner: None });
    }

    fn keep(
        &self,
        about: ObjectRef,
        event_type: EventType,
        reason: &str,
        message: &str,
        component: &str,
        memory: Memory,
    ) {
        self.push([Record {
            about,
            event_type,
            reason: reason.to_owned(),
            message: shortened(message).to_owned(),
            component: component.to_owned(),
            host: String::new(),
            at: Timestamp::now(),
            memory: Some(memory),
            is_once: false,
        }]);
    }

    /// Enqueues records and wakes the writer once.
    fn push(&self, new: impl IntoIterator<Item = Record>) {
        let mut records = self.queue.records.lock();
        let mut newest = self.queue.newest.lock();
        for mut record in new {
            record.at = record.at.max(next(*newest));
            *newest = record.at;
            if records.len() >= QUEUE_MAX {
                records.pop_front();
                self.queue.dropped.fetch_add(1, Ordering::Relaxed);
                self.dropped.increment(1);
            }
            records.push_back(record);
        }
        drop(newest);
        drop(records);
        self.queue.wake.notify_one();
    }

    /// The number of records dropped because the queue was full.
    pub fn dropped(&self) -> u64 {
        self.queue.dropped.load(Ordering::Relaxed)
    }
}

/// The next timestamp after `at`.
fn next(at: Timestamp) -> Timestamp {
    at.saturating_add(SignedDuration::from_nanos(1)).unwrap_or(Timestamp::MAX)
}

/// Truncates a message to the maximum length.
fn shortened(message: &str) -> &str {
    message.char_indices().nth(MESSAGE_CHARS_MAX).map_or(message, |(end, _)| &message[..end])
}

impl Record {
    /// Whether a stored event is the same as this record.
    fn matches_stored(&self, event: &Object) -> bool {
        let (about, source) = (&event["involvedObject"], &event["source"]);
        let same = |value: &Value, text: &str| value.as_str().unwrap_or_default() == text;
        same(&about["uid"], &self.about.uid)
            && same(&about["kind"], &self.about.kind)
            && same(&about["fieldPath"], &self.about.field_path)
            && same(&event["type"], self.event_type.as_str())
            && same(&event["reason"], &self.reason)
            && same(&event["message"], &self.message)
            && same(&source["component"], &self.component)
            && same(&source["host"], &self.host)
    }
}

async fn write_all(registry: Registry, queue: Arc<Queue>, mut is_open: watch::Receiver<()>) {
    let mut names = Names::default();
    loop {
        // Check this before taking from the queue, so that no record is missed.
        let is_last = is_open.has_changed().is_err();
        let records = queue.take();
        if records.is_empty() {
            if is_last {
                return;
            }
            tokio::select! {
                () = queue.wake.notified() => {}
                _ = is_open.changed() => {}
            }
            continue;
        }
        if names.known.len() >= SERIES_MAX {
            names.known.clear();
        }
        write_batch(&registry, &mut names, records).await;
    }
}

/// Most records are new events, which are created in one batch. The others update existing events one at a time.
async fn write_batch(registry: &Registry, names: &mut Names, records: Vec<Record>) {
    let Some(kind) = registry.kinds().by_kind("", "v1", "Event").cloned() else { return };
    let (mut new, mut series_of_new) = (Vec::with_capacity(records.len()), HashSet::with_capacity(records.len()));
    for record in records {
        if record.is_once {
            new.push((None, record));
            continue;
        }
        let series = names.series(&record);
        if series_of_new.contains(&series) {
            // The record repeats an earlier one, so write the pending events before counting it.
            create_all(registry, &kind, names, std::mem::take(&mut new)).await;
            series_of_new.clear();
        }
        let is_known = record.memory.is_some() || names.known.contains_key(&series);
        if !is_known && matches!(recorded(registry, &kind, &record).await, Ok(None)) {
            series_of_new.insert(series);
            new.push((Some(series), record));
        } else {
            write_with_retries(registry, names, &record).await;
        }
    }
    create_all(registry, &kind, names, new).await;
}

/// Creates new events in one log entry. Those with a series may be repeated later.
async fn create_all(registry: &Registry, kind: &Kind, names: &mut Names, new: Vec<(Option<Series>, Record)>) {
    if new.is_empty() {
        return;
    }
    let results = if registry.needs_no_admission(kind) {
        let now = meta::time(Timestamp::now());
        registry.create_texts(kind, new.iter().map(|(_, record)| text::complete(record, &now)).collect()).await
    } else {
        let objects = new.iter().map(|(_, record)| (event(record, &name(record)), options(record))).collect();
        registry.create_many(kind, objects).await
    };
    for ((series, record), result) in new.into_iter().zip(results) {
        match (result, series) {
            (Ok(()), Some(series)) => drop(names.known.insert(series, name(&record))),
            (Ok(()), None) => {}
            (Err(_), _) => write_with_retries(registry, names, &record).await,
        }
    }
}

async fn write_with_retries(registry: &Registry, names: &mut Names, record: &Record) {
    let mut tries = 1;
    while let Err(status) = write(registry, names, record).await {
        // A terminating namespace rejects new events, which is expected.
        if !matches!(status.http_code(), 409 | 429 | 500..) || tries == WRITE_TRIES {
            tracing::debug!(%status, reason = record.reason, object = record.about.name, "failed to write an event");
            break;
        }
        tries += 1;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn write(registry: &Registry, names: &mut Names, record: &Record) -> Result<(), Status> {
    let kind = registry.kinds().by_kind("", "v1", "Event").cloned().ok_or_else(Status::unknown_resource)?;
    let options = options(record);
    if let Some(memory) = &record.memory {
        return history::write(registry, &kind, record, memory, &options).await;
    }
    let (series, home) = (names.series(record), home(&record.about));
    let known = match names.known.remove(&series) {
        Some(name) => Some(name),
        None => recorded(registry, &kind, record).await?,
    };
    if let Some(name) = known {
        match count(registry, &kind, record, &name, &options).await {
            // The event was deleted in the meantime, so create a new one.
            Err(status) if status.http_code() == 404 => {}
            result => {
                names.known.insert(series, name);
                return result;
            }
        }
    }
    let name = name(record);
    registry.create(&kind, Some(home), event(record, &name), &options).await?;
    names.known.insert(series, name);
    Ok(())
}

fn options(record: &Record) -> WriteOptions {
    WriteOptions { field_manager: Some(record.component.clone()), ..WriteOptions::default() }
}

/// The name of a new event.
fn name(record: &Record) -> String {
    format!("{}{:016x}", prefix(&record.about), record.at.as_nanosecond())
}

/// The name prefix of all events about an object.
fn prefix(about: &ObjectRef) -> String {
    let name: String = about.name.chars().take(ABOUT_CHARS_MAX).collect();
    format!("{}.", name.trim_end_matches(['-', '.']))
}

/// Finds an equal event that an earlier leader recorded. Searches only the events about objects with this name.
async fn recorded(registry: &Registry, kind: &Kind, record: &Record) -> Result<Option<String>, Status> {
    // The message as it appears in the stored text.
    let message = Value::from(record.message.as_str()).to_string();
    let events = about(registry, kind, &record.about, &message[1..message.len() - 1]).await?;
    let same = events
        .iter()
        .rev()
        .find(|event| record.matches_stored(event) && meta::label(event, history::HISTORY).is_none());
    Ok(same.map(|event| meta::name(event).to_owned()))
}

impl Registry {
    /// The stored events about an object, in the order in which they were first recorded. Reads the local replica.
    ///
    /// # Errors
    /// 503 while the store is unavailable.
    pub async fn events_about(&self, of: &ObjectRef) -> Result<Vec<Object>, Status> {
        let kind = self.kinds().by_kind("", "v1", "Event").cloned().ok_or_else(Status::unknown_resource)?;
        let mut events = about(self, &kind, of, "").await?;
        events.retain(|event| {
            let whom = &event["involvedObject"];
            whom["kind"] == of.kind && whom["uid"] == of.uid
        });
        Ok(events)
    }
}

/// The events about objects with this name, in the order in which they were recorded. Only those whose stored text
/// contains `text` are decoded, because an object may have thousands.
async fn about(registry: &Registry, kind: &Kind, about: &ObjectRef, text: &str) -> Result<Vec<Object>, Status> {
    let prefix = codec::key(kind, Some(home(about)), &prefix(about));
    let found = registry.store().range(RangeRequest::prefix(&prefix), Consistency::Local).await;
    let mut found = found.map_err(codec::store_status)?.kvs;
    found.retain(|kv| std::str::from_utf8(&kv.value).is_ok_and(|stored| stored.contains(text)));
    Ok(found.iter().filter_map(|kv| codec::legible(kind, kv)).collect())
}

/// Increments the count of a stored event.
async fn count(
    registry: &Registry,
    kind: &Kind,
    record: &Record,
    name: &str,
    options: &WriteOptions,
) -> Result<(), Status> {
    let home = Some(home(&record.about));
    let known = registry.get_local(kind, home, name).await?;
    let count = known["count"].as_i64().unwrap_or(1).saturating_add(1).min(i64::from(i32::MAX));
    let patch = Patch::Merge(json!({"count": count, "lastTimestamp": meta::time(record.at)}));
    registry.patch(kind, home, name, None, &patch, options).await.map(drop)
}

/// The namespace that an object's events live in.
fn home(about: &ObjectRef) -> &str {
    if about.namespace.is_empty() { "default" } else { &about.namespace }
}

/// The object reference as it appears in an event.
fn reference(about: &ObjectRef) -> Object {
    let mut reference = serde_json::Map::new();
    for (field, value) in [
        ("apiVersion", &about.api_version),
        ("kind", &about.kind),
        ("namespace", &about.namespace),
        ("name", &about.name),
        ("uid", &about.uid),
        ("resourceVersion", &about.resource_version),
        ("fieldPath", &about.field_path),
    ] {
        if !value.is_empty() {
            reference.insert(field.to_owned(), value.clone().into());
        }
    }
    reference.into()
}

fn event(record: &Record, name: &str) -> Object {
    let about = &record.about;
    let at = meta::time(record.at);
    let mut source = serde_json::Map::new();
    source.insert("component".to_owned(), record.component.clone().into());
    if !record.host.is_empty() {
        source.insert("host".to_owned(), record.host.clone().into());
    }
    json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {
            "name": name,
            "namespace": home(about),
        },
        "involvedObject": reference(about),
        "type": record.event_type.as_str(),
        "reason": record.reason,
        "message": record.message,
        "source": source,
        "reportingComponent": record.component,
        "reportingInstance": record.host,
        "count": 1,
        "firstTimestamp": at,
        "lastTimestamp": at,
        "eventTime": null,
    })
}
