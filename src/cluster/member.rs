//! One member of a cluster: everything that one node runs, put together.
//!
//! ```text
//!   directory ── who am I? ──▶ new cluster │ join with a token │ known member     enrol, identity
//!        └─▶ transport ─▶ roster, leases                 every member             ports, roster
//!                    └─▶ store ─▶ sessions, feed, HTTPS face         servers      server, front
//!                                     └─▶ actors, agent, control socket           roles, agent, administration
//! ```
//! A `witness` is put together from fewer of them.
//! The long-lived parts are watched over by actors (`member/...` in the tree). Must never print or exit: it answers with
//! errors. Started by the CLI's `server` and `agent`, and by whoever embeds a cluster.
pub(crate) mod agent;
pub mod containers;
mod error;
pub mod identity;
pub(crate) mod metrics;
pub mod pod_paths;
pub(crate) mod predecessors;
pub mod roles;
pub mod server;
pub(crate) mod settings;
pub mod witness;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Namespace;
use parking_lot::Mutex;
use phalanx_actors::{ChildSpec, Strategy, SupervisorSpec, System};
use phalanx_sys::errors::in_one_line;
use phalanx_sys::files::remove_unfinished;
use phalanx_sys::metrics::Metrics;
use phalanx_transport::Transport;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use self::error::MemberError;
use super::addresses::ports;
use super::addresses::reachability::Reachability;
use super::addresses::{self, AddressFile, Advertised};
use super::admin::handler::Administration;
use super::api_server::kubelet_port;
use super::api_server::{self, View};
use super::failover::fencing;
use super::kubeconfig::contexts;
use super::layout::{NodeDir, make_directory};
use super::member::containers::{CniDirs, Containers};
use super::member::identity::NodeIdentity;
use super::member::roles::{Leadership, Refresh, api_address};
use super::member::server::Server;
use super::membership::check_name;
use super::membership::enroll::{self, Entry};
use super::membership::removal::{self, Fate};
use super::membership::roster::{self, Roster};
use super::pki::credentials::Credentials;
use super::pki::csr_signer::Signing;
use super::pki::renewal::{self, Renewal, Renewing};
use super::pki::{ca_rotation, roots};
use super::{admin, backup, encryption};
use phalanx_controllers::Profile;
use phalanx_gateway::GatewayHandle;
use phalanx_network::ClusterNetwork;
use phalanx_network::ingress::IngressPorts;
use phalanx_network::load_balancer::AddressPool;
use phalanx_network::services::ServiceFilter;
use phalanx_node::{Agent, eviction};
use phalanx_objects::Registry;
use phalanx_security::join::MemberRecord;
use phalanx_security::renewal::{Clock, now_s, system_clock};
use phalanx_security::{JoinToken, TokenRole};
use phalanx_sessions::endpoint::{Heard, LeaseEndpoint};
use phalanx_sessions::lease::LeaseTimes;

/// How long containers may take to end when their node is stopped with them.
const CONTAINER_GRACE: Duration = Duration::from_secs(10);
/// How long a new cluster may take for what every cluster has, before it is ready all the same, and between two looks.
const FURNISHED_WITHIN: Duration = Duration::from_secs(10);
const FURNISHED_LOOK: Duration = Duration::from_millis(10);

/// How a member is started.
#[derive(Clone)]
pub struct MemberConfig {
    /// Its name, unique in the cluster.
    pub name: String,
    /// Its directory.
    pub dir: NodeDir,
    /// Server, agent, or witness, which [`super::member::witness::Witness`] runs. A known member keeps what it is.
    pub role: TokenRole,
    /// For the first start of a machine that joins. A server without one begins a new cluster.
    pub join: Option<JoinToken>,
    /// Name of a new cluster.
    pub cluster: String,
    /// Ranges of addresses of a new cluster; `None`: the first usual ones that are free.
    pub network: Option<ClusterNetwork>,
    /// Address of its transport; port 0 picks one, which is kept for later starts. `None`: where it was before, and at first where `ports` says.
    pub transport: Option<SocketAddr>,
    /// Address of its HTTPS face, servers only; likewise.
    pub api: Option<SocketAddr>,
    /// An address that all servers of this machine answer together, servers only.
    pub shared_api: Option<SocketAddr>,
    /// How its containers are run.
    pub containers: Containers,
    /// When its machine counts as short of something, and pods have to go.
    pub eviction: eviction::Settings,
    /// Plugins that make the interfaces of its isolated pods; `None`: they have Phalanx's own.
    pub cni: Option<CniDirs>,
    /// Where clients of Ingresses come in.
    pub ingress: IngressPorts,
    /// Where it answers as a kubelet does; `None`: nowhere.
    pub kubelet_port: Option<u16>,
    /// Where the manifests of its static pods are; `None`: in its own directory.
    pub manifests: Option<PathBuf>,
    /// Where a containerd listens; `None`: where it usually does, if there is one. For a program that brings a runtime for it.
    pub containerd: Option<PathBuf>,
    /// Addresses for services of type LoadBalancer, on servers; `None`: those that the cluster knows.
    pub load_balancer: Option<AddressPool>,
    /// What a message between two servers takes there and back where they are far apart.
    pub round_trip: Duration,
    /// Schedulers of the program around it, on servers.
    pub profiles: Vec<Profile>,
    /// Whether `phalanx up` has started it, which its node says.
    pub of_up: bool,
}

