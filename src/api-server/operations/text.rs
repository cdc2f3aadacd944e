//! Formats objects as kubectl does. Pure.

use std::borrow::Cow;

pub(crate) use phalanx_why::text::{counted, int_at, list_at, name, namespace, query, selector_text, str_at};
use serde_json::{Map, Value};

use crate::Error;

/// Makes untrusted text safe for a terminal by escaping ESC and carriage return, as kubectl does.
pub fn harmless(text: &str) -> Cow<'_, str> {
    match text.contains(['\u{1b}', '\r']) {
        true => text.replace('\u{1b}', "^[").replace('\r', "\\r").into(),
        false => text.into(),
    }
}

/// Removes `managedFields`, as kubectl does.
pub fn without_managed_fields(mut object: Value) -> Value {
    if let Some(items) = object.get_mut("items").and_then(Value::as_array_mut) {
        for item in items {
            *item = without_managed_fields(item.take());
        }
    }
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
    object
}

/// As JSON with four spaces and sorted keys, as kubectl prints it, with a line feed.
pub fn json(value: &Value) -> Result<String, Error> {
    use serde::Serialize;
    let mut out = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    sorted(value).serialize(&mut serde_json::Serializer::with_formatter(&mut out, formatter))?;
    out.push(b'\n');
    String::from_utf8(out).map_err(Error::new)
}

/// As YAML with sorted keys, as kubectl prints it.
pub fn yaml(value: &Value) -> Result<String, Error> {
    let mut options = serde_saphyr::SerializerOptions::default();
    options.compact_list_indent = true;
    options.prefer_block_scalars = true;
    options.folded_wrap_chars = usize::MAX;
    options.min_fold_chars = usize::MAX;
    let mut text = serde_saphyr::to_string_with_options(&sorted(value), options).map_err(Error::new)?;
    if !text.ends_with('\n') {
        text.push('\n');
    }
    Ok(text)
}

pub(crate) fn sorted(value: &Value) -> Value {
    match value {
        Value::Object(map) => {
            let mut entries: Vec<(&String, &Value)> = map.iter().collect();
            entries.sort_by_key(|(key, _)| *key);
            Value::Object(entries.into_iter().map(|(k, v)| (k.clone(), sorted(v))).collect::<Map<_, _>>())
        }
        Value::Array(items) => Value::Array(items.iter().map(sorted).collect()),
        other => other.clone(),
    }
}
