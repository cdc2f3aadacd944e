//! Traffic when a machine falls silent without closing a connection, and when it returns.
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::hosts::api_connections::{has_ended, in_pod, output};
use crate::hosts::faults::{apart, between, configure, declare_dead, freeze, restart, start_again, stop};
use crate::hosts::world::{World, condition};
use crate::hosts::{client, ready};

/// Starts a client on h1, and on h2 one replica each behind the Services `plain`, `patient` and `sole`.
fn start() -> Option<World> {
    start_with(
        Some("true"),
        &[("plain", Some("1s"), None), ("patient", Some("never"), None), ("sole", Some("0s"), Some("Recreate"))],
    )
}

/// A workload's name, `reset-connections-after` and strategy.
type Workload<'a> = (&'a str, Option<&'a str>, Option<&'a str>);

fn start_with(extra: Option<&str>, workloads: &[Workload<'_>]) -> Option<World> {
    let mut world = World::of(2)?;
    world.found(1);
    deploy(&world, "h1", extra, workloads);
    Some(world)
}

/// Starts a client on h1 and the single replica `queue` on h2. The cordoned h3 makes a majority with h1.
fn start_single() -> Option<World> {
    let mut world = World::of(3)?;
    world.found(1);
    world.phalanx(0, &["cordon", "h3"]);
    deploy(&world, "h1", None, &[("queue", None, None)]);
    world
        .wait_for("the pod network", |world| world.list("nodes").iter().all(|node| condition(node, "PodNetworkReady")));
    Some(world)
}

/// Starts a client on `node`, and the workloads on another. `extra` is the value of `extra-replica`.
fn deploy(world: &World, node: &str, extra: Option<&str>, workloads: &[Workload<'_>]) {
    world.load_busybox();
    world.apply(&client("client", node));
    world.phalanx(0, &["cordon", node]);

    for (name, after, strategy) in workloads {
        let container = json!({
            "name": "c", "image": "busybox", "imagePullPolicy": "Never",
            "command": ["sh", "-c", "nc -ll -p 8080 -e sh -c 'echo open; cat' & wait"],
            "readinessProbe": {"exec": {"command": ["sh", "-c", "netstat -ltn | grep -q 8080"]}, "periodSeconds": 1, "timeoutSeconds": 30, "failureThreshold": 1},
        });
        let labels = json!({"app": name});
        let template = json!({"metadata": {"labels": labels}, "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]}});
        let deployment = json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": name, "annotations": extra.map(|extra| json!({"phalanx.dev/extra-replica": extra}))},
            "spec": {"selector": {"matchLabels": labels}, "strategy": {"type": strategy}, "template": template},
        });
        let service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": name, "annotations": after.map(|after| json!({"phalanx.dev/reset-connections-after": after}))},
            "spec": {"selector": labels, "ports": [{"port": 8080}]},
        });
        world.apply(&format!("{deployment}\n---\n{service}"));
    }

    world.wait_for("all pods", |world| ready(world).len() == 1 + workloads.len());
    world.phalanx(0, &["uncordon", node]);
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
fn connections_to_an_unplugged_local_node_end_as_after_a_power_loss() {
    let Some(world) = World::of(1) else { return };
    world.phalanx(0, &["up", "--detach", "--runtime", "oci", "--nodes", "2", "--servers", "1"]);
    deploy(&world, "n1", Some("true"), &[("pool", None, None), ("patient", Some("never"), None)]);
    subscribe(&world, "pool");
    subscribe(&world, "patient");

    world.phalanx(0, &["chaos", "unplug", "n2"]);

    world.wait_for("the end of the replica's connection", |world| has_ended(world, "pool"));
    assert!(!has_ended(&world, "patient"));
    world.phalanx(0, &["down", "--now"]);
}

/// The connections of the only server on a machine.
fn served_connections(world: &World, machine: usize) -> usize {
    let list = "nsenter --net --target $(pgrep -of '^nc -ll') ss -Htn state established";
    world.machines[machine].must(list).lines().count()
}

#[test]
fn a_reset_reaches_a_returning_machine_although_the_client_is_gone_and_its_node_has_restarted() {
    let Some(mut world) = start_with(Some("true"), &[("pool", None, None)]) else { return };
    subscribe(&world, "pool");

    world.machines[1].must(
        "nft 'add table ip cut; add chain ip cut in { type filter hook prerouting priority -400; policy drop; }'",
    );
    world.machines[1].must("nft 'add chain ip cut out { type filter hook postrouting priority 400; policy drop; }'");
    world.wait_for("the end of the client's side", |world| has_ended(world, "pool"));
    world.phalanx(0, &["delete", "pod", "client", "--now"]);
    restart(&mut world, 0, "server");
    assert_eq!(served_connections(&world, 1), 1);

    world.machines[1].must("nft delete table ip cut");
    world.wait_for("the end of the server's side", |world| served_connections(world, 1) == 0);
}

#[test]
fn proof_of_death_ends_the_connections_from_a_node() {
    let Some(world) = start_with(None, &[("db", None, Some("Recreate"))]) else { return };
    in_pod(&world, "busybox nc -ll -p 8080 -e cat >/dev/null 2>&1 &");
    let server = world.phalanx(0, &["get", "pod", "client", "-o", "jsonpath={.status.podIP}"]);
    let connect = format!("until exec 3</dev/tcp/{}/8080; do sleep 0.1; done; cat <&3", server.trim());
    for network in ["nsenter --net --target $(pgrep -of '^nc -ll')", ""] {
        world.machines[1].must(&format!("{network} bash -c '{connect}' >/dev/null 2>&1 &"));
    }
    let connections = |world: &World| in_pod(world, "ss -Htn state established").lines().count();
    world.wait_for("a connection from a pod, and one from the host's network", |world| connections(world) == 2);

    let _silence = apart(&world, &[1]);
    declare_dead(&world, 1);

    world.wait_for("the end of both", |world| connections(world) == 0);
}

#[test]
fn a_single_replica_outlives_its_agent_and_is_replaced_for_good_when_its_machine_is_silent() {
    let Some(mut world) = start_single() else { return };
    let nodes = |world: &World| {
        world.phalanx(0, &["get", "pods", "-l", "app=queue", "-o", "jsonpath={.items[*].spec.nodeName}"])
    };
    configure(&world, &json!({"replaceAfter": "5s", "notReadyAfter": "10s", "keepEndpointsFor": "1s"}));

    stop(&mut world, &[1], Signal::SIGKILL);
    world.wait_for("Kubernetes' timeout", |world| !world.list("nodes").iter().all(|node| condition(node, "Ready")));
    assert_eq!(nodes(&world).trim(), "h2");
    subscribe(&world, "queue");
    let why = String::from_utf8(world.run(0, &["why"]).stdout).unwrap();
    assert!(why.contains("Because it is the only replica"), "{why}");

    let silence = apart(&world, &[1]);
    world.wait_for("the end of the old pod's connection", |world| has_ended(world, "queue"));
    drop(silence);
    start_again(&mut world, &[1], "agent");

    world.wait_for("only the replacement", |world| nodes(world).trim() == "h1");
}

#[test]
fn connections_to_a_replaced_pod_end_although_its_kernel_answers() {
    let Some(world) = start_single() else { return };
    configure(&world, &json!({"replaceAfter": "3s"}));
    subscribe(&world, "queue");

    world.machines[1].must("kill -STOP $(pgrep -f '^nc -ll')");
    let _hang = freeze(&world, 1);

    world.wait_for("the end of the connection", |world| has_ended(world, "queue"));
}

#[test]
fn a_single_replica_that_cannot_be_probed_stays_while_its_pod_range_answers_pings() {
    let Some(world) = start_single() else { return };
    configure(&world, &json!({"replaceAfter": "4s", "notReadyAfter": "10s"}));

    let chain = "add chain ip wall in { type filter hook prerouting priority -400; }";
    world.machines[1].must(&format!("nft 'add table ip wall; {chain}; add rule ip wall in ip protocol != icmp drop'"));
    world.wait_for("Kubernetes' timeout", |world| !world.list("nodes").iter().all(|node| condition(node, "Ready")));

    assert_eq!(world.list("pods").len(), 2);

    // Like a router or a new host, it now answers only at the machine's address.
    let range = world.phalanx(0, &["get", "node", "h2", "-o", "jsonpath={.spec.podCIDR}"]);
    world.machines[1].must(&format!("nft add rule ip wall in ip daddr {} drop", range.trim()));
    world.wait_for("a replacement", |world| world.list("pods").len() == 3);
}

#[test]
fn a_single_replica_without_its_agent_stays_while_only_a_peer_reaches_it() {
    let Some(mut world) = start_single() else { return };
    configure(&world, &json!({"replaceAfter": "3s", "notReadyAfter": "7s"}));

    stop(&mut world, &[1], Signal::SIGKILL);
    let _link = between(&world, 1, |other| other == 0);
    world.wait_for("Kubernetes' timeout", |world| !world.list("nodes").iter().all(|node| condition(node, "Ready")));

    let nodes = world.phalanx(0, &["get", "pods", "-l", "app=queue", "-o", "jsonpath={.items[*].spec.nodeName}"]);
    assert_eq!(nodes.trim(), "h2");
}

#[test]
fn a_server_that_is_cut_off_replaces_no_single_replica() {
    let Some(world) = start_single() else { return };
    configure(&world, &json!({"replaceAfter": "1s", "notReadyAfter": "5s"}));

    let _silence = apart(&world, &[0]);
    world.wait_for("Kubernetes' timeout", |world| {
        world.list("nodes").iter().filter(|node| !condition(node, "Ready")).count() == 2
    });

    assert_eq!(world.list("pods").len(), 2);
}

#[test]
fn a_hung_machine_loses_its_connections_even_without_an_http_probe() {
    let Some(mut world) = start() else { return };
    world.phalanx(0, &["create", "ingress", "plain", "--class=phalanx", "--rule=/=plain:8080"]);
    world.wait_for("the Ingress", |world| world.list("nodes").iter().all(|node| condition(node, "IngressReady")));
    subscribe(&world, "plain");
    subscribe(&world, "sole");

    stop(&mut world, &[1], Signal::SIGKILL);
    world.wait_for("two extra replicas", |world| ready(world).len() == 3);
    assert!(!has_ended(&world, "plain"));

    world.machines[1].must("kill -STOP $(pgrep -f '^nc -ll|^[^ ]* data-plane')");
    world.wait_for("the end of the replica's connection", |world| has_ended(world, "plain"));
    assert!(!has_ended(&world, "sole"));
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

#[test]
fn a_server_reaches_a_webhook_whose_node_is_down() {
    let Some(mut world) = start() else { return };
    let webhook = json!({
        "name": "sole.example.org", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "default", "name": "sole", "port": 8080}},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["secrets"]}],
    });
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "sole"}, "webhooks": [webhook],
    });
    world.apply(&configuration.to_string());
    // The pod does not speak TLS, so this error shows that it has answered.
    let other_error = |world: &World| {
        let said = world.run(0, &["create", "secret", "generic", "s", "--dry-run=server"]).stderr;
        let said = String::from_utf8_lossy(&said);
        if said.contains("corrupt message") { String::new() } else { format!("{said:?}") }
    };
    world.wait_until_gone("errors through the node", other_error);

    stop(&mut world, &[1], Signal::SIGKILL);

    world.wait_until_gone("errors without the node", other_error);
}

