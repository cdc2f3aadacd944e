//! A node that is uninstalled and started again keeps the defaults of the version that created it.
use nix::sys::signal::Signal;

use super::data_plane::ingress;
use super::faults;
use super::world::{PHALANX, World};

/// A single server from before `--listen 0.0.0.0` opened the Ingress on every address.
const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/4/cluster.tar.xz");
/// An address of the machine, but not that of its node.
const OTHER_ADDRESS: &str = "198.51.100.7";
/// Hides the host's own installation from `uninstall`, and replaces systemd.
const EMPTY_SYSTEM: &str = "for dir in /etc /run /var/lib /var/log; do mount -t tmpfs tmpfs $dir; done
    mkdir -p /etc/systemd/system /run/systemd/system /run/bin
    ln -s /bin/true /run/bin/systemctl
    PATH=/run/bin:$PATH";

#[test]
fn a_reinstalled_old_node_keeps_its_ingress_off_other_addresses() {
    let Some(mut world) = World::with(&["xz"], 1) else { return };
    world.machines[0].name = "n1".to_owned();
    let dir = world.dir().display();
    world.machines[0]
        .must(&format!("tar -xf '{ARCHIVE}' -C '{dir}' --no-same-owner --strip-components=2 cluster/nodes/n1"));

    assert_through_a_reinstall(world, false);
}

#[test]
fn a_reinstalled_new_node_keeps_its_ingress_on_every_address() {
    let Some(world) = World::of(1) else { return };

    assert_through_a_reinstall(world, true);
}

fn assert_through_a_reinstall(mut world: World, is_open: bool) {
    world.machines[0]
        .must(&format!("ip address add {OTHER_ADDRESS}/32 dev eth0; ip route add default via 10.20.0.254"));
    serve(&mut world);
    assert_eq!(answers(&world, OTHER_ADDRESS), is_open, "before the reinstall");

    uninstall(&mut world);
    world.wait_for("the end of the Ingress", |world| !answers(world, &world.machines[0].address));

    serve(&mut world);
    assert_eq!(answers(&world, OTHER_ADDRESS), is_open, "after the reinstall");
}

fn serve(world: &mut World) {
    // With this runtime, the Service `kubernetes` takes port 443 of a loopback address.
    let flags = ["--listen", "0.0.0.0:0", "--runtime", "process", "--ingress-ports", "9080,9443"];
    world.start_alone(0, "server", None, &flags);

    world.apply(&ingress(80));
    world.wait_for("the Ingress", |world| answers(world, &world.machines[0].address));
}

fn uninstall(world: &mut World) {
    faults::stop(world, &[0], Signal::SIGTERM);
    world.running.clear();

    // The binary may be below a directory that gets hidden.
    let dir = world.node_dir(0);
    let script =
        format!("exec 3<'{PHALANX}'\n{EMPTY_SYSTEM}\n/proc/self/fd/3 uninstall --yes --dir '{}'", dir.display());
    let output = world.machines[0].command("unshare").args(["--mount", "sh", "-ec", &script]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("Phalanx is uninstalled"), "{output:?}");
}

/// The Ingress has no backend, so any status counts.
fn answers(world: &World, address: &str) -> bool {
    world.machines[0].sh(&format!("curl -s -m 60 http://{address}:9080/")).status.success()
}
