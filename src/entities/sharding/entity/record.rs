//! What an entity saves besides its state, and when it must be woken. Pure: time is an argument, in milliseconds since
//! 1970.
//!
//! A deleted entity keeps a record without state for a while. That holds its receipts, and rejects a late attempt of an
//! earlier save, which would bring it back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::SavedState;
use super::alarms::ALARM_RETRY;
use super::comparison::Omitted;
use super::fingerprint::{combine, hash_bytes};
use super::message::{is_default, shortened};
use super::outbox::{Changes, Inline, Outbox};
use super::receipts::{Receipt, Receipts};
use super::suspects::Suspects;
use crate::clock::{duration_ms, is_ahead};
use crate::records::encode;
use crate::storage::{Record, Write};

/// How long the record of a deleted entity is kept at least.
const DELETED_KEPT_MS: u64 = 60_000;
/// When it is checked again whether a late save can still arrive.
const DELETED_RECHECK_MS: u64 = 3_600_000;
/// What an alarm is charged besides its name, in bytes. That is about its encoded size.
const ALARM_BYTES: usize = 40;
/// When an audit is repeated that has been lost. Each repetition costs a save, also if the audit has only been waiting.
pub(super) const AUDIT_RETRY_MS: u64 = 60_000;
/// When the staged records of a write are deleted if it does not complete.
const STAGED_KEPT_MS: u64 = 1_000;
/// How many bytes the last errors of an entity's alarms may have together.
const ALARM_ERRORS_BYTES_MAX: usize = 2 << 10;
/// Precedes a [`Meta`] once if it needs format 3 (messages, or receipts with a cause), and twice for format 4 (outbox
/// records). It is not MessagePack, so earlier versions refuse the entity, and cannot lose a message or its receipt.
const GUARD: &[u8] = b"\xc1";

pub(super) type Alarms = BTreeMap<String, Alarm>;

/// The content of [`Record::meta`], a MessagePack map. A part is an array of [`Receipt`] maps.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Meta {
    /// The version of the state; 0 if it was saved through an `Instance`.
    pub version: u32,
    /// When the state or the alarms last changed; 0 if that is not known.
    pub changed_ms: u64,
    /// Whether it was saved with the option `expire_after`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub expires: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub alarms: BTreeMap<String, Alarm>,
    /// The last error of the alarms that are failing.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub alarm_errors: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) receipts: Vec<Receipt>,
    /// The number of the first part, and the number after the last.
    pub parts: (u64, u64),
    /// See [`Receipts::forgotten_ms`].
    #[serde(skip_serializing_if = "is_default")]
    forgotten_ms: Option<u64>,
    #[serde(rename = "letters", skip_serializing_if = "Inline::is_empty")]
    pub inline_outbox: Inline,
    /// The outbox records below this number count. It is 0 if there are none at all.
    #[serde(skip_serializing_if = "is_default")]
    pub outbox_end: u64,
    #[serde(skip_serializing_if = "Suspects::is_empty")]
    suspects: Suspects,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) omitted: Omitted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Alarm {
    pub at_ms: u64,
    /// How often its handler has returned an error.
    pub failures: u32,
    /// Tells it from earlier and later alarms of its name. Releases up to 0.1.12 may have saved 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub id: u64,
    /// The time for which it was set, if it has been postponed since. Otherwise 0.
    #[serde(default, skip_serializing_if = "is_default")]
    pub due_ms: u64,
}

impl Alarm {
    pub fn postponed(self, at_ms: u64) -> Self {
        Self { at_ms, due_ms: if self.due_ms == 0 { self.at_ms } else { self.due_ms }, ..self }
    }

    /// Returns it with an id, which is the same for each attempt.
    pub fn identified(self, name: &str) -> Self {
        if self.id == 0 { Self { id: combine(hash_bytes(name), self.at_ms), ..self } } else { self }
    }
}

/// Returns the size that counts against an entity's limit.
pub(super) fn state_bytes(state: &[u8], alarms: &Alarms) -> usize {
    state.len() + alarms.keys().map(|name| name.len() + ALARM_BYTES).sum::<usize>()
}

