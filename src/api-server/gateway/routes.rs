//! Routes a request to its handler, after authentication, authorization and flow control.
//!
//! Rarely used futures are boxed (`Box::pin`), because a future reserves space for everything that it may await, and
//! every request would pay for that.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use axum::response::Response;
use axum::routing::{any, delete, get, post};
use axum::{Extension, Router};
use hyper::Method;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::aggregation::{Aggregation, Api, Others};
use super::audit::{self, Audit, Came, Record};
use super::authorize::{Authorizer, asked};
use super::certificates::Client;
use super::compress;
#[cfg(feature = "console")]
use super::console::page as console_page;
use super::dispatch::Granted;
use super::documents::{self, Documents, Served};
use super::flow::{self, Flow, Place};
use super::long_running::{LongRunning, Shown};
use super::negotiate::Encoding;
use super::oidc::Issuers;
#[cfg(feature = "console")]
use super::operations::answer as operation;
use super::request::{self, Query, ResourceRequest, Target, Verb};
use super::requests::{Counted, Requests};
use super::user::User;
use super::{
    ClusterView, JoinHandler, NodeAccess, Patience, actors, bearer, deleted_claims, health, history, images, openid,
    origin, ports, pretty, process, protobuf, proxy, respond, state, volume_backups, why,
};
use phalanx_api::Status;
use phalanx_api::rbac::Ask;
use phalanx_objects::{Registry, request_step};
use phalanx_store::Consistency;
use phalanx_sys::metrics::Metrics;

/// Concurrent requests of administrators, plus concurrent token and permission lookups. `flow` limits everything else.
const IN_FLIGHT_MAX: usize = 600;
/// Concurrent join requests; further ones get 429. The limit is separate, because joins are unauthenticated and must
/// not crowd out other requests.
const JOINS_MAX: usize = 64;
/// Concurrent `why` requests, each of which loads whole lists into memory. Further ones wait.
const EXPLAINING_MAX: usize = 16;
/// Concurrent listings of the backups of volumes, each of which reads from their destination. Further ones wait.
const LISTING_BACKUPS_MAX: usize = 8;
/// Largest join request, in bytes: a signing request and some names.
const JOIN_BYTES_MAX: usize = 64 * 1024;
/// The header with the sender's trace (W3C Trace Context).
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// The state that all requests share.
pub struct Gate {
    pub registry: Registry,
    pub node_access: Arc<dyn NodeAccess>,
    pub cluster_view: Arc<dyn ClusterView>,
    pub join: Arc<dyn JoinHandler>,
    pub advertise: String,
    pub documents: Documents,
    pub authorizer: Authorizer,
    pub aggregation: Aggregation,
    /// Request metrics.
    requests: Requests,
    /// The results of health checks, which have their own endpoint.
    pub health: Metrics,
    /// The audit log, if configured.
    pub audit: Option<Arc<Audit>>,
    /// The trusted OIDC issuers, if any.
    pub issuers: Option<Arc<Issuers>>,
    /// Ends the streams when the gateway stops.
    pub stopping: CancellationToken,
    in_flight: Arc<Semaphore>,
    in_flight_of_administrators: Arc<Semaphore>,
    pub flow: Flow,
    /// The long-running requests.
    long_running: LongRunning,
    joins: Arc<Semaphore>,
    /// Timeout for receiving a whole join request.
    pub join_timeout: Duration,
    pub explaining: Semaphore,
    pub listing_backups: Semaphore,
    #[cfg(feature = "console")]
    pub operations: phalanx_operations::Routes,
    /// Limits concurrent compression.
    packing: Arc<Semaphore>,
    /// See [`Gate::has_caught_up`].
    caught_up: OnceCell<()>,
}

