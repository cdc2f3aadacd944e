//! Parses the YAML documents of a Compose file, with the tags that replace values of earlier documents.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::Tagged;

use crate::Error;

const RESET: &str = "!reset";
const OVERRIDE: &str = "!override";
/// The top-level keys that only a Compose file has.
const SECTIONS: [&str; 6] = ["include", "services", "volumes", "networks", "secrets", "configs"];

/// One YAML document. It overrides the documents before it, in its own file too.
pub(crate) struct Layer {
    pub file: String,
    /// A map, without the values that have `!reset`.
    pub document: Value,
    pub tags: Tags,
}

/// The keys of a map that have `!reset` or `!override`, or contain keys that do.
#[derive(Default)]
pub(crate) struct Tags(BTreeMap<String, Tag>);

enum Tag {
    Replaces,
    Contains(Tags),
}

impl Tags {
    /// The tags inside the value of a key.
    pub fn inside(&self, key: &str) -> Option<&Self> {
        match self.0.get(key)? {
            Tag::Replaces => None,
            Tag::Contains(tags) => Some(tags),
        }
    }

    /// Removes the tagged keys from the value that is about to be overridden.
    pub fn remove_from(&self, base: &mut Value) {
        let Some(base) = base.as_object_mut() else { return };

        for (key, tag) in &self.0 {
            match (tag, base.get_mut(key)) {
                (Tag::Contains(tags), Some(inner)) => tags.remove_from(inner),
                _ => drop(base.remove(key)),
            }
        }
    }
}

/// Returns whether a text is a Compose file. One with `apiVersion` or `kind` never is.
pub fn is_compose(text: &str) -> bool {
    let Ok(layers) = parse("", text) else { return false };

    let mut keys = Vec::new();
    for layer in &layers {
        keys.extend(layer.document.as_object().into_iter().flat_map(Map::keys).map(String::as_str));
        keys.extend(layer.tags.0.keys().map(String::as_str));
    }

    let is_known = |key: &&str| SECTIONS.contains(key) || ["version", "name"].contains(key) || key.starts_with("x-");
    let is_part = keys.iter().all(is_known) && keys.iter().any(|key| SECTIONS.contains(key));
    let has_services = layers.iter().any(|layer| layer.document["services"].is_object());
    (is_part || has_services) && !keys.contains(&"apiVersion") && !keys.contains(&"kind")
}

/// Parses YAML 1.2, in which `no` is a string. Empty documents are left out.
pub(crate) fn parse(file: &str, text: &str) -> Result<Vec<Layer>, Error> {
    let text = phalanx_yaml::plain(text);
    let parsed = phalanx_yaml::with_large_numbers(&text, |text| {
        let mut options = phalanx_yaml::options(text);
        options.strict_booleans = true;
        options.legacy_octal_numbers = true;
        serde_saphyr::from_multiple_with_options::<Node>(text, options)
    });
    let nodes = parsed.map_err(|error| {
        let at = error.location().map(|at| format!(": line {}, column {}", at.line(), at.column()));
        Error::new(format!("{file}{}", at.unwrap_or_default()), phalanx_yaml::describe(&error, &text))
    })?;

    if nodes.iter().any(|node| !node.value.is_object()) {
        return Err(Error::new(file, "not a Compose file: expected a map with `services`"));
    }
    Ok(nodes.into_iter().map(|node| Layer { file: file.to_owned(), document: node.value, tags: node.tags }).collect())
}

/// A value and the tags inside it.
struct Node {
    value: Value,
    tags: Tags,
}

impl Node {
    fn untagged(value: impl Into<Value>) -> Self {
        Self { value: value.into(), tags: Tags::default() }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Node, E> {
        Ok(Node::untagged(Value::Null))
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Node, E> {
        Ok(Node::untagged(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Node, E> {
        Ok(Node::untagged(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Node, E> {
        Ok(Node::untagged(value))
    }

    fn visit_i128<E: de::Error>(self, value: i128) -> Result<Node, E> {
        Ok(Node::untagged(value as f64))
    }

    fn visit_u128<E: de::Error>(self, value: u128) -> Result<Node, E> {
        Ok(Node::untagged(value as f64))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Node, E> {
        Ok(Node::untagged(value))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Node, E> {
        Ok(Node::untagged(value))
    }

    /// Items have no keys by which they could replace anything, so `!reset` only leaves one out.
    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Node, A::Error> {
        let mut items = Vec::new();
        while let Some(Tagged(item, tag)) = list.next_element::<Tagged<Node>>()? {
            if tag.as_deref() != Some(RESET) {
                items.push(item.value);
            }
        }
        Ok(Node::untagged(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let mut values = Map::new();
        let mut tags = BTreeMap::new();

        while let Some((key, Tagged(node, tag))) = map.next_entry::<String, Tagged<Node>>()? {
            if matches!(tag.as_deref(), Some(RESET | OVERRIDE)) {
                tags.insert(key.clone(), Tag::Replaces);
            } else if !node.tags.0.is_empty() {
                tags.insert(key.clone(), Tag::Contains(node.tags));
            }

            if tag.as_deref() != Some(RESET) {
                values.insert(key, node.value);
            }
        }
        Ok(Node { value: values.into(), tags: Tags(tags) })
    }
}
