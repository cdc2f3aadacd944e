//! OpenAPI v2, derived from the v3 documents. Older clients and code generators read it, and Kubernetes' own tests look
//! for custom kinds in it.
//!
//! v2 has no alternatives and no nulls, so a schema that uses either is published as untyped (`ToStructuralOpenAPIV2`
//! of apiextensions-apiserver).

use serde_json::{Map, Value, json};

use super::discovery::{MAJOR, MINOR};
use super::{Kinds, Object, openapi};

/// The only keywords published for a kind that preserves unknown fields.
const OF_FREE_KINDS: [&str; 3] = ["type", "x-kubernetes-group-version-kind", "x-kubernetes-selectable-fields"];

/// `/openapi/v2`: all kinds in one document.
pub fn document(kinds: &Kinds) -> Object {
    let (mut definitions, mut paths) = (Map::new(), Map::new());
    for (path, _) in openapi::described(kinds) {
        let Some(Value::Object(mut document)) = openapi::document(kinds, &path) else { continue };
        if let Some(Value::Object(own)) =
            document.get_mut("components").and_then(|of| of.get_mut("schemas")).map(Value::take)
        {
            let new = own.into_iter().filter(|(name, _)| !definitions.contains_key(name)).collect::<Vec<_>>();
            definitions.extend(new.into_iter().map(|(name, mut schema)| {
                plain(&mut schema, true);
                (name, schema)
            }));
        }
        if let Some(Value::Object(own)) = document.remove("paths") {
            paths.extend(own.into_iter().map(|(path, item)| (path, operations(item))));
        }
    }
    json!({
        "swagger": "2.0",
        "info": {"title": "Kubernetes", "version": format!("v{MAJOR}.{MINOR}")},
        "paths": paths,
        "definitions": definitions,
        "securityDefinitions": {"BearerToken": {"description": "Bearer Token authentication", "type": "apiKey", "name": "authorization", "in": "header"}},
    })
}

/// Removes the features that v2 lacks from a schema.
fn plain(schema: &mut Value, root: bool) {
    let Some(map) = schema.as_object_mut() else { return };
    if let Some(Value::Array(all)) = map.remove("allOf")
        && let [Value::Object(only)] = all.as_slice()
        && let Some(reference) = only.get("$ref")
    {
        map.insert("$ref".to_owned(), reference.clone());
    }
    let either = ["oneOf", "anyOf"].map(|name| map.remove(name).is_some()).contains(&true);
    map.remove("not");
    if let Some(reference) = map.get("$ref").and_then(Value::as_str) {
        let name = reference.rsplit('/').next().unwrap_or_default();
        let reference = format!("#/definitions/{name}");
        map.insert("$ref".to_owned(), reference.into());
    }
    // Quantities and similar types are published as strings.
    if either && root && !map.contains_key("type") && !map.contains_key("properties") {
        map.insert("type".to_owned(), "string".into());
    }
    let nullable = map.remove("nullable") == Some(Value::Bool(true));
    let free = map.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(true));
    if nullable || free {
        map.retain(|name, _| !["items", "properties", "required"].contains(&name.as_str()));
        // Clients would treat a nested object without properties as one that allows none. At the root, that form tells
        // them that any field is allowed.
        if !root {
            map.remove("type");
        } else if free {
            map.retain(|name, _| OF_FREE_KINDS.contains(&name.as_str()));
        }
    }
    let fields = map.get("properties").and_then(Value::as_object);
    let absent: Vec<Value> = fields
        .into_iter()
        .flatten()
        .filter(|(_, field)| field["nullable"] == true)
        .map(|(name, _)| name.as_str().into())
        .collect();
    if let Some(required) = map.get_mut("required").and_then(Value::as_array_mut) {
        required.retain(|name| !absent.contains(name));
    }
    for name in ["items", "additionalProperties"] {
        if let Some(below) = map.get_mut(name) {
            plain(below, false);
        }
    }
    let fields = map.get_mut("properties").and_then(Value::as_object_mut);
    fields.into_iter().flatten().for_each(|(_, field)| plain(field, false));
}

