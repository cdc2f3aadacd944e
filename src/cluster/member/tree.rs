//! The supervision tree of a node, as `phalanx tree` shows it. (S) marks servers, (W) witnesses, (P) nodes that run pods.
//!
//! ```text
//! infra                     started first, stopped last
//! ├── transport, leases     monitors: these parts cannot restart in place, so the node gives up when one fails
//! ├── store (S, W)          monitor, likewise
//! ├── removal               notices that this node was removed from the cluster
//! ├── takeover              tracks whether the leader works, for refusing restored copies of the cluster
//! ├── hints                 looks for members whose addresses have changed
//! ├── clones (S)            notices nodes that run twice
//! ├── memory (S)            limits the store's growth when memory is low
//! ├── service-feed (S)      Services and endpoints, for all agents
//! ├── api-server (S)        listeners, the audit monitor, and `tasks`: RBAC, flow control, aggregation ...
//! ├── fencing (P)           stops and resumes exclusive pods with the lease
//! ├── pod-encryption (P)    the WireGuard tunnel and its keys; servers also distribute the public keys
//! ├── pod-network (P)       routes, DNS, load balancer addresses; only where pods are isolated
//! └── admin                 the control socket
//! member
//! ├── membership, reachability, renewal, signing (S)
//! ├── sharding (S)          on the leader: places the actors of embedding programs
//! ├── leadership (S)        on the leader: node actors, scheduler, controllers; see `roles`
//! ├── virtual-ip (S)        follows the setting, and holds the address of the API or stands by
//! ├── public-address (S)    holds the address of the Ingress, or stands by to take it over
//! ├── isolation (P)         only while pods cannot be isolated: tries again
//! ├── copies (P)            the copies of replicated volumes on this machine
//! ├── images (P)            the catalog of loaded images, their copies, and warm images
//! ├── tasks                 revocations, outlook, encryption keys, backups, kubeconfig, kubelet port ...
//! └── endpoints, discovery, peers, actors-access     only in embedding programs; see `embedded`
//! agent (P)                 pods and their containers; see `phalanx_node`
//! ```
//! Loops run on the node's tokio runtime, not on the actors' thread, so a busy actor cannot delay them. State that a restart must not lose is
//! created outside the closure that creates the loop.

use std::sync::Arc;
use std::time::Duration;

use phalanx_actors::{Backoff, ChildSpec, Restart, Strategy, SupervisorSpec};
use phalanx_backup::schedule;
use phalanx_controllers::Profile;
use phalanx_local::admin::{self, AdminRequest, AdminResponse};
use phalanx_membership::addresses::hints;
use phalanx_membership::addresses::reachability::Reachability;
use phalanx_membership::pki::csr_signer::Signing;
use phalanx_membership::pki::renewal::{Renewal, Warn};
use phalanx_membership::removal::{self, RemovalWatcher};
use phalanx_membership::{deleted, takeover};
use phalanx_network::load_balancer::AddressPool;
use phalanx_node::Agent;
use tokio::runtime::Handle;

use super::next_start::SettingsCheck;
use super::roles::{Leadership, Refresh};
use super::supervision::{CONTROL_THREAD, Fatal, Supervision};
use super::{MemberError, Shared, server, settings, sharding};
use crate::api_server::kubelet_port;
use crate::encryption;
use crate::failover::fencing::{self, Fencer};

pub(super) const INFRA: &str = "infra";
pub(super) const MEMBER: &str = "member";

/// A supervisor gives up after more than this many restarts within [`PERIOD`].
const INTENSITY: u32 = 10;
const PERIOD: Duration = Duration::from_secs(10);

