//! Caches the webhooks of all configurations of one kind, in the order in which they are called.
//!
//! There is no background task. Each lookup first polls the local replica for changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::CONFIGURATIONS;
use crate::followed::{Change, Followed};
use crate::{Registry, codec};
use phalanx_api::Status;
use phalanx_api::webhook::Hook;
use phalanx_store::KeyValue;

/// Webhooks in call order.
pub(super) type Hooks = Arc<Vec<Arc<Hook>>>;

pub(super) struct Known {
    /// The kind of the configurations.
    kind: &'static str,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` before the first poll.
    range: Option<Followed>,
    /// Sorted by store key and so by name, which is Kubernetes' order.
    configurations: BTreeMap<Arc<str>, Vec<Arc<Hook>>>,
    hooks: Hooks,
}

impl Known {
    pub fn new(kind: &'static str) -> Known {
        Known { kind, state: Mutex::default() }
    }

    /// # Errors
    /// 503 while the webhooks cannot be read, so that no write bypasses them.
    pub fn hooks(&self, registry: &Registry) -> Result<Hooks, Status> {
        let Some(kind) = registry.kinds.by_kind(CONFIGURATIONS, "v1", self.kind) else { return Ok(Hooks::default()) };
        let State { range, configurations, hooks } = &mut *self.state.lock();
        let range = range.get_or_insert_with(|| Followed::new(kind.storage_prefix()));
        let changes = range.changes(&*registry.store);
        if !range.is_current() {
            return Err(Status::service_unavailable("the admission webhooks are not loaded yet", 1));
        }
        if !changes.is_empty() {
            let of = |kv: &KeyValue| {
                codec::legible(kind, kv).map(|configuration| Hook::all(&configuration)).unwrap_or_default()
            };
            for change in changes {
                match change {
                    Change::All(all) => {
                        *configurations = all.iter().map(|kv| (Arc::clone(&kv.key), of(kv))).collect();
                    }
                    Change::Put(kv) => drop(configurations.insert(Arc::clone(&kv.key), of(&kv))),
                    Change::Gone(key) => drop(configurations.remove(&key)),
                }
            }
            *hooks = Arc::new(configurations.values().flatten().cloned().collect());
        }
        Ok(Arc::clone(hooks))
    }
}
