//! Decodes a request body (JSON, YAML or Kubernetes' protobuf) into an [`Object`], and checks it against the schema.
//!
//! Called for every body that creates or replaces an object, and for the bodies of subresources and options. Patches go
//! through [`super::patch`] and come back to [`conform_object`].

use serde_json::Value;

use super::conform::conform;
use super::custom::Custom;
use super::kinds::{self, group_version};
use super::schema::{self, TypeId};
use super::{Kind, Kinds, Object, Status, json, meta, protobuf, yaml};

/// Media types of bodies that carry an object.
pub const MEDIA_TYPES: &[&str] = &["application/json", "application/yaml", "application/vnd.kubernetes.protobuf"];

/// The maximum number of maps in all lists of an object. Each takes three bytes in a request (`{},`), but kilobytes of
/// memory once it has its defaults and its errors. Kubernetes stores 1.5 MiB at most, which is about this many maps
/// with one field.
const LISTED_MAPS_MAX: usize = 200_000;

/// What to do about unknown and duplicate fields: the `fieldValidation` parameter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldValidation {
    Ignore,
    /// Drop them and warn; Kubernetes' default.
    #[default]
    Warn,
    Strict,
}

impl FieldValidation {
    /// Parses the `fieldValidation` parameter; an empty one is the default.
    ///
    /// # Errors
    /// 422 with Kubernetes' message.
    pub fn parse(text: &str) -> Result<Self, Status> {
        match text {
            "" | "Warn" => Ok(FieldValidation::Warn),
            "Ignore" => Ok(FieldValidation::Ignore),
            "Strict" => Ok(FieldValidation::Strict),
            other => {
                let cause = super::validate::not_supported("fieldValidation", other, &["Ignore", "Strict", "Warn"]);
                Err(Status::invalid_kind("meta.k8s.io", "CreateOptions", "", vec![cause]))
            }
        }
    }
}

/// A decoded body.
#[derive(Clone, Debug, PartialEq)]
pub struct Decoded {
    pub object: Object,
    /// Texts for `Warning: 299` headers.
    pub warnings: Vec<String>,
}

/// The expected type of a body.
struct Target<'a> {
    api_version: String,
    kind: &'a str,
    schema: TypeId,
    /// For a custom kind, replaces `schema`.
    custom: Option<&'a Custom>,
}

impl<'a> Target<'a> {
    fn of(kind: &'a Kind) -> Self {
        let custom = kind.custom.as_deref();
        Target { api_version: kind.api_version(), kind: &kind.kind, schema: kind.schema, custom }
    }

    fn named(group: &str, version: &str, kind: &'a str) -> Result<Self, Status> {
        let schema = schema_of(group, version, kind).ok_or_else(Status::unknown_resource)?;
        Ok(Target { api_version: group_version(group, version), kind, schema, custom: None })
    }
}

/// Decodes the body of a create or an update. `media_type` is the Content-Type header; a missing one is JSON.
///
/// With `expect`, a missing kind and apiVersion are filled in (except for custom kinds), and a body of another kind is
/// rejected. Without it, the body's own kind is used and must be one of `kinds`.
///
/// # Errors
/// 400 with Kubernetes' text for anything malformed, unknown or duplicate (under `Strict`), 415 for a media type or a
/// protobuf kind that is not served.
pub fn decode(
    kinds: &Kinds,
    media_type: Option<&str>,
    body: &[u8],
    expect: Option<&Kind>,
    validation: FieldValidation,
) -> Result<Decoded, Status> {
    let target = expect.map(Target::of);
    match target {
        Some(target) => decode_target(media_type, body, &target, validation),
        None => {
            let raw = read(media_type, body, None)?;
            let kind = kinds.of(&raw.value).ok_or_else(|| unknown_kind(&raw.value))?;
            let target = Target::of(kind);
            finish(raw, &target, validation)
        }
    }
}

/// Decodes the body of a subresource, or options such as `DeleteOptions`, by the group, version and kind it must have.
///
/// `DeleteOptions` and its siblings are accepted with the apiVersion of any group, as Kubernetes does.
///
/// # Errors
/// As [`decode`]; 404 if the schema does not know such a kind.
pub fn decode_as(
    group: &str,
    version: &str,
    kind: &str,
    media_type: Option<&str>,
    body: &[u8],
    validation: FieldValidation,
) -> Result<Decoded, Status> {
    decode_target(media_type, body, &Target::named(group, version, kind)?, validation)
}

/// Decodes the body of a DELETE; an empty body is empty options.
///
/// # Errors
/// As [`decode`].
pub fn decode_delete_options(media_type: Option<&str>, body: &[u8]) -> Result<Object, Status> {
    if body.is_empty() {
        return Ok(Value::Object(serde_json::Map::new()));
    }
    decode_as("", "v1", "DeleteOptions", media_type, body, FieldValidation::Warn).map(|decoded| decoded.object)
}

/// Checks an object that did not come through [`decode`], and gives it its canonical form.
///
/// # Errors
/// 400, as [`decode`].
pub fn conform_object(kind: &Kind, object: Object, validation: FieldValidation) -> Result<Decoded, Status> {
    let target = Target::of(kind);
    finish(Raw { value: object, duplicates: Vec::new() }, &target, validation)
}

