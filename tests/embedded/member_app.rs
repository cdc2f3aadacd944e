//! Tests an `App` in the in-process `Cluster`: actors across failures, and controllers. Also a task's handover.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use phalanx::actors::{Actor, ActorRef, Actors, CallError, Ctx, Exit, Handler, Instance, Reply, ShardOptions};
use phalanx::k8s_openapi::api::apps::v1::Deployment;
use phalanx::k8s_openapi::api::core::v1::{ConfigMap, Endpoints, Node, Pod};
use phalanx::kube::api::{Patch, PatchParams};
use phalanx::kube::runtime::controller::Action;
use phalanx::kube::{Api, Client, ResourceExt};
use phalanx::{App, Cluster, Member, Role, TaskContext, TaskDeployment};
use serde::{Deserialize, Serialize};

use super::member::{Peers, eventually};
use super::{WITHIN, config_map, is_ready, ready, serve};

/// A saved counter.
pub struct Counter {
    instance: Instance,
    value: u64,
}

/// Raises the counter to at least this value, and returns the value and the node. Idempotent.
#[derive(Serialize, Deserialize)]
pub struct Raise(pub u64);

phalanx::remote_actor!(Counter { Raise => (u64, String) });

impl Actor for Counter {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.instance.restore(ctx, |counter: &mut Self, value: u64| counter.value = value);
        Ok(())
    }
}

impl Handler<Raise> for Counter {
    fn handle(&mut self, Raise(value): Raise, ctx: &mut Ctx<Self>) -> Reply<(u64, String)> {
        self.value = self.value.max(value);
        self.instance.persist(ctx, &self.value, (self.value, self.instance.node().to_owned()))
    }
}

pub fn counters() -> App {
    let counter = |instance: Instance| Counter { instance, value: 0 };
    App::new().sharded_with("counter", ShardOptions::default().shards(6), counter).singleton("total", counter)
}

