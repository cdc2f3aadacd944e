//! Embeds Phalanx in a program. A [`Member`] is one node of a cluster that spans machines, and a [`Cluster`] runs all
//! of its nodes inside the current process. Both run an [`App`].
//!
//! ```text
//!   Cluster ──┬─ node n1: a member with its own threads, killed and started by name
//!             ├─ node n2 ...
//!             └─ requests go directly to a running server, and fail over to another
//! ```
//! Each node is the same member that `phalanx server` or `phalanx agent` runs, with its disk, certificates, QUIC and
//! HTTPS. Only the program's own requests skip HTTPS. Clusters share no state, so one process can run several.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod actors;
mod app;
mod apply;
mod builder;
mod calls;
mod client;
mod controller;
mod departure;
mod deployment;
mod discovery;
pub mod entities;
mod error;
mod health;
mod member;
mod member_builder;
mod member_error;
mod node;
mod node_runtime;
mod objects;
mod operator;
mod settings;
mod watch;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use k8s_openapi::api::core::v1::{Namespace, Node as NodeObject, Pod};
use parking_lot::Mutex;
use phalanx_actors::{ActorInfo, Erased};
use phalanx_sys::errors::in_one_line;
use tempfile::TempDir;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use self::apply::{DEFAULT_NAMESPACE, Intent};
use self::builder::{Home, Settings};
use self::calls::{CALL_RETRY, CALL_TIMEOUT};
use self::node::{Access, End, Node};
use phalanx_api::{Kinds, Object, Status};
use phalanx_gateway::{LogRequest, NodeAccess};
use phalanx_launcher::node_set::{starts, stops};
use phalanx_local::admin::{self, AdminRequest};
use phalanx_local::layout::ClusterDir;
use phalanx_member::{embedding, sharding};
use phalanx_membership::retry::retry;
use phalanx_objects::Registry;
use phalanx_security::{JoinToken, TokenRole};
use phalanx_sharding::{Actors, CallError, Clock};
use phalanx_store::Store;

pub use self::app::App;
pub use self::builder::ClusterBuilder;
pub use self::deployment::TaskDeployment;
pub use self::error::ClusterError;
pub use self::health::{Health, MemberInfo};
pub use self::member::{Member, Role};
pub use self::member_builder::MemberBuilder;
pub use self::member_error::{LeaveError, MemberError};
pub use self::operator::{BackupFile, Operator, OperatorError, StateSnapshot};
pub use self::settings::MemberSettings;
pub use self::watch::{Watch, WatchEvent};

/// The timeout for a new cluster to accept writes and for its nodes to become Ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The lifetime of the join tokens for the cluster's own nodes, in seconds.
const OWN_TOKEN_TTL_S: u64 = 300;
/// How long dropping a cluster waits for its nodes to be killed.
const DROP_TIMEOUT: Duration = Duration::from_secs(5);
/// How many failures a subscriber of [`Cluster::failures`] may lag behind.
const FAILURES_KEPT: usize = 64;