/// Like [`conform_object`], for the result of a merge patch, strategic merge patch or JSON patch.
///
/// # Errors
/// 422 that names the patch, with Kubernetes' message.
pub fn conform_patched(kind: &Kind, object: Object, validation: FieldValidation) -> Result<Decoded, Status> {
    patched(object, &Target::of(kind), validation)
}

/// Like [`conform_patched`], for the object of a subresource with the given group, version and kind.
///
/// # Errors
/// As [`conform_patched`]; 404 if the schema does not know such a kind.
pub fn conform_patched_as(
    group: &str,
    version: &str,
    kind: &str,
    object: Object,
    validation: FieldValidation,
) -> Result<Decoded, Status> {
    patched(object, &Target::named(group, version, kind)?, validation)
}

fn patched(mut object: Object, target: &Target<'_>, validation: FieldValidation) -> Result<Decoded, Status> {
    check_kind(&mut object, target).map_err(|status| Status::invalid_patch(&status.message))?;
    typed(object, &[], target, validation).map_err(|why| Status::invalid_patch(&why))
}

fn schema_of(group: &str, version: &str, kind: &str) -> Option<TypeId> {
    if is_options(kind) {
        return schema::type_named(&format!("io.k8s.apimachinery.pkg.apis.meta.v1.{kind}"));
    }
    schema::type_of_kind(group, version, kind)
}

/// Options have no group of their own: every group registers them.
fn is_options(kind: &str) -> bool {
    kind == "DeleteOptions"
}

struct Raw {
    value: Value,
    duplicates: Vec<String>,
}

fn decode_target(
    media_type: Option<&str>,
    body: &[u8],
    target: &Target<'_>,
    validation: FieldValidation,
) -> Result<Decoded, Status> {
    let raw = read(media_type, body, Some(target))?;
    // As in Kubernetes, a missing kind or apiVersion is filled in only for built-in kinds.
    if target.custom.is_some() {
        if meta::kind(&raw.value).is_empty() {
            return Err(cannot_be_handled(target, &without_kind(&raw.value)));
        }
        let (found, expected) = (meta::api_version(&raw.value), &target.api_version);
        if found != expected {
            return Err(Status::bad_request(format!(
                "the API version in the data ({found}) does not match the expected API version ({expected})"
            )));
        }
    }
    finish(raw, target, validation)
}

/// Parses the body according to its media type.
fn read(media_type: Option<&str>, body: &[u8], target: Option<&Target<'_>>) -> Result<Raw, Status> {
    let essence = media_type.unwrap_or_default().split(';').next().unwrap_or_default().trim();
    let wanted = target.map_or("", |t| t.kind);
    match essence.to_ascii_lowercase().as_str() {
        // Go clients send small JSON bodies with no Content-Type, or as an octet stream.
        "" | "application/json" | "text/json" | "application/octet-stream" | "application/x-www-form-urlencoded" => {
            let (value, duplicates) =
                json::parse(body).map_err(|e| unrecognized(wanted, &json_error(&e, body), body))?;
            if !value.is_object() {
                let found = match value {
                    Value::Array(_) => "array",
                    Value::String(_) => "string",
                    Value::Number(_) => "number",
                    Value::Bool(_) => "bool",
                    _ => "null",
                };
                let why = format!(
                    "json: cannot unmarshal {found} into Go value of type struct {{ APIVersion string \"json:\\\"apiVersion,omitempty\\\"\"; Kind string \"json:\\\"kind,omitempty\\\"\" }}"
                );
                return Err(unrecognized(wanted, &why, body));
            }
            Ok(Raw { value, duplicates })
        }
        "application/yaml" | "application/x-yaml" | "text/yaml" | "text/x-yaml" => {
            let unreadable =
                |why: &dyn std::fmt::Display| Status::bad_request(format!("error converting YAML to JSON: {why}"));
            let text = yaml::text(body).map_err(|e| unreadable(&e))?;
            let value = yaml::value(&text).map_err(|e| unreadable(&e))?;
            Ok(Raw { value, duplicates: Vec::new() })
        }
        // Custom kinds have no protobuf field numbers.
        "application/vnd.kubernetes.protobuf" if target.is_some_and(|target| target.custom.is_some()) => {
            Err(Status::unsupported_media_type(&MEDIA_TYPES[..2]))
        }
        "application/vnd.kubernetes.protobuf" => {
            let value = protobuf::decode(body, |group, version, kind| match target {
                Some(target) if kind.is_empty() || kind == target.kind => Some(target.schema),
                _ => schema_of(group, version, kind),
            })?;
            Ok(Raw { value, duplicates: Vec::new() })
        }
        _ => Err(Status::unsupported_media_type(MEDIA_TYPES)),
    }
}

fn finish(raw: Raw, target: &Target<'_>, validation: FieldValidation) -> Result<Decoded, Status> {
    let Raw { mut value, duplicates } = raw;
    check_kind(&mut value, target)?;
    typed(value, &duplicates, target, validation).map_err(|why| cannot_be_handled(target, &why))
}

