//! When Raft's clock ticks on a server: only where it may be time to ask for votes.
//!
//! ```text
//!   follows a leader ─► stands still until the leader is silent for longer than it may be
//!   leads others     ─► stands still; a sign of life is asked for from here, once for each pause between two
//!   neither          ─► ticks: also where the leader gives the lead away, or this server has voted for another one
//! ```
//! Ticking, Raft looks at its timers five times for each sign of life, and whoever follows its state is woken each time: most of what an idle server
//! would do. Nothing else in it waits for a tick.
//!
//! A leader whose signs of life arrive, and the answers do not, would keep the others from electing one who hears. So it keeps quiet for a while, sends
//! again for as long, then both for twice as long, and so on. It goes on at once when a quorum answers what is no sign of life.
//!
//! A leader that has given the lead away does nothing more in Raft until it hears of a later term. Where its heir has died and the only other voter is a
//! witness, nobody would ever begin one. So it begins one itself once the others have had their time, and then stands for election like them.
//!
//! Must never be the reason that nobody leads: the clock ticks again after [`ElectionTimings::max_ms`] of silence, or what `changes` makes of it, and Raft
//! asks for votes after more than that. Started by [`super::ReplicatedStore::start`].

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
use super::changes::PATIENCE_MAX;
use crate::network::{self, BEATS, Request};
use crate::types::{Vote, votes_alone};
use crate::{ElectionTimings, ServerId};

/// So many servers ask for votes one after the other, where they have waited for longer than Raft's own times tell them apart.
const TURNS: u64 = 4;
/// Whoever is given the lead has so many times as long to take it as a leader may be silent, and so have the others where that one does not: on a busy
/// machine an election takes its time.
const HANDOVER_TIMES: u32 = 4;
/// No server has this number.
const NOBODY: ServerId = 0;

/// What a server has heard from whoever leads.
#[derive(Debug, Default)]
pub(super) struct Led {
    /// Whose word Raft has followed last, and when that came.
    last: Option<(ServerId, Instant)>,
    /// Gives the lead away. Whatever it still sends, nobody waits for its silence any more.
    leaving: Option<Vote>,
}

impl Led {
    fn hear(&mut self, leader: Vote, came: Instant) {
        if self.leaving != Some(leader) && self.last.is_none_or(|(_, last)| last < came) {
            self.last = Some((leader.leader_id.node_id, came));
        }
    }

    fn leave(&mut self, leader: Vote) {
        *self = Led { last: None, leaving: Some(leader) };
    }

    /// Whether who leads in this term said that it gives the lead away.
    fn gives_away(&self, term: u64) -> bool {
        self.leaving.is_some_and(|leader| leader.leader_id.term == term)
    }

    /// For how long no election can be due from now on where Raft follows `leader`, if for any time. It may be silent for `max`.
    fn still(&self, leader: Option<ServerId>, now: Instant, max: Duration) -> Option<Duration> {
        let (_, came) = self.last.filter(|(last, _)| Some(*last) == leader)?;
        (came + max).checked_duration_since(now).filter(|still| !still.is_zero())
    }
}

impl Inner {
    /// Raft has followed a word of this leader that came at this moment.
    pub fn note_followed(&self, leader: Vote, came: Instant) {
        self.led.lock().hear(leader, came);
    }

    /// This leader gives the lead away: should its heir not take it, others may ask for votes at once.
    pub fn expect_election(&self, leader: Vote) {
        let mut led = self.led.lock();
        led.leave(leader);
        self.raft.runtime_config().tick(true);
    }

    /// Begins another term where Raft leads in this one and has given the lead away. A vote for nobody keeps no server from being elected in that term.
    /// Raft refuses it while a quorum still answers this leader: then it is to be asked again.
    fn resign(&self, term: u64) {
        let [_, last] = self.log.ends();
        // What comes of it shows in what Raft says of itself.
        let _ = self.raft.vote(VoteRequest::new(Vote::new(term + 1, NOBODY), last)).now_or_never();
    }

    /// Has the clock tick where the process of a silent leader has ended, and its machine says so within `patience`.
    async fn forget_if_gone(self: Arc<Self>, leader: ServerId, patience: Duration) {
        let Some(peer) = self.peer(leader) else { return };
        if timeout(patience, self.transport.is_gone(&peer)).await.unwrap_or(false) {
            let mut led = self.led.lock();
            led.last = led.last.filter(|(last, _)| *last != leader);
            self.raft.runtime_config().tick(true);
        }
    }

    /// How long ago a leader was last followed here, if it ever was.
    pub(super) fn silence(&self) -> Option<Duration> {
        let last = self.led.lock().last;
        last.map(|(_, came)| came.elapsed())
    }
}

/// Whether a leader that a quorum answered so long ago sends no signs of life for now. The others ask for votes after `patience`, and up to twice the
/// usual time.
fn keeps_quiet(unanswered: Duration, patience: Duration, beat: Duration) -> bool {
    let Some(mut over) = unanswered.checked_sub(patience) else { return false };
    // After the last one that was still being sent.
    let mut turn = 2 * patience + 2 * BEATS * beat;
    // The others may be more patient than this server: it has seen fewer changes since it was started, or its disk is quicker.
    while turn < 2 * PATIENCE_MAX && over >= 2 * turn {
        over -= 2 * turn;
        turn *= 2;
    }
    (over.as_nanos() / turn.as_nanos()).is_multiple_of(2)
}

