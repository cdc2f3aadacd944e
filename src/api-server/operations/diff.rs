//! What a diff shows of an object's two states.

use std::time::Duration;

use phalanx_api::patch::three_way::LAST_APPLIED;
use serde_json::Value;
use similar::TextDiff;

use crate::Error;
use crate::text::{without_managed_fields, yaml};

/// Metadata that changes with every write.
const NOTED: [&str; 3] = ["generation", "managedFields", "resourceVersion"];
/// After this time, a diff is still right, but longer than it has to be.
const SEARCH_MAX: Duration = Duration::from_secs(1);

/// The unified diff of both states, as `phalanx diff` compares them by default. It is empty if they are equal.
pub fn unified(now: Option<Value>, then: Value) -> Result<String, Error> {
    let (now, then) = masked(now.map(without_note), without_note(then));
    let shown = |object: Value| yaml(&without_managed_fields(object));
    let (now, then) = (now.map(shown).transpose()?.unwrap_or_default(), shown(then)?);

    Ok(TextDiff::configure().timeout(SEARCH_MAX).diff_lines(now.as_str(), then.as_str()).unified_diff().to_string())
}

/// Returns an object's desired state, without its status and server-maintained metadata.
pub fn wanted(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.remove("status");
    }
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        NOTED.iter().for_each(|field| drop(metadata.remove(*field)));
    }
    object
}

/// Removes the last-applied annotation, which would repeat each change and expose Secret values.
pub fn without_note(mut object: Value) -> Value {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return object };
    if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
        annotations.remove(LAST_APPLIED);
        if annotations.is_empty() {
            metadata.remove("annotations");
        }
    }
    object
}

/// Masks the values of a Secret, showing only whether each one changes.
pub fn masked(mut now: Option<Value>, mut then: Value) -> (Option<Value>, Value) {
    if then["kind"] != "Secret" || then["apiVersion"] != "v1" {
        return (now, then);
    }
    // Only a Secret that no server has processed has this field.
    for value in then.get_mut("stringData").and_then(Value::as_object_mut).into_iter().flat_map(|map| map.values_mut())
    {
        *value = "***".into();
    }

    let before = now.as_ref().map_or(Value::Null, |now| now["data"].clone());
    let after = then["data"].clone();
    for (object, other, when) in [(now.as_mut(), &after, "before"), (Some(&mut then), &before, "after")] {
        let Some(object) = object else { continue };
        for (key, value) in object.get_mut("data").and_then(Value::as_object_mut).into_iter().flatten() {
            let is_same = other[key.as_str()].is_null() || other[key.as_str()] == *value;
            *value = if is_same { "***".into() } else { format!("*** ({when})").into() };
        }
    }
    (now, then)
}
