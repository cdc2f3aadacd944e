//! An applied configuration: only the fields that the manager has an opinion about.

use serde_json::Value;

use super::{schema_of, walk};
use crate::kinds::parse_group_version;
use crate::{FieldValidation, Kind, Object, Status, conform_object, meta};

/// An applied configuration that has the right kind and only known fields.
#[derive(Clone, Debug, PartialEq)]
pub struct Intent(Object);

impl Intent {
    /// Checks an applied configuration.
    ///
    /// # Errors
    /// 400 for another kind, wrong types, or `managedFields`. 500 with Kubernetes' message for unknown fields and for
    /// list items without unique keys.
    pub fn new(kind: &Kind, sent: &Value) -> Result<Intent, Status> {
        let (api_version, name) = (meta::api_version(sent), meta::kind(sent));
        if api_version != kind.api_version() || name != kind.kind {
            let (group, version) = parse_group_version(api_version);
            return Err(Status::bad_request(format!("invalid object type: {group}/{version}, Kind={name}")));
        }
        if sent["metadata"].get("managedFields").is_some_and(|entries| !entries.is_null()) {
            return Err(Status::bad_request("metadata.managedFields must be nil"));
        }
        let conformed = conform_object(kind, sent.clone(), FieldValidation::Warn)?;
        let mut wrong = Vec::new();
        for warning in &conformed.warnings {
            let path = warning.strip_prefix("unknown field \"").and_then(|rest| rest.strip_suffix('"'));
            // Kubernetes' schema lets an apply pass anything in a definition's `subresources.status`, and drops it.
            let path = path.filter(|path| kind.custom.is_some() || !path.contains(".subresources.status."));
            wrong.extend(path.map(|path| format!(".{path}: field not declared in schema")));
        }
        walk::alike(schema_of(kind), sent, &"", &mut wrong);
        if !wrong.is_empty() {
            let (group, version) = parse_group_version(api_version);
            let (namespace, object) = (meta::namespace(sent), meta::name(sent));
            let why = match wrong.as_slice() {
                [one] => one.clone(),
                many => format!("errors:\n  {}", many.join("\n  ")),
            };
            let message = format!(
                "failed to create typed patch object ({namespace}/{object}; {group}/{version}, Kind={name}): {why}"
            );
            return Err(Status { success: false, message, reason: None, details: None, code: 500, cause: None });
        }
        Ok(Intent(meant(sent, conformed.object)))
    }

    /// Wraps fields that are already known to be valid.
    pub fn of(object: Object) -> Intent {
        Intent(object)
    }

    pub fn object(&self) -> &Object {
        &self.0
    }
}

/// The applied values in their stored form. Zero values, which storage omits, are kept because the manager set them
/// explicitly.
fn meant(sent: &Value, mut stored: Value) -> Value {
    match (sent, &mut stored) {
        (Value::Object(sent), Value::Object(stored)) => {
            let entry = |(name, sent): (&String, &Value)| {
                let value = stored.remove(name).map_or_else(|| sent.clone(), |stored| meant(sent, stored));
                (name.clone(), value)
            };
            Value::Object(sent.iter().map(entry).collect())
        }
        (Value::Array(sent), Value::Array(stored)) if sent.len() == stored.len() => {
            sent.iter().zip(stored.drain(..)).map(|(sent, stored)| meant(sent, stored)).collect()
        }
        _ => stored,
    }
}
