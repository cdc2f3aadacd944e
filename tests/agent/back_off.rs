//! Containers that keep failing restart with a growing back-off, which their status reports.
use super::*;

#[tokio::test]
async fn crashing_container_reports_crash_loop_back_off() {
    let node = Node::start().await;
    node.control.apply("crash", "u1", sh("exit 1"));
    let crashed = node
        .control
        .container("u1", "CrashLoopBackOff", |of| {
            of.state.as_ref().and_then(|state| state.waiting.as_ref()?.reason.as_deref()) == Some("CrashLoopBackOff")
        })
        .await;
    assert_eq!(crashed.restart_count, 1);
    assert_eq!(
        crashed.state.unwrap().waiting.unwrap().message.as_deref(),
        Some("back-off 10s restarting failed container=c pod=crash_default(u1)")
    );
    assert_eq!(crashed.last_state.unwrap().terminated.unwrap().exit_code, 1);
    assert_eq!(
        node.control.event("u1", "BackOff").await,
        "Back-off restarting failed container c in pod crash_default(u1)"
    );
    assert_eq!(node.control.status("u1").unwrap().phase.as_deref(), Some("Running"));
    // A pod in back-off is deleted without waiting for the restart.
    node.control.delete("u1", 30);
    node.control.gone("u1").await;
}

#[tokio::test]
async fn the_back_off_ends_and_the_container_runs_again() {
    let mut node = Node::stopped();
    node.crash_loop.step = Duration::from_millis(100);
    node.boot().await;
    node.control.apply("crash", "u1", sh("exit 1"));
    node.control.container("u1", "restarted often", |of| of.restart_count >= 4).await;
}

#[tokio::test]
async fn image_change_resets_back_off() {
    let mut node = Node::stopped();
    (node.crash_loop.step, node.crash_loop.max) = (Duration::from_secs(3600), Duration::from_secs(3600));
    node.boot().await;
    let crashing = |image: &str| sh_with("exit 1", json!({"image": image}));
    node.control.apply("crash", "u1", crashing("web:1"));
    let backs_off = |of: &k8s_openapi::api::core::v1::ContainerStatus| {
        let waiting = of.state.as_ref().and_then(|state| state.waiting.as_ref());
        waiting.is_some_and(|waiting| waiting.reason.as_deref() == Some("CrashLoopBackOff"))
    };
    node.control.container("u1", "CrashLoopBackOff", backs_off).await;
    node.control.apply("crash", "u1", crashing("web:2"));
    // With the new image, the first restart is immediate again.
    let again = node.control.container("u1", "two runs more", |of| of.restart_count == 3 && backs_off(of)).await;
    assert_eq!(again.image, "web:2");
}
