//! A node's part in a program's actors: it follows the table, runs its shards and replicas, and receives calls.
//!
//! ```text
//! actors
//! ├── routes                  follows the coordinator's table
//! ├── pipes                   keeps a stream to each other host; see `pipe`
//! ├── topics                  passes events to this node's subscribers
//! ├── loads, saves            batch the requests of entities to the built-in store
//! ├── storages                probes the storage of each entity type; see `history`
//! ├── replicas                one shard for each replicated actor; they need no lease, and outlive the control plane
//! ├── lease                   renews the session; see `session`
//! │   └── session
//! │       ├── shards ── <kind>-<n> ── <key>
//! │       └── keeper          starts and releases shards
//! └── trees                   restarts the program's own supervision trees, if it has any; see `trees`
//! ```
//! The tree has an actor system of its own, so that a slow handler cannot delay the node's pods or controllers. The
//! lease is renewed on a thread that runs no handler of the program.

pub(crate) mod drain;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::RwLock;
use phalanx_actors::{
    ActorInfo, Backoff, ChildError, ChildSpec, Erased, Strategy, SupervisorRef, SupervisorSpec, System,
};
use phalanx_transport::Transport;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::call::TIMEOUT_MAX;
use crate::client::Actors;
use crate::clock::{Clock, SystemClock};
use crate::coordinator::FOLLOW_WAIT;
use crate::error::HostError;
use crate::history::{self, Monitor};
use crate::lease::Validity;
use crate::link::{Link, RETRY};
use crate::registry::{Kind, Registrations};
use crate::report::{Counters, FailingActor, HostProblem, HostReport};
use crate::session::{self, Session};
use crate::shard::{Shard, Site};
use crate::storage::BuiltIn;
use crate::table::Mode;
use crate::trees::Trees;
use crate::wire::{Denial, Follow, HOST_PATH, ShardToken};
use crate::{admission, pipe};

/// The default lease of a host.
pub const LEASE_DEFAULT: Duration = Duration::from_secs(2);
/// The shortest lease. It leaves just enough time for an election.
pub const LEASE_MIN: Duration = Duration::from_millis(500);
/// The longest lease.
pub const LEASE_MAX: Duration = Duration::from_secs(600);
/// The default of [`HostConfig::block_limit`]. It is half of a call's timeout, so that the calls which wait behind a
/// blocked thread still succeed.
pub const BLOCK_LIMIT_DEFAULT: Duration = Duration::from_secs(5);
/// The default of [`HostConfig::state_quota`].
pub const STATE_QUOTA_DEFAULT: u64 = 2 << 30;

pub(crate) const ROOT: &str = "actors";
/// The maximum number of threads that run a program's actors.
const THREADS_MAX: usize = 8;
/// The default of [`HostConfig::grace`].
const GRACE_DEFAULT: Duration = Duration::from_secs(30);
/// The longest delay before a denied request is repeated.
const DENIED_RETRY_MAX: Duration = Duration::from_secs(1);
/// How often a singleton or replica that failed to start is started again.
const START_RETRY: Duration = Duration::from_secs(1);

/// The configuration of a [`Host`].
#[non_exhaustive]
pub struct HostConfig {
    /// The node's transport. No actor system may be attached to it yet.
    pub transport: Transport,
    /// The name of the Raft leader.
    pub leader: watch::Receiver<Option<String>>,
    /// The actors that this node can run. Without any, it only calls those of other nodes.
    pub registrations: Registrations,
    /// The handle that this host serves. It can be passed to a later host of the same node.
    pub actors: Actors,
    /// How long entities and singletons keep running without contact to the leader, which is also how long they are
    /// unavailable after this node dies. From [`LEASE_MIN`] to [`LEASE_MAX`].
    pub lease: Duration,
    /// How long the calls and alarms of a shard may take once it has to move. Defaults to 30 seconds.
    pub grace: Duration,
    /// The actor system to use. By default the host starts one with a thread for each CPU, up to eight.
    pub system: Option<System>,
    /// How long a handler may block its thread. Then the thread is abandoned, and its shards start again on another.
    /// It does not apply to a given `system`.
    pub block_limit: Duration,
    /// How many bytes all actors together may keep in the built-in store. Beyond that, this node's cannot grow.
    pub state_quota: u64,
    /// The clocks for the lease and for alarms.
    pub clock: Arc<dyn Clock>,
    /// Returns whether a node is a server, and so may inspect the actors and delete their state. By default none is.
    pub is_server: IsServer,
    /// The program's own supervision trees, in the order of their start. They need no lease.
    pub trees: Vec<SupervisorSpec>,
}

