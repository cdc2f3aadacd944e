//! Services: defaults, the fields that an update keeps, and the addresses and ports that a Service holds exclusively.
//!
//! Pure. Only the object registry knows which addresses and ports are free. It allocates what [`wants`] returns, and
//! records what [`holdings`] returns in the same transaction as the Service. Used by `defaults`, `lifecycle` and the
//! object registry.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde_json::{Map, Value, json};

use super::fields::{absent, each};
use super::meta::{annotation, child_mut};
use super::validate::Causes;
use super::{Cause, Object};

/// The node port range, the same as kube-apiserver's default.
pub const NODE_PORTS: RangeInclusive<u16> = 30_000..=32_767;
/// `sessionAffinityConfig.clientIP.timeoutSeconds` when none is given: three hours.
const AFFINITY_TIMEOUT_S: i64 = 10_800;
const HEADLESS: &str = "None";
/// The label by which an EndpointSlice names its Service.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The annotation with the load balancer address that this cluster allocated.
pub const BALANCED: &str = "phalanx.dev/load-balancer-address";
/// The annotation with the node that serves that address.
pub const BALANCED_BY: &str = "phalanx.dev/load-balancer-node";
/// The condition that replaces both annotations. With it, the address in the status is one that this cluster allocated.
/// While it is true, its message is the name of the node that serves the address.
pub const ANNOUNCED: &str = "phalanx.dev/Announced";
/// The declared feature of a node that understands [`ANNOUNCED`]. A leader of 0.1.12 checks it.
pub const ANNOUNCED_FEATURE: &str = "PhalanxAnnouncedCondition";
/// The `loadBalancerClass` of Services whose own port numbers are served on every node.
pub const ON_NODES_CLASS: &str = "phalanx.dev/nodes";

/// An IP family, as in `ipFamilies`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    IPv4,
    IPv6,
}

impl Family {
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::IPv4 } else { Self::IPv6 }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::IPv4 => "IPv4",
            Self::IPv6 => "IPv6",
        }
    }

    fn other(self) -> Self {
        match self {
            Self::IPv4 => Self::IPv6,
            Self::IPv6 => Self::IPv4,
        }
    }
}

/// An address or port that one Service holds exclusively.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Holding {
    ClusterIp(IpAddr),
    /// A load balancer address on the local network.
    LoadBalancer(IpAddr),
    NodePort(u16),
}

/// The allocations that a Service still needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wants {
    /// The families that need a cluster IP.
    pub cluster_ips: Vec<Family>,
    /// The indexes in `spec.ports` that need a node port.
    pub node_ports: Vec<usize>,
    pub health_check_port: bool,
}

fn text<'a>(spec: &'a Value, field: &str) -> &'a str {
    spec[field].as_str().unwrap_or_default()
}

fn ports(spec: &Value) -> &[Value] {
    spec["ports"].as_array().map(Vec::as_slice).unwrap_or_default()
}

fn port_number(value: &Value) -> Option<u16> {
    value.as_u64().and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0)
}

/// Whether the Service's type has a `clusterIP`. This includes the value `"None"` of a headless Service.
fn has_cluster_ip(spec: &Value) -> bool {
    text(spec, "type") != "ExternalName"
}

pub fn is_headless(spec: &Value) -> bool {
    text(spec, "clusterIP") == HEADLESS || spec["clusterIPs"][0] == HEADLESS
}

fn allows_node_ports(spec: &Value) -> bool {
    matches!(text(spec, "type"), "NodePort" | "LoadBalancer")
}

fn has_node_ports(spec: &Value) -> bool {
    match text(spec, "type") {
        "NodePort" => true,
        "LoadBalancer" => spec["allocateLoadBalancerNodePorts"] != Value::Bool(false),
        _ => false,
    }
}

/// Whether the Service is headless and has no selector, so that its endpoints are managed externally.
pub fn is_by_hand(spec: &Value) -> bool {
    is_headless(spec) && spec["selector"].as_object().is_none_or(Map::is_empty)
}

/// The IP families that the Service specifies.
pub fn families(spec: &Value) -> Vec<Family> {
    let named = |name: &Value| [Family::IPv4, Family::IPv6].into_iter().find(|family| *name == family.name());
    spec["ipFamilies"].as_array().into_iter().flatten().filter_map(named).collect()
}

fn cluster_ips(spec: &Value) -> Vec<IpAddr> {
    let listed = spec["clusterIPs"].as_array().into_iter().flatten();
    listed.filter_map(|address| address.as_str()?.parse().ok()).collect()
}

