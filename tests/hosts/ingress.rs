//! Ingress for external clients, with host names and TLS, while pods and nodes are replaced.
use serde_json::{Value, json};

use crate::hosts::world::{PHALANX, World, condition};
use crate::hosts::{Page, SERVICE, asked_through_updates, ready, web};

/// Returns the addresses in the Ingress status.
fn addresses(world: &World) -> Vec<String> {
    let ingress = world.list("ingresses.networking.k8s.io").into_iter().next().unwrap_or_default();
    let balancer = ingress["status"]["loadBalancer"]["ingress"].as_array().cloned().unwrap_or_default();
    balancer.iter().filter_map(|of| of["ip"].as_str().map(str::to_owned)).collect()
}

#[test]
fn an_ingress_answers_on_every_node_through_a_rolling_update() {
    let Some(mut world) = World::with(&["kubectl"], 3) else { return };
    world.found(1);
    world.load_busybox();
    let made = rcgen::generate_simple_self_signed(vec!["shop.example".to_owned()]).expect("a certificate");
    let trusted = world.dir().join("shop.pem");
    std::fs::write(&trusted, made.cert.pem()).expect("written");
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "shop"}, "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": made.cert.pem(), "tls.key": made.signing_key.serialize_pem()}});
    let paths =
        json!([{"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}}]);
    let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "shop"}, "spec": {
        "tls": [{"hosts": ["shop.example"], "secretName": "shop"}],
        "rules": [{"host": "shop.example", "http": {"paths": paths}}]}});
    let manifest = world.dir().join("shop.yaml");
    // Put a YAML document first. If the first is JSON, kubectl expects only JSON.
    let documents = [SERVICE.to_owned(), web(4, "v1"), secret.to_string(), ingress.to_string()].join("\n---\n");
    std::fs::write(&manifest, documents).expect("written");
    let config = world.node_dir(0).join("kubeconfig");
    let kubectl = |world: &World, arguments: &str| {
        let cache = world.dir().join("cache");
        let (config, cache) = (config.display(), cache.display());
        world.machines[0].must(&format!("kubectl --kubeconfig {config} --cache-dir {cache} {arguments}"))
    };
    kubectl(&world, &format!("apply -f {}", manifest.display()));
    world.wait_for("four pods ready", |world| ready(world).len() == 4);

    let page =
        |node: &str| format!("--cacert {} --resolve shop.example:443:{node} https://shop.example/", trusted.display());
    for machine in 0..3 {
        let page = page(&world.machines[machine].address);
        world.wait_for("an answer of each node", |world| {
            world.machines[1].sh(&format!("curl -s -m 3 {page}")).stdout.starts_with(b"v1 web-")
        });
    }
    let all = "10.20.0.1,10.20.0.2,10.20.0.3";
    world.wait_for("all addresses", |world| addresses(world).join(",") == all);
    let said = kubectl(&world, "get ingress shop");
    assert!(said.contains(all) && said.contains("phalanx"), "{said}");
    asked_through_updates(&world, &Page::with_tls(&world.machines[0].address, "shop.example", made.cert.der().clone()));

    world.machines[2].kill();
    world.wait_for("only nodes that answer", |world| addresses(world) == ["10.20.0.1", "10.20.0.2"]);
}

#[test]
fn nodes_on_one_machine_hand_over_ingress_ports() {
    let Some(world) = World::of(1) else { return };
    world.phalanx(0, &["up", "--detach", "--runtime", "process", "--nodes", "3"]);
    let backend = json!({"service": {"name": "web", "port": {"number": 8080}}});
    let env = json!([{"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}]);
    let container = json!({"name": "web", "image": "none", "command": [PHALANX, "demo-server"], "env": env,
        "readinessProbe": {"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 1, "timeoutSeconds": 30}});
    let documents = [
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": {
            "replicas": 3, "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [container]}}}}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
            "spec": {"selector": {"app": "web"}, "ports": [{"port": 8080}]}}),
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"},
            "spec": {"defaultBackend": backend}}),
    ];
    world.apply(&documents.map(|document| document.to_string()).join("\n---\n"));
    let answers = |world: &World| world.machines[0].sh("curl -s -f -m 3 http://127.0.0.1/").status.success();
    world.wait_for("an answer", answers);
    let holder = |world: &World| {
        let holds = |node: &Value| condition(node, "IngressReady") && condition(node, "Ready");
        let nodes: Vec<Value> = world.list("nodes").into_iter().filter(holds).collect();
        nodes.first().map(|node| node["metadata"]["name"].as_str().expect("a name").to_owned())
    };
    world.wait_for("a node that says it has the ports", |world| holder(world).is_some());
    let first = holder(&world).expect("found");
    world.phalanx(0, &["chaos", "kill", &first]);
    world.wait_for("another node", |world| holder(world).is_some_and(|next| next != first));
    world.wait_for("an answer again", answers);
    world.wait_for("the address of both", |world| addresses(world) == ["127.0.0.1"]);
}
