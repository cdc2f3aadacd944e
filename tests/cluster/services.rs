//! Services on unprivileged multi-process clusters: discovery through environment variables, and availability during
//! changes.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster::support::{Cluster, PHALANX, is_ready, text};

/// The number of clients, each of which sends requests back to back.
const CLIENTS: usize = 4;

/// Returns a Deployment of the small HTTP server. Changing `version` replaces its pods.
fn web(replicas: u32, version: &str) -> String {
    let field = |name: &str, path: &str| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web", "version": version}},
                "spec": {"runtimeClassName": "process", "terminationGracePeriodSeconds": 10, "containers": [{
                    "name": "web",
                    "image": "none",
                    "command": [PHALANX, "demo-server"],
                    "env": [field("POD_NAME", "metadata.name"), field("POD_IP", "status.podIP"),
                            {"name": "PORT", "value": "8080"}],
                    "ports": [{"name": "http", "containerPort": 8080}],
                    "readinessProbe": {"httpGet": {"path": "/healthz", "port": "http"}, "periodSeconds": 1, "timeoutSeconds": 30},
                }]},
            },
        },
    })
    .to_string()
}

fn service() -> String {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"name": "http", "port": 8080, "targetPort": "http"}]},
    })
    .to_string()
}

/// Returns the Service's address on each node, read from a container's environment.
fn addresses(cluster: &Cluster, nodes: u32) -> Vec<SocketAddr> {
    for node in 1..=nodes {
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": format!("ask-{node}")},
            "spec": {"nodeName": format!("n{node}"), "restartPolicy": "Never", "runtimeClassName": "process",
                "containers": [{"name": "c", "image": "none",
                    "command": ["sh", "-c", "echo $WEB_SERVICE_HOST:$WEB_SERVICE_PORT_HTTP"]}]},
        });
        cluster.apply(&pod.to_string());
    }
    cluster.wait_for("pods that have said it", || {
        let pods = cluster.list("pods").unwrap_or_default();
        let has_ended = |name: String| {
            let mut of_that_name = pods.iter().filter(|pod| pod["metadata"]["name"] == name);
            of_that_name.any(|pod| pod["status"]["phase"] == "Succeeded")
        };
        (1..=nodes).all(|node| has_ended(format!("ask-{node}")))
    });
    let address = |node: u32| {
        let mut found = None;
        cluster.wait_for("an address in the environment", || {
            let said = cluster.run(&["logs", &format!("ask-{node}")]);
            found = String::from_utf8_lossy(&said.stdout).trim().parse().ok();
            found.is_some()
        });
        found.expect("found")
    };
    (1..=nodes).map(address).collect()
}

/// Sends a request on a new connection and returns the response body.
fn get(at: SocketAddr) -> std::io::Result<String> {
    get_within(at, Duration::from_secs(60))
}

fn get_within(at: SocketAddr, limit: Duration) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&at, limit)?;
    stream.set_read_timeout(Some(limit))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    match answer.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200") && body.ends_with('\n') => Ok(body.to_owned()),
        _ => Err(std::io::Error::other(format!("not an answer: {answer:?}"))),
    }
}

/// Retries until a request succeeds. On timeout, panics with the error.
fn wait_for_answer(cluster: &Cluster, what: &str, at: SocketAddr) {
    let mut last = String::new();
    cluster.wait_for(what, || {
        let Err(error) = get_within(at, Duration::from_secs(10)) else { return true };
        let error = error.to_string();
        if error != last {
            eprintln!("{at}: {error}");
            last = error;
        }
        false
    });
}

/// Returns whether an agent's services file lists a usable endpoint for `service`.
fn has_endpoint(file: &Path, service: &str) -> bool {
    let text = std::fs::read(file).unwrap_or_default();
    let known: Value = serde_json::from_slice(&text).unwrap_or_default();
    known["objects"].as_array().into_iter().flatten().any(|entry| {
        let object = &entry[1];
        let mut endpoints = object["endpoints"].as_array().into_iter().flatten();
        object["metadata"]["labels"]["kubernetes.io/service-name"] == *service
            && endpoints.any(|endpoint| endpoint["conditions"]["ready"] == true)
    })
}

fn pods_of(cluster: &Cluster, version: &str) -> Vec<Value> {
    let pods = cluster.list("pods").unwrap_or_default();
    pods.into_iter().filter(|pod| pod["metadata"]["labels"]["version"] == *version).collect()
}

/// Sets a stop flag for threads on drop, even if the test panics.
struct Stops(Arc<AtomicBool>);

