//! Servers that hold their lease although they are slow, distant or no longer apply the log.
use std::time::Duration;

use serde_json::json;

use crate::hosts::agent_faults::Frozen;
use crate::hosts::faults::leader;
use crate::hosts::switch::Weather;
use crate::hosts::world::World;
use crate::hosts::{SERVICE, ready, web};

/// Whether the Service `kubernetes` has an endpoint on this machine.
fn is_listed(world: &World, asked: usize, machine: usize) -> bool {
    let endpoints =
        world.run(asked, &["get", "endpoints", "kubernetes", "-o", "jsonpath={.subsets[*].addresses[*].ip}"]);
    !endpoints.status.success() || String::from_utf8_lossy(&endpoints.stdout).contains(&world.machines[machine].address)
}

/// A kubectl command line that uses only the server on this machine.
fn kubectl(world: &World, machine: usize, args: &str) -> String {
    let config = world.node_dir(machine).join("kubeconfig");
    let cache = world.dir().join("cache");
    format!("kubectl --kubeconfig {} --cache-dir {} {args}", config.display(), cache.display())
}

fn readiness(world: &World, machine: usize) -> String {
    world.machines[machine].must(&format!("{} 2>&1 || true", kubectl(world, machine, "get --raw /readyz")))
}

#[test]
fn follower_with_a_frozen_disk_sends_its_clients_away_until_it_recovers() {
    const SICK: usize = 2;
    let Some(mut world) = World::with(&["mkfs.ext4", "fsfreeze", "kubectl"], 3) else { return };
    let dir = world.node_dir(SICK).display().to_string();
    world.machines[SICK].must(&format!(
        "set -e; mkfs.ext4 -q {dir}.img 400M; mkdir {dir}; mount -o loop {dir}.img {dir}; rmdir {dir}/lost+found"
    ));
    world.flags = ["--eviction-hard", "nodefs.available<1Mi"].map(str::to_owned).into();
    world.found(3);
    world.load_busybox();
    world.phalanx(0, &["cordon", "h3"]);
    world.apply(&web(1, "v1"));
    world.wait_for("the pod", |world| ready(world).len() == 1 && is_listed(world, 0, SICK));

    let output = world.dir().join("watch");
    let watch = kubectl(&world, SICK, "get --raw '/api/v1/namespaces?watch=1'");
    world.machines[SICK].must(&format!("({watch}; echo ENDED $?) > {} 2>&1 &", output.display()));
    let watched = || std::fs::read_to_string(&output).unwrap_or_default();
    world.wait_for("the first event", |_| watched().contains("ADDED"));

    let frozen = Frozen::new(&world, SICK);
    world.apply(SERVICE);
    world.wait_for("h3 out of the Service", |world| !is_listed(world, 0, SICK));
    world.wait_for("a clean end of the watch", |_| watched().contains("ENDED 0"));
    assert!(readiness(&world, SICK).contains("ServiceUnavailable"), "{}", readiness(&world, SICK));
    world.wait_for("the warning", |world| {
        let status = String::from_utf8_lossy(&world.run(0, &["status"]).stdout).into_owned();
        status.contains("h3 sends its clients to other servers: its disk hangs or fails")
    });

    // The node on h3 prefers its own server's feed, which cannot get this far.
    let item = |n| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("m{n}")}});
    world
        .apply(&json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter((0..1_200).map(item))}).to_string());
    world.apply(&SERVICE.replace("name: web", "name: late"));
    let address = world.phalanx(0, &["get", "service", "late", "-o", "jsonpath={.spec.clusterIP}"]);
    let request = format!("curl -sf -m 1 http://{address}/");
    world.wait_for("the new Service on h3", |world| world.machines[SICK].sh(&request).status.success());

    drop(frozen);
    world.wait_for("the recovery", |world| readiness(world, SICK) == "ok" && is_listed(world, 0, SICK));
}

#[test]
fn servers_400_ms_apart_form_a_cluster_and_run_pods() {
    let Some(mut world) = World::under(Weather::default(), 1, 3) else { return };
    if crate::hosts::world::kubectl(&world).is_none() {
        return;
    }
    world.start(0, "server", None);
    let token = world.phalanx(0, &["token", "create", "--role", "server"]);
    world.start(1, "server", Some(token.trim()));

    world.weather(Weather { delay: Duration::from_millis(200), ..Weather::default() });
    world.start(2, "server", Some(token.trim()));
    world.load_busybox();
    world.apply(&web(2, "v1"));
    world.wait_for("the pods", |world| ready(world).len() == 2);

    leader(&world);
    for machine in 0..3 {
        world.wait_for("a ready server", |world| readiness(world, machine) == "ok" && is_listed(world, 0, machine));
    }
}
