//! Caches what a token needs to know about the objects that it is bound to.
//!
//! Decoding a pod costs several times as much as the rest of a request. The caller still reads the store each time, and
//! an entry is used only for the revision that it was made of, so a token is revoked as soon as without the cache.

use std::collections::HashMap;
use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::Mutex;

use super::codec;
use phalanx_api::{Status, meta};
use phalanx_store::{KeyValue, Revision};

/// The maximum number of cached objects. When it is reached, the cache is cleared.
const OBJECTS_MAX: usize = 8_192;

/// The identity and the deletion state of an object.
#[derive(Clone)]
pub(super) struct Incarnation {
    pub uid: Arc<str>,
    pub deleted_at: Option<Timestamp>,
}

/// By store key.
#[derive(Default)]
pub(super) struct Incarnations(Mutex<HashMap<Arc<str>, (Revision, Incarnation)>>);

impl Incarnations {
    /// # Errors
    /// The stored object cannot be decoded.
    pub fn of(&self, stored: &KeyValue) -> Result<Incarnation, Status> {
        if let Some((revision, known)) = self.0.lock().get(&stored.key)
            && *revision == stored.mod_revision
        {
            return Ok(known.clone());
        }

        let outline = codec::outline_at(stored, stored.mod_revision)?;
        let found = Incarnation { uid: meta::uid(&outline).into(), deleted_at: meta::deletion_timestamp(&outline) };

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

    fn stored(key: &str, metadata: &str, mod_revision: Revision) -> KeyValue {
        let value = format!(r#"{{"metadata":{{{metadata}}}}}"#).into();
        KeyValue { key: key.into(), value, create_revision: 1, mod_revision, version: 1 }
    }

    #[test]
    fn an_object_is_decoded_once_for_each_revision() {
        let cache = Incarnations::default();
        assert_eq!(&*cache.of(&stored("/a", r#""uid":"first""#, 1)).unwrap().uid, "first");
        assert_eq!(&*cache.of(&stored("/a", "not decoded", 1)).unwrap().uid, "first");

        let deleted = stored("/a", r#""deletionTimestamp":"1970-01-01T00:00:09Z","uid":"first""#, 2);
        assert_eq!(cache.of(&deleted).unwrap().deleted_at, Timestamp::from_second(9).ok());

        let recreated = cache.of(&stored("/a", r#""uid":"second""#, 4)).unwrap();
        assert_eq!((&*recreated.uid, recreated.deleted_at), ("second", None));
    }

    #[test]
    fn the_cache_is_bounded() {
        let cache = Incarnations::default();
        for number in 0..=OBJECTS_MAX {
            cache.of(&stored(&format!("/{number}"), "", 1)).unwrap();
        }
        assert_eq!(cache.0.lock().len(), 1);
    }
}
