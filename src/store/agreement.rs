//! Finds how far a follower's log matches a new leader's with one request, in place of openraft's binary search.
//!
//! ```text
//!   openraft   500 to 507? ─ yes ─► 754 to 761? ─ yes ─► 880 to 887? ─► ..    a dozen requests, and no commit until
//!   the last reply
//!   here       do you have 999, the last entry before my term? ─ yes ─► openraft's further probes are answered locally
//! ```
//! A server that has an entry has all earlier ones (Raft, section 5.3). Nearly every follower has the last entry, or
//! reported its own last entry in its vote response. Pure, except for [`Ends`], which stores those reports.
//!
//! Must never pass off an earlier reply as a heartbeat acknowledgment, because the leader's lease runs from the time of
//! the acknowledged request. A local answer therefore confirms only the entry before the requested ones. openraft
//! continues from there, and does not count it as an acknowledgment.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::ServerId;
use super::types::{LogId, Vote};

/// The last entry of each server, from its latest vote response. Clones share the data.
#[derive(Clone, Default)]
pub struct Ends(Arc<Mutex<HashMap<ServerId, LogId>>>);

impl Ends {
    /// Records a server's last entry.
    pub fn note(&self, id: ServerId, last: Option<LogId>) {
        let mut ends = self.0.lock();
        ends.remove(&id);
        ends.extend(last.map(|last| (id, last)));
    }

    pub fn of(&self, id: ServerId) -> Option<LogId> {
        self.0.lock().get(&id).copied()
    }
}

/// What to do with an append request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Search {
    /// First ask whether the follower has this entry.
    Ask(LogId),
    /// The follower has this entry, which precedes the requested ones. Report that to openraft, and send nothing.
    Known(LogId),
    /// Send it.
    Send,
}

/// What a leader knows of one follower's log.
#[derive(Debug, Default)]
pub struct Agreement {
    /// The leader's vote for which this state is valid.
    of: Option<Vote>,
    /// The follower has everything up to here.
    upto: Option<LogId>,
    /// How much of that was reported to openraft.
    reported: Option<LogId>,
}

impl Agreement {
    /// Decides about a request for the entries after `prev` up to `last`. `end` finds the latest entry that the
    /// follower is likely to have.
    pub fn search(
        &mut self,
        leader: Vote,
        prev: Option<LogId>,
        last: LogId,
        end: impl FnOnce() -> Option<LogId>,
    ) -> Search {
        if self.of != Some(leader) {
            *self = Agreement { of: Some(leader), ..Agreement::default() };
            // A probe is useless if the request itself reaches as far.
            if let Some(end) = end().filter(|end| end.index > last.index) {
                return Search::Ask(end);
            }
        }
        // Reporting an entry that openraft already knows about would make no progress.
        match prev.filter(|prev| Some(*prev) <= self.upto && Some(*prev) > self.reported) {
            Some(prev) => {
                self.reported = Some(prev);
                Search::Known(prev)
            }
            None => Search::Send,
        }
    }

    /// Records that the follower confirmed all entries up to `upto`.
    pub fn found(&mut self, upto: LogId) {
        self.upto = self.upto.max(Some(upto));
    }

    /// Records that a match up to `upto` was reported to openraft.
    pub fn mark_reported(&mut self, upto: LogId) {
        self.reported = self.reported.max(Some(upto));
    }

    /// Resets the state after a probe was lost.
    pub fn forget(&mut self) {
        *self = Agreement::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::CommittedLeaderId;

    const LEADER: u64 = 2;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId { term, node_id: LEADER }, index)
    }

    /// Models openraft's search (`ProgressEntry::next_send`, eight entries at a time) and returns the number of
    /// requests sent. The first `purged` entries are gone, `end` is the new leader's first entry, and the follower has
    /// all others.
    fn requests(purged: u64, end: u64) -> u64 {
        let of = |index| id(if index == end { 2 } else { 1 }, index);
        let mut agreement = Agreement::default();
        let (mut matching, mut sent) = (0, 0);
        while matching < end {
            let start = purged.max(matching + (end - matching) / 16 * 8);
            let (prev, last) = (start.checked_sub(1).map(of), of((start + 7).min(end)));
            match agreement.search(Vote::new_committed(2, LEADER), prev, last, || end.checked_sub(1).map(of)) {
                Search::Known(known) => {
                    assert!(Some(known) == prev && start > matching, "it gets further");
                    matching = start;
                    continue;
                }
                Search::Ask(upto) => agreement.found(upto),
                Search::Send => {}
            }
            sent += 1;
            agreement.mark_reported(last);
            matching = last.index + 1;
        }
        // The missing entries are then sent without a search.
        if matching == end { sent + 1 } else { sent }
    }

    #[test]
    fn a_new_leader_commits_its_first_entry_after_few_requests_however_long_the_log_is() {
        for end in (1..300_u64).chain([5_000, 12_345, 1_000_000]) {
            for purged in [0, end / 2, end.saturating_sub(12_500), end - 1] {
                let sent = requests(purged, end);
                assert!((1..=3).contains(&sent), "{sent} requests for {end} entries from {purged} on");
            }
        }
    }

    #[test]
    fn no_response_is_faked_for_unasked_or_lagging_follower() {
        let mut agreement = Agreement::default();
        let (first, next) = (Vote::new_committed(2, LEADER), Vote::new_committed(3, LEADER));
        let search = |agreement: &mut Agreement, leader, prev| {
            agreement.search(leader, Some(id(1, prev)), id(1, prev + 8), || Some(id(1, 100)))
        };
        assert_eq!(search(&mut agreement, first, 50), Search::Ask(id(1, 100)));
        assert_eq!(search(&mut agreement, first, 50), Search::Send, "it has not said yes");
        agreement.found(id(1, 70));
        assert_eq!(search(&mut agreement, first, 60), Search::Known(id(1, 60)));
        assert_eq!(search(&mut agreement, first, 60), Search::Send, "openraft knows that");
        assert_eq!(search(&mut agreement, first, 71), Search::Send, "it may lack that one");
        assert_eq!(search(&mut agreement, next, 65), Search::Ask(id(1, 100)), "what one leader knows is no other's");
        agreement.forget();
        assert_eq!(search(&mut agreement, next, 65), Search::Ask(id(1, 100)));
    }
}
