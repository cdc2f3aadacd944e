//! Parses the URLs and parameters of Kubernetes API requests. Pure.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut};
use http_body_util::BodyExt;
use hyper::header::{self, HeaderMap};
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Uri};
use phalanx_sys::errors::{Cause, in_one_line};
use phalanx_sys::percent;

use phalanx_api::kinds::go_duration;
use phalanx_api::schema::type_of_kind;
use phalanx_api::validate::not_supported;
use phalanx_api::{FieldSelector, FieldValidation, Kind, Kinds, LabelSelector, Status};
use phalanx_objects::{ListOptions, VersionMatch, WriteOptions, requested_uid};

use super::proxy::SUBRESOURCE as PROXY;

/// Largest body; Kubernetes' own limit.
pub const BODY_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Longest name of a field manager; Kubernetes' own limit.
const MANAGER_BYTES_MAX: usize = 128;
/// How much of an oversized body is read and discarded before the response. `server` discards the rest afterward.
const DISCARD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Timeout for receiving a whole body (kube-apiserver's `--request-timeout`).
const BODY_DEADLINE: Duration = Duration::from_secs(60);

/// The long-running subresources, which connect to a pod, a service or a node.
pub const CONNECTS: [&str; 5] = ["attach", "exec", "log", "portforward", "proxy"];

/// The Kubernetes verbs, as authorization names them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Get,
    List,
    Watch,
    Create,
    Update,
    Patch,
    Delete,
    DeleteCollection,
}

impl Verb {
    pub fn as_str(self) -> &'static str {
        match self {
            Verb::Get => "get",
            Verb::List => "list",
            Verb::Watch => "watch",
            Verb::Create => "create",
            Verb::Update => "update",
            Verb::Patch => "patch",
            Verb::Delete => "delete",
            Verb::DeleteCollection => "deletecollection",
        }
    }
}

/// A request for a resource that is served.
#[derive(Clone, Debug)]
pub struct ResourceRequest {
    pub verb: Verb,
    pub kind: Arc<Kind>,
    /// `None` for cluster-scoped kinds, and across all namespaces.
    pub namespace: Option<String>,
    /// Empty for the collection.
    pub name: String,
    /// Empty for the object itself.
    pub subresource: String,
}

impl ResourceRequest {
    /// Whether the request connects to a pod, a service or a node.
    pub fn connects(&self) -> bool {
        CONNECTS.contains(&self.subresource.as_str())
    }
}

/// The target of a request path.
#[derive(Debug)]
pub enum Target {
    Resource(ResourceRequest),
    /// Not a Kubernetes API path. The 404 is plain text.
    UnknownPath,
}

/// Parameters of a URL, decoded.
#[derive(Clone, Debug, Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    pub fn parse(query: Option<&str>) -> Query {
        Query(form_urlencoded::parse(query.unwrap_or_default().as_bytes()).into_owned().collect())
    }

    /// The first value of a parameter; empty when it is missing.
    pub fn text(&self, name: &str) -> &str {
        self.0.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// All values of a parameter, in order.
    pub fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(key, _)| key == name)
    }

    /// Like Go's `strconv.ParseBool`, but any other value and a bare name are true, as in Kubernetes.
    pub fn flag(&self, name: &str) -> bool {
        self.has(name) && !matches!(self.text(name), "false" | "0" | "False" | "FALSE" | "f" | "F")
    }

    /// # Errors
    /// 400 with the message of Go.
    pub fn number(&self, name: &str) -> Result<Option<i64>, Status> {
        match self.text(name) {
            "" => Ok(None),
            text => match text.parse() {
                Ok(number) => Ok(Some(number)),
                Err(_) => Err(Status::bad_request(format!("strconv.ParseInt: parsing {text:?}: invalid syntax"))),
            },
        }
    }
}

/// Subresources of a namespace itself: `/namespaces/NS/status` names no resource in it.
pub const NAMESPACE_SUBRESOURCES: &[&str] = &["status", "finalize"];

