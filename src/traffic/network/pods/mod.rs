//! The built-in pod network: an interface and address for each pod, and routes between all pods, without a bridge.
//!
//! ```text
//!  pod's namespace            the machine's namespace                        other machines
//!  eth0 10.244.1.7/32 ─────── px1-e83b0607949 169.254.1.1 ─┬─ eth0 ────────── on the same network: a plain route
//!   default via 169.254.1.1    route 10.244.1.7 ▲          └─ px-0af401-vxlan  any other: a tunnel
//! ```
//! All of a pod's state depends on one veth pair, which the kernel creates atomically with an end in each namespace and
//! deletes with the pod's namespace. There is thus only one thing to undo and nothing to persist. An agent that is
//! killed between any two steps leaves at worst a pair that ends with its pod, and that the next
//! [`PodInterfaces::attach`] completes.
//!
//! Pods are routed rather than bridged, so that the packet filter also sees traffic between pods of one node, which
//! Services require.
//!
//! Several agents may share a machine, even from different clusters with separate ranges; see `names` and `claim`.
//!
//! The kernel blocks the thread that requests a change, so each operation runs on its own thread. Called by the agent
//! (`node`).
mod claim;
mod egress;
mod filter;
mod firewall;
mod gate;
mod holds;
mod inventory;
pub(super) mod links;
mod listening;
#[cfg_attr(not(feature = "networking"), allow(dead_code))]
mod names;
mod namespace;
#[cfg_attr(not(feature = "networking"), path = "netlink/disabled.rs")]
pub(super) mod netlink;
mod nodes;
mod overlap;
pub(crate) mod probe;
#[cfg(feature = "networking")]
mod rate;
mod repair;
mod replication;
mod settings;
mod spoofing;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Semaphore};

pub use self::claim::{Claim, is_alive, is_taken_over};
pub use self::egress::EgressProxy;
pub use self::gate::Gate;
pub(crate) use self::holds::possible_numbers;
pub use self::listening::listening;
pub(crate) use self::names::VXLAN_PORT;
pub use self::namespace::{PodReach, PodSide, dial};
#[cfg(feature = "networking")]
pub use self::netlink::lacks_wireguard;
pub use self::nodes::NodeRoute;
pub(crate) use self::nodes::{Path, Routing};
pub use self::overlap::{Overlap, check_free, check_free_for_node};

use self::inventory::{Known, Living};
use self::links::{Link, Route, is};
use self::netlink::Netlink;
use super::drift::Found;
use super::encryption::Stage;
use super::nft::NftError;
use super::{ClusterNetwork, Protocol, ServicePort};

/// The limit of concurrent changes. The kernel serializes them, but overlaps the time that it spends waiting.
const CHANGES_MAX: usize = 16;
/// The MTU that is assumed if the node has only a loopback address.
const ETHERNET_MTU: u32 = 1500;
/// Waiting longer for a new interface would cost more than the lost packet.
const ACTIVATION_MAX: Duration = Duration::from_secs(1);
/// The network namespace's IP forwarding settings.
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
const FORWARDING_V6: &str = "/proc/sys/net/ipv6/conf/all/forwarding";

/// The settings that pass bridged traffic through the packet filter, for CNI plugins that use bridges. Without them, a
/// Service's reply would arrive from the wrong address.
pub(crate) const BRIDGED: [&str; 2] =
    ["/proc/sys/net/bridge/bridge-nf-call-iptables", "/proc/sys/net/bridge/bridge-nf-call-ip6tables"];

/// How pod traffic travels between machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overlay {
    /// Plain routes to machines on the same network. VXLAN to other machines, and wherever probes show that the route
    /// fails.
    #[default]
    Auto,
    /// Never use a tunnel. The routers between the machines must know the pod ranges.
    Routes,
    /// Always use a tunnel, for networks that drop packets from unknown addresses.
    Vxlan,
}

