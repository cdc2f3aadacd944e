//! The API client of the commands: raw requests over a `kube::Client`, with responses as JSON values.
//!
//! The commands work on any kind, so they use paths and untyped values. The client fails over between all servers in
//! the kubeconfig that share a Phalanx CA, and those known to the kubeconfig's directory. The latter matters for
//! `phalanx up`, whose kubeconfig has one shared address that a frozen server also listens on.
//!
//! ```text
//!   command ──▶ client ──▶ servers (selects the server) ──▶ a server
//!                 │          └─── waiting (progress messages without a leader)
//!                 ├───── once, repeat (decides which requests can be retried)
//!                 ├───── plugin (credential plugins)
//!                 └───── watch (resumes a watch on the next server)
//! ```
//! No command fails because one server dies, and a retry never applies a write twice.

mod connection;
mod contexts;
mod once;
mod operations;
mod plugin;
mod repeat;
mod servers;
mod waiting;
mod watch;
mod why;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response, StatusCode, Uri, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::StreamExt;
use http_body_util::BodyExt;
use kube::client::Body;
use kube::config::{AuthInfo, Context, Kubeconfig};
pub use phalanx_api::patch::{APPLY_PATCH, JSON_PATCH, MERGE_PATCH, STRATEGIC_MERGE_PATCH as STRATEGIC_PATCH};
use phalanx_local::installed;
use phalanx_local::kubeconfig::{self, Merged};
use phalanx_local::layout::NodeDir;
use phalanx_operations::api::{check_size, warning_text};
use phalanx_security::join::MemberRecord;
use phalanx_security::renewal::{Life, now_s, system_clock};
use phalanx_security::{certificate_life, certificates, ended_advice};
use phalanx_sys::errors::root_cause;
use phalanx_sys::of_another_user;
use serde_json::Value;
use tokio::sync::OnceCell;
use tokio::time::Instant;

pub use self::connection::Connection;
pub use self::contexts::KnownContext;
use self::plugin::Login;
pub(crate) use self::plugin::Logins;
use self::servers::{LIVENESS_TIMEOUT, Notifier, Servers};
pub use self::watch::{BOOKMARKS, Pieces, Watch};
use crate::reach::Warnings;
use crate::text::{query, str_at};
use crate::{CliError, Global, error, past};

/// Connection timeout for one server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Liveness timeout during a log stream or session. It is generous, because such a stream cannot fail over.
const SESSION_LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);
/// The EndpointSlices of the `kubernetes` Service, which list the servers.
const SERVERS_PATH: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?labelSelector=kubernetes.io%2Fservice-name%3Dkubernetes";
/// How long a watch waits for that list.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The resolution of Tokio's timers.
const TICK: Duration = Duration::from_millis(1);
/// How often a truncated response is retried.
const TRUNCATED_RETRIES_MAX: u32 = 3;

/// The `Accept` header that requests a table, with plain JSON as the fallback.
pub const ACCEPT_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
/// Plain JSON.
pub const JSON: &str = "application/json";

/// A connection to a cluster.
#[derive(Clone)]
pub struct ApiClient {
    servers: Arc<Servers>,
    /// URL of the first server that was tried, for messages.
    pub server: String,
    /// The default namespace.
    pub namespace: String,
    /// Whether the server's certificate is verified. Known only after [`ApiClient::connect`].
    pub is_verified: bool,
    /// When the client certificate in the kubeconfig expires, in seconds since the epoch.
    pub certificate_ends_s: Option<i64>,
    /// Prefix of all paths, for reading a past state. See [`ApiClient::at`].
    root: String,
    /// Set if only one server was configured.
    alone: Option<Arc<Alone>>,
    /// For a [`Connection`]. Unset if the credentials come from a plugin.
    config: Option<Arc<kube::Config>>,
    /// The value of `--request-timeout`.
    timeout: Option<Duration>,
    /// The server warnings printed so far. `None` suppresses warnings.
    warnings: Option<Warnings>,
    /// Receives the warnings instead of standard error. See [`ApiClient::collecting`].
    collected: Option<Arc<parking_lot::Mutex<Vec<String>>>>,
}

