//! A witness: a server that votes and keeps the end of the log, but no state. With it, two full servers survive the
//! loss of either.
//!
//! ```text
//!   n1 wrote up to 5, acknowledged by the witness, and died. n2 has up to 4:
//!   n2 ── vote request ──▶ witness: rejects, n2 lacks 5 ──▶ becomes the leader ── 5 ──▶ n2 ◀── transfer ── witness
//! ```
//! To Raft it is an ordinary voter: it persists what it acknowledges, and never votes for a candidate with a shorter
//! log, so no acknowledged write is lost. It starts no election on its own. It becomes the leader only after rejecting
//! a candidate that lacks entries still in its log, and only until that server has them. If its log does not reach back
//! far enough, there is no leader until a server with everything returns.
//!
//! Must never serve requests as the leader, nor let its empty state replace a real one (`network`, `snapshot`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteResponse;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{HANDOVER_DEADLINE, Inner, ReplicatedStore};
use crate::types::{LogId, TypeConfig};
use crate::{Leadership, ServerId, StartError, Store, StoreConfig, StoreError, StoreStatus, is_witness};

/// A witness purges its log up to the previous snapshot after this many bytes, or after the usual number of entries.
/// Its disk holds at most twice as much.
pub const SNAPSHOT_LOG_BYTES: u64 = 8 * 1024 * 1024;
/// How long it keeps trying to become the leader: longer than the lease of any dead leader.
const CALL_LIFE: Duration = Duration::from_secs(1);
/// The delay between attempts. Each attempt wakes Raft's observers, which triggers the next check.
const TRY_PAUSE: Duration = Duration::from_millis(20);

/// A server that votes but stores no state. A member adds it with [`ReplicatedStore::add_server`].
pub struct Witness(ReplicatedStore);

/// Records that a candidate lacks entries that are in this log.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    at: Instant,
    /// The term at that time. A later term means that an election has started.
    term: u64,
    /// When this witness last asked for votes.
    tried: Option<Instant>,
}

impl Witness {
    /// Opens the directory and starts the witness. `config` must have a witness ID (see [`is_witness`]).
    ///
    /// # Errors
    /// See [`ReplicatedStore::start`].
    pub async fn start(config: StoreConfig) -> Result<Witness, StartError> {
        debug_assert!(is_witness(config.server_id), "a witness needs a witness ID");
        ReplicatedStore::start(config).await.map(Witness)
    }

    /// Its log position and the membership. It stores no keys.
    pub fn status(&self) -> StoreStatus {
        self.0.status()
    }

    /// Subscribes to leadership changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership()
    }

    /// See [`ReplicatedStore::takes_nothing`].
    pub async fn takes_nothing(&self) -> StoreError {
        self.0.takes_nothing().await
    }

    /// See [`ReplicatedStore::crashed`].
    pub async fn crashed(&self) {
        self.0.crashed().await;
    }

    /// For tests, as [`ReplicatedStore::crash`].
    #[doc(hidden)]
    pub async fn crash(&self) {
        self.0.crash().await;
    }

    /// Shuts down cleanly.
    pub async fn shutdown(&self) {
        self.0.shutdown().await;
    }

    /// Stops as if the process had crashed.
    pub async fn abort(&self) {
        self.0.abort().await;
    }
}

impl Inner {
    pub fn is_witness(&self) -> bool {
        is_witness(self.me.id)
    }

    /// Whether a witness of this name belongs to the cluster, as far as this server knows.
    pub fn has_witness(&self, name: &str) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().nodes().any(|(id, peer)| is_witness(*id) && peer.name == name)
    }

    /// Records that a candidate whose log ends at `has` was rejected, if this witness still has the missing entries.
    pub fn heed(&self, has: Option<LogId>, answer: &VoteResponse<TypeConfig>) {
        let lacks_some = !answer.vote_granted && has < answer.last_log_id;
        // Log IDs compare by term first, so a candidate that is not below the purged ID has everything up to it.
        if self.is_witness() && lacks_some && has >= self.log.purged() {
            let term = self.raft.metrics().borrow_watched().current_term;
            let mut called = self.called.lock();
            let tried = called.and_then(|before| before.tried);
            *called = Some(Call { at: Instant::now(), term, tried });
        }
    }

    /// Whether a server has this leader's whole log, which ends with its first entry of this term because a witness
    /// writes nothing.
    fn has_all(&self, id: ServerId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.replication.as_ref().and_then(|all| all.get(&id).copied().flatten());
        last.is_some_and(|last| last.committed_leader_id().term == metrics.current_term)
    }
}

/// Starts an election or transfers leadership, if either is due. Called periodically.
pub async fn check(inner: &Arc<Inner>) {
    let (leads, term) = {
        let metrics = inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.state == ServerState::Leader, metrics.current_term)
    };
    if leads {
        return hand_on(inner);
    }
    let is_due = |call: &&mut Call| {
        let rests = call.tried.is_some_and(|at| at.elapsed() < TRY_PAUSE);
        call.term == term && call.at.elapsed() < CALL_LIFE && !rests
    };
    let tries = inner.called.lock().as_mut().filter(is_due).map(|call| call.tried = Some(Instant::now())).is_some();
    if tries {
        // This has no effect during the last leader's lease. It fails only if Raft has stopped, which the next check
        // detects.
        let _ = inner.raft.trigger().elect(true).await;
    }
}

/// Transfers leadership to a full server as soon as one has everything.
fn hand_on(inner: &Arc<Inner>) {
    if inner.handing_over.load(Ordering::SeqCst) {
        return;
    }
    let Some(heir) = inner.heir().filter(|heir| inner.has_all(*heir)) else { return };
    let inner = inner.clone();
    inner.handing_over.store(true, Ordering::SeqCst);
    tokio::spawn(async move {
        // If this fails, the witness soon steps down (`clock`), and runs again if it is needed.
        let _ = tokio::time::timeout(HANDOVER_DEADLINE, inner.transfer(heir)).await;
        inner.handing_over.store(false, Ordering::SeqCst);
    });
}
