//! The routes to other machines' pods: direct if the machine is on the same network, otherwise through a VXLAN tunnel.
//! `paths` overrides that choice, and lowers the MTU, where its probes show the need. With encryption, all routes use
//! the WireGuard interface instead.
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::Ordering;

use ipnet::IpNet;
use nix::errno::Errno;

use super::holds::Holds;
use super::links::{Route, Sources, TunnelEnd, is};
use super::netlink::Netlink;
use super::{Doing, NetworkError, Node, Overlay, filter, holds, names};

/// The minimum MTU of IPv6 (RFC 8200).
const IPV6_MTU_MIN: u32 = 1280;

/// Another node of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeRoute {
    /// Its number in the address plan.
    pub number: u32,
    /// The address of its machine.
    pub address: IpAddr,
}

/// The result of probing the path to another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Path {
    /// Whether pod traffic uses the tunnel, even to a machine on the same network.
    pub tunnel: bool,
    /// Whether probes use the tunnel. They try a path before pod traffic moves to it.
    pub probe_tunnel: bool,
    /// The path MTU, if it is below the interface's.
    pub mtu: Option<u32>,
}

/// The desired routing state in the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Routing {
    pub nodes: Vec<NodeRoute>,
    /// By node number; nodes without an entry have the default.
    pub paths: BTreeMap<u32, Path>,
    /// The numbers of the nodes to which new connections must wait, if they are neighbours.
    pub held: BTreeSet<u32>,
    /// The addresses besides their own that nodes send from.
    pub sources: BTreeSet<IpAddr>,
}

/// The next hop for one of another node's pod ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextHop {
    /// The node shares this machine, so each of its pods already has a route. The rest of the range is unreachable,
    /// even after the node is gone, because unrelated hosts behind the gateway may use the same addresses.
    Here,
    /// The network's routers know the range, so no route is needed.
    Given,
    /// The node's machine is directly on this link.
    Neighbour {
        machine: IpAddr,
        link: u32,
    },
    Tunnel {
        node: u32,
        machine: IpAddr,
    },
    /// The WireGuard interface. Without one, the range is unreachable.
    Encrypted {
        link: Option<u32>,
    },
}

impl NextHop {
    fn is_tunnel(self) -> bool {
        matches!(self, Self::Tunnel { .. })
    }

    fn leads_to(self, address: IpAddr) -> bool {
        matches!(self, Self::Neighbour { machine, .. } | Self::Tunnel { machine, .. } if machine == address)
    }
}

/// The routes to other nodes that this node has applied.
#[derive(Debug, Default)]
pub(super) struct NodeRoutes {
    /// The other nodes. `None` until they are first set; the previous agent's routes are kept until then.
    pub nodes: Option<Vec<NodeRoute>>,
    /// By node number; nodes without an entry have the default.
    pub paths: BTreeMap<u32, Path>,
    /// See [`Routing::held`].
    pub held: BTreeSet<u32>,
    /// See [`super::PodInterfaces::neighbours`].
    pub neighbours: BTreeSet<u32>,
    /// See [`super::PodInterfaces::ceilings`].
    pub ceilings: BTreeMap<u32, u32>,
    /// By range.
    made: BTreeMap<IpNet, NextHop>,
    /// The host's own routes at the time, on which the choices were based.
    theirs: Vec<Route>,
}

impl NodeRoutes {
    /// Whether every applied route is among the host's `routes`.
    pub fn are_there(&self, node: &Node, routes: &[Route]) -> bool {
        let metric = names::metric(node.config.number);
        self.made.keys().all(|pods| routes.iter().any(|of| of.ours && of.metric == metric && of.to == *pods))
    }

    /// Whether the host's own routes have changed since the choices were made.
    pub fn may_be_others(&self, routes: &[Route]) -> bool {
        self.nodes.is_some() && !theirs(routes).eq(self.theirs.iter().copied())
    }