/// The configuration for connecting to other servers, and whether they have been discovered.
struct Alone {
    config: kube::Config,
    login: Option<Arc<Login>>,
    discovered: OnceCell<()>,
}

/// A request body with its media type.
#[derive(Default)]
pub struct Payload<'a> {
    /// `Content-Type`.
    pub media_type: &'a str,
    /// The bytes.
    pub body: Vec<u8>,
}

impl ApiClient {
    /// Connects as configured by the flags, the environment and the kubeconfig.
    pub async fn connect(global: &Global) -> Result<Self, CliError> {
        let selection = global.select()?;
        selection.warn_of_empty_directory();

        let all = selection.kubeconfigs;
        // Joined as in `$KUBECONFIG`.
        let shown = all.iter().map(|file| file.display().to_string()).collect::<Vec<_>>().join(":");
        let is_needed = !global.reach.names_server();
        // The file may exist in an unreadable directory; reading it then reports the real error.
        let may_be = |error: io::Error| is_needed && error.kind() == io::ErrorKind::PermissionDenied;
        let files: Vec<PathBuf> = all.into_iter().filter(|file| file.try_exists().unwrap_or_else(may_be)).collect();
        if files.is_empty() && is_needed {
            return Err(CliError::new(format!("there is no kubeconfig at {shown}; {}", source(global))));
        }
        let unusable = |shown: &str, e: &(dyn std::error::Error + 'static)| {
            // Keep only the first line of the parser's error.
            let why = root_cause(e).to_string();
            let why = why.lines().next().unwrap_or_default().trim_end_matches([':', ' ']);
            CliError::new(format!(
                "{shown} is not a valid kubeconfig: {why}; use --kubeconfig or --dir to select another"
            ))
        };
        let mut read = Merged::default();
        for file in &files {
            let Err(e) = read.add(file) else { continue };
            let other = of_another_user("read", file, &e);
            let why = other.map_or_else(|| unusable(&file.display().to_string(), &e), CliError::new);
            // Only the first file is required to be usable.
            if *file == files[0] {
                return Err(why);
            }
            if global.reach.explains() {
                error::warn(&format!("Warning: {why}"));
            }
        }
        let mut kubeconfig = std::mem::take(&mut read.config);
        if let Some(name) = &global.context {
            if !kubeconfig.contexts.iter().any(|known| known.name == *name) {
                let known: Vec<&str> = kubeconfig.contexts.iter().map(|known| known.name.as_str()).collect();
                return Err(CliError::new(format!("{shown} has no context {name:?}; available: {}", known.join(", "))));
            }
            kubeconfig.current_context = Some(name.clone());
        }
        global.reach.look_for_files()?;
        let kubeconfig = global.reach.over(kubeconfig, Path::new(&shown))?;
        if let Some((context, user)) = missing_user(&kubeconfig) {
            // Otherwise the request would be anonymous and fail with a less helpful error.
            return Err(CliError::new(format!(
                "{shown} has no user {user:?}, which context {context:?} refers to; run `phalanx config set-context {context} --user NAME` to select another"
            )));
        }
        check_files_exist(&kubeconfig)?;
        let life = client_cert_validity(&kubeconfig);
        if let Some(life) = life
            && life.has_ended(now_s(&system_clock()))
        {
            return Err(CliError::new(format!("{shown}: {}", ended_advice(life))));
        }
        let mut servers = servers::named(&kubeconfig);
        // With several files, the directory of one implies nothing about the clusters in the others.
        let home = match files.as_slice() {
            [one] => Some(one.as_path()),
            _ => current_context(&kubeconfig).and_then(|(_, context)| read.home_of(&context.cluster)),
        };
        let near = home.map(|home| servers::neighbours(home, &servers)).unwrap_or_default();
        if global.reach.names_server() {
            // `--server` disables failover.
            servers.clear();
        } else if near.len() > 1 {
            servers = near;
        }
        let context = kubeconfig.current_context.clone().unwrap_or_default();
        let mut config = kubeconfig::way(kubeconfig).await.map_err(|e| unusable(&shown, &e))?;
        global.reach.impersonate(&mut config, global.impersonate.as_deref(), &global.impersonate_groups)?;
        let login = global.reach.logins().begin(&context, &mut config).await?;
        let namespace = global.namespace.clone();
        let notifier = global.reach.explains().then(|| Arc::new(error::remark) as Notifier);
        let mut client = Self::of_several(&config, login, servers, notifier).await?;
        if let Some(namespace) = namespace {
            client.namespace = namespace;
        }
        if global.reach.names_server() {
            // This also disables server discovery for watches.
            client.alone = None;
        }
        client.is_verified = config.cluster_url.scheme_str() == Some("https") && !config.accept_invalid_certs;
        client.certificate_ends_s = life.map(|life| life.ends_s);
        (client.timeout, client.warnings) = (global.reach.timeout(), Some(global.reach.warnings()));
        Ok(client)
    }

