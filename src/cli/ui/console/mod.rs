//! `phalanx console`: serves the web console locally, with the credentials of the user's kubeconfig.
//!
//! ```text
//!   browser ──▶ 127.0.0.1 ─┬─ /console/            the pages (public)
//!                          ├─ /console/session     exchanges the one-time key for a token (pass)
//!                          ├─ /console/contexts, /console/health   the clusters of the kubeconfig (clusters)
//!                          ├─ /console/machines/, /console/pods/   local nodes and fault injection (machines)
//!                          ├─ /phalanx/v1/operations/   apply, rollouts and drains, run here for any cluster
//!                          └─ everything else      the cluster's API (proxy::forward)
//! ```
//! It listens only on loopback. Everything except the pages requires the token, which only the browser that received
//! the key has. With several clusters, a page names its context on each WebSocket and sends its requests through one
//! (tunnel). Plain HTTP requests go to the context that was current at the start.

mod clusters;
pub mod machines;
mod pass;
mod sockets;
mod tunnel;

use std::io::{IsTerminal, Write};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, Method, header};
use axum::response::Response;
use clap::Args;
use phalanx_api::Status;
use phalanx_cli_base::error::{print, println, warn};
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::{CliError, Global};
use phalanx_cli_kubectl::proxy;
use phalanx_cli_kubectl::proxy::http::{check_origin, error_response, text, value, with_type};
use phalanx_sys::percent;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::net::TcpListener;

use self::clusters::{Cluster, Clusters};
use self::machines::CRASH_ACTOR;
use self::pass::Pass;

/// The path for exchanging the key.
const SESSION: &str = "session";
/// The path of the list of contexts.
const CONTEXTS: &str = "contexts";
/// The path of the same list, which also probes the clusters.
const HEALTH: &str = "health";
/// The path of the local nodes.
const MACHINES: &str = "machines";
/// The path of their pods.
const PODS: &str = "pods";
/// Longest key, in bytes.
const KEY_BYTES_MAX: usize = 1024;

/// Arguments of `phalanx console`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx console                          Open the console and serve it until Ctrl-C
  phalanx console --no-open --port 8001    Print a single-use URL instead
  phalanx console --context staging        Show only one of the kubeconfig's clusters
  phalanx console --assets src/api-server/console     Serve the pages from a directory

Each server also serves the console at https://SERVER/console/, where you log in with a token.")]
pub struct ConsoleArgs {
    /// Loopback port to listen on; 0 picks a free port
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    pub port: u16,

    /// Print the URL without opening a browser
    #[arg(long)]
    pub no_open: bool,

    /// Serve the pages from this directory instead of the built-in ones, reloading them on each request
    #[arg(long, value_name = "DIR")]
    pub assets: Option<PathBuf>,
}

/// The state shared by all requests.
struct ConsoleState {
    pass: Pass,
    clusters: Clusters,
    assets: Option<PathBuf>,
    /// The accepted values of the `Host` header.
    hosts: [String; 2],
}

/// Runs the command, until it is interrupted.
pub async fn run(args: ConsoleArgs, global: &Global) -> Result<(), CliError> {
    let console = Console::bind(&args, global).await?;
    let title = console.state.clusters.title();
    let url = console.url();
    let mut interrupts = Interrupts::listen()?;
    if global.json() {
        print(&format!("{}\n", json!({ "url": url })))?;
    } else {
        println(&format!("The console of {title} is at\n  {url}"))?;
        warn("This URL works only once. Press Ctrl-C to stop the console.");
    }
    let is_seen = !args.no_open && !global.json() && std::io::stdout().is_terminal();
    let _launcher = if is_seen { open(url) } else { None };
    tokio::select! {
        ended = console.serve() => ended,
        () = interrupts.next() => Ok(()),
    }
}

/// A console that has its port.
pub struct Console {
    listener: TcpListener,
    state: ConsoleState,
    url: String,
}

impl Console {
    /// Opens the port for the clusters that `global` selects.
    pub async fn bind(args: &ConsoleArgs, global: &Global) -> Result<Self, CliError> {
        let clusters = Clusters::open(global).await?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await;
        let listener = listener.map_err(|e| CliError::new(format!("cannot listen on port {}: {e}", args.port)))?;
        let port = listener.local_addr()?.port();

        let (pass, key) = Pass::create();
        let state = ConsoleState {
            pass,
            clusters,
            assets: args.assets.clone(),
            hosts: [format!("127.0.0.1:{port}"), format!("localhost:{port}")],
        };
        // Browsers never send the fragment, so the key appears in no log.
        let url = format!("http://127.0.0.1:{port}{}#key={key}", phalanx_console::PATH);
        Ok(Self { listener, state, url })
    }

