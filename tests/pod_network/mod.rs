//! Pod interfaces on a real kernel. Each machine and each pod is a network namespace that ends with the test, so the
//! host's network is never touched.
#![cfg(target_os = "linux")]
mod firewalls;
mod guards;

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use futures::TryStreamExt;
use nix::sched::{CloneFlags, setns, unshare};
use phalanx_network::nft::{Batch, Family, Socket, Table};
use phalanx_network::pods::{
    Attachment, EgressProxy, HostPort, NetworkError, NodeRoute, Overlay, PodInterfaces, PodNetworkConfig, dial,
};
use phalanx_network::{ClusterNetwork, Protocol};
use phalanx_test_support::{Poller, skip};
use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkMessage};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder};

/// The timeout for every wait.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLLER: Poller = Poller::new(TIMEOUT, 5);
/// How long to wait before concluding that an address is unreachable.
const UNREACHED: Duration = Duration::from_millis(300);

/// A network namespace that exists until this is dropped.
struct Namespace(File);

impl Namespace {
    /// Returns `None` and logs a skip if the test cannot create namespaces.
    fn new() -> Option<Self> {
        let made = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            File::open("/proc/thread-self/ns/net")
        });
        match made.join().expect("no panic") {
            Ok(namespace) => Some(Self(namespace)),
            Err(error) => {
                skip(format_args!("network namespaces ({error})"));
                None
            }
        }
    }

    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }

    /// Runs `work` in this namespace and returns its result.
    fn within<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let namespace = self.0.try_clone().expect("cloned");
        let thread = std::thread::spawn(move || {
            setns(&namespace, CloneFlags::CLONE_NEWNET).expect("entered");
            work()
        });
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn block_on<T: Send + 'static>(&self, work: impl AsyncFnOnce() -> T + Send + 'static) -> T {
        self.within(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(work())
        })
    }

    fn open(&self, config: PodNetworkConfig) -> Result<PodInterfaces, NetworkError> {
        self.block_on(async || PodInterfaces::open(config).await)
    }

    /// Returns the interface names and the number of IPv4 routes in all tables.
    fn contents(&self) -> (Vec<String>, usize) {
        self.block_on(async || {
            let handle = netlink();
            let links: Vec<LinkMessage> = handle.link().get().execute().try_collect().await.expect("links");
            let name = |link: &LinkMessage| {
                link.attributes
                    .iter()
                    .find_map(|a| if let LinkAttribute::IfName(n) = a { Some(n.clone()) } else { None })
            };
            let all = handle.route().get(RouteMessageBuilder::<Ipv4Addr>::new().build()).execute();
            (links.iter().filter_map(name).collect(), all.try_collect::<Vec<_>>().await.expect("routes").len())
        })
    }

    fn mtu(&self, link: &str) -> u32 {
        let link = link.to_owned();
        let link = self.block_on(async move || {
            let handle = netlink();
            handle.link().get().match_name(link).execute().try_next().await.expect("found").expect("found")
        });
        link.attributes
            .iter()
            .find_map(|a| if let LinkAttribute::Mtu(mtu) = a { Some(*mtu) } else { None })
            .expect("set")
    }

    /// Connects this namespace to another with a veth pair that has an address at each end.
    fn cable(&self, name: &str, address: [u8; 4], other: &Namespace, other_name: &str, other_address: [u8; 4]) {
        let mut peer = LinkMessage::default();
        let target = other.0.try_clone().expect("cloned");
        peer.attributes = vec![LinkAttribute::IfName(other_name.into()), LinkAttribute::NetNsFd(target.as_raw_fd())];
        let pair = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
            .name(name)
            .set_info_data(InfoData::Veth(InfoVeth::Peer(peer)));
        self.block_on(async move || {
            let handle = netlink();
            handle.link().add(pair.build()).execute().await.expect("a cable");
            drop(target);
        });
        for (end, name, address) in [(self, name, address), (other, other_name, other_address)] {
            let name = name.to_owned();
            end.block_on(async move || {
                let handle = netlink();
                for (name, address) in [("lo".to_owned(), None), (name, Some(address))] {
                    let link = handle.link().get().match_name(name).execute().try_next().await.expect("found");
                    let index = link.expect("found").header.index;
                    if let Some(address) = address {
                        handle.address().add(index, IpAddr::from(address), 24).execute().await.expect("an address");
                    }
                    handle.link().set(LinkUnspec::new_with_index(index).up().build()).execute().await.expect("up");
                }
            });
        }
    }

    /// Does what a pod with `NET_ADMIN` could do to reach its node's loopback interface.
    fn send_loopback_to_the_gateway(&self) {
        self.within(|| std::fs::write("/proc/sys/net/ipv4/conf/all/route_localnet", "1")).expect("a setting");
        self.block_on(async || {
            let handle = netlink();
            let lo = handle.address().get().set_link_index_filter(1).execute().try_collect::<Vec<_>>().await;
            for address in lo.expect("addresses") {
                handle.address().del(address).execute().await.expect("removed");
            }
            let eth0 =
                handle.link().get().match_name("eth0").execute().try_next().await.expect("found").expect("found");
            let route = RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix([127, 0, 0, 1].into(), 32)
                .gateway([169, 254, 1, 1].into())
                .output_interface(eth0.header.index)
                .onlink();
            handle.route().add(route.build()).execute().await.expect("a route");
        });
    }

    /// Adds a route to a /24 network, or the default route if `network` is 0.0.0.0.
    fn route(&self, network: [u8; 4], gateway: [u8; 4]) {
        let length = if network == [0; 4] { 0 } else { 24 };
        self.block_on(async move || {
            let handle = netlink();
            let route = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(network.into(), length);
            handle.route().add(route.gateway(gateway.into()).build()).execute().await.expect("a route");
        });
    }
}