    /// Connects to the first available server, reusing the connection of the probe.
    async fn of_several(
        config: &kube::Config,
        login: Option<Arc<Login>>,
        mut urls: Vec<Uri>,
        notifier: Option<Notifier>,
    ) -> Result<Self, CliError> {
        let mut alone = None;
        if urls.len() < 2 {
            urls = vec![config.cluster_url.clone()];
            // Send credentials only to servers whose certificate is verified against the cluster's CA.
            let is_certain = config.root_cert.is_some() && !config.accept_invalid_certs;
            // Other servers may not serve the same path prefix.
            let is_certain = is_certain && config.cluster_url.path().trim_matches('/').is_empty();
            let (config, login) = (config.clone(), login.clone());
            alone = is_certain.then(|| Arc::new(Alone { config, login, discovered: OnceCell::new() }));
        }
        let client = |url| {
            let mut config = config.clone();
            config.cluster_url = url;
            Self::known_by(config, login.as_ref())
        };
        let clients = urls.into_iter().map(client).collect::<Result<Vec<Self>, CliError>>()?;
        let all = clients.iter().map(|client| (client.server.clone(), client.kube())).collect();
        let servers = Servers::several(all, notifier).await;
        let namespace = clients.into_iter().next().map_or_else(|| "default".to_owned(), |client| client.namespace);
        let config = login.is_none().then(|| Arc::new(config.clone()));
        Ok(Self { alone, config, ..Self::new(servers, namespace) })
    }

    fn new(servers: Servers, namespace: String) -> Self {
        Self {
            server: servers.url(),
            servers: Arc::new(servers),
            namespace,
            is_verified: false,
            certificate_ends_s: None,
            root: String::new(),
            alone: None,
            config: None,
            timeout: None,
            warnings: Some(Warnings::default()),
            collected: None,
        }
    }

    /// Creates a client for the single server in `config`. A failed request is not retried elsewhere.
    pub fn from_config(config: kube::Config) -> Result<Self, CliError> {
        Self::known_by(config, None)
    }

    /// Like [`Self::from_config`], with credentials from a plugin.
    fn known_by(mut config: kube::Config, login: Option<&Arc<Login>>) -> Result<Self, CliError> {
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        config.default_retry = false;
        let server = config.cluster_url.to_string().trim_end_matches('/').to_owned();
        // A kubeconfig may contain `namespace: ""`.
        let own = Some(config.default_namespace.clone()).filter(|namespace| !namespace.is_empty());
        let namespace = own.unwrap_or_else(|| "default".to_owned());
        let client = match login {
            Some(login) => plugin::client(config, Arc::clone(login)),
            None => kube::Client::try_from(config).map_err(|e| CliError::new(root_cause(&e).to_string()))?,
        };
        Ok(Self::new(Servers::one(server, client), namespace))
    }

    /// Returns a client for an in-memory server, for tests.
    #[cfg(any(test, feature = "test-util"))]
    pub fn in_memory(server: axum::Router) -> Self {
        let servers = Servers::one("memory".to_owned(), kube::Client::new(server, "default"));
        Self::new(servers, "default".to_owned()).unwarned()
    }

    /// Returns a read-only client for the state of the cluster at a past [`moment`](past::moment).
    #[must_use]
    pub fn at(&self, moment: &str) -> Self {
        Self { root: past::root(moment), ..self.clone() }
    }

