//! The aggregation layer: an APIService names a Service that serves a group version, and this server proxies requests
//! for it there.
//!
//! ```text
//! APIServices ──▶ follow: probe availability, fetch discovery ───▶ Others ──▶ discovery, routing and authorization
//!                          │ (on the leader)                          │
//!                          ▼                                          ▼
//!                 status.conditions: Available            serve ── front_proxy: user in headers ──▶ pod of the Service
//! ```
//! Each server probes independently. The last discovery and OpenAPI documents stay in use until new ones arrive, so
//! requests for an extension server that is briefly down get 503. It owns all paths below its version, listed or not.
//! Group versions that the cluster serves itself are never proxied. Must never forward a client's credentials.
//!
//! `reader` fetches metrics from extension servers for the cluster's autoscalers.

mod core;
mod front_proxy;
pub mod reader;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, header};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use parking_lot::Mutex;
use phalanx_network::any_certificate;
use phalanx_network::headers::{Host, Origin, end_with_connection, to_pod, upgrade_of};
use phalanx_sys::errors::in_one_line;
use phalanx_sys::percent;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio_rustls::TlsConnector;

pub use self::front_proxy::KEY as FRONT_PROXY_KEY;

use self::core::{Remote, Unavailable, cause, with_availability};
use super::certificates::Client;
use super::long_running::Shown;
use super::proxy::exchange::{exchange, switched};
use super::proxy::{self, Asked, REMOTE};
use super::request::{self, Query, ResourceRequest};
use super::routes::Gate;
use super::user::User;
use super::{NodeAccess, endpoints};
use phalanx_api::{Kind, Kinds, Object, Status, meta, openapi};
use phalanx_objects::{Informer, InformerOptions, Registry, WriteOptions};
use phalanx_security::ClientIdentity;

/// Probe intervals for an available and for an unavailable server.
const AVAILABLE_INTERVAL: Duration = Duration::from_secs(30);
const UNAVAILABLE_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for discovery. The same as in Kubernetes.
const DISCOVERY_DEADLINE: Duration = Duration::from_secs(5);
/// Size limit for a discovery or OpenAPI document.
const DOCUMENT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The path of the OpenAPI index.
const OPENAPI: &str = "/openapi/v3";
/// Timeout for the response headers (kube-apiserver's `--request-timeout`), except for long-running requests.
const ANSWER_DEADLINE: Duration = Duration::from_secs(60);
/// The user for this server's own requests.
const OWN_USER: &str = "system:kube-aggregator";

/// An aggregated group version.
pub struct Api {
    remote: Remote,
    /// `None` until the first successful probe.
    discovered: Option<Discovered>,
}

/// The result of a successful probe.
#[derive(Clone)]
struct Discovered {
    /// Its `APIResourceList`.
    list: Arc<Value>,
    kinds: Vec<Arc<Kind>>,
    document: Option<Arc<Document>>,
    /// Presents this server's front proxy certificate.
    tls: TlsConnector,
}

/// An extension server's OpenAPI document.
pub struct Document {
    /// Its URL on that server, which changes with its content.
    from: String,
    pub hash: String,
    pub text: Bytes,
}

/// All aggregated APIs.
#[derive(Default)]
pub struct Others(Vec<Arc<Api>>);

fn serves(kinds: &Kinds, group: &str, version: &str) -> bool {
    kinds.iter().any(|kind| kind.group == group && kind.version == version)
}

impl Others {
    /// `own` plus the aggregated kinds.
    pub fn beside(&self, own: Arc<Kinds>) -> Arc<Kinds> {
        let kinds = self.0.iter().filter_map(|api| api.discovered.as_ref()).flat_map(|discovered| &discovered.kinds);
        let more: Vec<Arc<Kind>> = kinds.filter(|kind| !serves(&own, &kind.group, &kind.version)).cloned().collect();
        if more.is_empty() {
            return own;
        }
        Arc::new(more.into_iter().fold(Kinds::clone(&own), Kinds::with_shared))
    }

    fn discovered_at(&self, remote: &Remote) -> Option<&Discovered> {
        self.0.iter().find(|api| api.remote == *remote)?.discovered.as_ref()
    }

