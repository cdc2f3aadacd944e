//! Leadership transfer, which avoids waiting for an election timeout. If the successor does not take over, any server
//! may be elected, including this one (`clock`).
//!
//! Must never let two servers act as the leader: this one stops doing so when the transfer starts.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use openraft::{Instant as _, RaftMetrics};

use super::{HANDOVER_DEADLINE, Inner, RETRY_PAUSE, ReplicatedStore};
use crate::network::{self, Refusal, Request};
use crate::types::{LogId, TypeConfig, Vote};
use crate::wire::Candidacy;
use crate::{ServerId, Store, StoreError, is_witness};

/// How many entries a successor may lag. They replicate in a moment.
const TRANSFER_LAG_MAX: u64 = 1_000;
/// How long a planned transfer pauses writes for its successor to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps a flag set until it is dropped.
struct FlagGuard<'a>(&'a AtomicBool);

impl<'a> FlagGuard<'a> {
    fn set(flag: &'a AtomicBool) -> Self {
        flag.store(true, Ordering::SeqCst);
        Self(flag)
    }
}

impl Drop for FlagGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

impl ReplicatedStore {
    /// Registers `callback` to be called before each leadership transfer, before another server can take over. It must
    /// not block. Only the first registration takes effect.
    pub fn before_handover(&self, callback: impl Fn() + Send + Sync + 'static) {
        let _ = self.inner.before_handover.set(Box::new(callback));
    }

    /// Transfers leadership, if this server is the leader and there is another server. A server that is about to stop
    /// then continues as a follower.
    pub async fn hand_over(&self) {
        if self.leadership().borrow().is_self {
            // If this fails, the others hold an election a little later.
            let _ = tokio::time::timeout(CATCH_UP_TIMEOUT + HANDOVER_DEADLINE, self.inner.hand_on()).await;
        }
    }
}

