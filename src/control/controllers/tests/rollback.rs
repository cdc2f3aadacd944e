//! Automatic rollback of a release that crashes, for each kind of workload.

use k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use phalanx_api::rollback::{AUTO_ROLLBACK, MONITOR};

use super::*;

fn manifest<K: ApiObject>(monitor: &str) -> Value {
    let mut manifest = deployment("web", 4);
    manifest["metadata"]["annotations"] = json!({AUTO_ROLLBACK: "true", MONITOR: monitor});
    if K::KIND == "DaemonSet" {
        manifest["spec"].as_object_mut().unwrap().remove("replicas");
    }

    manifest
}

fn runs(pod: &Pod, image: &str) -> bool {
    pods::is_active(pod)
        && pods::is_ready(pod)
        && pod.spec.as_ref().unwrap().containers[0].image.as_deref() == Some(image)
}

async fn all_run<K: ApiObject>(cluster: &Cluster, image: &str) {
    cluster.until::<Pod>(image, |pods| pods.len() == 4 && pods.iter().all(|pod| runs(pod, image))).await;

    let is_counted = |all: &[K]| {
        let status = &serde_json::to_value(&all[0]).unwrap()["status"];
        let is_updated = status["updatedReplicas"] == 4 || status["updatedNumberScheduled"] == 4;
        is_updated && (status["readyReplicas"] == 4 || status["numberReady"] == 4)
    };
    cluster.until::<K>("four ready pods in the status", is_counted).await;
}

async fn release<K: ApiObject>(cluster: &Cluster, image: &str, monitor: &str) {
    let template = json!({"spec": {"containers": [{"name": "c", "image": image}]}});

    cluster
        .patch::<K>("web", json!({"metadata": {"annotations": {MONITOR: monitor}}, "spec": {"template": template}}))
        .await;
}

/// Reports the third exit of a pod with this image, and returns all pods from before that.
async fn crash(cluster: &Cluster, image: &str) -> Vec<Pod> {
    let pods = cluster.until::<Pod>(image, |pods| pods.iter().any(|pod| runs(pod, image))).await;
    let mut pod = pods.iter().find(|pod| runs(pod, image)).unwrap().clone();

    let exit = json!({"exitCode": 3, "reason": "Error", "startedAt": Timestamp::now(), "finishedAt": Timestamp::now()});
    let state = json!({"waiting": {"reason": "CrashLoopBackOff"}});
    let statuses = json!([{"name": "c", "restartCount": 2, "state": state, "lastState": {"terminated": exit}}]);
    pod.status.as_mut().unwrap().container_statuses = serde_json::from_value(statuses).unwrap();
    cluster.registry.api::<Pod>().update_status(&pod, &WriteOptions::default()).await.unwrap();

    pods
}

/// `kept` is the number of old pods that must outlast a release which never stays up.
async fn rolls_back<K: ApiObject>(kept: usize) {
    let cluster = Cluster::start(4).await;
    let event = format!("{}Rollback", K::KIND);

    let invalid: K = serde_json::from_value(manifest::<K>("30s")).unwrap();
    let refusal = cluster.registry.api::<K>().create(Some("default"), &invalid, &WriteOptions::default()).await;
    assert!(refusal.err().unwrap().message.contains("whole number of seconds"));

    cluster.create::<K>(manifest::<K>("0")).await;
    all_run::<K>(&cluster, "nginx:1").await;

    // A crash soon after the rollout.
    release::<K>(&cluster, "late", "0").await;
    all_run::<K>(&cluster, "late").await;
    crash(&cluster, "late").await;
    cluster.event(&event, "exit code 3").await;
    all_run::<K>(&cluster, "nginx:1").await;

    // A crash during the rollout leads to the last good revision, although that is not a minute old.
    release::<K>(&cluster, "good", "0").await;
    all_run::<K>(&cluster, "good").await;
    release::<K>(&cluster, "early", "3600").await;
    let pods = crash(&cluster, "early").await;
    assert_eq!(pods.iter().filter(|pod| runs(pod, "good")).count(), kept);

    let is_back = |all: &[K]| {
        serde_json::to_value(&all[0]).unwrap()["spec"]["template"]["spec"]["containers"][0]["image"] == "good"
    };
    cluster.until::<K>("the good template", is_back).await;
    all_run::<K>(&cluster, "good").await;

    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashing_deployment_is_rolled_back() {
    rolls_back::<Deployment>(4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashing_stateful_set_is_rolled_back() {
    rolls_back::<StatefulSet>(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crashing_daemon_set_is_rolled_back() {
    rolls_back::<DaemonSet>(3).await;
}
