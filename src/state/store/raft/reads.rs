//! Makes reads linearizable.
//!
//! A linearizable read normally confirms the leadership, and waits until the leader's commit position is applied here.
//! A cluster's only server needs neither: no other leader can exist, and it applies each write before it acknowledges
//! it. That argument uses no clock.

use std::sync::atomic::Ordering;

use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use super::{Inner, STUCK_READ_DEADLINE};
use crate::network::{Answer, Refusal, Request};
use crate::retry::Tries;
use crate::types::log_index;
use crate::{Consistency, StoreError};

impl Inner {
    /// Waits until the local state is as fresh as `consistency` requires.
    pub(super) async fn prepare_read(&self, consistency: Consistency) -> Result<(), StoreError> {
        match consistency {
            Consistency::Local => {}
            // A caller that reads in a loop must still yield to other tasks.
            Consistency::Linearizable if self.leads_alone() => consume_budget().await,
            Consistency::Linearizable => Box::pin(self.linearize()).await?,
        }
        Ok(())
    }

    /// The log position that a linearizable read must have applied, as the leader (Raft thesis 6.4).
    pub async fn read_index_here(&self) -> Result<u64, Refusal> {
        if self.keeps_quiet.load(Ordering::Relaxed) {
            // Raft would send heartbeats, which would keep the others from electing a new leader.
            return Err(Refusal::NotLeader { leader: None });
        }
        match self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(linearizer) => Ok(linearizer.read_log_id().index()),
            // If Raft has stopped, another leader will be elected soon. A local caller gets the reason from
            // `refusal_of`.
            Err(error) => Err(Refusal::NotLeader { leader: error.forward_to_leader().and_then(|to| to.leader_id) }),
        }
    }

    /// Waits until this server has applied everything that was acknowledged before the call.
    pub(super) async fn linearize(&self) -> Result<(), StoreError> {
        let time_limit = match self.log.failure() {
            Some(_) => self.request_deadline.min(STUCK_READ_DEADLINE),
            None => self.request_deadline,
        };
        let deadline = Instant::now() + time_limit;
        let index = self.read_index(deadline).await?;
        let applied = tokio::time::timeout_at(deadline, self.wait_applied(index)).await;
        applied.unwrap_or_else(|_| Err(StoreError::Unavailable { reason: "this server is far behind".to_owned() }))
    }

    /// Asks the leader for the position of everything that was acknowledged before the call.
    pub(super) async fn read_index(&self, deadline: Instant) -> Result<u64, StoreError> {
        let read = |answer| match answer {
            Answer::ReadIndex(index) => Some(index),
            _ => None,
        };
        self.by_leader(deadline, Tries::of_repeatable(), &Request::ReadIndex, || self.read_index_here(), read).await
    }

    /// Whether this server is the only member, and has applied everything from earlier terms and memberships.
    ///
    /// Raft's metrics may lag, but never by a voter: `members` promotes a learner only after they have shown it. A
    /// restarted server is in office only in a new term (`enable_leader_restore`), so it has applied its whole log.
    fn leads_alone(&self) -> bool {
        let is_alone = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let members = &metrics.membership_config;
            let is_applied = log_index(*members.log_id()) <= log_index(metrics.last_applied);
            is_applied && members.membership().nodes().all(|(id, _)| *id == self.me.id)
        };
        is_alone && self.leadership_now().in_office && self.log.failure().is_none() && !self.replica.is_abandoned()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use crate::tests::simulation::several;
    use crate::{Consistency, MemoryNetwork, Store, StoreError, StoreFaults, Txn};

    #[tokio::test(start_paused = true)]
    async fn only_a_running_sole_member_reads_without_asking_raft() {
        let (dir, network, disk) = (tempfile::tempdir().unwrap(), MemoryNetwork::new(), StoreFaults::default());
        let stores = several(2, &network, dir.path(), &disk).await;
        let read = || stores[0].get("a", Consistency::Linearizable);
        assert!(read().now_or_never().is_none(), "another voter");
        stores[0].take_vote(2).await.unwrap();
        assert!(read().now_or_never().is_none(), "a learner may become a voter at any time");

        stores[0].remove_server(2).await.unwrap();
        let written = stores[0].txn(Txn::put("a", "1")).await.unwrap();
        // Start with a full budget.
        tokio::task::yield_now().await;
        let (found, _) = read().now_or_never().expect("no round trip").unwrap();
        assert_eq!(found.as_ref(), written.first());

        for store in &stores {
            store.abort().await;
        }
        assert_eq!(read().await, Err(StoreError::Closed));
    }
}