/// The configuration of a node's pod network.
#[derive(Clone, Debug)]
pub struct PodNetworkConfig {
    pub cluster: ClusterNetwork,
    /// The node's number in the address plan.
    pub number: u32,
    /// The address at which other machines reach this one. Pods see it as the source of their node's traffic.
    pub node_ip: IpAddr,
    /// The MTU between machines. `None` uses that of the interface with `node_ip`.
    pub mtu: Option<u32>,
    pub overlay: Overlay,
    /// Whether CNI plugins create the pod interfaces (see `cni`). They may then have routes to the node's range, and no
    /// pod interface has the gateway address.
    pub plugins: bool,
}

impl PodNetworkConfig {
    /// The node's pod ranges: none if the plan is exhausted, two with IPv6.
    pub fn ranges(&self) -> impl Iterator<Item = IpNet> + use<> {
        self.cluster.parts(self.number)
    }

    /// The address at which pods reach the host if `node_ip` is a loopback address: the first address of the node's
    /// range, which no pod has. `None` if `node_ip` is usable, or if CNI plugins manage the range.
    pub fn inner_ip(&self) -> Option<IpAddr> {
        let range = self.cluster.node(self.number).filter(|_| self.node_ip.is_loopback() && !self.plugins)?;
        Some(range.network().into())
    }
}

/// A host port that is forwarded to a pod (`hostPort`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    pub protocol: Protocol,
    /// The host address to listen on. `None` means all.
    pub host_ip: Option<IpAddr>,
    pub host_port: u16,
    pub container_port: u16,
}

impl HostPort {
    /// Represents the host port as a Service port without other addresses, for the userspace proxy.
    pub fn service_port(&self, pod: IpAddr) -> ServicePort {
        let endpoints = vec![SocketAddr::new(pod, self.container_port)];
        ServicePort {
            external_ips: self.host_ip.into_iter().collect(),
            node_port: self.host_ip.is_none().then_some(self.host_port),
            local_endpoints: endpoints.clone(),
            endpoints,
            ..ServicePort::new(format!("{pod}:{:?}:{}", self.protocol, self.host_port), self.protocol, self.host_port)
        }
    }
}

/// The parameters for attaching a pod to the network.
#[derive(Clone, Debug)]
pub struct Attachment {
    pub uid: String,
    /// The path of its network namespace: `/proc/<pid>/ns/net`.
    pub namespace: PathBuf,
    pub address: Ipv4Addr,
    pub host_ports: Vec<HostPort>,
    /// The inbound limit in bits per second (`kubernetes.io/ingress-bandwidth`).
    pub ingress_bps: Option<u64>,
    /// The outbound limit in bits per second (`kubernetes.io/egress-bandwidth`).
    pub egress_bps: Option<u64>,
}

/// A pod that an earlier agent attached.
#[derive(Clone, Debug)]
pub struct Adopted {
    pub uid: String,
    pub address: Ipv4Addr,
    pub host_ports: Vec<HostPort>,
}

