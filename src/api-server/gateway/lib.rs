//! The API server: the Kubernetes REST API over HTTPS, on top of the object registry.
//!
//! ```text
//!   server      TLS, connections and client certificates; certificates: replaced at runtime
//!     │
//!   routes      request: parses the URL; user, impersonation: the effective user; dispatch: selects the handler
//!     ├── origin        cross-origin checks for browsers with a client certificate
//!     ├── flow          API Priority and Fairness
//!     ├── long_running  ends long-running requests when their credentials are revoked
//!     ├── audit         the audit log
//!     ├── authorize     administrators, nodes (node_authorizer) and roles (rbac)
//!     ├── bearer        service account, bootstrap and OIDC (oidc) tokens
//!     ├── documents     version, discovery, OpenAPI; openid: discovery of the service account issuer
//!     ├── health        /livez, /readyz, /healthz
//!     ├── process       this server's metrics, including those of `requests`
//!     ├── state         metrics about the state of objects
//!     ├── console       the console's static files
//!     ├── reviews       token and access reviews
//!     ├── resources     get, list, create, update, patch and delete for any kind
//!     ├── watch         streams of events
//!     ├── history       past states of objects
//!     ├── operations    apply, rollouts and drains for the console
//!     ├── why           explains what blocks an object
//!     ├── images        loads images into the cluster
//!     ├── volume_backups: the backups of a namespace's claims
//!     ├── deleted_claims: the data that nodes keep of its deleted claims
//!     ├── actors        the actors of embedding programs, and their saved state
//!     ├── logs          container logs, from the node
//!     ├── proxy         HTTP to pods, services and nodes; kubelet, cadvisor: the kubelet's endpoints;
//!     │                 kubelets: the same on each node's port
//!     ├── aggregation   extension API servers (APIServices)
//!     ├── metrics       metrics.k8s.io: the usage of nodes and pods
//!     └── connect       exec, attach and portforward, over WebSocket and SPDY
//!   connect_admission   admission for requests that write no object
//!   callout     the webhook client
//!   endpoints   resolves a Service to its endpoints
//!   negotiate   Accept: JSON, YAML, Table, PartialObjectMetadata; protobuf, compress, pretty: response encodings
//!   messages    watches and logs over a WebSocket, for browsers
//! ```
//!
//! This crate refers to specific kinds only where the Kubernetes URLs do (namespaces, pod logs, bindings, metrics) and
//! in `node_authorizer`. Of the cluster's state it caches only roles, flow control objects and APIServices. Without a
//! certificate or a token, a client can only check health, join a machine, and load the console's static files.
#![forbid(unsafe_code)]

use std::collections::BTreeSet;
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
use phalanx_api::reports::{FailedBind, PodPorts, Protocol};
use phalanx_api::volume_data::{DeletedClaim, DeletedClaims};
use phalanx_objects::Registry;
use phalanx_runtime::{ExecRequest, Input, Output};
use phalanx_security::renewal::{Clock, system_clock};

mod actors;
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
#[cfg(feature = "console")]
mod console;
mod deleted_claims;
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
mod images;
mod impersonation;
mod kubelet;
mod kubelets;
mod lists;
mod logs;
mod long_running;
mod messages;
mod metrics;
mod negotiate;
mod node_authorizer;
mod oidc;
mod openid;
#[cfg(feature = "console")]
mod operations;
mod origin;
mod own;
mod ports;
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
mod stale;
mod state;
mod user;
mod volume_backups;
mod watch;
mod why;

pub use actors::ActorsRequest;
pub use aggregation::FRONT_PROXY_KEY;
pub use aggregation::reader::MetricsReader;
pub use audit::{Audit, AuditError};
pub use callout::Callout;
pub use certificates::Certificates;
pub use endpoints::is_remote;
pub use identity::Identity;
pub use images::ImageRequest;
pub use kubelets::Kubelets;
pub use oidc::{AuthenticationError, Issuers};
pub use process::process_metrics;
pub use server::{FloatingAddress, GatewayHandle, Loop, StartError};

/// A stream of bytes. As in Kubernetes, an error after the response has started is sent as text.
pub type ByteStream = Pin<Box<dyn Stream<Item = Result<Bytes, std::io::Error>> + Send>>;

/// The parameters of `pods/NAME/log`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogRequest {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    pub container: String,
    pub follow: bool,
    /// Read the log of the container's previous run.
    pub previous: bool,
    pub tail_lines: Option<u64>,
    pub since_seconds: Option<u64>,
    /// RFC 3339.
    pub since_time: Option<String>,
    pub timestamps: bool,
    pub limit_bytes: Option<u64>,
}

/// A request to connect to a pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Way {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    pub to: Destination,
}

