//! Validates pods and pod templates.

use std::collections::HashSet;
use std::fmt::Display;
use std::net::IpAddr;

use serde_json::{Value, json};

use super::container::{self, Around};
use super::network::NO_IP;
use super::resources::Of;
use super::{Causes, Path, annotations, items, landlock, meta, names, placement, resources, security, text, volumes};

/// The resolver's limits: the number of name servers, the number of search domains, and their total length.
const NAMESERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;
const SEARCHES_LEN_MAX: usize = 2048;
/// The kernel's maximum hostname length.
const HOSTNAME_LEN_MAX: usize = 64;

/// Validates a pod template's metadata and spec.
pub fn template(template: &Value, path: Path<'_>, causes: &mut Causes) {
    let metadata = &template["metadata"];
    meta::labels(&metadata["labels"], &format_args!("{path}.labels"), causes);
    let field = format_args!("{path}.annotations");
    meta::annotations(&metadata["annotations"], &field, causes);
    annotations::of_pod(&metadata["annotations"], &template["spec"], &field, causes);
    landlock::annotations(&metadata["annotations"], &template["spec"], &field, causes);
    spec(&template["spec"], None, &format_args!("{path}.spec"), causes);
    security::profiles(&metadata["annotations"], &template["spec"], &format_args!("{path}.spec"), causes);
    if !items(&template["spec"]["ephemeralContainers"]).is_empty() {
        let why = "ephemeral containers not allowed in pod template";
        causes.forbidden(format_args!("{path}.spec.ephemeralContainers"), why);
    }
}

/// Validates a pod in any state.
pub fn pod(pod: &Value, causes: &mut Causes) {
    annotations::of_pod(&pod["metadata"]["annotations"], &pod["spec"], &"metadata.annotations", causes);
    spec(&pod["spec"], Some(text(&pod["metadata"], "name")), &"spec", causes);
}

/// Validates the spec at `path`. `pod` is the pod's name, or `None` for a template.
fn spec(spec: &Value, pod: Option<&str>, path: Path<'_>, causes: &mut Causes) {
    let volumes = volumes::of_pod(&spec["volumes"], pod, &format_args!("{path}.volumes"), causes);
    device_claims(&spec["resourceClaims"], &format_args!("{path}.resourceClaims"), causes);
    let claims = items(&spec["resourceClaims"]).iter().map(|claim| text(claim, "name")).collect();
    let around = Around { spec, is_pod: pod.is_some(), volumes, claims };
    container::all(&around, path, causes);
    container::ephemeral(&around, path, causes);
    resources::of_pod(spec, path, causes);
    host_ports(spec, pod.is_some(), path, causes);
    for (field, supported) in [
        ("restartPolicy", &["Always", "OnFailure", "Never"][..]),
        ("dnsPolicy", &["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"]),
    ] {
        causes.one_of(format_args!("{path}.{field}"), &spec[field], supported);
    }
    meta::labels(&spec["nodeSelector"], &format_args!("{path}.nodeSelector"), causes);
    security::of_pod(spec, path, causes);
    placement::affinity(&spec["affinity"], &format_args!("{path}.affinity"), causes);
    dns(spec, &format_args!("{path}.dnsConfig"), causes);
    gates(spec, path, causes);
    placement::spread(&spec["topologySpreadConstraints"], &format_args!("{path}.topologySpreadConstraints"), causes);
    for (field, form) in [
        ("serviceAccountName", names::dns_subdomain as fn(&str) -> Result<(), String>),
        ("nodeName", names::dns_subdomain),
        ("hostname", names::dns_label),
        ("subdomain", names::dns_label),
        ("priorityClassName", names::dns_subdomain),
        ("runtimeClassName", names::dns_subdomain),
    ] {
        causes.form(format_args!("{path}.{field}"), text(spec, field), form);
    }
    // Pods are exempt, so that a template that an earlier release accepted still produces them.
    if pod.is_none()
        && spec["runtimeClassName"] == ""
        && let Err(why) = names::dns_subdomain("")
    {
        causes.invalid(format_args!("{path}.runtimeClassName"), &spec["runtimeClassName"], &why);
    }
    host_name(spec, &format_args!("{path}.hostnameOverride"), causes);
    let deadline = format_args!("{path}.activeDeadlineSeconds");
    causes.in_range(deadline, &spec["activeDeadlineSeconds"], 1, i64::from(i32::MAX));
    meta::tolerations(&spec["tolerations"], &format_args!("{path}.tolerations"), causes);
    for (at, alias) in items(&spec["hostAliases"]).iter().enumerate() {
        let path = format_args!("{path}.hostAliases[{at}]");
        address(text(alias, "ip"), format_args!("{path}.ip"), causes);
        for (at, name) in items(&alias["hostnames"]).iter().enumerate() {
            let name = name.as_str().unwrap_or_default();
            if let Err(why) = names::dns_subdomain(name) {
                causes.invalid(format_args!("{path}.hostnames[{at}]"), &name.into(), &why);
            }
        }
    }
    let policies = ["PreemptLowerPriority", "Never"];
    if !spec["preemptionPolicy"].is_null() {
        causes.one_of(format_args!("{path}.preemptionPolicy"), &spec["preemptionPolicy"], &policies);
    }
    if !spec["overhead"].is_null() {
        let overhead = json!({"limits": spec["overhead"]});
        resources::requirements(&overhead, Of::Container, &HashSet::new(), &format_args!("{path}.overhead"), causes);
    }
}

