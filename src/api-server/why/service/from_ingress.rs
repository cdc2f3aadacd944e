//! Finds the NetworkPolicies that keep the built-in Ingress from the pods behind its Services.
//!
//! Pure. A pod's own node is never filtered, so such an Ingress fails only on the other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use phalanx_api::ingress::peer;
use phalanx_api::{LabelSelector, meta};
use serde_json::{Value, json};

use super::{is_meant, isolates, letting, number_in, protocol, target};
use crate::facts::{Facts, Finding};
use crate::ingress::is_built_in;
use crate::ports::Route;
use crate::text::{int_at, list_at, name, namespace, str_at};

/// Returns a finding for each port of a Service that the Ingress cannot reach from all of its nodes.
pub fn findings(ingress: &Value, facts: &Facts) -> Vec<Finding> {
    if !is_built_in(ingress, facts) {
        return Vec::new();
    }

    let mut found = Vec::new();
    for Route { service, ports } in routes(ingress, facts) {
        found.extend(ports.iter().filter_map(|port| blocked(ingress, &service, port, facts)));
    }
    found
}

/// The Services of an Ingress, with the ports that it uses.
pub fn routes(ingress: &Value, facts: &Facts) -> Vec<Route> {
    let paths = list_at(ingress, "/spec/rules").iter().flat_map(|rule| list_at(rule, "/http/paths"));
    let backends: Vec<&Value> =
        paths.map(|path| &path["backend"]).chain([&ingress["spec"]["defaultBackend"]]).collect();

    let route = |service: &Value| {
        let is_used = |port: &&Value| backends.iter().any(|backend| leads_to(&backend["service"], service, port));
        let ports: Vec<Value> = list_at(service, "/spec/ports").iter().filter(is_used).cloned().collect();
        (!ports.is_empty()).then(|| Route { service: service.clone(), ports })
    };
    facts.others("Service").unwrap_or_default().iter().filter_map(route).collect()
}

fn leads_to(backend: &Value, service: &Value, port: &Value) -> bool {
    let is_port = match backend["port"]["number"].as_i64() {
        Some(number) => port["port"] == number,
        None => port["name"] == backend["port"]["name"],
    };
    is_port && protocol(port) == "TCP" && backend["name"] == name(service)
}

fn blocked(ingress: &Value, service: &Value, port: &Value, facts: &Facts) -> Option<Finding> {
    let selector = service["spec"]["selector"].as_object().filter(|selector| !selector.is_empty())?;
    let mut pods =
        facts.others("Pod")?.iter().filter(|pod| super::selects(service, pod) && is_served_elsewhere(ingress, pod));

    let all = facts.others("NetworkPolicy")?;
    let policies = pods.find_map(|pod| {
        let number = number_in(pod, port)?;
        let own: Vec<&Value> = all.iter().filter(|policy| isolates(policy, pod)).collect();
        (!own.is_empty() && !own.iter().any(|policy| admits(policy, pod, number, facts))).then_some(own)
    })?;

    let service_name = name(service);
    let number = int_at(port, "/port");
    let fix = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": format!("ingress-to-{service_name}-{number}")},
        "spec": {
            "podSelector": {"matchLabels": selector},
            "ingress": [{"from": [peer::selector()], "ports": [{"port": target(port)}]}],
        },
    });
    let finding = Finding::new(format!(
        "It reaches port {number} of the Service {service_name} only from the pods' own nodes: {} no traffic from the \
         Ingress.",
        letting(&policies)
    ));
    Some(finding.helped_by(format!("admit it with `echo '{fix}' | phalanx apply -n {} -f -`", namespace(ingress))))
}

/// Whether the Ingress has an address that is not on the machine of this running pod.
fn is_served_elsewhere(ingress: &Value, pod: &Value) -> bool {
    let Ok(host) = str_at(pod, "/status/hostIP").parse::<IpAddr>() else { return false };
    let published = list_at(ingress, "/status/loadBalancer/ingress").iter();
    let mut addresses = published.filter_map(|entry| str_at(entry, "/ip").parse::<IpAddr>().ok());
    pod["status"]["phase"] == "Running" && addresses.any(|address| address != host && !address.is_loopback())
}

