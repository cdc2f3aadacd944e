//! What a server holds in memory beside what is stored, and giving it back: it follows what is stored, not the busiest hour.
//!
//! Pure but for [`Thrift::look`], which `raft` calls now and then.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::Revision;
use super::watch::Replica;

/// Between two looks.
const LOOK: Duration = Duration::from_secs(10);
/// How long history is kept however much it is, within its own limits: as long as kube-apiserver lets etcd keep it. Whoever comes back later
/// lists again.
const HISTORY_AGE: Duration = Duration::from_secs(300);
/// History of this size is kept for good, and spares clients of quiet clusters a new list. Each of its small pieces may be all that is left in a
/// page of memory, so it costs many times its size.
const HISTORY_BYTES_MIN: usize = 128 * 1024;
/// So much less than at the last look is worth looking for free memory.
const FREED_BYTES: u64 = 16 * 1024 * 1024;

#[derive(Debug, Default)]
pub struct Thrift {
    looked: Option<Instant>,
    /// Which revision was the newest at which time, one for each look within [`HISTORY_AGE`].
    reached: VecDeque<(Instant, Revision)>,
    /// The most that was stored, and the most history, since memory was given back.
    most: (u64, u64),
}

impl Thrift {
    /// Forgets history that nobody needs. True when it is time to give memory back.
    pub fn look(&mut self, replica: &Replica, now: Instant) -> bool {
        if self.looked.is_some_and(|at| now.duration_since(at) < LOOK) {
            return false;
        }
        self.looked = Some(now);
        let (revision, stored, history) = {
            let state = replica.state();
            (state.revision(), state.bytes(), state.history_bytes())
        };
        let keep = HISTORY_BYTES_MIN.max(usize::try_from(stored).unwrap_or(usize::MAX));
        let mut kept = history;
        if let Some(old) = self.old(revision, now).filter(|_| history > keep) {
            kept = replica.forget(old, keep);
        }
        self.is_freed((stored, kept as u64))
    }

    /// Up to which revision history is old.
    fn old(&mut self, revision: Revision, now: Instant) -> Option<Revision> {
        self.reached.push_back((now, revision));
        let mut old = None;
        while let Some((at, revision)) = self.reached.front().copied()
            && now.duration_since(at) >= HISTORY_AGE
        {
            old = Some(revision);
            self.reached.pop_front();
        }
        old
    }

    fn is_freed(&mut self, (stored, history): (u64, u64)) -> bool {
        let most = self.most;
        let freed = stored + FREED_BYTES <= most.0 || history + FREED_BYTES <= most.1;
        self.most = if freed { (stored, history) } else { (most.0.max(stored), most.1.max(history)) };
        freed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, RequestId, State};
    use crate::{HistoryLimits, Txn};

    #[test]
    fn what_was_deleted_leaves_memory_after_a_while_and_short_history_stays() {
        let replica = Replica::new(State::new(HistoryLimits::default()));
        let (mut thrift, begin, mut seq) = (Thrift::default(), Instant::now(), 0);
        let mut apply = |txn: Txn| {
            seq += 1;
            let request = RequestId { session: 1, seq, oldest_open: seq };
            replica.apply(&Command::Txns { request, txns: [txn].into() });
        };
        (0..40).for_each(|n| apply(Txn::put(format!("k{n}"), vec![0; 1024 * 1024])));
        assert!(!thrift.look(&replica, begin));
        (0..40).for_each(|n| apply(Txn::delete(format!("k{n}"))));
        assert!(!thrift.look(&replica, begin + LOOK / 2), "a moment after the last look");
        assert!(thrift.look(&replica, begin + LOOK), "what was stored is gone");
        let told = replica.state().oldest_revision();
        assert!(!thrift.look(&replica, begin + HISTORY_AGE / 2), "once is enough");
        assert_eq!(replica.state().oldest_revision(), told, "watches may still come back");
        assert!(thrift.look(&replica, begin + HISTORY_AGE + LOOK), "so is its history");
        assert!(replica.state().history_bytes() <= HISTORY_BYTES_MIN);
        apply(Txn::put("small", "x"));
        assert!(!thrift.look(&replica, begin + 3 * HISTORY_AGE));
        let oldest = replica.state().oldest_revision();
        assert!(oldest < replica.state().revision(), "the last of it stays");
    }
}
