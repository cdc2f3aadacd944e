//! What an entity saves besides its state, and when it must be woken. Pure: time is an argument, in milliseconds since
//! 1970.
//!
//! A deleted entity keeps a record without state for a while. That holds its receipts, and rejects a late attempt of an
//! earlier save, which would bring it back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::alarms::ALARM_RETRY;
use super::fingerprint::{combine, hash_bytes};
use super::letters::Letters;
use super::receipts::{Receipt, Receipts};
use super::suspects::Suspects;
use crate::clock::{duration_ms, is_ahead};
use crate::records::encode;
use crate::storage::{Record, Write};

/// How long the record of a deleted entity is kept at least. No attempt of a save is under way for that long.
const DELETED_KEPT_MS: u64 = 60_000;
/// What an alarm is charged besides its name, in bytes. That is about its encoded size.
const ALARM_BYTES: usize = 40;
/// When an audit is repeated that has been lost.
const AUDIT_RETRY_MS: u64 = 10_000;
/// Precedes a [`Meta`] that has letters, or receipts with a cause. It is not MessagePack, so earlier versions refuse the
/// entity, and cannot lose a letter or its receipt.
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
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) receipts: Vec<Receipt>,
    /// The number of the first part, and the number after the last.
    pub parts: (u64, u64),
    #[serde(skip_serializing_if = "Letters::is_empty")]
    pub letters: Letters,
    #[serde(skip_serializing_if = "Suspects::is_empty")]
    suspects: Suspects,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Alarm {
    pub at_ms: u64,
    /// How often its handler has returned an error.
    pub failures: u32,
    /// Tells it from earlier and later alarms of its name. It is 0 unless a transaction has set it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub id: u64,
}

fn is_zero(id: &u64) -> bool {
    *id == 0
}

impl Alarm {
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
        let bytes = bytes.strip_prefix(GUARD).unwrap_or(bytes);
        if bytes.is_empty() { Ok(Self::default()) } else { rmp_serde::from_slice(bytes) }
    }

    /// Returns the ids of the letters and alarms.
    pub fn pending(&self) -> BTreeSet<u64> {
        self.alarms.iter().map(|(name, alarm)| alarm.identified(name).id).chain(self.letters.ids()).collect()
    }
}

/// For how long things are kept.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retention {
    pub expire_after_ms: Option<u64>,
    /// No receipt expires before this. Callers could not repeat their calls while the shard was down.
    pub receipts_from_ms: u64,
}

/// An entity's record.
pub(super) struct Ledger {
    /// Empty if the entity has no state.
    pub state: Bytes,
    pub version: u32,
    /// See [`Meta::changed_ms`]. It is 0 until the state is first saved with an expiry.
    pub changed_ms: u64,
    pub alarms: Arc<Alarms>,
    pub letters: Letters,
    pub receipts: Receipts,
    pub suspects: Suspects,
    /// Whether a receipt may have a cause.
    has_causes: bool,
    /// The wake that the storage has.
    pub wake_ms: Option<u64>,
}

impl Ledger {
    pub fn new(record: Record, meta: Meta, receipts: Receipts) -> Self {
        Self {
            version: meta.version,
            // Turning the expiry on must not delete an entity in the very call that wants it.
            changed_ms: if meta.expires || record.state.is_empty() { meta.changed_ms } else { 0 },
            state: record.state,
            alarms: Arc::new(meta.alarms),
            letters: meta.letters,
            receipts,
            suspects: meta.suspects,
            has_causes: record.meta.starts_with(GUARD),
            wake_ms: record.wake_ms,
        }
    }

    pub fn set_alarm(&mut self, name: String, alarm: Alarm) {
        Arc::make_mut(&mut self.alarms).insert(name, alarm);
    }

