//! Validates the data of ConfigMaps and Secrets.

use base64::Engine as _;
use serde_json::Value;

use super::{Causes, names};
use crate::Object;

/// The maximum total size of the values: 1 MiB.
pub const LEN_MAX: usize = 1 << 20;

/// Checks the keys of the map at `field`, and returns the total size of its values.
pub fn texts(obj: &Object, field: &str, causes: &mut Causes) -> usize {
    keys(obj, field, str::len, causes)
}

/// Like `texts`, for base64 values. Returns their decoded size.
pub fn bytes(obj: &Object, field: &str, causes: &mut Causes) -> usize {
    let decoded = |text: &str| text.len() / 4 * 3 - text.bytes().rev().take_while(|byte| *byte == b'=').count();
    keys(obj, field, decoded, causes)
}

fn keys(obj: &Object, field: &str, len: fn(&str) -> usize, causes: &mut Causes) -> usize {
    let mut size = 0;
    for (key, value) in obj[field].as_object().into_iter().flatten() {
        if let Err(why) = names::config_key(key) {
            causes.invalid(format!("{field}[{key}]"), &Value::from(key.as_str()), &why);
        }
        size += value.as_str().map_or(0, len);
    }
    size
}

/// Once `immutable` is set, neither it nor the data may change.
pub fn immutable(old: &Object, new: &Object, fields: &[&str], causes: &mut Causes) {
    if old["immutable"] != Value::Bool(true) {
        return;
    }
    let why = "field is immutable when `immutable` is set";
    if new["immutable"] != Value::Bool(true) {
        causes.forbidden("immutable", why);
    }
    for field in fields {
        if old[*field] != new[*field] {
            causes.forbidden(*field, why);
        }
    }
}

/// Whether base64 data contains a text, such as the start of a PEM block.
pub fn contains(encoded: &str, wanted: &str) -> bool {
    let decoded = base64::engine::general_purpose::STANDARD.decode(encoded).unwrap_or_default();
    String::from_utf8_lossy(&decoded).contains(wanted)
}
