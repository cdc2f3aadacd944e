//! Pods' own network interfaces: an address for each pod, and ways between all of them, without a bridge.
//!
//! ```text
//!  pod's namespace            the machine's namespace                        other machines
//!  eth0 10.244.1.7/32 ─────── px1-e83b0607949 169.254.1.1 ─┬─ eth0 ────────── a neighbour on its network: a plain route
//!   default via 169.254.1.1    route 10.244.1.7 ▲          └─ px-0af401-vxlan  any other: a tunnel
//! ```
//! All that is made for a pod hangs from one pair of interfaces, which the kernel makes in one step with an end in each namespace, and
//! takes back when the pod's namespace ends. So there is one thing to undo, nothing to write down, and an agent that is killed between any
//! two steps leaves at worst a pair that ends with its pod, and that the next [`PodInterfaces::attach`] completes.
//!
//! Pods are routed, not bridged, so that the packet filter sees the traffic between pods of one node, too: services need that.
//!
//! Several agents may share a machine, even agents of several clusters with ranges of their own: see `names` and `claim`.
//!
//! Must never run where it could hold up others: the kernel blocks the thread that asks for a change, so each operation has a thread of its own.
//! Called by the agent (`node`).
mod claim;
mod egress;
mod filter;
mod firewall;
mod inventory;
mod names;
mod namespace;
pub(super) mod netlink;
mod nodes;
pub(crate) mod probe;
mod rate;
mod repair;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Semaphore};

pub use self::claim::{Claim, is_alive, is_taken_over};
pub use self::egress::WayOut;
pub(crate) use self::names::VXLAN_PORT;
pub use self::namespace::{PodReach, PodSide, dial};
pub use self::nodes::NodeRoute;
pub(crate) use self::nodes::Path;

use self::inventory::{Known, Living};
use self::netlink::{Link, Netlink, Route, is};
use super::drift::Found;
use super::nft::NftError;
use super::plan::overlap;
use super::{ClusterNetwork, Protocol, ServicePort};

/// How many changes are under way at once; more wait. The kernel makes them one after the other anyway, but lets them overlap where it
/// waits itself.
const CHANGES_MAX: usize = 16;
/// What is assumed of networks when a node has no address but loopback.
const ETHERNET_MTU: u32 = 1500;
/// Whether packets are passed on: settings of the network namespace.
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
const FORWARDING_V6: &str = "/proc/sys/net/ipv6/conf/all/forwarding";

/// Whether the packet filter sees what stays on a bridge, as plugins make them. Else who asks a service gets the answer of a stranger.
const BRIDGED: [&str; 2] =
    ["/proc/sys/net/bridge/bridge-nf-call-iptables", "/proc/sys/net/bridge/bridge-nf-call-ip6tables"];

/// How packets get from machine to machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overlay {
    /// By a plain route to machines on the same network, through a VXLAN tunnel to others and where probes show that the route fails.
    #[default]
    Auto,
    /// Never through a tunnel: routers between the machines know the pods' ranges.
    Routes,
    /// Always through a tunnel: for networks that drop packets from addresses which they do not know.
    Vxlan,
}

/// What a node's network follows from.
#[derive(Clone, Debug)]
pub struct PodNetworkConfig {
    pub cluster: ClusterNetwork,
    /// The node's number in the plan of addresses.
    pub number: u32,
    /// Where other machines reach this one. Pods see it as the source of what their node sends.
    pub node_ip: IpAddr,
    /// The largest packet between machines, in bytes; `None`: as large as the interface with `node_ip` takes.
    pub mtu: Option<u32>,
    pub overlay: Overlay,
    /// Others make the pods' interfaces, see `cni`: then they may have routes to the node's range, and the gateway is on no pod's interface.
    pub plugins: bool,
}

impl PodNetworkConfig {
    /// The ranges of the node's pods: none if the plan has no room for it, two with IPv6.
    pub fn ranges(&self) -> impl Iterator<Item = IpNet> + use<> {
        self.cluster.parts(self.number)
    }

