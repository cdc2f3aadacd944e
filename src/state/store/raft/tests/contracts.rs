//! What the store assumes about openraft beyond its documentation. Each test names the module that relies on it.
//!
//! `wire`'s encodings, `log`'s deferred vote and `lost_entries` are tested beside their code.

use futures::FutureExt;
use openraft::ReadPolicy;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use tokio::time::{sleep, timeout};

use super::*;
use crate::ElectionTimings;
use crate::tests::simulation::three;
use crate::types::{CommittedLeaderId, LogId};

const MS: Duration = Duration::from_millis(1);

/// Three settled servers, of which the first leads. Only a test starts elections.
struct Quiet {
    network: MemoryNetwork,
    disk: StoreFaults,
    stores: Vec<ReplicatedStore>,
    _dir: tempfile::TempDir,
}

impl Quiet {
    async fn start() -> Quiet {
        let dir = tempfile::tempdir().unwrap();
        let network = MemoryNetwork::new();
        let disk = StoreFaults::default();
        let stores = three(&network, dir.path(), &disk).await;
        sleep(1_000 * MS).await;
        stores.iter().for_each(|store| store.inner.allow_elections(false));
        Quiet { network, disk, stores, _dir: dir }
    }

    fn raft(&self, id: usize) -> &Raft {
        &self.stores[id - 1].inner.raft
    }

    fn isolate_all(&self) {
        self.network.cut(1, [2, 3]);
        self.network.cut(2, [3]);
    }

    /// A request with a complete log, for the next term.
    fn candidacy(&self, id: ServerId) -> VoteRequest<TypeConfig> {
        let [_, last] = self.stores[0].inner.log.ends();
        VoteRequest::new(Vote::new(self.stores[0].status().term + 1, id), last)
    }

    fn heartbeat(&self) -> AppendEntriesRequest<TypeConfig> {
        let [_, prev_log_id] = self.stores[0].inner.log.ends();
        let vote = Vote::new_committed(self.stores[0].status().term, 1);
        AppendEntriesRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None }
    }

    fn acknowledged_ago(&self) -> Duration {
        self.raft(1).metrics().borrow_watched().last_quorum_acked.unwrap().elapsed()
    }

    async fn end(self) {
        for store in self.stores {
            store.abort().await;
        }
    }
}

fn lease() -> Duration {
    Duration::from_millis(ElectionTimings::default().max_ms)
}

/// For `succession`, and for every lease that a leader grants.
#[tokio::test(start_paused = true)]
async fn a_follower_withholds_its_vote_for_exactly_the_longest_election_timeout() {
    let quiet = Quiet::start().await;
    quiet.isolate_all();
    assert!(quiet.raft(2).append_entries(quiet.heartbeat()).await.unwrap().is_ok());

    sleep(lease() - 2 * MS).await;
    assert!(!quiet.raft(2).pre_vote(quiet.candidacy(3)).await.unwrap().vote_granted);
    assert!(!quiet.raft(2).vote(quiet.candidacy(3)).await.unwrap().vote_granted);
    sleep(4 * MS).await;
    assert!(quiet.raft(2).vote(quiet.candidacy(3)).await.unwrap().vote_granted);
    quiet.end().await;
}

/// For `distance`.
#[tokio::test(start_paused = true)]
async fn the_leases_of_followers_and_leaders_are_read_from_our_clock() {
    let quiet = Quiet::start().await;
    quiet.network.delay(100 * MS);
    sleep(5_000 * MS).await;
    let leader = quiet.stores.iter().position(ReplicatedStore::is_heard).unwrap() + 1;
    let follower = leader % 3 + 1;
    quiet.isolate_all();

    sleep(2 * lease()).await;
    let write = quiet.raft(leader).client_write(Command::Compact { upto: 0 });
    assert!(timeout(MS, write).await.is_err(), "it is accepted, and waits for a quorum");
    assert!(!quiet.raft(follower).pre_vote(quiet.candidacy(9)).await.unwrap().vote_granted);

    sleep(5 * lease()).await;
    let rejected = quiet.raft(leader).client_write(Command::Compact { upto: 0 }).await.unwrap_err();
    assert_eq!(rejected.forward_to_leader().unwrap().reason, ForwardReason::LeaseExpired);
    assert!(quiet.raft(follower).pre_vote(quiet.candidacy(9)).await.unwrap().vote_granted);
    quiet.end().await;
}

