//! Configures and starts a member's agent, and registers its request handlers.
//!
//! `containers` and the agent itself decide how pods are run.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use phalanx_api::meta::STARTED_BY;
use phalanx_api::runtime_class::PROCESS;
use phalanx_local::status::Kind;

use super::containers::{self, Containers, Isolation};
use super::metrics;
use super::node_settings::defaults::Resolved;
use super::supervision::Supervision;
use super::{MemberConfig, MemberError, Shared};
use crate::api_server::serve_usage;
use crate::api_server::{logs, streams};
use phalanx_local::layout::{images, seccomp};
use phalanx_membership::domain;
use phalanx_membership::pki::token_key;
use phalanx_network::Protocol;
use phalanx_network::abort;
use phalanx_network::dns::ClusterDns;
use phalanx_network::pods::Gate;
use phalanx_network::services::ServiceFilter;
use phalanx_node::{Agent, AgentConfig, Fallback, PodNetwork, Reserved};
use phalanx_sessions::agent::session::RemoteControlPlane;
use phalanx_sessions::server::session::SERVER_LABEL;

/// A running agent.
pub(crate) struct Started {
    pub agent: Arc<Agent>,
    /// The packet filter for Services, if the node isolates pods.
    pub filter: Option<ServiceFilter>,
    #[cfg(feature = "containers")]
    pub copies: phalanx_replication::node::Copies,
}

/// Starts the agent.
pub(crate) async fn start(
    member: &Shared,
    supervision: &mut Supervision,
    config: &MemberConfig,
) -> Result<Started, MemberError> {
    let settings = &config.settings;
    let (node, dir) = (&member.me.node, &member.me.dir);
    let address = node.member.transport.parse::<SocketAddr>().map(|transport| transport.ip());
    let base = AgentConfig::new(member.name(), dir.agent());
    let host_ip = address.ok().filter(|ip| !ip.is_unspecified()).unwrap_or(base.host_ip);
    // `kubectl get nodes` shows the first label as ROLES.
    let of_servers = ["node-role.kubernetes.io/control-plane", SERVER_LABEL].map(|key| (key.to_owned(), String::new()));
    let is_given = matches!(config.containers, Containers::Given(_));
    let starter = if config.of_up { Some("up") } else { is_given.then_some("program") };
    let started_by = starter.map(|starter| (STARTED_BY.to_owned(), starter.to_owned()));
    let listen = config.transport.unwrap_or_else(|| member.transport.local_addr()).ip();
    let resolved = Resolved::new(config, &member.me.unsaved, listen)?;
    settings.note_shutdown_grace(dir);
    let nodes =
        member.roster.members().borrow().iter().filter_map(super::pod_paths::node).map(|node| node.route).collect();
    let gate = Gate::new(resolved.pod_clients.clone(), nodes);
    let Isolation { runtimes, privileges, network } =
        containers::prepare(config, node, host_ip, gate.clone()).await.map_err(MemberError::Agent)?;
    member.me.stored_settings.get_or_init(|| resolved.after_isolation(dir));
    let fallback = resolved.fallback.filter(|_| runtimes.default_name() == PROCESS);
    let (network, not_isolated) = match network {
        Ok(network) => (Some(network), None),
        Err(Some(why)) if fallback == Some(Fallback::Refused) => (None, Some(containers::with_remedy(config, &why))),
        Err(why) => (None, why),
    };
    if let Some(why) = &not_isolated {
        let waits = runtimes.select(None).is_some_and(|one| one.isolates());
        if waits {
            member.problems.set(Kind::PodsWait, [why.clone()]);
            #[cfg(feature = "containers")]
            supervision.add(super::tree::MEMBER, vec![containers::retry(member, config, host_ip, gate)]).await?;
        } else if fallback == Some(Fallback::Kept) {
            tracing::warn!(why, "the commands of all pods run directly on this machine");
            member.problems.set(Kind::PodsPlain, [why.clone()]);
        } else if fallback.is_some() {
            tracing::warn!(why, "pods with images cannot run on this node");
        }
    }
    // Rootless pods are in a network that the host cannot reach.
    let near = network.as_ref().filter(|network| !network.reach.is_apart());
    let completes_resets = near.is_some() && phalanx_sys::spawn_blocking(abort::is_supported).await.unwrap_or(false);
    let agent_config = AgentConfig {
        host_ip,
        inner_ip: near.and_then(|network| network.isolated.network.inner_ip()),
        labels: member.server.iter().flat_map(|_| of_servers.clone()).chain(started_by).collect(),
        taints: settings.taints(),
        pods_max: settings.pods_max(),
        eviction: config.eviction.clone(),
        cluster_dns: ClusterDns { addresses: vec![node.network.dns_service().into()], domain: domain::load(dir)? },
        ingress: config.ingress,
        kubelet_port: config.kubelet_port,
        manifests: Some(config.manifests.clone().unwrap_or_else(|| dir.manifests())),
        // A rootless node cannot write the system's seccomp directory.
        seccomp: if nix::unistd::geteuid().is_root() { base.seccomp.clone() } else { seccomp(&dir.0) },
        pod_network: pod_network(&node.cluster_id, node.member.index),
        privileges,
        not_isolated,
        isolated: network.as_ref().map(|network| network.isolated.clone()),
        policies: network.as_ref().map(|network| network.policies.clone()),
        service_table: network.as_ref().map(|network| network.table.clone()),
        pod_reach: network.as_ref().map(|network| network.reach.clone()).unwrap_or_default(),
        figures: member.figures.clone(),
        dns: network.as_ref().map_or(base.dns, |_| SocketAddr::new(containers::GATEWAY.into(), 0)),
        ..base
    };
    let filter = network.map(|network| network.filter);
    let (transport, roster) = (&member.transport, &member.roster);
    let members = roster.members();
    let control =
        RemoteControlPlane::sized(transport.clone(), &member.leases, roster.servers(), move || members.borrow().len());
    let mut options = settings.agent_options();
    if let Err(why) = options.reserved.check(&dir.0, &config.eviction) {
        tracing::warn!(%why, "starting without reservations");
        member.problems.set(Kind::ReservationsIgnored, [why.to_string()]);
        options.reserved = Reserved::default();
    }
    options.withholds_process = !resolved.allows_process && runtimes.default_name() != PROCESS;
    options.completes_resets = completes_resets;
    options.fallback = fallback;
    options.ingress_addresses = resolved.ingress_addresses;
    options.volume_directory = resolved.volume_directory;
    options.image_policy = Some(images(&dir.0).join("policy.yaml"));
    #[cfg_attr(not(feature = "containers"), expect(unused_mut, reason = "there is no separate data plane"))]
    let mut inherited_dns = None;
    #[cfg(feature = "containers")]
    if settings.has_data_plane {
        let keeper = super::data_plane::keeper(&node.cluster_id, &agent_config).await;
        let (plane, dns) = keeper.map_err(|error| MemberError::Agent(error.into()))?;
        options.data_plane = Some(plane);
        inherited_dns = dns;
    }
    let agent = Agent::with_options(agent_config, options, runtimes, control)
        .map_err(|error| MemberError::Agent(error.into()))?;
    // Otherwise the agent's first Service rules would lack the redirect that the pods are using.
    if let (Some(filter), Some(dns)) = (&filter, inherited_dns.filter(|_| !agent.is_dns_replaced()))
        && let Err(error) = filter.answer_dns(Some(dns)).await
    {
        tracing::warn!(%error, "cannot keep redirecting the pods' DNS queries to the data plane");
    }
    member.agent.get_or_init(|| Arc::downgrade(&agent));
    reserve_listeners(member, &agent);
    let lease = agent.lease();
    // Otherwise a node of a large cluster would rest until its tree is up, while the inherited lease runs out.
    member.leases.need(*agent.exclusive().borrow());
    member.leases.inherit(|| lease.left_ms());
    member.leases.keep(move |until_ms, stands_still| match stands_still {
        true => lease.hold_awake_until(until_ms),
        false => lease.hold_until(until_ms),
    });
    if let Some(registry) = member.registry() {
        token_key::serve_problem(&member.transport, registry);
    }
    let renewed = agent.clone();
    token_key::serve_news(&member.membership_handles(), move || renewed.renew_tokens());
    // Early, because the processes that the cleanup below waits for may be stuck on a frozen volume.
    #[cfg(feature = "containers")]
    let (copies, child) = super::replication::copies(member, &agent, config);
    #[cfg(feature = "containers")]
    supervision.add(super::tree::MEMBER, vec![child]).await?;
    agent.remove_leftovers();
    agent.collect_networks().await;
    #[cfg(feature = "containers")]
    supervision.add(super::tree::MEMBER, vec![super::images::child(member, &agent, config)]).await?;
    #[cfg(feature = "containers")]
    super::volumes::serve(member, &agent, config);
    supervision.start(agent.tree()).await?;
    logs::serve(transport, &agent, roster.servers());
    streams::serve(transport, &agent, roster.servers());
    serve_usage(transport, &agent, &roster.servers());
    metrics::serve(member, supervision.system(), &agent);
    Ok(Started {
        agent,
        filter,
        #[cfg(feature = "containers")]
        copies,
    })
}

