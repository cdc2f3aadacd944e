//! A frozen agent whose containers keep running.
use serde_json::Value;

use crate::hosts::faults::freeze;
use crate::hosts::world::World;
use crate::hosts::{SERVICE, ready, web};

/// The nodes of the endpoints that get the traffic of the Service `web`.
fn serving(world: &World) -> Vec<Value> {
    let slices = world.list("endpointslices.discovery.k8s.io");
    let endpoints = slices.iter().filter_map(|slice| slice["endpoints"].as_array()).flatten();
    let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true);
    ready.filter_map(|endpoint| endpoint.get("nodeName").cloned()).collect()
}

#[test]
fn a_pod_of_a_frozen_agent_keeps_its_traffic_until_it_stops_answering() {
    let Some(mut world) = World::of(2) else { return };
    world.found(1);
    world.load_busybox();
    world.phalanx(0, &["cordon", "h1"]);
    world.apply(&web(1, "v1"));
    world.phalanx(0, &["annotate", "deployment", "web", "phalanx.dev/extra-replica=true"]);
    world.apply(SERVICE);
    world.wait_for("the pod on the agent", |world| serving(world) == ["h2"]);
    world.phalanx(0, &["uncordon", "h1"]);

    let frozen = freeze(&world, 1);
    world.wait_for("an extra replica", |world| ready(world).iter().any(|pod| pod["spec"]["nodeName"] == "h1"));
    world.wait_for("the original answering", |world| {
        world.list("pods").iter().any(|pod| pod["status"].to_string().contains("PodAnswers"))
            && serving(world) == ["h2"]
    });
    assert!(world.phalanx(0, &["get", "node", "h2"]).contains("Suspect"));
    let why = String::from_utf8_lossy(&world.run(0, &["why", "node/h2"]).stdout).into_owned();
    assert!(why.contains("It is suspect"), "{why}");

    world.cable(1, false);
    world.wait_for("the traffic at the extra replica", |world| serving(world) == ["h1"]);

    world.cable(1, true);
    drop(frozen);
    world.wait_for("only the original", |world| world.list("pods").len() == 1 && serving(world) == ["h2"]);
}
