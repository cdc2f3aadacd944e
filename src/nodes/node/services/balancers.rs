//! What a node reads from a Service that one of Phalanx's own load balancers serves: its address, and the protections
//! that its annotations request from a cloud's load balancer. Pure.
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::Service;
use phalanx_api::service::{ANNOUNCED, BALANCED, BALANCED_BY, ON_NODES_CLASS};
use phalanx_network::ServicePort;

/// The class of Services that get an address from the pool, as do those without a class.
const POOL_CLASS: &str = "phalanx.dev/load-balancer";
/// The clients of an internal load balancer.
const PRIVATE_RANGES: [&str; 6] =
    ["10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"];
/// The endings of annotations that request an internal load balancer.
const INTERNAL_FLAGS: [&str; 4] =
    ["load-balancer-internal", "load-balancer/internal", "internal-load-balancer", "/disable-public-network"];
/// The endings of annotations that do so with one of [`INTERNAL_VALUES`].
const INTERNAL_CHOICES: [&str; 5] = [
    "load-balancer-scheme",
    "load-balancer-type",
    "loadbalancer-address-type",
    "loadbalancer-network",
    "provider-ip-type",
];
const INTERNAL_VALUES: [&str; 3] = ["internal", "intranet", "private"];
/// The endings of annotations that request a firewall or TLS.
const UNSUPPORTED: [&str; 9] = [
    "aws-load-balancer-security-groups",
    "aws-load-balancer-security-group-prefix-lists",
    "aws-load-balancer-ssl-cert",
    "azure-allowed-ip-ranges",
    "azure-allowed-service-tags",
    "do-loadbalancer-allow-rules",
    "do-loadbalancer-deny-rules",
    "linode-loadbalancer-firewall-acl",
    "linode-loadbalancer-firewall-id",
];

/// The address that the controller assigned from the pool, and the node that announces it, if there is one.
///
/// The address always comes from the status. The annotations of earlier versions count only if they agree with it.
pub(super) fn assigned(service: &Service) -> Option<(Ipv4Addr, Option<&str>)> {
    let status = service.status.as_ref().filter(|_| class(service) == Some(POOL_CLASS))?;
    let address = status.load_balancer.as_ref()?.ingress.as_ref()?.first()?.ip.as_ref()?;

    let annotation = |name: &str| service.metadata.annotations.as_ref()?.get(name);
    let node = if annotation(BALANCED) == Some(address) {
        annotation(BALANCED_BY)
    } else {
        let condition = status.conditions.iter().flatten().find(|condition| condition.type_ == ANNOUNCED)?;
        (condition.status == "True").then_some(&condition.message)
    };
    Some((address.parse().ok()?, node.map(String::as_str)))
}

pub(super) fn is_on_nodes(service: &Service) -> bool {
    class(service) == Some(ON_NODES_CLASS)
}

/// The load balancer class, or `None` for a Service of another type.
pub(super) fn class(service: &Service) -> Option<&str> {
    let spec = service.spec.as_ref().filter(|spec| spec.type_.as_deref() == Some("LoadBalancer"))?;
    Some(spec.load_balancer_class.as_deref().unwrap_or(POOL_CLASS))
}

/// Restricts a port whose Service expects protection from a cloud's load balancer, and returns why. Source ranges
/// override this, because with them the user has decided who may connect.
pub(super) fn restrict(service: &Service, port: &mut ServicePort) -> Option<String> {
    let is_ours = is_on_nodes(service) || assigned(service).is_some();
    let annotations = service.metadata.annotations.as_ref().filter(|_| is_ours && port.source_ranges.is_empty())?;
    let mut enabled = annotations.iter().filter(|(_, value)| !["", "false"].contains(&value.as_str()));
    let ends_with = |name: &str, endings: &[&str]| endings.iter().any(|ending| name.ends_with(ending));

    if let Some((name, _)) = enabled.clone().find(|(name, _)| ends_with(name, &UNSUPPORTED)) {
        port.external_ips.clear();
        port.node_port = None;
        return Some(format!(
            "The load balancer is not served, because Phalanx cannot apply {name}; remove that annotation, or set \
             spec.loadBalancerSourceRanges"
        ));
    }

    let (name, _) = enabled.find(|(name, value)| {
        let is_internal = INTERNAL_VALUES.iter().any(|internal| value.eq_ignore_ascii_case(internal));
        ends_with(name, &INTERNAL_FLAGS) || (ends_with(name, &INTERNAL_CHOICES) && is_internal)
    })?;
    port.source_ranges = PRIVATE_RANGES.iter().filter_map(|range| range.parse().ok()).collect();
    // Source ranges do not cover an allocated node port.
    port.node_port.take_if(|number| *number != port.port);
    Some(format!(
        "The load balancer serves only clients with private addresses and has no node port, because of {name}; set \
         spec.loadBalancerSourceRanges to choose the clients"
    ))
}

#[cfg(test)]
mod tests {
    use phalanx_network::catalog::ServiceKey;
    use phalanx_network::ports::service_ports;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn cloud_annotations_restrict_only_our_own_load_balancers() {
        let served = |class: &str, annotations: &Value| {
            let spec = json!({"type": "LoadBalancer", "loadBalancerClass": class, "clusterIP": "10.96.0.20",
                "ports": [{"port": 80, "nodePort": 30_080}]});
            let service = json!({"metadata": {"annotations": annotations}, "spec": spec});
            let service = serde_json::from_value(service).unwrap();
            let mut port = service_ports(&ServiceKey::new("shop", "web"), &service, &[], "n1").remove(0);
            let is_explained = restrict(&service, &mut port).is_some();
            (port.node_port, port.source_ranges.len(), is_explained)
        };
        let aws =
            |name: &str, value: &str| json!({format!("service.beta.kubernetes.io/aws-load-balancer-{name}"): value});

        for internal in [aws("internal", "true"), json!({"networking.gke.io/load-balancer-type": "Internal"})] {
            assert_eq!(served(ON_NODES_CLASS, &internal), (Some(80), PRIVATE_RANGES.len(), true));
            assert_eq!(served("example.org/other", &internal), (Some(30_080), 0, false));
        }
        for public in [aws("internal", "false"), aws("scheme", "internet-facing"), aws("type", "nlb")] {
            assert_eq!(served(ON_NODES_CLASS, &public), (Some(80), 0, false));
        }

        let mut firewall = aws("security-groups", "sg-1");
        assert_eq!(served(ON_NODES_CLASS, &firewall), (None, 0, true));
        firewall["service.beta.kubernetes.io/load-balancer-source-ranges"] = "192.0.2.0/24, fd00::/8".into();
        assert_eq!(served(ON_NODES_CLASS, &firewall), (Some(80), 2, false));
    }
}
