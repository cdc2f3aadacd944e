//! What a pod cannot send, and the machine's settings that the pod network must keep working.
use super::*;

fn dual_stack() -> PodNetworkConfig {
    let cluster = ClusterNetwork::parse(Some("10.244.0.0/14,fd00:10:244::/64"), Some("10.96.0.0/12,fd00:10:96::/108"));
    PodNetworkConfig { cluster: cluster.expect("ranges"), ..config(1, "127.0.0.1") }
}

fn set(namespace: &Namespace, name: &str, value: &'static str) {
    let path = format!("/proc/sys/net/{name}");
    namespace.within(move || std::fs::write(path, value)).expect("a setting");
}

fn ipv6_setting(namespace: &Namespace, link: &str, name: &str) -> String {
    let path = format!("/proc/sys/net/ipv6/conf/{link}/{name}");
    namespace.within(move || std::fs::read_to_string(path)).expect("a setting").trim().to_owned()
}

fn bind(namespace: &Namespace, address: IpAddr, port: u16) -> UdpSocket {
    let socket = namespace.within(move || UdpSocket::bind((address, port))).expect("bound");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    socket
}

fn receive(socket: &UdpSocket) -> Vec<u8> {
    let mut packet = [0; 16];
    let length = socket.recv(&mut packet).expect("a packet");
    packet[..length].to_vec()
}

#[tokio::test]
async fn a_pod_cannot_send_under_another_address() {
    let Some(machine) = Namespace::new() else { return };
    // Ubuntu's default, which overrides the strict mode of a pod's interface.
    set(&machine, "ipv4/conf/all/rp_filter", "2");
    let pods = machine.open(dual_stack()).expect("open");
    let sender = Pod::attached("a", "10.244.1.1", &pods).await;
    let trusted = Pod::attached("b", "10.244.1.2", &pods).await;
    let receiver = Pod::attached("c", "10.244.1.3", &pods).await;
    let ipv6 = |pod: &Pod| IpAddr::V6(dual_stack().cluster.ipv6_of(pod.attachment.address).expect("an address"));

    let all = [&sender, &trusted, &receiver];
    for [own, other, to] in [all.map(Pod::ip), all.map(ipv6)] {
        reach(&sender.namespace, &receiver.namespace, to).expect("a path");
        sender.namespace.block_on(async move || {
            let prefix = if other.is_ipv4() { 32 } else { 128 };
            netlink().address().add(1, other, prefix).execute().await.expect("an address on the loopback interface");
        });
        set(&sender.namespace, "ipv6/ip_nonlocal_bind", "1");

        let server = bind(&receiver.namespace, to, 9999);
        bind(&sender.namespace, other, 0).send_to(b"forged", (to, 9999)).expect("sent");
        bind(&sender.namespace, own, 0).send_to(b"own", (to, 9999)).expect("sent");
        assert_eq!(receive(&server), b"own", "from {other}");
    }
}

#[tokio::test]
async fn a_pod_cannot_send_into_the_tunnel_between_nodes() {
    let Some(machine) = Namespace::new() else { return };
    let pods = machine.open(config(1, "127.0.0.1")).expect("open");
    let pod = Pod::attached("a", "10.244.1.1", &pods).await;
    let tunnel = bind(&machine, Ipv4Addr::UNSPECIFIED.into(), 4789);

    let of_cluster = [8, 0, 0, 0, 10, 244, 1, 0];
    let unrelated = [8, 0, 0, 0, 0, 0, 42, 0];
    for header in [of_cluster, unrelated] {
        bind(&pod.namespace, pod.ip(), 0).send_to(&header, "169.254.1.1:4789").expect("sent");
    }
    assert_eq!(receive(&tunnel), unrelated);
}

#[tokio::test]
async fn a_machine_accepts_router_advertisements_as_before_but_not_from_pods() {
    for (config, uplink, disabled) in [(dual_stack(), "2", "0"), (config(1, "127.0.0.1"), "1", "1")] {
        let (Some(machine), Some(router)) = (Namespace::new(), Namespace::new()) else { return };
        machine.cable("learning", [192, 0, 2, 2], &router, "a", [192, 0, 2, 1]);
        machine.cable("static", [198, 51, 100, 2], &router, "b", [198, 51, 100, 1]);
        set(&machine, "ipv6/conf/static/accept_ra", "0");

        let pods = machine.open(config).expect("open");
        let _pod = Pod::attached("a", "10.244.1.1", &pods).await;
        let host_end = machine.contents().0.into_iter().find(|name| name.starts_with("px1-")).expect("an interface");

        let accepted = ["learning", "static", &host_end].map(|link| ipv6_setting(&machine, link, "accept_ra"));
        assert_eq!(accepted, [uplink, "0", "0"]);
        assert_eq!(ipv6_setting(&machine, &host_end, "disable_ipv6"), disabled);
    }
}
