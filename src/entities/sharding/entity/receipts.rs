//! The idempotent calls that an entity remembers, with their replies. Pure.
//!
//! The latest receipts are in the entity's record, which every save rewrites. Once they fill a few kilobytes they move
//! to a numbered *part*, which is written once and deleted when all its receipts have expired. So a save stays small,
//! however busy the entity is. A receipt is never dropped early to make room.
//!
//! One that has a [`Cause`] outlives its time until an *audit* has found that the cause is no longer pending.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::message::{Address, Cause};

/// The largest reply that an entity remembers. A repeated call whose reply was larger fails, and is not handled again.
pub const REMEMBERED_REPLY_BYTES_MAX: usize = 48 << 10;
/// For how long after a delivery its receipt is kept without an audit.
pub(super) const RECEIPT_KEPT_MS: u64 = 60_000;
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Receipt {
    /// The name of the message, and the idempotency key. For a send, its outcome and its id.
    pub id: String,
    pub until_ms: u64,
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
    fn bytes(&self) -> usize {
        let cause = self.cause.as_ref().map_or(0, |Cause(Address(name, key), _)| name.len() + key.len() + 24);
        let numbers = self.digest.iter().chain(&self.sent_ms).count() * 16;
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
        self.by_id.insert(receipt.id.clone(), Box::new(receipt.clone()));
        self.latest.push(receipt);
    }

    pub fn latest(&self) -> &[Receipt] {
        &self.latest
    }

    pub fn parts(&self) -> Range<u64> {
        self.first_part..self.first_part + self.parts.len() as u64
    }

    /// Returns when the last receipt expires.
    pub fn until_ms(&self) -> Option<u64> {
        let latest = self.latest.iter().map(|receipt| receipt.until_ms).max();
        latest.max(self.parts.back().map(|part| part.until_ms))
    }

    /// Forgets what has expired and needs no audit. Returns the numbers of the parts to delete.
    pub fn expire(&mut self, now_ms: u64) -> Range<u64> {
        let first = self.first_part;
        while self.first_part - first < PARTS_DELETED_MAX
            && self.parts.front().is_some_and(|part| part.until_ms <= now_ms)
            && self.parts[0].ids.iter().all(|id| self.unaudited(id, now_ms).is_none())
            && let Some(part) = self.parts.pop_front()
        {
            part.ids.iter().for_each(|id| self.forget(id, now_ms));
            self.bytes -= part.bytes;
            self.first_part += 1;
        }

        for receipt in std::mem::take(&mut self.latest) {
            if receipt.until_ms > now_ms || self.unaudited(&receipt.id, now_ms).is_some() {
                self.latest.push(receipt);
            } else {
                self.forget(&receipt.id, now_ms);
                self.bytes -= receipt.bytes();
            }
        }
        first..self.first_part
    }

    fn forget(&mut self, id: &str, now_ms: u64) {
        if self.find(id).is_some_and(|receipt| receipt.until_ms <= now_ms) {
            let sent_ms = self.by_id.remove(id).and_then(|receipt| receipt.sent_ms);
            self.forgotten_ms = self.forgotten_ms.max(sent_ms);
        }
    }

    /// Returns the cause of a receipt that only an audit can remove.
    fn unaudited(&self, id: &str, now_ms: u64) -> Option<&Cause> {
        self.find(id).filter(|receipt| receipt.until_ms <= now_ms)?.cause.as_ref()
    }

    /// Returns the ids and causes of the oldest receipts that wait for an audit. It takes whole parts, because only the
    /// deletion of a part saves the result.
    fn oldest_unaudited(&self, now_ms: u64) -> impl Iterator<Item = (&String, &Cause)> {
        let mut bytes = 0;
        let parts = self.parts.iter().take_while(move |part| {
            bytes += part.bytes;
            part.until_ms <= now_ms && bytes <= PART_BYTES.max(part.bytes)
        });

        // The latest are audited together, or a steady stream of messages would cost an audit and a write each.
        let are_latest_over = self.latest.iter().all(|receipt| receipt.until_ms <= now_ms);
        let latest = self.latest.iter().filter(move |_| are_latest_over).map(|receipt| &receipt.id);
        parts.flat_map(|part| &part.ids).chain(latest).filter_map(move |id| Some((id, self.unaudited(id, now_ms)?)))
    }

    pub fn needs_audit(&self, now_ms: u64) -> bool {
        self.oldest_unaudited(now_ms).next().is_some()
    }

    pub fn to_audit(&self, now_ms: u64) -> Vec<(String, Cause)> {
        self.oldest_unaudited(now_ms).map(|(id, cause)| (id.clone(), cause.clone())).collect()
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
