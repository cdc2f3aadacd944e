//! An informer's cache: for each object, the stored text and optionally the object decoded from it.
//!
//! ```text
//!   few objects:   all stay decoded
//!   many objects:  only recently used objects, and objects that are referenced elsewhere, stay decoded;
//!                  the others are decoded from their text on demand
//! ```
//! A decoded pod takes about eight times the memory of its text, and the text is free because it is shared with the
//! store. A consumer that keeps all objects, as controllers do, shares them with the informer, so each is decoded only
//! once.
//!
//! Pure. The cache is type-erased, so it is compiled once for all kinds. It must never drop a decoded object that it
//! could not decode again.

use std::any::Any;
use std::collections::{HashMap, VecDeque};
use std::mem;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};

use super::warm_cache::OBJECTS_MAX;
use phalanx_store::KeyValue;

/// With many objects, this number of recently used ones stay decoded.
const RECENT_MAX: usize = 4_096;
/// The number of eviction candidates examined each time an object is decoded.
const EVICTION_CANDIDATES: usize = 4;

/// A type-erased decoded object.
pub(super) type Decoded = Arc<dyn Any + Send + Sync>;

/// One state of an object.
pub(super) struct CacheEntry {
    /// Has no value if the store holds the object in another form. The object then always stays decoded.
    pub stored: KeyValue,
    /// The creation time in seconds since 1970, or `i64::MIN` if the object has none.
    pub created_s: i64,
    decoded: Mutex<Option<Decoded>>,
}

impl CacheEntry {
    pub fn new(stored: KeyValue, created_s: i64, decoded: Decoded) -> Arc<CacheEntry> {
        Arc::new(CacheEntry { stored, created_s, decoded: Mutex::new(Some(decoded)) })
    }

    /// The decoded object, or `None` if it has to be decoded from the text.
    pub fn decoded(&self) -> Option<Decoded> {
        self.decoded.lock().clone()
    }

    fn has_text(&self) -> bool {
        !self.stored.value.is_empty()
    }
}

/// The objects of one kind, by `namespace/name` or `name`.
pub(super) struct Cache {
    /// Under one lock, so that a snapshot is consistent.
    objects: RwLock<HashMap<Arc<str>, Arc<CacheEntry>>>,
    /// The decoded objects, oldest first. The references are weak, so a replaced or removed object is freed at once.
    /// `None` until the cache has held many objects.
    recent: Mutex<Option<VecDeque<Weak<CacheEntry>>>>,
    /// Above this count, there are "many" objects.
    few_max: usize,
    recent_max: usize,
}

impl Default for Cache {
    fn default() -> Cache {
        Cache::with(OBJECTS_MAX, RECENT_MAX)
    }
}

impl Cache {
    /// Creates a cache with custom limits.
    pub fn with(few_max: usize, recent_max: usize) -> Cache {
        Cache { objects: RwLock::default(), recent: Mutex::default(), few_max, recent_max }
    }

    pub fn len(&self) -> usize {
        self.objects.read().len()
    }

    pub fn names(&self) -> Vec<String> {
        self.objects.read().keys().map(|name| String::from(&**name)).collect()
    }

    pub fn get(&self, name: &str) -> Option<Arc<CacheEntry>> {
        self.objects.read().get(name).cloned()
    }

    /// All objects, in no particular order.
    pub fn all(&self) -> Vec<(Arc<str>, Arc<CacheEntry>)> {
        self.objects.read().iter().map(|(name, kept)| (Arc::clone(name), Arc::clone(kept))).collect()
    }

    /// Whether any object matches, by its name and entry. Holds the lock meanwhile.
    pub fn any(&self, matches: impl Fn(&str, &CacheEntry) -> bool) -> bool {
        self.objects.read().iter().any(|(name, kept)| matches(name, kept))
    }

    /// All objects, oldest first. Those created in the same second are sorted by name, ignoring the namespace.
    pub fn in_order(&self) -> Vec<Arc<CacheEntry>> {
        let mut all: Vec<(i64, Arc<str>, Arc<CacheEntry>)> = self
            .objects
            .read()
            .iter()
            .map(|(name, kept)| (kept.created_s, Arc::clone(name), Arc::clone(kept)))
            .collect();
        let bare = |name: &str| name.rfind('/').map_or(0, |at| at + 1);
        all.sort_unstable_by(|(one_s, one, _), (other_s, other, _)| {
            one_s.cmp(other_s).then_with(|| one[bare(one)..].cmp(&other[bare(other)..]))
        });
        all.into_iter().map(|(_, _, kept)| kept).collect()
    }

    /// Announces that the cache has, or is about to have, `count` objects.
    pub fn expect(&self, count: usize) {
        if count <= self.few_max {
            return;
        }
        let mut recent = self.recent.lock();
        if recent.is_none() {
            *recent = Some(self.objects.read().values().filter(|kept| kept.has_text()).map(Arc::downgrade).collect());
        }
    }

    /// Inserts the latest state of an object and returns the previous one.
    pub fn put(&self, name: &str, kept: Arc<CacheEntry>) -> Option<Arc<CacheEntry>> {
        let (before, count) = {
            let mut objects = self.objects.write();
            let before = match objects.get_mut(name) {
                Some(known) => Some(mem::replace(known, Arc::clone(&kept))),
                None => objects.insert(Arc::from(name), Arc::clone(&kept)),
            };
            (before, objects.len())
        };
        self.record_and_evict(Some(&kept));
        self.expect(count);
        before
    }

    pub fn remove(&self, name: &str) -> Option<Arc<CacheEntry>> {
        let removed = self.objects.write().remove(name);
        self.record_and_evict(None);
        removed
    }

