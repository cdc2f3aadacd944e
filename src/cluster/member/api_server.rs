//! Connects the HTTPS gateway to a server: joins, the cluster status, and requests that are forwarded to nodes.
//!
//! Also defines the tree and usage requests that every member answers about itself.

pub mod actor_api;
mod actors;
pub(crate) mod fail_fast;
pub(crate) mod kubelet_port;
pub mod logs;
mod observed;
mod security;
pub(crate) mod shared_address;
pub mod streams;
pub mod usable;
pub(crate) mod virtual_ip;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use phalanx_actors::__private::TreeRow;
use phalanx_actors::{ChildSpec, System};
use phalanx_sys::errors::in_one_line;
use phalanx_transport::{Gate, Remote, Transport};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;

use self::observed::PortsRequest;
use super::api_server::shared_address::Sockets;
use super::api_server::usable::Usable;
use super::failover::fencing;
use crate::server::Server;
use crate::sharding::program_tree;
use crate::supervision::{Fatal, Supervision};
use crate::tree::{escalating, retrying, subtree, task};
use crate::{MemberError, Shared, images, metrics};
use phalanx_api::Status;
use phalanx_api::reports::{FailedBind, PodPorts, Protocol};
use phalanx_controllers::autoscaler::Meter;
use phalanx_failover::endpoint::LeaseEndpoint;
use phalanx_gateway::{
    ActorsRequest, Audit, ByteStream, ClusterView, Extras, Gateway, GatewayConfig, GatewayHandle, ImageRequest,
    Issuers, JoinHandler, Listen, LogRequest, NodeAccess, SharedAddress, Streams, Way,
};
use phalanx_local::admin::ANSWER_DEADLINE;
use phalanx_local::status::{ClusterStatus, NodeAnswer};
use phalanx_membership::addresses::{placement, ports};
use phalanx_membership::pki::credentials::Credentials;
use phalanx_membership::pki::roots::RootsNow;
use phalanx_membership::removal::Removal;
use phalanx_membership::roster::{MEMBERSHIP_PATH, Roster, StatusRequest, for_servers};
use phalanx_membership::{Membership, MembershipError, join_retry, takeover};
use phalanx_node::Agent;
use phalanx_node::usage::{NodeUsage, PastUsage};
use phalanx_security::join::{JoinRequest, JoinResponse, MemberRecord, Returning};
use phalanx_security::renewal::now_s;
use phalanx_security::{GivenCertificate, certificates};

/// How often an admission is retried because the roots changed during it.
const ROOTS_TRIES_MAX: usize = 8;
/// The timeout for a node's resource usage. The node takes two samples, see `node::usage`.
const USAGE_TIMEOUT: Duration = Duration::from_secs(4);

/// Asks a node for its supervision tree.
#[derive(Serialize, Deserialize)]
pub struct TreeRequest;

impl Remote for TreeRequest {
    const NAME: &'static str = "Tree";
    /// JSON, so that versions with different fields stay compatible.
    type Reply = String;
}

/// Asks a node for the resource usage of its machine and containers.
#[derive(Serialize, Deserialize)]
pub struct UsageRequest;

impl Remote for UsageRequest {
    const NAME: &'static str = "Usage";
    /// JSON.
    type Reply = String;
}

/// Asks a node for its machine's resource usage over the last hour.
#[derive(Serialize, Deserialize)]
pub struct PastUsageRequest;

impl Remote for PastUsageRequest {
    const NAME: &'static str = "PastUsage";
    /// JSON.
    type Reply = String;
}

/// Asks a node for its stats summary, in the kubelet's format.
#[derive(Serialize, Deserialize)]
pub struct SummaryRequest;

impl Remote for SummaryRequest {
    const NAME: &'static str = "Summary";
    /// JSON.
    type Reply = String;
}

