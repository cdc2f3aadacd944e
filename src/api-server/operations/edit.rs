//! The text in which a user edits an object. Pure.

use phalanx_api::yaml;
use serde_json::Value;

use crate::{Error, text};

/// Formats an object as YAML, or as JSON if the YAML would not parse back to the same object.
pub fn editable(object: &Value) -> Result<String, Error> {
    let shown = text::yaml(object)?;
    if yaml::value(&shown).is_ok_and(|back| back == *object) { Ok(shown) } else { text::json(object) }
}

/// Parses the edited text, which must still describe the same object.
pub fn parse(object: &Value, text: &str) -> Result<Value, Error> {
    let wanted = yaml::value(text).map_err(Error::new)?;
    for pointer in ["/apiVersion", "/kind", "/metadata/name", "/metadata/namespace"] {
        if wanted.pointer(pointer) != object.pointer(pointer) {
            return Err(Error::new(format!("{} cannot be edited", pointer[1..].replace('/', "."))));
        }
    }
    Ok(wanted)
}