/// A Kubernetes-compatible cluster that runs inside this process.
///
/// The cluster is complete: it has a replicated store on disk, a scheduler, controllers, an agent on every node, and
/// the Kubernetes API over HTTPS for `kubectl` and other clients ([`Cluster::kubeconfig`]). Each node has its own
/// threads, so [`Cluster::kill_node`] can simulate the loss of a machine. A node that fails is restarted automatically
/// ([`Cluster::failures`]).
///
/// Methods take and return the types of [`k8s_openapi`]. A namespace argument is either `"name"` or `None`. `None`
/// means all namespaces for lists and watches, and `default` otherwise.
///
/// # Examples
///
/// ```no_run
/// # mod phalanx { pub use {k8s_openapi, phalanx_embedded::Cluster, phalanx_runtime::task::TaskContext}; }
/// use std::time::Duration;
/// use phalanx::k8s_openapi::api::{apps::v1::Deployment, core::v1::Pod};
/// use phalanx::{Cluster, TaskContext};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = Cluster::builder()
///     .nodes(3)
///     .task("greeter", |context: TaskContext| async move {
///         context.log(format!("hello from {}", context.pod()));
///         context.stopped().await;
///         Ok::<(), String>(())
///     })
///     .start()
///     .await?;
///
/// cluster.apply_yaml(
///     r#"
/// apiVersion: apps/v1
/// kind: Deployment
/// metadata: {name: greeter}
/// spec:
///   replicas: 3
///   selector: {matchLabels: {app: greeter}}
///   template:
///     metadata: {labels: {app: greeter}}
///     spec: {containers: [{name: greeter, image: task/greeter}]}
/// "#,
/// )
/// .await?;
/// let ready = |d: &Deployment| d.status.as_ref().and_then(|s| s.ready_replicas) == Some(3);
/// cluster.wait_for("default", "greeter", ready, Duration::from_secs(10)).await?;
///
/// cluster.kill_node("n3").await?;
/// for pod in cluster.list::<Pod>("default").await? {
///     println!("{:?}", pod.metadata.name);
/// }
/// cluster.shutdown().await?;
/// # Ok(())
/// # }
/// ```
///
/// # Shutdown
///
/// Call [`Cluster::shutdown`] to stop the cluster gracefully. Dropping it kills its nodes and removes its temporary
/// directory, which blocks the current thread for some milliseconds.
#[must_use = "dropping a cluster kills its nodes"]
pub struct Cluster {
    inner: Erased<Inner>,
}

struct Inner {
    name: String,
    dir: ClusterDir,
    nodes: Vec<Node>,
    /// The built-in kinds; see [`Inner::kinds`].
    builtin: Arc<Kinds>,
    /// The index of the node that gets the next request, if it is a running server.
    preferred: Mutex<usize>,
    /// Canceled when the cluster shuts down, which ends all pending calls.
    ended: CancellationToken,
    failures: broadcast::Sender<NodeFailure>,
    home: Mutex<Option<(File, Option<TempDir>)>>,
}

/// The state of one node, as returned by [`Cluster::nodes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's name.
    pub name: String,
    /// Whether the node is part of the control plane.
    pub server: bool,
    /// Whether the node is running.
    pub running: bool,
    /// Whether the node is the current leader.
    pub leader: bool,
    /// The API URL (`https://host:port`), if the node is a running server.
    pub api_url: Option<String>,
}

/// A node that has given up, as reported by [`Cluster::failures`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeFailure {
    /// The node's name.
    pub node: String,
    /// The error with which a node in its own process would have exited.
    pub reason: String,
}

/// Options for [`Cluster::logs`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// The container's name. Optional if the pod has only one container.
    pub container: Option<String>,
    /// Whether to read the log of the container's previous run.
    pub previous: bool,
    /// If set, returns only this many lines from the end of the log.
    pub tail_lines: Option<u64>,
    /// Whether to prefix each line with its timestamp.
    pub timestamps: bool,
}