    /// Where pods reach the machine if `node_ip` is a loopback address, by which they would reach themselves: the first address of the node's
    /// range, which is no pod's. `None` where `node_ip` will do, or others give out the range.
    pub fn inner_ip(&self) -> Option<IpAddr> {
        let range = self.cluster.node(self.number).filter(|_| self.node_ip.is_loopback() && !self.plugins)?;
        Some(range.network().into())
    }
}

/// A port of the machine that leads to a pod (`hostPort`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    pub protocol: Protocol,
    /// The address of the machine on which it is open; `None`: all.
    pub host_ip: Option<IpAddr>,
    pub host_port: u16,
    pub container_port: u16,
}

impl HostPort {
    /// A service with this port of the machine and no other address, for who forwards connections himself.
    pub fn service(&self, pod: IpAddr) -> ServicePort {
        let endpoints = vec![SocketAddr::new(pod, self.container_port)];
        ServicePort {
            name: format!("{pod}:{:?}:{}", self.protocol, self.host_port),
            protocol: self.protocol,
            port: self.host_port,
            cluster_ips: Vec::new(),
            external_ips: self.host_ip.into_iter().collect(),
            node_port: self.host_ip.is_none().then_some(self.host_port),
            local_endpoints: endpoints.clone(),
            endpoints,
            internal_local: false,
            external_local: false,
            affinity_s: None,
            source_ranges: Vec::new(),
        }
    }
}

/// What connects a pod.
#[derive(Clone, Debug)]
pub struct Attachment {
    pub uid: String,
    /// Where its network namespace can be opened: `/proc/<pid>/ns/net`.
    pub namespace: PathBuf,
    pub address: Ipv4Addr,
    pub host_ports: Vec<HostPort>,
    /// What it may receive, in bits a second (`kubernetes.io/ingress-bandwidth`).
    pub ingress_bps: Option<u64>,
    /// What it may send, in bits a second (`kubernetes.io/egress-bandwidth`).
    pub egress_bps: Option<u64>,
}

/// A pod that was attached by a former agent.
#[derive(Clone, Debug)]
pub struct Adopted {
    pub uid: String,
    pub address: Ipv4Addr,
    pub host_ports: Vec<HostPort>,
}

