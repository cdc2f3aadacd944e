//! The compiled structural schema of a custom kind. Every object that is read or written passes through it.
//!
//! It behaves like Kubernetes' (`pkg/apiserver/schema` of apiextensions-apiserver): unknown fields are removed
//! ([`Schema::prune`]), and disallowed nulls are removed and defaults applied ([`Schema::fill`]).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use serde_json::{Map, Value};

use super::formats::Format;
use super::pattern::Pattern;
use super::rules::{self, Rules};
use crate::fields::{entries, items, text};
use crate::json::At;

/// The fields that every object has, regardless of its schema.
pub const META_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// The type of a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Type {
    #[default]
    Any,
    Object,
    Array,
    String,
    Integer,
    Number,
    Boolean,
    IntOrString,
}

/// How server-side apply treats a list: `x-kubernetes-list-type`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListKind {
    #[default]
    Atomic,
    Set,
    /// Items are identified by these keys.
    Map(Vec<String>),
}

/// `additionalProperties`: the schema for fields that are not listed.
#[derive(Debug, Default)]
pub enum Additional {
    /// Not specified, so such fields are unknown.
    #[default]
    Unsaid,
    Anything,
    Nothing,
    Each(Box<Schema>),
}

/// One node of a schema.
#[derive(Debug, Default)]
pub struct Schema {
    pub ty: Type,
    pub nullable: bool,
    pub default: Option<Value>,
    pub properties: BTreeMap<String, Schema>,
    pub additional: Additional,
    pub items: Option<Box<Schema>>,
    /// Unknown fields are kept: `x-kubernetes-preserve-unknown-fields`.
    pub preserve: bool,
    /// A whole object, with a kind and metadata: `x-kubernetes-embedded-resource`.
    pub embedded: bool,
    pub list: ListKind,
    /// Server-side apply owns such a map as a whole.
    pub atomic_map: bool,
    /// This node or a descendant is an embedded resource.
    pub(super) has_embedded: bool,
    pub(super) checks: Option<Box<Checks>>,
    /// This node or a descendant has rules.
    pub(super) has_rules: bool,
}

/// The constraints on a value other than its type.
#[derive(Debug, Default)]
pub(super) struct Checks {
    pub format: Option<Format>,
    /// The bound, and whether it is exclusive.
    pub minimum: Option<(Value, bool)>,
    pub maximum: Option<(Value, bool)>,
    pub multiple_of: Option<f64>,
    pub length: Bounds,
    pub pattern: Option<Arc<Pattern>>,
    pub items: Bounds,
    pub properties: Bounds,
    pub values: Vec<Value>,
    pub required: Vec<String>,
    pub all_of: Vec<Schema>,
    pub any_of: Vec<Schema>,
    pub one_of: Vec<Schema>,
    pub not: Option<Box<Schema>>,
    pub rules: Option<Rules>,
}

/// A minimum and maximum count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Bounds {
    pub min: Option<u64>,
    pub max: Option<u64>,
}

impl Schema {
    /// Compiles a validated `openAPIV3Schema` for whole objects. Anything that it cannot parse imposes no constraint.
    pub fn new(source: &Value) -> Schema {
        let mut builder = Builder { is_whole: true, ..Builder::default() };
        Schema { embedded: true, ..builder.schema(source) }
    }

    /// Compiles a nested schema.
    pub fn part(source: &Value) -> Schema {
        Builder::default().schema(source)
    }

    /// The schema of a field of a map.
    pub fn property(&self, name: &str) -> Option<&Schema> {
        self.properties.get(name).or(match &self.additional {
            Additional::Each(schema) => Some(schema),
            _ => None,
        })
    }

    /// Removes unknown fields from a whole object. `unknown` receives their paths, such as `spec.containers[0].nope`.
    pub fn prune(&self, object: &mut Value, unknown: Option<&mut Vec<String>>) {
        Pruner { unknown }.prune(Some(self), &At::Root, object, false);
    }

