//! One node of a cluster, a server or an agent: assembles its parts and starts its supervision tree.
//!
//! ```text
//! startup       identity (found, join or resume), transport, roster, lease
//! server        on servers: the store, and what is served from it
//! tree          the supervision tree: `infra`, `member`, `agent`
//! supervision   runs that tree, and reports when the node gives up
//! ```
//! A [`witness`] consists of fewer parts. This module never prints or exits; it returns errors. It is used by the commands `server` and `agent`,
//! and by embedded clusters.
pub(crate) mod agent;
pub mod containers;
mod error;
pub mod identity;
pub(crate) mod metrics;
mod pod_network;
pub mod pod_paths;
pub(crate) mod predecessors;
pub mod roles;
pub mod server;
pub(crate) mod settings;
mod startup;
pub(crate) mod supervision;
pub(crate) mod tree;
pub mod witness;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Namespace;
use parking_lot::Mutex;
use phalanx_actors::System;
use phalanx_sys::errors::in_one_line;
use phalanx_sys::metrics::Metrics;
use phalanx_transport::Transport;
use tokio::sync::watch;

pub use self::error::MemberError;
use self::startup::{Startup, Unfinished, appear};
use self::supervision::Supervision;
use self::tree::{INFRA, MEMBER, Tasks};
use super::addresses::reachability::Reachability;
use super::addresses::{self, Advertised, ports};
use super::admin::handler::Administration;
use super::api_server::{self, View, kubelet_port};
use super::layout::NodeDir;
use super::member::containers::{CniDirs, Containers};
use super::member::identity::NodeIdentity;
use super::member::roles::api_address;
use super::member::server::Server;
use super::membership::enroll::Entry;
use super::membership::removal::{self, Fate};
use super::membership::roster::{self, Roster};
use super::pki::renewal::{self, Renewing};
use super::pki::{ca_rotation, roots};
use phalanx_controllers::Profile;
use phalanx_failover::endpoint::{Heard, LeaseEndpoint};
use phalanx_gateway::GatewayHandle;
use phalanx_network::ClusterNetwork;
use phalanx_network::ingress::IngressPorts;
use phalanx_network::load_balancer::AddressPool;
use phalanx_network::services::ServiceFilter;
use phalanx_node::{Agent, eviction};
use phalanx_objects::Registry;
use phalanx_security::join::MemberRecord;
use phalanx_security::renewal::{Clock, system_clock};
use phalanx_security::{JoinToken, TokenRole};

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
    supervision: Supervision,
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
        // Ports first: if one is taken, nothing has been started yet.
        let https = match me.node.member.server_id {
            Some(_) => Some(ports::https(&config, &me.node, entry).await?),
            None => None,
        };
        let kubelet = match config.kubelet_port {
            Some(port) => Some(kubelet_port::bind(&me.node.member, port, entry).await?),
            None => None,
        };
        me.node.member.api = https.as_ref().map(|(api, _)| api.to_string());
        let startup = Startup::new(me, entry, transport)?;
        let (shared, fate) = open_parts(startup, &config, https.as_ref().map(|(api, _)| *api)).await?;
        let mut supervision = Supervision::new(shared.name())?;
        shared.serve_peers(supervision.system());

        supervision.start(tree::infra(&shared, &fate, &supervision)).await?;
        let (mut gateway, mut rejoins) = (None, false);
        if let (Some(server), Some((_, listener))) = (&shared.server, https) {
            let (handle, api_server) = api_server::open(&shared, server, listener, &supervision)?;
            supervision.add(INFRA, vec![api_server]).await?;
            gateway = Some(handle);
            let reachability = Reachability::new(&shared.me, &shared.roster, &shared.transport);
            rejoins = tokio::select! {
                never = reachability.watch() => match never {},
                takes_part = server.take_part(&shared.me, entry, &shared.roster, &shared.transport) => !takes_part?,
                // A removed node still starts its agent, in order to stop its containers below.
                () = fate.removed() => false,
            };
        }

        supervision.start(tree::member(&shared, config.profiles.clone())).await?;
        let (agent, filter) = agent::start(&shared, &mut supervision, &config).await?;

        // The remaining children need the agent.
        let kubelet_for_pods = match &kubelet {
            Some(listener) => kubelet_port::bind_inside(listener, agent.node_ip()).await,
            None => None,
        };
        let tasks = Tasks { rejoins, kubelet, kubelet_for_pods, load_balancer: config.load_balancer };
        supervision.add(MEMBER, vec![tree::renewal(&shared, Some(agent.clone())), tree::tasks(&shared, tasks)]).await?;
        let stopping = watch::Sender::new(None);
        let administration = Administration {
            member: shared.clone(),
            system: supervision.system().guest_handle(),
            agent: agent.clone(),
            stopping: stopping.clone(),
        };
        let mut infra = vec![tree::fencing(&shared, &agent, &supervision)];
        infra.extend(pod_network::child(&shared, &agent, filter.clone()));
        infra.push(tree::admin(&shared, move |request| administration.clone().answer(request))?);
        supervision.add(INFRA, infra).await?;
        identity::record_running(&shared.me.dir)?;

        let others = shared.roster.servers().borrow().iter().any(|server| server != shared.name());
        if entry == Entry::Returns && others {
            fate.first_word().await;
        }
        let member = Member { shared, supervision, gateway, stopping, agent, filter, fate };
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
        self.supervision.system()
    }

    /// The parts.
    pub fn shared(&self) -> &Shared {
        &self.shared
    }

    /// Resolves when a stop was requested through the control socket, or the node was removed from its cluster. Returns whether its pods should
    /// stop too.
    pub async fn stop_requested(&self) -> bool {
        let mut stopping = self.stopping.subscribe();
        tokio::select! {
            biased;
            () = self.fate.removed() => true,
            Ok(pods) = stopping.wait_for(Option::is_some) => pods.unwrap_or(false),
        }
    }

    /// Resolves when the node has given up: a root supervisor has exited, an actor is stuck, or a part has panicked that cannot be restarted in
    /// place. Stop the node without its pods, and start it again.
    pub async fn crashed(&self) -> MemberError {
        self.failure().await
    }

    /// Like [`Member::crashed`], without borrowing the member.
    pub(crate) fn failure(&self) -> BoxFuture<'static, MemberError> {
        self.supervision.crashed()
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
    pub async fn stop(self, pods: bool) {
        if tokio::time::timeout(self.supervision.stop_timeout(), self.stop_in_order(pods)).await.is_err() {
            tracing::warn!("the node did not stop in time after its failure; abandoning it");
        }
    }

    async fn stop_in_order(mut self, pods: bool) {
        if pods && self.fate.is_removed() {
            // Its removal counts as proof that they have ended, and their successors are about to start.
            self.agent.halt(self.system(), true);
        }
        if pods {
            // For the next start. The control plane was told before, while there was one for certain: see `administration`.
            self.agent.halted(self.system()).await;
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
        self.supervision.stop_actors().await;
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
        self.supervision.system().shutdown().await;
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
        self.system().kill();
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

    /// Registers the handlers for requests from other members.
    fn serve_peers(&self, system: &System) {
        let Self { me, transport, .. } = self;
        api_server::serve_status(self, system);
        ca_rotation::serve(&self.renewing());
        if let Some(server) = &self.server {
            renewal::serve(transport, &me.credentials, &server.membership());
            roots::serve(transport, &me.credentials, &server.membership());
            removal::serve(transport, &me.credentials);
        } else if self.witness.is_none() {
            roster::tell_where(transport, self.roster.voters());
        }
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
}

/// Opens the store and starts the lease. `api` is the address of the API server, and is `None` on an agent, which has no store.
async fn open_parts(
    startup: Startup,
    config: &MemberConfig,
    api: Option<SocketAddr>,
) -> Result<(Shared, Fate), MemberError> {
    let Some((id, api)) = startup.me.node.member.server_id.zip(api) else { return startup.finish(None) };
    let settings = startup.store_config(id, config).await;
    let (store, faults) = server::open_store(&startup.me, &startup.roster, settings).await?;
    let replica = store.clone();
    let heard: Heard = Arc::new(move || replica.heard_ago());
    let (shared, fate) = startup.finish(Some(heard))?;
    let Shared { me, roster, transport, leases, figures, .. } = &shared;
    store.before_handover(leases.giving_up());
    // Tokens and kubeconfigs contain these addresses, so they must not be the unspecified address.
    let endpoint = me.addresses.advertised.api.as_ref().map(|endpoint| endpoint.authority(api.port()));
    let addresses = (api_address(&me.record()).unwrap_or(api), config.shared_api, endpoint);
    let server = Server::start((store, faults), addresses, me.node.network, roster, transport, leases, figures);
    Ok((Shared { server: Some(Arc::new(server)), ..shared }, fate))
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
