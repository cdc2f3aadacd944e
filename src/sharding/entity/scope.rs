//! What one run of a handler has done besides changing its entity. Nothing of it takes effect before it is committed.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use phalanx_transport::Packed;

use super::ShardStorage;
use super::fingerprint::{combine, hash_bytes};
use super::letters::{Address, Cause, Letter};
use super::record::Alarms;
use crate::client::{Actors, KEY_BYTES_MAX};
use crate::error::{CallError, StateError};
use crate::shard::Site;
use crate::wire::Origin;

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

/// Why a handler runs. It is the same each time that it runs for one call, letter or alarm.
pub(super) struct Occasion {
    pub id: u64,
    pub cause: Option<Cause>,
    /// For how long the call may be repeated.
    pub window_ms: u64,
}

#[derive(Default)]
pub(super) struct Effects {
    /// All alarms. They are copied at the first change.
    pub alarms: Arc<Alarms>,
    /// Each with its topic. `None` stands for an event that could not be encoded.
    pub events: Vec<(String, Option<Bytes>)>,
    pub letters: Vec<(Address, Letter)>,
    pub is_deleted: bool,
    /// Why none of this can be saved.
    pub error: Option<StateError>,
    /// How many calls the handler has made, by a hash of their receiver and type.
    pub calls: HashMap<u64, u64>,
}

impl Scope {
    /// Returns the scope of the calling handler, if that is a transaction in the cluster of `actors`.
    pub fn of_transaction(actors: &Actors) -> Option<Arc<Self>> {
        let scope = CURRENT.try_with(Arc::clone).ok()?;
        (scope.storage().kind.is_transactional && scope.site.actors.is_same_node(actors)).then_some(scope)
    }

    pub(super) fn storage(&self) -> &ShardStorage {
        ShardStorage::of(&self.site)
    }

    pub(super) fn send(&self, to: Address, message: Packed) -> Result<(), CallError> {
        if to.1.len() > KEY_BYTES_MAX {
            return Err(CallError::KeyTooLong(to.1.len()));
        }

        self.effects.lock().letters.push((to, Letter(self.storage().new_id(), message)));
        Ok(())
    }

    /// Returns the idempotency key and the origin of the handler's next call of this type to this entity.
    pub(super) fn derive_key(&self, to: &str, message: &str, digest: Option<u64>) -> (String, Origin) {
        let series = combine(hash_bytes(to), hash_bytes(message));
        let number = *self.effects.lock().calls.entry(series).and_modify(|count| *count += 1).or_default();

        let Occasion { id, cause, window_ms } = &self.occasion;
        let caller = combine(hash_bytes(&self.site.kind.name), hash_bytes(&*self.key));
        let origin =
            Origin { digest, is_derived: true, cause: cause.clone(), window_ms: *window_ms, is_repeated: false };
        (format!("{caller:x}.{id:x}.{number}"), origin)
    }
}
