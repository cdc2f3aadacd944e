//! Extends the leader timeout after unnecessary leader changes.
//!
//! On an overloaded machine, every process stalls now and then. Replacing the leader each time would add the new
//! leader's startup work to the load, and no leader would last. After a few such changes, servers therefore double the
//! timeout repeatedly, and shorten it again once changes become rare.
//!
//! Must never delay replacing a leader whose process has exited or that transfers leadership: see [`super::succession`]
//! and [`super::clock`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Inner;
use crate::ServerId;
use crate::network::{self, Request};

/// How long a change is remembered.
const REMEMBERED: Duration = Duration::from_secs(300);
/// This many changes in that time are normal.
const USUAL: usize = 2;
/// The maximum number of times that the timeout is doubled.
const DOUBLINGS_MAX: usize = 3;
/// The cap for the timeout. An unacknowledged leader resends its entries after [`network::APPEND_TIMEOUT`], so a
/// follower with a longer timeout would follow it forever.
pub const LEADER_TIMEOUT_MAX: Duration = Duration::from_millis(1_280);

/// The delay before probing a replaced leader, and the probe's timeout. A leader that stalls for longer was rightly
/// replaced.
const PROBE_DELAY: Duration = Duration::from_millis(500);
const ANSWER: Duration = Duration::from_secs(5);

/// The recent leader changes after which the old leader turned out to be alive.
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

    /// The current leader timeout, based on the `usual` one.
    pub fn leader_timeout(&self, usual: Duration, now: Instant) -> Duration {
        let recent = self.needless.iter().filter(|at| now.saturating_duration_since(**at) < REMEMBERED).count();
        let doublings = recent.saturating_sub(USUAL).min(DOUBLINGS_MAX);
        (usual * (1_u32 << doublings)).min(usual.max(LEADER_TIMEOUT_MAX))
    }
}

impl Inner {
    /// Records that `old` was replaced without transferring leadership.
    pub(super) fn note_change(self: &Arc<Self>, old: ServerId) {
        if self.is_witness() {
            // A witness starts no elections, and other servers do not answer its requests.
            return;
        }
        let inner = self.clone();
        tokio::spawn(async move {
            if inner.lives_on(old).await {
                inner.changes.lock().note(Instant::now());
            }
        });
    }

    /// Whether a leader that was just replaced was only slow.
    async fn lives_on(&self, old: ServerId) -> bool {
        if old == self.me.id {
            return true;
        }
        let Some(peer) = self.peer(old) else { return false };
        // Check at once, before it can have been restarted.
        if timeout(ANSWER, self.transport.is_gone(&peer)).await.unwrap_or(false) {
            return false;
        }
        sleep(PROBE_DELAY).await;
        // A live server responds that it is not the leader.
        network::ask(&*self.transport, &peer, &Request::ReadIndex, ANSWER).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use phalanx_test_support::Poller;

    use super::*;
    use crate::tests::simulation::{several, three};
    use crate::{MemoryNetwork, ReplicatedStore, Store, StoreFaults, Txn};

    #[test]
    fn the_timeout_grows_with_needless_changes_and_shrinks_with_time() {
        let (usual, start) = (Duration::from_millis(160), Instant::now());
        let mut changes = Changes::default();
        let mut after = Vec::new();
        for n in 0..9 {
            let now = start + Duration::from_secs(n);
            after.push(changes.leader_timeout(usual, now).as_millis());
            changes.note(now);
        }
        assert_eq!(after, [160, 160, 160, 320, 640, 1_280, 1_280, 1_280, 1_280]);
        let slow = [960, 4_000].map(|ms| changes.leader_timeout(Duration::from_millis(ms), start).as_millis());
        assert_eq!(slow, [1_280, 4_000]);
        let later = |after: Duration| changes.leader_timeout(usual, start + after).as_millis();
        // The last four count.
        assert_eq!(later(REMEMBERED + Duration::from_secs(4)), 640);
        assert_eq!(later(REMEMBERED + Duration::from_secs(60)), 160);
        assert!(LEADER_TIMEOUT_MAX * 3 / 2 < network::APPEND_TIMEOUT, "there is time for an election");
    }

    /// Extends the timeouts, as many unnecessary changes would.
    fn extend_timeouts(stores: &[ReplicatedStore]) {
        for store in stores {
            let mut changes = store.inner.changes.lock();
            (0..USUAL + DOUBLINGS_MAX).for_each(|_| changes.note(Instant::now()));
        }
    }

    /// The time until one of these servers becomes the leader.
    async fn election(stores: &[ReplicatedStore]) -> Duration {
        let begun = Instant::now();
        let has_leader = || stores.iter().any(ReplicatedStore::is_heard);
        Poller::new(Duration::from_secs(60), 1).until("an election", has_leader).await;
        begun.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn an_unacknowledged_leader_with_pending_writes_is_replaced_despite_extended_timeouts() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        extend_timeouts(&stores[1..]);
        network.cut_one_way(2, 1);
        network.cut_one_way(3, 1);
        let first = stores[0].clone();
        let write = tokio::spawn(async move { first.txn(Txn::put("a", "1")).await });
        let waited = election(&stores[1..]).await;
        assert!(waited > LEADER_TIMEOUT_MAX, "{waited:?}");
        write.abort();
        for store in stores {
            store.abort().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_extended_timeout_applies_to_an_exited_leader_even_if_its_successor_exited_too() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = several(5, &network, dir.path(), &disk).await;
        extend_timeouts(&stores);
        let (ended, left) = stores.split_at(2);
        for store in ended {
            store.abort().await;
        }
        let waited = election(left).await;
        assert!(waited < LEADER_TIMEOUT_MAX, "{waited:?}");
        for store in left {
            store.abort().await;
        }
    }

    fn leader(stores: &[ReplicatedStore]) -> Option<(u64, ServerId)> {
        let leads = stores.iter().find(|store| store.is_heard())?.status();
        Some((leads.term, leads.server_id))
    }

    #[tokio::test(start_paused = true)]
    async fn briefly_pausing_leaders_soon_stop_being_replaced() {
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
