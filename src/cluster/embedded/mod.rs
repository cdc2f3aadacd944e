//! A whole cluster inside this process: for programs that bring their own, and for tests.
//!
//! ```text
//!   Cluster ── Inner ──┬─ Node n1 ── Member, threads of its own      killed and started by name
//!                      ├─ Node n2 ── ...
//!                      └─ calls: any living server's Registry; another one when that is gone
//! ```
//! It is the same member as in a process of its own (`Member::start`), with disk, certificates, QUIC and HTTPS; only the way
//! in is shorter. Must never need anything process-wide: several clusters live in one process. Called by whoever embeds
//! Phalanx.

mod apply;
mod builder;
mod calls;
mod error;
mod node;
mod objects;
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
use phalanx_actors::ActorInfo;
use phalanx_sys::errors::in_one_line;
use tempfile::TempDir;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use self::apply::{DEFAULT_NAMESPACE, Intent};
use self::builder::{Home, Settings};
use self::calls::{CALL_DEADLINE, CALL_RETRY};
use self::node::{Access, End, Node};
use super::admin::{self, AdminRequest};
use super::launcher::node_set::{starts, stops};
use super::layout::ClusterDir;
use super::retry::retry;
use phalanx_api::{Kinds, Object, Status};
use phalanx_gateway::{LogRequest, NodeAccess};
use phalanx_objects::Registry;
use phalanx_security::{JoinToken, TokenRole};
use phalanx_store::Store;

pub use self::builder::ClusterBuilder;
pub use self::error::ClusterError;
pub use self::watch::{Watch, WatchEvent};

/// A cluster that was started must accept writes, and its nodes pods, within this time.
const READY_DEADLINE: Duration = Duration::from_secs(30);
/// How long the tokens by which its own nodes join count, in seconds.
const OWN_TOKEN_TTL_S: u64 = 300;
/// How long dropping a cluster may wait for its nodes to die.
const DROP_DEADLINE: Duration = Duration::from_secs(5);
/// How many failures a subscriber of [`Cluster::failures`] may lag behind.
const FAILURES_KEPT: usize = 64;

/// A cluster of any number of nodes, inside this process.
///
/// It is the whole thing: a replicated store on disk, certificates, leases, a scheduler, controllers, an agent on every
/// node, and the Kubernetes API over HTTPS for `kubectl` and every other client ([`Cluster::kubeconfig`]). Methods take
/// and give the types of [`k8s_openapi`]. Each node has threads of its own, so that [`Cluster::kill_node`] is what the
/// death of a machine would be. A server that a fault in Phalanx has ended starts again by itself. A namespace may be
/// given as `"name"` or as `None`, which means `default`; for lists and watches it means all.
///
/// ```no_run
/// # mod phalanx { pub use {k8s_openapi, phalanx_cluster::embedded::Cluster, phalanx_runtime::task::TaskContext}; }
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
/// A cluster that is dropped dies: its nodes are killed, its temporary directory is removed. That blocks the thread for
/// some milliseconds; [`Cluster::shutdown`] is the civil way.
#[must_use = "a cluster that is dropped dies"]
pub struct Cluster {
    inner: Arc<Inner>,
}

struct Inner {
    name: String,
    dir: ClusterDir,
    nodes: Vec<Node>,
    /// Those that every cluster serves; see [`Inner::kinds`].
    builtin: Arc<Kinds>,
    /// The node that the next request goes to, if it is a server that runs.
    preferred: Mutex<usize>,
    /// Cancelled when the cluster ends: nothing waits for it any more.
    ended: CancellationToken,
    failures: broadcast::Sender<NodeFailure>,
    home: Mutex<Option<(File, Option<TempDir>)>>,
}

/// A node, as [`Cluster::nodes`] shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// Its name.
    pub name: String,
    /// Part of the control plane.
    pub server: bool,
    /// Whether it runs.
    pub running: bool,
    /// Whether it leads the servers.
    pub leader: bool,
    /// `https://host:port` of a server that runs.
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