/// Why a pod, or a node, has no network.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// This process may not do what pods' addresses need: the node can only run pods on the machine's own network.
    #[error("pods cannot have addresses of their own, because this process may not {what}: {source}")]
    NotAllowed {
        /// What was refused.
        what: String,
        /// What the system says.
        source: io::Error,
    },
    #[error("the pods' range {pods} has no part for node number {number}: the cluster needs a larger one")]
    NoRange { pods: Ipv4Net, number: u32 },
    #[error(
        "{range} is to be for pods, but this machine has a route to {taken} already: begin the cluster with another range (--pod-cidr)"
    )]
    RangeTaken { range: IpNet, taken: IpNet },
    #[error(
        "{services} is for the addresses of services, but this machine has a route to {taken}: begin the cluster with another range (--service-cidr)"
    )]
    ServicesTaken { services: IpNet, taken: IpNet },
    #[error(
        "another cluster on this machine has {taken}, which overlaps with {range}: begin one of them with ranges of its own (--pod-cidr, --service-cidr)"
    )]
    ClusterHere { range: IpNet, taken: IpNet },
    /// Somebody else on this machine has the address, for example a node of another cluster: the pod needs another one.
    #[error("the address {0} is in use on this machine")]
    AddressTaken(Ipv4Addr),
    /// The pod is gone, or was never there.
    #[error("the network namespace {} cannot be opened: {source}", path.display())]
    NoNamespace {
        /// Where it should be.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// Another pod of the node has one of the pod's host ports.
    #[error("a host port of the pod is in use by another pod of this node")]
    HostPortTaken,
    #[error(transparent)]
    Filter(#[from] NftError),
    #[error("tunnels need a node with an IPv4 address, and this one has {0}")]
    Ipv6Tunnel(IpAddr),
    /// The kernel refuses.
    #[error("cannot {what}: {source}")]
    Kernel {
        /// What was to be done.
        what: String,
        /// What the kernel says.
        source: io::Error,
    },
}

/// Says what was being done when something went wrong.
trait Doing<T> {
    fn doing(self, what: impl FnOnce() -> String) -> Result<T, NetworkError>;
}

impl<T> Doing<T> for io::Result<T> {
    fn doing(self, what: impl FnOnce() -> String) -> Result<T, NetworkError> {
        self.map_err(|source| NetworkError::Kernel { what: what(), source })
    }
}

/// What does not change while an agent runs.
#[derive(Debug)]
struct Node {
    config: PodNetworkConfig,
    /// Its part of the pods' range.
    range: Ipv4Net,
    /// The machine's network namespace.
    home: File,
    /// Of packets between machines.
    mtu: u32,
    /// What the node's packets to its pods come from; `None`: from the gateway that the pods have. Follows the node's address.
    source: parking_lot::Mutex<Option<IpAddr>>,
    /// Whether any node is behind a tunnel, which takes some bytes of each packet.
    tunnelled: AtomicBool,
    living: parking_lot::Mutex<Living>,
    legacy: parking_lot::Mutex<firewall::LegacyCheck>,
}

impl Node {
    /// In the network namespace that the calling thread is in.
    fn here(config: PodNetworkConfig) -> Result<Self, NetworkError> {
        let home = File::open("/proc/thread-self/ns/net").doing(|| "open the network namespace".into())?;
        let pods = config.cluster.pods;
        let range = config.cluster.node(config.number);
        let range = range.ok_or(NetworkError::NoRange { pods, number: config.number })?;
        let (source, tunnelled, living, legacy) = Default::default();
        Ok(Self { config, range, home, mtu: ETHERNET_MTU, source, tunnelled, living, legacy })
    }

    /// The ranges of a node's pods.
    fn ranges_of(&self, number: u32) -> impl Iterator<Item = IpNet> + use<> {
        self.config.cluster.parts(number)
    }

    /// A pod's addresses, of which one follows from the other.
    fn addresses_of(&self, pod: Ipv4Addr) -> impl Iterator<Item = IpAddr> + use<> {
        [IpAddr::V4(pod)].into_iter().chain(self.config.cluster.ipv6_of(pod).map(IpAddr::V6))
    }

    /// The first address of its IPv6 range, which is no pod's. The node itself has it: what a machine sends to a service from `::1`, which may
    /// be all it has, gets no answer.
    fn own_v6(&self) -> Option<IpAddr> {
        self.config.cluster.node_v6(self.config.number).map(|range| range.network().into())
    }

    /// Where the node's own packets to services go until they are sent on.
    fn to_services(&self, loopback: u32) -> impl Iterator<Item = Route> + use<> {
        let (metric, source, own) = (names::metric(self.config.number), *self.source.lock(), self.own_v6());
        self.config.cluster.services().map(move |services| {
            let source = if services.addr().is_ipv4() { source.filter(IpAddr::is_ipv4) } else { own };
            Route { metric, source, ..Route::new(services, Some(loopback)) }
        })
    }

    /// From here on an address is a pod's for everybody on the machine.
    fn to_pod(&self, address: IpAddr, link: u32) -> Route {
        let source = self.source.lock().filter(|source| source.is_ipv4() == address.is_ipv4());
        Route { source, ..Route::host(address, link) }
    }

    /// Has the gateway's address be this machine's also while no pod is there: what runs in its own network asks the node's resolver at it.
    fn own_gateway(&self, loopback: u32) -> Route {
        let metric = names::metric(self.config.number);
        let gateway = names::gateway(Ipv4Addr::UNSPECIFIED.into());
        Route { local: true, metric, ..Route::host(gateway, loopback) }
    }

    /// What answers for addresses of the node's ranges that no pod has: packets to them must not wander to the machine's own gateway.
    fn nobody(&self) -> impl Iterator<Item = Route> + use<> {
        let metric = names::metric(self.config.number);
        self.ranges_of(self.config.number).map(move |range| Route { metric, ..Route::new(range, None) })
    }
}

/// The network interfaces of a node's pods.
#[derive(Clone, Debug)]
pub struct PodInterfaces {
    node: Arc<Node>,
    /// The ways to other nodes' pods as they were made last. Held while they change.
    ways: Arc<Mutex<nodes::Ways>>,
    changes: Arc<Semaphore>,
}

impl PodInterfaces {
    /// Takes over the pods' network of the machine whose network namespace the calling thread is in. Pods that live keep theirs.
    ///
    /// # Errors
    /// [`NetworkError::NotAllowed`] without the privileges; ranges that cannot be used here.
    pub async fn open(config: PodNetworkConfig) -> Result<Self, NetworkError> {
        let node = Node::here(config)?;
        let home = node.home.try_clone().doing(|| "open the network namespace".into())?;
        let prepared = namespace::within(&home, move || on_this_thread(async move || prepare(node).await)).await;
        let refused = |source| NetworkError::NotAllowed { what: "enter network namespaces".into(), source };
        let node = prepared.map_err(refused)?.map_err(|error| match error {
            NetworkError::Kernel { what, source }
                if [io::ErrorKind::PermissionDenied, io::ErrorKind::ReadOnlyFilesystem].contains(&source.kind()) =>
            {
                NetworkError::NotAllowed { what, source }
            }
            error => error,
        })?;
        Ok(Self::of(node))
    }

    /// What a node that is gone has left where the calling thread is, for [`Self::close`]. Changes nothing, and no reason why a node cannot live there
    /// is one against that.
    ///
    /// # Errors
    /// There is no range for its number.
    pub fn left(config: PodNetworkConfig) -> Result<Self, NetworkError> {
        Node::here(config).map(Self::of)
    }

    fn of(node: Node) -> Self {
        Self { node: Arc::new(node), ways: Arc::default(), changes: Arc::new(Semaphore::new(CHANGES_MAX)) }
    }

    /// Gives a pod its interface, address and ways. Again is the same as once, also after a half of it.
    ///
    /// # Errors
    /// [`NetworkError::AddressTaken`]: try another address. After any error there is what was there before.
    pub async fn attach(&self, pod: &Attachment) -> Result<(), NetworkError> {
        let pod = pod.clone();
        self.change(async move |node: &Node| attach(node, &pod).await).await
    }

    /// Tells which pods were attached by a former agent. What of that was removed while no agent ran is restored; pods without an interface are left
    /// to [`Self::attach`].
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn adopt(&self, pods: Vec<Adopted>) -> Result<(), NetworkError> {
        self.change(async move |node: &Node| repair::adopt(node, pods).await).await
    }

    /// Takes all of that back. Not an error when nothing is there, or the pod's namespace is gone.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn detach(&self, uid: &str) -> Result<(), NetworkError> {
        let (uid, name) = (uid.to_owned(), names::host_end(self.node.config.number, uid));
        self.node.living.lock().pods.remove(&uid);
        self.change(async move |node: &Node| {
            let doing = || format!("remove {name}");
            let net = Netlink::open().doing(doing)?;
            if let Some(link) = net.link(&name).await.doing(doing)? {
                net.remove_link(link.index).await.doing(doing)?;
            }
            // Somebody may have adopted it meanwhile.
            node.living.lock().pods.remove(&uid);
            filter::close_ports(node)
        })
        .await
    }

    /// Makes the pods of these nodes reachable, and of no others: all nodes of the cluster, with or without this one.
    ///
    /// # Errors
    /// The kernel refuses one of the changes; the next call repeats them.
    pub async fn set_nodes(&self, nodes: Vec<NodeRoute>) -> Result<(), NetworkError> {
        self.set_paths(nodes, BTreeMap::new()).await
    }

    /// The same, with what probes have found about the paths, by node number.
    pub(crate) async fn set_paths(
        &self,
        nodes: Vec<NodeRoute>,
        paths: BTreeMap<u32, Path>,
    ) -> Result<(), NetworkError> {
        let mut ways = self.ways.clone().lock_owned().await;
        self.change(async move |node: &Node| {
            // Who follows the cluster's nodes may do so for a moment longer than this one is there.
            if node.living.lock().has_left {
                return Ok(());
            }
            let net = Netlink::open().doing(|| "ask the kernel".into())?;
            // They may have come since the agent started.
            let opened = firewall::open(node);
            (ways.nodes, ways.paths) = (Some(nodes), paths);
            nodes::apply(node, &net, &mut ways).await.and(opened.map(drop))
        })
        .await
    }

    /// The paths that the kernel has, by node number. Empty if it does not list them.
    pub(crate) async fn current_paths(&self) -> BTreeMap<u32, Path> {
        let read = async move |node: &Node| nodes::current_paths(node).await.doing(|| "list the routes".into());
        self.change(read).await.unwrap_or_default()
    }

    /// The largest pod packet that the interface toward each node on another machine takes, by node number.
    pub(crate) async fn ceilings(&self) -> BTreeMap<u32, u32> {
        self.ways.lock().await.ceilings.clone()
    }

    pub(crate) fn config(&self) -> &PodNetworkConfig {
        &self.node.config
    }

    /// Restores what others have removed of all this from the kernel. Whether there was anything.
    pub(crate) async fn mend(&self, found: Found) -> Result<bool, NetworkError> {
        let mut ways = self.ways.clone().lock_owned().await;
        self.change(async move |node: &Node| repair::mend(node, &mut ways, &found).await).await
    }

    /// Takes the calling thread to the network that the pods are connected to. Only for threads that do nothing else.
    pub(crate) fn enter(&self) -> io::Result<()> {
        namespace::enter(&self.node.home)
    }

    /// Removes what the node has on this machine, for a node that leaves for good, when its pods have ended.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn close(&self) -> Result<(), NetworkError> {
        // Whoever is just making or restoring something ends first. From then on nobody begins: it would stay for good.
        let mut ways = self.ways.clone().lock_owned().await;
        *self.node.living.lock() = Living { has_left: true, ..Living::default() };
        self.change(async move |node: &Node| {
            let doing = || "remove the routes of the node's ranges".into();
            let net = Netlink::open().doing(doing)?;
            ways.nodes = Some(Vec::new());
            nodes::apply(node, &net, &mut ways).await?;
            filter::remove(node)?;
            remove_left_pairs(node, &net).await?;
            let loopback = net.link("lo").await.doing(doing)?;
            if let Some(loopback) = &loopback {
                let gateway = node.config.plugins.then(|| names::gateway(Ipv4Addr::UNSPECIFIED.into()));
                for address in gateway.into_iter().chain(node.own_v6()).chain(node.config.inner_ip()) {
                    net.remove_address(loopback.index, address).await.doing(doing)?;
                }
            }
            let over = |link: Link| node.to_services(link.index).chain([node.own_gateway(link.index)]);
            for route in node.nobody().chain(loopback.into_iter().flat_map(over)) {
                net.remove_route(route).await.doing(doing)?;
            }
            filter::leave_others(node)
        })
        .await
    }

    async fn change<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&Node) -> Result<T, NetworkError> + Send + 'static,
    ) -> Result<T, NetworkError> {
        // It is never closed.
        let _turn = self.changes.acquire().await;
        let node = self.node.clone();
        let work = move || on_this_thread(async move || work(&node).await);
        namespace::within(&self.node.home, work).await.doing(|| "enter the machine's network namespace".into())?
    }
}