type IsServer = Arc<dyn Fn(&str) -> bool + Send + Sync>;

impl HostConfig {
    /// Returns a configuration with the default lease.
    pub fn new(
        transport: Transport,
        leader: watch::Receiver<Option<String>>,
        registrations: Registrations,
        actors: Actors,
    ) -> Self {
        Self {
            transport,
            leader,
            registrations,
            actors,
            lease: LEASE_DEFAULT,
            grace: GRACE_DEFAULT,
            system: None,
            block_limit: BLOCK_LIMIT_DEFAULT,
            state_quota: STATE_QUOTA_DEFAULT,
            clock: Arc::new(SystemClock),
            is_server: Arc::new(|_| false),
            trees: Vec::new(),
        }
    }
}

/// Runs a program's actors on one node. Dropping it kills them.
pub struct Host {
    shared: Erased<Arc<Shared>>,
    system: System,
}

pub(crate) struct Shared {
    pub link: Arc<Link>,
    pub system: System,
    pub kinds: BTreeMap<String, Arc<Kind>>,
    pub actors: Actors,
    pub lease: Duration,
    pub grace: Duration,
    pub session: RwLock<Option<Arc<Session>>>,
    pub is_leaving: watch::Sender<bool>,
    pub replicas: RwLock<BTreeMap<String, Arc<Shard>>>,
    pub clock: Arc<dyn Clock>,
    pub is_server: IsServer,
    pub built_in: Arc<BuiltIn>,
    /// One for each kind of entity.
    pub monitors: BTreeMap<String, Arc<Monitor>>,
    pub counters: BTreeMap<String, Arc<Counters>>,
    /// The bytes of all unanswered calls.
    pub queued_bytes: Arc<AtomicUsize>,
    /// Held by the one handler that is making its last attempt before it is set aside.
    pub solitude: Arc<Semaphore>,
    pub stopped: CancellationToken,
    pub thread_abandoned: Arc<Notify>,
    /// `None` if the program has none.
    pub trees: Option<Arc<Trees>>,
    /// The number of threads in `system`.
    arbiters: usize,
    pub started: Instant,
}

