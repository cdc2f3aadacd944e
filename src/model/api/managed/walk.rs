//! Operations on objects and field sets: extracting an object's fields, comparing two objects, merging an intent, and
//! removing fields.
//!
//! The rules are those of Kubernetes' `structured-merge-diff`, with one simplification: a declared field is never in a
//! set itself if one of its children is.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::schema::{Entry, Parts, Schema, Untyped};
use super::set::{FieldSet, Node, Tree};
use crate::validate::Path;

/// The difference between two objects.
#[derive(Debug, Default, PartialEq)]
pub struct Changes {
    /// Fields that were added or changed.
    pub written: FieldSet,
    pub removed: FieldSet,
}

impl Changes {
    pub fn is_empty(&self) -> bool {
        self.written.is_empty() && self.removed.is_empty()
    }
}

/// The step for a field or map entry. Each write builds dozens of these.
fn step_of(name: &str) -> String {
    ["f:", name].concat()
}

/// The step for a list item. `None` for an item without any of its keys, and for an atomic list.
fn step_to(parts: &Parts<'_>, item: &Value) -> Option<String> {
    match parts {
        Parts::Members => Some(format!("v:{item}")),
        Parts::Items(names, schema) => {
            let mut keys: BTreeMap<&str, Cow<'_, Value>> = BTreeMap::new();
            for name in names {
                let given = item.get(name).filter(|value| !value.is_null() && *value != "").map(Cow::Borrowed);
                let value = given.or_else(|| match schema.entry(name) {
                    Entry::Field(field) => field.default().map(Cow::Owned),
                    _ => None,
                });
                keys.extend(value.map(|value| (*name, value)));
            }
            if keys.is_empty() {
                return None;
            }
            let keys = serde_json::to_string(&keys).ok()?;
            Some(["k:", keys.as_str()].concat())
        }
        _ => None,
    }
}

/// A list's items, grouped by step. `None` if the list is owned as a whole.
fn items<'a>(parts: &Parts<'_>, list: &'a Value) -> Option<BTreeMap<String, Vec<&'a Value>>> {
    let mut items: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
    for item in list.as_array()? {
        items.entry(step_to(parts, item)?).or_default().push(item);
    }
    Some(items)
}

/// The set of all fields in a value.
pub fn extract(schema: &dyn Schema, value: &Value) -> FieldSet {
    has(schema, value, None).below
}

/// The fields of these map entries, excluding those in `but`, which must not name list items.
pub fn extract_entries<'a, T: Tree>(
    schema: &dyn Schema,
    entries: impl Iterator<Item = (&'a String, &'a Value)>,
    but: Option<&FieldSet>,
) -> T {
    let mut tree = T::default();
    for (name, value) in entries {
        let step = step_of(name);
        let but = but.and_then(|but| but.get(&step));
        let mut node = has_entry(&schema.entry(name), value, but.map(|but| &but.below));
        node.itself &= !but.is_some_and(|but| but.itself);
        tree.grow(step, node);
    }
    tree
}

fn has<T: Tree>(schema: &dyn Schema, value: &Value, but: Option<&FieldSet>) -> Node<T> {
    // Most values are scalars, which need no type lookup.
    if !value.is_object() && !value.is_array() {
        return Node::whole();
    }
    let parts = schema.parts();
    let below = match (&parts, value) {
        (Parts::Entries, Value::Object(map)) if !map.is_empty() => extract_entries(schema, map.iter(), but),
        (Parts::Members | Parts::Items(..), Value::Array(_)) => {
            let Some(items) = items(&parts, value) else { return Node::whole() };
            let mut tree = T::default();
            items.into_iter().for_each(|(step, same)| tree.grow(step, has_item(&parts, &same)));
            tree
        }
        _ => return Node::whole(),
    };
    Node { itself: false, below }
}

fn has_entry<T: Tree>(entry: &Entry<'_>, value: &Value, but: Option<&FieldSet>) -> Node<T> {
    match entry {
        Entry::Field(schema) => has(*schema, value, but),
        Entry::Key(schema) => Node { itself: true, ..has(*schema, value, but) },
        Entry::Undeclared => Node::default(),
    }
}

/// Items with the same key are owned together, atomically.
fn has_item<T: Tree>(parts: &Parts<'_>, same: &[&Value]) -> Node<T> {
    match (parts, same) {
        (Parts::Items(_, schema), [item]) => Node { itself: true, ..has(*schema, item, None) },
        _ => Node::whole(),
    }
}

/// Compares two values.
pub fn compare(schema: &dyn Schema, old: &Value, new: &Value) -> Changes {
    if old == new {
        return Changes::default();
    }
    let (written, removed) = differs(schema, old, new);
    Changes { written: written.below, removed: removed.below }
}

