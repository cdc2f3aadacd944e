//! Configures an embedded member, and starts it: finds its cluster, starts its node, and waits until it is ready.

use std::convert::Infallible;
use std::fs::{File, TryLockError};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use phalanx_actors::Restart;
use phalanx_runtime::Runtimes;
use phalanx_runtime::task::{TaskRegistry, TaskRuntime};
use phalanx_security::JoinToken;
use phalanx_security::join::JoinError;
use phalanx_security::renewal::{now_s, system_clock};
use phalanx_sharding::Actors;
use phalanx_store::Store;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use super::app::{self, App};
use super::apply::Intent;
use super::calls::is_transient;
use super::discovery::{Discovery, Outcome, Peers};
use super::health::Health;
use super::is_ready;
use super::member::{Member, Placement, Role};
use super::member_error::MemberError;
use super::node_runtime::NodeRuntime;
use super::settings::{Checked, MemberSettings, can_be_listed};
use phalanx_local::layout::{NodeDir, make_directory};
use phalanx_local::process;
use phalanx_member::containers::Containers;
use phalanx_member::sharding::ACCESS_LABEL;
use phalanx_member::{Member as NodeMember, MemberConfig, MemberError as NodeError, Unfinished, tree};
use phalanx_membership::IdentityError;
use phalanx_membership::addresses::{API_PORT, Advertised, TRANSPORT_PORT, ports};
use phalanx_membership::enroll::read_identity;
use phalanx_membership::retry::retry;

/// How often a starting member checks whether it is ready.
const READY_POLL: Duration = Duration::from_millis(10);
/// The delay before a failed join or write is retried.
const RETRY: Duration = Duration::from_millis(100);
/// How often a starting member logs what it is waiting for.
const LOG_EVERY: Duration = Duration::from_secs(3);
/// How long a member that was just dropped or killed may still hold its directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// The first port that needs no privileges.
const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// Configures and starts a [`Member`]. Created by [`Member::builder`].
///
/// Only [`dir`](Self::dir) is required. A server that has an empty directory, and neither [`peers`](Self::peers) nor a
/// [`join`](Self::join) token, founds a cluster of its own. With [`listen`](Self::listen) it is refused instead,
/// because its peers were probably forgotten.
#[derive(Clone, Debug, Default)]
#[must_use = "a builder starts nothing until `start` is awaited"]
pub struct MemberBuilder {
    settings: MemberSettings,
    app: App,
}

/// What a starting member is waiting for.
#[derive(Default)]
pub(super) struct Progress(Mutex<String>);

impl MemberBuilder {
    /// Applies the fields of `settings` that are set. Later calls override earlier ones.
    pub fn settings(mut self, settings: MemberSettings) -> Self {
        self.settings = settings.or(self.settings);
        self
    }

