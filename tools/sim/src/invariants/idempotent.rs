//! An idempotent call changes the saved state exactly once, judged only by replies and events.
//!
//! Each call adds one to its entity's count, and the reply and the event have the new count.
//! - Every repetition of a call, through any machine, gets the same count.
//! - No two calls get the same count, which would mean that a change was lost.
//! - A count that no call got is explained by a call whose outcome was never observed. Otherwise one was applied twice.
//! - While machines only crash one at a time and leave a quorum, no call with the default timeout fails, unless the
//!   caller's own machine crashes.

use std::collections::BTreeMap;
use std::fmt::Display;

#[derive(Default)]
pub struct Idempotent {
    calls: BTreeMap<u64, Call>,
    entities: BTreeMap<&'static str, Entity>,
    /// The number of the current period in which no call may fail.
    sheltered: Option<u64>,
    periods: u64,
    broken: Vec<String>,
}

struct Call {
    key: &'static str,
    count: Option<u64>,
    is_acknowledged: bool,
}

#[derive(Default)]
struct Entity {
    calls: u64,
    /// The call that got each count.
    counts: BTreeMap<u64, u64>,
}

impl Idempotent {
    pub fn created(&mut self, key: &'static str, id: u64) {
        self.calls.insert(id, Call { key, count: None, is_acknowledged: false });
        self.entities.entry(key).or_default().calls += 1;
    }

    /// Records a reply. Returns whether it is the call's first.
    pub fn replied(&mut self, at_ms: u128, id: u64, count: u64) -> bool {
        self.observed(at_ms, id, count);
        self.calls.get_mut(&id).is_some_and(|call| !std::mem::replace(&mut call.is_acknowledged, true))
    }

    /// Records the count of a reply or an event.
    pub fn observed(&mut self, at_ms: u128, id: u64, count: u64) {
        let Some(call) = self.calls.get_mut(&id) else {
            return self.broken.push(format!("after {at_ms} ms there is an event of the unknown call {id}"));
        };
        let key = call.key;

        let first = *call.count.get_or_insert(count);
        if first != count {
            return self
                .broken
                .push(format!("after {at_ms} ms call {id} of {key} gets {count}, and got {first} before"));
        }

        let other = *self.entities.entry(key).or_default().counts.entry(count).or_insert(id);
        if other != id {
            self.broken.push(format!("after {at_ms} ms calls {other} and {id} of {key} both got {count}"));
        }
    }

    /// Begins or ends a period in which no call may fail.
    pub fn shelter(&mut self, is_sheltered: bool) {
        self.periods += 1;
        self.sheltered = is_sheltered.then_some(self.periods);
    }

    pub fn sheltered_period(&self) -> Option<u64> {
        self.sheltered
    }

    /// Records a failure. `period` is the [`Idempotent::sheltered_period`] in which the call began.
    pub fn failed(&mut self, at_ms: u128, period: Option<u64>, node: &str, error: &dyn Display) {
        if period.is_some() && period == self.sheltered {
            self.broken.push(format!("after {at_ms} ms a call through {node} fails despite a quorum: {error}"));
        }
    }

    /// Returns the violations of a finished run.
    pub fn check(&self) -> Vec<String> {
        let mut broken = self.broken.clone();
        for (key, Entity { calls, counts }) in &self.entities {
            if let Some((count, _)) = counts.last_key_value().filter(|(count, _)| *count > calls) {
                broken.push(format!("{key} has counted {count} changes, but had only {calls} calls"));
            }
        }
        broken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(replies: &[(u64, u64)]) -> Vec<String> {
        let mut all = Idempotent::default();
        (1..=2).for_each(|id| all.created("a", id));
        for (id, count) in replies {
            all.replied(0, *id, *count);
        }
        all.check()
    }

    #[test]
    fn changed_reply_and_lost_or_doubled_change_are_detected() {
        assert_eq!(check(&[(1, 1), (2, 2), (1, 1)]), [""; 0]);
        assert_eq!(check(&[(2, 2)]), [""; 0], "the other call may have been applied");

        assert!(check(&[(1, 1), (1, 2)])[0].contains("gets 2, and got 1 before"));
        assert!(check(&[(1, 1), (2, 1)])[0].contains("both got 1"));
        assert!(check(&[(1, 2), (2, 3)])[0].contains("3 changes, but had only 2 calls"));
    }

    #[test]
    fn failure_counts_only_within_one_sheltered_period() {
        let mut all = Idempotent::default();
        all.failed(0, None, "n1", &"in a storm");

        all.shelter(true);
        let earlier = all.sheltered_period();
        all.failed(0, None, "n1", &"it began in the storm");
        all.shelter(false);
        all.shelter(true);
        all.failed(0, earlier, "n1", &"it met a storm");
        assert_eq!(all.check(), [""; 0]);

        all.failed(0, all.sheltered_period(), "n1", &"no excuse");
        assert!(all.check()[0].ends_with("no excuse"));
    }
}
