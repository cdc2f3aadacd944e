//! One node of a cluster, a server or an agent: assembles its parts and starts its supervision tree.
//!
//! ```text
//! config        what one start depends on; `node_settings` has its flags and stored settings
//! configuration checks the files that users write, and reports invalid ones
//! startup       identity (found, join or resume), transport, roster, lease; `listeners` binds the ports
//! server        on servers: the store, and what is served from it
//! tree          the supervision tree: `infra`, `member`, `agent`; `roles` runs the control plane on the leader
//! supervision   runs that tree, and reports when the node gives up
//! agent         starts the agent, with `containers`, `images`, `pod_network`, `volumes` and `replication`
//! api_server    connects the HTTPS gateway to the node: joins, logs, exec streams, the shared address, the kubelet port
//! admin         answers on the local control socket
//! failover      fencing on this node; on the leader, the detector's settings and the record of lost nodes
//! encryption    encryption at rest: loads keys and re-encrypts
//! embedding     the handle through which other crates use a running member
//! ```
//! A [`witness`] consists of fewer parts. Joins, certificates and addresses are in [`phalanx_membership`], and backups in
//! [`phalanx_backup`]. The files on disk and the socket's protocol, which clients need too, are in [`phalanx_local`].
//!
//! How a node ends:
//! ```text
//! SIGTERM, SIGINT        its containers keep running and the next start adopts them. Without a start within ten seconds, its pods are replaced
//! it gives up            the same, with a non-zero exit code. `phalanx_launcher` and `phalanx_embedded` restart their nodes
//! `down`, `chaos stop`   its containers are stopped too
//! `chaos kill`           like a power cut: the node and everything it runs are killed
//! `shutdown`             its pods are terminated and replaced before the machine is switched off
//! ```
//! A node chooses its ports at its first start and binds the same ones later, so that nodes find each other after all of them were stopped. If
//! another program has taken such a port, the start fails with an error that names it.
//!
//! This crate never prints or exits; it returns errors. It may use every other crate of a node; only the CLI and
//! `phalanx_embedded` may use it.
#![forbid(unsafe_code)]

mod admin;
mod agent;
pub mod api_server;
mod clones;
mod config;
pub mod configuration;
mod connections;
pub mod containers;
mod contexts;
#[cfg(feature = "containers")]
mod data_plane;
pub mod embedding;
mod encryption;
mod error;
mod failover;
pub mod images;
mod listeners;
mod memory;
mod metrics;
pub mod next_start;
pub mod node_settings;
mod outlook;
mod permissions;
mod pod_encryption;
mod pod_network;
pub mod pod_paths;
mod predecessors;
mod public_address;
#[cfg(feature = "containers")]
mod replication;
mod roles;
pub mod server;
mod settings;
pub mod sharding;
pub mod shutdown;
mod startup;
mod supervision;
pub mod tree;
mod upgrade;
#[cfg(feature = "containers")]
mod volumes;
pub mod witness;

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Namespace;
use parking_lot::Mutex;
use phalanx_actors::{ChildSpec, Erased, System};
use phalanx_sys::errors::in_one_line;
use phalanx_sys::metrics::Metrics;
use phalanx_transport::Transport;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::admin::Administration;
use self::api_server::{View, kubelet_port, virtual_ip};
pub use self::config::{KUBELET_PORT_AUTO, MemberConfig};
pub use self::embedding::MemberHandle;
pub use self::error::MemberError;
use self::server::Server;
pub use self::startup::Unfinished;
use self::startup::{Startup, appear};
use self::supervision::Supervision;
use self::tree::{INFRA, MEMBER, Tasks};
use phalanx_api::ingress::IngressPorts;
use phalanx_backup::Source;
use phalanx_failover::endpoint::{Heard, LeaseEndpoint};
use phalanx_gateway::GatewayHandle;
use phalanx_local::address::fallback;
use phalanx_local::layout::{api_address, entries};
use phalanx_local::process::record_running;
use phalanx_membership::addresses::reachability::Reachability;
use phalanx_membership::enroll::Entry;
use phalanx_membership::identity::NodeIdentity;
use phalanx_membership::pki::renewal::{self, Renewing};
use phalanx_membership::pki::{Rotation, ca_rotation, roots};
use phalanx_membership::removal::RemovalWatcher;
use phalanx_membership::roster::{self, Roster};
use phalanx_membership::{Handles, addresses, follow};
use phalanx_network::load_balancer;
use phalanx_network::services::ServiceFilter;
use phalanx_node::Agent;
use phalanx_objects::Registry;
use phalanx_security::TokenRole;
use phalanx_security::join::MemberRecord;