    /// Sets the node's name, which is unique in the cluster. Defaults to the name that the directory already has, or
    /// else to the host name without its domain.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.settings.name = Some(name.into());
        self
    }

    /// Sets the directory for the node's identity and state. It must survive restarts of the program.
    pub fn dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.settings.dir = Some(dir.into());
        self
    }

    /// Sets the role of a new member. Defaults to [`Role::Server`].
    pub fn role(mut self, role: Role) -> Self {
        self.settings.role = Some(role);
        self
    }

    /// Sets the `IP:PORT` for connections from other nodes: UDP, and with [`peers`](Self::peers) also TCP.
    ///
    /// With peers, it defaults to `0.0.0.0:7443`. Otherwise a joining member uses the address from which it reaches the
    /// cluster, and a founding one uses loopback. Unless the port is 0, a new member also needs peers or a
    /// [`join`](Self::join) token.
    pub fn listen(mut self, address: impl ToString) -> Self {
        self.settings.listen = Some(address.to_string());
        self
    }

    /// Sets the `IP:PORT` of a server's Kubernetes API, through which other nodes also join.
    ///
    /// Defaults to the [`listen`](Self::listen) address with a port that is 1000 lower (6443 for 7443), or with a free
    /// port if that one is in use at the first start. Later starts keep the port.
    pub fn api(mut self, address: impl ToString) -> Self {
        self.settings.api = Some(address.to_string());
        self
    }

    /// Sets the IP address at which other nodes reach this one, if that is not an address of this machine, as with NAT.
    pub fn advertise(mut self, ip: impl ToString) -> Self {
        self.settings.advertise = Some(ip.to_string());
        self
    }

    /// Joins with a token from [`Member::create_token`] or `phalanx token create`. Only the first start needs it.
    pub fn join(mut self, token: impl Into<String>) -> Self {
        self.settings.join = Some(token.into());
        self
    }

    /// Sets the `HOST:PORT` of each initial server. Requires a [`secret`](Self::secret).
    ///
    /// Give every machine the same list, in which each entry names one machine, and start them in any order. The
    /// cluster is founded once all listed peers are running. From then on, one server is enough to join through, also
    /// for a machine that is not listed. The names are resolved again whenever the member has no leader, so the cluster
    /// returns even if all machines have new addresses.
    pub fn peers(mut self, peers: impl IntoIterator<Item = impl ToString>) -> Self {
        self.settings.peers = peers.into_iter().map(|peer| peer.to_string()).collect();
        self
    }

    /// Sets the secret that the peers share: at least 16 random characters, for example from `openssl rand -hex 32`.
    /// Surrounding whitespace is ignored.
    ///
    /// Whoever knows the secret can join as a server, and then controls the cluster.
    pub fn secret(mut self, secret: impl Into<String>) -> Self {
        (self.settings.secret, self.settings.secret_file) = (Some(secret.into()), None);
        self
    }

    /// Reads the [`secret`](Self::secret) from a file at the start.
    pub fn secret_file(mut self, path: impl Into<PathBuf>) -> Self {
        (self.settings.secret, self.settings.secret_file) = (None, Some(path.into()));
        self
    }

    /// Sets the cluster's name, which must be the same on all peers. Defaults to `phalanx`.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.settings.cluster = Some(name.into());
        self
    }

    /// Sets the lease of this member's actors. With a shorter lease they move sooner after a failure, but also stop
    /// after a shorter network outage. Defaults to 2 seconds; the minimum is 500 milliseconds.
    pub fn actor_lease(mut self, lease: Duration) -> Self {
        self.settings.actor_lease_ms = Some(millis(lease));
        self
    }

    /// Sets how long a handler may block its thread. The actors of that thread then start again on another, and the
    /// member is [`Health::Degraded`] until the handler returns. Defaults to 5 seconds.
    pub fn actor_block_limit(mut self, limit: Duration) -> Self {
        self.settings.actor_block_limit_ms = Some(millis(limit));
        self
    }

    /// Sets how many bytes all actors of the cluster may keep in the built-in store. Beyond that, the state of this
    /// member's actors cannot grow, so give all members the same quota. Defaults to 2 GiB.
    pub fn actor_state_quota(mut self, bytes: u64) -> Self {
        self.settings.actor_state_quota = Some(bytes);
        self
    }

    /// Sets how long [`start`](Self::start) waits for peers and a quorum. Defaults to 5 minutes.
    pub fn start_timeout(mut self, timeout: Duration) -> Self {
        self.settings.start_timeout_ms = Some(millis(timeout));
        self
    }

    /// Sets how long [`Member::drain`] waits for tasks and actors to move and stop. Running handlers and alarms
    /// get as long when their shard moves for another reason. Defaults to 30 seconds.
    pub fn shutdown_grace(mut self, grace: Duration) -> Self {
        self.settings.shutdown_grace_ms = Some(millis(grace));
        self
    }

    /// Sets the tasks, Deployments, actors and controllers that the member runs.
    pub fn app(mut self, app: App) -> Self {
        self.app = app;
        self
    }

    /// Starts the member, and returns once its node is Ready and its app is installed. The member that founds the
    /// cluster also waits until all listed peers are voters.
    ///
    /// Its tasks and controllers run on the current tokio runtime. If this future is dropped, the member stops.
    ///
    /// # Errors
    /// Fails if a setting or the app is invalid, the cluster rejects the member, or the start timeout elapses. Nothing
    /// is left running in that case.
    pub async fn start(self) -> Result<Member, MemberError> {
        self.start_boxed().await
    }

    /// Boxed, so that it is compiled here and not in each calling crate.
    fn start_boxed(self) -> BoxFuture<'static, Result<Member, MemberError>> {
        Box::pin(async move {
            let (settings, app) = (self.settings.check()?, self.app);
            let declared = app.declared().map_err(MemberError::App)?;
            let begun = Instant::now();

            make_directory(&settings.dir.0).map_err(|error| MemberError::Start(Box::new(error)))?;
            let lock = lock(&settings.dir.0).await?;
            let dir = settings.dir.clone();
            let threads = NodeRuntime::start(&settings.name, move || release(&dir, lock));
            let (node, keep_alive) = threads.map_err(|error| MemberError::Start(Box::new(error)))?;

            let placement = Placement { node: node.clone(), keep_alive, program: Handle::current() };
            let left = settings.start_timeout.saturating_sub(begun.elapsed());
            let starting = async move { start_until_ready(&settings, &app, &declared, left, &placement).await };
            let started = node.run(starting).await.expect("invariant: the start keeps its runtime alive");
            if started.is_err() {
                node.ended().await;
            }
            started
        })
    }
}

