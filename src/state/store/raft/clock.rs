//! Runs Raft's timer only while an election may be due.
//!
//! ```text
//!   follower  ─► stopped until the leader times out
//!   leader    ─► stopped; this module triggers one heartbeat per interval
//!               (none if it is the only server)
//!   neither   ─► running; also during a leadership transfer, and after voting for another server
//! ```
//! The timer is Raft's two switches, for its own heartbeats and elections. Their timeouts are fixed at startup.
//!
//! A leader that can send but not receive would keep the others from electing a working leader. It therefore alternates
//! between pausing and sending heartbeats, doubling both periods each time. It resumes at once when a quorum answers a
//! probe that is not a heartbeat.
//!
//! After a leadership transfer, Raft is inactive on the old leader until it sees a later term. If the successor has
//! died and the only other voter is a witness, no server would ever start one. The old leader therefore starts a new
//! term itself after a delay, and then runs for election like any other server.
//!
//! Must never prevent an election: the timer restarts after the leader timeout ([`crate::ElectionTimings::max_ms`],
//! extended by `changes` and `distance`), and Raft's own timeout is longer. Started by [`super::ReplicatedStore::start`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;
use openraft::{ReadPolicy, ServerState};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::Inner;
use super::changes::LEADER_TIMEOUT_MAX;
use crate::ServerId;
use crate::network::{self, BEATS, Request};
use crate::types::{Vote, votes_alone};

/// The number of slots over which servers stagger their elections, when an extended timeout has outlasted Raft's own
/// randomized one.
const TURNS: u64 = 4;
/// The time for a successor to take over, and then for the others if it does not, as a multiple of the leader timeout.
/// Elections are slow on a busy machine.
const HANDOVER_TIMES: u32 = 4;
/// No server has this ID.
const NO_SERVER: ServerId = 0;
/// The longest sleep of a cluster's only server, which has no election and no heartbeat to time.
pub(super) const SOLE_REST: Duration = Duration::from_millis(250);

/// What a server knows about its leader.
#[derive(Debug, Default)]
pub(super) struct Led {
    /// The sender and arrival time of the last leader message that Raft accepted.
    last: Option<(ServerId, Instant)>,
    /// A leader that is transferring leadership. Its further messages no longer delay an election.
    leaving: Option<Vote>,
    /// See [`Inner::allow_elections`].
    may_elect: bool,
}

impl Led {
    fn hear(&mut self, leader: Vote, came: Instant) {
        if self.leaving != Some(leader) && self.last.is_none_or(|(_, last)| last < came) {
            self.last = Some((leader.leader_id.node_id, came));
        }
    }

    fn leave(&mut self, leader: Vote) {
        self.last = None;
        self.leaving = Some(leader);
    }

    /// Whether the leader of this term has announced a transfer.
    fn gives_away(&self, term: u64) -> bool {
        self.leaving.is_some_and(|leader| leader.leader_id.term == term)
    }

    /// How long no election can be due while Raft follows `leader`, whose timeout is `max`. `None` if one may be due
    /// now.
    fn still(&self, leader: Option<ServerId>, now: Instant, max: Duration) -> Option<Duration> {
        let (_, came) = self.last.filter(|(last, _)| Some(*last) == leader)?;
        (came + max).checked_duration_since(now).filter(|still| !still.is_zero())
    }
}

impl Inner {
    /// Records that Raft accepted a message from this leader, which arrived at `came`.
    pub fn note_followed(&self, leader: Vote, came: Instant) {
        self.led.lock().hear(leader, came);
    }

    /// Records that this leader is transferring leadership. If its successor fails, others may start an election at
    /// once.
    pub fn expect_election(&self, leader: Vote) {
        let mut led = self.led.lock();
        led.leave(leader);
        self.set_timer(&led, true);
    }

    /// Sets whether the running timer starts elections. At first it does not.
    pub(super) fn allow_elections(&self, may_elect: bool) {
        let mut led = self.led.lock();
        led.may_elect = may_elect;
        self.set_timer(&led, self.raft.runtime_config().is_tick_enabled());
    }

    fn set_timer(&self, led: &Led, runs: bool) {
        let switches = self.raft.runtime_config();
        let elects = runs && led.may_elect;
        // Setting a switch wakes Raft and all its observers, even if the value is the same.
        if switches.is_tick_enabled() != runs || switches.is_elect_enabled() != elects {
            switches.tick(runs);
            switches.elect(elects);
        }
    }