    /// Moves the retries to the present that are further away than any backoff, and returns whether there were any.
    /// The times of receipts and of the expiry guard data, and those of other alarms are the application's.
    pub fn rewind_retries(&mut self, now_ms: u64) -> bool {
        let is_too_far = |at_ms: u64| is_ahead(at_ms, now_ms + duration_ms(ALARM_RETRY.max));
        let mut has_changed = false;

        for at_ms in self.letters.retries_ms().chain(self.suspects.attempts_ms()).filter(|at_ms| is_too_far(**at_ms)) {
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
        self.letters = Letters::default();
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

    /// Returns the write that saves the entity, and from then on assumes that it has succeeded.
    pub fn write(&mut self, key: &str, retention: Retention, now_ms: u64) -> Write {
        let delete_parts = self.receipts.expire(if now_ms < retention.receipts_from_ms { 0 } else { now_ms });
        let put_part = self.receipts.overflow().map(|(number, receipts)| (number, encode(&receipts)));
        self.has_causes &= self.receipts.until_ms().is_some();
        self.suspects.expire(now_ms);
        if self.changed_ms == 0 {
            self.changed_ms = now_ms;
        }

        // A wake that is too early costs one more save later. Moving it would cost every save an update of the index.
        let needed_ms = self.next_wake_ms(retention, now_ms);
        let kept_ms = self.wake_ms.filter(|kept_ms| *kept_ms > now_ms);
        self.wake_ms = needed_ms.map(|needed_ms| kept_ms.map_or(needed_ms, |kept_ms| kept_ms.min(needed_ms)));

        let is_needed = !self.state.is_empty() || self.wake_ms.is_some();
        let record = is_needed.then(|| {
            let parts = self.receipts.parts();
            let meta = Meta {
                version: self.version,
                changed_ms: self.changed_ms,
                expires: retention.expire_after_ms.is_some(),
                alarms: Alarms::clone(&self.alarms),
                letters: self.letters.clone(),
                suspects: self.suspects.clone(),
                receipts: self.receipts.latest().to_vec(),
                parts: (parts.start, parts.end),
            };
            let is_guarded = self.has_causes || !self.letters.is_empty();
            let meta = if is_guarded { [GUARD, &encode(&meta)].concat().into() } else { encode(&meta) };
            Record { state: self.state.clone(), meta, wake_ms: self.wake_ms }
        });
        Write { key: key.to_owned(), sequence: 0, record, put_part, delete_parts }
    }

    fn next_wake_ms(&self, retention: Retention, now_ms: u64) -> Option<u64> {
        let alarm_ms = self.alarms.values().map(|alarm| alarm.at_ms).min();
        let audit_ms = if self.receipts.needs_audit(now_ms) { now_ms + AUDIT_RETRY_MS } else { 0 };
        let receipts_ms =
            self.receipts.until_ms().map(|until_ms| until_ms.max(retention.receipts_from_ms).max(audit_ms));

        let own_ms = if self.state.is_empty() {
            let kept_ms = Some(self.changed_ms + DELETED_KEPT_MS).filter(|kept_ms| *kept_ms > now_ms);
            [receipts_ms.max(kept_ms), self.suspects.until_ms()]
        } else {
            [alarm_ms.or(self.expiry_ms(retention)), receipts_ms]
        };
        own_ms.into_iter().flatten().chain(self.letters.next_retry_ms()).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_retries_follow_a_clock_that_was_set_back() {
        let mut ledger = Ledger::new(Record::default(), Meta::default(), Receipts::default());
        let chosen = Alarm { at_ms: 9_000_000, failures: 0, id: 7 };
        ledger.set_alarm("chosen".to_owned(), chosen);
        ledger.set_alarm("failed".to_owned(), Alarm { failures: 1, ..chosen });
        for _ in 0..3 {
            ledger.suspects.note_attempt(1, 8_700_000);
        }

        assert_eq!([8_400_000, 1_000, 1_000].map(|now_ms| ledger.rewind_retries(now_ms)), [false, true, false]);
        assert_eq!(ledger.alarms["chosen"], chosen);
        assert_eq!(ledger.alarms["failed"], Alarm { at_ms: 1_000, failures: 1, id: 7 });
        assert_eq!(ledger.suspects.find(1).map(|suspect| suspect.not_before_ms(0, 1_000)), Some(301_000));
    }
}