    /// The pod ranges that are routed through the tunnel.
    fn tunnelled(&self) -> BTreeSet<IpNet> {
        let ranges = self.made.iter().filter(|(to, _)| to.prefix_len() < to.max_prefix_len());
        ranges.filter(|(_, next_hop)| next_hop.is_tunnel()).map(|(to, _)| *to).collect()
    }
}

/// The routes that no agent created.
fn theirs(routes: &[Route]) -> impl Iterator<Item = Route> {
    routes.iter().filter(|route| !route.ours).copied()
}

/// Chooses the next hop for a pod range, from the host's route to the node's address.
fn next_hop(overlay: Overlay, pods: IpNet, node: NodeRoute, route: Option<Route>) -> NextHop {
    let NodeRoute { number, address: machine } = node;
    if machine.is_loopback() || route.is_some_and(|route| route.local) {
        return NextHop::Here;
    }
    match (overlay, route) {
        // A gateway must be of the same IP version as the destination.
        (Overlay::Auto | Overlay::Routes, Some(Route { via: None, link: Some(link), .. }))
            if pods.addr().is_ipv4() == machine.is_ipv4() =>
        {
            NextHop::Neighbour { machine, link }
        }
        (Overlay::Routes, _) => NextHop::Given,
        _ => NextHop::Tunnel { node: number, machine },
    }
}

/// See [`super::PodInterfaces::current_paths`].
pub(super) async fn current_paths(node: &Node) -> io::Result<BTreeMap<u32, Path>> {
    let net = Netlink::open()?;
    let link = net.link(&names::tunnel(node.range)).await?.map(|link| link.index);
    let (cluster, metric) = (node.config.cluster, names::metric(node.config.number));
    let path = |route: Route| {
        let IpNet::V4(to) = route.to else { return None };
        let number = u32::from(to.network()).checked_sub(cluster.pods.network().into())? >> 8;
        let tunnel = link.is_some() && route.link == link;
        (cluster.node(number)? == to).then_some((number, Path { tunnel, probe_tunnel: tunnel, mtu: route.mtu }))
    };
    Ok(net.routes().await?.into_iter().filter(|route| route.ours && route.metric == metric).filter_map(path).collect())
}

/// Updates the kernel, so that this node has routes to exactly the given nodes.
pub(super) async fn apply(node: &Node, net: &Netlink, node_routes: &mut NodeRoutes) -> Result<(), NetworkError> {
    let Some(nodes) = &node_routes.nodes else { return Ok(()) };
    if let Some(own) = nodes.iter().find(|own| own.number == node.config.number && !own.address.is_loopback()) {
        let route = net.route_to(own.address).await.doing(|| format!("look up the route to {}", own.address))?;
        if route.is_some_and(|route| route.local) {
            *node.source.lock() = Some(own.address);
        }
    }
    let routes = net.all_routes().await.doing(|| "list the routes".into())?;
    let wanted = choose(node, net, node_routes).await?;

    // A hold begins before its route exists, and ends after the route has changed.
    let cluster = node.config.cluster;
    // The others are released for good. One that became a neighbour later would get a hold that nothing ends.
    node_routes.held.retain(|number| node_routes.neighbours.contains(number));
    let held = node_routes.held.iter().filter_map(|number| cluster.node(*number));
    let unproven: BTreeSet<IpNet> = held.map(IpNet::V4).collect();
    let begun = filter::hold(node, |holds| holds.unproven.extend(&unproven));
    let tunnelled_before = node_routes.tunnelled();
    let made = make(node, net, &wanted, &mut node_routes.made, &routes).await;

    // If a route cannot be made, as without VXLAN in the kernel, the network's routers may still know the way.
    let routed = theirs(&routes).map(|route| route.to).chain(wanted.keys().copied());
    let unrouted = holds::unrouted(&node.config, node_routes.nodes.as_deref().unwrap_or_default(), routed);
    let ended = filter::hold(node, |holds| *holds = Holds { unproven, unrouted });
    let result = made.and(begun).and(ended);

    let tunnelled = node_routes.tunnelled();
    let moved: Vec<IpNet> = tunnelled.difference(&tunnelled_before).copied().collect();
    if let Err(error) = holds::retry_through_tunnel(cluster, &moved) {
        tracing::warn!(%error, "cannot move pending connections to the tunnel; their clients must time out");
    }
    node.tunnelled.store(!tunnelled.is_empty() || node.config.overlay == Overlay::Vxlan, Ordering::Relaxed);
    // After a failure, clear it so that the next check retries.
    node_routes.theirs = if result.is_ok() { theirs(&routes).collect() } else { Vec::new() };
    result
}