    /// Returns a client that neither prints nor counts server warnings, for a command's internal requests.
    #[must_use]
    pub fn unwarned(&self) -> Self {
        Self { warnings: None, ..self.clone() }
    }

    /// Returns the underlying client of the current server, for typed APIs.
    pub fn kube(&self) -> kube::Client {
        self.servers.asked().1
    }

    /// Sends a request and returns the response with the index of its server. A non-success status is an error.
    async fn send(
        &self,
        method: &str,
        path: &str,
        accept: &str,
        payload: Payload<'_>,
    ) -> Result<(usize, Response<Body>), CliError> {
        // A server that closes the connection during the upload would look unreachable.
        check_size(&payload.body)?;
        let path = format!("{}{path}", self.root);
        let mut request = Request::builder().method(method).uri(path.as_str()).header(header::ACCEPT, accept);
        if !payload.media_type.is_empty() {
            request = request.header(header::CONTENT_TYPE, payload.media_type);
        }
        let request = request.body(Bytes::from(payload.body)).map_err(|e| CliError::new(format!("{path}: {e}")))?;
        let (at, response) = self.execute(request).await?;
        for warning in response.headers().get_all(header::WARNING) {
            let Some(text) = std::str::from_utf8(warning.as_bytes()).ok().and_then(warning_text) else { continue };
            if self.collected.is_some() || self.warnings.as_ref().is_some_and(|warnings| warnings.is_new(&text)) {
                phalanx_operations::Api::warn(self, text);
            }
        }
        let status = response.status();
        if status.is_success() {
            return Ok((at, response));
        }
        let body = response.into_body().collect().await.map_err(|e| self.servers.truncated(at, &e))?.to_bytes();
        Err(past::explained(&path, CliError::from_answer(status.as_u16(), &body)))
    }

    /// Resolves when the request timeout has elapsed, and returns the timeout.
    async fn timeout_elapsed(&self) -> Duration {
        let Some(timeout) = self.timeout else { return std::future::pending().await };
        // A timer rounds up to one millisecond, and a nearby server may respond sooner than that.
        if timeout >= TICK {
            tokio::time::sleep(timeout).await;
        }
        timeout
    }

    /// Resolves with an error when the request timeout has elapsed.
    async fn too_long(&self, method: &str) -> CliError {
        let timeout = self.timeout_elapsed().await;
        let why = format!("{} did not respond within {timeout:?} (--request-timeout)", self.server);
        CliError::new(match method {
            "GET" => why,
            _ => format!("{why}; the request may still have succeeded: check before you run the command again"),
        })
    }

    /// Sends a request and parses the response as JSON.
    pub async fn request(
        &self,
        method: &str,
        path: &str,
        accept: &str,
        payload: Payload<'_>,
    ) -> Result<Value, CliError> {
        tokio::select! {
            answer = self.answer(method, path, accept, payload) => answer,
            late = self.too_long(method) => Err(late),
        }
    }

    async fn answer(&self, method: &str, path: &str, accept: &str, payload: Payload<'_>) -> Result<Value, CliError> {
        let mut tries_left = if method == "GET" && self.servers.goes_on() { TRUNCATED_RETRIES_MAX } else { 0 };
        loop {
            let payload = Payload { media_type: payload.media_type, body: payload.body.clone() };
            let (at, response) = self.send(method, path, accept, payload).await?;
            let body = tokio::select! {
                body = response.into_body().collect() => body.map_err(|e| self.servers.truncated(at, &e)),
                error = self.servers.falls_silent(at, LIVENESS_TIMEOUT) => Err(error),
            };
            match body {
                Ok(body) => return Ok(serde_json::from_slice(&body.to_bytes())?),
                // The response was truncated: retry, on another server if this one is gone.
                Err(error) if tries_left > 0 => tracing::debug!(%error, "retrying a truncated response"),
                Err(error) => return Err(error),
            }
            tries_left -= 1;
        }
    }

    /// GET.
    pub async fn get(&self, path: &str) -> Result<Value, CliError> {
        self.request("GET", path, JSON, Payload::default()).await
    }