impl Progress {
    pub fn waiting_for(&self, what: String) {
        *self.0.lock() = what;
    }

    async fn log_regularly(&self) -> Infallible {
        loop {
            sleep(LOG_EVERY).await;
            tracing::warn!("the member is not ready; waiting for {}", self.0.lock());
        }
    }
}

/// Starts the member, and waits until it is ready, for at most `left`.
async fn start_until_ready(
    settings: &Checked,
    app: &App,
    declared: &[Intent],
    left: Duration,
    placement: &Placement,
) -> Result<Member, MemberError> {
    let progress = Progress::default();
    let started = async {
        let (member, voters) = start(settings, app, placement, &progress).await?;
        let ready = async {
            let has_secret = settings.secret.is_some();
            until_ready(&member, &voters, has_secret, &progress).await;
            declare(&member, declared, &progress).await?;
            progress.waiting_for("the actors' coordinator".into());
            if app.has_actors() {
                if has_secret || settings.role == Role::Server {
                    app::until_admitted(&member.parts.host).await;
                } else if !member.parts.host.ready().await {
                    tracing::warn!("this agent runs no actors until its Node has the label {ACCESS_LABEL}=true");
                }
            }
            Ok::<(), MemberError>(())
        };
        tokio::select! {
            ready = ready => ready?,
            health = member.stopped() => return Err(member.failure(health)),
        }
        Ok(member)
    };

    let timed_out = || MemberError::TimedOut { after: settings.start_timeout, waiting_for: progress.0.lock().clone() };
    tokio::select! {
        started = timeout(left, Box::pin(started)) => started.unwrap_or_else(|_| Err(timed_out())),
        never = progress.log_regularly() => match never {},
    }
}

/// Starts the node and its app. Also returns the names of the listed peers, if this member has founded the cluster.
async fn start(
    settings: &Checked,
    app: &App,
    placement: &Placement,
    progress: &Progress,
) -> Result<(Member, Vec<String>), MemberError> {
    progress.waiting_for("its peers".into());
    let actors = Actors::default();
    let registry = TaskRegistry::new();
    app.register_tasks(&registry, &actors);
    let tasks = Arc::new(TaskRuntime::new(registry, placement.program.clone()).only_tasks());

    let mut peers = None;
    let mut children = Vec::new();
    let (node, voters) = match settings.secret.clone().zip(settings.listen) {
        None => start_node(settings, app, &tasks, None, progress).await?,
        Some((secret, listen)) => {
            let (me, key) =
                ((settings.name.as_str(), settings.role, &settings.dir), (secret, settings.cluster.clone()));
            let discovery = Discovery::bind(listen, me, settings.peers.clone(), key).await?;
            let started = tokio::select! {
                never = discovery.serve(None) => match never {},
                started = start_node(settings, app, &tasks, Some(&*discovery), progress) => started?,
            };
            let state = (discovery.clone(), started.0.handle());
            children.push(tree::task("discovery", state, |(discovery, member)| async move {
                match discovery.serve(Some(&member)).await {}
            }));
            let state = (discovery.peers.clone(), started.0.handle());
            children.push(tree::task("peers", state, |(peers, member)| Peers::follow(peers, member)));
            peers = Some(discovery.peers.clone());
            if settings.role == Role::Agent {
                let request = tree::task("actors-access", discovery, Discovery::request_actors);
                children.push(request.restart(Restart::Transient));
            }
            started
        }
    };

    progress.waiting_for("its actors to start".into());
    let unfinished = Unfinished::new(node.handle().transport());
    let installed = async {
        if node.handle().server().is_some() {
            node.handle().write_kubeconfig().map_err(|error| NodeError::Agent(error.into()))?;
        }
        node.supervise(children).await?;
        let leader = app::connect(&node, &tasks).await?;
        app.start_host(&node, leader, actors.clone(), settings.actor_limits.clone(), placement.program.clone()).await
    };
    let installed = unfinished.over(installed.await).await;
    match installed {
        Ok(host) => Ok((Member::new(node, tasks, (host, actors), peers, settings.shutdown_grace, placement), voters)),
        Err(error) => {
            node.abort().await;
            Err(MemberError::of_start(error))
        }
    }
}

