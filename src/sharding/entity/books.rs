//! An entity's ledger between its load and its writes, and everything that waits for the next write: replies, events
//! and letters. It runs none of the program's code.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::letters::{UNDELIVERED_BYTES_MAX, lane_bytes};
use super::record::{Ledger, Meta, state_bytes};
use super::scope::Effects;
use super::shard_storage::READ_TIMEOUT;
use super::{ShardStorage, errands};
use crate::dispatch::finish;
use crate::error::StateError;
use crate::gate::Call;
use crate::report::Failure;
use crate::shard::Shard;
use crate::storage::StorageError;
use crate::ticket::Work;
use crate::wire::{Outcome, Refusal};

/// For how long turns are added to a write, how many, and how many bytes their replies and events may have.
const SHARED_TIME_MAX: Duration = Duration::from_millis(10);
const SHARED_TURNS_MAX: usize = 1_024;
const SHARED_BYTES_MAX: usize = 1 << 20;

pub(super) struct Books {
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

impl Books {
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

        Ok(Self {
            shard,
            key,
            ledger: Ledger::new(record, meta, receipts),
            unsaved_since: None,
            failure: None,
            answers: Vec::new(),
            events: Vec::new(),
            held_bytes: 0,
            suspect: None,
        })
    }

    pub fn storage(&self) -> &ShardStorage {
        ShardStorage::of(&self.shard.site)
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
        if state.is_some() || !effects.letters.is_empty() {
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
        for (to, letter) in effects.letters {
            self.change().letters.add(to, letter, now_ms);
        }

        self.held_bytes += effects.events.iter().flat_map(|(_, event)| event).map(Bytes::len).sum::<usize>();
        self.events.extend(effects.events);
        Ok(())
    }

    fn check_size(&mut self, bytes: usize, effects: &Effects) -> Result<(), StateError> {
        let limit = self.storage().state_limit();
        if bytes > limit {
            return Err(StateError::OverLimit { bytes, limit });
        }

        let new_bytes: usize = effects.letters.iter().map(|(to, letter)| lane_bytes(to) + letter.bytes()).sum();
        let undelivered = self.ledger.letters.bytes() + new_bytes;
        let mut room = self.storage().record_limit() - bytes;
        // New work is refused first. Otherwise two full entities that answer each other would both wait for room.
        if new_bytes > 0 && !effects.are_of_letter {
            room = room.min(UNDELIVERED_BYTES_MAX);
        }
        if undelivered > room {
            return Err(StateError::Full(format!(
                "its undelivered messages would have {undelivered} bytes, and the limit is {room}; send less at a time, \
                 or look for a stuck receiver with `phalanx why node/{}`",
                self.shard.site.link.transport.node()
            )));
        }
        Ok(())
    }

    /// Saves that this work begins, in case the process does not survive it.
    pub async fn note_suspect(&mut self, work: u64, solitude: Option<OwnedSemaphorePermit>) -> Result<(), Refusal> {
        let now_ms = self.storage().now_ms();
        self.change().suspects.note_attempt(work, now_ms);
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
        self.storage().kind.is_transactional
            && self.failure.is_none()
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
        let mut may_have_errands = must_write;
        for (call, outcome) in answers {
            may_have_errands |= !matches!(call.work, Work::Message(_));
            // The schedule has taken out a wake, perhaps the current one.
            if let (Work::Wake { .. }, Ok(_), Some(wake_ms)) = (&call.work, &outcome, self.ledger.wake_ms) {
                self.storage().wakes.add(&self.key, wake_ms);
            }
            finish(&self.shard, &self.key, &call, outcome);
        }

        if may_have_errands {
            let now_ms = self.storage().now_ms();
            errands::start(&self.shard, &self.key, &mut self.ledger, now_ms);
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
        let Self { shard, key, ledger, .. } = self;
        let storage = ShardStorage::of(&shard.site);
        let wake_before = ledger.wake_ms;
        let write = ledger.write(key, storage.retention, storage.now_ms());

        let saved = storage.save_with_outbox(write, &Default::default()).await;
        // Also after a failure, since the write may have been applied.
        if let Some(wake_ms) = ledger.wake_ms.filter(|wake_ms| Some(*wake_ms) != wake_before) {
            storage.wakes.add(key, wake_ms);
        }
        saved.map_err(|error| match error {
            StorageError::Fenced => Refusal::Failed(StateError::Fenced.to_string()),
            StorageError::Full(reason) => Refusal::NotSaved(StateError::Full(reason)),
            other => Refusal::NotSaved(StateError::Unavailable(other.to_string())),
        })?;

        if let Some(outdated_ms) = wake_before.filter(|_| ledger.wake_ms != wake_before) {
            storage.wakes.remove(key, outdated_ms);
        }
        shard.site.counters.count_save();
        Ok(())
    }
}

impl Drop for Books {
    /// A write that has failed or was interrupted may still be applied, so its events count as lost.
    fn drop(&mut self) {
        for (topic, _) in &self.events {
            self.shard.site.actors.topics().report_loss(Some(topic));
        }
    }
}