/// The grace period for containers when their node stops with them.
const CONTAINER_GRACE: Duration = Duration::from_secs(10);
/// How long a new cluster waits for its initial objects before it reports ready anyway, and the poll interval.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);
const BOOTSTRAP_POLL: Duration = Duration::from_millis(10);

/// A running member.
pub struct Member {
    shared: Shared,
    supervision: Supervision,
    gateway: Option<GatewayHandle>,
    stopping: watch::Sender<Option<bool>>,
    agent: Arc<Agent>,
    /// The packet filter for Services, if the node isolates pods.
    filter: Option<ServiceFilter>,
    removal_watcher: RemovalWatcher,
}

/// Handles to a member's parts, for code that manages the member as a whole. Actors, handlers and the crates below get
/// only the parts that they use.
#[derive(Clone)]
pub(crate) struct Shared {
    /// The member's identity.
    pub me: Arc<NodeIdentity>,
    /// The known members of the cluster.
    pub roster: Arc<Roster>,
    /// The server's parts, if the member is a server.
    pub server: Option<Arc<Server>>,
    /// The witness's Raft replica, if the member is a witness.
    pub witness: Option<Arc<phalanx_store::Witness>>,
    /// The transport to other members.
    pub transport: Transport,
    /// The member's lease and, on the leader, the lease table.
    pub leases: LeaseEndpoint,
    /// The member's metrics registry.
    pub figures: Metrics,
    /// The problems that the member's parts have raised.
    pub(crate) problems: phalanx_local::status::RaisedProblems,
    /// What the checks of its clock, certificates and backups have found.
    outlook: Arc<Mutex<outlook::Outlook>>,
    /// The agent, once it has started.
    pub(crate) agent: Erased<OnceLock<std::sync::Weak<Agent>>>,
    /// The host of an embedding program's actors, once it has started.
    pub(crate) host: Erased<OnceLock<std::sync::Weak<phalanx_sharding::Host>>>,
    /// On a server, the nodes that run twice.
    pub(crate) clones: Arc<Mutex<clones::Clones>>,
    /// Canceled once a node that has started without isolation could isolate its pods.
    can_isolate: CancellationToken,
    /// Whether `phalanx shutdown` has terminated the pods. The node accepts no new ones until its next start.
    pub(crate) shut_down: Arc<AtomicBool>,
    /// On a server, the number of the cluster's loaded images of which it has a copy.
    pub(crate) image_copies: Arc<AtomicUsize>,
}

