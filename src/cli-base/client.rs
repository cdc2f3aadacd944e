//! The verbs' way to the API server: raw requests on a `kube::Client`, answers as JSON values.
//!
//! The verbs work on any kind, so they speak in paths and values; typed clients are for those who know their kinds (the
//! demo, the benchmark). A kubeconfig that names several servers of the same authority is used as a list, and so are those that its directory
//! knows: the address in that of `phalanx up` is one that all servers answer, a frozen one, too.
//!
//! ```text
//!   verb ──▶ here ──▶ servers (which one is asked) ──▶ one of them
//!              │         └─── waiting (what people are told where none serves, pure)
//!              ├───── once, repeat (what may be asked again, pure)
//!              ├───── plugin (credentials from a program)
//!              └───── watch (goes on at the next server where it was)
//! ```
//! No verb fails because one server dies. Must never do twice what was wanted once.

mod once;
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
use phalanx_cluster::kubeconfig::{self, Merged};
use phalanx_cluster::layout::NodeDir;
use phalanx_security::join::MemberRecord;
use phalanx_security::renewal::{Life, now_s, system_clock};
use phalanx_security::{certificate_life, certificates, ended_advice};
use phalanx_sys::errors::root_cause;
use phalanx_sys::of_another_user;
use serde_json::Value;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use self::plugin::Login;
pub(crate) use self::plugin::Logins;
use self::servers::{LIFE_DEADLINE, Servers, Voice};
pub use self::watch::{BOOKMARKS, Pieces, Watch};
use crate::reach::Warnings;
use crate::text::{query, str_at};
use crate::{CliError, Global, error, past};

/// A server that does not accept a connection for this long is taken as gone.
const CONNECT_DEADLINE: Duration = Duration::from_secs(5);
/// A server that sends a log, or carries a session, may say nothing for this long to the question whether it lives: it cannot be replaced unnoticed.
const SESSION_DEADLINE: Duration = Duration::from_secs(2);
/// Who answers for the service `kubernetes`: the servers.
const SERVERS_PATH: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?labelSelector=kubernetes.io%2Fservice-name%3Dkubernetes";
/// How long a watch waits to hear of them.
const LEARN_DEADLINE: Duration = Duration::from_secs(1);
/// The least that a timer can wait.
const TICK: Duration = Duration::from_millis(1);
/// How often an answer that broke off half-way is asked for anew.
const HALVES_MAX: u32 = 3;
/// Most that a request may carry: Kubernetes' own limit, and that of our gateway.
const REQUEST_BYTES_MAX: usize = 3 * 1024 * 1024;

/// Answers in tables, where the server can.
pub const ACCEPT_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
/// Plain JSON.
pub const JSON: &str = "application/json";

/// A connection to a cluster.
#[derive(Clone)]
pub struct ApiClient {
    servers: Arc<Servers>,
    /// URL of the server that was asked first, for messages.
    pub server: String,
    /// Namespace of what names none.
    pub namespace: String,
    /// Stands before all paths: those of another time, see [`ApiClient::at`].
    root: String,
    /// Where one server alone was named.
    alone: Option<Arc<Alone>>,
    /// How long a request may take, if that was said.
    timeout: Option<Duration>,
    /// What servers have warned of; `None` where nobody is told.
    warnings: Option<Warnings>,
}

/// How the other servers are reached, and whether the cluster has told of them.
struct Alone {
    config: kube::Config,
    login: Option<Arc<Login>>,
    told: OnceCell<()>,
}

/// What a request carries.
#[derive(Default)]
pub struct Payload<'a> {
    /// `Content-Type`.
    pub media_type: &'a str,
    /// The bytes.
    pub body: Vec<u8>,
}

