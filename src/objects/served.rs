//! Which kinds are served now: those that are compiled in, and those that CustomResourceDefinitions add.
//!
//! There is no task that follows the definitions. Whoever asks for the table first takes what has changed in this server's memory, which costs a look
//! at a number when nothing has. So a definition is served, on each server, from the moment at which that server knows it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::followed::{Change, Followed};
use super::{Registry, codec};
use phalanx_api::custom::{self, Served, Source, api_order};
use phalanx_api::{Kind, Kinds, Object};
use phalanx_store::{KeyValue, Store, prefix_end};

/// The group and the kind of definitions.
const DEFINITION: (&str, &str, &str) = ("apiextensions.k8s.io", "v1", "CustomResourceDefinition");

/// The table of one registry and of its clones.
pub(super) struct Table(Mutex<State>);

struct State {
    /// None before the first look.
    range: Option<Followed>,
    /// By their keys.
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
    /// All kinds that this server serves now. Whoever keeps the table keeps that of this moment.
    pub fn served(&self) -> Arc<Kinds> {
        let (group, version, kind) = DEFINITION;
        let Some(kind) = self.kinds.by_kind(group, version, kind) else { return Arc::clone(&self.kinds) };
        let mut state = self.table.0.lock();
        if state.follow(&*self.store, kind) {
            state.now = state.with(&self.kinds);
        }
        Arc::clone(&state.now)
    }

    /// Waits until other kinds are served than in `known`, and answers with those.
    pub async fn served_after(&self, known: &Arc<Kinds>) -> Arc<Kinds> {
        let (group, version, kind) = DEFINITION;
        let Some(kind) = self.kinds.by_kind(group, version, kind) else { return std::future::pending().await };
        loop {
            // It begins before the look, so that nothing falls between them.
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
    /// Takes what has changed since the last look; answers whether the kinds have. While the store does not answer, what was known goes on being
    /// served.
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

    /// The fixed kinds and the custom ones, by group; of each group the preferred version first. Nothing takes the place of what is compiled in.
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
    /// The kind of an object's own `apiVersion` and `kind`.
    pub fn kind_of(&self, object: &Object) -> Option<Arc<Kind>> {
        // Most are compiled in, and need no look at the definitions.
        self.kinds.of(object).cloned().or_else(|| self.served().of(object).cloned())
    }
}
