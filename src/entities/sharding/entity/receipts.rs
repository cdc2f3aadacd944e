//! The idempotent calls that an entity remembers, with their replies. Pure.
//!
//! The latest receipts are in the entity's record, which every save rewrites. Once they fill a few kilobytes they move
//! to a numbered *part*, which is written once and deleted when all its receipts have expired. So a save stays small,
//! however busy the entity is. No receipt is dropped within its sure [`Window`].
//!
//! After that, two kinds wait for an *audit*. One that has a [`Cause`] stays until the cause is no longer pending. One
//! with a long window stays until it is in the [archive](super::archive). Without an archive it is *held* here, up to a limit.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::message::{Address, Cause, is_default};
use crate::clock::duration_ms;

/// The largest reply that an entity remembers. A repeated call whose reply was larger fails, and is not handled again.
pub const REMEMBERED_REPLY_BYTES_MAX: usize = 48 << 10;
/// For how long after a delivery its receipt is kept without an audit.
pub(super) const RECEIPT_KEPT_MS: u64 = 60_000;
/// For how long the receipt of a call is kept even if room is short.
const SURE_WINDOW: Duration = Duration::from_secs(300);
/// Beyond this many bytes of receipts, the oldest are dropped if the storage has no archive.
const HELD_BYTES_MAX: usize = 16 << 20;
/// The same while the archive only fails. They then go just before calls would be refused.
const WAITING_BYTES_MAX: usize = BYTES_MAX - (8 << 20);
/// How many parts one write deletes.
pub(crate) const PARTS_DELETED_MAX: u64 = 64;
/// The latest receipts move to a part once they have this many bytes.
const LATEST_BYTES_MAX: usize = 4 << 10;
/// No further turn is added to a write whose part has this many bytes, and no further part to an audit.
const PART_BYTES: usize = 32 << 10;
/// How many bytes of receipts an entity may have. Further idempotent calls fail until some expire.
const BYTES_MAX: usize = 48 << 20;
/// Beyond this many, only small replies are remembered, so that large ones do not make the entity refuse its calls.
const CROWDED_BYTES: usize = 32 << 20;
const SMALL_REPLY_BYTES: usize = 256;

/// For how long a receipt is kept.
#[derive(Clone, Copy)]
pub(super) struct Window {
    pub sure_ms: u64,
    /// How long it is kept if there is room, or 0 if that is no longer.
    pub long_ms: u64,
}

impl Window {
    /// That of a send or an alarm, whose receipts then last as long as their cause.
    pub const OF_WORK: Self = Self { sure_ms: RECEIPT_KEPT_MS, long_ms: 0 };

    /// Without a key, only Phalanx can repeat a call's asks, and does so within their timeouts.
    pub fn of_call(window: Duration, has_key: bool) -> Self {
        let long_ms = if has_key && window > SURE_WINDOW { duration_ms(window) } else { 0 };
        Self { sure_ms: duration_ms(window.min(SURE_WINDOW)), long_ms }
    }

    /// Returns the [`Receipt::until_ms`] and [`Receipt::expiry_ms`] of a new receipt.
    pub fn ends_ms(self, now_ms: u64) -> (u64, u64) {
        // Storages keep times as signed numbers.
        let after = |window_ms| now_ms.saturating_add(window_ms).min(i64::MAX.unsigned_abs());
        (after(self.sure_ms), if self.long_ms == 0 { 0 } else { after(self.long_ms) })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Receipt {
    /// The name of the message, and the idempotency key. For a send, its outcome and its id.
    pub id: String,
    /// The end of its sure window.
    pub until_ms: u64,
    /// The end of its long window, or 0. Releases up to 0.1.12 ignore it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expiry_ms: u64,
    #[serde(skip)]
    pub is_archived: bool,
    /// `None` if it was too large, or could not be encoded.
    pub reply: Option<Bytes>,
    /// A hash of the message's content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// When the message was sent, if its sender is in another storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_ms: Option<u64>,
}

impl Receipt {
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.until_ms.max(self.expiry_ms) <= now_ms
    }

    fn needs_archive(&self, now_ms: u64) -> bool {
        !self.is_archived && (self.until_ms..self.expiry_ms).contains(&now_ms)
    }

    fn bytes(&self) -> usize {
        let cause = self.cause.as_ref().map_or(0, |Cause(Address(name, key), _)| name.len() + key.len() + 24);
        let numbers = (self.digest.iter().chain(&self.sent_ms).count() + usize::from(self.expiry_ms > 0)) * 16;
        self.id.len() + self.reply.as_ref().map_or(0, Bytes::len) + numbers + cause + 32
    }
}

#[derive(Default)]
pub(super) struct Receipts {
    /// A receipt that was renewed is in several parts, and this has its last form.
    by_id: HashMap<String, Box<Receipt>>,
    latest: Vec<Receipt>,
    /// The parts from `first_part` on.
    parts: VecDeque<Part>,
    first_part: u64,
    bytes: usize,
    /// The latest [`Receipt::sent_ms`] that was dropped. A restore of the other storage can bring such a message back.
    pub forgotten_ms: Option<u64>,
    /// Whether one was dropped within its long window since this was last reset.
    pub has_dropped_early: bool,
    /// Until when nothing is archived. It is 0 unless the archive is missing, or the last attempt has failed.
    held_until_ms: u64,
    /// The latest [`Receipt::expiry_ms`].
    expiry_ms: u64,
}

struct Part {
    ids: Vec<String>,
    until_ms: u64,
    bytes: usize,
}

impl Receipts {
    pub fn new(first_part: u64, parts: Vec<Vec<Receipt>>, latest: Vec<Receipt>) -> Self {
        let mut receipts = Self { first_part, ..Self::default() };
        for part in parts {
            part.into_iter().for_each(|receipt| receipts.add(receipt));
            receipts.close_part();
        }

        latest.into_iter().for_each(|receipt| receipts.add(receipt));
        receipts
    }

