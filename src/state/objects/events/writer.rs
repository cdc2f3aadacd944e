//! Writes batches of records to the store: new events in one log entry, and then new counts in another.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use serde_json::Value;

use super::{Record, about, count, counted, event, history, home, name, options, text};
use crate::Registry;
use crate::bulk::{Item, Next};
use phalanx_api::event_queue::{COMBINED, Queued, Wording};
use phalanx_api::{Kind, Object, Reason, Status, meta};

/// The maximum number of distinct events whose names are cached. Others are looked up in the store again.
const SERIES_MAX: usize = 8_192;
/// The number of write attempts before a record is dropped.
const WRITE_TRIES: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The number of concurrent updates that pass admission. The store joins them in one log entry.
const UPDATES_MAX: usize = 64;

/// A hash of the fields that make two records the same event. Few are cached, so collisions are negligible.
type Series = u64;

pub(super) struct Writer<'a> {
    registry: &'a Registry,
    kind: &'a Kind,
    /// A random hash key, so that messages cannot be crafted to collide.
    secret: RandomState,
    /// The names of recently written events.
    names: HashMap<Series, String>,
}

/// The records of a batch that were not written.
#[derive(Default)]
struct Failed {
    retryable: Vec<Record>,
    lost: Vec<Record>,
}

impl Failed {
    fn add(&mut self, record: Record, status: &Status) {
        tracing::debug!(%status, reason = record.reason, object = record.about.name, "failed to write an event");
        // It is expected that a terminating namespace or a policy rejects an event.
        if matches!(status.http_code(), 409 | 429 | 500..) {
            self.retryable.push(record);
        }
    }
}

impl<'a> Writer<'a> {
    pub fn new(registry: &'a Registry, kind: &'a Kind) -> Self {
        Writer { registry, kind, secret: RandomState::new(), names: HashMap::new() }
    }

