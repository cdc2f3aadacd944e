//! A cluster of the last release's binary is upgraded and rolled back, node by node, while it serves requests.
use std::collections::BTreeSet;

use super::data_plane::ingress;
use super::world::{PHALANX, World};
use super::{Callers, Page, SERVICE, faults, ready, web};

const MACHINES: usize = 5;
const SERVERS: usize = 3;
const REPLICAS: usize = 5;
const AGENT: usize = MACHINES - 1;

#[test]
#[ignore = "release-check upgrade"]
fn the_last_release_is_upgraded_and_rolled_back_without_a_failed_request_or_a_restart() {
    let Some(mut world) = World::of(MACHINES) else { return };
    world.program = faults::released("phalanx");
    world.found(SERVERS);
    world.load_busybox();
    world.apply(&[SERVICE.to_owned(), web(REPLICAS as u32, "v1"), ingress(80)].join("\n---\n"));

    let original = containers(&world);
    let callers = start_callers(&world);
    let mut written = Vec::new();

    for is_rollback in [false, true] {
        let mut order = faults::upgrade_order(&world, SERVERS);
        if is_rollback {
            order.reverse();
        }
        world.program = if is_rollback { faults::released("phalanx") } else { PHALANX.into() };

        for (machine, role) in order {
            faults::restart(&mut world, machine, role);
            world.wait_for_nodes();
            for process in [role, "data-plane"] {
                let check =
                    format!("test /proc/$(pgrep -f '[p]halanx {process}')/exe -ef '{}'", world.program.display());
                world.wait_for(&check, |world| world.machines[machine].sh(&check).status.success());
            }

            let name = format!("step-{}", written.len());
            world.phalanx(0, &["create", "configmap", &name]);
            runs_a_new_pod_everywhere(&world, &name);
            assert_eq!(containers(&world), original, "after {name}");
            written.push(name);
        }
    }

    for name in written {
        world.phalanx(0, &["get", "configmap", &name]);
    }
    for (path, callers) in callers {
        let (asked, failed) = callers.finish(&world, 100);
        assert!(failed.is_empty(), "{} of {asked} requests to {path} failed: {failed:?}", failed.len());
        println!("none of {asked} requests to {path} failed");
    }
}

fn start_callers(world: &World) -> [(&'static str, Callers); 3] {
    let cluster_ip = world.phalanx(0, &["get", "service", "web", "-o", "jsonpath={.spec.clusterIP}"]);
    let paths = [
        ("the Service", cluster_ip.trim()),
        ("a server's Ingress", &world.machines[0].address),
        ("an agent's Ingress", &world.machines[AGENT].address),
    ];

    paths.map(|(path, address)| {
        let request = format!("curl -sf -m 5 http://{address}/");
        world.wait_for(path, |world| world.machines[AGENT].sh(&request).status.success());
        (path, Callers::start(world, AGENT, &Page::at(address)))
    })
}

/// Waits until exactly the replicas are Ready, and returns values that change when one of their containers restarts.
fn containers(world: &World) -> BTreeSet<String> {
    let mut pods = Vec::new();
    world.wait_for("all replicas, and no other pod", |world| {
        pods = ready(world);
        pods.len() == REPLICAS && world.list("pods").len() == REPLICAS
    });

    let statuses = pods.iter().map(|pod| &pod["status"]["containerStatuses"][0]);
    statuses.map(|status| format!("{} {}", status["containerID"], status["restartCount"])).collect()
}

/// Adds a pod on every node to the Service and removes it, which uses the sessions and the feed between the versions.
fn runs_a_new_pod_everywhere(world: &World, name: &str) {
    let mut deployment: serde_json::Value = serde_json::from_str(&web(1, "v2")).unwrap();
    let mut template = deployment["spec"]["template"].take();
    template["metadata"]["labels"]["step"] = name.into();
    let set = serde_json::json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"step": name}}, "template": template}});

    world.apply(&set.to_string());
    world.wait_for("a new pod on every node", |world| ready(world).len() == REPLICAS + MACHINES);
    for machine in &world.machines {
        let request = format!("curl -sf -m 5 http://{}/", machine.address);
        world.wait_for("a new pod's answer", |_| {
            machine.sh(&request).stdout.starts_with(format!("v2 {name}").as_bytes())
        });
    }

    world.phalanx(0, &["delete", "daemonset", name]);
}
