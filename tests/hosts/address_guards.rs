//! Services and pods that ask for addresses and ports that are not theirs.
use serde_json::{Value, json};

use crate::hosts::load_balancer::holders;
use crate::hosts::world::{World, kubectl};
use crate::hosts::{ready, web};

fn service(name: &str, mut spec: Value, ports: &[(&str, u16)]) -> Value {
    let port = |(protocol, number): &(&str, u16)| {
        let name = format!("{protocol}-{number}").to_lowercase();
        json!({"name": name, "protocol": protocol, "port": number, "targetPort": 8080})
    };
    spec["ports"] = ports.iter().map(port).collect();
    spec["selector"] = json!({"app": "web"});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

/// Starts a web pod, a stand-in for sshd on the first machine, and a client on the machines' network.
fn prepare(world: &World) {
    let site = world.dir().join("site");
    std::fs::create_dir(&site).expect("a directory");
    std::fs::write(site.join("index.html"), "machine").expect("written");
    world.machines[0].must(&format!("busybox httpd -p 22 -h {}", site.display()));
    world.outside("ip addr add 10.20.0.200/24 dev br0");

    world.load_busybox();
    world.apply(&web(1, "v1"));
    world.wait_for("a ready pod", |world| ready(world).len() == 1);
}

fn get(world: &World, address: &str) -> String {
    world.outside(&format!("curl -s --connect-timeout 1 -m 30 http://{address}/ || true"))
}

fn wait_for_event(world: &World, kind: &str, text: &str) {
    let matches =
        |event: &Value| event["involvedObject"]["kind"] == kind && event["message"].to_string().contains(text);
    world.wait_for(text, |world| world.list("events").iter().any(matches));
}

#[test]
fn no_service_or_host_port_takes_a_nodes_own_ports() {
    let Some(mut world) = World::of(2) else { return };
    let server = world.machines[0].address.clone();
    let flags = ["--listen", &format!("{server}:9000"), "--api", &format!("{server}:8443")];
    world.start_alone(0, "server", None, &flags);
    let token = world.phalanx(0, &["token", "create"]);
    world.start(1, "agent", Some(token.trim()));
    world.wait_for_nodes();
    prepare(&world);

    let ports = [("TCP", 22), ("TCP", 8443), ("UDP", 9000), ("TCP", 8000)];
    world.apply(&service("git", json!({"externalIPs": [server]}), &ports).to_string());
    for machine in &world.machines {
        let get = |port: u16| machine.sh(&format!("curl -s -m 30 http://{server}:{port}/")).stdout;
        world.wait_for("the free port", |_| get(8000).starts_with(b"v1"));
        assert_eq!(get(22), b"machine");
        machine.must(&format!("curl -sk -m 30 https://{server}:8443/version"));
        assert!(
            !machine.must("nft list ruleset").contains(&format!("{server} . udp . 9000")),
            "the transport is taken"
        );
    }
    wait_for_event(&world, "Service", ":22 is not served");
    let why = world.run(0, &["why", "service/git"]).stdout;
    assert!(String::from_utf8_lossy(&why).contains("The nodes restrict it"));

    for port in [22, 8443] {
        let container = json!({"name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent",
            "command": ["true"], "ports": [{"containerPort": 80, "hostPort": port}]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("port-{port}")},
            "spec": {"nodeName": "h1", "containers": [container]}});
        world.apply(&pod.to_string());
        wait_for_event(&world, "Pod", &format!("the node needs port {port}"));
    }
    assert_eq!(get(&world, &format!("{server}:22")), "machine");

    // Under Pod Security, a stored Service can be changed, but cannot claim more.
    let Some(kubectl) = kubectl(&world) else { return };
    assert!(kubectl("label namespace default pod-security.kubernetes.io/enforce=baseline").0);
    assert!(kubectl("label service git team=a").0);
    let (is_accepted, output) = kubectl(r#"patch service git -p '{"spec": {"externalIPs": ["10.20.0.200"]}}'"#);
    assert!(!is_accepted && output.contains("spec.externalIPs takes"), "{output}");
    assert!(kubectl("delete service git").0);
}

#[test]
fn a_load_balancer_serves_only_its_address_ports_and_clients() {
    let Some(mut world) = World::of(1) else { return };
    world.found_with(1, &["--load-balancer-addresses", "10.20.0.240/30", "--virtual-ip", "10.20.0.100"]);
    prepare(&world);
    let Some(kubectl) = kubectl(&world) else { return };
    let create = |service: Value| {
        let file = world.dir().join("service.json");
        std::fs::write(&file, service.to_string()).expect("written");
        kubectl(&format!("create -f {}", file.display())).1
    };

    let spec = json!({"type": "LoadBalancer", "loadBalancerClass": "phalanx.dev/nodes",
        "loadBalancerSourceRanges": ["198.51.100.0/24"]});
    world.apply(&service("nodes", spec, &[("TCP", 5432)]).to_string());
    let published = format!("{}:5432", world.machines[0].address);
    world.wait_for("the published port", |world| {
        world.machines[0].sh(&format!("curl -s -m 3 {published}")).status.success()
    });
    assert_eq!(get(&world, &published), "");

    let spec =
        json!({"type": "LoadBalancer", "loadBalancerIP": "10.20.0.241", "loadBalancerSourceRanges": ["10.20.0.0/24"]});
    let output = create(service("pool", spec, &[("TCP", 80)]));
    assert!(output.contains("does not restrict the Service's node ports"), "{output}");
    world.wait_for("the load balancer", |world| get(world, "10.20.0.241").starts_with("v1"));
    assert_eq!(get(&world, "10.20.0.241:22"), "");

    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "10.20.0.77"}]}}});
    let (_, output) = kubectl(&format!("patch service pool --subresource status --type merge -p '{status}'"));
    assert!(output.contains("(no change)"), "{output}");
    assert_eq!(kubectl("get service pool -o 'jsonpath={.status.loadBalancer.ingress[*].ip}'").1, "10.20.0.241");

    // The API may refuse these annotations or not; a neighbor must never hear of the address.
    world.outside("ip neigh add 10.20.0.77 lladdr 02:00:00:00:00:77 dev br0 nud stale");
    kubectl("annotate service pool phalanx.dev/load-balancer-address=10.20.0.77 phalanx.dev/load-balancer-node=h1");
    create(service("git", json!({"type": "LoadBalancer", "loadBalancerIP": "10.20.0.242"}), &[("TCP", 22)]));
    world.wait_for("a Service on port 22", |world| get(world, "10.20.0.242:22").starts_with("v1"));
    assert!(holders(&world, "10.20.0.77").is_empty());
    assert!(world.outside("ip neigh show 10.20.0.77").contains("02:00:00:00:00:77"));

    let api = kubectl("-n kube-system get configmap virtual-ip -o jsonpath={.data.address}").1;
    let api: std::net::SocketAddr = api.parse().expect("the virtual IP");
    let output = create(service("api", json!({"externalIPs": [api.ip()]}), &[("TCP", api.port())]));
    assert!(output.contains("is the address of the API"), "{output}");

    // udev replaces a MAC unless the kernel reports it as set (3).
    let assigned = "unshare -m sh -c 'mount -t sysfs sysfs /mnt && sort -u /mnt/class/net/px[0-9]*/addr_assign_type'";
    assert_eq!(world.machines[0].must(assigned), "3\n");
}
