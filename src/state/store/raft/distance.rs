//! Adapts Raft's timeouts to the round-trip time between the servers, up to 400 ms.
//!
//! Heartbeats keep their interval. The leader timeout grows to four round trips to the farthest voter, and the election
//! timeouts grow in proportion, both here and in openraft (`raft_runtime::time`).
//!
//! A leader that stays far from its quorum hands over to a server that is near one.
//!
//! Each server measures for itself, so a leader cannot rely on the longer timeouts of others. Whatever needs proof that
//! no other leader exists must compare [`super::ReplicatedStore::heard_ago`] with the usual timeout.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;

use super::changes::LEADER_TIMEOUT_MAX;
use super::fitness::FITTEST;
use super::{HANDOVER_DEADLINE, Inner};
use crate::network::{self, Answer, Request};
use crate::raft_runtime::RaftClock;
use crate::{ElectionTimings, ServerId};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest of this many samples counts, so that a brief stall does not delay the next election.
const SAMPLES: usize = 3;
/// The usual timings suffice up to this round-trip time.
const NEAR: Duration = Duration::from_millis(40);
/// The last acknowledged heartbeat can be two round trips old. The rest is a margin for jitter and lost packets.
const ROUND_TRIPS: u32 = 4;

/// From this round-trip time to its quorum on, a leader cannot grant node leases without gaps.
const FAR: Duration = Duration::from_millis(80);
/// A leader hands over after being that far for this many samples in a row.
const FAR_SAMPLES: u32 = 20;

/// The current adaptation of one server.
pub(super) struct Distance {
    usual: ElectionTimings,
    clock: RaftClock,
    timeout_ms: AtomicU64,
}

impl Distance {
    pub fn new(usual: ElectionTimings, clock: RaftClock) -> Distance {
        Distance { usual, clock, timeout_ms: AtomicU64::new(0) }
    }

    /// The leader timeout that the round-trip time requires; zero on a local network.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.load(Ordering::Relaxed))
    }

    /// The timings that apply now.
    pub fn timings(&self) -> ElectionTimings {
        let max_ms = self.usual.max_ms.max(self.timeout_ms.load(Ordering::Relaxed));
        ElectionTimings { min_ms: self.usual.min_ms * max_ms / self.usual.max_ms, max_ms, ..self.usual }
    }

    fn adapt(&self, round_trip: Duration) {
        let timeout = if round_trip <= NEAR { Duration::ZERO } else { round_trip * ROUND_TRIPS };
        self.timeout_ms.store(timeout.min(LEADER_TIMEOUT_MAX).as_millis() as u64, Ordering::Relaxed);
        self.clock.slow_down(self.timings().max_ms as f64 / self.usual.max_ms as f64);
    }
}

impl Inner {
    /// How long this server counts as the leader after a quorum has responded.
    pub(super) fn lease(&self) -> Duration {
        self.usual_lease.max(self.distance.timeout())
    }

    /// Keeps the timeouts adapted.
    pub(super) async fn follow_distance(&self) -> Infallible {
        let mut samples = VecDeque::with_capacity(SAMPLES);
        loop {
            sleep(SAMPLE_INTERVAL).await;

            // A voter that has just connected must count at once, or its first elections would fail.
            let Some(round_trip) = self.round_trips().pop() else {
                samples.clear();
                continue;
            };
            samples.truncate(SAMPLES - 1);
            samples.push_front(round_trip);
            self.distance.adapt(samples.iter().copied().fold(round_trip, Duration::min));
        }
    }

    /// Transfers leadership whenever this server has been far from its quorum for a while, and another is near one.
    pub(super) async fn leave_if_distant(&self) -> Infallible {
        let mut far_samples = 0;
        loop {
            sleep(SAMPLE_INTERVAL).await;

            let is_far = self.leadership_now().is_self && self.quorum_round_trip() >= Some(FAR);
            far_samples = if is_far { far_samples + 1 } else { 0 };
            if far_samples < FAR_SAMPLES {
                continue;
            }

            far_samples = 0;
            if let Some(heir) = self.near_heir().await {
                tracing::info!(heir, "handing over to a server that is nearer to a quorum");
                // If this fails, an election follows.
                let _ = self.planned_transfer(heir).await;
            }
        }
    }

    async fn near_heir(&self) -> Option<ServerId> {
        let mut asked = Vec::new();
        loop {
            let id = self.living_heir(&asked)?;
            asked.push(id);

            let answer = network::ask(&*self.transport, &self.peer(id)?, &Request::IsNear, HANDOVER_DEADLINE).await;
            if matches!(answer, Ok(Answer::IsNear(true))) {
                return Some(id);
            }
        }
    }

