//! Kubernetes Events: what happened to an object, for people. Repeats are counted, not listed.
//!
//! An event's name ends with the time when it was first recorded, as client-go's do: times in events are whole seconds, and in the order of
//! their names events of one object are in the order in which they happened. A new leader finds what the last one has recorded and counts on.
//! Recording never waits and never fails its caller: when the queue is full the oldest entry is dropped and counted. What is to be known for longer
//! is in [`history`].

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

/// Records that wait to be written: as many as the scheduler has bindings under way.
const QUEUE_MAX: usize = 4_096;
/// Records that are written together.
const BATCH_RECORDS: usize = 1_024;
/// Distinct events whose names are remembered; when there are more they are looked up again.
const SERIES_MAX: usize = 4_096;
/// Longest message in characters; Kubernetes' own limit is 1,024.
const MESSAGE_CHARS_MAX: usize = 1_024;
/// Longest name of an object without the time behind it: 253 characters are a name's limit.
const ABOUT_CHARS_MAX: usize = 253 - 17;
/// How often a write is tried before the record is given up.
const WRITE_TRIES: u32 = 3;
/// How long what still waits may take when nobody records any more. Where that is because a leader stepped down, the next one is elected by then.
const LAST_PATIENCE: Duration = Duration::from_secs(10);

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
    /// A part of it, such as `spec.containers{web}`; mostly empty.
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

    /// Of a typed object.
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

    /// The same object, a part of it.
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
    /// The machine it happened on, if that matters.
    host: String,
    /// Later than that of every record before it.
    at: Timestamp,
    /// It is to be known for longer.
    memory: Option<Memory>,
    /// It happens once: nobody has told it before.
    is_once: bool,
}

/// What makes two records the same event, as a number: no two of the few that are remembered have the same.
type Series = u64;

/// The events that were recorded lately, by their names.
#[derive(Default)]
struct Names {
    /// Random: nobody can write two messages that share a number.
    secret: RandomState,
    known: HashMap<Series, String>,
}

impl Names {
    fn series(&self, record: &Record) -> Series {
        let Record { about, event_type, reason, message, component, host, at: _, memory: _, is_once: _ } = record;
        // The revision of the object differs each time and makes no other event of it.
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
    /// The time of the last record; changed under the lock of `records`.
    newest: Mutex<Timestamp>,
    wake: Notify,
    dropped: AtomicU64,
}

impl Queue {
    /// The oldest records.
    fn take(&self) -> Vec<Record> {
        let mut records = self.records.lock();
        let count = records.len().min(BATCH_RECORDS);
        records.drain(..count).collect()
    }
}

/// Writes events in the background until its last clone is dropped, and then those that still wait. Cheap to clone.
#[derive(Clone)]
pub struct Recorder {
    queue: Arc<Queue>,
    /// As in the queue, for Prometheus.
    dropped: metrics::Counter,
    /// Closed when the last clone is gone.
    _open: watch::Sender<()>,
}

impl Recorder {
    /// Starts on the current tokio runtime.
    pub fn start(registry: Registry) -> Recorder {
        let queue = Arc::new(Queue::default());
        let dropped = registry.metrics().record(
            || metrics::counter!(description: "Events that were never written", "phalanx_events_dropped_total"),
        );
        let (open, is_open) = watch::channel(());
        let mut closed = is_open.clone();
        let (writing, given_up) = (write_all(registry, queue.clone(), is_open), async move {
            // Nothing is ever sent.
            let _ = closed.changed().await;
            tokio::time::sleep(LAST_PATIENCE).await;
        });
        tokio::spawn(async move {
            tokio::select! {
                () = writing => {}
                () = given_up => {}
            }
        });
        Recorder { queue, dropped, _open: open }
    }

    /// Notes that something happened. `component` is who says so, such as `default-scheduler`.
    pub fn record(&self, about: &ObjectRef, event_type: EventType, reason: &str, message: &str, component: &str) {
        self.record_on(about, event_type, reason, message, component, "");
    }

    /// As [`Recorder::record`], with the machine it happened on.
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

    /// Notes what happened to many objects, to each of them once for ever, and each with a message of its own. They are written together, without a
    /// look for those that say the same.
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
        // Made before the queue is locked.
        self.push(records.collect::<Vec<_>>());
    }

