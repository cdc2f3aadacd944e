//! Checks that a definition's schema is structural: every field has a type, and `allOf`, `anyOf`, `oneOf` and `not`
//! only add constraints. Pruning requires this (`pkg/apiserver/schema` of apiextensions-apiserver).

use std::collections::HashSet;

use serde_json::Value;

use super::schema::Schema;
use super::{META_FIELDS, pattern, rules};
use crate::fields::{entries, items, text};
use crate::protobuf::JSON_SCHEMA;
use crate::schema::{Shape, type_named};
use crate::validate::Causes;

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
/// Keywords that are not supported, with their error messages.
const NOT_SUPPORTED: [(&str, &str); 7] = [
    ("$schema", "$schema is not supported"),
    ("id", "id is not supported"),
    ("additionalItems", "additionalItems is not supported"),
    ("patternProperties", "patternProperties is not supported"),
    ("definitions", "definitions is not supported"),
    ("dependencies", "dependencies is not supported"),
    ("$ref", "$ref is not supported"),
];
/// The keywords allowed at the root if status is a subresource, as Go prints them.
const ROOT_WORDS: &str = "[Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum MaxLength MinLength Pattern MaxItems MinItems UniqueItems MultipleOf Required Items Properties ExternalDocs Example XPreserveUnknownFields XValidations]";
const ROOT_FIELDS: [&str; 22] = [
    "description",
    "type",
    "format",
    "title",
    "maximum",
    "exclusiveMaximum",
    "minimum",
    "exclusiveMinimum",
    "maxLength",
    "minLength",
    "pattern",
    "maxItems",
    "minItems",
    "uniqueItems",
    "multipleOf",
    "required",
    "items",
    "properties",
    "externalDocs",
    "example",
    "x-kubernetes-preserve-unknown-fields",
    "x-kubernetes-validations",
];
/// Keywords that are not allowed inside `allOf`, `anyOf`, `oneOf` and `not`, with their error messages.
const ONLY_OUTSIDE: [(&str, &str); 12] = [
    ("additionalProperties", "must be undefined to be structural"),
    ("default", "must be undefined to be structural"),
    ("title", "must be empty to be structural"),
    ("description", "must be empty to be structural"),
    ("nullable", "must be false to be structural"),
    ("x-kubernetes-preserve-unknown-fields", "must be false to be structural"),
    ("x-kubernetes-embedded-resource", "must be false to be structural"),
    ("x-kubernetes-int-or-string", "must be false to be structural"),
    ("x-kubernetes-list-map-keys", "must be empty to be structural"),
    ("x-kubernetes-list-type", "must be undefined to be structural"),
    ("x-kubernetes-map-type", "must be undefined to be structural"),
    ("x-kubernetes-validations", "must be empty to be structural"),
];

/// A schema's position within its parent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Items,
    Field,
}

/// Whether a keyword is set, by Go's zero-value rules.
fn is_specified(value: &Value) -> bool {
    !matches!(value, Value::Null | Value::Bool(false))
        && value != ""
        && value.as_array().is_none_or(|list| !list.is_empty())
}

/// Validates an `openAPIV3Schema`. Reports at most the first hundred errors.
pub(crate) fn check(schema: &Value, path: &str, causes: &mut Causes) {
    if schema["nullable"] == Value::Bool(true) {
        causes.forbidden(format!("{path}.nullable"), "nullable cannot be true at the root");
    }
    let before = causes.len();
    node(schema, path, Level::Root, causes);
    if causes.len() == before {
        defaults(schema, path, true, causes);
        rules::definition(schema, path, causes);
    }
}

/// Checks the keywords at the root of a schema whose status is a subresource.
pub(crate) fn check_root(schema: &Value, path: &str, causes: &mut Causes) {
    if let Some((name, _)) =
        entries(schema).iter().find(|(name, value)| is_specified(value) && !ROOT_FIELDS.contains(&name.as_str()))
    {
        let why = format!(
            "only {ROOT_WORDS} fields are allowed at the root of the schema if the status subresource is enabled"
        );
        causes.invalid(path, &name.as_str().into(), &why);
    }
}

