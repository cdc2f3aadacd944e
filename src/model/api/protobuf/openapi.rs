//! Encodes the OpenAPI v2 document as protobuf (`openapiv2/OpenAPIv2.proto` of gnostic), the only form that client-go
//! reads. Argo CD, Pulumi and older kubectl versions use it to learn a kind's fields and how its lists are merged.
//! Extension values are YAML strings, and JSON is valid YAML.

use serde_json::Value;

use super::encode::{bytes, number};
use crate::fields::{entries, items, text};

/// Encodes the whole document.
pub fn openapi_to_protobuf(document: &Value) -> Vec<u8> {
    let (mut out, mut info) = (Vec::new(), Vec::new());
    word(1, &document["swagger"], &mut out);
    word(1, &document["info"]["title"], &mut info);
    word(2, &document["info"]["version"], &mut info);
    bytes(2, &info, &mut out);
    let mut paths = Vec::new();
    for (path, item) in entries(&document["paths"]) {
        bytes(2, &named(path, &path_item(item)), &mut paths);
    }
    bytes(8, &paths, &mut out);
    bytes(9, &schemas(&document["definitions"]), &mut out);
    out
}

fn word(tag: u32, value: &Value, out: &mut Vec<u8>) {
    if let Some(value) = value.as_str() {
        bytes(tag, value.as_bytes(), out);
    }
}

fn words(tag: u32, value: &Value, out: &mut Vec<u8>) {
    items(value).iter().for_each(|value| word(tag, value, out));
}

fn flag(tag: u32, value: &Value, out: &mut Vec<u8>) {
    number(tag, i64::from(value == &Value::Bool(true)), out);
}

fn whole(tag: u32, value: &Value, out: &mut Vec<u8>) {
    if let Some(value) = value.as_i64() {
        number(tag, value, out);
    }
}

fn real(tag: u32, value: &Value, out: &mut Vec<u8>) {
    if let Some(value) = value.as_f64() {
        double(tag, value, out);
    }
}

/// `Any { yaml = 2 }`.
fn any(tag: u32, value: &Value, out: &mut Vec<u8>) {
    let mut yaml = Vec::new();
    bytes(2, value.to_string().as_bytes(), &mut yaml);
    bytes(tag, &yaml, out);
}

/// An entry of a map: `{ name = 1, value = 2 }`.
fn named(name: &str, value: &[u8]) -> Vec<u8> {
    let mut entry = Vec::new();
    bytes(1, name.as_bytes(), &mut entry);
    bytes(2, value, &mut entry);
    entry
}

/// Encodes a vendor extension (`x-...`).
fn extension(tag: u32, name: &str, value: &Value, out: &mut Vec<u8>) {
    if name.starts_with("x-") {
        let mut entry = Vec::new();
        bytes(1, name.as_bytes(), &mut entry);
        any(2, value, &mut entry);
        bytes(tag, &entry, out);
    }
}

/// `Definitions` and `Properties`.
fn schemas(map: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, value) in entries(map) {
        bytes(1, &named(name, &schema(value)), &mut out);
    }
    out
}

fn schema(of: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, value) in entries(of) {
        let out = &mut out;
        match name.as_str() {
            "$ref" => word(1, value, out),
            "format" => word(2, value, out),
            "title" => word(3, value, out),
            "description" => word(4, value, out),
            "default" => any(5, value, out),
            "multipleOf" => real(6, value, out),
            "maximum" => real(7, value, out),
            "exclusiveMaximum" => flag(8, value, out),
            "minimum" => real(9, value, out),
            "exclusiveMinimum" => flag(10, value, out),
            "maxLength" => whole(11, value, out),
            "minLength" => whole(12, value, out),
            "pattern" => word(13, value, out),
            "maxItems" => whole(14, value, out),
            "minItems" => whole(15, value, out),
            "uniqueItems" => flag(16, value, out),
            "maxProperties" => whole(17, value, out),
            "minProperties" => whole(18, value, out),
            "required" => words(19, value, out),
            "enum" => items(value).iter().for_each(|value| any(20, value, out)),
            "additionalProperties" => {
                let mut either = Vec::new();
                match value {
                    Value::Bool(_) => flag(2, value, &mut either),
                    _ => bytes(1, &schema(value), &mut either),
                }
                bytes(21, &either, out);
            }
            "type" => {
                let mut ty = Vec::new();
                word(1, value, &mut ty);
                bytes(22, &ty, out);
            }
            "items" => {
                let mut each = Vec::new();
                bytes(1, &schema(value), &mut each);
                bytes(23, &each, out);
            }
            "allOf" => items(value).iter().for_each(|value| bytes(24, &schema(value), out)),
            "properties" => bytes(25, &schemas(value), out),
            "readOnly" => flag(27, value, out),
            "example" => any(30, value, out),
            other => extension(31, other, value, out),
        }
    }
    out
}

fn path_item(item: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, value) in entries(item) {
        let tag = match name.as_str() {
            "get" => 2,
            "put" => 3,
            "post" => 4,
            "delete" => 5,
            "options" => 6,
            "head" => 7,
            "patch" => 8,
            "parameters" => {
                parameters(9, value, &mut out);
                continue;
            }
            _ => continue,
        };
        bytes(tag, &operation(value), &mut out);
    }
    out
}