/// The next hop and route MTU for each destination.
type Wanted = BTreeMap<IpNet, (NextHop, Option<u32>)>;

/// Chooses the routes. Also updates the ceilings and the neighbours.
async fn choose(node: &Node, net: &Netlink, node_routes: &mut NodeRoutes) -> Result<Wanted, NetworkError> {
    let (mut wanted, mut ceilings) = (Wanted::new(), BTreeMap::new());
    let mut neighbours = BTreeSet::new();
    let has_choice = node.config.overlay == Overlay::Auto && !node.config.plugins;
    let name = names::wireguard(node.range);
    let encrypted = match node.is_encrypted() {
        true => {
            let link = net.link(&name).await.doing(|| format!("find {name}"))?;
            Some(NextHop::Encrypted { link: link.filter(|link| link.is_up).map(|link| link.index) })
        }
        false => None,
    };
    for other in node_routes.nodes.iter().flatten().filter(|other| other.number != node.config.number) {
        let (address, path) = (other.address, node_routes.paths.get(&other.number).copied().unwrap_or_default());
        // Even if the address is this machine's: machines behind different NATs can have the same one.
        if let Some(next_hop) = encrypted.filter(|_| !address.is_loopback()) {
            let ceiling = node.mtu - names::WIREGUARD_BYTES;
            let limit = path.mtu.filter(|mtu| *mtu < ceiling);
            ceilings.insert(other.number, ceiling);
            for pods in node.ranges_of(other.number) {
                let min = if pods.addr().is_ipv4() { 0 } else { IPV6_MTU_MIN };
                wanted.insert(pods, (next_hop, limit.map(|mtu| mtu.max(min))));
            }
            // Probes need their own route to try larger packets.
            let probe = node.config.cluster.node(other.number).filter(|_| limit.is_some());
            wanted.extend(probe.map(|range| (IpNet::V4(range.broadcast().into()), (next_hop, None))));
            continue;
        }
        let route = net.route_to(address).await.doing(|| format!("look up the route to {address}"))?;
        let next_hop_to = |to: IpNet, tunnel: bool| {
            // Keep the previous choice while a link is briefly down.
            let before = node_routes.made.get(&to).filter(|next_hop| route.is_none() && next_hop.leads_to(address));
            let overlay = if tunnel { Overlay::Vxlan } else { node.config.overlay };
            before.copied().unwrap_or_else(|| next_hop(overlay, to, *other, route))
        };
        for pods in node.ranges_of(other.number) {
            let next_hop = next_hop_to(pods, path.tunnel);
            if next_hop == NextHop::Here {
                wanted.insert(pods, (next_hop, None));
                continue;
            }
            // Pods created before `--mtu` was set have a larger interface MTU. A tunnel has its own MTU.
            let mtu = path.mtu.or(node.config.mtu.filter(|_| !next_hop.is_tunnel()));
            let IpNet::V4(range) = pods else {
                wanted.insert(pods, (next_hop, mtu.map(|mtu| mtu.max(IPV6_MTU_MIN))));
                continue;
            };
            wanted.insert(pods, (next_hop, mtu));
            ceilings.insert(other.number, node.mtu - if next_hop.is_tunnel() { names::VXLAN_BYTES } else { 0 });
            if has_choice && matches!(next_hop_to(pods, false), NextHop::Neighbour { .. }) {
                neighbours.insert(other.number);
            }
            // Probes need their own route to try another path or larger packets.
            if path.probe_tunnel != path.tunnel || path.mtu.is_some() {
                let probe = IpNet::V4(range.broadcast().into());
                wanted.insert(probe, (next_hop_to(probe, path.probe_tunnel), None));
            }
        }
    }
    node_routes.ceilings = ceilings;
    node_routes.neighbours = neighbours;
    Ok(wanted)
}

