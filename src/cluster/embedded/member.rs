//! [`Member`]: the program as one node of a cluster that spans machines.
//!
//! ```text
//! Member ── driver task: owns the node, publishes its health, and stops it
//!             ├── node     the tree of any node, plus `member/endpoints` and `member/discovery`; see `node_runtime`
//!             ├── tasks    on the program's runtime, like the controllers
//!             └── host     the program's actors, on threads of their own
//! ```
//! `member_builder` starts it, and `departure` takes it out of its cluster.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use phalanx_actors::System;
use phalanx_api::{FieldSelector, Status};
use phalanx_node::Agent;
use phalanx_objects::{DeleteOptions, ListOptions, Registry};
use phalanx_runtime::task::TaskRuntime;
use phalanx_security::TokenRole;
use phalanx_security::join::MemberRecord;
use phalanx_sharding::{Actors, Host};
use phalanx_sys::errors::in_one_line;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::discovery::Peers;
use super::health::{self, Health, MemberInfo, Outputs};
use super::member_builder::MemberBuilder;
use super::member_error::MemberError;
use super::node_runtime::{KeepAlive, NodeRuntime};
use super::operator::Operator;
use phalanx_member::{Member as NodeMember, MemberHandle, embedding};

/// The lifetime of a token from [`Member::create_token`].
const TOKEN_TTL_S: u64 = 3600;
/// A drain ends after this long without a quorum, because no other node can take anything over.
const DRAIN_WITHOUT_QUORUM: Duration = Duration::from_secs(2);
/// What a drain may take beyond the grace period, to kill late tasks and report their status.
const DRAIN_MARGIN: Duration = Duration::from_secs(5);
/// The timeout for a graceful stop, after the drain.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The grace period for tasks that are still running when their node has stopped.
const TASK_GRACE: Duration = Duration::from_secs(2);

/// This program as a node of a cluster: the same binary on three machines is a self-healing cluster.
///
/// A member runs the tasks and actors of its [`App`](super::App), and no containers. It needs no root, and installs no
/// signal handler or tracing subscriber. It can share a cluster with nodes of the `phalanx` binary, and
/// `phalanx status` and `kubectl` work with its directory and its [`kubeconfig`](Member::kubeconfig).
///
/// Tasks and controllers run on the tokio runtime that starts the member, which may have a single thread. The store, the
/// leases and the API server have threads of their own, so a busy or blocked program does not stall the node.
///
/// # Examples
///
/// ```no_run
/// # mod phalanx { pub use phalanx_embedded::{App, Member}; }
/// # async fn example(app: phalanx::App) -> Result<(), Box<dyn std::error::Error>> {
/// let member = phalanx::Member::builder()
///     .dir("/var/lib/shop")
///     .peers(["a:7443", "b:7443", "c:7443"])
///     .secret_file("/etc/shop/secret")
///     .app(app)
///     .start()
///     .await?;
///
/// tokio::select! {
///     _ = tokio::signal::ctrl_c() => {}
///     _ = member.stopped() => {}
/// }
/// member.shutdown().await?;
/// # Ok(())
/// # }
/// ```
///
/// # Shutdown
///
/// Call [`Member::shutdown`] to stop it gracefully. Dropping it stops it as if the process had died; its store and
/// ports are released shortly afterwards.
#[must_use = "dropping a member stops it"]
pub struct Member {
    pub(super) parts: Parts,
    /// `None` without the secret.
    pub(super) peers: Option<Arc<Peers>>,
    actors: Actors,
    /// An [`Operator`] refers to this weakly, so that it cannot keep the store open.
    operated: Arc<MemberHandle>,
    drained: OnceCell<()>,
    runtime: NodeRuntime,
}

/// The runtimes of a member.
pub(super) struct Placement {
    pub node: NodeRuntime,
    pub keep_alive: KeepAlive,
    /// Runs the tasks and controllers.
    pub program: Handle,
}

/// What the handle shares with the driver task.
#[derive(Clone)]
pub(super) struct Parts {
    pub handle: MemberHandle,
    pub agent: Arc<Agent>,
    pub host: Arc<Host>,
    system: System,
    tasks: Arc<TaskRuntime>,
    health: watch::Receiver<Health>,
    readiness: watch::Receiver<bool>,
    members: watch::Receiver<Vec<MemberInfo>>,
    grace: Duration,
    stop: CancellationToken,
    killed: CancellationToken,
}

