//! Two clusters on one machine must be isolated, and stopping one must not affect the other.
use std::path::PathBuf;

use serde_json::Value;

use super::world::{World, condition};
use super::{SERVICE, client, web};
use crate::ask::Asker;

/// One of the clusters.
struct Cluster<'a> {
    world: &'a World,
    dir: PathBuf,
    asker: Asker,
}

impl Cluster<'_> {
    fn phalanx(&self, args: &[&str]) -> String {
        let output = self.world.run_in(0, &self.dir, args);
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn ready(&self) -> Vec<Value> {
        let pods = self.asker.list("pods").unwrap_or_default();
        pods.into_iter().filter(|pod| condition(pod, "Ready")).collect()
    }

    /// Sends a request to the Service from the client pod, and returns the response.
    fn ask(&self) -> String {
        let service = self.phalanx(&["get", "services", "web", "-o", "json"]);
        let service: Value = serde_json::from_str(&service).expect("JSON");
        let url = format!("http://{}/", service["spec"]["clusterIP"].as_str().expect("an address"));
        let output =
            self.world.run_in(0, &self.dir, &["exec", "client", "--", "/usr/bin/curl", "-s", "-m", "10", &url]);
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

/// Checks a cluster without explicit ranges when all candidate ranges are in use.
fn check_reports_why_pods_are_not_isolated(cluster: &Cluster<'_>) {
    let machine = &cluster.world.machines[0];
    let routes = |verb: &str| {
        machine.must(&format!("for n in $(seq 96 16 192); do ip route {verb} 10.$n.0.0/16 dev eth0; done"))
    };
    routes("add");
    let wanted = "pods with images cannot run on n1: 10.96.0.0/12 is the service range, but this machine has a route to 10.96.0.0/16";
    let up = |more: &[&str]| {
        let started = cluster.world.run_in(0, &cluster.dir, &[&["up", "--detach", "--nodes", "1"][..], more].concat());
        let stderr = String::from_utf8_lossy(&started.stderr).into_owned();
        assert!(started.status.success(), "{stderr}");
        let reported = [stderr, cluster.phalanx(&["status"])].map(|text| text.contains(wanted));
        cluster.phalanx(&["down"]);
        reported
    };
    assert_eq!(up(&[]), [true; 2]);
    assert_eq!(up(&["--runtime", "process"]), [false; 2], "no warning if plain processes were requested");
    routes("del");
}

/// Checks a cluster without explicit ranges when another cluster has the default ones.
fn check_gets_free_ranges_and_keeps_them(cluster: &Cluster<'_>) {
    let up = ["up", "--detach", "--nodes", "1"];
    cluster.phalanx(&up);
    cluster.world.wait_for("isolated pods in a range of their own", |_| {
        let nodes = cluster.asker.list("nodes").unwrap_or_default();
        nodes.iter().any(|node| condition(node, "PodsIsolated") && node["spec"]["podCIDR"] == "10.240.1.0/24")
    });
    cluster.phalanx(&["down"]);
    let with = |pods| [&up[..], &["--pod-cidr", pods, "--service-cidr", "10.112.0.0/12"]].concat();
    let refused = cluster.world.run_in(0, &cluster.dir, &with("10.244.0.0/14"));
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && stderr.contains("cannot be changed; omit --pod-cidr"), "{stderr}");
    cluster.phalanx(&with("10.240.0.0/14"));
    cluster.phalanx(&["down"]);
}

#[test]
fn two_clusters_with_ranges_of_their_own_share_a_machine() {
    let Some(world) = World::of(1) else { return };
    let cluster = |name: &str| {
        let dir = world.dir().join(name);
        Cluster { world: &world, asker: world.machines[0].asker_of(&dir), dir }
    };
    let (one, two, three, four) = (cluster("one"), cluster("two"), cluster("three"), cluster("four"));
    check_reports_why_pods_are_not_isolated(&cluster("plain"));
    // A wider route takes no range.
    world.machines[0].must("ip route add 10.0.0.0/8 dev eth0");
    let up = ["up", "--detach", "--runtime", "oci", "--nodes", "2", "--servers", "1"];
    // The next cluster gets the same ranges, because this one is not running.
    let stopped = cluster("stopped");
    stopped.phalanx(&up);
    stopped.phalanx(&["down"]);
    one.phalanx(&up);
    let with = |pods, services| [&up[..], &["--pod-cidr", pods, "--service-cidr", services]].concat();
    two.phalanx(&with("10.50.0.0/16", "10.51.0.0/16"));
    // Ranges that overlap the second cluster's pod range and the machine's own network.
    for (ranges, expected) in [
        (("10.50.64.0/20", "10.52.0.0/16"), "another cluster on this machine has 10.50.0.0/16"),
        (("10.53.0.0/16", "10.20.0.0/16"), "this machine has a route to 10.20.0.0/24"),
    ] {
        let refused = world.run_in(0, &three.dir, &with(ranges.0, ranges.1));
        let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
        let errors: Vec<&str> = stderr.lines().filter(|line| line.starts_with("error: ")).collect();
        assert!(errors.len() == 1 && errors[0].contains(expected), "{stderr}");
    }
    check_gets_free_ranges_and_keeps_them(&four);
    // The address that the first pod of the first node would get is taken, so the pod gets another.
    world.machines[0].must("ip address add 10.244.1.1/32 dev lo");

    let layout = world.dir().join("busybox");
    let layout = layout.to_str().expect("UTF-8");
    one.phalanx(&["image", "build-layout", layout]);
    let both = [(&one, "v-one", "10.244."), (&two, "v-two", "10.50.")];
    for (cluster, version, _) in both {
        cluster.phalanx(&["image", "load", layout]);
        for manifest in [&web(2, version), SERVICE, &client("client", "n1")] {
            let file = cluster.dir.join("manifest.yaml");
            std::fs::write(&file, manifest).expect("written");
            cluster.phalanx(&["apply", "-f", file.to_str().expect("UTF-8")]);
        }
    }
    for (cluster, version, range) in both {
        let mut pods = Vec::new();
        world.wait_for("all pods ready", |_| {
            pods = cluster.ready();
            pods.len() == 3
        });
        for pod in pods {
            let address = pod["status"]["podIP"].as_str().expect("an address");
            assert!(address.starts_with(range) && address != "10.244.1.1", "{pod:#}");
        }
        world.wait_for("a response from this cluster's Service", |_| cluster.ask().starts_with(version));
    }
    assert!(one.ask().starts_with("v-one"));
    stopped.phalanx(&["down"]);
    assert!(one.ask().starts_with("v-one"), "stopping a cluster with the same node names broke the pod network");
    // A copy of the directory has no running nodes, but refers to resources that the original cluster is using.
    let copied = cluster("copied");
    let (from, to) = (one.dir.display(), copied.dir.display());
    let files = "cluster.json nodes/*/node.json nodes/*/agent/cgroup";
    world.machines[0].must(&format!("mkdir {to}; cd {from}; cp --parents {files} {to}"));
    copied.phalanx(&["down"]);
    assert!(one.ask().starts_with("v-one"), "stopping a copy of the directory broke the pod network");
    let routes = || world.machines[0].must("ip route show");
    assert!(routes().contains("10.50.") && routes().contains("10.244."));

    two.phalanx(&["down"]);
    assert!(!routes().contains("10.50."), "{}", routes());
    assert!(one.ask().starts_with("v-one"));
    one.phalanx(&["down"]);
}