/// # Errors
/// The value does not match its kind's type.
fn typed(
    mut value: Value,
    duplicates: &[String],
    target: &Target<'_>,
    validation: FieldValidation,
) -> Result<Decoded, String> {
    if listed_maps(&value) > LISTED_MAPS_MAX {
        return Err(format!("its lists have more than {LISTED_MAPS_MAX} entries; split it into several objects"));
    }
    let unknown = match target.custom {
        Some(custom) => custom.conform(&mut value)?,
        None => conform(target.schema, &mut value)?,
    };
    let mut problems: Vec<String> = unknown.iter().map(|path| format!("unknown field \"{path}\"")).collect();
    problems.extend(duplicates.iter().map(|path| format!("duplicate field \"{path}\"")));
    match validation {
        FieldValidation::Strict if !problems.is_empty() => {
            Err(format!("strict decoding error: {}", problems.join(", ")))
        }
        FieldValidation::Warn => Ok(Decoded { object: value, warnings: problems }),
        _ => Ok(Decoded { object: value, warnings: Vec::new() }),
    }
}

fn listed_maps(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(|item| usize::from(item.is_object()) + listed_maps(item)).sum(),
        Value::Object(map) => map.values().map(listed_maps).sum(),
        _ => 0,
    }
}

fn check_kind(value: &mut Value, target: &Target<'_>) -> Result<(), Status> {
    let Some(map) = value.as_object_mut() else {
        return Err(Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {})",
            target.kind
        )));
    };
    for field in ["apiVersion", "kind"] {
        if map.get(field).is_some_and(|v| !v.is_string() && !v.is_null()) {
            return Err(Status::bad_request(format!("{field} must be a string")));
        }
    }
    let text = |field: &str| map.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    let (api_version, kind) = (text("apiVersion"), text("kind"));
    let kind_differs = !kind.is_empty() && kind != target.kind;
    let version_differs = !api_version.is_empty() && api_version != target.api_version && !is_options(target.kind);
    if kind_differs || version_differs {
        let (group, version) = kinds::parse_group_version(&api_version);
        let shown = if kind.is_empty() { target.kind } else { kind.as_str() };
        let why = if kind_differs && schema_of(group, version, &kind).is_some() {
            let internal = |group: &str| match group.split('.').next() {
                Some("") | None => "core".to_owned(),
                Some(word) => word.to_owned(),
            };
            let (own_group, _) = kinds::parse_group_version(&target.api_version);
            format!("converting ({version}.{kind}) to ({}.{}): unknown conversion", internal(own_group), target.kind)
        } else {
            format!("no kind {shown:?} is registered for version {api_version:?}")
        };
        return Err(Status::bad_request(format!(
            "{shown} in version {:?} cannot be handled as a {}: {why}",
            if api_version.is_empty() { &target.api_version } else { &api_version },
            target.kind
        )));
    }
    map.insert("apiVersion".to_owned(), target.api_version.clone().into());
    map.insert("kind".to_owned(), target.kind.into());
    Ok(())
}

fn cannot_be_handled(target: &Target<'_>, why: &str) -> Status {
    let (_, version) = kinds::parse_group_version(&target.api_version);
    Status::bad_request(format!("{} in version {version:?} cannot be handled as a {}: {why}", target.kind, target.kind))
}

/// Go's message for a missing kind, which quotes the start of the body.
fn without_kind(value: &Value) -> String {
    const SHOWN_LEN_MAX: usize = 256;
    let shown: String = value.to_string().chars().take(SHOWN_LEN_MAX).collect();
    format!("Object 'Kind' is missing in '{shown}'")
}

fn unknown_kind(value: &Value) -> Status {
    let (api_version, kind) = (meta::api_version(value), meta::kind(value));
    Status::bad_request(match (kind, api_version) {
        ("", _) => without_kind(value),
        (_, "") => "Object 'apiVersion' is missing".to_owned(),
        _ => format!("no kind {kind:?} is registered for version {api_version:?}"),
    })
}

/// Go's message for the errors that clients recognize, and serde's otherwise.
fn json_error(error: &serde_json::Error, body: &[u8]) -> String {
    if error.is_eof() {
        return "unexpected end of JSON input".to_owned();
    }
    let text = error.to_string();
    let _ = body;
    text
}

/// The error for a body whose kind cannot be read. Like Kubernetes, it quotes the body in hexadecimal, but truncates
/// it.
fn unrecognized(wanted: &str, why: &str, body: &[u8]) -> Status {
    const QUOTED_BYTES_MAX: usize = 32;
    let quoted = if body.is_empty() {
        "<empty>".to_owned()
    } else {
        let hex = hex::encode(&body[..body.len().min(QUOTED_BYTES_MAX)]);
        if body.len() > QUOTED_BYTES_MAX { format!("{hex} ...") } else { hex }
    };
    Status::bad_request(format!(
        "the object provided is unrecognized (must be of type {wanted}): couldn't get version/kind; json parse error: {why} ({quoted})"
    ))
}

#[cfg(test)]
mod tests;