impl Meta {
    pub fn decode(bytes: &[u8]) -> Result<Self, rmp_serde::decode::Error> {
        let bytes = (0..2).fold(bytes, |bytes, _| bytes.strip_prefix(GUARD).unwrap_or(bytes));
        if bytes.is_empty() { Ok(Self::default()) } else { rmp_serde::from_slice(bytes) }
    }

    fn encode(&self, has_causes: bool) -> Bytes {
        let guards = if self.outbox_end > 0 { 2 } else { usize::from(has_causes || self.has_messages()) };
        [&GUARD.repeat(guards)[..], &encode(self)].concat().into()
    }

    pub fn has_messages(&self) -> bool {
        self.outbox_end > 0 || !self.inline_outbox.is_empty()
    }

    /// Returns the ids of the messages and alarms, unless some are in outbox records.
    pub fn pending(&self) -> Option<BTreeSet<u64>> {
        (self.outbox_end == 0).then(|| alarm_ids(&self.alarms).chain(self.inline_outbox.ids()).collect())
    }
}

fn alarm_ids(alarms: &Alarms) -> impl Iterator<Item = u64> {
    alarms.iter().map(|(name, alarm)| alarm.identified(name).id)
}

/// Where a write puts the outbox.
#[derive(Clone, Copy)]
pub(super) enum Layout {
    Records,
    Inline { record_bytes: usize },
}

/// What saves an entity, in this order.
pub(super) struct Writes {
    /// Needed before changes are staged. It repeats the saved record, so that a later load looks for them.
    pub opening: Option<Write>,
    pub outbox: Changes,
    pub last: Write,
}

/// For how long things are kept.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retention {
    pub expire_after_ms: Option<u64>,
    /// No receipt expires before this. Callers could not repeat their calls while the shard was down.
    pub receipts_from_ms: u64,
    /// Whether an unanswered save may still arrive. Until the shard has a new token, only the key's record rejects it.
    pub has_save_in_doubt: bool,
}

/// An entity's record.
pub(super) struct Ledger {
    /// Empty if the entity has no state.
    pub state: Bytes,
    pub version: u32,
    pub omitted: Omitted,
    /// See [`Meta::changed_ms`]. It is 0 until the state is first saved with an expiry.
    pub changed_ms: u64,
    pub alarms: Arc<Alarms>,
    pub alarm_errors: BTreeMap<String, String>,
    pub outbox: Outbox,
    pub has_outbox_records: bool,
    pub receipts: Receipts,
    pub suspects: Suspects,
    /// Whether a receipt may have a cause.
    has_causes: bool,
    /// What the storage has.
    saved: Record,
    /// The wake that the storage has.
    pub wake_ms: Option<u64>,
}

impl Ledger {
    pub fn new(record: Record, meta: Meta, mut receipts: Receipts, outbox: Outbox) -> Self {
        receipts.forgotten_ms = meta.forgotten_ms;
        Self {
            version: meta.version,
            omitted: meta.omitted,
            // Turning the expiry on must not delete an entity in the very call that wants it.
            changed_ms: if meta.expires || record.state.is_empty() { meta.changed_ms } else { 0 },
            state: record.state.clone(),
            alarms: Arc::new(meta.alarms),
            alarm_errors: meta.alarm_errors,
            outbox,
            has_outbox_records: meta.outbox_end > 0,
            receipts,
            suspects: meta.suspects,
            has_causes: record.meta.starts_with(GUARD),
            wake_ms: record.wake_ms,
            saved: record,
        }
    }

    pub fn saved_state(&self) -> SavedState {
        SavedState { version: self.version, state: self.state.clone(), omitted: self.omitted.clone() }
    }

    pub fn set_alarm(&mut self, name: String, alarm: Alarm) {
        Arc::make_mut(&mut self.alarms).insert(name, alarm);
    }

    /// Keeps the last error of an alarm, if there is room.
    pub fn note_alarm_error(&mut self, name: &str, error: impl std::fmt::Display) {
        self.alarm_errors.insert(name.to_owned(), shortened(error));

        let bytes: usize = self.alarm_errors.iter().map(|(name, error)| name.len() + error.len()).sum();
        if bytes > ALARM_ERRORS_BYTES_MAX {
            self.alarm_errors.remove(name);
        }
    }

