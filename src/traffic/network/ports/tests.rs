//! Tests of kube-proxy's rules, for single Services and for sequences of changes.
use super::super::catalog::testing::{applied, ready, removed, service, slice};
use super::super::objects::Change;
use super::*;
use serde_json::{Value, json};

struct Node {
    catalog: Catalog,
    ports: ServicePorts,
}

impl Node {
    /// `n1`, with these objects.
    fn with(changes: impl IntoIterator<Item = Change>) -> Self {
        let mut node = Self { catalog: Catalog::default(), ports: ServicePorts::new("n1") };
        node.change(changes);
        node
    }

    fn change(&mut self, changes: impl IntoIterator<Item = Change>) -> TableChange {
        let touched = self.catalog.apply(changes);
        self.ports.update(&self.catalog, &touched.services)
    }

    fn only(&self) -> ServicePort {
        let all = self.ports.all();
        assert_eq!(all.len(), 1, "{all:?}");
        all.into_iter().next().unwrap()
    }
}

fn web(more: Value) -> Change {
    let mut spec = json!({"clusterIP": "10.96.0.20", "ports": [{"name": "http", "port": 80, "targetPort": "web"}]});
    for (field, value) in more.as_object().unwrap() {
        spec[field] = value.clone();
    }
    service("web", spec)
}

fn endpoint(address: &str, node: &str, ready: bool, serving: bool, terminating: bool) -> Value {
    json!({"addresses": [address], "nodeName": node,
           "conditions": {"ready": ready, "serving": serving, "terminating": terminating}})
}

fn addresses(of: &[SocketAddr]) -> Vec<String> {
    of.iter().map(ToString::to_string).collect()
}

#[test]
fn plain_service_routes_to_its_ready_endpoints() {
    let node = Node::with([
        web(json!({})),
        slice("b", "web", json!([ready("10.0.0.2"), endpoint("10.0.0.3", "n2", false, false, false)])),
        slice("a", "web", json!([ready("10.0.0.1"), ready("10.0.0.2"), endpoint("10.0.0.4", "n2", true, true, false)])),
    ]);
    let port = node.only();
    assert_eq!((port.name.as_str(), port.protocol, port.port), ("shop/web:http", Protocol::Tcp, 80));
    assert_eq!(port.cluster_ips, ["10.96.0.20".parse::<IpAddr>().unwrap()]);
    assert_eq!(addresses(&port.endpoints), ["10.0.0.1:8080", "10.0.0.2:8080", "10.0.0.4:8080"], "each once, sorted");
    assert_eq!(addresses(&port.local_endpoints), ["10.0.0.1:8080", "10.0.0.2:8080"]);
    assert_eq!((port.node_port, port.affinity_s, port.internal_local, port.external_local), (None, None, false, false));
}

#[test]
fn refusals_are_retried_only_on_request_and_with_another_endpoint() {
    let spec = json!({"clusterIP": "10.96.0.20", "ports": [{"name": "http", "port": 80}]});
    let metadata = json!({"name": "web", "namespace": "shop", "annotations": {RETRY_REFUSED: "true"}});
    let is_retried = |node: &Node| node.ports.all().iter().any(|port| port.retries_refused);

    let mut node = Node::with([web(json!({})), slice("a", "web", json!([ready("10.0.0.1"), ready("10.0.0.2")]))]);
    assert!(!is_retried(&node));

    node.change([applied("Service", json!({"metadata": metadata, "spec": spec}))]);
    assert!(is_retried(&node));

    node.change([slice("a", "web", json!([ready("10.0.0.1")]))]);
    assert!(!is_retried(&node));
}

#[test]
fn services_without_an_address_have_no_ports() {
    for spec in [
        json!({"clusterIP": "None", "ports": [{"port": 80}]}),
        json!({"type": "ExternalName", "externalName": "example.org"}),
        json!({"ports": [{"port": 80}]}),
    ] {
        assert_eq!(Node::with([service("web", spec)]).ports.all(), []);
    }
    let foreign = json!({"metadata": {"name": "web", "namespace": "shop", "labels": {OTHER_PROXY_LABEL: "x"}},
                         "spec": {"clusterIP": "10.96.0.20", "ports": [{"port": 80}]}});
    assert_eq!(Node::with([applied("Service", foreign)]).ports.all(), []);
}