/// A running member.
pub struct Member {
    shared: Shared,
    system: System,
    tasks: Mutex<JoinSet<()>>,
    gateway: Option<GatewayHandle>,
    stopping: watch::Sender<Option<bool>>,
    agent: Arc<Agent>,
    /// The packet filter of its services, where it isolates pods.
    filter: Option<ServiceFilter>,
    fate: Fate,
}

/// The parts of a member, for who deals with it as a whole: its start and end, its administration, a program that embeds it. Actors and handlers
/// are given the parts that they use.
#[derive(Clone)]
pub struct Shared {
    /// Who it is.
    pub me: Arc<NodeIdentity>,
    /// Who the others are.
    pub roster: Arc<Roster>,
    /// What it has if it is a server.
    pub server: Option<Arc<Server>>,
    /// Its vote, if it is a witness.
    pub witness: Option<Arc<phalanx_store::Witness>>,
    /// Messages to others.
    pub transport: Transport,
    /// Its lease, and on the leader everybody's.
    pub leases: LeaseEndpoint,
    /// Where its parts count.
    pub figures: Metrics,
    /// Why pods wait there, where it cannot isolate them any more.
    pub(super) pods_wait: Arc<OnceLock<String>>,
    /// Why pods are plain processes there, where it was to isolate them.
    pub(super) pods_plain: Arc<OnceLock<String>>,
    /// Why pod traffic does not pass between it and other nodes.
    pub(super) pod_network: Arc<Mutex<Option<String>>>,
    /// Whether its pods were ended for good, as before its machine is switched off. It takes no others until its next start.
    pub(super) shut_down: Arc<AtomicBool>,
}

impl Member {
    /// Starts a member; returns when it is part of its cluster and serves.
    pub async fn start(config: MemberConfig) -> Result<Member, MemberError> {
        Self::start_by(config, system_clock()).await
    }

