//! Service addresses, node ports and allowed endpoint addresses.

use serde_json::{Value, json};

use super::{Cluster, code};
use crate::*;
use phalanx_api::Patch;

fn service(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_ips_and_node_ports_are_unique_and_released() {
    let cluster = Cluster::start().await;
    // A second server over the same store, with room for 62 services.
    let small = cluster.registry.clone().with_services("10.0.0.0/26".parse().unwrap());
    let kind = cluster.kind("services");
    let create = |n: usize| {
        let (registry, kind) = (small.clone(), kind.clone());
        let object = service(&format!("s{n}"), json!({"type": "NodePort", "ports": [{"port": 80}]}));
        tokio::spawn(async move { registry.create(&kind, Some("default"), object, &WriteOptions::default()).await })
    };
    let mut held = std::collections::HashSet::new();
    for made in futures::future::join_all((0..62).map(create)).await {
        let made = made.unwrap().unwrap();
        assert!(held.insert(made["spec"]["clusterIP"].to_string()), "{made}");
        assert!(held.insert(made["spec"]["ports"][0]["nodePort"].to_string()), "{made}");
    }
    let full = create(62).await.unwrap().unwrap_err();
    assert!(full.message.contains("range is full"), "{full}");
    small.delete(&kind, Some("default"), "s7", &DeleteOptions::default()).await.unwrap();
    create(63).await.unwrap().unwrap();
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_gets_requested_ip_or_kubernetes_error() {
    let cluster = Cluster::start().await;
    let ports = json!([{"port": 80}]);
    let wished = cluster.create(service("a", json!({"clusterIP": "10.96.0.9", "ports": ports}))).await.unwrap();
    assert_eq!(wished["spec"]["clusterIPs"], json!(["10.96.0.9"]));
    let taken = cluster.create(service("b", json!({"clusterIP": "10.96.0.9", "ports": ports}))).await.unwrap_err();
    assert_eq!(
        taken.message,
        "Service \"b\" is invalid: spec.clusterIPs: Invalid value: [\"10.96.0.9\"]: failed to allocate IP 10.96.0.9: provided IP is already allocated"
    );
    let foreign = cluster.create(service("b", json!({"clusterIP": "10.0.0.1", "ports": ports}))).await.unwrap_err();
    assert!(
        foreign.message.ends_with("is not in the valid range. The range of valid IPs is 10.96.0.0/12"),
        "{foreign}"
    );
    let low = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 80}]});
    let low = cluster.create(service("b", low)).await.unwrap_err();
    assert!(low.message.contains("spec.ports[0].nodePort: Invalid value: 80: provided port is not in the valid range. The range of valid ports is 30000-32767"), "{low}");
    // Changing the type to NodePort allocates a port, and changing it back frees the port.
    let open = cluster.patch("services", "a", json!({"spec": {"type": "NodePort"}})).await.unwrap();
    let port = open["spec"]["ports"][0]["nodePort"].clone();
    let again = |name: &str| service(name, json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]}));
    let refused = cluster.create(again("c")).await.unwrap_err();
    assert!(refused.message.ends_with("provided port is already allocated"), "{refused}");
    let closed = cluster.patch("services", "a", json!({"spec": {"type": "ClusterIP"}})).await.unwrap();
    assert_eq!(
        (&closed["spec"]["clusterIP"], &closed["spec"]["ports"][0]["nodePort"]),
        (&json!("10.96.0.9"), &Value::Null)
    );
    cluster.create(again("c")).await.unwrap();
    let moved = cluster.patch("services", "a", json!({"spec": {"clusterIP": "10.96.0.10"}})).await.unwrap_err();
    assert!(moved.message.contains("may not change once set"), "{moved}");
    cluster.delete("services", "a", DeleteOptions::default()).await.unwrap();
    cluster.create(service("b", json!({"clusterIP": "10.96.0.9", "ports": ports}))).await.unwrap();
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_cannot_point_a_service_at_the_nodes() {
    let cluster = Cluster::start().await;
    let (registry, user) = (&cluster.registry, WriteOptions { by_user: true, ..WriteOptions::default() });
    let slice = |ip: &str| {
        let family = if ip.contains(':') { "IPv6" } else { "IPv4" };
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": {"name": "s"},
            "addressType": family, "endpoints": [{"addresses": [ip]}], "ports": []})
    };
    let endpoints = |ip: &str| json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "e"}, "subsets": [{"addresses": [{"ip": ip}]}]});
    for (object, why) in [
        (
            slice("127.0.0.1"),
            "endpoints[0].addresses[0]: Invalid value: \"127.0.0.1\": may not be in the loopback range",
        ),
        (slice("fe80::1"), "may not be in the link-local range"),
        (endpoints("169.254.169.254"), "subsets[0].addresses[0].ip: Invalid value: \"169.254.169.254\": may not be in"),
        (endpoints("224.0.0.1"), "may not be in the link-local multicast range"),
        (endpoints("0.0.0.0"), "may not be unspecified (0.0.0.0)"),
    ] {
        let kind = registry.kind_of(&object).unwrap();
        let refused = registry.create(&kind, Some("default"), object, &user).await.unwrap_err();
        assert!(refused.http_code() == 422 && refused.message.contains(why), "{refused}");
    }
    // Pods without their own network have such addresses. Users may change the other fields.
    cluster.create(slice("127.1.0.1")).await.unwrap();
    let kind = cluster.kind("endpointslices");
    let patch =
        async |patch: Value| registry.patch(&kind, Some("default"), "s", None, &Patch::Merge(patch), &user).await;
    patch(json!({"metadata": {"labels": {"a": "b"}}})).await.unwrap();
    assert_eq!(code(patch(json!({"endpoints": [{"addresses": ["127.1.0.2"]}]})).await), 422);
    cluster.end().await;
}