#[test]
fn init_containers_run_in_a_sandbox_that_the_previous_process_has_recreated() {
    let Some(mut world) = World::of(1) else { return };
    world.found(1);
    world.load_busybox();
    let container = |name: &str, script: &str| json!([{"name": name, "image": "busybox", "imagePullPolicy": "Never", "command": ["sh", "-c", script]}]);
    let mut spec = json!({
        "initContainers": container("init", "echo init >>/dev/shm/runs"),
        "containers": container("main", "cat /dev/shm/runs; exec sleep 7777"),
    });
    spec["initContainers"][0]["envFrom"] = json!([{"configMapRef": {"name": "settings"}}]);
    world.phalanx(0, &["create", "configmap", "settings"]);
    world.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec}).to_string());
    world.wait_for("one run", |world| world.run(0, &["logs", "p"]).stdout == b"init\n" && ready(world).len() == 1);
    let uid = world.phalanx(0, &["get", "pod", "p", "-o", "jsonpath={.metadata.uid}"]);
    let renew_sandbox = |world: &mut World| {
        stop(world, &[0], Signal::SIGTERM);
        std::fs::write(world.node_dir(0).join("agent/containers").join(uid.trim()).join(".new-sandbox"), "").unwrap();
        world.machines[0].must("kill -KILL $(pgrep -f '^sleep 7777')");
        start_again(world, &[0], "server");
    };

    renew_sandbox(&mut world);
    world.wait_for("two runs", |world| world.run(0, &["logs", "p"]).stdout == b"init\ninit\n");

    // The init container cannot start before the next process takes over.
    world.phalanx(0, &["delete", "configmap", "settings"]);
    renew_sandbox(&mut world);
    world.wait_for("a waiting init container", |world| {
        world.phalanx(0, &["get", "pod", "p"]).contains("Init:CreateContainerConfigError")
    });
    stop(&mut world, &[0], Signal::SIGTERM);
    start_again(&mut world, &[0], "server");
    world.phalanx(0, &["create", "configmap", "settings"]);

    world.wait_for("three runs", |world| world.run(0, &["logs", "p"]).stdout == b"init\ninit\ninit\n");
}