    /// The same, with all certificates held against another clock.
    pub fn start_by(config: MemberConfig, clock: Clock) -> BoxFuture<'static, Result<Member, MemberError>> {
        Self::start_with(config, None, clock)
    }

    /// The same for a member that advertises something else from now on. Not `async`, so that a member is compiled here, and not by whoever starts one.
    pub fn start_with(
        config: MemberConfig,
        advertised: Option<Advertised>,
        clock: Clock,
    ) -> BoxFuture<'static, Result<Member, MemberError>> {
        Box::pin(Self::begin(config, advertised, clock))
    }

    async fn begin(config: MemberConfig, advertised: Option<Advertised>, clock: Clock) -> Result<Member, MemberError> {
        let limit = phalanx_sys::open_files::raise();
        if limit < phalanx_sys::open_files::RECOMMENDED_MIN {
            tracing::warn!(
                limit,
                "few open files are allowed, which limits connections: raise LimitNOFILE or ulimit -Hn"
            );
        }
        let (me, entry, transport) = appear(&config, advertised, clock).await?;
        let unfinished = Unfinished::new(&transport);
        let outcome = Self::assemble(config, me, entry, transport).await;
        let member = unfinished.over(outcome).await?;
        if entry == Entry::Founds {
            member.shared().furnished().await;
        }
        Ok(member)
    }

    async fn assemble(
        config: MemberConfig,
        mut me: NodeIdentity,
        entry: Entry,
        transport: Transport,
    ) -> Result<Member, MemberError> {
        let server_id = me.node.member.server_id;
        let https = match server_id {
            Some(_) => Some(ports::https(&config, &me.node, entry).await?),
            None => None,
        };
        let kubelet = match config.kubelet_port {
            Some(port) => Some(kubelet_port::bind(&me.node.member, port, entry).await?),
            None => None,
        };
        me.node.member.api = https.as_ref().map(|(api, _)| api.to_string());
        let events = transport.events();
        let roster = Arc::new(Roster::open(&me.dir, &me.record(), &transport)?);
        let fate = Fate::listen(&me, events, roster.servers());
        match entry {
            Entry::Returns => me.dir.entered()?,
            Entry::Founds | Entry::Joins => me.dir.enter()?,
        }
        let figures = Metrics::default();
        let store = match server_id {
            Some(id) => {
                let settings =
                    server::store_config(&me, id, entry, &roster, &transport, config.round_trip, &figures).await;
                Some(server::open_store(&me, &roster, settings).await?)
            }
            None => None,
        };
        me.dir.save(&me.node)?;
        me.dir.entered()?;

        let heard = store.as_ref().map(|(store, _)| {
            let store = store.clone();
            Arc::new(move || store.heard_ago()) as Heard
        });
        // A server's own Raft says who leads, and whether a majority answers.
        let believed = if heard.is_some() { roster.voters() } else { roster.leaders() };
        let leases = LeaseEndpoint::start(transport.clone(), LeaseTimes::default(), believed, heard);
        if entry == Entry::Returns {
            leases.restarted();
        }
        if let Some((store, _)) = &store {
            store.before_handover(leases.giving_up());
        }
        let server = store.zip(https.as_ref()).map(|(store, (api, _))| {
            // Tokens and kubeconfigs name it. Nobody finds who listens on all addresses at that one.
            let endpoint = me.addresses.advertised.api.as_ref().map(|endpoint| endpoint.authority(api.port()));
            let addresses = (api_address(&me.record()).unwrap_or(*api), config.shared_api, endpoint);
            Arc::new(Server::start(store, addresses, me.node.network, &roster, &transport, &leases, &figures))
        });
        let shared = Shared {
            me: Arc::new(me),
            roster,
            server,
            witness: None,
            transport,
            leases,
            figures,
            pods_wait: Arc::default(),
            pods_plain: Arc::default(),
            pod_network: Arc::default(),
            shut_down: Arc::default(),
        };
        let system = System::builder(shared.name()).build().map_err(|e| MemberError::Actors(e.into()))?;
        let mut tasks = JoinSet::new();
        let mut gateway = None;
        api_server::serve_status(&shared, &system);
        ca_rotation::serve(&shared.renewing());
        if shared.server.is_none() {
            roster::tell_where(&shared.transport, shared.roster.voters());
        }
        if let (Some(server), Some((_, listener))) = (&shared.server, https) {
            renewal::serve(&shared.transport, &shared.me.credentials, &server.membership());
            roots::serve(&shared.transport, &shared.me.credentials, &server.membership());
            removal::serve(&shared.transport, &shared.me.credentials);
            let face = api_server::open(&shared, server, listener, &mut tasks).await?;
            kubelet_port::serve(&shared.transport, face.kubelets());
            gateway = Some(face);
            let reachability = Reachability::new(&shared.me, &shared.roster, &shared.transport);
            let takes_part = tokio::select! {
                never = reachability.watch() => match never {},
                part = server.take_part(&shared.me, entry, &shared.roster, &shared.transport) => part?,
                // What it still runs has to end first, see below.
                () = fate.removed() => true,
            };
            if !takes_part {
                tasks.spawn(server::come_back(shared.clone()));
            }
        }

        let actors =
            system.start(shared.actors(config.profiles.clone())).await.map_err(|e| MemberError::Actors(e.into()))?;
        let (agent, filter) = agent::start(&shared, &system, &config).await?;
        actors.start_child(shared.renewal(Some(&agent))).await.map_err(|e| MemberError::Actors(e.into()))?;
        if let Some(listener) = kubelet {
            if let Some(listener) = kubelet_port::bind_inside(&listener, agent.node_ip()).await {
                tasks.spawn(kubelet_port::listen(shared.clone(), listener));
            }
            tasks.spawn(kubelet_port::listen(shared.clone(), listener));
        }
        tasks.spawn(containers::connect(agent.clone(), filter.clone(), shared.clone()));
        tasks.spawn(settings::keep_addresses(
            shared.registry().map(|registry| registry.unasked()),
            config.load_balancer,
        ));
        if shared.server.is_some() {
            tasks.spawn(encryption::follow(shared.clone()));
            tasks.spawn(backup::schedule::follow(shared.clone()));
            tasks.spawn(contexts::follow(shared.clone()));
        }
        tasks.spawn(fencing::need_lease(shared.leases.clone(), agent.exclusive()));
        tasks.spawn(fencing::fence(system.clone(), shared.leases.status(), agent.lease()));
        tasks.spawn(fencing::share_sleep(shared.leases.clone(), shared.name().to_owned(), shared.roster.members()));
        tasks.spawn(removal::keep_out(shared.clone()));

        let dir = &shared.me.dir;
        let listener =
            admin::listen(dir).map_err(|source| MemberError::Socket { dir: dir.0.display().to_string(), source })?;
        let stopping = watch::Sender::new(None);
        let administration = Administration {
            member: shared.clone(),
            system: system.clone(),
            agent: agent.clone(),
            stopping: stopping.clone(),
        };
        tasks.spawn(admin::serve(listener, move |request| administration.clone().answer(request)));
        identity::record_running(dir)?;
        let (removed, stop) = (fate.removed(), stopping.clone());
        tasks.spawn(async move {
            removed.await;
            stop.send_replace(Some(true));
        });
        let others = shared.roster.servers().borrow().iter().any(|server| server != shared.name());
        if entry == Entry::Returns && others {
            fate.first_word().await;
        }
        let member = Member { shared, system, tasks: Mutex::new(tasks), gateway, stopping, agent, filter, fate };
        match member.removed() {
            Some(why) => {
                member.stop(true).await;
                Err(why)
            }
            None => Ok(member),
        }
    }

    /// Says so if somebody has removed it from its cluster. It asks to be stopped then, with its pods, which run elsewhere by now.
    pub fn removed(&self) -> Option<MemberError> {
        self.fate.is_removed().then(|| self.shared.cast_out())
    }

    /// Who it is, and where.
    pub fn record(&self) -> &MemberRecord {
        &self.shared.me.node.member
    }

    /// The actors.
    pub fn system(&self) -> &System {
        &self.system
    }

    /// The parts.
    pub fn shared(&self) -> &Shared {
        &self.shared
    }

    /// Resolves when somebody asked through the control socket that it stop; true: its pods, too.
    pub async fn stop_requested(&self) -> bool {
        let mut stopping = self.stopping.subscribe();
        match stopping.wait_for(Option::is_some).await {
            Ok(pods) => pods.unwrap_or(false),
            // The sender lives as long as we do.
            Err(_) => std::future::pending().await,
        }
    }

    /// Resolves when a fault in the program has ended its store: it is to be stopped without its pods, and started again.
    pub async fn crashed(&self) -> MemberError {
        match &self.shared.server {
            Some(server) => server.store.crashed().await,
            None => std::future::pending().await,
        }
        MemberError::Crashed { name: self.shared.name().to_owned() }
    }

    /// Resolves with the new address when its machine has another one: it is to be stopped without its pods, and its next start listens there.
    pub async fn moved(&self) -> IpAddr {
        addresses::moved(&self.shared.me, &self.shared.roster).await
    }

    /// Its agent.
    pub fn agent(&self) -> &Arc<Agent> {
        &self.agent
    }

    /// Says before a stop that its next start follows at once: until that is overdue, its pods are not replaced.
    pub fn leave(&self) {
        self.shared.leases.leave();
    }

    /// Stops in order: hands over the leadership, has clients go to other servers, closes connections, leaves no sign of running behind. Containers
    /// go on running, for the next start to adopt, unless `pods` says that they end, too.
    pub async fn stop(mut self, pods: bool) {
        if pods && self.fate.is_removed() {
            // Its removal counts as proof that they have ended, and their successors are about to start.
            self.agent.halt(&self.system, true);
        }
        if pods {
            // For the next start. The control plane was told before, while there was one for certain: see `administration`.
            self.agent.halted(&self.system).await;
        } else {
            self.shared.leases.secure_restart().await;
        }
        if let Some(server) = &self.shared.server {
            // While all of it still runs: until there is another leader no node has a lease, and nothing is replaced.
            server.store.hand_over().await;
        }
        let others = self.shared.roster.servers().borrow().iter().any(|server| server != self.shared.name());
        // Who ends its pods most often ends with all others.
        if let Some(gateway) = self.gateway.as_mut().filter(|_| others && !pods) {
            gateway.leave().await;
        }
        self.agent.services().ingress().drain().await;
        self.system.shutdown().await;
        if pods {
            self.agent.stop_containers(CONTAINER_GRACE).await;
            if let Some(filter) = &self.filter {
                containers::disconnect(&self.agent, filter).await;
            }
        }
        if let Some(gateway) = self.gateway {
            gateway.shutdown().await;
        }
        if let Some(server) = &self.shared.server {
            server.store.shutdown().await;
        }
        self.shared.transport.close().await;
        self.tasks.lock().abort_all();
        let dir = &self.shared.me.dir;
        let _ = std::fs::remove_file(dir.admin_socket());
        let _ = std::fs::remove_file(dir.api_socket());
        let _ = std::fs::remove_file(dir.run_file());
    }

    /// Ends as if the process had died.
    pub async fn abort(self) {
        self.shared.transport.abort();
        if let Some(server) = &self.shared.server {
            server.store.abort().await;
        }
        self.tasks.lock().abort_all();
        self.system.kill();
    }
}

