//! Where nodes are: the region and zone that a pod gets as labels with its node, which its containers may be told of (Kubernetes' admission
//! PodTopologyLabels).
//!
//! Each binding asks. As with the table of kinds there is no task: who asks takes what has changed in this server's memory, which costs a look at a
//! number when nothing has. Most clusters have no zones, and then nothing is known of any node.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Map, Value};

use super::Registry;
use super::followed::{Change, Followed};
use phalanx_api::stored;

/// What a node's labels say of its place.
const LABELS: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

/// Those labels, as far as a node has them.
pub(super) type Place = Map<String, Value>;

/// By the names of nodes. One without a place is not there.
pub(super) type Known = Arc<HashMap<String, Place>>;

/// The nodes of one registry and of its clones.
#[derive(Default)]
pub(super) struct Places(Mutex<State>);

#[derive(Default)]
struct State {
    /// None before the first look.
    range: Option<Followed>,
    nodes: Known,
}

impl Registry {
    /// Where the nodes are that this server knows.
    pub(super) fn places(&self) -> Known {
        let Some(kind) = self.kinds.by_kind("", "v1", "Node") else { return Known::default() };
        let State { range, nodes } = &mut *self.places.0.lock();
        let prefix = kind.storage_prefix();
        let range = range.get_or_insert_with(|| Followed::new(prefix.clone()));
        let name = |key: &str| key.strip_prefix(&prefix).unwrap_or_default().to_owned();
        for change in range.changes(&*self.store) {
            match change {
                Change::All(all) => {
                    let told = all.iter().filter_map(|kv| Some((name(&kv.key), place_in(&kv.value)?)));
                    *nodes = Arc::new(told.collect());
                }
                Change::Put(kv) => put(nodes, name(&kv.key), place_in(&kv.value)),
                Change::Gone(key) => put(nodes, name(&key), None),
            }
        }
        Arc::clone(nodes)
    }
}

/// Nodes say often how they are, and hardly ever that they are elsewhere: only then is anything written.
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

/// What a stored node says of its place; `None` if that is nothing.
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
    fn only_nodes_with_a_place_are_known() {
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