impl ApiClient {
    /// As the flags, the environment and the kubeconfig say.
    pub async fn connect(global: &Global) -> Result<Self, CliError> {
        let all = global.kubeconfigs();
        // As `$KUBECONFIG` has them.
        let shown = all.iter().map(|file| file.display().to_string()).collect::<Vec<_>>().join(":");
        let is_needed = !global.reach.names_server();
        // In a directory that is closed to this user nobody knows, and the read says why.
        let may_be = |error: io::Error| is_needed && error.kind() == io::ErrorKind::PermissionDenied;
        let files: Vec<PathBuf> = all.into_iter().filter(|file| file.try_exists().unwrap_or_else(may_be)).collect();
        if files.is_empty() && is_needed {
            return Err(CliError::new(format!("there is no kubeconfig at {shown}; {}", source(global))));
        }
        let unusable = |shown: &str, e: &(dyn std::error::Error + 'static)| {
            // What the parser draws below its first line is no help in one line.
            let why = root_cause(e).to_string();
            let why = why.lines().next().unwrap_or_default().trim_end_matches([':', ' ']);
            CliError::new(format!(
                "{shown} cannot be used as a kubeconfig: {why}; --kubeconfig and --dir choose another"
            ))
        };
        let mut read = Merged::default();
        for file in &files {
            let Err(e) = read.add(file) else { continue };
            let other = of_another_user("read", file, &e);
            let why = other.map_or_else(|| unusable(&file.display().to_string(), &e), CliError::new);
            // Whoever has one that counts can do without those behind it.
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
                return Err(CliError::new(format!("{shown} has no context {name:?}; it has {}", known.join(", "))));
            }
            kubeconfig.current_context = Some(name.clone());
        }
        global.reach.look_for_files()?;
        let kubeconfig = global.reach.over(kubeconfig, Path::new(&shown))?;
        if let Some((context, user)) = missing_user(&kubeconfig) {
            // Without this he would ask as nobody, and only be refused.
            return Err(CliError::new(format!(
                "{shown} has no user {user:?}, whom its context {context:?} names; `phalanx config set-context {context} --user NAME` names another"
            )));
        }
        look_for_files(&kubeconfig)?;
        if let Some(life) = client_life(&kubeconfig)
            && life.has_ended(now_s(&system_clock()))
        {
            return Err(CliError::new(format!("{shown}: {}", ended_advice(life))));
        }
        let mut servers = servers::named(&kubeconfig);
        // What lies beside one file tells nothing of the clusters of others.
        let home = match files.as_slice() {
            [one] => Some(one.as_path()),
            _ => current_context(&kubeconfig).and_then(|(_, context)| read.home_of(&context.cluster)),
        };
        let near = home.map(|home| servers::neighbours(home, &servers)).unwrap_or_default();
        if global.reach.names_server() {
            // That one, and no other.
            servers.clear();
        } else if near.len() > 1 {
            servers = near;
        }
        let context = kubeconfig.current_context.clone().unwrap_or_default();
        let mut config = kubeconfig::way(kubeconfig).await.map_err(|e| unusable(&shown, &e))?;
        global.reach.impersonate(&mut config, global.impersonate.as_deref(), &global.impersonate_groups)?;
        let login = global.reach.logins().begin(&context, &mut config).await?;
        let namespace = global.namespace.clone();
        let voice = global.reach.explains().then(|| Arc::new(error::remark) as Voice);
        let mut client = Self::of_several(&config, login, servers, voice).await?;
        if let Some(namespace) = namespace {
            client.namespace = namespace;
        }
        if global.reach.names_server() {
            // Nor does a watch learn of others.
            client.alone = None;
        }
        (client.timeout, client.warnings) = (global.reach.timeout(), Some(global.reach.warnings()));
        Ok(client)
    }

    /// Of the first of several servers that serves, with the connection on which it said so.
    async fn of_several(
        config: &kube::Config,
        login: Option<Arc<Login>>,
        mut urls: Vec<Uri>,
        voice: Option<Voice>,
    ) -> Result<Self, CliError> {
        let mut alone = None;
        if urls.len() < 2 {
            urls = vec![config.cluster_url.clone()];
            // Nobody is shown a token of whom it is not certain that he belongs to the cluster.
            let is_certain = config.root_cert.is_some() && !config.accept_invalid_certs;
            // What lies below a path of one server, others may not have.
            let is_certain = is_certain && config.cluster_url.path().trim_matches('/').is_empty();
            let (config, login) = (config.clone(), login.clone());
            alone = is_certain.then(|| Arc::new(Alone { config, login, told: OnceCell::new() }));
        }
        let client = |url| {
            let mut config = config.clone();
            config.cluster_url = url;
            Self::known_by(config, login.as_ref())
        };
        let clients = urls.into_iter().map(client).collect::<Result<Vec<Self>, CliError>>()?;
        let all = clients.iter().map(|client| (client.server.clone(), client.kube())).collect();
        let servers = Servers::several(all, voice).await;
        let namespace = clients.into_iter().next().map_or_else(|| "default".to_owned(), |client| client.namespace);
        let (server, root) = (servers.url(), String::new());
        let (timeout, warnings) = (None, Some(Warnings::default()));
        Ok(Self { server, servers: Arc::new(servers), namespace, root, alone, timeout, warnings })
    }

    /// From a loaded configuration, whose server is meant alone: what it does not answer is an error at once.
    pub fn from_config(config: kube::Config) -> Result<Self, CliError> {
        Self::known_by(config, None)
    }

    /// The same, for whom a plugin tells who asks.
    fn known_by(mut config: kube::Config, login: Option<&Arc<Login>>) -> Result<Self, CliError> {
        config.connect_timeout = Some(CONNECT_DEADLINE);
        config.default_retry = false;
        let server = config.cluster_url.to_string().trim_end_matches('/').to_owned();
        // A kubeconfig may say `namespace: ""`.
        let own = Some(config.default_namespace.clone()).filter(|namespace| !namespace.is_empty());
        let namespace = own.unwrap_or_else(|| "default".to_owned());
        let client = match login {
            Some(login) => plugin::client(config, Arc::clone(login)),
            None => kube::Client::try_from(config).map_err(|e| CliError::new(root_cause(&e).to_string()))?,
        };
        let servers = Arc::new(Servers::one(server.clone(), client));
        let (root, warnings) = (String::new(), Some(Warnings::default()));
        Ok(Self { servers, server, namespace, root, alone: None, timeout: None, warnings })
    }

    /// Returns a client for an in-memory server, for tests.
    #[cfg(any(test, feature = "test-util"))]
    pub fn in_memory(server: axum::Router) -> Self {
        let (name, namespace) = ("memory".to_owned(), "default".to_owned());
        let servers = Arc::new(Servers::one(name.clone(), kube::Client::new(server, "default")));
        Self { servers, server: name, namespace, root: String::new(), alone: None, timeout: None, warnings: None }
    }

    /// The same cluster as it was at a [`moment`](past::moment), for reading.
    #[must_use]
    pub fn at(&self, moment: &str) -> Self {
        Self { root: past::root(moment), ..self.clone() }
    }

    /// The same for what a command asks by itself: nobody is told of what servers warn there, and it counts for nothing.
    #[must_use]
    pub fn unwarned(&self) -> Self {
        Self { warnings: None, ..self.clone() }
    }

    /// The client below of the server that is asked now, for typed use.
    pub fn kube(&self) -> kube::Client {
        self.servers.asked().1
    }

    /// Sends a request; an answer that is not a success is an error. Gives the number of the server that answered, too.
    async fn send(
        &self,
        method: &str,
        path: &str,
        accept: &str,
        payload: Payload<'_>,
    ) -> Result<(usize, Response<Body>), CliError> {
        // A server that closes while we still send would look like one that is gone.
        if payload.body.len() > REQUEST_BYTES_MAX {
            let message = format!("too large: the API takes at most {} MiB in one request", REQUEST_BYTES_MAX >> 20);
            return Err(CliError::Server { code: 413, reason: "RequestEntityTooLarge".into(), message });
        }
        let path = format!("{}{path}", self.root);
        let mut request = Request::builder().method(method).uri(path.as_str()).header(header::ACCEPT, accept);
        if !payload.media_type.is_empty() {
            request = request.header(header::CONTENT_TYPE, payload.media_type);
        }
        let request = request.body(Bytes::from(payload.body)).map_err(|e| CliError::new(format!("{path}: {e}")))?;
        let (at, response) = self.carry_out(request).await?;
        for warning in response.headers().get_all(header::WARNING) {
            if let Some(text) = std::str::from_utf8(warning.as_bytes()).ok().and_then(warning_text)
                && self.warnings.as_ref().is_some_and(|warnings| warnings.is_new(&text))
            {
                error::warn(&format!("Warning: {text}"));
            }
        }
        let status = response.status();
        if status.is_success() {
            return Ok((at, response));
        }
        let body = response.into_body().collect().await.map_err(|e| self.servers.broke_off(at, &e))?.to_bytes();
        Err(past::explained(&path, CliError::from_answer(status.as_u16(), &body)))
    }

    /// Returns when a request has had its time, and how long that was.
    async fn time_is_up(&self) -> Duration {
        let Some(timeout) = self.timeout else { return std::future::pending().await };
        // A timer would take what is shorter for a whole millisecond, and a server nearby may answer within that.
        if timeout >= TICK {
            tokio::time::sleep(timeout).await;
        }
        timeout
    }

    /// Returns when a request has taken too long.
    async fn too_long(&self, method: &str) -> CliError {
        let timeout = self.time_is_up().await;
        let why = format!("{} did not answer within {timeout:?} (--request-timeout)", self.server);
        CliError::new(match method {
            "GET" => why,
            _ => format!("{why}; this may have been done nevertheless: look before you run the command again"),
        })
    }

    /// A request whose answer is JSON.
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
        let mut tries_left = if method == "GET" && self.servers.goes_on() { HALVES_MAX } else { 0 };
        loop {
            let payload = Payload { media_type: payload.media_type, body: payload.body.clone() };
            let (at, response) = self.send(method, path, accept, payload).await?;
            let body = tokio::select! {
                body = response.into_body().collect() => body.map_err(|e| self.servers.broke_off(at, &e)),
                error = self.servers.falls_silent(at, LIFE_DEADLINE) => Err(error),
            };
            match body {
                Ok(body) => return Ok(serde_json::from_slice(&body.to_bytes())?),
                // Half an answer: it is asked for anew, at another server if this one is gone.
                Err(error) if tries_left > 0 => tracing::debug!(%error, "reading again"),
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

    /// What has this name among the objects at a path, and the version from which to watch it. The object's own may be older than all that servers
    /// remember, and there may be none.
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

    /// The answer's bytes as they come. One that breaks off is not taken up at another server.
    pub async fn stream(&self, path: &str, accept: &str) -> Result<Pieces, CliError> {
        Ok(self.pieces_within(path, accept, SESSION_DEADLINE).await?.map(|piece| piece.map_err(broken)).boxed())
    }

    /// The same for whom an answer that does not end in time is an error, as with kubectl.
    pub async fn stream_in_time(&self, path: &str, accept: &str) -> Result<Pieces, CliError> {
        let client = self.clone();
        let late = Box::pin(async move {
            let timeout = client.time_is_up().await;
            CliError::new(format!("the answer of {} did not end within {timeout:?} (--request-timeout)", client.server))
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
        self.pieces_within(path, accept, LIFE_DEADLINE).await
    }

    /// The answer's bytes, until its server has not even said within this time whether it lives.
    async fn pieces_within(&self, path: &str, accept: &str, deadline: Duration) -> Result<Pieces, CliError> {
        let (at, response) = tokio::select! {
            begun = self.send("GET", path, accept, Payload::default()) => begun?,
            late = self.too_long("GET") => return Err(late),
        };
        let state = (response.into_body().into_data_stream(), Arc::clone(&self.servers));
        let pieces = futures::stream::unfold(Some(state), move |state| async move {
            let (mut body, servers) = state?;
            let piece = tokio::select! {
                piece = body.next() => piece?.map_err(|e| servers.broke_off(at, &e)),
                error = servers.falls_silent(at, deadline) => Err(error),
            };
            let rest = piece.is_ok().then_some((body, servers));
            Some((piece, rest))
        });
        Ok(pieces.boxed())
    }

    /// The events of a watch as they come, until the server ends it. `path` must hold `watch=1`. With a `resourceVersion` it outlives its server.
    pub async fn watch(&self, path: &str, accept: &str) -> Result<Watch, CliError> {
        if let Some(alone) = &self.alone {
            alone.told.get_or_init(|| self.learn_others(alone)).await;
        }
        Watch::start(self.clone(), path, accept).await
    }

    /// Has the cluster tell where its other servers are: what waits may outlive the one that was named. Who may not ask goes on with that one.
    async fn learn_others(&self, alone: &Alone) {
        let Ok(Ok((_, _, Some(slices)))) = tokio::time::timeout(LEARN_DEADLINE, self.look(SERVERS_PATH)).await else {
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

    /// A WebSocket of Kubernetes' remote command protocol. It begins with a GET, as everywhere. Many roles allow only to `create` such a connection,
    /// which is enough for kubectl: who may not `get` one asks again by POST.
    #[cfg(unix)]
    pub async fn websocket(&self, path: &str) -> Result<kube::client::Connection, CliError> {
        let begun = self.websocket_by("GET", path).await;
        let Err(CliError::Server { code: 403, .. }) = begun else { return begun };
        match self.websocket_by("POST", path).await {
            // Kubernetes' own servers take none by POST: what counts is why they refused the first.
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
                error = self.servers.falls_silent(at, SESSION_DEADLINE) => return Err(broken(error)),
            };
            let (error, is_unsent) = match connected {
                Ok(connection) => return Ok(connection),
                Err(kube::Error::Api(status)) => {
                    let (reason, message) = (status.reason.clone(), status.message.clone());
                    return Err(CliError::Server { code: status.code, reason, message });
                }
                Err(error) => (self.servers.broke_off(at, &error), servers::is_unsent(&error)),
            };
            if !(is_unsent && self.servers.found_another(at, since).await) {
                return Err(error);
            }
        }
    }

    /// A connection that speaks SPDY/3.1 from now on.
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
                error = self.servers.falls_silent(at, SESSION_DEADLINE) => return Err(broken(error)),
            };
            let (error, is_unsent) = match sent {
                Ok(response) => break (at, response),
                Err(error) => (self.servers.broke_off(at, &error), servers::is_unsent(&error)),
            };
            if !(is_unsent && self.servers.found_another(at, since).await) {
                return Err(error);
            }
        };
        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            let body = response.into_body().collect().await.map_err(|e| self.servers.broke_off(at, &e))?.to_bytes();
            return Err(CliError::from_answer(status.as_u16(), &body));
        }
        let upgraded = hyper::upgrade::on(response).await.map_err(|e| self.servers.broke_off(at, &e))?;
        Ok(hyper_util::rt::TokioIo::new(upgraded))
    }

    /// Returns when the server that is asked now says nothing any more while another one serves: what goes on through it has ended.
    pub async fn falls_silent(&self) -> CliError {
        broken(self.servers.falls_silent(self.servers.asked().0, SESSION_DEADLINE).await)
    }
}

