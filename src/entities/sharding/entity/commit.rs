//! An entity's ledger between its load and its writes, and everything that waits for the next write: replies, events
//! and messages. It runs none of the program's code.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::archive::report_early_loss;
use super::message::Address;
use super::outbox::{Limits, Outbox};
use super::record::{Layout, Ledger, Meta, Writes, state_bytes};
use super::scope::Effects;
use super::shard_storage::READ_TIMEOUT;
use super::{Observation, ShardStorage, outgoing};
use crate::dispatch::finish;
use crate::error::StateError;
use crate::gate::Call;
use crate::report::Failure;
use crate::shard::Shard;
use crate::storage::{OutboxChanges, StorageError};
use crate::ticket::Work;
use crate::wire::{Outcome, Refusal};

/// For how long turns are added to a write, how many, and how many bytes their replies and events may have.
const SHARED_TIME_MAX: Duration = Duration::from_millis(10);
const SHARED_TURNS_MAX: usize = 1_024;
const SHARED_BYTES_MAX: usize = 1 << 20;

pub(super) struct Committer {
    pub shard: Arc<Shard>,
    pub key: Arc<str>,
    pub ledger: Ledger,
    /// Since when the ledger has had changes that must be written.
    unsaved_since: Option<Instant>,
    /// Why a write has failed. From then on the ledger differs from the storage.
    failure: Option<Refusal>,
    answers: Vec<(Arc<Call>, Outcome)>,
    events: Vec<(String, Option<Bytes>)>,
    held_bytes: usize,
    /// The running work, if it is saved as a suspect, and its right to run alone.
    suspect: Option<(u64, Option<OwnedSemaphorePermit>)>,
}

impl Committer {
    /// With `is_erasing`, a record that cannot be decoded is loaded too.
    pub async fn load(
        shard: Arc<Shard>,
        key: Arc<str>,
        is_erasing: bool,
        deadline: Option<Instant>,
    ) -> Result<Self, Refusal> {
        let storage = ShardStorage::of(&shard.site);

        // A one-way message has a distant deadline, and nobody who would send it again.
        let has_time = || deadline.is_some_and(|deadline| Instant::now() + READ_TIMEOUT < deadline);
        let record = loop {
            match storage.load(&key).await {
                Err(StorageError::Unavailable(_)) if has_time() => {}
                loaded => break loaded.map_err(Refusal::of_read)?.unwrap_or_default(),
            }
        };
        let mut meta = match Meta::decode(&record.meta) {
            Err(error) if !is_erasing => return Err(Refusal::undecodable(&error)),
            meta => meta.unwrap_or_default(),
        };
        let receipts = storage.load_receipts(&key, &mut meta).await.map_err(Refusal::of_read)?;

        let records = match meta.outbox_end {
            0 => Vec::new(),
            _ => storage.load_outbox(&key).await.map_err(Refusal::of_read)?,
        };
        let outbox = match is_erasing {
            true => Outbox::erasing(&records),
            false => Outbox::restore(&mut meta, records).map_err(|error| Refusal::undecodable(&error))?,
        };

        let mut ledger = Ledger::new(record, meta, receipts, outbox);
        ledger.suspects.clear_survivors(shard.site.shard.token);

        let committer = Self {
            shard,
            key,
            ledger,
            unsaved_since: None,
            failure: None,
            answers: Vec::new(),
            events: Vec::new(),
            held_bytes: 0,
            suspect: None,
        };
        committer.update_backlog();
        Ok(committer)
    }

    pub fn storage(&self) -> &ShardStorage {
        ShardStorage::of(&self.shard.site)
    }

    pub fn address(&self) -> Address {
        Address(self.shard.site.kind.name.clone(), self.key.to_string())
    }

    pub fn outbox_limits(&mut self, continues_work: bool) -> Limits {
        Limits {
            is_inline: matches!(self.layout(), Layout::Inline { .. }),
            receiver_bytes: self.storage().kind.options.outbox_limit,
            record_bytes: self.storage().record_limit(),
            continues_work,
        }
    }

