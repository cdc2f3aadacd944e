//! Field sets in the `fieldsV1` format: a tree whose steps are strings.
//!
//! `f:replicas` is a field or a map key, `k:{"name":"web"}` is the list item with these keys, and `v:"a"` is a member
//! of a set list. A set can contain a field itself, its children, or both (`.`).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde_json::{Map, Value};

/// A set of an object's fields. It has no empty nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet(BTreeMap<String, Node>);

/// A set as it is stored in `fieldsV1`.
pub type Encoded = Map<String, Value>;

/// One field's membership in a set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node<T = FieldSet> {
    /// The field itself is in the set: its value, or the existence of the item or entry.
    pub itself: bool,
    pub below: T,
}

/// An output for an object's fields: a set, or `fieldsV1` directly if there is no other set to compare with.
pub trait Tree: Default {
    /// Adds the field at `step`, which must be new. An empty node is ignored.
    fn grow(&mut self, step: String, node: Node<Self>);
}

impl Tree for FieldSet {
    fn grow(&mut self, step: String, node: Node) {
        self.put(step, node);
    }
}

impl Tree for Encoded {
    fn grow(&mut self, step: String, node: Node<Self>) {
        let Node { itself, mut below } = node;
        match (itself, below.is_empty()) {
            (false, true) => return,
            (true, false) => drop(below.insert(".".to_owned(), Value::Object(Map::new()))),
            _ => {}
        }
        self.insert(step, Value::Object(below));
    }
}

impl<T: Default> Node<T> {
    /// The field itself, without children.
    pub fn whole() -> Node<T> {
        Node { itself: true, below: T::default() }
    }
}

impl Node<Encoded> {
    /// The inverse of [`Tree::grow`]. The children stay encoded.
    fn decode(value: Value) -> Node<Encoded> {
        let Value::Object(mut below) = value else { return Node::whole() };
        Node { itself: below.remove(".").is_some() || below.is_empty(), below }
    }
}

impl Node {
    pub fn is_empty(&self) -> bool {
        !self.itself && self.below.is_empty()
    }
}

impl FieldSet {
    /// Parses `fieldsV1`. Unknown kinds of steps are ignored, as in Kubernetes.
    pub fn from_value(value: &Value) -> FieldSet {
        let mut set = FieldSet::default();
        for (step, value) in value.as_object().into_iter().flatten() {
            if !["f:", "k:", "v:", "i:"].iter().any(|kind| step.starts_with(kind)) {
                continue;
            }
            let below = FieldSet::from_value(value);
            let itself = below.is_empty() || value.get(".").is_some();
            set.put(step.clone(), Node { itself, below });
        }
        set
    }

    /// Writes `fieldsV1`.
    pub fn into_tree(self) -> Encoded {
        let mut tree = Map::new();
        for (step, Node { itself, below }) in self.0 {
            tree.grow(step, Node { itself, below: below.into_tree() });
        }
        tree
    }

    /// Like `tree.add(self)` for an encoded set. Visits only the fields of `self`.
    pub fn add_to(&self, tree: &mut Encoded) {
        for (step, node) in &self.0 {
            let mut known = tree.remove(step).map(Node::decode).unwrap_or_default();
            known.itself |= node.itself;
            node.below.add_to(&mut known.below);
            tree.grow(step.clone(), known);
        }
    }

    /// Like `tree.subtract(self)` for an encoded set. Visits only the fields of `self`.
    pub fn subtract_from(&self, tree: &mut Encoded) {
        for (step, node) in &self.0 {
            let Some((step, known)) = tree.remove_entry(step) else { continue };
            let mut known = Node::decode(known);
            known.itself &= !node.itself;
            node.below.subtract_from(&mut known.below);
            tree.grow(step, known);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, step: &str) -> Option<&Node> {
        self.0.get(step)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &Node)> {
        self.0.iter().map(|(step, node)| (step.as_str(), node))
    }

    /// Merges `node` into the field at `step`.
    pub fn put(&mut self, step: String, node: Node) {
        if node.is_empty() {
            return;
        }
        match self.0.entry(step) {
            // Move the node, or deep fields would be copied once for each level above them.
            Entry::Vacant(place) => {
                place.insert(node);
            }
            Entry::Occupied(mut known) => {
                let known = known.get_mut();
                known.itself |= node.itself;
                known.below.add(&node.below);
            }
        }
    }

    /// Adds the fields of `other`.
    pub fn add(&mut self, other: &FieldSet) {
        for (step, node) in &other.0 {
            match self.0.get_mut(step) {
                Some(known) => {
                    known.itself |= node.itself;
                    known.below.add(&node.below);
                }
                None => {
                    self.0.insert(step.clone(), node.clone());
                }
            }
        }
    }

    /// Removes the fields of `other`. Removing a field does not remove its children.
    pub fn subtract(&mut self, other: &FieldSet) {
        if other.is_empty() {
            return;
        }
        self.0.retain(|step, node| {
            if let Some(other) = other.0.get(step) {
                node.itself &= !other.itself;
                node.below.subtract(&other.below);
            }
            !node.is_empty()
        });
    }

    /// The intersection.
    #[must_use]
    pub fn shared_with(&self, other: &FieldSet) -> FieldSet {
        let mut shared = FieldSet::default();
        for (step, node) in &self.0 {
            if let Some(other) = other.0.get(step) {
                let below = node.below.shared_with(&other.below);
                shared.put(step.clone(), Node { itself: node.itself && other.itself, below });
            }
        }
        shared
    }

    /// Each field's path as used in messages, such as `.spec.containers[name="web"].image`.
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect("", &mut paths);
        paths
    }