/// Removes the pairs of pods that have ended. The kernel would, too, but some time after the last process of a namespace: until then the
/// machine has routes to pods of a cluster that is gone.
async fn remove_left_pairs(node: &Node, net: &Netlink) -> Result<(), NetworkError> {
    let doing = || "remove the interfaces of ended pods".into();
    for route in net.routes().await.doing(doing)? {
        let own = node.ranges_of(node.config.number).any(|range| range.contains(&route.to));
        let Some(index) = route.link.filter(|_| route.ours && own) else { continue };
        let link = net.link_at(index).await.doing(doing)?;
        if link.is_some_and(|link| names::is_host_end(node.config.number, &link.name)) {
            match net.remove_link(index).await {
                // The kernel was quicker.
                Err(error) if is(&error, Errno::ENODEV) => {}
                result => result.doing(doing)?,
            }
        }
    }
    Ok(())
}

/// Runs asynchronous work on the calling thread, which may block.
fn on_this_thread<T>(work: impl AsyncFnOnce() -> Result<T, NetworkError>) -> Result<T, NetworkError> {
    // The kernel answers within each call: there is nothing else to wait for.
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.doing(|| "begin to ask the kernel".into())?.block_on(work())
}

/// Whether a new cluster can have these ranges on this machine.
///
/// # Errors
/// The machine uses one of them, or another cluster on it does.
pub async fn check_free(plan: &ClusterNetwork) -> Result<(), NetworkError> {
    claim::refuse_others(plan, "")?;
    let doing = || "list the routes".into();
    // It is about the caller's network, whichever thread asks.
    let net = Netlink::open().doing(doing)?;
    let listed = tokio::task::spawn_blocking(move || on_this_thread(async move || net.routes().await.doing(doing)));
    let routes = listed.await.map_err(io::Error::from).doing(doing)??;
    refuse_taken(&routes, None, plan.services(), plan.pods())
}

