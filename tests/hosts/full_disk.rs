//! A server whose disk has no free block or inode.
use nix::sys::signal::Signal;

use super::{World, faults, web};

/// Lists the pods' phases from inside the machine, because only it sees the kubeconfig.
fn phases(world: &World) -> Option<String> {
    let output = world.run(0, &["get", "pods", "-o", "jsonpath={.items[*].status.phase}"]);
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[test]
fn a_server_starts_on_a_full_disk_deletes_a_pod_and_recovers() {
    let Some(mut world) = World::of(1) else { return };
    let dir = world.node_dir(0).display().to_string();
    world.machines[0].must(&format!("mkdir -p {dir} && mount -t tmpfs -o size=96m,nr_inodes=4000 tmpfs {dir}"));
    world.flags = ["--eviction-hard", "memory.available<1Mi"].map(str::to_owned).into();
    world.start_with(0, "server", None, &[]);
    world.load_busybox();
    world.apply(&web(1, "v1"));
    world.wait_for("the pod", |world| phases(world).as_deref() == Some("Running"));

    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        faults::stop(&mut world, &[0], signal);
        world.machines[0].sh(&format!(
            "cd {dir} && {{ cat /dev/zero >>fill; n=0; while true >fill-{signal}-$n; do n=$((n + 1)); done; }}"
        ));
        world.running[0] = world.launch(0, "server", None, &[]);
        world.wait_for("a read", |world| phases(world).as_deref() == Some("Running"));
    }

    world.phalanx(0, &["delete", "deployment", "web"]);
    world.wait_for("the pod's deletion", |world| phases(world).as_deref() == Some(""));

    world.machines[0].must(&format!("rm {dir}/fill*"));
    world.wait_for("a write", |world| world.run(0, &["create", "configmap", "new"]).status.success());
}
