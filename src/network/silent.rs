//! Decides to which endpoints open connections may be ended if they do not respond. Pure.
//!
//! The endpoint controller lists the interchangeable pods that have left a Service because their node is silent, while
//! another is ready. A connection need not have passed a Service's address, so all Services of an endpoint must agree.
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use phalanx_api::failover::{RESET_AFTER_DEFAULT, reset_after};
use phalanx_api::meta::{RESET_AFTER, SILENT_REPLICAS};

use crate::catalog::{Catalog, endpoints};

/// Returns such endpoints, each with how long this node must have found it silent.
pub fn replicas(catalog: &Catalog) -> BTreeMap<SocketAddr, Duration> {
    let slices =
        || catalog.services().flat_map(|(key, service)| catalog.slices(key).map(move |slice| (service, slice)));
    let candidates: BTreeSet<&str> = slices().flat_map(|(_, slice)| listed(slice)).collect();
    if candidates.is_empty() {
        return BTreeMap::new();
    }

    let mut waits: BTreeMap<SocketAddr, Option<Duration>> = BTreeMap::new();
    for (service, slice) in slices() {
        let addresses = endpoints(slice).filter_map(|endpoint| Some((endpoint.addresses.first()?, endpoint)));
        for (address, endpoint) in addresses.filter(|(address, _)| candidates.contains(address.as_str())) {
            let Ok(ip) = address.parse::<IpAddr>() else { continue };
            // A leader of an earlier version does not update the list.
            let is_withdrawn = endpoint.conditions.as_ref().is_some_and(|of| of.serving == Some(false));
            let wait = wait_of(service).filter(|_| is_withdrawn && listed(slice).any(|listed| listed == address));

            for port in tcp_ports(slice) {
                let agreed = waits.entry(SocketAddr::new(ip, port)).or_insert(wait);
                *agreed = agreed.zip(wait).map(|(agreed, wait)| agreed.max(wait));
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

fn tcp_ports(slice: &EndpointSlice) -> impl Iterator<Item = u16> {
    let ports = slice.ports.iter().flatten().filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"));
    ports.filter_map(|port| u16::try_from(port.port?).ok())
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
        replicas(&catalog).values().map(Duration::as_secs).collect()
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
