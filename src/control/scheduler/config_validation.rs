//! Reads and validates the fields of a scheduler configuration. Like kube-scheduler, it rejects unknown fields.
//!
//! A null value counts as missing. Pure. Used by [`super::profiles`] and `strategy`.

use serde_json::{Map, Value};

/// # Errors
/// If the value is not a map, or has other fields than these.
pub(super) fn only(of: &Value, known: &[&str]) -> Result<(), String> {
    match of {
        Value::Null => Ok(()),
        Value::Object(fields) => match fields.keys().find(|name| !known.contains(&name.as_str())) {
            None => Ok(()),
            Some(name) => Err(format!("unknown field {name:?}; valid fields: {}", known.join(", "))),
        },
        _ => Err(format!("{of} must be a map with the fields {}", known.join(", "))),
    }
}

/// # Errors
/// If the field is not a map.
pub(super) fn map<'a>(of: &'a Value, field: &str) -> Result<Option<&'a Map<String, Value>>, String> {
    match &of[field] {
        Value::Null => Ok(None),
        Value::Object(fields) => Ok(Some(fields)),
        _ => Err(format!("{field} must be a map")),
    }
}

/// # Errors
/// If the field is not a list.
pub(super) fn list<'a>(of: &'a Value, field: &str) -> Result<&'a [Value], String> {
    match &of[field] {
        Value::Null => Ok(&[]),
        Value::Array(items) => Ok(items),
        _ => Err(format!("{field} must be a list")),
    }
}

/// # Errors
/// If the field is not a string.
pub(super) fn text<'a>(of: &'a Value, field: &str) -> Result<&'a str, String> {
    match &of[field] {
        Value::Null => Ok(""),
        Value::String(text) => Ok(text),
        _ => Err(format!("{field} must be a string; put it in quotes")),
    }
}