/// The root `infra`, with the children that do not depend on the agent.
pub(super) fn infra(member: &Shared, removal_watcher: &RemovalWatcher, supervision: &Supervision) -> SupervisorSpec {
    let (transport, leases) = (member.transport.clone(), member.leases.clone());
    let mut children = vec![
        supervision.monitor("transport", Fatal::Part("the transport"), move || {
            let transport = transport.clone();
            async move { transport.crashed().await }
        }),
        supervision.monitor("leases", Fatal::Part("lease renewal"), move || {
            let leases = leases.clone();
            async move { leases.ended().await }
        }),
        task("removal", removal_watcher.clone(), RemovalWatcher::listen),
        task("takeover", member.membership_handles(), takeover::observe),
        task("hints", member.membership_handles(), hints::follow),
    ];
    if let Some(witness) = member.witness.clone() {
        children.push(supervision.monitor("store", Fatal::Store, move || {
            let witness = witness.clone();
            async move { witness.crashed().await }
        }));
    }
    if let Some(server) = &member.server {
        let store = server.store.clone();
        children.push(supervision.monitor("store", Fatal::Store, move || {
            let store = store.clone();
            async move { store.crashed().await }
        }));
        children.push(task("clones", member.clone(), super::clones::observe));
        children.push(task("memory", member.clone(), super::memory::follow));
        children.push(task("service-feed", server.clone(), |server| server.feed()).backoff(Backoff::default()));
    }
    escalating(INFRA, children)
}

/// The root `member`, with the children that do not depend on the agent.
pub(super) fn member(member: &Shared, profiles: Vec<Profile>) -> SupervisorSpec {
    let Shared { me, roster, transport, leases, .. } = member.clone();
    let reachability = Reachability::new(&me, &roster, &transport);
    let mut children = vec![
        ChildSpec::actor("membership", move || {
            Refresh::new(me.record(), roster.clone(), transport.clone(), leases.clone())
        }),
        ChildSpec::actor("reachability", move || reachability.clone()),
    ];
    if let Some(server) = member.server.clone() {
        let (registry, credentials, runtime) = (server.registry(), member.me.credentials.clone(), Handle::current());
        children.push(ChildSpec::actor("signing", move || {
            Signing::new(registry.clone(), credentials.clone(), runtime.clone())
        }));
        children.push(sharding::child(member, &server));
        let Shared { me, roster, leases, .. } = member.clone();
        let (meter, runtime) = (member.view().meter(), Handle::current());
        let ports = Arc::new(member.view());
        #[cfg(feature = "containers")]
        let volumes = super::volumes::cluster(member);
        #[cfg(feature = "containers")]
        let replication = super::replication::Leader::of(member);
        let leadership = ChildSpec::actor("leadership", move || {
            let (root, meter, profiles) = (me.credentials.trusted(), meter.clone(), profiles.clone());
            let leadership =
                Leadership::new(server.clone(), roster.clone(), leases.clone(), root, meter, profiles, runtime.clone());
            #[cfg(feature = "containers")]
            let leadership = leadership.with_volumes(volumes.clone(), replication.clone());
            leadership.with_ports(ports.clone()).in_directory(me.dir.clone())
        });
        children.push(leadership.placement(CONTROL_THREAD));
    }
    escalating(MEMBER, children)
}

/// `member/renewal`: renews the node's certificates, and reports problems as events through the agent, if there is one.
pub(super) fn renewal(member: &Shared, agent: Option<Arc<Agent>>) -> ChildSpec {
    let renewing = member.renewing();
    let warn = agent.map(|agent| -> Warn { Arc::new(move |reason, message| agent.warn(reason, message)) });
    ChildSpec::actor("renewal", move || Renewal::new(renewing.clone(), warn.clone()))
}

/// What differs between nodes in `member/tasks`.
#[derive(Default)]
pub(super) struct Tasks {
    /// The other servers have yet to take this one back into Raft.
    pub rejoins: bool,
    pub kubelet: Option<kubelet_port::Port>,
    /// The kubelet port at the address by which pods reach the node.
    pub kubelet_for_pods: Option<kubelet_port::Port>,
    pub load_balancer: Option<AddressPool>,
    pub settings_check: Option<SettingsCheck>,
}

