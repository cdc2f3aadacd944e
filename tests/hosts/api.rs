//! Pods that call the API as in-cluster clients do, through environment variables or DNS, with the mounted token and CA
//! certificate. If several nodes share a machine, their pods must also reach the host network.
use serde_json::json;

use super::{World, client, ready};

/// The number of consecutive requests from each node's pods that must succeed after a server dies.
const ASKED_AFTER_LOSS: usize = 5;

/// Returns whether `times` consecutive discovery requests from a pod succeed. Discovery is open to every authenticated
/// user.
fn is_answered(world: &World, pod: &str, host: &str, times: usize) -> bool {
    let script = format!(
        "D=/var/run/secrets/kubernetes.io/serviceaccount; for _ in $(seq {times}); do \
         /usr/bin/curl -sS -m 5 -o /dev/null -w '%{{http_code}}' --cacert $D/ca.crt \
         -H \"Authorization: Bearer $(cat $D/token)\" https://{host}:$KUBERNETES_SERVICE_PORT/api/v1 2>&1 || exit; done"
    );
    world.run(0, &["exec", pod, "--", "sh", "-c", &script]).stdout == "200".repeat(times).into_bytes()
}

/// Returns the status code of a request with a copied token.
fn answered_to(world: &World, token: &str) -> String {
    let script = format!(
        "/usr/bin/curl -sk -m 30 -o /dev/null -w '%{{http_code}}' -H 'Authorization: Bearer {token}' https://$KUBERNETES_SERVICE_HOST/api/v1"
    );
    let mut code = String::new();
    world.wait_for("an answer", |world| {
        let asked = world.run(0, &["exec", "ask-n1", "--", "sh", "-c", &script]);
        code = String::from_utf8_lossy(&asked.stdout).into_owned();
        !matches!(&*code, "" | "000")
    });
    code
}

fn pods_have_new_tokens_when_another_key_signs_them(world: &World) {
    let path = "/var/run/secrets/kubernetes.io/serviceaccount/token";
    let token = |world: &World| {
        String::from_utf8_lossy(&world.run(0, &["exec", "ask-n4", "--", "cat", path]).stdout).into_owned()
    };
    let next = |before: &str| {
        let mut next = String::new();
        world.wait_for("another token in its file", |world| {
            next = token(world);
            !next.is_empty() && next != before
        });
        next
    };
    // On a busy machine, a node may be lost briefly.
    let replace = |flags: &[&str]| {
        let args = [&["authority", "replace-token-key"][..], flags].concat();
        world.wait_for("another key", |world| world.run(0, &args).status.success());
    };
    let first = next("");
    assert_eq!(answered_to(world, &first), "200");
    replace(&[]);
    let second = next(&first);
    for token in [&first, &second] {
        assert_eq!(answered_to(world, token), "200", "a copy counts for a day more");
    }
    replace(&["--now"]);
    for token in [&first, &second] {
        assert_eq!(answered_to(world, token), "401", "its key is believed no more, by any server");
    }
    let third = next(&second);
    assert_eq!(answered_to(world, &third), "200");

    let refused = world.run_in(0, &world.node_dir(0).join("nodes/n4"), &["authority", "replace-token-key", "--now"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && said.contains("n4 is an agent; ask a server"), "{said}");
    assert_eq!(answered_to(world, &third), "200");
}

/// The loopback address would not work, because in a pod it refers to the pod itself.
fn pods_reach_what_is_in_the_machines_network_at_its_own_address(world: &World) {
    let serve = "mkdir -p /www; echo of the machine > /www/index.html; exec httpd -f -p 8080 -h /www";
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "host"},
        "spec": {"nodeName": "n1", "hostNetwork": true, "terminationGracePeriodSeconds": 0, "containers": [{
            "name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", serve],
            "readinessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 1},
        }]},
    });
    world.apply(&pod.to_string());
    let host = || ready(world).into_iter().find(|pod| pod["metadata"]["name"] == "host");
    world.wait_for("a pod in the machine's network", |_| host().is_some());
    let status = host().expect("it is ready")["status"].clone();
    assert_eq!(status["podIP"], status["hostIP"], "{status:#}");
    let url = format!("http://{}:8080/", status["podIP"].as_str().expect("an address"));
    for node in ["n1", "n2"] {
        let pod = format!("ask-{node}");
        let asked = ["exec", &pod, "--", "/usr/bin/curl", "-s", "-m", "10", &url];
        world.wait_for("its answer", |world| world.run(0, &asked).stdout == b"of the machine\n");
    }
}

#[test]
fn pods_on_every_node_reach_the_api_also_when_a_server_dies() {
    let Some(world) = World::of(1) else { return };
    world.phalanx(0, &["up", "--detach", "--nodes", "4", "--servers", "3"]);
    world.load_busybox();
    let names = ["n1", "n2", "n3", "n4"];
    for node in names {
        world.apply(&client(&format!("ask-{node}"), node));
    }
    world.wait_for("a pod on each node", |world| ready(world).len() == names.len());
    for node in names {
        for host in ["$KUBERNETES_SERVICE_HOST", "kubernetes.default.svc"] {
            world.wait_for("an answer", |world| is_answered(world, &format!("ask-{node}"), host, 1));
        }
    }

    // Check that it is the token that grants access.
    let outsider =
        ["exec", "ask-n1", "--", "sh", "-c", "/usr/bin/curl -sk -m 30 https://$KUBERNETES_SERVICE_HOST/api/v1"];
    assert!(String::from_utf8_lossy(&world.run(0, &outsider).stdout).contains("Unauthorized"));

    pods_reach_what_is_in_the_machines_network_at_its_own_address(&world);

    pods_have_new_tokens_when_another_key_signs_them(&world);

    let endpoints = |world: &World| {
        let slices = world.list("endpointslices.discovery.k8s.io");
        let of_api =
            slices.iter().filter(|slice| slice["metadata"]["labels"]["kubernetes.io/service-name"] == "kubernetes");
        of_api.map(|slice| slice["endpoints"].as_array().map_or(0, Vec::len)).sum::<usize>()
    };
    assert_eq!(endpoints(&world), 3);
    world.phalanx(0, &["chaos", "kill", "n2"]);
    world.wait_for("its endpoint withdrawn", |world| endpoints(world) == 2);
    for node in ["n1", "n3", "n4"] {
        let pod = format!("ask-{node}");
        world.wait_for("an answer", |world| is_answered(world, &pod, "kubernetes.default.svc", 1));
        let host = "$KUBERNETES_SERVICE_HOST";
        world.wait_for("answers in a row", |world| is_answered(world, &pod, host, ASKED_AFTER_LOSS));
    }
}
