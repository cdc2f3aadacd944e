//! Computes the patch for client-side `apply` from the last applied, the desired and the live object.
//!
//! ```text
//!   last applied ---- gone from wanted ----> delete (null, $patch: delete)
//!   wanted ---------- differs from live ---> set
//!   live ------------ in neither ----------> left alone: others own it
//! ```
//!
//! Pure. [`strategic`] follows kubectl's three-way strategic merge
//! (k8s.io/apimachinery/pkg/util/strategicpatch, `CreateThreeWayMergePatch`), with Kubernetes' merge keys from the schema;
//! [`merge`] is RFC 7386's, for kinds whose lists have no keys the client knows.
//!
//! It improves on kubectl in two cases where kubectl loses data. A list with a repeated merge key (port 53 for UDP and
//! TCP) is compared by all its keys and sent whole. An empty value in a string map (`PROXY:`) always means an empty
//! string, not only on create.

use serde_json::{Map, Value, json};

use super::strategic::{DELETE_FROM, PATCH, RETAIN_KEYS, SET_ORDER, field_of, merged_element, struct_of};
use crate::conform::zero;
use crate::kinds::parse_group_version;
use crate::meta;
use crate::schema::{Field, Form, ListType, Shape, TypeId, type_of_kind};

/// kubectl's annotation with the last applied configuration.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Returns the object with [`LAST_APPLIED`] set to its own contents.
pub fn with_last_applied(object: &Value) -> Value {
    let mut plain = object.clone();
    if let Some(metadata) = plain.get_mut("metadata").and_then(Value::as_object_mut) {
        let annotations = metadata.entry("annotations").or_insert_with(|| json!({}));
        if annotations.is_null() {
            *annotations = json!({});
        }
        if let Some(annotations) = annotations.as_object_mut() {
            annotations.remove(LAST_APPLIED);
        }
    }
    // kubectl encodes with sorted keys and a line feed at the end.
    let text = format!("{}\n", canonical(&plain));
    if let Some(annotations) = plain.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.insert(LAST_APPLIED.into(), text.into());
    }
    plain
}

/// The last applied configuration of a live object.
pub fn last_applied(live: &Value) -> Option<Value> {
    let text = live.pointer("/metadata/annotations")?.get(LAST_APPLIED)?.as_str()?;
    serde_json::from_str(text).ok()
}

fn canonical(value: &Value) -> String {
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    sorted.to_string()
}

/// The strategic merge patch, or `None` if nothing changes. The kind of `wanted` determines how lists are merged. For a
/// kind that Kubernetes does not have, lists are replaced.
pub fn strategic(last: Option<&Value>, wanted: &Value, live: &Value) -> Option<Value> {
    let (group, version) = parse_group_version(meta::api_version(wanted));
    let ty = type_of_kind(group, version, meta::kind(wanted));
    let mut wanted = wanted.clone();
    if let Some(ty) = ty {
        fill(&Shape::Type(ty), &mut wanted);
    }
    patch(ty, last, &wanted, live)
}

/// The merge patch (RFC 7386); `None` when there is nothing to change.
pub fn merge(last: Option<&Value>, wanted: &Value, live: &Value) -> Option<Value> {
    patch(None, last, wanted, live)
}

/// Replaces null map values with the zero value that a create would give them.
fn fill(shape: &Shape, value: &mut Value) {
    match (shape, value) {
        (Shape::Type(id), Value::Object(map)) if id.get().form == Form::Object => {
            for (name, value) in map.iter_mut() {
                if let Some(field) = id.get().field(name) {
                    fill(&field.shape, value);
                }
            }
        }
        (Shape::List(item), Value::Array(items)) => items.iter_mut().for_each(|value| fill(item, value)),
        (Shape::Map(item), Value::Object(map)) => {
            for value in map.values_mut() {
                if value.is_null() {
                    *value = zero(item);
                }
                fill(item, value);
            }
        }
        _ => {}
    }
}