    /// The API that owns `path`, and the part of the path below its version. `own` holds the kinds that the cluster
    /// serves itself.
    fn at<'a>(&self, own: &Kinds, path: &'a str) -> Option<(&Arc<Api>, &'a str)> {
        let (api, rest) = self.0.iter().find_map(|api| Some((api, api.remote.below(path)?)))?;
        (!serves(own, &api.remote.group, &api.remote.version)).then_some((api, rest))
    }

    /// The aggregated API and resource that a request is for; `None` if the cluster serves it itself.
    ///
    /// # Errors
    /// 404 or 405 for a path or method that is not valid in a Kubernetes API.
    pub fn asked(
        &self,
        own: &Kinds,
        method: &Method,
        path: &str,
        query: &Query,
    ) -> Result<Option<(Arc<Api>, ResourceRequest)>, Status> {
        let Some((api, rest)) = self.at(own, path).filter(|(_, rest)| !rest.is_empty()) else { return Ok(None) };
        let like = own.iter().next().ok_or_else(Status::unknown_resource)?;
        Ok(Some((Arc::clone(api), api.remote.wanted(method, rest, query, like)?)))
    }

    /// The cached discovery document, if `path` is that of an aggregated group version.
    ///
    /// # Errors
    /// 503 if the extension server has never responded.
    pub fn list(&self, own: &Kinds, path: &str) -> Result<Option<Arc<Value>>, Status> {
        let Some((api, _)) = self.at(own, path).filter(|(_, rest)| rest.is_empty()) else { return Ok(None) };
        let list = api.discovered.as_ref().map(|discovered| Arc::clone(&discovered.list));
        list.map(Some).ok_or_else(|| Status::service_unavailable("service unavailable", 0))
    }

    /// The OpenAPI documents, by their paths.
    pub fn documents(&self) -> impl Iterator<Item = (String, &Arc<Document>)> {
        self.0.iter().filter_map(|api| {
            let document = api.discovered.as_ref()?.document.as_ref()?;
            Some((api.remote.path().trim_start_matches('/').to_owned(), document))
        })
    }
}

/// The current set of aggregated APIs.
#[derive(Default)]
pub struct Aggregation(Mutex<Arc<Others>>);

impl Aggregation {
    pub fn now(&self) -> Arc<Others> {
        Arc::clone(&self.0.lock())
    }
}

/// Probes the extension servers for as long as the gateway runs.
pub async fn follow(gate: Arc<Gate>) {
    let (informer, mut events) = Informer::<APIService>::start(&gate.registry, InformerOptions::default());
    tokio::select! {
        () = gate.stopping.cancelled() => return,
        () = informer.synced() => {}
    }
    loop {
        let services = remotes(&informer);
        let known: Vec<(String, Remote)> = services.iter().map(identified).collect();
        let refreshed = tokio::select! {
            () = gate.stopping.cancelled() => return,
            pause = refresh(&gate, services) => pause,
        };
        let again = async {
            match refreshed {
                Some(pause) => tokio::time::sleep(pause).await,
                None => std::future::pending().await,
            }
        };
        let changed = async {
            while events.recv().await.is_some() {
                while events.try_recv().is_ok() {}
                // Ignore status updates, or writing the availability would trigger the next probe at once.
                if !remotes(&informer).iter().map(identified).eq(known.iter().cloned()) {
                    return true;
                }
            }
            false
        };
        tokio::select! {
            () = gate.stopping.cancelled() => return,
            () = again => {}
            goes_on = changed => if !goes_on { return },
        }
    }
}

/// The APIServices that point to a Service, sorted by name.
fn remotes(informer: &Informer<APIService>) -> Vec<(Object, Remote)> {
    let services = informer.objects();
    let services = services.iter().filter_map(|service| serde_json::to_value(&**service).ok());
    let mut remotes: Vec<(Object, Remote)> =
        services.filter_map(|service| Remote::of(&service).map(|remote| (service, remote))).collect();
    remotes.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
    remotes
}

/// Identifies an APIService, so that a recreated one counts as a change.
fn identified((service, remote): &(Object, Remote)) -> (String, Remote) {
    (meta::uid(service).to_owned(), remote.clone())
}

