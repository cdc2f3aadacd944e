//! What a node admits through its machine's firewall, and what it reports about that firewall.
use nix::sys::signal::Signal;
use serde_json::json;

use super::world::World;
use super::{ends_at_once, faults, ready};

/// Its range is added to the cluster, so the nodes do not know it.
const CLUSTER_IP: &str = "10.80.0.80";
const NODE_PORT: u16 = 30080;
/// Accepts what the nodes need from each other, and nothing from pods or visitors.
const CLOSED_INPUT: &str = "nft 'table inet own { chain input { type filter hook input priority 0; policy drop;
    iifname lo accept; ct state established accept; ip saddr 10.20.0.0/24 accept; }; }'";
/// Forwards what firewalld does if it trusts only the pod and Service ranges.
const CLOSED_FORWARD: &str = "nft 'table inet own { chain forward { type filter hook forward priority 10; policy drop;
    ct state established accept; ct status dnat accept; ip saddr 10.244.0.0/14 accept; }; }'";

/// Starts a web server on h1, with a node port and an Ingress. Returns its address.
fn serve(world: &World) -> String {
    world.load_busybox();
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "labels": {"app": "web"}},
        "spec": {"os": {"name": "linux"}, "nodeName": "h1", "containers": [{
            "name": "web", "image": "busybox", "imagePullPolicy": "Never", "lifecycle": ends_at_once(),
            "command": ["sh", "-c", "echo hello > index.html; httpd -f -p 8080"],
        }]},
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"type": "NodePort", "clusterIP": CLUSTER_IP, "selector": {"app": "web"}, "ports": [{"port": 8080, "nodePort": NODE_PORT}]},
    });
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"},
        "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 8080}}}},
    });

    let range = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "more"}, "spec": {"cidrs": ["10.80.0.0/24"]},
    });
    world.apply(&range.to_string());
    world.apply(&format!("{pod}\n---\n{service}\n---\n{ingress}"));
    world.wait_for("the pod", |world| ready(world).len() == 1);
    world.list("pods")[0]["status"]["podIP"].as_str().expect("an address").to_owned()
}

/// Whether a host that is no node gets an answer.
fn is_open(world: &World, address: &str) -> bool {
    world.outside(&format!("curl -sfm 1 http://{address}/ || true")).contains("hello")
}

fn printed(world: &World, arguments: &[&str]) -> String {
    String::from_utf8_lossy(&world.run(0, arguments).stdout).into_owned()
}

#[test]
fn a_neighbor_reaches_only_what_is_published_unless_it_is_admitted() {
    let Some(mut world) = World::with(&["curl", "nft", "socat"], 2) else { return };
    world.found_with(1, &["--overlay", "vxlan"]);
    let pod = format!("{}:8080", serve(&world));
    let service = format!("{CLUSTER_IP}:8080");
    let [h1, h2] = [0, 1].map(|machine| world.machines[machine].address.clone());

    world.outside("ip address replace 10.20.0.254/24 dev br0");
    for node in [&h2, &h1] {
        world.outside(&format!("ip route replace 10.244.0.0/14 via {node}; ip route replace 10.64.0.0/10 via {node}"));
        world.wait_for("the node port", |world| is_open(world, &format!("{node}:{NODE_PORT}")));
        assert!(!is_open(&world, &pod) && !is_open(&world, &service), "through {node}");
        let api = world.outside("curl -skm 1 https://10.96.0.1/version || true");
        assert_eq!(api, "", "through {node}");
    }

    let range: Vec<&str> = pod.split('.').take(3).collect();
    assert!(!is_open(&world, &format!("{}.0:{NODE_PORT}", range.join("."))), "at the first address of h1's range");

    // A VXLAN header with the ID of h1's range.
    let id: String = range.iter().map(|byte| format!("\\{:o}", byte.parse::<u8>().unwrap())).collect();
    world.outside(&format!("printf '\\10\\0\\0\\0{id}\\0' | socat -u - UDP:{h1}:4789"));
    let rules = format!("nft list chain ip phalanx-pods-{}.0 gate", range.join("."));
    world.wait_for("the dropped packet", |world| world.machines[0].must(&rules).contains("packets 1 bytes 36 drop"));

    let listed = printed(&world, &["check"]);
    assert!(listed.contains("30080/tcp (node port of default/web)") && !listed.contains("--pod-clients"), "{listed}");

    // Without its records, the node is like one that an earlier version created.
    let restart = |world: &mut World, flags: &[&str]| {
        faults::stop(world, &[0], Signal::SIGTERM);
        world.running[0] = world.launch(0, "server", None, flags);
    };
    for record in ["generation.json", "pod-clients.json"] {
        std::fs::remove_file(world.node_dir(0).join(record)).unwrap();
    }
    restart(&mut world, &[]);
    world.wait_for("the old routes", |world| is_open(world, &pod) && is_open(world, &service));
    world.wait_for("the finding", |world| printed(world, &["check"]).contains("restart h1 with `--pod-clients none`"));

    restart(&mut world, &["--pod-clients", "10.20.0.253"]);
    world.wait_for("the closed gate", |world| !is_open(world, &pod));
    restart(&mut world, &["--pod-clients", "10.20.0.253,10.20.0.254/31"]);
    world.wait_for("the admitted client", |world| is_open(world, &pod) && is_open(world, &service));
}