impl Shared {
    /// Its name.
    pub fn name(&self) -> &str {
        self.me.name()
    }

    /// The objects, over the store; servers only.
    pub fn registry(&self) -> Option<Registry> {
        self.server.as_ref().map(|server| server.registry())
    }

    /// Waits until a new cluster has what every cluster has from its first moment: who hears that it is ready may create something at once.
    async fn furnished(&self) {
        let Some(registry) = self.registry() else { return };
        let namespaces = registry.api::<Namespace>();
        let made = async {
            while namespaces.get_local(None, "default").await.is_err() {
                tokio::time::sleep(FURNISHED_LOOK).await;
            }
        };
        // A disk as slow as that is told of elsewhere.
        let _ = tokio::time::timeout(FURNISHED_WITHIN, made).await;
    }

    /// An administrator's kubeconfig, with a new certificate; servers only.
    pub fn kubeconfig(&self) -> Result<String, String> {
        let server = self.as_server()?.url();
        self.me.credentials.kubeconfig(&self.me.node.cluster, &server).map_err(|error| in_one_line(&error))
    }

    /// Writes it into the server's directory, where kubectl and this program's own commands find it. What people have written there stays.
    pub fn write_kubeconfig(&self) -> Result<(), String> {
        let (server, path) = (self.as_server()?.url(), self.me.dir.0.join("kubeconfig"));
        let written = self.me.credentials.write_kubeconfig(&path, &self.me.node.cluster, &server);
        written.map_err(|error| in_one_line(&error))
    }

