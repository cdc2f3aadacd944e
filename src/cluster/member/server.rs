//! What a server has beside its agent: its replica of the store, what it serves to the nodes from there, and where it answers HTTPS. Also how its
//! replica becomes one of several.
//!
//! Must never exist on an agent, which asks a server. Made by `member`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_sys::errors::in_one_line;
use phalanx_sys::metrics::Metrics;
use phalanx_transport::{Remote, Transport};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::identity::NodeIdentity;
use super::{MemberError, Shared};
use crate::api_server::fail_fast::PromptStore;
use crate::api_server::{View, unreachable, while_it_answers};
use crate::encryption;
use crate::layout::{LayoutError, NodeDir};
use crate::membership::enroll::Entry;
use crate::membership::removal::Removal;
use crate::membership::roster::{self, MEMBERSHIP_PATH, Roster};
use crate::membership::votes::{may_vote, without_vote};
use crate::membership::{ClusterRecord, Membership, MembershipError};
use crate::pki::credentials::Credentials;
use crate::retry::retry;
use phalanx_api::{Kinds, Status};
use phalanx_controllers::autoscaler::Adapters;
use phalanx_failover::endpoint::LeaseEndpoint;
use phalanx_failover::lease::LeaseState;
use phalanx_gateway::{Callout, MetricsReader, NodeAccess};
use phalanx_network::ClusterNetwork;
use phalanx_objects::{Registry, Webhooks};
use phalanx_security::TokenRole;
use phalanx_security::renewal::now_s;
use phalanx_sessions::server::feed::FeedServer;
use phalanx_sessions::server::session::SessionServer;
use phalanx_store::{
    Consistency, ElectionTimings, QuicTransport, ReplicatedStore, Store, StoreConfig, StoreError, StoreFaults,
    sync_time,
};

/// A new server is let into Raft within this time, or its start fails.
const ADD_SERVER_DEADLINE: Duration = Duration::from_secs(30);
/// The pause before all servers are asked again.
const ADD_SERVER_RETRY: Duration = Duration::from_millis(50);
/// How long one of them may take.
const ADD_SERVER_ATTEMPT: Duration = Duration::from_secs(10);
/// The number in Raft of who begins a cluster, see `enrol`.
const FIRST_SERVER: u64 = 1;

/// See the module.
pub struct Server {
    /// Its replica.
    pub store: ReplicatedStore,
    /// Serves the agents while this server leads.
    pub sessions: SessionServer,
    /// What is wrong with its disk, for who tries that out.
    pub(crate) faults: StoreFaults,
    /// Where others find its HTTPS face.
    pub(crate) api: SocketAddr,
    /// Where it answers together with others.
    pub(crate) shared_api: Option<SocketAddr>,
    /// `host:port` of a load balancer or a DNS name, for kubeconfigs and join tokens.
    endpoint: Option<String>,
    network: ClusterNetwork,
    /// Are asked about what is written through it.
    webhooks: Arc<Webhooks>,
    /// Asks API servers of others for metrics.
    metrics: Arc<MetricsReader>,
    /// The member's.
    pub(crate) figures: Metrics,
    /// What is wrong with the backups that are to be made; nothing where none are.
    pub(crate) backups: Mutex<Option<String>>,
    /// Why it does not follow its file that says what is encrypted; nothing where it does.
    pub(crate) encryption: Mutex<Option<String>>,
    /// Tells all agents of services.
    feed: FeedServer,
}

/// A new server asks to be let into Raft.
#[derive(Serialize, Deserialize)]
pub(crate) struct AddServer {
    pub transport: String,
}

impl Remote for AddServer {
    const NAME: &'static str = "AddServer";
    type Reply = ();
}

/// How the replica of a member is opened that has the number `id` in Raft. Messages between servers take up to `round_trip` there and back.
pub(crate) async fn store_config(
    me: &NodeIdentity,
    id: u64,
    entry: Entry,
    roster: &Roster,
    transport: &Transport,
    round_trip: Duration,
    figures: &Metrics,
) -> StoreConfig {
    let allowed = roster.voters();
    let network = QuicTransport::new(transport.clone(), move |peer| allowed.borrow().iter().any(|s| s == peer));
    let (cluster, member) = (&me.node.cluster_id, me.record());
    let mut config = StoreConfig::new(cluster, id, &member.name, &member.transport, me.dir.store(), network);
    config.figures = figures.clone();
    config.log_keys = me.credentials.log_keys();
    // Who it is was written down behind its store.
    config.known = entry == Entry::Returns;
    let place = me.dir.0.clone();
    let sync = tokio::task::spawn_blocking(move || sync_time(&place)).await;
    // What cannot be measured has the usual time. A disk that takes nothing shows at once.
    config.timings = ElectionTimings::for_pace(sync.ok().and_then(Result::ok).unwrap_or_default(), round_trip);
    // Whatever the others measure, they are silent for as long.
    config.leader_silence_ms = Some(ElectionTimings::default().max_ms);
    config
}