/// Whether clients outside the cluster can reach the Service.
pub fn is_external(spec: &Value) -> bool {
    match text(spec, "type") {
        "NodePort" | "LoadBalancer" => true,
        "ClusterIP" => spec["externalIPs"].as_array().is_some_and(|list| !list.is_empty()),
        _ => false,
    }
}

fn has_health_check_port(spec: &Value) -> bool {
    text(spec, "type") == "LoadBalancer" && text(spec, "externalTrafficPolicy") == "Local"
}

/// The addresses and ports that a valid Service holds.
pub fn holdings(service: &Object) -> BTreeSet<Holding> {
    let spec = &service["spec"];
    let mut held = BTreeSet::new();
    if has_cluster_ip(spec) {
        held.extend(cluster_ips(spec).into_iter().map(Holding::ClusterIp));
    }
    let exposed_ports = ports(spec).iter().filter(|_| allows_node_ports(spec));
    let node_ports = exposed_ports.map(|port| &port["nodePort"]).chain([&spec["healthCheckNodePort"]]);
    held.extend(node_ports.filter_map(port_number).map(Holding::NodePort));
    if text(spec, "type") == "LoadBalancer" {
        let address = annotation(service, BALANCED).and_then(|address| address.parse().ok());
        held.extend(address.or_else(|| announced(&service["status"])).map(Holding::LoadBalancer));
    }
    held
}

/// The address in a status that has the condition [`ANNOUNCED`].
fn announced(status: &Value) -> Option<IpAddr> {
    let is_ours = status["conditions"].as_array()?.iter().any(|condition| condition["type"] == ANNOUNCED);
    status["loadBalancer"]["ingress"][0]["ip"].as_str().filter(|_| is_ours)?.parse().ok()
}

/// The allocations that a Service still needs.
pub fn wants(service: &Object) -> Wants {
    let spec = &service["spec"];
    let node_ports = match has_node_ports(spec) {
        true => (0..ports(spec).len()).filter(|at| port_number(&ports(spec)[*at]["nodePort"]).is_none()).collect(),
        false => Vec::new(),
    };
    let cluster_ips = match has_cluster_ip(spec) && !is_headless(spec) {
        true => families(spec).into_iter().skip(cluster_ips(spec).len()).collect(),
        false => Vec::new(),
    };
    Wants {
        cluster_ips,
        node_ports,
        health_check_port: has_health_check_port(spec) && port_number(&spec["healthCheckNodePort"]).is_none(),
    }
}

/// Adds a cluster IP to a Service.
pub fn add_cluster_ip(service: &mut Object, address: IpAddr) {
    let mut all = cluster_ips(&service["spec"]);
    all.push(address);
    let spec = child_mut(service, "spec");
    spec.insert("clusterIP".to_owned(), json!(all[0]));
    spec.insert("clusterIPs".to_owned(), json!(all));
}

/// Adapts a Service to the cluster's IP families, the first of which is the default. A Service that prefers dual-stack
/// gets the second family if there is one.
///
/// # Errors
/// The Service requires a family that the cluster does not have.
pub fn fit_families(service: &mut Object, cluster: &[Family]) -> Result<(), Vec<Cause>> {
    let spec = &service["spec"];
    if !has_cluster_ip(spec) || is_by_hand(spec) {
        return Ok(());
    }
    let (policy, mut families) = (text(spec, "ipFamilyPolicy"), families(spec));
    let mut causes = Causes::default();
    if policy == "RequireDualStack" && cluster.len() < 2 {
        let why = "this cluster is not configured for dual-stack services";
        causes.invalid("spec.ipFamilyPolicy", &spec["ipFamilyPolicy"], why);
    }
    for (at, family) in families.iter().enumerate().filter(|(_, family)| !cluster.contains(family)) {
        causes.invalid(format!("spec.ipFamilies[{at}]"), &family.name().into(), "not configured on this cluster");
    }
    let causes = causes.into_list();
    if !causes.is_empty() {
        return Err(causes);
    }
    if let ([only], false, 2..) = (families.as_slice(), policy == "SingleStack", cluster.len()) {
        families.push(only.other());
        let names: Vec<&str> = families.iter().map(|family| family.name()).collect();
        child_mut(service, "spec").insert("ipFamilies".to_owned(), json!(names));
    }
    Ok(())
}