/// Applies the wanted routes. `known` is what was applied last.
async fn make(
    node: &Node,
    net: &Netlink,
    wanted: &Wanted,
    known: &mut BTreeMap<IpNet, NextHop>,
    routes: &[Route],
) -> Result<(), NetworkError> {
    let name = names::tunnel(node.range);
    let needs_tunnel = wanted.values().any(|(next_hop, _)| next_hop.is_tunnel());
    let (tunnel, mut failed) = match find_tunnel(node, net, &name, needs_tunnel, known).await {
        Ok(tunnel) => (tunnel, None),
        // Nodes on the same network do not need the tunnel.
        Err(error) => (None, Some(error)),
    };
    let mut is_open = false;

    let metric = names::metric(node.config.number);
    // A node of another cluster on this machine may have the same number.
    let ours = |route: &Route| route.ours && node.config.cluster.pods().any(|pods| pods.contains(&route.to));
    // Keep the unreachable routes for the node's own ranges, and for the cluster's range if the node has an egress
    // proxy.
    let is_own =
        |route: &Route| node.ranges_of(node.config.number).chain(node.config.cluster.pods()).any(|own| own == route.to);
    let there = routes.iter().copied().filter(|route| ours(route) && !is_own(route) && route.metric == metric);
    let mut there: BTreeMap<IpNet, Route> = there.map(|route| (route.to, route)).collect();
    for (pods, (next_hop, mtu)) in wanted {
        let (link, via) = match (*next_hop, tunnel) {
            (NextHop::Here, _) => (None, None),
            (NextHop::Encrypted { link }, _) => (link, None),
            (NextHop::Neighbour { machine, link }, _) => (Some(link), Some(machine)),
            // No pod has the first address of a range, so it represents the node.
            (NextHop::Tunnel { node: other, .. }, Some(link)) => {
                (Some(link), node.ranges_of(other).find(|range| range.contains(pods)).map(|range| range.network()))
            }
            _ => continue,
        };
        if there.remove(pods).is_some_and(|route| route.mtu == *mtu) && known.get(pods) == Some(next_hop) {
            continue;
        }
        let mut lead = async || {
            if let (NextHop::Tunnel { node: other, machine }, Some(link), Some(stand_in)) = (*next_hop, link, via)
                && let Some(range) = node.config.cluster.node(other)
            {
                // The tunnel may have been set down, which removes its addresses and routes.
                if !std::mem::replace(&mut is_open, true) {
                    open_tunnel(node, net, link).await?;
                }
                let end = TunnelEnd { node: other, id: names::tunnel_id(range), stand_in, machine };
                net.add_tunnel_end(link, end).await?;
            }
            let route = Route { via, metric, mtu: *mtu, ..Route::new(*pods, link) };
            match net.replace_route(route).await {
                // Linux 6.1 rejects an IPv6 gateway while a route on another interface covers it, such as the one
                // that this route replaces.
                Err(error) if next_hop.is_tunnel() && pods.addr().is_ipv6() && is(&error, Errno::EINVAL) => {
                    net.replace_route(Route { via: None, ..route }).await?;
                    net.replace_route(route).await
                }
                result => result,
            }
        };
        match lead().await.doing(|| format!("add the route to the pods {pods}")) {
            Ok(()) => drop(known.insert(*pods, *next_hop)),
            // Continue with the other nodes.
            Err(error) => drop(failed.get_or_insert(error)),
        }
    }
    if let Some(failed) = failed {
        return Err(failed);
    }
    known.retain(|pods, next_hop| wanted.get(pods).is_some_and(|(wanted, _)| wanted == next_hop));
    // The remaining routes lead to nodes that are gone or no longer need one.
    for (pods, route) in there {
        net.remove_route(route).await.doing(|| format!("remove the route to {pods}"))?;
    }
    let Some(link) = tunnel else { return Ok(()) };
    let needed = |node| {
        wanted.values().any(|(next_hop, _)| matches!(next_hop, NextHop::Tunnel { node: other, .. } if *other == node))
    };
    let result = if needs_tunnel { net.keep_tunnel_ends(link, needed).await } else { net.remove_link(link).await };
    result.doing(|| format!("clear {name}"))
}

