//! Nodes that are low on memory. The limits are files in a machine's own mount namespace, so the kernel kills nothing.
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use super::{World, condition};

/// Makes the machine report this much memory.
fn set_memory(world: &World, machine: usize, kibibytes: u64) {
    let file = world.dir().join(format!("meminfo-{kibibytes}"));
    std::fs::write(&file, format!("MemTotal: {kibibytes} kB\nMemAvailable: 9000000 kB\n")).expect("written");
    world.machines[machine].must(&format!("mount --bind {} /proc/meminfo", file.display()));
}

fn status(world: &World) -> String {
    String::from_utf8_lossy(&world.run(0, &["status"]).stdout).into_owned()
}

#[test]
fn a_server_low_on_memory_rejects_growth_and_can_be_repaired_after_dying() {
    let Some(mut world) = World::of(1) else { return };
    world.found(1);
    let data = json!({"value": "x".repeat(200_000)});
    for name in ["a", "b"] {
        world.apply(
            &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}).to_string(),
        );
    }
    world.phalanx(0, &["create", "deployment", "web", "--image", "none", "--replicas", "0"]);
    let large = json!({"spec": {"template": {"metadata": {"annotations": {"large": "x".repeat(20_000)}}, "spec": {"nodeSelector": {"pool": "none"}}}}});
    world.phalanx(0, &["patch", "deployment", "web", "-p", &large.to_string()]);
    let sets = |world: &World| world.list("replicasets.apps");
    world.wait_for("the ReplicaSet", |world| json!(sets(world)).to_string().contains("pool"));

    // Users and controllers are rejected, but scaling is not.
    set_memory(&world, 0, 12 << 10);
    world.wait_for("the warning", |world| status(world).contains("LowMemory"));
    let literal = format!("--from-literal=value={}", "x".repeat(20_000));
    let rejected = world.run(0, &["create", "configmap", "c", &literal]);
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("h1 is low on memory"), "{rejected:?}");
    world.phalanx(0, &["scale", "deployment", "web", "--replicas", "3"]);
    world.wait_for("the controller's report", |world| sets(world).iter().any(|set| condition(set, "ReplicaFailure")));

    let marker = world.node_dir(0).join("low-memory.json");
    for deaths in 1..=2 {
        let is_counted = |text: String| text.contains(&format!("\"deaths\":{deaths}"));
        world.wait_for("the marker", |_| std::fs::read_to_string(&marker).is_ok_and(is_counted));
        let mut server = world.running.pop().expect("it runs");
        let pid = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", server.id())).expect("a child");
        kill(Pid::from_raw(pid.trim().parse().expect("one child")), Signal::SIGKILL).expect("killed");
        server.wait().expect("it exits");
        world.start(0, "server", None);
    }
    world.wait_for("the pause", |world| status(world).contains("paused its scheduler and controllers"));
    assert!(!status(&world).contains("nothing can be written"));

    world.phalanx(0, &["scale", "deployment", "web", "--replicas", "1"]);
    world.phalanx(0, &["delete", "configmap", "a", "b"]);
    world.wait_for("the controllers resume", |world| world.list("pods").len() == 1);
}

#[test]
fn the_leader_rejects_growth_that_would_kill_its_quorum() {
    let Some(mut world) = World::of(3) else { return };
    world.found(3);
    set_memory(&world, 1, 1 << 10);
    set_memory(&world, 2, 1 << 10);

    let literal = format!("--from-literal=value={}", "x".repeat(20_000));
    let mut number = 0;
    world.wait_for("a rejection", |world| {
        number += 1;
        let said = world.run(0, &["create", "configmap", &format!("c{number}"), &literal]).stderr;
        String::from_utf8_lossy(&said).contains("is low on memory")
    });
}

#[test]
fn a_node_in_a_container_reports_pressure_at_the_containers_limit() {
    let Some(mut world) = World::of(1) else { return };
    world.found(1);
    world.machines[0].must(
        "mount -t tmpfs none /sys/fs/cgroup && cd /sys/fs/cgroup &&
         echo anon 490000000 > memory.stat && echo 500000000 > memory.max",
    );
    world.wait_for("pressure", |world| world.list("nodes").iter().any(|node| condition(node, "MemoryPressure")));

    assert!(status(&world).contains("h1: low on memory"));
    assert!(!world.run(0, &["status"]).status.success());
}