    /// Notes something about a pod, or a node, that people will ask about later. It outlives the pod: see [`history`].
    pub fn remember<K: super::ApiObject>(&self, about: &K, reason: &str, message: &str, component: &str) {
        let owner = about.metadata().owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
        let memory = Memory { owner: owner.cloned() };
        self.keep(ObjectRef::of_typed(about), EventType::Normal, reason, message, component, memory);
    }

    /// Notes something about a workload itself, whoever answers for that, for as long as it exists.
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

    /// Whoever writes them is woken once for all.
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

    /// Records that were lost because the queue was full.
    pub fn dropped(&self) -> u64 {
        self.queue.dropped.load(Ordering::Relaxed)
    }
}

/// The moment behind another.
fn next(at: Timestamp) -> Timestamp {
    at.saturating_add(SignedDuration::from_nanos(1)).unwrap_or(Timestamp::MAX)
}

/// No more of a message than is kept.
fn shortened(message: &str) -> &str {
    message.char_indices().nth(MESSAGE_CHARS_MAX).map_or(message, |(end, _)| &message[..end])
}

impl Record {
    /// Whether a stored event says the same.
    fn is_told_by(&self, event: &Object) -> bool {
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
        // Asked first: what comes until then is in the queue.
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

/// Most records are of events that nobody has seen before, which are stored together. The others change what is there, one by one.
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
            // It is to be counted.
            create_all(registry, &kind, names, std::mem::take(&mut new)).await;
            series_of_new.clear();
        }
        let is_known = record.memory.is_some() || names.known.contains_key(&series);
        if !is_known && matches!(recorded(registry, &kind, &record).await, Ok(None)) {
            series_of_new.insert(series);
            new.push((Some(series), record));
        } else {
            write_patiently(registry, names, &record).await;
        }
    }
    create_all(registry, &kind, names, new).await;
}

/// Stores new events in one entry of the log. Those with a series may come again.
async fn create_all(registry: &Registry, kind: &Kind, names: &mut Names, new: Vec<(Option<Series>, Record)>) {
    if new.is_empty() {
        return;
    }
    let results = if registry.asks_nobody(kind) {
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
            (Err(_), _) => write_patiently(registry, names, &record).await,
        }
    }
}

async fn write_patiently(registry: &Registry, names: &mut Names, record: &Record) {
    let mut tries = 1;
    while let Err(status) = write(registry, names, record).await {
        // A namespace that goes takes no more events; that is no fault.
        if !matches!(status.http_code(), 409 | 429 | 500..) || tries == WRITE_TRIES {
            tracing::debug!(%status, reason = record.reason, object = record.about.name, "an event was not written");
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
            // It was deleted meanwhile: begin anew.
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

/// What the names of all events about an object begin with.
fn prefix(about: &ObjectRef) -> String {
    let name: String = about.name.chars().take(ABOUT_CHARS_MAX).collect();
    format!("{}.", name.trim_end_matches(['-', '.']))
}

/// The event that says the same already: a leader before this one has recorded it. Only those about objects of this name are looked at.
async fn recorded(registry: &Registry, kind: &Kind, record: &Record) -> Result<Option<String>, Status> {
    let events = about(registry, kind, &record.about).await?;
    let same =
        events.iter().rev().find(|event| record.is_told_by(event) && meta::label(event, history::HISTORY).is_none());
    Ok(same.map(|event| meta::name(event).to_owned()))
}

impl Registry {
    /// The events about an object that are still kept, in the order in which each was first recorded. From this server's memory.
    ///
    /// # Errors
    /// 503 while the store is away.
    pub async fn events_about(&self, of: &ObjectRef) -> Result<Vec<Object>, Status> {
        let kind = self.kinds().by_kind("", "v1", "Event").cloned().ok_or_else(Status::unknown_resource)?;
        let mut events = about(self, &kind, of).await?;
        events.retain(|event| {
            let whom = &event["involvedObject"];
            whom["kind"] == of.kind && whom["uid"] == of.uid
        });
        Ok(events)
    }
}

/// Those about objects of this name, in the order in which they were recorded.
async fn about(registry: &Registry, kind: &Kind, about: &ObjectRef) -> Result<Vec<Object>, Status> {
    let prefix = codec::key(kind, Some(home(about)), &prefix(about));
    let found = registry.store().range(RangeRequest::prefix(&prefix), Consistency::Local).await;
    Ok(found.map_err(codec::store_status)?.kvs.iter().filter_map(|kv| codec::legible(kind, kv)).collect())
}

/// Adds one to what is stored, whoever has counted so far.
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

/// An object as events name it.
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