impl Cluster {
    /// Returns a builder. The default is one node in a temporary directory, with no tasks.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::default()
    }

    async fn start(home: Home, settings: Settings, declared: Vec<Intent>) -> Result<Cluster, ClusterError> {
        let Home { dir, file, new, temporary, lock } = home;
        let node = |node| Node::new(node, dir.node(&node.name), &file, &settings);
        let inner = Inner {
            name: file.cluster.clone(),
            nodes: file.nodes.iter().map(node).collect(),
            builtin: Kinds::builtin(),
            preferred: Mutex::new(0),
            ended: CancellationToken::new(),
            failures: broadcast::Sender::new(FAILURES_KEPT),
            home: Mutex::new(Some((lock, temporary))),
            dir,
        };
        let cluster = Cluster { inner: Erased::new(inner) };
        for at in 0..cluster.inner.nodes.len() {
            let inner = cluster.inner.clone();
            phalanx_sys::spawn(async move {
                tokio::select! {
                    biased;
                    () = inner.ended.cancelled() => {}
                    () = inner.nodes[at].keep(&inner.failures) => {}
                }
            });
        }
        let started = async {
            if new {
                cluster.inner.dir.begin(&file).map_err(|e| ClusterError::Directory(in_one_line(&e)))?;
            }
            cluster.start_all(new).await?;
            // Save only after all nodes have joined, so that a failed first start is not resumed.
            cluster.inner.dir.save(&file).map_err(|e| ClusterError::Directory(in_one_line(&e)))?;
            cluster.until_ready().await?;
            cluster.make_runtime_classes(settings.runtime_names()).await?;
            cluster.install(declared).await
        };
        if let Err(error) = started.await {
            // Report the original error, not one from the cleanup.
            let _ = cluster.end(End::Kill).await;
            return Err(error);
        }
        Ok(cluster)
    }

    async fn start_all(&self, new: bool) -> Result<(), ClusterError> {
        for (at, group) in starts(&self.inner.nodes, new).into_iter().enumerate() {
            let all = group.iter().map(|node| async move {
                // The first node needs no token, and neither does a node that has joined before.
                let token = match at > 0 && !node.is_known() {
                    true => Some(self.inner.token(node).await?),
                    false => None,
                };
                node.start(token).await
            });
            futures::future::try_join_all(all).await?;
        }
        Ok(())
    }

    /// Creates a RuntimeClass for each runtime.
    async fn make_runtime_classes(&self, runtimes: Vec<&'static str>) -> Result<(), ClusterError> {
        let made = self.inner.call(move |registry| {
            let runtimes = runtimes.clone();
            async move {
                for runtime in runtimes {
                    match registry.ensure_runtime_class(runtime).await {
                        // The runtime's name is not a valid object name, so it is usable only as the default.
                        Err(status) if status.http_code() == 422 => {}
                        made => made?,
                    }
                }
                Ok(())
            }
        });
        made.await
    }

    /// Applies the app's objects, and waits until every node takes part in its actors.
    async fn install(&self, declared: Vec<Intent>) -> Result<(), ClusterError> {
        let agents = self.inner.nodes.iter().filter(|node| !node.server && node.host().is_some());
        let agents: Vec<String> = agents.map(|node| node.name.clone()).collect();
        let applied = self.inner.call(move |registry| {
            let (declared, agents) = (declared.clone(), agents.clone());
            async move {
                for agent in &agents {
                    sharding::allow(&registry, agent).await?;
                }
                app::apply(&registry, &declared).await
            }
        });
        applied.await?;
        for node in &self.inner.nodes {
            let Some(host) = node.host() else { continue };
            tokio::time::timeout(READY_TIMEOUT, app::until_admitted(&host)).await.map_err(|_| {
                let why = format!("the actors of node {} have no session", node.name);
                ClusterError::Unavailable { after: READY_TIMEOUT, why }
            })?;
        }
        Ok(())
    }

    /// Waits until the leader has created the initial objects and every node is Ready.
    async fn until_ready(&self) -> Result<(), ClusterError> {
        let poll = || async {
            match self.not_ready().await {
                Ok(None) => Ok(()),
                Ok(Some(why)) | Err(ClusterError::Unavailable { why, .. }) => {
                    Err(ClusterError::Unavailable { after: READY_TIMEOUT, why })
                }
                Err(error) => Err(error),
            }
        };
        retry((READY_TIMEOUT, CALL_RETRY), ClusterError::is_transient, poll).await
    }

    async fn not_ready(&self) -> Result<Option<String>, ClusterError> {
        match self.get::<Namespace>(None, DEFAULT_NAMESPACE).await {
            Err(ClusterError::Api(status)) if status.http_code() == 404 => return Ok(Some(status.to_string())),
            other => drop(other?),
        }
        let nodes: Vec<NodeObject> = self.list(None).await?;
        let ready: Vec<&str> =
            nodes.iter().filter(|node| is_ready(node)).filter_map(|node| node.metadata.name.as_deref()).collect();
        let missing = self.inner.nodes.iter().find(|node| !ready.contains(&node.name.as_str()));
        if let Some(node) = missing {
            return Ok(Some(format!("node {} is not Ready", node.name)));
        }
        Ok(self.inner.introduce())
    }

    /// Returns the cluster's name.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Returns the cluster's directory.
    pub fn dir(&self) -> &Path {
        &self.inner.dir.0
    }

    /// Returns the handle with which a node calls the actors of the [`App`]. It stays valid when that node is killed
    /// and started again; in between, its calls wait.
    ///
    /// # Errors
    /// Fails if the cluster has no node of this name.
    pub fn actors(&self, node: &str) -> Result<Actors, ClusterError> {
        Ok(self.inner.node(node)?.actors.clone())
    }

    /// Moves the time of day of all entities ahead, and waits until the alarms that are then due have run.
    ///
    /// The time jumps, so a periodic alarm fires once. Leases, timeouts and Kubernetes objects keep the real time.
    ///
    /// # Errors
    /// Fails if the entities cannot be reached, or their alarms have not run within a minute.
    pub async fn advance_clock(&self, duration: Duration) -> Result<(), CallError> {
        let settings = &self.inner.nodes[0].settings;
        let clock = &settings.actor_limits.clock;
        clock.skip(duration);

        // Through all nodes, since the test may have killed or partitioned any of them.
        let names = settings.app.actors.entity_names();
        let waits = self.inner.nodes.iter().map(|node| Box::pin(node.actors.catch_up(&names, clock.now())));
        futures::future::select_ok(waits).await.map(drop)
    }

    /// Returns the current log of a pod's container.
    pub async fn logs<'a>(
        &self,
        namespace: impl Into<Option<&'a str>>,
        pod: &str,
        options: &LogOptions,
    ) -> Result<String, ClusterError> {
        let namespace = namespace.into().unwrap_or(DEFAULT_NAMESPACE);
        let found: Pod = self.get(namespace, pod).await?;
        let spec = found.spec.unwrap_or_default();
        let names: Vec<&str> = spec.containers.iter().map(|c| c.name.as_str()).collect();
        let container = match (&options.container, names.as_slice()) {
            (Some(container), _) => container.clone(),
            (None, [only]) => (*only).to_owned(),
            (None, several) => {
                let choices = several.join(" ");
                let why = format!("a container name must be specified for pod {pod}, choose one of: [{choices}]");
                return Err(Status::bad_request(why).into());
            }
        };
        let Some(node) = spec.node_name.filter(|node| !node.is_empty()) else {
            return Err(Status::bad_request(format!("pod {pod} does not have a host assigned")).into());
        };
        let request = LogRequest {
            namespace: namespace.to_owned(),
            pod: pod.to_owned(),
            uid: found.metadata.uid.unwrap_or_default(),
            container,
            previous: options.previous,
            tail_lines: options.tail_lines,
            timestamps: options.timestamps,
            ..LogRequest::default()
        };
        let bytes = self.inner.call_server(move |server| {
            let (view, node, request) = (embedding::view(&server.handle), node.clone(), request.clone());
            async move {
                let pieces = NodeAccess::logs(&view, &node, request).await?;
                let all = pieces.try_fold(Vec::new(), |mut all, piece| async move {
                    all.extend_from_slice(&piece);
                    Ok(all)
                });
                all.await.map_err(Status::internal)
            }
        });
        Ok(String::from_utf8_lossy(&bytes.await?).into_owned())
    }

    /// Kills a node with its tasks and processes. Unlike a power failure, this closes their connections.
    ///
    /// The cluster detects the loss and then replaces all of the node's pods at once. This method returns when nothing
    /// of the node is running. Its directory is kept for [`Cluster::start_node`].
    pub async fn kill_node(&self, name: &str) -> Result<(), ClusterError> {
        self.end_node(name, End::Kill).await
    }

    /// Lets a node die silently, as a machine does when it loses power.
    ///
    /// Its tasks and processes stop running, but their connections stay open, so their clients hang. Only those to its
    /// API server are closed. The cluster gets no proof of the death: its pods fail over as after any silence.
    ///
    /// The tasks are dropped by [`Cluster::start_node`], or by [`Cluster::kill_node`], which also gives that proof. Until
    /// then, they keep the locks that they hold. A future that one has spawned may be polled again at that moment.
    ///
    /// # Errors
    /// Fails if the cluster has no running node of this name.
    pub async fn unplug_node(&self, name: &str) -> Result<(), ClusterError> {
        if self.inner.node(name)?.unplug().await { Ok(()) } else { Err(ClusterError::NotRunning(name.to_owned())) }
    }

    /// Stops a node gracefully. Its actors are handed over, a leader transfers leadership, and tasks are asked to stop.
    pub async fn stop_node(&self, name: &str) -> Result<(), ClusterError> {
        if let Some(host) = self.inner.node(name)?.host() {
            host.drain().await;
        }
        self.end_node(name, End::Stop).await
    }

    async fn end_node(&self, name: &str, how: End) -> Result<(), ClusterError> {
        match self.inner.node(name)?.end_with_proof(how).await {
            true => Ok(()),
            false => Err(ClusterError::NotRunning(name.to_owned())),
        }
    }

    /// Restarts a killed, unplugged or stopped node, and returns once it is serving.
    pub async fn start_node(&self, name: &str) -> Result<(), ClusterError> {
        self.inner.node(name)?.start(None).await
    }

    /// Partitions a node from all other nodes, in both directions.
    pub fn partition_node(&self, name: &str) -> Result<(), ClusterError> {
        self.inner.node(name)?.cut(true)
    }

    /// Heals a partition created by [`Cluster::partition_node`].
    pub fn heal_node(&self, name: &str) -> Result<(), ClusterError> {
        self.inner.node(name)?.cut(false)
    }

    /// Returns the state of all nodes, starting with `n1`.
    pub fn nodes(&self) -> Vec<NodeInfo> {
        let leader = self.inner.leader();
        let info = |node: &Node| {
            let access = node.access();
            let api = access.as_ref().and_then(|access| access.handle.me().node.member.api.clone());
            NodeInfo {
                name: node.name.clone(),
                server: node.server,
                running: access.is_some(),
                leader: leader.as_deref() == Some(node.name.as_str()),
                api_url: api.map(|api| format!("https://{api}")),
            }
        };
        self.inner.nodes.iter().map(info).collect()
    }

    /// Returns the leader's name, waiting for an election if necessary.
    ///
    /// # Errors
    /// Returns [`ClusterError::Unavailable`] if there is no leader for 10 seconds, which means that there is no quorum.
    pub async fn leader(&self) -> Result<String, ClusterError> {
        let poll = || {
            std::future::ready(match self.inner.leader() {
                _ if self.inner.ended.is_cancelled() => Err(ClusterError::ShutDown),
                Some(leader) => Ok(leader),
                None if self.inner.server().is_none() => Err(ClusterError::NoServer),
                None => Err(ClusterError::Unavailable { after: CALL_TIMEOUT, why: "there is no leader".into() }),
            })
        };
        retry((CALL_TIMEOUT, CALL_RETRY), ClusterError::is_transient, poll).await
    }

    /// Returns the object registry of a running server, for operations that the other methods do not cover. It stops
    /// working when that server stops.
    pub fn registry(&self) -> Result<Registry, ClusterError> {
        let server = self.inner.server().ok_or(ClusterError::NoServer)?;
        server.handle.registry().ok_or(ClusterError::NoServer)
    }

    /// Returns an administrator's kubeconfig for `kubectl` and other clients. It points to a currently running server.
    pub async fn kubeconfig(&self) -> Result<String, ClusterError> {
        let server = self.inner.server().ok_or(ClusterError::NoServer)?;
        let answer = admin::call(&server.handle.me().dir, &AdminRequest::Kubeconfig).await;
        let text = answer.map_err(|e| ClusterError::Unavailable { after: Duration::ZERO, why: in_one_line(&e) })?;
        Ok(text.as_str().unwrap_or_default().to_owned())
    }

    /// Returns a [`kube::Client`] that connects over HTTPS to a currently running server.
    pub async fn client(&self) -> Result<kube::Client, ClusterError> {
        client_of(&self.kubeconfig().await?).await.map_err(ClusterError::Invalid)
    }

    /// Returns the supervision tree of each running node, with every actor's path, state, uptime, restarts and last
    /// exit.
    pub fn tree(&self) -> BTreeMap<String, Vec<ActorInfo>> {
        self.inner.nodes.iter().filter_map(|node| Some((node.name.clone(), node.tree()?))).collect()
    }

    /// Subscribes to the failures of nodes. A node gives up when one of its root supervisors exits, or when its store or transport panics. The cluster
    /// restarts it with back-off: its processes keep running, and its tasks are started again. Nodes that the program kills or stops are not reported.
    pub fn failures(&self) -> broadcast::Receiver<NodeFailure> {
        self.inner.failures.subscribe()
    }

    /// Stops all nodes gracefully, agents first, and removes the temporary directory.
    ///
    /// # Errors
    /// Fails if the temporary directory cannot be removed.
    pub async fn shutdown(self) -> Result<(), ClusterError> {
        self.end(End::Stop).await
    }

    async fn end(&self, how: End) -> Result<(), ClusterError> {
        self.inner.ended.cancel();
        for group in stops(&self.inner.nodes, |node| node.server) {
            if how == End::Stop {
                // Announce the stop, so that the remaining servers do not declare these nodes lost.
                group.iter().filter_map(|node| node.access()).for_each(|node| node.handle.leases().leave());
            }
            futures::future::join_all(group.into_iter().map(|node| node.end(how))).await;
        }
        self.inner.leave()
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("name", &self.name())
            .field("dir", &self.dir())
            .field("nodes", &self.nodes())
            .finish()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.inner.ended.cancel();
        if self.inner.nodes.iter().all(Node::is_down) {
            let _ = self.inner.leave();
            return;
        }
        // Killing a node joins its threads, which is not allowed on a runtime's thread.
        let (inner, (done, dead)) = (self.inner.clone(), std::sync::mpsc::channel());
        let killer = std::thread::Builder::new().name("cluster-drop".into()).spawn(move || {
            std::thread::scope(|scope| {
                for node in &inner.nodes {
                    scope.spawn(|| node.kill_blocking());
                }
            });
            if let Err(error) = inner.leave() {
                tracing::warn!(%error, "cannot clean up after a dropped cluster");
            }
            let _ = done.send(());
        });
        match killer {
            Ok(_) => drop(dead.recv_timeout(DROP_TIMEOUT)),
            Err(error) => tracing::warn!(%error, "cannot kill the nodes of a dropped cluster"),
        }
    }
}

