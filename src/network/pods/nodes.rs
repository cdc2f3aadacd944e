//! The ways to other machines' pods: straight to the machine where it is on a network with ours, else through a VXLAN tunnel.
//! `paths` overrides that choice, and lowers the MTU, where its probes show the need.
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::Ordering;

use ipnet::IpNet;

use super::netlink::{Netlink, Route, Sources, TunnelEnd};
use super::{Doing, NetworkError, Node, Overlay, names};

/// IPv6 has no smaller MTU (RFC 8200).
const IPV6_MTU_MIN: u32 = 1280;

/// Another node of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeRoute {
    /// Its number in the plan of addresses.
    pub number: u32,
    /// Where its machine is reached.
    pub address: IpAddr,
}

/// What probes have found about the path to another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Path {
    /// Pod traffic takes the tunnel, even to a neighbour.
    pub tunnel: bool,
    /// The same for probes, which try a path before pod traffic moves to it.
    pub probe_tunnel: bool,
    /// The path MTU, if it is below the interface's.
    pub mtu: Option<u32>,
}

/// How packets get to a range of a node's pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// The node shares this machine, where each of its pods has a way already. The rest of the range is unreachable, also when the node is gone and
    /// others still send to its pods: strangers behind the machine's gateway may have the same addresses.
    Here,
    /// The network's own routers know the way: nothing to do.
    Given,
    /// Its machine is a neighbour on this link.
    Neighbour {
        machine: IpAddr,
        link: u32,
    },
    Tunnel {
        node: u32,
        machine: IpAddr,
    },
}

impl Way {
    fn is_tunnel(self) -> bool {
        matches!(self, Self::Tunnel { .. })
    }

    fn leads_to(self, address: IpAddr) -> bool {
        matches!(self, Self::Neighbour { machine, .. } | Self::Tunnel { machine, .. } if machine == address)
    }
}

/// The ways that a node has made.
#[derive(Debug, Default)]
pub(super) struct Ways {
    /// Where they lead; `None`: nobody has said so yet, and those of the last agent stay.
    pub nodes: Option<Vec<NodeRoute>>,
    /// By node number; nodes without an entry have the default.
    pub paths: BTreeMap<u32, Path>,
    /// See [`super::PodInterfaces::ceilings`].
    pub ceilings: BTreeMap<u32, u32>,
    /// By range.
    made: BTreeMap<IpNet, Way>,
    /// The machine's own routes at that time, by which they were chosen.
    theirs: Vec<Route>,
}

impl Ways {
    /// Whether each has its route, of all that the machine has.
    pub fn are_there(&self, node: &Node, routes: &[Route]) -> bool {
        let metric = names::metric(node.config.number);
        self.made.keys().all(|pods| routes.iter().any(|of| of.ours && of.metric == metric && of.to == *pods))
    }

    /// Whether the machine has other routes than when they were chosen.
    pub fn may_be_others(&self, routes: &[Route]) -> bool {
        self.nodes.is_some() && !theirs(routes).eq(self.theirs.iter().copied())
    }
}

/// Those that no agent has made.
fn theirs(routes: &[Route]) -> impl Iterator<Item = Route> {
    routes.iter().filter(|route| !route.ours).copied()
}

