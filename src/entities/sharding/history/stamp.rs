//! A request between entities is admitted only while its sender, its receiver and their histories are current.
//!
//! A pipe and an entity's queue keep their order. So a copy could arrive after its own retry, when the receipt may be
//! gone, only from an earlier owner of the sender, at a later owner of the receiver, or through an earlier pipe. The
//! tokens exclude the first two, and [`PipeOrder`](crate::pipe::order::PipeOrder) the third.
//!
//! Two histories have different storages if each was still current after the other had begun. So when they first meet,
//! the request is refused until both nodes have probed.

use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::monitor::{Bound, Monitor};
use crate::host::Shared;
use crate::storage::StorageError;
use crate::wire::{Refusal, ShardToken};

/// Ties a running shard to the one history in which it uses its storage.
pub(crate) struct Binding {
    shard: ShardToken,
    pub monitor: Arc<Monitor>,
    bound: OnceLock<Bound>,
    has_bound: CancellationToken,
}

/// Who has made a request, and for whom.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Stamp {
    sender: ShardToken,
    receiver_token: u64,
    /// `None` if the sender's storage never goes back in time.
    history: Option<u64>,
    /// The histories that the sender's does not precede.
    confirmed: Vec<u64>,
}

impl Binding {
    pub fn new(shard: ShardToken, monitor: Arc<Monitor>) -> Self {
        Self { shard, monitor, bound: OnceLock::new(), has_bound: CancellationToken::new() }
    }

    /// Returns the storage within the shard's history, which is the current one at the first success.
    pub fn bound(&self) -> Result<&Bound, StorageError> {
        if self.bound.get().is_none()
            && let Some(current) = self.monitor.current()
        {
            self.bound.get_or_init(|| current);
            self.has_bound.cancel();
        }

        let bound = self.bound.get().ok_or_else(|| {
            let error = self.monitor.probe_error();
            let lasting = error.filter(|error| matches!(error, StorageError::Failed(_) | StorageError::Unavailable(_)));
            lasting.unwrap_or_else(|| StorageError::Unavailable("it has not answered yet".into()))
        })?;
        bound.period.error().map_or(Ok(bound), |error| Err(error.clone()))
    }

    /// Returns the id that the storage has given to the shard's history.
    pub fn history(&self) -> Option<u64> {
        self.bound.get()?.period.id
    }

    /// Returns why the shard's history has ended, if it has.
    pub fn error(&self) -> Option<&StorageError> {
        self.bound.get()?.period.error()
    }

    /// Waits until the shard's history has ended. Returns why.
    pub async fn ended(&self) -> StorageError {
        loop {
            match self.bound.get() {
                Some(bound) => return bound.period.ended().await,
                None => self.has_bound.cancelled().await,
            }
        }
    }

    /// Ends the history if the storage says that it is over.
    pub fn note_error(&self, error: &StorageError) {
        if let (StorageError::Rewound(reason), Some(bound)) = (error, self.bound.get()) {
            bound.period.end(reason);
            self.monitor.probe_soon();
        }
    }

    /// Returns whether the shard's history is known not to precede `other`. If not, the next probe decides.
    pub fn meet(&self, other: u64) -> bool {
        let is_confirmed = self.bound.get().is_some_and(|bound| bound.period.meet(other));
        if !is_confirmed {
            self.monitor.probe_soon();
        }
        is_confirmed
    }

    /// Returns the stamp for a request of this shard.
    pub fn stamp(&self, receiver_token: u64) -> Result<Stamp, StorageError> {
        let period = &self.bound()?.period;
        Ok(Stamp { sender: self.shard.clone(), receiver_token, history: period.id, confirmed: period.confirmed() })
    }

    /// Checks the stamp of a request from the node `from` to this shard.
    pub fn admit(&self, host: &Shared, from: &str, stamp: &Stamp) -> Result<(), Refusal> {
        let ShardToken { kind, number, token } = &stamp.sender;
        let table = host.actors.table();
        let owner = table.shards.get(kind).and_then(|shards| shards.get(usize::from(*number))?.as_ref());
        let is_owner = owner.is_some_and(|owner| owner.token == *token && owner.node == from);
        if !is_owner || stamp.receiver_token != self.shard.token {
            return Err(Refusal::Unconfirmed(None));
        }

        let Some(theirs) = stamp.history else { return Ok(()) };
        let bound = self.bound().map_err(|error| Refusal::Retry(error.to_string()))?;
        let Some(own) = bound.period.id.filter(|own| *own != theirs) else { return Ok(()) };

        // While a database has two primaries, both of its histories pass their probes.
        let senders_here = host.monitors.get(kind).and_then(|monitor| monitor.current());
        let is_same_storage = senders_here.is_some_and(|current| current.period.id == Some(own));
        if self.meet(theirs) && stamp.confirmed.contains(&own) && !is_same_storage {
            return Ok(());
        }
        Err(Refusal::Unconfirmed(Some(own)))
    }
}