/// Of what goes on for a while, and cannot be taken up where it was.
fn broken(error: CliError) -> CliError {
    match error {
        CliError::Unreachable { server, why } => CliError::new(format!(
            "the connection to {server} broke off: {why}; run the command again: another server carries it"
        )),
        other => other,
    }
}

/// Where the kubeconfig comes from that is missing, or where another one is.
fn source(global: &Global) -> String {
    let dir = global.directory();
    let own = dir.join("kubeconfig");
    let is_its_own = global.kubeconfigs() == [own.as_path()];
    if !is_its_own && own.exists() {
        let own = std::path::absolute(&own).unwrap_or(own);
        let (name, or) = match global.kubeconfig {
            Some(_) => ("--kubeconfig ", "leave out --kubeconfig"),
            None => ("export KUBECONFIG=", "unset KUBECONFIG"),
        };
        return format!("`{name}{}` names that of the cluster here, or {or}", own.display());
    }
    let writer = match NodeDir(dir.clone()).known_alone().filter(|_| is_its_own) {
        Some(node) if node.member.server_id.is_some() => {
            format!("`{}` starts the server of this directory and writes one", node.command(&dir))
        }
        Some(node) => return elsewhere(&node.member),
        None => "`phalanx up` starts a cluster and writes one".to_owned(),
    };
    format!("{writer}, --kubeconfig and --dir say where it is")
}

