//! [`App`]: what a program runs in its cluster, and how that is installed on a node.

use std::fmt::{self, Debug, Display};
use std::sync::Arc;
use std::time::Duration;

use kube::runtime::controller::{Action, Controller};
use kube::{Client, Resource};
use phalanx_actors::SupervisorSpec;
use phalanx_api::{Kinds, Status};
use phalanx_network::proxy::ServiceListeners;
use phalanx_objects::Registry;
use phalanx_runtime::task::{TaskContext, TaskRegistry, TaskRuntime};
use phalanx_sharding::{
    Actors, BLOCK_LIMIT_DEFAULT, Entity, EntityOptions, Host, HostConfig, Instance, LEASE_DEFAULT, Registrations,
    STATE_QUOTA_DEFAULT, ShardOptions, SkippingClock,
};
use phalanx_transport::RemoteActor;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;

use super::apply::{self, Intent};
use super::controller::{self, ControllerActor};
use super::deployment::TaskDeployment;
use super::health;
use super::settings::SHUTDOWN_GRACE;
use phalanx_member::{Member as NodeMember, MemberError as NodeError, embedding};
use phalanx_membership::roster::is_among;

/// How often a starting node checks whether it has been given the right to take part in actors.
const ACCESS_POLL: Duration = Duration::from_millis(20);

type RegisterTask = Arc<dyn Fn(&TaskRegistry, &Actors) + Send + Sync>;
type MakeTree = Arc<dyn Fn(Actors) -> SupervisorSpec + Send + Sync>;

/// The tasks, Deployments, actors, supervision trees and controllers of a program.
///
/// Pass the same value to [`MemberBuilder::app`](super::MemberBuilder::app) in production, and to
/// [`ClusterBuilder::app`](super::ClusterBuilder::app) in tests. Invalid names and objects are reported by `start`.
#[derive(Clone, Default)]
#[must_use]
pub struct App {
    version: Option<String>,
    tasks: Vec<RegisterTask>,
    declarations: Vec<Declaration>,
    pub(super) actors: Registrations,
    trees: Vec<MakeTree>,
    controllers: Vec<(String, controller::Run)>,
}

/// The limits and the clock of a node's actors. Each is documented in [`HostConfig`].
#[derive(Clone, Debug)]
pub(super) struct ActorLimits {
    pub lease: Duration,
    pub grace: Duration,
    pub block_limit: Duration,
    pub state_quota: u64,
    pub clock: Arc<SkippingClock>,
}

impl Default for ActorLimits {
    fn default() -> Self {
        Self {
            lease: LEASE_DEFAULT,
            grace: SHUTDOWN_GRACE,
            block_limit: BLOCK_LIMIT_DEFAULT,
            state_quota: STATE_QUOTA_DEFAULT,
            clock: Arc::default(),
        }
    }
}

#[derive(Clone, Debug)]
enum Declaration {
    Deployment(Box<TaskDeployment>),
    Manifest(String),
}

impl App {
    /// Returns an app that runs nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the version that each node advertises with its tasks, such as `env!("CARGO_PKG_VERSION")`.
    pub fn version(mut self, version: impl Into<String>) -> Self {
        self.version = Some(version.into());
        self
    }