    /// Removes nulls that are not allowed, and fills in defaults. Idempotent.
    pub fn fill(&self, value: &mut Value) {
        match value {
            Value::Object(map) => {
                map.retain(|name, value| {
                    !value.is_null()
                        || self.property(name).is_none_or(|field| field.nullable || field.default.is_some())
                });
                for (name, field) in &self.properties {
                    let Some(default) = &field.default else { continue };
                    if map.get(name).is_none_or(|value| value.is_null() && !field.nullable) {
                        map.insert(name.clone(), default.clone());
                    }
                }
                for (name, value) in map.iter_mut() {
                    if let Some(field) = self.property(name) {
                        field.fill_null(value);
                        field.fill(value);
                    }
                }
            }
            Value::Array(list) => {
                let Some(schema) = &self.items else { return };
                for value in list {
                    schema.fill_null(value);
                    schema.fill(value);
                }
            }
            _ => {}
        }
    }

    fn fill_null(&self, value: &mut Value) {
        if let (true, false, Some(default)) = (value.is_null(), self.nullable, &self.default) {
            *value = default.clone();
        }
    }
}

struct Pruner<'a> {
    unknown: Option<&'a mut Vec<String>>,
}

impl Pruner<'_> {
    /// `keep` preserves unknown fields at this level.
    fn prune(&mut self, schema: Option<&Schema>, at: &At<'_>, value: &mut Value, keep: bool) {
        let keep = keep || schema.is_some_and(|schema| schema.preserve);
        match value {
            Value::Object(map) => self.fields(schema, at, map, keep),
            Value::Array(list) => {
                let each = schema.and_then(|schema| schema.items.as_deref());
                if keep && each.is_none() {
                    return;
                }
                for (index, value) in list.iter_mut().enumerate() {
                    self.prune(each, &At::Item(at, index), value, keep);
                }
            }
            _ => {}
        }
    }

    fn fields(&mut self, schema: Option<&Schema>, at: &At<'_>, map: &mut Map<String, Value>, keep: bool) {
        let mut unknown = Vec::new();
        for (name, value) in map.iter_mut() {
            let field = match schema {
                Some(schema) if schema.embedded && META_FIELDS.contains(&name.as_str()) => continue,
                Some(schema) => match (schema.properties.get(name), &schema.additional) {
                    (Some(field), _) => Some(Some(field)),
                    (None, Additional::Each(each)) => Some(Some(&**each)),
                    (None, Additional::Anything | Additional::Nothing) => Some(None),
                    (None, Additional::Unsaid) => None,
                },
                None => None,
            };
            match field {
                Some(field) => self.prune(field, &At::Field(at, name), value, false),
                None if keep => {}
                None => unknown.push(name.clone()),
            }
        }
        for name in unknown {
            if let Some(paths) = &mut self.unknown {
                paths.push(At::Field(at, &name).path());
            }
            map.remove(&name);
        }
    }
}

/// Compiles schemas, sharing equal patterns.
#[derive(Default)]
struct Builder {
    patterns: HashMap<String, Arc<Pattern>>,
    /// The next schema describes whole objects.
    is_whole: bool,
    /// The number of schemas with rules so far.
    with_rules: usize,
    /// The number of embedded resources so far.
    with_embedded: usize,
}

