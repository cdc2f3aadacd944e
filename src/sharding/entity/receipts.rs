//! The idempotent calls that an entity remembers, with their replies. Pure.
//!
//! The latest receipts are in the entity's record, which every save rewrites. Once they fill a few kilobytes they move
//! to a numbered *part*, which is written once and deleted when all its receipts have expired. So a save stays small,
//! however busy the entity is. A receipt is never dropped early to make room.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The largest reply that an entity remembers. A repeated call whose reply was larger fails, and is not handled again.
pub const REMEMBERED_REPLY_BYTES_MAX: usize = 48 << 10;
/// How many parts one write deletes.
pub(crate) const PARTS_DELETED_MAX: u64 = 64;
/// The latest receipts move to a part once they have this many bytes.
const LATEST_BYTES_MAX: usize = 4 << 10;
/// How many bytes of receipts an entity may have. Further idempotent calls fail until some expire.
const BYTES_MAX: usize = 32 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Receipt {
    /// The name of the message, and the idempotency key.
    pub id: String,
    pub until_ms: u64,
    /// `None` if it was too large, or could not be encoded.
    pub reply: Option<Bytes>,
}

impl Receipt {
    fn bytes(&self) -> usize {
        self.id.len() + self.reply.as_ref().map_or(0, Bytes::len) + 32
    }
}

#[derive(Default)]
pub(super) struct Receipts {
    replies: HashMap<String, Option<Bytes>>,
    latest: Vec<Receipt>,
    /// The parts from `first_part` on.
    parts: VecDeque<Part>,
    first_part: u64,
    bytes: usize,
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

    /// Returns the reply of a call that is remembered.
    pub fn find(&self, id: &str) -> Option<&Option<Bytes>> {
        self.replies.get(id)
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    pub fn add(&mut self, mut receipt: Receipt) {
        receipt.reply.take_if(|reply| reply.len() > REMEMBERED_REPLY_BYTES_MAX);
        self.bytes += receipt.bytes();
        self.replies.insert(receipt.id.clone(), receipt.reply.clone());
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

    /// Forgets what has expired. Returns the numbers of the parts to delete.
    pub fn expire(&mut self, now_ms: u64) -> Range<u64> {
        let first = self.first_part;
        while self.first_part - first < PARTS_DELETED_MAX
            && self.parts.front().is_some_and(|part| part.until_ms <= now_ms)
            && let Some(part) = self.parts.pop_front()
        {
            part.ids.iter().for_each(|id| drop(self.replies.remove(id)));
            self.bytes -= part.bytes;
            self.first_part += 1;
        }

        for receipt in self.latest.extract_if(.., |receipt| receipt.until_ms <= now_ms) {
            self.replies.remove(&receipt.id);
            self.bytes -= receipt.bytes();
        }
        first..self.first_part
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