impl Member {
    /// Starts a member, and returns once it has joined its cluster and is serving.
    pub fn start(config: MemberConfig) -> BoxFuture<'static, Result<Member, MemberError>> {
        // Boxed, so that it is compiled here and not in each calling crate.
        Box::pin(Self::begin(config))
    }

    async fn begin(config: MemberConfig) -> Result<Member, MemberError> {
        config.settings.check(&config)?;
        let limit = phalanx_sys::open_files::raise();
        if limit < phalanx_sys::open_files::RECOMMENDED_MIN {
            tracing::warn!(
                limit,
                "the open file limit is low, which limits connections; raise LimitNOFILE or ulimit -Hn"
            );
        }
        if !cfg!(target_os = "linux") {
            tracing::warn!(
                "only Linux nodes measure memory: this one refuses no write and evicts no pod when it is low"
            );
        }
        let (me, entry, transport) = appear(&config).await?;
        let unfinished = Unfinished::new(&transport);
        let outcome = Self::assemble(config, me, entry, transport).await;
        if let Ok(member) = &outcome
            && entry == Entry::Founds
        {
            member.shared.bootstrapped().await;
        }
        unfinished.over(outcome).await
    }

    async fn assemble(
        mut config: MemberConfig,
        mut me: NodeIdentity,
        entry: Entry,
        transport: Transport,
    ) -> Result<Member, MemberError> {
        let virtual_ip_flag = virtual_ip::check_flag(&me, entry, config.settings.virtual_ip).await?;
        // Bind the ports first, so that nothing has started yet if one is in use.
        let https = match me.node.member.server_id {
            Some(_) => Some(listeners::https(&config, &me.node, &me.placement, entry).await?),
            None => None,
        };
        // Without the node's address, the port opens at the restart that follows its arrival.
        let is_offline = me.node.member.transport.parse::<SocketAddr>().is_ok_and(|at| me.placement.awaits(at.ip()));
        let kubelet = kubelet_port::open(&me.node.member, config.kubelet_port.filter(|_| !is_offline), entry).await?;
        config.kubelet_port = kubelet.as_ref().map(kubelet_port::Port::number);
        me.node.member.api = https.as_ref().map(|(api, _)| api.to_string());
        let startup = Startup::new(me, entry, transport)?;
        let (shared, removal_watcher) = open_parts(startup, &config, https.as_ref().map(|(api, _)| *api)).await?;
        let mut supervision = Supervision::new(&shared)?;
        shared.serve_peers(supervision.system());

        supervision.start(tree::infra(&shared, &removal_watcher, &supervision)).await?;
        let (mut gateway, mut rejoins) = (None, false);
        if let (Some(server), Some((_, listener))) = (&shared.server, https) {
            if api_address(&shared.me.node.member).is_some_and(|api| shared.me.placement.awaits(api.ip()))
                && let Ok(bound) = listener.local_addr()
            {
                server.offline_api.get_or_init(|| fallback(bound));
            }

            let (handle, api_server) = api_server::open(&shared, server, listener, &supervision)?;
            supervision.add(INFRA, vec![api_server]).await?;
            gateway = Some(handle);
            let reachability = Reachability::new(&shared.me, &shared.roster, &shared.transport);
            rejoins = tokio::select! {
                never = reachability.watch() => match never {},
                takes_part = server.found_or_join(&shared.me, entry, &shared.roster, &shared.transport) => !takes_part?,
                // A removed node still starts its agent, in order to stop its containers below.
                () = removal_watcher.removed() => false,
            };
        }

        supervision.start(tree::member(&shared, config.profiles.clone())).await?;
        let agent::Started {
            agent,
            filter,
            #[cfg(feature = "containers")]
            copies,
        } = agent::start(&shared, &mut supervision, &config).await?;
        let settings = &config.settings;
        settings.note_taints(&shared.me.dir, entry, shared.name(), &agent);
        if let (Some(server), Some(gateway)) = (&shared.server, &gateway) {
            let child = virtual_ip::child(&shared, server, gateway.floating(), virtual_ip_flag);
            let ports = if settings.has_data_plane { config.ingress } else { IngressPorts::Off };
            supervision.add(MEMBER, vec![child, public_address::child(&shared, server, &agent, ports)]).await?;
        }

        // The remaining children need the agent.
        let kubelet_for_pods = match &kubelet {
            Some(port) => kubelet_port::bind_inside(port, agent.node_ip()).await,
            None => None,
        };
        let tasks = Tasks {
            rejoins,
            kubelet,
            kubelet_for_pods,
            load_balancer: config.load_balancer,
            settings_check: config.settings_check,
        };
        supervision.add(MEMBER, vec![tree::renewal(&shared, Some(agent.clone())), tree::tasks(&shared, tasks)]).await?;
        let stopping = watch::Sender::new(None);
        let administration = Administration {
            member: shared.clone(),
            system: supervision.system().guest_handle(),
            agent: agent.clone(),
            #[cfg(feature = "containers")]
            copies,
            stopping: stopping.clone(),
        };
        let mut infra = vec![tree::fencing(&shared, &agent, &supervision), pod_encryption::child(&shared, &agent)];
        infra.extend(pod_network::child(&shared, &agent, filter.clone()));
        infra.push(tree::admin(&shared, move |request| administration.clone().answer(request))?);
        supervision.add(INFRA, infra).await?;
        record_running(&shared.me.dir)?;

        let others = shared.roster.servers().borrow().iter().any(|server| server != shared.name());
        if entry == Entry::Returns && others {
            removal_watcher.first_verdict().await;
        }
        let member = Member { shared, supervision, gateway, stopping, agent, filter, removal_watcher };
        match member.removed() {
            Some(why) => {
                member.stop(true).await;
                Err(why)
            }
            None => Ok(member),
        }
    }

    /// Returns an error if the member was removed from its cluster. It should then be stopped with its pods, which have
    /// been replaced.
    pub fn removed(&self) -> Option<MemberError> {
        self.removal_watcher.is_removed().then(|| self.shared.cast_out())
    }

    /// Returns the member's record.
    pub fn record(&self) -> &MemberRecord {
        &self.shared.me.node.member
    }

    /// Returns the member's actor system.
    pub fn system(&self) -> &System {
        self.supervision.system()
    }

    /// Adds children to the root `member`.
    pub async fn supervise(&self, children: Vec<ChildSpec>) -> Result<(), MemberError> {
        self.supervision.add(MEMBER, children).await
    }

    /// Returns a handle, which can outlive the member.
    pub fn handle(&self) -> MemberHandle {
        MemberHandle(self.shared.clone())
    }

    #[cfg(test)]
    fn shared(&self) -> &Shared {
        &self.shared
    }

    /// Resolves when a stop was requested through the control socket, or the node was removed from its cluster. Returns whether its pods should
    /// stop too.
    pub async fn stop_requested(&self) -> bool {
        let mut stopping = self.stopping.subscribe();
        tokio::select! {
            biased;
            () = self.removal_watcher.removed() => true,
            Ok(pods) = stopping.wait_for(Option::is_some) => pods.unwrap_or(false),
        }
    }

    /// Resolves when the node has given up: a root supervisor has exited, an actor is stuck, or a part has panicked that cannot be restarted in
    /// place. Stop the node without its pods, and start it again.
    pub async fn crashed(&self) -> MemberError {
        self.failure().await
    }

    /// Like [`Member::crashed`], without borrowing the member.
    pub fn failure(&self) -> BoxFuture<'static, MemberError> {
        self.supervision.crashed()
    }

    /// Resolves with the new address when the machine's address has changed. Restart the member, without stopping its
    /// pods, to listen there.
    pub async fn moved(&self) -> IpAddr {
        addresses::moved(&self.shared.me, &self.shared.roster).await
    }

    /// Resolves when the member could isolate the pods that wait for that. Restart it, without stopping its pods.
    pub async fn can_isolate(&self) {
        self.shared.can_isolate.cancelled().await;
        if self.shared.shut_down.load(Ordering::Relaxed) {
            // A restart would undo `phalanx shutdown`.
            std::future::pending::<()>().await;
        }
    }

    /// Returns the member's agent.
    pub fn agent(&self) -> &Arc<Agent> {
        &self.agent
    }

    /// Announces a restart before a stop. The node's pods are then replaced only if its return is overdue.
    pub fn leave(&self) {
        self.shared.leases.leave();
    }

    /// Stops the member gracefully: transfers leadership, drains clients, closes connections, and removes its sockets
    /// and run file. Unless `pods` is set, containers keep running and the next start adopts them.
    pub fn stop(self, pods: bool) -> BoxFuture<'static, ()> {
        // Boxed, so that it is compiled here and not in each calling crate.
        Box::pin(async move {
            if tokio::time::timeout(self.supervision.stop_timeout(), self.stop_in_order(pods)).await.is_err() {
                tracing::warn!("the node did not stop in time after its failure; abandoning it");
            }
        })
    }

    async fn stop_in_order(mut self, pods: bool) {
        if pods && self.removal_watcher.is_removed() {
            // Kill the pods at once: the removal counts as proof that they are dead, and their replacements are
            // starting.
            self.agent.halt(self.system(), true);
        }
        if pods {
            // Record the outcome for the next start. `AdminRequest::Halt` has already informed the control plane.
            self.agent.halted(self.system()).await;
        } else {
            self.shared.leases.secure_restart().await;
        }
        if let Some(server) = &self.shared.server {
            // Transfer leadership while everything still runs: without a leader, no lease is renewed and no pod is
            // replaced.
            server.store.hand_over().await;
            server.virtual_ip.leave().await;
        }
        let others = self.shared.roster.servers().borrow().iter().any(|server| server != self.shared.name());
        // Skip the drain if the pods stop too, which usually means that the whole cluster is stopping.
        if let Some(gateway) = self.gateway.as_mut().filter(|_| others && !pods) {
            gateway.leave().await;
        }
        self.agent.services().ingress().drain().await;
        self.supervision.stop_actors().await;
        if pods || self.shared.shut_down.load(Ordering::Relaxed) {
            let agent = self.shared.me.dir.agent();
            let balanced = self.agent.services().take_balanced();
            let release = move || {
                phalanx_launcher::public_address::release(&agent);
                load_balancer::release(&balanced);
            };
            // This fails only on a panic, which has been logged.
            let _ = phalanx_sys::spawn_blocking(release).await;
        }
        agent::flush(&self.shared, &self.agent).await;
        if !pods && self.shared.shut_down.load(std::sync::atomic::Ordering::Relaxed) {
            // No pod is left to need it, and it would answer health checks with outdated routes.
            self.agent.services().stop_data_plane().await;
        }
        if pods {
            self.agent.stop_containers(CONTAINER_GRACE).await;
            // Before the rules that guard their ports are removed.
            if let Err(error) = phalanx_launcher::isolated::release_copies(&self.shared.me.dir).await {
                tracing::warn!(error = in_one_line(&*error), "cannot release the copies of replicated volumes");
            }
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
        dir.recycle(entries::ADMIN_SOCKET);
        dir.recycle(entries::API_SOCKET);
        let _ = std::fs::remove_file(memory::marker_file(&self.shared));
        dir.recycle(entries::RUN);
    }

    /// Stops the member abruptly, as if its process had died.
    pub async fn abort(self) {
        self.shared.transport.abort();
        if let Some(server) = &self.shared.server {
            server.abort().await;
        }
        self.system().kill();
    }
}

