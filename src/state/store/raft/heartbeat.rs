//! Answers the leader's heartbeats immediately, regardless of disk latency.
//!
//! Raft's own response queues behind commands that wait for the disk, such as the purge after a received snapshot. If
//! that takes longer than the leader timeout, the leader would lose its quorum and grant no leases, and exclusive pods
//! would stop everywhere. A server is a follower even before its disk has caught up.
//!
//! Must never confirm an entry that is not on disk, because the leader would count it as replicated. An append without
//! entries may also be a probe for an entry.

use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::sync::oneshot;

use super::Inner;
use crate::types::TypeConfig;

impl Inner {
    /// Handles an append without entries.
    pub async fn heard(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, RaftError<TypeConfig>> {
        let (vote, last) = (request.vote, request.prev_log_id);
        let answer = self.raft.append_entries(request);
        // Raft processes messages in order, so this runs after the append.
        let follows = async {
            let (result_tx, result_rx) = oneshot::channel();
            let ask = self.raft.external_request(move |state| {
                // The receiver is gone if Raft responded first, as it usually does.
                let _ = result_tx.send(*state.vote_ref() == vote);
            });
            ask.await.ok()?;
            result_rx.await.ok()
        };
        tokio::pin!(answer);
        tokio::select! {
            biased;
            answer = &mut answer => return answer,
            follows = follows => {
                // An entry of this leader cannot be truncated while this server follows it.
                let is_kept = |last| self.log.has_kept(last) && *last.committed_leader_id() == vote.leader_id;
                if follows == Some(true) && last.is_some_and(is_kept) {
                    return Ok(Ok(last));
                }
            }
        }
        answer.await
    }
}
