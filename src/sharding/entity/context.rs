//! [`Context`]: what a handler can do besides changing its entity.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use serde::Serialize;

use super::record::Alarm;
use super::{Entity, EntityRef, ShardStorage};
use crate::client::Actors;
use crate::clock::{from_ms, to_ms};
use crate::shard::Site;
use crate::topics::encode_event;

/// The context of an [`Entity`]'s handler. Alarms, events and a deletion take effect when the entity is saved.
pub struct Context {
    pub(super) site: Arc<Site>,
    pub(super) key: Arc<str>,
    pub(super) alarms: BTreeMap<String, Alarm>,
    pub(super) have_alarms_changed: bool,
    /// Each with its topic. `None` stands for an event that could not be encoded.
    pub(super) events: Vec<(String, Option<Bytes>)>,
    pub(super) is_deleted: bool,
}

impl Context {
    pub(super) fn new(site: Arc<Site>, key: Arc<str>, alarms: BTreeMap<String, Alarm>) -> Self {
        Self { site, key, alarms, have_alarms_changed: false, events: Vec::new(), is_deleted: false }
    }

    /// Returns the entity's key.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the name of the node that runs the entity.
    pub fn node(&self) -> &str {
        self.site.link.transport.node()
    }

    /// Returns the fencing token; see [`Instance::token`](crate::Instance::token).
    pub fn token(&self) -> u64 {
        self.site.shard.token
    }

    /// Returns this node's time of day, by which alarms fire.
    pub fn now(&self) -> SystemTime {
        ShardStorage::of(&self.site).clock.now()
    }

    /// Returns a reference to another entity.
    pub fn get<E: Entity>(&self, key: impl fmt::Display) -> EntityRef<E> {
        self.site.actors.get(key)
    }

    /// Returns the handle for calling any actor.
    pub fn actors(&self) -> &Actors {
        &self.site.actors
    }

    /// Returns the value of this type that was added with [`EntityOptions::resource`](super::EntityOptions::resource).
    pub fn resource<T: 'static>(&self) -> Option<&T> {
        ShardStorage::of(&self.site).kind.options.resources.iter().find_map(|resource| resource.downcast_ref())
    }

    /// Sets an alarm, or moves the one with this name. [`Entity::alarm`] is called at that time or later, at least once,
    /// even if the entity is idle or has moved by then.
    pub fn set_alarm(&mut self, name: impl Into<String>, at: SystemTime) {
        let alarm = Alarm { at_ms: to_ms(at), failures: 0 };
        self.have_alarms_changed |= self.alarms.insert(name.into(), alarm) != Some(alarm);
    }

    /// Removes an alarm. Returns whether it was pending.
    pub fn cancel_alarm(&mut self, name: &str) -> bool {
        let was_pending = self.alarms.remove(name).is_some();
        self.have_alarms_changed |= was_pending;
        was_pending
    }

    /// Returns the time of a pending alarm.
    pub fn alarm(&self, name: &str) -> Option<SystemTime> {
        self.alarms.get(name).map(|alarm| from_ms(alarm.at_ms))
    }

    /// Publishes an event once the entity is saved; see [`Actors::subscribe`]. If the event cannot be encoded or is too
    /// large, that is logged, and the subscribers learn that they have missed it.
    pub fn publish(&mut self, topic: impl Into<String>, event: &impl Serialize) {
        let topic = topic.into();
        let encoded = encode_event(&topic, event).inspect_err(|error| {
            tracing::warn!(actor = self.site.kind.name, key = self.key(), topic, %error, "cannot publish an event");
        });
        self.events.push((topic, encoded.ok()));
    }

    /// Deletes the entity's state and all its alarms when the handler has returned. The next call finds a new entity.
    pub fn delete(&mut self) {
        self.is_deleted = true;
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").field("name", &self.site.kind.name).field("key", &self.key).finish_non_exhaustive()
    }
}