fn node(schema: &Value, path: &str, level: Level, causes: &mut Causes) {
    let flag = |name: &str| schema[name] == Value::Bool(true);
    let ty = text(schema, "type");
    let (any, whole, kept) = (
        flag("x-kubernetes-int-or-string"),
        flag("x-kubernetes-embedded-resource"),
        flag("x-kubernetes-preserve-unknown-fields"),
    );
    if !ty.is_empty() && !TYPES.contains(&ty) {
        causes.not_supported(format!("{path}.type"), ty, &TYPES);
    }
    for (name, why) in NOT_SUPPORTED.iter().filter(|(name, _)| is_specified(&schema[*name])) {
        causes.forbidden(format!("{path}.{name}"), why);
    }
    if schema["x-kubernetes-preserve-unknown-fields"] == Value::Bool(false) {
        causes.invalid(
            format!("{path}.x-kubernetes-preserve-unknown-fields"),
            &Value::Bool(false),
            "must be true or undefined",
        );
    }
    if flag("uniqueItems") {
        let why = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        causes.forbidden(format!("{path}.uniqueItems"), why);
    }
    if any && kept {
        let why = "must be false if x-kubernetes-int-or-string is true";
        causes.invalid(format!("{path}.x-kubernetes-preserve-unknown-fields"), &true.into(), why);
    }
    if any && whole {
        let why = "must be false if x-kubernetes-int-or-string is true";
        causes.invalid(format!("{path}.x-kubernetes-embedded-resource"), &true.into(), why);
    }
    match (ty, level) {
        ("", _) if whole => {
            causes.required(format!("{path}.type"), "must be object if x-kubernetes-embedded-resource is true")
        }
        (ty, _) if whole && ty != "object" => {
            causes.invalid(
                format!("{path}.type"),
                &ty.into(),
                "must be object if x-kubernetes-embedded-resource is true",
            );
        }
        ("", _) if any || kept => {}
        ("", Level::Root) => causes.required(format!("{path}.type"), "must not be empty at the root"),
        ("", Level::Items) => causes.required(format!("{path}.type"), "must not be empty for specified array items"),
        ("", Level::Field) => causes.required(format!("{path}.type"), "must not be empty for specified object fields"),
        (ty, Level::Root) if ty != "object" => {
            causes.invalid(format!("{path}.type"), &ty.into(), "must be object at the root")
        }
        _ => {}
    }
    if whole && !kept && entries(&schema["properties"]).is_empty() {
        let why =
            "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        causes.required(format!("{path}.properties"), why);
    }
    keyword_types(schema, path, causes);
    lists(schema, path, ty, causes);
    children(schema, path, level, whole, causes);
    // Kubernetes requires constrained fields to be specified only for the constraints of the root.
    narrowing(schema, (level == Level::Root).then_some(schema), path, path, causes);
}

/// Reports keywords of the wrong type, which decoding tolerates below `items` and `additionalProperties`.
fn keyword_types(schema: &Value, path: &str, causes: &mut Causes) {
    let Some(keywords) = type_named(JSON_SCHEMA) else { return };
    for (name, value) in entries(schema).iter().filter(|(_, value)| !value.is_null()) {
        let (wanted, fits) = match keywords.get().field(name).map(|field| &field.shape) {
            Some(Shape::String) => ("a string", value.is_string()),
            Some(Shape::Bool) => ("a boolean", value.is_boolean()),
            Some(Shape::Int64) => ("an integer", value.is_i64()),
            Some(Shape::Double) => ("a number", value.is_number()),
            Some(Shape::List(_)) => ("a list", value.is_array()),
            Some(Shape::Map(_)) => ("an object", value.is_object()),
            _ if name == "additionalProperties" => ("a boolean or a schema", value.is_boolean() || value.is_object()),
            _ => continue,
        };
        if !fits {
            causes.invalid(format!("{path}.{name}"), value, &format!("must be {wanted}"));
        }
    }
}