    /// What is said to a member that somebody has removed.
    pub(super) fn cast_out(&self) -> MemberError {
        let NodeIdentity { node, dir, .. } = &*self.me;
        let (command, role) = match node.member.role() {
            TokenRole::Server => ("server", "server"),
            TokenRole::Witness => ("server --witness", "witness"),
            TokenRole::Agent => ("agent", "agent"),
        };
        let (name, cluster) = (node.member.name.clone(), node.cluster.clone());
        MemberError::Removed { name, cluster, dir: dir.0.display().to_string(), command, role }
    }

    /// What only a server can do.
    pub(super) fn as_server(&self) -> Result<&Server, String> {
        let what = if self.witness.is_some() { "a witness" } else { "an agent" };
        self.server.as_deref().ok_or_else(|| format!("{} is {what}; ask a server", self.name()))
    }

    /// The cluster as this member sees it.
    pub(super) fn view(&self) -> View {
        let (cluster, roster, transport) = (self.me.node.cluster.clone(), self.roster.clone(), self.transport.clone());
        let removal = self.server.as_ref().map(|server| server.removal(self.name(), &self.me.credentials));
        View { cluster, roster, transport, leases: self.leases.clone(), removal }
    }

    /// The actors that every member has, and those of a server.
    pub(super) fn actors(&self, profiles: Vec<Profile>) -> SupervisorSpec {
        let Self { me, roster, server, transport, leases, .. } = self.clone();
        let root = me.credentials.trusted();
        let tree = SupervisorSpec::new("member", Strategy::OneForOne).intensity(10, Duration::from_secs(10));
        let (others, lease, credentials) = (roster.clone(), leases.clone(), me.credentials.clone());
        let tree = tree.child(ChildSpec::actor("membership", move || {
            Refresh::new(me.record(), others.clone(), transport.clone(), lease.clone())
        }));
        let reachability = Reachability::new(&self.me, &self.roster, &self.transport);
        let tree = tree.child(ChildSpec::actor("reachability", move || reachability.clone()));
        let Some(server) = server else { return tree };
        let (runtime, registry) = (Handle::current(), server.registry());
        let (signs, meter) = (runtime.clone(), self.view().meter());
        let tree = tree.child(ChildSpec::actor("signing", move || {
            Signing::new(registry.clone(), credentials.clone(), signs.clone())
        }));
        let dir = self.me.dir.clone();
        tree.child(ChildSpec::actor("leadership", move || {
            let (root, meter, profiles) = (root.clone(), meter.clone(), profiles.clone());
            Leadership::new(server.clone(), roster.clone(), leases.clone(), root, meter, profiles, runtime.clone())
                .in_directory(dir.clone())
        }))
    }