    /// Returns the ids of the alarms, and of the messages `among` these or else of all.
    pub fn pending(&self, among: Option<&BTreeSet<u64>>) -> BTreeSet<u64> {
        let alarms = alarm_ids(&self.alarms);
        match among {
            Some(ids) => alarms.chain(ids.iter().copied().filter(|id| self.outbox.may_repeat(*id))).collect(),
            None => alarms.chain(self.outbox.ids()).collect(),
        }
    }

    /// Moves the retries to the present that are further away than any backoff, and returns whether there were any.
    /// The times of receipts and of the expiry guard data, and those of other alarms are the application's.
    pub fn rewind_retries(&mut self, now_ms: u64) -> bool {
        let is_too_far = |at_ms: u64| is_ahead(at_ms, now_ms + duration_ms(ALARM_RETRY.max));
        let mut has_changed = self.outbox.release_distant(is_too_far);

        for at_ms in self.suspects.attempts_ms().filter(|at_ms| is_too_far(**at_ms)) {
            *at_ms = now_ms;
            has_changed = true;
        }

        let alarms = Arc::clone(&self.alarms);
        for (name, alarm) in alarms.iter().filter(|(_, alarm)| alarm.failures > 0 && is_too_far(alarm.at_ms)) {
            self.set_alarm(name.clone(), Alarm { at_ms: now_ms, ..alarm.identified(name) });
            has_changed = true;
        }
        has_changed
    }

    pub fn add_receipt(&mut self, receipt: Receipt) {
        self.has_causes |= receipt.cause.is_some();
        self.receipts.add(receipt);
    }

    /// Removes everything but the receipts.
    pub fn erase(&mut self, now_ms: u64) {
        self.state = Bytes::new();
        self.alarms = Arc::default();
        self.outbox.clear();
        self.suspects = Suspects::default();
        self.changed_ms = now_ms;
    }

    pub fn has_expired(&self, retention: Retention, now_ms: u64) -> bool {
        self.expiry_ms(retention).is_some_and(|expiry_ms| expiry_ms <= now_ms) && self.alarms.is_empty()
    }

    fn expiry_ms(&self, retention: Retention) -> Option<u64> {
        let after_ms = retention.expire_after_ms.filter(|_| !self.state.is_empty() && self.changed_ms > 0)?;
        Some(self.changed_ms + after_ms)
    }

    /// Returns whether the record must be written, although nothing has changed, to start the time until its expiry.
    pub fn lacks_expiry(&self, retention: Retention) -> bool {
        retention.expire_after_ms.is_some() && !self.state.is_empty() && self.changed_ms == 0
    }

    /// Returns the writes that save the entity, and from then on assumes that they have succeeded.
    pub fn writes(&mut self, key: &str, layout: Layout, retention: Retention, now_ms: u64) -> Writes {
        let delete_parts = self.receipts.expire(if now_ms < retention.receipts_from_ms { 0 } else { now_ms });
        let put_part = self.receipts.overflow().map(|(number, receipts)| (number, encode(&receipts)));
        self.has_causes &= self.receipts.until_ms().is_some();
        self.suspects.expire(now_ms);
        self.outbox.release_due(now_ms);
        self.alarm_errors.retain(|name, _| self.alarms.get(name).is_some_and(|alarm| alarm.due_ms > 0));
        if self.changed_ms == 0 {
            self.changed_ms = now_ms;
        }

        // A wake that is too early costs one more save later. Moving it would cost every save an update of the index.
        let needed_ms = self.next_wake_ms(retention, now_ms);
        let kept_ms = self.wake_ms.filter(|kept_ms| *kept_ms > now_ms);
        self.wake_ms = needed_ms.map(|needed_ms| kept_ms.map_or(needed_ms, |kept_ms| kept_ms.min(needed_ms)));

        let (meta, outbox) = self.take_meta(layout, retention);
        let opening = (!outbox.staged.is_empty()).then(|| self.opening(key, now_ms));

        let is_needed = !self.state.is_empty() || self.wake_ms.is_some();
        let record = is_needed.then(|| Record { state: self.state.clone(), meta, wake_ms: self.wake_ms });
        self.saved = record.clone().unwrap_or_default();
        Writes { opening, outbox, last: Write { key: key.to_owned(), sequence: 0, record, put_part, delete_parts } }
    }

