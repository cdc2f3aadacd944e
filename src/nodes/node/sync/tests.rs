use phalanx_actors::{Strategy, SupervisorSpec};
use phalanx_runtime::Runtimes;
use phalanx_runtime::sim::SimRuntime;
use serde_json::json;

use super::*;
use crate::AgentConfig;
use crate::volumes::tests::Objects;

#[tokio::test]
async fn a_pending_launch_is_dropped_once_the_pod_is_assigned_again() {
    let dir = tempfile::tempdir().unwrap();
    let runtimes = Runtimes::new(Arc::new(SimRuntime::default()));
    let agent = Agent::new(AgentConfig::new("n1", dir.path()), runtimes, Arc::new(Objects::default())).unwrap();
    let system = System::builder("n1").build().unwrap();
    system.start(SupervisorSpec::new("pods", Strategy::Dynamic).unlimited()).await.unwrap();
    let pod = json!({"metadata": {"name": "db", "namespace": "default", "uid": "u1"}, "spec": {"containers": []}});
    let fenced = json!({"pod": pod, "ip": null, "accepted_at": "2026-01-01T00:00:00Z", "stop": null});
    let fenced: Assignment = serde_json::from_value(fenced).unwrap();
    // The same UID. The pod waits until a session confirms that it is still assigned here.
    let restarted = Assignment { accepted_at: Timestamp::now(), ..fenced.clone() };
    agent.assignments.put(restarted.clone());
    for (assignment, runs) in [(fenced, false), (restarted, true)] {
        launch(agent.clone(), system.clone(), "pods".to_owned(), assignment).await;
        assert_eq!(system.whereis("pods/default_db").is_some(), runs);
    }
    system.shutdown().await;

    // A later write would create the temporary directory again.
    agent.assignments.layout().flush();
}

#[tokio::test(start_paused = true)]
async fn node_resyncs_assignments_as_soon_as_its_lease_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let (runtimes, control) = (Runtimes::new(Arc::new(SimRuntime::default())), Arc::new(Objects::default()));
    let mut registered = control.registered.subscribe();
    let agent = Agent::new(AgentConfig::new("n1", dir.path()), runtimes, control).unwrap();
    let waits = async {
        let system = System::builder("n1").local().build().unwrap();
        let sync = ChildSpec::actor("sync", move || SyncActor::new(agent.clone()));
        system.start(SupervisorSpec::new("agent", Strategy::OneForOne).child(sync)).await.unwrap();
        // By then the backoff has reached its maximum.
        registered.wait_for(|count| *count > 10).await.unwrap();
        let back = tokio::time::Instant::now();
        system.named::<SyncActor>("agent/sync").ask(Unfence).await.unwrap();
        registered.changed().await.unwrap();
        system.shutdown().await;
        back.elapsed()
    };
    let waited = tokio::task::LocalSet::new().run_until(waits).await;
    assert!(waited < Duration::from_secs(1), "{waited:?}");
}