/// The written and the removed fields between two unequal values.
fn differs(schema: &dyn Schema, old: &Value, new: &Value) -> (Node, Node) {
    let (mut written, mut removed): (Node, Node) = (Node::default(), Node::default());
    let parts = schema.parts();
    match (&parts, old, new) {
        (Parts::Entries, Value::Object(old), Value::Object(new)) => {
            for (name, value) in new {
                let before = old.get(name);
                // Most fields are unchanged, and need neither a step nor a type.
                if before == Some(value) {
                    continue;
                }
                let (step, entry) = (step_of(name), schema.entry(name));
                match (before, &entry) {
                    (Some(old), Entry::Field(schema) | Entry::Key(schema)) => {
                        let (more, less) = differs(*schema, old, value);
                        written.below.put(step.clone(), more);
                        removed.below.put(step, less);
                    }
                    _ => written.below.put(step, has_entry(&entry, value, None)),
                }
            }
            for (name, value) in old.iter().filter(|(name, _)| !new.contains_key(*name)) {
                removed.below.put(step_of(name), has_entry(&schema.entry(name), value, None));
            }
            return (written, removed);
        }
        (Parts::Members | Parts::Items(..), Value::Array(_), Value::Array(_)) => {
            if let (Some(old), Some(new)) = (items(&parts, old), items(&parts, new)) {
                for (step, same) in &new {
                    match (old.get(step).map(Vec::as_slice), same.as_slice(), &parts) {
                        (None, same, _) => written.below.put(step.clone(), has_item(&parts, same)),
                        (Some(old), new, _) if old == new => {}
                        (Some([old]), [new], Parts::Items(_, schema)) => {
                            let (more, less) = differs(*schema, old, new);
                            written.below.put(step.clone(), more);
                            removed.below.put(step.clone(), less);
                        }
                        _ => written.below.put(step.clone(), Node::whole()),
                    }
                }
                for (step, same) in old.iter().filter(|(step, _)| !new.contains_key(*step)) {
                    removed.below.put(step.clone(), has_item(&parts, same));
                }
                return (written, removed);
            }
        }
        _ => {}
    }
    written.itself = true;
    (written, removed)
}

