//! Pod traffic on realistic networks: source address checks, routers, small MTUs, NAT and host firewalls.
use serde_json::{Value, json};

use super::world::World;
use super::{Callers, Page, SERVICE, ends_at_once, ready};

/// Larger than any packet.
const LARGE_BYTES: usize = 300_000;

/// Three machines, of which h3 is in another subnet, behind the fabric as a router.
fn two_subnets(programs: &[&'static str]) -> Option<World> {
    let mut world = World::with(programs, 3)?;
    world.outside(
        "set -e; ip address add 10.20.0.254/24 dev br0; ip address add 10.21.0.254/24 dev br0; cd /proc/sys/net/ipv4
         echo 1 > ip_forward; echo 0 > conf/all/send_redirects; echo 0 > conf/br0/send_redirects",
    );
    world.machines[2].address = "10.21.0.3".to_owned();
    world.machines[2].must("ip address flush eth0 && ip address add 10.21.0.3/24 dev eth0");
    for (machine, router) in world.machines.iter().zip(["10.20.0.254", "10.20.0.254", "10.21.0.254"]) {
        // Without segmentation offload the fabric sees packets as a wire would.
        machine.must(&format!("ip route add default via {router} && ip link set eth0 gso_max_segs 1"));
    }
    Some(world)
}

/// A pod with a web server, which is named after its machine.
fn web_pod(name: &str) -> String {
    let script =
        format!("mkdir /www; cd /www; echo v1 > index.html; head -c {LARGE_BYTES} /dev/zero > large; httpd -f -p 8080");
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "web"}},
        "spec": {"os": {"name": "linux"}, "nodeName": name, "tolerations": [{"operator": "Exists"}], "containers": [{
            "name": "web", "image": "busybox", "imagePullPolicy": "Never", "command": ["sh", "-c", script],
            "ports": [{"name": "http", "containerPort": 8080}], "lifecycle": ends_at_once(),
            "readinessProbe": {"tcpSocket": {"port": "http"}, "periodSeconds": 1},
        }]},
    })
    .to_string()
}

/// Starts a web server behind the service `web` on each machine.
fn serve(world: &World) {
    world.load_busybox();
    world.apply(&format!("{}\n---\n{}\n---\n{}\n---\n{SERVICE}", web_pod("h1"), web_pod("h2"), web_pod("h3")));
    world.wait_for("a pod on each machine", |world| ready(world).len() == 3);
}

fn named(world: &World, resource: &str, name: &str) -> Value {
    world.list(resource).into_iter().find(|object| object["metadata"]["name"] == name).expect("it exists")
}

fn in_pod(world: &World, pod: &str, script: &str) -> String {
    String::from_utf8_lossy(&world.run(0, &["exec", pod, "--", "sh", "-c", script]).stdout).trim().to_owned()
}

fn pod_ip(world: &World, pod: &str) -> String {
    named(world, "pods", pod)["status"]["podIP"].as_str().expect("an address").to_owned()
}

fn wait_for_download(world: &World, from: &str, to: &str) {
    let script = format!("timeout 2 wget -qO- http://{}:8080/large | wc -c", pod_ip(world, to));
    let what = format!("a download by {from} from {to}");
    world.wait_for(&what, |world| in_pod(world, from, &script) == LARGE_BYTES.to_string());
}

fn wait_for_conditions(world: &World, expected: [&str; 3]) {
    world.wait_until_gone("the expected conditions", |world| {
        let state = |name| {
            let node = named(world, "nodes", name);
            let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
            let found = conditions.find(|of| of["type"] == "PodNetworkReady");
            found.map(|of| format!("{} {}", of["status"], of["reason"]).replace('"', "")).unwrap_or_default()
        };
        let found = ["h1", "h2", "h3"].map(state);
        if found == expected { String::new() } else { format!("{found:?}") }
    });
}