/// Registers the status and tree handlers on a member. Any peer may send [`StatusRequest`], because a joining member
/// needs it before it is known. Only servers may send [`TreeRequest`], because the tree reveals pod names.
pub(super) fn serve_status(member: &Shared, system: &System) {
    let (of, system, servers) = (member.clone(), system.clone(), member.roster.servers());
    member.transport.serve(MEMBERSHIP_PATH, move |peer, StatusRequest| {
        if peer.node.starts_with(takeover::PROBE_PREFIX) && !of.leases.is_cut_off() {
            tracing::warn!("a restored or recovered server is trying to start; this node stays with its leader");
            of.leases.verify_contact();
        }
        let of = of.clone();
        async move { Ok(of.status_as_written().await.to_string()) }
    });
    let host = member.host.clone();
    member.transport.serve(MEMBERSHIP_PATH, move |peer, TreeRequest| {
        let allowed = for_servers(&servers, &peer.node);
        let system = system.clone();
        let host = host.clone();
        async move {
            allowed?;
            let rows = program_tree::rows(&system, host.get()).await.map_err(|e| e.to_string())?;
            serde_json::to_string(&rows).map_err(|e| e.to_string())
        }
    });
    security::serve(member);
}

/// Answers the servers' requests for usage and ports. Called on every member.
pub fn serve_usage(transport: &Transport, agent: &Arc<Agent>, servers: &watch::Receiver<Vec<String>>) {
    observed::serve(transport, agent.clone(), servers.clone());
    let (of, known) = (agent.clone(), servers.clone());
    transport.serve(MEMBERSHIP_PATH, move |peer, PastUsageRequest| {
        let text = || serde_json::to_string(&of.past_usage()).map_err(|e| e.to_string());
        let answer = for_servers(&known, &peer.node).and_then(|()| text());
        async move { answer }
    });
    let (of, known) = (agent.clone(), servers.clone());
    transport.serve(MEMBERSHIP_PATH, move |peer, UsageRequest| {
        let (agent, allowed) = (of.clone(), for_servers(&known, &peer.node));
        async move {
            allowed?;
            serde_json::to_string(&agent.usage().await).map_err(|e| e.to_string())
        }
    });
    let (of, known) = (agent.clone(), servers.clone());
    transport.serve(MEMBERSHIP_PATH, move |peer, SummaryRequest| {
        let (agent, allowed) = (of.clone(), for_servers(&known, &peer.node));
        async move {
            allowed?;
            Ok(agent.summary().await.to_string())
        }
    });
}

/// Returns the error for a request whose node is unreachable.
pub(super) fn unreachable(node: &str, why: &dyn std::fmt::Display) -> Status {
    Status::service_unavailable(format!("node {node}: {why}"), 1)
}

/// Returns the timeout for a node's response: [`ANSWER_DEADLINE`], plus a round trip with one lost packet.
fn answer_deadline(transport: &Transport, node: &str) -> Duration {
    ANSWER_DEADLINE + transport.round_trip(node).unwrap_or_default() * 3
}

