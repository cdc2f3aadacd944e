//! Repairs a follower whose log has shrunk, as after its machine was reset to a snapshot.
//!
//! ```text
//!   follower denies an entry that it had confirmed ─► the leader tells it which ─► openraft sends the entries again
//! ```
//! Raft is safe because a server never votes for a candidate that lacks an entry which it has confirmed. The follower
//! keeps that rule for the lost entries too, and does not run itself before it has them back.
//!
//! Only the leader that got the confirmation can notice the loss. An election before that, or after the
//! follower has restarted again without its entries, is as unsafe as in any Raft.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::ServerId;
use crate::types::{LogId, Vote};

/// Why a vote is neither requested nor granted.
pub const LACKS_ENTRIES: &str = "the candidate lacks entries that this server has confirmed and then lost";

/// What a server knows about confirmed entries. Clones share the data.
#[derive(Clone, Default)]
pub struct LostEntries(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The last entry that each follower has confirmed, and to which leader.
    confirmed: HashMap<ServerId, (Vote, LogId)>,
    /// The last entry that this server has confirmed and then lost.
    lost: Option<LogId>,
}

impl LostEntries {
    /// The last entry that `follower` has confirmed to `leader`.
    pub fn confirmed(&self, follower: ServerId, leader: Vote) -> Option<LogId> {
        self.0.lock().confirmed.get(&follower).filter(|(to, _)| *to == leader).map(|(_, last)| *last)
    }

    /// Records that `follower` has all entries up to `last`.
    pub fn confirm(&self, follower: ServerId, leader: Vote, last: LogId) {
        let mut state = self.0.lock();
        let known = state.confirmed.entry(follower).or_insert((leader, last));
        if known.0 != leader || known.1 < last {
            *known = (leader, last);
        }
    }

    /// Forgets the confirmations of a follower that knows of its loss.
    pub fn forget(&self, follower: ServerId) {
        self.0.lock().confirmed.remove(&follower);
    }

    /// Records that this server has lost entries up to `last`.
    pub fn lose(&self, last: LogId) {
        let mut state = self.0.lock();
        if state.lost < Some(last) {
            state.lost = Some(last);
            tracing::warn!(
                index = last.index,
                "this server has lost entries of its log, and gets them again from the leader; \
                 was its disk reset to an earlier state?"
            );
        }
    }

    /// Whether this server would reject a candidate whose log ends at `last`, if it had lost nothing.
    pub fn rules_out(&self, last: Option<LogId>) -> bool {
        last < self.0.lock().lost
    }
}
