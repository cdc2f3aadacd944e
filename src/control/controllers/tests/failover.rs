//! Silent nodes, with the scheduler and all controllers.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, ResourceQuota};
use phalanx_api::failover::{SETTINGS_NAME, SETTINGS_NAMESPACE};
use phalanx_failover::single::{Reply, Round};
use phalanx_objects::failover::UNFENCED_KEY;
use phalanx_store::{Op, Txn};

use super::*;
use crate::pods::failover::{Fencing, fencing, is_displaced, is_reachable, replaces};

async fn set(cluster: &Cluster, data: Value) {
    let settings: ConfigMap =
        serde_json::from_value(json!({"metadata": {"name": SETTINGS_NAME}, "data": data})).unwrap();
    cluster.registry.api().create(Some(SETTINGS_NAMESPACE), &settings, &WriteOptions::default()).await.unwrap();
}

fn uids(pods: &[Pod]) -> BTreeSet<String> {
    pods.iter().filter_map(|pod| pod.metadata.uid.clone()).collect()
}

fn claim() -> Value {
    json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}})
}

/// One pod of each kind that must not get a second copy, and two replicas that may, all on `node-0`. `node-1` is free.
async fn workloads() -> (Cluster, Vec<Pod>) {
    let cluster = Cluster::start(2).await;
    let mut all = ["web", "recreate", "claimed", "db"].map(|name| deployment(name, if name == "web" { 2 } else { 1 }));
    for manifest in &mut all {
        manifest["spec"]["template"]["spec"]["nodeSelector"] = json!({"open": "yes"});
    }
    let [web, mut recreate, mut claimed, db] = all;
    open(&cluster, "node-0").await;
    recreate["spec"]["strategy"] = json!({"type": "Recreate"});
    claimed["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    cluster.create::<PersistentVolumeClaim>(json!({"metadata": {"name": "data"}, "spec": claim()})).await;
    for manifest in [web, recreate, claimed] {
        cluster.create::<Deployment>(manifest).await;
    }
    cluster.create::<StatefulSet>(db).await;
    let spec = json!({"nodeName": "node-0", "containers": [{"name": "c", "image": "x"}]});
    cluster.create::<Pod>(json!({"metadata": {"name": "bare"}, "spec": spec})).await;
    let originals = cluster.ready_pods(6).await;
    open(&cluster, "node-1").await;
    (cluster, originals)
}

async fn open(cluster: &Cluster, node: &str) {
    let label = Patch::Merge(json!({"metadata": {"labels": {"open": "yes"}}}));
    cluster.registry.api::<Node>().patch(None, node, None, &label, &WriteOptions::default()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_node_keeps_its_pods_and_only_plain_replicas_had_replacements() {
    let (cluster, originals) = workloads().await;
    let offline = originals.iter().filter(|pod| pods::class::starts_offline(pod));
    let offline: Vec<_> = offline.map(|pod| &pod.metadata.name.as_ref().unwrap()[..3]).collect();
    assert_eq!(offline, ["bar", "web", "web"]);

    let all = originals.iter().cloned().map(Arc::new).collect();
    assert_eq!(nodes::node_lost(&cluster.registry, "node-0", all).await.unwrap().evicted, 0);
    let is_surged =
        |pods: &[Pod]| pods.len() == 8 && pods.iter().all(|pod| is_reachable(pod) == replaces(pod).is_some());
    let during = cluster.until::<Pod>("two stand-ins are ready", is_surged).await;
    assert!(during.iter().filter_map(replaces).all(|name| name.starts_with("web-")));
    assert!(during.iter().all(|pod| pods::is_active(pod) && pods::is_ready(pod)));

    nodes::node_back(&cluster.registry, "node-0").await.unwrap();
    assert_eq!(uids(&cluster.ready_pods(6).await), uids(&originals));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_are_evicted_after_the_configured_time() {
    let (cluster, originals) = workloads().await;
    nodes::node_lost(&cluster.registry, "node-0", Vec::new()).await.unwrap();
    set(&cluster, json!({"notReadyAfter": "0s", "evictAfter": "0s"})).await;
    let is_evicted = |pods: &[Pod]| {
        pods.iter()
            .filter(|pod| pods::is_active(pod))
            .all(|pod| !uids(&originals).contains(pod.metadata.uid.as_ref().unwrap()))
    };
    cluster.until::<Pod>("no original is left", is_evicted).await;
    cluster.event("TaintManagerEviction", "default/bare").await;
    cluster.event("NodeNotReady", "node-0").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_an_earlier_version_keeps_fencing_the_pods_that_can_move() {
    let cluster = Cluster::start(2).await;
    let earlier = Txn { success: vec![Op::Delete { key: UNFENCED_KEY.to_owned() }], ..Txn::default() };
    cluster.store.txn(earlier).await.unwrap();
    cluster.registry.ensure_bootstrap().await.unwrap();
    let [moves, mut tied, mut asks] = ["moves", "tied", "asks"].map(|name| deployment(name, 1));
    for manifest in [&mut tied, &mut asks] {
        manifest["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim()}]);
    }
    asks["spec"]["template"]["metadata"]["annotations"] = json!({"phalanx.dev/exclusive": "true"});
    for manifest in [moves, tied, asks] {
        cluster.create::<StatefulSet>(manifest).await;
    }
    cluster.ready_pods(3).await;
    let fenced = |expected: &'static [&'static str]| {
        move |pods: &[Pod]| {
            let fenced = pods.iter().filter(|pod| fencing(pod) == Fencing::NodeLease);
            fenced.map(|pod| pod.metadata.name.as_deref().unwrap()).eq(expected.iter().copied())
        }
    };
    cluster.until::<Pod>("the tied pod is unfenced", fenced(&["asks-0", "moves-0"])).await;
    set(&cluster, json!({"exclusive": "false"})).await;
    cluster.until::<Pod>("only the pod that asks is fenced", fenced(&["asks-0"])).await;
    cluster.stop().await;
}

fn interchangeable() -> Value {
    let mut manifest = deployment("web", 1);
    manifest["metadata"]["annotations"] = json!({"phalanx.dev/extra-replica": "true"});
    manifest
}

/// Cuts off the node of a Deployment's only pod. Returns that pod.
async fn suspect_replica(cluster: &Cluster, manifest: Value) -> Pod {
    cluster.create::<Deployment>(manifest).await;
    let original = cluster.ready_pods(1).await.remove(0);
    nodes::node_lost(&cluster.registry, pods::node_name(&original).unwrap(), Vec::new()).await.unwrap();
    original
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pair_counts_once_in_a_quota_and_in_a_budget() {
    let cluster = Cluster::start(2).await;
    cluster.create::<ResourceQuota>(json!({"metadata": {"name": "one"}, "spec": {"hard": {"pods": "1"}}})).await;
    let budget = json!({"minAvailable": 1, "selector": {}});
    cluster.create::<PodDisruptionBudget>(json!({"metadata": {"name": "all"}, "spec": budget})).await;
    let original = suspect_replica(&cluster, interchangeable()).await;
    let pair = cluster.ready_pods(2).await;

    let used = |count: &'static str| {
        move |quotas: &[ResourceQuota]| serde_json::to_value(&quotas[0]).unwrap()["status"]["used"]["pods"] == count
    };
    cluster.registry.recount("default").await.unwrap();
    assert!(used("1")(&cluster.list().await));
    let kind = cluster.registry.api::<Pod>().kind().unwrap().clone();
    for name in pair.iter().map(|pod| pod.metadata.name.as_deref().unwrap()) {
        let evicted = cluster.registry.evict(&kind, "default", name, &DeleteOptions::default()).await;
        assert_eq!(evicted.err().map(|status| status.http_code()), Some(429));
    }

    let relabel = json!({"metadata": {"labels": {"app": "other"}}});
    cluster.patch::<Pod>(original.metadata.name.as_deref().unwrap(), relabel).await;
    cluster.until("a pod that has left its set counts separately", used("2")).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_without_surge_gets_an_extra_replica_only_after_it_opts_in() {
    let cluster = Cluster::start(2).await;
    let mut manifest = deployment("web", 1);
    manifest["spec"]["strategy"] = json!({"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}});
    suspect_replica(&cluster, manifest).await;
    let during = cluster.until::<Pod>("a suspect pod", |pods| !pods.iter().all(is_reachable)).await;
    assert!(!during.iter().any(pods::failover::is_displaced));

    let opt_in = json!({"metadata": {"annotations": {"phalanx.dev/extra-replica": "true"}}});
    cluster.patch::<Deployment>("web", opt_in).await;
    cluster.ready_pods(2).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_extra_replica_gets_the_traffic_only_while_its_original_does_not_answer() {
    let cluster = Cluster::start(2).await;
    let service = json!({"selector": {"app": "web"}, "ports": [{"port": 80}]});
    cluster.create::<Service>(json!({"metadata": {"name": "web"}, "spec": service})).await;
    let original = suspect_replica(&cluster, interchangeable()).await;
    let node = pods::node_name(&original).unwrap();

    for answers in [false, true, false] {
        cluster.watches.answers.set(node, original.metadata.uid.as_deref().unwrap(), answers);
        let is_routed = |slices: &[EndpointSlice]| {
            let endpoints = slices.iter().flat_map(phalanx_network::catalog::endpoints);
            let ready = endpoints.filter(|endpoint| phalanx_network::ports::is_ready(endpoint));
            ready.filter_map(|endpoint| endpoint.node_name.as_deref()).map(|name| name == node).eq([answers])
        };
        cluster.until("one pod of the pair is an endpoint", is_routed).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scaling_down_keeps_the_replica_that_serves() {
    let cluster = Cluster::start(2).await;
    let mut manifest = deployment("web", 1);
    manifest["spec"]["strategy"] = json!({"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}});
    suspect_replica(&cluster, manifest).await;
    cluster.until::<Pod>("a suspect pod", |pods| !pods.iter().all(is_reachable)).await;
    cluster.patch::<Deployment>("web", json!({"spec": {"replicas": 3}})).await;
    cluster
        .until::<ReplicaSet>("three replicas", |sets| sets[0].status.as_ref().unwrap().ready_replicas == Some(3))
        .await;

    cluster.patch::<Deployment>("web", json!({"spec": {"replicas": 1}})).await;
    let active = |pods: &[Pod]| pods.iter().filter(|pod| pods::is_active(pod)).map(is_reachable).collect::<Vec<_>>();
    let left = cluster.until::<Pod>("one replica", |pods| active(pods).len() == 1).await;

    assert_eq!(active(&left), [true]);
    cluster.stop().await;
}

async fn probe(cluster: &Cluster, pod: &Pod, machine: Reply) {
    cluster.watches.singles.until_wanted().await;
    cluster.watches.singles.record(pods::node_name(pod).unwrap(), pod, Round { machine, ..Round::default() });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_replica_is_replaced_for_good_once_nothing_answers() {
    let cluster = Cluster::start(2).await;
    set(&cluster, json!({"replaceAfter": "0s"})).await;
    let original = suspect_replica(&cluster, deployment("web", 1)).await;
    let during = cluster.until::<Pod>("a suspect pod", |pods| !pods.iter().all(is_reachable)).await;
    assert!(!during.iter().any(is_displaced), "it has not been probed");

    probe(&cluster, &original, Reply::None).await;
    cluster.event("SuccessfulDelete", "has been replaced").await;
    nodes::node_back(&cluster.registry, pods::node_name(&original).unwrap()).await.unwrap();

    assert_eq!(replaces(&cluster.ready_pods(1).await[0]), original.metadata.name.as_deref());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_replica_is_not_replaced_within_its_toleration() {
    let cluster = Cluster::start(2).await;
    set(&cluster, json!({"replaceAfter": "0s"})).await;
    let lasting = |seconds: u32| json!([{"key": nodes::core::UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}]);
    let mut manifest = deployment("web", 1);
    manifest["spec"]["template"]["spec"]["tolerations"] = lasting(3600);
    let original = suspect_replica(&cluster, manifest).await;

    // The pass that records this answer has also read the silence before it.
    probe(&cluster, &original, Reply::None).await;
    cluster.until::<Pod>("a suspect pod", |pods| !pods.iter().all(is_reachable)).await;
    cluster.watches.answers.set(pods::node_name(&original).unwrap(), original.metadata.uid.as_deref().unwrap(), true);
    let during = cluster.until::<Pod>("the answer is recorded", |pods| pods.iter().all(is_reachable)).await;
    assert!(matches!(&during[..], [pod] if pod.metadata.uid == original.metadata.uid && !is_displaced(pod)));

    cluster
        .patch::<Pod>(original.metadata.name.as_deref().unwrap(), json!({"spec": {"tolerations": lasting(1)}}))
        .await;
    cluster.event("SuccessfulDelete", "has been replaced").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_or_a_mass_failure_cancels_a_replacement_that_is_not_ready() {
    let cluster = Cluster::start(4).await;
    set(&cluster, json!({"replaceAfter": "0s"})).await;
    open(&cluster, "node-0").await;
    let mut manifest = deployment("web", 1);
    manifest["spec"]["template"]["spec"]["nodeSelector"] = json!({"open": "yes"});
    let original = suspect_replica(&cluster, manifest).await;
    let is_alone =
        |pods: &[Pod]| matches!(pods, [pod] if pod.metadata.uid == original.metadata.uid && pods::is_active(pod));

    probe(&cluster, &original, Reply::None).await;
    cluster.until::<Pod>("a replacement without a node", |pods| pods.len() == 2).await;
    probe(&cluster, &original, Reply::Refused).await;
    cluster.until::<Pod>("only the original", is_alone).await;

    probe(&cluster, &original, Reply::None).await;
    cluster.until::<Pod>("another replacement", |pods| pods.len() == 2).await;
    for node in ["node-1", "node-2"] {
        nodes::node_lost(&cluster.registry, node, Vec::new()).await.unwrap();
    }
    cluster.until::<Pod>("only the original", is_alone).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_replica_of_a_shrunken_workload_waits_for_the_control_plane_after_a_reboot() {
    let cluster = Cluster::start(2).await;
    cluster.create::<Deployment>(deployment("web", 2)).await;
    assert!(cluster.ready_pods(2).await.iter().all(pods::class::starts_offline));

    cluster.patch::<Deployment>("web", json!({"spec": {"replicas": 1}})).await;

    cluster.until::<Pod>("one pod that waits", |pods| matches!(pods, [pod] if !pods::class::starts_offline(pod))).await;
    cluster.stop().await;
}