fn children(schema: &Value, path: &str, level: Level, whole: bool, causes: &mut Causes) {
    match &schema["items"] {
        Value::Null if schema["type"] == "array" => causes.required(format!("{path}.items"), "must be specified"),
        Value::Array(_) => causes.forbidden(format!("{path}.items"), "items must be a schema object and not an array"),
        items @ Value::Object(_) => node(items, &format!("{path}.items"), Level::Items, causes),
        _ => {}
    }
    let additional = &schema["additionalProperties"];
    if !additional.is_null() {
        let path = format!("{path}.additionalProperties");
        if level == Level::Root {
            causes.forbidden(&path, "must not be used at the root");
        }
        if whole {
            causes.forbidden(&path, "must not be used if x-kubernetes-embedded-resource is set");
        }
        if !entries(&schema["properties"]).is_empty() && *additional != Value::Bool(true) {
            causes.forbidden(&path, "additionalProperties and properties are mutual exclusive");
        }
        if additional.is_object() {
            node(additional, &path, Level::Field, causes);
        }
    }
    for (name, field) in entries(&schema["properties"]) {
        let path = format!("{path}.properties[{name}]");
        if META_FIELDS.contains(&name.as_str()) && (level == Level::Root || whole) {
            let wanted = if name == "metadata" { "object" } else { "string" };
            if field["type"] != wanted {
                causes.invalid(format!("{path}.type"), &field["type"], &format!("must be {wanted}"));
            }
            if level == Level::Root && !field["default"].is_null() {
                causes.forbidden(format!("{path}.default"), &format!("must not be set in top-level {name}"));
            }
            if level == Level::Root && name == "metadata" {
                metadata(field, &path, causes);
                continue;
            }
        }
        node(field, &path, Level::Field, causes);
    }
}

/// A schema may restrict only `name` and `generateName` in the metadata.
fn metadata(schema: &Value, path: &str, causes: &mut Causes) {
    let names_only = entries(&schema["properties"]).keys().all(|name| name == "name" || name == "generateName");
    let others = entries(schema)
        .iter()
        .any(|(name, value)| is_specified(value) && !["type", "description", "properties"].contains(&name.as_str()));
    if !names_only || others {
        let why = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        causes.forbidden(path, why);
    }
}

fn lists(schema: &Value, path: &str, ty: &str, causes: &mut Causes) {
    for (name, wanted, allowed) in [
        ("x-kubernetes-map-type", "object", &["atomic", "granular"][..]),
        ("x-kubernetes-list-type", "array", &["atomic", "set", "map"][..]),
    ] {
        let Some(given) = schema[name].as_str() else { continue };
        let why = format!("must be {wanted} if {name} is specified");
        match ty {
            "" => causes.required(format!("{path}.type"), &why),
            ty if ty != wanted => causes.invalid(format!("{path}.type"), &ty.into(), &why),
            _ => {}
        }
        if !allowed.contains(&given) {
            causes.not_supported(format!("{path}.{name}"), given, allowed);
        }
    }
    let (kind, keys, each) =
        (text(schema, "x-kubernetes-list-type"), items(&schema["x-kubernetes-list-map-keys"]), &schema["items"]);
    if !keys.is_empty() && kind != "map" {
        causes.required(
            format!("{path}.x-kubernetes-list-type"),
            "must be map if x-kubernetes-list-map-keys is non-empty",
        );
    }
    if matches!(kind, "set" | "map") && each["nullable"] == Value::Bool(true) {
        causes.forbidden(
            format!("{path}.items.nullable"),
            &format!("cannot be nullable when x-kubernetes-list-type is {kind}"),
        );
    }
    let atomic = |name: &str| each[name] == "atomic";
    if kind == "set" && each["type"] == "object" && !atomic("x-kubernetes-map-type") {
        let why = "must be atomic as item of a list with x-kubernetes-list-type=set";
        causes.invalid(format!("{path}.items.x-kubernetes-map-type"), &each["x-kubernetes-map-type"], why);
    }
    if kind == "set"
        && each["type"] == "array"
        && !each["x-kubernetes-list-type"].is_null()
        && !atomic("x-kubernetes-list-type")
    {
        let why = "must be atomic as item of a list with x-kubernetes-list-type=set";
        causes.invalid(format!("{path}.items.x-kubernetes-list-type"), &each["x-kubernetes-list-type"], why);
    }
    if kind != "map" {
        return;
    }
    if keys.is_empty() {
        causes.required(
            format!("{path}.x-kubernetes-list-map-keys"),
            "must not be empty if x-kubernetes-list-type is map",
        );
    }
    if each["type"] != "object" {
        let why = "must be object if parent array's x-kubernetes-list-type is map";
        return causes.invalid(format!("{path}.items.type"), &each["type"], why);
    }
    let mut known = HashSet::new();
    for key in keys.iter().filter_map(Value::as_str) {
        let (field, path_of) = (&each["properties"][key], format!("{path}.items.properties[{key}]"));
        if !known.insert(key) {
            let why = "must not contain duplicate entries";
            causes.invalid(format!("{path}.x-kubernetes-list-map-keys"), &schema["x-kubernetes-list-map-keys"], why);
        }
        if field.is_null() {
            let why = "entries must all be names of item properties";
            causes.invalid(format!("{path}.x-kubernetes-list-map-keys"), &schema["x-kubernetes-list-map-keys"], why);
            continue;
        }
        if field["type"] == "array" || field["type"] == "object" {
            let why = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            causes.invalid(format!("{path_of}.type"), &field["type"], why);
        }
        if field["default"].is_null() && !items(&each["required"]).iter().any(|name| name == key) {
            let why =
                "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            causes.required(format!("{path_of}.default"), why);
        }
        if field["nullable"] == Value::Bool(true) {
            causes.forbidden(
                format!("{path_of}.nullable"),
                "this property is in x-kubernetes-list-map-keys, so it cannot be nullable",
            );
        }
    }
}