fn address(ip: &str, field: impl Display, causes: &mut Causes) {
    if ip.parse::<IpAddr>().is_err() {
        causes.invalid(field, &ip.into(), NO_IP);
    }
}

fn device_claims(claims: &Value, path: Path<'_>, causes: &mut Causes) {
    let mut seen = HashSet::new();
    for (at, claim) in items(claims).iter().enumerate() {
        let (path, name) = (format_args!("{path}[{at}]"), text(claim, "name"));
        if !name.is_empty() && !seen.insert(name) {
            causes.duplicate(format_args!("{path}.name"), &name.into());
        } else {
            causes.required_form(format_args!("{path}.name"), name, names::dns_label);
        }
        let sources = ["resourceClaimName", "resourceClaimTemplateName"];
        let why = match sources.iter().filter(|source| !claim[**source].is_null()).count() {
            0 => "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`",
            1 => "",
            _ => "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified",
        };
        if !why.is_empty() {
            causes.invalid(path, claim, why);
        }
        for source in sources {
            if let Some(Err(why)) = claim[source].as_str().map(names::dns_subdomain) {
                causes.invalid(format_args!("{path}.{source}"), &claim[source], &why);
            }
        }
    }
}

/// Checks that host ports are unique, and that with `hostNetwork` they equal the container ports.
fn host_ports(spec: &Value, is_pod: bool, path: Path<'_>, causes: &mut Causes) {
    let on_host = spec["hostNetwork"] == Value::Bool(true);
    let mut taken = HashSet::new();
    for list in ["containers", "initContainers"] {
        for (at, container) in items(&spec[list]).iter().enumerate() {
            if list == "initContainers" {
                // Init containers run one at a time, so they can reuse ports.
                taken.clear();
            }
            for (index, port) in items(&container["ports"]).iter().enumerate() {
                let path = format_args!("{path}.{list}[{at}].ports[{index}].hostPort");
                let number = port["hostPort"].as_i64().unwrap_or(0);
                let other = port["containerPort"].as_i64().unwrap_or(0) != number;
                // A template may omit the host port, because its pods get it by defaulting.
                if on_host && list == "containers" && other && (is_pod || number != 0) {
                    let why = "must match `containerPort` when `hostNetwork` is true";
                    causes.invalid(path, &number.into(), why);
                }
                if number == 0 {
                    continue;
                }
                let id = format!("{}/{}/{number}", text(port, "protocol"), text(port, "hostIP"));
                if !taken.insert(id.clone()) {
                    causes.duplicate(path, &id.into());
                }
            }
        }
    }
}