    /// Registers an async function that pods can run as a container, with `image: task/NAME`.
    ///
    /// An `Err` becomes exit code 1 and a panic exit code 101; the pod's `restartPolicy` then applies.
    pub fn task<F, Fut, E>(self, name: impl Into<String>, task: F) -> Self
    where
        F: Fn(TaskContext) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        self.task_with_actors(name, move |context, _| task(context))
    }

    /// Like [`App::task`], for a function that also gets its node's [`Actors`]. A task can start before its node takes
    /// part in actors, and its calls then wait.
    pub fn task_with_actors<F, Fut, E>(mut self, name: impl Into<String>, task: F) -> Self
    where
        F: Fn(TaskContext, Actors) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        let name: String = name.into();
        let task = Arc::new(task);
        self.tasks.push(Arc::new(move |registry: &TaskRegistry, actors: &Actors| {
            let task = task.clone();
            let actors = actors.clone();
            registry.register(name.clone(), move |context: TaskContext| task(context, actors.clone()));
        }));
        self
    }

    /// Declares a Deployment of a task. It is applied like a [`manifest`](Self::manifest).
    pub fn deployment(mut self, deployment: TaskDeployment) -> Self {
        self.declarations.push(Declaration::Deployment(Box::new(deployment)));
        self
    }

    /// Declares the objects of a YAML or JSON manifest, such as a CustomResourceDefinition or RBAC rules.
    ///
    /// Each server applies the declared objects in order at its start, if they are missing or their declaration has
    /// changed. So a restart does not undo `kubectl scale` or `kubectl edit`. Objects that are no longer declared are
    /// not deleted. A custom object must be in the same manifest as its definition.
    pub fn manifest(mut self, text: impl Into<String>) -> Self {
        self.declarations.push(Declaration::Manifest(text.into()));
        self
    }

    /// Registers an [`Entity`]: a durable actor for each key. Call it through [`Actors::get`].
    pub fn entity<E: Entity>(self) -> Self {
        self.entity_with::<E>(EntityOptions::default())
    }

    /// Like [`App::entity`], with other options.
    pub fn entity_with<E: Entity>(mut self, options: EntityOptions) -> Self {
        self.actors.entity::<E>(options);
        self
    }

    /// Registers actors that manage their own state: at most one for each key in the cluster, started by its first message and stopped when
    /// it is idle. Call them through [`Actors::sharded`].
    pub fn sharded<A: RemoteActor>(
        self,
        name: impl Into<String>,
        make: impl Fn(Instance) -> A + Send + Sync + 'static,
    ) -> Self {
        self.sharded_with(name, ShardOptions::default(), make)
    }

    /// Like [`App::sharded`], with another number of shards or idle timeout.
    pub fn sharded_with<A: RemoteActor>(
        mut self,
        name: impl Into<String>,
        options: ShardOptions,
        make: impl Fn(Instance) -> A + Send + Sync + 'static,
    ) -> Self {
        self.actors.sharded(name, options, make);
        self
    }

    /// Registers an actor that runs on one node at a time. Call it through [`Actors::singleton`].
    pub fn singleton<A: RemoteActor>(
        mut self,
        name: impl Into<String>,
        make: impl Fn(Instance) -> A + Send + Sync + 'static,
    ) -> Self {
        self.actors.singleton(name, make);
        self
    }

    /// Registers an actor that runs on every node. Calls through [`Actors::replicated`] go to the ready ones in turn.
    pub fn replicated<A: RemoteActor>(
        mut self,
        name: impl Into<String>,
        make: impl Fn(Instance) -> A + Send + Sync + 'static,
    ) -> Self {
        self.actors.replicated(name, make);
        self
    }

    /// Runs a supervision tree on every node. Reach its actors through [`Actors::system`].
    ///
    /// If the tree gives up or fails to start, it is restarted with backoff, and its node keeps running. While it or an
    /// actor in it keeps failing, the member is [`Degraded`](super::Health::Degraded). A tree that ends normally stays
    /// stopped.
    pub fn supervise(self, tree: SupervisorSpec) -> Self {
        self.supervise_with_actors(move |_| tree.clone())
    }

    /// Like [`App::supervise`], for a tree that needs its node's [`Actors`]. `make` is called once at each start of a
    /// node, in the context of the tokio runtime that runs the tasks.
    pub fn supervise_with_actors(mut self, make: impl Fn(Actors) -> SupervisorSpec + Send + Sync + 'static) -> Self {
        self.trees.push(Arc::new(make));
        self
    }

    /// Registers a controller for the objects of type `K` in all namespaces. It runs on one server at a time, with an
    /// administrator's client.
    ///
    /// If `reconcile` fails or panics, it is called again for that object with exponential back-off. To install a
    /// CustomResourceDefinition for `K`, use [`App::manifest`].
    pub fn controller<K, F, Fut, E>(self, name: impl Into<String>, reconcile: F) -> Self
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
        F: Fn(Arc<K>, Client) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Action, E>> + Send + 'static,
        E: Display + 'static,
    {
        self.controller_with(name, |controller, _| controller, reconcile)
    }

    /// Like [`App::controller`], and lets `configure` add watches, for example with [`Controller::owns`].
    pub fn controller_with<K, F, Fut, E>(
        self,
        name: impl Into<String>,
        configure: impl Fn(Controller<K>, Client) -> Controller<K> + Send + Sync + 'static,
        reconcile: F,
    ) -> Self
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
        F: Fn(Arc<K>, Client) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Action, E>> + Send + 'static,
        E: Display + 'static,
    {
        self.controller_with_actors(name, configure, move |object, client, _| reconcile(object, client))
    }

    /// Like [`App::controller_with`], for a function that also gets its node's [`Actors`].
    pub fn controller_with_actors<K, F, Fut, E>(
        mut self,
        name: impl Into<String>,
        configure: impl Fn(Controller<K>, Client) -> Controller<K> + Send + Sync + 'static,
        reconcile: F,
    ) -> Self
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
        F: Fn(Arc<K>, Client, Actors) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Action, E>> + Send + 'static,
        E: Display + 'static,
    {
        self.controllers.push((format!("controller-{}", name.into()), controller::erase(configure, reconcile)));
        self
    }

    /// Returns whether any node has actors to host.
    pub(super) fn has_actors(&self) -> bool {
        !self.actors.is_empty() || !self.controllers.is_empty()
    }

    /// Returns whether a node has anything to run in a [`Host`].
    pub(super) fn needs_host(&self) -> bool {
        self.has_actors() || !self.trees.is_empty()
    }

    /// Returns which listeners a member needs for Services. Without tasks it gets no pods.
    pub(super) fn service_listeners(&self) -> ServiceListeners {
        if self.tasks.is_empty() { ServiceListeners::Off } else { ServiceListeners::Embedded }
    }

    pub(super) fn register_tasks(&self, registry: &TaskRegistry, actors: &Actors) {
        self.tasks.iter().for_each(|register| register(registry, actors));
        if let Some(version) = &self.version {
            registry.set_version(version.clone());
        }
    }

    /// Validates the app, and returns the objects that it declares.
    pub(super) fn declared(&self) -> Result<Vec<Intent>, String> {
        self.actors.check().map_err(|error| error.to_string())?;
        let (kinds, mut intents) = (Kinds::builtin(), Vec::new());
        for declaration in &self.declarations {
            match declaration {
                Declaration::Deployment(deployment) => {
                    for object in deployment.objects() {
                        intents.push(Intent::of(&kinds, object).map_err(|status| status.to_string())?);
                    }
                }
                Declaration::Manifest(text) => {
                    let documents = apply::manifest(&kinds, text).map_err(|error| error.to_string())?;
                    intents.extend(documents.into_iter().map(|(_, _, intent)| intent));
                }
            }
        }
        Ok(intents.into_iter().map(Intent::into_declared).collect())
    }

    /// Starts the node's actors, which `actors` then serves. Controllers run on `runtime`.
    pub(super) async fn start_host(
        &self,
        node: &NodeMember,
        leader: health::Leader,
        actors: Actors,
        limits: ActorLimits,
        runtime: Handle,
    ) -> Result<Arc<Host>, NodeError> {
        let (member, mut registrations) = (&node.handle(), self.actors.clone());
        // Only a server can issue an administrator's certificate.
        if member.server().is_some() {
            for (name, run) in &self.controllers {
                let setup = controller::Setup {
                    run: run.clone(),
                    member: member.clone(),
                    actors: actors.clone(),
                    runtime: runtime.clone(),
                };
                registrations.singleton(name.clone(), move |instance| ControllerActor::new(setup.clone(), instance));
            }
        }
        let trees = {
            let _entered = runtime.enter();
            self.trees.iter().map(|make| make(actors.clone())).collect()
        };

        // Any member may call any other.
        embedding::connect_all(member);
        let mut config = HostConfig::new(member.transport().clone(), leader, registrations, actors);
        config.trees = trees;
        config.lease = limits.lease;
        config.grace = limits.grace;
        config.block_limit = limits.block_limit;
        config.state_quota = limits.state_quota;
        config.clock = limits.clock;
        let servers = member.roster().servers();
        config.is_server = Arc::new(move |node: &str| is_among(&servers, node));

        let host = Arc::new(Host::start(config).await.map_err(|error| NodeError::Actors(error.into()))?);
        embedding::register_host(member, &host);
        Ok(host)
    }
}

impl Debug for App {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("App")
            .field("version", &self.version)
            .field("actors", &self.actors)
            .field("trees", &self.trees.len())
            .field("declarations", &self.declarations.len())
            .finish_non_exhaustive()
    }
}

/// Connects a node's tasks to the API, and returns the name of the leader for its actors.
pub(super) async fn connect(node: &NodeMember, tasks: &TaskRuntime) -> Result<health::Leader, NodeError> {
    let (child, leader) = health::endpoints(&node.handle(), tasks);
    node.supervise(vec![child]).await.map(|()| leader)
}

/// Applies the declared objects, and the RuntimeClass that their pods use. Idempotent.
pub(super) async fn apply(registry: &Registry, declared: &[Intent]) -> Result<(), Status> {
    registry.ensure_runtime_class("task").await?;
    for intent in declared {
        intent.declare(registry).await?;
    }
    Ok(())
}

/// Waits until a host has a session, and before that for the right to have one.
pub(super) async fn until_admitted(host: &Host) {
    while !host.ready().await {
        tokio::time::sleep(ACCESS_POLL).await;
    }
}