    /// Starts the next term after a transfer in this one, by voting for a nonexistent server, which does not keep
    /// anyone from being elected in that term. Raft rejects this while a quorum still acknowledges this leader, so the
    /// caller retries.
    fn resign(&self, term: u64) {
        let [_, last] = self.log.ends();
        // The outcome appears in Raft's metrics.
        let _ = self.raft.vote(VoteRequest::new(Vote::new(term + 1, NO_SERVER), last)).now_or_never();
    }

    /// Starts the timer if the silent leader's machine reports within `time_limit` that its process has exited.
    async fn forget_if_gone(self: Arc<Self>, leader: ServerId, time_limit: Duration) {
        let Some(peer) = self.peer(leader) else { return };
        if timeout(time_limit, self.transport.is_gone(&peer)).await.unwrap_or(false) {
            let mut led = self.led.lock();
            led.last = led.last.filter(|(last, _)| *last != leader);
            self.set_timer(&led, true);
        }
    }

    /// Whether this server leads a cluster that has no other server, not even a joining one.
    pub(super) fn is_sole_leader(&self) -> bool {
        let server = self.raft.server_metrics();
        let server = server.borrow_watched();
        let mut servers = server.membership_config.membership().nodes();
        server.state == ServerState::Leader && servers.all(|(id, _)| *id == self.me.id)
    }

    /// The time since the last accepted leader message, if there was one.
    pub(super) fn silence(&self) -> Option<Duration> {
        let last = self.led.lock().last;
        last.map(|(_, came)| came.elapsed())
    }
}

/// Whether a leader without a quorum response for `unanswered` should pause its heartbeats. The others start an
/// election after `time_limit`, or up to twice the usual time.
fn keeps_quiet(unanswered: Duration, time_limit: Duration, beat: Duration) -> bool {
    let Some(mut over) = unanswered.checked_sub(time_limit) else { return false };
    // Counted from the last heartbeat that was still being sent.
    let mut turn = 2 * time_limit + 2 * BEATS * beat;
    // The others may have longer timeouts, because this server has seen fewer changes since it started, or has a faster
    // disk.
    while turn < 2 * LEADER_TIMEOUT_MAX && over >= 2 * turn {
        over -= 2 * turn;
        turn *= 2;
    }
    (over.as_nanos() / turn.as_nanos()).is_multiple_of(2)
}

/// Whether enough servers respond within `time_limit` to form a quorum with this one.
async fn is_answered(inner: Arc<Inner>, time_limit: Duration) -> bool {
    let quorums: Vec<BTreeSet<ServerId>> = {
        let metrics = inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().clone()
    };
    let others: BTreeSet<ServerId> = quorums.iter().flatten().copied().filter(|id| *id != inner.me.id).collect();
    let asked = others.into_iter().map(|id| {
        let inner = inner.clone();
        async move {
            let peer = inner.peer(id)?;
            // A "not the leader" error also counts as a response.
            let answer = network::ask(&*inner.transport, &peer, &Request::ReadIndex, time_limit).await;
            answer.is_ok().then_some(id)
        }
    });
    let answered: BTreeSet<ServerId> = join_all(asked).await.into_iter().flatten().chain([inner.me.id]).collect();
    quorums.iter().all(|voters| 2 * voters.intersection(&answered).count() > voters.len())
}

