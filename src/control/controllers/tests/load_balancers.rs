//! Where the address of a LoadBalancer Service is recorded, with all controllers.

use k8s_openapi::api::core::v1::{ConfigMap, Node, Service};
use phalanx_api::Patch;
use phalanx_api::service::{ANNOUNCED, BALANCED};
use phalanx_objects::WriteOptions;
use serde_json::{Value, json};

use super::Cluster;
use crate::loadbalancers::{POOL, POOL_KEY, POOL_NAMESPACE};

const ADDRESS: &str = "192.0.2.1";

/// Waits until the Service `web` satisfies `holds`.
async fn web(cluster: &Cluster, what: &str, holds: impl Fn(&Value) -> bool) {
    let is_it = |service: &Service| service.metadata.name.as_deref() == Some("web") && holds(&json!(service));
    cluster.until::<Service>(what, |all| all.iter().any(is_it)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_balancer_is_annotated_only_for_nodes_of_an_earlier_version() {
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
    web(&cluster, "an address in the status", is_plain).await;

    let rival = json!({"metadata": {"name": "rival", "annotations": {BALANCED: ADDRESS}}, "spec": spec});
    let rival: Service = serde_json::from_value(rival).unwrap();
    let refused = cluster.registry.api::<Service>().create(Some("default"), &rival, &options).await.unwrap_err();
    assert!(refused.message.contains("another service has the address"), "{refused}");

    let nodes = cluster.registry.api::<Node>();
    let earlier: Node = serde_json::from_value(json!({"metadata": {"name": "earlier"}})).unwrap();
    nodes.create(None, &earlier, &options).await.unwrap();
    let status = Patch::Merge(json!({"status": {"nodeInfo": {"kubeletVersion": "v1.36.0+phalanx.0.1.0"}}}));
    nodes.patch(None, "earlier", Some("status"), &status, &options).await.unwrap();
    let is_annotated = |of: &Value| of["metadata"]["annotations"][BALANCED] == ADDRESS && !has_condition(of);
    web(&cluster, "the same address in an annotation", |of| has_address(of) && is_annotated(of)).await;
    cluster.stop().await;
}
