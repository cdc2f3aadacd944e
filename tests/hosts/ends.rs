//! Stopping an `up` cluster must clean up the host network, even if its nodes crashed or never started.
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::Stdio;

use super::world::{PHALANX, World};

const UP: [&str; 6] = ["up", "--detach", "--runtime", "oci", "--nodes", "2"];

/// Returns the network state that nodes create even without pods: routes, addresses and nftables tables.
fn network(world: &World) -> String {
    world.machines[0].must("ip route show table all proto 80; ip -o -4 address show dev lo; nft list tables")
}

#[test]
fn network_is_cleaned_up_after_crashed_nodes() {
    let Some(world) = World::with(&["nft"], 1) else { return };
    let (machine, dir) = (&world.machines[0], world.dir().join("cluster"));
    let before = network(&world);
    let is_clean_after = |what: &str| {
        world.wait_until_gone(&format!("as before after {what}"), |world| {
            let now = network(world);
            if now == before { String::new() } else { now }
        });
    };
    let must = |args: &[&str]| {
        let output = world.run_in(0, &dir, args);
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    };

    let enter = machine.network();
    let taken = std::thread::spawn(move || {
        enter();
        TcpListener::bind("127.0.0.1:10251").expect("a port")
    });
    let taken = taken.join().expect("no panic");
    let failed = world.run_in(0, &dir, &[&UP[..], &["--kubelet-port", "10250"]].concat());
    let said = String::from_utf8_lossy(&failed.stderr);
    assert!(said.contains("node n2 did not start: "), "{said}");
    is_clean_after("a start that failed");
    drop(taken);

    let mut up = machine.command(PHALANX);
    up.args(["up", "--runtime", "oci", "--nodes", "2", "--dir"]).arg(world.dir().join("interrupted"));
    let mut up = up.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it runs");
    let mut said = BufReader::new(up.stderr.take().expect("piped")).lines();
    assert!(said.any(|line| line.is_ok_and(|line| line.contains("n1: ready"))), "it ended before");
    machine.must("kill $(pgrep -f '[u]p --runtime oci')");
    up.wait().expect("it ends");
    is_clean_after("a start that was interrupted");

    must(&UP);
    machine.must(&format!("rm {}/nodes/*/admin.sock", dir.display()));
    must(&["down"]);
    is_clean_after("the end of nodes that nobody could ask");

    must(&UP);
    machine.must(&format!(
        "cd {}/nodes; for pid in $(grep -ho '\"pid\": [0-9]*' */run.json | cut -d ' ' -f 2); do \
         kill -KILL $pid; while kill -0 $pid 2> /dev/null; do :; done; done",
        dir.display()
    ));
    must(&["up", "--detach", "--runtime", "process"]);
    must(&["down"]);
    is_clean_after("the end of nodes that isolate their pods no longer");
}