/// For `clock`, which sends heartbeats this way.
#[tokio::test(start_paused = true)]
async fn a_read_that_is_polled_once_sends_a_heartbeat() {
    let quiet = Quiet::start().await;
    eventually(|| (quiet.acknowledged_ago() >= 10 * MS && quiet.acknowledged_ago() <= 20 * MS).then_some(())).await;

    assert!(quiet.raft(1).get_read_linearizer(ReadPolicy::ReadIndex).now_or_never().is_none());
    sleep(MS).await;
    assert!(quiet.acknowledged_ago() <= 2 * MS);
    quiet.end().await;
}

/// For `clock`, which stops the timer of a leader and pauses its heartbeats.
#[tokio::test(start_paused = true)]
async fn a_leader_without_a_timer_sends_no_heartbeats_by_itself() {
    let quiet = Quiet::start().await;
    quiet.isolate_all();
    eventually(|| quiet.stores[0].inner.keeps_quiet.load(Ordering::Relaxed).then_some(())).await;
    sleep(lease()).await;

    quiet.network.heal();
    quiet.network.cut_one_way(2, 1);
    quiet.network.cut_one_way(3, 1);
    let last_word = *quiet.stores[1].inner.last_word.lock();
    sleep(lease()).await;
    assert_eq!(*quiet.stores[1].inner.last_word.lock(), last_word);
    quiet.end().await;
}

/// For `network`, and for the age that `heard_ago` reports.
#[tokio::test(start_paused = true)]
async fn a_late_response_to_a_heartbeat_counts_from_when_it_was_requested() {
    let quiet = Quiet::start().await;
    let round_trip = 80 * MS;
    quiet.network.delay(round_trip / 2);
    sleep(2 * round_trip).await;

    for _ in 0..500 {
        let ago = quiet.acknowledged_ago();
        assert!(ago >= round_trip && ago <= 3 * round_trip, "{ago:?}");
        sleep(MS).await;
    }
    quiet.end().await;
}

/// For `clock`, which resigns this way.
#[tokio::test(start_paused = true)]
async fn a_vote_for_no_server_ends_a_term_and_keeps_nobody_from_winning_the_next() {
    let quiet = Quiet::start().await;
    let resignation = quiet.candidacy(0);
    let candidacy = quiet.candidacy(2);
    assert!(!quiet.raft(1).vote(resignation.clone()).await.unwrap().vote_granted, "a quorum still responds");

    quiet.isolate_all();
    sleep(2 * lease()).await;
    assert!(quiet.raft(1).vote(resignation).await.unwrap().vote_granted);
    eventually(|| (quiet.stores[0].status().role == Role::Follower).then_some(())).await;
    assert!(quiet.raft(1).vote(candidacy).await.unwrap().vote_granted);
    quiet.end().await;
}

/// For `succession`, which lets the higher ID go first.
#[tokio::test(start_paused = true)]
async fn of_two_candidates_in_one_term_the_higher_id_is_preferred() {
    let quiet = Quiet::start().await;
    quiet.isolate_all();
    sleep(2 * lease()).await;

    for (id, is_granted) in [(3, true), (4, true), (3, false)] {
        assert_eq!(quiet.raft(2).vote(quiet.candidacy(id)).await.unwrap().vote_granted, is_granted, "{id}");
    }
    quiet.end().await;
}

/// For `heartbeat`, which responds in Raft's place.
#[tokio::test(start_paused = true)]
async fn an_external_request_runs_after_earlier_appends_without_waiting_for_the_disk() {
    let quiet = Quiet::start().await;
    quiet.isolate_all();
    quiet.disk.slow_disk(1_000 * MS);
    let mut append = quiet.heartbeat();
    let last = append.prev_log_id.unwrap();
    let next = LogId::new(CommittedLeaderId { term: last.committed_leader_id().term, node_id: 1 }, last.index + 1);
    append.entries.push(openraft::entry::RaftEntry::new_blank(next));

    let mut response = Box::pin(quiet.raft(2).append_entries(append));
    assert!((&mut response).now_or_never().is_none());
    let seen = quiet.raft(2).with_raft_state(|state| state.log_ids.last().copied());
    assert_eq!(timeout(MS, seen).await.unwrap().unwrap(), Some(next));
    assert!(timeout(100 * MS, response).await.is_err());
    quiet.end().await;
}