/// What to do where a member lives that is no server, and so has no kubeconfig by itself.
pub fn elsewhere(member: &MemberRecord) -> String {
    let what = if member.witness_id.is_some() { "a witness" } else { "an agent" };
    format!("{} is {what}: ask on a server, or copy the kubeconfig of one there", member.name)
}

/// The text of a `Warning: 299 - "text"` header (RFC 7234, section 5.5).
fn warning_text(header: &str) -> Option<String> {
    let quoted = header.splitn(3, ' ').nth(2)?;
    let inner = quoted.trim().strip_prefix('"')?.strip_suffix('"')?;
    Some(inner.replace("\\\"", "\"").replace("\\\\", "\\"))
}

/// The current context, with its name.
fn current_context(kubeconfig: &Kubeconfig) -> Option<(&str, &Context)> {
    let context = kubeconfig.contexts.iter().find(|c| Some(&c.name) == kubeconfig.current_context.as_ref())?;
    Some((context.name.as_str(), context.context.as_ref()?))
}

/// Its name, and whom it names.
fn current_user(kubeconfig: &Kubeconfig) -> Option<(&str, &str)> {
    let (name, context) = current_context(kubeconfig)?;
    Some((name, context.user.as_deref()?))
}

/// The current context and its user, where the file does not have him. One that names nobody is for servers that ask nobody.
fn missing_user(kubeconfig: &Kubeconfig) -> Option<(&str, &str)> {
    let (context, user) = current_user(kubeconfig).filter(|(_, user)| !user.is_empty())?;
    let is_there = kubeconfig.auth_infos.iter().any(|known| known.name == user);
    (!is_there).then_some((context, user))
}