/// Starts and stops the timer until the server stops.
pub async fn drive(inner: Arc<Inner>) {
    let beat = Duration::from_millis(inner.distance.timings().heartbeat_ms.max(1));
    // Stagger servers that time out together, so that they do not all become candidates at once.
    let later = beat * u32::try_from(inner.me.id % TURNS).unwrap_or(0);
    let server = inner.raft.server_metrics();
    let mut role_changes = inner.role_changes.clone();
    // Both values include the term.
    let mut led_by: Option<(u64, ServerId)> = None;
    let mut leads_since: Option<(u64, Instant)> = None;
    let mut asked: Option<JoinHandle<()>> = None;
    // While heartbeats are paused: the running probe for a quorum, and its last success.
    let (mut listening, mut heard): (Option<JoinHandle<bool>>, Option<Instant>) = (None, None);
    // When this server started a transfer that no server has completed yet.
    let mut given_away: Option<Instant> = None;
    loop {
        let max = Duration::from_millis(inner.distance.timings().max_ms);
        let (leader, leads_others) = {
            let server = server.borrow_watched();
            // A single voter has no quorum to wait for, and joining servers must receive its heartbeats.
            let alone = votes_alone(&server.membership_config, inner.me.id);
            (server.current_leader, server.state == ServerState::Leader && !alone)
        };
        // Read all values at one moment. The term in `server` is only as recent as the last persisted vote.
        let (term, leads, answered) = {
            let metrics = inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            let answered = metrics.last_quorum_acked.as_ref().map(|at| at.elapsed());
            (metrics.current_term, metrics.current_leader, answered)
        };
        if let Some(leads) = leads
            && let Some((last_term, last)) = led_by.replace((term, leads))
            && last_term != term
            && !inner.led.lock().gives_away(last_term)
            && inner.given_away_in.load(Ordering::SeqCst) != last_term
        {
            inner.note_change(last);
        }
        let now = Instant::now();
        let gives_away = leads_others && inner.given_away_in.load(Ordering::SeqCst) == term;
        given_away = if gives_away { given_away.or(Some(now)) } else { None };
        if given_away.take_if(|since| now.saturating_duration_since(*since) >= HANDOVER_TIMES * max).is_some() {
            inner.resign(term);
        }
        let time_limit = match inner.changes.lock().leader_timeout(max, now) {
            usual if usual == max => max,
            longer => longer + later,
        };
        let leader_rest = if inner.is_sole_leader() { Some(SOLE_REST) } else { leads_others.then_some(beat) };
        let (still, is_late) = {
            // Hold the lock until the timer is set, because `expect_election` may be about to start it.
            let led = inner.led.lock();
            let usually = leader_rest.or_else(|| led.still(leader, now, max));
            let still = usually.or_else(|| led.still(leader, now, time_limit));
            inner.set_timer(&led, still.is_none());
            (still, usually.is_none() && still.is_some())
        };
        if is_late
            && let Some(leader) = leader
            && asked.as_ref().is_none_or(JoinHandle::is_finished)
        {
            // Only a live leader gets an extended timeout.
            asked = Some(tokio::spawn(inner.clone().forget_if_gone(leader, max)));
        }
        if let Some(finished) = listening.take_if(|listening| listening.is_finished())
            && finished.await.unwrap_or(false)
        {
            heard = Some(now);
        }
        let quiet = leads_others && {
            let since = leads_since.filter(|(of, _)| *of == term).map_or(now, |(_, since)| since);
            leads_since = Some((term, since));
            let unanswered = answered.unwrap_or_else(|| now.saturating_duration_since(since));
            let unheard = heard.map_or(unanswered, |at| now.saturating_duration_since(at));
            keeps_quiet(unanswered.min(unheard), time_limit, beat)
        };
        if quiet && listening.is_none() {
            listening = Some(tokio::spawn(is_answered(inner.clone(), inner.distance.timeout().max(beat * BEATS))));
        }
        inner.keeps_quiet.store(quiet, Ordering::Relaxed);
        if leads_others && !quiet {
            // A ReadIndex request sends a heartbeat to all servers; the result is not awaited. Raft's own heartbeat
            // command would log a line each time.
            let _ = inner.raft.get_read_linearizer(ReadPolicy::ReadIndex).now_or_never();
        }
        // Wake at once when the leader changes. A closed channel means that Raft has stopped.
        let rest = still.map_or(beat, |still| if is_late { still.min(beat) } else { still });
        if let Ok(Err(_)) = timeout(rest, role_changes.changed()).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout_at};

    use super::*;
    use crate::tests::simulation::{several, three};
    use crate::{ElectionTimings, MemoryNetwork, Store, StoreFaults, Txn};

    #[test]
    fn clock_pauses_only_while_following_a_leader() {
        let (ms, max, now) = (Duration::from_millis, Duration::from_millis(160), Instant::now());
        let mut led = Led::default();
        assert_eq!(led.still(Some(1), now, max), None);
        led.hear(Vote::new_committed(1, 1), now + ms(100));
        led.hear(Vote::new_committed(1, 1), now);
        assert_eq!(led.still(Some(1), now + ms(100), max), Some(max), "answers overtake each other");
        assert_eq!(led.still(Some(1), now + ms(200), max), Some(ms(60)));
        assert_eq!(led.still(Some(1), now + ms(260), max), None);
        assert_eq!(led.still(Some(1), now + ms(1_000), max), None);
        for voted_for in [None, Some(2)] {
            assert_eq!(led.still(voted_for, now + ms(100), max), None);
        }
    }

    #[test]
    fn clock_resumes_on_leadership_transfer_despite_further_messages() {
        let (max, now) = (Duration::from_millis(160), Instant::now());
        let (first, next) = (Vote::new_committed(1, 1), Vote::new_committed(2, 1));
        let mut led = Led::default();
        led.hear(first, now);
        led.leave(first);
        led.hear(first, now);
        assert_eq!(led.still(Some(1), now, max), None);
        led.hear(next, now);
        assert_eq!(led.still(Some(1), now, max), Some(max), "it was elected again");
    }

    #[test]
    fn unanswered_leader_pauses_for_one_election_then_sends_again() {
        let (ms, beat) = (Duration::from_millis, Duration::from_millis(40));
        let quiet = |unanswered_ms| keeps_quiet(ms(unanswered_ms), ms(160), beat);
        assert_eq!([0, 159, 160, 719, 720, 1_279].map(quiet), [false, false, true, true, false, false]);
        assert_eq!([1_280, 2_399, 2_400, 3_519, 3_520].map(quiet), [true, true, false, false, true], "then longer");
        let turns = (0..3_600_000).step_by(10).map(quiet).collect::<Vec<_>>();
        let longest = turns.chunk_by(|a, b| a == b).map(|turn| 10 * turn.len()).max();
        assert_eq!(longest, Some(4_480), "whoever needs this leader waits no longer, however long nobody has answered");
        assert!(!keeps_quiet(ms(600), ms(640), beat), "where leaders are waited for, they go on");
    }

    #[tokio::test(start_paused = true)]
    async fn irreplaceable_leader_resumes_once_answered_again() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        // Let pending work finish.
        sleep(Duration::from_secs(1)).await;
        stores[2].abort().await;
        // Like a witness, it starts no elections.
        stores[1].inner.allow_elections(false);
        network.cut(1, [2]);
        sleep(Duration::from_secs(60)).await;
        assert!(!stores[0].is_heard());
        network.heal();
        let healed = Instant::now();
        while !stores[0].is_heard() {
            assert!(healed.elapsed() < Duration::from_millis(500), "it keeps quiet");
            sleep(Duration::from_millis(1)).await;
        }
        for store in &stores[..2] {
            store.abort().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_server_stops_raft_while_idle_and_still_notices_a_low_disk() {
        let dir = tempfile::tempdir().unwrap();
        let disk = StoreFaults::default();
        let store = several(1, &MemoryNetwork::new(), dir.path(), &disk).await.remove(0);
        // Let pending work finish.
        sleep(Duration::from_secs(1)).await;

        let mut metrics = store.inner.raft.metrics();
        let _ = metrics.changed().now_or_never();
        assert!(timeout(Duration::from_secs(5), metrics.changed()).await.is_err(), "Raft's loop has run");
        store.txn(Txn::put("a", "1")).await.unwrap();

        sleep(SOLE_REST / 2).await;
        disk.low_disk(true);
        sleep(Duration::from_millis(1)).await;
        assert!(store.status().read_only.is_some());
        store.abort().await;
    }

    #[tokio::test(start_paused = true)]
    async fn idle_servers_do_little_more_than_heartbeats() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        // Let pending work finish.
        sleep(Duration::from_secs(1)).await;
        let beats = 1_000 / ElectionTimings::default().heartbeat_ms;
        for store in &stores {
            let (mut metrics, end) = (store.inner.raft.metrics(), Instant::now() + Duration::from_secs(1));
            let mut rounds = 0;
            while timeout_at(end, metrics.changed()).await.is_ok() {
                rounds += 1;
            }
            let id = store.inner.me.id;
            assert!(
                (beats / 2..5 * beats).contains(&rounds),
                "server {id}: {rounds} rounds of Raft's loop in a second"
            );
        }
        for store in stores {
            store.abort().await;
        }
    }
}