#[test]
fn terminating_endpoints_are_used_only_when_none_is_ready() {
    let going = endpoint("10.0.0.1", "n1", false, true, true);
    let gone = endpoint("10.0.0.2", "n1", false, false, true);
    let mut node = Node::with([
        web(json!({})),
        slice("a", "web", json!([going, gone, endpoint("10.0.0.3", "n2", true, true, false)])),
    ]);
    assert_eq!(addresses(&node.only().endpoints), ["10.0.0.3:8080"]);
    assert_eq!(addresses(&node.only().local_endpoints), ["10.0.0.1:8080"], "for itself, this node has nothing better");
    node.change([slice("a", "web", json!([going, gone]))]);
    assert_eq!(addresses(&node.only().endpoints), ["10.0.0.1:8080"]);
    node.change([slice("a", "web", json!([gone]))]);
    assert_eq!(addresses(&node.only().endpoints), [""; 0], "the port stays, and refuses");
}

/// The endpoints that a pod on the node is sent to.
fn near(node: &Node) -> Vec<String> {
    let port = node.only();
    addresses(if port.internal_local { &port.local_endpoints } else { &port.endpoints })
}

#[test]
fn topology_preference_uses_near_endpoints_while_any_exist() {
    let at = |address: &str, node: &str, zone: &str| json!({"addresses": [address], "nodeName": node, "zone": zone, "conditions": {"ready": true}});
    let (here, next, far) = (at("10.0.0.1", "n1", "a"), at("10.0.0.2", "n2", "a"), at("10.0.0.3", "n3", "b"));
    let n1 = |zone: &str| applied("Node", json!({"metadata": {"name": "n1", "labels": {ZONE_LABEL: zone}}}));
    let all = json!([here, next, far]);
    for (wanted, endpoints, zone, chosen) in [
        ("PreferSameNode", &all, "a", "1"),
        ("PreferSameNode", &json!([next, far]), "a", "2"),
        ("PreferSameNode", &json!([next, far]), "c", "23"),
        ("PreferSameZone", &all, "a", "12"),
        ("PreferClose", &all, "b", "3"),
        ("PreferClose", &json!([here, {"addresses": ["10.0.0.4"]}]), "a", "14"),
    ] {
        let node =
            Node::with([n1(zone), web(json!({"trafficDistribution": wanted})), slice("s", "web", endpoints.clone())]);
        let found: String = near(&node).iter().map(|at| &at[7..8]).collect();
        assert_eq!(found, chosen, "{wanted} in {zone}");
    }
    // Hints override the Service's setting. A node's zone may change.
    let mut hinted = here.clone();
    hinted["hints"] = json!({"forZones": [{"name": "b"}]});
    let mut other = far.clone();
    other["hints"] = json!({"forZones": [{"name": "a"}]});
    let mut node = Node::with([n1("a"), web(json!({})), slice("s", "web", json!([hinted, other]))]);
    assert_eq!(near(&node), ["10.0.0.3:8080"]);
    node.change([n1("b")]);
    assert_eq!(near(&node), ["10.0.0.1:8080"]);
}

#[test]
fn target_ports_resolve_by_name_and_protocol() {
    let spec = json!({"clusterIP": "10.96.0.10", "ports": [
        {"name": "dns", "port": 53, "protocol": "UDP"}, {"name": "dns-tcp", "port": 53, "protocol": "TCP"}]});
    let slice = json!({"metadata": {"name": "s", "namespace": "shop", "labels": {"kubernetes.io/service-name": "dns"}},
        "addressType": "IPv4", "endpoints": [{"addresses": ["10.0.0.1"]}],
        "ports": [{"name": "dns", "port": 5353, "protocol": "UDP"}, {"name": "dns-tcp", "port": 5354}, {"name": "x"}]});
    let node = Node::with([service("dns", spec), applied("EndpointSlice", slice)]);
    let all = node.ports.all();
    let found: Vec<_> = all.iter().map(|port| (port.protocol, addresses(&port.endpoints).concat())).collect();
    assert_eq!(found, [(Protocol::Udp, "10.0.0.1:5353".into()), (Protocol::Tcp, "10.0.0.1:5354".into())]);
}