    /// What its credentials are made anew with.
    pub(super) fn renewing(&self) -> Arc<Renewing> {
        Arc::new(Renewing {
            me: self.me.clone(),
            servers: self.roster.servers(),
            server: self.server.clone(),
            transport: self.transport.clone(),
        })
    }

    /// The actor that keeps its credentials new, which tells people through the agent, if there is one.
    pub(super) fn renewal(&self, agent: Option<&Arc<Agent>>) -> ChildSpec {
        let renewing = self.renewing();
        let agent = agent.cloned();
        ChildSpec::actor("renewal", move || Renewal::new(renewing.clone(), agent.clone()))
    }
}

/// Finds out who a member is, or has it become one, and opens its transport.
pub(super) async fn appear(
    config: &MemberConfig,
    advertised: Option<Advertised>,
    clock: Clock,
) -> Result<(NodeIdentity, Entry, Transport), MemberError> {
    check_name(&config.name)?;
    make_directory(&config.dir.0)?;
    refuse_second(config)?;
    config.dir.unmark_killed().map_err(|error| MemberError::Agent(error.into()))?;
    // What it was writing when it was killed. There may be a key in it.
    for dir in [&config.dir.0, &config.dir.pki()] {
        remove_unfinished(dir);
    }
    let (mut node, entry, advertised) = enroll::enter(config, advertised, &clock).await?;
    let credentials = Arc::new(Credentials::open(&config.dir, &node, clock)?);
    let incarnation = config.dir.next_incarnation(now_s(&credentials.clock))?;
    let transport = ports::transport(config, &node, entry, incarnation, &credentials).await?;
    if matches!(config.containers, Containers::Own(_)) {
        predecessors::stop(&config.dir, &node).await?;
    }
    node.member.transport = ports::told(transport.local_addr(), &config.dir.members()?).to_string();
    let (dir, kept_out) = (config.dir.clone(), Arc::default());
    let (addresses, pinned) = (AddressFile::record(&dir, advertised, &node.member)?, addresses::pinned(config));
    Ok((NodeIdentity { node, dir, incarnation, kept_out, credentials, addresses, pinned }, entry, transport))
}

/// The transport of a member whose start is not over. When that is given up half way the transport ends, which its own handlers hold.
pub(super) struct Unfinished(Option<Transport>);

impl Unfinished {
    pub(super) fn new(transport: &Transport) -> Self {
        Self(Some(transport.clone()))
    }

    /// The start is over. If it has failed the transport is closed first.
    pub(super) async fn over<T>(mut self, outcome: Result<T, MemberError>) -> Result<T, MemberError> {
        let transport = self.0.take().filter(|_| outcome.is_err());
        if let Some(transport) = transport {
            transport.close().await;
        }
        outcome
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some(transport) = &self.0 {
            transport.abort();
        }
    }
}

fn refuse_second(config: &MemberConfig) -> Result<(), MemberError> {
    match identity::running(&config.dir)? {
        Some((pid, _)) if pid != std::process::id().cast_signed() => {
            Err(MemberError::Running { name: config.name.clone(), dir: config.dir.0.display().to_string(), pid })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use phalanx_transport::PeerEvent;

    use super::*;
    use crate::pki::renewal::tests::{World, eventually, token};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_start_that_is_given_up_half_way_leaves_nothing_running() {
        let world = World::new();
        let server = world.found("n1").await;
        let (transport, join) = (&server.shared().transport, token(&server, TokenRole::Server, 1).await);
        let mut events = transport.events();
        // It is let into Raft over this connection, so it cannot be done when the connection is there.
        tokio::select! {
            biased;
            up = async { while !matches!(events.recv().await, Ok(PeerEvent::Up { .. })) {} } => up,
            _ = world.start("n2", TokenRole::Server, Some(&join)) => panic!("done before it was connected"),
        }
        eventually("it is gone", || async { !transport.is_connected("n2") }).await;
        server.stop(true).await;
    }
}