/// Sets a port's node port, and that of ports with the same number and another protocol, so that DNS uses one port for
/// UDP and TCP.
pub fn set_node_port(service: &mut Object, at: usize, node_port: u16) {
    let Some(ports) = service["spec"]["ports"].as_array_mut() else { return };
    let Some(chosen) = ports.get(at).cloned() else { return };
    let mut protocols: Vec<Value> = Vec::new();
    for port in ports.iter_mut() {
        let same = port["port"] == chosen["port"] && port_number(&port["nodePort"]).is_none();
        if same && !protocols.contains(&port["protocol"]) {
            protocols.push(port["protocol"].clone());
            port["nodePort"] = node_port.into();
        }
    }
}

pub fn set_health_check_port(service: &mut Object, node_port: u16) {
    child_mut(service, "spec").insert("healthCheckNodePort".to_owned(), node_port.into());
}

fn set_if_absent(map: &mut Map<String, Value>, field: &str, value: impl Into<Value>) {
    if map.get(field).is_none_or(|value| value.is_null() || value == "") {
        map.insert(field.to_owned(), value.into());
    }
}

/// Applies the defaults of a Service's or an Ingress' load balancer status. Only the former `has_mode`.
pub(crate) fn balancer_defaults(object: &mut Object, has_mode: bool) {
    child_mut(object, "status");
    for place in each(child_mut(&mut object["status"], "loadBalancer"), "ingress") {
        if has_mode && place.contains_key("ip") {
            absent(place, "ipMode", "VIP");
        }
        for port in each(place, "ports") {
            absent(port, "port", 0);
            absent(port, "protocol", "");
        }
    }
}

/// Applies all defaults that need no allocation.
pub(super) fn set_defaults(service: &mut Object) {
    let is_balanced = service["spec"]["type"] == "LoadBalancer";
    balancer_defaults(service, is_balanced);
    let spec = child_mut(service, "spec");
    set_if_absent(spec, "sessionAffinity", "None");
    set_if_absent(spec, "type", "ClusterIP");
    match spec["sessionAffinity"].as_str() {
        Some("None") => drop(spec.remove("sessionAffinityConfig")),
        Some("ClientIP") => {
            let mut config = spec.remove("sessionAffinityConfig").unwrap_or_default();
            set_if_absent(child_mut(&mut config, "clientIP"), "timeoutSeconds", AFFINITY_TIMEOUT_S);
            spec.insert("sessionAffinityConfig".to_owned(), config);
        }
        _ => {}
    }
    for port in spec.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten() {
        let Some(port) = port.as_object_mut() else { continue };
        set_if_absent(port, "protocol", "TCP");
        if port.get("targetPort").is_none_or(|target| *target == 0 || *target == "" || target.is_null())
            && let Some(number) = port.get("port").cloned()
        {
            port.insert("targetPort".to_owned(), number);
        }
    }
    match spec["type"].as_str() {
        Some("LoadBalancer") => {
            set_if_absent(spec, "allocateLoadBalancerNodePorts", true);
            absent(spec, "internalTrafficPolicy", "Cluster");
        }
        Some("ClusterIP" | "NodePort") => absent(spec, "internalTrafficPolicy", "Cluster"),
        _ => {}
    }
    let whole = Value::Object(std::mem::take(spec));
    let external = is_external(&whole);
    let (needs_families, manual_endpoints) = (has_cluster_ip(&whole), is_by_hand(&whole));
    if let Value::Object(taken) = whole {
        *spec = taken;
    }
    if external {
        set_if_absent(spec, "externalTrafficPolicy", "Cluster");
    }
    // `clusterIP` is the first of `clusterIPs`.
    let first = spec.get("clusterIP").and_then(Value::as_str).filter(|address| !address.is_empty()).map(str::to_owned);
    if let Some(first) = first
        && spec.get("clusterIPs").and_then(Value::as_array).is_none_or(Vec::is_empty)
    {
        spec.insert("clusterIPs".to_owned(), json!([first]));
    }
    if needs_families {
        default_families(spec, manual_endpoints);
    }
}

