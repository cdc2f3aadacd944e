//! Which connections Compose networks allow, on plans.
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Pod, Service};
use phalanx_api::meta::{COMPOSE_PROJECT, INTERNAL_ONLY, ISOLATED, JOINABLE, NETWORKS};
use serde_json::{Value, json};

use super::core::{object, pod, policy};
use crate::nft::Ip;
use crate::policies::TCP;
use crate::policies::core::{Objects, plan};
use crate::stable::SERVICE;

/// The pods by the last byte of their address. Only `DB` is on another node.
const PROXY: u8 = 1;
const APP: u8 = 2;
const DB: u8 = 3;
const PLAIN: u8 = 4;
const GUEST: u8 = 5;
const EXTERNAL: u8 = 99;

fn member(namespace: &str, name: &str, networks: &str, joinable: &str) -> Service {
    let labels = json!({COMPOSE_PROJECT: "shop", SERVICE: name});
    let annotations = json!({NETWORKS: networks, ISOLATED: "true", JOINABLE: joinable});
    let metadata = json!({"namespace": namespace, "name": name, "labels": labels, "annotations": annotations});
    object(json!({"metadata": metadata, "spec": {"selector": {"app": name}}}))
}

fn project() -> Vec<Service> {
    let all = [("proxy", "front"), ("app", "back,front"), ("db", "back")];
    all.into_iter().map(|(name, networks)| member("a", name, networks, "*")).collect()
}

fn composed(namespace: &str, name: &str, node: &str, last: u8) -> Pod {
    let mut pod = pod(namespace, name, node, &format!("10.0.0.{last}"));
    pod.metadata.labels.get_or_insert_default().insert(COMPOSE_PROJECT.to_owned(), "shop".to_owned());
    pod
}

/// Who may connect to a port of `DB`, according to both nodes.
fn clients(services: &[Service], policies: &[Value], port: u16) -> Vec<u8> {
    let policies = Vec::from_iter(policies.iter().cloned().map(policy));
    let pods = [
        composed("a", "proxy", "n1", PROXY),
        composed("a", "app", "n1", APP),
        composed("a", "db", "n2", DB),
        pod("a", "plain", "n1", &format!("10.0.0.{PLAIN}")),
        composed("b", "guest", "n1", GUEST),
    ];
    let objects = Objects {
        policies: policies.iter().collect(),
        pods: pods.iter().collect(),
        namespaces: Vec::new(),
        services: services.iter().collect(),
    };
    let plans = ["n1", "n2"].map(|node| plan(node, &objects, &BTreeSet::new(), Ip::V4));

    let server = SocketAddr::from(([10, 0, 0, DB], port));
    let is_allowed = |last: &u8| plans.iter().all(|plan| plan.allows(TCP, IpAddr::from([10, 0, 0, *last]), server));
    [PROXY, APP, PLAIN, GUEST, EXTERNAL].into_iter().filter(is_allowed).collect()
}

#[test]
fn only_pods_that_share_a_network_connect() {
    assert_eq!(clients(&project(), &[], 5432), [APP, EXTERNAL]);
    assert_eq!(clients(&[], &[], 5432), [PROXY, APP, PLAIN, GUEST, EXTERNAL]);
}