impl Shared {
    /// Returns the member's name.
    pub fn name(&self) -> &str {
        self.me.name()
    }

    /// Returns the object registry. Servers only.
    pub fn registry(&self) -> Option<Registry> {
        self.server.as_ref().map(|server| server.registry())
    }

    /// Waits until a new cluster has its initial objects, so that clients can create objects as soon as it reports
    /// ready.
    async fn bootstrapped(&self) {
        let Some(registry) = self.registry() else { return };
        let namespaces = registry.api::<Namespace>();
        let made = async {
            while namespaces.get_local(None, "default").await.is_err() {
                tokio::time::sleep(BOOTSTRAP_POLL).await;
            }
        };
        // A disk that is this slow is reported elsewhere.
        let _ = tokio::time::timeout(BOOTSTRAP_TIMEOUT, made).await;
    }

    /// An administrator's kubeconfig, with a new certificate; servers only.
    pub fn kubeconfig(&self) -> Result<String, String> {
        let server = self.as_server()?.url();
        self.me.credentials.kubeconfig(&self.me.node.cluster, &server).map_err(|error| in_one_line(&error))
    }

    /// Writes an administrator's kubeconfig to the server's directory, preserving the user's edits.
    pub fn write_kubeconfig(&self) -> Result<(), String> {
        let (server, path) = (self.as_server()?, self.me.dir.0.join("kubeconfig"));
        loop {
            let url = server.url();
            let written = self.me.credentials.write_kubeconfig(&path, &self.me.node.cluster, &url);
            // The server may have learned the virtual IP in the meantime.
            if written.is_err() || url == server.url() {
                return written.map_err(|error| in_one_line(&error));
            }
        }
    }