/// Opens the replica of a server.
pub(crate) async fn open_store(
    me: &NodeIdentity,
    roster: &Roster,
    config: StoreConfig,
) -> Result<(ReplicatedStore, StoreFaults), MemberError> {
    let faults = config.faults.clone();
    let store = config.start().await;
    let store = store.map_err(|error| MemberError::of_store(error, roster.voters().borrow().len()))?;
    // Before anybody reads through it. What is wrong is said by `follow`, which tries again.
    let _ = encryption::take_up(&me.dir, &store).await;
    Ok((store, faults))
}

impl Server {
    /// Serves nodes and other servers from the store.
    pub(crate) fn start(
        (store, faults): (ReplicatedStore, StoreFaults),
        (api, shared_api, endpoint): (SocketAddr, Option<SocketAddr>, Option<String>),
        network: ClusterNetwork,
        roster: &Arc<Roster>,
        transport: &Transport,
        leases: &LeaseEndpoint,
        figures: &Metrics,
    ) -> Self {
        let (registry, leases) = (Registry::new(Kinds::builtin(), Arc::new(store.clone())), leases.clone());
        // Through the nodes: a server may run no pods itself.
        let access = View {
            cluster: String::new(),
            roster: roster.clone(),
            transport: transport.clone(),
            leases: leases.clone(),
            removal: None,
        };
        let access: Arc<dyn NodeAccess> = Arc::new(access);
        let metrics = Arc::new(MetricsReader::new(registry.clone(), access.clone()));
        let webhooks = Webhooks::new(Arc::new(Callout::new(registry, access)));
        let (members, status) = (roster.members(), leases.status());
        let held = move || -> Vec<String> {
            let members = members.borrow();
            // Witnesses have no tables of services.
            let idle: Vec<&str> = members.iter().filter(|one| !one.agent).map(|one| one.name.as_str()).collect();
            let held = leases.leases().into_iter().filter(|of| of.state == LeaseState::Held).map(|of| of.node);
            held.filter(|node| !idle.contains(&node.as_str())).collect()
        };
        let feed = FeedServer::new(transport, roster.servers(), Arc::new(held));
        let sessions = SessionServer::start(transport);
        phalanx_sessions::server::relay::serve(transport, sessions.clone(), status, roster.servers());
        let (figures, backups) = (figures.clone(), Mutex::default());
        let server = Self {
            store,
            sessions,
            faults,
            api,
            shared_api,
            endpoint,
            network,
            webhooks,
            metrics,
            figures,
            backups,
            encryption: Mutex::default(),
            feed,
        };
        roster::serve(transport, &server.membership());
        server.serve_newcomers(roster, transport);
        server
    }

    /// Fills the feed of Services and endpoints from this server's replica. Never returns.
    pub(super) async fn feed(self: Arc<Self>) {
        self.feed.clone().run(Registry::new(Kinds::builtin(), Arc::new(self.store.clone()))).await;
    }

    /// How autoscalers ask API servers of others.
    pub(crate) fn adapters(&self, runtime: &Handle) -> Adapters {
        self.metrics.adapters(runtime)
    }

    /// The members, over the store.
    pub fn membership(&self) -> Membership {
        Membership::new(Arc::new(self.store.clone()))
    }

    /// The same for what the leader decides: it writes nothing in another term.
    pub fn membership_in(&self, term: u64) -> Membership {
        Membership::new(Arc::new(self.store.in_term(term)))
    }

    /// The objects, over the store, with the cluster's plan of addresses.
    pub fn registry(&self) -> Registry {
        self.registry_over(Arc::new(self.store.clone()))
    }

    /// The same for clients of the API, who are told soon where nobody has led for long.
    pub(crate) fn registry_of_clients(&self, leases: LeaseEndpoint) -> Registry {
        self.registry_over(Arc::new(PromptStore::new(self.store.clone(), move || leases.lapsed_ms())))
    }

    /// The same for what the leader decides: it writes nothing in another term.
    pub fn registry_in(&self, term: u64) -> Registry {
        self.registry_over(Arc::new(self.store.in_term(term)))
    }

    fn registry_over(&self, store: Arc<dyn Store>) -> Registry {
        Registry::new(Kinds::builtin(), store)
            .with_services(self.network.services)
            .with_services_v6(self.network.services_v6)
            .with_webhooks(self.webhooks.clone())
            .with_metrics(self.figures.clone())
            .with_runtime(phalanx_runtime::added::runtime().map(|added| added.name()))
    }

