//! Records Kubernetes Events. Repeats increment a count instead of creating new events.
//!
//! As in client-go, an event's name ends with the time when it was first recorded. Event timestamps have whole seconds,
//! but sorting one object's events by name gives their exact order. A new leader finds the previous leader's events and
//! continues their counts.
//!
//! Recording never blocks and never fails. Events wait in an [`EventQueue`], which merges repeats and decides what is
//! due, and are written in batches. Events that must be kept for longer are handled by [`history`].

use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::history::Memory;
use self::writer::Writer;
use super::{Registry, WriteOptions, codec};
use phalanx_api::event_queue::{EventQueue, Holder, Queued};
use phalanx_api::{Kind, Object, Status, meta};
use phalanx_store::{Consistency, RangeRequest};

pub mod history;
mod text;
mod writer;

/// The number of first occurrences that can wait, equal to the scheduler's maximum number of bindings in flight. Beyond
/// it, the namespace that has the most loses its oldest, which is counted.
const QUEUE_MAX: usize = 4_096;
/// The maximum number of records written in one batch.
const BATCH_RECORDS: usize = 1_024;
/// The same for history records, each of which is a write of its own.
const BATCH_MEMORIES: usize = 64;
/// The maximum length of an event name without its time suffix. Names are limited to 253 characters.
const ABOUT_CHARS_MAX: usize = 253 - 17;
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

/// How often and when an event has occurred since it was last recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Occurrences {
    pub count: u32,
    pub first_at: Timestamp,
    pub last_at: Timestamp,
}

impl Occurrences {
    fn once(at: Timestamp) -> Occurrences {
        Occurrences { count: 1, first_at: at, last_at: at }
    }

    /// The count of an event that had occurred `earlier` times before. The API has 32 bits for it.
    fn added_to(self, earlier: i64) -> i64 {
        earlier.saturating_add(self.count.into()).min(i32::MAX.into())
    }
}

/// An event that a node reports.
#[derive(Clone, Debug)]
pub struct ReportedEvent<'a> {
    pub about: ObjectRef,
    pub event_type: EventType,
    pub reason: &'a str,
    pub message: &'a str,
    pub occurrences: Occurrences,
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
    /// The time in the event's name. Strictly later than that of every earlier record.
    at: Timestamp,
    occurrences: Occurrences,
    /// Set if the event belongs in the long-term history.
    memory: Option<Memory>,
    /// The event occurs only once, so there is no earlier one to count it with.
    is_once: bool,
}

impl Record {
    fn new(about: ObjectRef, event_type: EventType, reason: &str, message: String, component: &str) -> Record {
        let at = Timestamp::now();
        Record {
            about,
            event_type,
            reason: reason.to_owned(),
            message,
            component: component.to_owned(),
            host: String::new(),
            at,
            occurrences: Occurrences::once(at),
            memory: None,
            is_once: false,
        }
    }
}

impl Queued for Record {
    fn namespace(&self) -> &str {
        &self.about.namespace
    }

    fn subject(&self) -> impl Hash {
        // The object's `resourceVersion` changes all the time and does not distinguish events.
        let ObjectRef { api_version, kind, namespace, name, uid, resource_version: _, field_path } = &self.about;
        let about = (api_version, kind, namespace, name, uid, field_path);
        (about, self.event_type, &self.reason, &self.component, &self.host)
    }

    fn message_mut(&mut self) -> &mut String {
        &mut self.message
    }

    fn merge(&mut self, later: Record) {
        self.occurrences.count = self.occurrences.count.saturating_add(later.occurrences.count);
        self.occurrences.last_at = later.occurrences.last_at;
        self.message = later.message;
    }
}

/// A queue with a writer of its own.
struct Lane {
    records: Mutex<EventQueue<Record>>,
    /// The origin of the queue's times.
    began: Instant,
    wake: Notify,
}

impl Lane {
    fn new() -> Lane {
        let records = Mutex::new(EventQueue::new(Holder::Leader, QUEUE_MAX));
        Lane { records, began: Instant::now(), wake: Notify::new() }
    }

    /// Waits for records that are due. Once the last recorder is gone, all are due, and `None` follows them.
    async fn next_batch(&self, max: usize, is_open: &mut watch::Receiver<()>) -> Option<Vec<Record>> {
        loop {
            // Check this before taking from the queue, so that no record is missed.
            let is_last = is_open.has_changed().is_err();
            let now = if is_last { Duration::MAX } else { self.began.elapsed() };
            let batch = self.records.lock().take(max, now);
            if !batch.is_empty() {
                return Some(batch);
            }
            if is_last {
                return None;
            }

            let due = self.records.lock().next_repeat();
            tokio::select! {
                () = self.wake.notified() => {}
                () = tokio::time::sleep_until(self.began + due.unwrap_or_default()), if due.is_some() => {}
                _ = is_open.changed() => {}
            }
        }
    }
}

/// What the recorders and their writers share.
struct Shared {
    events: Lane,
    /// History records are slow to write, and must not delay other events.
    memories: Lane,
    /// The time of the last record. Locked before a lane.
    newest: Mutex<Timestamp>,
    dropped: AtomicU64,
    /// The same count, as a Prometheus metric.
    dropped_metric: metrics::Counter,
}

impl Shared {
    fn count_dropped(&self, record: &Record) {
        self.dropped.fetch_add(record.occurrences.count.into(), Ordering::Relaxed);
        self.dropped_metric.increment(record.occurrences.count.into());
    }