    /// Returns the error for a member that was removed.
    pub(crate) fn cast_out(&self) -> MemberError {
        let NodeIdentity { node, dir, .. } = &*self.me;
        let (command, role) = match node.member.role() {
            TokenRole::Server => ("server", "server"),
            TokenRole::Witness => ("server --witness", "witness"),
            TokenRole::Agent => ("agent", "agent"),
        };
        let (name, cluster) = (node.member.name.clone(), node.cluster.clone());
        MemberError::Removed { name, cluster, dir: dir.0.display().to_string(), command, role }
    }

    /// Returns the server's parts, or an error if the member is not a server.
    pub(crate) fn as_server(&self) -> Result<&Server, String> {
        let what = if self.witness.is_some() { "a witness" } else { "an agent" };
        self.server.as_deref().ok_or_else(|| format!("{} is {what}; ask a server", self.name()))
    }

    /// Returns the gateway's view of the cluster.
    pub(crate) fn view(&self) -> View {
        let (cluster, roster, transport) = (self.me.node.cluster.clone(), self.roster.clone(), self.transport.clone());
        let removal = self.server.as_ref().map(|server| server.removal(self.name(), &self.me.credentials));
        View { cluster, roster, transport, leases: self.leases.clone(), removal }
    }

    /// Registers the handlers for requests from other members.
    fn serve_peers(&self, system: &System) {
        let Self { me, transport, .. } = self;
        api_server::serve_status(self, system);
        outlook::serve(self);
        upgrade::serve(transport);
        ca_rotation::serve(&self.renewing());
        if let Some(server) = &self.server {
            renewal::serve(transport, &me.credentials, &server.membership());
            roots::serve(transport, &me.credentials, &server.membership());
            follow::serve_revocations(transport, &me.credentials);
            #[cfg(feature = "containers")]
            volumes::vaults(self).serve(me.dir.agent());
            #[cfg(feature = "containers")]
            replication::serve(self);
        }
        roster::serve_whereabouts(transport, self.roster.voters());
    }

