//! Creates and restores what pods need in the host's namespace besides nftables tables: settings, permanent routes, and
//! the host end of each pod's veth pair.
//!
//! Runs when an agent starts, and whenever something was removed. A new agent registers the pods that outlived the
//! previous one with [`adopt`]. Each step checks before it changes anything, so that a repair does not trigger another
//! notification for `drift`.
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use nix::errno::Errno;

use super::inventory::Known;
use super::links::{Link, Route, Sources, is};
use super::netlink::Netlink;
use super::nodes::{self, NodeRoutes};
use super::{
    Adopted, BRIDGED, Doing, FORWARDING, FORWARDING_V6, NetworkError, Node, filter, names, overlap, settings, wireguard,
};
use crate::drift::Found;

/// The directory of the interface settings that [`open_link`] sets.
const OF_LINKS: &str = "/proc/sys/net/ipv4/conf";
const LINK_SETTINGS: [(&str, &str); 3] = [("rp_filter", "1"), ("route_localnet", "1"), ("forwarding", "1")];

/// Restores whatever is missing, and returns whether anything was.
pub(super) async fn repair(node: &Node, node_routes: &mut NodeRoutes, found: &Found) -> Result<bool, NetworkError> {
    if node.living.lock().has_left {
        return Ok(false);
    }
    // Restore the tables first. Without them, packets leave with unroutable pod addresses.
    let mut repaired = filter::repair(node, found)?;
    repaired |= wireguard::repair(node, found)?;
    repaired |= switch_on(node)?;
    let net = Netlink::open().doing(|| "open a netlink socket".into())?;
    let list = async || net.all_routes().await.doing(|| "list the routes".into());
    let mut routes = list().await?;
    *node.overlaps.lock() = overlap::harmful(&routes, &node.config, node_routes.nodes.as_deref().unwrap_or_default());
    repaired |= stand(node, &net, &routes).await?;
    repaired |= connect(node, &net, &routes).await?;
    if repaired {
        routes = list().await?;
    }
    let are_missing = !node_routes.are_there(node, &routes);
    if are_missing || node_routes.may_be_others(&routes) {
        nodes::apply(node, &net, node_routes).await?;
    }
    Ok(repaired || are_missing)
}

/// See [`super::PodInterfaces::adopt`].
pub(super) async fn adopt(node: &Node, pods: Vec<Adopted>) -> Result<(), NetworkError> {
    let net = Netlink::open().doing(|| "open a netlink socket".into())?;
    let list = async || net.links().await.doing(|| "list the interfaces".into());
    let has_link = |links: &[Link], uid: &str| {
        let name = names::host_end(node.config.number, uid);
        links.iter().any(|link| link.name == name)
    };
    let links = list().await?;
    let attached: Vec<Adopted> = pods.into_iter().filter(|pod| has_link(&links, &pod.uid)).collect();
    let uids: Vec<String> = attached.iter().map(|pod| pod.uid.clone()).collect();
    let mut is_news = false;
    for pod in attached {
        settings::restrict_ipv6(node, &names::host_end(node.config.number, &pod.uid));
        let entries = filter::entries(node, pod.address, &pod.host_ports);
        let known = Known { addresses: node.addresses_of(pod.address).collect(), entries, is_attached: true };
        is_news |= node.living.lock().adopt(pod.uid, known);
    }
    if !is_news {
        return Ok(());
    }
    // Skip the pods that have ended meanwhile.
    let links = list().await?;
    node.living.lock().pods.retain(|uid, known| !known.is_attached || !uids.contains(uid) || has_link(&links, uid));
    filter::make(node)?;
    let routes = net.all_routes().await.doing(|| "list the routes".into())?;
    connect(node, &net, &routes).await.map(drop)
}

/// Enables IP forwarding.
pub(super) fn switch_on(node: &Node) -> Result<bool, NetworkError> {
    let v6 = node.config.cluster.pods_v6.map(|_| FORWARDING_V6);
    let bridged =
        BRIDGED.into_iter().filter(|setting| node.config.plugins && std::fs::exists(setting).unwrap_or_default());
    let mut changed = false;
    for setting in [FORWARDING].into_iter().chain(v6).chain(bridged) {
        if std::fs::read_to_string(setting).is_ok_and(|now| now.trim() != "1") {
            if setting == FORWARDING_V6 {
                settings::keep_router_advertisements();
            }
            std::fs::write(setting, "1").doing(|| format!("enable forwarding for pods ({setting})"))?;
            changed = true;
        }
    }
    Ok(changed)
}