/// Refuses ranges to which others have made routes. What agents have made is taken over, and so is the way to the node's `own` address: the kernel makes
/// one with an address of IPv6, and it is there after an agent that was killed.
fn refuse_taken(
    routes: &[Route],
    own: Option<IpAddr>,
    services: impl Iterator<Item = IpNet>,
    pods: impl Iterator<Item = IpNet>,
) -> Result<(), NetworkError> {
    let own = own.map(IpNet::from);
    let is_theirs = |of: &&Route| !of.ours && Some(of.to) != own;
    let theirs = |taken: &dyn Fn(&IpNet) -> bool| routes.iter().filter(is_theirs).map(|of| of.to).find(|to| taken(to));
    for services in services {
        if let Some(taken) = theirs(&|to| overlap(&services, to)) {
            return Err(NetworkError::ServicesTaken { services, taken });
        }
    }
    for range in pods {
        // A route to more than the range stands behind ours.
        if let Some(taken) = theirs(&|to| range.contains(to)) {
            return Err(NetworkError::RangeTaken { range, taken });
        }
    }
    Ok(())
}

async fn prepare(mut node: Node) -> Result<Node, NetworkError> {
    repair::switch_on(&node)?;
    let net = Netlink::open().doing(|| "ask the kernel".into())?;
    let routes = net.routes().await.doing(|| "list the routes".into())?;
    let own = node.ranges_of(node.config.number).filter(|_| !node.config.plugins);
    refuse_taken(&routes, node.own_v6(), node.config.cluster.services(), own)?;
    let ip = node.config.node_ip;
    let own = net.route_to(ip).await.doing(|| format!("find {ip}"))?.filter(|route| route.local && !ip.is_loopback());
    if let Some(link) = own.and_then(|route| route.link) {
        *node.source.get_mut() = Some(ip);
        let link = net.link_at(link).await.doing(|| format!("find the interface with {ip}"))?;
        node.mtu = link.map_or(ETHERNET_MTU, |link| link.mtu);
    }
    node.mtu = node.config.mtu.unwrap_or(node.mtu);
    let links = net.links().await.doing(|| "list the interfaces".into())?;
    *node.living.lock() = Living::found(&node, &routes, &links);
    // First what the kernel may lack: where pods can have no network, nobody would ever remove the routes.
    filter::prepare(&node)?;
    repair::stand(&node, &net, &routes).await?;
    let tunnel = names::tunnel(node.range);
    let tunnelled = links.iter().any(|link| link.name == tunnel);
    node.tunnelled = AtomicBool::new(tunnelled || node.config.overlay == Overlay::Vxlan);
    Ok(node)
}

