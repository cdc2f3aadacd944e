//! Where the address of a LoadBalancer Service is recorded, with all controllers.

use k8s_openapi::api::core::v1::{ConfigMap, Service};
use phalanx_api::service::{ANNOUNCED, BALANCED};
use phalanx_objects::WriteOptions;
use serde_json::{Value, json};

use super::Cluster;
use crate::loadbalancers::{POOL, POOL_KEY, POOL_NAMESPACE};

const ADDRESS: &str = "192.0.2.1";

/// Waits until the Service `name` satisfies `holds`.
async fn service(cluster: &Cluster, name: &str, what: &str, holds: impl Fn(&Value) -> bool) {
    let is_it = |service: &Service| service.metadata.name.as_deref() == Some(name) && holds(&json!(service));
    cluster.until::<Service>(what, |all| all.iter().any(is_it)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_load_balancer_that_was_stored_with_the_annotation_has_it() {
    let (cluster, options) = (Cluster::start(0).await, WriteOptions::default());
    let pool = json!({"metadata": {"name": POOL}, "data": {POOL_KEY: "192.0.2.1-192.0.2.3"}});
    let pool: ConfigMap = serde_json::from_value(pool).unwrap();
    cluster.registry.api::<ConfigMap>().create(Some(POOL_NAMESPACE), &pool, &options).await.unwrap();
    let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
    cluster.create::<Service>(json!({"metadata": {"name": "web"}, "spec": spec})).await;
    let has_address = |of: &Value| of["status"]["loadBalancer"]["ingress"][0]["ip"] == ADDRESS;
    let has_condition = |of: &Value| of["status"]["conditions"][0]["type"] == ANNOUNCED;
    let is_plain =
        |of: &Value| has_address(of) && has_condition(of) && of["metadata"]["annotations"][BALANCED].is_null();
    service(&cluster, "web", "an address in the status", is_plain).await;

    let rival = json!({"metadata": {"name": "rival", "annotations": {BALANCED: ADDRESS}}, "spec": spec});
    let rival: Service = serde_json::from_value(rival).unwrap();
    let refused = cluster.registry.api::<Service>().create(Some("default"), &rival, &options).await.unwrap_err();
    assert!(refused.message.contains("another service has the address"), "{refused}");

    let other = "192.0.2.3";
    cluster
        .create::<Service>(json!({"metadata": {"name": "old", "annotations": {BALANCED: other}}, "spec": spec}))
        .await;
    let is_annotated = |of: &Value| of["metadata"]["annotations"][BALANCED] == other && !has_condition(of);
    let is_kept = |of: &Value| of["status"]["loadBalancer"]["ingress"][0]["ip"] == other && is_annotated(of);
    service(&cluster, "old", "the address of the annotation", is_kept).await;
    cluster.stop().await;
}