/// Probes all servers and returns the delay until the next round; `None` if there are none and the front proxy
/// configuration is published.
async fn refresh(gate: &Gate, remotes: Vec<(Object, Remote)>) -> Option<Duration> {
    let before = gate.aggregation.now();
    if remotes.is_empty() {
        if !before.0.is_empty() {
            *gate.aggregation.0.lock() = Arc::default();
        }
        let is_announced = front_proxy::announce(&gate.registry.unasked()).await.unwrap_or(false);
        return (!is_announced).then_some(UNAVAILABLE_INTERVAL);
    }
    // Probes may be slow, and requests must not get 404 in the meantime. If only the APIService changed, for example
    // its certificate, the previous backend serves them until then.
    let expected = remotes.iter().map(|(_, remote)| {
        let known = before.0.iter().find(|api| api.remote.name == remote.name).cloned();
        known.unwrap_or_else(|| Arc::new(Api { remote: remote.clone(), discovered: None }))
    });
    *gate.aggregation.0.lock() = Arc::new(Others(expected.collect()));
    // Bypass admission webhooks, which must not be able to block aggregation.
    let identity = match front_proxy::identity(&gate.registry.unasked()).await {
        Ok(identity) => identity,
        Err(status) => {
            tracing::warn!(
                error = status.message,
                "this server has no front proxy certificate for aggregated APIs yet"
            );
            return Some(UNAVAILABLE_INTERVAL);
        }
    };
    let asked = remotes.iter().map(|(_, remote)| ask(gate, &identity, remote, before.discovered_at(remote)));
    let answers = futures::future::join_all(asked).await;
    let (mut apis, mut all_good) = (Vec::new(), true);
    for ((service, remote), answer) in remotes.into_iter().zip(answers) {
        let found = answer.as_ref().map(|_| ());
        all_good &= found.is_ok();
        write_availability(gate, &service, found).await;
        let discovered = answer.ok().or_else(|| before.discovered_at(&remote).cloned());
        apis.push(Arc::new(Api { remote, discovered }));
    }
    *gate.aggregation.0.lock() = Arc::new(Others(apis));
    Some(if all_good { AVAILABLE_INTERVAL } else { UNAVAILABLE_INTERVAL })
}

/// Writes the `Available` condition. Only one server does this, because their probes may disagree.
async fn write_availability(gate: &Gate, service: &Object, found: Result<(), &Unavailable>) {
    if !gate.registry.store().leadership().borrow().is_self {
        return;
    }
    let Some(updated) = with_availability(service, found, jiff::Timestamp::now()) else { return };
    let Some(kind) = gate.registry.kind_of(service) else { return };
    let name = meta::name(service).to_owned();
    let options = WriteOptions::default();
    // After a conflict, the next round tries again.
    if let Err(status) = gate.registry.update(&kind, None, &name, Some("status"), updated, &options).await {
        tracing::debug!(name, error = status.message, "cannot update the availability of an APIService");
    }
}

/// Probes a server. `before` is the previous result.
async fn ask(
    gate: &Gate,
    identity: &ClientIdentity,
    remote: &Remote,
    before: Option<&Discovered>,
) -> Result<Discovered, Unavailable> {
    let failed = |why: &str| Unavailable::of_discovery(remote, why);
    let tls = connector(remote, identity).map_err(|why| failed(&why))?;
    let list = read(gate, remote, &tls, &remote.path()).await?;
    let list: Value = serde_json::from_slice(&list).map_err(|error| failed(&in_one_line(&error)))?;
    let old = before.and_then(|before| before.document.as_ref());
    let document = tokio::time::timeout(DISCOVERY_DEADLINE, document(gate, remote, &tls, old)).await.ok().flatten();
    let document = document.or_else(|| old.cloned());
    if let Some(before) = before.filter(|before| *before.list == list) {
        return Ok(Discovered { document, tls, ..before.clone() });
    }
    let kinds = gate.registry.kinds().iter().next().map(|like| remote.kinds(&list, like)).unwrap_or_default();
    Ok(Discovered { list: Arc::new(list), kinds, document, tls })
}

/// Fetches a server's OpenAPI document, if it has one. Reuses `old` if it is unchanged.
async fn document(
    gate: &Gate,
    remote: &Remote,
    tls: &TlsConnector,
    old: Option<&Arc<Document>>,
) -> Option<Arc<Document>> {
    let index: Value = serde_json::from_slice(&read(gate, remote, tls, OPENAPI).await.ok()?).ok()?;
    let path = remote.path();
    let from = index["paths"][path.trim_start_matches('/')]["serverRelativeURL"].as_str()?;
    if let Some(old) = old.filter(|old| old.from == from) {
        return Some(Arc::clone(old));
    }
    let text = read(gate, remote, tls, from).await.ok()?;
    serde_json::from_slice::<IgnoredAny>(&text).ok()?;
    Some(Arc::new(Document { from: from.to_owned(), hash: openapi::hash(&text), text }))
}

