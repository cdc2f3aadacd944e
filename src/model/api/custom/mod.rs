//! Custom resources: kinds that CustomResourceDefinitions add at run time.
//!
//! ```text
//!   definition (an object) ──check (structural)──▶ stored ──kinds_of──▶ Kind { custom: Some(Custom) } ──▶ the table of kinds
//!                                                                                   │
//!   bytes of a custom object ──conform (types of metadata, unknown fields)──fill (defaults)──check (schema)──▶ stored
//! ```
//!
//! From then on, a custom kind is handled like any other. Where built-in kinds use the type table, custom kinds use
//! [`Kind::custom`](crate::Kind::custom). A schema is compiled when the first object needs it, and then reused.
//!
//! CEL rules (`x-kubernetes-validations`) are compiled with their schema (`rules`). Webhook conversion is described in
//! [`crate::webhook::conversion`] and performed by the object registry.

mod check;
mod columns;
mod formats;
mod json_path;
mod kind;
pub(crate) mod openapi;
mod pattern;
mod rules;
mod schema;
pub(crate) mod structural;
mod unchanged;

#[cfg(test)]
mod tests;

use std::sync::{Arc, OnceLock};

use serde_json::Value;

pub use json_path::JsonPath;
pub use kind::{Served, api_order, kinds_of, served_of, stored_kind_of};
pub(crate) use schema::META_FIELDS;
pub use schema::{Additional, ListKind, Schema, Type};

use crate::conform::{Unknown, conform};
use crate::fields::items;
use crate::json::At;
use crate::schema::{TypeId, type_named};
use crate::validate::{Causes, names};
use crate::webhook::conversion::Conversion;
use crate::{Cause, Object};

use columns::PrinterColumn;

/// The shared JSON bytes of a definition.
pub type Source = Arc<dyn AsRef<[u8]> + Send + Sync>;

/// Errors of these types must be fixed before CEL rules are evaluated.
const BEFORE_RULES: [&str; 5] =
    ["FieldValueNotSupported", "FieldValueRequired", "FieldValueTooLong", "FieldValueTooMany", "FieldValueTypeInvalid"];

/// The parts of a custom kind other than its names.
pub struct Custom {
    source: Source,
    version: String,
    /// The version in which new objects are stored.
    pub storage_version: String,
    pub list_kind: String,
    columns: Vec<PrinterColumn>,
    pub scale: Option<Scale>,
    /// The warning for clients, if this version is deprecated.
    pub deprecation: Option<String>,
    /// Set if a webhook converts between the versions.
    pub conversion: Option<Conversion>,
    schema: OnceLock<Schema>,
}

/// The field paths that a custom kind's `scale` subresource maps to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scale {
    pub spec_replicas: Vec<String>,
    pub status_replicas: Vec<String>,
    /// The path of a label selector in string form.
    pub selector: Option<Vec<String>>,
}

impl Custom {
    /// The compiled schema.
    pub fn schema(&self) -> &Schema {
        self.schema.get_or_init(|| Schema::new(&self.open_api()))
    }

    /// The `openAPIV3Schema` as it was written.
    pub fn open_api(&self) -> Value {
        let mut definition: Value = serde_json::from_slice((*self.source).as_ref()).unwrap_or_default();
        let versions = definition["spec"]["versions"].as_array_mut();
        let own = versions.into_iter().flatten().find(|version| version["name"] == *self.version);
        own.map_or(Value::Null, |version| version["schema"]["openAPIV3Schema"].take())
    }

    /// Normalizes an incoming object, as the type table does for built-in kinds.
    ///
    /// # Errors
    /// A metadata field has the wrong type.
    pub(crate) fn conform(&self, object: &mut Object) -> Result<Unknown, String> {
        let mut unknown = Unknown::new();
        if let Some(metadata) = object.get_mut("metadata").filter(|metadata| !metadata.is_null()) {
            let dropped = conform(object_meta(), metadata)
                .map_err(|why| format!("metadata: Invalid value: {metadata}: {why}"))?;
            unknown.extend(dropped.into_iter().map(|path| format!("metadata.{path}")));
        }
        let mut dropped = Vec::new();
        self.schema().prune(object, Some(&mut dropped));
        conform_embedded(self.schema(), &At::Root, object, &mut dropped);
        dropped.sort();
        unknown.extend(dropped);
        Ok(unknown)
    }

    /// Brings an object that was stored under an earlier schema, or in another version, up to the current one.
    /// [`Schema::leaves_unchanged`] must notice everything that this changes.
    pub(crate) fn read(&self, object: &mut Object) {
        self.schema().prune(object, None);
        conform_embedded(self.schema(), &At::Root, object, &mut Vec::new());
        self.schema().fill(object);
    }

    /// Validates an object against the schema. `old` is its previous state.
    pub(crate) fn check(&self, old: Option<&Object>, object: &Object, causes: &mut Causes) {
        let schema = self.schema();
        schema.check("", object, old, causes);
        let more = |object: &Object, causes: &mut Causes| {
            embedded(schema, "", object, true, causes);
            check::duplicates(schema, "", object, causes);
            self.check_scale(object, causes);
        };
        match old {
            Some(old) => causes.since(old, object, more),
            None => more(object, causes),
        }
    }

