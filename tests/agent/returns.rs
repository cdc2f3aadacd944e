//! What happens to containers while their agent is down, and how a restarted agent adopts them.

use phalanx_api::kinds::KILLED_WITH;
use phalanx_runtime::oci::OciRuntime;

use super::*;

#[tokio::test]
async fn restarted_agent_adopts_containers_without_status_change() {
    let mut node = Node::start().await;
    let probed = json!({"readinessProbe": probe("test -e ../../../go", 3)});
    std::fs::write(node.dir.path().join("go"), "").unwrap();
    node.control.apply("web", "u1", sh(SLEEP));
    node.control.apply("probed", "u2", sh_with(SLEEP, probed));
    node.control.ready("u1").await;
    node.control.ready("u2").await;
    let (first, second) = (node.pid("u1", 0), node.pid("u2", 0));
    let reports = |node: &Node| (node.control.history("u1").len(), node.control.history("u2").len());
    node.kill_agent();
    let before = reports(&node);
    node.boot().await;
    // Once this later pod is ready, the earlier ones have been adopted.
    node.control.until("a session", |control| control.node()).await;
    node.control.apply("new", "u3", sh(SLEEP));
    node.control.ready("u3").await;
    assert!(node.control.status("u3").unwrap().pod_ip.as_deref() == Some("127.1.77.3"), "addresses are kept");
    assert_eq!((node.pid("u1", 0), node.pid("u2", 0)), (first, second));
    assert!(alive(first) && alive(second));
    for uid in ["u1", "u2"] {
        let all = node.control.history(uid);
        assert!(all.iter().skip(before.0.min(before.1)).all(is_ready), "{uid}: {all:#?}");
        assert_eq!(all.last().unwrap().container_statuses.as_ref().unwrap()[0].restart_count, 0);
    }
    // The agent manages the adopted containers: it notices a kill and carries out a deletion.
    kill(first);
    node.control.container("u1", "restarted", |of| of.restart_count == 1 && of.ready).await;
    node.control.delete("u2", 5);
    node.control.gone("u2").await;
    assert!(!alive(second));
}

#[tokio::test]
async fn a_container_that_cannot_be_found_for_a_moment_is_not_started_a_second_time() {
    let mut node = Node::start().await;
    node.control.apply("web", "u1", sh(SLEEP));
    node.control.ready("u1").await;
    let first = node.pid("u1", 0);
    node.kill_agent();
    // Make opening the file fail, as it would with too many open files.
    let (spec, aside) = (node.containers().join("u1/c/0/spec.json"), node.dir.path().join("aside"));
    std::fs::rename(&spec, &aside).unwrap();
    std::fs::create_dir(&spec).unwrap();
    node.boot().await;
    // Once this later pod is ready, the agent has tried to adopt the first.
    node.control.apply("new", "u2", sh(SLEEP));
    node.control.ready("u2").await;
    assert!(node.state("u1", "c", 1).is_none(), "the container was started a second time");
    std::fs::remove_dir(&spec).unwrap();
    std::fs::rename(&aside, &spec).unwrap();
    // The deletion succeeds only if the agent has adopted the container.
    node.control.delete("u1", 5);
    node.control.gone("u1").await;
    assert!(!alive(first));
}

#[tokio::test]
async fn container_that_exited_while_agent_was_down_is_restarted_and_counted() {
    let mut node = Node::start().await;
    node.control.apply("web", "u1", sh(SLEEP));
    node.control.apply("job", "u2", policy(sh("exec sleep 1000"), "Never"));
    node.control.ready("u1").await;
    node.control.ready("u2").await;
    node.kill_agent();
    kill(node.pid("u1", 0));
    kill(node.pid("u2", 0));
    node.boot().await;
    let again = node.control.container("u1", "restarted", |of| of.restart_count == 1 && of.ready).await;
    assert_eq!(again.last_state.unwrap().terminated.unwrap().exit_code, 137);
    let job = node.control.phase("u2", "Failed").await;
    assert_eq!(job.container_statuses.unwrap()[0].restart_count, 0);
}

#[tokio::test]
async fn container_killed_with_its_shim_reports_the_cause() {
    let mut node = Node::start().await;
    for uid in ["u1", "u2"] {
        node.control.apply(uid, uid, sh(SLEEP));
        node.control.ready(uid).await;
    }
    let shim = |node: &Node, uid: &str| node.state(uid, "c", 0).unwrap().shim_pid;
    let termination_message = async |node: &Node, uid: &str| {
        let again = node.control.container(uid, "restarted", |of| of.restart_count == 1 && of.ready).await;
        again.last_state.unwrap().terminated.unwrap().message
    };
    kill(shim(&node, "u1"));
    assert_eq!(termination_message(&node, "u1").await.as_deref(), Some(KILLED_WITH[1]));
    let second = shim(&node, "u2");
    node.kill_agent();
    kill(second);
    dies(second).await;
    node.boot().await;
    assert_eq!(termination_message(&node, "u2").await.as_deref(), Some(KILLED_WITH[0]));
}

#[tokio::test]
async fn terminating_pod_with_unstarted_container_is_removed() {
    let mut node = Node::start().await;
    let missing = json!({"envFrom": [{"configMapRef": {"name": "missing"}}]});
    node.control.apply("web", "u1", sh_with(SLEEP, missing));
    node.control.event("u1", "Failed").await;
    let assignment = node.agent().layout().assignment("u1");
    node.kill_agent();
    node.control.delete("u1", 30);
    // Simulate an agent that recorded the deletion and then died just before it started the container.
    let mut stored: Value = serde_json::from_slice(&std::fs::read(&assignment).unwrap()).unwrap();
    stored["pod"]["metadata"]["deletionTimestamp"] = "2027-01-01T00:00:00Z".into();
    std::fs::write(&assignment, stored.to_string()).unwrap();
    std::fs::create_dir_all(node.containers().join("u1/c/0")).unwrap();
    node.boot().await;
    node.control.gone("u1").await;
}

