//! Pods' connections to the Service `kubernetes` when a server falls silent.
use crate::hosts::faults::freeze;
use crate::hosts::world::World;
use crate::hosts::{client, ready};

/// Runs a script in the pod `client`.
pub(super) fn in_pod(world: &World, script: &str) -> String {
    let pod = "nsenter --net --target $(pgrep -f '^sleep 7001')";
    world.machines[0].must(&format!("cd {}; {pod} bash -c '{script}'", world.dir().display()))
}

/// Opens a TLS connection to h3 and makes one request. What is appended to the file `name` is sent too. `name.out` gets
/// the responses, and a last line when the connection has ended.
fn connect(world: &World, name: &str) {
    let connections = || world.machines[2].must("ss -Htn state established").lines().count();
    let before = connections();
    world.wait_for("a connection to h3", |world| {
        in_pod(world, &format!("rm -f {name} {name}.out"));
        request(world, name);
        let client = "openssl s_client -quiet -connect 10.96.0.1:443";
        in_pod(world, &format!("({client} < <(tail -f {name}); echo ENDED) > {name}.out 2>&1 &"));
        world.wait_for("a response", |world| responses(world, name) == 1 || has_ended(world, name));
        connections() > before
    });
}

fn request(world: &World, name: &str) {
    in_pod(world, &format!("printf \"GET /version HTTP/1.1\\r\\nHost: kubernetes\\r\\n\\r\\n\" >> {name}"));
}

pub(super) fn output(world: &World, name: &str) -> String {
    std::fs::read_to_string(world.dir().join(format!("{name}.out"))).unwrap_or_default()
}

fn responses(world: &World, name: &str) -> usize {
    output(world, name).matches("HTTP/1.1 ").count()
}

pub(super) fn has_ended(world: &World, name: &str) -> bool {
    output(world, name).contains("ENDED")
}

#[test]
fn idle_connections_to_a_silent_server_end_first_and_waiting_ones_later() {
    let Some(mut world) = World::with(&["openssl", "ss"], 3) else { return };
    world.found(3);
    world.load_busybox();
    world.apply(&client("client", "h1"));
    world.wait_for("the client", |world| ready(world).len() == 1);
    connect(&world, "idle");
    connect(&world, "busy");

    let frozen = freeze(&world, 2);
    world.wait_for("h3 out of the Service", |world| {
        !world.list("endpointslices.discovery.k8s.io").iter().any(|slice| slice.to_string().contains("10.20.0.3"))
    });
    request(&world, "busy");
    // Gives a wrong abort time to happen, and makes the other connection idle.
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert!(!has_ended(&world, "idle"), "the server's machine still responds");

    world.cable(2, false);
    world.wait_for("the end of the idle connection", |world| has_ended(world, "idle"));
    world.wait_for("the log line", |world| world.log(0).contains("ended=1"));

    world.wait_for("the end of the request", |world| has_ended(world, "busy"));
    world.wait_for("a separate, later abort", |world| world.log(0).matches("ended=1").count() == 2);
    drop(frozen);
}
