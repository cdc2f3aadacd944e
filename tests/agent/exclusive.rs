//! Exclusive pods on a node that loses and regains its lease.
use std::path::Path;

use async_trait::async_trait;
use phalanx_runtime::{Container, ContainerSpec, Runtime, RuntimeError};
use tokio::sync::Semaphore;

use super::*;

#[tokio::test]
async fn pod_deleted_while_waiting_for_lease_frees_its_name() {
    let node = Node::start().await;
    node.control.apply_exclusive("db", "u1", sh(SLEEP));
    let is_known = |_: &Control| node.agent().layout().assignment("u1").exists().then_some(());
    node.control.until("it waits", is_known).await;
    node.control.remove("u1", true);
    node.control.apply_exclusive("db", "u2", sh(SLEEP));
    node.system().named::<SyncActor>("agent/sync").ask(Unfence).await.unwrap();
    node.control.ready("u2").await;
    assert!(node.state("u1", "c", 0).is_none(), "it never ran");
}

#[tokio::test]
async fn pod_stops_immediately_when_its_object_is_removed() {
    let node = Node::start().await;
    node.system().named::<SyncActor>("agent/sync").ask(Unfence).await.unwrap();
    let deaf = node.dir.path().join("deaf");
    let script = format!("trap '' TERM; touch {}; while :; do sleep 0.05; done", deaf.display());
    let mut spec = sh_with(&script, json!({"readinessProbe": probe(&format!("test -e {}", deaf.display()), 1)}));
    spec["terminationGracePeriodSeconds"] = 600.into();
    node.control.apply_exclusive("db", "u1", spec);
    node.control.ready("u1").await;
    let pid = node.pid("u1", 0);
    // The agent is not notified. It learns of the removal from the response to its next status report.
    node.control.remove("u1", false);
    std::fs::remove_file(deaf).unwrap();
    dies(pid).await;
}

#[tokio::test]
async fn existing_pod_restarts_on_node_under_pressure() {
    let mut node = Node::start().await;
    node.system().named::<SyncActor>("agent/sync").ask(Unfence).await.unwrap();
    node.control.apply_exclusive("db", "u1", sh(SLEEP));
    node.control.ready("u1").await;
    node.kill_agent();
    // The threshold is always exceeded, but evicts nothing for an hour.
    node.tune = |config| {
        let short = ("memory.available<1Ei", "memory.available=1h");
        config.eviction = eviction::Settings::parse("", short.0, short.1, "", "5m", 0).unwrap();
    };
    node.boot().await;
    let is_short = |control: &Control| {
        let conditions = control.node()?.status?.conditions?;
        conditions.iter().any(|of| of.type_ == "MemoryPressure" && of.status == "True").then_some(())
    };
    node.control.until("it is short", is_short).await;
    let sync = node.system().named::<SyncActor>("agent/sync");
    sync.ask(Fence).await.unwrap();
    sync.ask(Unfence).await.unwrap();
    node.control.container("u1", "it runs again", |of| of.restart_count == 1 && of.ready).await;
    node.control.apply("new", "u2", sh(SLEEP));
    assert_eq!(node.control.phase("u2", "Failed").await.reason.as_deref(), Some("Evicted"));
}

#[tokio::test]
async fn fenced_pod_is_unready_and_keeps_data_and_logs_until_removed() {
    let node = Node::start().await;
    let sync = node.system().named::<SyncActor>("agent/sync");
    sync.ask(Unfence).await.unwrap();
    node.control.apply_exclusive("db", "u1", sh("echo run >> kept; echo hello; exec sleep 1000"));
    node.control.ready("u1").await;
    let layout = node.agent().layout().clone();
    let (kept, log) = (layout.pod_work("u1").join("c/kept"), layout.pod_logs("default", "db", "u1").join("c/0.log"));
    let has = |path: &Path, text: &str| std::fs::read_to_string(path).is_ok_and(|read| read.contains(text));
    node.control.until("it has written", |_| has(&log, "hello").then_some(())).await;
    sync.ask(Fence).await.unwrap();
    node.control.container("u1", "it is reported as not ready", |of| !of.ready).await;
    sync.ask(Unfence).await.unwrap();
    was_cut_off(&node, 1).await;
    node.control.until("it finds what it wrote", |_| has(&kept, "run\nrun\n").then_some(())).await;
    assert!(has(&log, "hello"));

    sync.ask(Fence).await.unwrap();
    node.control.remove("u1", true);
    node.control.until("its data goes with it", |_| (!kept.exists() && !log.exists()).then_some(())).await;
}