#[test]
fn a_pod_of_internal_networks_connects_only_to_their_members_whatever_a_policy_allows() {
    let mut services = project();
    services[2].metadata.annotations.get_or_insert_default().insert(INTERNAL_ONLY.to_owned(), "true".to_owned());
    let spec = json!({"selector": {"app": "coredns"}, "ports": [{"port": 53, "targetPort": 1053}]});
    services.push(object(json!({"metadata": {"namespace": "kube-system", "name": "kube-dns"}, "spec": spec})));
    let open = policy(json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{}]}));
    let pods = [
        composed("a", "proxy", "n1", PROXY),
        composed("a", "app", "n1", APP),
        composed("a", "db", "n2", DB),
        pod("kube-system", "coredns", "n2", &format!("10.0.0.{PLAIN}")),
    ];
    let objects = Objects {
        policies: vec![&open],
        pods: pods.iter().collect(),
        namespaces: Vec::new(),
        services: services.iter().collect(),
    };

    for (node, client, expected) in [("n2", DB, vec![APP, DB]), ("n1", APP, vec![PROXY, APP, DB, PLAIN, EXTERNAL])] {
        let planned = plan(node, &objects, &BTreeSet::new(), Ip::V4);

        let client = IpAddr::from([10, 0, 0, client]);
        let is_allowed = |last: &u8| planned.allows(TCP, client, SocketAddr::from(([10, 0, 0, *last], 80)));
        let reached: Vec<u8> = [PROXY, APP, DB, PLAIN, EXTERNAL].into_iter().filter(is_allowed).collect();
        assert_eq!(reached, expected);
        assert!(planned.allows(TCP, client, SocketAddr::from(([10, 0, 0, PLAIN], 1053))));
    }
}

#[test]
fn networks_and_policies_must_both_admit_a_compose_pod() {
    let closed = json!({"podSelector": {}});
    assert!(clients(&project(), &[closed], 5432).is_empty());

    let same_namespace = json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]});
    assert_eq!(clients(&project(), &[same_namespace], 5432), [APP, PLAIN]);
}

#[test]
fn a_published_port_is_open_to_all_and_a_listed_one_to_other_pods() {
    let mut services = project();
    for (kind, port) in [("LoadBalancer", 80), ("ClusterIP", 81)] {
        let spec = json!({"type": kind, "selector": {"app": "db"}, "ports": [{"port": 8000, "targetPort": port}]});
        services.push(object(json!({"metadata": {"namespace": "a", "name": format!("db-{port}")}, "spec": spec})));
    }

    assert_eq!(clients(&services, &[], 80), [PROXY, APP, PLAIN, GUEST, EXTERNAL]);
    assert_eq!(clients(&services, &[], 81), [APP, PLAIN, EXTERNAL]);
    assert_eq!(clients(&services, &[], 8000), [APP, EXTERNAL]);
}

#[test]
fn a_port_on_the_nodes_loopback_address_stays_closed_to_other_networks() {
    let services = project();
    let proxy = composed("a", "proxy", "n1", PROXY);

    for (address, is_open) in [("127.0.0.1", false), ("::1", false), ("192.0.2.1", true)] {
        let mut db = composed("a", "db", "n1", DB);
        let ports = json!([{"containerPort": 5432, "hostPort": 5432, "hostIP": address}]);
        db.spec.as_mut().unwrap().containers[0].ports = Some(object(ports));
        let objects = Objects { pods: vec![&proxy, &db], services: services.iter().collect(), ..Objects::default() };

        let planned = plan("n1", &objects, &BTreeSet::new(), Ip::V4);

        let server = SocketAddr::from(([10, 0, 0, DB], 5432));
        assert_eq!(planned.allows(TCP, IpAddr::from([10, 0, 0, PROXY]), server), is_open, "{address}");
    }
}

#[test]
fn another_namespace_joins_only_an_external_network_and_only_with_rights() {
    for (networks, joinable, is_admitted) in [
        ("external:back", "a", true),
        ("external:back", "c", false),
        ("external:front", "*", false),
        ("back", "*", false),
    ] {
        let mut services = project();
        services.push(member("b", "guest", networks, joinable));
        assert_eq!(clients(&services, &[], 5432).contains(&GUEST), is_admitted, "{networks} {joinable}");
    }
}

#[test]
fn a_pod_without_a_service_is_in_its_projects_only_network() {
    let db = member("a", "db", "back,external:shop-default", "*");
    let isolating = member("b", "web", "shop-default", "a");
    let mut plain = isolating.clone();
    plain.metadata.annotations = Some([(JOINABLE.to_owned(), "a".to_owned())].into());

    assert_eq!(clients(&[db.clone(), plain], &[], 5432), [GUEST, EXTERNAL]);
    assert_eq!(clients(&[db, isolating], &[], 5432), [EXTERNAL]);
}