#[tokio::test]
async fn node_runs_without_control_plane_and_reconciles_on_next_snapshot() {
    let mut node = Node::start().await;
    node.control.config_map("cm", json!({"A": "kept"}));
    let from_map = json!({"envFrom": [{"configMapRef": {"name": "cm"}}]});
    node.control.apply("stays", "u1", sh_with("echo $A; exec sleep 1000", from_map));
    node.control.apply("goes", "u2", sh("trap '' TERM; echo up; while :; do sleep 0.05; done"));
    node.control.ready("u1").await;
    node.control.ready("u2").await;
    node.kill_agent();
    node.control.cut();
    kill(node.pid("u1", 0));
    let kept = node.pid("u2", 0);
    node.boot().await;
    node.control.until("restarted without the control plane", |_| node.state("u1", "c", 1)).await;
    node.printed("stays", "kept").await;
    assert!(alive(kept));

    node.control.remove("u2", false); // replaced elsewhere meanwhile
    node.control.heal();
    node.control.container("u1", "reported", |of| of.restart_count == 1 && of.ready).await;
    node.control.until("the replaced pod is stopped", |_| (!alive(kept)).then_some(())).await;
    assert!(alive(node.pid("u1", 1)));
}

/// Returns the configuration of a node that can no longer isolate pods.
fn config_without_isolation(node: &Node) -> AgentConfig {
    AgentConfig {
        not_isolated: Some("a route is in the way".to_owned()),
        eviction: eviction::Settings::local(),
        ..AgentConfig::new("n1", node.dir.path())
    }
}

fn isolating_runtimes() -> Runtimes {
    Runtimes::new(Arc::new(OciRuntime::with_binary(env!("CARGO_BIN_EXE_phalanx").into())))
}

#[tokio::test]
async fn pods_wait_when_isolation_becomes_unavailable() {
    let mut node = Node::start().await;
    node.control.apply("plain", "u0", sh(SLEEP));
    node.control.ready("u0").await;
    let process = node.pid("u0", 0);
    node.kill_agent();
    node.begin(Agent::new(config_without_isolation(&node), isolating_runtimes(), node.control.clone()).unwrap()).await;
    let network_unavailable = |control: &Control| {
        let conditions = control.node()?.status?.conditions?;
        conditions.into_iter().find(|of| of.type_ == "NetworkUnavailable" && of.status == "True")
    };
    node.control.until("the NetworkUnavailable condition", network_unavailable).await;
    node.control.apply("web", "u1", sh(SLEEP));
    for uid in ["u0", "u1"] {
        let message = node.control.event(uid, "FailedCreatePodSandBox").await;
        assert_eq!(message, "Failed to create pod sandbox: a route is in the way");
    }
    // This agent cannot adopt the process, so it kills it. Otherwise it would run alongside its isolated replacement.
    dies(process).await;
    node.control.apply("host", "u2", json!({"hostNetwork": true, "containers": [{"command": ["true"]}]}));
    assert_eq!(node.control.event("u2", "Failed").await, "Error: a route is in the way");
}

#[tokio::test]
async fn unisolated_pods_keep_running_when_isolation_is_enabled() {
    let mut node = Node::start().await;
    let mut on_host = sh(SLEEP);
    on_host["hostNetwork"] = true.into();
    node.control.apply("own", "u0", sh(SLEEP));
    node.control.apply("host", "u1", on_host);
    let address = node.control.ready("u0").await.pod_ip;
    node.control.ready("u1").await;
    let processes = ["u0", "u1"].map(|uid| (uid, node.pid(uid, 0)));
    node.kill_agent();
    let process = ProcessRuntime::with_binary(env!("CARGO_BIN_EXE_phalanx").into());
    let runtimes = isolating_runtimes().with(Arc::new(process));
    node.begin(Agent::new(config_without_isolation(&node), runtimes, node.control.clone()).unwrap()).await;
    node.control.apply("new", "u2", sh(SLEEP));
    node.control.event("u2", "FailedCreatePodSandBox").await;
    for (uid, process) in processes {
        assert!(alive(process), "{uid}");
        // The container restarts only if the agent has adopted it.
        kill(process);
        node.control.container(uid, "restarted", |of| of.restart_count == 1 && of.ready).await;
        assert!(alive(node.pid(uid, 1)));
    }
    assert_eq!(node.control.status("u0").unwrap().pod_ip, address);
}

#[tokio::test]
async fn formerly_isolated_pod_gets_a_usable_address() {
    let mut node = Node::start().await;
    node.control.apply("web", "u1", sh("echo at $HOST; exec sleep 1000"));
    node.control.ready("u1").await;
    let assignment = node.agent().layout().assignment("u1");
    node.kill_agent();
    kill(node.pid("u1", 0));
    // Simulate the state left by an agent that isolated its pods.
    let mut stored: Value = serde_json::from_slice(&std::fs::read(&assignment).unwrap()).unwrap();
    stored["ip"] = "10.244.1.5".into();
    std::fs::write(&assignment, stored.to_string()).unwrap();
    node.boot().await;
    node.control.container("u1", "restarted", |of| of.restart_count == 1 && of.ready).await;
    assert_eq!(node.control.status("u1").unwrap().pod_ip.as_deref(), Some("127.1.77.1"));
    assert_eq!(node.printed("web", "at").await, "at 127.1.77.1");
}