/// Rewrites a legacy watch path, such as `/api/v1/watch/namespaces/NS/pods/NAME`, to a list with the `watch` parameter.
/// Ruby clients, including fluentd, still use such paths. Other URLs are unchanged.
pub fn watch_by_parameter(method: &Method, uri: &mut Uri) {
    if method != Method::GET || !uri.path().contains("/watch/") {
        return;
    }
    let segments: Vec<&str> = uri.path().split('/').filter(|segment| !segment.is_empty()).collect();
    let (root, rest) = match segments.as_slice() {
        ["api", version, "watch", rest @ ..] => (format!("/api/{version}"), rest),
        ["apis", group, version, "watch", rest @ ..] => (format!("/apis/{group}/{version}"), rest),
        _ => return,
    };
    let (list, name) = match rest {
        ["namespaces", namespace, resource] => (format!("namespaces/{namespace}/{resource}"), ""),
        ["namespaces", namespace, resource, name] => (format!("namespaces/{namespace}/{resource}"), *name),
        [resource] => ((*resource).to_owned(), ""),
        [resource, name] => ((*resource).to_owned(), *name),
        _ => return,
    };
    let query = uri.query().unwrap_or_default();
    let mut field = Query::parse(Some(query)).text("fieldSelector").to_owned();
    if !name.is_empty() {
        let named = format!("metadata.name={}", percent::decode(name));
        field = if field.is_empty() { named } else { format!("{named},{field}") };
    }
    // The first value of a repeated parameter wins.
    let path = format!("{root}/{list}?watch=1&fieldSelector={}&{query}", percent::encode(&field));
    let Ok(path) = path.parse::<PathAndQuery>() else { return };
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(path);
    if let Ok(changed) = Uri::from_parts(parts) {
        *uri = changed;
    }
}

/// Parses a resource path: `/api/v1/...` or `/apis/G/V/...`.
///
/// # Errors
/// 404 for a resource that is not served, 405 for a method it does not have.
pub fn target(kinds: &Kinds, method: &Method, path: &str, query: &Query) -> Result<Target, Status> {
    let segments: Vec<Cow<'_, str>> = path.split('/').filter(|s| !s.is_empty()).map(decoded).collect();
    let segments: Vec<&str> = segments.iter().map(|segment| &**segment).collect();
    let (group, version, rest) = match segments.as_slice() {
        ["api", version, rest @ ..] => ("", *version, rest),
        ["apis", group, version, rest @ ..] => (*group, *version, rest),
        _ => return Ok(Target::UnknownPath),
    };
    if !kinds.iter().any(|kind| kind.group == group && kind.version == version) {
        return Ok(Target::UnknownPath);
    }
    let (namespace, rest) = match rest {
        ["namespaces", namespace, below @ ..] if !below.is_empty() && !NAMESPACE_SUBRESOURCES.contains(&below[0]) => {
            (Some(*namespace), below)
        }
        rest => (None, rest),
    };
    let (resource, name, subresource) = match rest {
        [resource] => (*resource, "", ""),
        [resource, name] => (*resource, *name, ""),
        [resource, name, subresource] => (*resource, *name, *subresource),
        // The remaining segments belong to the backend.
        [resource, name, PROXY, ..] => (*resource, *name, PROXY),
        _ => return Err(Status::unknown_resource()),
    };
    let kind = match (group, resource) {
        ("", "bindings") => bindings(),
        _ => kinds.by_resource(group, version, resource).cloned(),
    };
    let kind = kind.ok_or_else(Status::unknown_resource)?;
    if !kind.namespaced && namespace.is_some() || kind.namespaced && namespace.is_none() && !name.is_empty() {
        return Err(Status::unknown_resource());
    }
    let verb = match (subresource, method) {
        // The backend defines its own methods, and these two are read-only.
        (PROXY, &Method::HEAD | &Method::OPTIONS) => Verb::Get,
        _ => verb(method, name, query).ok_or_else(Status::method_not_allowed)?,
    };
    let served = match subresource {
        "" => kind.allows(verb.as_str()),
        sub => {
            let sub = kind.subresource(sub).ok_or_else(Status::unknown_resource)?;
            let verb = if method == Method::POST { "create" } else { verb.as_str() };
            sub.verbs.iter().any(|allowed| allowed == verb)
        }
    };
    // Across all namespaces, objects can only be read.
    let writes_everywhere = kind.namespaced && namespace.is_none() && !matches!(verb, Verb::List | Verb::Watch);
    if !served || writes_everywhere || (verb == Verb::Create && !name.is_empty() && subresource.is_empty()) {
        return Err(Status::method_not_allowed());
    }
    Ok(Target::Resource(ResourceRequest {
        verb,
        kind,
        namespace: namespace.map(str::to_owned),
        name: name.to_owned(),
        subresource: subresource.to_owned(),
    }))
}