fn admits(policy: &Value, pod: &Value, number: i64, facts: &Facts) -> bool {
    list_at(policy, "/spec/ingress").iter().any(|rule| {
        let ports = list_at(rule, "/ports");
        let peers = list_at(rule, "/from");
        (ports.is_empty() || ports.iter().any(|port| is_meant(port, pod, number, "TCP")))
            && (peers.is_empty() || peers.iter().any(|from| may_be_ingress(from, namespace(policy), facts)))
    })
}

/// What cannot be judged counts as a match: an IP block, and a namespace's labels that the user may not read.
fn may_be_ingress(from: &Value, policy_namespace: &str, facts: &Facts) -> bool {
    if !from["ipBlock"].is_null() {
        return true;
    }

    let selects = |selector: &Value, (key, value): (&str, &str)| {
        let labels = BTreeMap::from([(key.to_owned(), value.to_owned())]);
        LabelSelector::from_object(selector).is_ok_and(|selector| selector.matches_map(&labels))
    };
    let namespaces = &from["namespaceSelector"];
    let is_in_namespace = match facts.others("Namespace").and_then(<[Value]>::first) {
        _ if namespaces.is_null() => policy_namespace == peer::NAMESPACE,
        Some(system) => LabelSelector::from_object(namespaces).is_ok_and(|of| of.matches(meta::labels(system))),
        None if keys(namespaces).iter().any(|key| *key != peer::NAMESPACE_LABEL) => true,
        None => selects(namespaces, (peer::NAMESPACE_LABEL, peer::NAMESPACE)),
    };
    is_in_namespace && (from["podSelector"].is_null() || selects(&from["podSelector"], peer::LABEL))
}

/// The labels that a selector tests.
fn keys(selector: &Value) -> BTreeSet<&str> {
    let labels = selector["matchLabels"].as_object().into_iter().flat_map(|labels| labels.keys().map(String::as_str));
    labels.chain(list_at(selector, "/matchExpressions").iter().map(|term| str_at(term, "/key"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(rule: &Value, class: &str, address: &str) -> Vec<String> {
        let ingress = json!({
            "metadata": {"name": "shop", "namespace": "shop"},
            "spec": {"ingressClassName": class, "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}},
            "status": {"loadBalancer": {"ingress": [{"ip": address}]}},
        });
        let service = json!({
            "metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]},
        });
        let pod =
            json!({"metadata": {"labels": {"app": "web"}}, "status": {"phase": "Running", "hostIP": "192.0.2.1"}});
        let policy =
            json!({"metadata": {"name": "own", "namespace": "shop"}, "spec": {"podSelector": {}, "ingress": [rule]}});

        let others = [("Service", vec![service]), ("Pod", vec![pod]), ("NetworkPolicy", vec![policy])].into();
        findings(&ingress, &Facts { others, ..Facts::default() }).iter().map(Finding::says).collect()
    }

    #[test]
    fn a_policy_is_named_only_if_it_surely_blocks_the_ingress_of_another_machine() {
        let neighbors = json!({"from": [{"podSelector": {}}]});
        let blocked = said(&neighbors, "phalanx", "192.0.2.2").concat();
        assert!(blocked.contains("own nodes: the NetworkPolicy own allows no traffic from the Ingress."), "{blocked}");
        let fix: Value =
            serde_json::from_str(blocked.split("echo '").nth(1).unwrap().split('\'').next().unwrap()).unwrap();

        for (class, address) in [("phalanx", "192.0.2.1"), ("phalanx", "127.0.0.1"), ("traefik", "192.0.2.2")] {
            assert!(said(&neighbors, class, address).is_empty(), "{class} {address}");
        }
        for (rule, is_blocked) in [
            (fix["spec"]["ingress"][0].clone(), false),
            (json!({"from": [peer::selector()], "ports": [{"port": 80}]}), true),
            (json!({"ports": [{"port": 8080}]}), false),
            (json!({"from": [{"namespaceSelector": {}}]}), false),
            (json!({"from": [{"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "other"}}}]}), true),
            (json!({"from": [{"namespaceSelector": {"matchLabels": {peer::NAMESPACE_LABEL: "ingress-nginx"}}}]}), true),
            (json!({"from": [{"namespaceSelector": {"matchLabels": {"unknown": "label"}}}]}), false),
            (json!({"from": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]}), false),
        ] {
            assert_eq!(said(&rule, "phalanx", "192.0.2.2").len(), usize::from(is_blocked), "{rule}");
        }
    }
}