    fn collect(&self, above: &str, paths: &mut Vec<String>) {
        paths.extend(self.0.iter().filter(|(_, node)| node.itself).map(|(step, _)| format!("{above}{}", spoken(step))));
        for (step, node) in self.0.iter().filter(|(_, node)| !node.below.is_empty()) {
            node.below.collect(&format!("{above}{}", spoken(step)), paths);
        }
    }
}

/// Formats one step for messages: `.image`, `[name="web"]`, `[="a"]`.
pub fn spoken(step: &str) -> String {
    let (kind, rest) = step.split_at_checked(2).unwrap_or((step, ""));
    match kind {
        "f:" => format!(".{rest}"),
        "k:" => {
            let keys: Map<String, Value> = serde_json::from_str(rest).unwrap_or_default();
            let keys: Vec<String> = keys.iter().map(|(name, value)| format!("{name}={value}")).collect();
            format!("[{}]", keys.join(","))
        }
        "v:" => format!("[={rest}]"),
        _ => format!("[{rest}]"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_field_set_round_trips() {
        let fields = json!({
            "f:metadata": {"f:labels": {".": {}, "f:app": {}}, "f:finalizers": {"v:\"a\"": {}}},
            "f:spec": {"f:containers": {"k:{\"name\":\"web\"}": {".": {}, "f:image": {}, "f:name": {}}}, "f:replicas": {}},
        });
        let set = FieldSet::from_value(&fields);
        assert_eq!(Value::Object(set.clone().into_tree()), fields);
        assert_eq!(
            set.paths(),
            [
                ".metadata.labels",
                ".metadata.finalizers[=\"a\"]",
                ".metadata.labels.app",
                ".spec.replicas",
                ".spec.containers[name=\"web\"]",
                ".spec.containers[name=\"web\"].image",
                ".spec.containers[name=\"web\"].name",
            ]
        );
        // A kind of step that a later version may add.
        assert_eq!(FieldSet::from_value(&json!({"z:1": {}, "f:a": {}})).paths(), [".a"]);
    }

    #[test]
    fn encoded_sets_are_added_and_subtracted_like_parsed_ones() {
        let sets = [
            json!({}),
            json!({"f:a": {}}),
            json!({"f:a": {"f:b": {}}}),
            json!({"f:a": {".": {}, "f:b": {}}, "f:d": {}}),
            json!({"f:a": {"f:b": {"f:c": {}}, "f:d": {}}}),
            json!({"f:a": {".": {}, "f:b": {".": {}, "f:c": {}}}}),
        ];
        let sets = sets.map(|set| FieldSet::from_value(&set));
        for one in &sets {
            for other in &sets {
                let (mut sum, mut encoded) = (one.clone(), one.clone().into_tree());
                sum.add(other);
                other.add_to(&mut encoded);
                assert_eq!(encoded, sum.into_tree(), "{one:?} + {other:?}");
                let (mut rest, mut encoded) = (one.clone(), one.clone().into_tree());
                rest.subtract(other);
                other.subtract_from(&mut encoded);
                assert_eq!(encoded, rest.into_tree(), "{one:?} - {other:?}");
            }
        }
    }

    #[test]
    fn sets_are_added_subtracted_and_compared() {
        let set = |value: Value| FieldSet::from_value(&value);
        let mut one = set(json!({"f:a": {".": {}, "f:b": {}}, "f:c": {}}));
        let two = set(json!({"f:a": {}, "f:d": {}}));
        assert_eq!(one.shared_with(&two), set(json!({"f:a": {}})));
        one.subtract(&two);
        assert_eq!(one, set(json!({"f:a": {"f:b": {}}, "f:c": {}})), "what is below stays");
        one.add(&two);
        assert_eq!(one, set(json!({"f:a": {".": {}, "f:b": {}}, "f:c": {}, "f:d": {}})));
        one.subtract(&one.clone());
        assert!(one.is_empty());
    }
}
