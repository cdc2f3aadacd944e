//! Dual-stack pods and Services on two machines that are connected over IPv4.
use serde_json::{Value, json};

use super::world::World;
use super::{client, ready};

const RANGES: [&str; 4] =
    ["--pod-cidr", "10.60.0.0/16,fd00:10:60::/64", "--service-cidr", "10.61.0.0/16,fd00:10:61::/108"];

fn texts(list: &Value, field: &str) -> Vec<String> {
    let text = |of: &Value| if field.is_empty() { of.clone() } else { of[field].clone() };
    list.as_array().into_iter().flatten().filter_map(|of| text(of).as_str().map(str::to_owned)).collect()
}

/// Returns the response that the client pod on `machine` gets from `host`.
fn get(world: &World, machine: &str, host: &str) -> String {
    let said = world.run(0, &["exec", machine, "--", "/usr/bin/curl", "-s", "-m", "3", &format!("http://{host}/")]);
    String::from_utf8_lossy(&said.stdout).into_owned()
}

#[test]
fn pods_and_services_are_dual_stack() {
    let Some(mut world) = World::of(2) else { return };
    world.found_with(1, &RANGES);
    world.load_busybox();
    world.apply(&super::web(2, "v1"));
    let service = |name: &str, spec: Value| {
        let mut service = json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]},
        });
        service["spec"].as_object_mut().expect("a map").extend(spec.as_object().expect("a map").clone());
        service.to_string()
    };
    world.apply(&service("web", json!({"ipFamilyPolicy": "PreferDualStack"})));
    world.apply(&service("six", json!({"clusterIP": "None", "ipFamilies": ["IPv6"]})));
    let web = |world: &World| -> Vec<Value> {
        ready(world).into_iter().filter(|pod| pod["metadata"]["labels"]["app"] == "web").collect()
    };
    world.wait_for("a pod on each machine", |world| {
        let pods = web(world);
        pods.len() == 2 && pods[0]["spec"]["nodeName"] != pods[1]["spec"]["nodeName"]
    });
    let pods = web(&world);
    for machine in ["h1", "h2"] {
        world.apply(&client(machine, machine));
    }
    world.wait_for("clients", |world| ready(world).len() == 4);
    for pod in &pods {
        let ips = texts(&pod["status"]["podIPs"], "ip");
        assert!(
            matches!(&ips[..], [four, six] if four.starts_with("10.60.") && six.starts_with("fd00:10:60::")),
            "{ips:?}"
        );
    }
    let services = world.list("services");
    let of = |name: &str| services.iter().find(|of| of["metadata"]["name"] == name).expect("a service")["spec"].clone();
    let addresses = texts(&of("web")["clusterIPs"], "");
    let [four, six] = addresses.as_slice() else { panic!("{addresses:?}") };
    assert_eq!((&of("web")["ipFamilies"], &of("six")["ipFamilies"]), (&json!(["IPv4", "IPv6"]), &json!(["IPv6"])));
    let slices = world.list("endpointslices.discovery.k8s.io");
    let families = |name: &str| {
        let of_service = slices.iter().filter(|of| of["metadata"]["labels"]["kubernetes.io/service-name"] == name);
        let mut all: Vec<&str> = of_service.filter_map(|slice| slice["addressType"].as_str()).collect();
        all.sort_unstable();
        all
    };
    assert_eq!((families("web"), families("six")), (vec!["IPv4", "IPv6"], vec!["IPv6"]));

    // Test pod to pod, locally and through the tunnel, and the Service addresses, from both pods and machines.
    let hosts = pods.iter().map(|pod| format!("[{}]:8080", texts(&pod["status"]["podIPs"], "ip")[1]));
    for host in hosts.chain([format!("[{six}]"), four.clone()]) {
        for (at, machine) in ["h1", "h2"].into_iter().enumerate() {
            world
                .wait_for(&format!("an answer from {host}"), |world| get(world, machine, &host).starts_with("v1 web-"));
            let answer = world.machines[at].sh(&format!("curl -s -m 30 'http://{host}/'"));
            assert!(answer.stdout.starts_with(b"v1 web-"), "{machine} itself has no answer from {host}");
        }
    }
    let pod = pods[0]["metadata"]["name"].as_str().expect("a name");
    let named = |name: &str| {
        let name = format!("{name}.default.svc.cluster.local");
        let said = world.run(0, &["exec", pod, "--", "nslookup", "-type=aaaa", &name]);
        String::from_utf8_lossy(&said.stdout).into_owned()
    };
    world.wait_for("the name of the service", |_| named("web").contains(six.as_str()));
    for pod in &pods {
        let ip = &texts(&pod["status"]["podIPs"], "ip")[1];
        world.wait_for("the names of its pods", |_| named("six").contains(ip));
    }

    // Hosts outside the cluster see the machine's address as the source.
    for (machine, host) in world.machines.iter().enumerate() {
        host.must(&format!("ip addr add fd99::{}/64 dev eth0 nodad", machine + 1));
    }
    let site = world.dir().join("outside");
    std::fs::create_dir(&site).expect("a directory");
    std::fs::write(site.join("index.html"), "outside\n").expect("written");
    world
        .outside(&format!("ip addr add fd99::99/64 dev br0 nodad && busybox httpd -p [::]:8099 -h {}", site.display()));
    for machine in ["h1", "h2"] {
        world.wait_for("an answer from outside", |world| get(world, machine, "[fd99::99]:8099") == "outside\n");
    }

    // The kernel has added a route for the machine's own IPv6 address. A restarted agent must not treat it as a
    // conflict.
    world.machines[1].must("pkill -KILL -f '[a]gent --name h2'");
    let _ = world.running[1].wait();
    // Meanwhile the data plane answers the machine's own queries, such as those of host-network pods.
    world.wait_for("the end of the node's own DNS rules", |world| {
        !world.machines[1].must("nft list tables").contains("phalanx-names")
    });
    let found = world.machines[1].must("busybox nslookup -type=a web.default.svc.cluster.local 10.61.0.10");
    assert!(found.contains(four.as_str()), "{found}");
    world.start(1, "agent", None);
    let log = world.log(1);
    assert!(!log.contains("plain processes"), "{log}");

    let checked = String::from_utf8_lossy(&world.run(0, &["check"]).stdout).into_owned();
    let suggested = checked.split('\'').find(|text| text.contains("same-namespace")).expect(&checked);

    // A NetworkPolicy blocks both address families.
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "alone"},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress"]},
    });
    world.apply(&policy.to_string());
    let ips = texts(&pods[1]["status"]["podIPs"], "ip");
    for host in [format!("{}:8080", ips[0]), format!("[{}]:8080", ips[1])] {
        world.wait_for(&format!("silence of {host}"), |world| get(world, "h1", &host).is_empty());
    }

    // It also blocks the Ingress of the other node, until the policy that `check` suggests admits it.
    let rule = |service: &str| {
        let backend = json!({"service": {"name": service, "port": {"number": 80}}});
        json!({"host": format!("{service}.test"), "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}})
    };
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "shop"},
        "spec": {"rules": [rule("web"), rule("six")]},
    });
    world.apply(&ingress.to_string());
    let why = |world: &World| String::from_utf8_lossy(&world.run(0, &["why", "ingress/shop"]).stdout).into_owned();
    world.wait_for("the policy as the cause", |world| why(world).contains("the NetworkPolicy alone allows no traffic"));
    world.apply(suggested);
    assert!(!why(&world).contains("NetworkPolicy"), "{}", why(&world));

    // IPv4 takes a plain route, and IPv6 the tunnel.
    for pod in &pods {
        let name = pod["metadata"]["name"].as_str().expect("a name");
        let other = &world.machines[usize::from(pod["spec"]["nodeName"] == "h1")];
        for (host, ip) in ["web.test", "six.test"].into_iter().zip(texts(&pod["status"]["podIPs"], "ip")) {
            let ask = format!("curl -s -m 3 -H 'Host: {host}' http://{}/", other.address);
            world.wait_for(&format!("{name} at {host}"), |_| {
                String::from_utf8_lossy(&other.sh(&ask).stdout).contains(name)
            });

            let direct = std::net::SocketAddr::new(ip.parse().expect("an address"), 8080);
            let answer = other.sh(&format!("curl -s -m 0.3 'http://{direct}/'"));
            assert!(!answer.status.success(), "another process of the machine passes as the Ingress at {direct}");
        }
    }
}
