//! Responses that do not depend on the cluster's objects: version, discovery, OpenAPI, and the list of paths.

use std::collections::HashMap;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::aggregation::Others;
use super::negotiate::{Encoding, accept, clauses};
use super::request::Query;
use super::routes::Gate;
use super::{metrics, respond};
use phalanx_api::discovery::{self, Aggregated};
use phalanx_api::{Kind, Kinds, Status, openapi};

/// The kinds that are currently served.
#[derive(Clone)]
pub struct Served {
    /// Those that the cluster serves itself: stored kinds and metrics.
    pub own: Arc<Kinds>,
    /// `own` plus the aggregated kinds.
    pub all: Arc<Kinds>,
}

/// The stored kinds, the aggregated APIs, and the result computed from them.
type Known = (Arc<Kinds>, Arc<Others>, Served);

/// A document, and the kinds from which it was rendered.
type Old = (Arc<Kinds>, Bytes);

/// Caches the documents that are derived from a set of kinds.
#[derive(Default)]
pub struct Documents {
    kinds: Mutex<Option<Known>>,
    /// OpenAPI, by path: one document for each served group and version.
    openapi: Mutex<HashMap<String, Described>>,
    /// OpenAPI v2 as JSON and as protobuf, rendered on demand.
    old: [Mutex<Option<Old>>; 2],
}

/// A document and the kinds that it describes. It is valid while those are unchanged.
#[derive(Clone)]
struct Described {
    kinds: Vec<Arc<Kind>>,
    text: Bytes,
    hash: String,
}

impl Documents {
    /// Combines the stored kinds, the metrics kinds and the aggregated kinds.
    pub fn beside(&self, kept: Arc<Kinds>, others: &Arc<Others>) -> Served {
        let mut known = self.kinds.lock();
        if let Some((of, beside, served)) = &*known
            && Arc::ptr_eq(of, &kept)
            && Arc::ptr_eq(beside, others)
        {
            return served.clone();
        }
        let own = metrics::beside(&kept);
        let served = Served { all: others.beside(Arc::clone(&own)), own };
        *known = Some((kept, Arc::clone(others), served.clone()));
        served
    }

    /// The OpenAPI v3 document for the kinds of one group version.
    fn described(&self, kinds: &Kinds, path: &str, about: &[Arc<Kind>]) -> Option<Described> {
        let same = |known: &Described| {
            known.kinds.len() == about.len() && known.kinds.iter().zip(about).all(|(a, b)| Arc::ptr_eq(a, b))
        };
        let known = self.openapi.lock().get(path).filter(|known| same(known)).cloned();
        if known.is_some() {
            return known;
        }
        let text = Bytes::from(serde_json::to_vec(&openapi::document(kinds, path)?).ok()?);
        let described = Described { kinds: about.to_vec(), hash: openapi::hash(&text), text };
        self.openapi.lock().insert(path.to_owned(), described.clone());
        Some(described)
    }

    /// The OpenAPI v2 document for all kinds.
    fn old(&self, kinds: &Arc<Kinds>, as_protobuf: bool) -> Option<Bytes> {
        let mut known = self.old[usize::from(as_protobuf)].lock();
        if let Some((of, text)) = &*known
            && Arc::ptr_eq(of, kinds)
        {
            return Some(text.clone());
        }
        let document = phalanx_api::openapi_v2(kinds);
        let text = match as_protobuf {
            true => phalanx_api::openapi_to_protobuf(&document),
            false => serde_json::to_vec(&document).ok()?,
        };
        let text = Bytes::from(text);
        *known = Some((Arc::clone(kinds), text.clone()));
        Some(text)
    }

    /// The OpenAPI v3 index. Each URL contains the document's hash, so that clients can cache it.
    fn index(&self, kinds: &Kinds, others: &Others) -> Value {
        let groups = openapi::described(kinds);
        self.openapi.lock().retain(|path, _| groups.iter().any(|(known, _)| known == path));
        let entry = |(path, about): (String, Vec<Arc<Kind>>)| {
            let hash = self.described(kinds, &path, &about)?.hash;
            let url = format!("/openapi/v3/{path}?hash={hash}");
            Some((path, json!({"serverRelativeURL": url})))
        };
        let mut paths: serde_json::Map<String, Value> = groups.into_iter().filter_map(entry).collect();
        for (path, document) in others.documents() {
            let url = format!("/openapi/v3/{path}?hash={}", document.hash);
            paths.entry(path).or_insert_with(|| json!({"serverRelativeURL": url}));
        }
        json!({ "paths": paths })
    }
}