    /// What takes members out of the cluster.
    pub(crate) fn removal(&self, me: &str, credentials: &Arc<Credentials>) -> Removal {
        Removal {
            me: me.to_owned(),
            store: self.store.clone(),
            // No machine stays in the cluster because a webhook is away.
            registry: self.registry().unasked(),
            membership: self.membership(),
            credentials: credentials.clone(),
        }
    }

    /// Where clients find it: at the endpoint that it advertises, else at the address that it shares with others, if there is one.
    pub(crate) fn url(&self) -> String {
        format!("https://{}", self.endpoint.clone().unwrap_or_else(|| self.shared_api.unwrap_or(self.api).to_string()))
    }

    /// Makes a join token.
    pub(crate) async fn create_token(
        &self,
        credentials: &Credentials,
        role: TokenRole,
        ttl_s: u64,
    ) -> Result<String, MembershipError> {
        let (signing, other_roots) = credentials.fingerprints()?;
        let expires_s = now_s(&credentials.clock).saturating_add(i64::try_from(ttl_s).unwrap_or(i64::MAX));
        let address = self.endpoint.clone().unwrap_or_else(|| self.api.to_string());
        let mut token = self.membership().create_token(&address, &signing, role, expires_s).await?;
        // The root that signs may be another when the token is used.
        token.roots_sha256 = other_roots;
        Ok(token.render())
    }

    /// Lets a server vote, or takes its vote.
    pub(crate) async fn set_vote(&self, name: &str, votes: bool) -> Result<(), MembershipError> {
        let membership = self.membership();
        let members = membership.members(Consistency::Linearizable).await?;
        let voteless = without_vote(&members, &self.store.status().members);
        let server = may_vote(name, votes, &members, &voteless, &membership.lost().await?);
        let server = server.map_err(MembershipError::Refused)?;
        let id = server.server_id.unwrap_or_default();
        // First, so that its next start finds it.
        membership.set_vote(name, votes).await?;
        match votes {
            true => self.store.add_server(id, name, &server.transport).await?,
            false => self.store.take_vote(id).await?,
        }
        Ok(())
    }

    /// Lets new servers and witnesses into Raft.
    fn serve_newcomers(&self, roster: &Arc<Roster>, transport: &Transport) {
        let (store, membership, roster) = (self.store.clone(), self.membership(), roster.clone());
        transport.serve(MEMBERSHIP_PATH, move |peer, request: AddServer| {
            let (store, membership, roster) = (store.clone(), membership.clone(), roster.clone());
            // Not to stop half way when the asker gives up.
            async move {
                let work = tokio::spawn(async move {
                    let members = membership.members(Consistency::Linearizable).await;
                    let members = members.map_err(|error| in_one_line(&error))?;
                    let record = members.iter().find(|r| *r.name == *peer.node).cloned();
                    let record = record.filter(|record| record.raft_id().is_some());
                    let record = record.ok_or_else(|| format!("{} did not join as a server", peer.node))?;
                    roster.learn(members);
                    // It has come: from now on its store makes promises, and nobody may begin anew in its place.
                    let came =
                        membership.update_addresses(&record.name, &request.transport, record.api.as_deref()).await;
                    came.map_err(|error| in_one_line(&error))?;
                    let id = record.raft_id().unwrap_or_default();
                    let voteless = membership.voteless().await.map_err(|error| in_one_line(&error))?;
                    let votes = !voteless.contains(&record.name);
                    let members = store.status().members;
                    // Who follows without a vote is not to have one for a moment at each start.
                    if votes || !members.iter().any(|one| one.id == id && one.addr == request.transport) {
                        let added = store.add_server(id, &record.name, &request.transport).await;
                        added.map_err(|error| in_one_line(&error))?;
                    }
                    if !votes {
                        store.take_vote(id).await.map_err(|error| in_one_line(&error))?;
                    }
                    match membership.member(&record.name).await {
                        // Removed meanwhile: nobody else would take its vote back.
                        Ok(None) => {
                            store.remove_server(id).await.map_err(|error| in_one_line(&error))?;
                            Err(format!("{} was removed from the cluster", record.name))
                        }
                        _ => Ok(()),
                    }
                });
                work.await.map_err(|error| error.to_string())?
            }
        });
    }

    /// Sees that the replica is one of its cluster: it begins a new one, or is let into Raft by the others, unless it was before. False: the others
    /// have still to take it back, see [`come_back`], and it goes on meanwhile.
    pub(crate) async fn take_part(
        &self,
        me: &NodeIdentity,
        entry: Entry,
        roster: &Roster,
        transport: &Transport,
    ) -> Result<bool, MemberError> {
        let membership = self.membership();
        // An earlier start may have ended before it came to this.
        let (servers, nobody) =
            (self.store.status().members, membership.members(Consistency::Local).await.is_ok_and(|all| all.is_empty()));
        let first = me.node.member.server_id == Some(FIRST_SERVER) && servers.len() < 2;
        if entry == Entry::Founds || (first && nobody) {
            let begun = async { Ok::<_, MemberError>(self.begin_cluster(me, &membership).await?) };
            unless_full(&me.dir, self.store.takes_nothing(), begun).await?;
        } else if entry == Entry::Joins {
            unless_full(&me.dir, self.store.takes_nothing(), enter_raft(me, roster, transport)).await?;
        } else if !servers.iter().any(|server| server.name == me.name()) {
            enter_raft(me, roster, transport).await?;
        } else {
            // Without a vote it is missed by nobody, but what runs on its machine is.
            return Ok(
                servers.iter().any(|server| server.voter && server.name == me.name()) && !has_moved(me, &servers)
            );
        }
        Ok(true)
    }