/// A member's role in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Role {
    /// It has a replica of the store, votes, and serves the API. It also runs tasks and actors.
    Server,
    /// It only runs tasks and actors.
    Agent,
    /// It only votes. Only `phalanx server --witness` can have this role.
    Witness,
}

impl Member {
    /// Returns a builder.
    pub fn builder() -> MemberBuilder {
        MemberBuilder::default()
    }

    /// Takes over a node that has started. Call it on the node's runtime.
    pub(super) fn new(
        node: NodeMember,
        tasks: Arc<TaskRuntime>,
        (host, actors): (Arc<Host>, Actors),
        peers: Option<Arc<Peers>>,
        grace: Duration,
        placement: &Placement,
    ) -> Self {
        let outputs = Outputs::new(&node.handle());
        let parts = Parts {
            handle: node.handle(),
            agent: node.agent().clone(),
            host,
            system: node.system().guest_handle(),
            tasks,
            health: outputs.health.subscribe(),
            readiness: outputs.readiness.subscribe(),
            members: outputs.members.subscribe(),
            grace,
            stop: CancellationToken::new(),
            killed: CancellationToken::new(),
        };

        // A runtime drops its tasks when it shuts down.
        let program_ended = CancellationToken::new();
        let on_program_end = program_ended.clone().drop_guard();
        let killed = parts.killed.clone();
        placement.program.spawn(async move {
            killed.cancelled().await;
            drop(on_program_end);
        });

        let drive = parts.clone().drive(node, program_ended, peers.clone(), outputs);
        let keep_alive = placement.keep_alive.clone();
        phalanx_sys::spawn(async move {
            drive.await;
            drop(keep_alive);
        });

        let operated = Arc::new(parts.handle.clone());
        Self { parts, peers, actors, operated, drained: OnceCell::new(), runtime: placement.node.clone() }
    }

    /// Returns the node's name.
    pub fn name(&self) -> &str {
        self.parts.handle.name()
    }

    /// Returns the node's role.
    pub fn role(&self) -> Role {
        Role::of(&self.parts.handle.me().node.member)
    }

    /// Returns the node's directory.
    pub fn dir(&self) -> &Path {
        &self.parts.handle.me().dir.0
    }

    /// Returns the handle for calling the cluster's actors.
    ///
    /// An agent that joined without the secret may neither call nor host actors until its Node has the label
    /// `node-restriction.kubernetes.io/phalanx-actors=true`.
    pub fn actors(&self) -> Actors {
        self.actors.clone()
    }

    /// Returns the handle for listing and repairing the work of entities, and for metrics and backups.
    pub fn operator(&self) -> Operator {
        let member = Arc::downgrade(&self.operated);
        Operator::new(move || member.upgrade().map(Arc::unwrap_or_clone))
    }

    /// Subscribes to the member's health.
    pub fn health(&self) -> watch::Receiver<Health> {
        self.parts.health.clone()
    }

    /// Subscribes to whether the member should get requests, for a readiness probe.
    ///
    /// It is true while the member is [`Health::Healthy`]. It also stays true if the member is degraded only by a
    /// singleton, replica or tree that keeps failing, or by a second cluster, unless this member is the stray one.
    pub fn readiness(&self) -> watch::Receiver<bool> {
        self.parts.readiness.clone()
    }

    /// Subscribes to the members of the cluster, including this one.
    pub fn members(&self) -> watch::Receiver<Vec<MemberInfo>> {
        self.parts.members.clone()
    }

    /// Resolves when the member stops by itself: it has failed or was removed, or `phalanx down` was run for its
    /// directory. It is not restarted, so the program should call [`Member::shutdown`] and exit.
    pub async fn stopped(&self) -> Health {
        self.parts.stopped().await
    }

    /// Returns an administrator's kubeconfig for `kubectl` and other clients. It points to this server.
    ///
    /// # Errors
    /// Fails on an agent.
    pub fn kubeconfig(&self) -> Result<String, MemberError> {
        embedding::server(&self.parts.handle).map_err(|_| MemberError::NotServer(self.name().to_owned()))?;
        self.parts.handle.kubeconfig().map_err(MemberError::Unavailable)
    }