    /// GET; `None` when the object does not exist.
    pub async fn find(&self, path: &str) -> Result<Option<Value>, CliError> {
        match self.get(path).await {
            Ok(object) => Ok(Some(object)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the named object in a collection, if it exists, and a resource version to watch it from. The object's
    /// own version may already be compacted.
    pub async fn listed(&self, objects: &str, name: &str) -> Result<(Option<Value>, String), CliError> {
        let named = format!("metadata.name={name}");
        let mut list = self.get(&format!("{objects}{}", query(&[("fieldSelector", &named)]))).await?;
        let version = str_at(&list, "/metadata/resourceVersion").to_owned();
        Ok((list.get_mut("items").and_then(Value::as_array_mut).and_then(Vec::pop), version))
    }

    /// POST.
    pub async fn post(&self, path: &str, object: &Value) -> Result<Value, CliError> {
        self.request("POST", path, JSON, Payload { media_type: JSON, body: serde_json::to_vec(object)? }).await
    }

    /// PATCH.
    pub async fn patch(&self, path: &str, media_type: &str, patch: &Value) -> Result<Value, CliError> {
        self.request("PATCH", path, JSON, Payload { media_type, body: serde_json::to_vec(patch)? }).await
    }

    /// DELETE with `DeleteOptions`.
    pub async fn delete(&self, path: &str, options: &Value) -> Result<Value, CliError> {
        self.request("DELETE", path, JSON, Payload { media_type: JSON, body: serde_json::to_vec(options)? }).await
    }

    /// Streams the response body. A broken stream is not resumed on another server.
    pub async fn stream(&self, path: &str, accept: &str) -> Result<Pieces, CliError> {
        Ok(self.pieces_within(path, accept, SESSION_LIVENESS_TIMEOUT).await?.map(|piece| piece.map_err(broken)).boxed())
    }

    /// Like [`Self::stream`], but fails if the stream outlasts the request timeout, as kubectl does.
    pub async fn stream_in_time(&self, path: &str, accept: &str) -> Result<Pieces, CliError> {
        let client = self.clone();
        let late = Box::pin(async move {
            let timeout = client.timeout_elapsed().await;
            CliError::new(format!(
                "the response from {} did not complete within {timeout:?} (--request-timeout)",
                client.server
            ))
        });
        let state = Some((self.stream(path, accept).await?, late));
        let pieces = futures::stream::unfold(state, |state| async move {
            let (mut pieces, mut late) = state?;
            tokio::select! {
                piece = pieces.next() => Some((piece?, Some((pieces, late)))),
                error = &mut late => Some((Err(error), None)),
            }
        });
        Ok(pieces.boxed())
    }

    async fn pieces(&self, path: &str, accept: &str) -> Result<Pieces, CliError> {
        self.pieces_within(path, accept, LIVENESS_TIMEOUT).await
    }

    /// Streams the response body until its server fails a liveness check with this timeout.
    async fn pieces_within(&self, path: &str, accept: &str, deadline: Duration) -> Result<Pieces, CliError> {
        let (at, response) = tokio::select! {
            begun = self.send("GET", path, accept, Payload::default()) => begun?,
            late = self.too_long("GET") => return Err(late),
        };
        let state = (response.into_body().into_data_stream(), Arc::clone(&self.servers));
        let pieces = futures::stream::unfold(Some(state), move |state| async move {
            let (mut body, servers) = state?;
            let piece = tokio::select! {
                piece = body.next() => piece?.map_err(|e| servers.truncated(at, &e)),
                error = servers.falls_silent(at, deadline) => Err(error),
            };
            let rest = piece.is_ok().then_some((body, servers));
            Some((piece, rest))
        });
        Ok(pieces.boxed())
    }

    /// Starts a watch. `path` must contain `watch=1`. With a `resourceVersion`, the watch survives the loss of its
    /// server.
    pub async fn watch(&self, path: &str, accept: &str) -> Result<Watch, CliError> {
        if let Some(alone) = &self.alone {
            alone.discovered.get_or_init(|| self.discover_servers(alone)).await;
        }
        Watch::start(self.clone(), path, accept).await
    }

    /// Discovers the other servers, so that a watch can fail over. Without permission to list them, it keeps the one
    /// server.
    async fn discover_servers(&self, alone: &Alone) {
        let Ok(Ok((_, _, Some(slices)))) =
            tokio::time::timeout(DISCOVERY_TIMEOUT, self.current_object(SERVERS_PATH)).await
        else {
            return;
        };
        for url in servers::told(&slices) {
            let mut config = alone.config.clone();
            config.cluster_url = url;
            if let Ok(other) = Self::known_by(config, alone.login.as_ref()) {
                self.servers.add(other.server.clone(), other.kube());
            }
        }
    }

    /// Opens a WebSocket for Kubernetes' remote command protocol. If the GET is forbidden, it retries with POST: many
    /// roles grant only `create` on these subresources, which is enough for kubectl.
    #[cfg(unix)]
    pub async fn websocket(&self, path: &str) -> Result<kube::client::Connection, CliError> {
        let begun = self.websocket_by("GET", path).await;
        let Err(CliError::Server { code: 403, .. }) = begun else { return begun };
        match self.websocket_by("POST", path).await {
            // Kubernetes' own servers reject the POST, so report the error of the GET.
            Err(CliError::Server { code: 405, .. }) => begun,
            again => again,
        }
    }

    #[cfg(unix)]
    async fn websocket_by(&self, method: &str, path: &str) -> Result<kube::client::Connection, CliError> {
        let since = Instant::now();
        loop {
            let request = Request::builder().method(method).uri(path).body(Vec::new());
            let request = request.map_err(|e| CliError::new(format!("{path}: {e}")))?;
            let (at, client) = self.servers.asked();
            let connected = tokio::select! {
                connected = client.connect(request) => connected,
                error = self.servers.falls_silent(at, SESSION_LIVENESS_TIMEOUT) => return Err(broken(error)),
            };
            let (error, is_unsent) = match connected {
                Ok(connection) => return Ok(connection),
                Err(kube::Error::Api(status)) => {
                    let (reason, message) = (status.reason.clone(), status.message.clone());
                    return Err(CliError::Server { code: status.code, reason, message });
                }
                Err(error) => (self.servers.truncated(at, &error), servers::is_unsent(&error)),
            };
            if !(is_unsent && self.servers.found_another(at, since).await) {
                return Err(error);
            }
        }
    }

    /// Opens a connection and upgrades it to SPDY/3.1.
    #[cfg(unix)]
    pub async fn spdy(
        &self,
        path: &str,
        protocol: &str,
    ) -> Result<impl tokio::io::AsyncRead + tokio::io::AsyncWrite + use<>, CliError> {
        let since = Instant::now();
        let (at, response) = loop {
            let request = Request::post(path)
                .header(header::CONNECTION, "Upgrade")
                .header(header::UPGRADE, "SPDY/3.1")
                .header("X-Stream-Protocol-Version", protocol)
                .body(Body::empty())
                .map_err(|e| CliError::new(format!("{path}: {e}")))?;
            let (at, client) = self.servers.asked();
            let sent = tokio::select! {
                sent = client.send(request) => sent,
                error = self.servers.falls_silent(at, SESSION_LIVENESS_TIMEOUT) => return Err(broken(error)),
            };
            let (error, is_unsent) = match sent {
                Ok(response) => break (at, response),
                Err(error) => (self.servers.truncated(at, &error), servers::is_unsent(&error)),
            };
            if !(is_unsent && self.servers.found_another(at, since).await) {
                return Err(error);
            }
        };
        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            let body = response.into_body().collect().await.map_err(|e| self.servers.truncated(at, &e))?.to_bytes();
            return Err(CliError::from_answer(status.as_u16(), &body));
        }
        let upgraded = hyper::upgrade::on(response).await.map_err(|e| self.servers.truncated(at, &e))?;
        Ok(hyper_util::rt::TokioIo::new(upgraded))
    }

    /// Resolves when the current server has stopped responding while another one is available.
    pub async fn falls_silent(&self) -> CliError {
        broken(self.servers.falls_silent(self.servers.asked().0, SESSION_LIVENESS_TIMEOUT).await)
    }
}

/// Rewords the error of a stream that cannot be resumed.
fn broken(error: CliError) -> CliError {
    match error {
        CliError::Unreachable { server, why } => CliError::new(format!(
            "the connection to {server} was lost: {why}; run the command again to use another server"
        )),
        other => other,
    }
}

/// Returns advice for a missing kubeconfig.
fn source(global: &Global) -> String {
    let dir = global.directory();
    let own = dir.join("kubeconfig");
    let is_its_own = global.kubeconfigs() == [own.as_path()];
    if !is_its_own && own.exists() {
        let own = std::path::absolute(&own).unwrap_or(own);
        let (name, or) = match global.kubeconfig {
            Some(_) => ("--kubeconfig ", "omit --kubeconfig"),
            None => ("export KUBECONFIG=", "unset KUBECONFIG"),
        };
        return format!("use `{name}{}` for the local cluster, or {or}", own.display());
    }
    let writer = match NodeDir(dir.clone()).known_alone().filter(|_| is_its_own) {
        Some(node) if node.member.server_id.is_some() => {
            format!("`{}` starts the server in this directory and writes one", node.command(&dir))
        }
        Some(node) => return elsewhere(&node.member),
        None if Path::new(installed::CONFIG_FILE).exists() && installed::directory().is_none() => {
            "the node that is installed on this machine needs sudo".to_owned()
        }
        None => "`phalanx up` starts a cluster and writes one".to_owned(),
    };
    format!("{writer}; use --kubeconfig or --dir to select another location")
}

/// Returns advice for an agent or witness, which has no kubeconfig of its own.
pub fn elsewhere(member: &MemberRecord) -> String {
    let what = if member.witness_id.is_some() { "a witness" } else { "an agent" };
    format!("{} is {what}: run the command on a server, or copy a server's kubeconfig", member.name)
}

/// The current context, with its name.
fn current_context(kubeconfig: &Kubeconfig) -> Option<(&str, &Context)> {
    let context = kubeconfig.contexts.iter().find(|c| Some(&c.name) == kubeconfig.current_context.as_ref())?;
    Some((context.name.as_str(), context.context.as_ref()?))
}

/// Returns the names of the current context and its user.
fn current_user(kubeconfig: &Kubeconfig) -> Option<(&str, &str)> {
    let (name, context) = current_context(kubeconfig)?;
    Some((name, context.user.as_deref()?))
}

/// Returns the current context and its user if that user is not defined. A context without a user is valid.
fn missing_user(kubeconfig: &Kubeconfig) -> Option<(&str, &str)> {
    let (context, user) = current_user(kubeconfig).filter(|(_, user)| !user.is_empty())?;
    let is_there = kubeconfig.auth_infos.iter().any(|known| known.name == user);
    (!is_there).then_some((context, user))
}

/// Returns the credentials of a user.
fn identity<'a>(kubeconfig: &'a Kubeconfig, user: &str) -> Option<&'a AuthInfo> {
    kubeconfig.auth_infos.iter().find(|known| known.name == user)?.auth_info.as_ref()
}

