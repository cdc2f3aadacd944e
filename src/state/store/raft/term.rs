//! Writes that are valid in only one term: the decisions of the leader's controllers, scheduler and lease table. Their
//! successors may have decided otherwise by the time such a write arrives.
//!
//! Raft compares the term as it accepts the entry, so the check and the write are atomic. Must never forward such a
//! write.

use std::sync::Arc;

use openraft::errors::RaftError;
use openraft::impls::ProgressResponder;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::raft::{ClientWriteResponse, ClientWriteResult};
use tokio::time::Instant;

use super::{Inner, ReplicatedStore, refused};
use crate::StoreError;
use crate::network::{Proposed, Refusal};
use crate::state::Command;
use crate::types::TypeConfig;

impl ReplicatedStore {
    /// A handle whose writes fail with [`StoreError::Unavailable`] once this server is no longer the leader of `term`.
    #[must_use]
    pub fn in_term(&self, term: u64) -> ReplicatedStore {
        ReplicatedStore { inner: self.inner.clone(), term: Some(term), groups: Arc::default() }
    }
}

impl Inner {
    /// Proposes a command as the leader of this term.
    pub(super) async fn propose_in(
        &self,
        term: u64,
        command: Command,
        deadline: Instant,
    ) -> Result<Proposed, StoreError> {
        let over = || StoreError::Unavailable {
            reason: format!("this write needs the leader of term {term}, which is busy or has been replaced"),
        };
        match tokio::time::timeout_at(deadline, self.propose_here(command, Some(term))).await {
            Ok(Ok(proposed)) => Ok(proposed),
            Ok(Err(Refusal::NotLeader { .. })) => Err(self.refusal().unwrap_or_else(over)),
            Ok(Err(Refusal::Final(error))) => Err(error),
            Ok(Err(Refusal::Undecided)) | Err(_) => Err(self.unknown()),
        }
    }

    /// Submits a command to Raft if this server is the leader of this term.
    pub(super) async fn write_in(
        &self,
        term: u64,
        command: Command,
    ) -> Result<ClientWriteResponse<TypeConfig>, Refusal> {
        let leader = LeaderId { term, node_id: self.me.id };
        let (responder, answer) = ProgressResponder::<TypeConfig, ClientWriteResult<TypeConfig>>::complete_only();
        let taken = self.raft.write(command).with_leader(leader).responder(responder).await;
        taken.map_err(|_| Refusal::Undecided)?;
        match answer.await {
            Ok(answer) => answer.map_err(|error| refused(RaftError::APIError(error))),
            // Raft has stopped.
            Err(_) => Err(Refusal::Undecided),
        }
    }
}