/// What the file says of a user.
fn identity<'a>(kubeconfig: &'a Kubeconfig, user: &str) -> Option<&'a AuthInfo> {
    kubeconfig.auth_infos.iter().find(|known| known.name == user)?.auth_info.as_ref()
}

/// Whether the files can be read that the current context needs: of a missing one the library says only that, and not which.
fn look_for_files(kubeconfig: &Kubeconfig) -> Result<(), CliError> {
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
            // kubectl's words.
            let why = |error: io::Error| CliError::new(format!("unable to read {what} {file} for {whose}: {error}"));
            std::fs::File::open(file).map_err(why)?;
        }
    }
    Ok(())
}

/// From when until when the current context's certificate counts, if it is one that lies in the file.
fn client_life(kubeconfig: &Kubeconfig) -> Option<Life> {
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

    /// In memory no connection changes its protocol, so each of these ends with a refusal: whose it is tells what was asked.
    #[tokio::test]
    async fn who_may_not_get_a_connection_asks_to_create_one() {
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
        let mut config = phalanx_cluster::kubeconfig::parse(text).expect("a kubeconfig");
        let missing = |config: &Kubeconfig| look_for_files(config).expect_err("missing").to_string();
        let said = missing(&config);
        assert!(said.starts_with("unable to read client-cert /nowhere/eve.crt for eve: "), "{said}");
        config.contexts[0].context.as_mut().expect("a context").cluster = "there".to_owned();
        let said = missing(&config);
        assert!(said.starts_with("unable to read certificate-authority /nowhere/ca.crt for there: "), "{said}");
        config.current_context = None;
        assert!(look_for_files(&config).is_ok());
    }

    #[test]
    fn the_life_of_the_present_users_certificate_is_known_before_anybody_is_asked() {
        let ca = phalanx_security::Authority::create("c").expect("an authority");
        let identity = ca.issue_client("u", &["g".into()]).expect("a client");
        let (cluster, server) = ("c", "https://h:1");
        let config = phalanx_security::Kubeconfig { cluster, server, ca_pem: ca.cert_pem(), identity: &identity };
        let mut config = Kubeconfig::from_yaml(&phalanx_security::render_kubeconfig(&config)).expect("kubeconfig");
        assert_eq!((client_life(&config), missing_user(&config)), (identity.life().ok(), None));
        let user = std::mem::replace(&mut config.auth_infos[0].name, "other".to_owned());
        assert_eq!(missing_user(&config).map(|(_, missing)| missing), Some(&*user));
        config.current_context = None;
        assert_eq!((client_life(&config), missing_user(&config)), (None, None));
    }
}