/// Opens a netlink connection for the calling thread's namespace.
fn netlink() -> rtnetlink::Handle {
    let (connection, handle, _) = rtnetlink::new_connection().expect("netlink");
    tokio::spawn(connection);
    handle
}

/// A pod with its own namespace.
struct Pod {
    namespace: Namespace,
    attachment: Attachment,
}

impl Pod {
    fn new(uid: &str, address: &str) -> Self {
        let namespace = Namespace::new().expect("the machine has one, too");
        let attachment = Attachment {
            uid: uid.into(),
            namespace: namespace.path(),
            address: address.parse().expect("an address"),
            host_ports: vec![],
            ingress_bps: None,
            egress_bps: None,
        };
        Self { namespace, attachment }
    }

    async fn attached(uid: &str, address: &str, to: &PodInterfaces) -> Self {
        let pod = Self::new(uid, address);
        to.attach(&pod.attachment).await.expect("attached");
        pod
    }

    fn ip(&self) -> IpAddr {
        self.attachment.address.into()
    }
}

fn config(number: u32, node_ip: &str) -> PodNetworkConfig {
    PodNetworkConfig {
        cluster: ClusterNetwork::default(),
        number,
        node_ip: node_ip.parse().expect("an address"),
        mtu: None,
        overlay: Overlay::Auto,
        plugins: false,
    }
}

/// Connects from one namespace to an address in another and sends more than fits in a packet. Returns the source
/// address that the receiver sees.
fn reach(from: &Namespace, to: &Namespace, address: IpAddr) -> io::Result<IpAddr> {
    reach_within(from, to, address, TIMEOUT)
}

fn reach_within(from: &Namespace, to: &Namespace, address: IpAddr, time: Duration) -> io::Result<IpAddr> {
    const BYTES: usize = 300_000;
    let any = if address.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    let listener = to.within(move || TcpListener::bind((any, 0)))?;
    let to = SocketAddr::new(address, listener.local_addr()?.port());
    let mut client = from.within(move || TcpStream::connect_timeout(&to, time))?;
    let (mut server, source) = listener.accept()?;
    server.set_read_timeout(Some(TIMEOUT))?;
    let writer = std::thread::spawn(move || client.write_all(&vec![7; BYTES]));
    let mut got = vec![];
    server.read_to_end(&mut got)?;
    writer.join().expect("no panic")?;
    assert_eq!(got.len(), BYTES);
    Ok(source.ip())
}

#[tokio::test]
async fn pods_and_their_node_reach_each_other_by_their_own_addresses() {
    let Some(machine) = Namespace::new() else { return };
    let pods = machine.open(config(1, "127.0.0.1")).expect("open");
    let a = Pod::attached("a", "10.244.1.1", &pods).await;
    let b = Pod::attached("b", "10.244.1.2", &pods).await;
    assert_eq!(reach(&a.namespace, &b.namespace, b.ip()).unwrap(), a.ip());
    assert_eq!(reach(&b.namespace, &a.namespace, a.ip()).unwrap(), b.ip());
    assert_eq!(reach(&a.namespace, &a.namespace, a.ip()).unwrap(), a.ip());
    let gateway: IpAddr = [169, 254, 1, 1].into();
    assert_eq!(reach(&a.namespace, &machine, gateway).unwrap(), a.ip());
    assert_eq!(reach(&machine, &a.namespace, a.ip()).unwrap(), gateway);
    // A loopback address would refer to the pod itself, so the machine has another address for its pods.
    let inner = config(1, "127.0.0.1").inner_ip().expect("an address");
    assert_eq!((inner, config(1, "192.0.2.1").inner_ip()), ([10, 244, 1, 0].into(), None));
    assert_eq!(reach(&a.namespace, &machine, inner).unwrap(), a.ip());
    // A connection to an unassigned pod address fails immediately and is not routed elsewhere.
    let nobody = reach(&a.namespace, &b.namespace, [10, 244, 1, 3].into()).unwrap_err();
    assert_eq!(nobody.kind(), io::ErrorKind::HostUnreachable);
}

