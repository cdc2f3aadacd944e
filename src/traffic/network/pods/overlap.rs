//! Finds the networks of this machine that lie inside the cluster's address ranges.
//!
//! A wider route, such as a VPN's `10.0.0.0/8`, is as harmless as the default route: routes to pods are more specific,
//! and cluster IPs are translated before a packet leaves. A network inside a range keeps a new cluster or node from
//! using that range. Later, it is only reported, because the ranges cannot change.
use std::fmt;
use std::io;

use ipnet::{IpNet, Ipv4Net};

use super::links::Route;
use super::netlink::Netlink;
use super::{Doing, NetworkError, NodeRoute, Overlay, PodNetworkConfig, claim, on_this_thread};
use crate::ClusterNetwork;
use crate::plan::overlap;

/// Further overlaps are not reported. A routing daemon may add thousands.
const REPORTED_MAX: usize = 3;

/// A network of this machine inside one of the cluster's ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Overlap {
    Services { range: IpNet, taken: IpNet },
    Pods { range: IpNet, taken: IpNet },
}

impl fmt::Display for Overlap {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Services { range, taken } => write!(
                formatter,
                "the machine cannot connect to hosts in {taken}, because that network overlaps the Service range {range}"
            ),
            Self::Pods { range, taken } => write!(
                formatter,
                "hosts or pods in {taken} may be unreachable, because that network overlaps the pod range {range}"
            ),
        }
    }
}

/// Checks that a new cluster can use these ranges on this machine.
///
/// # Errors
/// The machine or another cluster on it uses one of them.
pub async fn check_free(plan: &ClusterNetwork) -> Result<(), NetworkError> {
    claim::refuse_others(plan, "")?;
    let routes = list_routes().await?;
    refuse_taken(&routes, plan, plan.pods())
}

/// Checks that a node that has never had a pod network can use its ranges on this machine.
///
/// # Errors
/// The machine uses the Service range or the node's pod range.
pub async fn check_free_for_node(config: &PodNetworkConfig) -> Result<(), NetworkError> {
    let routes = list_routes().await?;
    refuse_taken(&routes, &config.cluster, config.ranges().filter(|_| !config.plugins))
}

/// Rejects a node address in the Service range. The packet filter would cut off the machine, including its SSH server.
pub(super) fn refuse_lockout(config: &PodNetworkConfig) -> Result<(), NetworkError> {
    match config.cluster.services().find(|services| services.contains(&config.node_ip)) {
        Some(services) => Err(NetworkError::ServicesTaken { services, taken: config.node_ip.into() }),
        None => Ok(()),
    }
}

/// Returns the overlaps that make something unreachable in a running cluster of these nodes.
pub(super) fn harmful(routes: &[Route], config: &PodNetworkConfig, nodes: &[NodeRoute]) -> Vec<Overlap> {
    let cluster = &config.cluster;
    let is_assigned = |network: &IpNet| {
        let others = nodes.iter().flat_map(|node| cluster.parts(node.number));
        config.ranges().chain(others).any(|pods| overlap(&pods, network))
    };
    // Operators route a whole range, or a part of it through a node, to reach the cluster from outside.
    let leads_to_cluster = |route: &Route, range: IpNet| {
        route.via.is_some_and(|via| route.to == range || nodes.iter().any(|node| node.address == via))
    };

    let mut found = Vec::new();
    for range in cluster.services() {
        let hidden = inside(routes, range).filter(|(route, _)| !leads_to_cluster(route, range));
        found.extend(hidden.map(|(_, taken)| Overlap::Services { range, taken }));
    }

    // Plugins add routes to pods themselves.
    for range in cluster.pods().filter(|_| !config.plugins) {
        let harms = |(route, taken): &(&Route, IpNet)| match route.via {
            // Pod traffic to the pod range is not masqueraded, so no reply returns from behind a gateway.
            Some(_) => config.overlay != Overlay::Routes && !leads_to_cluster(route, range),
            None => is_assigned(taken),
        };
        found.extend(inside(routes, range).filter(harms).map(|(_, taken)| Overlap::Pods { range, taken }));
    }

    found.sort_unstable();
    found.dedup();
    found.truncate(REPORTED_MAX);
    found
}

/// Finds a directly connected network inside the cluster's pod range, which the routes to pods may hide.
pub(super) fn network_inside(routes: &[Route], pods: Ipv4Net) -> Option<IpNet> {
    let connected = routes.iter().filter(|of| !of.ours && of.via.is_none() && of.link.is_some());
    connected.map(|of| of.to).find(|to| IpNet::V4(pods).contains(to))
}

async fn list_routes() -> Result<Vec<Route>, NetworkError> {
    let doing = || "list the routes".into();
    // Open the socket here, so that it is in the caller's network namespace.
    let net = Netlink::open().doing(doing)?;
    let list = move || on_this_thread(async move || net.all_routes().await.doing(doing));
    phalanx_sys::spawn_blocking(list).await.map_err(io::Error::from).doing(doing)?
}

fn refuse_taken(
    routes: &[Route],
    plan: &ClusterNetwork,
    pods: impl Iterator<Item = IpNet>,
) -> Result<(), NetworkError> {
    for services in plan.services() {
        if let Some((_, taken)) = inside(routes, services).next() {
            return Err(NetworkError::ServicesTaken { services, taken });
        }
    }

    for range in pods {
        if let Some((_, taken)) = inside(routes, range).next() {
            return Err(NetworkError::RangeTaken { range, taken });
        }
    }
    Ok(())
}

/// Returns the networks inside `range` that other programs have routes to. In a wider network, the machine's own
/// address and its gateway count as such.
fn inside(routes: &[Route], range: IpNet) -> impl Iterator<Item = (&Route, IpNet)> {
    let theirs = routes.iter().filter(|route| !route.ours && !is_to_node_address(route));
    let networks = theirs.clone().map(|route| (route, route.to)).filter(move |(_, to)| range.contains(to));

    let known = networks.clone();
    let hosts = theirs
        .flat_map(|route| route.source.into_iter().chain(route.via).map(move |host| (route, IpNet::from(host))))
        .filter(move |(_, host)| range.contains(host) && !known.clone().any(|(_, network)| network.contains(host)));
    networks.chain(hosts)
}

/// Whether the kernel has added the route for the first IPv6 address of a pod range, which its node has.
fn is_to_node_address(route: &Route) -> bool {
    let IpNet::V6(to) = route.to else { return false };
    route.via.is_none() && to.prefix_len() == to.max_prefix_len() && to.addr().octets().ends_with(&[0])
}

#[cfg(test)]
mod tests;
