//! Content negotiation.
//!
//! Nearly all responses are JSON, which clients that prefer protobuf also accept. YAML, Tables and bare metadata are
//! served on request. The `protobuf` module converts JSON responses for clients that need protobuf.

use axum::http::{HeaderMap, header};
use serde_json::{Value, json};

use super::protobuf;
use super::request::Query;
use phalanx_api::table::{ListMeta, scale_table};
use phalanx_api::{IncludeObject, Kind, Object, Reason, Status, meta, table};
use phalanx_objects::Registry;

/// The representation of the objects in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    Whole,
    /// `meta.k8s.io/v1`, or `v1beta1` for old clients.
    Table {
        beta: bool,
    },
    /// `PartialObjectMetadata`, or a list of them.
    Metadata {
        beta: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Json,
    Yaml,
}

/// The negotiated form of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Form {
    pub view: View,
    pub encoding: Encoding,
    pub include: IncludeObject,
    pub now: jiff::Timestamp,
}

/// One media type of an `Accept` header with its parameters.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Clause<'a> {
    pub media_type: &'a str,
    pub kind: &'a str,
    pub group: &'a str,
    pub version: &'a str,
}

/// The clauses of `Accept` in their given order. Kubernetes clients list their preference first.
pub fn clauses(accept: &str) -> impl Iterator<Item = Clause<'_>> {
    accept.split(',').map(|clause| {
        let mut parts = clause.split(';').map(str::trim);
        let mut parsed = Clause { media_type: parts.next().unwrap_or_default(), ..Clause::default() };
        for part in parts {
            match part.split_once('=') {
                Some(("as", kind)) => parsed.kind = kind,
                Some(("g", group)) => parsed.group = group,
                Some(("v", version)) => parsed.version = version,
                _ => {}
            }
        }
        parsed
    })
}

/// The query parameter that limits the metadata in each table row to the object's identity, owners and timestamps.
const BRIEF: &str = "brief";

