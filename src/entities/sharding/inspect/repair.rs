//! An operator's repairs, from the server to the entity's queue. `entity::repair` applies them.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{InspectError, Inspector, REPORT_TIMEOUT, STATE_TIMEOUT, WorkId, check_server};
use crate::admission::handle;
use crate::client::KEY_BYTES_MAX;
use crate::error::StateError;
use crate::host::Shared;
use crate::ticket::{Ticket, Work};
use crate::wire::{Refusal, requests};

/// What [`Inspector::repair`] does with a send or an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Repair {
    /// Makes the next attempt now, also of work that was set aside for ending its process. A send keeps its place in the
    /// order, and an alarm never fires before its time.
    Retry,
    /// Also releases a send that is held after a restore, whose receiver may then handle it a second time.
    ForceRetry,
    /// Removes an alarm. A send returns to its sender's [`declined`](crate::Entity::declined), once the receiver has
    /// confirmed that it has not handled the message and never will.
    Discard,
    /// Removes an alarm or a send at once. The sender is not notified, and the receiver may have handled the message.
    ForceDiscard,
}

impl Inspector {
    /// Retries or discards a send or an alarm of the entity that [`Inspector::pending`] lists it for. It returns when the
    /// decision is saved, and does not wait for the next attempt.
    ///
    /// # Errors
    /// [`InspectError::NotPending`] if the work has ended. After [`InspectError::Unavailable`], the repair may have been
    /// applied, and can be repeated.
    pub async fn repair(&self, name: &str, key: &str, id: WorkId, repair: Repair) -> Result<(), InspectError> {
        // A send is set aside by its receiver. That may be unreachable, which must not prevent the retry.
        if matches!(repair, Repair::Retry | Repair::ForceRetry)
            && let Some((name, key)) = self.intervene(name, key, Intervention::Release(id)).await?.receiver
        {
            let _ = timeout(REPORT_TIMEOUT, self.intervene(&name, &key, Intervention::Release(id))).await;
        }

        self.intervene(name, key, Intervention::Repair(id, repair)).await.map(drop)
    }

    /// Replaces the state of an entity, if it still has the [`revision`](super::Saved::revision) that was read. Its alarms,
    /// sends and receipts stay. `state` is MessagePack of the [`version`](super::Saved::version) that was read.
    ///
    /// # Errors
    /// [`InspectError::Changed`] if the state has another revision. [`InspectError::Invalid`] if the new state exceeds the
    /// entity's limit, adds a field that its code does not know, or cannot be loaded by that code.
    pub async fn replace(&self, name: &str, key: &str, revision: &str, state: Bytes) -> Result<(), InspectError> {
        self.intervene(name, key, Intervention::Replace { revision: revision.to_owned(), state }).await.map(drop)
    }

    async fn intervene(&self, name: &str, key: &str, intervention: Intervention) -> Result<Repaired, InspectError> {
        if key.len() > KEY_BYTES_MAX {
            return Err(InspectError::Invalid(format!("no key is longer than {KEY_BYTES_MAX} bytes")));
        }

        let placed = self.find(name, None).await?;
        let node = placed.node(&placed.shard_of(key)).ok_or_else(|| {
            InspectError::Unavailable(format!("no node runs the entity {name} {key:?}; start one that has its code"))
        })?;

        let request = Intervene { kind: placed.kind.clone(), key: key.to_owned(), intervention };
        self.ask(node, &request, STATE_TIMEOUT).await?.map_err(|error| match error {
            RepairError::NotPending(id) => InspectError::NotPending { name: name.into(), key: key.into(), id },
            RepairError::Changed => InspectError::Changed { name: name.into(), key: key.into() },
            invalid => InspectError::Invalid(format!("cannot repair the entity {name} {key:?}: {invalid}")),
        })
    }
}

pub(super) fn serve(host: &Arc<Shared>) {
    handle(host, |host, peer, Intervene { kind, key, intervention }| async move {
        check_server(&host, &peer)?;
        let shard = host.shard(kind, &key)?;
        if shard.site.storage.is_none() {
            return Ok(Err(RepairError::NoEntity));
        }

        let (ticket, answer) = Ticket::awaited(None);
        shard.submit(&key, false, (ticket, Work::Repair(Box::new(intervention))))?;
        let reply = answer.await?;
        rmp_serde::from_slice(&reply).map_err(|error| Refusal::BadReply(error.to_string()))
    });
}

#[derive(Serialize, Deserialize)]
struct Intervene {
    kind: String,
    key: String,
    intervention: Intervention,
}

requests!(Intervene => Result<Result<Repaired, RepairError>, Refusal>);

/// One turn of an entity on behalf of an operator.
#[derive(Serialize, Deserialize)]
pub(crate) enum Intervention {
    /// Allows one more attempt of this work, if the entity has set it aside.
    Release(WorkId),
    Repair(WorkId, Repair),
    Replace {
        revision: String,
        state: Bytes,
    },
}

/// The result of an [`Intervention`].
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Repaired {
    /// After a sender's release, the name and the key of the entity that must release the message too.
    pub receiver: Option<(String, String)>,
}

/// Why an [`Intervention`] has changed nothing.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum RepairError {
    #[error("{0} is not pending")]
    NotPending(WorkId),
    #[error("its state has changed")]
    Changed,
    #[error("its code does not implement `Entity`, so its state can only be read or deleted")]
    NoEntity,
    #[error("the alarm is not due yet, and never fires early; wait, or discard it")]
    NotDue,
    #[error("the send is declined already; fix the sender's `declined` and retry it, or discard it by force")]
    Declined,
    #[error("the new state is not exactly one MessagePack value")]
    Malformed,
    #[error("its code cannot load the new state: {0}")]
    Unloadable(String),
    #[error("its code does not know the field {0} of the new state; correct or remove it")]
    UnknownField(String),
    #[error(transparent)]
    TooLarge(StateError),
}