    /// Returns an administrator's [`kube::Client`] that connects to this server. It renews its certificate and
    /// follows a CA rotation, so it works for as long as the member runs.
    ///
    /// # Errors
    /// Fails on an agent.
    pub async fn client(&self) -> Result<kube::Client, MemberError> {
        embedding::server(&self.parts.handle).map_err(|_| MemberError::NotServer(self.name().to_owned()))?;
        super::client::administrator(&self.parts.handle).await.map_err(MemberError::Unavailable)
    }

    /// Creates a token with which other members or nodes of the `phalanx` binary can join for an hour.
    ///
    /// # Errors
    /// Fails on an agent, or without a quorum.
    pub async fn create_token(&self, role: Role) -> Result<String, MemberError> {
        let handle = self.parts.handle.clone();
        self.on_node(async move {
            let server = embedding::server(&handle).map_err(|_| MemberError::NotServer(handle.name().to_owned()))?;
            let token = embedding::create_token(&handle, server, role.into(), TOKEN_TTL_S).await;
            token.map_err(|error| MemberError::Unavailable(in_one_line(&error)))
        })
        .await
    }

    /// Moves this node's work to other nodes. Its pods are removed from their Services, stopped gracefully and
    /// replaced, and its actors are handed over. It accepts neither again until its next start.
    ///
    /// A ready pod of a Deployment keeps running until its replacement is ready or cannot be scheduled, for at most
    /// half of the grace period. StatefulSet pods and exclusive pods stop before they are replaced.
    ///
    /// Calls to actors keep working, so a program can drain, finish its own requests, and then shut down. It takes at
    /// most [`MemberBuilder::shutdown_grace`] plus 5 seconds, and is cut short without a quorum. Later calls return at
    /// once.
    pub async fn drain(&self) {
        let hand_over = || async { self.runtime.run(self.parts.clone().hand_over()).await.unwrap_or_default() };
        self.drained.get_or_init(hand_over).await;
    }

    /// Stops the member gracefully: calls [`Member::drain`], transfers leadership, and closes the store and all ports.
    /// The member stays in the cluster, unlike with [`Member::leave`], and takes pods and actors again at its next
    /// start. If it has not stopped 30 seconds after the drain, it is stopped abruptly.
    ///
    /// # Errors
    /// Returns [`MemberError::Failed`] if the member had already failed or been removed. It is stopped in any case.
    pub async fn shutdown(self) -> Result<(), MemberError> {
        self.drain().await;
        self.parts.stop.cancel();
        self.runtime.ended().await;
        match self.stopped().await {
            Health::Stopped => Ok(()),
            health => Err(self.failure(health)),
        }
    }

    /// Runs a request on the node's runtime, so that a blocked program cannot leave the store waiting for it.
    pub(super) async fn on_node<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, MemberError>> + Send + 'static,
    ) -> Result<T, MemberError> {
        let stopped = || Err(MemberError::Unavailable(format!("{} has stopped", self.name())));
        self.runtime.run(request).await.unwrap_or_else(stopped)
    }

    /// Returns the error for a final `health`.
    pub(super) fn failure(&self, health: Health) -> MemberError {
        MemberError::Failed(match health {
            Health::Failed(reason) => reason,
            Health::Removed => format!("{} was removed from its cluster; join with an empty directory", self.name()),
            _ => format!("{} was stopped", self.name()),
        })
    }
}

/// Deletes the task pods of ReplicaSets that a drain has stopped, or each upgrade would leave one for every replica.
/// That includes those of agents, which may not delete pods.
async fn delete_terminated(registry: &Registry) -> Result<(), Status> {
    let pods = registry.api::<Pod>();
    let kind = registry.kinds().by_kind("", "v1", "Pod").ok_or_else(Status::unknown_resource)?;
    let field = FieldSelector::parse(kind, "status.phase=Failed")?;
    for pod in pods.list(None, &ListOptions { field, ..ListOptions::default() }).await? {
        let is_task = pod.spec.as_ref().is_some_and(|spec| spec.runtime_class_name.as_deref() == Some("task"));
        let is_drained = pod.status.as_ref().is_some_and(|status| status.reason.as_deref() == Some("Terminated"));
        if is_task && is_drained && pod.owner_references().iter().any(|owner| owner.kind == "ReplicaSet") {
            match pods.delete(pod.metadata.namespace.as_deref(), &pod.name_any(), &DeleteOptions::default()).await {
                Err(status) if status.http_code() != 404 => return Err(status),
                _ => {}
            }
        }
    }
    Ok(())
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member")
            .field("name", &self.name())
            .field("role", &self.role())
            .field("health", &*self.parts.health.borrow())
            .finish_non_exhaustive()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.parts.kill();
    }
}