impl Gate {
    pub fn new(
        registry: Registry,
        node_access: Arc<dyn NodeAccess>,
        cluster_view: Arc<dyn ClusterView>,
        join: Arc<dyn JoinHandler>,
        advertise: String,
        long_running: LongRunning,
        stopping: CancellationToken,
    ) -> Gate {
        Gate {
            documents: Documents::default(),
            aggregation: Aggregation::default(),
            audit: None,
            issuers: None,
            authorizer: Authorizer::new(registry.clone()),
            requests: Requests::of(registry.metrics()),
            flow: Flow::new(registry.metrics()),
            health: Metrics::default(),
            registry,
            node_access,
            cluster_view,
            join,
            advertise,
            stopping,
            in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            in_flight_of_administrators: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            long_running,
            joins: Arc::new(Semaphore::new(JOINS_MAX)),
            join_timeout: Patience::default().join,
            explaining: Semaphore::new(EXPLAINING_MAX),
            listing_backups: Semaphore::new(LISTING_BACKUPS_MAX),
            #[cfg(feature = "console")]
            operations: phalanx_operations::Routes::default(),
            packing: Arc::new(Semaphore::new(compress::PLACES)),
            caught_up: OnceCell::new(),
        }
    }
}

impl Gate {
    /// Whether this server has caught up with the others at least once since it started. Waits as long as a read would.
    pub async fn has_caught_up(&self) -> bool {
        let store = self.registry.store();
        let caught_up =
            self.caught_up.get_or_try_init(|| async { store.get("", Consistency::Linearizable).await.map(drop) });
        caught_up.await.is_ok()
    }

    /// Acquires a permit for a short request. Administrators also wait rather than fail, because they are the ones who
    /// can fix an overload.
    pub async fn place(&self, user: &User, ask: &Ask<'_>) -> Result<Place, Status> {
        match user.is_trusted() {
            true => {
                let place = Arc::clone(&self.in_flight_of_administrators).acquire_owned();
                let place = tokio::time::timeout(flow::WAIT_MAX, place).await;
                place.ok().and_then(Result::ok).map(Place::from).ok_or_else(flow::full)
            }
            false => self.flow.seat(user, ask).await,
        }
    }

    /// Acquires a permit for a long-running request, whose credentials are rechecked while it runs.
    pub async fn stream(&self, user: &User, shown: Shown<'_>) -> Result<Place, Status> {
        let place = self.flow.stream(user)?;
        let entered = self.long_running.enter(shown, &self.registry, self.issuers.as_deref(), &self.stopping);
        Ok(place.staying(Box::pin(entered).await?))
    }

    /// Acquires the permit for either kind of request.
    pub async fn place_or_stream(
        &self,
        user: &User,
        wanted: &ResourceRequest,
        shown: Shown<'_>,
        goes_on: bool,
    ) -> Result<Place, Status> {
        match goes_on {
            true => self.stream(user, shown).await,
            false => self.place(user, &asked(wanted, &wanted.name)).await,
        }
    }
}

/// The other end of a connection. Each of its requests has a copy.
#[derive(Clone, Debug)]
pub struct Peer {
    pub address: SocketAddr,
    /// `None` without a certificate.
    pub client: Option<Arc<Client>>,
    /// Whether it has presented a valid token.
    pub vouched: Arc<AtomicBool>,
}

pub fn router(gate: Arc<Gate>) -> Router {
    let of_health = ["/livez", "/livez/{check}", "/healthz", "/healthz/{check}", "/readyz", "/readyz/{check}"];
    of_health
        .into_iter()
        .fold(Router::<Arc<Gate>>::new(), |router, path| router.route(path, get(health_check)))
        .route(phalanx_security::join::JOIN_PATH, post(join))
        .route("/phalanx/v1/status", get(cluster_status))
        .route("/phalanx/v1/tree", get(cluster_tree))
        .route("/phalanx/v1/members/{name}", delete(remove_member))
        .route(images::PATH, any(images::answer))
        .route(actors::PATH, get(actors::overview))
        .route(actors::STATE_PATH, get(actors::overview_with_keys))
        .route("/phalanx/v1/actor-state/{name}", get(actors::read).post(actors::repair).delete(actors::delete))
        .route("/phalanx/v1/actor-state/{name}/pending", get(actors::pending))
        .route("/phalanx/v1/security", get(cluster_security))
        .route("/phalanx/v1/tokens/{id}", delete(delete_token))
        .route("/phalanx/v1/why/{*path}", get(why::answer))
        .route("/phalanx/v1/operations/{name}", any(operation))
        .route("/console", get(console_page))
        .route("/console/", get(console_page))
        .route("/console/{name}", get(console_page))
        .fallback(anything)
        .with_state(gate)
}

