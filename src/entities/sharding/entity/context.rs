//! [`Context`]: what a handler can do besides changing its entity.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use phalanx_transport::Packed;
use serde::Serialize;

use super::encoding::EncodingError;
use super::fingerprint::{Fingerprint, Ignoring};
use super::message::{Address, shortened};
use super::record::Alarm;
use super::scope::Scope;
use super::{BoxError, Entity, EntityRef, MessageOf};
use crate::client::Actors;
use crate::clock::{from_ms, to_ms};
use crate::error::StateError;
use crate::topics::encode_event;

/// The context of an [`Entity`]'s handler. Alarms, events, sends and a deletion take effect when the entity is saved.
pub struct Context {
    pub(super) scope: Arc<Scope>,
}

impl Context {
    pub(super) fn new(scope: Arc<Scope>) -> Self {
        Self { scope }
    }

    /// Returns the entity's key.
    pub fn key(&self) -> &str {
        &self.scope.key
    }

    /// Returns the name of the node that runs the entity.
    pub fn node(&self) -> &str {
        self.scope.site.link.transport.node()
    }

    /// Returns the fencing token; see [`Instance::token`](crate::Instance::token).
    pub fn token(&self) -> u64 {
        self.scope.site.shard.token
    }

    /// Returns this node's time of day, by which alarms fire.
    pub fn now(&self) -> SystemTime {
        self.scope.storage().clock.now()
    }

    /// Returns 1, plus the number of times that this send or alarm has failed. It is always 1 for a call.
    ///
    /// A run that was cut off, as by a crash, may not be counted. So even attempt 1 can repeat an effect on another system.
    /// A send that times out in the queue of its receiver counts too.
    pub fn attempt(&self) -> u32 {
        self.scope.occasion.attempt
    }

    /// Returns 32 hexadecimal digits that identify this send, alarm or idempotent call, in every attempt and on any node.
    /// Pass it as the idempotency key of a request to another system, with a suffix if the handler makes several.
    pub fn request_id(&self) -> String {
        format!("{:016x}{:016x}", self.scope.entity_hash(), self.scope.occasion.id)
    }

    /// Makes the `Err` that the handler is about to return final, and returns `reason` for use in it.
    ///
    /// The handler's changes are discarded. A [sent](Context::send) message is then not repeated, but returns to its
    /// sender's [`Entity::declined`]. A call gets the reply as usual. A handler that declines without returning `Err`
    /// fails, so use `ok_or_else` and not `ok_or`. Alarms and [`Entity::declined`] cannot decline, and are repeated.
    #[must_use = "return it in an `Err`"]
    pub fn decline<R: fmt::Display>(&self, reason: R) -> R {
        self.scope.effects.lock().declined = Some(shortened(&reason));
        reason
    }

    /// Returns a reference to another entity.
    pub fn get<E: Entity>(&self, key: impl fmt::Display) -> EntityRef<E> {
        self.scope.site.program_actors.get(key)
    }

    /// Returns the handle for calling any actor.
    #[expect(clippy::misnamed_getters, reason = "the shard's own handle stops working with the shard")]
    pub fn actors(&self) -> &Actors {
        &self.scope.site.program_actors
    }

    /// Returns the value of this type that was added with [`EntityOptions::resource`](super::EntityOptions::resource).
    pub fn resource<T: 'static>(&self) -> Option<&T> {
        self.scope.storage().kind.options.resources.iter().find_map(|resource| resource.downcast_ref())
    }

    /// Sets an alarm, or moves the one with this name. [`Entity::alarm`] is called at that time or later, at least once,
    /// even if the entity is idle or has moved by then.
    pub fn set_alarm(&self, name: impl Into<String>, at: SystemTime) {
        let name = name.into();
        let storage = self.scope.storage();
        let mut effects = self.scope.effects.lock();
        if effects.is_deleted {
            let problem = format!("the alarm {name:?} is set after `ctx.delete()`; reset the entity's fields instead");
            effects.error = Some(StateError::Encoding(problem));
        }

        // An alarm that is only moved keeps its id, or the calls of its failed attempts would take effect again.
        let id = effects.alarms.get(&name).map_or_else(|| storage.new_id(), |pending| pending.identified(&name).id);
        Arc::make_mut(&mut effects.alarms).insert(name, Alarm { at_ms: to_ms(at), failures: 0, id, due_ms: 0 });
    }

    /// Removes an alarm. Returns whether it was pending.
    pub fn cancel_alarm(&self, name: &str) -> bool {
        Arc::make_mut(&mut self.scope.effects.lock().alarms).remove(name).is_some()
    }

    /// Returns the time of a pending alarm.
    pub fn alarm(&self, name: &str) -> Option<SystemTime> {
        self.scope.effects.lock().alarms.get(name).map(|alarm| from_ms(alarm.at_ms))
    }

    /// Sends a message to an entity. It is saved with this entity's state, and then takes effect exactly once, after the
    /// messages that this entity has sent there before. Its reply is dropped.
    ///
    /// If the receiver is unavailable or rolls back, the message is repeated with delays of up to a minute. If it is
    /// declined or discarded, or exceeds the [outbox limit](super::EntityOptions::outbox_limit), it returns to
    /// [`Entity::declined`]. If it cannot be encoded, nothing of this handler is saved.
    pub fn send<E: Entity>(&self, key: impl fmt::Display, message: impl MessageOf<E>) {
        // The handler fails after an error.
        let _ = self.scope.send(Address(E::NAME.to_owned(), key.to_string()), self.pack(&message));
    }

    /// Encodes a message and reads it back, since one that is unreadable would hold up all later ones.
    fn pack<E: Entity, M: MessageOf<E>>(&self, message: &M) -> Result<Packed, BoxError> {
        let sent = Fingerprint::of(message, Ignoring::Order)?;
        let packed = Packed::named(M::MESSAGE_NAME, message)?;

        let received: M = self.scope.unpack(packed.body())?;
        if Fingerprint::of(&received, Ignoring::Order)?.hash != sent.hash {
            return Err(EncodingError::Altered.into());
        }
        Ok(packed)
    }

    /// Publishes an event once the entity is saved; see [`Actors::subscribe`]. If the event cannot be encoded or is too
    /// large, that is logged, and the subscribers learn that they have missed it.
    pub fn publish(&self, topic: impl Into<String>, event: &impl Serialize) {
        let topic = topic.into();
        let encoded = encode_event(&topic, event).inspect_err(|error| {
            tracing::warn!(actor = self.scope.site.kind.name, key = self.key(), topic, %error, "cannot publish an event");
        });
        self.scope.effects.lock().events.push((topic, encoded.ok()));
    }

    /// Deletes the entity's state and all its alarms when the handler has returned. The next call finds a new entity.
    /// Its events and the messages that it has sent are still delivered.
    pub fn delete(&mut self) {
        self.scope.effects.lock().is_deleted = true;
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("name", &self.scope.site.kind.name)
            .field("key", &self.scope.key)
            .finish_non_exhaustive()
    }
}
