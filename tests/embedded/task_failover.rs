//! Tests when the pods of a silent node get a second copy. All nodes share this machine, whose kernel keeps answering.

use std::time::{Duration, Instant};

use phalanx::k8s_openapi::api::apps::v1::Deployment;
use phalanx::k8s_openapi::api::core::v1::Pod;
use phalanx::kube::api::{ListParams, Patch, PatchParams};
use phalanx::kube::{Api, Client};
use phalanx::{App, Cluster, TaskDeployment};
use serde_json::json;

use super::member::Peers;
use super::{POLLER, WITHIN, container, ready, serve};

const REPLACE_AFTER: Duration = Duration::from_secs(15);

fn app(deployment: TaskDeployment) -> App {
    App::new().task("web", serve).deployment(deployment)
}

async fn set_replace_after(cluster: &Cluster, duration: &str) {
    let settings = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"replaceAfter": duration},
        "metadata": {"name": "phalanx-failover", "namespace": "kube-system"}});
    cluster.apply_yaml(&settings.to_string()).await.expect("applied");
}

/// Returns the node of each pod that has started and is not being deleted.
fn nodes_of(pods: &[Pod]) -> Vec<String> {
    let runs = |pod: &&Pod| container(pod).is_some_and(|c| c.ready) && pod.metadata.deletion_timestamp.is_none();
    pods.iter().filter(runs).filter_map(|pod| pod.spec.as_ref()?.node_name.clone()).collect()
}

async fn until_nodes(cluster: &Cluster, what: &str, holds: impl Fn(&[String]) -> bool) {
    let check = async || cluster.list::<Pod>("default").await.is_ok_and(|pods| holds(&nodes_of(&pods)));
    POLLER.until_async(what, check).await;
}

/// Waits for the Deployment `web`, and returns the node of one of its pods.
async fn node_of_web(cluster: &Cluster, replicas: i32) -> String {
    cluster.wait_for("default", "web", ready(replicas), WITHIN).await.expect("ready");
    nodes_of(&cluster.list("default").await.expect("listed")).remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_task_that_is_cut_off_is_replaced_only_after_the_wait() {
    let check = async |deployment| {
        let cluster = Cluster::builder().nodes(3).app(app(deployment)).start().await.expect("started");
        let silent = node_of_web(&cluster, 1).await;

        let began = Instant::now();
        cluster.partition_node(&silent).expect("cut");
        until_nodes(&cluster, "a second copy", |nodes| nodes.iter().any(|node| *node != silent)).await;
        assert!(began.elapsed() >= REPLACE_AFTER, "{:?}", began.elapsed());

        until_nodes(&cluster, "the first copy deleted", |nodes| !nodes.contains(&silent)).await;
        cluster.heal_node(&silent).expect("healed");
        cluster.shutdown().await.expect("shut down");
    };
    tokio::join!(check(TaskDeployment::new("web")), check(TaskDeployment::new("web").host_network()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_task_is_replaced_when_one_of_three_members_crashes() {
    let running = async |client: &Client| {
        let pods = Api::<Pod>::default_namespaced(client.clone()).list(&ListParams::default()).await;
        pods.map(|pods| nodes_of(&pods.items)).unwrap_or_default()
    };
    let peers = Peers::new(3);
    let mut members = peers.start(&app(TaskDeployment::new("web"))).await;
    let client = members[0].client().await.expect("a client");
    POLLER.until_async("the task runs", async || running(&client).await.len() == 1).await;

    let crashed = running(&client).await.remove(0);
    members.retain(|member| member.name() != crashed);

    let client = members[0].client().await.expect("a client");
    let is_replaced = async || matches!(&running(&client).await[..], [node] if *node != crashed);
    POLLER.until_async("the task is replaced", is_replaced).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn several_replicas_and_a_lone_one_that_asks_do_not_wait() {
    let web = || TaskDeployment::new("web");
    for (deployment, replicas) in [(web().extra_replica(), 1), (web().replicas(2).host_network(), 2)] {
        let cluster = Cluster::builder().nodes(3).app(app(deployment)).start().await.expect("started");
        set_replace_after(&cluster, "5m").await;
        let silent = node_of_web(&cluster, replicas).await;

        cluster.partition_node(&silent).expect("cut");
        let elsewhere = |nodes: &[String]| nodes.iter().filter(|node| **node != silent).count() >= replicas as usize;
        until_nodes(&cluster, "extra replicas", elsewhere).await;

        cluster.heal_node(&silent).expect("healed");
        cluster.shutdown().await.expect("shut down");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_process_is_replaced_when_its_node_is_unplugged() {
    const WEB: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {runtimeClassName: process, containers: [{name: c, image: none, command: [sleep, '1000']}]}
";
    let cluster = Cluster::builder().nodes(3).processes(env!("CARGO_BIN_EXE_phalanx")).start().await.expect("started");
    set_replace_after(&cluster, "2s").await;
    cluster.apply_yaml(WEB).await.expect("applied");
    let silent = node_of_web(&cluster, 1).await;

    cluster.unplug_node(&silent).await.expect("unplugged");
    until_nodes(&cluster, "its replacement", |nodes| matches!(nodes, [node] if *node != silent)).await;
    cluster.shutdown().await.expect("shut down");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_with_a_port_of_the_only_node_can_be_updated() {
    let web = TaskDeployment::new("web").port(8080).host_network();
    let cluster = Cluster::builder().app(app(web)).start().await.expect("started");
    node_of_web(&cluster, 1).await;

    let deployments = Api::<Deployment>::default_namespaced(cluster.client().await.expect("a client"));
    let change = json!({"spec": {"template": {"metadata": {"labels": {"release": "2"}}}}});
    deployments.patch("web", &PatchParams::default(), &Patch::Merge(change)).await.expect("patched");

    let is_updated = async || nodes_of(&cluster.select("default", "release=2").await.expect("listed")).len() == 1;
    POLLER.until_async("the new pod runs", is_updated).await;
    cluster.shutdown().await.expect("shut down");
}