/// Waits until what the stopped actors have queued is on disk.
pub(super) async fn flush(member: &Shared, agent: &Arc<Agent>) {
    let roster = member.roster.clone();
    let agent = agent.clone();
    let flushed = phalanx_sys::spawn_blocking(move || {
        agent.flush();
        roster.save();
    });
    // This fails only on a panic, which has already been logged.
    let _ = flushed.await;
}

/// Keeps Services and host ports from taking the addresses at which members serve the transport and the API.
fn reserve_listeners(member: &Shared, agent: &Agent) {
    let members = member.roster.members();
    let transport = member.transport.local_addr();
    let server = member.server.as_ref().map(|server| (server.api, server.virtual_ip.address.subscribe()));

    agent.services().reserve(move || {
        let mut listeners = BTreeSet::from([(Protocol::Udp, transport)]);
        if let Some((api, virtual_ip)) = &server {
            listeners.insert((Protocol::Tcp, *api));
            listeners.extend(virtual_ip.borrow().map(|address| (Protocol::Tcp, SocketAddr::V4(address))));
        }

        let parsed = |protocol, address: &str| Some((protocol, address.parse::<SocketAddr>().ok()?));
        for record in members.borrow().iter() {
            listeners.extend(parsed(Protocol::Udp, &record.transport));
            listeners.extend(record.api.as_deref().and_then(|api| parsed(Protocol::Tcp, api)));
        }
        listeners
    });
}

/// Returns the loopback range for a member's pods. Its offset depends on the cluster ID, so that clusters on one
/// machine are unlikely to collide.
fn pod_network(cluster_id: &str, index: u32) -> PodNetwork {
    let start = cluster_id.bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(u32::from(byte)));
    PodNetwork::loopback((start.wrapping_add(index) % u32::from(u16::MAX)) as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Running pods have addresses in it, and the other nodes of the machine avoid it.
    #[test]
    fn the_loopback_range_of_a_member_never_changes() {
        assert_eq!(pod_network("0b0e8a3c", 3).base.octets(), [127, 246, 208, 0]);
    }
}
