//! Reads what `phalanx actors show` has printed, after it was edited. Pure.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rmpv::Value as Packed;
use serde_json::Value;

/// Why a document cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    #[error(transparent)]
    NotText(#[from] phalanx_yaml::NotText),
    #[error("invalid JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error("invalid YAML: {0}")]
    Yaml(String),
    #[error("invalid use of {0:?}; keep the form that `show` prints, and put keys that start with `$` into `$map`")]
    Marker(String),
    #[error(
        "{0} was rounded, as JavaScript and jq do with large integers; use a text editor. If that value is intended, \
         replace it with another one first"
    )]
    Rounded(String),
}

/// Parses JSON or YAML, in UTF-8 or UTF-16.
pub fn parse(bytes: &[u8]) -> Result<Value, DocumentError> {
    let text = phalanx_yaml::text(bytes)?;
    if !text.trim_start().starts_with('{') {
        return phalanx_yaml::read(&text).map_err(|error| DocumentError::Yaml(error.to_string()));
    }

    // An error should have its position in the original.
    serde_json::from_str::<Value>(&text)?;
    Ok(serde_json::from_str(&with_marked_floats(&text))?)
}

/// Reverses [`to_json`](super::message_pack::to_json), except for the order of fields and the width of floats.
pub fn unmark(value: &Value) -> Result<Packed, DocumentError> {
    Ok(match value {
        Value::Null => Packed::Nil,
        Value::Bool(value) => Packed::from(*value),
        Value::Number(number) => {
            let integer = number.as_u64().map(Packed::from).or(number.as_i64().map(Packed::from));
            integer.unwrap_or(Packed::F64(number.as_f64().unwrap_or(f64::NAN)))
        }
        Value::String(text) => Packed::from(text.as_str()),
        Value::Array(items) => Packed::Array(items.iter().map(unmark).collect::<Result<_, _>>()?),
        Value::Object(fields) => {
            let mut pairs = Vec::new();
            for (key, value) in fields {
                if key.starts_with('$') {
                    let alone = marked(key, value).filter(|_| fields.len() == 1);
                    return alone.ok_or_else(|| DocumentError::Marker(key.clone()));
                }
                pairs.push((Packed::from(key.as_str()), unmark(value)?));
            }
            Packed::Map(pairs)
        }
    })
}

pub fn bytes(value: &Value) -> Option<Vec<u8>> {
    BASE64_STANDARD.decode(value.as_str()?).ok()
}

fn marked(marker: &str, value: &Value) -> Option<Packed> {
    let pair = |pair: &Value| match pair.as_array()?.as_slice() {
        [key, value] => unmark(key).ok().zip(unmark(value).ok()),
        _ => None,
    };

    Some(match marker {
        "$binary" => Packed::Binary(bytes(value)?),
        "$float" => Packed::F64(value.as_str()?.parse().ok()?),
        "$map" => Packed::Map(value.as_array()?.iter().map(pair).collect::<Option<_>>()?),
        "$extension" => Packed::Ext(i8::try_from(value[0].as_i64()?).ok()?, bytes(&value[1]["$binary"])?),
        _ => return None,
    })
}

/// Turns each float of valid JSON into `{"$float": TEXT}`, because `serde_json` can get its last bit wrong.
fn with_marked_floats(json: &str) -> String {
    let mut marked = String::with_capacity(json.len());
    let mut letters = json.chars().peekable();
    let mut in_string = false;

    while let Some(letter) = letters.next() {
        let mut token = String::from(letter);
        match letter {
            '"' => in_string = !in_string,
            '\\' => token.extend(letters.next()),
            '-' | '0'..='9' if !in_string => {
                token.extend(std::iter::from_fn(|| letters.next_if(|letter| "0123456789+-.eE".contains(*letter))));
                if token.parse::<i64>().is_err() && token.parse::<u64>().is_err() {
                    token = format!(r#"{{"$float":"{token}"}}"#);
                }
            }
            _ => {}
        }
        marked.push_str(&token);
    }
    marked
}
