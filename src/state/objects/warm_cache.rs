//! A warm cache on followers: objects are decoded in advance, so that a server that becomes leader can start its
//! informers at once.
//!
//! ```text
//!   as a follower:  store ──▶ ReadAhead: the latest state of each object, decoded in small batches
//!   as the leader:  store ──▶ Informer: lists keys and revisions, takes matching objects from ReadAhead,
//!                             and decodes the rest
//! ```
//! The store alone determines an informer's contents, so stale objects are never used: a key's revision has the same
//! value on all servers. Objects that are handed over leave this cache. It must never contact another server.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::cached::Decoded;
use super::followed::{Change, Followed};
use super::typed::{ApiObject, LeanPods, Model, model};
use super::{Registry, codec};
use phalanx_api::Kind;
use phalanx_store::{KeyValue, Revision};

/// The maximum number of cached objects of one kind, which bounds a follower's memory. Informers decode the rest.
pub(super) const OBJECTS_MAX: usize = 250_000;
/// The number of objects decoded in one batch.
const BATCH_OBJECTS: usize = 64;
/// The pause between batches, because replication and clients have priority.
const BATCH_PAUSE: Duration = Duration::from_millis(10);
/// The polling interval. An object that changes several times within it is decoded once.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Decoded objects by store key, each with its revision.
pub(super) type Held = HashMap<Arc<str>, (Revision, Decoded)>;

/// A warm cache for a set of kinds. Clones share their contents.
#[derive(Clone, Default)]
pub struct ReadAhead(Vec<Shelf>);

/// The cache for one kind.
#[derive(Clone)]
struct Shelf {
    model: &'static dyn Model,
    objects: Arc<Mutex<Held>>,
}

impl Shelf {
    fn len(&self) -> usize {
        self.objects.lock().len()
    }

    /// Whether exactly this revision is cached.
    fn has(&self, kv: &KeyValue) -> bool {
        self.objects.lock().get(&kv.key).is_some_and(|(revision, _)| *revision == kv.mod_revision)
    }

    fn put(&self, kind: &Kind, kv: &KeyValue) {
        // The cached state is stale.
        self.remove(&kv.key);
        if self.len() < OBJECTS_MAX
            && let Some(object) = self.model.stored(kind, kv)
        {
            self.objects.lock().insert(Arc::clone(&kv.key), (kv.mod_revision, object));
        }
    }

    fn remove(&self, key: &str) {
        self.objects.lock().remove(key);
    }

    /// Removes all objects that are not in `present`.
    fn keep(&self, present: &HashMap<Arc<str>, Option<KeyValue>>) {
        self.objects.lock().retain(|key, _| present.contains_key(key));
    }
}

/// A kind that is being followed.
struct Reading {
    kind: Arc<Kind>,
    shelf: Shelf,
    followed: Followed,
}

impl ReadAhead {
    /// Adds the type `K` to the cached kinds.
    #[must_use]
    pub fn and<K: ApiObject>(mut self) -> ReadAhead {
        self.0.push(Shelf { model: model::<K>(), objects: Arc::default() });
        self
    }

    /// Adds the pods, for [`Hub::lean_pods`](crate::Hub::lean_pods).
    #[must_use]
    pub fn and_lean_pods(mut self) -> ReadAhead {
        self.0.push(Shelf { model: &LeanPods, objects: Arc::default() });
        self
    }

