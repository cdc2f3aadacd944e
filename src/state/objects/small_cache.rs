//! Caches all objects of a small kind in decoded form, for checks that run on every write.
//!
//! There is no background task. Each lookup first polls the local replica for changes, which costs one revision
//! comparison if there are none.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::codec;
use super::followed::{Change, Followed};
use phalanx_api::{Kind, Object};
use phalanx_store::{KeyValue, Store};

/// The objects of one kind.
#[derive(Default)]
pub(super) struct SmallCache(Mutex<State>);

#[derive(Default)]
struct State {
    /// `None` before the first poll.
    range: Option<Followed>,
    /// By store key.
    objects: BTreeMap<Arc<str>, Object>,
    all: Arc<Vec<Object>>,
}

impl SmallCache {
    /// The objects in the local replica, sorted by name, or `None` while they cannot be read. `kind` must be the same
    /// in every call.
    pub fn objects(&self, store: &dyn Store, kind: &Kind) -> Option<Arc<Vec<Object>>> {
        let State { range, objects, all } = &mut *self.0.lock();
        let range = range.get_or_insert_with(|| Followed::new(codec::prefix(kind, None)));
        let changes = range.changes(store);
        if !changes.is_empty() {
            for change in changes {
                match change {
                    Change::All(kvs) => {
                        let read = |kv: &KeyValue| codec::legible(kind, kv).map(|object| (Arc::clone(&kv.key), object));
                        *objects = kvs.iter().filter_map(read).collect();
                    }
                    Change::Put(kv) => match codec::legible(kind, &kv) {
                        Some(object) => drop(objects.insert(kv.key, object)),
                        None => drop(objects.remove(&kv.key)),
                    },
                    Change::Gone(key) => drop(objects.remove(&key)),
                }
            }
            *all = Arc::new(objects.values().cloned().collect());
        }
        range.is_current().then(|| Arc::clone(all))
    }
}