fn operation(of: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, value) in entries(of) {
        let out = &mut out;
        match name.as_str() {
            "tags" => words(1, value, out),
            "description" => word(3, value, out),
            "operationId" => word(5, value, out),
            "produces" => words(6, value, out),
            "consumes" => words(7, value, out),
            "parameters" => parameters(8, value, out),
            "responses" => {
                let mut all = Vec::new();
                for (code, answer) in entries(value) {
                    bytes(1, &named(code, &response(answer)), &mut all);
                }
                bytes(9, &all, out);
            }
            "schemes" => words(10, value, out),
            other => extension(13, other, value, out),
        }
    }
    out
}

/// `ResponseValue { response = 1 { description = 1, schema = 2 { schema = 1 } } }`.
fn response(of: &Value) -> Vec<u8> {
    let (mut either, mut answer, mut out) = (Vec::new(), Vec::new(), Vec::new());
    word(1, &of["description"], &mut answer);
    bytes(1, &schema(&of["schema"]), &mut either);
    bytes(2, &either, &mut answer);
    bytes(1, &answer, &mut out);
    out
}

/// `ParametersItem { parameter = 1 { body = 1, other = 2 { header = 1, query = 3, path = 4 } } }`, each.
fn parameters(tag: u32, list: &Value, out: &mut Vec<u8>) {
    for parameter in items(list) {
        let (mut inner, mut either, mut item) = (Vec::new(), Vec::new(), Vec::new());
        let place = text(parameter, "in");
        if place == "body" {
            word(1, &parameter["description"], &mut inner);
            word(2, &parameter["name"], &mut inner);
            word(3, &parameter["in"], &mut inner);
            flag(4, &parameter["required"], &mut inner);
            bytes(5, &schema(&parameter["schema"]), &mut inner);
            bytes(1, &inner, &mut either);
        } else {
            let (kind, ty) = match place {
                "header" => (1, 5),
                // In a query parameter, `allowEmptyValue` precedes the type.
                "query" => (3, 6),
                _ => (4, 5),
            };
            flag(1, &parameter["required"], &mut inner);
            word(2, &parameter["in"], &mut inner);
            word(3, &parameter["description"], &mut inner);
            word(4, &parameter["name"], &mut inner);
            word(ty, &parameter["type"], &mut inner);
            word(ty + 1, &parameter["format"], &mut inner);
            let mut other = Vec::new();
            bytes(kind, &inner, &mut other);
            bytes(2, &other, &mut either);
        }
        bytes(1, &either, &mut item);
        bytes(tag, &item, out);
    }
}

fn double(tag: u32, value: f64, out: &mut Vec<u8>) {
    super::encode::varint((u64::from(tag) << 3) | 1, out);
    out.extend_from_slice(&value.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::json;

    use super::*;
    use crate::{Kinds, openapi_v2};

    #[test]
    fn a_schema_is_encoded_with_its_protobuf_field_numbers() {
        let of = json!({"type": "array", "items": {"$ref": "#/definitions/a"}, "minimum": 1, "x-a": ["b"]});
        let wanted: &[&[u8]] = &[
            b"\xba\x01\x13\x0a\x11\x0a\x0f#/definitions/a",
            b"\x49\x00\x00\x00\x00\x00\x00\xf0\x3f",
            b"\xb2\x01\x07\x0a\x05array",
            b"\xfa\x01\x0e\x0a\x03x-a\x12\x07\x12\x05[\"b\"]",
        ];
        assert_eq!(schema(&of), wanted.concat());
    }

    /// Checks the rules whose violation makes client-go reject the whole document (`pkg/util/proto` of kube-openapi).
    #[test]
    fn clients_can_read_every_definition() {
        fn look(at: &str, of: &Value, known: &BTreeSet<&str>) {
            if let Some(reference) = of["$ref"].as_str() {
                let name = reference.strip_prefix("#/definitions/").unwrap_or_else(|| panic!("{at}: {reference}"));
                return assert!(known.contains(name), "{at}: {reference}");
            }
            let ty = of["type"].as_str().unwrap_or_default();
            assert!(["", "object", "array", "string", "number", "integer", "boolean"].contains(&ty), "{at}: {ty}");
            assert!(ty != "array" || of["items"].is_object(), "{at}: a list of what?");
            assert!(matches!(ty, "" | "object") || of["properties"].is_null(), "{at}: fields of a {ty}");
            entries(&of["properties"]).iter().for_each(|(name, field)| look(&format!("{at}.{name}"), field, known));
            for part in ["items", "additionalProperties"].into_iter().filter(|part| of[part].is_object()) {
                look(&format!("{at}.{part}"), &of[part], known);
            }
        }
        let document = openapi_v2(&Kinds::builtin());
        let definitions = entries(&document["definitions"]);
        let known: BTreeSet<&str> = definitions.keys().map(String::as_str).collect();
        definitions.iter().for_each(|(name, of)| look(name, of, &known));
        let kinds: Vec<String> = definitions
            .values()
            .flat_map(|of| items(&of["x-kubernetes-group-version-kind"]))
            .map(Value::to_string)
            .collect();
        assert_eq!(kinds.iter().collect::<BTreeSet<_>>().len(), kinds.len(), "each kind is described once");
        assert!(openapi_to_protobuf(&document).len() > 100_000);
    }
}
