//! `meta.k8s.io/v1` Tables: the columns that `kubectl get` prints, rendered by the server.
//!
//! The columns and cells match Kubernetes' printers, and are defined in each kind's file. A kind without any shows name
//! and age.

mod columns;
mod rows;

use serde_json::{Map, Value, json};

pub use columns::without_status;
pub(crate) use columns::{AGE, CONTAINERS, CREATED_AT, Column, IMAGES, NAME};
pub(crate) use rows::{
    NONE, Row, UNKNOWN, UNSET, access_modes, balancer, containers, count, labels, number, phase, selector, some,
};

use super::{Kind, Object};

/// See [`IncludeObject::Identity`].
const IDENTITY: [&str; 6] = ["name", "namespace", "uid", "ownerReferences", "creationTimestamp", "deletionTimestamp"];

/// What each row's `object` holds: the `includeObject` parameter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IncludeObject {
    None,
    /// Only the metadata for identity, owners and timestamps. This is a Phalanx extension.
    Identity,
    /// As `PartialObjectMetadata`.
    #[default]
    Metadata,
    Object,
}

impl IncludeObject {
    /// Parses the `includeObject` parameter. An empty value is the default, and an unknown one returns `None`.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "" | "Metadata" => Some(IncludeObject::Metadata),
            "None" => Some(IncludeObject::None),
            "Object" => Some(IncludeObject::Object),
            _ => None,
        }
    }
}

/// The metadata of the list that a table represents.
#[derive(Clone, Debug, Default)]
pub struct ListMeta<'a> {
    pub resource_version: &'a str,
    pub continue_token: &'a str,
    pub remaining_item_count: Option<u64>,
}

/// Renders objects as a Table. `now` is used to compute ages.
pub fn table(
    kind: &Kind,
    items: &[&Object],
    now: jiff::Timestamp,
    include: IncludeObject,
    list: &ListMeta<'_>,
) -> Object {
    let cells =
        |row: &Row<'_>| kind.custom.as_ref().map_or_else(|| (kind.rules.cells)(row), |custom| custom.cells(row));
    let rows = items.iter().map(|object| filled(object, cells(&Row { object, now }), include)).collect();
    with_rows(columns::of(kind), rows, list)
}

/// Renders a `scale` as a Table. Its columns are the same for every kind.
pub fn scale_table(scale: &Object, now: jiff::Timestamp, include: IncludeObject, list: &ListMeta<'_>) -> Object {
    let row = Row { object: scale, now };
    let replicas = |part: &str| Value::from(number(&scale[part]["replicas"]));
    let cells = vec![row.name(), replicas("spec"), replicas("status"), row.age()];
    with_rows(columns::of_scale(), vec![filled(scale, cells, include)], list)
}

fn filled(object: &Object, cells: Vec<Value>, include: IncludeObject) -> Value {
    let mut row = json!({});
    row["cells"] = cells.into();
    row["object"] = match include {
        IncludeObject::None => return row,
        IncludeObject::Identity => identity(object),
        IncludeObject::Metadata => partial_object_metadata(object),
        IncludeObject::Object => object.clone(),
    };
    row
}

fn with_rows(columns: Vec<Value>, rows: Vec<Value>, list: &ListMeta<'_>) -> Object {
    let mut metadata = Map::new();
    if !list.resource_version.is_empty() {
        metadata.insert("resourceVersion".to_owned(), list.resource_version.into());
    }
    if !list.continue_token.is_empty() {
        metadata.insert("continue".to_owned(), list.continue_token.into());
    }
    if let Some(count) = list.remaining_item_count {
        metadata.insert("remainingItemCount".to_owned(), count.into());
    }
    let mut table =
        json!({"kind": "Table", "apiVersion": "meta.k8s.io/v1", "metadata": metadata, "columnDefinitions": columns});
    // `json!` would copy them.
    table["rows"] = rows.into();
    table
}

fn identity(object: &Object) -> Object {
    let known =
        IDENTITY.iter().filter_map(|field| Some(((*field).to_owned(), object["metadata"].get(*field)?.clone())));
    json!({"metadata": known.collect::<Map<_, _>>()})
}

/// An object's metadata as `PartialObjectMetadata`, for metadata informers.
pub fn partial_object_metadata(object: &Object) -> Object {
    json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": object["metadata"]})
}

#[cfg(test)]
pub(crate) mod tests;
