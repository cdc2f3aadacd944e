//! The turn in which an operator repairs an entity. It runs no handler, and works on a state that cannot be loaded.

use std::sync::Arc;

use bytes::Bytes;
use serde::de::IgnoredAny;

use super::comparison::Comparison;
use super::encoding::with_stack_for;
use super::fingerprint::{combine, hash_bytes};
use super::receive::{HANDLED, RETURNED, receipt_id};
use super::record::{Alarm, state_bytes};
use super::saved_state::refuse_renames;
use super::scope::Effects;
use super::turns::{Loaded, describe_alarm};
use super::{BoxError, SavedState};
use crate::inspect::{Intervention, Repair, RepairError, Repaired, WorkId};

/// Returns the [`Saved::revision`](crate::Saved::revision) of a state. Alarms and sends do not count, since each retry
/// changes them.
pub(crate) fn revision(state: &[u8], version: u32) -> String {
    format!("{:016x}", combine(hash_bytes(state), version.into()))
}

impl Loaded {
    pub(super) fn repair(&mut self, intervention: &Intervention) -> Result<Repaired, RepairError> {
        match intervention {
            Intervention::Release(id) => return Ok(self.release(*id)),
            Intervention::Repair(id, repair) => match self.find_alarm(*id) {
                Some((name, alarm)) => self.repair_alarm(name, alarm, *repair)?,
                None => self.repair_send(*id, *repair)?,
            },
            Intervention::Replace { revision, state } => self.replace_state(revision, state)?,
        }

        self.committer.shard.site.counters.clear_failures(&self.committer.key);
        Ok(Repaired::default())
    }

    fn release(&mut self, id: WorkId) -> Repaired {
        let now_ms = self.committer.storage().now_ms();
        let names = match self.find_alarm(id) {
            Some((name, _)) => vec![describe_alarm(&name)],
            None => vec![receipt_id(HANDLED, id.0), receipt_id(RETURNED, id.0)],
        };

        for name in names {
            let work = self.suspect_id(hash_bytes(name));
            if self.committer.ledger.suspects.release(work, now_ms) {
                self.committer.change();
                self.committer.shard.site.counters.clear_failures(&self.committer.key);
            }
        }

        let message = self.committer.ledger.outbox.find(id.0);
        Repaired { receiver: message.map(|message| (message.to.0.clone(), message.to.1.clone())) }
    }

    fn repair_alarm(&mut self, name: String, alarm: Alarm, repair: Repair) -> Result<(), RepairError> {
        let now_ms = self.committer.storage().now_ms();
        let is_postponed = alarm.failures > 0 || alarm.due_ms > 0;

        match repair {
            Repair::Retry | Repair::ForceRetry if !is_postponed && alarm.at_ms > now_ms => {
                return Err(RepairError::NotDue);
            }
            Repair::Retry | Repair::ForceRetry => self.committer.change().set_alarm(name, alarm.postponed(now_ms)),
            Repair::Discard | Repair::ForceDiscard => {
                let ledger = self.committer.change();
                Arc::make_mut(&mut ledger.alarms).remove(&name);
                // The alarm may have been all that kept the entity from expiring.
                ledger.changed_ms = now_ms;
            }
        }
        Ok(())
    }

    fn repair_send(&mut self, id: WorkId, repair: Repair) -> Result<(), RepairError> {
        let history = self.committer.storage().history();
        let outbox = &mut self.committer.ledger.outbox;
        outbox.find(id.0).ok_or(RepairError::NotPending(id))?;

        let is_applied = match repair {
            Repair::Retry => outbox.retry(id.0, None),
            Repair::ForceRetry => outbox.retry(id.0, Some(history)),
            Repair::Discard => outbox.withdraw(id.0),
            Repair::ForceDiscard => outbox.remove(id.0),
        };
        if !is_applied {
            return Err(RepairError::Declined);
        }

        self.committer.change();
        Ok(())
    }

    fn replace_state(&mut self, expected: &str, state: &Bytes) -> Result<(), RepairError> {
        let ledger = &self.committer.ledger;
        if ledger.state.is_empty() || revision(&ledger.state, ledger.version) != expected {
            return Err(RepairError::Changed);
        }

        let bytes = state_bytes(state, &ledger.alarms);
        self.committer.check_size(bytes, &Effects::default()).map_err(RepairError::TooLarge)?;
        if !is_one_value(state) {
            return Err(RepairError::Malformed);
        }

        // A misspelled field would be ignored. One that is saved already belongs to another version of the program.
        let new = self.try_load(state).map_err(|error| RepairError::Unloadable(error.to_string()))?;
        if !new.unread.is_empty() {
            let saved = self.try_load(&self.committer.ledger.state).unwrap_or_default();
            if let Some(field) = new.unread.iter().find(|new| saved.unread.iter().all(|saved| saved.name != new.name)) {
                return Err(RepairError::UnknownField(field.path.clone()));
            }
        }
        refuse_renames(&new).map_err(|error| RepairError::Unloadable(error.to_string()))?;

        let now_ms = self.committer.storage().now_ms();
        let ledger = self.committer.change();
        ledger.state = state.clone();
        ledger.changed_ms = now_ms;
        self.live = None;
        Ok(())
    }

    /// Checks that the entity's code can decode a state and save it again.
    fn try_load(&self, state: &Bytes) -> Result<Comparison, BoxError> {
        let saved = SavedState { state: state.clone(), ..self.committer.ledger.saved_state() };
        let entity = (self.committer.storage().kind.create)(Some(saved.clone()))?;
        let encoded = entity.encode()?;
        entity.verify(&encoded.bytes, encoded.hash)?;
        Ok(entity.compare(&saved, &encoded))
    }

    fn find_alarm(&self, id: WorkId) -> Option<(String, Alarm)> {
        let (name, alarm) =
            self.committer.ledger.alarms.iter().find(|(name, alarm)| alarm.identified(name).id == id.0)?;
        Some((name.clone(), alarm.identified(name)))
    }
}

/// A decoder ignores what follows a value, so the text `100` would load as the number 49.
fn is_one_value(state: &[u8]) -> bool {
    let mut rest = state;
    with_stack_for(state, || rmp_serde::from_read::<_, IgnoredAny>(&mut rest)).is_ok() && rest.is_empty()
}