/// The target of a connection into a pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Destination {
    /// A new command in a container.
    Exec { container: String, request: ExecRequest },
    /// The main process of a container.
    Attach { container: String, stdin: bool },
    /// A port on the pod's loopback interface, as for port forwarding.
    Port(u16),
    /// A port on the pod's IP address, as other pods reach it.
    Address(u16),
}

/// The streams from and to a pod. Dropping either before its end aborts the connection.
pub type Streams = (Output, Input);

/// Access to the nodes that run pods.
#[async_trait]
pub trait NodeAccess: Send + Sync + 'static {
    /// Streams a container's log.
    async fn logs(&self, node: &str, request: LogRequest) -> Result<ByteStream, Status>;

    /// Connects to a pod. For a port, the streams carry raw bytes. For a container, they carry the frames of
    /// `runtime::attach`, the last of which is a [`Status`], even if the command could not be started.
    async fn open(&self, node: &str, way: Way) -> Result<Streams, Status>;

    /// Whether this server can also connect to pods without their nodes.
    fn has_pod_network(&self) -> bool {
        false
    }

    /// The resource usage of a node and its containers. Returns within a bounded time.
    async fn usage(&self, node: &str) -> Result<NodeUsage, Status>;

    /// The node's usage during the last hour, as far as it was recorded.
    async fn past_usage(&self, node: &str) -> Result<Vec<PastUsage>, Status> {
        let _ = node;
        Ok(Vec::new())
    }

    /// The node's detailed usage, as a kubelet `Summary`.
    async fn summary(&self, node: &str) -> Result<serde_json::Value, Status>;

    /// Checks these ports of the pod with this UID. Returns within a bounded time.
    #[doc(hidden)]
    async fn pod_ports(&self, _node: &str, _uid: &str, _ports: BTreeSet<(Protocol, u16)>) -> Result<PodPorts, Status> {
        Err(Status::method_not_allowed())
    }

    /// The ports that the node could not open for a Service. Returns within a bounded time.
    #[doc(hidden)]
    async fn failed_binds(&self, _node: &str, _namespace: &str, _service: &str) -> Result<Vec<FailedBind>, Status> {
        Err(Status::method_not_allowed())
    }

    /// The live supervision tree of one machine, below `path`.
    async fn tree(&self, node: &str, path: &str) -> Result<serde_json::Value, Status>;

    /// The node's metrics, in the Prometheus text format.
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

    /// `/phalanx/v1/status?node=`: needs only that node's entry of `nodes`, so it need not wait for the others.
    async fn status_of_node(&self, node: &str) -> Result<serde_json::Value, Status> {
        let _ = node;
        self.status().await
    }

    /// `/phalanx/v1/tree?path=`; an empty path is the whole tree of all machines.
    async fn tree(&self, path: &str) -> Result<serde_json::Value, Status>;

    /// Resolves as soon as this server is in contact with a leader that has a quorum.
    async fn in_touch(&self) {}

    /// This member's metrics, in the Prometheus text format; `None` if there are only the gateway's own.
    async fn figures(&self) -> Option<String> {
        None
    }

    /// `DELETE /phalanx/v1/members/NAME?force=true`: permanently removes a member from the cluster.
    async fn remove_member(&self, name: &str, force: bool) -> Result<serde_json::Value, Status> {
        let _ = (name, force);
        Err(Status::method_not_allowed())
    }

    /// `/phalanx/v1/images`: loads, lists and removes the cluster's own images.
    async fn images(&self, request: ImageRequest) -> Result<serde_json::Value, Status> {
        let _ = request;
        Err(Status::method_not_allowed())
    }

    /// `/phalanx/v1/volume-backups/NAMESPACE?claim=`: the backups that a namespace may restore.
    async fn volume_backups(&self, namespace: &str, claim: Option<&str>) -> Result<serde_json::Value, Status> {
        let _ = (namespace, claim);
        Err(Status::unknown_resource())
    }

    /// That path with `deleted=true`: also the backups of deleted namespaces with that name.
    async fn all_volume_backups(&self, namespace: &str, claim: Option<&str>) -> Result<serde_json::Value, Status> {
        let _ = (namespace, claim);
        Err(Status::unknown_resource())
    }

    /// That path without a namespace: the namespaces that have backups, whether they exist or not.
    async fn volume_backup_namespaces(&self) -> Result<Vec<String>, Status> {
        Err(Status::unknown_resource())
    }

    /// `DELETE` on that path: removes the backups with these IDs, or with `None` all of the claim, and returns their IDs.
    async fn forget_volume_backups(
        &self,
        namespace: &str,
        claim: &str,
        snapshots: Option<Vec<String>>,
    ) -> Result<Vec<String>, Status> {
        let _ = (namespace, claim, snapshots);
        Err(Status::unknown_resource())
    }

    /// `/phalanx/v1/deleted-claims`: what the nodes keep of the claims of all namespaces that have had this name.
    async fn deleted_claims(&self, namespace: &str, claim: Option<&str>) -> Result<DeletedClaims, Status> {
        let _ = (namespace, claim);
        Err(Status::unknown_resource())
    }

    /// `DELETE` on that path: erases the data of one of them.
    async fn erase_deleted_claim(&self, claim: &DeletedClaim) -> Result<(), Status> {
        let _ = claim;
        Err(Status::unknown_resource())
    }

    /// `/phalanx/v1/actors` and `/phalanx/v1/actor-state`: the actors of embedding programs.
    async fn actors(&self, request: ActorsRequest) -> Result<serde_json::Value, Status> {
        let _ = request;
        Err(Status::unknown_resource())
    }

    /// `/phalanx/v1/security`: the settings of each member that `phalanx check` judges.
    async fn security(&self) -> Result<serde_json::Value, Status> {
        Err(Status::unknown_resource())
    }

    /// `DELETE /phalanx/v1/tokens/ID`: revokes a join token.
    async fn delete_token(&self, id: &str) -> Result<serde_json::Value, Status> {
        let _ = id;
        Err(Status::method_not_allowed())
    }
}