async fn attach(node: &Node, pod: &Attachment) -> Result<(), NetworkError> {
    let no_namespace = |source| NetworkError::NoNamespace { path: pod.namespace.clone(), source };
    let namespace = File::open(&pod.namespace).map_err(no_namespace)?;
    let doing = || "ask the kernel".into();
    let host = Netlink::open().doing(doing)?;
    namespace::enter(&namespace).map_err(no_namespace)?;
    let inside = Netlink::open().doing(doing)?;
    namespace::enter(&node.home).doing(doing)?;

    let (link, new) = pair(node, pod, &namespace, &host, &inside).await?;
    let known = Known { addresses: node.addresses_of(pod.address).collect(), entries: Vec::new(), is_attached: false };
    let before = node.living.lock().pods.insert(pod.uid.clone(), known);
    let result = connect(node, pod, &link, &host, &inside).await;
    node.living.lock().settle(&pod.uid, result.is_ok(), before.filter(|_| !new));
    if result.is_err() && new {
        // All else hangs from the pair, or is collected without it. What cannot be removed ends with the pod.
        if let Err(error) = host.remove_link(link.index).await {
            tracing::warn!(pod = pod.uid, %error, "cannot remove {}", link.name);
        }
    }
    result
}

/// The host end of the pod's pair, and whether it was made only now.
async fn pair(
    node: &Node,
    pod: &Attachment,
    namespace: &File,
    host: &Netlink,
    inside: &Netlink,
) -> Result<(Link, bool), NetworkError> {
    let name = names::host_end(node.config.number, &pod.uid);
    let doing = || format!("make the interface {name}");
    if let Some(link) = host.link(&name).await.doing(doing)? {
        if link.alias.as_ref().is_some_and(|uid| *uid != pod.uid) {
            // Their hashes are the same: once in millions of full nodes.
            return Err(Errno::EEXIST.into()).doing(doing);
        }
        let other = inside.link(names::POD_INTERFACE).await.doing(doing)?;
        if other.is_some_and(|other| other.peer == Some(link.index)) {
            return Ok((link, false));
        }
        // It leads to the namespace that the pod had before.
        host.remove_link(link.index).await.doing(doing)?;
    }
    // Probes must be able to fill a plain route, too.
    let overhead = if node.tunnelled.load(Ordering::Relaxed) && pod.uid != probe::UID { names::VXLAN_BYTES } else { 0 };
    host.add_pair(&name, namespace, node.mtu - overhead).await.doing(doing)?;
    let link = host.link(&name).await.doing(doing)?;
    Ok((link.ok_or(Errno::ENODEV.into()).doing(doing)?, true))
}