impl Host {
    /// Starts the host's actors on the current runtime. It does not wait for the cluster; see [`Host::ready`].
    pub fn start(config: HostConfig) -> BoxFuture<'static, Result<Host, HostError>> {
        // Boxed, so that it is compiled here and not in each calling crate.
        Box::pin(Self::launch(config))
    }

    async fn launch(config: HostConfig) -> Result<Host, HostError> {
        let HostConfig { transport, leader, registrations, actors, lease, system, block_limit, .. } = config;
        registrations.check()?;
        if !(LEASE_MIN..=LEASE_MAX).contains(&lease) {
            let range = format!("{LEASE_MIN:?} to {LEASE_MAX:?}");
            return Err(HostError::Invalid(format!("the lease of the actors must be {range}, not {lease:?}")));
        }
        if block_limit.is_zero() {
            return Err(HostError::Invalid("the block limit of the actors must not be zero".into()));
        }
        let failed = |error: &dyn std::error::Error| HostError::Start(error.to_string());
        let cpus = || std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
        let trees = match config.trees {
            specs if specs.is_empty() => None,
            specs => Some(Arc::new(Trees::new(transport.node(), specs, cpus(), block_limit)?)),
        };
        let system = match system {
            Some(system) => system,
            None => {
                let threads = if registrations.is_empty() { 1 } else { 1 + cpus() };
                let builder = System::builder(format!("{}-app", transport.node())).arbiters(threads);
                builder.watchdog(block_limit).tolerate_io_wait().build().map_err(|error| failed(&error))?
            }
        };
        let link = Arc::new(Link::new(transport.clone(), leader, config.state_quota));
        let built_in = Arc::new(BuiltIn::new(link.clone()));
        let shared = Arc::new(Shared {
            monitors: history::monitors(&registrations, &built_in, &actors),
            built_in,
            link,
            clock: config.clock,
            is_server: config.is_server,
            counters: registrations.0.iter().map(|kind| (kind.spec.kind.clone(), Arc::default())).collect(),
            queued_bytes: Arc::default(),
            solitude: Arc::new(Semaphore::new(1)),
            stopped: CancellationToken::new(),
            thread_abandoned: Arc::default(),
            trees,
            system: system.guest_handle(),
            kinds: registrations.0.iter().map(|kind| (kind.spec.kind.clone(), kind.clone())).collect(),
            actors: actors.clone(),
            lease,
            grace: config.grace.min(TIMEOUT_MAX),
            session: RwLock::default(),
            is_leaving: watch::Sender::new(false),
            replicas: RwLock::default(),
            arbiters: system.arbiters().len(),
            started: Instant::now(),
        });
        let host = Host { shared: Erased::new(shared.clone()), system };

        let routes = actors.routes();
        transport.restrict_actors(move |peer| routes.borrow().table.hosts.contains_key(&*peer.node));
        transport.attach(&host.system).map_err(|error| failed(&error))?;
        shared.kinds.values().for_each(|kind| (kind.share)(&transport));
        actors.connect(Some(&shared));
        // Before there is a session, or nodes of 0.1.12 would find no pipe for it, and send `Deliver`.
        admission::serve(&shared);
        drain::serve(&shared);
        host.system.start(tree(&shared)).await.map_err(|error| failed(&error))?;
        if let Some(trees) = &shared.trees {
            trees.until_attempted().await;
        }
        Ok(host)
    }

    /// Waits until this node has a session, so that it can call actors. Returns false if it has no right to one.
    pub async fn ready(&self) -> bool {
        let routes = self.shared.actors.routes();
        loop {
            let session = self.shared.session.read().as_ref().map(|session| session.id);
            let table = self.shared.actors.table();
            if routes.borrow().is_forbidden {
                return false;
            }
            if session.is_some_and(|session| table.has_session(self.shared.link.transport.node(), session)) {
                return true;
            }
            sleep(RETRY / 4).await;
        }
    }

    /// Stops all actors and ends the session. Call [`Host::drain`] first, or calls in flight fail.
    pub async fn stop(self) {
        self.shutdown().await;
    }

    /// Like [`Host::stop`], for a host that is shared.
    pub async fn shutdown(&self) {
        // First, because they may call the other actors while they stop.
        if let Some(trees) = &self.shared.trees {
            trees.stop().await;
        }
        self.system.shutdown().await;
    }

    /// Ends all actors as if the process had died.
    pub fn kill(&self) {
        self.system.kill();
        if let Some(trees) = &self.shared.trees {
            trees.system.kill();
        }
    }

    /// Returns what keeps this node from running or calling actors, if anything does.
    pub fn problem(&self) -> Option<HostProblem> {
        self.shared.problem()
    }

    /// Returns the singletons, replicas and trees of this node that keep failing.
    pub fn failing(&self) -> Vec<FailingActor> {
        self.shared.failing_actors()
    }

    /// Returns the actors and supervisors of [`HostConfig::trees`].
    pub fn trees(&self) -> Vec<ActorInfo> {
        self.shared.trees.as_ref().map(|trees| trees.rows()).unwrap_or_default()
    }

    /// Waits until a blocked thread is abandoned, which changes [`Host::problem`]. Only one task may wait at a time.
    pub async fn thread_abandoned(&self) {
        self.shared.thread_abandoned.notified().await;
    }

    /// Returns the state of this node's actors. It visits every live entity.
    pub fn report(&self) -> HostReport {
        self.shared.report()
    }

    /// Returns the actor system that runs the program's registered actors.
    pub fn system(&self) -> &System {
        &self.system
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.kill();
        self.shared.actors.connect(None);
        self.shared.actors.topics().interrupt();
        self.shared.stopped.cancel();
        self.shared.link.transport.unserve(HOST_PATH);
        self.shared.link.transport.unserve(pipe::PATH);
    }
}

fn tree(host: &Arc<Shared>) -> SupervisorSpec {
    let keeper = host.clone();
    let runtime = Handle::current();
    let replicas = SupervisorSpec::new("replicas", Strategy::OneForAll)
        .child(ChildSpec::supervisor("shards", || SupervisorSpec::new("shards", Strategy::Dynamic).unlimited()))
        .child(ChildSpec::task("keeper", runtime.clone(), move || keep_replicas(keeper.clone())));
    let children = [
        task("routes", host, follow),
        task("pipes", host, |host| pipe::dial::keep_all(host.actors.clone(), host.link.transport.clone())),
        task("topics", host, |host| async move { host.actors.topics().distribute().await }),
        task("loads", host, |host| async move { host.built_in.send_reads().await }),
        task("saves", host, |host| async move { host.built_in.send_writes().await }),
        task("storages", host, history::probe_all),
        ChildSpec::supervisor("replicas", move || replicas.clone()),
        session::child(host),
    ];
    let trees = host.trees.clone().map(|trees| ChildSpec::task("trees", runtime, move || trees.clone().run()));
    let root = SupervisorSpec::new(ROOT, Strategy::OneForOne).unlimited();
    children.into_iter().chain(trees).fold(root, |root, child| root.child(child.backoff(Backoff::default())))
}

