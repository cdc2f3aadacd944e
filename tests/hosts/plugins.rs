//! Pod networking with the standard CNI plugins: a bridge on each machine, addresses from the node's range, and host
//! ports.
use std::path::{Path, PathBuf};

use phalanx_test_support::skip;
use serde_json::{Value, json};

use super::world::World;
use super::{SERVICE, client, ends_at_once, ready, web};

/// Where Debian installs the plugins.
const PLUGINS: &str = "/usr/lib/cni";

/// Writes the CNI configuration of one machine and returns its directory.
fn configure(world: &World, machine: &str) -> PathBuf {
    let dir = world.dir().join(format!("{machine}-networks"));
    std::fs::create_dir_all(&dir).expect("a directory");
    let addresses = json!({
        "type": "host-local", "dataDir": leases(world, machine),
        "ranges": [[{"subnet": "usePodCidr"}]], "routes": [{"dst": "0.0.0.0/0"}],
    });
    let list = json!({"cniVersion": "1.0.0", "name": "pods", "plugins": [
        {"type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true, "ipam": addresses},
        {"type": "portmap", "capabilities": {"portMappings": true}},
    ]});
    std::fs::write(dir.join("10-pods.conflist"), list.to_string()).expect("written");
    dir
}

fn leases(world: &World, machine: &str) -> PathBuf {
    world.dir().join(format!("{machine}-leases"))
}

/// Returns the number of allocated addresses on a machine.
fn taken(leases: &Path) -> usize {
    let files = std::fs::read_dir(leases.join("pods")).into_iter().flatten().flatten();
    files.filter(|file| file.file_name().to_string_lossy().starts_with("10.")).count()
}

#[test]
fn cni_plugins_create_pod_interfaces() {
    if !Path::new(PLUGINS).join("bridge").exists() {
        return skip("the plugins of the package containernetworking-plugins");
    }
    let Some(mut world) = World::of(2) else { return };
    // A bridge left by an earlier cluster.
    world.machines[0].must("ip link add cni0 address 02:00:00:00:00:01 type bridge");
    world.machines[0].must("ip address add 10.244.1.1/24 dev cni0 && ip link set cni0 up");
    let mut token = None;
    for (machine, role) in ["server", "agent"].into_iter().enumerate() {
        let networks = configure(&world, &format!("h{}", machine + 1));
        let flags = ["--cni", networks.to_str().expect("UTF-8"), "--cni-plugins", PLUGINS];
        world.start_with(machine, role, token.as_deref(), &flags);
        token = Some(world.phalanx(0, &["token", "create", "--role", "agent"]).trim().to_owned());
    }
    world.wait_for_nodes();
    world.load_busybox();
    world.apply(&web(4, "v1"));
    world.apply(SERVICE);
    world.wait_for("two pods on each machine", |world| {
        let pods = ready(world);
        pods.len() == 4 && pods.iter().filter(|pod| pod["spec"]["nodeName"] == "h1").count() == 2
    });
    let ranges: Vec<(Value, String)> = world
        .list("nodes")
        .iter()
        .map(|node| (node["metadata"]["name"].clone(), node["spec"]["podCIDR"].as_str().expect("a range").to_owned()))
        .collect();
    assert!(ranges.contains(&("h1".into(), "10.244.1.0/24".to_owned())), "its bridge takes no others: {ranges:?}");
    let services = world.list("services");
    let service = services.iter().find(|service| service["metadata"]["name"] == "web").expect("a service");
    let service = service["spec"]["clusterIP"].as_str().expect("an address");
    let pods = ready(&world);
    for pod in &pods {
        let ip = pod["status"]["podIP"].as_str().expect("an address");
        let (_, range) = ranges.iter().find(|(node, _)| *node == pod["spec"]["nodeName"]).expect("its node");
        assert_eq!(ip.rsplit_once('.').unwrap().0, range.rsplit_once('.').unwrap().0, "{ip} is of {range}");
        // The pod's files and environment contain its address.
        let name = pod["metadata"]["name"].as_str().expect("a name");
        assert!(world.phalanx(0, &["exec", name, "--", "cat", "/etc/hosts"]).contains(&format!("{ip}\t{name}")));
        world.wait_for("the service's name", |world| {
            let named = world.run(0, &["exec", name, "--", "nslookup", "web.default.svc.cluster.local"]);
            String::from_utf8_lossy(&named.stdout).contains(service)
        });
    }
    // Reach all four pods, on the client's own bridge and on the other machine's.
    let ask = format!("/usr/bin/curl -s -f --fail-early -m 3 -H 'Connection: close' 'http://{service}/?[1-20]'");
    for machine in ["h1", "h2"] {
        world.apply(&client(machine, machine));
        world.wait_for("20 answers in a row", |world| {
            world.run(0, &["exec", machine, "--", "sh", "-c", &ask]).status.success()
        });
    }

    // A host port, provided by the second plugin.
    let command = ["sh", "-c", "mkdir /www; echo open on $IP > /www/index.html; exec httpd -f -p 8080 -h /www"];
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "open"},
        "spec": {"os": {"name": "linux"}, "nodeName": "h2", "terminationGracePeriodSeconds": 0, "containers": [{
            "lifecycle": ends_at_once(), "name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": command,
            "env": [{"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
            "ports": [{"containerPort": 8080, "hostPort": 8088}],
        }]},
    });
    world.apply(&pod.to_string());
    world.wait_for("an answer at the machine's port", |world| {
        let answer = world.machines[0].sh(&format!("curl -s -m 3 http://{}:8088/", world.machines[1].address));
        String::from_utf8_lossy(&answer.stdout).starts_with("open on 10.")
    });
    assert_eq!(taken(&leases(&world, "h2")), 4);

    // A capability that no plugin declares becomes a pod event.
    let limited = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "limited", "annotations": {"kubernetes.io/egress-bandwidth": "1M"}},
        "spec": {"nodeName": "h2", "terminationGracePeriodSeconds": 1, "containers": [
            {"name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sleep", "7001"]}]},
    });
    world.apply(&limited.to_string());
    world.wait_for("the reason as an event", |world| {
        let events = String::from_utf8_lossy(&world.run(0, &["events"]).stdout).into_owned();
        events.contains("no plugin of the network \"pods\" has the capability bandwidth")
    });

    // No policy could restrict a pod on this network.
    let direct = world.dir().join("h1-networks/05-direct.conf");
    std::fs::write(&direct, json!({"cniVersion": "1.0.0", "name": "direct", "type": "macvlan"}).to_string()).unwrap();
    world.apply("{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed}, spec: {}}");
    world.apply(&client("exposed", "h1"));
    world.wait_for("the refusal", |world| {
        world.phalanx(0, &["get", "pod", "exposed", "-o", "json"]).contains("closed cannot be enforced")
    });

    for object in
        ["networkpolicy/closed", "pod/exposed", "pod/open", "pod/limited", "pod/h1", "pod/h2", "deployment/web"]
    {
        let (kind, name) = object.split_once('/').expect("two parts");
        world.phalanx(0, &["delete", kind, name]);
    }
    world.wait_for("all addresses given back", |world| {
        world.list("pods").is_empty() && ["h1", "h2"].iter().all(|machine| taken(&leases(world, machine)) == 0)
    });

    // Check the cleanup after an agent that was killed and never restarts.
    world.apply(&client("left", "h2"));
    world.wait_for("a pod to be left", |world| ready(world).len() == 1);
    assert_eq!(taken(&leases(&world, "h2")), 1);
    world.machines[1].must(&format!(
        "pid=$(grep -o '\"pid\": [0-9]*' {}/run.json | cut -d ' ' -f 2); \
         kill -KILL $pid; while kill -0 $pid 2> /dev/null; do :; done",
        world.node_dir(1).display()
    ));
    world.phalanx(1, &["down"]);
    assert_eq!(taken(&leases(&world, "h2")), 0);
    let own = world.machines[1].must("ip -o -4 address show dev lo");
    assert!(!own.contains("169.254.1.1"), "where pods asked for names: {own}");
}