/// Runs a long request to another node, and fails if that node does not answer a status probe within
/// [`ANSWER_DEADLINE`].
pub(super) async fn with_liveness_check<T>(
    transport: &Transport,
    node: &str,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let silence = async {
        while transport.ask(node, MEMBERSHIP_PATH, &StatusRequest, answer_deadline(transport, node)).await.is_ok() {
            tokio::time::sleep(ANSWER_DEADLINE).await;
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        () = silence => Err(unreachable(node, &"it does not answer")),
    }
}

/// Prepares the API server. It serves while the returned subtree, `infra/api-server`, runs.
pub(super) fn open(
    member: &Shared,
    server: &Server,
    listener: TcpListener,
    supervision: &Supervision,
) -> Result<(GatewayHandle, ChildSpec), MemberError> {
    let (mut essential, mut tasks) = (Vec::new(), Vec::new());
    let credentials = &member.me.credentials;
    let (identity, view) = (credentials.identity(), Arc::new(member.view()));
    let config = GatewayConfig {
        listen: Listen::Bound(listener),
        shared: server.shared_api.map(|address| {
            let serving = watch::Sender::new(true);
            let sockets = Sockets::new(&member.me.dir, address);
            tasks.push(task("socket-handover", sockets.clone(), Sockets::give));
            let shared = SharedAddress { address, serving: serving.subscribe(), sockets: sockets.clone() };
            essential.push(task(
                "shared-address",
                (Usable::new(&member.leases, &server.store), serving, sockets),
                |(usable, serving, sockets)| fencing::withdraw_while_unusable(usable, serving, sockets),
            ));
            shared
        }),
        client_ca: certificates(&credentials.trusted().borrow())?,
        server_cert_chain: identity.chain()?,
        server_key: identity.key()?,
        advertise: server.api.to_string(),
        registry: server.registry_of_clients(member.leases.clone()),
        node_access: view.clone(),
        cluster_view: view,
        join: Arc::new(Admission {
            own: member.me.record(),
            first_term: member.me.takeover.epoch(),
            roster: member.roster.clone(),
            credentials: credentials.clone(),
            membership: server.membership().with_list(server.members.clone()),
            removal: server.removal(member.name(), credentials),
            transport: member.transport.clone(),
        }),
    };
    let audit_policy = crate::configuration::in_force(&member.me.dir.audit_policy());
    let audit = member.figures.record(|| Audit::open(&audit_policy, &member.me.dir.0))?;
    if let Some(audit) = &audit {
        server.audits.get_or_init(|| audit.records_anything());
        server.audit_omissions.get_or_init(|| audit.omissions());
    }
    if let Some(ended) = audit.as_ref().map(Audit::writer_ended) {
        let cause = Fatal::Part("the writer of the audit log");
        essential.push(supervision.monitor("audit", cause, move || ended.clone().cancelled_owned()));
    }
    let issuers = Issuers::open(&crate::configuration::in_force(&member.me.dir.authentication()))?;
    let extras = Extras { audit, issuers, ..Extras::default() };
    let (gateway, loops) = Gateway::prepare(config, credentials.clock.clone(), extras)?;
    credentials.serve_https(gateway.certificates())?;
    kubelet_port::serve(&member.transport, gateway.kubelets());
    let bound = gateway.local_addr();
    if !bound.ip().is_unspecified() && !bound.ip().is_loopback() {
        tasks.push(task("loopback", gateway.floating(), move |gateway| placement::serve_fallback(gateway, bound)));
    }
    for one in loops {
        let children = if one.is_listener { &mut essential } else { &mut tasks };
        children.push(task(one.name, Arc::new(one), |one| one.run()));
    }
    essential.insert(0, subtree(retrying("tasks", tasks)));
    Ok((gateway, subtree(escalating("api-server", essential))))
}

/// Handles join requests.
struct Admission {
    /// This server's record.
    own: MemberRecord,
    /// See [`takeover`].
    first_term: u64,
    /// Where the others are.
    roster: Arc<Roster>,
    /// Signs the certificates of new members.
    credentials: Arc<Credentials>,
    /// Admits new members.
    membership: Membership,
    /// Frees the names of lost machines whose Node was deleted.
    removal: Removal,
    /// Shows which servers are alive.
    transport: Transport,
}

impl Admission {
    /// Admits a machine, and retries if the roots changed in the meantime. A concurrent CA replacement does not know
    /// the new member, which must therefore get the current roots here.
    async fn admit(
        &self,
        request: &JoinRequest,
        returning: &Returning,
        peer: IpAddr,
    ) -> Result<JoinResponse, MembershipError> {
        // Skip the check for a returning member: it was reachable before.
        if returning.previous_pem.is_none()
            && let Some(why) = self.apart(request, peer)
        {
            // Reveal the reason only to a client with a valid token.
            self.membership.check_token(request, now_s(&self.credentials.clock)).await?;
            return Err(MembershipError::Refused(why));
        }
        for _ in 0..ROOTS_TRIES_MAX {
            let roots = RootsNow::read(&self.membership, &self.credentials).await?;
            let mut answer = self.admit_with(request, returning, &roots).await?;
            answer.network[takeover::JOIN_FIELD] = self.first_term.into();
            if RootsNow::read(&self.membership, &self.credentials).await?.as_of == roots.as_of {
                return Ok(JoinResponse { roots_pem: roots.roots_pem, roots_as_of: roots.as_of, ..answer });
            }
        }
        Err(MembershipError::Refused("the cluster's CA is being replaced; join again when that is done".into()))
    }

    /// Explains why a machine that joins from `peer` could never connect to the cluster, if that is certain.
    fn apart(&self, request: &JoinRequest, peer: IpAddr) -> Option<String> {
        let members = self.roster.members();
        let members = members.borrow();
        if ports::is_elsewhere(peer) { ports::apart(request, &self.own, &members) } else { None }
    }

    async fn admit_with(
        &self,
        request: &JoinRequest,
        returning: &Returning,
        RootsNow { authority, roots_pem, .. }: &RootsNow,
    ) -> Result<JoinResponse, MembershipError> {
        let now_s = now_s(&self.credentials.clock);
        if let Some(chain) = &returning.previous_pem {
            let previous = GivenCertificate::read(chain, roots_pem)?;
            return self.membership.readmit(authority, request, &previous, now_s).await;
        }
        match self.membership.admit(authority, request, now_s).await {
            Err(MembershipError::Taken(name)) => match self.removal.give_way(&name).await? {
                true => self.membership.admit(authority, request, now_s).await,
                false => Err(self.membership.why_taken(name).await),
            },
            admitted => admitted,
        }
    }
}

#[async_trait]
impl JoinHandler for Admission {
    async fn join(&self, body: Bytes, peer: SocketAddr) -> Result<Vec<u8>, Status> {
        let not_one = |e: serde_json::Error| Status::bad_request(format!("invalid join request: {e}"));
        let request: JoinRequest = serde_json::from_slice(&body).map_err(not_one)?;
        let returning: Returning = serde_json::from_slice(&body).map_err(not_one)?;
        match self.admit(&request, &returning, peer.ip()).await {
            Ok(response) => {
                tracing::info!(node = request.node, role = ?request.role, %peer, "joined the cluster");
                serde_json::to_vec(&response).map_err(Status::internal)
            }
            Err(error) => {
                let message = join_retry::explain(&error, &self.removal.store, &self.transport);
                tracing::warn!(node = request.node, %peer, error = message, "rejected a join request");
                Err(match error {
                    MembershipError::Token(_) => {
                        let mut status = Status::unauthorized();
                        status.message = message;
                        status
                    }
                    MembershipError::Refused(_) | MembershipError::Taken(_) | MembershipError::Authority(_) => {
                        Status::bad_request(message)
                    }
                    MembershipError::Store(_) => Status::service_unavailable(message, 1),
                    MembershipError::Damaged { .. } | MembershipError::Missing { .. } => Status::internal(message),
                })
            }
        }
    }
}

/// The gateway's access to the cluster's status and nodes.
pub struct View {
    pub(super) cluster: String,
    pub(super) roster: Arc<Roster>,
    pub(super) transport: Transport,
    pub(super) leases: LeaseEndpoint,
    /// Set on servers.
    pub(super) removal: Option<Removal>,
}

impl View {
    /// Returns the function with which autoscalers query a node's resource usage.
    pub(super) fn meter(self) -> Meter {
        let view = Arc::new(self);
        let usage = move |node: String| -> BoxFuture<'static, Option<NodeUsage>> {
            let view = Arc::clone(&view);
            Box::pin(async move { view.usage(&node).await.ok() })
        };
        Arc::new(usage)
    }

    /// Fails for a Node object that no member has registered, such as a simulated one. Asking it would only time out.
    fn require_member(&self, node: &str) -> Result<(), Status> {
        let is_listed = || self.roster.members().borrow().iter().any(|member| member.name == node);
        if self.transport.is_connected(node) || is_listed() {
            return Ok(());
        }
        Err(Status::server_error(format!("node {node} is not a member of the cluster, so it reports nothing")))
    }

    /// Sends a usage request to a node and parses the response.
    async fn measured<T: DeserializeOwned>(
        &self,
        node: &str,
        request: &impl Remote<Reply = String>,
    ) -> Result<T, Status> {
        self.require_member(node)?;
        let asked = self.transport.ask(node, MEMBERSHIP_PATH, request, USAGE_TIMEOUT);
        let text = with_liveness_check(&self.transport, node, async { asked.await.map_err(|e| unreachable(node, &e)) })
            .await?;
        serde_json::from_str(&text).map_err(Status::internal)
    }

    async fn node_tree(&self, node: &str, path: &str) -> Result<Vec<TreeRow>, String> {
        let text =
            self.transport.ask(node, MEMBERSHIP_PATH, &TreeRequest, answer_deadline(&self.transport, node)).await;
        let actors: Vec<TreeRow> =
            serde_json::from_str(&text.map_err(|e| e.to_string())?).map_err(|e| e.to_string())?;
        let inside = |a: &TreeRow| {
            path.is_empty()
                || a.info.path.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        Ok(actors.into_iter().filter(inside).collect())
    }

    /// Queries one member, or all of them.
    async fn merged_status(&self, only: Option<&str>) -> ClusterStatus {
        let mut members = self.roster.members().borrow().clone();
        members.retain(|member| only.is_none_or(|name| member.name == name));

        let asked = members.into_iter().map(|member| {
            let deadline = answer_deadline(&self.transport, &member.name);
            let asked = self.transport.ask(&member.name, MEMBERSHIP_PATH, &StatusRequest, deadline);
            async move {
                let answer: Option<Value> = asked.await.ok().and_then(|text| serde_json::from_str(&text).ok());
                NodeAnswer {
                    server: member.server_id.is_some(),
                    running: None,
                    pid: answer.as_ref().and_then(|a| a["pid"].as_i64()),
                    name: member.name,
                    answer,
                }
            }
        });
        // Every member can be queried, so none counts as elsewhere.
        let answers = futures::future::join_all(asked).await;
        ClusterStatus::merge(&self.cluster, &answers, &|_| false)
    }
}

#[async_trait]
impl ClusterView for View {
    async fn status(&self) -> Result<Value, Status> {
        Ok(self.merged_status(None).await.to_json())
    }

    async fn status_of_node(&self, node: &str) -> Result<Value, Status> {
        // One node's answer says nothing about the quorum.
        let nodes = self.merged_status(Some(node)).await.nodes;
        Ok(json!({"nodes": nodes}))
    }

    async fn tree(&self, path: &str) -> Result<Value, Status> {
        let names: Vec<String> = self.roster.members().borrow().iter().map(|m| m.name.clone()).collect();
        let path = path.trim_matches('/');
        let asked = names.iter().map(|node| self.node_tree(node, path));
        let nodes: Vec<Value> = futures::future::join_all(asked)
            .await
            .into_iter()
            .zip(&names)
            .map(|(answer, node)| match answer {
                Ok(actors) => json!({"node": node, "error": null, "actors": actors}),
                Err(error) => json!({"node": node, "error": error, "actors": []}),
            })
            .collect();
        Ok(json!({"nodes": nodes}))
    }

    async fn actors(&self, request: ActorsRequest) -> Result<Value, Status> {
        actors::answer(self, request).await
    }

    async fn security(&self) -> Result<Value, Status> {
        Ok(security::collect(self).await)
    }

    async fn delete_token(&self, id: &str) -> Result<Value, Status> {
        let removal = self.removal.as_ref().ok_or_else(Status::method_not_allowed)?;
        match removal.membership.delete_token(id).await {
            Ok(()) => Ok(json!({"deleted": id})),
            Err(MembershipError::Token(_)) => Err(Status::bad_request(format!("there is no join token {id:?}"))),
            Err(error) => Err(Status::service_unavailable(in_one_line(&error), 1)),
        }
    }

    /// Resolves when this server holds its lease, which implies a leader with a quorum.
    async fn in_touch(&self) {
        // Fails only if the member has stopped.
        let _ = self.leases.in_touch().wait_for(|in_touch| *in_touch).await;
    }

    /// Returns `None` while this member is still starting.
    async fn figures(&self) -> Option<String> {
        NodeAccess::figures(self, self.transport.node()).await.ok()
    }

    async fn images(&self, request: ImageRequest) -> Result<Value, Status> {
        images::manage(&self.transport, request).await
    }

    #[cfg(feature = "containers")]
    async fn volume_backups(&self, namespace: &str, claim: Option<&str>) -> Result<Value, Status> {
        phalanx_backup::volumes::list(&self.transport, namespace, claim).await
    }

    #[cfg(feature = "containers")]
    async fn all_volume_backups(&self, namespace: &str, claim: Option<&str>) -> Result<Value, Status> {
        phalanx_backup::volumes::list_all(&self.transport, namespace, claim).await
    }

    #[cfg(feature = "containers")]
    async fn volume_backup_namespaces(&self) -> Result<Vec<String>, Status> {
        phalanx_backup::volumes::namespaces(&self.transport).await
    }

    #[cfg(feature = "containers")]
    async fn forget_volume_backups(
        &self,
        namespace: &str,
        claim: &str,
        snapshots: Option<Vec<String>>,
    ) -> Result<Vec<String>, Status> {
        phalanx_backup::volumes::forget(&self.transport, namespace, claim, snapshots).await
    }

    #[cfg(feature = "containers")]
    async fn deleted_claims(
        &self,
        namespace: &str,
        claim: Option<&str>,
    ) -> Result<phalanx_api::volume_data::DeletedClaims, Status> {
        let members: Vec<_> = self.roster.members().borrow().clone();
        let nodes: Vec<String> = members.into_iter().filter(|member| member.agent).map(|member| member.name).collect();
        Ok(phalanx_volumes::deleted::list(&self.transport, &nodes, namespace, claim).await)
    }

    #[cfg(feature = "containers")]
    async fn erase_deleted_claim(&self, claim: &phalanx_api::volume_data::DeletedClaim) -> Result<(), Status> {
        phalanx_volumes::deleted::erase(&self.transport, claim).await.map_err(|error| {
            Status::server_error(format!(
                "node {} has not confirmed the erasure of {}: {error}",
                claim.node, claim.path
            ))
        })
    }

    async fn remove_member(&self, name: &str, force: bool) -> Result<Value, Status> {
        let Some(removal) = &self.removal else { return Err(Status::method_not_allowed()) };
        let images = images::check_departure(&removal.store, &self.transport, &self.roster, name);
        removal.remove_checked(name, force, images).await.map(|()| json!({"removed": name})).map_err(|error| {
            let message = in_one_line(&error);
            match error {
                MembershipError::Store(_) => Status::service_unavailable(message, 1),
                _ => Status::bad_request(message),
            }
        })
    }
}

#[async_trait]
impl NodeAccess for View {
    async fn logs(&self, node: &str, request: LogRequest) -> Result<ByteStream, Status> {
        logs::open(&self.transport, node, &request).await
    }

    async fn open(&self, node: &str, way: Way) -> Result<Streams, Status> {
        streams::open(&self.transport, node, &way).await
    }

    fn has_pod_network(&self) -> bool {
        let members = self.roster.members();
        let runs_pods = members.borrow().iter().any(|member| member.agent && *member.name == **self.transport.node());
        runs_pods && !phalanx_sys::is_rootless()
    }

    async fn usage(&self, node: &str) -> Result<NodeUsage, Status> {
        self.measured(node, &UsageRequest).await
    }

    async fn past_usage(&self, node: &str) -> Result<Vec<PastUsage>, Status> {
        self.measured(node, &PastUsageRequest).await
    }

    async fn summary(&self, node: &str) -> Result<Value, Status> {
        self.measured(node, &SummaryRequest).await
    }

    async fn pod_ports(&self, node: &str, uid: &str, ports: BTreeSet<(Protocol, u16)>) -> Result<PodPorts, Status> {
        self.require_member(node)?;
        PortsRequest::Pod { uid: uid.to_owned(), ports }.ask(&self.transport, node).await
    }

    async fn failed_binds(&self, node: &str, namespace: &str, name: &str) -> Result<Vec<FailedBind>, Status> {
        self.require_member(node)?;
        PortsRequest::Service { namespace: namespace.to_owned(), name: name.to_owned() }
            .ask(&self.transport, node)
            .await
    }

    async fn figures(&self, node: &str) -> Result<String, Status> {
        self.require_member(node)?;
        metrics::fetch(&self.transport, node, USAGE_TIMEOUT).await.map_err(|error| unreachable(node, &error))
    }

    async fn tree(&self, node: &str, path: &str) -> Result<Value, Status> {
        let actors = self.node_tree(node, path.trim_matches('/')).await;
        actors.map(|a| json!(a)).map_err(|e| unreachable(node, &e))
    }
}