#[cfg(not(feature = "console"))]
async fn operation() -> Response {
    console_page().await
}

#[cfg(not(feature = "console"))]
async fn console_page() -> Response {
    respond::of(404, respond::TEXT, "this server has no console; build it with the feature `console` of `phalanx`\n")
}

/// Needs credentials only if the authentication configuration says so.
async fn health_check(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
    uri: Uri,
) -> Response {
    let is_open = gate.issuers.as_ref().is_none_or(|issuers| issuers.admits_anonymous(uri.path()));
    if !is_open && let Err(status) = shown(&gate, &peer, &headers).await {
        return respond::status(&status);
    }
    health::answer(State(gate), uri).await
}

async fn join(State(gate): State<Arc<Gate>>, Extension(peer): Extension<Peer>, request: Request) -> Response {
    let _permit = match room(&gate.joins) {
        Ok(permit) => permit,
        Err(status) => return respond::status(&status),
    };
    let answer = async {
        let body = request::body_within(request.into_body(), JOIN_BYTES_MAX, gate.join_timeout).await?;
        gate.join.join(body, peer.address).await
    };
    match answer.await {
        Ok(text) => respond::of(200, "application/json", text),
        Err(status) => respond::status(&status),
    }
}

pub async fn cluster_status(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
    uri: Uri,
) -> Response {
    let answer = async {
        let _permit = allowed(&gate, &peer, &headers, "get", "/phalanx/v1/status").await?;
        let query = Query::parse(uri.query());
        match query.text("node") {
            "" => gate.cluster_view.status().await,
            node => gate.cluster_view.status_of_node(node).await,
        }
    };
    answer_value(answer.await)
}

async fn cluster_tree(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
    uri: Uri,
) -> Response {
    let answer = async {
        let _permit = allowed(&gate, &peer, &headers, "get", "/phalanx/v1/tree").await?;
        let query = Query::parse(uri.query());
        match query.text("node") {
            "" => gate.cluster_view.tree(query.text("path")).await,
            node => {
                let actors = gate.node_access.tree(node, query.text("path")).await?;
                Ok(serde_json::json!({"nodes": [{"node": node, "error": null, "actors": actors}]}))
            }
        }
    };
    answer_value(answer.await)
}

async fn remove_member(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    Path(name): Path<String>,
    headers: HeaderMap,
    uri: Uri,
) -> Response {
    let answer = async {
        let _permit = allowed(&gate, &peer, &headers, "delete", uri.path()).await?;
        gate.cluster_view.remove_member(&name, Query::parse(uri.query()).flag("force")).await
    };
    answer_value(answer.await)
}

async fn cluster_security(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    headers: HeaderMap,
) -> Response {
    let answer = async {
        let _permit = allowed(&gate, &peer, &headers, "get", "/phalanx/v1/security").await?;
        gate.cluster_view.security().await
    };
    answer_value(answer.await)
}

async fn delete_token(
    State(gate): State<Arc<Gate>>,
    Extension(peer): Extension<Peer>,
    Path(id): Path<String>,
    headers: HeaderMap,
    uri: Uri,
) -> Response {
    let answer = async {
        let _permit = allowed(&gate, &peer, &headers, "delete", uri.path()).await?;
        gate.cluster_view.delete_token(&id).await
    };
    answer_value(answer.await)
}

