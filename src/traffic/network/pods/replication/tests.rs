//! Tests who reaches the replication ports. Namespaces simulate two nodes, each with a pod.
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpSocket;

use super::*;
use crate::pods::{Attachment, Gate, HostPort, NodeRoute, Overlay, PodInterfaces, PodNetworkConfig};
use crate::tests::namespace::{Namespace, Server};
use crate::{ClusterNetwork, Protocol};

const ADDRESSES: [&str; 2] = ["192.168.9.1", "192.168.9.2"];
const PORT: &str = "10.244.1.0:28500";
/// The ports just outside the reserved ones.
const BELOW: &str = "10.244.1.0:28499";
const ABOVE: &str = "10.244.1.0:29500";
const LONG: Duration = Duration::from_secs(30);
const SHORT: Duration = Duration::from_millis(200);

struct Machine {
    host: Namespace,
    pod: Namespace,
}

/// Node 1 listens on the ports. Each pod has the first of them as a host port.
async fn machines(overlay: Overlay) -> Option<([Machine; 2], [Server; 4])> {
    let machine = || Some(Machine { host: Namespace::new()?, pod: Namespace::new()? });
    let machines = [machine()?, machine()?];
    machines[0].host.join(&machines[1].host, "uplink", ADDRESSES[0], ADDRESSES[1]);
    let routes = (1..).zip(ADDRESSES).map(|(number, address)| NodeRoute { number, address: address.parse().unwrap() });
    let routes: Vec<NodeRoute> = routes.collect();

    let handle = tokio::runtime::Handle::current();
    for (Machine { host, pod }, NodeRoute { number, address: node_ip }) in machines.iter().zip(routes.clone()) {
        let cluster = ClusterNetwork::default();
        let config = PodNetworkConfig { cluster, number, node_ip, mtu: None, overlay, plugins: false };
        let gate = Some(Gate::new(Vec::new(), routes.clone()));
        let open = || host.run(|| handle.block_on(PodInterfaces::open_behind(config, gate)));
        let interfaces = tokio::task::block_in_place(open).unwrap();
        interfaces.set_nodes(routes.clone()).await.unwrap();

        let port = HostPort { protocol: Protocol::Tcp, host_ip: None, host_port: FIRST_PORT, container_port: 80 };
        let attachment = Attachment {
            uid: "pod".into(),
            namespace: pod.path().into(),
            address: Ipv4Addr::new(10, 244, number as u8, 2),
            host_ports: vec![port],
            ingress_bps: None,
            egress_bps: None,
        };
        interfaces.attach(&attachment).await.unwrap();
    }

    let listen = |port| Server::start_at(&machines[0].host, "node", "10.244.1.0", port);
    let servers = [28_499, 28_500, 29_499, 29_500].map(listen);
    Some((machines, servers))
}

/// Connects from a chosen address, and returns the server's greeting.
async fn ask_from(namespace: &Namespace, from: &str, to: &str, timeout: Duration) -> Option<String> {
    let socket = namespace.run(TcpSocket::new_v4).unwrap();
    socket.bind(SocketAddr::new(from.parse::<IpAddr>().unwrap(), 0)).unwrap();
    let stream = tokio::time::timeout(timeout, socket.connect(to.parse().unwrap())).await.ok()?.ok()?;
    BufReader::new(stream).lines().next_line().await.ok()?
}

fn nft(namespace: &Namespace, rules: &str) {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(rules.as_bytes()).unwrap();
    namespace.command("nft", &format!("-f {}", file.path().display()));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_first_address_of_a_node_reaches_the_ports() {
    for overlay in [Overlay::Auto, Overlay::Vxlan] {
        let Some(([own, peer], _servers)) = machines(overlay).await else { return };

        let greeting = ask_from(&peer.host, "10.244.2.0", PORT, LONG).await;
        assert_eq!(greeting.as_deref(), Some("node 10.244.2.0"), "{overlay:?}");
        for pod in [&own.pod, &peer.pod] {
            assert!(pod.ask(BELOW).is_ok() && pod.ask(ABOVE).is_ok(), "{overlay:?}");
            assert!(pod.ask_soon(PORT).is_err() && pod.ask_soon("10.244.1.0:29499").is_err(), "{overlay:?}");
        }

        // As for a Service with such an endpoint.
        nft(
            &peer.host,
            "table ip t { chain c { type nat hook postrouting priority 0; ip saddr 10.244.2.2 snat to 10.244.2.0; }; }",
        );
        assert!(peer.pod.ask_soon(PORT).is_err(), "{overlay:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_firewall_passes_replication_and_opens_nothing_else() {
    let Some(([own, peer], _servers)) = machines(Overlay::Auto).await else { return };
    assert!(peer.host.ask(BELOW).is_ok());
    assert!(peer.host.ask_soon(PORT).is_err(), "it has another source address");

    nft(&own.host, "table ip filter { chain INPUT { type filter hook input priority 0; policy drop; }; }");
    assert_eq!(ask_from(&peer.host, "10.244.2.0", PORT, SHORT).await, None);
    let node_ip = ADDRESSES[0].parse().unwrap();
    let cluster = ClusterNetwork::default();
    let config = PodNetworkConfig { cluster, number: 1, node_ip, mtu: None, overlay: Overlay::Auto, plugins: false };
    own.host.run(|| crate::pods::firewall::open(&Node::here(config)?)).unwrap();

    assert!(ask_from(&peer.host, "10.244.2.0", PORT, LONG).await.is_some());
    assert_eq!(ask_from(&peer.host, "10.244.2.0", BELOW, SHORT).await, None);
}
