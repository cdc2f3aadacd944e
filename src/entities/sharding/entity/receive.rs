//! The turn in which an entity gets a batch of sent messages. A receipt makes each decision final.

use std::time::Duration;

use phalanx_actors::Trace;
use phalanx_transport::Packed;
use tokio::time::Instant;

use super::message::{Acknowledgment, Batch, Cause, Stage, Status, shortened};
use super::receipts::Window;
use super::turns::{Incoming, Loaded, Verdict};
use super::{DeclineReason, Declined};
use crate::records::encode;
use crate::wire::{Origin, Outcome, Refusal};

/// After this long, the rest of a batch waits for the calls that have arrived meanwhile.
const BATCH_TIME_MAX: Duration = Duration::from_millis(50);

/// How the id of a receipt begins: for a message that was handled, declined, or taken back by its sender.
pub(super) const HANDLED: char = '/';
const DECLINED: char = '!';
pub(super) const RETURNED: char = '?';

/// Why a message has not taken effect.
#[derive(Debug, thiserror::Error)]
enum NotAccepted {
    #[error(transparent)]
    Declined(DeclineReason),
    #[error("its handler has returned {0}")]
    RolledBack(rmpv::Value),
    #[error(
        "the sender's storage may have been restored, and the receiver no longer knows whether it has handled this message; \
         force a retry if it has not, and otherwise a discard"
    )]
    InDoubt,
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl Loaded {
    pub(super) async fn receive(&mut self, stage: Stage, batch: &Packed) -> Outcome {
        let batch = self.committer.shard.site.link.transport.unpack(batch.body());
        let batch: Batch = batch.map_err(|error| Refusal::Unreadable(error.to_string()))?;

        let begun = Instant::now();
        let mut reply = Acknowledgment::default();
        for (message, status) in batch.messages.iter().zip(&batch.statuses) {
            if let Err(error) = Trace::replace_async(status.trace, self.accept(stage, &batch, message, status)).await {
                reply.problem = Some(shortened(&error));
                match error {
                    NotAccepted::Declined(reason) => reply.declined = Some(reason),
                    NotAccepted::Refused(Refusal::Retry(_)) => reply.problem = None,
                    NotAccepted::RolledBack(_)
                    | NotAccepted::Refused(Refusal::Exited(_) | Refusal::NotSaved(_) | Refusal::BadReply(_)) => {
                        reply.has_run = true;
                    }
                    NotAccepted::InDoubt | NotAccepted::Refused(_) => {}
                }
                break;
            }

            reply.count += 1;
            self.committer.clear_suspect();
            if !self.committer.can_wait() {
                self.committer.flush().await?;
            }
            if begun.elapsed() >= BATCH_TIME_MAX || !self.committer.shard.site.may_run() {
                break;
            }
        }
        Ok(encode(&reply))
    }

    async fn accept(
        &mut self,
        stage: Stage,
        batch: &Batch,
        (id, content): &(u64, Packed),
        status: &Status,
    ) -> Result<(), NotAccepted> {
        let is_returned = stage == Stage::Declined;
        let sender = if is_returned { self.committer.address() } else { batch.from.clone() };
        let origin = Origin { cause: Some(Cause(sender, *id)), is_repeated: batch.failures > 0, ..Origin::default() };
        let is_foreign = batch.history.is_some_and(|history| history != self.committer.storage().history());
        let returned = is_returned.then(|| Declined {
            to: batch.from.clone(),
            content: content.clone(),
            reason: status.reason.clone().unwrap_or_else(DeclineReason::unknown),
            transport: self.committer.shard.site.link.transport.clone(),
        });
        let incoming = |prefix: char| Incoming {
            message: content,
            returned: returned.as_ref(),
            id: Some(receipt_id(prefix, *id)),
            origin: &origin,
            window: Window::OF_WORK,
            attempt: status.attempts.saturating_add(1),
            foreign_sent_ms: is_foreign.then_some(status.sent_ms),
        };

        let message = incoming(if is_returned { RETURNED } else { HANDLED });
        if self.recall(&message).await?.is_some() {
            return Ok(());
        }
        if !is_returned && let Some(receipt) = self.recall(&incoming(DECLINED)).await? {
            let reason = receipt.reply.and_then(|reason| rmp_serde::from_slice(&reason).ok());
            return Err(NotAccepted::Declined(reason.unwrap_or_else(DeclineReason::unknown)));
        }

        // Within one storage, a restore that brings a message back also undoes its effect or brings its receipt back.
        let may_be_restored = is_foreign && status.history.is_some() && status.history != batch.history;
        if may_be_restored && self.committer.ledger.receipts.forgotten_ms >= Some(status.sent_ms) {
            return Err(NotAccepted::InDoubt);
        }

        let result = match stage {
            Stage::Withdrawing => Err(NotAccepted::Declined(DeclineReason::Discarded)),
            Stage::Sending | Stage::Declined => self.decide(&message).await,
        };
        match &result {
            Ok(()) => self.remember(message, None),
            Err(NotAccepted::Declined(reason)) => self.remember(incoming(DECLINED), Some(encode(reason))),
            Err(_) => {}
        }
        result
    }

    async fn decide(&mut self, message: &Incoming<'_>) -> Result<(), NotAccepted> {
        let handled = self.handle(message).await?;
        match handled.verdict {
            Verdict::Committed { .. } => Ok(()),
            Verdict::Declined(reason) => Err(NotAccepted::Declined(DeclineReason::Receiver(reason))),
            Verdict::RolledBack => {
                let reply = rmpv::decode::read_value(&mut &*handled.outcome?);
                Err(NotAccepted::RolledBack(reply.unwrap_or(rmpv::Value::Nil)))
            }
        }
    }
}

pub(super) fn receipt_id(prefix: char, message: u64) -> String {
    format!("{prefix}{message:x}")
}