impl Parts {
    async fn stopped(&self) -> Health {
        let mut health = self.health.clone();
        let last = health.wait_for(Health::is_final).await.map(|health| health.clone());
        last.unwrap_or_else(|_| Health::Failed("the member's runtime has shut down".into()))
    }

    async fn hand_over(self) {
        let Self { handle, agent, host, system, .. } = &self;
        embedding::mark_shut_down(handle);
        let is_successor = |other: &MemberInfo| other.name != handle.name() && other.role != Role::Witness;
        let has_successor = self.members.borrow().iter().any(is_successor);
        let handover = if has_successor { self.grace / 2 } else { Duration::ZERO };
        let pods = async {
            agent.drain(system, self.grace, handover).await;
            if let Some(registry) = handle.registry()
                && let Err(status) = delete_terminated(&registry).await
            {
                tracing::warn!(%status, "cannot delete the pods that were stopped");
            }
        };
        let voters = handle.roster().voters().borrow().clone();
        let moved = futures::future::join(pods, host.drain_among(&voters));
        tokio::select! {
            biased;
            _ = self.stopped() => {}
            moved = timeout(self.grace.saturating_add(DRAIN_MARGIN), moved) => {
                if moved.is_err() {
                    tracing::warn!("the member's tasks and actors did not stop within the grace period");
                }
            }
            () = self.isolated() => tracing::info!("there is no quorum, so no other node can take over"),
        }
    }

    /// Resolves when the member has had no quorum for [`DRAIN_WITHOUT_QUORUM`].
    async fn isolated(&self) {
        let mut health = self.health.clone();
        loop {
            let is_isolated = *health.borrow_and_update() == Health::NoQuorum;
            tokio::select! {
                () = sleep(DRAIN_WITHOUT_QUORUM) => if is_isolated {
                    return;
                },
                Ok(()) = health.changed() => {}
            }
        }
    }

    /// Stops all that can be stopped without waiting. The driver task does the rest.
    fn kill(&self) {
        if self.killed.is_cancelled() {
            return;
        }
        self.killed.cancel();
        self.handle.transport().abort();
        self.tasks.kill();
        self.host.kill();
        self.system.kill();
    }

    /// Publishes the node's health until it has to stop, and then stops it.
    async fn drive(
        self,
        node: NodeMember,
        program_ended: CancellationToken,
        peers: Option<Arc<Peers>>,
        outputs: Outputs,
    ) {
        let last = tokio::select! {
            biased;
            () = self.killed.cancelled() => Health::Stopped,
            _ = node.stop_requested() => if node.removed().is_some() { Health::Removed } else { Health::Stopped },
            error = node.failure() => Health::Failed(in_one_line(&error)),
            () = self.stop.cancelled() => Health::Stopped,
            () = program_ended.cancelled() => Health::Failed("the program's tokio runtime has shut down".into()),
            address = node.moved() => {
                Health::Failed(format!("the machine's address has changed to {address}; start the member again"))
            }
            problem = health::fatal_problem(&self.host) => Health::Failed(problem.to_string()),
            never = health::publish(&self.handle, &self.host, peers.as_deref(), &outputs) => match never {},
        };
        if last != Health::Stopped {
            tracing::error!(health = ?last, "the member is stopping");
        }
        outputs.set_health(last, false);
        let graceful = async {
            self.host.shutdown().await;
            node.stop(true).await;
            self.tasks.shutdown(TASK_GRACE).await;
        };
        let is_stopped = tokio::select! {
            biased;
            () = self.killed.cancelled() => false,
            stopped = timeout(STOP_TIMEOUT, Box::pin(graceful)) => stopped.is_ok(),
        };
        if is_stopped {
            // Nothing is left for the handle's drop to kill.
            self.killed.cancel();
            return;
        }
        self.kill();
        if let Some(server) = self.handle.server() {
            embedding::abort(server).await;
        }
        self.handle.transport().close().await;
    }
}

impl Role {
    pub(super) fn of(record: &MemberRecord) -> Self {
        match record.role() {
            TokenRole::Server => Self::Server,
            TokenRole::Agent => Self::Agent,
            TokenRole::Witness => Self::Witness,
        }
    }
}

impl From<Role> for TokenRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Server => Self::Server,
            Role::Agent => Self::Agent,
            Role::Witness => Self::Witness,
        }
    }
}
