//! The HTTPS face: Kubernetes' REST API for any client, over the registry.
//!
//! ```text
//!   server      TLS, connections, who is asking (client certificate); certificates: changed while it runs; unread: bodies of what is refused
//!     │
//!   routes      path and method -> what is wanted (request); as whom (user, impersonation); how many at once; granted: which of these answers
//!     ├── origin      whose page asks, where a browser shows a certificate
//!     ├── flow        whose requests are answered now, and whose wait
//!     ├── lasting     what goes on for long, and ends with the right to it
//!     ├── audit       what is asked, in a log, by a policy
//!     ├── authorize   who may: administrators, nodes for their pods (node_authorizer), everybody by roles (rbac)
//!     ├── bearer      whose token it is: an account's, a joining machine's, or one of another issuer (oidc)
//!     ├── documents   version, discovery, OpenAPI; openid: who signs the tokens of ServiceAccounts
//!     ├── health      can this server answer
//!     ├── process     what this server counts and uses, its `requests` among that
//!     ├── state       what all objects tell Prometheus
//!     ├── console     the pages of the console
//!     ├── reviews     who is it, and what may they do
//!     ├── resources   get list create update patch delete of any kind
//!     ├── watch       events as a stream of lines
//!     ├── past        the same objects as they were
//!     ├── why         what stands in an object's way
//!     ├── logs        a container's output from its node
//!     ├── proxy       HTTP to pods, services and nodes; kubelet: what a kubelet says of its node at length, cadvisor: of its containers;
//!     │               kubelets: the same for who asks each node
//!     ├── aggregation the API servers of others, by APIServices
//!     ├── metrics     metrics.k8s.io: what nodes and pods use, asked of the nodes
//!     └── connect     into a pod: exec, attach, portforward, over WebSocket and SPDY
//!   carried     what policies and webhooks are asked of requests that write no object
//!   callout     the way to webhooks
//!   endpoints   who is behind a Service
//!   negotiate   Accept: JSON, YAML, Table, PartialObjectMetadata; protobuf: for who takes nothing else; compress: long answers; pretty: for people
//!   messages    watches and logs over a WebSocket, for browsers
//! ```
//!
//! It knows no kind by name, except where Kubernetes' URLs do (namespaces, pod logs, bindings, metrics) and where it says what nodes may
//! (`node_authorizer`), and of the cluster's state it holds the roles, the rules of `flow` and the APIs of others alone. Nobody without a certificate
//! of the cluster's authority or a token gets anything but health, the joining of machines and the console's pages, which hold nothing.
#![forbid(unsafe_code)]

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::Stream;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use tokio::sync::watch::Receiver;

use phalanx_agent_api::usage::{NodeUsage, PastUsage};
use phalanx_api::Status;
use phalanx_objects::Registry;
use phalanx_runtime::{ExecRequest, Input, Output};
use phalanx_security::renewal::{Clock, system_clock};

mod aggregation;
mod audit;
mod authorize;
mod bearer;
mod cadvisor;
mod callout;
mod certificates;
mod compress;
mod connect;
mod connect_admission;
mod console;
mod dispatch;
mod documents;
mod endpoints;
mod flow;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
mod health;
mod history;
mod identity;
mod impersonation;
mod kubelet;
mod kubelets;
mod logs;
mod long_running;
mod messages;
mod metrics;
mod negotiate;
mod node_authorizer;
mod oidc;
mod openid;
mod origin;
mod pretty;
mod process;
mod protobuf;
mod proxy;
mod rbac;
mod request;
mod requests;
mod resources;
mod respond;
mod reviews;
mod routes;
mod server;
mod state;
mod unread;
mod user;
mod watch;
mod why;

pub use aggregation::FRONT_PROXY_KEY;
pub use aggregation::reader::MetricsReader;
pub use audit::{Audit, AuditError};
pub use callout::Callout;
pub use certificates::Certificates;
pub use identity::Identity;
pub use kubelets::Kubelets;
pub use oidc::{AuthenticationError, Issuers};
pub use process::process_metrics;
pub use server::{GatewayHandle, Loop, StartError};