    fn take_meta(&mut self, layout: Layout, retention: Retention) -> (Bytes, Changes) {
        let parts = self.receipts.parts();
        let mut meta = Meta {
            version: self.version,
            omitted: self.omitted.clone(),
            changed_ms: self.changed_ms,
            expires: retention.expire_after_ms.is_some(),
            alarms: Alarms::clone(&self.alarms),
            alarm_errors: self.alarm_errors.clone(),
            suspects: self.suspects.clone(),
            receipts: self.receipts.latest().to_vec(),
            parts: (parts.start, parts.end),
            forgotten_ms: self.receipts.forgotten_ms,
            ..Meta::default()
        };

        let Layout::Inline { record_bytes } = layout else {
            meta.outbox_end = self.outbox.end();
            self.has_outbox_records = meta.outbox_end > 0;
            return (meta.encode(self.has_causes), self.outbox.take_changes());
        };

        meta.inline_outbox = self.outbox.take_inline();
        let mut encoded = meta.encode(self.has_causes);
        if self.state.len() + encoded.len() > record_bytes {
            meta.inline_outbox.drop_statuses();
            encoded = meta.encode(self.has_causes);
        }
        (encoded, Changes::default())
    }

    fn opening(&self, key: &str, now_ms: u64) -> Write {
        // Only a deletion gets this far with a record that cannot be decoded.
        let mut meta = Meta::decode(&self.saved.meta).unwrap_or_default();
        meta.outbox_end = meta.outbox_end.max(1);

        let wake_ms = self.saved.wake_ms.into_iter().chain([now_ms + STAGED_KEPT_MS]).min();
        let record = Record { state: self.saved.state.clone(), meta: meta.encode(true), wake_ms };
        Write { key: key.to_owned(), sequence: 0, record: Some(record), put_part: None, delete_parts: 0..0 }
    }

    fn next_wake_ms(&self, retention: Retention, now_ms: u64) -> Option<u64> {
        let alarm_ms = self.alarms.values().map(|alarm| alarm.at_ms).min();
        let audit_ms = if self.receipts.needs_audit(now_ms) { now_ms + AUDIT_RETRY_MS } else { 0 };
        let earliest_ms = retention.receipts_from_ms.max(audit_ms).max(self.receipts.release_ms());
        let receipts_ms = self.receipts.until_ms().map(|until_ms| until_ms.max(earliest_ms));

        let own_ms = if self.state.is_empty() {
            let kept_ms = Some(self.changed_ms + DELETED_KEPT_MS).filter(|kept_ms| *kept_ms > now_ms);
            let kept_ms = kept_ms.or(retention.has_save_in_doubt.then_some(now_ms + DELETED_RECHECK_MS));
            [receipts_ms.max(kept_ms), self.suspects.until_ms()]
        } else {
            [alarm_ms.or(self.expiry_ms(retention)), receipts_ms]
        };
        own_ms.into_iter().flatten().chain(self.outbox.next_wake_ms(now_ms)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_retries_follow_a_clock_that_was_set_back() {
        let mut ledger = Ledger::new(Record::default(), Meta::default(), Receipts::default(), Outbox::default());
        let chosen = Alarm { at_ms: 9_000_000, failures: 0, id: 7, due_ms: 0 };
        ledger.set_alarm("chosen".to_owned(), chosen);
        ledger.set_alarm("failed".to_owned(), Alarm { failures: 1, ..chosen });
        for _ in 0..3 {
            ledger.suspects.note_attempt(1, 0, 0, 8_700_000);
        }

        assert_eq!([8_400_000, 1_000, 1_000].map(|now_ms| ledger.rewind_retries(now_ms)), [false, true, false]);
        assert_eq!(ledger.alarms["chosen"], chosen);
        assert_eq!(ledger.alarms["failed"], Alarm { at_ms: 1_000, failures: 1, id: 7, due_ms: 0 });
        assert_eq!(ledger.suspects.find(1).map(|suspect| suspect.not_before_ms(0, 1_000)), Some(301_000));
    }
}