    /// Returns the dependencies of credential renewal.
    pub(crate) fn renewing(&self) -> Arc<Renewing> {
        Arc::new(Renewing {
            me: self.me.clone(),
            servers: self.roster.servers(),
            store: self.server.as_ref().map(|server| server.store.clone()),
            transport: self.transport.clone(),
        })
    }

    /// Returns the dependencies of the loops in `phalanx_membership`.
    pub(crate) fn membership_handles(&self) -> Handles {
        Handles {
            me: self.me.clone(),
            roster: self.roster.clone(),
            transport: self.transport.clone(),
            leases: self.leases.clone(),
            store: self.server.as_ref().map(|server| server.store.clone()),
        }
    }

    /// Returns what replaces the cluster's keys, or an error if the member is not a server.
    pub(crate) fn rotation(&self) -> Result<Rotation, String> {
        let server = self.as_server()?;
        Ok(Rotation {
            me: self.me.clone(),
            transport: self.transport.clone(),
            store: server.store.clone(),
            registry: server.registry(),
        })
    }

    /// Returns what backups are taken from, or an error if the member is not a server.
    pub(crate) fn backup_source(&self) -> Result<Source, String> {
        let server = self.as_server()?;
        Ok(Source {
            me: self.me.clone(),
            store: server.store.clone(),
            faults: server.faults.clone(),
            servers: self.roster.servers(),
            problems: self.problems.clone(),
        })
    }
}

/// Opens the store and starts the lease. `api` is the address of the API server, and is `None` on an agent, which has no store.
async fn open_parts(
    startup: Startup,
    config: &MemberConfig,
    api: Option<SocketAddr>,
) -> Result<(Shared, RemovalWatcher), MemberError> {
    let Some((id, api)) = startup.me.node.member.server_id.zip(api) else { return startup.finish(None) };
    let store_config = startup.store_config(id, config).await;
    let runtime = config.settings.store_runtime.as_ref();
    if let Some(runtime) = runtime {
        phalanx_store::QuicTransport::answer_on(&startup.transport, runtime.clone());
    }
    let (store, faults) = server::open_store(&startup.me, &startup.roster, store_config, runtime).await?;
    let replica = store.clone();
    let heard: Heard = Arc::new(move || replica.heard_ago());
    let (shared, removal_watcher) = startup.finish(Some(heard))?;
    let Shared { me, roster, transport, leases, figures, .. } = &shared;
    store.before_handover(leases.giving_up());
    // Tokens and kubeconfigs contain these addresses, so they must not be the unspecified address.
    let endpoint = me.addresses.advertised.api.as_ref().map(|endpoint| endpoint.authority(api.port()));
    let addresses = (api_address(&me.record()).unwrap_or(api), config.shared_api, endpoint);
    let server = Server::start((store, faults), addresses, me.node.network, roster, transport, leases, figures);
    Ok((Shared { server: Some(Arc::new(server)), ..shared }, removal_watcher))
}

#[cfg(test)]
mod tests;