    /// Writes records, and returns those that were lost because the store failed.
    pub async fn write(&mut self, records: Vec<Record>) -> Vec<Record> {
        if self.names.len() >= SERIES_MAX {
            self.names.clear();
        }

        let mut failed = Failed::default();
        self.attempt(records, &mut failed).await;
        for _ in 1..WRITE_TRIES {
            if failed.retryable.is_empty() {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
            self.attempt(std::mem::take(&mut failed.retryable), &mut failed).await;
        }

        failed.lost.append(&mut failed.retryable);
        failed.lost
    }

    async fn attempt(&mut self, records: Vec<Record>, failed: &mut Failed) {
        let mut new = Vec::new();
        let mut repeats = Vec::new();
        let mut memories = BTreeMap::<String, Vec<Record>>::new();
        for record in records {
            if record.memory.is_some() {
                memories.entry(history::owner_uid(&record).to_owned()).or_default().push(record);
                continue;
            }
            match self.stored_name(&record).await {
                // An attempt with an unknown outcome has created it.
                Ok(Some(stored)) if stored == name(&record) => {}
                Ok(Some(name)) => repeats.push((name, record)),
                Ok(None) => new.push(record),
                Err(status) => failed.add(record, &status),
            }
        }

        self.create(new, failed).await;
        let deleted = self.count(repeats, failed).await;
        self.create(deleted, failed).await;

        let histories = join_all(memories.into_values().map(|records| self.remember(records))).await;
        for (record, status) in histories.into_iter().flatten() {
            failed.add(record, &status);
        }
    }

    async fn create(&mut self, records: Vec<Record>, failed: &mut Failed) {
        if records.is_empty() {
            return;
        }

        let results = if self.registry.needs_no_admission(self.kind) {
            let now = meta::time(Timestamp::now());
            let texts = records.iter().map(|record| text::complete(record, &now)).collect();
            self.registry.create_texts(self.kind, texts).await
        } else {
            let objects = records.iter().map(|record| (event(record, &name(record)), options(record))).collect();
            self.registry.create_many(self.kind, objects).await
        };

        for (record, result) in records.into_iter().zip(results) {
            match result {
                // The name is unique, so an event that has it comes from an earlier attempt.
                Err(status) if status.reason != Some(Reason::AlreadyExists) => failed.add(record, &status),
                _ if record.is_once => {}
                _ => drop(self.names.insert(self.series(&record), name(&record))),
            }
        }
    }

    /// Adds records to the stored events with these names. Returns those whose event has been deleted.
    async fn count(&mut self, repeats: Vec<(String, Record)>, failed: &mut Failed) -> Vec<Record> {
        let mut results = Vec::with_capacity(repeats.len());
        if self.registry.needs_no_admission(self.kind) {
            let items: Vec<_> =
                repeats.iter().map(|(name, record)| Item { namespace: home(&record.about), name }).collect();
            let next = |at: usize, event| Ok(Next::Write(counted(event, &repeats[at].1)));
            let written = self.registry.write_many(self.kind, &items, next).await;
            results.extend(written.into_iter().map(|result| result.map(drop)));
        } else {
            for chunk in repeats.chunks(UPDATES_MAX) {
                let updates: Vec<_> =
                    chunk.iter().map(|(name, record)| count(self.registry, self.kind, record, name)).collect();
                results.extend(join_all(updates).await);
            }
        }

        let mut deleted = Vec::new();
        for ((name, record), result) in repeats.into_iter().zip(results) {
            let series = self.series(&record);
            match result {
                Ok(()) => drop(self.names.insert(series, name)),
                Err(status) if status.http_code() == 404 => {
                    self.names.remove(&series);
                    deleted.push(record);
                }
                // The outcome is unknown, and a retry could count the record twice.
                Err(status) if status.http_code() == 504 => failed.lost.push(record),
                Err(status) => failed.add(record, &status),
            }
        }
        deleted
    }

    /// Writes the history records of one owner, and returns those that failed.
    async fn remember(&self, records: Vec<Record>) -> Vec<(Record, Status)> {
        let mut failed = Vec::new();
        for record in records {
            if let Err(status) = history::write(self.registry, self.kind, &record).await {
                failed.push((record, status));
            }
        }
        failed
    }

    /// The name of the stored event that a record repeats, which an earlier leader may have written.
    async fn stored_name(&self, record: &Record) -> Result<Option<String>, Status> {
        if record.is_once {
            return Ok(None);
        }
        if let Some(name) = self.names.get(&self.series(record)) {
            return Ok(Some(name.clone()));
        }

        // A part of the message, as it appears in the stored text.
        let quoted = match Wording::of(&record.message) {
            Wording::Exact(message) => Value::from(message).to_string(),
            Wording::Combined(_) => Value::from(COMBINED).to_string(),
        };
        let events = about(self.registry, self.kind, &record.about, &quoted[1..quoted.len() - 1]).await?;
        let same = events.iter().rev().find(|event| is_repeat_of(record, event));
        Ok(same.map(|event| meta::name(event).to_owned()))
    }

    fn series(&self, record: &Record) -> Series {
        self.secret.hash_one((record.subject(), Wording::of(&record.message)))
    }
}

fn is_repeat_of(record: &Record, event: &Object) -> bool {
    let text = |pointer| event.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    text("/involvedObject/uid") == record.about.uid
        && text("/involvedObject/kind") == record.about.kind
        && text("/involvedObject/fieldPath") == record.about.field_path
        && text("/type") == record.event_type.as_str()
        && text("/reason") == record.reason
        && Wording::of(text("/message")) == Wording::of(&record.message)
        && text("/source/component") == record.component
        && text("/source/host") == record.host
        && meta::label(event, history::HISTORY).is_none()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::Cluster;
    use crate::{DeleteOptions, EventType, ListOptions, ObjectRef, Occurrences};
    use phalanx_store::Store;

    fn failure(pod: usize, message: &str, count: u32) -> Record {
        let about = ObjectRef {
            kind: "Pod".to_owned(),
            namespace: "default".to_owned(),
            name: format!("web-{pod}"),
            ..ObjectRef::default()
        };
        let record = Record::new(about, EventType::Warning, "Unhealthy", message.to_owned(), "kubelet");
        Record { occurrences: Occurrences { count, ..record.occurrences }, ..record }
    }

    async fn stored(cluster: &Cluster) -> Vec<Object> {
        cluster.registry.list(&cluster.kind("events"), None, &ListOptions::default()).await.unwrap().items
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn new_events_share_a_log_entry_and_so_do_counts() {
        let cluster = Cluster::start().await;
        let kind = cluster.kind("events");
        let failures = |pods: usize, count| (0..pods).map(|pod| failure(pod, "refused", count)).collect();
        Writer::new(&cluster.registry, &kind).write(failures(100, 40)).await;

        // Another writer, as after a change of leader.
        let before = cluster.store.status().applied_index;
        let lost = Writer::new(&cluster.registry, &kind).write(failures(200, 60)).await;
        let events = stored(&cluster).await;

        assert!(lost.is_empty());
        assert!(cluster.store.status().applied_index <= before + 3, "the status may lag by the first batch");
        let with_count = |count: u32| events.iter().filter(|event| event["count"] == count).count();
        assert_eq!((with_count(100), with_count(60), events.len()), (100, 100, 200));
        cluster.end().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_combined_event_gets_the_newest_message_and_time_with_and_without_admission() {
        let cluster = Cluster::start().await;
        let kind = cluster.kind("events");
        let combined = |port: u32| failure(0, &format!("Probe failed: port {port}{COMBINED}"), 5);
        Writer::new(&cluster.registry, &kind).write(vec![combined(1)]).await;

        let mut later = combined(2);
        later.occurrences.last_at = "2040-01-01T00:00:00Z".parse().unwrap();
        Writer::new(&cluster.registry, &kind).write(vec![later.clone()]).await;
        let events = stored(&cluster).await;
        assert_eq!((events.len(), &events[0]["count"]), (1, &json!(10)));
        assert_eq!(events[0]["message"], later.message);
        assert_eq!(events[0]["lastTimestamp"], "2040-01-01T00:00:00Z");

        count(&cluster.registry, &kind, &combined(3), meta::name(&events[0])).await.unwrap();
        let events = stored(&cluster).await;
        assert_eq!((&events[0]["count"], &events[0]["message"]), (&json!(15), &json!(combined(3).message)));
        cluster.end().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_retry_is_not_counted_and_a_repeat_of_a_deleted_event_creates_it_again() {
        let cluster = Cluster::start().await;
        let kind = cluster.kind("events");
        let mut writer = Writer::new(&cluster.registry, &kind);
        let first = failure(0, "refused", 1);
        writer.write(vec![first.clone()]).await;
        writer.write(vec![first.clone()]).await;
        assert_eq!(stored(&cluster).await[0]["count"], 1);
        cluster.delete("events", &name(&first), DeleteOptions::default()).await.unwrap();

        writer.write(vec![failure(0, "refused", 2)]).await;
        writer.write(vec![failure(0, "refused", 3)]).await;
        let events = stored(&cluster).await;
        assert_eq!((events.len(), &events[0]["count"]), (1, &json!(5)));
        cluster.end().await;
    }
}
