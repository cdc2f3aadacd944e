//! The cluster's DNS settings: upstream servers, stub domains and host entries.
//!
//! ```text
//! ConfigMap kube-system/kube-dns ──controller, if valid──▶ annotation of the Service kube-system/kube-dns ──▶ nodes
//! ```
//! The annotation is the last valid content. Nodes receive it and keep it on disk like any Service, so the settings
//! apply without a control plane. Pure.
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Service;

use super::files::NAMESERVERS_MAX;
use crate::Protocol;
use crate::catalog::Catalog;
use crate::ports::service_ports;

/// The namespace of the ConfigMap and of the Service.
pub const NAMESPACE: &str = "kube-system";
/// The name of both.
pub const NAME: &str = "kube-dns";
/// The Service's annotation with the ConfigMap's data, as JSON.
pub const ANNOTATION: &str = "phalanx.dev/dns-settings";
pub(crate) const PORT: u16 = 53;
/// Well below the limit for all annotations of an object.
const BYTES_MAX: usize = 128 * 1024;
/// Every node keeps the state of each stub domain's servers.
const STUB_DOMAINS_MAX: usize = 64;

/// A key of the ConfigMap is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {why}")]
pub struct SettingsError {
    key: String,
    why: String,
}

/// Valid settings. Names are in lower case, without a trailing dot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Replace the machine's name servers, unless empty.
    pub(super) upstreams: Vec<SocketAddr>,
    pub(super) stubs: BTreeMap<String, Vec<SocketAddr>>,
    pub(super) hosts: BTreeMap<String, Vec<IpAddr>>,
    is_service_disabled: bool,
    annotation: Option<String>,
}

impl Settings {
    /// Parses the ConfigMap's data. `own` are the cluster's DNS addresses, to which nothing may be forwarded.
    ///
    /// # Errors
    /// A key is unknown, or its value is invalid.
    pub fn parse(data: &BTreeMap<String, String>, own: &[IpAddr]) -> Result<Self, SettingsError> {
        let text = serde_json::json!(data).to_string();
        if text.len() > BYTES_MAX {
            let why = format!("must not be larger than {BYTES_MAX} bytes; use a stub domain for many names");
            return Err(SettingsError { key: "data".to_owned(), why });
        }
        let mut settings = Self { annotation: (!data.is_empty()).then_some(text), ..Self::default() };
        for (key, value) in data {
            settings.set(key, value.trim(), own).map_err(|why| SettingsError { key: key.clone(), why })?;
        }
        if settings.is_service_disabled && data.len() > 1 {
            let why = "\"false\" excludes all other keys, because nodes receive them through the Service".to_owned();
            return Err(SettingsError { key: "service".to_owned(), why });
        }
        Ok(settings)
    }

    /// The settings that a Service carries, if any.
    pub fn of(service: &Service) -> Option<Self> {
        let text = service.metadata.annotations.as_ref()?.get(ANNOTATION)?;
        Self::parse(&serde_json::from_str(text).ok()?, &[]).ok()
    }

    fn set(&mut self, key: &str, value: &str, own: &[IpAddr]) -> Result<(), String> {
        match key {
            "upstreamNameservers" | "stubDomains" if value.is_empty() => {}
            "upstreamNameservers" => {
                let list: Vec<String> = serde_json::from_str(value)
                    .map_err(|error| format!("expected a JSON list such as [\"192.0.2.1\"]: {error}"))?;
                self.upstreams = servers(&list, own)?;
            }
            "stubDomains" => {
                let stubs: BTreeMap<String, Vec<String>> = serde_json::from_str(value)
                    .map_err(|error| format!("expected JSON such as {{\"corp.example\": [\"192.0.2.1\"]}}: {error}"))?;
                if stubs.len() > STUB_DOMAINS_MAX {
                    return Err(format!("must not have more than {STUB_DOMAINS_MAX} domains"));
                }
                for (domain, list) in stubs {
                    if list.is_empty() {
                        return Err(format!("{domain:?} needs at least one server"));
                    }
                    self.stubs.insert(name(&domain)?, servers(&list, own)?);
                }
            }
            "hosts" => {
                for line in value.lines() {
                    let mut words = line.split('#').next().unwrap_or_default().split_whitespace().peekable();
                    let Some(first) = words.next() else { continue };
                    let address = first.parse::<IpAddr>().ok().filter(|_| words.peek().is_some());
                    let address = address.ok_or_else(|| format!("expected an IP address and names, not {line:?}"))?;
                    for host in words {
                        self.hosts.entry(name(host)?).or_default().push(address);
                    }
                }
            }
            "service" => {
                self.is_service_disabled = !value.parse::<bool>().map_err(|_| "expected \"true\" or \"false\"")?;
            }
            _ => return Err("unknown key; use upstreamNameservers, stubDomains, hosts or service".to_owned()),
        }
        Ok(())
    }