impl Builder {
    fn schema(&mut self, source: &Value) -> Schema {
        let flag = |name: &str| source[name] == Value::Bool(true);
        let is_whole = std::mem::take(&mut self.is_whole) || flag("x-kubernetes-embedded-resource");
        let (with_rules, with_embedded) = (self.with_rules, self.with_embedded);
        self.with_embedded += usize::from(flag("x-kubernetes-embedded-resource"));
        let ty = match text(source, "type") {
            _ if flag("x-kubernetes-int-or-string") => Type::IntOrString,
            "object" => Type::Object,
            "array" => Type::Array,
            "string" => Type::String,
            "integer" => Type::Integer,
            "number" => Type::Number,
            "boolean" => Type::Boolean,
            _ => Type::Any,
        };
        let properties = entries(&source["properties"]).iter();
        Schema {
            ty,
            nullable: flag("nullable"),
            default: source.get("default").filter(|default| !default.is_null()).cloned(),
            properties: properties.map(|(name, field)| (name.clone(), self.schema(field))).collect(),
            additional: match &source["additionalProperties"] {
                Value::Bool(true) => Additional::Anything,
                Value::Bool(false) => Additional::Nothing,
                each @ Value::Object(_) => Additional::Each(Box::new(self.schema(each))),
                _ => Additional::Unsaid,
            },
            items: source["items"].is_object().then(|| Box::new(self.schema(&source["items"]))),
            preserve: flag("x-kubernetes-preserve-unknown-fields"),
            embedded: flag("x-kubernetes-embedded-resource"),
            list: match text(source, "x-kubernetes-list-type") {
                "set" => ListKind::Set,
                "map" => ListKind::Map(strings(&source["x-kubernetes-list-map-keys"])),
                _ => ListKind::Atomic,
            },
            atomic_map: text(source, "x-kubernetes-map-type") == "atomic",
            checks: self.checks(source, ty, is_whole),
            // The fields above are evaluated first, so the count includes the children.
            has_rules: self.with_rules > with_rules,
            has_embedded: self.with_embedded > with_embedded,
        }
    }

    /// `None` for the many nodes without constraints.
    fn checks(&mut self, source: &Value, ty: Type, is_whole: bool) -> Option<Box<Checks>> {
        const ANY: [&str; 21] = [
            "format",
            "minimum",
            "maximum",
            "multipleOf",
            "minLength",
            "maxLength",
            "pattern",
            "minItems",
            "maxItems",
            "minProperties",
            "maxProperties",
            "enum",
            "required",
            "allOf",
            "anyOf",
            "oneOf",
            "not",
            "exclusiveMinimum",
            "exclusiveMaximum",
            "uniqueItems",
            rules::LIST,
        ];
        let rules = Rules::new(source, is_whole);
        self.with_rules += usize::from(rules.is_some());
        let source: &Map<String, Value> = entries(source);
        if !ANY.iter().any(|name| source.contains_key(*name)) {
            return None;
        }
        let get = |name: &str| source.get(name).unwrap_or(&Value::Null);
        let bounds = |min: &str, max: &str| Bounds { min: get(min).as_u64(), max: get(max).as_u64() };
        let bound = |name: &str, excluded: &str| {
            get(name).is_number().then(|| (get(name).clone(), get(excluded) == &Value::Bool(true)))
        };
        let pattern = get("pattern").as_str().filter(|pattern| !pattern.is_empty()).map(str::to_owned);
        let mut list = |name: &str| items(get(name)).iter().map(|schema| self.schema(schema)).collect();
        let (all_of, any_of, one_of) = (list("allOf"), list("anyOf"), list("oneOf"));
        Some(Box::new(Checks {
            format: Format::of(ty, get("format").as_str().unwrap_or_default()),
            minimum: bound("minimum", "exclusiveMinimum"),
            maximum: bound("maximum", "exclusiveMaximum"),
            multiple_of: get("multipleOf").as_f64(),
            length: bounds("minLength", "maxLength"),
            pattern: pattern.map(|text| {
                let known = self.patterns.entry(text.clone()).or_insert_with(|| Arc::new(Pattern::new(&text)));
                Arc::clone(known)
            }),
            items: bounds("minItems", "maxItems"),
            properties: bounds("minProperties", "maxProperties"),
            values: items(get("enum")).to_vec(),
            required: strings(get("required")),
            all_of,
            any_of,
            one_of,
            not: get("not").is_object().then(|| Box::new(self.schema(get("not")))),
            rules,
        }))
    }
}

pub(super) fn strings(list: &Value) -> Vec<String> {
    items(list).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}