/// Bytes that arrive in pieces; an error is told as text, as Kubernetes does it in a stream that has begun.
pub type ByteStream = Pin<Box<dyn Stream<Item = Result<Bytes, std::io::Error>> + Send>>;

/// Which part of a container's output: the parameters of `pods/NAME/log`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogRequest {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    pub container: String,
    pub follow: bool,
    /// Of the container's run before this one.
    pub previous: bool,
    pub tail_lines: Option<u64>,
    pub since_seconds: Option<u64>,
    /// RFC 3339.
    pub since_time: Option<String>,
    pub timestamps: bool,
    pub limit_bytes: Option<u64>,
}

/// A way into a pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Way {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    pub to: Destination,
}

/// What of a pod is connected to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Destination {
    /// A new command in a container.
    Exec { container: String, request: ExecRequest },
    /// The main process of a container.
    Attach { container: String, stdin: bool },
    /// On its loopback interface, as forwarded ports are.
    Port(u16),
    /// At its address, as others in the cluster reach it.
    Address(u16),
}

/// What comes from a pod, and what goes to it. Dropping either before its end breaks the connection off.
pub type Streams = (Output, Input);

/// The way to the machines that run pods.
#[async_trait]
pub trait NodeAccess: Send + Sync + 'static {
    /// A container's output.
    async fn logs(&self, node: &str, request: LogRequest) -> Result<ByteStream, Status>;

    /// Connects to a pod. For ports the streams are their bytes; for a container they carry the frames of `runtime::attach`, whose last
    /// is a [`Status`], also when the command could not be started.
    async fn open(&self, node: &str, way: Way) -> Result<Streams, Status>;

    /// What one machine and its containers use, within a bounded time.
    async fn usage(&self, node: &str) -> Result<NodeUsage, Status>;

    /// What the machine used within the last hour, as far as it knows.
    async fn past_usage(&self, node: &str) -> Result<Vec<PastUsage>, Status> {
        let _ = node;
        Ok(Vec::new())
    }

    /// The same at length, in the form of a kubelet's `Summary`.
    async fn summary(&self, node: &str) -> Result<serde_json::Value, Status>;

    /// The live supervision tree of one machine, below `path`.
    async fn tree(&self, node: &str, path: &str) -> Result<serde_json::Value, Status>;

    /// What one machine's member counts, in Prometheus' text format.
    async fn figures(&self, node: &str) -> Result<String, Status> {
        let _ = node;
        Err(Status::method_not_allowed())
    }
}

/// What `phalanx status` and `phalanx tree` show.
#[async_trait]
pub trait ClusterView: Send + Sync + 'static {
    /// `/phalanx/v1/status`.
    async fn status(&self) -> Result<serde_json::Value, Status>;

    /// `/phalanx/v1/tree?path=`; an empty path is the whole tree of all machines.
    async fn tree(&self, path: &str) -> Result<serde_json::Value, Status>;

    /// Resolves at once while this server hears from a leader that has a majority, else when it does again.
    async fn in_touch(&self) {}

    /// What this server's member counts, in Prometheus' text format; `None` where there is no more than what the gateway knows.
    async fn figures(&self) -> Option<String> {
        None
    }

    /// `DELETE /phalanx/v1/members/NAME?force=true`: takes a member out of the cluster for good.
    async fn remove_member(&self, name: &str, force: bool) -> Result<serde_json::Value, Status> {
        let _ = (name, force);
        Err(Status::method_not_allowed())
    }
}

/// Admits machines; the only request that needs no certificate, since it carries a token.
#[async_trait]
pub trait JoinHandler: Send + Sync + 'static {
    /// `POST /phalanx/v1/join`: the body as it came, and from where.
    async fn join(&self, body: Bytes, peer: SocketAddr) -> Result<serde_json::Value, Status>;
}

/// Where to listen.
#[derive(Debug)]
pub enum Listen {
    Address(SocketAddr),
    /// A socket that was bound before.
    Bound(std::net::TcpListener),
}

