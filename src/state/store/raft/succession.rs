//! Starts elections in a fixed order when the leader is silent, the first as early as is safe.
//!
//! ```text
//!   the leader is silent ─► does anything listen at its address?
//!                             ├─ no ─► wait for its lease to expire and for this server's turn ─► pre-vote, with
//!                             retries
//!                             └─ yes, or unknown ─► wait a little longer, since it may only be slow ─► the same
//!                                                   (with a timeout extended by `changes`, `clock` keeps waiting)
//! ```
//! No delay is random. Raft's own randomized timeout is later, and serves as the fallback. A server that has voted no
//! longer runs. Of two candidates in one term Raft prefers the higher ID, so that server goes first, and cannot lose to
//! a later candidate that has not heard of it because votes are slow.
//!
//! Must never shorten the leader timeout: a server that acknowledged a leader votes for no one until it expires, and
//! leases depend on that. Raft enforces this here and on each voter, so a partitioned server costs the others one
//! request, and neither a leader nor a term. Called by `upkeep`.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::Inner;
use crate::{ElectionTimings, ServerId, is_witness};

/// Raft counts from when it processed the leader's last message, which is slightly after its arrival.
const TAKING: Duration = Duration::from_millis(5);

/// The schedule, counted from the leader's last message.
#[derive(Clone, Copy, Debug)]
struct Times {
    probe: Duration,
    /// When the first server starts an election.
    stand: Duration,
    /// The extra delay if the leader may only be slow.
    late: Duration,
    /// The extra delay for each further server.
    turn: Duration,
    /// When Raft's own timeout has also expired.
    end: Duration,
    /// The delay between attempts. A voter may have heard from the leader this much later.
    pause: Duration,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Nothing is due for this long.
    Rest(Duration),
    /// Probe the leader's address. The next step, if any, is due after this long.
    Probe(Option<Duration>),
    /// Start an election.
    Stand,
}

impl Times {
    fn new(timings: ElectionTimings) -> Times {
        let ms = Duration::from_millis;
        Times {
            // Tolerate one late heartbeat.
            probe: ms(timings.heartbeat_ms + timings.heartbeat_ms / 2),
            stand: ms(timings.max_ms) + TAKING,
            late: ms(timings.heartbeat_ms),
            // By then the previous candidate has persisted its vote, and its request has reached the others.
            turn: ms(timings.min_ms) / 2,
            end: ms(2 * timings.max_ms),
            pause: ms(timings.heartbeat_ms.max(1)),
        }
    }

    /// `turn` is the number of servers that go first. `has_time` means that the leader's timeout is extended, unless it
    /// has exited.
    fn step(&self, silent: Duration, turn: u32, is_gone: bool, has_time: bool) -> Step {
        if silent < self.probe || silent >= self.end {
            return Step::Rest(self.probe);
        }
        let late = if is_gone { Duration::ZERO } else { self.late };
        let rest = (self.stand + self.turn * turn + late).saturating_sub(silent);
        match is_gone || !has_time {
            true if rest.is_zero() => Step::Stand,
            true if is_gone => Step::Rest(rest),
            may_stand => Step::Probe(may_stand.then_some(rest)),
        }
    }
}

/// How many of these voters start an election before `me` when `leader` is silent. Witnesses never do.
fn turn(voters: impl Iterator<Item = ServerId>, leader: ServerId, me: ServerId) -> u32 {
    let first = voters.filter(|id| *id > me && *id != leader && !is_witness(*id)).count();
    u32::try_from(first).unwrap_or(u32::MAX)
}

/// One server's state while its leader is silent.
#[derive(Default)]
pub struct Succession {
    /// When the silent leader's last message arrived.
    since: Option<Instant>,
    is_gone: bool,
    /// The last probe of the leader's address, which yields whether it has exited.
    asked: Option<JoinHandle<bool>>,
    /// The last election attempt. It changes Raft's metrics, which triggers another check.
    stood: Option<(JoinHandle<()>, Instant)>,
}

impl Succession {
    /// Performs the step that is due, and returns the time until the next one.
    pub async fn check(&mut self, inner: &Arc<Inner>) -> Duration {
        let heard = *inner.last_word.lock();
        if heard != self.since {
            // A leader is alive, so earlier probes are obsolete.
            *self = Succession { since: heard, ..Succession::default() };
        }
        if let Some(asked) = self.asked.take_if(|asked| asked.is_finished()) {
            self.is_gone |= asked.await.unwrap_or(false);
        }
        let silent = heard.map_or(Duration::ZERO, |at| at.elapsed());
        let timings = inner.distance.timings();
        let times = Times::new(timings);
        if silent < times.probe {
            return times.probe - silent;
        }
        let (leader, turn) = {
            let metrics = inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            let follows = metrics.state == ServerState::Follower;
            let Some(leader) = metrics.current_leader.filter(|_| follows) else { return times.probe };
            (leader, turn(metrics.membership_config.membership().voter_ids(), leader, inner.me.id))
        };
        let usual = Duration::from_millis(timings.max_ms);
        let has_time = !self.is_gone && inner.changes.lock().leader_timeout(usual, Instant::now()) > usual;
        match times.step(silent, turn, self.is_gone, has_time) {
            Step::Rest(rest) => rest,
            Step::Probe(rest) => {
                // The probe may be slow, and reports a live leader only once.
                self.asked.get_or_insert_with(|| tokio::spawn(is_gone(inner.clone(), leader, times.end)));
                rest.map_or(times.pause, |rest| rest.min(times.pause))
            }
            Step::Stand => {
                let rests = self.stood.as_ref().map(|(_, at)| times.pause.saturating_sub(at.elapsed()));
                if let Some(rest) = rests.filter(|rest| !rest.is_zero()) {
                    return rest;
                }
                if self.stood.as_ref().is_none_or(|(asks, _)| asks.is_finished()) {
                    self.stood = Some((tokio::spawn(stand(inner.clone(), leader)), Instant::now()));
                }
                times.pause
            }
        }
    }
}

