//! The released form of a Service port, which cannot gain fields, and its conversions. It carries two flags in names.
//!
//! It is not in the crate `phalanx`, because [`crate::ServiceTable`] and [`HostPort`] name it, and the agent's released
//! types contain those. Neither form is sent or stored: each process derives its ports from Services and EndpointSlices.
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::catalog::{Catalog, ServiceKey};
use crate::pods::HostPort;
use crate::{Protocol, ports};

/// Ends the name of an extra entry without addresses, which lists the endpoints whose refusals are retried.
const RETRIED: &str = " (retried)";

/// The released form of [`crate::ServicePort`], which describes the fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePort {
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
    pub cluster_ips: Vec<IpAddr>,
    pub external_ips: Vec<IpAddr>,
    pub node_port: Option<u16>,
    pub endpoints: Vec<SocketAddr>,
    pub local_endpoints: Vec<SocketAddr>,
    pub internal_local: bool,
    pub external_local: bool,
    pub affinity_s: Option<u32>,
    pub source_ranges: Vec<IpNet>,
}

/// The released form of [`ports::TableChange`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableChange {
    pub changed: Vec<ServicePort>,
    pub removed: Vec<String>,
}

impl TableChange {
    pub fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.removed.is_empty()
    }
}

/// The released form of [`ports::ServicePorts`].
#[derive(Debug)]
pub struct ServicePorts(ports::ServicePorts);

impl ServicePorts {
    pub fn new(node: impl Into<String>) -> Self {
        Self(ports::ServicePorts::new(node))
    }

    pub fn update<'a>(&mut self, catalog: &Catalog, touched: impl IntoIterator<Item = &'a ServiceKey>) -> TableChange {
        encode_change(self.0.update(catalog, touched))
    }

    pub fn update_with<'a>(
        &mut self,
        catalog: &Catalog,
        touched: impl IntoIterator<Item = &'a ServiceKey>,
        mut restrict: impl FnMut(&ServiceKey, &Service, &mut ServicePort),
    ) -> TableChange {
        encode_change(self.0.update_with(catalog, touched, |key, service, port| {
            let mut restricted = released(port.clone());
            restrict(key, service, &mut restricted);
            *port = crate::ServicePort { retries_refused: port.retries_refused, ..working(restricted) };
        }))
    }

    pub fn all(&self) -> Vec<ServicePort> {
        encode_sorted(self.0.all())
    }
}

impl HostPort {
    /// The released form of [`Self::service_port`].
    pub fn service(&self, pod: IpAddr) -> ServicePort {
        released(self.service_port(pod))
    }
}

/// The released form of [`ports::service_ports`].
pub fn service_ports(key: &ServiceKey, service: &Service, slices: &[&EndpointSlice], node: &str) -> Vec<ServicePort> {
    encode(ports::service_ports(key, service, slices, node))
}

/// Returns the listed ports, then their extra entries, then those that stand for all ports.
pub fn encode(ports: Vec<crate::ServicePort>) -> Vec<ServicePort> {
    let extra: Vec<_> = ports.iter().filter_map(extra_entry).collect();
    let (unlisted, listed): (Vec<_>, Vec<_>) = ports.into_iter().partition(|port| port.is_all_ports);

    listed.into_iter().map(released).chain(extra).chain(unlisted.into_iter().map(released)).collect()
}

pub(crate) fn encode_sorted(ports: Vec<crate::ServicePort>) -> Vec<ServicePort> {
    let mut entries = encode(ports);
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    entries
}

/// Compares the encoded versions, because a port and its extra entry change separately.
pub(crate) fn encode_change(change: ports::TableChange) -> TableChange {
    let mut previous = BTreeMap::from_iter(encode(change.previous).into_iter().map(|port| (port.name.clone(), port)));
    let mut changed = encode_sorted(change.changed);
    changed.retain(|port| previous.remove(&port.name).as_ref() != Some(port));

    let mut removed = change.removed;
    removed.extend(previous.into_keys());
    removed.sort();
    removed.dedup();

    TableChange { changed, removed }
}

pub(crate) fn decode(entries: Vec<ServicePort>) -> Vec<crate::ServicePort> {
    entries.into_iter().map(working).collect()
}

fn extra_entry(port: &crate::ServicePort) -> Option<ServicePort> {
    (port.retries_refused && !port.is_all_ports).then(|| ServicePort {
        name: format!("{}{RETRIED}", port.name),
        port: 0,
        cluster_ips: Vec::new(),
        external_ips: Vec::new(),
        node_port: None,
        affinity_s: None,
        ..released(port.clone())
    })
}

fn released(port: crate::ServicePort) -> ServicePort {
    ServicePort {
        name: port.name,
        protocol: port.protocol,
        port: port.port,
        cluster_ips: port.cluster_ips,
        external_ips: port.external_ips,
        node_port: port.node_port,
        endpoints: port.endpoints,
        local_endpoints: port.local_endpoints,
        internal_local: port.internal_local,
        external_local: port.external_local,
        affinity_s: port.affinity_s,
        source_ranges: port.source_ranges,
    }
}

/// An extra entry may arrive without its port, so it stays separate. As all ports of no address, it gets no listener.
fn working(port: ServicePort) -> crate::ServicePort {
    let is_extra = port.name.ends_with(RETRIED);

    crate::ServicePort {
        is_all_ports: is_extra || (port.port == 0 && port.name.ends_with(":*")),
        retries_refused: is_extra,
        name: port.name,
        protocol: port.protocol,
        port: port.port,
        cluster_ips: port.cluster_ips,
        external_ips: port.external_ips,
        node_port: port.node_port,
        endpoints: port.endpoints,
        local_endpoints: port.local_endpoints,
        internal_local: port.internal_local,
        external_local: port.external_local,
        affinity_s: port.affinity_s,
        source_ranges: port.source_ranges,
    }
}

#[cfg(test)]
mod tests;