/// Returns the tunnel's index. If it is needed, creates it, or replaces one with an outdated source address or MTU.
async fn find_tunnel(
    node: &Node,
    net: &Netlink,
    name: &str,
    is_needed: bool,
    known: &mut BTreeMap<IpNet, NextHop>,
) -> Result<Option<u32>, NetworkError> {
    let doing = || format!("create the tunnel {name}");
    let (source, mtu) = (*node.source.lock(), node.mtu - names::VXLAN_BYTES);
    let found = net.link(name).await.doing(doing)?;
    if !is_needed || found.as_ref().is_some_and(|link| (link.source, link.mtu) == (source, mtu)) {
        return Ok(found.map(|link| link.index));
    }
    let from = match (source, node.config.node_ip) {
        (Some(IpAddr::V4(source)), _) => source,
        // The node's address is translated by a router, so let the kernel choose the source.
        (None, IpAddr::V4(_)) => Ipv4Addr::UNSPECIFIED,
        (source, ip) => return Err(NetworkError::Ipv6Tunnel(source.unwrap_or(ip))),
    };
    if let Some(outdated) = found {
        net.remove_link(outdated.index).await.doing(doing)?;
    }
    known.retain(|_, next_hop| !next_hop.is_tunnel());
    net.add_tunnel(name, node.config.number, names::tunnel_id(node.range), from, mtu).await.doing(doing)?;
    Ok(net.link(name).await.doing(doing)?.map(|link| link.index))
}

async fn open_tunnel(node: &Node, net: &Netlink, link: u32) -> io::Result<()> {
    // Use loose filtering: the reply route may use the tunnel of another node on this machine.
    net.set_up_checked(link, "the other nodes' pods", Sources::Known, false).await?;
    // The source addresses of the node's own traffic to other nodes' pods.
    for pods in node.ranges_of(node.config.number) {
        net.add_address(link, pods.network()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn direct_or_tunnel_route_depends_on_how_the_host_is_reached() {
        let machine: IpAddr = "192.0.2.7".parse().unwrap();
        let node = NodeRoute { number: 7, address: machine };
        let pods: IpNet = "10.244.7.0/24".parse().unwrap();
        let near = Route::new("192.0.2.0/24".parse().unwrap(), Some(3));
        let far = Route { via: Some("192.0.2.1".parse().unwrap()), ..near };
        let own = Route { local: true, ..near };
        let (neighbour, tunnel) = (NextHop::Neighbour { machine, link: 3 }, NextHop::Tunnel { node: 7, machine });
        for (overlay, route, expected) in [
            (Overlay::Auto, Some(near), neighbour),
            (Overlay::Routes, Some(near), neighbour),
            (Overlay::Vxlan, Some(near), tunnel),
            (Overlay::Auto, Some(far), tunnel),
            (Overlay::Auto, None, tunnel),
            (Overlay::Routes, Some(far), NextHop::Given),
            (Overlay::Vxlan, Some(own), NextHop::Here),
            (Overlay::Routes, Some(own), NextHop::Here),
        ] {
            assert_eq!(next_hop(overlay, pods, node, route), expected, "{overlay:?} {route:?}");
        }
        let here = NodeRoute { address: "127.0.0.1".parse().unwrap(), ..node };
        assert_eq!(next_hop(Overlay::Vxlan, pods, here, Some(near)), NextHop::Here);
        // IPv6 traffic needs a tunnel to a machine that has an IPv4 address.
        assert_eq!(next_hop(Overlay::Auto, "fd00::700/120".parse().unwrap(), node, Some(near)), tunnel);
    }
}