async fn is_gone(inner: Arc<Inner>, leader: ServerId, time_limit: Duration) -> bool {
    let Some(peer) = inner.peer(leader) else { return false };
    timeout(time_limit, inner.transport.is_gone(&peer)).await.unwrap_or(false)
}

/// Starts an election unless this server has already voted. Raft may still be persisting that vote, and its metrics
/// show it only afterward.
async fn stand(inner: Arc<Inner>, leader: ServerId) {
    let (result_tx, result_rx) = oneshot::channel();
    let ask = inner.raft.external_request(move |state| {
        let vote = state.vote_ref();
        // The receiver is gone if the server is stopping.
        let _ = result_tx.send(vote.committed && vote.leader_id.node_id == leader);
    });
    if ask.await.is_ok() && matches!(result_rx.await, Ok(true)) {
        tracing::info!(leader, "the leader is silent; starting an election");
        // This fails only if Raft has stopped, which `upkeep` detects.
        let _ = inner.raft.trigger().elect(true).await;
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use phalanx_test_support::Poller;
    use tokio::time::sleep;

    use super::*;
    use crate::raft::changes::Changes;
    use crate::tests::simulation::{several, three};
    use crate::{MemoryNetwork, ReplicatedStore, Store, StoreFaults};

    #[test]
    fn servers_campaign_in_turn_after_election_timeout() {
        let timings = ElectionTimings::default();
        let ms = Duration::from_millis;
        let (times, silence) = (Times::new(timings), ms(timings.max_ms));
        assert!(matches!(times.step(ms(timings.heartbeat_ms), 0, true, false), Step::Rest(_)), "one word may be late");
        let Step::Rest(rest) = times.step(silence / 2, 0, true, false) else { panic!("others count on it") };
        let first = silence / 2 + rest;
        assert!(first > silence);
        assert_eq!(times.step(first, 0, true, true), Step::Stand);
        assert_eq!(times.step(first, 1, true, false), Step::Rest(times.turn));
        assert_eq!(times.step(first + times.turn, 1, true, false), Step::Stand);
        assert_eq!(times.step(first, 0, false, false), Step::Probe(Some(times.late)), "it may only be late");
        assert_eq!(times.step(first + times.late, 0, false, false), Step::Stand);
        assert_eq!(times.step(first + times.late, 0, false, true), Step::Probe(None), "it has more time than usual");
        assert!(matches!(times.step(2 * silence, 0, true, false), Step::Rest(_)), "Raft has asked itself");
    }

    #[test]
    fn each_server_has_its_turn_after_each_leader_and_a_witness_has_none() {
        let witness = crate::WITNESS_IDS + 1;
        let turns = |leader, all: [ServerId; 2]| all.map(|me| turn([1, 2, 3, witness].into_iter(), leader, me));
        assert_eq!([turns(1, [3, 2]), turns(2, [3, 1]), turns(3, [2, 1])], [[0, 1]; 3]);
    }

    /// Waits for a leader that is not in `silent`.
    async fn leader(stores: &[ReplicatedStore], silent: &[ServerId]) -> ServerId {
        let leader = || {
            let mut heard = stores.iter().filter(|store| store.is_heard()).map(|store| store.inner.me.id);
            heard.find(|id| !silent.contains(id))
        };
        Poller::new(Duration::from_secs(60), 1).until("an election", leader).await
    }

    #[tokio::test(start_paused = true)]
    async fn silent_leader_is_replaced_quickly_even_if_first_candidate_is_silent() {
        let ms = Duration::from_millis;
        for (count, silent, within_ms) in [(3, 1, 270), (5, 1, 270), (5, 2, 300)] {
            let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
            let stores = several(count, &network, dir.path(), &disk).await;
            network.delay(ms(1));
            disk.slow_disk(ms(2));
            for round in 0..20 {
                // Let all servers catch up, and vary the moment within the heartbeat interval.
                sleep(ms(4_000 + 7 * round)).await;
                // Otherwise the leader timeout would soon be extended.
                stores.iter().for_each(|store| *store.inner.changes.lock() = Changes::default());
                let last = leader(&stores, &[]).await;
                let turns = (1..=count).rev().filter(|id| *id != last);
                let silent: Vec<ServerId> = iter::once(last).chain(turns).take(silent).collect();
                for id in &silent {
                    network.cut(*id, (1..=count).filter(|other| other != id));
                }
                let cut = Instant::now();
                let next = leader(&stores, &silent).await;
                let waited = cut.elapsed();
                assert!(waited <= ms(within_ms), "{waited:?} until {next} of {count} leads, without {silent:?}");
                network.heal();
            }
            for store in stores {
                store.abort().await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn briefly_partitioned_server_causes_no_disruption_or_new_term() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        let term = stores[0].status().term;
        for cut_ms in (100..500).step_by(20) {
            network.cut(3, [1, 2]);
            sleep(Duration::from_millis(cut_ms)).await;
            network.heal();
            sleep(Duration::from_millis(500)).await;
            let terms: Vec<u64> = stores.iter().map(|store| store.status().term).collect();
            assert_eq!((terms, stores[0].is_heard()), (vec![term; 3], true), "back after {cut_ms} ms");
        }
        for store in stores {
            store.abort().await;
        }
    }
}
