//! Objects that are read before anybody needs them: a server that may come to lead has them at hand, decoded, and begins in a moment.
//!
//! ```text
//!   another server leads:  store ──▶ ReadAhead, in small turns, each object by its last state
//!   this one leads:        store ──▶ Informer: what is there, and at which revision; from ReadAhead what has that revision, decoded anew the rest
//! ```
//! What an informer holds is decided by the store alone, so nothing old is ever believed: a revision of a key has one value, on all servers. What is
//! handed over is here no more. Must never ask another server.

use std::collections::HashMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::cached::Decoded;
use super::followed::{Change, Followed};
use super::typed::{ApiObject, Model, model};
use super::{Registry, codec};
use phalanx_api::Kind;
use phalanx_store::{KeyValue, Revision};

/// Most objects of a kind that are held, so that a server that only follows has memory left. The others are read by whoever needs them.
pub(super) const OBJECTS_MAX: usize = 250_000;
/// Objects that are decoded in one turn.
const TURN_OBJECTS: usize = 64;
/// Between two turns: following the leader, and clients, come first.
const REST: Duration = Duration::from_millis(10);
/// Between two looks at what has changed. What changes often is read once.
const LOOK: Duration = Duration::from_secs(1);

/// Decoded objects by their keys in the store, each with the revision that it was read at.
pub(super) type Held = HashMap<Arc<str>, (Revision, Decoded)>;

/// Some kinds whose objects are held. Clones hold the same.
#[derive(Clone, Default)]
pub struct ReadAhead(Vec<Shelf>);

/// One kind.
#[derive(Clone)]
struct Shelf {
    model: &'static dyn Model,
    objects: Arc<Mutex<Held>>,
}

impl Shelf {
    fn len(&self) -> usize {
        self.objects.lock().len()
    }

    /// Whether it is held in this very state.
    fn has(&self, kv: &KeyValue) -> bool {
        self.objects.lock().get(&kv.key).is_some_and(|(revision, _)| *revision == kv.mod_revision)
    }

    fn put(&self, kind: &Kind, kv: &KeyValue) {
        // What was held of it is old.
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

    /// Forgets what is not among these.
    fn keep(&self, present: &HashMap<Arc<str>, Option<KeyValue>>) {
        self.objects.lock().retain(|key, _| present.contains_key(key));
    }
}

/// A kind that is being read.
struct Reading {
    kind: Arc<Kind>,
    shelf: Shelf,
    followed: Followed,
}

impl ReadAhead {
    /// With the objects of this type, too.
    #[must_use]
    pub fn and<K: ApiObject>(mut self) -> ReadAhead {
        self.0.push(Shelf { model: model::<K>(), objects: Arc::default() });
        self
    }

    /// Reads what this server has, and then what changes, for as long as it is polled.
    pub async fn follow(self, registry: Registry) {
        let mut kinds = self.begin(&registry);
        loop {
            look(&registry, &mut kinds).await;
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Reads once what this server has.
    pub async fn read(&self, registry: &Registry) {
        look(registry, &mut self.begin(registry)).await;
    }

    /// How many objects are held.
    pub fn len(&self) -> usize {
        self.0.iter().map(Shelf::len).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Hands over the objects of a type.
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

/// Takes in what has changed since the last look.
async fn look(registry: &Registry, kinds: &mut [Reading]) {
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
                    if read.is_multiple_of(TURN_OBJECTS) {
                        tokio::time::sleep(REST).await;
                    }
                }
                None => shelf.remove(&key),
            }
        }
    }
}

/// What has to be read of all that has happened: the last state of each object, `None` where it is gone. And whether these are all there are.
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
    fn of_what_changes_often_the_last_state_is_read() {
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
    async fn an_informer_takes_what_is_at_hand_and_believes_nothing_old() {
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
        let at_hand = &ahead.0[1].objects;
        let same = at_hand.lock()["/registry/configmaps/default/same"].1.clone().downcast::<ConfigMap>().unwrap();

        let mut changed = maps.get(Some("default"), "changed").await.unwrap();
        changed.data = Some([("is".to_owned(), "new".to_owned())].into());
        maps.update(&changed, &options).await.unwrap();
        maps.delete(Some("default"), "gone", &DeleteOptions::default()).await.unwrap();
        let (informer, events) =
            Informer::<ConfigMap>::start(&registry.clone().with_read_ahead(ahead.clone()), InformerOptions::default());
        drop(events);
        informer.synced().await;
        assert!(at_hand.lock().is_empty(), "handed over");
        let data = |name: &str| {
            informer.get(&format!("default/{name}")).map(|map| map.data.clone().unwrap_or_default()["is"].clone())
        };
        assert_eq!((data("same"), data("changed"), data("gone")), (Some("old".into()), Some("new".into()), None));
        assert!(Arc::ptr_eq(&informer.get("default/same").unwrap(), &same), "not decoded again");
        store.shutdown().await;
    }
}
