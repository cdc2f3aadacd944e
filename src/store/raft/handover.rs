//! One server gives the lead to another, so that nobody waits for an election. Where that one does not take it, any server may be elected, this one, too
//! (`clock`).
//!
//! Must never leave two who do what only the leader may: from the moment that it is given away, this one counts as no leader.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use openraft::{Instant as _, RaftMetrics};

use super::upkeep::HandingOver;
use super::{HANDOVER_DEADLINE, Inner, RETRY_PAUSE, ReplicatedStore};
use crate::network::{self, Refusal, Request};
use crate::types::{LogId, TypeConfig, Vote};
use crate::{ServerId, Store, StoreError, is_witness};

/// Entries that a server may be behind to be given the leadership: a moment of replication.
const TRANSFER_LAG_MAX: u64 = 1_000;

impl ReplicatedStore {
    /// Has `tell` be called whenever this server is about to give the lead away, before anybody else can have it. It must not block. Only the first
    /// counts.
    pub fn before_handover(&self, tell: impl Fn() + Send + Sync + 'static) {
        let _ = self.inner.before_handover.set(Box::new(tell));
    }

    /// Has another server lead, if this one does and there is another: a server that is about to stop goes on as a follower until then.
    pub async fn hand_over(&self) {
        if self.leadership().borrow().is_self {
            // The others elect one anyway, a little later.
            let _ = tokio::time::timeout(HANDOVER_DEADLINE, self.inner.hand_on()).await;
        }
    }
}

impl Inner {
    /// Has the first heir lead whose process has not ended: servers that end together are each other's heirs to the last.
    async fn hand_on(&self) {
        let mut gone = Vec::new();
        while let Some((to, _)) = self.next_leader(&gone) {
            tokio::select! {
                biased;
                () = self.ended(to) => gone.push(to),
                _ = self.transfer(to) => return,
            }
        }
    }

    /// Resolves when another server's machine says that its process has ended.
    async fn ended(&self, id: ServerId) {
        let Some(peer) = self.peer(id) else { return std::future::pending().await };
        while !self.transport.is_gone(&peer).await {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    pub(super) async fn transfer(&self, to: ServerId) -> Result<(), Refusal> {
        let invalid = |reason: String| Refusal::Final(StoreError::Invalid { reason });
        // Before the metrics are borrowed: nobody may do that twice at a time.
        let name = self.peer(to).map_or_else(|| format!("server {to}"), |peer| peer.name);
        let term = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            if !metrics.membership_config.membership().voter_ids().any(|voter| voter == to) {
                return Err(invalid(format!("{name} is no voter")));
            }
            let Some(behind) = behind(&metrics, to) else {
                return Err(Refusal::NotLeader { leader: None });
            };
            if behind > TRANSFER_LAG_MAX {
                return Err(invalid(format!("{name} is {behind} entries behind; wait until it has caught up")));
            }
            metrics.current_term
        };
        let _handing_over = HandingOver::begin(&self.handing_over);
        self.given_away_in.store(term, Ordering::SeqCst);
        if let Some(tell) = self.before_handover.get() {
            tell();
        }
        // Where Raft has ended, another server leads soon, and can be asked.
        self.raft.trigger().transfer_leader(to).await.map_err(|_| Refusal::Undecided)?;
        let mut metrics = self.raft.metrics();
        // Also another one, or this one again, which does nothing that only the leader may before this is over.
        let moved = metrics.wait_until(|now| now.current_term > term && now.current_leader.is_some());
        match tokio::time::timeout(self.lease * 10, moved).await {
            Ok(Ok(now)) if now.current_leader == Some(to) => Ok(()),
            Ok(Err(_)) => Err(Refusal::Undecided),
            Ok(Ok(_)) | Err(_) => Err(invalid(format!("{name} did not take over"))),
        }
    }

    /// A leader gives its lead away. If this server is its heir, the others are asked for their votes while its own is on its way to the disk, so that
    /// nobody waits for one disk after the other. Raft asks again when its own is there, and counts those answers alone.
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
        let request = Request::Vote(VoteRequest { leadership_transfer: true, ..VoteRequest::new(vote, last) });
        let others = membership.membership().voter_ids().filter(|id| *id != self.me.id);
        let asked = others.filter_map(|id| self.peer(id)).map(|peer| {
            let request = &request;
            // Whatever comes of it, Raft asks, too.
            async move { drop(network::ask(&*self.transport, &peer, request, self.lease).await) }
        });
        join_all(asked).await;
    }

    /// The voter that is furthest in the log, beside this one and witnesses, and among those that have answered lately if any has: a dead one may
    /// have all of the log, too, and then nobody leads until the others notice. Of equals the next by number, so that each has its turn where one
    /// after the other hands on.
    pub(super) fn heir(&self) -> Option<ServerId> {
        self.next_leader(&[]).map(|(id, _)| id)
    }

    /// The same of all but `others`, and nobody if it has not answered lately.
    pub(super) fn living_heir(&self, others: &[ServerId]) -> Option<ServerId> {
        self.next_leader(others).filter(|(_, answers)| *answers).map(|(id, _)| id)
    }

    /// Whether another server has so much of this leader's log that it can be given the lead.
    pub(super) fn has_caught_up(&self, id: ServerId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        behind(&metrics, id).is_some_and(|behind| behind <= TRANSFER_LAG_MAX)
    }

    /// Whether another server has answered this leader lately.
    pub(super) fn has_answered(&self, metrics: &RaftMetrics<TypeConfig>, id: ServerId) -> bool {
        let last = metrics.heartbeat.as_ref().and_then(|heartbeat| heartbeat.get(&id)).and_then(|last| last.as_ref());
        last.is_some_and(|at| at.elapsed() < self.lease)
    }

    /// Of all but those that are `gone`, and whether it has answered lately.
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

/// How many entries another server lacks; `None` where this one does not lead.
fn behind(metrics: &RaftMetrics<TypeConfig>, id: ServerId) -> Option<u64> {
    let matched = metrics.replication.as_ref()?.get(&id).copied().flatten().map_or(0, |last| last.index);
    Some(metrics.last_log_index.unwrap_or(0).saturating_sub(matched))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::tests::simulation::{several, three};
    use crate::{ElectionTimings, MemoryNetwork, StoreConfig, StoreFaults, Txn, WITNESS_IDS};

    #[tokio::test(start_paused = true)]
    async fn an_heir_and_its_voters_write_their_votes_at_the_same_time() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = three(&network, dir.path(), &disk).await;
        stores[0].txn(Txn::put("a", "1")).await.unwrap();
        // All have it then.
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
    async fn what_waits_for_a_new_leader_is_written_as_soon_as_that_is_answered() {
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
    async fn a_leader_whose_heir_dies_beside_a_witness_leads_again() {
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