#[test]
fn firewalls_that_block_real_traffic_are_reported_until_they_are_opened() {
    let Some(mut world) = World::with(&["curl", "nft"], 2) else { return };
    world.machines[0].must(CLOSED_FORWARD);
    world.machines[1].must(CLOSED_INPUT);
    world.found(1);
    serve(&world);

    let problems = ["h1: the Ingress and node ports of h2 cannot reach its pods", "h2: its pods cannot resolve names"];
    let has_all = |text: String, lines: &[&str]| lines.iter().all(|line| text.contains(line));
    world.wait_for("both problems", |world| has_all(printed(world, &["status"]), &problems));
    for object in ["node/h1", "pod/web", "ingress/web"] {
        world.wait_for(object, |world| printed(world, &["why", object]).contains("a firewall drops pod traffic"));
    }

    // Closed Ingress ports may be intended, so they are only mentioned.
    world.machines[0].must("nft delete table inet own");
    world.machines[1].must("nft add rule inet own input ip saddr 10.244.0.0/14 accept");
    let remark = "its firewall blocks the Ingress on 80/tcp and 443/tcp";
    world.wait_for("the remark alone", |world| {
        let status = printed(world, &["status"]);
        status.contains(&format!("h2: {remark}")) && problems.iter().all(|line| !status.contains(line))
    });
    world.wait_for("the remark in why", |world| printed(world, &["why", "ingress/web"]).contains(&remark[1..]));

    world.machines[1].must("nft add rule inet own input tcp dport '{80, 443}' accept");
    world.wait_for("no remark", |world| !printed(world, &["status"]).contains("firewall"));
}

#[test]
fn a_node_that_sends_from_a_second_address_stays_admitted_while_it_is_stopped() {
    let Some(mut world) = World::with(&["curl", "nft"], 2) else { return };
    let h2 = world.machines[1].address.clone();
    world.machines[1].must(&format!(
        "set -e; ip -4 address flush eth0; ip address add 10.20.0.99/24 dev eth0; ip address add {h2}/24 dev eth0"
    ));
    world.outside("ip address replace 10.20.0.254/24 dev br0");
    world.found(1);
    serve(&world);

    let node_port = format!("{h2}:{NODE_PORT}");
    world.wait_for("the node port", |world| is_open(world, &node_port));
    faults::stop(&mut world, &[1], Signal::SIGTERM);
    faults::restart(&mut world, 0, "server");
    world.wait_for("the node port after a restart", |world| is_open(world, &node_port));
}

#[test]
fn a_dropping_forward_chain_and_the_marks_of_a_vpn_cut_nothing_that_is_published() {
    let Some(mut world) = World::with(&["curl", "nft"], 2) else { return };
    // Docker's policy, and wg-quick's mark.
    world.machines[1].must(
        "nft 'table ip filter { chain FORWARD { type filter hook forward priority 0; policy drop; }; }' &&
         nft 'table ip vpn { chain in { type filter hook prerouting priority -150; tcp dport 80 meta mark set 0xca6c; }; }'",
    );
    world.outside("ip address replace 10.20.0.254/24 dev br0");
    world.found(1);
    serve(&world);

    for port in [NODE_PORT, 80] {
        let address = format!("{}:{port}", world.machines[1].address);
        world.wait_for(&address, |world| is_open(world, &address));
    }
}