#[tokio::test]
async fn pod_attach_and_detach_are_idempotent_and_clean_up() {
    let Some(machine) = Namespace::new() else { return };
    let pods = machine.open(config(0, "127.0.0.1")).expect("open");
    let before = machine.contents();
    let a = Pod::attached("a", "10.244.0.1", &pods).await;
    let attached = machine.contents();
    assert_eq!(attached.0.len(), before.0.len() + 1);
    pods.attach(&a.attachment).await.expect("again");
    // A restarted agent also attaches it again.
    let pods = machine.open(config(0, "127.0.0.1")).expect("open again");
    pods.attach(&a.attachment).await.expect("by the next agent");
    assert_eq!(machine.contents(), attached);
    let b = Pod::attached("b", "10.244.0.2", &pods).await;
    assert_eq!(reach(&a.namespace, &b.namespace, b.ip()).unwrap(), a.ip());

    // The pod gets a new sandbox while the old one still exists.
    let new = Pod::attached("a", "10.244.0.1", &pods).await;
    assert_eq!(reach(&b.namespace, &new.namespace, a.ip()).unwrap(), b.ip());

    for uid in ["a", "a", "b", "unknown"] {
        pods.detach(uid).await.expect("detached");
    }
    assert_eq!(machine.contents(), before);
    pods.close().await.expect("closed");
}

#[tokio::test]
async fn nothing_is_left_of_a_pod_that_dies() {
    let Some(machine) = Namespace::new() else { return };
    let pods = machine.open(config(0, "127.0.0.1")).expect("open");
    let before = machine.contents();
    let pod = Pod::attached("a", "10.244.0.1", &pods).await;
    drop(pod);
    POLLER.until("taken back by the kernel", || machine.contents() == before).await;
    pods.detach("a").await.expect("gone already");
    let gone = Attachment { namespace: "/proc/0/ns/net".into(), ..Pod::new("a", "10.244.0.1").attachment };
    assert!(matches!(pods.attach(&gone).await, Err(NetworkError::NoNamespace { .. })));
    assert_eq!(machine.contents(), before);
}

#[tokio::test]
async fn duplicate_pod_address_is_rejected_and_cleaned_up() {
    let Some(machine) = Namespace::new() else { return };
    let pods = machine.open(config(0, "127.0.0.1")).expect("open");
    let a = Pod::attached("a", "10.244.0.1", &pods).await;
    let before = machine.contents();
    // The node with the same number in another cluster.
    let others = machine.open(config(0, "127.0.0.1")).expect("open");
    let b = Pod::new("b", "10.244.0.1");
    let taken = others.attach(&b.attachment).await.unwrap_err();
    assert!(matches!(taken, NetworkError::AddressTaken(ip) if IpAddr::from(ip) == a.ip()), "{taken}");
    assert_eq!(machine.contents(), before);
    assert_eq!(reach(&machine, &a.namespace, a.ip()).unwrap(), IpAddr::from([169, 254, 1, 1]));
}

#[tokio::test]
async fn fifty_pods_come_and_go_at_once() {
    let Some(machine) = Namespace::new() else { return };
    let pods = machine.open(config(0, "127.0.0.1")).expect("open");
    let before = machine.contents();
    let all: Vec<Pod> = (1..=50).map(|n| Pod::new(&format!("pod-{n}"), &format!("10.244.0.{n}"))).collect();
    futures::future::try_join_all(all.iter().map(|pod| pods.attach(&pod.attachment))).await.expect("all attached");
    for (from, to) in all.iter().zip(all.iter().rev()).step_by(7) {
        assert_eq!(reach(&from.namespace, &to.namespace, to.ip()).unwrap(), from.ip());
    }
    futures::future::try_join_all(all.iter().map(|pod| pods.detach(&pod.attachment.uid))).await.expect("all detached");
    assert_eq!(machine.contents(), before);
}

#[tokio::test]
async fn a_port_on_a_pods_loopback_is_dialled() {
    let Some(machine) = Namespace::new() else { return };
    let pods = machine.open(config(0, "127.0.0.1")).expect("open");
    let pod = Pod::attached("a", "10.244.0.1", &pods).await;
    for listen in ["127.0.0.1:0", "[::1]:0"] {
        let listener = pod.namespace.within(move || TcpListener::bind(listen)).expect(listen);
        let port = listener.local_addr().unwrap().port();
        let stream = dial(&pod.namespace.path(), port).await.expect(listen);
        assert_eq!(stream.local_addr().unwrap(), listener.accept().unwrap().1);
        drop(listener);
        let refused = dial(&pod.namespace.path(), port).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }
}

/// Two machines on one link, and one behind a router.
struct Site {
    a: Namespace,
    b: Namespace,
    far: Namespace,
    _router: Namespace,
}

const A: &str = "192.0.2.1";
const B: &str = "192.0.2.2";
const FAR: &str = "203.0.113.3";