    async fn begin_cluster(&self, me: &NodeIdentity, membership: &Membership) -> Result<(), MembershipError> {
        self.store.bootstrap().await?;
        self.store.wait_for_leader(ADD_SERVER_DEADLINE).await?;
        let node = &me.node;
        let (id, name, network) = (node.cluster_id.clone(), node.cluster.clone(), node.network);
        let record = ClusterRecord { id, name, network, next_index: node.member.index + 1 };
        membership.found(&record, &me.record()).await
    }
}

/// What needs room on this member's own disk: once its store `takes_nothing`, nobody waits for it.
pub(crate) async fn unless_full(
    dir: &NodeDir,
    takes_nothing: impl Future<Output = StoreError>,
    work: impl Future<Output = Result<(), MemberError>>,
) -> Result<(), MemberError> {
    tokio::select! {
        done = work => done,
        why = takes_nothing => Err(match why {
            StoreError::DiskFull { .. } => LayoutError::Full { path: dir.0.clone() }.into(),
            why => MembershipError::from(why).into(),
        }),
    }
}

/// Whether Raft knows this member at another address. The others would dial that one after their next start.
pub(crate) fn has_moved(me: &NodeIdentity, servers: &[phalanx_store::Member]) -> bool {
    servers.iter().any(|server| server.name == me.name() && server.addr != me.record().transport)
}

/// Has the others take back a server that has moved or has no vote, as soon as somebody leads: it may be given a vote by now.
pub(crate) async fn come_back(member: Shared) {
    while let Err(error) = enter_raft(&member.me, &member.roster, &member.transport).await {
        tracing::debug!(error = in_one_line(&error), "nobody has taken this server back into Raft yet; trying again");
    }
}

/// Asks one server after the other until the leader has let this one in.
pub(crate) async fn enter_raft(me: &NodeIdentity, roster: &Roster, transport: &Transport) -> Result<(), MemberError> {
    let (request, servers) = (AddServer { transport: me.record().transport }, roster.servers());
    let ask_all = || async {
        let mut last = Status::service_unavailable("no server is known", 1);
        let servers = servers.borrow().clone();
        // The only server has nobody but itself to tell that it has moved.
        for server in servers.iter().filter(|server| *server != me.name() || servers.len() == 1) {
            let asked = transport.ask(server, MEMBERSHIP_PATH, &request, ADD_SERVER_ATTEMPT);
            let added = async { asked.await.map_err(|error| unreachable(server, &error)) };
            match while_it_answers(transport, server, added).await {
                Ok(()) => return Ok(()),
                Err(refusal) => last = refusal,
            }
        }
        Err(last)
    };
    let entered = retry((ADD_SERVER_DEADLINE, ADD_SERVER_RETRY), |_| true, ask_all).await;
    entered.map_err(|source| MemberError::NotLetIn { name: me.name().to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::Member;
    use crate::pki::renewal::tests::{World, eventually, token};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_without_a_vote_starts_where_nobody_leads_and_follows_who_does_later() {
        let world = World::new();
        let n1 = world.found("n1").await;
        let join = token(&n1, TokenRole::Server, 1).await;
        let n2 = world.start("n2", TokenRole::Server, Some(&join)).await.expect("joins");
        let own = n1.shared().as_server().expect("a server");
        eventually("its vote is taken", || async { own.set_vote("n2", false).await.is_ok() }).await;
        let votes = |of: &Member| {
            let members = of.shared().as_server().expect("a server").store.status().members;
            members.iter().any(|member| member.name == "n2" && member.voter)
        };
        eventually("n2 knows it, too", || async { !votes(&n2) }).await;
        n2.stop(true).await;
        n1.stop(true).await;

        let config = world.config("n2", TokenRole::Server, None);
        let n2 = Member::start_by(config, world.clock()).await.expect("its pods wait for it");
        let n1 = world.start("n1", TokenRole::Server, None).await.expect("leads");
        eventually("n2 holds its lease", || async { !n2.shared().leases.status().borrow().fenced }).await;
        assert!(!votes(&n1) && !votes(&n2));
        n2.stop(true).await;
        n1.stop(true).await;
    }
}
