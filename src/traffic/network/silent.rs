//! Decides to which endpoints open connections may be ended if they do not respond. Pure.
//!
//! The endpoint controller lists the interchangeable pods that have left a Service because their node is silent, while
//! another is ready, and the single ones that have been replaced. A connection need not have passed a Service's
//! address, so all Services of an endpoint must agree.
pub mod targets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{EndpointPort, EndpointSlice};
use k8s_openapi::api::networking::v1::{IngressServiceBackend, IngressSpec, ServiceBackendPort};
use phalanx_api::failover::{RESET_AFTER_DEFAULT, RESETS_FEATURE, reset_after};
use phalanx_api::meta::{REPLACED_PREFIX, RESET_AFTER, SILENT_REPLICAS};

use crate::catalog::{Catalog, endpoints};

const HTTP_PROTOCOLS: [&str; 7] = ["http", "https", "http2", "h2c", "grpc", "ws", "wss"];

/// How the connections to an endpoint end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reset {
    /// How long this node must have found the endpoint silent.
    pub after: Duration,
    /// Whether a connection ends even if one of its sides may never learn of that.
    pub may_be_one_sided: bool,
    /// Whether another pod has taken over for good. Connections then end at once, even if this one answers.
    pub is_replaced: bool,
}

/// Whether a node can end its side of a connection, also on behalf of another node.
pub fn completes_resets(catalog: &Catalog, node: &str) -> bool {
    let features = catalog.nodes.get(node).and_then(|node| node.status.as_ref()?.declared_features.as_ref());
    features.is_some_and(|features| features.iter().any(|feature| feature == RESETS_FEATURE))
}

/// Returns such endpoints.
pub fn replicas(catalog: &Catalog) -> BTreeMap<SocketAddr, Reset> {
    let slices =
        || catalog.services().flat_map(|(key, service)| catalog.slices(key).map(move |slice| (service, slice)));
    let candidates: BTreeSet<&str> = slices().flat_map(|(_, slice)| listed(slice)).collect();
    if candidates.is_empty() {
        return BTreeMap::new();
    }

    let mut waits: BTreeMap<SocketAddr, Option<Reset>> = BTreeMap::new();
    for (service, slice) in slices() {
        let addresses = endpoints(slice).filter_map(|endpoint| Some((endpoint.addresses.first()?, endpoint)));
        for (address, endpoint) in addresses.filter(|(address, _)| candidates.contains(address.as_str())) {
            let Ok(ip) = address.parse::<IpAddr>() else { continue };
            // A leader of an earlier version does not update the list.
            let is_withdrawn = endpoint.conditions.as_ref().is_some_and(|of| of.serving == Some(false));
            let wait = wait_of(service).filter(|_| is_withdrawn && listed(slice).any(|listed| listed == address));

            let is_terminating = endpoint.conditions.as_ref().is_some_and(|of| of.terminating == Some(true));
            let is_replaced = listed(slice).any(|entry| entry.strip_prefix(REPLACED_PREFIX) == Some(address));
            let asks = service.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(RESET_AFTER));

            for (number, port) in tcp_ports(slice) {
                let may_be_one_sided = is_terminating || asks || is_http(catalog, service, port);
                let reset = wait.map(|after| Reset { after, may_be_one_sided, is_replaced });
                let agreed = waits.entry(SocketAddr::new(ip, number)).or_insert(reset);
                *agreed = agreed.zip(reset).map(|(agreed, reset)| Reset {
                    after: agreed.after.max(reset.after),
                    may_be_one_sided: agreed.may_be_one_sided || reset.may_be_one_sided,
                    is_replaced: agreed.is_replaced && reset.is_replaced,
                });
            }
        }
    }
    waits.into_iter().filter_map(|(endpoint, wait)| Some((endpoint, wait?))).collect()
}

fn listed(slice: &EndpointSlice) -> impl Iterator<Item = &str> {
    slice.metadata.annotations.iter().filter_map(|all| all.get(SILENT_REPLICAS)).flat_map(|list| list.split(','))
}

fn wait_of(service: &Service) -> Option<Duration> {
    let text = service.metadata.annotations.as_ref().and_then(|all| all.get(RESET_AFTER));
    text.map_or(Some(RESET_AFTER_DEFAULT), |text| reset_after(text))
}

fn tcp_ports(slice: &EndpointSlice) -> impl Iterator<Item = (u16, &EndpointPort)> {
    let ports = slice.ports.iter().flatten().filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"));
    ports.filter_map(|port| Some((u16::try_from(port.port?).ok()?, port)))
}