impl Site {
    fn new() -> Option<Self> {
        let (a, b, far, router) = (Namespace::new()?, Namespace::new()?, Namespace::new()?, Namespace::new()?);
        a.cable("eth0", [192, 0, 2, 1], &b, "eth0", [192, 0, 2, 2]);
        a.cable("eth1", [198, 51, 100, 1], &router, "eth0", [198, 51, 100, 254]);
        router.cable("eth1", [203, 0, 113, 254], &far, "eth0", [203, 0, 113, 3]);
        a.route([203, 0, 113, 0], [198, 51, 100, 254]);
        b.route([203, 0, 113, 0], [192, 0, 2, 1]);
        router.route([192, 0, 2, 0], [198, 51, 100, 1]);
        far.route([192, 0, 2, 0], [203, 0, 113, 254]);
        router.within(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")).expect("a router");
        Some(Self { a, b, far, _router: router })
    }
}

fn nodes(all: &[(u32, &str)]) -> Vec<NodeRoute> {
    all.iter().map(|(number, ip)| NodeRoute { number: *number, address: ip.parse().expect("an address") }).collect()
}

#[tokio::test]
async fn pods_of_all_machines_reach_each_other_by_route_or_tunnel() {
    let Some(site) = Site::new() else { return };
    let all = nodes(&[(0, A), (1, B), (2, FAR), (3, FAR)]);
    let before = site.a.contents();
    let agents = [
        site.a.open(config(0, A)).expect("open"),
        site.b.open(config(1, B)).expect("open"),
        // Two nodes on one machine.
        site.far.open(config(2, FAR)).expect("open"),
        site.far.open(config(3, FAR)).expect("open"),
    ];
    let mut pods = vec![];
    for (number, agent) in agents.iter().enumerate() {
        // The first pods are attached before any tunnel exists, so their MTU is too large for it.
        if number == 2 {
            for agent in &agents {
                agent.set_nodes(all.clone()).await.expect("the nodes");
            }
        }
        pods.push(Pod::attached("pod", &format!("10.244.{number}.1"), agent).await);
    }
    for (i, from) in pods.iter().enumerate() {
        for (j, to) in pods.iter().enumerate() {
            assert_eq!(reach(&from.namespace, &to.namespace, to.ip()).expect("reached"), from.ip(), "{i} to {j}");
        }
    }
    // Node to pod: the source is the node's address on the same link, and the tunnel endpoint otherwise.
    assert_eq!(reach(&site.a, &pods[1].namespace, pods[1].ip()).unwrap().to_string(), A);
    assert_eq!(reach(&site.a, &pods[2].namespace, pods[2].ip()).unwrap().to_string(), "10.244.0.0");
    assert!(site.a.contents().0.contains(&"px-0af400-vxlan".to_owned()));

    // When a machine's address changes, its tunnel source and the other machines' routes are updated.
    let moved = nodes(&[(0, A), (1, B), (2, "203.0.113.9"), (3, "203.0.113.9")]);
    let script =
        "ip address flush eth0; ip address add 203.0.113.9/24 dev eth0; ip route add default via 203.0.113.254";
    assert!(site.far.within(move || Command::new("sh").args(["-ec", script]).status()).expect("sh").success());
    for (number, agent) in agents.iter().enumerate() {
        agent.set_nodes(moved.clone()).await.expect("moved");
        // The kernel has dropped the routes with the old source. In an agent, the keeper restores them.
        agent.attach(&pods[number].attachment).await.expect("attached again");
    }
    reach(&pods[0].namespace, &pods[2].namespace, pods[2].ip()).expect("at the new address");

    // Adding and removing nodes does not disconnect the others.
    agents[0].set_nodes(nodes(&[(0, A), (1, B), (3, "203.0.113.9")])).await.expect("one gone");
    assert!(reach_within(&pods[0].namespace, &pods[2].namespace, pods[2].ip(), UNREACHED).is_err());
    for reached in [&pods[1], &pods[3]] {
        reach(&pods[0].namespace, &reached.namespace, reached.ip()).expect("still there");
    }
    agents[0].set_nodes(nodes(&[(1, B)])).await.expect("no tunnel needed");
    assert!(!site.a.contents().0.contains(&"px-0af400-vxlan".to_owned()));
    reach(&pods[0].namespace, &pods[1].namespace, pods[1].ip()).expect("still there");

    let [agent, ..] = agents;
    agent.detach("pod").await.expect("detached");
    agent.close().await.expect("closed");
    // Updating the node list is still allowed.
    agent.set_nodes(all).await.expect("nothing to do");
    assert_eq!(site.a.contents(), before);
}

#[tokio::test]
async fn pods_have_ipv6_and_ipv4_addresses() {
    let Some(site) = Site::new() else { return };
    let (pods, services) = ("10.244.0.0/14,fd00:10:244::/64", "10.96.0.0/12,fd00:10:96::/108");
    let cluster = ClusterNetwork::parse(Some(pods), Some(services)).expect("ranges");
    let before = site.a.contents();
    let mut agents = vec![];
    let mut pods = vec![];
    for (number, (machine, ip)) in [(&site.a, A), (&site.b, B), (&site.far, FAR)].into_iter().enumerate() {
        let number = u32::try_from(number).expect("few");
        let agent = machine.open(PodNetworkConfig { cluster, ..config(number, ip) }).expect("open");
        agent.set_nodes(nodes(&[(0, A), (1, B), (2, FAR)])).await.expect("the nodes");
        for pod in 1..=2 {
            let mut pod = Pod::new(&format!("pod-{pod}"), &format!("10.244.{number}.{pod}"));
            let port = HostPort { protocol: Protocol::Tcp, host_ip: None, host_port: 8080, container_port: 80 };
            pod.attachment.host_ports = if pod.attachment.uid == "pod-1" { vec![port] } else { vec![] };
            agent.attach(&pod.attachment).await.expect("attached");
            pods.push(pod);
        }
        agents.push(agent);
    }
    let v6 = |pod: &Pod| IpAddr::from(cluster.ipv6_of(pod.attachment.address).expect("has one"));
    for (from, to) in [(0, 1), (0, 2), (2, 0), (0, 4), (4, 1), (2, 5), (3, 3)].map(|(a, b)| (&pods[a], &pods[b])) {
        assert_eq!(reach(&from.namespace, &to.namespace, v6(to)).expect("by IPv6"), v6(from));
        assert_eq!(reach(&from.namespace, &to.namespace, to.ip()).expect("by IPv4"), from.ip());
    }
    reach(&site.a, &pods[1].namespace, v6(&pods[1])).expect("from its node");
    let listener = pods[0].namespace.within(|| TcpListener::bind("[::]:80")).expect("bound");
    // The first address of a range belongs to the machine's tunnel endpoint.
    for (from, to) in [(&site.a, "127.0.0.1:8080"), (&pods[4].namespace, "[fd00:10:244::]:8080")] {
        from.within(move || TcpStream::connect_timeout(&to.parse().expect("an address"), TIMEOUT)).expect(to);
        listener.accept().expect(to);
    }
    let nobody = site.a.within(|| TcpStream::connect_timeout(&"[::1]:8080".parse().expect("an address"), TIMEOUT));
    assert_eq!(nobody.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);

    let agent = agents.remove(0);
    for uid in ["pod-1", "pod-2"] {
        agent.detach(uid).await.expect("detached");
    }
    agent.close().await.expect("closed");
    assert_eq!(site.a.contents(), before);
}

#[tokio::test]
async fn traffic_to_pods_of_dead_node_does_not_leave_machine() {
    let Some(machine) = Namespace::new() else { return };
    let world = Namespace::new().expect("another");
    machine.cable("eth0", [192, 0, 2, 1], &world, "eth0", [192, 0, 2, 2]);
    machine.route([0; 4], [192, 0, 2, 2]);
    let before = machine.contents();
    let (pods, services) = ("10.244.0.0/14,fd00:10:244::/64", "10.96.0.0/12,fd00:10:96::/108");
    let cluster = ClusterNetwork::parse(Some(pods), Some(services)).expect("ranges");
    let open = |number| machine.open(PodNetworkConfig { cluster, ..config(number, "127.0.0.1") }).expect("open");
    let agents = [1, 2].map(open);
    for agent in &agents {
        agent.set_nodes(nodes(&[(1, "127.0.0.1"), (2, "127.0.0.1")])).await.expect("the nodes");
    }
    let [_, other] = agents;
    let pod = Pod::attached("a", "10.244.2.1", &other).await;
    // The first node was killed, and another process cleans up after it. The second node still lists it.
    let dead = PodNetworkConfig { cluster, ..config(1, "127.0.0.1") };
    machine.within(move || PodInterfaces::left(dead)).expect("its range").close().await.expect("closed");
    let refused = |from, to: &str| reach(from, &world, to.parse().expect("an address")).unwrap_err().kind();
    for (from, to) in [(&machine, "10.244.1.1"), (&pod.namespace, "10.244.1.1"), (&machine, "fd00:10:244::101")] {
        assert_eq!(refused(from, to), io::ErrorKind::HostUnreachable, "{to}");
    }
    // The machine has no other IPv6 route.
    other.set_nodes(nodes(&[(2, "127.0.0.1")])).await.expect("one has left the cluster");
    assert_eq!(refused(&machine, "fd00:10:244::101"), io::ErrorKind::NetworkUnreachable);
    other.set_nodes(nodes(&[(1, "127.0.0.1"), (2, "127.0.0.1")])).await.expect("and is back");
    other.detach("a").await.expect("detached");
    other.close().await.expect("closed");
    assert_eq!(machine.contents(), before);
}

#[tokio::test]
async fn dead_node_is_cleaned_up_even_if_its_range_is_taken() {
    let Some(machine) = Namespace::new() else { return };
    let [world, other] = [(); 2].map(|()| Namespace::new().expect("another"));
    machine.cable("eth0", [192, 0, 2, 1], &world, "eth0", [192, 0, 2, 2]);
    let before = machine.contents();
    machine.open(config(1, "127.0.0.1")).expect("open");
    // Another interface has taken the node's range in the meantime.
    machine.cable("cni0", [10, 244, 1, 1], &other, "eth0", [10, 244, 1, 2]);
    assert!(matches!(machine.open(config(1, "127.0.0.1")), Err(NetworkError::RangeTaken { .. })));
    let left = machine.within(|| PodInterfaces::left(config(1, "127.0.0.1"))).expect("its range");
    left.close().await.expect("closed");
    drop(other);
    POLLER.until("as before", || machine.contents() == before).await;
}

#[tokio::test]
async fn nftables_failure_leaves_nothing_behind() {
    let Some(machine) = Namespace::new() else { return };
    let before = machine.contents();
    // Another socket owns the node's nftables table, so only that socket can change it.
    let _owner = machine.within(|| {
        let mut socket = Socket::open().expect("a packet filter");
        let mut batch = Batch::new();
        batch.add_own_table(&Table::new(Family::Ipv4, "phalanx-pods-10.244.1.0"));
        socket.commit(batch).expect("a table");
        socket
    });
    let refused = machine.open(config(1, "127.0.0.1")).unwrap_err();
    assert!(matches!(refused, NetworkError::Filter(_)), "{refused}");
    assert_eq!(machine.contents(), before);
}

#[tokio::test]
async fn foreign_routes_into_pod_range_are_kept() {
    let Some(machine) = Namespace::new() else { return };
    let [router, far] = [(); 2].map(|()| Namespace::new().expect("another"));
    machine.cable("eth0", [192, 0, 2, 1], &router, "eth0", [192, 0, 2, 2]);
    router.cable("eth1", [10, 246, 0, 1], &far, "eth0", [10, 246, 0, 2]);
    machine.route([0; 4], [192, 0, 2, 2]);
    let pods = machine.open(config(1, A)).expect("open");
    pods.set_nodes(nodes(&[(1, A), (2, A)])).await.expect("the nodes");
    // No known node has this address.
    assert_eq!(reach(&machine, &router, [10, 246, 0, 1].into()).expect("by the gateway").to_string(), A);
}

#[tokio::test]
async fn egress_is_masqueraded_but_pod_to_pod_traffic_is_not() {
    let Some(machine) = Namespace::new() else { return };
    let world = Namespace::new().expect("another");
    machine.cable("eth0", [192, 0, 2, 1], &world, "eth0", [192, 0, 2, 2]);
    let pods = machine.open(config(0, A)).expect("open");
    let pod = Pod::attached("a", "10.244.0.1", &pods).await;
    assert_eq!(reach(&pod.namespace, &world, B.parse().unwrap()).unwrap().to_string(), A);
    assert_eq!(reach(&pod.namespace, &machine, A.parse().unwrap()).unwrap(), pod.ip());
    assert_eq!(reach(&machine, &pod.namespace, pod.ip()).unwrap().to_string(), A);
}

#[tokio::test]
async fn host_port_forwards_to_pod_for_its_lifetime() {
    let Some(machine) = Namespace::new() else { return };
    let world = Namespace::new().expect("another");
    machine.cable("eth0", [192, 0, 2, 1], &world, "eth0", [192, 0, 2, 2]);
    let pods = machine.open(config(0, "127.0.0.1")).expect("open");
    let other = Pod::attached("other", "10.244.0.2", &pods).await;
    let port = |host_port, host_ip: Option<&str>| HostPort {
        protocol: Protocol::Tcp,
        host_ip: host_ip.map(|ip| ip.parse().expect("an address")),
        host_port,
        container_port: 80,
    };
    let mut pod = Pod::new("a", "10.244.0.1");
    pod.attachment.host_ports = vec![port(8080, None), port(8081, Some(A)), port(8082, Some("127.0.0.1"))];
    for _ in 0..2 {
        pods.attach(&pod.attachment).await.expect("attached, and again");
    }
    let listener = pod.namespace.within(|| TcpListener::bind("0.0.0.0:80")).expect("bound");
    let connect = |from: &Namespace, to: &str| {
        let to: SocketAddr = to.parse().expect("an address");
        from.within(move || TcpStream::connect_timeout(&to, TIMEOUT))
            .map(|_| listener.accept().expect("accepted").1.ip())
    };
    let check = || {
        assert_eq!(connect(&world, "192.0.2.1:8080").expect("from outside").to_string(), B);
        assert_eq!(connect(&world, "192.0.2.1:8081").expect("from outside").to_string(), B);
        for (from, to) in [
            (&machine, "127.0.0.1:8080"),
            (&machine, "192.0.2.1:8080"),
            (&machine, "127.0.0.1:8082"),
            (&other.namespace, "192.0.2.1:8080"),
            (&pod.namespace, "192.0.2.1:8080"),
        ] {
            connect(from, to).expect(to);
        }
        let elsewhere = SocketAddr::from(([127, 0, 0, 1], 8081));
        let nobody = machine.within(move || TcpStream::connect_timeout(&elsewhere, UNREACHED));
        assert!(nobody.is_err(), "open on another address only");
    };
    check();
    // A restarted agent finds the mappings.
    let pods = machine.open(config(0, "127.0.0.1")).expect("open again");
    check();

    let mut rival = Pod::new("rival", "10.244.0.3");
    rival.attachment.host_ports = vec![port(8080, None)];
    assert!(matches!(pods.attach(&rival.attachment).await, Err(NetworkError::HostPortTaken)));
    check();
    // Pods cannot reach listeners on the machine's loopback interface, even if it is their gateway.
    let private = machine.within(|| TcpListener::bind("127.0.0.1:0")).expect("bound");
    let private = SocketAddr::new([127, 0, 0, 1].into(), private.local_addr().unwrap().port());
    pod.namespace.send_loopback_to_the_gateway();
    let intruder = pod.namespace.within(move || TcpStream::connect_timeout(&private, UNREACHED));
    assert!(intruder.is_err());

    // A port is freed when its pod is detached, or when a restarted agent finds the pod dead.
    let links = machine.contents().0.len();
    drop((listener, pod));
    POLLER.until("taken back by the kernel", || machine.contents().0.len() < links).await;
    let pods = machine.open(config(0, "127.0.0.1")).expect("open once more");
    pods.attach(&rival.attachment).await.expect("the port is free");
    pods.detach("rival").await.expect("detached");
    let mut next = Pod::new("next", "10.244.0.4");
    next.attachment.host_ports = vec![port(8080, None)];
    pods.attach(&next.attachment).await.expect("the port is free");
}

#[tokio::test]
async fn udp_host_port_traffic_moves_to_next_pod() {
    let Some(machine) = Namespace::new() else { return };
    let world = Namespace::new().expect("another");
    machine.cable("eth0", [192, 0, 2, 1], &world, "eth0", [192, 0, 2, 2]);
    let pods = machine.open(config(0, A)).expect("open");
    let client = world.within(|| UdpSocket::bind("0.0.0.0:0")).expect("bound");
    client.connect("192.0.2.1:5353").expect("connected");
    for (uid, address) in [("a", "10.244.0.1"), ("b", "10.244.0.2")] {
        let mut pod = Pod::new(uid, address);
        let port = HostPort { protocol: Protocol::Udp, host_ip: None, host_port: 5353, container_port: 53 };
        pod.attachment.host_ports = vec![port];
        pods.attach(&pod.attachment).await.expect("attached");
        let server = pod.namespace.within(|| UdpSocket::bind("0.0.0.0:53")).expect("bound");
        server.set_read_timeout(Some(TIMEOUT)).expect("set");
        client.send(uid.as_bytes()).expect("sent");
        let mut got = [0; 8];
        assert_eq!(server.recv(&mut got).expect("received"), 1);
        assert_eq!(&got[..1], uid.as_bytes());
        pods.detach(uid).await.expect("detached");
    }
}

#[tokio::test]
async fn pods_communicate_despite_docker_forward_drop_policy() {
    let Some(machine) = Namespace::new() else { return };
    let docker =
        "add table ip filter; add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }";
    let told = machine.within(move || Command::new("nft").arg(docker).status());
    let Ok(told) = told else {
        skip("nft, of the package nftables");
        return;
    };
    assert!(told.success());
    let rules = || {
        let listed = machine.within(|| Command::new("nft").args(["list", "table", "ip", "filter"]).output());
        String::from_utf8(listed.expect("nft").stdout).expect("UTF-8")
    };
    let before = rules();
    let pods = machine.open(config(0, "127.0.0.1")).expect("open");
    pods.set_nodes(vec![]).await.expect("once is enough");
    let (a, b) = (Pod::attached("a", "10.244.0.1", &pods).await, Pod::attached("b", "10.244.0.2", &pods).await);
    assert_eq!(reach(&a.namespace, &b.namespace, b.ip()).unwrap(), a.ip());
    // All nodes on the machine share these rules, and the last one to close removes them.
    machine.open(config(1, "127.0.0.1")).expect("open").close().await.expect("closed");
    assert_eq!(reach(&a.namespace, &b.namespace, b.ip()).unwrap(), a.ip());
    pods.close().await.expect("closed");
    assert_eq!(rules(), before);
}

#[tokio::test]
async fn pod_mtu_matches_the_path() {
    let Some(site) = Site::new() else { return };
    for (overlay, mtu, expected) in
        [(Overlay::Routes, None, 1500), (Overlay::Vxlan, None, 1450), (Overlay::Vxlan, Some(9000), 8950)]
    {
        let pods = site.a.open(PodNetworkConfig { overlay, mtu, ..config(0, A) }).expect("open");
        let pod = Pod::attached("a", "10.244.0.1", &pods).await;
        assert_eq!(pod.namespace.mtu("eth0"), expected);
        pods.detach("a").await.expect("detached");
    }
}

#[tokio::test]
async fn a_pod_gets_no_more_than_its_bandwidth() {
    let Some(machine) = Namespace::new() else { return };
    let pods = machine.open(config(0, "127.0.0.1")).expect("open");
    let free = Pod::attached("free", "10.244.0.1", &pods).await;
    // 300,000 bytes at 4 Mbit/s take 600 ms, minus the burst of 64 KiB.
    let mut slow = Pod::new("slow", "10.244.0.2");
    slow.attachment.ingress_bps = Some(4_000_000);
    pods.attach(&slow.attachment).await.expect("attached");
    let time = |from: &Pod, to: &Pod| {
        let start = Instant::now();
        reach(&from.namespace, &to.namespace, to.ip()).expect("reached");
        start.elapsed()
    };
    assert!(time(&free, &slow) > Duration::from_millis(400));
    pods.detach("slow").await.expect("detached");
    let mut slow = Pod::new("slow", "10.244.0.2");
    slow.attachment.egress_bps = Some(4_000_000);
    pods.attach(&slow.attachment).await.expect("attached");
    assert!(time(&slow, &free) > Duration::from_millis(400));
}

#[tokio::test]
async fn a_range_that_the_machine_uses_already_is_refused() {
    let Some(machine) = Namespace::new() else { return };
    let other = Namespace::new().expect("another");
    machine.cable("cni0", [10, 244, 0, 1], &other, "eth0", [10, 244, 0, 2]);
    let error = machine.open(config(0, "127.0.0.1")).unwrap_err();
    assert!(matches!(error, NetworkError::RangeTaken { .. }), "{error}");
    machine.open(config(1, "127.0.0.1")).expect("the next range is free");
}

/// The namespace has no other network: its egress leads to the test's own network.
#[tokio::test(flavor = "multi_thread")]
async fn pods_in_separate_network_have_egress_through_node() {
    let Some(apart) = Namespace::new() else { return };
    let pods = apart.open(config(1, "127.0.0.1")).expect("open");
    let way_out = EgressProxy::open(&pods).await.expect("a way out");
    let pod = Pod::attached("a", "10.244.1.1", &pods).await;

    // Unassigned pod addresses are never sent to the egress, even when the node list changes.
    pods.set_nodes(nodes(&[(2, "127.0.0.1")])).await.expect("the nodes");
    let nobody: SocketAddr = "10.244.9.9:80".parse().expect("an address");
    let refused = pod.namespace.within(move || TcpStream::connect_timeout(&nobody, TIMEOUT));
    assert_eq!(refused.expect_err("no pod has it").kind(), io::ErrorKind::HostUnreachable);

    let tcp = TcpListener::bind("127.0.0.1:0").expect("a port");
    let to = way_out.for_pods(tcp.local_addr().expect("bound"));
    let serving = std::thread::spawn(move || tcp.accept()?.0.write_all(b"hello"));
    let mut client = pod.namespace.within(move || TcpStream::connect_timeout(&to, TIMEOUT)).expect("connected");
    let mut said = String::new();
    client.read_to_string(&mut said).expect("an answer");
    assert_eq!(said, "hello");
    serving.join().expect("no panic").expect("served");

    // Send to two servers from one port. Each reply must come from the address that was queried.
    let client = pod.namespace.within(|| UdpSocket::bind("0.0.0.0:0")).expect("a port");
    client.set_read_timeout(Some(TIMEOUT)).expect("set");
    for name in [b"one", b"two"] {
        let server = UdpSocket::bind("127.0.0.1:0").expect("a port");
        server.set_read_timeout(Some(TIMEOUT)).expect("set");
        let to = way_out.for_pods(server.local_addr().expect("bound"));
        client.send_to(b"?", to).expect("sent");
        let (_, from) = server.recv_from(&mut [0; 8]).expect("a question");
        server.send_to(name, from).expect("answered");
        let mut answer = [0; 8];
        let (length, from) = client.recv_from(&mut answer).expect("an answer");
        assert_eq!((&answer[..length], from), (&name[..], to));
    }

    // The machine's loopback interface is unreachable, except for forwarded ports.
    let closed = SocketAddr::new(to.ip(), 1);
    let refused = pod.namespace.within(move || {
        let mut client = TcpStream::connect_timeout(&closed, TIMEOUT)?;
        client.set_read_timeout(Some(TIMEOUT))?;
        client.read(&mut [0])
    });
    assert_eq!(refused.expect_err("nobody is there").kind(), io::ErrorKind::ConnectionReset);
}
