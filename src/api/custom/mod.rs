//! Custom resources: kinds that CustomResourceDefinitions describe while a cluster runs.
//!
//! ```text
//!   definition (an object) ──check (structural)──▶ stored ──kinds_of──▶ Kind { custom: Some(Custom) } ──▶ the table of kinds
//!                                                                                   │
//!   bytes of a custom object ──conform (types of metadata, unknown fields)──fill (defaults)──check (schema)──▶ stored
//! ```
//!
//! From there on a custom kind is one like all others. What differs is asked of [`Kind::custom`](crate::Kind::custom) where the table of types is asked
//! for others. A schema is made ready when the first object needs it, and then serves all.
//!
//! Rules in CEL (`x-kubernetes-validations`) are compiled with their schema (`rules`). Conversion by webhook is described here
//! ([`crate::webhook::conversion`]) and done by the registry.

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

/// The bytes of a definition, shared with whoever holds them.
pub type Source = Arc<dyn AsRef<[u8]> + Send + Sync>;

/// What must be put right before rules can say anything.
const BEFORE_RULES: [&str; 5] =
    ["FieldValueNotSupported", "FieldValueRequired", "FieldValueTooLong", "FieldValueTooMany", "FieldValueTypeInvalid"];

/// What a custom kind has beside its names.
pub struct Custom {
    source: Source,
    version: String,
    pub list_kind: String,
    columns: Vec<PrinterColumn>,
    pub scale: Option<Scale>,
    /// What to tell who uses it in this version, if it is to go.
    pub deprecation: Option<String>,
    /// If a webhook turns its objects from one version into another.
    pub conversion: Option<Conversion>,
    schema: OnceLock<Schema>,
}

/// Where a custom kind has what its `scale` shows: fields from the object down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scale {
    pub spec_replicas: Vec<String>,
    pub status_replicas: Vec<String>,
    /// A selector, as text.
    pub selector: Option<Vec<String>>,
}

impl Custom {
    /// What its objects look like.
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

    /// Gives an object that came from outside its form, as the table of types does for other kinds.
    ///
    /// # Errors
    /// What of its metadata has a wrong type.
    pub(crate) fn conform(&self, object: &mut Object) -> Result<Unknown, String> {
        let mut unknown = Unknown::new();
        if let Some(metadata) = object.get_mut("metadata").filter(|metadata| !metadata.is_null()) {
            let before = metadata.clone();
            let dropped =
                conform(object_meta(), metadata).map_err(|why| format!("metadata: Invalid value: {before}: {why}"))?;
            unknown.extend(dropped.into_iter().map(|path| format!("metadata.{path}")));
        }
        let mut dropped = Vec::new();
        self.schema().prune(object, Some(&mut dropped));
        conform_embedded(self.schema(), &At::Root, object, &mut dropped);
        dropped.sort();
        unknown.extend(dropped);
        Ok(unknown)
    }

    /// What an object that was stored under an earlier schema, or in another version, is today.
    pub(crate) fn read(&self, object: &mut Object) {
        self.schema().prune(object, None);
        conform_embedded(self.schema(), &At::Root, object, &mut Vec::new());
        self.schema().fill(object);
    }

    /// Whether an object, which was `old` before, is what its schema demands.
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

    /// Whether its rules hold of an object, which was `old` before. Run after [`Custom::check`]: rules rely on the types. Gives what is forgiven, since
    /// nothing has changed there.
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

/// The value at a path of fields; null where there is none.
pub fn at<'a>(object: &'a Value, path: &[String]) -> &'a Value {
    path.iter().fold(object, |value, name| &value[name.as_str()])
}

/// Puts a value at a path of fields, and makes what is missing on the way.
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

/// What all objects have as their metadata.
pub(crate) fn object_meta() -> TypeId {
    type_named("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta").expect("invariant: the schema has it")
}

/// Gives the metadata of objects within an object its form, as that of the object itself has. `unknown` gets the paths of what is removed. What has a
/// wrong type is told by [`embedded`].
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

/// Objects within an object say what they are, and have metadata that could be real.
fn embedded(schema: &Schema, path: &str, value: &Value, root: bool, causes: &mut Causes) {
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

/// One is the same as itself alone.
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
