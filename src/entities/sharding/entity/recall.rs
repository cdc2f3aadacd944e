//! How a turn finds out whether its message was handled before, and remembers that it has been.

use bytes::Bytes;

use super::archive::Lookups;
use super::receipts::{RECEIPT_KEPT_MS, Receipt, Window};
use super::turns::{Incoming, Loaded};
use crate::storage::RECEIPTS_FOUND_MAX;
use crate::ticket::{Envelope, Work};
use crate::wire::{Origin, Outcome, Refusal};

impl Loaded {
    pub(super) fn window_of(&self, Envelope { idempotency_key, origin, .. }: &Envelope) -> Window {
        if origin.is_derived {
            return Window { sure_ms: origin.window_ms, long_ms: origin.long_window_ms };
        }
        Window::of_call(self.committer.storage().kind.options.idempotency_window, idempotency_key.is_some())
    }

    /// Returns whether only the archive can tell if this call was handled before.
    pub(super) fn needs_lookup(&self, envelope: &Envelope) -> bool {
        let is_open = |id: String| !self.lookups.knows(&id) && self.find_recent(&id, &envelope.origin).is_none();
        self.window_of(envelope).long_ms > 0
            && id_of_call(envelope).is_some_and(is_open)
            && self.committer.storage().has_archive()
    }

    /// Reads the archive for a call. The calls behind it share that read, as they share its save.
    pub(super) async fn look_up(&mut self, envelope: &Envelope) -> Result<(), Refusal> {
        let committer = &self.committer;
        let upcoming = committer.shard.gate.lock().upcoming(&committer.key, RECEIPTS_FOUND_MAX - 1);
        let others = upcoming.iter().filter_map(|call| match &call.work {
            Work::Message(envelope) => id_of_call(envelope),
            _ => None,
        });
        let ids = id_of_call(envelope).into_iter().chain(others).collect();

        self.lookups = Lookups::load(committer.storage(), &committer.key, ids).await.map_err(Refusal::of_read)?;
        Ok(())
    }

    /// Returns the receipt of a message that was handled before. Otherwise ensures that there is room for one.
    pub(super) async fn recall(&mut self, incoming: &Incoming<'_>) -> Result<Option<Receipt>, Refusal> {
        let Some(id) = &incoming.id else { return Ok(None) };

        let archived = || self.lookups.find(id).filter(|receipt| !receipt.has_expired(self.now_ms()));
        if let Some(receipt) = self.find_recent(id, incoming.origin).or_else(archived).cloned() {
            // Its audit must not come before the last copy of the message that is still on its way.
            if incoming.origin.cause.is_some() {
                let until_ms = receipt.until_ms.max(self.now_ms() + RECEIPT_KEPT_MS);
                self.committer.change().add_receipt(Receipt { until_ms, ..receipt.clone() });
            }
            return Ok(Some(receipt));
        }

        if self.committer.ledger.receipts.is_full() {
            // A write drops the receipts that have expired.
            self.committer.change();
            self.committer.flush().await?;
        }
        if self.committer.ledger.receipts.is_full() {
            return Err(Refusal::Busy("it has had too many idempotent calls within five minutes".into()));
        }
        Ok(None)
    }

    pub(super) fn remember(&mut self, incoming: Incoming<'_>, reply: Option<Bytes>) {
        let Incoming { id: Some(id), origin, window, foreign_sent_ms: sent_ms, .. } = incoming else { return };
        let (until_ms, expiry_ms) = window.ends_ms(self.now_ms());
        let reply = reply.filter(|reply| reply.len() <= self.committer.ledger.receipts.reply_bytes_max());

        let Origin { digest, cause, .. } = origin.clone();
        let receipt = Receipt { id, until_ms, expiry_ms, is_archived: false, reply, digest, cause, sent_ms };
        self.committer.change().add_receipt(receipt);
    }

    fn find_recent(&self, id: &str, origin: &Origin) -> Option<&Receipt> {
        // Once the outer call's key may be used again, the keys that are derived from it must be free too.
        let is_strict = origin.is_derived && origin.cause.is_none();
        self.committer.ledger.receipts.find(id).filter(|receipt| !is_strict || !receipt.has_expired(self.now_ms()))
    }
}

/// Returns the id of a call's receipt, if it has an idempotency key.
pub(super) fn id_of_call(envelope: &Envelope) -> Option<String> {
    envelope.idempotency_key.as_ref().map(|key| format!("{}/{key}", envelope.message.name()))
}

pub(super) fn repeated_reply(receipt: Receipt, origin: &Origin) -> Outcome {
    if receipt.digest.zip(origin.digest).is_some_and(|(first, repeated)| first != repeated) {
        return Err(Refusal::Unreadable(if origin.is_derived {
            "an earlier run of the calling handler has sent other content; use `ctx.send`, or `repeatable`".into()
        } else {
            "its idempotency key was used for another request; use a new key for each request".into()
        }));
    }
    receipt.reply.ok_or_else(|| Refusal::BadReply("it was handled before, and its reply was too large to keep".into()))
}
