//! Keeps a Service from claiming addresses that are not its own. Only new claims are rejected, so a stored Service can
//! still be changed and deleted. Nodes protect their own ports regardless (`node/services/reserved`).

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde_json::Value;

use super::Request;
use crate::Registry;
use phalanx_api::pod_security::{Level, Policy};
use phalanx_api::service::ON_NODES_CLASS;
use phalanx_api::{Object, Status, meta};

const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Checks a Service's external IPs. Nodes redirect all traffic for such an address to the Service, whoever owns it.
///
/// # Errors
/// 403 in a namespace that forbids host ports, and for the virtual IP and port of the API.
pub(super) async fn check(
    registry: &Registry,
    request: &Request<'_>,
    old: Option<&Object>,
    new: &Object,
) -> Result<(), Status> {
    if has_unrestricted_node_ports(new) && !old.is_some_and(has_unrestricted_node_ports) {
        let warning = "loadBalancerSourceRanges does not restrict the Service's node ports; to close them, set \
                       spec.allocateLoadBalancerNodePorts to false and remove each nodePort";
        registry.warn(warning.to_owned());
    }

    let added = &claims(new) - &old.map(claims).unwrap_or_default();
    let Some((first, _)) = added.first() else { return Ok(()) };
    let forbidden = |why: String| Err(Status::forbidden(request.kind, meta::name(new), &why));
    let kind = |name| registry.kinds.by_kind("", "v1", name).ok_or_else(Status::unknown_resource);

    let namespace = registry.fresh(kind("Namespace")?, "", request.namespace).await?.object;
    let standard = Policy::of(meta::labels(&namespace)).0.enforce;
    if standard.level != Level::Privileged {
        return forbidden(format!(
            "violates PodSecurity \"{standard}\": spec.externalIPs takes the cluster's traffic to {first}, like a \
             hostPort; use a load balancer, a node port or an Ingress"
        ));
    }

    // Agents do not know this address, so they cannot protect it.
    let virtual_ip = registry.consult(kind("ConfigMap")?, Some("kube-system"), "virtual-ip").await?;
    let api = virtual_ip.and_then(|map| map["data"]["address"].as_str()?.trim().parse::<SocketAddr>().ok());
    match api.filter(|api| added.contains(&(*api, "TCP"))) {
        Some(api) => forbidden(format!("spec.externalIPs: {api} is the address of the API; choose another port")),
        None => Ok(()),
    }
}

/// Each external IP with each port and its protocol.
fn claims(service: &Object) -> BTreeSet<(SocketAddr, &str)> {
    let spec = &service["spec"];
    let mut claims = BTreeSet::new();
    // These have no effect until the type changes.
    if spec["type"] == "ExternalName" {
        return claims;
    }

    for ip in items(&spec["externalIPs"]).filter_map(|ip| ip.as_str()?.trim().parse().ok()) {
        for port in items(&spec["ports"]) {
            let number = port["port"].as_u64().and_then(|number| u16::try_from(number).ok()).unwrap_or_default();
            claims.insert((SocketAddr::new(ip, number), port["protocol"].as_str().unwrap_or("TCP")));
        }
    }
    claims
}

fn has_unrestricted_node_ports(service: &Object) -> bool {
    let spec = &service["spec"];
    let has_ranges =
        spec["loadBalancerSourceRanges"][0].is_string() || meta::annotation(service, SOURCE_RANGES).is_some();
    let has_node_ports =
        spec["allocateLoadBalancerNodePorts"] != false || items(&spec["ports"]).any(|port| port["nodePort"].is_u64());
    has_ranges && has_node_ports && spec["loadBalancerClass"] != ON_NODES_CLASS
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