    /// Whether this server is near a quorum and fit to lead. An unfit one would hand leadership back.
    pub async fn is_near_quorum(&self) -> bool {
        self.quorum_round_trip().is_some_and(|round_trip| round_trip <= NEAR) && self.fitness_now().await == FITTEST
    }

    /// The round-trip time within which enough voters respond to form a quorum with this one.
    fn quorum_round_trip(&self) -> Option<Duration> {
        let voters = self.raft.server_metrics().borrow_watched().membership_config.membership().voter_ids().count();
        self.round_trips().get((voters / 2).checked_sub(1)?).copied()
    }

    /// The round-trip times to the other connected voters, shortest first.
    fn round_trips(&self) -> Vec<Duration> {
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let others = membership.membership().voter_ids().filter(|id| *id != self.me.id);
        let mut round_trips: Vec<_> = others.filter_map(|id| self.transport.round_trip(&self.peer(id)?)).collect();
        round_trips.sort();
        round_trips
    }
}

#[cfg(test)]
mod tests {
    use phalanx_test_support::Poller;
    use tokio::time::Instant;

    use super::*;
    use crate::tests::simulation::three;
    use crate::{Consistency, MemoryNetwork, ReplicatedStore, Store, StoreFaults, Txn};

    const SETTLED: Duration = Duration::from_secs(5);

    /// Waits for a leader among `stores`, and returns it with the time that this took.
    async fn election(stores: &[ReplicatedStore]) -> (usize, Duration) {
        let begun = Instant::now();
        let leader = || stores.iter().position(ReplicatedStore::is_heard);
        let leader = Poller::new(Duration::from_secs(30), 5).until("an election", leader).await;
        (leader, begun.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn distant_servers_keep_one_leader_serve_requests_and_replace_a_dead_leader() {
        for round_trip in [60, 150, 250, 400].map(Duration::from_millis) {
            let dir = tempfile::tempdir().unwrap();
            let network = MemoryNetwork::new();
            let mut stores = three(&network, dir.path(), &StoreFaults::default()).await;
            network.delay(round_trip / 2);
            sleep(SETTLED).await;

            let (leader, _) = election(&stores).await;
            let term = stores[leader].status().term;
            for (n, store) in stores.iter().cycle().take(12).enumerate() {
                let written = store.txn(Txn::put("a", n.to_string())).await.unwrap();
                let (read, _) = stores[(n + 1) % 3].get("a", Consistency::Linearizable).await.unwrap();
                assert_eq!(read.as_ref(), written.first());
                assert!(stores[leader].heard_ago().is_some_and(|age| age >= round_trip), "{round_trip:?}");
                assert_eq!(*store.staleness().borrow(), None);
            }
            assert_eq!(stores[leader].status().term, term, "{round_trip:?}");

            stores.remove(leader).abort().await;
            let (next, waited) = election(&stores).await;
            assert!(waited < 11 * round_trip, "{waited:?} at {round_trip:?}");
            stores[1 - next].txn(Txn::put("a", "after")).await.unwrap();
            for store in stores {
                store.abort().await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_distant_leader_hands_over_and_failover_is_quick_again_on_a_local_network() {
        let dir = tempfile::tempdir().unwrap();
        let network = MemoryNetwork::new();
        let mut stores = three(&network, dir.path(), &StoreFaults::default()).await;
        network.delay(Duration::from_millis(200));
        sleep(SETTLED).await;

        let (leader, _) = election(&stores).await;
        let next = (leader + 1) % 3;
        stores[leader].transfer_leadership(next as u64 + 1).await.unwrap();

        network.delay(Duration::ZERO);
        sleep(SETTLED).await;
        stores.remove(next).abort().await;
        let (_, waited) = election(&stores).await;
        let usual = ElectionTimings::default();
        assert!(waited < Duration::from_millis(usual.max_ms + usual.min_ms), "{waited:?}");
        for store in stores {
            store.abort().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_far_from_two_near_servers_hands_over_once() {
        let dir = tempfile::tempdir().unwrap();
        let network = MemoryNetwork::new();
        let stores = three(&network, dir.path(), &StoreFaults::default()).await;
        // Slowly, so that no election moves the leadership.
        for one_way_ms in [25, 50, 100] {
            network.move_away(1, Duration::from_millis(one_way_ms));
            sleep(Duration::from_secs(1)).await;
        }
        assert!(stores[0].is_heard());
        let term = stores[0].status().term;

        sleep(12 * SETTLED).await;
        let (leader, _) = election(&stores).await;
        assert_ne!(leader, 0);
        assert_eq!(stores[leader].status().term, term + 1);
        for store in stores {
            store.abort().await;
        }
    }
}