    /// Whether the cluster must not create the Service, so that its name and address are free.
    pub fn is_service_disabled(&self) -> bool {
        self.is_service_disabled
    }

    /// The value of [`ANNOTATION`], or `None` if there is nothing for nodes to apply.
    pub fn annotation(&self) -> Option<&str> {
        self.annotation.as_deref().filter(|_| !self.is_service_disabled)
    }
}

/// Whether a user's DNS server replaces the built-in one: a Service at one of `addresses` has an endpoint for `node`.
/// Only Services in [`NAMESPACE`] count, so that a tenant who obtains the address does not receive all queries.
pub fn is_replaced(catalog: &Catalog, addresses: &[IpAddr], node: &str) -> bool {
    let services = catalog.services_in(NAMESPACE);
    let mut ports =
        services.flat_map(|(key, service)| service_ports(key, service, &catalog.slices(key).collect::<Vec<_>>(), node));
    ports.any(|port| {
        let endpoints = if port.internal_local { &port.local_endpoints } else { &port.endpoints };
        (port.protocol, port.port) == (Protocol::Udp, PORT)
            && port.cluster_ips.iter().any(|ip| addresses.contains(ip))
            && endpoints.iter().any(SocketAddr::is_ipv4)
    })
}

fn servers(list: &[String], own: &[IpAddr]) -> Result<Vec<SocketAddr>, String> {
    if list.len() > NAMESERVERS_MAX {
        return Err(format!("a list must not have more than {NAMESERVERS_MAX} servers"));
    }
    let server = |text: &String| {
        let parsed = text.parse::<SocketAddr>().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, PORT)));
        match parsed.ok().filter(|server| server.port() != 0 && !server.ip().is_unspecified()) {
            Some(server) if own.contains(&server.ip().to_canonical()) => {
                Err(format!("{text} is the cluster's own DNS address"))
            }
            Some(server) => Ok(server),
            None => Err(format!("{text:?} is not a server address such as 192.0.2.1 or 192.0.2.1:5353")),
        }
    };
    list.iter().map(server).collect()
}

fn name(text: &str) -> Result<String, String> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_allowed);
    if name.len() > 253 || !name.split('.').all(is_label) {
        return Err(format!("{text:?} is not a domain name such as corp.example"));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::catalog::testing::{applied, ready};

    fn own() -> [IpAddr; 1] {
        [[10, 96, 0, 10].into()]
    }

    #[test]
    fn invalid_dns_settings_name_the_key_and_the_reason() {
        for (key, value, why) in [
            ("stubdomains", "{}", "unknown key"),
            ("stubDomains", "corp: 1", "expected JSON"),
            ("stubDomains", r#"{"corp": []}"#, "at least one server"),
            ("stubDomains", r#"{"*.corp": ["192.0.2.1"]}"#, "not a domain name"),
            ("upstreamNameservers", r#"["dns.example"]"#, "not a server address"),
            ("upstreamNameservers", r#"["10.96.0.10"]"#, "own DNS address"),
            ("stubDomains", r#"{"corp": ["::ffff:10.96.0.10"]}"#, "own DNS address"),
            ("hosts", "192.0.2.1 # nothing", "an IP address and names"),
            ("service", "no", "\"true\" or \"false\""),
        ] {
            let data = BTreeMap::from([(key.to_owned(), value.to_owned())]);
            let error = Settings::parse(&data, &own()).unwrap_err().to_string();
            assert!(error.starts_with(key) && error.contains(why), "{error}");
        }
    }

    #[test]
    fn only_a_ready_server_in_kube_system_replaces_the_built_in_one() {
        let replaces = |namespace: &str, address: &str, endpoints: serde_json::Value| {
            let labels = json!({"kubernetes.io/service-name": "own"});
            let metadata = json!({"name": "own", "namespace": namespace, "labels": labels});
            let ports = json!([{"port": 53, "protocol": "UDP"}]);
            let service = json!({"metadata": metadata, "spec": {"clusterIP": address, "ports": ports}});
            let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints, "ports": ports});
            let mut catalog = Catalog::default();
            catalog.apply([applied("Service", service), applied("EndpointSlice", slice)]);
            is_replaced(&catalog, &own(), "n1")
        };
        let one = || json!([ready("10.244.0.2")]);
        assert!(replaces(NAMESPACE, "10.96.0.10", one()));
        assert!(!replaces(NAMESPACE, "10.96.0.10", json!([])));
        assert!(!replaces(NAMESPACE, "10.96.0.11", one()));
        assert!(!replaces("shop", "10.96.0.10", one()));
    }
}