/// Fetches a discovery or OpenAPI document.
async fn read(gate: &Gate, remote: &Remote, tls: &TlsConnector, path: &str) -> Result<Bytes, Unavailable> {
    let failed = |why: &str| Unavailable::of_discovery(remote, why);
    let own = User { name: OWN_USER.to_owned(), groups: vec!["system:masters".to_owned()], ..User::default() };
    let answered = async {
        let answer = get((&gate.registry, &*gate.node_access), remote, tls, &own, path).await?;
        if answer.status() != StatusCode::OK {
            return Err(failed(&format!("bad status: {}", answer.status().as_u16())));
        }
        let body = request::body_within(answer.into_body(), DOCUMENT_BYTES_MAX, DISCOVERY_DEADLINE).await;
        body.map_err(|status| failed(&status.message))
    };
    let answered = tokio::time::timeout(DISCOVERY_DEADLINE, answered).await;
    answered.unwrap_or_else(|_| Err(failed("the request timed out")))
}

/// Sends a GET request for `path` as the given user.
async fn get(
    dialer: Dialer<'_>,
    remote: &Remote,
    tls: &TlsConnector,
    user: &User,
    path: &str,
) -> Result<Response<Incoming>, Unavailable> {
    let failed = |why: &str| Unavailable::of_discovery(remote, why);
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = path.parse().map_err(|_| failed("the path is invalid"))?;
    request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static("application/json"));
    introduce(request.headers_mut(), user, remote).map_err(|status| failed(&status.message))?;
    reach(dialer, remote, tls.clone(), request).await
}

/// A TLS connector with the APIService's trust settings and this server's front proxy certificate.
fn connector(remote: &Remote, identity: &ClientIdentity) -> Result<TlsConnector, String> {
    let provider = Arc::new(phalanx_sys::tls::provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| in_one_line(&error))?;
    let builder = if remote.takes_any_certificate {
        builder.dangerous().with_custom_certificate_verifier(any_certificate::verifier())
    } else {
        let mut roots = RootCertStore::empty();
        let bundle = STANDARD.decode(&remote.ca_bundle).unwrap_or_default();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&bundle).filter_map(Result::ok));
        if roots.is_empty() {
            return Err("the APIService needs spec.caBundle, or spec.insecureSkipTLSVerify".to_owned());
        }
        builder.with_root_certificates(roots)
    };
    let chain = identity.chain().map_err(|error| in_one_line(&error))?;
    let key = identity.key().map_err(|error| in_one_line(&error))?;
    let config = builder.with_client_auth_cert(chain, key).map_err(|error| in_one_line(&error))?;
    Ok(TlsConnector::from(Arc::new(config)))
}

/// What is needed to look up a Service and connect to its pods.
type Dialer<'a> = (&'a Registry, &'a dyn NodeAccess);

/// Sends a request to an endpoint of the Service.
async fn reach(
    (registry, access): Dialer<'_>,
    remote: &Remote,
    tls: TlsConnector,
    request: Request<Body>,
) -> Result<Response<Incoming>, Unavailable> {
    let failed = |why: &str| Unavailable::of_discovery(remote, why);
    let host = ServerName::try_from(remote.host()).map_err(|error| failed(&in_one_line(&error)))?;
    let places = endpoints::places(registry, &remote.namespace, &remote.service, &remote.port.to_string()).await;
    let places = places.map_err(|status| Unavailable::of_service(remote, &status))?;
    let streams = endpoints::connect(access, places).await.map_err(|why| failed(cause(&why)))?;
    exchange(streams, Some((tls, host)), request).await.map_err(|why| failed(&why))
}

/// Sets the user headers, replacing any that the client sent.
fn introduce(headers: &mut HeaderMap, user: &User, remote: &Remote) -> Result<(), Status> {
    proxy::keep_secrets(headers);
    let wrong = || Status::bad_request("the user name is not valid in a header");
    let mut add = |name: &str, value: &str| {
        let name = HeaderName::from_bytes(format!("{REMOTE}{name}").as_bytes()).map_err(|_| wrong())?;
        headers.append(name, HeaderValue::from_bytes(value.as_bytes()).map_err(|_| wrong())?);
        Ok::<_, Status>(())
    };
    add("user", &user.name)?;
    if !user.uid.is_empty() {
        add("uid", &user.uid)?;
    }
    for group in &user.groups {
        add("group", group)?;
    }
    for (key, values) in &user.extra {
        for value in values {
            add(&format!("extra-{}", percent::encode(key)), value)?;
        }
    }
    headers.insert(header::HOST, HeaderValue::from_str(&remote.host()).map_err(|_| wrong())?);
    Ok(())
}