/// Authorizes a Phalanx-specific path and acquires a permit. Allowed for administrators, and by roles that name the
/// path.
pub async fn allowed(gate: &Gate, peer: &Peer, headers: &HeaderMap, verb: &str, path: &str) -> Result<Place, Status> {
    allowed_with_query(gate, peer, headers, verb, path, None).await
}

/// Like [`allowed`], and records `query` in the audit log.
pub async fn allowed_with_query(
    gate: &Gate,
    peer: &Peer,
    headers: &HeaderMap,
    verb: &str,
    path: &str,
    query: Option<&str>,
) -> Result<Place, Status> {
    let by = shown(gate, peer, headers).await?;
    let user = gate.authorizer.effective_user(by.clone(), headers).await?;
    let allowed = gate.authorizer.path(&user, verb, path).await;
    let whole = query.and_then(|query| format!("{path}?{query}").parse::<Uri>().ok());
    if let (Some(audit), Some(uri)) = (&gate.audit, whole.or_else(|| path.parse().ok())) {
        let (id, ask) = (audit::id_of(headers), Ask::Path { verb, path });
        let came = Came { id: &id, by: &by, user: &user, ask, version: "", uri: &uri, headers, client: peer.address };
        if let Some(record) = Record::begin(audit, &came) {
            // Audit first, because removing a member may stop this server.
            let refused = allowed.as_ref().err().map(respond::status);
            record.end(refused.unwrap_or_default()).await;
        }
    }
    allowed?;
    gate.place(&user, &Ask::Path { verb, path }).await
}

pub fn answer_value(answer: Result<serde_json::Value, Status>) -> Response {
    match answer {
        Ok(value) => respond::value(200, Encoding::Json, &value),
        Err(status) => respond::status(&status),
    }
}

/// The fallback route, which serves the Kubernetes API.
pub async fn anything(State(gate): State<Arc<Gate>>, Extension(peer): Extension<Peer>, request: Request) -> Response {
    let sender = request.headers().get(TRACEPARENT).and_then(|value| value.to_str().ok());
    let Some(step) = request_step(request.method().as_str(), request.uri().path(), sender) else {
        return answer(gate, peer, request).await;
    };
    let response = step.trace().scope_async(answer(gate, peer, request)).await;
    let code = response.status();
    if code.is_client_error() || code.is_server_error() {
        step.fail(&code);
    }
    response
}

async fn answer(gate: Arc<Gate>, peer: Peer, request: Request) -> Response {
    let (mut record, mut counted) = (None, gate.requests.begin(request.method()));
    let (id, as_protobuf) = (audit::id_of(request.headers()), protobuf::is_wanted(request.headers()));
    let packing = compress::is_wanted(request.method(), request.headers()).then(|| Arc::clone(&gate.packing));
    let for_people = pretty::is_wanted(request.headers(), request.uri());
    let mut flow_uids: Option<[HeaderValue; 2]> = None;
    let response = serve(gate, peer, request, &id, &mut record, &mut counted, &mut flow_uids).await;
    let mut response = response.unwrap_or_else(|status| respond::status(&status));
    for (name, uid) in flow::UID_HEADERS.into_iter().zip(flow_uids.into_iter().flatten()) {
        response.headers_mut().insert(name, uid);
    }
    counted.end(response.status());
    let mut response = match record {
        Some(record) => Box::pin(record.end(response)).await,
        None => response,
    };
    if as_protobuf {
        response = Box::pin(protobuf::answer(response)).await;
    }
    if for_people {
        response = Box::pin(pretty::answer(response)).await;
    }
    if let Some(places) = packing {
        response = Box::pin(compress::answer(response, &places)).await;
    }
    if let Ok(id) = HeaderValue::from_str(&id) {
        response.headers_mut().insert(audit::ID, id);
    }
    // A shared cache must not serve one user's response to another.
    response.headers_mut().entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache, private"));
    response
}