/// The paths that are served in addition to the API groups.
const PATHS: [&str; 16] = [
    "/.well-known/openid-configuration",
    "/api",
    "/api/v1",
    "/apis",
    "/apis/",
    "/console/",
    "/healthz",
    "/livez",
    "/metrics",
    "/metrics/state",
    "/openapi/v2",
    "/openapi/v3",
    "/openid/v1/jwks",
    "/phalanx/v1/status",
    "/readyz",
    "/version",
];

/// `/`: the list of paths.
pub fn paths(kinds: &Kinds) -> Value {
    let groups = kinds.groups().into_iter().filter(|(group, _)| !group.is_empty());
    let of_groups = groups.flat_map(|(group, versions)| {
        let group = format!("/apis/{group}");
        let versions: Vec<String> = versions.iter().map(|version| format!("{group}/{version}")).collect();
        [group].into_iter().chain(versions)
    });
    let mut paths: Vec<String> = PATHS.into_iter().map(str::to_owned).chain(of_groups).collect();
    paths.sort();
    json!({ "paths": paths })
}

/// Whether a path may be that of a document rather than of an object.
pub fn may_have(path: &str) -> bool {
    let mut parts = path.split('/').filter(|part| !part.is_empty());
    let most = match parts.next() {
        Some("version") => 0,
        Some("api") => 1,
        Some("apis") => 2,
        first => return first == Some("openapi"),
    };
    parts.nth(most).is_none()
}

/// Serves the discovery, version and OpenAPI paths; `None` for any other path.
pub fn answer(
    gate: &Gate,
    served: &Served,
    others: &Others,
    path: &str,
    headers: &HeaderMap,
    query: &Query,
) -> Option<Response> {
    match others.list(&served.own, path) {
        Ok(None) => {}
        Ok(Some(list)) => return Some(respond::value(200, Encoding::Json, &list)),
        Err(status) => return Some(respond::status(&status)),
    }
    let kinds = &served.all;
    let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    let found = match segments.as_slice() {
        ["version"] => Some(discovery::version()),
        ["api"] => {
            return Some(match aggregated(headers) {
                Some(format) => aggregate(kinds, true, format, headers),
                None => tagged(&discovery::api_versions(&gate.advertise), respond::JSON, headers),
            });
        }
        ["apis"] => {
            return Some(match aggregated(headers) {
                Some(format) => aggregate(kinds, false, format, headers),
                None => tagged(&discovery::api_group_list(kinds), respond::JSON, headers),
            });
        }
        ["apis", group] => return Some(found(discovery::api_group(kinds, group))),
        ["api", version] => return Some(found(resource_list(gate, kinds, "", version))),
        ["apis", group, version] => return Some(found(resource_list(gate, kinds, group, version))),
        ["openapi", "v3"] => {
            return Some(tagged(&gate.documents.index(&gate.registry.served(), others), respond::JSON, headers));
        }
        ["openapi", "v3", rest @ ..] => {
            let path = rest.join("/");
            let served = gate.registry.served();
            let about = openapi::described(&served).into_iter().find(|(known, _)| *known == path);
            let found = match about {
                Some((path, about)) => {
                    gate.documents.described(&served, &path, &about).map(|document| (document.text, document.hash))
                }
                None => others
                    .documents()
                    .find(|(known, _)| *known == path)
                    .map(|(_, document)| (document.text.clone(), document.hash.clone())),
            };
            return Some(match found {
                Some((text, hash)) => of_hash(text, query.text("hash") == hash, headers),
                None => respond::page_not_found(),
            });
        }
        ["openapi", "v2"] => return Some(openapi_v2(gate, headers)),
        _ => None,
    };
    found.map(|value| respond::value(200, Encoding::Json, &value))
}

fn found(value: Option<Value>) -> Response {
    match value {
        Some(value) => respond::value(200, Encoding::Json, &value),
        None => respond::page_not_found(),
    }
}

/// The media types that Go clients request. The last one is used in the response.
const OPENAPI_V2_PROTOBUF: [&str; 2] = [
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
];

/// Serves OpenAPI v2 as JSON or as protobuf.
fn openapi_v2(gate: &Gate, headers: &HeaderMap) -> Response {
    let [_, protobuf_type] = OPENAPI_V2_PROTOBUF;
    let as_protobuf = clauses(accept(headers)).any(|clause| OPENAPI_V2_PROTOBUF.contains(&clause.media_type));
    match gate.documents.old(&gate.registry.served(), as_protobuf) {
        Some(text) => with_etag(text, if as_protobuf { protobuf_type } else { respond::JSON }, headers),
        None => respond::status(&Status::internal("the OpenAPI document cannot be rendered")),
    }
}