fn patch(ty: Option<TypeId>, last: Option<&Value>, wanted: &Value, live: &Value) -> Option<Value> {
    match (wanted, live) {
        (Value::Object(wanted), Value::Object(live)) => {
            let patch = maps(ty, last.and_then(Value::as_object), wanted, live);
            (!patch.is_empty()).then_some(Value::Object(patch))
        }
        _ => (wanted != live).then(|| wanted.clone()),
    }
}

type Fields = Map<String, Value>;

fn maps(ty: Option<TypeId>, last: Option<&Fields>, wanted: &Fields, live: &Fields) -> Fields {
    let mut patch = Map::new();
    for (name, value) in wanted {
        let there = live.get(name).filter(|v| !v.is_null());
        let before = last.and_then(|l| l.get(name));
        let field = field_of(ty, name);
        match (value, there) {
            (Value::Null, None) => {}
            (Value::Null, Some(_)) => {
                patch.insert(name.clone(), Value::Null);
            }
            // Nulls in a new value are sent as deletions of absent fields, which is harmless.
            (_, None) => {
                patch.insert(name.clone(), value.clone());
            }
            (Value::Object(value), Some(Value::Object(there))) => {
                let inner_ty = field.and_then(|field| struct_of(&field.shape));
                let mut inner = maps(inner_ty, before.and_then(Value::as_object), value, there);
                if field.is_some_and(|field| field.patch_retain_keys) {
                    retain(&mut inner, value, there);
                }
                if !inner.is_empty() {
                    patch.insert(name.clone(), inner.into());
                }
            }
            (Value::Array(value), Some(Value::Array(there))) => {
                let before = before.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
                match field.filter(|field| field.patch_merge) {
                    Some(field) => lists(&mut patch, field, before, value, there),
                    None if value != there => {
                        patch.insert(name.clone(), value.clone().into());
                    }
                    None => {}
                }
            }
            (_, Some(there)) if value != there => {
                patch.insert(name.clone(), value.clone());
            }
            _ => {}
        }
    }
    for name in last.into_iter().flat_map(Map::keys) {
        if !wanted.contains_key(name) && live.get(name).is_some_and(|v| !v.is_null()) {
            patch.insert(name.clone(), Value::Null);
        }
    }
    patch
}

/// For a union such as a volume's source, removes the members that are not desired, whichever client set them.
fn retain(patch: &mut Fields, wanted: &Fields, live: &Fields) {
    let is_set = |map: &Fields, name: &String| map.get(name).is_some_and(|value| !value.is_null());
    let is_more = live.keys().any(|name| is_set(live, name) && !is_set(wanted, name));
    if !patch.is_empty() || is_more {
        let mut keys: Vec<&String> = wanted.keys().filter(|name| is_set(wanted, name)).collect();
        keys.sort();
        patch.insert(RETAIN_KEYS.to_owned(), json!(keys));
    }
}

fn lists(patch: &mut Fields, field: &'static Field, last: &[Value], wanted: &[Value], live: &[Value]) {
    let Some(key) = field.merge_key else { return sets(patch, field.name, last, wanted, live) };
    let repeats = |list: &[Value]| (1..list.len()).any(|at| list[..at].iter().any(|e| e.get(key) == list[at].get(key)));
    // An element without its key cannot be merged. The server then reports the missing key.
    let lacks_key = wanted.iter().chain(live).chain(last).any(|e| e.get(key).is_none());
    if lacks_key || [last, wanted, live].into_iter().any(repeats) {
        return whole_list(patch, field, last, wanted, live);
    }
    let find = |list: &[Value], element: &Value| list.iter().position(|e| e.get(key) == element.get(key));
    let mut elements = Vec::new();
    for element in wanted {
        match find(live, element) {
            None => elements.push(element.clone()),
            Some(there) => {
                let before = find(last, element).map(|at| &last[at]);
                if let Some(mut inner) = element_patch(field, before, element, &live[there]) {
                    inner.insert(key.to_owned(), element[key].clone());
                    elements.push(inner.into());
                }
            }
        }
    }
    for element in last {
        if find(wanted, element).is_none() && find(live, element).is_some() {
            elements.push(json!({PATCH: "delete", key: element[key]}));
        }
    }
    // Compare only the order of the common elements, because other clients may have added some in between.
    let order = |list: &[Value], others: &[Value]| -> Vec<Value> {
        list.iter().filter(|e| find(others, e).is_some()).map(|e| e[key].clone()).collect()
    };
    if elements.is_empty() && order(wanted, live) == order(live, wanted) {
        return;
    }
    let order: Vec<Value> = wanted.iter().map(|e| json!({key: e[key]})).collect();
    patch.insert(format!("{SET_ORDER}{}", field.name), order.into());
    if !elements.is_empty() {
        patch.insert(field.name.to_owned(), elements.into());
    }
}

