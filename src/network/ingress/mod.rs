//! Ingress: each node's proxy for HTTP, from the outside to the pods behind services, by host and path.
//!
//! ```text
//!   Catalog ─▶ annotations, routes, table: backends and their endpoints ─────┐
//!   Secrets ─▶ certificates, by the name that is asked for ─┐                │ looked at by each request
//!                                                           ▼                ▼
//!   client ─▶ door: connections and their limits, TLS ─▶ forward, headers ─▶ pool ─▶ pod
//! ```
//! Every node that runs pods is a way in, and sends requests to pods itself, not through a service's address. An endpoint leaves this table, like
//! those of services, before its pod is told to end; a request chooses its endpoint and is sent under a guard that the change waits for.
//!
//! A change decides where new requests go, and ends none that is under way. Must never fetch anything: certificates, and when to open,
//! are the business of `node`, which owns the proxy. It ends, with all its connections, when it is dropped.
mod annotations;
mod certificates;
mod forward;
pub mod headers;
mod listener;
mod pool;
mod progress;
pub mod routes;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use self::certificates::Certificates;
pub use self::certificates::{CertificateError, certified};
use self::listener::Places;
use self::pool::Pool;
use self::routes::SecretRef;
use self::table::Table;
use super::catalog::{Catalog, Touched};
use super::pods::PodReach;
use super::proxy::balancer::{Older, settled};

/// The label by which a node says whether it serves Ingresses, `true` or `false`.
pub const INGRESS_LABEL: &str = "phalanx.dev/ingress";
/// The condition of a node whose ports for them are open. It is there while there are Ingresses.
pub const INGRESS_READY: &str = "IngressReady";
/// The head of a request, and of an answer, in bytes.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// A connection that has left HTTP (a WebSocket) and on which no byte comes or goes ends after so long, in milliseconds.
const UPGRADED_IDLE_MS: u64 = 3_600_000;
/// How long requests under way have to end in when the node stops, in milliseconds.
const DRAIN_MS: u64 = 2_000;

/// The ports of a node that are open for clients once an Ingress asks for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum IngressPorts {
    /// This node serves no Ingress.
    Off,
    /// 0 is any that is free.
    On { http: u16, https: u16 },
}

impl Default for IngressPorts {
    fn default() -> Self {
        Self::On { http: 80, https: 443 }
    }
}

impl FromStr for IngressPorts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "off" {
            return Ok(Self::Off);
        }
        let ports = text.split_once(',').and_then(|(http, https)| Some((http.parse().ok()?, https.parse().ok()?)));
        let ports = ports.filter(|(http, https)| http != https || *http == 0);
        let (http, https) = ports.ok_or_else(|| format!("{text:?} is not two ports, such as 80,443, and not off"))?;
        Ok(Self::On { http, https })
    }
}

impl TryFrom<String> for IngressPorts {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<IngressPorts> for String {
    fn from(ports: IngressPorts) -> Self {
        ports.to_string()
    }
}

impl fmt::Display for IngressPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::On { http, https } => write!(f, "{http},{https}"),
        }
    }
}

/// What the present Ingresses need of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// There are some.
    pub open: bool,
    pub secrets: BTreeSet<SecretRef>,
}

/// What clients speak at a door.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    Http,
    Https,
}

/// The proxy.
pub struct IngressProxy {
    node: String,
    runtime: Handle,
    shared: Arc<Shared>,
    doors: Mutex<BTreeMap<Scheme, Door>>,
    needs: watch::Sender<Needs>,
    _end: DropGuard,
}

/// What all connections share.
struct Shared {
    /// Replaced as a whole.
    table: RwLock<Arc<Table>>,
    certificates: Certificates,
    /// Where clients come in with TLS; 0 before they do.
    https_port: AtomicU16,
    pods: PodReach,
    pool: Arc<Pool>,
    places: Arc<Places>,
    connections: TaskTracker,
    stopping: CancellationToken,
    end: CancellationToken,
}

/// Accepts until it is dropped.
struct Door {
    at: SocketAddr,
    accepting: JoinHandle<()>,
}