#[test]
fn pods_communicate_despite_source_checks_a_small_path_mtu_and_host_firewalls() {
    let Some(mut world) = two_subnets(&["nft", "iptables-nft", "iptables-legacy"]) else { return };
    // The subnet carries only the machines' own addresses, and the router drops large datagrams without an ICMP error.
    world.outside(
        "nft 'table bridge cloud { chain c { type filter hook forward priority 0; ip saddr != 10.20.0.0/24 drop; ip daddr != 10.20.0.0/24 drop; }; }
              table ip vpn { chain c { type filter hook forward priority 0; ip saddr . ip daddr != { 10.20.0.0/24 . 10.20.0.0/24 } meta l4proto udp meta length > 1280 drop; }; }'",
    );
    for (machine, iptables) in world.machines.iter().zip(["iptables-nft", "iptables-legacy"]) {
        machine.must(&format!(
            "set -e; {iptables} -A INPUT -i lo -j ACCEPT; {iptables} -A INPUT -s 10.20.0.0/15 -j ACCEPT
             {iptables} -P INPUT DROP; {iptables} -A FORWARD -j REJECT"
        ));
    }
    world.found(1);
    serve(&world);
    for (from, to) in [("h1", "h2"), ("h2", "h1"), ("h1", "h3"), ("h3", "h2")] {
        wait_for_download(&world, from, to);
    }
    let to_h3 = format!("ip route get {}", pod_ip(&world, "h3"));
    world.wait_for("the exact path MTU", |world| world.machines[0].must(&to_h3).contains("mtu 1230"));
    for pod in ["h1", "h2"] {
        let script = "nslookup kubernetes.default.svc.cluster.local >/dev/null && nc -w 2 $KUBERNETES_SERVICE_HOST 443 -e true && echo ok";
        world.wait_for("names and the API", |world| in_pod(world, pod, script) == "ok");
    }
    wait_for_conditions(&world, ["True Reachable"; 3]);
}

/// Makes the subnet drop pod addresses. Counts the packets for pods that it gets, except probes.
fn check_sources(world: &World) {
    world.outside(
        "nft 'table bridge cloud { counter for-pods {}; chain c { type filter hook prerouting priority 0
                ip daddr 10.244.0.0/14 ip daddr & 0.0.0.255 != 0.0.0.255 counter name for-pods
                ip saddr != 10.20.0.0/24 drop; ip daddr != 10.20.0.0/24 drop; }; }'",
    );
}

/// Reads the counter of [`check_sources`].
fn packets_for_pods(world: &World) -> u64 {
    let listed = world.outside("nft list counter bridge cloud for-pods");
    let mut words = listed.split_whitespace().skip_while(|word| *word != "packets");
    words.nth(1).and_then(|packets| packets.parse().ok()).expect("a number of packets")
}

/// Starts a server on h1, with a web server in the pod `h1`. Returns the pod's address.
fn serve_on_first(world: &mut World) -> String {
    world.start(0, "server", None);
    let layout = world.dir().join("busybox");
    for verb in ["build-layout", "load"] {
        world.phalanx(0, &["image", verb, layout.to_str().expect("UTF-8")]);
    }

    world.apply(&web_pod("h1"));
    world.wait_for("the pod", |world| ready(world).len() == 1);
    pod_ip(world, "h1")
}

fn join_second(world: &mut World) {
    let token = world.phalanx(0, &["token", "create"]);
    world.start(1, "agent", Some(token.trim()));
}

#[test]
fn no_packet_for_a_pod_takes_the_default_route_or_an_unproven_one() {
    let Some(mut world) = World::with(&["nft"], 2) else { return };
    check_sources(&world);
    world.outside("ip address add 10.20.0.254/24 dev br0");
    world.machines[0].must("ip route add default via 10.20.0.254");
    let pod = serve_on_first(&mut world);

    // A pod can learn of another before its node has learned of the other's node.
    in_pod(&world, "h1", "nc -w 1 10.244.9.9 80");
    assert_eq!(packets_for_pods(&world), 0, "packets took the default route");

    // h2 has no route to the pod until it joins. It tries often, to reach h1 before h1 has chosen the tunnel too.
    let answer = world.dir().join("answer");
    let request = format!("curl -sf --connect-timeout 0.01 -o {} http://{pod}:8080/", answer.display());
    world.machines[1].must(&format!("(until {request}; do :; done) >/dev/null 2>&1 &"));
    join_second(&mut world);
    world.wait_for("an answer", |_| answer.exists());
    assert_eq!(packets_for_pods(&world), 0, "packets took the direct route");
}

/// Waits until h2 itself gets an answer from a pod.
fn wait_for_answer(world: &World, pod: &str) {
    let request = format!("curl -sf -m 1 http://{pod}:8080/");
    world.wait_for("an answer", |world| world.machines[1].sh(&request).status.success());
}

#[test]
fn a_connection_from_before_the_tunnel_succeeds_through_it() {
    let Some(mut world) = World::with(&["nft"], 2) else { return };
    let pod = serve_on_first(&mut world);
    join_second(&mut world);
    wait_for_answer(&world, &pod);

    // A route that has worked stays for ten seconds, so this one connection begins on it.
    check_sources(&world);
    let answer = world.dir().join("answer");
    world.machines[1].must(&format!("curl -sf -o {} http://{pod}:8080/ >/dev/null 2>&1 &", answer.display()));
    world.wait_for("an answer through the tunnel", |_| answer.exists());
}

