//! Sets aside an alarm or a message whose handler ends the process, as by a stack overflow. Pure.
//!
//! Nothing can be saved after such a death. So work that may be running again after one is saved as a *suspect* before
//! its handler begins, and is cleared when that ends in any way. What is still a suspect at the next attempt was cut off.

use std::time::Duration;

use phalanx_actors::Backoff;
use serde::{Deserialize, Serialize};

use super::fingerprint::combine;
use crate::clock::{duration_ms, is_ahead};

/// Over how long the next attempts of all suspects are spread, which separates most from the culprit.
const SPREAD_MS: u64 = 500;
/// After this many attempts, work is set aside.
const ATTEMPTS_MAX: u32 = 3;
/// The delays before further attempts. They go on, since the code or the data may have been repaired.
const SET_ASIDE: Backoff = Backoff::doubling(Duration::from_secs(300), Duration::from_secs(86_400));
const FORGOTTEN_AFTER_MS: u64 = 2 * 86_400_000;
const SUSPECTS_MAX: usize = 16;

/// Those of one entity, the latest last.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Suspects(Vec<Suspect>);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Suspect {
    /// A hash that identifies the work.
    work: u64,
    pub attempts: u32,
    /// When the last attempt began.
    at_ms: u64,
    /// The storage's history during that attempt.
    #[serde(default)]
    history: Option<u64>,
    /// The shard's fencing token during that attempt.
    #[serde(default)]
    token: Option<u64>,
}

impl Suspect {
    pub fn is_set_aside(self) -> bool {
        self.attempts >= ATTEMPTS_MAX
    }

    /// Returns whether its next attempt can set it aside. A node makes one such attempt at a time, so that no work is
    /// blamed which has only run beside the culprit.
    pub fn must_run_alone(self) -> bool {
        self.attempts >= ATTEMPTS_MAX - 1
    }

    /// Returns when it may run again in a shard that has started at `started_ms`.
    pub fn not_before_ms(self, started_ms: u64, now_ms: u64) -> u64 {
        match self.attempts.checked_sub(ATTEMPTS_MAX) {
            Some(repetitions) => self.at_ms + duration_ms(SET_ASIDE.delay(repetitions, 0.0)),
            None if is_ahead(started_ms, now_ms) => now_ms,
            None => self.soon_after(started_ms),
        }
    }

    pub fn soon_after(self, time_ms: u64) -> u64 {
        time_ms + 1 + combine(self.work, time_ms) % SPREAD_MS
    }
}

impl Suspects {
    pub fn note_attempt(&mut self, work: u64, history: u64, token: u64, now_ms: u64) {
        // The end of a history cuts off all handlers, so that attempt does not count.
        let attempts = self
            .find(work)
            .map_or(1, |last| last.attempts.saturating_add(last.history.is_none_or(|last| last == history).into()));
        self.clear(work);
        if self.0.len() >= SUSPECTS_MAX {
            self.0.remove(0);
        }
        self.0.push(Suspect { work, attempts, at_ms: now_ms, history: Some(history), token: Some(token) });
    }

    /// Returns the time of each one's last attempt.
    pub fn attempts_ms(&mut self) -> impl Iterator<Item = &mut u64> {
        self.0.iter_mut().map(|suspect| &mut suspect.at_ms)
    }

    /// Ends the delay of work that is set aside, and returns whether it was. Another death sets it aside again at once.
    pub fn release(&mut self, work: u64, now_ms: u64) -> bool {
        let found = self.0.iter_mut().find(|suspect| suspect.work == work && suspect.is_set_aside());
        let Some(suspect) = found else { return false };

        suspect.at_ms = now_ms.saturating_sub(duration_ms(SET_ASIDE.max));
        true
    }

    pub fn clear(&mut self, work: u64) {
        self.0.retain(|suspect| suspect.work != work);
    }

    /// Clears the work that began under the shard's current token. Its process has survived, and only its save has failed.
    pub fn clear_survivors(&mut self, token: u64) {
        self.0.retain(|suspect| suspect.token != Some(token));
    }

    pub fn expire(&mut self, now_ms: u64) {
        self.0.retain(|suspect| suspect.at_ms + FORGOTTEN_AFTER_MS > now_ms);
    }

    pub fn find(&self, work: u64) -> Option<Suspect> {
        self.0.iter().copied().find(|suspect| suspect.work == work)
    }

    /// Returns when the last one is forgotten.
    pub fn until_ms(&self) -> Option<u64> {
        self.0.last().map(|suspect| suspect.at_ms + FORGOTTEN_AFTER_MS)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
