//! A controller's cache of one kind: the newest version of each object, by owner and namespace, including its own
//! writes.
//!
//! Pure. A controller's writes enter the index at once, before the informer reports them, so that no pass acts on state
//! that the previous pass has changed. This replaces Kubernetes' "expectations". All revisions come from one store, so
//! comparing them shows whether an entry is ahead of or behind the informer. The index is never the source of truth: it
//! is rebuilt from the informer whenever its controller restarts.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;

use super::ownership::{controller_of, key_of, revision_of};
use super::reconcile::Key;
use phalanx_objects::InformerEvent;

/// How long an own write is trusted if the informer does not report it. That normally takes milliseconds, unless the
/// informer had to relist and the object was gone by then.
const AHEAD_MAX: Duration = Duration::from_secs(5);
/// The same while the informer has not reached the write's revision. It is lagging then, and a forgotten object would
/// be created twice.
const BEHIND_MAX: Duration = Duration::from_secs(60);
/// The pause between two searches for expired writes, for each thousand writes that the informer has not reported.
const EXPIRY_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub struct Index<K> {
    objects: HashMap<Key, Arc<K>>,
    /// By the UID of the controlling owner.
    owned: HashMap<String, HashSet<Key>>,
    /// Without a controlling owner, by namespace.
    orphans: HashMap<String, HashSet<Key>>,
    namespaces: HashMap<String, HashSet<Key>>,
    /// The newest revision that the informer has reported.
    seen: u64,
    /// The objects from own writes that the informer has not reported yet.
    ahead: HashMap<Key, Instant>,
    /// The UIDs of own deletions that the informer has not reported yet.
    removed: HashMap<String, Instant>,
    next_expiry: Option<Instant>,
}

impl<K> Default for Index<K> {
    fn default() -> Self {
        Index {
            objects: HashMap::new(),
            owned: HashMap::new(),
            orphans: HashMap::new(),
            namespaces: HashMap::new(),
            seen: 0,
            ahead: HashMap::new(),
            removed: HashMap::new(),
            next_expiry: None,
        }
    }
}

impl<K: Metadata<Ty = ObjectMeta>> Index<K> {
    /// Applies an object from the informer. Returns false if the index already has this or a newer version.
    pub fn applied(&mut self, object: &Arc<K>) -> bool {
        let meta = object.metadata();
        let revision = revision_of(meta);
        self.seen = self.seen.max(revision);
        if self.removed.contains_key(meta.uid.as_deref().unwrap_or_default()) {
            return false;
        }
        let key: Key = key_of(meta).into();
        if let Some(known) = self.objects.get_mut(&key) {
            let known_revision = revision_of(known.metadata());
            if known_revision > revision {
                return false;
            }
            self.ahead.remove(&key);
            if known_revision == revision && revision > 0 {
                // Share the informer's copy instead of keeping the result of an own write.
                *known = Arc::clone(object);
                return false;
            }
        }
        self.insert(key, Arc::clone(object));
        true
    }

    /// Applies a deletion from the informer.
    pub fn deleted(&mut self, object: &K) {
        let meta = object.metadata();
        self.seen = self.seen.max(revision_of(meta));
        self.removed.remove(meta.uid.as_deref().unwrap_or_default());
        self.take_out(meta);
    }

