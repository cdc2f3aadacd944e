//! An autoscaler and its Deployment, with all controllers. On the simulated nodes, a container's usage is its pod's
//! annotation `uses`.

use std::sync::Arc;

use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::Pod;
use phalanx_agent_api::usage::{ContainerUsage, NodeUsage, Usage};
use phalanx_objects::{ListOptions, Registry};
use serde_json::json;

use super::{Cluster, Exit, deployment};
use crate::autoscaler::{Adapters, Answer, Meter, Question};
use crate::pods;

/// The usage reports of the simulated nodes.
pub(super) fn meter(registry: &Registry) -> Meter {
    let registry = registry.clone();
    let usage = move |node: String| -> BoxFuture<'static, Option<NodeUsage>> {
        let registry = registry.clone();
        Box::pin(async move {
            let all = registry.api::<Pod>().list(None, &ListOptions::default()).await.ok()?;
            let here = all.iter().filter(|pod| pods::node_name(pod) == Some(node.as_str()));
            let containers = here.filter_map(|pod| {
                let cpu_millis: u64 = pod.metadata.annotations.as_ref()?.get("uses")?.parse().ok()?;
                let usage = Usage { cpu_nanocores: cpu_millis * 1_000_000, memory_bytes: 1 << 20 };
                Some(ContainerUsage { pod_uid: pod.metadata.uid.clone()?, container: "c".to_owned(), usage })
            });
            let containers = containers.collect();
            Some(NodeUsage { at: Timestamp::now(), window_ms: 0, machine: Usage::default(), containers })
        })
    };
    Arc::new(usage)
}

/// A simulated metrics adapter, which reports 25 queued messages.
pub(super) fn adapters() -> Adapters {
    Arc::new(|question: Question| -> BoxFuture<'static, Answer> {
        let is_known = question.group == "external.metrics.k8s.io" && question.path == "namespaces/default/waiting";
        Box::pin(async move { Ok(is_known.then(|| json!({"items": [{"metricName": "waiting", "value": "25"}]}))) })
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_scales_with_its_load() {
    let cluster = Cluster::start(2).await;
    let mut web = deployment("web", 1);
    let template = &mut web["spec"]["template"];
    template["metadata"]["annotations"] = json!({"uses": "200"});
    template["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "100m"}});
    cluster.create::<Deployment>(web).await;
    cluster.ready_pods(1).await;
    let cpu = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 4, "metrics": [{"type": "Resource", "resource": cpu}]});
    cluster.create::<HorizontalPodAutoscaler>(json!({"metadata": {"name": "web"}, "spec": spec.clone()})).await;
    cluster.ready_pods(4).await;
    cluster.event("SuccessfulRescale", "New size: 4; reason: cpu resource utilization").await;
    cluster.create::<HorizontalPodAutoscaler>(json!({"metadata": {"name": "rival"}, "spec": spec})).await;
    cluster.event("AmbiguousSelector", "multiple HPAs: [default/rival default/web]").await;

    cluster.create::<Deployment>(deployment("mail", 1)).await;
    let waiting = json!({"metric": {"name": "waiting"}, "target": {"type": "AverageValue", "averageValue": "10"}});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "mail"});
    let metrics = json!([{"type": "External", "external": waiting}]);
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 4, "metrics": metrics});
    cluster.create::<HorizontalPodAutoscaler>(json!({"metadata": {"name": "mail"}, "spec": spec})).await;
    cluster.event("SuccessfulRescale", "New size: 3; reason: external metric waiting above target").await;
    cluster.ready_pods(7).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn autoscalers_targeting_the_same_pods_stay_inactive_under_a_new_leader() {
    let cluster = Cluster::start(1).await;
    cluster.create::<Deployment>(deployment("web", 3)).await;
    cluster.ready_pods(3).await;
    assert_eq!(cluster.control.stop().await, Exit::Shutdown);
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    for name in ["one", "other"] {
        let spec = json!({"scaleTargetRef": target, "maxReplicas": 1});
        cluster.create::<HorizontalPodAutoscaler>(json!({"metadata": {"name": name}, "spec": spec})).await;
    }
    let _watches = cluster.next_term().await;
    let knows = |autoscaler: &HorizontalPodAutoscaler| {
        let mut conditions = autoscaler.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.reason.as_deref() == Some("AmbiguousSelector"))
    };
    cluster.until::<HorizontalPodAutoscaler>("they know of each other", |all| all.iter().all(knows)).await;
    assert_eq!(cluster.get::<Deployment>("web").await.spec.unwrap().replicas, Some(3));
    cluster.stop().await;
}
