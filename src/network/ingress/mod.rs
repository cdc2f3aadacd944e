//! Ingress: each node's HTTP proxy, which routes external requests to pods by host and path.
//!
//! ```text
//!   Catalog ─▶ annotations, routes, table: backends and their endpoints ─────┐
//!   Secrets ─▶ certificates, selected by SNI ───────────────┐                │ read by each request
//!                                                           ▼                ▼
//!   client ─▶ listener: connection limits and TLS ─── ─▶ forward, headers ─▶ pool ─▶ pod
//! ```
//! Every node that runs pods is an entry point, and sends requests directly to pods rather than through a cluster IP.
//! As with Services, an endpoint leaves the table before its pod is stopped: a request selects its endpoint and is sent
//! under a guard that the update waits for.
//!
//! An update affects only new requests. This module must never fetch anything: `node` owns the proxy, provides the
//! certificates and decides when to listen. Dropping the proxy closes all its connections.
mod annotations;
mod certificates;
mod clearance;
mod forward;
pub mod headers;
mod listener;
mod paths;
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
pub use self::clearance::Clearance;
use self::listener::Places;
use self::pool::Pool;
use self::routes::SecretRef;
use self::table::Table;
use super::ListenerLink;
use super::catalog::{Catalog, Touched};
use super::pods::PodReach;
use super::proxy::balancer::{Older, settled};

/// The node label that shows whether the node serves Ingresses: `true` or `false`. An agent cannot undo `false`.
pub const INGRESS_LABEL: &str = "phalanx.dev/ingress";
/// The node condition that shows whether its Ingress ports are open. It exists only while there are Ingresses.
pub const INGRESS_READY: &str = "IngressReady";
/// The size limit of request and response headers.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// The idle timeout of an upgraded connection, such as a WebSocket.
const UPGRADED_IDLE_MS: u64 = 3_600_000;
/// How long requests in flight have to finish when the node stops.
const DRAIN_MS: u64 = 2_000;

/// The ports that a node opens once an Ingress exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum IngressPorts {
    /// This node serves no Ingress.
    Off,
    /// Port 0 picks a free port.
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
        let (http, https) = ports.ok_or_else(|| format!("{text:?} must be two ports, such as 80,443, or off"))?;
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

/// What the current Ingresses require of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// Whether any Ingress exists.
    pub open: bool,
    pub secrets: BTreeSet<SecretRef>,
}

/// The protocol of a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    Http,
    Https,
}

/// A node's Ingress proxy.
pub struct IngressProxy {
    node: String,
    runtime: Handle,
    link: ListenerLink,
    shared: Arc<Shared>,
    acceptors: Mutex<BTreeMap<Scheme, Acceptor>>,
    needs: watch::Sender<Needs>,
    _end: DropGuard,
}

/// What all connections share.
struct Shared {
    /// Replaced as a whole.
    table: RwLock<Arc<Table>>,
    certificates: Certificates,
    /// The HTTPS port, or 0 until it is open.
    https_port: AtomicU16,
    pods: PodReach,
    pool: Arc<Pool>,
    places: Arc<Places>,
    connections: TaskTracker,
    stopping: CancellationToken,
    end: CancellationToken,
}

/// Accepts connections until it is dropped.
struct Acceptor {
    at: SocketAddr,
    accepting: JoinHandle<()>,
}

impl Drop for Acceptor {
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
    /// Creates the proxy for the node with this name. Connections run on `runtime`. It listens only after
    /// [`IngressProxy::open`].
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
        let (acceptors, needs) = (Mutex::default(), watch::Sender::default());
        let link = ListenerLink::default();
        Self { node: node.into(), runtime, link, shared, acceptors, needs, _end: end.drop_guard() }
    }

    /// The link that reports the panics of this proxy's listeners.
    pub fn link(&self) -> ListenerLink {
        self.link.clone()
    }

    /// Routes new requests by the current catalog. [`Update::settled`] resolves once all earlier requests have been
    /// sent to their endpoints.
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

    /// Watches what the Ingresses require.
    pub fn needs(&self) -> watch::Receiver<Needs> {
        self.needs.subscribe()
    }

    /// Removes the certificates of all other Secrets.
    pub fn keep_certificates(&self, of: &BTreeSet<SecretRef>) {
        self.shared.certificates.retain(of);
    }

    /// Sets or removes the certificate for new connections.
    pub fn set_certificate(&self, secret: SecretRef, key: Option<rustls::sign::CertifiedKey>) {
        self.shared.certificates.set(secret, key);
    }

    /// Listens on an address, unless it already does, and returns the bound address.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn open(&self, scheme: Scheme, ip: IpAddr, port: u16) -> io::Result<SocketAddr> {
        let mut acceptors = self.acceptors.lock();
        if self.shared.stopping.is_cancelled() {
            return Err(io::Error::other("the node is stopping"));
        }
        if let Some(acceptor) = acceptors.get(&scheme).filter(|acceptor| !acceptor.accepting.is_finished()) {
            return Ok(acceptor.at);
        }
        let tls = match scheme {
            Scheme::Http => None,
            Scheme::Https => Some(self.acceptor().map_err(io::Error::other)?),
        };
        let _entered = self.runtime.enter();
        let listener = std::net::TcpListener::bind((ip, port))?;
        listener.set_nonblocking(true)?;
        let listener = Arc::new(TcpListener::from_std(listener)?);
        let at = listener.local_addr()?;
        let shared = self.shared.clone();
        let accept = move || listener::accept(listener.clone(), at.port(), tls.clone(), shared.clone());
        let accepting = self.link.start(&self.runtime, "Ingress", accept);
        if scheme == Scheme::Https {
            self.shared.https_port.store(at.port(), Ordering::Relaxed);
        }
        acceptors.insert(scheme, Acceptor { at, accepting });
        Ok(at)
    }

    /// Stops accepting connections. Existing ones stay open.
    pub fn close(&self) {
        self.acceptors.lock().clear();
    }

    /// Stops accepting connections, and closes existing ones after their current request. Returns when all are closed,
    /// or after two seconds.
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

/// An update that already applies to new requests.
#[must_use = "older requests may still be in flight"]
pub struct Update(Vec<Older>);

impl Update {
    pub async fn settled(self) {
        settled(self.0).await;
    }
}

#[cfg(test)]
mod tests;