/// Locks the directory until the file is dropped. Two first starts would overwrite each other's keys.
async fn lock(dir: &Path) -> Result<File, MemberError> {
    let failed = |why: String| MemberError::Start(format!("cannot lock {}: {why}", dir.display()).into());
    let file = File::open(dir).map_err(|error| failed(error.to_string()))?;
    let is_held = |error: &TryLockError| matches!(error, TryLockError::WouldBlock);
    match retry((LOCK_TIMEOUT, READY_POLL), is_held, || std::future::ready(file.try_lock())).await {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(failed("another member is using it; give each its own `dir`".into())),
        Err(TryLockError::Error(error)) => Err(failed(error.to_string())),
    }
}

/// Frees the directory of a member that has stopped.
fn release(dir: &NodeDir, lock: File) {
    // The process lives on, so the file would keep another one from using the directory.
    if matches!(process::running(dir), Ok(Some((pid, _))) if pid == std::process::id().cast_signed()) {
        let _ = std::fs::remove_file(dir.run_file());
    }
    drop(lock);
}

/// Restarts the node from its directory, or else joins or founds a cluster.
async fn start_node(
    settings: &Checked,
    app: &App,
    tasks: &Arc<TaskRuntime>,
    discovery: Option<&Discovery>,
    progress: &Progress,
) -> Result<(NodeMember, Vec<String>), MemberError> {
    loop {
        let known = settings.dir.load(&settings.name).map_err(|error| MemberError::Start(Box::new(error)))?;
        let (mut join, mut voters) = (settings.join.clone(), Vec::new());
        let mut advertised = Advertised::default();
        advertised.address = settings.advertise;
        if known.is_some() && advertised.address.is_none() {
            advertised.address = address_after_move(settings).await;
        }
        let discovery = discovery.filter(|_| known.is_none() || is_expired_agent(settings));
        match discovery {
            None => {}
            Some(discovery) if join.is_some() && known.is_none() => discovery.begin_joining()?,
            Some(discovery) => match discovery.find(settings.role, progress).await? {
                Outcome::Join(token) => join = Some(token),
                Outcome::Found { names, address } => {
                    // The interface of the default route, which a founder announces otherwise, may not reach the peers.
                    let is_wildcard = settings.listen.is_some_and(|listen| listen.ip().is_unspecified());
                    advertised.address = advertised.address.or(address.filter(|_| is_wildcard));
                    voters = names;
                }
            },
        }
        progress.waiting_for("its node to start".into());
        let mut config = config(settings, tasks, join, known.is_some());
        config.advertised = Some(advertised);
        config.settings.service_listeners = app.service_listeners();
        match NodeMember::start(config).await {
            Ok(node) => {
                warn_if_alone(settings, &node, known.is_none());
                return Ok((node, voters));
            }
            Err(NodeError::Identity(IdentityError::Join(error @ JoinError::Unreachable { .. })))
                if discovery.is_some() =>
            {
                progress.waiting_for(format!("a server to join through ({error})"));
            }
            Err(error) => return Err(MemberError::of_start(error)),
        }
        sleep(RETRY).await;
    }
}

/// A member without peers cannot find out whether they were forgotten, so the log is all that can show it.
fn warn_if_alone(settings: &Checked, node: &NodeMember, is_new: bool) {
    let is_alone = node.handle().roster().members().borrow().len() <= 1;
    let has_no_others = is_alone && settings.peers.is_empty() && settings.join.is_none();
    if has_no_others && (is_new || settings.listen.is_some_and(can_be_listed)) {
        let name = &settings.name;
        tracing::warn!("{name} is a cluster of its own; members that are to share data need `peers` and `secret`");
    }
}

