//! Tells a new leader how far a lagging follower's log reaches, which saves openraft a binary search.
//!
//! openraft first sends the new leader's own entry. If the follower lacks the entry before it, openraft expects a hint
//! in the response, for which the wire format has no room. The follower's vote response has the same information.
//!
//! Must never answer in a follower's place, because openraft extends the leader's lease with every response. A hint
//! confirms nothing.

use std::collections::HashMap;
use std::sync::Arc;

use openraft::raft::ConflictHint;
use parking_lot::Mutex;

use super::ServerId;
use super::types::{LogId, TypeConfig, Vote};

/// The last entry of each server, and the election in which it was reported. Clones share the data.
#[derive(Clone, Default)]
pub struct Ends(Arc<Mutex<HashMap<ServerId, (Vote, LogId)>>>);

impl Ends {
    /// Records the last entry that a server has reported to `candidate`.
    pub fn note(&self, id: ServerId, candidate: Vote, last: LogId) {
        self.0.lock().insert(id, (candidate, last));
    }

    /// The hint for a server that lacks the entry `missing`. The report is outdated in another term, and once the
    /// server has had entries of `leader`.
    pub fn hint(&self, id: ServerId, leader: Vote, missing: LogId) -> Option<ConflictHint<TypeConfig>> {
        let (candidate, last) = *self.0.lock().get(&id)?;
        let is_current = candidate.leader_id == leader.leader_id && missing.leader_id != leader.leader_id;
        is_current.then(|| ConflictHint::new(vec![last]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::CommittedLeaderId;

    #[test]
    fn an_outdated_report_gives_no_hint() {
        let id = |term, index| LogId::new(CommittedLeaderId { term, node_id: 1 }, index);
        let ends = Ends::default();
        ends.note(2, Vote::new(5, 1), id(4, 70));

        let hint = |server, term, missing| ends.hint(server, Vote::new_committed(term, 1), missing);
        assert_eq!(hint(2, 5, id(4, 99)).unwrap().log_ids, [id(4, 70)]);
        assert_eq!(hint(3, 5, id(4, 99)), None);
        assert_eq!(hint(2, 6, id(4, 99)), None);
        assert_eq!(hint(2, 5, id(5, 100)), None);
    }
}