#[tokio::test]
async fn pod_gets_sigterm_before_its_lease_expires_and_restarts_on_renewal() {
    let node = Node::start().await;
    let signalled = node.dir.path().join("signalled");
    let script = format!("trap ': > {}' TERM; touch armed; while :; do sleep 1 & wait; done", signalled.display());
    let spec = sh_with(&script, json!({"readinessProbe": probe("test -e armed", 1)}));
    node.control.apply_with("db", "u1", spec, json!({"phalanx.dev/exclusive": "4s"}));
    node.control.ready("u1").await;
    let first = node.pid("u1", 0);
    assert_eq!(
        node.system().named::<SyncActor>("agent/sync").ask(Fence).await.unwrap(),
        0,
        "the node's lease is not its own"
    );
    node.control.cut();
    dies(first).await;
    assert!(signalled.exists());
    node.control.heal();
    was_cut_off(&node, 1).await;
}

#[tokio::test]
async fn lifting_fencing_keeps_running_pod_alive() {
    let mut node = Node::start().await;
    let (sync, lease) = (node.system().named::<SyncActor>("agent/sync"), node.agent().lease());
    lease.hold_until(u64::MAX >> 2);
    sync.ask(Unfence).await.unwrap();
    for (name, uid) in [("lifted", "u1"), ("fenced", "u2")] {
        node.control.apply_exclusive(name, uid, sh(SLEEP));
        node.control.ready(uid).await;
    }
    let (lifted, fenced) = (node.pid("u1", 0), node.pid("u2", 0));
    node.control.apply_with("lifted", "u1", sh(SLEEP), json!({"phalanx.dev/exclusive": "false"}));
    let assignment = node.agent().layout().assignment("u1");
    let is_lifted =
        |_: &Control| std::fs::read_to_string(&assignment).ok()?.contains(r#"exclusive":"false"#).then_some(());
    node.control.until("the node has heard of it", is_lifted).await;
    node.kill_agent();
    lease.hold_until(1);
    dies(fenced).await;
    assert!(alive(lifted));
}

/// Wraps the `sim` runtime so that each container start waits for a permit.
struct Held {
    sim: SimRuntime,
    begins: Semaphore,
    may_begin: Semaphore,
}

#[async_trait]
impl Runtime for Held {
    fn name(&self) -> &'static str {
        "held"
    }

    async fn start(&self, spec: ContainerSpec) -> Result<Arc<dyn Container>, RuntimeError> {
        self.begins.add_permits(1);
        self.may_begin.acquire().await.unwrap().forget();
        self.sim.start(spec).await
    }

    async fn adopt(&self, dir: &Path) -> Result<Option<Arc<dyn Container>>, RuntimeError> {
        self.sim.adopt(dir).await
    }
}

#[tokio::test]
async fn container_started_after_lease_expiry_is_killed() {
    let held = Arc::new(Held { sim: SimRuntime::default(), begins: Semaphore::new(0), may_begin: Semaphore::new(0) });
    let mut node = Node::stopped();
    let config = AgentConfig { eviction: eviction::Settings::local(), ..AgentConfig::new("n1", node.dir.path()) };
    node.begin(Agent::new(config, Runtimes::new(held.clone()), node.control.clone()).unwrap()).await;
    let sync = node.system().named::<SyncActor>("agent/sync");
    sync.ask(Unfence).await.unwrap();
    node.control.apply_exclusive("db", "u1", json!({"containers": [{"command": ["serve"]}]}));
    held.begins.acquire().await.unwrap().forget();
    assert_eq!(sync.ask(Fence).await.unwrap(), 1);
    // One permit for this container, and one for its replacement once the lease is back.
    held.may_begin.add_permits(2);
    sync.ask(Unfence).await.unwrap();
    was_cut_off(&node, 1).await;
}