/// Whether a port declares HTTP, by its `appProtocol` or a name such as `http-web`, or is the backend of an Ingress.
fn is_http(catalog: &Catalog, service: &Service, port: &EndpointPort) -> bool {
    let name = port.name.as_deref().unwrap_or_default();
    let protocol = port.app_protocol.as_deref().or(name.split('-').next()).unwrap_or_default();
    if HTTP_PROTOCOLS.iter().any(|known| known.eq_ignore_ascii_case(protocol.trim_start_matches("kubernetes.io/"))) {
        return true;
    }

    let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let Some(own) = ports.find(|own| own.name.as_deref().unwrap_or_default() == name) else { return false };
    let is_own =
        |port: &ServiceBackendPort| port.number == Some(own.port) || port.name.is_some() && port.name == own.name;

    let ingresses =
        catalog.ingresses.values().filter(|ingress| ingress.metadata.namespace == service.metadata.namespace);
    ingresses.filter_map(|ingress| ingress.spec.as_ref()).flat_map(backends).any(|backend| {
        service.metadata.name.as_ref() == Some(&backend.name) && backend.port.as_ref().is_some_and(is_own)
    })
}

fn backends(ingress: &IngressSpec) -> impl Iterator<Item = &IngressServiceBackend> {
    let paths = ingress.rules.iter().flatten().flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
    paths.map(|path| &path.backend).chain(&ingress.default_backend).filter_map(|backend| backend.service.as_ref())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::catalog::testing::applied;
    use crate::objects::SERVICE_NAME_LABEL;

    /// Takes each Service's setting and list, and returns the waits in seconds.
    fn waits(services: &[(Option<&str>, &str)]) -> Vec<u64> {
        let mut catalog = Catalog::default();
        for (number, (wait, list)) in services.iter().enumerate() {
            let name = number.to_string();
            let service =
                json!({"metadata": {"name": name, "annotations": wait.map(|wait| json!({RESET_AFTER: wait}))}});
            let slice = json!({
                "metadata": {"name": name, "labels": {SERVICE_NAME_LABEL: name}, "annotations": {SILENT_REPLICAS: list}},
                "addressType": "IPv4",
                "endpoints": [
                    {"addresses": ["10.0.0.1"], "conditions": {"serving": false}},
                    {"addresses": ["10.0.0.2"], "conditions": {"serving": false}},
                    {"addresses": ["10.0.0.3"]},
                ],
                "ports": [{"port": 80}, {"port": 53, "protocol": "UDP"}],
            });
            catalog.apply([applied("Service", service), applied("EndpointSlice", slice)]);
        }
        replicas(&catalog).values().map(|reset| reset.after.as_secs()).collect()
    }

    #[test]
    fn only_http_and_services_that_ask_may_end_on_one_side() {
        for (name, protocol, annotations, backend_port, expected) in [
            ("sql", None, json!({}), 81, false),
            ("http", Some("postgresql"), json!({}), 81, false),
            ("http-web", None, json!({}), 81, true),
            ("main", Some("kubernetes.io/h2c"), json!({}), 81, true),
            ("sql", None, json!({RESET_AFTER: "3s"}), 81, true),
            ("", None, json!({}), 80, true),
        ] {
            let ports = json!([{"name": name, "port": 80, "appProtocol": protocol}]);
            let service = json!({"metadata": {"name": "s", "annotations": annotations}, "spec": {"ports": ports}});
            let slice = json!({
                "metadata": {"name": "s", "labels": {SERVICE_NAME_LABEL: "s"}, "annotations": {SILENT_REPLICAS: "10.0.0.1"}},
                "endpoints": [{"addresses": ["10.0.0.1"], "conditions": {"serving": false}}],
                "ports": ports,
            });
            let backend = json!({"service": {"name": "s", "port": {"number": backend_port}}});
            let ingress = json!({"metadata": {"name": "i"}, "spec": {"defaultBackend": backend}});

            let mut catalog = Catalog::default();
            catalog.apply([applied("Service", service), applied("EndpointSlice", slice), applied("Ingress", ingress)]);

            assert!(replicas(&catalog).values().map(|reset| reset.may_be_one_sided).eq([expected]), "{name}");
        }
    }

    #[test]
    fn the_most_patient_service_of_an_endpoint_decides() {
        assert_eq!(waits(&[(None, "10.0.0.1")]), [3]);
        assert_eq!(waits(&[(Some("1s"), "10.0.0.1,10.0.0.2")]), [1, 1]);
        assert_eq!(waits(&[(Some("9s"), "10.0.0.1"), (None, "10.0.0.1")]), [9]);
        assert!(waits(&[(None, "10.0.0.3")]).is_empty(), "it serves again");
        assert!(waits(&[(Some("never"), "10.0.0.1"), (None, "10.0.0.1")]).is_empty());
        assert!(waits(&[(Some("1s"), "10.0.0.1"), (None, "")]).is_empty(), "it is another Service's sole endpoint");
    }
}