    /// Caches an object that was decoded again.
    pub fn hold(&self, kept: &Arc<CacheEntry>, decoded: Decoded) {
        let before = kept.decoded.lock().replace(decoded);
        if before.is_none() {
            self.record_and_evict(Some(kept));
        }
    }

    /// Records a newly decoded object, if any, and evicts others if there are many.
    fn record_and_evict(&self, more: Option<&Arc<CacheEntry>>) {
        // Dropped last, after the lock is released.
        let mut gone: [Option<Decoded>; EVICTION_CANDIDATES] = Default::default();
        let mut recent = self.recent.lock();
        let Some(recent) = recent.as_mut() else { return };
        recent.extend(more.filter(|kept| kept.has_text()).map(Arc::downgrade));
        for place in &mut gone {
            if recent.len() <= self.recent_max {
                break;
            }
            let Some(first) = recent.pop_front().and_then(|first| first.upgrade()) else { continue };
            let mut decoded = first.decoded.lock();
            // Evicting an object that is referenced elsewhere would free nothing, and the next read would create a
            // duplicate.
            if decoded.as_ref().is_some_and(|object| Arc::strong_count(object) > 1) {
                recent.push_back(Arc::downgrade(&first));
            } else {
                *place = decoded.take();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(number: usize) -> Arc<CacheEntry> {
        let (key, value) = (format!("/registry/things/{number}").into(), "text".into());
        let stored = KeyValue { key, value, create_revision: 1, mod_revision: number as u64, version: 1 };
        CacheEntry::new(stored, 0, Arc::new(number))
    }

    fn decoded(copies: &Cache) -> Vec<u64> {
        let all = copies.all().into_iter();
        let mut decoded: Vec<u64> =
            all.filter(|(_, kept)| kept.decoded().is_some()).map(|(_, kept)| kept.stored.mod_revision).collect();
        decoded.sort_unstable();
        decoded
    }

    fn put(copies: &Cache, numbers: impl Iterator<Item = usize>) {
        numbers.for_each(|number| drop(copies.put(&number.to_string(), kept(number))));
    }

    #[test]
    fn small_cache_stays_decoded_and_large_one_keeps_most_recent() {
        let copies = Cache::with(10, 3);
        put(&copies, 0..10);
        assert_eq!(decoded(&copies).len(), 10);
        put(&copies, 10..30);
        assert_eq!(decoded(&copies), [27, 28, 29]);
        assert_eq!(copies.len(), 30);
        let announced = Cache::with(10, 3);
        announced.expect(11);
        put(&announced, 0..8);
        assert_eq!(decoded(&announced), [5, 6, 7], "not all that come before there are many");
    }

    #[test]
    fn objects_stay_decoded_while_referenced() {
        let copies = Cache::with(0, 2);
        put(&copies, 0..2);
        let held = copies.get("0").unwrap().decoded();
        put(&copies, 2..9);
        assert_eq!(decoded(&copies), [0, 8]);
        drop(held);
        put(&copies, 9..20);
        assert_eq!(decoded(&copies), [18, 19]);
        copies.hold(&copies.get("5").unwrap(), Arc::new(5_usize));
        assert_eq!(decoded(&copies), [5, 19], "somebody has asked for it");
    }

    #[test]
    fn replaced_or_removed_objects_are_released_even_after_reads() {
        let copies = Cache::with(0, 2);
        let all: Vec<Arc<CacheEntry>> = (0..9).map(kept).collect();
        let states: Vec<Weak<CacheEntry>> = all.iter().map(Arc::downgrade).collect();
        let looked_at: Vec<Option<Decoded>> = all.iter().map(|kept| kept.decoded()).collect();
        for (number, kept) in all.into_iter().enumerate() {
            copies.put(&number.to_string(), kept);
        }
        copies.put("0", kept(9));
        assert!(states[0].upgrade().is_none() && states[1].upgrade().is_some());
        (0..9).for_each(|number| drop(copies.remove(&number.to_string())));
        assert!(states.iter().all(|state| state.upgrade().is_none()));
        assert_eq!(copies.recent.lock().as_ref().map(VecDeque::len), Some(2), "nor is there a place for it");
        drop(looked_at);
    }

    #[test]
    fn object_that_cannot_be_decoded_again_stays_decoded() {
        let copies = Cache::with(0, 1);
        let mut selected = kept(0);
        Arc::get_mut(&mut selected).unwrap().stored.value = "".into();
        copies.put("0", selected);
        put(&copies, 1..9);
        assert_eq!(decoded(&copies), [0, 8]);
    }

    #[test]
    fn put_replaces_the_previous_version() {
        let copies = Cache::with(0, 9);
        assert!(copies.put("a/b", kept(1)).is_none());
        assert_eq!(copies.put("a/b", kept(2)).unwrap().stored.mod_revision, 1);
        assert_eq!((copies.names(), copies.len()), (vec!["a/b".to_owned()], 1));
        assert_eq!(copies.remove("a/b").unwrap().stored.mod_revision, 2);
        assert!(copies.get("a/b").is_none());
    }

    #[test]
    fn objects_are_ordered_by_creation_and_batches_stay_together() {
        let copies = Cache::default();
        for (number, (name, created_s)) in [("y/b-1", 7), ("x/c", 3), ("x/a", 9), ("z/b-0", 7)].into_iter().enumerate()
        {
            let mut kept = kept(number);
            Arc::get_mut(&mut kept).unwrap().created_s = created_s;
            copies.put(name, kept);
        }
        let order: Vec<u64> = copies.in_order().iter().map(|kept| kept.stored.mod_revision).collect();
        assert_eq!(order, [1, 3, 0, 2]);
    }
}
