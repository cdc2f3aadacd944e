//! What an agent starts and reports after its machine has lost power.

use super::*;

/// Kills the agent, and the first run of these pods.
async fn power_off(node: &mut Node, uids: &[&str]) {
    node.kill_agent();
    for uid in uids {
        let shim = node.state(uid, "c", 0).unwrap().shim_pid;
        kill(node.pid(uid, 0));
        dies(shim).await;
    }
}

#[tokio::test]
async fn a_container_that_must_not_restart_does_not_run_again_although_its_state_is_lost() {
    let mut node = Node::start().await;
    node.control.apply("pay", "u1", policy(sh(SLEEP), "Never"));
    node.control.ready("u1").await;
    power_off(&mut node, &["u1"]).await;

    let record = node.containers().join("u1/c.start.json");
    assert!(record.exists());
    std::fs::write(record, r#"{"boot": "earlier", "attempt": 0}"#).unwrap();
    std::fs::remove_dir_all(node.containers().join("u1/c")).unwrap();
    std::fs::write(node.dir.path().join("pods/u1.status.json"), "").unwrap();
    node.boot().await;

    node.control.phase("u1", "Failed").await;
    assert!(node.state("u1", "c", 0).is_none());
}

#[tokio::test]
async fn a_pod_that_may_have_been_replaced_waits_for_the_control_plane() {
    let mut node = Node::start().await;
    let job = || policy(sh(SLEEP), "OnFailure");
    node.control.apply("replaced", "u1", job());
    node.control.apply("kept", "u2", job());
    node.control.apply_with("asks", "u3", job(), json!({"phalanx.dev/offline-start": "true"}));
    for uid in ["u1", "u2", "u3"] {
        node.control.ready(uid).await;
    }
    power_off(&mut node, &["u1", "u2", "u3"]).await;
    node.control.cut();
    node.control.remove("u1", false);

    node.boot().await;
    node.control.until("a start without the control plane", |_| node.state("u3", "c", 1)).await;
    assert!(node.state("u1", "c", 1).is_none() && node.state("u2", "c", 1).is_none());

    node.control.heal();
    node.control.container("u2", "restarted", |of| of.restart_count == 1 && of.ready).await;
    node.control.until("the cleanup", |_| (!node.containers().join("u1").exists()).then_some(())).await;
}

#[tokio::test]
async fn a_dead_container_is_never_reported_as_ready() {
    let mut node = Node::start().await;
    node.control.apply("web", "u1", sh(SLEEP));
    node.control.ready("u1").await;
    power_off(&mut node, &["u1"]).await;
    let known = node.control.history("u1").len();

    node.boot().await;
    node.control.container("u1", "restarted", |of| of.restart_count == 1 && of.ready).await;

    for status in node.control.history("u1").into_iter().skip(known).filter(is_ready) {
        assert_eq!(status.container_statuses.unwrap()[0].restart_count, 1);
    }
}