fn decoded(segment: &str) -> Cow<'_, str> {
    if segment.contains('%') { Cow::Owned(percent::decode(segment)) } else { Cow::Borrowed(segment) }
}

/// The older form of `pods/NAME/binding`, which client libraries offer as `create_namespaced_binding`. Bindings are not
/// stored, so the table of kinds does not have them.
fn bindings() -> Option<Arc<Kind>> {
    let schema = type_of_kind("", "v1", "Binding")?;
    Some(Arc::new(Kind { verbs: vec!["create".to_owned()], ..Kind::new("", "v1", "Binding", "bindings", schema) }))
}

/// The verb for an HTTP method on an object, or on a collection if `name` is empty.
pub fn verb(method: &Method, name: &str, query: &Query) -> Option<Verb> {
    Some(match (method.as_str(), name.is_empty()) {
        ("GET", true) if query.flag("watch") => Verb::Watch,
        ("GET", true) => Verb::List,
        ("GET", false) => Verb::Get,
        ("POST", _) => Verb::Create,
        ("PUT", false) => Verb::Update,
        ("PATCH", false) => Verb::Patch,
        ("DELETE", false) => Verb::Delete,
        ("DELETE", true) => Verb::DeleteCollection,
        _ => return None,
    })
}

/// The parameters of a write. The default `fieldManager` is the first word of the user agent.
///
/// # Errors
/// 422 for a value that Kubernetes does not know.
pub fn write_options(query: &Query, headers: &HeaderMap) -> Result<WriteOptions, Status> {
    let manager = query.text("fieldManager");
    valid_manager(manager)?;
    let agent = headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    let agent: String = agent.split('/').next().unwrap_or_default().chars().take(MANAGER_BYTES_MAX).collect();
    Ok(WriteOptions {
        field_manager: [manager, &agent].into_iter().find(|name| !name.is_empty()).map(str::to_owned),
        dry_run: dry_run("CreateOptions", query.all("dryRun"))?,
        field_validation: FieldValidation::parse(query.text("fieldValidation"))?,
        by_user: true,
        uid: requested_uid(),
    })
}

fn valid_manager(name: &str) -> Result<(), Status> {
    if name.len() > MANAGER_BYTES_MAX {
        let why = format!("Too long: may not be more than {MANAGER_BYTES_MAX} bytes");
        return Err(wrong_option("fieldManager", "TooLong", &why));
    }
    match name.chars().enumerate().find(|(_, letter)| letter.is_control()) {
        Some((at, letter)) => {
            let letter = u32::from(letter);
            let why = format!("Invalid value: {name:?}: invalid character U+{letter:04X} (at position {at})");
            Err(wrong_option("fieldManager", "Invalid", &why))
        }
        None => Ok(()),
    }
}

/// 422 for a parameter of a patch; `reason` as in `FieldValueRequired`.
pub fn wrong_option(field: &str, reason: &str, why: &str) -> Status {
    let (reason, field) = (format!("FieldValue{reason}"), field.to_owned());
    let cause = phalanx_api::Cause { reason, message: why.to_owned(), field };
    Status::invalid_kind("meta.k8s.io", "PatchOptions", "", vec![cause])
}

/// Parses the `dryRun` values of options such as `CreateOptions`.
///
/// # Errors
/// 422 unless each value is empty or `All`.
pub fn dry_run<'a>(of: &str, mut values: impl Iterator<Item = &'a str>) -> Result<bool, Status> {
    values.try_fold(false, |is_dry, value| match value {
        "" => Ok(is_dry),
        "All" => Ok(true),
        other => {
            let cause = not_supported("dryRun", other, &["All"]);
            Err(Status::invalid_kind("meta.k8s.io", of, "", vec![cause]))
        }
    })
}