/// Returns the address that reaches the peers, if the member listens on all addresses and has lost its previous one.
/// The routes to the recorded servers, which decide otherwise, may be outdated too.
async fn address_after_move(settings: &Checked) -> Option<IpAddr> {
    let listen = settings.listen.filter(|listen| listen.ip().is_unspecified())?;
    let me = settings.dir.members().ok()?.into_iter().find(|member| member.name == settings.name)?;
    if !ports::is_elsewhere(me.transport.parse::<SocketAddr>().ok()?.ip()) {
        return None;
    }

    let peers = join_all(settings.peers.iter().map(|peer| ports::resolve(peer))).await;
    let mut sources = peers.iter().filter_map(|peer| ports::source_for(peer.parse().ok()?));
    sources.find(|source| !source.is_loopback() && source.is_ipv4() == listen.is_ipv4())
}

/// Returns whether the member needs a token to return. A server renews an expired certificate with its own CA key.
fn is_expired_agent(settings: &Checked) -> bool {
    let life = read_identity(&settings.dir).ok().and_then(|identity| identity.life().ok());
    settings.role == Role::Agent && life.is_some_and(|life| life.has_ended(now_s(&system_clock())))
}

fn config(settings: &Checked, tasks: &Arc<TaskRuntime>, join: Option<JoinToken>, is_known: bool) -> MemberConfig {
    let default_api = |listen: SocketAddr| {
        let below = listen.port().checked_sub(TRANSPORT_PORT - API_PORT).filter(|port| *port >= UNPRIVILEGED_PORT_MIN);
        let free = below.filter(|port| !is_known && TcpListener::bind((listen.ip(), *port)).is_ok());
        // Port 0 means the recorded port, or else any free one.
        SocketAddr::new(listen.ip(), free.unwrap_or(0))
    };

    let containers = Containers::Given(Runtimes::new(tasks.clone()));
    let mut config = MemberConfig::new(settings.name.clone(), settings.dir.clone(), settings.role.into(), containers);
    config.join = join;
    config.cluster = settings.cluster.clone();
    config.transport = settings.listen;
    config.api = settings.api.or_else(|| settings.listen.map(default_api));
    config
}

async fn until_ready(member: &Member, voters: &[String], has_secret: bool, progress: &Progress) {
    let begun = Instant::now();
    progress.waiting_for("a leader with a quorum".into());
    while let Some(what) = unmet(member, voters, has_secret).await {
        progress.waiting_for(what);
        sleep((begun.elapsed() / 10).clamp(READY_POLL, RETRY)).await;
    }
}

/// Returns the first condition of readiness that is not met.
async fn unmet(member: &Member, voters: &[String], has_secret: bool) -> Option<String> {
    let handle = &member.parts.handle;
    // A degraded member must run, so that an administrator can repair it.
    if !matches!(*member.health().borrow(), Health::Healthy | Health::Degraded(_)) {
        return Some("a leader with a quorum".into());
    }
    let Some(server) = handle.server() else {
        return match member.parts.agent.labels().await {
            None => Some("its Node to be registered".into()),
            Some(labels) if has_secret && !labels.contains_key(ACCESS_LABEL) => {
                Some("a peer to give it the right to take part in actors".into())
            }
            Some(_) => None,
        };
    };
    let nodes = server.registry().api::<Node>();
    if !nodes.get(None, handle.name()).await.is_ok_and(|node| is_ready(&node)) {
        return Some("its Node to be Ready".into());
    }
    let members = server.store.status().members;
    let missing = voters.iter().find(|name| !members.iter().any(|one| one.voter && one.name == **name))?;
    Some(format!("{missing} to join as a voter"))
}

/// Applies the app's objects, on a server.
async fn declare(member: &Member, declared: &[Intent], progress: &Progress) -> Result<(), MemberError> {
    let Some(registry) = member.parts.handle.registry() else { return Ok(()) };
    loop {
        match app::apply(&registry, declared).await {
            Err(status) if is_transient(&status) => progress.waiting_for(format!("the API ({status})")),
            applied => return applied.map_err(|status| MemberError::App(status.to_string())),
        }
        sleep(RETRY).await;
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
