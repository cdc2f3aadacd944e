//! How long a silent leader is waited for where leaders change without need.
//!
//! On a machine that has far too much to do every process stands still for a moment now and then. Were each leader replaced for that, the next one would
//! begin with all that a leader has to do, and make the machine busier still: nobody would lead for longer than that. So after a few such changes servers
//! wait twice as long, and again, and less again once they have become rare.
//!
//! Must never hold up who stands in for a leader whose process has ended, or that gives the lead away: see [`super::succession`] and [`super::clock`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Inner;
use crate::ServerId;
use crate::network::{self, Request};

/// A change counts for so long.
const REMEMBERED: Duration = Duration::from_secs(300);
/// So many within that are the life of a cluster.
const USUAL: usize = 2;
/// The longest patience is this power of two times the usual one.
const DOUBLINGS_MAX: usize = 3;
/// Nor does it grow beyond this. A leader that nobody answers sends its entries again after [`network::APPEND_TIMEOUT`]: whoever waited for as long
/// would follow it for ever.
pub const PATIENCE_MAX: Duration = Duration::from_millis(1_280);

/// When a replaced leader is asked whether it lives, and how long it has for the answer. One that stands still for longer was rightly replaced.
const LOOK_AFTER: Duration = Duration::from_millis(500);
const ANSWER: Duration = Duration::from_secs(5);

/// The changes of leaders that nobody needed: the one before lived on.
#[derive(Debug, Default)]
pub struct Changes {
    needless: VecDeque<Instant>,
}

impl Changes {
    fn note(&mut self, now: Instant) {
        if self.needless.len() == USUAL + DOUBLINGS_MAX {
            self.needless.pop_front();
        }
        self.needless.push_back(now);
    }

    /// How long a leader may be silent, where it usually may be for `usual`.
    pub fn patience(&self, usual: Duration, now: Instant) -> Duration {
        let recent = self.needless.iter().filter(|at| now.saturating_duration_since(**at) < REMEMBERED).count();
        let doublings = recent.saturating_sub(USUAL).min(DOUBLINGS_MAX);
        (usual * (1_u32 << doublings)).min(usual.max(PATIENCE_MAX))
    }
}

impl Inner {
    /// Another server leads in the place of `old`, which did not give the lead away.
    pub(super) fn note_change(self: &Arc<Self>, old: ServerId) {
        if self.is_witness() {
            // It asks for no votes, and others answer it nothing.
            return;
        }
        let inner = self.clone();
        tokio::spawn(async move {
            if inner.lives_on(old).await {
                inner.changes.lock().note(Instant::now());
            }
        });
    }

    /// Whether a leader that was just replaced had only been late.
    async fn lives_on(&self, old: ServerId) -> bool {
        if old == self.me.id {
            return true;
        }
        let Some(peer) = self.peer(old) else { return false };
        // Before it can have been started again.
        if timeout(ANSWER, self.transport.is_gone(&peer)).await.unwrap_or(false) {
            return false;
        }
        sleep(LOOK_AFTER).await;
        // It does not lead, and says so.
        network::ask(&*self.transport, &peer, &Request::ReadIndex, ANSWER).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::simulation::{several, three};
    use crate::{MemoryNetwork, ReplicatedStore, Store, StoreFaults, Txn};

    #[test]
    fn patience_grows_with_needless_changes_and_goes_back_with_time() {
        let (usual, start) = (Duration::from_millis(160), Instant::now());
        let mut changes = Changes::default();
        let mut after = Vec::new();
        for n in 0..9 {
            let now = start + Duration::from_secs(n);
            after.push(changes.patience(usual, now).as_millis());
            changes.note(now);
        }
        assert_eq!(after, [160, 160, 160, 320, 640, 1_280, 1_280, 1_280, 1_280]);
        let slow = [960, 4_000].map(|ms| changes.patience(Duration::from_millis(ms), start).as_millis());
        assert_eq!(slow, [1_280, 4_000]);
        let later = |after: Duration| changes.patience(usual, start + after).as_millis();
        // The last four count.
        assert_eq!(later(REMEMBERED + Duration::from_secs(4)), 640);
        assert_eq!(later(REMEMBERED + Duration::from_secs(60)), 160);
        assert!(PATIENCE_MAX * 3 / 2 < network::APPEND_TIMEOUT, "there is time for an election");
    }

    /// As many needless changes make them.
    fn make_patient(stores: &[ReplicatedStore]) {
        for store in stores {
            let mut changes = store.inner.changes.lock();
            (0..USUAL + DOUBLINGS_MAX).for_each(|_| changes.note(Instant::now()));
        }
    }

    /// How long it takes until one of these leads.
    async fn election(stores: &[ReplicatedStore]) -> Duration {
        let begun = Instant::now();
        while !stores.iter().any(ReplicatedStore::is_heard) {
            assert!(begun.elapsed() < Duration::from_secs(60), "nobody is elected");
            sleep(Duration::from_millis(1)).await;
        }
        begun.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_nobody_answers_is_replaced_though_others_are_more_patient_and_it_has_something_to_write() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        make_patient(&stores[1..]);
        network.cut_one_way(2, 1);
        network.cut_one_way(3, 1);
        let first = stores[0].clone();
        let write = tokio::spawn(async move { first.txn(Txn::put("a", "1")).await });
        let waited = election(&stores[1..]).await;
        assert!(waited > PATIENCE_MAX, "{waited:?}");
        write.abort();
        for store in stores {
            store.abort().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_is_patient_with_a_leader_whose_process_has_ended_though_its_heir_has_too() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = several(5, &network, dir.path(), &disk).await;
        make_patient(&stores);
        let (ended, left) = stores.split_at(2);
        for store in ended {
            store.abort().await;
        }
        let waited = election(left).await;
        assert!(waited < PATIENCE_MAX, "{waited:?}");
        for store in left {
            store.abort().await;
        }
    }

    fn leader(stores: &[ReplicatedStore]) -> Option<(u64, ServerId)> {
        let leads = stores.iter().find(|store| store.is_heard())?.status();
        Some((leads.term, leads.server_id))
    }

    #[tokio::test(start_paused = true)]
    async fn leaders_that_stand_still_now_and_then_are_soon_no_longer_replaced_for_it() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        let mut terms = Vec::new();
        for _ in 0..20 {
            let begun = Instant::now();
            let (term, leads) = loop {
                if let Some(found) = leader(&stores) {
                    break found;
                }
                assert!(begun.elapsed() < Duration::from_secs(60), "nobody leads");
                sleep(Duration::from_millis(10)).await;
            };
            terms.push(term);
            network.cut(leads, (1..=3).filter(|id| *id != leads));
            sleep(Duration::from_millis(500)).await;
            network.heal();
            sleep(Duration::from_secs(3)).await;
        }
        terms.dedup();
        assert!((2..=6).contains(&terms.len()), "{terms:?}");
        for store in stores {
            store.abort().await;
        }
    }
}