    /// Applies an informer event. Returns the changed or deleted object, unless the event is stale.
    pub fn shown<'a>(&mut self, event: &'a InformerEvent<K>) -> Option<&'a Arc<K>> {
        match event {
            InformerEvent::Applied { new, .. } => self.applied(new).then_some(new),
            InformerEvent::Deleted(old) => {
                self.deleted(old);
                Some(old)
            }
            InformerEvent::Resynced => None,
        }
    }

    /// Applies an informer event for the controller's primary kind, and adds the object's key to `keys`. Returns true
    /// when the initial list is complete.
    pub fn follow(&mut self, event: &InformerEvent<K>, keys: &mut Vec<Key>) -> bool {
        let object = match event {
            InformerEvent::Applied { new, .. } => {
                self.applied(new);
                new
            }
            InformerEvent::Deleted(old) => {
                self.deleted(old);
                old
            }
            InformerEvent::Resynced => return true,
        };
        keys.push(key_of(object.metadata()).into());
        false
    }

    /// Records the result of an own write.
    pub fn wrote(&mut self, object: Arc<K>, now: Instant) {
        let revision = revision_of(object.metadata());
        let key: Key = key_of(object.metadata()).into();
        match self.objects.get(&key) {
            Some(known) if revision_of(known.metadata()) >= revision => return,
            // The informer has passed this revision and does not have the object, so it has been deleted since.
            None if revision <= self.seen => return,
            _ => {}
        }
        self.ahead.insert(Arc::clone(&key), now + AHEAD_MAX);
        self.insert(key, object);
    }

    /// Records an own deletion that removed the object.
    pub fn removed(&mut self, meta: &ObjectMeta, now: Instant) {
        if self.take_out(meta) {
            self.removed.insert(meta.uid.clone().unwrap_or_default(), now + AHEAD_MAX);
        }
    }

    /// Forgets own writes that the informer should have reported long ago.
    pub fn expire(&mut self, now: Instant) {
        // Every pass calls this. Searching a long backlog each time would take the CPU from the lagging informer.
        if self.next_expiry.is_some_and(|next| now < next) {
            return;
        }
        let thousands = u32::try_from((self.ahead.len() + self.removed.len()) / 1_000).unwrap_or(u32::MAX);
        self.next_expiry = (thousands > 0).then(|| now + EXPIRY_PAUSE * thousands);
        self.removed.retain(|_, until| *until > now);
        let is_stale = |key: &Key, until: Instant| {
            let is_passed = self.objects.get(key).is_none_or(|object| revision_of(object.metadata()) <= self.seen);
            until <= now && (is_passed || until + (BEHIND_MAX - AHEAD_MAX) <= now)
        };
        let stale: Vec<Key> =
            self.ahead.iter().filter(|(key, until)| is_stale(key, **until)).map(|(key, _)| Arc::clone(key)).collect();
        for key in stale {
            self.ahead.remove(&key);
            if let Some(object) = self.objects.get(&key).cloned() {
                self.take_out(object.metadata());
            }
        }
    }

    /// Whether the informer has yet to report an own write.
    pub fn is_ahead(&self) -> bool {
        !self.ahead.is_empty() || !self.removed.is_empty()
    }

    pub fn get(&self, key: &str) -> Option<&Arc<K>> {
        self.objects.get(key)
    }

    /// The index's own copy of a key, if it has one, so that a secondary index need not allocate another.
    pub(crate) fn shared_key(&self, key: &str) -> Key {
        self.objects.get_key_value(key).map_or_else(|| key.into(), |(known, _)| Arc::clone(known))
    }

    pub fn is_empty(&self) -> bool {
        self.all().next().is_none()
    }

    pub fn contains(&self, key: &str) -> bool {
        self.objects.contains_key(key)
    }

    pub fn owned_by(&self, uid: &str) -> Vec<Arc<K>> {
        self.some(self.owned.get(uid))
    }

    pub fn orphans_in(&self, namespace: &str) -> Vec<Arc<K>> {
        self.some(self.orphans.get(namespace))
    }

    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        self.some(self.namespaces.get(namespace))
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<K>> {
        self.objects.values()
    }

    fn some(&self, keys: Option<&HashSet<Key>>) -> Vec<Arc<K>> {
        keys.into_iter().flatten().filter_map(|key| self.objects.get(key)).cloned().collect()
    }

    fn insert(&mut self, key: Key, object: Arc<K>) {
        if let Some(known) = self.objects.get_mut(&key)
            && owner_of(known.metadata()) == owner_of(object.metadata())
        {
            *known = object;
            return;
        }
        if let Some(old) = self.objects.remove(&key) {
            self.unlink(&key, old.metadata());
        }
        let meta = object.metadata();
        let namespace = meta.namespace.clone().unwrap_or_default();
        match controller_of(meta) {
            Some(owner) => self.owned.entry(owner.uid.clone()).or_default().insert(Arc::clone(&key)),
            None => self.orphans.entry(namespace.clone()).or_default().insert(Arc::clone(&key)),
        };
        self.namespaces.entry(namespace).or_default().insert(Arc::clone(&key));
        self.objects.insert(key, object);
    }

    /// Removes the object, unless another one with the same name has replaced it.
    fn take_out(&mut self, meta: &ObjectMeta) -> bool {
        let key: Key = key_of(meta).into();
        match self.objects.get(&key) {
            Some(known) if known.metadata().uid == meta.uid => {
                let known = Arc::clone(known);
                self.objects.remove(&key);
                self.ahead.remove(&key);
                self.unlink(&key, known.metadata());
                true
            }
            _ => false,
        }
    }

    fn unlink(&mut self, key: &Key, meta: &ObjectMeta) {
        let namespace = meta.namespace.as_deref().unwrap_or_default();
        match controller_of(meta) {
            Some(owner) => drop_from(&mut self.owned, &owner.uid, key),
            None => drop_from(&mut self.orphans, namespace, key),
        }
        drop_from(&mut self.namespaces, namespace, key);
    }
}

/// The UID of the controlling owner.
fn owner_of(meta: &ObjectMeta) -> Option<&str> {
    controller_of(meta).map(|owner| owner.uid.as_str())
}

fn drop_from(sets: &mut HashMap<String, HashSet<Key>>, of: &str, key: &Key) {
    if let Some(set) = sets.get_mut(of) {
        set.remove(key);
        if set.is_empty() {
            sets.remove(of);
        }
    }
}