impl Inner {
    fn node(&self, name: &str) -> Result<&Node, ClusterError> {
        self.nodes.iter().find(|node| node.name == name).ok_or_else(|| {
            let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            ClusterError::NoNode { name: name.to_owned(), nodes: names.join(", ") }
        })
    }

    /// Returns the kinds that a running server serves, including custom resources.
    fn kinds(&self) -> Arc<Kinds> {
        let registry = self.server().and_then(|server| server.handle.registry());
        registry.map_or_else(|| Arc::clone(&self.builtin), |registry| registry.served())
    }

    /// Ensures that every node knows all others, or returns what is still missing. A server that missed a later member
    /// could neither vote for it nor follow it if the first server were killed now.
    fn introduce(&self) -> Option<String> {
        let running: Vec<Access> = self.nodes.iter().filter_map(Node::access).collect();
        let (servers, agents): (Vec<&Access>, Vec<&Access>) =
            running.iter().partition(|access| access.handle.server().is_some());
        for server in &servers {
            let members = server.handle.roster().members().borrow().clone();
            let known = |other: &Access| members.contains(&other.handle.me().node.member);
            if let Some(other) = running.iter().find(|other| !known(other)) {
                return Some(format!("{} does not know where {} is", server.name, other.name));
            }
            let voters =
                server.handle.server().into_iter().flat_map(|of| of.store.status().members).filter(|m| m.voter);
            if voters.count() < servers.len() {
                return Some(format!("{} does not know all servers", server.name));
            }
        }
        let members = servers.first()?.handle.roster().members().borrow().clone();
        for agent in agents {
            // Otherwise the agent would learn them only with its next poll.
            agent.handle.roster().learn(members.clone());
        }
        None
    }

