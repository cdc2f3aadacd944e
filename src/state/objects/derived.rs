//! Caches what a caller derives from objects that it reads again and again, such as the pod of a token.
//!
//! Decoding an object costs far more than reading it. The caller still reads the store each time, and an entry is used
//! only for the revision that it was made of, so a change takes effect as soon as without the cache.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use phalanx_api::Status;
use phalanx_store::{KeyValue, Revision};

/// The maximum number of cached objects. When it is reached, the cache is cleared.
const OBJECTS_MAX: usize = 8_192;

/// One small value for each object, by store key. See [`Api::derive_local`](super::Api::derive_local).
pub struct Derived<T>(Mutex<HashMap<Arc<str>, (Revision, T)>>);

impl<T> Default for Derived<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone> Derived<T> {
    /// Calls `derive` only for a new revision. An error is not cached.
    pub(super) fn of(&self, stored: &KeyValue, derive: impl FnOnce() -> Result<T, Status>) -> Result<T, Status> {
        if let Some((revision, known)) = self.0.lock().get(&stored.key)
            && *revision == stored.mod_revision
        {
            return Ok(known.clone());
        }

        let found = derive()?;

        let mut cached = self.0.lock();
        if cached.len() >= OBJECTS_MAX {
            cached.clear();
        }
        cached.insert(Arc::clone(&stored.key), (stored.mod_revision, found.clone()));
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(key: &str, mod_revision: Revision) -> KeyValue {
        KeyValue { key: key.into(), value: "{}".into(), create_revision: 1, mod_revision, version: 1 }
    }

    #[test]
    fn a_value_is_derived_once_for_each_revision() {
        let cache = Derived::default();
        let of = |key, revision, value| cache.of(&stored(key, revision), || Ok(value)).unwrap();

        assert_eq!(of("/a", 1, "first"), "first");
        assert_eq!(of("/a", 1, "not derived"), "first");
        assert_eq!(of("/b", 1, "other"), "other");
        assert_eq!(of("/a", 2, "changed"), "changed");
    }

    #[test]
    fn a_revision_that_cannot_be_decoded_does_not_get_the_previous_value() {
        let cache = Derived::default();
        cache.of(&stored("/a", 1), || Ok(())).unwrap();

        assert!(cache.of(&stored("/a", 2), || Err(Status::internal("damaged"))).is_err());
    }

    #[test]
    fn the_cache_is_bounded() {
        let cache = Derived::default();
        for number in 0..=OBJECTS_MAX {
            cache.of(&stored(&format!("/{number}"), 1), || Ok(())).unwrap();
        }

        assert_eq!(cache.0.lock().len(), 1);
    }
}