/// Repeats the call while nodes fail.
pub async fn raise(counter: &ActorRef<Counter>, value: u64) -> (u64, String) {
    let deadline = tokio::time::Instant::now() + WITHIN;
    loop {
        match counter.ask(Raise(value)).await {
            Ok(reply) => return reply,
            Err(error) => assert!(tokio::time::Instant::now() < deadline, "{error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn entities_and_singletons_keep_their_state_across_a_kill_and_a_partition() {
    let cluster = Cluster::builder().nodes(4).app(counters()).start().await.expect("started");
    let from = |node: &str| cluster.actors(node).expect("a node");
    let other = |node: &str| if node == "n1" { "n2" } else { "n1" };

    let (_, owner) = raise(&from("n4").sharded("counter", "a"), 7).await;
    let through_owner = from(&owner).sharded::<Counter>("counter", "a");
    cluster.kill_node(&owner).await.expect("killed");
    let (value, successor) = raise(&from(other(&owner)).sharded("counter", "a"), 0).await;
    assert!(value == 7 && successor != owner, "{value} on {successor}");
    cluster.start_node(&owner).await.expect("started");
    assert_eq!(raise(&through_owner, 0).await.0, 7, "a reference survives the restart of its node");

    let (_, owner) = raise(&from("n1").singleton("total"), 9).await;
    cluster.partition_node(&owner).expect("partitioned");
    let (value, successor) = raise(&from(other(&owner)).singleton("total"), 0).await;
    assert!(value == 9 && successor != owner, "{value} on {successor}");
    cluster.heal_node(&owner).expect("healed");
    cluster.shutdown().await.expect("shut down");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_controller_reconciles_again_after_a_panic() {
    static HAS_PANICKED: AtomicBool = AtomicBool::new(false);
    async fn reconcile(map: Arc<ConfigMap>, client: Client) -> Result<Action, phalanx::kube::Error> {
        if map.name_any() == "wanted" {
            assert!(HAS_PANICKED.swap(true, Ordering::SeqCst), "a deliberate panic");
            let seen = Patch::Merge(serde_json::json!({"data": {"seen": "yes"}}));
            Api::<ConfigMap>::default_namespaced(client).patch("wanted", &PatchParams::default(), &seen).await?;
        }
        Ok(Action::await_change())
    }
    let cluster = Cluster::builder().app(App::new().controller("maps", reconcile)).start().await.expect("started");
    cluster.apply(&config_map("wanted", &[])).await.expect("applied");
    let seen = |map: &ConfigMap| map.data.as_ref().is_some_and(|data| data.contains_key("seen"));
    cluster.wait_for("default", "wanted", seen, WITHIN).await.expect("reconciled");
    cluster.shutdown().await.expect("shut down");
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_and_controllers_call_actors_in_a_cluster_and_in_a_member() {
    async fn task(context: TaskContext, actors: Actors) -> Result<(), CallError> {
        actors.sharded::<Counter>("counter", "task").ask(Raise(1)).await?;
        context.stopped().await;
        Ok(())
    }
    async fn reconcile(_: Arc<Node>, _: Client, actors: Actors) -> Result<Action, CallError> {
        actors.sharded::<Counter>("counter", "controller").ask(Raise(1)).await?;
        Ok(Action::await_change())
    }
    let app = counters().task_with_actors("caller", task).deployment(TaskDeployment::new("caller"));
    let app = app.controller_with_actors("nodes", |controller, _| controller, reconcile);

    let peers = Peers::new(1);
    let member = peers.start(&app).await.remove(0);
    let cluster = Cluster::builder().app(app).start().await.expect("started");
    for actors in [member.actors(), cluster.actors("n1").expect("a node")] {
        for key in ["task", "controller"] {
            eventually(key, async || raise(&actors.sharded("counter", key), 0).await.0 == 1).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_undoes_scaling_only_if_the_declaration_has_changed() {
    let dir = tempfile::tempdir().expect("tempdir");
    let start = |replicas: u32| {
        let web = TaskDeployment::new("web").replicas(replicas).port(8080).env("A", "b").spread();
        Cluster::builder().dir(dir.path()).app(App::new().task("web", serve).deployment(web)).start()
    };
    let cluster = start(1).await.expect("started");
    cluster.wait_for("default", "web", ready(1), WITHIN).await.expect("ready");
    let deployments = Api::<Deployment>::default_namespaced(cluster.client().await.expect("a client"));
    let scale = Patch::Merge(serde_json::json!({"spec": {"replicas": 3}}));
    deployments.patch("web", &PatchParams::default(), &scale).await.expect("scaled");
    cluster.shutdown().await.expect("shut down");
    for (declared, expected) in [(1, 3), (2, 2)] {
        let cluster = start(declared).await.expect("resumed");
        let web: Deployment = cluster.get("default", "web").await.expect("it exists");
        assert_eq!(web.spec.and_then(|spec| spec.replicas), Some(expected));
        cluster.shutdown().await.expect("shut down");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_on_the_host_network_is_an_endpoint_at_the_address_of_its_node() {
    let web = TaskDeployment::new("web").port(8080).host_network();
    let cluster = Cluster::builder().app(App::new().task("web", serve).deployment(web)).start().await.expect("started");
    cluster.wait_for("default", "web", ready(1), WITHIN).await.expect("ready");
    let pods: Vec<Pod> = cluster.list("default").await.expect("listed");
    let host_ip = pods[0].status.as_ref().and_then(|status| status.host_ip.clone()).expect("an address");
    let lists_node = |endpoints: &Endpoints| {
        let addresses = endpoints.subsets.iter().flatten().flat_map(|subset| subset.addresses.iter().flatten());
        addresses.map(|address| &address.ip).eq([&host_ip])
    };
    cluster.wait_for("default", "web", lists_node, WITHIN).await.expect("an endpoint");
    cluster.shutdown().await.expect("shut down");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_replica_runs_throughout_the_shutdown_of_its_member() {
    static RUNNING: AtomicUsize = AtomicUsize::new(0);
    static HAD_GAP: AtomicBool = AtomicBool::new(false);
    async fn counted(context: TaskContext) -> Result<(), String> {
        RUNNING.fetch_add(1, Ordering::SeqCst);
        context.set_ready(true);
        context.stopped().await;
        HAD_GAP.fetch_or(RUNNING.fetch_sub(1, Ordering::SeqCst) == 1, Ordering::SeqCst);
        Ok(())
    }
    let dir = tempfile::tempdir().expect("tempdir");
    let member = |name: &str| {
        let app = App::new().task("web", counted).deployment(TaskDeployment::new("web").reports_readiness());
        let builder = Member::builder().name(name).dir(dir.path().join(name)).app(app);
        // The grace period is so long that only the replacement can end the wait in time.
        builder.listen("127.0.0.1:0").api("127.0.0.1:0").start_timeout(WITHIN).shutdown_grace(WITHIN * 4)
    };
    let leaving = member("leaving").start().await.expect("started");
    let client = leaving.client().await.expect("a client");
    let (deployments, nodes) = (Api::<Deployment>::default_namespaced(client.clone()), Api::<Node>::all(client));
    eventually("the pod is ready", async || deployments.get("web").await.is_ok_and(|web| ready(1)(&web))).await;
    let token = leaving.create_token(Role::Agent).await.expect("a token");
    let _staying = member("staying").role(Role::Agent).join(token).start().await.expect("joins");
    eventually("the node is ready", async || nodes.get("staying").await.is_ok_and(|node| is_ready(&node))).await;
    eventually("it is a known member", async || leaving.members().borrow().len() == 2).await;

    tokio::time::timeout(WITHIN, leaving.shutdown()).await.expect("in time").expect("shut down");
    assert!(!HAD_GAP.load(Ordering::SeqCst), "the task stopped before its replacement ran");
    assert_eq!(RUNNING.load(Ordering::SeqCst), 1);
}