/// Whether so many servers answer this one within `patience` that they are a quorum with it.
async fn is_answered(inner: Arc<Inner>, patience: Duration) -> bool {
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
            // That it does not lead is an answer.
            let answer = network::ask(&*inner.transport, &peer, &Request::ReadIndex, patience).await;
            answer.is_ok().then_some(id)
        }
    });
    let answered: BTreeSet<ServerId> = join_all(asked).await.into_iter().flatten().chain([inner.me.id]).collect();
    quorums.iter().all(|voters| 2 * voters.intersection(&answered).count() > voters.len())
}

/// Stops and starts the clock until the server ends.
pub async fn drive(inner: Arc<Inner>, timings: ElectionTimings) {
    let (beat, max) = (Duration::from_millis(timings.heartbeat_ms.max(1)), Duration::from_millis(timings.max_ms));
    // Servers that have lost patience together do not want to be elected together.
    let later = beat * u32::try_from(inner.me.id % TURNS).unwrap_or(0);
    let mut server = inner.raft.server_metrics();
    // Both with the term.
    let mut led_by: Option<(u64, ServerId)> = None;
    let mut leads_since: Option<(u64, Instant)> = None;
    let mut asked: Option<JoinHandle<()>> = None;
    // While this server keeps quiet: whether a quorum answers again, and when it last did.
    let (mut listening, mut heard): (Option<JoinHandle<bool>>, Option<Instant>) = (None, None);
    // Since when this server has given away the lead that nobody has taken yet.
    let mut given_away: Option<Instant> = None;
    loop {
        let (leader, leads_others) = {
            let server = server.borrow_watched();
            // Then it asks nobody, and who joins must hear of it.
            let alone = votes_alone(&server.membership_config, inner.me.id);
            (server.current_leader, server.state == ServerState::Leader && !alone)
        };
        // All of one moment. What `server` says of the term is as old as the last vote on the disk.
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
        let patience = match inner.changes.lock().patience(max, now) {
            usual if usual == max => max,
            longer => longer + later,
        };
        let (still, is_late) = {
            // Held until the clock is set: `expect_election` may be about to start it.
            let led = inner.led.lock();
            let usually = if leads_others { Some(beat) } else { led.still(leader, now, max) };
            let still = usually.or_else(|| led.still(leader, now, patience));
            inner.raft.runtime_config().tick(still.is_none());
            (still, usually.is_none() && still.is_some())
        };
        if is_late
            && let Some(leader) = leader
            && asked.as_ref().is_none_or(JoinHandle::is_finished)
        {
            // Only one that lives has more time than usual.
            asked = Some(tokio::spawn(inner.clone().forget_if_gone(leader, max)));
        }
        if let Some(told) = listening.take_if(|listening| listening.is_finished())
            && told.await.unwrap_or(false)
        {
            heard = Some(now);
        }
        let quiet = leads_others && {
            let since = leads_since.filter(|(of, _)| *of == term).map_or(now, |(_, since)| since);
            leads_since = Some((term, since));
            let unanswered = answered.unwrap_or_else(|| now.saturating_duration_since(since));
            let unheard = heard.map_or(unanswered, |at| now.saturating_duration_since(at));
            keeps_quiet(unanswered.min(unheard), patience, beat)
        };
        if quiet && listening.is_none() {
            listening = Some(tokio::spawn(is_answered(inner.clone(), beat * BEATS)));
        }
        inner.keeps_quiet.store(quiet, Ordering::Relaxed);
        if leads_others && !quiet {
            // Whether a read may be answered is asked of all others by a sign of life. Nobody waits for the answer. Raft's own command for one
            // writes a line to the log each time.
            let _ = inner.raft.get_read_linearizer(ReadPolicy::ReadIndex).now_or_never();
        }
        // Wakes at once when another one leads, or nobody. A closed channel is Raft's end.
        let rest = still.map_or(beat, |still| if is_late { still.min(beat) } else { still });
        if let Ok(Err(_)) = timeout(rest, server.changed()).await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout_at};

    use super::*;
    use crate::tests::simulation::three;
    use crate::{MemoryNetwork, StoreFaults};

    #[test]
    fn the_clock_stands_still_while_a_leader_is_followed_and_no_longer() {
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
    fn the_clock_ticks_once_the_leader_gives_the_lead_away_whatever_it_still_sends() {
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
    fn a_leader_that_nobody_answers_is_quiet_for_as_long_as_an_election_takes_and_then_sends_again() {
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
    async fn a_leader_that_nobody_can_replace_leads_on_as_soon_as_it_is_answered_again() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        // What was begun comes to its end.
        sleep(Duration::from_secs(1)).await;
        stores[2].abort().await;
        // As a witness does.
        stores[1].inner.raft.runtime_config().elect(false);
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
    async fn idle_servers_do_little_more_than_hear_of_each_other() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        // What was begun comes to its end.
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