async fn serve(
    gate: Arc<Gate>,
    peer: Peer,
    request: Request,
    id: &str,
    record: &mut Option<Record>,
    counted: &mut Counted,
    flow_uids: &mut Option<[HeaderValue; 2]>,
) -> Result<Response, Status> {
    let (mut head, body) = request.into_parts();
    if peer.client.is_some() {
        origin::check(&head)?;
    }
    let by = shown(&gate, &peer, &head.headers).await?;
    let whole = head.uri.clone();
    let past = history::taken(&head.method, &mut head.uri)?;
    request::watch_by_parameter(&head.method, &mut head.uri);
    let audited = gate.audit.is_some().then(|| by.clone());
    let effective = gate.authorizer.effective_user(by, &head.headers).await;
    let query = Query::parse(head.uri.query());
    let path = head.uri.path();
    // Take one snapshot for the whole request, so that an aggregated resource cannot become a local one after
    // authorization.
    let others = gate.aggregation.now();
    let served = gate.documents.beside(gate.registry.served(), &others);
    gate.requests.retain_served(&served.own);
    let target = || -> Result<(Target, Option<Arc<Api>>), Status> {
        Ok(match others.asked(&served.own, &head.method, path, &query)? {
            Some((api, wanted)) => (Target::Resource(wanted), Some(api)),
            None => (request::target(&served.own, &head.method, path, &query)?, None),
        })
    };
    if let (Some(audit), Some(by)) = (&gate.audit, &audited) {
        // A denied impersonation is audited under the sender's own name.
        let user = effective.as_ref().unwrap_or(by);
        let wanted = target();
        let verb = head.method.as_str().to_ascii_lowercase();
        let (ask, version) = match &wanted {
            Ok((Target::Resource(wanted), _)) => (asked(wanted, &wanted.name), wanted.kind.version.as_str()),
            _ => (Ask::Path { verb: &verb, path }, ""),
        };
        let (uri, headers) = (&whole, &head.headers);
        *record = Record::begin(audit, &Came { id, by, user, ask, version, uri, headers, client: peer.address });
    }
    let user = effective?;
    // A long-running request has no timeout, and the parameter may be meant for a proxied backend.
    if let Err(status) = request::check_timeout(&query)
        && !matches!(target(), Ok((Target::Resource(wanted), _)) if wanted.verb == Verb::Watch || wanted.connects())
    {
        return Err(status);
    }
    if head.method == Method::GET
        && let Some(page) = page(&gate, &user, &head, &query, &served, &others, past.is_none()).await?
    {
        *flow_uids = gate.flow.uids(&user, &Ask::Path { verb: "get", path });
        return Ok(page);
    }
    if head.method == Method::DELETE
        && let Some(namespace) = volume_backups::namespace(path).filter(|_| past.is_none())
    {
        return Box::pin(volume_backups::forget(&gate, &user, namespace, &query)).await;
    }
    if matches!(head.method, Method::GET | Method::DELETE)
        && let Some(namespace) = deleted_claims::namespace(path).filter(|_| past.is_none())
    {
        return Box::pin(deleted_claims::answer(&gate, &user, &head.method, namespace, &query)).await;
    }
    let (wanted, api) = match target()? {
        (Target::Resource(wanted), api) => (wanted, api),
        (Target::UnknownPath, _) => {
            gate.authorizer.path(&user, &head.method.as_str().to_ascii_lowercase(), path).await?;
            let is_index = path == "/" && head.method == Method::GET;
            return Ok(match is_index {
                true => respond::value(200, Encoding::Json, &documents::paths(&served.all)),
                false => respond::page_not_found(),
            });
        }
    };
    *flow_uids = gate.flow.uids(&user, &asked(&wanted, &wanted.name));
    counted.asks(&wanted, api.is_none(), &head.headers, &query);
    let registry = authorized_registry(&gate, &user, &wanted, path, &query).await?;
    if let Some(record) = record {
        record.allow();
    }
    let Peer { address, client: by, .. } = peer;
    let granted = Granted { gate, registry, user, by, client: address, wanted, query, head, body };
    match (past, api) {
        // Aggregated APIs have no history here.
        (Some(_), Some(_)) => Err(Status::method_not_allowed()),
        (Some(past), None) => granted.of_the_past(past).await,
        (None, Some(api)) => granted.by_others(&api).await.map(proxy::sandboxed),
        (None, None) if granted.wanted.verb == Verb::Watch => granted.watch().await,
        (None, None) if granted.wanted.connects() => granted.connect().await.map(proxy::sandboxed),
        (None, None) => granted.of_objects(record).await,
    }
}

