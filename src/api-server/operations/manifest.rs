//! Splits the text of a manifest into documents, and resolves each against the server's resources. Pure.
//!
//! An invalid document fails on its own, with its file, number, line and column.

use phalanx_api::yaml::{self, YamlError};
use phalanx_sys::percent;
use serde_json::{Value, json};

use crate::discovery::{Resource, Resources};
use crate::text::{name, str_at};
use crate::{Error, refusal};

/// One document of a manifest.
#[derive(Clone, Debug, PartialEq)]
pub struct Document {
    /// The document's location.
    pub place: Place,
    /// The parsed object.
    pub object: Value,
}

/// The location of a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The file as the user named it.
    pub file: String,
    /// The document's number, from 1. Empty documents count. 0 for an object that was converted from a Compose file.
    pub document: usize,
    /// Line of the file at which the document begins, 1-based.
    pub line: usize,
}

impl Place {
    /// Whether the object was converted from a Compose file.
    pub fn is_compose(&self) -> bool {
        self.document == 0
    }
}

impl std::fmt::Display for Place {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_compose() {
            return f.write_str(&self.file);
        }
        write!(f, "{}: document {} (line {})", self.file, self.document, self.line)
    }
}

/// An invalid document.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file}: document {document}, line {line}, column {column}: {message}")]
pub struct ManifestError {
    pub file: String,
    /// 1-based.
    pub document: usize,
    /// 1-based, in the file.
    pub line: usize,
    pub column: usize,
    pub message: String,
}

/// Splits text into documents. An invalid one does not affect the others.
pub fn split(file: &str, text: &str) -> Vec<Result<Document, ManifestError>> {
    let mut documents = Vec::new();
    for (i, result) in yaml::documents_each(text).into_iter().enumerate() {
        match result {
            Ok((object, line)) => {
                documents.extend(parse(object, &Place { file: file.to_owned(), document: i + 1, line }))
            }
            Err(YamlError { line, column, document, message }) => {
                documents.push(Err(ManifestError { file: file.to_owned(), document, line, column, message }));
            }
        }
    }
    documents
}

/// Parses one document. The items of a list become separate documents.
fn parse(object: Value, place: &Place) -> Vec<Result<Document, ManifestError>> {
    let failed = |message: &str| {
        let Place { file, document, line } = place.clone();
        vec![Err(ManifestError { file, document, line, column: 1, message: message.to_owned() })]
    };
    if !object.is_object() {
        return failed("not an object: expected fields such as apiVersion, kind and metadata");
    }
    for field in ["apiVersion", "kind"] {
        if str_at(&object, &format!("/{field}")).is_empty() {
            return failed(&format!("{field} not set"));
        }
    }
    let (api_version, kind) = (object["apiVersion"].clone(), str_at(&object, "/kind").to_owned());
    let items = match object.get("items") {
        Some(Value::Array(items)) => Some(items.as_slice()),
        // Generators write an empty list as a null `items:`.
        Some(Value::Null) => Some(&[][..]),
        None if kind == "List" => Some(&[][..]),
        _ => None,
    };
    if let (Some(of), Some(items)) = (kind.strip_suffix("List"), items) {
        return items
            .iter()
            .flat_map(|item| {
                let mut item = item.clone();
                // In an API response, only the list has a kind.
                if !of.is_empty() && item.is_object() && item["kind"].is_null() && item["apiVersion"].is_null() {
                    item["kind"] = of.into();
                    item["apiVersion"] = api_version.clone();
                }
                parse(item, place)
            })
            .collect();
    }
    vec![Ok(Document { place: place.clone(), object })]
}

/// A document resolved against the server: its resource, namespace and name.
#[derive(Clone)]
pub struct Intent {
    pub resource: Resource,
    pub namespace: String,
    /// Empty if the server generates the name or does not store the object.
    pub name: String,
    /// The object, with its namespace.
    pub object: Value,
}

impl Intent {
    /// Resolves a document. `flag` is the value of `-n`; a document with a different namespace is an error.
    pub fn of(document: &Document, resources: &Resources, flag: Option<&str>, default: &str) -> Result<Self, Error> {
        let object = &document.object;
        let place = &document.place;
        let (api_version, kind) = (str_at(object, "/apiVersion"), str_at(object, "/kind"));
        let Some(resource) = resources.of_manifest(api_version, kind) else {
            return Err(Error::new(format!(
                "{place}: no matches for kind \"{kind}\" in version \"{api_version}\"; `phalanx api-resources` lists the available types"
            )));
        };
        let mut object = object.clone();
        let own = str_at(&object, "/metadata/namespace").to_owned();
        let namespace = match (resource.namespaced, flag) {
            (false, _) => String::new(),
            (true, Some(flag)) if !own.is_empty() && own != flag => {
                return Err(Error::new(format!(
                    "{place}: the namespace from the provided object \"{own}\" does not match the namespace \"{flag}\"; pass --namespace={own} or none"
                )));
            }
            (true, Some(flag)) => flag.to_owned(),
            (true, None) if own.is_empty() => default.to_owned(),
            (true, None) => own,
        };
        // Reviews are not stored, so they need no name.
        let is_kept = resource.can("get");
        if !is_kept && object["metadata"].is_null() {
            object["metadata"] = json!({});
        }
        if !object["metadata"].is_object() {
            return Err(Error::new(format!("{place}: {kind} has no metadata: a name is required")));
        }
        if resource.namespaced {
            object["metadata"]["namespace"] = namespace.clone().into();
        } else if let Some(metadata) = object["metadata"].as_object_mut() {
            // Generators often set a namespace on cluster-scoped objects too. Ignore it.
            metadata.remove("namespace");
        }
        let name = name(&object).to_owned();
        if is_kept && name.is_empty() && str_at(&object, "/metadata/generateName").is_empty() {
            return Err(Error::new(format!("{place}: {kind} has no metadata.name")));
        }
        Ok(Self { resource: resource.clone(), namespace, name, object })
    }

    /// Path of the object.
    pub fn path(&self) -> String {
        self.resource.path(&self.namespace, &self.name)
    }

    /// Returns the path of a subresource such as `status`, or of the object itself.
    pub fn path_of(&self, part: Option<&str>) -> String {
        match part {
            Some(part) => format!("{}/{}", self.path(), percent::encode(part)),
            None => self.path(),
        }
    }

    /// Path to create it at.
    pub fn list_path(&self) -> String {
        self.resource.list_path(Some(&self.namespace))
    }
}

/// Adds a document's location and object, such as `Pod "web"`, to an error.
pub fn at(place: &Place, what: &str, error: Error) -> Error {
    match error {
        Error::Server { code, reason, message } => {
            let explanation = refusal::of(what, &message);
            // As in kubectl, the message starts with the object.
            let message = if reason == "Invalid" {
                format!("{explanation}; see {place}")
            } else {
                format!("{place}: {explanation}")
            };
            Error::Server { code, reason, message }
        }
        Error::Message(message) => Error::Message(format!("{place}: {what}: {message}")),
        other => other,
    }
}
