//! What one run of a handler has done besides changing its entity. Nothing of it takes effect before it is committed.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use phalanx_actors::Trace;
use phalanx_transport::{AskError, Packed};
use serde::de::DeserializeOwned;

use super::fingerprint::{combine, hash_bytes};
use super::message::{Address, Cause, Message, Stage, Status};
use super::receipts::Window;
use super::record::Alarms;
use super::{BoxError, ShardStorage};
use crate::client::{Actors, KEY_BYTES_MAX};
use crate::error::{CallError, StateError};
use crate::shard::Site;
use crate::wire::{Origin, Refusal};

tokio::task_local! {
    /// The handler that is being polled. A call finds it here, wherever its reference has come from.
    pub(super) static CURRENT: Arc<Scope>;
}

pub(crate) struct Scope {
    pub(super) site: Arc<Site>,
    pub(super) key: Arc<str>,
    pub(super) occasion: Occasion,
    pub(super) effects: Mutex<Effects>,
}

/// Why a handler runs. Only the attempt differs each time that it runs for one call, send or alarm.
#[derive(Clone)]
pub(super) struct Occasion {
    pub id: u64,
    pub cause: Option<Cause>,
    /// For how long the call may be repeated.
    pub window: Window,
    pub attempt: u32,
}

#[derive(Default)]
pub(super) struct Effects {
    /// All alarms. They are copied at the first change.
    pub alarms: Arc<Alarms>,
    /// Each with its topic. `None` stands for an event that could not be encoded.
    pub events: Vec<(String, Option<Bytes>)>,
    pub messages: Vec<Message>,
    /// The reason for which the handler has declined its message.
    pub declined: Option<String>,
    pub is_deleted: bool,
    /// Whether the handler has handled a send, and so continues work that was accepted before.
    pub continues_work: bool,
    /// Why none of this can be saved.
    pub error: Option<StateError>,
    /// How many calls the handler has made, by a hash of their receiver and type.
    pub calls: HashMap<u64, u64>,
}

impl Effects {
    /// Returns whether the handler has done anything that a save would make permanent.
    pub fn has_any(&self, alarms_before: &Alarms) -> bool {
        self.is_deleted || !self.events.is_empty() || !self.messages.is_empty() || *self.alarms != *alarms_before
    }
}

impl Scope {
    /// Returns the scope of the calling handler, if that is in the cluster of `actors`.
    pub fn of_handler(actors: &Actors) -> Option<Arc<Self>> {
        let scope = CURRENT.try_with(Arc::clone).ok()?;
        scope.site.actors.is_same_node(actors).then_some(scope)
    }

    pub(super) fn storage(&self) -> &ShardStorage {
        ShardStorage::of(&self.site)
    }

    pub(super) fn entity_hash(&self) -> u64 {
        combine(hash_bytes(&self.site.kind.name), hash_bytes(&*self.key))
    }

    pub(super) fn unpack<M: DeserializeOwned>(&self, body: &[u8]) -> Result<M, Refusal> {
        self.site.link.transport.unpack(body).map_err(|error| match error {
            AskError::BadReply { reason, .. } => Refusal::Unreadable(reason),
            other => Refusal::Unreadable(other.to_string()),
        })
    }

    /// Adds a message. If that fails, nothing of the handler is saved, even if it ignores the error.
    pub(super) fn send(&self, to: Address, message: Result<Packed, BoxError>) -> Result<(), CallError> {
        let error = match message {
            _ if to.1.len() > KEY_BYTES_MAX => CallError::KeyTooLong(to.1.len()),
            Err(error) => CallError::BadMessage { actor: to.to_string(), reason: error.to_string() },
            Ok(content) => {
                let storage = self.storage();
                let status = Status {
                    sent_ms: storage.now_ms(),
                    history: Some(storage.history()),
                    trace: Trace::current(),
                    ..Status::default()
                };
                let message = Message { id: storage.new_id(), to, stage: Stage::Sending, content, status };
                self.effects.lock().messages.push(message);
                return Ok(());
            }
        };

        self.effects.lock().error = Some(StateError::Encoding(format!("a message cannot be sent: {error}")));
        Err(error)
    }

    /// Returns the idempotency key and the origin of the handler's next call of this type to this entity.
    pub(super) fn derive_key(&self, to: &str, message: &str, digest: Option<u64>) -> (String, Origin) {
        let series = combine(hash_bytes(to), hash_bytes(message));
        let number = *self.effects.lock().calls.entry(series).and_modify(|count| *count += 1).or_default();

        let Occasion { id, cause, window, .. } = &self.occasion;
        let caller = self.entity_hash();
        let origin = Origin {
            digest,
            is_derived: true,
            cause: cause.clone(),
            window_ms: window.sure_ms,
            is_repeated: false,
            long_window_ms: window.long_ms,
        };
        (format!("{caller:x}.{id:x}.{number}"), origin)
    }
}