/// Proxies an authorized request to its extension server. `by` is the client, if it authenticated with a certificate.
/// `goes_on` marks a long-running request.
///
/// # Errors
/// 503 if the server is unavailable, 504 if the response does not start in time.
pub async fn serve(
    gate: &Gate,
    api: &Api,
    user: &User,
    by: Option<&Arc<Client>>,
    asked: Asked,
    goes_on: bool,
) -> Result<Response, Status> {
    let unavailable = |why: &str| Status::service_unavailable(format!("error trying to reach service: {why}"), 0);
    let Asked { mut head, body, client, permit } = asked;
    let tls = api
        .discovered
        .as_ref()
        .map(|discovered| discovered.tls.clone())
        .ok_or_else(|| unavailable("it has not responded yet"))?;
    let host = Host::of(&head).map_err(Status::bad_request)?;
    let protocol = upgrade_of(head.version, &head.headers);
    let from_client = head.extensions.remove::<OnUpgrade>().filter(|_| protocol.is_some());
    // Keep a copy for a protocol upgrade, because the credentials are removed below.
    let headers = if protocol.is_some() { head.headers.clone() } else { HeaderMap::new() };
    to_pod(&mut head, &host, Origin { client, port: proxy::port_of(gate), tls: true }, protocol);
    introduce(&mut head.headers, user, &api.remote)?;
    let dialer = (&gate.registry, &*gate.node_access);
    let reached = reach(dialer, &api.remote, tls, Request::from_parts(head, body));
    let answer = match goes_on {
        true => reached.await,
        // The request holds a seat that others may be waiting for.
        false => tokio::time::timeout(ANSWER_DEADLINE, reached)
            .await
            .map_err(|_| Status::timeout("request did not complete within the allotted timeout", 0))?,
    };
    let mut answer = answer.map_err(|why| unavailable(&why.message))?;
    if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
        let from_client = from_client.ok_or_else(|| unavailable("it switched protocols without being asked to"))?;
        let permit = match goes_on {
            true => permit,
            // The upgrade has made it a long-running request.
            false => gate.stream(user, Shown { client: by, headers: &headers }).await?,
        };
        return Ok(switched(answer, from_client, &gate.stopping, permit));
    }
    end_with_connection(answer.headers_mut(), None);
    Ok(answer.map(|body| proxy::held(body, permit, &gate.stopping)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn remote() -> Remote {
        let service = json!({"namespace": "shop", "name": "api"});
        Remote::of(&json!({"spec": {"group": "g.example", "version": "v1", "service": service}})).unwrap()
    }

    #[test]
    fn aggregated_server_gets_user_identity_only_from_this_server() {
        let mut headers = HeaderMap::new();
        for name in ["x-remote-user", "x_remote_group", "x-remote-extra-scopes", "authorization", "impersonate-user"] {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_static("system:admin"));
        }
        let extra = [("example.org/a".to_owned(), vec!["b".to_owned()])].into();
        let groups = vec!["one".to_owned(), "two".to_owned()];
        let user = User { name: "jane".to_owned(), groups, extra, ..User::default() };
        introduce(&mut headers, &user, &remote()).unwrap();
        let mut discovered: Vec<String> =
            headers.iter().map(|(name, value)| format!("{name}={}", value.to_str().unwrap())).collect();
        discovered.sort();
        let wanted = [
            "host=api.shop.svc",
            "x-remote-extra-example.org%2fa=b",
            "x-remote-group=one",
            "x-remote-group=two",
            "x-remote-user=jane",
        ];
        assert_eq!(discovered, wanted);
        let broken = User { name: "a\nx-remote-group: system:masters".to_owned(), ..User::default() };
        assert_eq!(introduce(&mut headers, &broken, &remote()).unwrap_err().code, 400);
    }

    #[test]
    fn aggregated_api_that_never_responded_is_unavailable_not_unknown() {
        let others = Others(vec![Arc::new(Api { remote: remote(), discovered: None })]);
        let (kinds, query) = (Kinds::builtin(), Query::default());
        assert_eq!(others.list(&kinds, "/apis/g.example/v1").unwrap_err().code, 503);
        assert_eq!(others.list(&kinds, "/apis/g.example/v10"), Ok(None));
        assert!(Arc::ptr_eq(&others.beside(Arc::clone(&kinds)), &kinds));
        let asked = |path: &str| others.asked(&kinds, &Method::GET, path, &query).unwrap().is_some();
        assert!(asked("/apis/g.example/v1/things") && !asked("/apis/g.example/v10/things"));
        // A group that the cluster serves itself is never proxied.
        let apps = json!({"spec": {"group": "apps", "version": "v1", "service": {"namespace": "shop", "name": "api"}}});
        let others = Others(vec![Arc::new(Api { remote: Remote::of(&apps).unwrap(), discovered: None })]);
        assert!(others.asked(&kinds, &Method::GET, "/apis/apps/v1/deployments", &query).unwrap().is_none());
    }
}