    /// Evaluates the CEL rules. Run after [`Custom::check`], because rules rely on the types. Returns the violations
    /// that are ratcheted because their values did not change.
    pub(crate) fn check_rules(&self, old: Option<&Object>, object: &Object, causes: &mut Causes) -> Vec<Cause> {
        let schema = self.schema();
        if !schema.has_rules {
            return Vec::new();
        }
        if causes.has_any(&BEFORE_RULES) {
            let why = "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";
            causes.invalid("<nil>", &Value::Null, why);
            return Vec::new();
        }
        rules::check(schema, "", object, old, causes)
    }

    fn check_scale(&self, object: &Object, causes: &mut Causes) {
        let Some(scale) = &self.scale else { return };
        for path in [&scale.spec_replicas, &scale.status_replicas] {
            let value = at(object, path);
            let field = format!(".{}", path.join("."));
            match value.as_i64() {
                Some(count) if count < 0 => causes.invalid(field, value, "should be a non-negative integer"),
                Some(count) if count > i64::from(i32::MAX) => {
                    causes.invalid(field, value, &format!("should be less than or equal to {}", i32::MAX));
                }
                _ => {}
            }
        }
    }
}

/// The value at a field path, or null.
pub fn at<'a>(object: &'a Value, path: &[String]) -> &'a Value {
    path.iter().fold(object, |value, name| &value[name.as_str()])
}

/// Sets the value at a field path, creating missing parents.
pub fn set(object: &mut Value, path: &[String], value: Value) {
    match path {
        [] => *object = value,
        [name, below @ ..] => {
            if !object.is_object() {
                *object = Value::Object(serde_json::Map::new());
            }
            set(&mut object[name.as_str()], below, value);
        }
    }
}

/// The type `ObjectMeta`.
pub(crate) fn object_meta() -> TypeId {
    type_named("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta").expect("invariant: the schema has it")
}

/// Normalizes the metadata of embedded resources like that of the object itself. `unknown` receives the paths of
/// removed fields. Wrong types are reported by [`embedded`].
fn conform_embedded(schema: &Schema, at: &At<'_>, value: &mut Value, unknown: &mut Unknown) {
    if !schema.has_embedded {
        return;
    }
    match value {
        Value::Object(map) => {
            if schema.embedded
                && !matches!(at, At::Root)
                && let Some(metadata) = map.get_mut("metadata")
                && let Ok(dropped) = conform(object_meta(), metadata)
            {
                let at = At::Field(at, "metadata").path();
                unknown.extend(dropped.into_iter().map(|path| format!("{at}.{path}")));
            }
            for (name, value) in map {
                if let Some(field) = schema.property(name) {
                    conform_embedded(field, &At::Field(at, name), value, unknown);
                }
            }
        }
        Value::Array(list) => {
            let Some(each) = &schema.items else { return };
            for (index, value) in list.iter_mut().enumerate() {
                conform_embedded(each, &At::Item(at, index), value, unknown);
            }
        }
        _ => {}
    }
}

/// Checks that embedded resources have an `apiVersion`, a `kind` and valid metadata.
fn embedded(schema: &Schema, path: &str, value: &Value, root: bool, causes: &mut Causes) {
    if !schema.has_embedded {
        return;
    }
    match value {
        Value::Object(map) => {
            if schema.embedded && !root {
                for name in ["apiVersion", "kind"] {
                    match value[name].as_str() {
                        None if value[name].is_null() => causes.required(format!("{path}.{name}"), ""),
                        None => causes.invalid(format!("{path}.{name}"), &value[name], "must be a string"),
                        Some("") => causes.invalid(format!("{path}.{name}"), &"".into(), "must not be empty"),
                        Some(_) => {}
                    }
                }
                if let Err(why) = conform(object_meta(), &mut value["metadata"].clone())
                    && !value["metadata"].is_null()
                {
                    causes.invalid(format!("{path}.metadata"), &value["metadata"], &why);
                }
                let metadata = &value["metadata"];
                for (key, text) in metadata["labels"].as_object().into_iter().flatten() {
                    if let Err(why) =
                        names::label_key(key).and_then(|()| names::label_value(text.as_str().unwrap_or_default()))
                    {
                        causes.invalid(format!("{path}.metadata.labels"), text, &why);
                    }
                }
            }
            for (name, value) in map {
                if let Some(field) = schema.property(name) {
                    embedded(field, &crate::json::join(path, name), value, false, causes);
                }
            }
        }
        Value::Array(_) => {
            let Some(each) = &schema.items else { return };
            for (at, value) in items(value).iter().enumerate() {
                embedded(each, &format!("{path}[{at}]"), value, false, causes);
            }
        }
        _ => {}
    }
}

/// Compares by identity.
impl PartialEq for Custom {
    fn eq(&self, other: &Custom) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Custom {}

impl std::fmt::Debug for Custom {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Custom").field("version", &self.version).finish_non_exhaustive()
    }
}