/// Serves a non-resource path: documents, keys, metrics and the cluster's state. These have no history.
async fn page(
    gate: &Gate,
    user: &User,
    head: &Parts,
    query: &Query,
    served: &Served,
    others: &Others,
    is_now: bool,
) -> Result<Option<Response>, Status> {
    let path = head.uri.path();
    if documents::may_have(path) {
        // Some documents are large, and any user may request them.
        let _place = gate.place(user, &Ask::Path { verb: "get", path }).await?;
        if let Some(response) = documents::answer(gate, served, others, path, &head.headers, query) {
            return Ok(Some(response));
        }
    }
    if let Some(response) = openid::answer(gate, user, path).await? {
        return Ok(Some(response));
    }
    if let Some(response) = process::answer(gate, user, path).await? {
        return Ok(Some(response));
    }
    if path == health::METRICS_PATH {
        return Box::pin(health::metrics(gate, user)).await.map(Some);
    }
    if is_now && path == state::PATH {
        let _place = gate.place(user, &Ask::Path { verb: "get", path }).await?;
        return Box::pin(state::answer(gate, user)).await.map(Some);
    }
    if is_now && let Some(namespace) = volume_backups::namespace(path) {
        return Box::pin(volume_backups::answer(gate, user, namespace, query)).await.map(Some);
    }
    if is_now && let Some(object) = ports::object(path) {
        return Box::pin(ports::answer(gate, user, object)).await.map(Some);
    }
    Ok(None)
}

/// Authorizes the request, and returns a registry that is restricted to the user.
async fn authorized_registry(
    gate: &Gate,
    user: &Arc<User>,
    wanted: &ResourceRequest,
    path: &str,
    query: &Query,
) -> Result<Registry, Status> {
    // This can be expensive: a node's permissions depend on its pods, and a write to roles is checked against all
    // roles.
    let _permit = (!user.is_trusted()).then(|| room(&gate.in_flight)).transpose()?;
    // Nodes are authorized by the original request only.
    let finer = proxy::by_finer_right(wanted, path).filter(|_| user.node().is_none());
    let allowed = match &finer {
        Some(finer) => gate.authorizer.resource(user, finer, query).await.ok(),
        None => None,
    };
    match allowed {
        Some(registry) => Ok(registry),
        None => gate.authorizer.resource(user, wanted, query).await,
    }
}

/// Authenticates a request by its certificate, or else by its token.
pub async fn shown(gate: &Gate, peer: &Peer, headers: &HeaderMap) -> Result<Arc<User>, Status> {
    match &peer.client {
        Some(client) => Ok(Arc::clone(&client.user)),
        None => Box::pin(by_token(gate, peer, headers)).await.map(Arc::new),
    }
}

async fn by_token(gate: &Gate, peer: &Peer, headers: &HeaderMap) -> Result<User, Status> {
    let token = bearer::token(headers).ok_or_else(Status::unauthorized)?;
    let _permit = room(&gate.in_flight)?;
    let bearer = bearer::of(&gate.registry, gate.issuers.as_deref(), &token, &[]).await?;
    peer.vouched.store(true, Ordering::Relaxed);
    Ok(bearer.user)
}

fn room(places: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Status> {
    places.clone().try_acquire_owned().map_err(|_| flow::full())
}