/// Checks the syntax of the `timeout` parameter. Clients enforce the timeout themselves.
///
/// # Errors
/// 400 unless it is empty or a Go duration.
pub fn check_timeout(query: &Query) -> Result<(), Status> {
    match query.text("timeout") {
        "" => Ok(()),
        text => go_duration(text)
            .map(drop)
            .map_err(|why| Status::bad_request(format!("invalid timeout specified in the request URL - time: {why}"))),
    }
}

/// The parameters of a list, which a watch shares.
///
/// # Errors
/// 400 for an invalid selector or number, 422 for an unknown `resourceVersionMatch`.
pub fn list_options(kind: &Kind, query: &Query) -> Result<ListOptions, Status> {
    Ok(ListOptions {
        label: LabelSelector::parse(query.text("labelSelector"))?,
        field: FieldSelector::parse(kind, query.text("fieldSelector"))?,
        // A negative limit means no limit, as in Kubernetes.
        limit: usize::try_from(query.number("limit")?.unwrap_or(0)).unwrap_or(0),
        continue_token: query.text("continue").to_owned(),
        resource_version: query.text("resourceVersion").to_owned(),
        version_match: match query.text("resourceVersionMatch") {
            "" => None,
            "Exact" => Some(VersionMatch::Exact),
            "NotOlderThan" => Some(VersionMatch::NotOlderThan),
            other => {
                let cause = not_supported("resourceVersionMatch", other, &["Exact", "NotOlderThan", ""]);
                return Err(Status::invalid_kind("meta.k8s.io", "ListOptions", "", vec![cause]));
            }
        },
    })
}

/// Reads the whole body.
///
/// # Errors
/// 413 if it is too large, 400 if the client disconnects or is too slow.
pub async fn body<B>(body: B) -> Result<bytes::Bytes, Status>
where
    B: hyper::body::Body,
    B::Error: Into<Cause>,
{
    body_within(body, BODY_BYTES_MAX, BODY_DEADLINE).await
}

/// Like [`body`], with explicit limits.
pub async fn body_within<B>(body: B, bytes_max: usize, deadline: Duration) -> Result<bytes::Bytes, Status>
where
    B: hyper::body::Body,
    B::Error: Into<Cause>,
{
    match tokio::time::timeout(deadline, collect(body, bytes_max)).await {
        Ok(Ok(Some(collected))) => Ok(collected),
        Ok(Ok(None)) => Err(Status::request_entity_too_large(bytes_max)),
        Ok(Err(error)) => {
            Err(Status::bad_request(format!("the request body was interrupted: {}", in_one_line(&*error))))
        }
        Err(_) => {
            Err(Status::bad_request(format!("the body of the request did not arrive within {} s", deadline.as_secs())))
        }
    }
}

/// Reads the whole body; `None` if it exceeds `bytes_max`. The excess is discarded, up to [`DISCARD_BYTES_MAX`],
/// because hyper's client may not reuse a connection on which a response has overtaken its request.
async fn collect<B>(body: B, bytes_max: usize) -> Result<Option<bytes::Bytes>, Cause>
where
    B: hyper::body::Body,
    B::Error: Into<Cause>,
{
    let mut body = std::pin::pin!(body);
    let mut whole = bytes::BytesMut::new();
    let mut discarded = 0;
    while let Some(frame) = body.frame().await {
        let Ok(mut data) = frame.map_err(Into::into)?.into_data() else { continue };
        if discarded == 0 && whole.len() + data.remaining() <= bytes_max {
            whole.put(data);
            continue;
        }
        whole = bytes::BytesMut::new();
        discarded += data.remaining();
        data.advance(data.remaining());
        if discarded > DISCARD_BYTES_MAX {
            return Ok(None);
        }
    }
    Ok((discarded == 0).then(|| whole.freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_decoded_as_a_form() {
        let query = Query::parse(Some("a=%41+b%2B&&bare&broken=%zz"));
        assert_eq!((query.text("a"), query.has("bare"), query.text("broken")), ("A b+", true, "%zz"));
    }
}
