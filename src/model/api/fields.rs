//! Helpers for reading and setting object fields, used by the rules of all kinds.
//!
//! None of them fails. A missing field, or one of the wrong type, reads as empty, and a field that cannot be set is
//! left unchanged.

use std::sync::LazyLock;

use serde_json::{Map, Value};

/// The items of a list, or an empty slice.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// The strings in a list, or none if it is missing.
pub fn words(value: &Value) -> Vec<String> {
    items(value).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Whether a rule's list contains `word` or the wildcard `*`.
pub fn has(list: &[String], word: &str) -> bool {
    list.iter().any(|listed| listed == "*" || listed == word)
}

/// The entries of a map, or an empty map.
pub fn entries(value: &Value) -> &Map<String, Value> {
    static NONE: LazyLock<Map<String, Value>> = LazyLock::new(Map::new);
    value.as_object().unwrap_or(&NONE)
}

/// Like [`Value::pointer`], which allocates for each step, for a path through maps that needs no escapes.
pub fn nested<'a>(value: &'a Value, path: &str) -> Option<&'a Value> {
    path.split('/').skip(1).try_fold(value, |value, field| value.get(field))
}

/// The string at `field`, or `""`.
pub fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

/// The string value, or `empty` if there is none.
pub fn text_or<'a>(value: &'a Value, empty: &'a str) -> &'a str {
    value.as_str().filter(|text| !text.is_empty()).unwrap_or(empty)
}

/// Sets a field if it is missing.
pub fn absent(map: &mut Map<String, Value>, field: &str, value: impl Into<Value>) {
    if map.get(field).is_none_or(Value::is_null) {
        map.insert(field.to_owned(), value.into());
    }
}

/// The map at `field`, if there is one.
pub fn present<'a>(map: &'a mut Map<String, Value>, field: &str) -> Option<&'a mut Map<String, Value>> {
    map.get_mut(field)?.as_object_mut()
}

/// The maps in the list at `field`.
pub fn each<'a>(map: &'a mut Map<String, Value>, field: &str) -> impl Iterator<Item = &'a mut Map<String, Value>> {
    let items = map.get_mut(field).and_then(Value::as_array_mut);
    items.into_iter().flatten().filter_map(Value::as_object_mut)
}

/// Sets a field; null removes it.
pub fn replace(object: &mut Value, field: &str, value: Value) {
    if let Some(map) = object.as_object_mut() {
        if value.is_null() {
            map.remove(field);
        } else {
            map.insert(field.to_owned(), value);
        }
    }
}