/// Checks that the files of the current context are readable. kube's own error does not name the missing file.
fn check_files_exist(kubeconfig: &Kubeconfig) -> Result<(), CliError> {
    let mut needed = Vec::new();
    if let Some((_, Context { cluster: name, .. })) = current_context(kubeconfig)
        && let Some(cluster) = kubeconfig.clusters.iter().find(|known| known.name == *name)
        && let Some(cluster) = &cluster.cluster
        && cluster.certificate_authority_data.is_none()
    {
        needed.push(("certificate-authority", &cluster.certificate_authority, name.as_str()));
    }
    if let Some((_, name)) = current_user(kubeconfig)
        && let Some(user) = identity(kubeconfig, name)
    {
        let (has_certificate, has_key) = (user.client_certificate_data.is_some(), user.client_key_data.is_some());
        let is_known = user.token.is_some() || user.password.is_some() || user.auth_provider.is_some();
        for (what, file, has_data) in [
            ("client-cert", &user.client_certificate, has_certificate),
            ("client-key", &user.client_key, has_key),
            ("token file", &user.token_file, is_known),
        ] {
            if !has_data {
                needed.push((what, file, name));
            }
        }
    }
    for (what, file, whose) in needed {
        if let Some(file) = file {
            // Same wording as kubectl.
            let why = |error: io::Error| CliError::new(format!("unable to read {what} {file} for {whose}: {error}"));
            std::fs::File::open(file).map_err(why)?;
        }
    }
    Ok(())
}