    async fn write_all(&self, registry: &Registry, is_open: watch::Receiver<()>) {
        let Some(kind) = registry.kinds().by_kind("", "v1", "Event") else { return };
        tokio::join!(
            self.write_lane(&self.events, BATCH_RECORDS, Writer::new(registry, kind), is_open.clone()),
            self.write_lane(&self.memories, BATCH_MEMORIES, Writer::new(registry, kind), is_open),
        );
    }

    async fn write_lane(&self, lane: &Lane, max: usize, mut writer: Writer<'_>, mut is_open: watch::Receiver<()>) {
        while let Some(batch) = lane.next_batch(max, &mut is_open).await {
            for lost in writer.write(batch).await {
                self.count_dropped(&lost);
            }
        }
    }
}

/// Writes events in the background. After the last clone is dropped, it flushes the queue and stops. Cheap to clone.
#[derive(Clone)]
pub struct Recorder {
    shared: Arc<Shared>,
    /// Closed when the last clone is gone.
    _open: watch::Sender<()>,
}

impl Recorder {
    /// Starts on the current tokio runtime.
    pub fn start(registry: Registry) -> Recorder {
        let dropped_metric = registry.metrics().record(
            || metrics::counter!(description: "Events that were dropped without being written", "phalanx_events_dropped_total"),
        );
        let shared = Arc::new(Shared {
            events: Lane::new(),
            memories: Lane::new(),
            newest: Mutex::default(),
            dropped: AtomicU64::new(0),
            dropped_metric,
        });

        let (open, is_open) = watch::channel(());
        let mut closed = is_open.clone();
        let given_up = async move {
            // Nothing is ever sent.
            let _ = closed.changed().await;
            tokio::time::sleep(FLUSH_TIMEOUT).await;
        };
        let queues = shared.clone();
        phalanx_actors::spawn_linked(&tokio::runtime::Handle::current(), async move {
            tokio::select! {
                () = queues.write_all(&registry, is_open) => {}
                () = given_up => {}
            }
        });
        Recorder { shared, _open: open }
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
        let record = Record::new(about.clone(), event_type, reason, message.to_owned(), component);
        self.push(&self.shared.events, vec![Record { host: host.to_owned(), ..record }]);
    }

    /// Records the events that the node `host` reports.
    pub fn record_reported(&self, events: Vec<ReportedEvent<'_>>, component: &str, host: &str) {
        let records = events.into_iter().map(|ReportedEvent { about, event_type, reason, message, occurrences }| {
            let record = Record::new(about, event_type, reason, message.to_owned(), component);
            Record { host: host.to_owned(), occurrences, ..record }
        });
        self.push(&self.shared.events, records.collect());
    }

    /// Records one event for each of many objects, each with its own message. Each must occur only once, because they
    /// are written in a batch without looking for duplicates.
    pub fn record_once(&self, what: Vec<(ObjectRef, String)>, event_type: EventType, reason: &str, component: &str) {
        if what.is_empty() {
            return;
        }

        let records = what.into_iter().map(|(about, message)| Record {
            is_once: true,
            ..Record::new(about, event_type, reason, message, component)
        });
        self.push(&self.shared.events, records.collect());
    }

    /// Records an event about a pod or node in the long-term history, where it outlives the pod.
    pub fn remember<K: super::ApiObject>(&self, about: &K, reason: &str, message: &str, component: &str) {
        let owner = about.metadata().owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
        let record = Record::new(ObjectRef::of_typed(about), EventType::Normal, reason, message.to_owned(), component);
        self.keep(record, Memory { owner: owner.cloned() });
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
        let record = Record::new(ObjectRef::of_typed(about), event_type, reason, message.to_owned(), component);
        self.keep(record, Memory { owner: None });
    }

    fn keep(&self, record: Record, memory: Memory) {
        self.push(&self.shared.memories, vec![Record { memory: Some(memory), ..record }]);
    }

    /// Enqueues records and wakes their writer once.
    fn push(&self, lane: &Lane, new: Vec<Record>) {
        let mut newest = self.shared.newest.lock();
        let mut records = lane.records.lock();
        let now = lane.began.elapsed();
        for mut record in new {
            record.at = record.at.max(next(*newest));
            *newest = record.at;

            let is_unique = record.is_once || record.memory.is_some();
            let dropped = if is_unique { records.push_unique(record) } else { records.push(record, now) };
            if let Some(dropped) = dropped {
                self.shared.count_dropped(&dropped);
            }
        }
        drop(records);
        drop(newest);

        lane.wake.notify_one();
    }

    /// The number of occurrences that were dropped because the queue was full or the store failed.
    pub fn dropped(&self) -> u64 {
        self.shared.dropped.load(Ordering::Relaxed)
    }
}

/// The next timestamp after `at`.
fn next(at: Timestamp) -> Timestamp {
    at.saturating_add(SignedDuration::from_nanos(1)).unwrap_or(Timestamp::MAX)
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

/// Adds a record's occurrences to a stored event.
fn counted(mut event: Object, record: &Record) -> Object {
    event["count"] = record.occurrences.added_to(event["count"].as_i64().unwrap_or(1)).into();
    event["lastTimestamp"] = meta::time(record.occurrences.last_at).into();
    event["message"] = record.message.as_str().into();
    event
}

/// Counts a record in a stored event, subject to admission.
async fn count(registry: &Registry, kind: &Kind, record: &Record, name: &str) -> Result<(), Status> {
    let home = Some(home(&record.about));
    let next = counted(registry.get_local(kind, home, name).await?, record);
    registry.update(kind, home, name, None, next, &options(record)).await.map(drop)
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
        "count": record.occurrences.added_to(0),
        "firstTimestamp": meta::time(record.occurrences.first_at),
        "lastTimestamp": meta::time(record.occurrences.last_at),
        "eventTime": null,
    })
}
