//! The failing work of one shard, as its entities have last loaded or saved it. It ends with the shard.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::observation::{Observation, is_failing};
use super::record::Ledger;
use crate::inspect::{KeyWindow, PendingWork};
use crate::report::{ActorReport, STUCK_LISTED_MAX};

#[derive(Default)]
pub(crate) struct Backlog {
    failing: Mutex<Failing>,
    /// The scans of the shard's wakes that are under way.
    scans: Mutex<Vec<Weak<Mutex<KeyWindow>>>>,
}

#[derive(Default)]
struct Failing {
    /// Only the keys that have failing work.
    counts: BTreeMap<String, Counts>,
    /// The oldest work, with the time from which its age counts. The next attempts of other work fill a gap.
    oldest: Vec<(u64, PendingWork)>,
}

struct Counts {
    sends: usize,
    blocked: usize,
    alarms: usize,
}

impl Backlog {
    /// Replaces what is known about an entity.
    pub(super) fn update(&self, entity: Observation<'_>, ledger: &Ledger) {
        let errors = &ledger.alarm_errors;
        let alarms: Vec<_> = ledger.alarms.iter().filter(|(name, alarm)| is_failing(name, **alarm, errors)).collect();
        let mut sends: Vec<_> = ledger.outbox.failing().collect();
        sends.sort_by_key(|(message, _)| message.status.sent_ms);

        let mut failing = self.failing.lock();
        if failing.counts.remove(entity.key).is_some() {
            failing.oldest.retain(|(_, work)| work.key != entity.key);
        }
        if sends.is_empty() && alarms.is_empty() {
            return;
        }

        let blocked = sends.iter().map(|(_, queued)| queued - 1).sum();
        failing.counts.insert(entity.key.to_owned(), Counts { sends: sends.len(), blocked, alarms: alarms.len() });

        let sends = sends.into_iter().take(STUCK_LISTED_MAX).map(|(message, _)| entity.send(message));
        let alarms = alarms.into_iter().map(|(name, alarm)| entity.alarm(name, *alarm, errors));
        failing.oldest.extend(sends.chain(alarms).map(|work| (entity.now_ms - work.age_ms, work)));
        failing.oldest.sort_by_key(|(since_ms, _)| *since_ms);
        failing.oldest.truncate(STUCK_LISTED_MAX);
    }

    /// Adds the totals to a report, and returns the oldest work.
    pub fn report(&self, report: &mut ActorReport, now_ms: u64) -> Vec<PendingWork> {
        let failing = self.failing.lock();
        for counts in failing.counts.values() {
            report.failing_sends += counts.sends as u64;
            report.blocked_sends += counts.blocked as u64;
            report.failing_alarms += counts.alarms as u64;
        }

        let oldest = failing.oldest.iter().cloned();
        oldest.map(|(since_ms, work)| PendingWork { age_ms: now_ms.saturating_sub(since_ms), ..work }).collect()
    }

    /// Adds the key of each further write to the window, until the result is dropped.
    pub fn watch_writes(&self, window: KeyWindow) -> Arc<Mutex<KeyWindow>> {
        let window = Arc::new(Mutex::new(window));
        let mut scans = self.scans.lock();
        scans.retain(|scan| scan.strong_count() > 0);
        scans.push(Arc::downgrade(&window));
        window
    }

    /// Notes that a write has ended, which may have moved the entity's wake.
    pub(super) fn note_write(&self, key: &str) {
        for scan in self.scans.lock().iter().filter_map(Weak::upgrade) {
            scan.lock().add(key);
        }
    }
}