/// For `agreement`.
#[tokio::test(start_paused = true)]
async fn a_new_leader_finds_the_end_of_a_lagging_log_without_a_search() {
    let quiet = Quiet::start().await;
    for written in 0..1_000 {
        if written == 995 {
            quiet.network.cut(3, [1, 2]);
        }
        quiet.stores[0].txn(Txn::put("a", "1")).await.unwrap();
    }
    quiet.stores[0].abort().await;
    sleep(2 * lease()).await;

    let round_trip = 10 * MS;
    quiet.network.heal();
    quiet.network.delay(round_trip / 2);
    quiet.raft(2).trigger().elect(false).await.unwrap();
    // The vote, the rejected first entry, and the missing entries.
    sleep(4 * round_trip).await;
    assert!(quiet.stores[1].is_heard());
    quiet.end().await;
}

fn first_config(network: &MemoryNetwork, dir: &std::path::Path) -> StoreConfig {
    let config = StoreConfig::new("test", 1, "s1", "memory", dir.join("1"), network.transport(1));
    config.faults.virtual_time();
    config
}

/// For `network`.
#[tokio::test(start_paused = true)]
async fn a_follower_applies_the_backlog_of_a_restarted_leader_as_it_arrives() {
    let dir = tempfile::tempdir().unwrap();
    let network = MemoryNetwork::new();
    let stores = three(&network, dir.path(), &StoreFaults::default()).await;

    network.cut(3, [1, 2]);
    let first = stores[0].inner.last_applied() + 1;
    for _ in 0..20 {
        stores[0].txn(Txn::put("a", vec![0_u8; crate::log::APPEND_BYTES_MAX / 6])).await.unwrap();
    }
    let last = stores[0].inner.last_applied();
    stores[0].abort().await;
    stores[1].abort().await;
    sleep(2 * lease()).await;

    network.heal();
    network.delay(5 * MS);
    let config = StoreConfig { known: true, ..first_config(&network, dir.path()) };
    let leader = ReplicatedStore::start(config).await.unwrap();

    let follower = &stores[2];
    timeout(60_000 * MS, follower.inner.wait_applied(first)).await.unwrap().unwrap();
    assert!(follower.inner.log.flushed() < last);
    timeout(60_000 * MS, follower.inner.wait_applied(last)).await.unwrap().unwrap();

    leader.abort().await;
    follower.abort().await;
}

/// For `start`.
#[tokio::test(start_paused = true)]
async fn zero_is_a_valid_interval_for_heartbeats_and_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let network = MemoryNetwork::new();
    let mut config = first_config(&network, dir.path());
    config.timings.heartbeat_ms = 0;
    config.snapshot_entries = 0;

    ReplicatedStore::start(config).await.unwrap().abort().await;
}

/// For `roles`.
#[tokio::test(start_paused = true)]
async fn entries_and_heartbeats_signal_no_change_of_roles() {
    let quiet = Quiet::start().await;
    let mut changes = quiet.stores[1].inner.role_changes.clone();
    changes.mark_unchanged();

    quiet.stores[1].txn(Txn::put("a", "1")).await.unwrap();
    assert!(timeout(lease(), changes.changed()).await.is_err());
    quiet.end().await;
}

/// For `crash`.
#[tokio::test(start_paused = true)]
async fn a_panic_closes_the_metrics_without_reporting_an_error() {
    let quiet = Quiet::start().await;
    let mut metrics = quiet.raft(2).metrics();
    quiet.stores[1].crash().await;

    timeout(SOON, async { while metrics.changed().await.is_ok() {} }).await.unwrap();
    assert!(metrics.borrow_watched().running_state.is_ok());
    quiet.end().await;
}
