//! Pod termination, which must match the kubelet's.
use phalanx_node::Layout;

use super::*;

/// Returns a script that prints `up` once its trap is installed, and runs `script` on SIGTERM.
fn on_term(script: &str) -> String {
    format!("trap '{script}' TERM; echo up; while :; do sleep 0.01; done")
}

#[tokio::test]
async fn pod_with_finalizer_terminates_and_keeps_its_log() {
    let mut node = Node::start().await;
    node.control.apply("web", "u1", sh(&on_term("echo bye; exit 3")));
    node.control.ready("u1").await;
    node.printed("web", "up").await;
    node.control.hold("u1", true);
    node.control.delete("u1", 30);
    let over = node.control.phase("u1", "Failed").await;
    let container = &over.container_statuses.as_ref().unwrap()[0];
    assert_eq!(container.state.as_ref().unwrap().terminated.as_ref().unwrap().exit_code, 3);
    node.printed("web", "bye").await;

    // A restarted agent reports the same state.
    node.kill_agent();
    let told = node.control.history("u1").len();
    node.boot().await;
    node.printed("web", "bye").await;
    node.control.apply("new", "u2", sh(SLEEP));
    node.control.ready("u2").await;
    let again: Vec<_> = node.control.history("u1").into_iter().skip(told).map(|status| status.phase.unwrap()).collect();
    assert!(again.iter().all(|phase| phase == "Failed"), "{again:?}");
    assert!(node.state("u1", "c", 1).is_none(), "it does not run again");

    node.control.hold("u1", false);
    node.control.remove("u1", true);
    let left = |node: &Node| {
        let layout = Layout::new(node.dir.path().to_owned());
        layout.pod_logs("default", "web", "u1").exists() || layout.assignment("u1").exists()
    };
    node.control.until("nothing is left of it", |_| (!left(&node)).then_some(())).await;
}