/// Chooses the way to a range of a node's pods by how this machine gets to the node's.
fn way(overlay: Overlay, pods: IpNet, node: NodeRoute, route: Option<Route>) -> Way {
    let NodeRoute { number, address: machine } = node;
    if machine.is_loopback() || route.is_some_and(|route| route.local) {
        return Way::Here;
    }
    match (overlay, route) {
        // A machine takes packets only of the kind that its address is of.
        (Overlay::Auto | Overlay::Routes, Some(Route { via: None, link: Some(link), .. }))
            if pods.addr().is_ipv4() == machine.is_ipv4() =>
        {
            Way::Neighbour { machine, link }
        }
        (Overlay::Routes, _) => Way::Given,
        _ => Way::Tunnel { node: number, machine },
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

/// Makes the ways to the nodes the only ones that this node has.
pub(super) async fn apply(node: &Node, net: &Netlink, ways: &mut Ways) -> Result<(), NetworkError> {
    let Some(nodes) = &ways.nodes else { return Ok(()) };
    if let Some(own) = nodes.iter().find(|own| own.number == node.config.number && !own.address.is_loopback()) {
        let route = net.route_to(own.address).await.doing(|| format!("find {}", own.address))?;
        if route.is_some_and(|route| route.local) {
            *node.source.lock() = Some(own.address);
        }
    }
    let routes = net.all_routes().await.doing(|| "list the routes".into())?;
    let wanted = choose(node, net, ways).await?;
    let result = make(node, net, &wanted, &mut ways.made, &routes).await;
    let is_range = |to: &IpNet| to.prefix_len() < to.max_prefix_len();
    let tunnelled = ways.made.iter().any(|(to, way)| is_range(to) && way.is_tunnel());
    node.tunnelled.store(tunnelled || node.config.overlay == Overlay::Vxlan, Ordering::Relaxed);
    // What failed is tried again.
    ways.theirs = if result.is_ok() { theirs(&routes).collect() } else { Vec::new() };
    result
}

/// The way to each destination, and the MTU of its route.
type Wanted = BTreeMap<IpNet, (Way, Option<u32>)>;

/// Also updates the ceilings.
async fn choose(node: &Node, net: &Netlink, ways: &mut Ways) -> Result<Wanted, NetworkError> {
    let (mut wanted, mut ceilings) = (Wanted::new(), BTreeMap::new());
    for other in ways.nodes.iter().flatten().filter(|other| other.number != node.config.number) {
        let (address, path) = (other.address, ways.paths.get(&other.number).copied().unwrap_or_default());
        let route = net.route_to(address).await.doing(|| format!("look up the way to {address}"))?;
        let way_to = |to: IpNet, tunnel: bool| {
            // A link that is down for a moment is no reason for another way.
            let before = ways.made.get(&to).filter(|way| route.is_none() && way.leads_to(address));
            let overlay = if tunnel { Overlay::Vxlan } else { node.config.overlay };
            before.copied().unwrap_or_else(|| way(overlay, to, *other, route))
        };
        for pods in node.ranges_of(other.number) {
            let way = way_to(pods, path.tunnel);
            if way == Way::Here {
                wanted.insert(pods, (way, None));
                continue;
            }
            // Pods that are older than `--mtu` have a larger interface. A tunnel has its own MTU.
            let mtu = path.mtu.or(node.config.mtu.filter(|_| !way.is_tunnel()));
            let IpNet::V4(range) = pods else {
                wanted.insert(pods, (way, mtu.map(|mtu| mtu.max(IPV6_MTU_MIN))));
                continue;
            };
            wanted.insert(pods, (way, mtu));
            ceilings.insert(other.number, node.mtu - if way.is_tunnel() { names::VXLAN_BYTES } else { 0 });
            // Probes need a route of their own to try another way, or larger packets.
            if path.probe_tunnel != path.tunnel || path.mtu.is_some() {
                let probe = IpNet::V4(range.broadcast().into());
                wanted.insert(probe, (way_to(probe, path.probe_tunnel), None));
            }
        }
    }
    ways.ceilings = ceilings;
    Ok(wanted)
}

/// `known` is what was done last.
async fn make(
    node: &Node,
    net: &Netlink,
    wanted: &Wanted,
    known: &mut BTreeMap<IpNet, Way>,
    routes: &[Route],
) -> Result<(), NetworkError> {
    let name = names::tunnel(node.range);
    let needs_tunnel = wanted.values().any(|(way, _)| way.is_tunnel());
    let (tunnel, mut failed) = match find_tunnel(node, net, &name, needs_tunnel, known).await {
        Ok(tunnel) => (tunnel, None),
        // Neighbours are reached without it.
        Err(error) => (None, Some(error)),
    };
    let mut is_open = false;

    let metric = names::metric(node.config.number);
    // A node of another cluster on this machine may have the same number.
    let ours = |route: &Route| route.ours && node.config.cluster.pods().any(|pods| pods.contains(&route.to));
    // What answers for the node's own ranges stays, and for all of the cluster's where pods have their own way out.
    let is_own =
        |route: &Route| node.ranges_of(node.config.number).chain(node.config.cluster.pods()).any(|own| own == route.to);
    let there = routes.iter().copied().filter(|route| ours(route) && !is_own(route) && route.metric == metric);
    let mut there: BTreeMap<IpNet, Route> = there.map(|route| (route.to, route)).collect();
    for (pods, (way, mtu)) in wanted {
        let (link, via) = match (*way, tunnel) {
            (Way::Here, _) => (None, None),
            (Way::Neighbour { machine, link }, _) => (Some(link), Some(machine)),
            // The first address of a range is no pod's: it stands for the node.
            (Way::Tunnel { node: other, .. }, Some(link)) => {
                (Some(link), node.ranges_of(other).find(|range| range.contains(pods)).map(|range| range.network()))
            }
            _ => continue,
        };
        if there.remove(pods).is_some_and(|route| route.mtu == *mtu) && known.get(pods) == Some(way) {
            continue;
        }
        let mut lead = async || {
            if let (Way::Tunnel { node: other, machine }, Some(link), Some(stand_in)) = (*way, link, via)
                && let Some(range) = node.config.cluster.node(other)
            {
                // Somebody may have closed it, and with it went its addresses and routes.
                if !std::mem::replace(&mut is_open, true) {
                    open_tunnel(node, net, link).await?;
                }
                let end = TunnelEnd { node: other, id: names::tunnel_id(range), stand_in, machine };
                net.add_tunnel_end(link, end).await?;
            }
            net.replace_route(Route { via, metric, mtu: *mtu, ..Route::new(*pods, link) }).await
        };
        match lead().await.doing(|| format!("make the way to the pods {pods}")) {
            Ok(()) => drop(known.insert(*pods, *way)),
            // The others may be reached all the same.
            Err(error) => drop(failed.get_or_insert(error)),
        }
    }
    if let Some(failed) = failed {
        return Err(failed);
    }
    known.retain(|pods, way| wanted.get(pods).is_some_and(|(wanted, _)| wanted == way));
    // What is left leads to nodes that are gone, or that need no way any more.
    for (pods, route) in there {
        net.remove_route(route).await.doing(|| format!("remove the way to {pods}"))?;
    }
    let Some(link) = tunnel else { return Ok(()) };
    let needed =
        |node| wanted.values().any(|(way, _)| matches!(way, Way::Tunnel { node: other, .. } if *other == node));
    let result = if needs_tunnel { net.keep_tunnel_ends(link, needed).await } else { net.remove_link(link).await };
    result.doing(|| format!("clear {name}"))
}

/// Returns the tunnel's index. If it is needed, creates it, or replaces one with an outdated source address or MTU.
async fn find_tunnel(
    node: &Node,
    net: &Netlink,
    name: &str,
    is_needed: bool,
    known: &mut BTreeMap<IpNet, Way>,
) -> Result<Option<u32>, NetworkError> {
    let doing = || format!("make the tunnel {name}");
    let (source, mtu) = (*node.source.lock(), node.mtu - names::VXLAN_BYTES);
    let found = net.link(name).await.doing(doing)?;
    if !is_needed || found.as_ref().is_some_and(|link| (link.source, link.mtu) == (source, mtu)) {
        return Ok(found.map(|link| link.index));
    }
    let from = match (source, node.config.node_ip) {
        (Some(IpAddr::V4(source)), _) => source,
        // The node is known by an address that a router translates, so the kernel chooses the source.
        (None, IpAddr::V4(_)) => Ipv4Addr::UNSPECIFIED,
        (source, ip) => return Err(NetworkError::Ipv6Tunnel(source.unwrap_or(ip))),
    };
    if let Some(outdated) = found {
        net.remove_link(outdated.index).await.doing(doing)?;
    }
    known.retain(|_, way| !way.is_tunnel());
    net.add_tunnel(name, node.config.number, names::tunnel_id(node.range), from, mtu).await.doing(doing)?;
    Ok(net.link(name).await.doing(doing)?.map(|link| link.index))
}

async fn open_tunnel(node: &Node, net: &Netlink, link: u32) -> io::Result<()> {
    // What arrives may have left over the tunnel of another node on this machine.
    net.set_up_checked(link, "the other nodes' pods", Sources::Known, false).await?;
    // The node's own packets to other nodes' pods come from here.
    for pods in node.ranges_of(node.config.number) {
        net.add_address(link, pods.network()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_way_follows_from_how_the_machine_is_reached() {
        let machine: IpAddr = "192.0.2.7".parse().unwrap();
        let node = NodeRoute { number: 7, address: machine };
        let pods: IpNet = "10.244.7.0/24".parse().unwrap();
        let near = Route::new("192.0.2.0/24".parse().unwrap(), Some(3));
        let far = Route { via: Some("192.0.2.1".parse().unwrap()), ..near };
        let own = Route { local: true, ..near };
        let (neighbour, tunnel) = (Way::Neighbour { machine, link: 3 }, Way::Tunnel { node: 7, machine });
        for (overlay, route, expected) in [
            (Overlay::Auto, Some(near), neighbour),
            (Overlay::Routes, Some(near), neighbour),
            (Overlay::Vxlan, Some(near), tunnel),
            (Overlay::Auto, Some(far), tunnel),
            (Overlay::Auto, None, tunnel),
            (Overlay::Routes, Some(far), Way::Given),
            (Overlay::Vxlan, Some(own), Way::Here),
            (Overlay::Routes, Some(own), Way::Here),
        ] {
            assert_eq!(way(overlay, pods, node, route), expected, "{overlay:?} {route:?}");
        }
        let here = NodeRoute { address: "127.0.0.1".parse().unwrap(), ..node };
        assert_eq!(way(Overlay::Vxlan, pods, here, Some(near)), Way::Here);
        // IPv6 packets need a tunnel to a machine that is known by an IPv4 address.
        assert_eq!(way(Overlay::Auto, "fd00::700/120".parse().unwrap(), node, Some(near)), tunnel);
    }
}