#[test]
fn a_firewall_that_drops_only_probes_and_the_tunnel_leaves_pods_reachable() {
    let Some(mut world) = World::with(&["nft"], 2) else { return };
    world.outside(
        "nft 'table bridge closed { chain c { type filter hook forward priority 0; udp dport { 4789, 7444 } drop; }; }'",
    );
    let pod = serve_on_first(&mut world);
    join_second(&mut world);
    wait_for_answer(&world, &pod);
}

#[test]
fn node_behind_nat_is_reported_and_avoided_by_services_until_reachable() {
    let Some(mut world) = two_subnets(&["nft"]) else { return };
    world.outside(
        "nft 'table ip nat { chain out { type nat hook postrouting priority 100; ip saddr 10.21.0.0/24 masquerade; }
              chain through { type filter hook forward priority 0; ip daddr 10.21.0.0/24 ct state new drop; }; }'",
    );
    // h1 is configured with the tunnel and its MTU. h2 then also uses the tunnel, and derives the MTU from its
    // interface.
    world.machines[1].must("ip link set eth0 mtu 1280");
    world.found_with(1, &["--overlay", "vxlan", "--mtu", "1280"]);
    serve(&world);
    wait_for_conditions(&world, ["True PeersUnreachable", "True PeersUnreachable", "False BehindNAT"]);
    let status = String::from_utf8_lossy(&world.run(0, &["status"]).stdout).into_owned();
    assert!(
        status.contains("h3: no pod traffic passes to or from h1") && status.contains("from 10.20.0.254"),
        "{status}"
    );

    wait_for_download(&world, "h2", "h1");
    assert_eq!(in_pod(&world, "h1", "cat /sys/class/net/eth0/mtu"), "1230");
    assert!(world.machines[1].must(&format!("ip route get {}", pod_ip(&world, "h1"))).contains("vxlan"));

    let service = named(&world, "services", "web");
    let page = Page::at(service["spec"]["clusterIP"].as_str().expect("an address"));
    let endpoints = ["h1", "h2", "h3"].map(|pod| format!("{} . 8080", pod_ip(&world, pod)));
    let wait_for_endpoints = |machine: usize, expected: [bool; 3]| {
        world.wait_for("the expected endpoints", |world| {
            let rules = world.machines[machine].must("nft list ruleset");
            endpoints.each_ref().map(|endpoint| rules.contains(endpoint)) == expected
        });
    };
    for (machine, expected) in [(1, [true, true, false]), (2, [false, false, true])] {
        wait_for_endpoints(machine, expected);
        let (asked, failed) = Callers::start(&world, machine, &page).finish(&world, 30);
        assert!(failed.is_empty(), "{} of {asked} failed: {failed:?}", failed.len());
    }

    world.outside("nft flush ruleset");
    wait_for_conditions(&world, ["True Reachable"; 3]);
    wait_for_endpoints(1, [true; 3]);
    wait_for_download(&world, "h2", "h3");
}

#[test]
fn node_that_cannot_encrypt_is_reported_and_sends_no_plain_text() {
    let Some(mut world) = World::with(&["nft"], 3) else { return };
    if world.machines[0].sh("ip link add trial type wireguard").status.success() {
        // `tests/vm/encryption.py` covers kernels that have it.
        return phalanx_test_support::skip("a kernel without WireGuard");
    }
    let status = |world: &World| String::from_utf8_lossy(&world.run(0, &["status"]).stdout).into_owned();
    world.start_with(0, "server", None, &["--encrypt-pod-traffic"]);
    world.wait_for("encryption", |world| status(world).contains("pod traffic must be encrypted"));
    let token = world.phalanx(0, &["token", "create"]);
    (1..3).for_each(|machine| world.start(machine, "agent", Some(token.trim())));
    world.wait_for_nodes();
    let set = |encrypt: &str| {
        let metadata = json!({"name": "phalanx-pod-network", "namespace": "kube-system"});
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"encrypt": encrypt}});
        world.apply(&map.to_string());
    };
    serve(&world);
    let cut_off = "none passes between other machines and h2, which reports: cannot use WireGuard: its kernel has no";
    world.wait_for("the refusal", |world| status(world).contains(cut_off));
    let request = format!("timeout 1 wget -qO- http://{}:8080/", pod_ip(&world, "h2"));
    assert_eq!(in_pod(&world, "h1", &request), "");
    assert!(world.machines[1].must("nft list tables").contains("phalanx-encryption"));

    set("false");
    wait_for_download(&world, "h1", "h2");
    // A running cluster is not cut off.
    set("true");
    world.wait_for("the warning", |world| status(world).contains("not encrypted yet, on any node, because h2 reports"));
    assert_eq!(in_pod(&world, "h1", &request), "v1");
    assert!(!world.machines[1].must("nft list tables").contains("phalanx-encryption"));
}
