//! A host's requests to the current leader.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use phalanx_transport::{AskError, Remote, Transport};
use tokio::sync::{Semaphore, watch};

use crate::wire::{COORDINATOR_PATH, Denial};

/// The delay before a request to the leader is repeated.
pub(crate) const RETRY: Duration = Duration::from_millis(20);

/// How many loads and saves are in flight; further ones wait. Renewals of the lease must not queue behind them in the
/// transport.
pub(crate) const STATE_REQUESTS_MAX: usize = 128;

pub(crate) struct Link {
    pub transport: Transport,
    pub leader: watch::Receiver<Option<String>>,
    /// Numbers the saves of this host.
    pub writes: AtomicU64,
    /// The free slots for loads and saves.
    pub state_slots: Semaphore,
    /// See [`HostConfig::state_quota`](crate::HostConfig::state_quota).
    pub quota: u64,
}

impl Link {
    pub fn new(transport: Transport, leader: watch::Receiver<Option<String>>, quota: u64) -> Self {
        Self { transport, leader, writes: 0.into(), state_slots: Semaphore::new(STATE_REQUESTS_MAX), quota }
    }

    /// Sends one request that the leaders of all versions know.
    pub async fn ask<M, T>(&self, request: &M, timeout: Duration) -> Result<T, Denial>
    where
        M: Remote<Reply = Result<T, Denial>>,
    {
        // A server that is starting registers its handlers one by one.
        let reply = self.ask_if_known(request, timeout).await?;
        reply.ok_or_else(|| Denial::Retry("the leader does not serve these actors yet".into()))
    }

    /// Returns `None` if the leader does not know the request. Gives up as soon as there is another leader, since a dead
    /// one would use up the timeout.
    pub async fn ask_if_known<M, T>(&self, request: &M, timeout: Duration) -> Result<Option<T>, Denial>
    where
        M: Remote<Reply = Result<T, Denial>>,
    {
        let mut leaders = self.leader.clone();
        let leader = leaders.borrow_and_update().clone();
        let leader =
            leader.ok_or_else(|| Denial::Retry("the cluster has no leader, and may have lost its quorum".into()))?;
        let replaced = async {
            let is_other = |now: &Option<String>| now.as_ref().is_some_and(|now| *now != leader);
            leaders.wait_for(is_other).await.is_ok()
        };
        tokio::select! {
            biased;
            reply = self.transport.ask(&leader, COORDINATOR_PATH, request, timeout) => match reply {
                Ok(reply) => reply.map(Some),
                Err(AskError::NoProc { .. }) => {
                    Err(Denial::Retry(format!("the leader {leader} does not serve these actors yet")))
                }
                Err(AskError::UnknownMessage { .. }) => Ok(None),
                Err(error) => Err(Denial::Retry(error.to_string())),
            },
            true = replaced => Err(Denial::Retry("the leader has changed".into())),
        }
    }
}