/// Defaults to one family: that of the specified addresses, or else IPv4. A headless Service without a selector may
/// have both, regardless of the cluster's families.
fn default_families(spec: &mut Map<String, Value>, manual_endpoints: bool) {
    absent(spec, "ipFamilyPolicy", if manual_endpoints { "RequireDualStack" } else { "SingleStack" });
    let whole = Value::Object(std::mem::take(spec));
    let mut families = families(&whole);
    let is_specified = whole["ipFamilies"].as_array().is_some_and(|list| !list.is_empty());
    let named = cluster_ips(&whole);
    if let Value::Object(taken) = whole {
        *spec = taken;
    }
    // Validation rejects invalid families later.
    if !is_specified {
        families.extend(named.into_iter().map(Family::of));
        if families.is_empty() {
            families.push(Family::IPv4);
        }
    }
    if let ([only], true, false) = (families.as_slice(), manual_endpoints, spec["ipFamilyPolicy"] == "SingleStack") {
        families.push(only.other());
    } else if is_specified {
        return;
    }
    let names: Vec<&str> = families.iter().map(|family| family.name()).collect();
    spec.insert("ipFamilies".to_owned(), json!(names));
}

/// Prepares an update. Allocated values that the writer omits are kept. Fields that a new type does not use are
/// cleared, unless the writer changed them.
pub(super) fn prepare_update(old: &Object, new: &mut Object) {
    let before = &old["spec"];
    let spec = child_mut(new, "spec");
    set_if_absent(spec, "type", "ClusterIP");
    let mut after = Value::Object(std::mem::take(spec));
    let is_specified =
        |after: &Value, field: &str| after.get(field).is_some_and(|value| !value.is_null() && *value != "");
    if has_cluster_ip(before) && has_cluster_ip(&after) {
        if !is_specified(&after, "clusterIP") {
            after["clusterIP"] = before["clusterIP"].clone();
        }
        if is_specified(&after, "clusterIP") {
            if after["clusterIP"] == before["clusterIP"] && after["clusterIPs"].as_array().is_none_or(Vec::is_empty) {
                after["clusterIPs"] = before["clusterIPs"].clone();
            } else if after["clusterIP"] != before["clusterIP"] && after["clusterIPs"] == before["clusterIPs"] {
                after["clusterIPs"] = json!([after["clusterIP"]]);
            }
        }
        if after["ipFamilyPolicy"].is_null() && is_specified(before, "ipFamilyPolicy") {
            after["ipFamilyPolicy"] = before["ipFamilyPolicy"].clone();
        }
        // Switching to SingleStack releases the second family, unless the writer also changed it.
        if after["ipFamilyPolicy"] == "SingleStack" {
            for field in ["clusterIPs", "ipFamilies"] {
                if after[field] == before[field]
                    && let Some(list) = after[field].as_array_mut()
                {
                    list.truncate(1);
                }
            }
        }
    }
    let clear_unchanged = |after: &mut Value, fields: &[&str]| {
        for field in fields {
            if after.get(*field) == before.get(*field)
                && let Some(map) = after.as_object_mut()
            {
                map.remove(*field);
            }
        }
    };
    if has_cluster_ip(before) && !has_cluster_ip(&after) {
        clear_unchanged(
            &mut after,
            &["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy", "internalTrafficPolicy"],
        );
    }
    if is_external(before) && !is_external(&after) {
        clear_unchanged(&mut after, &["externalTrafficPolicy"]);
    }
    if text(before, "type") == "LoadBalancer" && text(&after, "type") != "LoadBalancer" {
        clear_unchanged(&mut after, &["allocateLoadBalancerNodePorts", "loadBalancerClass"]);
    }
    match (has_health_check_port(before), has_health_check_port(&after)) {
        (true, true) if port_number(&after["healthCheckNodePort"]).is_none() => {
            after["healthCheckNodePort"] = before["healthCheckNodePort"].clone();
        }
        (true, false) => clear_unchanged(&mut after, &["healthCheckNodePort"]),
        _ => {}
    }
    // Turning `allocateLoadBalancerNodePorts` off releases only the ports that the writer removes.
    if has_node_ports(before) && has_node_ports(&after) {
        keep_node_ports(before, &mut after);
    } else if allows_node_ports(before) && !allows_node_ports(&after) {
        drop_node_ports(before, &mut after);
    }
    if let Value::Object(mut after) = after {
        after.retain(|_, value| !value.is_null());
        *spec = after;
    }
    if new["spec"]["type"] != "LoadBalancer" {
        child_mut(new, "status").insert("loadBalancer".to_owned(), json!({}));
    }
}

/// Keeps allocated node ports, matching ports by name because their numbers may change.
fn keep_node_ports(before: &Value, after: &mut Value) {
    let mut used: Vec<Value> =
        ports(after).iter().filter(|port| port_number(&port["nodePort"]).is_some()).cloned().collect();
    for port in after["ports"].as_array_mut().into_iter().flatten() {
        if port_number(&port["nodePort"]).is_some() {
            continue;
        }
        let old = ports(before).iter().find(|old| old["name"] == port["name"]);
        let Some(old) = old.filter(|old| port_number(&old["nodePort"]).is_some()) else { continue };
        let taken = used.iter().any(|used| used["nodePort"] == old["nodePort"] && used["protocol"] == port["protocol"]);
        if !taken {
            port["nodePort"] = old["nodePort"].clone();
            used.push(port.clone());
        }
    }
}