#[test]
fn traffic_policies_affinity_and_external_addresses_are_copied() {
    let change = applied(
        "Service",
        json!({"metadata": {"name": "web", "namespace": "shop"},
            "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.20", "clusterIPs": ["10.96.0.20", "fd00::20"],
                "externalIPs": ["192.0.2.9"], "externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local",
                "sessionAffinity": "ClientIP", "loadBalancerSourceRanges": [" 198.51.100.0/24", "nonsense"],
                "ports": [{"port": 80, "nodePort": 30080}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.7"}, {"ip": "203.0.113.8", "ipMode": "Proxy"}]}}}),
    );
    let port = Node::with([change]).only();
    assert_eq!((port.name.as_str(), port.node_port, port.affinity_s), ("shop/web", Some(30080), Some(10_800)));
    assert_eq!(port.cluster_ips.len(), 2);
    assert_eq!(port.external_ips, ["192.0.2.9", "203.0.113.7"].map(|ip| ip.parse::<IpAddr>().unwrap()));
    assert_eq!((port.internal_local, port.external_local), (true, true));
    assert_eq!(port.source_ranges, ["198.51.100.0/24".parse::<IpNet>().unwrap()]);
    let plain = Node::with([web(json!({"externalTrafficPolicy": "Local", "sessionAffinity": "ClientIP",
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 5}}}))]);
    assert_eq!((plain.only().external_local, plain.only().affinity_s), (false, Some(5)));
}

#[test]
fn only_changes_are_reported() {
    let mut node = Node::with([web(json!({})), slice("a", "web", json!([ready("10.0.0.1")]))]);
    assert!(node.change([web(json!({})), slice("a", "web", json!([ready("10.0.0.1")]))]).is_empty());
    assert!(node.change([web(json!({"selector": {"app": "web"}}))]).is_empty(), "not the data plane's business");
    let change = node.change([slice("b", "web", json!([ready("10.0.0.2")]))]);
    assert_eq!((change.changed.len(), change.removed.len()), (1, 0));
    let change = node.change([removed("Service", "web")]);
    assert_eq!((change.changed.len(), change.removed), (0, vec!["shop/web:http".to_owned()]));
    // The slices arrived before their Service.
    let change = node.change([web(json!({}))]);
    assert_eq!(change.changed[0].endpoints.len(), 2);
}

#[test]
fn an_address_that_two_services_claim_stays_with_the_older_one() {
    let claim = |name: &str, year: u32, node_port: u16| {
        applied(
            "Service",
            json!({"metadata": {"name": name, "namespace": "shop", "creationTimestamp": format!("{year}-01-01T00:00:00Z")},
                "spec": {"type": "NodePort", "clusterIP": format!("10.96.1.{}", name.len()),
                    "externalIPs": ["192.0.2.1"], "ports": [{"port": 80, "nodePort": node_port}]}}),
        )
    };
    let mut node = Node::with([claim("old", 2020, 30001)]);
    let change = node.change([claim("a-new", 2021, 30001)]);
    assert_eq!(change.changed.len(), 1, "the old one is as it was");
    assert_eq!((change.changed[0].external_ips.len(), change.changed[0].node_port), (0, None));
    // The address moves to the other Service in one change.
    let change = node.change([removed("Service", "old")]);
    assert_eq!(change.removed, ["shop/old"]);
    assert_eq!((change.changed[0].external_ips.len(), change.changed[0].node_port), (1, Some(30001)));
}

#[test]
fn endpoints_that_pod_traffic_cannot_reach_are_avoided_while_there_are_others() {
    let endpoints = |is_ready| {
        let both =
            [endpoint("10.244.2.7", "n2", true, true, false), endpoint("10.244.3.7", "n3", is_ready, is_ready, false)];
        slice("web-1", "web", json!(both))
    };
    let mut node = Node::with([web(json!({})), endpoints(true)]);
    let touched = node.catalog.set_unreachable(BTreeSet::from(["10.244.2.0/24".parse().unwrap()]));
    node.ports.update(&node.catalog, &touched.services);
    assert_eq!(addresses(&node.only().endpoints), ["10.244.3.7:8080"]);
    // A snapshot from the control plane must not reset the unreachable ranges.
    let touched = node.catalog.replace(node.catalog.objects());
    assert!(node.ports.update(&node.catalog, &touched.services).is_empty());
    node.change([endpoints(false)]);
    assert_eq!(addresses(&node.only().endpoints), ["10.244.2.7:8080"]);
}

#[test]
fn a_slice_with_the_headless_label_gets_no_traffic() {
    let labels = json!({"kubernetes.io/service-name": "web", HEADLESS_LABEL: ""});
    let labeled = json!({"metadata": {"name": "a", "namespace": "shop", "labels": labels}, "addressType": "IPv4",
        "endpoints": [ready("10.244.0.2")], "ports": [{"name": "http", "port": 8080}]});
    let web = service("web", json!({"clusterIP": "10.96.0.20", "ports": [{"name": "http", "port": 80}]}));
    let node = Node::with([web, applied("EndpointSlice", labeled), slice("b", "web", json!([ready("10.244.0.3")]))]);
    assert_eq!(node.only().endpoints, [SocketAddr::from(([10, 244, 0, 3], 8080))]);
}

#[test]
fn external_ip_of_an_older_service_does_not_take_a_cluster_ip() {
    let metadata = json!({"name": "old", "namespace": "tenant", "creationTimestamp": "2020-01-01T00:00:00Z"});
    let spec = json!({"clusterIP": "10.96.0.21", "externalIPs": ["10.96.0.20"], "ports": [{"port": 80}]});
    let node = Node::with([applied("Service", json!({"metadata": metadata, "spec": spec})), web(json!({}))]);
    let all = node.ports.all();
    assert_eq!(all.len(), 2);
    assert!(all.iter().all(|port| port.cluster_ips.len() == 1 && port.external_ips.is_empty()), "{all:?}");
}

#[test]
fn the_nodes_class_publishes_a_services_own_ports_but_not_those_of_the_node() {
    let published = |class: &str, port: u16| {
        let spec = json!({"type": "LoadBalancer", "loadBalancerClass": class, "ports": [{"port": port}]});
        Node::with([web(spec)]).only().node_port
    };
    assert_eq!(published(ON_NODES_CLASS, 8080), Some(8080));
    assert_eq!(published(ON_NODES_CLASS, 22), None);
    assert_eq!(published(ON_NODES_CLASS, 10_250), None);
    assert_eq!(published("example.org/other", 8080), None);
}

#[test]
fn the_nodes_class_does_not_take_an_allocated_node_port() {
    let ports = json!([{"port": 30_080}]);
    let first = json!({
        "type": "LoadBalancer", "loadBalancerClass": ON_NODES_CLASS, "clusterIP": "10.96.0.21", "ports": ports,
    });
    let allocated = web(json!({"type": "NodePort", "ports": [{"port": 30_080, "nodePort": 30_080}]}));
    let all = Node::with([service("a", first), allocated]).ports.all();
    assert_eq!(all.iter().map(|port| port.node_port).collect::<Vec<_>>(), [None, Some(30_080)]);
}

#[test]
fn external_ip_of_an_older_service_does_not_take_a_load_balancer_address() {
    let old = json!({"metadata": {"name": "old", "namespace": "a", "creationTimestamp": "2020-01-01T00:00:00Z"},
        "spec": {"clusterIP": "10.96.0.21", "externalIPs": ["192.0.2.1"], "ports": [{"port": 80}]}});
    let balanced = json!({"metadata": {"name": "web", "namespace": "b"},
        "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.20", "ports": [{"port": 80}]},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});

    let all = Node::with([applied("Service", old), applied("Service", balanced)]).ports.all();
    assert_eq!(all.iter().map(|port| port.external_ips.len()).collect::<Vec<_>>(), [0, 1]);
}

#[test]
fn the_nodes_class_keeps_client_addresses_if_all_endpoints_are_local() {
    let keeps = |endpoints: serde_json::Value| {
        let spec = json!({
            "type": "LoadBalancer", "loadBalancerClass": ON_NODES_CLASS, "clusterIP": "10.96.0.21",
            "ports": [{"name": "http", "port": 8080}],
        });
        Node::with([service("web", spec), slice("s", "web", endpoints)]).ports.all()[0].external_local
    };
    let remote = json!({"addresses": ["10.0.1.1"], "nodeName": "n2"});

    assert!(keeps(json!([ready("10.0.0.1")])));
    assert!(!keeps(json!([ready("10.0.0.1"), remote])));
    assert!(!keeps(json!([remote])));
}
