//! The published OpenAPI schema of a custom kind: its own schema, plus the standard object fields.

use serde_json::{Map, Value, json};

use super::{Custom, META_FIELDS};
use crate::Kind;
use crate::openapi::{GVK, META, reference};
use crate::schema::type_named;

/// The OpenAPI definition of the kind's objects.
pub(crate) fn schema(kind: &Kind, custom: &Custom) -> Value {
    let mut schema = custom.open_api();
    if !schema.is_object() {
        schema = json!({"type": "object"});
    }
    whole(&mut schema);
    schema[GVK] = json!([{"group": kind.group, "version": kind.version, "kind": kind.kind}]);
    if !kind.selectable_fields.is_empty() {
        let fields = kind.selectable_fields.iter().map(|field| json!({"fieldPath": field}));
        schema["x-kubernetes-selectable-fields"] = fields.collect();
    }
    schema
}

/// Adds the `apiVersion`, `kind` and `metadata` descriptions to this object and to embedded resources.
fn whole(schema: &mut Value) {
    let Some(map) = schema.as_object_mut() else { return };
    let properties = map.entry("properties").or_insert_with(|| Value::Object(Map::new()));
    if let Some(properties) = properties.as_object_mut() {
        properties.extend(META_FIELDS.map(|name| (name.to_owned(), described(name))));
    }
    embedded(schema, true);
}

fn embedded(schema: &mut Value, root: bool) {
    if !root && schema["x-kubernetes-embedded-resource"] == Value::Bool(true) {
        return whole(schema);
    }
    let Some(map) = schema.as_object_mut() else { return };
    for name in ["items", "additionalProperties"] {
        if let Some(below) = map.get_mut(name) {
            embedded(below, false);
        }
    }
    let properties = map.get_mut("properties").and_then(Value::as_object_mut);
    properties.into_iter().flatten().for_each(|(_, field)| embedded(field, false));
}

fn described(name: &str) -> Value {
    // Use the same descriptions as Kubernetes' built-in kinds.
    let words =
        type_named("io.k8s.api.core.v1.ConfigMap").and_then(|ty| ty.get().field(name)).map_or("", |field| field.doc);
    match name {
        "metadata" => json!({"description": words, "allOf": [reference(&format!("{META}.ObjectMeta"))], "default": {}}),
        _ => json!({"description": words, "type": "string"}),
    }
}