fn task<F: Future<Output = ()> + Send + 'static>(id: &str, host: &Arc<Shared>, run: fn(Arc<Shared>) -> F) -> ChildSpec {
    let host = host.clone();
    ChildSpec::task(id, Handle::current(), move || run(host.clone()))
}

/// Keeps the table current. The last one stays in use while there is no leader.
async fn follow(host: Arc<Shared>) {
    let mut known = (0, 0);
    loop {
        match host.link.ask(&Follow { known }, FOLLOW_WAIT * 2).await {
            Ok(None) => {}
            Ok(Some((version, table))) => {
                // Without a pipe to a node that is gone, nothing else would report the loss of its events. A new
                // coordinator does not know which sessions have ended before.
                let may_have_lost_node =
                    version.0 != known.0 || table.ended_sessions != host.actors.table().ended_sessions;
                if may_have_lost_node && host.actors.topics().subscriber_count() > 0 {
                    host.actors.topics().receive_loss(None);
                }

                known = version;
                host.actors.set_table(table);
            }
            Err(Denial::Retry(reason) | Denial::Failed(reason)) => {
                host.actors.set_problem(reason);
                sleep(RETRY).await;
            }
            Err(_) => {
                known = (0, 0);
                host.actors.set_forbidden();
                sleep(host.denied_delay()).await;
            }
        }
    }
}

/// Runs one replica of each replicated actor. Returns, and so is restarted, if one of their supervisors exits.
async fn keep_replicas(host: Arc<Shared>) {
    let Some(parent) = host.system.supervisor(&format!("{ROOT}/replicas/shards")) else { return };
    let mut maintained = Vec::new();
    for kind in host.kinds.values().filter(|kind| kind.mode == Mode::Replicated && !*host.is_leaving.borrow()) {
        let shard = ShardToken { kind: kind.spec.kind.clone(), number: 0, token: 0 };
        let Ok(replica) = host.start_shard(shard, None, &parent).await else { return };
        host.replicas.write().insert(kind.spec.kind.clone(), replica.clone());
        maintained.push(Box::pin(maintain(replica)));
    }
    if !maintained.is_empty() {
        futures::future::select_all(maintained).await;
        if !*host.is_leaving.borrow() {
            return;
        }
    }
    std::future::pending().await
}

/// Stops a shard's idle entities, or keeps its one actor started, until the shard has stopped.
pub(crate) async fn maintain(shard: Arc<Shard>) {
    let (mode, idle_timeout) = (shard.site.kind.mode, shard.site.kind.options.idle_timeout);
    let work = async {
        loop {
            if mode == Mode::Sharded {
                sleep((idle_timeout / 4).max(RETRY)).await;
                shard.stop_idle().await;
            } else {
                shard.ensure_started().await;
                sleep(START_RETRY).await;
            }
        }
    };
    tokio::select! {
        biased;
        () = shard.exited() => {}
        () = work => {}
    }
}

impl Shared {
    /// Returns the delay before a denied request is repeated. It is short at first, because the leader learns of a new
    /// node's rights a moment after the node has joined. Later denials need an administrator.
    pub fn denied_delay(&self) -> Duration {
        (self.started.elapsed() / 10).clamp(RETRY, DENIED_RETRY_MAX)
    }

    pub async fn start_shard(
        &self,
        shard: ShardToken,
        lease: Option<Arc<Validity>>,
        parent: &SupervisorRef,
    ) -> Result<Arc<Shard>, ChildError> {
        let (at, kind) = (0..)
            .zip(self.kinds.values())
            .find(|(_, kind)| kind.spec.kind == shard.kind)
            .ok_or(ChildError::NotFound)?;
        // The first thread is reserved for the lease.
        let arbiter = 1 + (at + usize::from(shard.number)) % self.arbiters.saturating_sub(1).max(1);
        Shard::start(Site::new(self, kind.clone(), shard, lease), self, parent, arbiter).await
    }
}