/// Admits joining machines. A join request needs no certificate, because it carries a token.
#[async_trait]
pub trait JoinHandler: Send + Sync + 'static {
    /// `POST /phalanx/v1/join`, with the raw body and the peer's address. Returns JSON as text, which saves much time,
    /// because the answer lists all members.
    async fn join(&self, body: Bytes, peer: SocketAddr) -> Result<Vec<u8>, Status>;
}

/// Where to listen.
#[derive(Debug)]
pub enum Listen {
    Address(SocketAddr),
    /// A socket that is already bound.
    Bound(std::net::TcpListener),
}

/// An address that several gateways on one machine serve together. Each accepts on the sockets of all, so no connection
/// is stranded when one dies or freezes.
pub struct SharedAddress {
    pub address: SocketAddr,
    /// The gateway listens only while this is true. A partitioned server would stall clients that others could serve.
    pub serving: Receiver<bool>,
    pub sockets: Arc<dyn SharedSockets>,
}

/// Exchanges the sockets of a shared address between gateways.
#[async_trait]
pub trait SharedSockets: Send + Sync + 'static {
    /// Takes the sockets that other gateways have and this one does not have yet.
    async fn take(&self) -> Vec<std::net::TcpListener>;

    /// Offers a socket of this gateway to the others. Returns false if it was already offered.
    fn hold(&self, socket: &std::net::TcpListener) -> bool;

    /// Releases all sockets of this gateway.
    fn let_go(&self);
}

/// The required configuration of a gateway.
pub struct GatewayConfig {
    pub listen: Listen,
    /// An additional address that is shared with other gateways.
    pub shared: Option<SharedAddress>,
    /// Leaf first.
    pub server_cert_chain: Vec<CertificateDer<'static>>,
    pub server_key: PrivateKeyDer<'static>,
    /// The CAs for client certificates.
    pub client_ca: Vec<CertificateDer<'static>>,
    /// The `host:port` that discovery advertises to clients.
    pub advertise: String,
    pub registry: Registry,
    pub node_access: Arc<dyn NodeAccess>,
    pub cluster_view: Arc<dyn ClusterView>,
    pub join: Arc<dyn JoinHandler>,
}

/// The optional configuration of a gateway.
#[derive(Default)]
pub struct Extras {
    /// The audit log.
    pub audit: Option<Audit>,
    /// The trusted OIDC issuers.
    pub issuers: Option<Issuers>,
    /// Timeouts for unauthenticated clients.
    pub patience: Patience,
}

/// Timeouts for clients without a certificate. The defaults allow for very slow networks.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// Timeout for the TLS handshake.
    pub handshake: Duration,
    /// Timeout for receiving a whole join request.
    pub join: Duration,
    /// The lifetime of a connection without a certificate, unless it presents a valid token. It is enough for a health
    /// check or a join, and keeps idle connections from holding a slot.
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
    /// The port is in use, or the certificates are invalid.
    pub async fn start(config: GatewayConfig) -> Result<GatewayHandle, StartError> {
        server::start(config, system_clock(), Extras::default()).await
    }

    /// Like [`start`](Self::start), with all options. Certificates are checked against `clock`.
    ///
    /// # Errors
    /// See [`start`](Self::start).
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

#[cfg(test)]
mod tests;