impl Drop for Stops {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_rolling_update_under_load_drops_no_request() {
    let cluster = Cluster::with_nodes(3, 1);
    cluster.apply(&service());
    cluster.apply(&web(4, "one"));
    cluster.wait_for("four ready pods", || pods_of(&cluster, "one").iter().filter(|pod| is_ready(pod)).count() == 4);
    let addresses = addresses(&cluster, 3);
    for at in &addresses {
        wait_for_answer(&cluster, "an answer on every node", *at);
    }
    let (stop, answered) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let _stops = Stops(stop.clone());
    let clients: Vec<_> = (0..CLIENTS)
        .map(|n| {
            let (stop, answered, at) = (stop.clone(), answered.clone(), addresses[n % addresses.len()]);
            std::thread::spawn(move || {
                let mut failures = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    match get(at) {
                        Ok(_) => drop(answered.fetch_add(1, Ordering::Relaxed)),
                        Err(error) => failures.push(format!("{at}: {error}")),
                    }
                }
                failures
            })
        })
        .collect();
    for version in ["two", "three"] {
        cluster.apply(&web(4, version));
        cluster.wait_for("replaced", || {
            let pods = pods_of(&cluster, version);
            let all = cluster.list("pods").unwrap_or_default();
            let web = all.iter().filter(|pod| pod["metadata"]["labels"]["app"] == "web").count();
            pods.iter().filter(|pod| is_ready(pod)).count() == 4 && web == 4
        });
    }
    cluster.wait_for("enough requests", || answered.load(Ordering::Relaxed) > 100);
    stop.store(true, Ordering::Relaxed);
    let failures: Vec<String> = clients.into_iter().flat_map(|client| client.join().expect("a client")).collect();
    let answered = answered.load(Ordering::Relaxed);
    assert!(
        failures.is_empty(),
        "{} of {} requests failed: {:#?}",
        failures.len(),
        answered + failures.len(),
        failures
    );
    the_last_pod_serves_to_its_end(&cluster, &addresses);
}

/// Checks that the last pod keeps serving while it terminates. Its hook blocks until a file appears.
fn the_last_pod_serves_to_its_end(cluster: &Cluster, addresses: &[SocketAddr]) {
    let go = cluster.dir().join("go");
    let begun = cluster.dir().join("begun");
    let hook = format!("touch {}; until [ -e {} ]; do sleep 0.05; done", begun.display(), go.display());
    let mut last: Value = serde_json::from_str(&web(1, "last")).expect("JSON");
    last["spec"]["template"]["spec"]["containers"][0]["lifecycle"] =
        json!({"preStop": {"exec": {"command": ["sh", "-c", hook]}}});
    last["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = json!(60);
    cluster.apply(&last.to_string());
    let web = || {
        let all = cluster.list("pods").unwrap_or_default().into_iter();
        all.filter(|pod| pod["metadata"]["labels"]["app"] == "web").collect::<Vec<_>>()
    };
    let is_last = |pod: &Value| pod["metadata"]["labels"]["version"] == "last" && is_ready(pod);
    cluster.wait_for("one pod", || matches!(&web()[..], [pod] if is_last(pod)));
    cluster.must(&["delete", "deployment", "web", "--wait=false"]);
    // By then, all nodes know that the pod is terminating.
    cluster.wait_for("its end has begun", || begun.exists());
    for at in addresses {
        get(*at).expect("it serves until it has ended");
    }
    let [pod] = &web()[..] else { panic!("one pod, which is ending") };
    let conditions = pod["status"]["conditions"].as_array().expect("conditions");
    assert!(conditions.iter().any(|of| of["type"] == "Ready" && of["status"] == "True"), "{pod:#}");
    std::fs::write(&go, "").expect("written");
    cluster.wait_for("no pod", || web().is_empty());
}

#[test]
fn services_are_reached_and_found_without_any_server() {
    let cluster = Cluster::with_nodes(3, 1);
    cluster.apply(&service());
    cluster.apply(&web(4, "one"));
    cluster.wait_for("pods on both agents", || {
        let pods = pods_of(&cluster, "one");
        let on = |node: &str| pods.iter().any(|pod| is_ready(pod) && text(&pod["spec"]["nodeName"]) == node);
        on("n2") && on("n3")
    });
    let at = addresses(&cluster, 3)[1];
    wait_for_answer(&cluster, "an answer", at);
    // An agent persists its state shortly after a change.
    let kept = cluster.dir().join("nodes/n2/agent/services.json");
    cluster.wait_for("kept", || has_endpoint(&kept, "web"));
    cluster.kill_process("n1");
    get(at).expect("nothing changes without a server");
    // The same holds for an agent that starts without a server.
    cluster.kill_process("n2");
    cluster.must(&["chaos", "start", "n2"]);
    wait_for_answer(&cluster, "the same address again", at);
}