/// Adds the key of an object's controller if that is of `kind`. For an orphan, adds the keys of the objects in its
/// namespace that may adopt it.
pub fn concerned<K: Metadata<Ty = ObjectMeta>>(
    all: &Mutex<Index<K>>,
    kind: &str,
    member: &ObjectMeta,
    wants: impl Fn(&K) -> bool,
    keys: &mut Vec<Key>,
) {
    let namespace = member.namespace.as_deref().unwrap_or_default();
    match controller_of(member) {
        Some(owner) if owner.kind == kind => keys.push(format!("{namespace}/{}", owner.name).into()),
        Some(_) => {}
        None => {
            let known = all.lock().in_namespace(namespace);
            let wanting = known.iter().filter(|object| wants(object));
            keys.extend(wanting.map(|object| Key::from(key_of(object.metadata()))));
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;

    fn pod(name: &str, uid: &str, revision: u64, owner: Option<&str>) -> Arc<Pod> {
        let owners: Vec<_> = owner
            .map(|uid| json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": uid, "controller": true}))
            .into_iter()
            .collect();
        let value = json!({"metadata": {
            "name": name, "namespace": "default", "uid": uid, "resourceVersion": revision.to_string(), "ownerReferences": owners,
        }});
        Arc::new(serde_json::from_value(value).unwrap())
    }

    #[test]
    fn a_write_of_ours_is_seen_at_once_and_confirmed_later() {
        let mut index = Index::default();
        let now = Instant::now();
        index.wrote(pod("a", "1", 5, Some("rs")), now);
        assert_eq!(index.owned_by("rs").len(), 1);
        assert!(index.is_ahead());
        let shared = pod("a", "1", 5, Some("rs"));
        assert!(!index.applied(&shared), "nothing new");
        assert!(Arc::ptr_eq(index.get("default/a").unwrap(), &shared), "there is one copy");
        assert!(!index.is_ahead());
        index.expire(now + AHEAD_MAX);
        assert_eq!(index.owned_by("rs").len(), 1);
    }

    #[test]
    fn an_older_version_from_the_informer_does_not_undo_our_write() {
        let mut index = Index::default();
        index.applied(&pod("a", "1", 3, None));
        index.wrote(pod("a", "1", 5, Some("rs")), Instant::now());
        assert!(!index.applied(&pod("a", "1", 4, None)));
        assert_eq!((index.owned_by("rs").len(), index.orphans_in("default").len()), (1, 0));
    }

    #[test]
    fn an_object_created_and_deleted_before_the_write_response_is_not_cached() {
        let mut index = Index::default();
        index.applied(&pod("a", "1", 5, Some("rs")));
        index.deleted(&pod("a", "1", 6, Some("rs")));
        index.wrote(pod("a", "1", 5, Some("rs")), Instant::now());
        assert!(index.owned_by("rs").is_empty());
    }

    #[test]
    fn a_pod_that_we_removed_does_not_come_back_with_an_old_event() {
        let mut index = Index::default();
        let now = Instant::now();
        index.applied(&pod("a", "1", 5, Some("rs")));
        index.removed(pod("a", "1", 8, None).metadata(), now);
        assert!(!index.applied(&pod("a", "1", 7, Some("rs"))));
        assert!(index.owned_by("rs").is_empty());
        index.deleted(&pod("a", "1", 8, Some("rs")));
        assert!(!index.is_ahead());
        assert!(index.applied(&pod("a", "2", 9, Some("rs"))), "another of that name is another");
    }

    #[test]
    fn a_write_that_the_informer_never_shows_is_forgotten() {
        let (mut index, now) = (Index::default(), Instant::now());
        index.wrote(pod("a", "1", 5, Some("rs")), now);
        index.expire(now + AHEAD_MAX);
        assert_eq!(index.owned_by("rs").len(), 1, "the informer is behind, and may show it yet");
        index.applied(&pod("b", "2", 6, None));
        index.expire(now + AHEAD_MAX);
        assert!(index.owned_by("rs").is_empty() && !index.is_ahead());
        index.wrote(pod("c", "3", 7, Some("rs")), now);
        index.expire(now + BEHIND_MAX);
        assert!(index.owned_by("rs").is_empty() && !index.is_ahead());
    }

    #[test]
    fn a_long_backlog_is_not_searched_in_every_pass() {
        let (mut index, now) = (Index::default(), Instant::now());
        (1..=2_000).for_each(|n| index.wrote(pod(&format!("p{n}"), &n.to_string(), n, Some("rs")), now));
        let searched = now + BEHIND_MAX - EXPIRY_PAUSE;
        index.expire(searched);
        index.expire(searched + EXPIRY_PAUSE);
        assert_eq!(index.owned_by("rs").len(), 2_000);
        index.expire(searched + 2 * EXPIRY_PAUSE);
        assert!(!index.is_ahead());
    }

    #[test]
    fn deleting_an_old_object_keeps_a_new_one_with_the_same_name() {
        let mut index = Index::default();
        index.applied(&pod("a", "2", 9, None));
        index.deleted(&pod("a", "1", 8, None));
        assert!(index.contains("default/a"));
    }
}