fn element_patch(field: &Field, last: Option<&Value>, wanted: &Value, live: &Value) -> Option<Fields> {
    let (Some(wanted), Some(live)) = (wanted.as_object(), live.as_object()) else { return None };
    let mut patch = maps(struct_of(&field.shape), last.and_then(Value::as_object), wanted, live);
    if field.patch_retain_keys {
        retain(&mut patch, wanted, live);
    }
    (!patch.is_empty()).then_some(patch)
}

/// A list of scalars that is merged as a set.
fn sets(patch: &mut Fields, name: &str, last: &[Value], wanted: &[Value], live: &[Value]) {
    let new: Vec<Value> = wanted.iter().filter(|e| !live.contains(e)).cloned().collect();
    let gone: Vec<Value> = last.iter().filter(|e| !wanted.contains(e) && live.contains(e)).cloned().collect();
    if new.is_empty() && gone.is_empty() {
        return;
    }
    patch.insert(format!("{SET_ORDER}{name}"), wanted.into());
    if !new.is_empty() {
        patch.insert(name.to_owned(), new.into());
    }
    if !gone.is_empty() {
        patch.insert(format!("{DELETE_FROM}{name}"), gone.into());
    }
}

/// Handles a list whose merge key is not unique, such as port 53 for UDP and TCP, where a patch by key would change the
/// wrong element. Builds the complete desired list, which replaces the live one.
fn whole_list(patch: &mut Fields, field: &'static Field, last: &[Value], wanted: &[Value], live: &[Value]) {
    let ty = struct_of(&field.shape);
    let keys = match &field.list {
        Some(ListType::Map(keys)) => keys.as_slice(),
        _ => field.merge_key.as_slice(),
    };
    let id = |element: &Value| -> Vec<Value> {
        let of_key = |key: &&str| element.get(*key).cloned().or_else(|| default_of(ty, key)).unwrap_or_default();
        keys.iter().map(of_key).collect()
    };
    let (mut live_left, mut last_left): (Vec<_>, Vec<_>) = (live.iter().collect(), last.iter().collect());
    // Elements with the same keys, such as repeated environment variables, are paired in order.
    let take = |list: &mut Vec<&Value>, element: &Value| -> Option<Value> {
        let at = list.iter().position(|e| id(e) == id(element))?;
        Some(list.remove(at).clone())
    };
    let mut list: Vec<Value> = Vec::new();
    for element in wanted {
        let before = take(&mut last_left, element);
        list.push(match take(&mut live_left, element) {
            None => element.clone(),
            Some(there) => match element_patch(field, before.as_ref(), element, &there) {
                Some(change) => merged_element(ty, there, &change).unwrap_or_else(|| element.clone()),
                None => there,
            },
        });
    }
    // Keep the elements that are neither desired nor last applied, because other clients own them.
    list.extend(live_left.into_iter().filter(|e| take(&mut last_left, e).is_none()).cloned());
    if list != live {
        list.push(json!({PATCH: "replace"}));
        patch.insert(field.name.to_owned(), list.into());
    }
}

fn default_of(ty: Option<TypeId>, name: &str) -> Option<Value> {
    serde_json::from_str(field_of(ty, name)?.default?).ok()
}

#[cfg(test)]
mod tests;
