//! Graceful node shutdown.
use phalanx_node::{OtherNodes, ShutdownGrace};

use super::{Node, SLEEP, alive, sh};

#[tokio::test]
async fn node_shutdown_stops_pods_by_priority_and_rejects_new_ones() {
    let mut node = Node::start().await;
    let order = node.dir.path().join("order");
    let says = |name: &str| {
        sh(&format!(
            "trap 'sleep 0.2; echo {name} >> {}; exit 0' TERM; echo up; while :; do sleep 0.05; done",
            order.display()
        ))
    };
    let mut critical = says("dns");
    critical["priority"] = 2_000_000_000.into();
    node.control.apply("dns", "u1", critical);
    node.control.apply("web", "u2", says("web"));
    node.control.apply("deaf", "u3", sh("trap '' TERM; echo up; while :; do sleep 0.05; done"));
    for (pod, uid) in [("dns", "u1"), ("web", "u2"), ("deaf", "u3")] {
        node.control.ready(uid).await;
        node.printed(pod, "up").await;
    }
    let deaf = node.pid("u3", 0);

    let grace = ShutdownGrace { total_s: 12, critical_s: 10 };
    let report = node.agent().shut_down(node.system(), grace, OtherNodes::Exist).await;
    assert_eq!((report.pods, report.late, report.killed), (3, 0, vec!["default/deaf".to_owned()]));
    assert_eq!(std::fs::read_to_string(&order).unwrap(), "web\ndns\n");
    assert!(!alive(deaf), "killed when its time was over");
    for uid in ["u1", "u2", "u3"] {
        let status = node.control.status(uid).expect("told before the machine may end");
        assert_eq!((status.phase.as_deref(), status.reason.as_deref()), (Some("Failed"), Some("Terminated")));
        assert_eq!(status.message.as_deref(), Some("Pod was terminated in response to imminent node shutdown."));
        let told = status.conditions.unwrap().into_iter().find(|of| of.type_ == "DisruptionTarget").unwrap();
        assert_eq!(told.reason.as_deref(), Some("TerminationByKubelet"));
    }
    let ready = |node: &Node| {
        let conditions = node.control.node().unwrap().status.unwrap().conditions.unwrap();
        let ready = conditions.into_iter().find(|of| of.type_ == "Ready").unwrap();
        (ready.status, ready.message.unwrap())
    };
    assert_eq!(ready(&node), ("False".to_owned(), "node is shutting down".to_owned()));
    node.control.apply("late", "u4", sh(SLEEP));
    assert_eq!(node.control.phase("u4", "Failed").await.reason.as_deref(), Some("NodeShutdown"));

    // After the reboot, terminated pods stay terminated and new pods are admitted.
    node.kill_agent();
    node.boot().await;
    node.control.apply("new", "u5", sh(SLEEP));
    node.control.ready("u5").await;
    assert_eq!(ready(&node).0, "True");
    assert_eq!(node.control.status("u2").unwrap().phase.as_deref(), Some("Failed"));
    assert!(node.state("u2", "c", 1).is_none(), "it does not run again");
    node.control.delete("u2", 1);
    node.control.gone("u2").await;
}