/// Collects the paths of the atomic maps and lists in a value.
///
/// # Errors
/// The first field that is not in the type.
pub fn wholes(schema: &dyn Schema, value: &Value, path: &str, found: &mut Vec<String>) -> Result<(), String> {
    match (schema.parts(), value) {
        (Parts::None, Value::Object(_) | Value::Array(_)) => found.push(path.to_owned()),
        (Parts::Entries, Value::Object(map)) => {
            for (name, value) in map {
                let path = format!("{path}.{name}");
                match schema.entry(name) {
                    Entry::Field(schema) | Entry::Key(schema) => wholes(schema, value, &path, found)?,
                    Entry::Undeclared => {
                        return Err(format!(
                            "failed to convert patch object to typed object: {path}: field not declared in schema"
                        ));
                    }
                }
            }
        }
        (Parts::Items(_, schema), Value::Array(list)) => {
            for (at, value) in list.iter().enumerate() {
                wholes(schema, value, &format!("{path}[{at}]"), found)?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Merges an applied value into an object. Removes nothing, but replaces atomic values.
pub fn merge(schema: &dyn Schema, live: &mut Value, applied: &Value) {
    let parts = schema.parts();
    match (&parts, live, applied) {
        // The applied value specifies no children.
        (Parts::Entries | Parts::Members | Parts::Items(..), Value::Object(_) | Value::Array(_), Value::Null) => {}
        (Parts::Entries, Value::Object(live), Value::Object(applied)) => {
            for (name, value) in applied {
                match (live.get_mut(name), schema.entry(name)) {
                    (Some(live), Entry::Field(schema) | Entry::Key(schema)) => merge(schema, live, value),
                    _ => {
                        live.insert(name.clone(), value.clone());
                    }
                }
            }
        }
        (Parts::Members | Parts::Items(..), Value::Array(live), Value::Array(applied)) => {
            match merge_list(&parts, live, applied) {
                Some(merged) => *live = merged,
                None => live.clone_from(applied),
            }
        }
        (_, live, applied) => live.clone_from(applied),
    }
}

/// Applied items keep their order. Every other item stays after the item that it followed.
fn merge_list(parts: &Parts<'_>, live: &[Value], applied: &[Value]) -> Option<Vec<Value>> {
    let steps = |list: &[Value]| list.iter().map(|item| step_to(parts, item)).collect::<Option<Vec<String>>>();
    let (live_steps, applied_steps) = (steps(live)?, steps(applied)?);
    let mut known: BTreeMap<&str, Option<&Value>> = BTreeMap::new();
    for (step, item) in live_steps.iter().zip(live) {
        // Items with a duplicate key are replaced by the applied one.
        known.entry(step).and_modify(|item| *item = None).or_insert(Some(item));
    }
    let wanted: std::collections::BTreeSet<&str> = applied_steps.iter().map(String::as_str).collect();
    let merged = |step: &str, item: &Value| match (parts, known.get(step)) {
        (Parts::Items(_, schema), Some(Some(live))) => {
            let mut next = (*live).clone();
            merge(*schema, &mut next, item);
            next
        }
        _ => item.clone(),
    };
    let mut rest = applied_steps.iter().zip(applied);
    let mut shared = applied_steps.iter().filter(|step| known.contains_key(step.as_str())).peekable();
    let mut list = Vec::with_capacity(live.len().max(applied.len()));
    for (step, item) in live_steps.iter().zip(live) {
        if !wanted.contains(step.as_str()) {
            list.push(item.clone());
        } else if shared.next_if(|next| *next == step).is_some() {
            // Emit the applied items up to and including this one.
            for (at, item) in rest.by_ref() {
                list.push(merged(at, item));
                if at == step {
                    break;
                }
            }
        }
    }
    list.extend(rest.map(|(step, item)| merged(step, item)));
    Some(list)
}

/// Whether the field at `step` is declared by the type, and the field's type.
pub fn step_into<'a>(schema: &'a dyn Schema, step: &str) -> (bool, &'a dyn Schema) {
    match (schema.parts(), step.strip_prefix("f:")) {
        (Parts::Entries, Some(name)) => match schema.entry(name) {
            Entry::Field(schema) => (true, schema),
            Entry::Key(schema) => (false, schema),
            Entry::Undeclared => (false, &Untyped),
        },
        (Parts::Items(_, schema), _) => (false, schema),
        _ => (false, &Untyped),
    }
}

/// The fields to remove: the topmost ones in `before` that are no longer in `claimed`.
pub fn given_up(schema: &dyn Schema, before: &FieldSet, claimed: &FieldSet) -> FieldSet {
    let mut gone = FieldSet::default();
    let nothing = FieldSet::default();
    for (step, node) in before.iter() {
        let (is_named, schema) = step_into(schema, step);
        let claim = claimed.get(step);
        let goes = match claim {
            None => is_named || node.itself,
            Some(claim) => !is_named && node.itself && !claim.itself,
        };
        let node = match goes {
            true => Node::whole(),
            false => {
                let claimed = claim.map_or(&nothing, |claim| &claim.below);
                Node { itself: false, below: given_up(schema, &node.below, claimed) }
            }
        };
        gone.put(step.to_owned(), node);
    }
    gone
}

/// Removes fields and their children from an object. A map or list that becomes empty is removed too.
pub fn remove(schema: &dyn Schema, value: &mut Value, gone: &FieldSet) {
    let parts = schema.parts();
    match value {
        Value::Object(map) => {
            for (step, node) in gone.iter() {
                let Some(name) = step.strip_prefix("f:") else { continue };
                let is_empty = map.get_mut(name).is_some_and(|below| {
                    if !node.itself {
                        remove(step_into(schema, step).1, below, &node.below);
                    }
                    node.itself
                        || below.as_object().is_some_and(Map::is_empty)
                        || below.as_array().is_some_and(Vec::is_empty)
                });
                if is_empty {
                    map.remove(name);
                }
            }
        }
        Value::Array(list) => list.retain_mut(|item| match step_to(&parts, item).and_then(|step| gone.get(&step)) {
            Some(node) if node.itself => false,
            Some(node) => {
                if let Parts::Items(_, schema) = &parts {
                    remove(*schema, item, &node.below);
                }
                true
            }
            None => true,
        }),
        _ => {}
    }
}

/// Reports applied list items without unique keys, with Kubernetes' message: `.spec.ports: duplicate entries for key
/// [port=80]`.
pub fn alike(schema: &dyn Schema, value: &Value, path: Path<'_>, found: &mut Vec<String>) {
    let parts = schema.parts();
    match value {
        Value::Object(map) => {
            for (name, value) in map {
                if let (Parts::Entries, Entry::Field(schema) | Entry::Key(schema)) = (&parts, schema.entry(name)) {
                    alike(schema, value, &format_args!("{path}.{name}"), found);
                }
            }
        }
        Value::Array(list) => {
            if let Parts::Items(names, _) = &parts {
                let nameless = list.iter().enumerate().filter(|(_, item)| step_to(&parts, item).is_none());
                found.extend(nameless.map(|(at, _)| {
                    format!("{path}: element {at}: associative list with keys has an element that omits all key fields {names:?} (and doesn't have default values for any key fields)")
                }));
            }
            for (step, same) in items(&parts, value).into_iter().flatten() {
                let step = super::set::spoken(&step);
                match (&parts, same.as_slice()) {
                    (Parts::Items(_, schema), [item]) => alike(*schema, item, &format_args!("{path}{step}"), found),
                    (_, [_]) => {}
                    _ => found.push(format!("{path}: duplicate entries for key {step}")),
                }
            }
        }
        _ => {}
    }
}