/// The `Accept` header; empty when there is none.
pub fn accept(headers: &HeaderMap) -> &str {
    headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Negotiates the form of a response that contains objects.
///
/// # Errors
/// 406 if the client accepts none of the served media types.
pub fn form(headers: &HeaderMap, query: &Query) -> Result<Form, Status> {
    let include = IncludeObject::parse(query.text("includeObject"))
        .ok_or_else(|| Status::bad_request("includeObject: must be None, Metadata or Object"))?;
    let mut form = Form {
        view: View::Whole,
        encoding: Encoding::Json,
        // `brief` is a separate parameter rather than a value of `includeObject`, so that servers that do not support
        // it ignore it and send the full metadata.
        include: if include == IncludeObject::Metadata && query.flag(BRIEF) {
            IncludeObject::Identity
        } else {
            include
        },
        now: jiff::Timestamp::now(),
    };
    let accept = accept(headers);
    if accept.trim().is_empty() {
        return Ok(form);
    }
    for clause in clauses(accept) {
        form.encoding = match clause.media_type {
            "application/json" | "*/*" | "application/*" => Encoding::Json,
            "application/yaml" => Encoding::Yaml,
            _ => continue,
        };
        if let Some(view) = view(&clause) {
            return Ok(Form { view, ..form });
        }
    }
    form.encoding = Encoding::Json;
    let views = clauses(accept).filter(|clause| clause.media_type == protobuf::MEDIA_TYPE).filter_map(|of| view(&of));
    let mut views = views.filter(|view| !matches!(view, View::Table { .. }));
    views.next().map(|view| Form { view, ..form }).ok_or_else(not_acceptable)
}

/// The view that a clause requests, if it is supported.
fn view(clause: &Clause<'_>) -> Option<View> {
    let known_group = clause.group.is_empty() || clause.group == "meta.k8s.io";
    let beta = clause.version == "v1beta1";
    match clause.kind {
        "" => Some(View::Whole),
        "Table" if known_group => Some(View::Table { beta }),
        "PartialObjectMetadata" | "PartialObjectMetadataList" if known_group => Some(View::Metadata { beta }),
        _ => None,
    }
}

fn not_acceptable() -> Status {
    Status {
        success: false,
        message: "406: Not Acceptable\n\nAvailable representations: application/json, application/yaml, \
                  application/vnd.kubernetes.protobuf, application/json;stream=watch, \
                  application/vnd.kubernetes.protobuf;stream=watch"
            .to_owned(),
        reason: Some(Reason::NotAcceptable),
        details: Some(Box::default()),
        code: 406,
        cause: None,
    }
}

impl Form {
    /// Whether objects of this kind can be sent exactly as stored.
    pub fn is_as_stored(&self, kind: &Kind) -> bool {
        self.view == View::Whole && self.encoding == Encoding::Json && Registry::shows_as_stored(kind)
    }

    /// Whether the registry writes the JSON for a read of this kind. It decodes only those objects that must change.
    pub fn is_text(&self, kind: &Kind) -> bool {
        let is_stored = kind.custom.is_some() || Registry::shows_as_stored(kind);
        self.view == View::Whole && self.encoding == Encoding::Json && is_stored
    }

    /// One object in this form.
    pub fn object(&self, kind: &Kind, object: Object) -> Value {
        self.one(object, |object, list| self.rows(kind, &[object], list))
    }

    /// The `scale` of an object in this form.
    pub fn scale(&self, scale: Object) -> Value {
        self.one(scale, |scale, list| self.of_version(scale_table(scale, self.now, self.include, list)))
    }

    fn one(&self, object: Object, rows: impl FnOnce(&Object, &ListMeta<'_>) -> Value) -> Value {
        match self.view {
            View::Whole => object,
            View::Metadata { beta } => metadata_of(object, beta),
            View::Table { .. } => {
                let version = object["metadata"]["resourceVersion"].as_str().unwrap_or_default();
                let list = ListMeta { resource_version: version, ..ListMeta::default() };
                rows(&object, &list)
            }
        }
    }

    /// A list in this form.
    pub fn list(&self, kind: &Kind, mut items: Vec<Object>, list: &ListMeta<'_>) -> Value {
        if let View::Table { .. } = self.view {
            let items: Vec<&Object> = items.iter().collect();
            return self.rows(kind, &items, list);
        }
        let metadata = metadata_of_list(list);
        if let View::Metadata { beta } = self.view {
            let mut shown =
                json!({"kind": "PartialObjectMetadataList", "apiVersion": meta_version(beta), "metadata": metadata});
            shown["items"] = items.into_iter().map(|object| metadata_of(object, beta)).collect();
            return shown;
        }
        for object in &mut items {
            // As in Kubernetes, items of built-in kinds omit `kind` and `apiVersion`, because the list states the type.
            // Items of custom kinds keep both fields.
            if let Some(object) = object.as_object_mut().filter(|_| kind.custom.is_none()) {
                object.remove("kind");
                object.remove("apiVersion");
            }
        }
        let mut shown = json!({"kind": kind.list_kind(), "apiVersion": kind.api_version(), "metadata": metadata});
        // `json!` would copy them.
        shown["items"] = items.into();
        shown
    }

    /// A bookmark in this form. It contains only a revision, and may mark the end of the initial events.
    pub fn bookmark(&self, kind: &Kind, bookmark: Object) -> Value {
        match self.view {
            View::Whole => bookmark,
            View::Metadata { beta } => metadata_of(bookmark, beta),
            View::Table { .. } => {
                let version = meta::resource_version(&bookmark).unwrap_or(0).to_string();
                let list = ListMeta { resource_version: &version, ..ListMeta::default() };
                // Only a row can carry the annotation that marks the end of the initial events.
                let marked = meta::annotations(&bookmark).map(|_| &bookmark);
                self.rows(kind, marked.as_slice(), &list)
            }
        }
    }

    fn rows(&self, kind: &Kind, items: &[&Object], list: &ListMeta<'_>) -> Value {
        self.of_version(table(kind, items, self.now, self.include, list))
    }

    /// Sets a table's API version to the requested one.
    fn of_version(&self, mut rows: Value) -> Value {
        if self.view == (View::Table { beta: true }) {
            rows["apiVersion"] = meta_version(true).into();
        }
        rows
    }
}

fn metadata_of_list(list: &ListMeta<'_>) -> Value {
    let mut metadata = json!({ "resourceVersion": list.resource_version });
    if !list.continue_token.is_empty() {
        metadata["continue"] = list.continue_token.into();
    }
    if let Some(remaining) = list.remaining_item_count {
        metadata["remainingItemCount"] = remaining.into();
    }
    metadata
}

/// The JSON text before the items of a list.
pub fn head_of_list(kind: &Kind) -> String {
    format!("{{\"apiVersion\":\"{}\",\"items\":[", kind.api_version())
}

/// The JSON text after the items of a list.
pub fn tail_of_list(kind: &Kind, list: &ListMeta<'_>) -> String {
    format!("],\"kind\":\"{}\",\"metadata\":{}}}", kind.list_kind(), metadata_of_list(list))
}

fn meta_version(beta: bool) -> &'static str {
    if beta { "meta.k8s.io/v1beta1" } else { "meta.k8s.io/v1" }
}

fn metadata_of(mut object: Object, beta: bool) -> Value {
    let mut shown = json!({"kind": "PartialObjectMetadata", "apiVersion": meta_version(beta)});
    shown["metadata"] = object.get_mut("metadata").map(Value::take).unwrap_or_default();
    shown
}

#[cfg(test)]
mod tests {
    use phalanx_api::Kinds;

    use super::*;

    #[test]
    fn serialized_list_matches_its_json_value() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("apps", "v1", "Deployment").expect("served");
        let form = form(&HeaderMap::new(), &Query::default()).expect("JSON");
        assert!(form.is_as_stored(kind));
        for (continue_token, remaining_item_count) in [("", None), ("a\"b", Some(7))] {
            let list = ListMeta { resource_version: "12", continue_token, remaining_item_count };
            let text = head_of_list(kind) + &tail_of_list(kind, &list);
            assert_eq!(text, form.list(kind, Vec::new(), &list).to_string());
        }
    }
}