    /// Returns the single-use URL, which contains the secret key.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Accepts connections until the future is dropped.
    pub async fn serve(self) -> Result<(), CliError> {
        let router = Router::new().fallback(answer).with_state(Arc::new(self.state));
        proxy::serve(proxy::Clients::Port(self.listener), router).await.map_err(CliError::from)
    }
}

/// Opens the browser, if there is one, through a file that redirects to the URL. On a command line, other users could
/// read the key.
pub fn open(url: &str) -> Option<NamedTempFile> {
    let has_screen = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    let program = match std::env::consts::OS {
        "macos" => "open",
        _ if has_screen => "xdg-open",
        _ => return None,
    };
    let mut file = tempfile::Builder::new().prefix("phalanx-console-").suffix(".html").tempfile().ok()?;
    write!(file, "<!doctype html><meta http-equiv=\"refresh\" content=\"0; url={url}\">").ok()?;
    file.flush().ok()?;
    let mut command = tokio::process::Command::new(program);
    command.arg(file.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // Without an opener, the user can still use the printed URL.
    command.spawn().ok()?;
    Some(file)
}

async fn answer(State(state): State<Arc<ConsoleState>>, request: Request) -> Response {
    let mut response = state.serve(request).await.unwrap_or_else(|status| error_response(&status));
    for (name, value) in phalanx_console::HEADERS {
        response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

impl ConsoleState {
    async fn serve(&self, request: Request) -> Result<Response, Status> {
        // A missing or opaque origin is harmless, because the token is still required.
        check_origin(request.headers(), &self.hosts, &["", "null"])?;
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        if method == Method::GET
            && let Some(page) = phalanx_console::page(&path)
        {
            return Ok(with_type(page.media_type(), self.page(page)?));
        }
        let own = path.strip_prefix(phalanx_console::PATH);
        if own == Some(SESSION) && method == Method::POST {
            return self.session(request).await;
        }
        if sockets::is_asked(request.headers()) {
            return sockets::serve(&self.pass, &self.clusters, request).await;
        }
        if !self.pass.admits(text(request.headers(), &header::AUTHORIZATION)) {
            return Err(Status::unauthorized());
        }
        match (method, own) {
            (Method::GET, Some(CONTEXTS)) => Ok(value(&self.clusters.list())),
            (Method::GET, Some(HEALTH)) => {
                self.clusters.probe();
                Ok(value(&self.clusters.list()))
            }
            _ => serve_cluster(self.clusters.first(), request).await,
        }
    }

    fn page(&self, page: &phalanx_console::Page) -> Result<String, Status> {
        let Some(dir) = &self.assets else { return Ok(page.text()) };
        // The name comes from the built-in list, so it cannot escape the directory.
        let text = phalanx_console::read(dir, page.name);
        text.map_err(|e| Status::internal(format!("cannot read {}: {e}", dir.display())))
    }

    /// Exchanges the key for the token and the default namespace.
    async fn session(&self, request: Request) -> Result<Response, Status> {
        let body = axum::body::to_bytes(request.into_body(), KEY_BYTES_MAX).await;
        let body = body.map_err(|_| Status::request_entity_too_large(KEY_BYTES_MAX))?;
        let asked: Value = serde_json::from_slice(&body).map_err(|e| Status::bad_request(e.to_string()))?;
        let field = |name: &str| asked[name].as_str().unwrap_or_default();
        let token = self.pass.exchange(field("key"), field("visitor")).ok_or_else(Status::unauthorized)?;
        Ok(value(&json!({ "token": token, "namespace": self.clusters.first().namespace })))
    }
}

/// Serves a request that concerns one cluster. The caller has checked the token.
async fn serve_cluster(cluster: &Cluster, request: Request) -> Result<Response, Status> {
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let Some(own) = path.strip_prefix(phalanx_console::PATH) else {
        let forwarder = cluster.forwarder().await.map_err(|e| Status::service_unavailable(e.to_string(), 1))?;
        if path.starts_with(phalanx_operations::PATH) {
            return cluster.operations.answer(Box::new(forwarder.now().await.client.collecting()), request).await;
        }
        return Ok(forwarder.carry(request).await);
    };
    let parts: Vec<String> = own.split('/').map(percent::decode).collect();
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    let answer = match (&method, parts.as_slice()) {
        (&Method::GET, [MACHINES]) => cluster.machines.status().await?,
        (&Method::POST, [MACHINES, name, fault]) => cluster.machines.inject_fault(name, fault).await?,
        (&Method::POST, [MACHINES, name, CRASH_ACTOR, path]) => cluster.machines.crash_actor(name, path).await?,
        (&Method::POST, [PODS, namespace, pod, "crash"]) => cluster.machines.crash(namespace, pod).await?,
        _ => return Err(Status::unknown_resource()),
    };
    Ok(value(&answer))
}