    /// Returns the receipt of a call that is remembered.
    pub fn find(&self, id: &str) -> Option<&Receipt> {
        self.by_id.get(id).map(Box::as_ref)
    }

    pub fn fills_part(&self) -> bool {
        self.latest.iter().map(Receipt::bytes).sum::<usize>() >= PART_BYTES
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    /// Returns the size of the largest reply that a new receipt may have.
    pub fn reply_bytes_max(&self) -> usize {
        if self.bytes < CROWDED_BYTES { REMEMBERED_REPLY_BYTES_MAX } else { SMALL_REPLY_BYTES }
    }

    pub fn add(&mut self, receipt: Receipt) {
        self.bytes += receipt.bytes();
        self.expiry_ms = self.expiry_ms.max(receipt.expiry_ms);
        self.by_id.insert(receipt.id.clone(), Box::new(receipt.clone()));
        self.latest.push(receipt);
    }

    pub fn latest(&self) -> &[Receipt] {
        &self.latest
    }

    pub fn parts(&self) -> Range<u64> {
        self.first_part..self.first_part + self.parts.len() as u64
    }

    /// Keeps receipts out of the archive until this time.
    pub fn hold_until(&mut self, time_ms: u64) {
        self.held_until_ms = time_ms;
    }

    /// Returns when the held receipts can be archived or have all expired. It is 0 if none are held, or some must go.
    pub fn release_ms(&self) -> u64 {
        if self.lacks_room() { 0 } else { self.held_until_ms.min(self.expiry_ms) }
    }

    fn lacks_room(&self) -> bool {
        match self.held_until_ms {
            0 => false,
            u64::MAX => self.bytes > HELD_BYTES_MAX,
            _ => self.bytes > WAITING_BYTES_MAX,
        }
    }

    /// Returns when the last sure window ends.
    pub fn until_ms(&self) -> Option<u64> {
        let latest = self.latest.iter().map(|receipt| receipt.until_ms).max();
        latest.max(self.parts.back().map(|part| part.until_ms))
    }

    /// Forgets what has expired and needs no audit. Returns the numbers of the parts to delete.
    pub fn expire(&mut self, now_ms: u64) -> Range<u64> {
        let first = self.first_part;
        while self.first_part - first < PARTS_DELETED_MAX
            && self.parts.front().is_some_and(|part| part.until_ms <= now_ms)
            && self.parts[0].ids.iter().all(|id| !self.must_stay(id, now_ms))
            && let Some(part) = self.parts.pop_front()
        {
            part.ids.iter().for_each(|id| self.forget(id, now_ms));
            self.bytes -= part.bytes;
            self.first_part += 1;
        }

        for receipt in std::mem::take(&mut self.latest) {
            if receipt.until_ms > now_ms || self.must_stay(&receipt.id, now_ms) {
                self.latest.push(receipt);
            } else {
                self.forget(&receipt.id, now_ms);
                self.bytes -= receipt.bytes();
            }
        }
        first..self.first_part
    }

    fn forget(&mut self, id: &str, now_ms: u64) {
        if self.find(id).is_some_and(|receipt| receipt.until_ms <= now_ms)
            && let Some(receipt) = self.by_id.remove(id)
        {
            self.forgotten_ms = self.forgotten_ms.max(receipt.sent_ms);
            self.has_dropped_early |= receipt.needs_archive(now_ms);
        }
    }

    /// Returns whether a receipt must outlast its sure window.
    fn must_stay(&self, id: &str, now_ms: u64) -> bool {
        let needs_archive = self.find(id).is_some_and(|receipt| receipt.needs_archive(now_ms));
        self.unaudited(id, now_ms).is_some() || (needs_archive && !self.lacks_room())
    }

    /// Returns the cause of a receipt that only an audit can remove.
    fn unaudited(&self, id: &str, now_ms: u64) -> Option<&Cause> {
        self.find(id).filter(|receipt| receipt.until_ms <= now_ms)?.cause.as_ref()
    }

    /// Returns the ids of the oldest receipts whose sure windows have ended. It takes whole parts, because only the
    /// deletion of a part saves the result of an audit.
    fn oldest(&self, now_ms: u64) -> impl Iterator<Item = &String> {
        let mut bytes = 0;
        let parts = self.parts.iter().take_while(move |part| {
            bytes += part.bytes;
            part.until_ms <= now_ms && bytes <= PART_BYTES.max(part.bytes)
        });

        // The latest are audited together, or a steady stream of messages would cost an audit and a write each.
        let are_latest_over = self.latest.iter().all(|receipt| receipt.until_ms <= now_ms);
        let latest = self.latest.iter().filter(move |_| are_latest_over).map(|receipt| &receipt.id);
        parts.flat_map(|part| &part.ids).chain(latest)
    }

    fn oldest_unaudited(&self, now_ms: u64) -> impl Iterator<Item = (&String, &Cause)> {
        self.oldest(now_ms).filter_map(move |id| Some((id, self.unaudited(id, now_ms)?)))
    }

    fn oldest_unarchived(&self, now_ms: u64) -> impl Iterator<Item = &Receipt> {
        let oldest = (self.held_until_ms <= now_ms).then(|| self.oldest(now_ms)).into_iter().flatten();
        oldest.filter_map(|id| self.find(id)).filter(move |receipt| receipt.needs_archive(now_ms))
    }

    pub fn needs_audit(&self, now_ms: u64) -> bool {
        self.oldest_unaudited(now_ms).next().is_some() || self.oldest_unarchived(now_ms).next().is_some()
    }

    pub fn to_audit(&self, now_ms: u64) -> Vec<(String, Cause)> {
        self.oldest_unaudited(now_ms).map(|(id, cause)| (id.clone(), cause.clone())).collect()
    }

    pub fn to_archive(&self, now_ms: u64) -> Vec<Receipt> {
        self.oldest_unarchived(now_ms).cloned().collect()
    }

    /// Lets the receipts with these ids leave.
    pub fn note_archived(&mut self, ids: &[String], now_ms: u64) {
        for id in ids {
            self.held_until_ms = 0;
            if let Some(receipt) = self.by_id.get_mut(id).filter(|receipt| receipt.until_ms <= now_ms) {
                receipt.is_archived = true;
            }
        }
    }

    /// Renews the receipts that are still needed, and lets the others expire.
    pub fn apply_audit(&mut self, verdicts: &[(String, bool)], now_ms: u64, until_ms: u64) {
        for (id, is_needed) in verdicts {
            let Some(receipt) = self.by_id.get_mut(id).filter(|receipt| receipt.until_ms <= now_ms) else { continue };
            if *is_needed {
                let renewed = Receipt { until_ms, ..Receipt::clone(receipt) };
                self.add(renewed);
            } else {
                receipt.cause = None;
            }
        }
    }

    /// Moves the latest receipts to a new part if they are too large for the record, and returns that part.
    pub fn overflow(&mut self) -> Option<(u64, Vec<Receipt>)> {
        let is_too_large = self.latest.iter().map(Receipt::bytes).sum::<usize>() > LATEST_BYTES_MAX;
        is_too_large.then(|| (self.parts().end, self.close_part()))
    }

    fn close_part(&mut self) -> Vec<Receipt> {
        // A clock that was set back must not reorder the parts.
        let until_ms = self.until_ms().unwrap_or(0);
        let receipts = std::mem::take(&mut self.latest);

        let ids = receipts.iter().map(|receipt| receipt.id.clone()).collect();
        self.parts.push_back(Part { ids, until_ms, bytes: receipts.iter().map(Receipt::bytes).sum() });
        receipts
    }
}