/// Returns the validity period of the current context's client certificate, if it is embedded in the file.
fn client_cert_validity(kubeconfig: &Kubeconfig) -> Option<Life> {
    let (_, user) = current_user(kubeconfig)?;
    let user = identity(kubeconfig, user)?;
    let pem = STANDARD.decode(user.client_certificate_data.as_ref()?).ok()?;
    certificate_life(certificates(std::str::from_utf8(&pem).ok()?).ok()?.first()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_warning_header_is_unquoted() {
        assert_eq!(warning_text("299 - \"unknown field \\\"spec.x\\\"\"").as_deref(), Some("unknown field \"spec.x\""));
        assert_eq!(warning_text("garbage"), None);
    }

    /// In-memory connections cannot be upgraded, so each attempt fails. The error shows which method was used.
    #[tokio::test]
    async fn a_forbidden_websocket_get_is_retried_as_post() {
        let refusal = async |get: StatusCode, post: StatusCode| {
            let answer = |code: StatusCode, said: &'static str| move || std::future::ready((code, said));
            let exec = axum::routing::get(answer(get, "by GET")).post(answer(post, "by POST"));
            let client = ApiClient::in_memory(axum::Router::new().route("/exec", exec));
            match client.websocket("/exec").await {
                Err(CliError::Server { code, message, .. }) => (code, message),
                Err(other) => panic!("{other}"),
                Ok(_) => panic!("connected"),
            }
        };
        let (forbidden, invalid) = (StatusCode::FORBIDDEN, StatusCode::BAD_REQUEST);
        assert_eq!(refusal(forbidden, invalid).await, (400, "by POST".to_owned()));
        assert_eq!(refusal(forbidden, forbidden).await, (403, "by POST".to_owned()));
        assert_eq!(refusal(forbidden, StatusCode::METHOD_NOT_ALLOWED).await, (403, "by GET".to_owned()));
        assert_eq!(refusal(invalid, forbidden).await, (400, "by GET".to_owned()), "it was no matter of rights");
    }

    #[test]
    fn a_missing_file_is_named_if_the_current_context_needs_it() {
        let text = "
current-context: mine
contexts: [{name: mine, context: {cluster: here, user: eve}}]
clusters: [{name: here, cluster: {server: 'https://h:1'}}, {name: there, cluster: {certificate-authority: /nowhere/ca.crt}}]
users: [{name: eve, user: {client-certificate: /nowhere/eve.crt, client-key: /nowhere/eve.key}}]
";
        let mut config = phalanx_local::kubeconfig::parse(text).expect("a kubeconfig");
        let missing = |config: &Kubeconfig| check_files_exist(config).expect_err("missing").to_string();
        let said = missing(&config);
        assert!(said.starts_with("unable to read client-cert /nowhere/eve.crt for eve: "), "{said}");
        config.contexts[0].context.as_mut().expect("a context").cluster = "there".to_owned();
        let said = missing(&config);
        assert!(said.starts_with("unable to read certificate-authority /nowhere/ca.crt for there: "), "{said}");
        config.current_context = None;
        assert!(check_files_exist(&config).is_ok());
    }

    #[test]
    fn client_certificate_validity_is_known_before_any_request() {
        let ca = phalanx_security::Authority::create("c").expect("an authority");
        let identity = ca.issue_client("u", &["g".into()]).expect("a client");
        let (cluster, server) = ("c", "https://h:1");
        let config = phalanx_security::Kubeconfig { cluster, server, ca_pem: ca.cert_pem(), identity: &identity };
        let mut config = Kubeconfig::from_yaml(&phalanx_security::render_kubeconfig(&config)).expect("kubeconfig");
        assert_eq!((client_cert_validity(&config), missing_user(&config)), (identity.life().ok(), None));
        let user = std::mem::replace(&mut config.auth_infos[0].name, "other".to_owned());
        assert_eq!(missing_user(&config).map(|(_, missing)| missing), Some(&*user));
        config.current_context = None;
        assert_eq!((client_cert_validity(&config), missing_user(&config)), (None, None));
    }
}