    async fn token(&self, node: &Node) -> Result<JoinToken, ClusterError> {
        let failed = |why: String| ClusterError::Start { node: node.name.clone(), why };
        let role = if node.server { TokenRole::Server } else { TokenRole::Agent };
        let server = self.server().ok_or(ClusterError::NoServer)?;
        let request = AdminRequest::Token { role, ttl_s: OWN_TOKEN_TTL_S };
        let answer = admin::call(&server.handle.me().dir, &request).await.map_err(|e| failed(in_one_line(&e)))?;
        JoinToken::parse(answer["token"].as_str().unwrap_or_default()).map_err(|e| failed(in_one_line(&e)))
    }

    async fn apply(&self, intent: Intent) -> Result<Object, ClusterError> {
        let intent = Arc::new(intent);
        let applied = self.call(move |registry| {
            let intent = intent.clone();
            async move { intent.apply(&registry).await }
        });
        applied.await
    }

    /// Unlocks the directory, and removes it if it is temporary. Later calls do nothing.
    fn leave(&self) -> Result<(), ClusterError> {
        match self.home.lock().take() {
            Some((_lock, Some(temporary))) => {
                let path = temporary.path().to_owned();
                let failed = |e| ClusterError::Directory(format!("cannot remove {}: {e}", path.display()));
                // Volumes are outside that directory, and no node will expire them.
                let mut agents = self.nodes.iter().map(|node| self.dir.node(&node.name).agent());
                let erased = agents.try_for_each(|agent| phalanx_node::volumes::erase_deleted_claims(&agent));
                temporary.close().and(erased).map_err(failed)
            }
            _ => Ok(()),
        }
    }
}

fn is_ready(node: &NodeObject) -> bool {
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_ref());
    conditions.into_iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True")
}

async fn client_of(kubeconfig: &str) -> Result<kube::Client, String> {
    kube::Client::try_from(config_of(kubeconfig).await?).map_err(|error| format!("cannot create a client: {error}"))
}

async fn config_of(kubeconfig: &str) -> Result<kube::Config, String> {
    let invalid = |e: &dyn fmt::Display| format!("cannot create a client: {e}");
    let kubeconfig = phalanx_local::kubeconfig::parse(kubeconfig).map_err(|e| invalid(&e))?;
    let config = phalanx_local::kubeconfig::way(kubeconfig).await.map_err(|e| invalid(&e))?;
    // kube panics if the program links several crypto providers (as with `reqwest`) and has not chosen one.
    let _ = phalanx_sys::tls::provider().install_default();
    Ok(config)
}
