//! What people have written into a configuration, field by field. Refused is what would mean nothing, as Kubernetes' own scheduler refuses it.
//!
//! A name with nothing behind it is as if it were left out. Pure. Called by [`super::profiles`] and [`super::strategy`].

use serde_json::{Map, Value};

/// # Errors
/// It is no map, or has other fields than these.
pub(super) fn only(of: &Value, known: &[&str]) -> Result<(), String> {
    match of {
        Value::Null => Ok(()),
        Value::Object(fields) => match fields.keys().find(|name| !known.contains(&name.as_str())) {
            None => Ok(()),
            Some(name) => Err(format!("there is no field {name:?}, only {}", known.join(", "))),
        },
        _ => Err(format!("{of} stands where a map must be, with {}", known.join(", "))),
    }
}

/// # Errors
/// The field is no map.
pub(super) fn map<'a>(of: &'a Value, field: &str) -> Result<Option<&'a Map<String, Value>>, String> {
    match &of[field] {
        Value::Null => Ok(None),
        Value::Object(fields) => Ok(Some(fields)),
        _ => Err(format!("{field} must be a map")),
    }
}

/// # Errors
/// The field is no list.
pub(super) fn list<'a>(of: &'a Value, field: &str) -> Result<&'a [Value], String> {
    match &of[field] {
        Value::Null => Ok(&[]),
        Value::Array(items) => Ok(items),
        _ => Err(format!("{field} must be a list")),
    }
}

/// # Errors
/// The field is no text.
pub(super) fn text<'a>(of: &'a Value, field: &str) -> Result<&'a str, String> {
    match &of[field] {
        Value::Null => Ok(""),
        Value::String(text) => Ok(text),
        _ => Err(format!("{field} must be a text; put it in quotes")),
    }
}