#[tokio::test]
async fn pre_stop_hooks_run_concurrently_and_sidecars_stop_last() {
    let node = Node::start().await;
    let order = node.dir.path().join("order");
    let says = |what: &str| format!("echo {what} >> {}", order.display());
    let hook = |what: &str| json!({"preStop": {"exec": {"command": ["sh", "-c", says(what)]}}});
    // The main container exits only after the sidecar's hook has run, so it would hang if the hook waited for it.
    let waits = format!("until grep -q hook {}; do sleep 0.01; done; {}; exit 0", order.display(), says("main"));
    let mut spec = sh(&on_term(&waits));
    let side = on_term(&format!("{}; exit 0", says("side")));
    let fails = json!({"preStop": {"exec": {"command": ["no-such-program"]}}});
    spec["initContainers"] = json!([
        {"name": "first", "restartPolicy": "Always", "command": ["sh", "-c", side], "lifecycle": hook("hook")},
        {"name": "second", "restartPolicy": "Always", "command": ["sh", "-c", side], "lifecycle": fails},
    ]);
    node.control.apply("web", "u1", spec);
    node.control.ready("u1").await;
    for container in ["c", "first", "second"] {
        let log = LogRequest { container: Some(container.to_owned()), ..LogRequest::default() };
        while !node.log("web", log.clone()).await.contains("up") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    node.control.delete("u1", 30);
    node.control.gone("u1").await;
    assert_eq!(std::fs::read_to_string(&order).unwrap(), "hook\nmain\nside\nside\n");
    assert_eq!(node.control.event("u1", "FailedPreStopHook").await, "PreStopHook failed");
    assert_eq!(node.control.events("u1", "FailedPreStopHook").len(), 1);
}

#[tokio::test]
async fn pod_without_grace_period_gets_sigterm_then_sigkill_after_two_seconds() {
    let node = Node::start().await;
    let term = node.dir.path().join("term");
    node.control.apply("polite", "u1", sh(&on_term(&format!("echo term > {}; exit 0", term.display()))));
    node.control.apply("deaf", "u2", sh(&on_term("")));
    for (pod, uid) in [("polite", "u1"), ("deaf", "u2")] {
        node.control.ready(uid).await;
        node.printed(pod, "up").await;
    }
    let deaf = node.pid("u2", 0);
    // The long grace period is cut short by a forced removal. The two seconds count from the signal.
    let begun = Instant::now();
    node.control.delete("u2", 600);
    node.control.event("u2", "Killing").await;
    for uid in ["u1", "u2"] {
        node.control.remove(uid, true);
    }
    dies(deaf).await;
    assert!(begun.elapsed() >= Duration::from_secs(2), "{:?}", begun.elapsed());
    assert_eq!(std::fs::read_to_string(&term).unwrap(), "term\n");
}

#[tokio::test]
async fn deleted_pod_stays_ready_while_probe_passes_with_any_grace_period() {
    let node = Node::start().await;
    let serves = node.dir.path().join("serves");
    std::fs::write(&serves, "").unwrap();
    let asks = probe(&format!("test -e {}", serves.display()), 1);
    let probe = json!({"readinessProbe": asks, "livenessProbe": asks});
    let end = node.dir.path().join("end");
    let mut spec = sh_with(&on_term(&format!("until [ -e {} ]; do sleep 0.01; done; exit 0", end.display())), probe);
    spec["terminationGracePeriodSeconds"] = i64::MAX.into();
    node.control.apply("web", "u1", spec);
    node.control.ready("u1").await;
    node.printed("web", "up").await;
    node.control.delete("u1", i64::MAX);
    node.control.event("u1", "Killing").await;
    assert!(is_ready(&node.control.status("u1").unwrap()));
    std::fs::remove_file(&serves).unwrap();
    let not_ready = |control: &Control| control.status("u1").filter(|status| !is_ready(status));
    node.control.until("its probe says that it serves no more", not_ready).await;
    assert_eq!(node.control.events("u1", "Killing").len(), 1, "nobody asks whether it lives");
    std::fs::write(&end, "").unwrap();
    node.control.gone("u1").await;
    let phases: Vec<_> = node.control.history("u1").into_iter().map(|status| status.phase.unwrap()).collect();
    assert_eq!(phases.last().unwrap(), "Succeeded");
}

#[tokio::test]
async fn node_stop_honors_pod_grace_periods_and_pods_restart_later() {
    let mut node = Node::start().await;
    let saved = node.dir.path().join("saved");
    node.control.apply("db", "u1", sh(&on_term(&format!("sleep 0.5; echo saved > {}; exit 0", saved.display()))));
    node.control.apply("deaf", "u2", {
        let mut spec = sh(&on_term(""));
        spec["terminationGracePeriodSeconds"] = 3600.into();
        spec
    });
    node.control.apply("once", "u0", policy(sh(&on_term("exit 7")), "Never"));
    for (pod, uid) in [("db", "u1"), ("deaf", "u2"), ("once", "u0")] {
        node.control.ready(uid).await;
        node.printed(pod, "up").await;
    }
    let left = |node: &Node, at_once| {
        let left = node.agent().halt(node.system(), at_once).into_iter();
        left.map(|pod| (pod.name, pod.grace_seconds)).collect::<Vec<_>>()
    };
    assert_eq!(left(&node, false), [("db".to_owned(), 30), ("deaf".to_owned(), 3600), ("once".to_owned(), 30)]);
    let is_not_ready = |of: &Control| {
        let conditions = of.node()?.status?.conditions?;
        conditions.iter().any(|of| of.type_ == "Ready" && of.status == "False").then_some(())
    };
    node.control.until("others are sent elsewhere", is_not_ready).await;
    let one = |_: &Control| (left(&node, false).len() == 1).then_some(());
    node.control.until("the polite ones have ended", one).await;
    assert_eq!(std::fs::read_to_string(&saved).unwrap(), "saved\n");
    node.control.until("the other is not waited for", |_| left(&node, true).is_empty().then_some(())).await;
    node.agent().halt_told(node.system()).await;
    for uid in ["u0", "u1", "u2"] {
        let ended = node.control.status(uid).and_then(|of| of.container_statuses?.pop()?.state?.terminated);
        assert!(ended.is_some(), "told before the node may go: {uid}");
    }
    node.control.apply("late", "u3", sh(SLEEP));
    node.kill_agent();
    // Simulate a runtime that forgets a container when the pod's sandbox is removed.
    std::fs::remove_file(node.containers().join("u1/c/0").join(protocol::SPEC_FILE)).unwrap();
    node.boot().await;
    node.control.ready("u3").await;
    for (uid, code) in [("u1", 0), ("u2", 137)] {
        let again = node.control.container(uid, "it runs again", |of| of.restart_count == 1 && of.ready).await;
        let last = again.last_state.unwrap().terminated.unwrap();
        assert_eq!((last.exit_code, last.reason.as_deref()), (code, Some("NodeStopped")), "{uid}");
    }
    // An exclusive pod fails, and its status shows that it did not exit on its own.
    let over = node.control.status("u0").unwrap();
    assert_eq!((over.phase.as_deref(), over.reason.as_deref()), (Some("Failed"), Some("NodeStopped")));
    assert!(over.conditions.unwrap().iter().any(|of| of.type_ == "DisruptionTarget" && of.status == "True"));
    assert!(node.state("u0", "c", 1).is_none(), "it does not run again");
}

#[tokio::test]
async fn pod_bound_to_stopping_node_waits_until_node_returns() {
    let mut node = Node::start().await;
    assert!(node.agent().halt(node.system(), false).is_empty());
    node.control.apply("late", "u1", policy(sh(SLEEP), "Never"));
    let is_stopped = |of: &ContainerStatus| {
        let waiting = of.state.as_ref().and_then(|state| state.waiting.as_ref());
        waiting.is_some_and(|waiting| waiting.reason.as_deref() == Some("NodeStopped"))
    };
    node.control.container("u1", "it waits for its node", is_stopped).await;
    node.kill_agent();
    node.boot().await;
    let status = node.control.ready("u1").await;
    assert_eq!(status.container_statuses.unwrap()[0].restart_count, 0);
}

#[tokio::test]
async fn disconnected_node_stops_promptly_and_reports_pod_status_later() {
    let mut node = Node::start().await;
    node.control.apply("once", "u1", policy(sh(&on_term("exit 7")), "Never"));
    node.control.ready("u1").await;
    node.printed("once", "up").await;
    node.control.cut();
    let is_over = |_: &Control| node.agent().halt(node.system(), false).is_empty().then_some(());
    node.control.until("it has ended", is_over).await;
    let stops = tokio::time::timeout(Duration::from_secs(2), node.agent().halted(node.system()));
    assert!(stops.await.is_ok(), "it waits for somebody who cannot hear it");
    node.kill_agent();
    node.control.heal();
    node.boot().await;
    let over = node.control.phase("u1", "Failed").await;
    assert_eq!(over.reason.as_deref(), Some("NodeStopped"));
}
