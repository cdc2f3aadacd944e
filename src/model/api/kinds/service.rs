//! Service: one address for many pods. Its addresses and ports are handled in [`crate::service`].

use std::collections::HashSet;
use std::net::IpAddr;

use serde_json::{Value, json};

use super::{KindDef, PROXY_VERBS, Rules, SubDef};
use crate::Object;
use crate::fields::{items, text, text_or};
use crate::meta::annotation;
use crate::service::{self, Family, is_external, is_headless};
use crate::table::{AGE, Column, NAME, NONE, Row, balancer};
use crate::validate::network::{NO_CIDR, NO_IP, PROTOCOLS};
use crate::validate::{Causes, dns_label, meta, names, network};

pub static KIND: KindDef = KindDef {
    short_names: &["svc"],
    categories: &["all"],
    subresources: &[SubDef::new("proxy", "ServiceProxyOptions", PROXY_VERBS)],
    selectable_fields: &["spec.clusterIP", "spec.type"],
    has_status: true,
    example: "{spec: {ports: [{port: 80}]}}",
    rules: Rules {
        name: dns_label,
        defaults: service::set_defaults,
        prepare_update: service::prepare_update,
        validate,
        validate_update,
        validate_status: |_, new, causes| {
            let balanced = items(&new["status"]["loadBalancer"]["ingress"]);
            if !balanced.is_empty() && text(&new["spec"], "type") != "LoadBalancer" {
                let why = "may only be used when `spec.type` is 'LoadBalancer'";
                return causes.forbidden("status.loadBalancer.ingress", why);
            }
            network::balancer(&new["status"], causes);
        },
        columns: &[
            NAME,
            Column::text("Type", "ServiceSpec.type"),
            Column::text("Cluster-IP", "ServiceSpec.clusterIP"),
            Column::text("External-IP", "ServiceSpec.externalIPs"),
            Column::text("Port(s)", "ServiceSpec.ports"),
            AGE,
            Column::text("Selector", "ServiceSpec.selector").wide(),
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "Service", "services")
};

const TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-mode";
const TOPOLOGY_HINTS: &str = "service.kubernetes.io/topology-aware-hints";
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// As Kubernetes writes this field in its errors.
const SOURCES: &str = "spec.LoadBalancerSourceRanges";

/// The maximum `sessionAffinityConfig.clientIP.timeoutSeconds`: one day.
const AFFINITY_S_MAX: i64 = 86_400;

fn validate(obj: &Object, causes: &mut Causes) {
    let spec = &obj["spec"];
    let (kind, headless) = (text(spec, "type"), is_headless(spec));
    let annotation = |name: &str| annotation(obj, name);
    if let (Some(mode), Some(hints)) = (annotation(TOPOLOGY_MODE), annotation(TOPOLOGY_HINTS))
        && mode != hints
    {
        let why = format!("must match annotations[{TOPOLOGY_HINTS}] when both are specified");
        causes.invalid(format!("metadata.annotations[{TOPOLOGY_MODE}]"), &mode.into(), &why);
    }
    let ports = items(&spec["ports"]);
    if ports.is_empty() && !headless && kind != "ExternalName" {
        causes.required("spec.ports", "");
    }
    match kind {
        "LoadBalancer" | "NodePort" if headless => {
            let why = format!("may not be set to 'None' for {kind} services");
            causes.invalid("spec.clusterIPs[0]", &"None".into(), &why);
        }
        "ExternalName" => {
            for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
                if !spec[field].is_null() {
                    causes.forbidden(format!("spec.{field}"), "may not be set for ExternalName services");
                }
            }
            match text(spec, "externalName") {
                "" => causes.required("spec.externalName", ""),
                name => {
                    if let Err(why) = names::dns_subdomain(name.strip_suffix('.').unwrap_or(name)) {
                        causes.invalid("spec.externalName", &name.into(), &why);
                    }
                }
            }
        }
        _ => {}
    }
    self::ports(ports, kind, causes);
    meta::labels(&spec["selector"], &"spec.selector", causes);
    causes.one_of("spec.sessionAffinity", &spec["sessionAffinity"], &["ClientIP", "None"]);
    let timeout = &spec["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"];
    if timeout.as_i64().is_some_and(|seconds| !(1..=AFFINITY_S_MAX).contains(&seconds)) {
        let why = format!("must be greater than 0 and less than {AFFINITY_S_MAX}");
        causes.invalid("spec.sessionAffinityConfig.clientIP.timeoutSeconds", timeout, &why);
    }
    causes.one_of("spec.type", &spec["type"], &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"]);
    if kind != "ExternalName" {
        addresses(spec, causes);
    }
    for (at, address) in items(&spec["externalIPs"]).iter().enumerate() {
        network::outside(format!("spec.externalIPs[{at}]"), address, causes);
    }
    policies(obj, kind, causes);
}

fn ports(ports: &[Value], kind: &str, causes: &mut Causes) {
    let (mut names_seen, mut seen, mut node_ports) = (HashSet::new(), HashSet::new(), HashSet::new());
    for (at, port) in ports.iter().enumerate() {
        let path = format!("spec.ports[{at}]");
        match text(port, "name") {
            "" if ports.len() > 1 => causes.required(format!("{path}.name"), ""),
            "" => {}
            name => {
                if let Err(why) = names::dns_label(name) {
                    causes.invalid(format!("{path}.name"), &name.into(), &why);
                } else if !names_seen.insert(name) {
                    causes.duplicate(format!("{path}.name"), &name.into());
                }
            }
        }
        network::port(format!("{path}.port"), &port["port"], causes);
        causes.one_of(format!("{path}.protocol"), &port["protocol"], &PROTOCOLS);
        match &port["targetPort"] {
            Value::String(name) => {
                if let Err(why) = names::port_name(name) {
                    causes.invalid(format!("{path}.targetPort"), &name.as_str().into(), &why);
                }
            }
            number => network::port(format!("{path}.targetPort"), number, causes),
        }
        network::form_if_set(format!("{path}.appProtocol"), &port["appProtocol"], names::qualified_name, causes);
        let id = (&port["port"], &port["protocol"]);
        if !seen.insert((id.0.as_i64(), id.1.as_str())) {
            // As Go prints its own struct.
            let shown = json!({"Name": "", "Protocol": id.1, "AppProtocol": null, "Port": id.0, "TargetPort": 0, "NodePort": 0});
            causes.duplicate(&path, &shown);
        }
        let node_port = &port["nodePort"];
        if node_port.as_i64().unwrap_or(0) == 0 {
            continue;
        }
        if kind == "ClusterIP" {
            causes.forbidden(format!("{path}.nodePort"), "may not be used when `type` is 'ClusterIP'");
        } else if !node_ports.insert((node_port.as_i64(), port["protocol"].as_str())) {
            causes.duplicate(format!("{path}.nodePort"), node_port);
        }
    }
}

/// Validates cluster IPs and families. Only the object registry knows the cluster's families: see
/// [`crate::service::fit_families`].
fn addresses(spec: &Value, causes: &mut Causes) {
    let list = items(&spec["clusterIPs"]);
    let all = &spec["clusterIPs"];
    for (at, address) in list.iter().enumerate() {
        let field = format!("spec.clusterIPs[{at}]");
        match address.as_str().unwrap_or_default() {
            "None" if at == 0 && list.len() > 1 => {
                causes.invalid("spec.clusterIPs", all, "'None' must be the first and only value");
            }
            "None" if at == 0 => {}
            text if text.parse::<IpAddr>().is_err() => causes.invalid(field, address, NO_IP),
            _ => {}
        }
    }
    let first = text(spec, "clusterIP");
    if first.is_empty() && !list.is_empty() {
        causes.invalid("spec.clusterIPs", all, "must be empty when `clusterIP` is not specified");
    } else if list.first().is_some_and(|listed| *listed != first) {
        causes.invalid("spec.clusterIPs", all, "first value must match `clusterIP`");
    }
    causes.one_of_if_any(
        "spec.ipFamilyPolicy",
        &spec["ipFamilyPolicy"],
        &["PreferDualStack", "RequireDualStack", "SingleStack"],
    );
    let families = items(&spec["ipFamilies"]);
    for (at, family) in families.iter().enumerate() {
        let field = format!("spec.ipFamilies[{at}]");
        match family.as_str().unwrap_or_default() {
            "IPv4" | "IPv6" if families[..at].contains(family) => causes.duplicate(field, family),
            "IPv4" | "IPv6" => {}
            other => causes.not_supported(field, other, &["IPv4", "IPv6"]),
        }
    }
    let parsed: Vec<Family> = list.iter().filter_map(|of| of.as_str()?.parse().ok()).map(Family::of).collect();
    if list.len() > 2 {
        causes.invalid("spec.clusterIPs", all, "may only hold up to 2 values");
    } else if matches!(parsed[..], [one, two] if one == two) {
        causes.invalid("spec.clusterIPs", all, "may specify no more than one IP for each IP family");
    }
    for (at, (family, named)) in parsed.iter().zip(families).enumerate() {
        if matches!(named.as_str(), Some("IPv4" | "IPv6")) && *named != family.name() {
            let why =
                format!("expected an {} value as indicated by `ipFamilies[{at}]`", named.as_str().unwrap_or_default());
            causes.invalid(format!("spec.clusterIPs[{at}]"), &list[at], &why);
        }
    }
    if text(spec, "ipFamilyPolicy") == "SingleStack" {
        for (count, what) in [(list.len(), "cluster IPs"), (families.len(), "IP families")] {
            if count == 2 {
                let why = format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified");
                causes.invalid("spec.ipFamilyPolicy", &spec["ipFamilyPolicy"], &why);
            }
        }
    }
}

/// Validates the load balancer source ranges, from the field or the legacy annotation.
fn source_ranges(obj: &Object, kind: &str, causes: &mut Causes) {
    let ranges = items(&obj["spec"]["loadBalancerSourceRanges"]);
    let old_way = annotation(obj, SOURCE_RANGES).filter(|_| ranges.is_empty());
    let field = if old_way.is_some() { format!("metadata.annotations[{SOURCE_RANGES}]") } else { SOURCES.to_owned() };
    if kind != "LoadBalancer" && (old_way.is_some() || !ranges.is_empty()) {
        causes.forbidden(&field, "may only be used when `type` is 'LoadBalancer'");
    }
    let mut check = |field: String, range: &str| {
        if range.trim().parse::<ipnet::IpNet>().is_err() {
            causes.invalid(field, &range.trim().into(), NO_CIDR);
        }
    };
    for (at, range) in ranges.iter().enumerate() {
        check(format!("{field}[{at}]"), range.as_str().unwrap_or_default());
    }
    for range in old_way.into_iter().filter(|ranges| !ranges.trim().is_empty()).flat_map(|ranges| ranges.split(',')) {
        check(field.clone(), range);
    }
}

fn policies(obj: &Object, kind: &str, causes: &mut Causes) {
    let spec = &obj["spec"];
    let external = text(spec, "externalTrafficPolicy");
    if !external.is_empty() && !is_external(spec) {
        let why = "may only be set for externally-accessible services";
        causes.invalid("spec.externalTrafficPolicy", &external.into(), why);
    } else if is_external(spec) {
        causes.one_of("spec.externalTrafficPolicy", &spec["externalTrafficPolicy"], &["Cluster", "Local"]);
    }
    causes.one_of_if_any("spec.internalTrafficPolicy", &spec["internalTrafficPolicy"], &["Cluster", "Local"]);
    let near = ["PreferClose", "PreferSameZone", "PreferSameNode"];
    causes.one_of_if_any("spec.trafficDistribution", &spec["trafficDistribution"], &near);
    let local = kind == "LoadBalancer" && external == "Local";
    if spec["healthCheckNodePort"].as_i64().unwrap_or(0) != 0 && !local {
        let why = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
        causes.invalid("spec.healthCheckNodePort", &spec["healthCheckNodePort"], why);
    } else if spec["healthCheckNodePort"].as_i64().unwrap_or(0) != 0 {
        network::port("spec.healthCheckNodePort", &spec["healthCheckNodePort"], causes);
    }
    source_ranges(obj, kind, causes);
    network::form_if_set("spec.loadBalancerClass", &spec["loadBalancerClass"], names::qualified_name, causes);
    for (field, allowed) in [("allocateLoadBalancerNodePorts", "LoadBalancer"), ("loadBalancerClass", "LoadBalancer")] {
        if !spec[field].is_null() && kind != allowed {
            causes.forbidden(format!("spec.{field}"), &format!("may only be used when `type` is '{allowed}'"));
        }
    }
}

fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    let (before, after) = (&old["spec"], &new["spec"]);
    let both = |is: fn(&Value) -> bool| is(before) && is(after);
    if both(|spec| spec["type"] == "LoadBalancer") && before["loadBalancerClass"] != after["loadBalancerClass"] {
        causes.invalid("spec.loadBalancerClass", &after["loadBalancerClass"], "may not change once set");
    }
    let checked = |spec: &Value| spec["type"] == "LoadBalancer" && spec["externalTrafficPolicy"] == "Local";
    if both(checked) && before["healthCheckNodePort"] != after["healthCheckNodePort"] {
        causes.forbidden("spec.healthCheckNodePort", "field is immutable");
    }
    // A type change may add or remove the address, but not change it.
    if text(before, "type") == "ExternalName" || text(after, "type") == "ExternalName" {
        return;
    }
    let (was, is) = (&before["ipFamilies"][0], &after["ipFamilies"][0]);
    if !is_headless(before) && !is_headless(after) && !was.is_null() && !is.is_null() && was != is {
        causes.invalid("spec.ipFamilies[0]", &after["ipFamilies"], "may not change once set");
    }
    let (was, is) = (items(&before["clusterIPs"]), items(&after["clusterIPs"]));
    match (was.first(), is.first()) {
        (Some(_), None) => {
            causes.invalid("spec.clusterIPs[0]", &after["clusterIPs"], "primary clusterIP can not be unset");
        }
        (Some(was), Some(now)) if was != now => {
            causes.invalid("spec.clusterIPs[0]", &after["clusterIPs"], "may not change once set");
        }
        _ => {}
    }
    match (was.get(1), is.get(1)) {
        (Some(_), None) if text(after, "ipFamilyPolicy") != "SingleStack" => {
            let why = "must be 'SingleStack' to release the secondary cluster IP";
            causes.invalid("spec.ipFamilyPolicy", &after["ipFamilyPolicy"], why);
        }
        (Some(was), Some(now)) if was != now => {
            causes.invalid("spec.clusterIPs[1]", &after["clusterIPs"], "may not change once set");
        }
        _ => {}
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let object = row.object;
    let spec = &object["spec"];
    let kind = text_or(&spec["type"], "");
    let external: Vec<&str> = items(&spec["externalIPs"]).iter().filter_map(Value::as_str).collect();
    let balanced = balancer(&object["status"]);
    let outside = match kind {
        "ExternalName" => text_or(&spec["externalName"], "").to_owned(),
        "LoadBalancer" if !balanced.is_empty() || !external.is_empty() => {
            let all = Some(balanced.as_str()).filter(|text| !text.is_empty()).into_iter().chain(external);
            all.collect::<Vec<_>>().join(",")
        }
        "LoadBalancer" if spec["loadBalancerClass"] == service::ON_NODES_CLASS => "<nodes>".to_owned(),
        "LoadBalancer" => "<pending>".to_owned(),
        _ if external.is_empty() => NONE.to_owned(),
        _ => external.join(","),
    };
    let ports: Vec<String> = items(&spec["ports"])
        .iter()
        .map(|port| {
            let protocol = text_or(&port["protocol"], "TCP");
            match port["nodePort"].as_i64().unwrap_or(0) {
                0 => format!("{}/{protocol}", port["port"]),
                node_port => format!("{}:{node_port}/{protocol}", port["port"]),
            }
        })
        .collect();
    let selected: Vec<String> = spec["selector"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect();
    let or_none = |items: Vec<String>| if items.is_empty() { NONE.to_owned() } else { items.join(",") };
    vec![
        row.name(),
        kind.into(),
        text_or(&spec["clusterIP"], NONE).into(),
        outside.into(),
        or_none(ports).into(),
        row.age(),
        or_none(selected).into(),
    ]
}