/// Creates the routes and addresses that exist even without pods.
pub(super) async fn stand(node: &Node, net: &Netlink, routes: &[Route]) -> Result<bool, NetworkError> {
    let mut changed = false;
    for route in node.unreachable_routes() {
        let is_there = |of: &Route| of.ours && (of.to, of.metric, of.link) == (route.to, route.metric, None);
        if !routes.iter().any(is_there) {
            net.replace_route(route).await.doing(|| format!("set the route of {}", route.to))?;
            changed = true;
        }
    }
    let Some(loopback) = net.link("lo").await.doing(|| "find the loopback interface".into())? else {
        return Ok(changed);
    };
    let gateway = node.config.plugins.then(|| names::gateway(Ipv4Addr::UNSPECIFIED.into()));
    for address in gateway.into_iter().chain(node.own_v6()) {
        net.add_address(loopback.index, address).await.doing(|| format!("add the address {address}"))?;
    }
    if let Some(address) = node.config.inner_ip() {
        net.add_inner_address(loopback.index, address).await.doing(|| format!("add the address {address}"))?;
    }
    for route in node.local_routes(loopback.index) {
        match net.add_route(route).await {
            Err(error) if is(&error, Errno::EEXIST) || is(&error, Errno::ENETDOWN) => {}
            result => result.doing(|| format!("add the local route of {}", route.to))?,
        }
    }
    // The node may have run without plugins before, and they may give that address to a pod.
    if node.config.plugins {
        let route = node.own_first_address(loopback.index);
        net.remove_route(route).await.doing(|| format!("remove the local route of {}", route.to))?;
    }
    // Without a default route, the host would reject traffic to cluster IPs before the packet filter translates it.
    for route in node.to_services(loopback.index) {
        let services = route.to.network();
        if net.route_to(services).await.doing(|| format!("look up the route to {services}"))?.is_some() {
            continue;
        }
        match net.replace_route(route).await {
            // The loopback interface is down.
            Err(error) if is(&error, Errno::ENETDOWN) => {}
            // This is not a repair: the route is not needed while the host has a default route, which may have gone.
            result => result.doing(|| format!("set the route of {}", route.to))?,
        }
    }
    Ok(changed)
}

/// Configures a pod's interface to route loopback addresses. Services may have endpoints there: servers that share the
/// machine, and pods that run as plain processes. The pods' table blocks all other loopback traffic.
pub(super) async fn open_link(net: &Netlink, link: u32, uid: &str) -> io::Result<()> {
    net.set_up_checked(link, uid, Sources::Answered, true).await
}

fn is_open(link: &Link) -> bool {
    let is_set = |(setting, value): (&str, &str)| {
        let now = std::fs::read_to_string(format!("{OF_LINKS}/{}/{setting}", link.name));
        now.is_ok_and(|now| now.trim() == value)
    };
    link.is_up && LINK_SETTINGS.into_iter().all(is_set)
}

/// Restores the host ends of the pods' veth pairs.
async fn connect(node: &Node, net: &Netlink, routes: &[Route]) -> Result<bool, NetworkError> {
    let pods: Vec<(String, Vec<IpAddr>)> = {
        let living = node.living.lock();
        let attached = living.pods.iter().filter(|(_, pod)| pod.is_attached);
        attached.map(|(uid, pod)| (uid.clone(), pod.addresses.clone())).collect()
    };
    let links = net.links().await.doing(|| "list the interfaces".into())?;
    let mut changed = false;
    for (uid, addresses) in pods {
        let name = names::host_end(node.config.number, &uid);
        // If the link is missing, the pod has ended, or its next container start detects it.
        let Some(link) = links.iter().find(|link| link.name == name) else { continue };
        let has_route = |ip: &IpAddr| routes.iter().any(|of| of.to == (*ip).into() && of.link == Some(link.index));
        let was_open = is_open(link);
        if was_open && addresses.iter().all(has_route) {
            continue;
        }
        let restored = restore(node, net, link, &uid, &addresses).await;
        // The pod may have just ended. The kernel deletes the pair with its last process, before the agent learns of
        // that.
        let is_gone = restored.as_ref().is_err_and(|error| is(error, Errno::ENODEV));
        if !is_gone && node.living.lock().pods.contains_key(&uid) {
            let was_missing = restored.doing(|| format!("reconnect {name} to its pod"))?;
            changed |= !was_open || was_missing;
        }
    }
    Ok(changed)
}

/// Restores one pod's link and routes, and returns whether a route was missing. A pod that started after they were
/// listed already has its own.
async fn restore(node: &Node, net: &Netlink, link: &Link, uid: &str, addresses: &[IpAddr]) -> io::Result<bool> {
    open_link(net, link.index, uid).await?;
    let mut was_missing = false;
    for address in addresses {
        net.add_address(link.index, names::gateway(*address)).await?;
        match add_pod_route(node, net, *address, link.index).await {
            Err(error) if is(&error, Errno::EEXIST) => {}
            made => {
                made?;
                was_missing = true;
            }
        }
    }
    Ok(was_missing)
}

pub(super) async fn add_pod_route(node: &Node, net: &Netlink, address: IpAddr, link: u32) -> io::Result<()> {
    let route = node.to_pod(address, link);
    match net.add_route(route).await {
        // The node's own address is gone. Add the route without a source address.
        Err(error) if is(&error, Errno::EINVAL) => net.add_route(Route { source: None, ..route }).await,
        made => made,
    }
}
