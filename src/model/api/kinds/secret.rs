//! Secret: confidential data for pods.

use base64::Engine as _;
use serde_json::Value;

use super::{KindDef, Rules};
use crate::fields::{absent, text};
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME, count};
use crate::validate::{Causes, data};
use crate::{Object, meta};

/// The annotation that names the ServiceAccount of a token Secret.
const ACCOUNT: &str = "kubernetes.io/service-account.name";

pub static KIND: KindDef = KindDef {
    selectable_fields: &["type"],
    example: "{data: {a: 'Yg=='}}",
    rules: Rules {
        defaults,
        validate: content,
        validate_update: |old, new, causes| {
            causes.immutable("type", &old["type"], &new["type"]);
            data::immutable(old, new, &["data"], causes);
        },
        columns: &[NAME, Column::text("Type", "Secret.type"), Column::text("Data", "Secret.data"), AGE],
        cells: |row| vec![row.name(), row.object["type"].clone(), count(&row.object["data"]).into(), row.age()],
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "Secret", "secrets")
};

fn defaults(obj: &mut Object) {
    let Some(map) = obj.as_object_mut() else { return };
    // `stringData` is for writing only: it is folded into `data`.
    if let Some(Value::Object(texts)) = map.remove("stringData") {
        let data = child_mut(obj, "data");
        for (key, text) in texts {
            let encoded = base64::engine::general_purpose::STANDARD.encode(text.as_str().unwrap_or_default());
            data.insert(key, encoded.into());
        }
    }
    if let Some(map) = obj.as_object_mut() {
        absent(map, "type", "Opaque");
    }
}

fn content(obj: &Object, causes: &mut Causes) {
    if data::bytes(obj, "data", causes) > data::LEN_MAX {
        causes.too_long("data", data::LEN_MAX);
    }
    let needed: &[&str] = match text(obj, "type") {
        "kubernetes.io/service-account-token" => {
            if meta::annotation(obj, ACCOUNT).is_none_or(str::is_empty) {
                causes.required(format!("metadata.annotations[{ACCOUNT}]"), "");
            }
            &[]
        }
        "kubernetes.io/tls" => &["tls.crt", "tls.key"],
        "kubernetes.io/ssh-auth" => {
            if text(&obj["data"], "ssh-privatekey").is_empty() {
                causes.required("data[ssh-privatekey]", "");
            }
            &[]
        }
        "kubernetes.io/dockerconfigjson" => &[".dockerconfigjson"],
        "kubernetes.io/dockercfg" => &[".dockercfg"],
        "kubernetes.io/basic-auth" => {
            if obj["data"].get("username").is_none() && obj["data"].get("password").is_none() {
                causes.required("data[username]", "");
                causes.required("data[password]", "");
            }
            &[]
        }
        _ => &[],
    };
    for key in needed {
        let field = format!("data[{key}]");
        match obj["data"].get(*key) {
            None => causes.required(field, ""),
            Some(value) if key.starts_with(".docker") => {
                // Never include a Secret's contents in an error.
                if let Err(why) = is_json_map(value) {
                    causes.invalid(field, &"<secret contents redacted>".into(), &why);
                }
            }
            Some(_) => {}
        }
    }
}

/// Checks that the value is a JSON object, and returns Go's error message if not.
fn is_json_map(encoded: &Value) -> Result<(), String> {
    let bytes = base64::engine::general_purpose::STANDARD.decode(encoded.as_str().unwrap_or_default());
    let bytes = bytes.unwrap_or_default();
    let kind = match serde_json::from_slice::<Value>(&bytes) {
        Ok(Value::Object(_) | Value::Null) => return Ok(()),
        Ok(Value::Array(_)) => "array",
        Ok(Value::String(_)) => "string",
        Ok(Value::Number(_)) => "number",
        Ok(Value::Bool(_)) => "bool",
        Err(error) if error.is_eof() => return Err("unexpected end of JSON input".to_owned()),
        Err(error) => return Err(bad_character(&bytes, error.column())),
    };
    Err(format!("json: cannot unmarshal {kind} into Go value of type map[string]interface {{}}"))
}

/// Go's message for the first invalid JSON character. `column` locates it if it is not in the first word.
fn bad_character(text: &[u8], column: usize) -> String {
    let start = text.iter().position(|byte| !byte.is_ascii_whitespace()).unwrap_or(0);
    let show = |byte: Option<&u8>| char::from(byte.copied().unwrap_or(b' '));
    let first = text.get(start);
    for word in ["null", "true", "false"].into_iter().filter(|word| first == word.as_bytes().first()) {
        let wrong = word.bytes().enumerate().find(|(at, wanted)| text.get(start + at) != Some(wanted));
        if let Some((at, wanted)) = wrong {
            let (found, wanted) = (show(text.get(start + at)), char::from(wanted));
            return format!("invalid character '{found}' in literal {word} (expecting '{wanted}')");
        }
    }
    match first {
        Some(b'{' | b'[' | b'"' | b'-' | b'0'..=b'9' | b'n' | b't' | b'f') => {
            format!("invalid character '{}'", show(text.get(column.saturating_sub(1))))
        }
        _ => format!("invalid character '{}' looking for beginning of value", show(first)),
    }
}