    /// Once an outbox may have outgrown its entity's record, it stays outside until it is empty.
    fn layout(&mut self) -> Layout {
        self.ledger.has_outbox_records |= self.storage().has_outbox_records();
        match self.ledger.has_outbox_records {
            true => Layout::Records,
            false => Layout::Inline { record_bytes: self.storage().record_limit() },
        }
    }

    pub fn report(&self, failure: Failure, what: impl Display) {
        let site = &self.shard.site;
        site.counters.note_failure(&site.shard.kind, &self.key, failure, what);
    }

    /// Returns the ledger for a change that the next flush must write.
    pub fn change(&mut self) -> &mut Ledger {
        self.unsaved_since.get_or_insert_with(Instant::now);
        &mut self.ledger
    }

    /// Enters all that a handler has done, or nothing. `state` is `None` if neither it nor the alarms have changed.
    pub fn commit(&mut self, state: Option<Bytes>, effects: Effects) -> Result<(), StateError> {
        if let Some(error) = effects.error {
            return Err(error);
        }
        if state.is_some() || !effects.messages.is_empty() {
            self.check_size(state_bytes(state.as_ref().unwrap_or(&self.ledger.state), &effects.alarms), &effects)?;
        }

        let now_ms = self.storage().now_ms();
        let version = self.storage().kind.version;
        if let Some(state) = state {
            let ledger = self.change();
            ledger.state = state;
            ledger.alarms = effects.alarms;
            ledger.version = version;
            ledger.changed_ms = now_ms;
        }
        for message in effects.messages {
            self.change().outbox.add(message);
        }

        self.held_bytes += effects.events.iter().flat_map(|(_, event)| event).map(Bytes::len).sum::<usize>();
        self.events.extend(effects.events);
        Ok(())
    }

    pub fn check_size(&mut self, bytes: usize, effects: &Effects) -> Result<(), StateError> {
        let limit = self.storage().state_limit();
        if bytes > limit {
            return Err(StateError::OverLimit { bytes, limit });
        }

        let limits = self.outbox_limits(effects.continues_work);
        Ok(self.ledger.outbox.check(&effects.messages, bytes, limits)?)
    }

    /// Saves that this work begins, in case the process does not survive it.
    pub async fn note_suspect(&mut self, work: u64, solitude: Option<OwnedSemaphorePermit>) -> Result<(), Refusal> {
        let now_ms = self.storage().now_ms();
        let history = self.storage().history();
        let token = self.shard.site.shard.token;
        self.change().suspects.note_attempt(work, history, token, now_ms);
        self.suspect = Some((work, solitude));
        self.flush().await
    }

    pub fn has_suspect(&self) -> bool {
        self.suspect.is_some()
    }

    pub fn clear_suspect(&mut self) {
        if let Some((work, _)) = self.suspect.take() {
            self.change().suspects.clear(work);
        }
    }

    /// Keeps an answer until the next flush. Even that of a read may show what is not saved yet.
    pub fn hold(&mut self, call: Arc<Call>, outcome: Outcome) {
        self.held_bytes += outcome.as_ref().map_or(0, Bytes::len);
        self.answers.push((call, outcome));
    }

    /// Returns whether a write is needed, and may wait for another turn.
    pub fn can_wait(&self) -> bool {
        self.failure.is_none()
            && self.unsaved_since.is_some_and(|since| since.elapsed() < SHARED_TIME_MAX)
            && self.answers.len() < SHARED_TURNS_MAX
            && self.held_bytes < SHARED_BYTES_MAX
            && !self.ledger.receipts.fills_part()
    }