async fn connect(
    node: &Node,
    pod: &Attachment,
    link: &Link,
    host: &Netlink,
    inside: &Netlink,
) -> Result<(), NetworkError> {
    let uid = &pod.uid;
    let doing = || format!("connect {} to its pod", link.name);
    let taken = async |address| {
        let found = host.route_to(address).await.doing(doing)?;
        let elsewhere = |to: Route| to.to == address.into() && (to.local || to.link != Some(link.index));
        if found.is_some_and(elsewhere) { Err(NetworkError::AddressTaken(pod.address)) } else { Ok(()) }
    };
    for address in node.addresses_of(pod.address) {
        taken(address).await?;
    }
    repair::open_link(host, link.index, uid).await.doing(doing)?;
    let lo = inside.link("lo").await.doing(doing)?.unwrap_or_default();
    let eth0 = inside.link(names::POD_INTERFACE).await.doing(doing)?.unwrap_or_default();
    for link in [lo.index, eth0.index] {
        inside.set_up(link).await.doing(doing)?;
    }
    for (net, link, limit) in [(host, link.index, pod.ingress_bps), (inside, eth0.index, pod.egress_bps)] {
        if let Some(limit) = limit {
            net.set_queue(rate::token_bucket(link, limit)).await.doing(|| format!("limit the bandwidth of {uid}"))?;
        }
    }

    for address in node.addresses_of(pod.address) {
        let gateway = names::gateway(address);
        host.add_address(link.index, gateway).await.doing(doing)?;
        inside.add_address(eth0.index, address).await.doing(doing)?;
        let any = if address.is_ipv4() { Ipv4Net::default().into() } else { Ipv6Net::default().into() };
        let out = Route { via: Some(gateway), ..Route::new(any, Some(eth0.index)) };
        inside.replace_route(out).await.doing(doing)?;
        match repair::add_pod_route(node, host, address, link.index).await {
            Err(error) if is(&error, Errno::EEXIST) => taken(address).await?,
            result => result.doing(doing)?,
        }
    }
    if pod.host_ports.is_empty() { Ok(()) } else { filter::open_ports(node, pod) }
}