fn range(name: &str, cidr: &str) -> Value {
    let spec = json!({"cidrs": [cidr]});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": name}, "spec": spec})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_service_ip_has_an_ipaddress_object_until_deletion() {
    let cluster = Cluster::start().await;
    let wish = |name: &str, address: &str| service(name, json!({"clusterIP": address, "ports": [{"port": 80}]}));
    cluster.create(wish("web", "10.96.0.9")).await.unwrap();
    let address = cluster.get("ipaddresses", "10.96.0.9").await.unwrap();
    let parent = json!({"resource": "services", "namespace": "default", "name": "web"});
    assert_eq!(address["spec"]["parentRef"], parent);
    assert!(address["metadata"]["uid"].is_string() && address["metadata"]["creationTimestamp"].is_string());
    let held = cluster.delete("ipaddresses", "10.96.0.9", DeleteOptions::default()).await.unwrap_err();
    assert!(held.http_code() == 403 && held.message.contains("service default/web"), "{held}");

    // A reserved address is not given to a Service.
    let mut kept = address.clone();
    kept["metadata"] = json!({"name": "10.96.0.10"});
    cluster.create(kept).await.unwrap();
    let taken = cluster.create(wish("b", "10.96.0.10")).await.unwrap_err();
    assert!(taken.message.ends_with("provided IP is already allocated"), "{taken}");

    // The state after an earlier version: one IPAddress missing, and one stale.
    let key = |address: &str| format!("{}{address}", ranges::ADDRESSES);
    let text = ranges::address_of("10.96.0.11".parse().unwrap(), "default/gone");
    cluster.store.txn(phalanx_store::Txn::put(key("10.96.0.11"), text)).await.unwrap();
    cluster.store.txn(phalanx_store::Txn::delete(key("10.96.0.9"))).await.unwrap();
    cluster.registry.ensure_addresses().await.unwrap();
    assert_eq!(cluster.get("ipaddresses", "10.96.0.9").await.unwrap()["spec"]["parentRef"], parent);
    assert_eq!(code(cluster.get("ipaddresses", "10.96.0.11").await), 404);
    cluster.get("ipaddresses", "10.96.0.10").await.unwrap();

    cluster.delete("services", "web", DeleteOptions::default()).await.unwrap();
    assert_eq!(code(cluster.get("ipaddresses", "10.96.0.9").await), 404);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_service_cidr_extends_allocatable_range() {
    let cluster = Cluster::start().await;
    // With room for two.
    let small = cluster.registry.clone().with_services("10.0.0.0/30".parse().unwrap());
    let kind = cluster.kind("services");
    let create = async |name: &str, spec: Value| {
        small.create(&kind, Some("default"), service(name, spec), &WriteOptions::default()).await
    };
    let any = || json!({"ports": [{"port": 80}]});
    let outside = || json!({"clusterIP": "203.0.113.10", "ports": [{"port": 80}]});
    create("a", any()).await.unwrap();
    create("b", any()).await.unwrap();
    assert!(create("c", any()).await.unwrap_err().message.contains("range is full"));
    assert!(create("c", outside()).await.unwrap_err().message.ends_with("The range of valid IPs is 10.0.0.0/30"));

    let added = cluster.create(range("more", "203.0.113.0/24")).await.unwrap();
    create("c", outside()).await.unwrap();
    let chosen = create("d", any()).await.unwrap();
    assert!(chosen["spec"]["clusterIP"].as_str().unwrap().starts_with("203.0.113."), "{chosen}");

    assert!(small.is_range_needed(&added).await.unwrap());
    let wider = cluster.create(range("wider", "203.0.112.0/23")).await.unwrap();
    assert!(!small.is_range_needed(&added).await.unwrap(), "the wider one has them all");
    cluster.delete("servicecidrs", "more", DeleteOptions::default()).await.unwrap();
    assert!(small.is_range_needed(&wider).await.unwrap());
    for name in ["c", "d"] {
        small.delete(&kind, Some("default"), name, &DeleteOptions::default()).await.unwrap();
    }
    assert!(!small.is_range_needed(&wider).await.unwrap());
    cluster.end().await;
}