/// Validates the value constraints in `schema`, which restricts the structural schema `outer` at `outer_path`. If
/// `outer` is given, it must specify every field that is constrained.
fn narrowing(schema: &Value, outer: Option<&Value>, path: &str, outer_path: &str, causes: &mut Causes) {
    if let Some(given) = schema["pattern"].as_str().filter(|given| !given.is_empty())
        && let Err(why) = pattern::compile(given)
    {
        let why = format!("must be a valid regular expression, but isn't: {why}");
        causes.invalid(format!("{path}.pattern"), &given.into(), &why);
    }
    let either = |list: &Value| *list == serde_json::json!([{"type": "integer"}, {"type": "string"}]);
    for name in ["allOf", "anyOf", "oneOf"] {
        if name == "anyOf" && either(&schema[name]) {
            continue;
        }
        for (at, part) in items(&schema[name]).iter().enumerate() {
            narrower(part, outer, &format!("{path}.{name}[{at}]"), outer_path, causes);
        }
    }
    if schema["not"].is_object() {
        narrower(&schema["not"], outer, &format!("{path}.not"), outer_path, causes);
    }
}

fn narrower(schema: &Value, outer: Option<&Value>, path: &str, outer_path: &str, causes: &mut Causes) {
    if !text(schema, "type").is_empty() {
        causes.forbidden(format!("{path}.type"), "must be empty to be structural");
    }
    for (name, why) in ONLY_OUTSIDE.iter().filter(|(name, _)| is_specified(&schema[*name])) {
        causes.forbidden(format!("{path}.{name}"), why);
    }
    if schema["items"].is_object() {
        let (path, outer_path) = (format!("{path}.items"), format!("{outer_path}.items"));
        match outer.map(|outer| &outer["items"]) {
            Some(Value::Null) => causes.required(outer_path, &format!("because it is defined in {path}")),
            outer => narrower(&schema["items"], outer, &path, &outer_path, causes),
        }
    }
    for (name, field) in entries(&schema["properties"]) {
        let (path, outer_path) = (format!("{path}.properties[{name}]"), format!("{outer_path}.properties[{name}]"));
        if name == "metadata" {
            causes.forbidden(&path, "must not be specified in a nested context");
        }
        match outer.map(|outer| &outer["properties"][name]) {
            Some(Value::Null) => causes.required(outer_path, &format!("because it is defined in {path}")),
            outer => narrower(field, outer, &path, &outer_path, causes),
        }
    }
    narrowing(schema, outer, path, outer_path, causes);
}

/// Validates each default against its own schema.
fn defaults(schema: &Value, path: &str, root: bool, causes: &mut Causes) {
    if let Some(default) = schema.get("default").filter(|default| !default.is_null() && !root) {
        let (compiled, field) = (Schema::part(schema), format!("{path}.default"));
        let mut pruned = default.clone();
        compiled.prune(&mut pruned, None);
        if pruned != *default {
            causes.invalid(&field, default, "must not have unknown fields");
        } else {
            let before = causes.len();
            compiled.check(&field, default, None, causes);
            if causes.len() == before {
                rules::check(&compiled, &field, default, None, causes);
            }
        }
    }
    if schema["items"].is_object() {
        defaults(&schema["items"], &format!("{path}.items"), false, causes);
    }
    if schema["additionalProperties"].is_object() {
        defaults(&schema["additionalProperties"], &format!("{path}.additionalProperties"), false, causes);
    }
    for (name, field) in entries(&schema["properties"]) {
        defaults(field, &format!("{path}.properties[{name}]"), false, causes);
    }
}
