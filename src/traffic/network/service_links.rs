//! The environment variables for Services: `WEB_SERVICE_HOST`, `WEB_SERVICE_PORT`, and the older Docker link variables.
//!
//! Pure; the names, order and selection are the kubelet's. Called by `node` when it builds a container's environment.
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{Service, ServicePort};

use super::catalog::{Catalog, ServiceKey};
use super::ports::port_name;

/// The variables for a pod in `namespace`: the Services of that namespace unless `enableServiceLinks` is off, and
/// always the API server. `announced` overrides, by port name, where this node's pods reach a port.
pub fn variables(
    catalog: &Catalog,
    namespace: &str,
    enabled: bool,
    announced: impl Fn(&str) -> Option<SocketAddr>,
) -> Vec<(String, String)> {
    let master = ServiceKey::new("default", "kubernetes");
    let neighbours = catalog.services_in(namespace).filter(|(key, _)| enabled && key.name != master.name);
    let master = catalog.service(&master).map(|service| (&master, service));
    let mut variables = Vec::new();
    for (key, service) in neighbours.chain(master) {
        of_service(key, service, &announced, &mut variables);
    }
    variables
}

fn of_service(
    key: &ServiceKey,
    service: &Service,
    announced: impl Fn(&str) -> Option<SocketAddr>,
    variables: &mut Vec<(String, String)>,
) {
    let Some(spec) = &service.spec else { return };
    let Some(ip) = spec.cluster_ip.as_deref().and_then(|ip| ip.parse::<IpAddr>().ok()) else { return };
    let at = |port: &ServicePort| {
        let own = u16::try_from(port.port).ok().map(|number| SocketAddr::new(ip, number));
        announced(&port_name(key, port)).or(own)
    };
    let ports: Vec<(&ServicePort, SocketAddr)> =
        spec.ports.iter().flatten().filter_map(|port| Some((port, at(port)?))).collect();
    let Some((_, first)) = ports.first().copied() else { return };
    let prefix = shout(&key.name);
    let mut set = |name: String, value: String| variables.push((name, value));
    set(format!("{prefix}_SERVICE_HOST"), first.ip().to_string());
    set(format!("{prefix}_SERVICE_PORT"), first.port().to_string());
    for (port, at) in &ports {
        if let Some(name) = port.name.as_deref().filter(|name| !name.is_empty()) {
            set(format!("{prefix}_SERVICE_PORT_{}", shout(name)), at.port().to_string());
        }
    }
    for (n, (port, at)) in ports.iter().enumerate() {
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let url = format!("{}://{at}", protocol.to_ascii_lowercase());
        if n == 0 {
            set(format!("{prefix}_PORT"), url.clone());
        }
        // The variable name uses the Service's own port number, which is the one that applications know.
        let link = format!("{prefix}_PORT_{}_{}", port.port, protocol.to_ascii_uppercase());
        set(link.clone(), url);
        set(format!("{link}_PROTO"), protocol.to_ascii_lowercase());
        set(format!("{link}_PORT"), at.port().to_string());
        set(format!("{link}_ADDR"), at.ip().to_string());
    }
}

fn shout(name: &str) -> String {
    name.to_ascii_uppercase().replace('-', "_")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::testing::{applied, service};
    use serde_json::json;

    fn catalog() -> Catalog {
        let mut catalog = Catalog::default();
        let ports = json!([{"name": "http", "port": 80}, {"name": "dns-udp", "port": 53, "protocol": "UDP"}]);
        let api = json!({"metadata": {"name": "kubernetes", "namespace": "default"},
            "spec": {"clusterIP": "10.96.0.1", "ports": [{"name": "https", "port": 443}]}});
        let other = json!({"metadata": {"name": "other", "namespace": "shop2"},
            "spec": {"clusterIP": "10.96.0.9", "ports": [{"port": 1}]}});
        catalog.apply([
            service("my-web", json!({"clusterIP": "10.96.0.20", "ports": ports})),
            service("headless", json!({"clusterIP": "None", "ports": [{"port": 1}]})),
            applied("Service", api),
            applied("Service", other),
        ]);
        catalog
    }

    fn text(variables: Vec<(String, String)>) -> Vec<String> {
        variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect()
    }

    #[test]
    fn service_env_vars_match_kubernetes_format() {
        let all = text(variables(&catalog(), "shop", true, |_| None));
        assert_eq!(
            all[..14],
            [
                "MY_WEB_SERVICE_HOST=10.96.0.20",
                "MY_WEB_SERVICE_PORT=80",
                "MY_WEB_SERVICE_PORT_HTTP=80",
                "MY_WEB_SERVICE_PORT_DNS_UDP=53",
                "MY_WEB_PORT=tcp://10.96.0.20:80",
                "MY_WEB_PORT_80_TCP=tcp://10.96.0.20:80",
                "MY_WEB_PORT_80_TCP_PROTO=tcp",
                "MY_WEB_PORT_80_TCP_PORT=80",
                "MY_WEB_PORT_80_TCP_ADDR=10.96.0.20",
                "MY_WEB_PORT_53_UDP=udp://10.96.0.20:53",
                "MY_WEB_PORT_53_UDP_PROTO=udp",
                "MY_WEB_PORT_53_UDP_PORT=53",
                "MY_WEB_PORT_53_UDP_ADDR=10.96.0.20",
                "KUBERNETES_SERVICE_HOST=10.96.0.1",
            ]
        );
        let few = text(variables(&catalog(), "shop", false, |_| None));
        assert!(few.iter().all(|line| line.starts_with("KUBERNETES_")) && !few.is_empty());
    }

    #[test]
    fn announced_address_replaces_cluster_ip() {
        let at: SocketAddr = "127.255.1.2:40080".parse().unwrap();
        let all = text(variables(&catalog(), "shop", true, |name| (name == "shop/my-web:http").then_some(at)));
        for line in [
            "MY_WEB_SERVICE_HOST=127.255.1.2",
            "MY_WEB_SERVICE_PORT=40080",
            "MY_WEB_SERVICE_PORT_HTTP=40080",
            "MY_WEB_PORT_80_TCP=tcp://127.255.1.2:40080",
        ] {
            assert!(all.iter().any(|of| of == line), "{line}: {all:#?}");
        }
    }
}
