//! What a diff shows of an object's two states. Pure.

use phalanx_api::patch::three_way::LAST_APPLIED;
use serde_json::Value;

use crate::Error;
use crate::text::{without_managed_fields, yaml};

/// The YAML of both states, as `phalanx diff` compares it by default.
pub fn sides(now: Option<Value>, then: Value) -> Result<(Option<String>, String), Error> {
    let (now, then) = masked(now.map(without_note), without_note(then));
    let shown = |object: Value| yaml(&without_managed_fields(object));
    Ok((now.map(shown).transpose()?, shown(then)?))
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
