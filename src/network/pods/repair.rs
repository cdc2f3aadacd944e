//! What the machine's namespace must have for its pods beside tables: settings, standing routes, and each pod's end of its pair. Made when an agent
//! starts, and again whenever somebody has removed a part. Of pods that outlived their agent the next one says what they had ([`adopt`]). Each step looks first: where all is there, nothing is changed, and no notice wakes the
//! keeper again.
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use nix::errno::Errno;

use super::inventory::Known;
use super::netlink::{Link, Netlink, Route, Sources, is};
use super::nodes::{self, Ways};
use super::{Adopted, BRIDGED, Doing, FORWARDING, FORWARDING_V6, NetworkError, Node, filter, names};
use crate::drift::Found;

/// Settings of a pod's interface, as [`open_link`] makes them.
const OF_LINKS: &str = "/proc/sys/net/ipv4/conf";
const LINK_SETTINGS: [(&str, &str); 3] = [("rp_filter", "1"), ("route_localnet", "1"), ("forwarding", "1")];

/// Restores whatever is missing. Whether anything was.
pub(super) async fn mend(node: &Node, ways: &mut Ways, found: &Found) -> Result<bool, NetworkError> {
    if node.living.lock().has_left {
        return Ok(false);
    }
    // The tables first: without them packets leave with addresses that nobody knows.
    let mut mended = filter::mend(node, found)?;
    mended |= switch_on(node)?;
    let net = Netlink::open().doing(|| "ask the kernel".into())?;
    let list = async || net.all_routes().await.doing(|| "list the routes".into());
    let mut routes = list().await?;
    mended |= stand(node, &net, &routes).await?;
    mended |= connect(node, &net, &routes).await?;
    if mended {
        routes = list().await?;
    }
    let are_missing = !ways.are_there(node, &routes);
    if are_missing || ways.may_be_others(&routes) {
        nodes::apply(node, &net, ways).await?;
    }
    Ok(mended || are_missing)
}

/// See [`super::PodInterfaces::adopt`].
pub(super) async fn adopt(node: &Node, pods: Vec<Adopted>) -> Result<(), NetworkError> {
    let net = Netlink::open().doing(|| "ask the kernel".into())?;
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
        let entries = filter::entries(node, pod.address, &pod.host_ports);
        let known = Known { addresses: node.addresses_of(pod.address).collect(), entries, is_attached: true };
        is_news |= node.living.lock().adopt(pod.uid, known);
    }
    if !is_news {
        return Ok(());
    }
    // Who has ended meanwhile has nothing.
    let links = list().await?;
    node.living.lock().pods.retain(|uid, known| !known.is_attached || !uids.contains(uid) || has_link(&links, uid));
    filter::make(node)?;
    let routes = net.all_routes().await.doing(|| "list the routes".into())?;
    connect(node, &net, &routes).await.map(drop)
}

/// Has the machine pass packets on.
pub(super) fn switch_on(node: &Node) -> Result<bool, NetworkError> {
    let v6 = node.config.cluster.pods_v6.map(|_| FORWARDING_V6);
    let bridged =
        BRIDGED.into_iter().filter(|setting| node.config.plugins && std::fs::exists(setting).unwrap_or_default());
    let mut changed = false;
    for setting in [FORWARDING].into_iter().chain(v6).chain(bridged) {
        if std::fs::read_to_string(setting).is_ok_and(|now| now.trim() != "1") {
            std::fs::write(setting, "1").doing(|| format!("pass on packets of pods ({setting})"))?;
            changed = true;
        }
    }
    Ok(changed)
}

/// Makes the routes and addresses that are there without any pod.
pub(super) async fn stand(node: &Node, net: &Netlink, routes: &[Route]) -> Result<bool, NetworkError> {
    let mut changed = false;
    for route in node.nobody() {
        let is_there = |of: &Route| of.ours && (of.to, of.metric, of.link) == (route.to, route.metric, None);
        if !routes.iter().any(is_there) {
            net.replace_route(route).await.doing(|| format!("set the route of {}", route.to))?;
            changed = true;
        }
    }
    let Some(loopback) = net.link("lo").await.doing(|| "look for lo".into())? else { return Ok(changed) };
    let gateway = node.config.plugins.then(|| names::gateway(Ipv4Addr::UNSPECIFIED.into()));
    for address in gateway.into_iter().chain(node.own_v6()) {
        net.add_address(loopback.index, address).await.doing(|| format!("have {address}"))?;
    }
    if let Some(address) = node.config.inner_ip() {
        net.add_inner_address(loopback.index, address).await.doing(|| format!("have {address}"))?;
    }
    match net.add_route(node.own_gateway(loopback.index)).await {
        Err(error) if is(&error, Errno::EEXIST) || is(&error, Errno::ENETDOWN) => {}
        result => result.doing(|| "have the address of the pods' gateway".into())?,
    }
    // A machine without a default route would refuse to send to services before the packet filter sees where it leads.
    for route in node.to_services(loopback.index) {
        let services = route.to.network();
        if net.route_to(services).await.doing(|| format!("find {services}"))?.is_some() {
            continue;
        }
        match net.replace_route(route).await {
            // A loopback interface that is down leads nowhere.
            Err(error) if is(&error, Errno::ENETDOWN) => {}
            // Nobody has removed it: there is none for as long as the machine's own default route leads there, and that may have gone.
            result => result.doing(|| format!("set the route of {}", route.to))?,
        }
    }
    Ok(changed)
}

/// Makes a pod's interface pass what services lead over it. They may lead to what this machine has on its loopback interface: servers that all
/// share it, pods of plain processes. The table of the node's pods lets nothing else pass there.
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

/// Restores this side of the pairs of pods.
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
        // Without it the pod has ended, or its next container finds out.
        let Some(link) = links.iter().find(|link| link.name == name) else { continue };
        let has_route = |ip: &IpAddr| routes.iter().any(|of| of.to == (*ip).into() && of.link == Some(link.index));
        let was_open = is_open(link);
        if was_open && addresses.iter().all(has_route) {
            continue;
        }
        let restored = restore(node, net, link, &uid, &addresses).await;
        // It may have ended meanwhile. The kernel takes the pair back with the pod's last process, before anybody has heard of that.
        let is_gone = restored.as_ref().is_err_and(|error| is(error, Errno::ENODEV));
        if !is_gone && node.living.lock().pods.contains_key(&uid) {
            let was_missing = restored.doing(|| format!("connect {name} to its pod again"))?;
            changed |= !was_open || was_missing;
        }
    }
    Ok(changed)
}

/// Whether a route was missing: a pod that has begun since they were listed has its own.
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
        // The node's own address is gone: the pod is reached all the same.
        Err(error) if is(&error, Errno::EINVAL) => net.add_route(Route { source: None, ..route }).await,
        made => made,
    }
}
