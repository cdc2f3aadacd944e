//! Pods by the node that they are bound to.
//!
//! Pure. Fed by a controller from its informer, and rebuilt with it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::Pod;

use crate::index::Index;
use crate::ownership::key_of;
use crate::pods::node_name;
use crate::reconcile::Key;

/// An index of pods by node.
#[derive(Default)]
pub struct Bound {
    index: Index<Pod>,
    by_node: HashMap<String, HashSet<Key>>,
}

impl Bound {
    /// Adds or updates a pod of `node`. Returns true if it is new.
    pub fn applied(&mut self, pod: &Arc<Pod>, node: &str) -> bool {
        self.index.applied(pod);
        let key = self.index.shared_key(&key_of(&pod.metadata));
        self.by_node.entry(node.to_owned()).or_default().insert(key)
    }

    /// Records an own change of a known pod, so that the next pass does not repeat it.
    pub(super) fn wrote(&mut self, pod: Arc<Pod>, now: Instant) {
        self.index.wrote(pod, now);
    }

    pub fn deleted(&mut self, pod: &Pod) {
        self.index.deleted(pod);
        let key: Key = key_of(&pod.metadata).into();
        if let Some(node) = node_name(pod)
            && !self.index.contains(&key)
            && let Some(keys) = self.by_node.get_mut(node)
        {
            keys.remove(&key);
            if keys.is_empty() {
                self.by_node.remove(node);
            }
        }
    }

    pub fn on(&self, node: &str) -> Vec<Arc<Pod>> {
        self.by_node.get(node).into_iter().flatten().filter_map(|key| self.index.get(key)).cloned().collect()
    }

    pub fn has_any(&self, node: &str) -> bool {
        self.by_node.contains_key(node)
    }
}