/// Clears the node ports, unless the writer specifies a new one. Ports may be added, removed and changed together with
/// the type.
fn drop_node_ports(before: &Value, after: &mut Value) {
    let numbers = |spec: &Value| -> BTreeSet<u16> {
        ports(spec).iter().filter_map(|port| port_number(&port["nodePort"])).collect()
    };
    if !numbers(before).is_superset(&numbers(after)) {
        return;
    }
    for port in after["ports"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        port.remove("nodePort");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaulted(spec: Value) -> Object {
        let mut service = json!({"metadata": {"name": "s"}, "spec": spec});
        set_defaults(&mut service);
        let once = service.clone();
        set_defaults(&mut service);
        assert_eq!(once, service, "defaulting is idempotent");
        service
    }

    fn updated(old: &Object, spec: Value) -> Object {
        let mut new = json!({"metadata": {"name": "s"}, "spec": spec});
        prepare_update(old, &mut new);
        set_defaults(&mut new);
        new
    }

    #[test]
    fn service_type_determines_the_need_for_a_cluster_ip_and_node_ports() {
        let plain = defaulted(json!({"ports": [{"port": 80}]}));
        assert_eq!(wants(&plain), Wants { cluster_ips: vec![Family::IPv4], ..Wants::default() });
        let headless = defaulted(json!({"clusterIP": "None", "selector": {"a": "b"}}));
        assert_eq!((wants(&headless), holdings(&headless).len()), (Wants::default(), 0));
        let external_name = defaulted(json!({"type": "ExternalName", "externalName": "example.com"}));
        assert_eq!(wants(&external_name), Wants::default());
        let local = defaulted(
            json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"port": 80}, {"port": 81, "nodePort": 30001}]}),
        );
        assert_eq!(
            wants(&local),
            Wants { cluster_ips: vec![Family::IPv4], node_ports: vec![0], health_check_port: true }
        );
    }

    #[test]
    fn ports_with_the_same_number_share_a_node_port() {
        let mut dns = defaulted(json!({"type": "NodePort", "ports": [
            {"name": "u", "port": 53, "protocol": "UDP"}, {"name": "t", "port": 53}, {"name": "m", "port": 9153},
        ]}));
        set_node_port(&mut dns, 0, 30053);
        assert_eq!(
            (&dns["spec"]["ports"][0]["nodePort"], &dns["spec"]["ports"][1]["nodePort"]),
            (&json!(30053), &json!(30053))
        );
        assert_eq!(wants(&dns).node_ports, [2]);
        assert_eq!(holdings(&dns), BTreeSet::from([Holding::NodePort(30053)]));
    }

    #[test]
    fn an_update_that_omits_cluster_ip_and_node_ports_keeps_them() {
        let mut old = defaulted(json!({"type": "NodePort", "ports": [{"name": "h", "port": 80}]}));
        add_cluster_ip(&mut old, "10.96.0.7".parse().unwrap());
        set_node_port(&mut old, 0, 30007);
        let moved = updated(
            &old,
            json!({"type": "NodePort", "ports": [{"name": "h", "port": 8080}, {"name": "n", "port": 1}]}),
        );
        assert_eq!(
            (&moved["spec"]["clusterIP"], &moved["spec"]["ports"][0]["nodePort"]),
            (&json!("10.96.0.7"), &json!(30007))
        );
        assert_eq!(wants(&moved).node_ports, [1]);
        let mut internal = old["spec"].clone();
        internal["type"] = "ClusterIP".into();
        let internal = updated(&old, internal);
        assert_eq!(holdings(&internal), BTreeSet::from([Holding::ClusterIp("10.96.0.7".parse().unwrap())]));
        assert!(internal["spec"].get("externalTrafficPolicy").is_none());
        // Ports that change together with the type do not count as a request for node ports.
        let chosen = old["spec"]["ports"][0].clone();
        for (listed, left) in [
            (json!([chosen, {"name": "n", "port": 81}]), 0),
            (json!([{"name": "n", "port": 81}]), 0),
            (json!([chosen, {"name": "n", "port": 81, "nodePort": 30008}]), 2),
        ] {
            let internal = updated(&old, json!({"type": "ClusterIP", "ports": listed}));
            let named = ports(&internal["spec"]).iter().filter(|port| port.get("nodePort").is_some());
            assert_eq!(named.count(), left, "{internal}");
        }
        let mut external_name = old["spec"].clone();
        external_name["type"] = "ExternalName".into();
        external_name["externalName"] = "example.com".into();
        assert!(holdings(&updated(&old, external_name)).is_empty());
    }

    #[test]
    fn a_load_balancer_keeps_its_node_ports_and_address_until_its_type_changes() {
        let mut old = defaulted(json!({"type": "LoadBalancer", "ports": [{"port": 80, "nodePort": 30007}]}));
        old["status"]["loadBalancer"] = json!({"ingress": [{"ip": "192.0.2.9"}]});
        set_defaults(&mut old);
        assert_eq!(old["status"]["loadBalancer"]["ingress"][0]["ipMode"], "VIP");
        let mut manual = old.clone();
        manual["spec"]["allocateLoadBalancerNodePorts"] = false.into();
        prepare_update(&old, &mut manual);
        assert_eq!((holdings(&manual), &manual["status"]), (holdings(&old), &old["status"]));
        let mut internal = manual.clone();
        internal["spec"]["type"] = "ClusterIP".into();
        prepare_update(&manual, &mut internal);
        assert!(internal["spec"]["ports"][0].get("nodePort").is_none());
        assert_eq!(internal["status"], json!({"loadBalancer": {}}));
    }

    #[test]
    fn a_service_gets_the_requested_ip_families_that_the_cluster_supports() {
        let (both, one) = ([Family::IPv4, Family::IPv6], [Family::IPv4]);
        let fitted = |spec: Value, cluster: &[Family]| {
            let mut service = defaulted(spec);
            fit_families(&mut service, cluster).map(|()| wants(&service).cluster_ips)
        };
        assert_eq!(fitted(json!({}), &both), Ok(vec![Family::IPv4]));
        let prefers = json!({"ipFamilyPolicy": "PreferDualStack"});
        assert_eq!(fitted(prefers.clone(), &one), Ok(vec![Family::IPv4]));
        assert_eq!(fitted(prefers, &both), Ok(both.to_vec()));
        let ipv6_first = json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6"]});
        assert_eq!(fitted(ipv6_first.clone(), &both), Ok(vec![Family::IPv6, Family::IPv4]));
        let refused = fitted(ipv6_first, &one).unwrap_err();
        let fields: Vec<&str> = refused.iter().map(|cause| cause.field.as_str()).collect();
        assert_eq!(fields, ["spec.ipFamilyPolicy", "spec.ipFamilies[0]"]);
        // The family is inferred from the address.
        assert_eq!(families(&defaulted(json!({"clusterIP": "fd00::7"}))["spec"]), [Family::IPv6]);
    }

    #[test]
    fn the_secondary_cluster_ip_follows_the_ip_family_policy() {
        let both = [Family::IPv4, Family::IPv6];
        let mut service = defaulted(json!({"ports": [{"port": 80}]}));
        add_cluster_ip(&mut service, "10.96.0.7".parse().unwrap());
        let mut two = updated(&service, json!({"ipFamilyPolicy": "PreferDualStack", "ports": [{"port": 80}]}));
        fit_families(&mut two, &both).unwrap();
        assert_eq!(wants(&two).cluster_ips, [Family::IPv6]);
        add_cluster_ip(&mut two, "fd00::7".parse().unwrap());
        assert_eq!(two["spec"]["clusterIPs"], json!(["10.96.0.7", "fd00::7"]));
        // Both a minimal update and a read-modify-write.
        let mut whole = two["spec"].clone();
        whole["ipFamilyPolicy"] = "SingleStack".into();
        for spec in [json!({"ipFamilyPolicy": "SingleStack", "ports": [{"port": 80}]}), whole] {
            let mut back = updated(&two, spec);
            fit_families(&mut back, &both).unwrap();
            assert_eq!(
                (&back["spec"]["clusterIPs"], &back["spec"]["ipFamilies"]),
                (&json!(["10.96.0.7"]), &json!(["IPv4"]))
            );
        }
        let kept = updated(&two, json!({"ports": [{"port": 81}]}));
        assert_eq!(
            (&kept["spec"]["clusterIPs"], &kept["spec"]["ipFamilies"]),
            (&two["spec"]["clusterIPs"], &two["spec"]["ipFamilies"])
        );
    }
}