    /// Writes the ledger if it has changed, and releases what has waited for that.
    pub async fn flush(&mut self) -> Result<(), Refusal> {
        let must_write = self.unsaved_since.take().is_some();
        if must_write && self.failure.is_none() {
            // Boxed, so that the future of each turn stays small.
            self.failure = Box::pin(self.write()).await.err();
        }

        let answers = std::mem::take(&mut self.answers);
        self.held_bytes = 0;
        if let Some(failure) = &self.failure {
            for (call, outcome) in answers {
                finish(&self.shard, &self.key, &call, outcome.and(Err(failure.clone())));
            }
            return Err(failure.clone());
        }

        self.publish();
        let mut may_have_requests = must_write;
        for (call, outcome) in answers {
            may_have_requests |= !matches!(call.work, Work::Message(_));
            // The schedule has taken out a wake, perhaps the current one.
            if let (Work::Wake { .. }, Ok(_), Some(wake_ms)) = (&call.work, &outcome, self.ledger.wake_ms) {
                self.storage().wakes.add(&self.key, wake_ms);
            }
            finish(&self.shard, &self.key, &call, outcome);
        }

        if may_have_requests {
            let now_ms = self.storage().now_ms();
            outgoing::start(&self.shard, &self.key, &mut self.ledger, now_ms);
        }
        Ok(())
    }

    fn publish(&mut self) {
        let actors = &self.shard.site.actors;
        for (topic, event) in std::mem::take(&mut self.events) {
            match event {
                Some(event) => actors.publish_encoded(&topic, event),
                None => actors.topics().report_loss(Some(&topic)),
            }
        }
    }

    async fn write(&mut self) -> Result<(), Refusal> {
        let layout = self.layout();
        let Self { shard, key, ledger, .. } = self;
        let storage = ShardStorage::of(&shard.site);
        let wake_before = ledger.wake_ms;
        let writes = ledger.writes(key, layout, storage.retention_of(key), storage.now_ms());

        let saved = save(storage, writes).await;
        // Also after a failure, since the write may have been applied.
        storage.backlog.note_write(key);
        if let Some(wake_ms) = ledger.wake_ms.filter(|wake_ms| Some(*wake_ms) != wake_before) {
            storage.wakes.add(key, wake_ms);
        }
        saved.map_err(|error| match error {
            StorageError::Fenced => Refusal::Failed(StateError::Fenced.to_string()),
            StorageError::Full(reason) => {
                storage.needs_sweep.notify_one();
                Refusal::NotSaved(StateError::Full(reason))
            }
            other => Refusal::NotSaved(StateError::Unavailable(other.to_string())),
        })?;

        if let Some(outdated_ms) = wake_before.filter(|_| ledger.wake_ms != wake_before) {
            storage.wakes.remove(key, outdated_ms);
        }
        if std::mem::take(&mut ledger.receipts.has_dropped_early) {
            report_early_loss(
                &shard.site,
                "check that the storage accepts writes and all servers are upgraded; a storage of your own needs `receipt_storage`",
            );
        }
        shard.site.counters.count_save();
        self.update_backlog();
        Ok(())
    }

    fn update_backlog(&self) {
        let storage = self.storage();
        let entity = Observation { kind: &self.shard.site.shard.kind, key: &self.key, now_ms: storage.now_ms() };
        storage.backlog.update(entity, &self.ledger);
    }
}

async fn save(storage: &ShardStorage, writes: Writes) -> Result<(), StorageError> {
    let Writes { opening, outbox, last } = writes;
    if let Some(opening) = opening {
        if let Some(wake_ms) = opening.record.as_ref().and_then(|record| record.wake_ms) {
            storage.wakes.add(&last.key, wake_ms);
        }

        let sequence = storage.save_with_outbox(opening, &OutboxChanges::default()).await?;
        for changes in outbox.staged {
            storage.stage_outbox(&last.key, sequence, &changes).await?;
        }
    }

    storage.save_with_outbox(last, &outbox.with_write).await.map(drop)
}

impl Drop for Committer {
    /// A write that has failed or was interrupted may still be applied, so its events count as lost.
    fn drop(&mut self) {
        for (topic, _) in &self.events {
            self.shard.site.actors.topics().report_loss(Some(topic));
        }
    }
}
