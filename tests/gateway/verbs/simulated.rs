//! `phalanx simulate` and its cleanup.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simulated_nodes_report_running_pods_and_are_removed_on_exit() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    let pod = |name: &str, node: &str, policy: &str| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
            "nodeName": node, "restartPolicy": policy, "containers": [{"name": "c", "image": "i"}],
        }})
    };
    // A real node with the same name.
    let machine = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "simulated-not"}});
    phalanx.file("real.yaml", &format!("{machine}\n---\n{}\n", pod("real", "simulated-not", "Always")));
    phalanx.ok("apply -f real.yaml").await;
    let line = "simulate --nodes 2 --with example.com/gpu=8 --work 0s";
    let mut child = phalanx.command(line).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let line = tokio::time::timeout(WAIT, lines.next_line()).await.unwrap().unwrap().unwrap();
    assert!(line.starts_with("2 simulated nodes are ready"), "{line}");
    let node = phalanx.json("get node simulated-00002 -o json").await;
    assert_eq!(node["status"]["allocatable"]["example.com/gpu"], "8");
    assert_eq!(node["spec"]["taints"][0]["key"], "phalanx.dev/simulated");

    let [web, work] = [("web", "Always"), ("work", "Never")].map(|(name, policy)| pod(name, "simulated-00001", policy));
    phalanx.file("pods.yaml", &format!("{web}\n---\n{work}\n"));
    phalanx.ok("apply -f pods.yaml").await;
    phalanx.ok("wait pod/web --for=condition=Ready").await;
    phalanx.ok("wait pod/work --for=jsonpath={.status.phase}=Succeeded").await;
    phalanx.ok("delete pod web").await;

    kill(Pid::from_raw(i32::try_from(child.id().unwrap()).unwrap()), Signal::SIGINT).unwrap();
    let status = tokio::time::timeout(WAIT, child.wait()).await.unwrap().unwrap();
    assert_eq!(status.code(), Some(0));
    for (kind, left) in [("nodes", "simulated-not"), ("pods", "real")] {
        let found = phalanx.json(&format!("get {kind} -o json")).await;
        let names: Vec<&Value> = found["items"].as_array().unwrap().iter().map(|of| &of["metadata"]["name"]).collect();
        assert_eq!(names, [left], "{kind}");
    }
    assert_ne!(phalanx.json("get pod real -o json").await["status"]["phase"], "Running", "nobody spoke for it");
    server.end().await;
}
