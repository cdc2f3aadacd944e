//! LoadBalancer Services, with an external client on the same network, when the machine that holds the address dies.
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::hosts::faults::{freeze, stop};
use crate::hosts::world::{World, condition};
use crate::hosts::{ready, web};

pub const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80, targetPort: http}]}
";

/// Returns the machines whose interface has `address`.
pub fn holders(world: &World, address: &str) -> Vec<usize> {
    let has = |machine: &usize| {
        let shown = world.machines[*machine].sh("ip -4 -o addr show dev eth0");
        String::from_utf8_lossy(&shown.stdout).contains(&format!(" {address}/32 "))
    };
    (0..world.machines.len()).filter(has).collect()
}

#[test]
fn load_balancer_address_fails_over_when_its_node_dies() {
    let Some(mut world) = World::of(3) else { return };
    world.found_with(3, &["--load-balancer-addresses", "10.20.0.240/30"]);
    world.outside("ip addr add 10.20.0.200/24 dev br0");
    world.load_busybox();
    world.apply(&web(4, "v1"));
    world.apply(SERVICE);
    world.wait_for("four pods ready", |world| ready(world).len() == 4);
    let address = |world: &World| {
        let services = world.list("services");
        let web = services.iter().find(|service| service["metadata"]["name"] == "web").cloned().unwrap_or(Value::Null);
        web["status"]["loadBalancer"]["ingress"][0]["ip"].as_str().map(str::to_owned)
    };
    world.wait_for("an address", |world| address(world).is_some());
    let address = address(&world).expect("found");
    assert!(address.starts_with("10.20.0.24"), "{address} is none of the operator's");
    let answers =
        |world: &World| world.outside(&format!("curl -s -m 1 http://{address}/ || true")).starts_with("v1 web-");
    world.wait_for("an answer", answers);
    // Under load a node may seem lost briefly, which moves its address.
    let mut before = Vec::new();
    world.wait_for("exactly one machine that answers", |world| {
        before = holders(world, &address);
        before.len() == 1
    });

    world.machines[before[0]].kill();
    world.wait_for("an answer of another machine", answers);
    world.wait_for("exactly one other machine that answers", |world| {
        let after = holders(world, &address);
        after.len() == 1 && after != before
    });
}

#[test]
fn load_balancer_address_is_held_by_node_on_its_subnet() {
    let Some(mut world) = World::of(2) else { return };
    // Give each machine its own network, so that a random choice of node would sometimes pick the wrong one.
    for (machine, net) in world.machines.iter().zip([21, 22]) {
        machine.must(&format!("ip addr add 10.{net}.0.1/24 dev eth0"));
    }
    world.found_with(1, &["--load-balancer-addresses", "10.21.0.240/31,10.22.0.240/31"]);
    for number in 1..=4 {
        world.apply(&SERVICE.replace("name: web", &format!("name: web-{number}")));
    }
    world.wait_for("answers of who is on the network", |world| {
        [(0, 21), (1, 22)].into_iter().all(|(machine, net)| {
            [240, 241].into_iter().all(|last| holders(world, &format!("10.{net}.0.{last}")) == [machine])
        })
    });
}

#[test]
fn load_balancer_address_stays_on_a_stopped_node_until_its_machine_is_silent() {
    let Some(mut world) = World::of(2) else { return };
    let address = "10.21.0.240";
    world.machines[1].must("ip addr add 10.21.0.2/24 dev eth0");
    world.found_with(1, &["--load-balancer-addresses", "10.21.0.240/32"]);
    world.apply(SERVICE);
    world.wait_for("the agent to hold it", |world| holders(world, address) == [1]);
    world.machines[0].must("ip addr add 10.21.0.1/24 dev eth0");

    let stall = freeze(&world, 1);
    let is_suspect = |world: &World| world.list("nodes").iter().any(|node| condition(node, "phalanx.dev/Suspect"));
    let before = world.list("services");
    world.wait_for("a suspicion", is_suspect);
    drop(stall);
    world.wait_for("the return", |world| !is_suspect(world));
    assert_eq!(world.list("services"), before);

    stop(&mut world, &[1], Signal::SIGTERM);
    assert_eq!(holders(&world, address), [1]);

    world.cable(1, false);
    world.wait_for("the server to hold it", |world| holders(world, address).contains(&0));
}
