//! `phalanx console`: the console in the browser, with the rights of the caller's kubeconfig.
//!
//! ```text
//!   browser ──▶ 127.0.0.1 ─┬─ /console/            the pages, for anybody
//!                          ├─ /console/session     the one-time key for a token (pass)
//!                          ├─ /console/machines/, /console/pods/   what `phalanx up` made, and faults on purpose (machines)
//!                          └─ all else             the API of the cluster (forward)
//! ```
//! Only programs of this machine reach it, and of these only the browser that was given the key. Must never answer anything but pages without
//! the token, and never listen on another address than loopback.

pub mod machines;
mod pass;
mod sockets;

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
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{print, println, warn};
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::{CliError, Global};
use phalanx_cli_kubectl::proxy;
use phalanx_cli_kubectl::proxy::forward::Way;
use phalanx_cli_kubectl::proxy::http::{refusal, refuse_others, text, value, with_type};
use phalanx_sys::percent;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::net::TcpListener;

use self::machines::Machines;
use self::pass::Pass;

/// Where the key is exchanged.
const SESSION: &str = "session";
/// Where the machines are.
const MACHINES: &str = "machines";
/// Where their pods are.
const PODS: &str = "pods";
/// Longest key, in bytes.
const KEY_BYTES_MAX: usize = 1024;

/// Shows the cluster in the browser.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx console                          opens the console, and serves it until Ctrl-C
  phalanx console --no-open --port 8001    prints its address, which works once
  phalanx console --assets src/console     pages from there, as they are now

Each server has the same pages at https://SERVER/console/, for those who bring a token.")]
pub struct ConsoleArgs {
    /// Port on loopback; 0 takes a free one
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    pub port: u16,

    /// Only print the address
    #[arg(long)]
    pub no_open: bool,

    /// Pages from this directory instead of the program's own, read again at each request
    #[arg(long, value_name = "DIR")]
    pub assets: Option<PathBuf>,
}

/// What all requests share.
struct Desk {
    pass: Pass,
    way: Arc<Way>,
    machines: Machines,
    assets: Option<PathBuf>,
    /// What a browser on this machine may call it.
    hosts: [String; 2],
    namespace: String,
}

/// Runs the command, until it is interrupted.
pub async fn run(args: ConsoleArgs, global: &Global) -> Result<(), CliError> {
    let way = Way::open(global).await?;
    let ApiClient { server, namespace, .. } = way.now().await.client;
    let address = (Ipv4Addr::LOCALHOST, args.port);
    let listener = TcpListener::bind(address).await;
    let listener = listener.map_err(|e| CliError::new(format!("cannot listen on port {}: {e}", args.port)))?;
    let port = listener.local_addr()?.port();
    let (pass, key) = Pass::create();
    let desk = Desk {
        pass,
        way: Arc::new(way),
        machines: Machines::near(global, &server),
        assets: args.assets,
        hosts: [format!("127.0.0.1:{port}"), format!("localhost:{port}")],
        namespace,
    };
    // What stands behind # is never sent, and so in no log.
    let url = format!("http://127.0.0.1:{port}{}#key={key}", phalanx_console::PATH);
    let mut interrupts = Interrupts::listen()?;
    if global.json() {
        print(&format!("{}\n", json!({ "url": url })))?;
    } else {
        println(&format!("The console of {server} is at\n  {url}"))?;
        warn("The address works once. Ctrl-C ends the console.");
    }
    let is_seen = !args.no_open && !global.json() && std::io::stdout().is_terminal();
    let _door = if is_seen { open(&url) } else { None };
    let router = Router::new().fallback(answer).with_state(Arc::new(desk));
    tokio::select! {
        ended = proxy::serve(proxy::Clients::Port(listener), router) => ended.map_err(CliError::from),
        () = interrupts.next() => Ok(()),
    }
}

/// Opens the browser, if there is one, by a file that leads to the address: everybody on the machine can read command lines.
fn open(url: &str) -> Option<NamedTempFile> {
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
    // Who has no such program has the address.
    command.spawn().ok()?;
    Some(file)
}

async fn answer(State(desk): State<Arc<Desk>>, request: Request) -> Response {
    let mut response = desk.serve(request).await.unwrap_or_else(|status| refusal(&status));
    for (name, value) in phalanx_console::HEADERS {
        response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

impl Desk {
    async fn serve(&self, request: Request) -> Result<Response, Status> {
        // A page that does not say whose it is lacks the token.
        refuse_others(request.headers(), &self.hosts, &["", "null"])?;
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
            return sockets::serve(&self.pass, &self.way, request).await;
        }
        if !self.pass.admits(text(request.headers(), &header::AUTHORIZATION)) {
            return Err(Status::unauthorized());
        }
        let Some(own) = own else { return Ok(self.way.carry(request).await) };
        let parts: Vec<String> = own.split('/').map(percent::decode).collect();
        let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        let answer = match (&method, parts.as_slice()) {
            (&Method::GET, [MACHINES]) => self.machines.status().await?,
            (&Method::POST, [MACHINES, name, fault]) => self.machines.harm(name, fault).await?,
            (&Method::POST, [PODS, namespace, pod, "crash"]) => self.machines.crash(namespace, pod).await?,
            _ => return Err(Status::unknown_resource()),
        };
        Ok(value(&answer))
    }

    fn page(&self, page: &phalanx_console::Page) -> Result<String, Status> {
        let Some(dir) = &self.assets else { return Ok(page.text()) };
        // Its name is one of those that the program knows, so it leads nowhere else.
        let text = phalanx_console::read(dir, page.name);
        text.map_err(|e| Status::internal(format!("cannot read {}: {e}", dir.display())))
    }

    /// The token for the key, and whom it speaks for.
    async fn session(&self, request: Request) -> Result<Response, Status> {
        let body = axum::body::to_bytes(request.into_body(), KEY_BYTES_MAX).await;
        let body = body.map_err(|_| Status::request_entity_too_large(KEY_BYTES_MAX))?;
        let asked: Value = serde_json::from_slice(&body).map_err(|e| Status::bad_request(e.to_string()))?;
        let said = |name: &str| asked[name].as_str().unwrap_or_default();
        let token = self.pass.exchange(said("key"), said("visitor")).ok_or_else(Status::unauthorized)?;
        Ok(value(&json!({ "token": token, "namespace": self.namespace })))
    }
}
