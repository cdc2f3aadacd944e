//! Tracks the served kinds: the built-in ones and those from CustomResourceDefinitions.
//!
//! There is no background task. Each lookup first polls the local replica for changes, which costs one revision
//! comparison if there are none. So each server serves a definition as soon as it has replicated it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::followed::{Change, Followed};
use super::{Registry, codec};
use phalanx_api::custom::{self, Served, Source, api_order};
use phalanx_api::{Kind, Kinds, Object};
use phalanx_store::{KeyValue, Store, prefix_end};

/// The group, version and kind of CustomResourceDefinitions.
const DEFINITION: (&str, &str, &str) = ("apiextensions.k8s.io", "v1", "CustomResourceDefinition");

/// The kind table, shared by all clones of a `Registry`.
pub(super) struct Table(Mutex<State>);

struct State {
    /// `None` before the first poll.
    range: Option<Followed>,
    /// By store key.
    definitions: BTreeMap<Arc<str>, Definition>,
    now: Arc<Kinds>,
}

struct Definition {
    served: Served,
    kinds: Vec<Arc<Kind>>,
}

impl Table {
    pub fn new(fixed: &Arc<Kinds>) -> Table {
        Table(Mutex::new(State { range: None, definitions: BTreeMap::new(), now: Arc::clone(fixed) }))
    }
}

impl Registry {
    /// A snapshot of all kinds that this server currently serves.
    pub fn served(&self) -> Arc<Kinds> {
        let (group, version, kind) = DEFINITION;
        let Some(kind) = self.kinds.by_kind(group, version, kind) else { return Arc::clone(&self.kinds) };
        let mut state = self.table.0.lock();
        if state.follow(&*self.store, kind) {
            state.now = state.with(&self.kinds);
        }
        Arc::clone(&state.now)
    }

    /// Waits until the served kinds differ from `known`, and returns them.
    pub async fn served_after(&self, known: &Arc<Kinds>) -> Arc<Kinds> {
        let (group, version, kind) = DEFINITION;
        let Some(kind) = self.kinds.by_kind(group, version, kind) else { return std::future::pending().await };
        loop {
            // Start the watch before the check, so that no change is missed.
            let prefix = kind.storage_prefix();
            let watch = self.store.watch(prefix.clone(), prefix_end(&prefix), 0);
            let now = self.served();
            if !Arc::ptr_eq(&now, known) {
                return now;
            }
            match watch {
                Ok(mut watch) => drop(watch.next().await),
                // The store is closed: nothing changes any more.
                Err(_) => return std::future::pending().await,
            }
        }
    }
}

impl State {
    /// Polls for changes and returns whether the kinds changed. While the store is unavailable, the known kinds are
    /// still served.
    fn follow(&mut self, store: &dyn Store, kind: &Kind) -> bool {
        let range = self.range.get_or_insert_with(|| Followed::new(kind.storage_prefix()));
        let mut changed = false;
        for change in range.changes(store) {
            changed |= match change {
                Change::All(all) => {
                    let before = self.definitions.len();
                    self.definitions.retain(|key, _| all.iter().any(|kv| kv.key == *key));
                    let gone = self.definitions.len() < before;
                    all.iter().fold(gone, |changed, kv| self.put(kind, kv) || changed)
                }
                Change::Put(kv) => self.put(kind, &kv),
                Change::Gone(key) => self.definitions.remove(&key).is_some(),
            };
        }
        changed
    }

    fn put(&mut self, kind: &Kind, kv: &KeyValue) -> bool {
        let Some(definition) = codec::legible(kind, kv) else { return false };
        let served = custom::served_of(&definition);
        if self.definitions.get(&kv.key).is_some_and(|known| known.served == served) {
            return false;
        }
        let source: Source = Arc::new(kv.value.clone());
        let kinds = custom::kinds_of(&definition, &source);
        let old = self.definitions.insert(Arc::clone(&kv.key), Definition { served, kinds });
        let empty = |definition: &Definition| definition.kinds.is_empty();
        !(old.is_none_or(|old| empty(&old)) && self.definitions.get(&kv.key).is_some_and(empty))
    }

    /// Merges the built-in and custom kinds, by group, with each group's preferred version first. A custom kind never
    /// replaces a built-in one.
    fn with(&self, fixed: &Kinds) -> Arc<Kinds> {
        let free = |kind: &&Arc<Kind>| {
            !fixed.iter().any(|own| own.group == kind.group && (own.kind == kind.kind || own.plural == kind.plural))
        };
        let mut custom: Vec<&Arc<Kind>> =
            self.definitions.values().flat_map(|definition| &definition.kinds).filter(free).collect();
        custom.sort_by(|a, b| {
            a.group.cmp(&b.group).then_with(|| api_order(&a.version, &b.version)).then_with(|| a.plural.cmp(&b.plural))
        });
        Arc::new(custom.into_iter().cloned().fold(fixed.clone(), Kinds::with_shared))
    }
}

impl Registry {
    /// Looks up the kind for an object's `apiVersion` and `kind`.
    pub fn kind_of(&self, object: &Object) -> Option<Arc<Kind>> {
        // Most kinds are built in, which avoids polling the definitions.
        self.kinds.of(object).cloned().or_else(|| self.served().of(object).cloned())
    }
}