impl Inner {
    /// Transfers to the first successor whose process is still running. Servers that stop together would otherwise pick
    /// each other. Any other leader will do, so it tries again only while this server leads.
    async fn hand_on(&self) {
        let mut gone = Vec::new();
        let mut has_failed = false;
        while let Some((to, answers)) = self.next_leader(&gone) {
            if has_failed && !answers {
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }

            tokio::select! {
                biased;
                () = self.ended(to) => gone.push(to),
                transferred = self.planned_transfer(to) => {
                    let Err(Refusal::Final(_)) = transferred else { return };
                    has_failed = true;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Resolves when another server's machine reports that its process has exited.
    async fn ended(&self, id: ServerId) {
        let Some(peer) = self.peer(id) else { return std::future::pending().await };
        while !self.transport.is_gone(&peer).await {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Transfers leadership from a healthy leader, once the successor has persisted the whole log. A successor that
    /// needs longer than the minimum election timeout for that declines the transfer, which forces an election. This
    /// server still serves reads and renews leases while it waits.
    pub(super) async fn planned_transfer(&self, to: ServerId) -> Result<(), Refusal> {
        if !self.has_caught_up(to) {
            // This reports why.
            return self.transfer(to).await;
        }
        let _writes_paused = FlagGuard::set(&self.writes_paused);
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.replicate_to(to)).await;
        self.transfer(to).await
    }

    /// Waits until a server has persisted every submitted write, or stops responding.
    async fn replicate_to(&self, id: ServerId) {
        // Unlike the metrics, this includes the writes that are still in Raft's queue.
        let Ok(last) = self.raft.with_raft_state(|state| state.log_ids.last().copied()).await else { return };
        let mut metrics = self.raft.metrics();
        let has_all = |now: &RaftMetrics<TypeConfig>| {
            now.replication.as_ref().is_none_or(|all| all.get(&id).is_none_or(|matched| *matched >= last))
        };
        // If Raft has stopped, the transfer reports it.
        let _ = metrics.wait_until(|now| has_all(now) || !self.has_answered(now, id)).await;
    }

    pub(super) async fn transfer(&self, to: ServerId) -> Result<(), Refusal> {
        let invalid = |reason: String| Refusal::Final(StoreError::Invalid { reason });
        // Do this first, because the metrics must not be borrowed twice.
        let name = self.peer(to).map_or_else(|| format!("server {to}"), |peer| peer.name);
        let term = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            if !metrics.membership_config.membership().voter_ids().any(|voter| voter == to) {
                return Err(invalid(format!("{name} is not a voter")));
            }
            let Some(behind) = behind(&metrics, to) else {
                return Err(Refusal::NotLeader { leader: None });
            };
            if behind > TRANSFER_LAG_MAX {
                return Err(invalid(format!("{name} is {behind} entries behind; wait until it has caught up")));
            }
            metrics.current_term
        };
        // The successor may take over before this server notices.
        let _handing_over = FlagGuard::set(&self.handing_over);
        self.given_away_in.store(term, Ordering::SeqCst);
        if let Some(callback) = self.before_handover.get() {
            callback();
        }
        // If Raft has stopped, the request can be retried on the next leader.
        self.raft.trigger().transfer_leader(to).await.map_err(|_| Refusal::Undecided)?;
        let mut metrics = self.raft.metrics();
        // Accept any leader of a later term. If it is this server, it performs no leader duties until this function
        // returns.
        let moved = metrics.wait_until(|now| now.current_term > term && now.current_leader.is_some());
        match tokio::time::timeout(self.usual_lease * 10 + self.distance.timeout(), moved).await {
            Ok(Ok(now)) if now.current_leader == Some(to) => Ok(()),
            Ok(Err(_)) => Err(Refusal::Undecided),
            Ok(Ok(_)) | Err(_) => Err(invalid(format!("{name} did not take over"))),
        }
    }

    /// Handles a transfer request. If this server is the successor, it requests votes while its own vote is still being
    /// persisted, so that the disk writes overlap. Raft requests them again afterward, and counts only those responses.
    pub fn inherit(self: &Arc<Self>, request: &TransferLeaderRequest<TypeConfig>) {
        if *request.to_node_id() != self.me.id {
            return;
        }
        let (vote, inner) = (Vote::new(request.from_leader().leader_id.term + 1, self.me.id), Arc::downgrade(self));
        self.log.before_vote(vote, move |last| {
            if let Some(inner) = inner.upgrade() {
                tokio::spawn(async move { inner.canvass(vote, last).await });
            }
        });
    }

    async fn canvass(&self, vote: Vote, last: Option<LogId>) {
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let request = Request::Vote(Candidacy { vote, last_log_id: last, leadership_transfer: true });
        let others = membership.membership().voter_ids().filter(|id| *id != self.me.id);
        let asked = others.filter_map(|id| self.peer(id)).map(|peer| {
            let request = &request;
            // The result is ignored, because Raft sends its own request.
            async move { drop(network::ask(&*self.transport, &peer, request, self.lease()).await) }
        });
        join_all(asked).await;
    }

    /// The best successor: the voter with the most log, excluding this server and witnesses. Servers that responded
    /// recently are preferred, because a dead one may also have the whole log, and would leave the cluster without a
    /// leader until a timeout. Ties go to the next ID, so that consecutive transfers rotate through all servers.
    pub(super) fn heir(&self) -> Option<ServerId> {
        self.next_leader(&[]).map(|(id, _)| id)
    }

    /// Like [`heir`](Self::heir), but excludes `others` and requires a recent response.
    pub(super) fn living_heir(&self, others: &[ServerId]) -> Option<ServerId> {
        self.next_leader(others).filter(|(_, answers)| *answers).map(|(id, _)| id)
    }

    /// Whether a server has enough of this leader's log to take over.
    pub(super) fn has_caught_up(&self, id: ServerId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        behind(&metrics, id).is_some_and(|behind| behind <= TRANSFER_LAG_MAX)
    }

    /// Whether a server has responded to this leader recently.
    pub(super) fn has_answered(&self, metrics: &RaftMetrics<TypeConfig>, id: ServerId) -> bool {
        let last = metrics.heartbeat.as_ref().and_then(|heartbeat| heartbeat.get(&id)).and_then(|last| last.as_ref());
        last.is_some_and(|at| at.elapsed() < self.lease())
    }

    /// The best successor that is not in `gone`, and whether it has responded recently.
    fn next_leader(&self, gone: &[ServerId]) -> Option<(ServerId, bool)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        let answers = |id: &ServerId| self.has_answered(&metrics, *id);
        let voters = metrics.membership_config.membership().voter_ids();
        let voters = voters.filter(|id| *id != self.me.id && !is_witness(*id) && !gone.contains(id));
        let heir = voters.max_by_key(|id| {
            let index = replication.get(id).copied().flatten().map_or(0, |last| last.index);
            (answers(id), index, Reverse((*id < self.me.id, *id)))
        });
        heir.map(|id| (id, answers(&id)))
    }
}

/// How many entries a server lacks; `None` if this server is not the leader.
fn behind(metrics: &RaftMetrics<TypeConfig>, id: ServerId) -> Option<u64> {
    let matched = metrics.replication.as_ref()?.get(&id).copied().flatten().map_or(0, |last| last.index);
    Some(metrics.last_log_index.unwrap_or(0).saturating_sub(matched))
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::tests::simulation::{several, three};
    use crate::{Consistency, ElectionTimings, MemoryNetwork, StoreConfig, StoreFaults, Txn, WITNESS_IDS};

    #[tokio::test(start_paused = true)]
    async fn successor_and_voters_persist_votes_concurrently() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        stores[0].txn(Txn::put("a", "1")).await.unwrap();
        // After this, all servers have the entry.
        sleep(Duration::from_millis(ElectionTimings::default().heartbeat_ms)).await;
        let write = Duration::from_millis(10);
        disk.slow_disk(write);
        let begun = Instant::now();
        stores[0].transfer_leadership(2).await.unwrap();
        assert!(begun.elapsed() < 2 * write, "{:?}", begun.elapsed());
        for store in stores {
            store.abort().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn handover_under_writes_needs_no_election_when_disks_are_slow() {
        for write_ms in [30, 100, 300] {
            let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
            let stores = three(&network, dir.path(), &disk).await;
            stores[0].txn(Txn::put("a", "1")).await.unwrap();
            let (term, write) = (stores[0].status().term, Duration::from_millis(write_ms));
            network.delay(Duration::from_millis(1));
            disk.slow_disk(write);
            let writes = join_all((0..8).map(|client| {
                let store = &stores[1];
                async move {
                    sleep(write * client / 8).await;
                    for _ in 0..4 {
                        store.txn(Txn::put("a", "2")).await.unwrap();
                    }
                }
            }));
            let handover = async {
                sleep(2 * write).await;
                stores[0].hand_over().await;
                stores[0].abort().await;
            };
            let mut longest_read = Duration::ZERO;
            let reads = async {
                loop {
                    let begun = Instant::now();
                    stores[2].get("a", Consistency::Linearizable).await.unwrap();
                    longest_read = longest_read.max(begun.elapsed());
                    sleep(Duration::from_millis(5)).await;
                }
            };
            tokio::select! {
                _ = async { tokio::join!(writes, handover) } => {}
                () = reads => {}
            }
            assert_eq!(stores[1].status().term, term + 1, "{write:?}");
            // The votes, and then the new leader's first entry.
            assert!(longest_read < 2 * write + RETRY_PAUSE, "{write:?}: reads waited for {longest_read:?}");
            for store in stores {
                store.abort().await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pending_writes_proceed_once_new_leader_is_acknowledged() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        stores[0].txn(Txn::put("a", "1")).await.unwrap();
        sleep(Duration::from_millis(ElectionTimings::default().heartbeat_ms)).await;
        network.delay(Duration::from_millis(1));
        let begun = Instant::now();
        let (moved, written) = tokio::join!(stores[0].transfer_leadership(2), stores[1].txn(Txn::put("a", "2")));
        moved.unwrap();
        written.unwrap();
        assert!(begun.elapsed() < RETRY_PAUSE, "{:?}", begun.elapsed());
        for store in stores {
            store.abort().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn leader_resumes_if_successor_dies_in_cluster_with_witness() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let mut stores = several(2, &network, dir.path(), &disk).await;
        let (witness, place) = (WITNESS_IDS + 3, dir.path().join("w"));
        let mut config = StoreConfig::new("test", witness, "w", "memory", place, network.transport(witness));
        config.faults = disk;
        stores.push(ReplicatedStore::start(config).await.unwrap());
        stores[0].add_server(witness, "w", "memory").await.unwrap();
        let links = network.clone();
        stores[0].before_handover(move || links.cut(2, [1, witness]));
        let given = stores[0].transfer_leadership(2).await;
        assert!(matches!(given, Err(StoreError::Invalid { .. })), "{given:?}");
        stores[0].txn(Txn::put("a", "1")).await.unwrap();
        for store in stores {
            store.abort().await;
        }
    }
}