/// The version of aggregated discovery that the client requests, if any.
fn aggregated(headers: &HeaderMap) -> Option<Aggregated> {
    for clause in clauses(accept(headers)) {
        if clause.media_type != respond::JSON {
            continue;
        }
        match (clause.kind, clause.group, clause.version) {
            ("APIGroupDiscoveryList", "apidiscovery.k8s.io", "v2") => return Some(Aggregated::V2),
            ("APIGroupDiscoveryList", "apidiscovery.k8s.io", "v2beta1") => return Some(Aggregated::V2Beta1),
            ("", _, _) => return None,
            _ => {}
        }
    }
    None
}

fn aggregate(kinds: &Kinds, core: bool, format: Aggregated, headers: &HeaderMap) -> Response {
    tagged(&discovery::aggregated(kinds, core, format), format.media_type(), headers)
}

fn tagged(value: &Value, media_type: &'static str, headers: &HeaderMap) -> Response {
    match serde_json::to_vec(value) {
        Ok(body) => with_etag(Bytes::from(body), media_type, headers),
        Err(error) => respond::status(&Status::internal(error)),
    }
}

/// A document with an `ETag`, or 304 when the client has it already.
fn with_etag(body: Bytes, media_type: &'static str, headers: &HeaderMap) -> Response {
    let digest = ring::digest::digest(&ring::digest::SHA256, &body);
    let tag = format!("\"{}\"", hex::encode_upper(digest));
    let known = headers.get(header::IF_NONE_MATCH).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let mut response = if known.split(',').any(|known| known.trim() == tag) {
        respond::of(304, media_type, Body::empty())
    } else {
        respond::of(200, media_type, body)
    };
    if let Ok(tag) = HeaderValue::from_str(&tag) {
        response.headers_mut().insert(header::ETAG, tag);
    }
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("public"));
    response
}

/// Serves a document. If it was requested by its own hash, it is immutable and may be cached. A request with another
/// hash (from a stale index, or from a server of another version) must not be cached.
fn of_hash(text: Bytes, is_its_hash: bool, headers: &HeaderMap) -> Response {
    let mut response = with_etag(text, respond::JSON, headers);
    if is_its_hash {
        // One year. Go clients ignore `immutable`, and revalidate every time without a `max-age`.
        let forever = HeaderValue::from_static("public, max-age=31536000, immutable");
        response.headers_mut().insert(header::CACHE_CONTROL, forever);
    }
    response
}

/// The resources of a group version, with a `storageVersionHash` for those that this cluster stores.
fn resource_list(gate: &Gate, kinds: &Kinds, group: &str, version: &str) -> Option<Value> {
    let mut list = discovery::api_resource_list(kinds, group, version)?;
    let stored = gate.registry.served();
    for entry in list["resources"].as_array_mut()? {
        let kind = stored.by_resource(group, version, entry["name"].as_str().unwrap_or_default());
        if let Some(hash) = kind.and_then(|kind| storage_version_hash(&stored, kind)) {
            entry["storageVersionHash"] = hash.into();
        }
    }
    Some(list)
}

/// Identifies the version in which a kind is stored, with the hash that Kubernetes uses.
fn storage_version_hash(kinds: &Kinds, kind: &Kind) -> Option<String> {
    let name = match &kind.custom {
        Some(custom) => format!("{}/{}/{}", kind.group, custom.storage_version, kind.kind),
        // Reviews and component statuses are not stored.
        None if !kind.allows("watch") => return None,
        None => {
            let prefix = kind.storage_prefix();
            let stored = kinds.iter().find(|other| !other.is_another_version() && other.storage_prefix() == prefix)?;
            format!("{}/{}/{}", stored.group, stored.version, stored.kind)
        }
    };
    Some(STANDARD.encode(&digest(&SHA256, name.as_bytes()).as_ref()[..8]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_paths_list_all_api_groups() {
        let paths = paths(&Kinds::builtin());
        let has = |path: &str| paths["paths"].as_array().unwrap().iter().any(|known| known == path);
        assert!(["/api/v1", "/apis/apps", "/apis/apps/v1", "/version"].into_iter().all(has), "{paths}");
        assert!(!has("/apis//v1"));
    }

    #[test]
    fn document_paths_are_distinguished_from_object_paths() {
        for path in ["/version", "/api", "/api/v1/", "/apis", "/apis/apps", "/apis/apps/v1", "/openapi/v3/apis/apps/v1"]
        {
            assert!(may_have(path), "{path}");
        }
        for path in ["/", "/api/v1/pods", "/apis/apps/v1/deployments", "/version/a", "/healthz", "/.well-known/a"] {
            assert!(!may_have(path), "{path}");
        }
    }
}