/// `member/tasks`.
pub(super) fn tasks(member: &Shared, wanted: Tasks) -> ChildSpec {
    let mut children = vec![task("revocations", member.membership_handles(), removal::follow_revocations)];
    children.push(task("configuration", (member.clone(), wanted.settings_check), |(member, settings)| {
        crate::configuration::follow(member, settings)
    }));
    children.push(task("outlook", member.clone(), super::outlook::follow));
    if let (Some(server), Ok(source)) = (&member.server, member.backup_source()) {
        children.push(task("member-list", server.members.clone(), |list| list.follow()));
        children.push(task("encryption", member.clone(), encryption::follow));
        children.push(task("backups", (source, server.clone()), |(source, server)| async move {
            schedule::follow(source, server.registry()).await;
        }));
        children.push(task("deleted-agents", (member.me.clone(), server.clone()), |(me, server)| async move {
            deleted::follow(server.removal(me.name(), &me.credentials)).await;
        }));
        children.push(task("kubeconfig", member.clone(), super::contexts::follow));
    }
    if let Some(witness) = &member.witness {
        let follow = task("follower", (member.clone(), witness.leadership()), |(member, leadership)| {
            super::witness::follow(member, leadership)
        });
        // It ends with the store.
        children.push(follow.restart(Restart::Transient));
    }
    for (id, port) in [("kubelet-port", wanted.kubelet), ("kubelet-port-for-pods", wanted.kubelet_for_pods)] {
        children.extend(port.map(|port| task(id, (member.clone(), port), |(member, port)| port.run(member))));
    }
    if wanted.rejoins {
        children.push(task("rejoin", member.clone(), server::rejoin_raft).restart(Restart::Transient));
    }
    if let Some((registry, pool)) = member.registry().zip(wanted.load_balancer) {
        let write = task("load-balancer-pool", (registry.unasked(), pool), |(registry, pool)| {
            settings::keep_addresses(registry, pool)
        });
        children.push(write.restart(Restart::Transient));
    }
    subtree(retrying("tasks", children))
}

/// `infra/fencing`.
pub(super) fn fencing(member: &Shared, agent: &Agent, supervision: &Supervision) -> ChildSpec {
    let fencer = Fencer::new(supervision.system(), member.leases.status(), agent.lease());
    let children = vec![
        task("renewal-rate", (member.leases.clone(), agent.exclusive()), |(leases, exclusive)| {
            fencing::need_lease(leases, exclusive)
        }),
        task("exclusive-pods", fencer, Fencer::run),
        task("suspend", member.clone(), |member| {
            fencing::share_sleep(member.leases.clone(), member.name().to_owned(), member.roster.members())
        }),
        task("neighbors", member.clone(), |member| {
            fencing::choose_neighbors(member.leases.clone(), member.name().to_owned(), member.roster.members())
        }),
    ];
    subtree(escalating("fencing", children))
}

/// `infra/admin`. Opens the control socket.
pub(super) fn admin<F>(
    member: &Shared,
    handler: impl Fn(AdminRequest) -> F + Send + Sync + 'static,
) -> Result<ChildSpec, MemberError>
where
    F: Future<Output = AdminResponse> + Send + 'static,
{
    let dir = &member.me.dir;
    let listener =
        admin::listen(dir).map_err(|source| MemberError::Socket { dir: dir.0.display().to_string(), source })?;
    Ok(task("admin", admin::Server::new(listener, handler), |server| server.run()))
}

/// A child that runs `run` on the current tokio runtime. Every incarnation gets a clone of `state`.
pub fn task<S, F>(id: &str, state: S, run: impl Fn(S) -> F + Send + Sync + 'static) -> ChildSpec
where
    S: Clone + Send + Sync + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    ChildSpec::task(id, Handle::current(), move || run(state.clone()))
}

/// A supervisor for children without which the node is of no use. It restarts them at once, and gives up if they keep failing.
pub(crate) fn escalating(id: &str, children: Vec<ChildSpec>) -> SupervisorSpec {
    let spec = SupervisorSpec::new(id, Strategy::OneForOne).intensity(INTENSITY, PERIOD);
    children.into_iter().fold(spec, SupervisorSpec::child)
}

/// A supervisor that restarts its children with back-off and never gives up. For loops whose input is the same on all nodes, or whose failure a
/// restart of the process would not repair: giving up would turn one bad object or file into an outage.
pub(crate) fn retrying(id: &str, children: Vec<ChildSpec>) -> SupervisorSpec {
    let spec = SupervisorSpec::new(id, Strategy::OneForOne).unlimited();
    children.into_iter().fold(spec, |spec, child| spec.child(child.backoff(Backoff::default())))
}

/// Makes a supervisor the child of another.
pub(crate) fn subtree(spec: SupervisorSpec) -> ChildSpec {
    ChildSpec::supervisor(spec.id().to_owned(), move || spec.clone())
}
