//! The Service `kube-dns` and its settings, with all controllers.

use k8s_openapi::api::core::v1::{ConfigMap, Event, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use phalanx_api::Patch;
use phalanx_network::dns::settings::{NAME, NAMESPACE, Settings};
use phalanx_network::ports::OTHER_PROXY_LABEL;
use phalanx_objects::WriteOptions;
use serde_json::{Value, json};

use super::Cluster;

fn kube_dns(all: &[Service]) -> Option<&Service> {
    all.iter().find(|service| service.metadata.name.as_deref() == Some(NAME))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kube_dns_carries_the_last_valid_settings_and_yields_to_a_user() {
    let cluster = Cluster::start(0).await;
    let (maps, options) = (cluster.registry.api::<ConfigMap>(), WriteOptions::default());
    let set = async |data: Value| {
        maps.patch(Some(NAMESPACE), NAME, None, &Patch::Merge(json!({"data": data})), &options).await.unwrap();
    };
    cluster.servers.send_replace(["192.0.2.1:6443".parse().unwrap()].into());
    let all = cluster.until::<Service>("kube-dns", |all| kube_dns(all).is_some()).await;
    assert_eq!(kube_dns(&all).unwrap().spec.as_ref().unwrap().cluster_ip.as_deref(), Some("10.96.0.10"));

    let map = serde_json::from_value(json!({"metadata": {"name": NAME}, "data": {"hosts": "192.0.2.7 nas"}})).unwrap();
    maps.create(Some(NAMESPACE), &map, &options).await.unwrap();
    let settings = |all: &[Service]| kube_dns(all).and_then(Settings::of);
    let valid = settings(&cluster.until::<Service>("settings", |all| settings(all).is_some()).await);
    set(json!({"hosts": "nas"})).await;
    let is_warning = |event: &Event| event.reason.as_deref() == Some("InvalidDNSSettings");
    cluster.until::<Event>("a warning", |all| all.iter().any(is_warning)).await;
    assert_eq!(settings(&cluster.list::<Service>().await), valid);

    // While another Service has the address, the name still resolves to it.
    set(json!({"hosts": null, "service": "false"})).await;
    cluster.until::<Service>("no kube-dns", |all| kube_dns(all).is_none()).await;
    let spec = json!({"clusterIP": "10.96.0.10", "ports": [{"port": 80}]});
    cluster.create::<Service>(json!({"metadata": {"name": "web"}, "spec": spec})).await;
    set(json!({"service": null})).await;
    let has_address = |slice: &EndpointSlice| slice.endpoints.iter().flatten().any(|at| at.addresses == ["10.96.0.10"]);
    cluster.until::<EndpointSlice>("the address", |all| all.iter().any(has_address)).await;

    let own = Patch::Merge(json!({"spec": {"selector": {"app": "coredns"}}}));
    cluster.registry.api::<Service>().patch(Some(NAMESPACE), NAME, None, &own, &options).await.unwrap();
    let is_proxied = |of: &Service| !of.metadata.labels.as_ref().unwrap().contains_key(OTHER_PROXY_LABEL);
    cluster.until::<Service>("an ordinary Service", |all| kube_dns(all).is_some_and(is_proxied)).await;
    cluster.until::<EndpointSlice>("only its pods", |all| !all.iter().any(has_address)).await;
    cluster.stop().await;
}
