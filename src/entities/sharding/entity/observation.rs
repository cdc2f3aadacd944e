//! Describes the sends and alarms of one entity for an operator. Pure.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::message::{Message, Stage};
use super::outbox::Outbox;
use super::record::{Alarm, Meta};
use crate::inspect::{PendingWork, Rank, SendStage, WorkId, WorkKind};
use crate::table::name_of;

/// Records of format 3 may have no errors. Their sends count as failing after more attempts than a failover takes.
const SILENT_FAILURES_MAX: u32 = 3;

/// An entity at one time.
#[derive(Clone, Copy)]
pub(crate) struct Observation<'a> {
    pub kind: &'a str,
    pub key: &'a str,
    pub now_ms: u64,
}

impl Observation<'_> {
    /// Returns the alarms, and then the sends in their order, from what the storage has.
    pub fn stored(
        self,
        mut meta: Meta,
        records: Vec<(u64, Bytes)>,
    ) -> Result<Vec<(Rank, PendingWork)>, rmp_serde::decode::Error> {
        let outbox = Outbox::restore(&mut meta, records)?;
        let alarms = meta.alarms.iter().map(|(name, alarm)| self.alarm(name, *alarm, &meta.alarm_errors));
        let mut work: Vec<(Rank, PendingWork)> = alarms.map(|alarm| ((0, alarm.id.0), alarm)).collect();

        let mut queues = BTreeSet::new();
        for message in outbox.messages() {
            let mut send = self.send(message);
            if !queues.insert((&message.to, message.stage)) {
                send.next_attempt_ms = None;
            }
            work.push(((message.status.sent_ms, message.id), send));
        }
        Ok(work)
    }

    pub(super) fn send(self, message: &Message) -> PendingWork {
        let status = &message.status;
        let kind = WorkKind::Send {
            message: message.content.name().to_owned(),
            receiver_name: message.to.0.clone(),
            receiver_key: message.to.1.clone(),
            stage: match message.stage {
                Stage::Sending => SendStage::Sending,
                Stage::Withdrawing => SendStage::Withdrawing,
                Stage::Declined => SendStage::Declined,
            },
        };

        PendingWork {
            name: name_of(self.kind).to_owned(),
            key: self.key.to_owned(),
            id: WorkId(message.id),
            kind,
            age_ms: self.age_ms(status.sent_ms),
            attempts: status.failures,
            next_attempt_ms: Some(status.retry_ms.max(self.now_ms)),
            last_error: status.error.clone(),
            is_failing: status.error.is_some() || status.failures > SILENT_FAILURES_MAX,
        }
    }

    pub(super) fn alarm(self, name: &str, alarm: Alarm, errors: &BTreeMap<String, String>) -> PendingWork {
        PendingWork {
            name: name_of(self.kind).to_owned(),
            key: self.key.to_owned(),
            id: WorkId(alarm.identified(name).id),
            kind: WorkKind::Alarm { name: name.to_owned() },
            age_ms: self.age_ms(if alarm.due_ms == 0 { alarm.at_ms } else { alarm.due_ms }),
            attempts: alarm.failures,
            next_attempt_ms: Some(alarm.at_ms.max(self.now_ms)),
            last_error: errors.get(name).cloned(),
            is_failing: is_failing(name, alarm, errors),
        }
    }

    fn age_ms(self, since_ms: u64) -> u64 {
        if since_ms == 0 { 0 } else { self.now_ms.saturating_sub(since_ms) }
    }
}

/// An alarm that is set aside, or whose entity cannot be loaded, has an error without a failed run.
pub(super) fn is_failing(name: &str, alarm: Alarm, errors: &BTreeMap<String, String>) -> bool {
    alarm.failures > 0 || errors.contains_key(name)
}
