//! How an outbox is read from its records, and which of them a write changes.
//!
//! A record counts only if its number is below [`Meta::outbox_end`], which is saved with the state. So a handler can
//! send more than one write holds: its messages are staged first, and all take effect with the last write, or none.

use bytes::Bytes;

use super::Outbox;
use crate::entity::message::Message;
use crate::entity::record::Meta;
use crate::records::encode;
use crate::storage::{OUTBOX_CHANGE_BYTES_MAX, OUTBOX_CHANGES_MAX, OutboxChanges};

/// The changes of an outbox since its last write.
#[derive(Default)]
pub(crate) struct Changes {
    /// What must be staged before the write, in this order.
    pub staged: Vec<OutboxChanges>,
    pub with_write: OutboxChanges,
}

impl Outbox {
    /// Reads the records of an entity, and takes the messages of format 3 out of its `meta`.
    pub fn restore(meta: &mut Meta, records: Vec<(u64, Bytes)>) -> Result<Self, rmp_serde::decode::Error> {
        let mut outbox = Self { last_number: meta.outbox_end.saturating_sub(1), ..Self::default() };
        for (number, record) in records {
            outbox.last_number = outbox.last_number.max(number);
            if number < meta.outbox_end {
                outbox.insert(number, rmp_serde::from_slice::<Message>(&record)?);
            } else {
                outbox.abandoned.push(number);
            }
        }

        for message in std::mem::take(&mut meta.inline_outbox).into_messages(meta.changed_ms) {
            outbox.add(message);
        }
        // The previous instance may have died of a delivery.
        for queue in outbox.queues.values_mut() {
            queue.last_suspect = queue.first();
        }
        Ok(outbox)
    }

    /// Returns an empty outbox whose next write deletes these records.
    pub fn erasing(records: &[(u64, Bytes)]) -> Self {
        let abandoned: Vec<u64> = records.iter().map(|(number, _)| *number).collect();
        Self { last_number: abandoned.last().copied().unwrap_or(0), abandoned, ..Self::default() }
    }

    /// Returns what must be written, and from then on assumes that it is.
    pub fn take_changes(&mut self) -> Changes {
        self.has_news = false;
        let mut deleted = std::mem::take(&mut self.abandoned);
        deleted.extend(std::mem::take(&mut self.removed).into_values());

        let chunks = deleted.chunks(OUTBOX_CHANGES_MAX);
        let mut staged: Vec<_> =
            chunks.map(|delete| OutboxChanges { put: Vec::new(), delete: delete.into() }).collect();
        let mut open = staged.pop().unwrap_or_default();
        let mut bytes = 0;

        for number in std::mem::take(&mut self.changed) {
            let record = encode(&self.messages[&number]);
            let count = open.put.len() + open.delete.len();
            if count == OUTBOX_CHANGES_MAX || (count > 0 && bytes + record.len() > OUTBOX_CHANGE_BYTES_MAX) {
                staged.push(std::mem::take(&mut open));
                bytes = 0;
            }

            bytes += record.len();
            open.put.push((number, record));
        }

        if bytes > OUTBOX_CHANGE_BYTES_MAX {
            staged.push(std::mem::take(&mut open));
        }
        Changes { staged, with_write: open }
    }

    /// Returns the value for [`Meta::outbox_end`].
    pub fn end(&self) -> u64 {
        if self.messages.is_empty() { 0 } else { self.last_number + 1 }
    }
}