fn host_name(spec: &Value, field: Path<'_>, causes: &mut Causes) {
    let Some(name) = spec["hostnameOverride"].as_str() else { return };
    for other in ["setHostnameAsFQDN", "hostNetwork"].into_iter().filter(|other| spec[*other] == Value::Bool(true)) {
        causes.forbidden(field, &format!("may not be specified when {other} is true"));
    }
    if name.len() > HOSTNAME_LEN_MAX {
        causes.too_long(field, HOSTNAME_LEN_MAX);
    }
    if let Err(why) = names::dns_subdomain(name) {
        causes.invalid(field, &name.into(), &why);
    }
}

fn dns(spec: &Value, path: Path<'_>, causes: &mut Causes) {
    let config = &spec["dnsConfig"];
    let (servers, searches) = (items(&config["nameservers"]), items(&config["searches"]));
    if spec["dnsPolicy"] == "None" {
        if config.is_null() {
            return causes.required(path, "must provide `dnsConfig` when `dnsPolicy` is None");
        }
        if servers.is_empty() {
            let why = "must provide at least one DNS nameserver when `dnsPolicy` is None";
            return causes.required(format_args!("{path}.nameservers"), why);
        }
    }
    if servers.len() > NAMESERVERS_MAX {
        let why = format!("must not have more than {NAMESERVERS_MAX} nameservers");
        causes.invalid(format_args!("{path}.nameservers"), &config["nameservers"], &why);
    }
    for (at, server) in servers.iter().enumerate() {
        address(server.as_str().unwrap_or_default(), format_args!("{path}.nameservers[{at}]"), causes);
    }
    let field = format_args!("{path}.searches");
    if searches.len() > SEARCHES_MAX {
        let why = format!("must not have more than {SEARCHES_MAX} search paths");
        causes.invalid(field, &config["searches"], &why);
    }
    let length: usize = searches.iter().filter_map(Value::as_str).map(|domain| domain.len() + 1).sum();
    if length > SEARCHES_LEN_MAX + 1 {
        let why =
            format!("must not have more than {SEARCHES_LEN_MAX} characters (including spaces) in the search list");
        causes.invalid(field, &config["searches"], &why);
    }
    for (at, domain) in searches.iter().enumerate().filter(|(_, domain)| *domain != ".") {
        let domain = domain.as_str().unwrap_or_default();
        let domain = domain.strip_suffix('.').unwrap_or(domain);
        if let Err(why) = names::subdomain_with_underscores(domain) {
            causes.invalid(format_args!("{field}[{at}]"), &domain.into(), &why);
        }
    }
    for (at, _) in items(&config["options"]).iter().enumerate().filter(|(_, option)| text(option, "name").is_empty()) {
        causes.required(format_args!("{path}.options[{at}]"), "must not be empty");
    }
}

/// Validates scheduling gates and readiness gates.
fn gates(spec: &Value, path: Path<'_>, causes: &mut Causes) {
    let named = |name: &str, field: Path<'_>, causes: &mut Causes| {
        if let Err(why) = names::qualified_name(name) {
            causes.invalid(field, &name.into(), &why);
        }
    };
    for (at, gate) in items(&spec["readinessGates"]).iter().enumerate() {
        named(text(gate, "conditionType"), &format_args!("{path}.readinessGates[{at}].conditionType"), causes);
    }
    let mut seen = HashSet::new();
    for (at, gate) in items(&spec["schedulingGates"]).iter().enumerate() {
        let (field, name) = (format_args!("{path}.schedulingGates[{at}]"), text(gate, "name"));
        named(name, &field, causes);
        if !seen.insert(name) {
            causes.duplicate(field, &name.into());
        }
    }
}