/// An address that several gateways of one machine answer together. Each has the sockets of all, and takes what comes to any of them, so that one
/// that dies or is frozen is not missed.
pub struct SharedAddress {
    pub address: SocketAddr,
    /// Listened on only while this is true: a server that is cut off would make clients wait whom others can serve.
    pub serving: Receiver<bool>,
    pub sockets: Arc<dyn SharedSockets>,
}

/// What a gateway has of the sockets of a shared address.
#[async_trait]
pub trait SharedSockets: Send + Sync + 'static {
    /// Those that others have and this gateway has not; from now on it has them, too.
    async fn take(&self) -> Vec<std::net::TcpListener>;

    /// This gateway has this one, and others may take it. False if it had it before.
    fn hold(&self, socket: &std::net::TcpListener) -> bool;

    /// This gateway has none any more.
    fn let_go(&self);
}

/// What the gateway needs.
pub struct GatewayConfig {
    pub listen: Listen,
    /// Beside its own.
    pub shared: Option<SharedAddress>,
    /// Leaf first.
    pub server_cert_chain: Vec<CertificateDer<'static>>,
    pub server_key: PrivateKeyDer<'static>,
    /// The roots that clients' certificates must come from.
    pub client_ca: Vec<CertificateDer<'static>>,
    /// `host:port` that discovery tells clients.
    pub advertise: String,
    pub registry: Registry,
    pub node_access: Arc<dyn NodeAccess>,
    pub cluster_view: Arc<dyn ClusterView>,
    pub join: Arc<dyn JoinHandler>,
}

/// What a gateway may have beside what it needs.
#[derive(Default)]
pub struct Extras {
    /// Records what is asked.
    pub audit: Option<Audit>,
    /// Others whose tokens count.
    pub issuers: Option<Issuers>,
    /// What time strangers have.
    pub patience: Patience,
}

/// How long somebody is waited for who has shown no certificate. By default long enough for the slowest ways.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// For a handshake of TLS.
    pub handshake: Duration,
    /// For the whole request of a machine that joins.
    pub join: Duration,
    /// For how long a connection without a certificate lives, unless a valid token came over it. Whoever is unknown may ask for health and join, and
    /// neither takes longer; one that says nothing must not hold a place.
    pub stranger: Duration,
}

impl Default for Patience {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self { handshake: seconds(10), join: seconds(10), stranger: seconds(20) }
    }
}

/// The HTTPS server.
pub struct Gateway;

impl Gateway {
    /// Starts serving on the current tokio runtime.
    ///
    /// # Errors
    /// When the port is taken or the certificates do not fit.
    pub async fn start(config: GatewayConfig) -> Result<GatewayHandle, StartError> {
        server::start(config, system_clock(), Extras::default()).await
    }

    /// The same, with certificates held against another clock.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn start_by(config: GatewayConfig, clock: Clock) -> Result<GatewayHandle, StartError> {
        server::start(config, clock, Extras::default()).await
    }

    /// The same, and records what is asked of it.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn start_audited(
        config: GatewayConfig,
        clock: Clock,
        audit: Option<Audit>,
    ) -> Result<GatewayHandle, StartError> {
        server::start(config, clock, Extras { audit, ..Extras::default() }).await
    }

    /// The same with all that a server may have.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn start_with(config: GatewayConfig, clock: Clock, extras: Extras) -> Result<GatewayHandle, StartError> {
        server::start(config, clock, extras).await
    }

    /// Like [`start_with`](Self::start_with), but spawns nothing. The gateway serves while the caller runs the returned loops, which it should
    /// supervise.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub fn prepare(
        config: GatewayConfig,
        clock: Clock,
        extras: Extras,
    ) -> Result<(GatewayHandle, Vec<Loop>), StartError> {
        server::prepare(config, clock, extras)
    }
}

#[doc(hidden)]
#[deprecated(note = "renamed to `process_metrics`")]
pub fn process_figures() -> String {
    process_metrics()
}

#[cfg(test)]
mod tests;