/// Which part of a container's output [`Cluster::logs`] reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// May be left out where the pod has one container.
    pub container: Option<String>,
    /// Of the run before the last restart.
    pub previous: bool,
    /// Only this many lines at the end.
    pub tail_lines: Option<u64>,
    /// With the time in front of every line.
    pub timestamps: bool,
}

impl Cluster {
    /// Begins the description of a cluster: by default one node, in a temporary directory, without any tasks.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::default()
    }

    async fn start(home: Home, settings: Settings) -> Result<Cluster, ClusterError> {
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
        let cluster = Cluster { inner: Arc::new(inner) };
        for at in 0..cluster.inner.nodes.len() {
            let inner = cluster.inner.clone();
            tokio::spawn(async move {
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
            // Written when all are members: what is left of a first start that failed is not resumed.
            cluster.inner.dir.save(&file).map_err(|e| ClusterError::Directory(in_one_line(&e)))?;
            cluster.until_ready().await?;
            cluster.make_runtime_classes(settings.runtime_names()).await
        };
        if let Err(error) = started.await {
            // What went wrong first is what matters.
            let _ = cluster.end(End::Kill).await;
            return Err(error);
        }
        Ok(cluster)
    }

    async fn start_all(&self, new: bool) -> Result<(), ClusterError> {
        for (at, group) in starts(&self.inner.nodes, new).into_iter().enumerate() {
            let all = group.iter().map(|node| async move {
                // Who begins a cluster needs no token, and neither does a machine that has joined before.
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

    /// Lets pods ask for each runtime of this cluster by its name.
    async fn make_runtime_classes(&self, runtimes: Vec<&'static str>) -> Result<(), ClusterError> {
        let made = self.inner.call(move |registry| {
            let runtimes = runtimes.clone();
            async move {
                for runtime in runtimes {
                    match registry.ensure_runtime_class(runtime).await {
                        // It has a name that no pod could say, and is the default, or nobody's.
                        Err(status) if status.http_code() == 422 => {}
                        made => made?,
                    }
                }
                Ok(())
            }
        });
        made.await
    }

    /// Waits until a leader has made the first objects, and every node may be given pods.
    async fn until_ready(&self) -> Result<(), ClusterError> {
        let look = || async {
            match self.not_ready().await {
                Ok(None) => Ok(()),
                Ok(Some(why)) | Err(ClusterError::Unavailable { why, .. }) => {
                    Err(ClusterError::Unavailable { after: READY_DEADLINE, why })
                }
                Err(error) => Err(error),
            }
        };
        retry((READY_DEADLINE, CALL_RETRY), ClusterError::may_pass, look).await
    }

    async fn not_ready(&self) -> Result<Option<String>, ClusterError> {
        match self.get::<Namespace>(None, DEFAULT_NAMESPACE).await {
            Err(ClusterError::Api(status)) if status.http_code() == 404 => return Ok(Some(status.to_string())),
            other => drop(other?),
        }
        let nodes: Vec<NodeObject> = self.list(None).await?;
        let is_ready = |node: &NodeObject| {
            let conditions = node.status.as_ref().and_then(|status| status.conditions.as_ref());
            conditions.into_iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True")
        };
        let ready: Vec<&str> =
            nodes.iter().filter(|node| is_ready(node)).filter_map(|node| node.metadata.name.as_deref()).collect();
        let missing = self.inner.nodes.iter().find(|node| !ready.contains(&node.name.as_str()));
        if let Some(node) = missing {
            return Ok(Some(format!("node {} is not Ready", node.name)));
        }
        Ok(self.inner.introduce())
    }

    /// The cluster's name.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Where it lives.
    pub fn dir(&self) -> &Path {
        &self.inner.dir.0
    }

    /// What a pod's container has written so far.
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
            let (view, node, request) = (server.shared.view(), node.clone(), request.clone());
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

    /// Kills a node as if its machine had lost power: nothing is written, and its tasks and processes die with it. The cluster
    /// detects that by itself, and then replaces all of its pods at once.
    /// Returns when nothing of it runs any more. Its directory stays, for [`Cluster::start_node`].
    pub async fn kill_node(&self, name: &str) -> Result<(), ClusterError> {
        self.end_node(name, End::Kill).await
    }

    /// Stops a node in order: a leader hands over, tasks are asked to stop.
    pub async fn stop_node(&self, name: &str) -> Result<(), ClusterError> {
        self.end_node(name, End::Stop).await
    }

    async fn end_node(&self, name: &str, how: End) -> Result<(), ClusterError> {
        match self.inner.node(name)?.end_with_proof(how).await {
            true => Ok(()),
            false => Err(ClusterError::NotRunning(name.to_owned())),
        }
    }

    /// Starts a node that was killed or stopped. Returns when it serves again.
    pub async fn start_node(&self, name: &str) -> Result<(), ClusterError> {
        self.inner.node(name)?.start(None).await
    }

    /// Cuts a node's network: nothing reaches it from the others, and nothing the others from it.
    pub fn partition_node(&self, name: &str) -> Result<(), ClusterError> {
        self.inner.node(name)?.cut(true)
    }

    /// Ends what [`Cluster::partition_node`] began.
    pub fn heal_node(&self, name: &str) -> Result<(), ClusterError> {
        self.inner.node(name)?.cut(false)
    }

    /// All nodes, in the order of their names.
    pub fn nodes(&self) -> Vec<NodeInfo> {
        let leader = self.inner.leader();
        let info = |node: &Node| {
            let access = node.access();
            let api = access.as_ref().and_then(|access| access.shared.me.node.member.api.clone());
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

    /// The server that leads; waits for an election to end.
    ///
    /// # Errors
    /// [`ClusterError::Unavailable`] when there is none for 10 s, which means that there is no majority.
    pub async fn leader(&self) -> Result<String, ClusterError> {
        let look = || {
            std::future::ready(match self.inner.leader() {
                _ if self.inner.ended.is_cancelled() => Err(ClusterError::ShutDown),
                Some(leader) => Ok(leader),
                None if self.inner.server().is_none() => Err(ClusterError::NoServer),
                None => Err(ClusterError::Unavailable { after: CALL_DEADLINE, why: "no server leads".into() }),
            })
        };
        retry((CALL_DEADLINE, CALL_RETRY), ClusterError::may_pass, look).await
    }

    /// The objects as a living server sees them, for what the other methods do not do. It ends with that server.
    pub fn registry(&self) -> Result<Registry, ClusterError> {
        let server = self.inner.server().ok_or(ClusterError::NoServer)?;
        server.shared.registry().ok_or(ClusterError::NoServer)
    }

    /// Administrator's credentials for `kubectl` and other clients, at a server that runs now.
    pub async fn kubeconfig(&self) -> Result<String, ClusterError> {
        let server = self.inner.server().ok_or(ClusterError::NoServer)?;
        let answer = admin::call(&server.shared.me.dir, &AdminRequest::Kubeconfig).await;
        let text = answer.map_err(|e| ClusterError::Unavailable { after: Duration::ZERO, why: in_one_line(&e) })?;
        Ok(text.as_str().unwrap_or_default().to_owned())
    }

    /// A client of the `kube` crate that reaches the cluster through the HTTPS face of a server that runs now, as any
    /// operator would.
    pub async fn client(&self) -> Result<kube::Client, ClusterError> {
        let invalid = |e: &dyn fmt::Display| ClusterError::Invalid(format!("no client can be made: {e}"));
        let kubeconfig = crate::kubeconfig::parse(&self.kubeconfig().await?).map_err(|e| invalid(&e))?;
        let config = crate::kubeconfig::way(kubeconfig).await.map_err(|e| invalid(&e))?;
        // Where a program has several providers, as `reqwest` brings another one, and has chosen none, kube would panic.
        let _ = rustls::crypto::ring::default_provider().install_default();
        kube::Client::try_from(config).map_err(|e| invalid(&e))
    }

    /// The supervision tree of every node that runs, by the node's name: each actor's path, state, uptime, restarts and last
    /// exit.
    pub fn tree(&self) -> BTreeMap<String, Vec<ActorInfo>> {
        self.inner.nodes.iter().filter_map(|node| Some((node.name.clone(), node.tree()?))).collect()
    }

    /// Subscribes to the failures of nodes. A node gives up when one of its root supervisors exits, or when its store or transport panics. The cluster
    /// restarts it with back-off: its processes keep running, and its tasks are started again. Nodes that the program kills or stops are not reported.
    pub fn failures(&self) -> broadcast::Receiver<NodeFailure> {
        self.inner.failures.subscribe()
    }

    /// Stops everything in order, agents before servers, and removes what is temporary.
    ///
    /// # Errors
    /// When the temporary directory cannot be removed.
    pub async fn shutdown(self) -> Result<(), ClusterError> {
        self.end(End::Stop).await
    }

    async fn end(&self, how: End) -> Result<(), ClusterError> {
        self.inner.ended.cancel();
        for group in stops(&self.inner.nodes, |node| node.server) {
            if how == End::Stop {
                // Their next start is that of all. Until then no server is to call those lost that ended before it.
                group.iter().filter_map(|node| node.access()).for_each(|node| node.shared.leases.leave());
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
        // Killing waits for threads, which must not be done on one that drives a runtime.
        let (inner, (done, dead)) = (self.inner.clone(), std::sync::mpsc::channel());
        let killer = std::thread::Builder::new().name("cluster-drop".into()).spawn(move || {
            std::thread::scope(|scope| {
                for node in &inner.nodes {
                    scope.spawn(|| node.kill_blocking());
                }
            });
            if let Err(error) = inner.leave() {
                tracing::warn!(%error, "a dropped cluster leaves something behind");
            }
            let _ = done.send(());
        });
        match killer {
            Ok(_) => drop(dead.recv_timeout(DROP_DEADLINE)),
            Err(error) => tracing::warn!(%error, "a dropped cluster cannot be ended"),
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

    /// All kinds that are served now, with those of definitions, as a server that runs knows them.
    fn kinds(&self) -> Arc<Kinds> {
        let registry = self.server().and_then(|server| server.shared.registry());
        registry.map_or_else(|| Arc::clone(&self.builtin), |registry| registry.served())
    }

    /// Makes every node know all others; says what is missing. A server that knows only who was there when it joined could
    /// neither vote for nor follow one that came later, if the one that let both in were killed now.
    fn introduce(&self) -> Option<String> {
        let running: Vec<Access> = self.nodes.iter().filter_map(Node::access).collect();
        let (servers, agents): (Vec<&Access>, Vec<&Access>) =
            running.iter().partition(|access| access.shared.server.is_some());
        for server in &servers {
            let members = server.shared.roster.members().borrow().clone();
            let known = |other: &Access| members.contains(&other.shared.me.node.member);
            if let Some(other) = running.iter().find(|other| !known(other)) {
                return Some(format!("{} does not know where {} is", server.name, other.name));
            }
            let voters = server.shared.server.iter().flat_map(|of| of.store.status().members).filter(|m| m.voter);
            if voters.count() < servers.len() {
                return Some(format!("{} does not know all servers", server.name));
            }
        }
        let members = servers.first()?.shared.roster.members().borrow().clone();
        for agent in agents {
            // It would ask a server in its own time.
            agent.shared.roster.learn(members.clone());
        }
        None
    }

    async fn token(&self, node: &Node) -> Result<JoinToken, ClusterError> {
        let failed = |why: String| ClusterError::Start { node: node.name.clone(), why };
        let role = if node.server { TokenRole::Server } else { TokenRole::Agent };
        let server = self.server().ok_or(ClusterError::NoServer)?;
        let request = AdminRequest::Token { role, ttl_s: OWN_TOKEN_TTL_S };
        let answer = admin::call(&server.shared.me.dir, &request).await.map_err(|e| failed(in_one_line(&e)))?;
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

    /// Gives the directory back; once.
    fn leave(&self) -> Result<(), ClusterError> {
        match self.home.lock().take() {
            Some((_lock, Some(temporary))) => {
                let path = temporary.path().to_owned();
                let failed = |e| ClusterError::Directory(format!("cannot remove {}: {e}", path.display()));
                temporary.close().map_err(failed)
            }
            _ => Ok(()),
        }
    }
}