/// Why the network of a pod or node cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// This process lacks the privileges for a pod network, so the node can run pods only on the host's network.
    #[error("pods cannot have addresses of their own, because this process may not {what}: {source}")]
    NotAllowed {
        /// The operation that was denied.
        what: String,
        /// The system's error.
        source: io::Error,
    },
    #[error("the pod range {pods} has no subnet for node number {number}: the cluster needs a larger range")]
    NoRange { pods: Ipv4Net, number: u32 },
    #[error(
        "{range} is the pod range, but this machine has a route to {taken} already: create the cluster with another range (--pod-cidr)"
    )]
    RangeTaken { range: IpNet, taken: IpNet },
    #[error(
        "{services} is the service range, but this machine has a route to {taken}: create the cluster with another range (--service-cidr)"
    )]
    ServicesTaken { services: IpNet, taken: IpNet },
    #[error(
        "another cluster on this machine has {taken}, which overlaps with {range}: create one of them with different ranges (--pod-cidr, --service-cidr)"
    )]
    ClusterHere { range: IpNet, taken: IpNet },
    /// The address is in use on this machine, for example by a node of another cluster. The pod needs another one.
    #[error("the address {0} is in use on this machine")]
    AddressTaken(Ipv4Addr),
    /// The pod's network namespace does not exist.
    #[error("the network namespace {} cannot be opened: {source}", path.display())]
    NoNamespace {
        /// The path of the namespace.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Another pod of the node has one of the pod's host ports.
    #[error("a host port of the pod is in use by another pod of this node")]
    HostPortTaken,
    #[error(transparent)]
    Filter(#[from] NftError),
    #[error("tunnels need a node with an IPv4 address, and this one has {0}")]
    Ipv6Tunnel(IpAddr),
    /// The kernel rejected a request.
    #[error("cannot {what}: {source}")]
    Kernel {
        /// The operation that failed.
        what: String,
        /// The kernel's error.
        source: io::Error,
    },
}

/// Adds the failed operation to an error.
trait Doing<T> {
    fn doing(self, what: impl FnOnce() -> String) -> Result<T, NetworkError>;
}

impl<T> Doing<T> for io::Result<T> {
    fn doing(self, what: impl FnOnce() -> String) -> Result<T, NetworkError> {
        self.map_err(|source| NetworkError::Kernel { what: what(), source })
    }
}

/// The state that all operations of a node share.
#[derive(Debug)]
struct Node {
    config: PodNetworkConfig,
    /// The node's pod range.
    range: Ipv4Net,
    /// The machine's network namespace.
    home: File,
    /// The MTU between machines.
    mtu: u32,
    /// The name of the interface with the node's address.
    uplink: Option<String>,
    /// The source address of the node's traffic to its pods. `None` means the pods' gateway. It follows the node's
    /// address.
    source: parking_lot::Mutex<Option<IpAddr>>,
    /// Whether any node is reached through a tunnel, which reduces the MTU.
    tunnelled: AtomicBool,
    encryption: parking_lot::Mutex<Stage>,
    /// See [`overlap::network_inside`].
    network_inside: Option<IpNet>,
    /// As of the last repair.
    overlaps: parking_lot::Mutex<Vec<Overlap>>,
    living: parking_lot::Mutex<Living>,
    firewall: parking_lot::Mutex<firewall::Checks>,
}

impl Node {
    /// Creates the state for the calling thread's network namespace.
    fn here(config: PodNetworkConfig) -> Result<Self, NetworkError> {
        let home = File::open("/proc/thread-self/ns/net").doing(|| "open the network namespace".into())?;
        let pods = config.cluster.pods;
        let range = config.cluster.node(config.number);
        let range = range.ok_or(NetworkError::NoRange { pods, number: config.number })?;
        let (source, tunnelled, encryption, network_inside, living, firewall) = Default::default();
        let mtu = ETHERNET_MTU;
        Ok(Self {
            config,
            range,
            home,
            mtu,
            uplink: None,
            source,
            tunnelled,
            encryption,
            network_inside,
            overlaps: Default::default(),
            living,
            firewall,
        })
    }

    /// Whether pod traffic to other machines uses the WireGuard interface.
    fn is_encrypted(&self) -> bool {
        *self.encryption.lock() >= Stage::Routed
    }

    /// The ranges of a node's pods.
    fn ranges_of(&self, number: u32) -> impl Iterator<Item = IpNet> + use<> {
        self.config.cluster.parts(number)
    }

    /// A pod's IPv4 address and the IPv6 address derived from it.
    fn addresses_of(&self, pod: Ipv4Addr) -> impl Iterator<Item = IpAddr> + use<> {
        [IpAddr::V4(pod)].into_iter().chain(self.config.cluster.ipv6_of(pod).map(IpAddr::V6))
    }

    /// The node's own IPv6 address: the first of its range, which no pod has. The host may have only `::1` otherwise,
    /// and Service traffic from that gets no reply.
    fn own_v6(&self) -> Option<IpAddr> {
        self.config.cluster.node_v6(self.config.number).map(|range| range.network().into())
    }

    /// The routes that let the node's own traffic to cluster IPs reach the packet filter.
    fn to_services(&self, loopback: u32) -> impl Iterator<Item = Route> + use<> {
        let (metric, source, own) = (names::metric(self.config.number), *self.source.lock(), self.own_v6());
        self.config.cluster.services().map(move |services| {
            let source = if services.addr().is_ipv4() { source.filter(IpAddr::is_ipv4) } else { own };
            Route { metric, source, ..Route::new(services, Some(loopback)) }
        })
    }

    /// The route to a pod. Adding it claims the address on this machine.
    fn to_pod(&self, address: IpAddr, link: u32) -> Route {
        let source = self.source.lock().filter(|source| source.is_ipv4() == address.is_ipv4());
        Route { source, ..Route::host(address, link) }
    }

    /// The route that keeps the gateway address local even without pods, because host-network pods reach the node's DNS
    /// server at it.
    fn own_gateway(&self, loopback: u32) -> Route {
        let metric = names::metric(self.config.number);
        let gateway = names::gateway(Ipv4Addr::UNSPECIFIED.into());
        Route { local: true, metric, ..Route::host(gateway, loopback) }
    }

    /// The route that makes the first address of the node's range local. No router, Service or other host answers there,
    /// so the leader can tell by it whether this machine runs. Unlike an address, it is never chosen as a source.
    fn own_first_address(&self, loopback: u32) -> Route {
        let metric = names::metric(self.config.number);
        Route { local: true, metric, ..Route::host(self.range.network().into(), loopback) }
    }

    /// The routes that make addresses local.
    fn local_routes(&self, loopback: u32) -> impl Iterator<Item = Route> + use<> {
        let first = (!self.config.plugins).then(|| self.own_first_address(loopback));
        [self.own_gateway(loopback)].into_iter().chain(first)
    }

    /// Unreachable routes for the node's ranges, so that traffic to unassigned addresses does not leak to the host's
    /// default gateway.
    fn unreachable_routes(&self) -> impl Iterator<Item = Route> + use<> {
        let metric = names::metric(self.config.number);
        self.ranges_of(self.config.number).map(move |range| Route { metric, ..Route::new(range, None) })
    }
}

/// The network interfaces of a node's pods.
#[derive(Clone, Debug)]
pub struct PodInterfaces {
    node: Arc<Node>,
    /// The routes to other nodes' pods as last applied. Locked while they change.
    node_routes: Arc<Mutex<nodes::NodeRoutes>>,
    changes: Arc<Semaphore>,
}

impl PodInterfaces {
    /// Takes over the pod network in the calling thread's network namespace. Running pods keep their connectivity.
    ///
    /// # Errors
    /// [`NetworkError::NotAllowed`] without the privileges, or an error for ranges that cannot be used here.
    pub async fn open(config: PodNetworkConfig) -> Result<Self, NetworkError> {
        check_free_for_node(&config).await?;
        Self::open_behind(config, None).await
    }

    /// Like [`Self::open`], but other hosts reach pods and cluster IPs only if `gate` admits them. It accepts
    /// overlapping routes, so call [`check_free_for_node`] first for a new node.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub async fn open_behind(config: PodNetworkConfig, gate: Option<Gate>) -> Result<Self, NetworkError> {
        let node = Node::here(config)?;
        let home = node.home.try_clone().doing(|| "open the network namespace".into())?;
        let prepared = namespace::within(&home, move || on_this_thread(async move || prepare(node, gate).await)).await;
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

    /// Returns a handle to what a removed node left in the calling thread's namespace, for [`Self::close`]. It changes
    /// nothing, and skips the checks that [`Self::open`] makes.
    ///
    /// # Errors
    /// There is no range for the node's number.
    pub fn left(config: PodNetworkConfig) -> Result<Self, NetworkError> {
        Node::here(config).map(Self::of)
    }

    fn of(node: Node) -> Self {
        Self { node: Arc::new(node), node_routes: Arc::default(), changes: Arc::new(Semaphore::new(CHANGES_MAX)) }
    }

    /// Gives a pod its interface, address and routes. Idempotent, also after an interrupted attempt.
    ///
    /// # Errors
    /// On [`NetworkError::AddressTaken`], try another address. After any error, the previous state is restored.
    pub async fn attach(&self, pod: &Attachment) -> Result<(), NetworkError> {
        let pod = pod.clone();
        self.change(async move |node: &Node| attach(node, &pod).await).await
    }

    /// Registers the pods that an earlier agent attached, and restores what was removed while no agent ran. Pods
    /// without an interface are left to [`Self::attach`].
    ///
    /// # Errors
    /// The kernel rejects a change.
    pub async fn adopt(&self, pods: Vec<Adopted>) -> Result<(), NetworkError> {
        self.change(async move |node: &Node| repair::adopt(node, pods).await).await
    }

    /// Removes a pod's interface and host ports. Succeeds if they or the pod's namespace no longer exist.
    ///
    /// # Errors
    /// The kernel rejects a change.
    pub async fn detach(&self, uid: &str) -> Result<(), NetworkError> {
        let (uid, name) = (uid.to_owned(), names::host_end(self.node.config.number, uid));
        self.node.living.lock().pods.remove(&uid);
        self.change(async move |node: &Node| {
            let doing = || format!("remove {name}");
            let net = Netlink::open().doing(doing)?;
            if let Some(link) = net.link(&name).await.doing(doing)? {
                net.remove_link(link.index).await.doing(doing)?;
            }
            // The pod may have been adopted meanwhile.
            node.living.lock().pods.remove(&uid);
            filter::close_ports(node)
        })
        .await
    }

    /// Makes the pods of exactly these nodes reachable. The list may include this node.
    ///
    /// # Errors
    /// The kernel rejects a change. The next call repeats it.
    pub async fn set_nodes(&self, nodes: Vec<NodeRoute>) -> Result<(), NetworkError> {
        self.set_paths(Routing { nodes, ..Routing::default() }).await
    }

    /// Like [`Self::set_nodes`], with the results of probes.
    pub(crate) async fn set_paths(&self, routing: Routing) -> Result<(), NetworkError> {
        let Routing { nodes, paths, held, sources } = routing;
        let mut node_routes = self.node_routes.clone().lock_owned().await;
        self.change(async move |node: &Node| {
            // The caller may outlive this node's membership by a moment.
            if node.living.lock().has_left {
                return Ok(());
            }
            let net = Netlink::open().doing(|| "open a netlink socket".into())?;
            // Firewall rules may have been added since the agent started.
            let opened = firewall::open(node).and(filter::admit(node, &nodes, sources));
            (node_routes.nodes, node_routes.paths) = (Some(nodes), paths);
            node_routes.held = held;
            nodes::apply(node, &net, &mut node_routes).await.and(opened)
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
        self.node_routes.lock().await.ceilings.clone()
    }

    /// The numbers of the nodes for which probes choose between a direct route and the tunnel.
    pub(crate) async fn neighbours(&self) -> BTreeSet<u32> {
        self.node_routes.lock().await.neighbours.clone()
    }

    /// The machine's networks that conflict with the cluster's ranges. `drift` keeps them current.
    pub fn overlaps(&self) -> Vec<Overlap> {
        self.node.overlaps.lock().clone()
    }

    pub(crate) fn config(&self) -> &PodNetworkConfig {
        &self.node.config
    }

    /// Restores what other programs have removed from the kernel. Returns whether anything was missing.
    pub(crate) async fn repair(&self, found: Found) -> Result<bool, NetworkError> {
        let mut node_routes = self.node_routes.clone().lock_owned().await;
        self.change(async move |node: &Node| repair::repair(node, &mut node_routes, &found).await).await
    }

    /// Moves the calling thread into the network namespace that the pods are attached to. Use it only on dedicated
    /// threads.
    pub(crate) fn enter(&self) -> io::Result<()> {
        namespace::enter(&self.node.home)
    }

    /// Removes the node's network state from this machine, when the node leaves permanently and its pods have ended.
    ///
    /// # Errors
    /// The kernel rejects a change.
    pub async fn close(&self) -> Result<(), NetworkError> {
        // Wait for running changes and repairs, and block new ones, whose results would never be removed.
        let mut node_routes = self.node_routes.clone().lock_owned().await;
        *self.node.living.lock() = Living { has_left: true, ..Living::default() };
        self.change(async move |node: &Node| {
            let doing = || "remove the routes of the node's ranges".into();
            let net = Netlink::open().doing(doing)?;
            node_routes.nodes = Some(Vec::new());
            nodes::apply(node, &net, &mut node_routes).await?;
            wireguard::remove(node, &net).await?;
            filter::remove(node)?;
            remove_left_pairs(node, &net).await?;
            let loopback = net.link("lo").await.doing(doing)?;
            if let Some(loopback) = &loopback {
                let gateway = node.config.plugins.then(|| names::gateway(Ipv4Addr::UNSPECIFIED.into()));
                for address in gateway.into_iter().chain(node.own_v6()).chain(node.config.inner_ip()) {
                    net.remove_address(loopback.index, address).await.doing(doing)?;
                }
            }
            let over = |link: Link| node.to_services(link.index).chain(node.local_routes(link.index));
            for route in node.unreachable_routes().chain(loopback.into_iter().flat_map(over)) {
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
        // The semaphore is never closed.
        let _turn = self.changes.acquire().await;
        let node = self.node.clone();
        let work = move || on_this_thread(async move || work(&node).await);
        namespace::within(&self.node.home, work).await.doing(|| "enter the machine's network namespace".into())?
    }
}

/// Removes the veth pairs of ended pods. The kernel would do so only some time after a namespace's last process,
/// leaving routes to a removed cluster until then.
async fn remove_left_pairs(node: &Node, net: &Netlink) -> Result<(), NetworkError> {
    let doing = || "remove the interfaces of ended pods".into();
    for route in net.routes().await.doing(doing)? {
        let own = node.ranges_of(node.config.number).any(|range| range.contains(&route.to));
        let Some(index) = route.link.filter(|_| route.ours && own) else { continue };
        let link = net.link_at(index).await.doing(doing)?;
        if link.is_some_and(|link| names::is_host_end(node.config.number, &link.name)) {
            match net.remove_link(index).await {
                // The kernel removed it first.
                Err(error) if is(&error, Errno::ENODEV) => {}
                result => result.doing(doing)?,
            }
        }
    }
    Ok(())
}

/// Runs asynchronous work on the calling thread, which may block.
fn on_this_thread<T>(work: impl AsyncFnOnce() -> Result<T, NetworkError>) -> Result<T, NetworkError> {
    // Netlink calls are synchronous, so the runtime has nothing else to wait for.
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.doing(|| "start a runtime for netlink calls".into())?.block_on(work())
}

/// Returns the MTU of the interface with the address `ip`, or `None` if that is unknown or a loopback address.
pub async fn mtu_at(ip: IpAddr) -> Option<u32> {
    let net = Netlink::open().ok()?;
    uplink(&net, ip).await.ok()?.map(|link| link.mtu)
}

/// Returns the interface with the address `ip`, unless that is a loopback address.
async fn uplink(net: &Netlink, ip: IpAddr) -> Result<Option<Link>, NetworkError> {
    let route = net.route_to(ip).await.doing(|| format!("look up the route to {ip}"))?;
    let own = route.filter(|route| route.local && !ip.is_loopback());
    let Some(index) = own.and_then(|route| route.link) else { return Ok(None) };

    net.link_at(index).await.doing(|| format!("find the interface with {ip}"))
}

async fn prepare(mut node: Node, gate: Option<Gate>) -> Result<Node, NetworkError> {
    // Rootless pods have no gate, and their rules do not apply to the machine.
    if gate.is_some() {
        overlap::refuse_lockout(&node.config)?;
    }
    repair::switch_on(&node)?;
    let net = Netlink::open().doing(|| "open a netlink socket".into())?;
    let routes = net.routes().await.doing(|| "list the routes".into())?;
    node.network_inside = overlap::network_inside(&routes, node.config.cluster.pods);
    let ip = node.config.node_ip;
    if let Some(link) = uplink(&net, ip).await? {
        *node.source.get_mut() = Some(ip);
        node.mtu = link.mtu;
        node.uplink = Some(link.name);
    }
    node.mtu = node.config.mtu.unwrap_or(node.mtu);
    let links = net.links().await.doing(|| "list the interfaces".into())?;
    let holds = holds::at_start(&node.config, gate.as_ref().map_or(&[], Gate::nodes), &routes);
    *node.living.lock() = Living { gate, holds, ..Living::found(&node, &routes, &links) };
    // Start with what the kernel may not support. If that fails, nothing would ever remove the routes.
    filter::prepare(&node)?;
    // The setting exists only once the rules have loaded conntrack.
    settings::raise_conntrack_limit();
    repair::stand(&node, &net, &routes).await?;
    let tunnel = names::tunnel(node.range);
    let tunnelled = links.iter().any(|link| link.name == tunnel);
    node.tunnelled = AtomicBool::new(tunnelled || node.config.overlay == Overlay::Vxlan);
    Ok(node)
}

async fn attach(node: &Node, pod: &Attachment) -> Result<(), NetworkError> {
    let no_namespace = |source| NetworkError::NoNamespace { path: pod.namespace.clone(), source };
    let namespace = File::open(&pod.namespace).map_err(no_namespace)?;
    let doing = || "open a netlink socket".into();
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
        // Everything else depends on the pair or is garbage collected. If this fails, the pair ends with the pod.
        if let Err(error) = host.remove_link(link.index).await {
            tracing::warn!(pod = pod.uid, %error, "cannot remove {}", link.name);
        }
    }
    result
}

/// Returns the host end of the pod's veth pair, and whether it was just created.
async fn pair(
    node: &Node,
    pod: &Attachment,
    namespace: &File,
    host: &Netlink,
    inside: &Netlink,
) -> Result<(Link, bool), NetworkError> {
    let name = names::host_end(node.config.number, &pod.uid);
    let doing = || format!("create the interface {name}");
    if let Some(link) = host.link(&name).await.doing(doing)? {
        if link.alias.as_ref().is_some_and(|uid| *uid != pod.uid) {
            // A hash collision between two UIDs, which happens once in millions of full nodes.
            return Err(Errno::EEXIST.into()).doing(doing);
        }
        let other = inside.link(names::POD_INTERFACE).await.doing(doing)?;
        if other.is_some_and(|other| other.peer == Some(link.index)) {
            return Ok((link, false));
        }
        // The pair leads to the pod's previous namespace.
        host.remove_link(link.index).await.doing(doing)?;
    }
    let overhead = match node.tunnelled.load(Ordering::Relaxed) {
        // Probes must be able to fill a plain route, too.
        _ if pod.uid == probe::UID => 0,
        _ if node.is_encrypted() => names::WIREGUARD_BYTES,
        true => names::VXLAN_BYTES,
        false => 0,
    };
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
    settings::restrict_ipv6(node, &link.name);
    repair::open_link(host, link.index, uid).await.doing(doing)?;
    let lo = inside.link("lo").await.doing(doing)?.unwrap_or_default();
    let eth0 = inside.link(names::POD_INTERFACE).await.doing(doing)?.unwrap_or_default();
    for link in [lo.index, eth0.index] {
        inside.set_up(link).await.doing(doing)?;
    }
    for (net, link, limit) in [(host, link.index, pod.ingress_bps), (inside, eth0.index, pod.egress_bps)] {
        if let Some(limit) = limit {
            net.limit_rate(link, limit).await.doing(|| format!("limit the bandwidth of {uid}"))?;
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
    wait_until_operational(host, link.index).await.doing(doing)?;
    if pod.host_ports.is_empty() { Ok(()) } else { filter::open_ports(node, pod) }
}

/// The kernel activates the first end of a pair in the background. An ARP reply before that is lost, and the pod's first
/// packets then wait a second for the retry, in which probes would give up on a working path.
async fn wait_until_operational(host: &Netlink, link: u32) -> io::Result<()> {
    let deadline = Instant::now() + ACTIVATION_MAX;
    while host.link_at(link).await?.is_some_and(|link| !link.is_operational) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}
