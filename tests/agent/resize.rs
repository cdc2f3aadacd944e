//! In-place resize with real processes: which resizes are granted, which are deferred, and which restart the container.
use k8s_openapi::api::core::v1::{ContainerStatus, PodStatus};
use serde_json::{Value, json};

use super::{Node, SLEEP, sh_with};

fn asking(cpu: &str, memory: &str) -> Value {
    let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    sh_with(SLEEP, json!({"resizePolicy": policy, "resources": {"requests": {"cpu": cpu, "memory": memory}}}))
}

fn pending(status: &PodStatus) -> Option<String> {
    let pending = status.conditions.iter().flatten().find(|of| of.type_ == "PodResizePending")?;
    pending.reason.clone()
}

fn requests(of: &ContainerStatus) -> (String, String) {
    let text = |amount: Option<&k8s_openapi::apimachinery::pkg::api::resource::Quantity>| amount.unwrap().0.clone();
    let enacted = of.resources.as_ref().unwrap().requests.as_ref().unwrap();
    (text(of.allocated_resources.as_ref().unwrap().get("cpu")), text(enacted.get("cpu")))
}

#[tokio::test]
async fn deferred_resize_survives_agent_restart_and_honors_resize_policy() {
    let mut node = Node::stopped();
    node.tune = |config| {
        config.capacity = [("cpu".to_owned(), "3".to_owned()), ("memory".to_owned(), "4Gi".to_owned())].into();
    };
    node.boot().await;
    node.control.apply("web", "u1", asking("1", "1Gi"));
    node.control.apply("other", "u2", asking("1", "1Gi"));
    node.control.ready("u1").await;
    node.control.ready("u2").await;
    let pid = node.pid("u1", 0);

    node.control.apply("web", "u1", asking("9", "1Gi"));
    let refused = |reason: &'static str| {
        move |control: &super::Control| {
            let status = control.status("u1")?;
            (pending(&status).as_deref() == Some(reason)).then(|| status.container_statuses.unwrap().remove(0))
        }
    };
    let status = node.control.until("it is infeasible", refused("Infeasible")).await;
    assert_eq!(requests(&status), ("1".to_owned(), "1".to_owned()));
    node.control.apply("web", "u1", asking("2500m", "1Gi"));
    node.control.until("it is deferred", refused("Deferred")).await;

    // The allocated resources are persisted. The desired resources arrive from the control plane again.
    node.kill_agent();
    node.boot().await;
    let status = node.control.until("it is deferred still", refused("Deferred")).await;
    assert_eq!(requests(&status), ("1".to_owned(), "1".to_owned()));
    node.control.delete("u2", 1);
    let granted = |of: &ContainerStatus| requests(of) == ("2500m".to_owned(), "2500m".to_owned());
    let status = node.control.container("u1", "granted when the other is gone", granted).await;
    assert_eq!((status.restart_count, node.pid("u1", 0)), (0, pid), "the same process");
    node.control.event("u1", "ResizeCompleted").await;
    assert_eq!(node.control.status("u1").map(|status| pending(&status)), Some(None));

    node.control.apply("web", "u1", asking("2500m", "2Gi"));
    node.control.container("u1", "started again with more memory", |of| of.restart_count == 1 && of.ready).await;
    assert!(node.control.event("u1", "Killing").await.ends_with("resize requires restart"));
}

#[tokio::test]
async fn running_init_container_is_resized_in_place() {
    let node = Node::start().await;
    for cpu in ["100m", "200m"] {
        let mut spec = sh_with(SLEEP, json!({}));
        let resources = json!({"requests": {"cpu": cpu}});
        spec["initContainers"] = json!([{"name": "init", "command": ["sleep", "1000"], "resources": resources}]);
        node.control.apply("web", "u1", spec);
        let resized = node.control.until("it runs with its resources", |control| {
            let status = control.status("u1")?.init_container_statuses?.into_iter().next()?;
            let runs = status.state.as_ref()?.running.is_some();
            (runs && requests(&status) == (cpu.to_owned(), cpu.to_owned())).then_some(status.restart_count)
        });
        assert_eq!(resized.await, 0);
    }
}

#[tokio::test]
async fn an_inherited_limit_restarts_a_container_once_also_after_an_agent_restart() {
    let limited = |cpu: &str, memory: &str| {
        let mut spec = asking("100m", "16Mi");
        spec["resources"] = json!({"limits": {"cpu": cpu, "memory": memory}});
        spec
    };
    let settled = |cpu: &'static str, memory: &'static str| {
        move |control: &super::Control| {
            let status = control.status("u1")?;
            let is_resizing = status.conditions.iter().flatten().any(|of| of.type_ == "PodResizeInProgress");
            let has_limits = json!(status.resources?.limits) == json!({"cpu": cpu, "memory": memory});
            let container = status.container_statuses?.remove(0);
            (has_limits && container.ready && !is_resizing).then_some(container.restart_count)
        }
    };

    let mut node = Node::start().await;
    for (cpu, memory, restarts) in [("500m", "64Mi", 0), ("600m", "64Mi", 0), ("600m", "128Mi", 1)] {
        node.control.apply("web", "u1", limited(cpu, memory));
        assert_eq!(node.control.until("it has its limits", settled(cpu, memory)).await, restarts);
    }

    node.kill_agent();
    node.boot().await;
    for (cpu, memory, restarts) in [("700m", "128Mi", 1), ("700m", "96Mi", 2)] {
        node.control.apply("web", "u1", limited(cpu, memory));
        assert_eq!(node.control.until("it has its limits", settled(cpu, memory)).await, restarts);
    }
}
