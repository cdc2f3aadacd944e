//! Traffic when a machine falls silent without closing a connection, and when it returns.
use serde_json::{Value, json};

use crate::hosts::api_connections::{has_ended, in_pod, output};
use crate::hosts::faults::{apart, declare_dead};
use crate::hosts::world::{World, condition};
use crate::hosts::{client, ready};

/// Starts a client on h1, and on h2 one replica each behind the Services `plain`, `patient` and `sole`.
fn start() -> Option<World> {
    let mut world = World::of(2)?;
    world.found(1);
    world.load_busybox();
    world.apply(&client("client", "h1"));
    world.phalanx(0, &["cordon", "h1"]);

    for (name, after, strategy) in [("plain", "1s", None), ("patient", "never", None), ("sole", "0s", Some("Recreate"))]
    {
        let container = json!({
            "name": "c", "image": "busybox", "imagePullPolicy": "Never",
            "command": ["sh", "-c", "nc -ll -p 8080 -e sh -c 'echo open; cat' & wait"],
            "readinessProbe": {"exec": {"command": ["sh", "-c", "netstat -ltn | grep -q 8080"]}, "periodSeconds": 1, "timeoutSeconds": 30, "failureThreshold": 1},
        });
        let labels = json!({"app": name});
        let template = json!({"metadata": {"labels": labels}, "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]}});
        let deployment = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
            "spec": {"selector": {"matchLabels": labels}, "strategy": {"type": strategy}, "template": template},
        });
        let service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": name, "annotations": {"phalanx.dev/reset-connections-after": after}},
            "spec": {"selector": labels, "ports": [{"port": 8080}]},
        });
        world.apply(&format!("{deployment}\n---\n{service}"));
    }

    world.wait_for("all pods", |world| ready(world).len() == 4);
    world.phalanx(0, &["uncordon", "h1"]);
    Some(world)
}

/// Opens a connection that only waits for data.
fn subscribe(world: &World, name: &str) {
    let address = world.phalanx(0, &["get", "service", name, "-o", "jsonpath={.spec.clusterIP}"]);
    let connect = format!("until exec 3</dev/tcp/{}/8080; do sleep 0.1; done", address.trim());
    in_pod(world, &format!("({connect}; cat <&3; echo ENDED) > {name}.out 2>&1 &"));
    world.wait_for("a connection", |world| output(world, name).contains("open"));
}

fn connections_end_with(proof: fn(&World)) {
    let Some(world) = start() else { return };
    for name in ["plain", "patient", "sole"] {
        subscribe(&world, name);
    }

    let _silence = apart(&world, &[1]);
    world.wait_for("the end of the replica's connection", |world| has_ended(world, "plain"));
    assert!(!has_ended(&world, "patient") && !has_ended(&world, "sole"));

    proof(&world);
    world.wait_for("the end of all", |world| has_ended(world, "patient") && has_ended(world, "sole"));
}

#[test]
fn suspicion_ends_connections_to_replicas_and_the_taint_ends_all() {
    connections_end_with(|world| declare_dead(world, 1));
}

#[test]
fn removing_a_node_ends_all_connections_to_it() {
    connections_end_with(|world| drop(world.phalanx(0, &["node", "remove", "h2", "--force"])));
}

#[test]
fn extra_replicas_stay_when_a_node_returns_with_broken_pods() {
    let Some(world) = start() else { return };
    let on = |node: &str| -> Vec<Value> {
        ready(&world).into_iter().filter(|pod| pod["spec"]["nodeName"] == node).collect()
    };
    let silence = apart(&world, &[1]);
    world.wait_for("two extra replicas", |_| on("h1").len() == 3);

    world.machines[1].must("kill -STOP $(pgrep -f '^sh -c nc -ll'); kill $(pgrep -f '^nc -ll')");
    let statuses =
        format!("grep -l ContainersNotReady {}/agent/pods/*.status.json | wc -l", world.node_dir(1).display());
    world.wait_for("failed probes", |world| world.machines[1].must(&statuses).trim() == "3");
    drop(silence);

    world.wait_for("the return", |world| {
        on("h2").is_empty() && !world.list("nodes").iter().any(|node| condition(node, "phalanx.dev/Suspect"))
    });
    assert_eq!(on("h1").len(), 3);
}
