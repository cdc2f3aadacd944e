//! PodTopologyLabels: caches each node's region and zone, which are copied to a pod as labels when it is bound.
//! Containers can read them through the downward API.
//!
//! Every binding needs this. There is no background task: each lookup first polls the local replica for changes, which
//! costs one revision comparison if there are none. Most clusters have no zones, and the cache is then empty.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Map, Value};

use super::Registry;
use super::followed::{Change, Followed};
use phalanx_api::stored;

/// The node labels that are copied to pods.
const LABELS: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

/// The topology labels that a node has.
pub(super) type Place = Map<String, Value>;

/// Topology labels by node name. Nodes without any are omitted.
pub(super) type Known = Arc<HashMap<String, Place>>;

/// The topology cache, shared by all clones of a `Registry`.
#[derive(Default)]
pub(super) struct TopologyCache(Mutex<State>);

#[derive(Default)]
struct State {
    /// `None` before the first poll.
    range: Option<Followed>,
    nodes: Known,
}

impl Registry {
    /// The topology labels of the nodes in the local replica.
    pub(super) fn places(&self) -> Known {
        let Some(kind) = self.kinds.by_kind("", "v1", "Node") else { return Known::default() };
        let State { range, nodes } = &mut *self.places.0.lock();
        let prefix = kind.storage_prefix();
        let range = range.get_or_insert_with(|| Followed::new(prefix.clone()));
        let name = |key: &str| key.strip_prefix(&prefix).unwrap_or_default().to_owned();
        for change in range.changes(&*self.store) {
            match change {
                Change::All(all) => {
                    let labeled = all.iter().filter_map(|kv| Some((name(&kv.key), place_in(&kv.value)?)));
                    *nodes = Arc::new(labeled.collect());
                }
                Change::Put(kv) => put(nodes, name(&kv.key), place_in(&kv.value)),
                Change::Gone(key) => put(nodes, name(&key), None),
            }
        }
        Arc::clone(nodes)
    }
}

/// Writes to the map only if the labels changed. Nodes are updated often, but their topology rarely changes.
fn put(nodes: &mut Known, node: String, place: Option<Place>) {
    if nodes.get(&node) == place.as_ref() {
        return;
    }
    let nodes = Arc::make_mut(nodes);
    match place {
        Some(place) => drop(nodes.insert(node, place)),
        None => drop(nodes.remove(&node)),
    }
}

/// The topology labels of a stored node, or `None` if it has none.
fn place_in(node: &[u8]) -> Option<Place> {
    let Ok(Value::Object(mut labels)) = stored::labels(node) else { return None };
    labels.retain(|name, value| LABELS.contains(&name.as_str()) && value.is_string());
    (!labels.is_empty()).then_some(labels)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_nodes_with_topology_are_tracked() {
        let place = |labels: Value| place_in(json!({"metadata": {"labels": labels}}).to_string().as_bytes());
        assert_eq!(
            (place(json!({"kubernetes.io/hostname": "n"})), place(Value::Null), place_in(b"{")),
            (None, None, None)
        );
        let east = place(json!({"topology.kubernetes.io/zone": "east", "other": "x"}));
        assert_eq!(east.clone().map(Value::from), Some(json!({"topology.kubernetes.io/zone": "east"})));

        let mut nodes = Known::default();
        let before = Arc::clone(&nodes);
        put(&mut nodes, "a".to_owned(), None);
        assert!(Arc::ptr_eq(&nodes, &before), "nothing is written");
        put(&mut nodes, "a".to_owned(), east.clone());
        assert_eq!((nodes.get("a"), before.len()), (east.as_ref(), 0));
        put(&mut nodes, "a".to_owned(), None);
        assert!(nodes.is_empty());
    }
}