/// Converts a path's operations. In v2, the request body is a parameter.
fn operations(item: Value) -> Value {
    let Value::Object(item) = item else { return item };
    let each = item.into_iter().map(|(method, mut operation)| {
        if method == "parameters" {
            return (method, parameters(operation));
        }
        let mut given = parameters(operation["parameters"].take());
        let body = &operation["requestBody"]["content"];
        if let (Some(given), Some((_, body))) =
            (given.as_array_mut(), body.as_object().and_then(|content| content.iter().next()))
        {
            let mut schema = body["schema"].clone();
            plain(&mut schema, false);
            given.push(json!({"name": "body", "in": "body", "required": true, "schema": schema}));
        }
        let mut answer = operation["responses"]["200"]["content"]["application/json"]["schema"].take();
        plain(&mut answer, false);
        operation["parameters"] = given;
        operation["responses"] = json!({"200": {"description": "OK", "schema": answer}});
        operation["consumes"] = json!(["*/*"]);
        operation["produces"] = json!(["application/json", "application/yaml"]);
        operation["schemes"] = json!(["https"]);
        if let Some(operation) = operation.as_object_mut() {
            operation.remove("requestBody");
        }
        (method, operation)
    });
    Value::Object(each.collect())
}

/// In v2, a parameter's type is next to its name instead of in a schema.
fn parameters(list: Value) -> Value {
    let Value::Array(list) = list else { return json!([]) };
    let each = list.into_iter().map(|mut parameter| {
        let schema = parameter["schema"].take();
        if let (Some(parameter), Value::Object(schema)) = (parameter.as_object_mut(), schema) {
            parameter.remove("schema");
            parameter.extend(schema);
        }
        parameter
    });
    Value::Array(each.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reference_is_in_the_document_and_nothing_of_v3_is_left() {
        let document = document(&Kinds::builtin());
        let definitions = document["definitions"].as_object().expect("a map");
        let text = document.to_string();
        for reference in text.split("\"#/definitions/").skip(1) {
            let name = reference.split('"').next().unwrap_or_default();
            assert!(definitions.contains_key(name), "{name}");
        }
        assert!(!text.contains("#/components/") && !text.contains("\"oneOf\":[") && !text.contains("\"requestBody\":"));
        let pod = &definitions["io.k8s.api.core.v1.Pod"]["properties"];
        assert_eq!(pod["spec"]["$ref"], "#/definitions/io.k8s.api.core.v1.PodSpec");
        let policies = &definitions["io.k8s.api.networking.v1.NetworkPolicySpec"]["properties"]["policyTypes"];
        assert_eq!(policies["items"]["enum"], json!(["Egress", "Ingress"]));
        let patch = &document["paths"]["/api/v1/namespaces/{namespace}/pods/{name}"]["patch"];
        let body = patch["parameters"].as_array().expect("a list").last().expect("a body");
        assert_eq!((&body["in"], &patch["x-kubernetes-action"]), (&json!("body"), &json!("patch")));
    }

    #[test]
    fn nullable_and_preserve_unknown_schemas_become_untyped() {
        let mut schema = json!({"type": "object", "required": ["a", "b"], "properties": {
            "a": {"type": "string", "nullable": true}, "b": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"c": {}}},
        }});
        plain(&mut schema, true);
        assert_eq!(
            schema,
            json!({"type": "object", "required": ["b"], "properties": {"a": {}, "b": {"x-kubernetes-preserve-unknown-fields": true}}})
        );
        let mut kind = json!({"type": "object", "description": "d", "x-kubernetes-preserve-unknown-fields": true, "properties": {"a": {}}});
        plain(&mut kind, true);
        assert_eq!(kind, json!({"type": "object"}));
    }
}