impl Drop for Door {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

impl Shared {
    fn table(&self) -> Arc<Table> {
        self.table.read().clone()
    }
}

impl IngressProxy {
    /// For the node of this name. Connections run on `runtime`. Serves nobody before [`IngressProxy::open`].
    pub fn new(node: impl Into<String>, runtime: Handle, pods: PodReach) -> Self {
        let end = CancellationToken::new();
        let shared = Arc::new(Shared {
            table: RwLock::default(),
            certificates: Certificates::default(),
            https_port: AtomicU16::default(),
            pods,
            pool: Arc::default(),
            places: Arc::default(),
            connections: TaskTracker::new(),
            stopping: CancellationToken::new(),
            end: end.clone(),
        });
        let (doors, needs) = (Mutex::default(), watch::Sender::default());
        Self { node: node.into(), runtime, shared, doors, needs, _end: end.drop_guard() }
    }

    /// New requests go by what is known now. [`Update::settled`] resolves when older ones are on their way to where they were sent.
    pub fn update(&self, catalog: &Catalog, touched: &Touched) -> Update {
        if touched.ingresses {
            let table = Arc::new(Table::new(catalog, &self.node, &self.shared.table()));
            let needs = Needs { open: table.routes.ingresses > 0, secrets: table.routes.secrets() };
            *self.shared.table.write() = table;
            self.needs.send_if_modified(|old| std::mem::replace(old, needs.clone()) != needs);
        }
        let table = self.shared.table();
        Update(touched.services.iter().flat_map(|service| table.update(catalog, service, &self.node)).collect())
    }

    /// What the Ingresses need, now and after each change.
    pub fn needs(&self) -> watch::Receiver<Needs> {
        self.needs.subscribe()
    }

    /// Forgets the certificates of all other Secrets.
    pub fn keep_certificates(&self, of: &BTreeSet<SecretRef>) {
        self.shared.certificates.retain(of);
    }

    /// New connections are shown this certificate. `None`: there is none any more.
    pub fn set_certificate(&self, secret: SecretRef, key: Option<rustls::sign::CertifiedKey>) {
        self.shared.certificates.set(secret, key);
    }

    /// Has clients come in at an address, unless they do already; where that is.
    ///
    /// # Errors
    /// The system refuses the address.
    pub fn open(&self, scheme: Scheme, ip: IpAddr, port: u16) -> io::Result<SocketAddr> {
        let mut doors = self.doors.lock();
        if self.shared.stopping.is_cancelled() {
            return Err(io::Error::other("the node is stopping"));
        }
        if let Some(door) = doors.get(&scheme).filter(|door| !door.accepting.is_finished()) {
            return Ok(door.at);
        }
        let tls = match scheme {
            Scheme::Http => None,
            Scheme::Https => Some(self.acceptor().map_err(io::Error::other)?),
        };
        let _entered = self.runtime.enter();
        let listener = std::net::TcpListener::bind((ip, port))?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let at = listener.local_addr()?;
        let accepting = self.runtime.spawn(listener::accept(listener, at.port(), tls, self.shared.clone()));
        if scheme == Scheme::Https {
            self.shared.https_port.store(at.port(), Ordering::Relaxed);
        }
        doors.insert(scheme, Door { at, accepting });
        Ok(at)
    }

    /// No new clients. Those that are there stay.
    pub fn close(&self) {
        self.doors.lock().clear();
    }

    /// The same, and clients are asked to go elsewhere with their next request. Returns when they have, or after [`DRAIN_MS`].
    pub async fn drain(&self) {
        self.close();
        self.shared.stopping.cancel();
        self.shared.connections.close();
        let _ = tokio::time::timeout(Duration::from_millis(DRAIN_MS), self.shared.connections.wait()).await;
    }

    fn acceptor(&self) -> Result<TlsAcceptor, rustls::Error> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let mut config = config.with_no_client_auth().with_cert_resolver(self.shared.clone());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(TlsAcceptor::from(Arc::new(config)))
    }
}

/// A change that new requests go by.
#[must_use = "older requests may still be on their way"]
pub struct Update(Vec<Older>);

impl Update {
    pub async fn settled(self) {
        settled(self.0).await;
    }
}

#[cfg(test)]
mod tests;