    /// Loads the local replica, then follows its changes until the future is dropped.
    pub async fn follow(self, registry: Registry) {
        let mut kinds = self.begin(&registry);
        loop {
            poll_changes(&registry, &mut kinds).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Loads the local replica once.
    pub async fn read(&self, registry: &Registry) {
        poll_changes(registry, &mut self.begin(registry)).await;
    }

    /// The number of cached objects.
    pub fn len(&self) -> usize {
        self.0.iter().map(Shelf::len).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes and returns the objects of a type.
    pub(super) fn take(&self, model: &dyn Model) -> Held {
        let shelf = self.0.iter().find(|shelf| shelf.model.id() == model.id());
        shelf.map(|shelf| mem::take(&mut *shelf.objects.lock())).unwrap_or_default()
    }

    fn begin(&self, registry: &Registry) -> Vec<Reading> {
        let reading = |shelf: &Shelf| {
            let (group, version, kind) = shelf.model.name();
            let kind = Arc::clone(registry.kinds().by_kind(group, version, kind)?);
            let followed = Followed::new(codec::prefix(&kind, None));
            Some(Reading { kind, shelf: shelf.clone(), followed })
        };
        self.0.iter().filter_map(reading).collect()
    }
}

/// Applies the changes since the last poll.
async fn poll_changes(registry: &Registry, kinds: &mut [Reading]) {
    for Reading { kind, shelf, followed } in kinds {
        let (is_all, last) = last_states(followed.changes(&*registry.store));
        if is_all {
            shelf.keep(&last);
        }
        let mut read = 0_usize;
        for (key, state) in last {
            match state {
                Some(kv) if shelf.has(&kv) => {}
                Some(kv) => {
                    shelf.put(kind, &kv);
                    read += 1;
                    if read.is_multiple_of(BATCH_OBJECTS) {
                        tokio::time::sleep(BATCH_PAUSE).await;
                    }
                }
                None => shelf.remove(&key),
            }
        }
    }
}

/// Reduces changes to the last state of each object, or `None` if it was deleted. The flag is true if the result is the
/// complete contents.
fn last_states(changes: Vec<Change>) -> (bool, HashMap<Arc<str>, Option<KeyValue>>) {
    let (mut is_all, mut last) = (false, HashMap::new());
    for change in changes {
        match change {
            Change::All(kvs) => {
                is_all = true;
                last = kvs.into_iter().map(|kv| (Arc::clone(&kv.key), Some(kv))).collect();
            }
            Change::Put(kv) => drop(last.insert(Arc::clone(&kv.key), Some(kv))),
            Change::Gone(key) => drop(last.insert(key, None)),
        }
    }
    (is_all, last)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{ConfigMap, Secret};
    use phalanx_api::Kinds;
    use phalanx_store::store_of_one;
    use serde_json::json;

    use super::*;
    use crate::{DeleteOptions, Informer, InformerOptions, WriteOptions};

    #[test]
    fn frequently_changed_object_is_read_at_its_latest_state() {
        let kv = |key: &str, revision| KeyValue {
            key: key.into(),
            value: Default::default(),
            create_revision: 1,
            mod_revision: revision,
            version: 1,
        };
        let (is_all, last) = last_states(vec![
            Change::Put(kv("a", 2)),
            Change::Put(kv("b", 3)),
            Change::Gone("a".into()),
            Change::Put(kv("b", 4)),
        ]);
        assert!(!is_all);
        assert_eq!(last, HashMap::from([("a".into(), None), ("b".into(), Some(kv("b", 4)))]));
        let (is_all, last) = last_states(vec![Change::Put(kv("a", 2)), Change::All(vec![kv("b", 4)])]);
        assert!(is_all);
        assert_eq!(last, HashMap::from([("b".into(), Some(kv("b", 4)))]));
    }

    #[tokio::test]
    async fn informer_reuses_warm_cache_but_discards_stale_entries() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let (maps, options) = (registry.api::<ConfigMap>(), WriteOptions::default());
        for name in ["same", "changed", "gone"] {
            let map = serde_json::from_value(json!({"metadata": {"name": name}, "data": {"is": "old"}})).unwrap();
            maps.create(Some("default"), &map, &options).await.unwrap();
        }
        let ahead = ReadAhead::default().and::<Secret>().and::<ConfigMap>();
        ahead.read(&registry).await;
        let cached = &ahead.0[1].objects;
        let same = cached.lock()["/registry/configmaps/default/same"].1.clone().downcast::<ConfigMap>().unwrap();

        let mut changed = maps.get(Some("default"), "changed").await.unwrap();
        changed.data = Some([("is".to_owned(), "new".to_owned())].into());
        maps.update(&changed, &options).await.unwrap();
        maps.delete(Some("default"), "gone", &DeleteOptions::default()).await.unwrap();
        let (informer, events) =
            Informer::<ConfigMap>::start(&registry.clone().with_read_ahead(ahead.clone()), InformerOptions::default());
        drop(events);
        informer.synced().await;
        assert!(cached.lock().is_empty(), "handed over");
        let data = |name: &str| {
            informer.get(&format!("default/{name}")).map(|map| map.data.clone().unwrap_or_default()["is"].clone())
        };
        assert_eq!((data("same"), data("changed"), data("gone")), (Some("old".into()), Some("new".into()), None));
        assert!(Arc::ptr_eq(&informer.get("default/same").unwrap(), &same), "not decoded again");
        store.shutdown().await;
    }
}
