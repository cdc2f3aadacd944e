//! An outbox inside its entity's record, which is format 3. It is written only to a storage without outbox records.

use std::collections::BTreeMap;

use phalanx_transport::Packed;
use serde::{Deserialize, Serialize};

use super::Outbox;
use crate::entity::message::{Address, Message, Stage, Status};

/// The queues by their receivers. A later stage is a suffix of the receiver's name. No entity has such a name, so earlier
/// versions keep these messages without delivering them.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Inline(BTreeMap<Address, InlineQueue>);

#[derive(Debug, Serialize, Deserialize)]
struct InlineQueue {
    #[serde(rename = "letters")]
    messages: Vec<(u64, Packed)>,
    /// The next attempt of the first message, and how many have failed.
    at_ms: u64,
    failures: u32,
    /// One for each message. Earlier versions drop them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    statuses: Vec<Status>,
}

const SUFFIXES: [(Stage, &str); 2] = [(Stage::Withdrawing, "/withdrawing"), (Stage::Declined, "/declined")];

impl Inline {
    /// Keeps only what the limits of format 3 have counted.
    pub fn drop_statuses(&mut self) {
        self.0.values_mut().for_each(|queue| queue.statuses.clear());
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.0.values().flat_map(|queue| &queue.messages).map(|(id, _)| *id)
    }

    /// `sent_ms` stands in for the times that are not known.
    pub(super) fn into_messages(self, sent_ms: u64) -> Vec<Message> {
        let mut messages = Vec::new();
        for (Address(name, key), mut queue) in self.0 {
            let later = SUFFIXES.iter().find_map(|(stage, suffix)| Some((*stage, name.strip_suffix(suffix)?)));
            let (stage, name) = later.unwrap_or((Stage::Sending, &name));

            let unknown = Status { sent_ms, ..Status::default() };
            if queue.statuses.is_empty() {
                queue.statuses.push(Status { failures: queue.failures, retry_ms: queue.at_ms, ..unknown.clone() });
            }
            queue.statuses.resize(queue.messages.len(), unknown);

            for ((id, content), status) in queue.messages.into_iter().zip(queue.statuses) {
                messages.push(Message { id, to: Address(name.to_owned(), key.clone()), stage, content, status });
            }
        }
        messages
    }
}

impl Outbox {
    /// Returns the whole outbox for a write. Its messages still count as changed, since they have no records yet.
    pub fn take_inline(&mut self) -> Inline {
        self.has_news = false;
        self.removed.clear();

        let mut queues = BTreeMap::new();
        for Message { id, to: Address(name, key), stage, content, status } in self.messages() {
            let suffix = SUFFIXES.iter().find(|(later, _)| later == stage).map_or("", |(_, suffix)| suffix);
            let queue = queues.entry(Address(format!("{name}{suffix}"), key.clone())).or_insert(InlineQueue {
                messages: Vec::new(),
                at_ms: status.retry_ms,
                failures: status.failures,
                statuses: Vec::new(),
            });

            queue.messages.push((*id, content.clone()));
            queue.statuses.push(status.clone());
        }
        Inline(queues)
    }
}
