//! Validates a pod status that is written through the API.

use std::collections::HashSet;
use std::net::IpAddr;

use serde_json::Value;

use super::network::NO_IP;
use super::{Causes, Path, annotations, items, names, text};
use crate::Object;

pub const CONTAINER_LISTS: [&str; 3] = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];

pub fn update(old: &Object, new: &Object, causes: &mut Causes) {
    annotations::update(old, new, causes);
    let (before, after) = (&old["status"], &new["status"]);
    for (at, condition) in items(&after["conditions"]).iter().enumerate() {
        let kind = text(condition, "type");
        if let Err(why) = names::qualified_name(kind) {
            causes.invalid(format!("status.conditions[{at}].Type"), &kind.into(), &why);
        }
    }
    causes.form("status.nominatedNodeName", text(after, "nominatedNodeName"), names::dns_subdomain);
    causes.immutable("status.qosClass", &before["qosClass"], &after["qosClass"]);
    for (statuses, containers) in [
        ("containerStatuses", "containers"),
        ("initContainerStatuses", "initContainers"),
        ("ephemeralContainerStatuses", "ephemeralContainers"),
    ] {
        ends(&old["spec"], containers, before, after, statuses, causes);
    }
    addresses(after, causes);
}

/// Validates the generations, users and devices in a status that a client wrote.
pub fn details(pod: &Object, causes: &mut Causes) {
    let (spec, status) = (&pod["spec"], &pod["status"]);
    let mut generation = |of: &Value, path: Path<'_>| {
        if of["observedGeneration"].as_i64().is_some_and(i64::is_negative) {
            let why = "must be a non-negative integer";
            causes.invalid(format_args!("{path}.observedGeneration"), &of["observedGeneration"], why);
        }
    };
    generation(status, &"status");
    for (at, condition) in items(&status["conditions"]).iter().enumerate() {
        generation(condition, &format_args!("status.conditions[{at}]"));
    }
    for list in CONTAINER_LISTS {
        for (at, container) in items(&status[list]).iter().enumerate() {
            user(&container["user"]["linux"], &format_args!("status.{list}[{at}].user.linux"), causes);
            let allocated = items(&container["allocatedResourcesStatus"]);
            let path = format!("status.{list}[{at}].allocatedResourcesStatus");
            if list == "ephemeralContainerStatuses" && !allocated.is_empty() {
                causes.forbidden(path, "must not be specified in container status");
            } else {
                device_health(allocated, &path, causes);
            }
        }
    }
    let mut seen = HashSet::new();
    for (at, claim) in items(&status["resourceClaimStatuses"]).iter().enumerate() {
        let (path, name) = (format!("status.resourceClaimStatuses[{at}].name"), text(claim, "name"));
        if items(&spec["resourceClaims"]).iter().all(|asked| asked["name"] != name) {
            causes.invalid(&path, &name.into(), "must match the name of an entry in `spec.resourceClaims`");
        }
        if !seen.insert(name) {
            causes.duplicate(&path, &name.into());
        }
        causes.form(&path, text(claim, "resourceClaimName"), names::dns_subdomain);
    }
    for (at, mapping) in items(&status["extendedResourceClaimStatus"]["requestMappings"]).iter().enumerate() {
        let mut containers = items(&spec["initContainers"]).iter().chain(items(&spec["containers"]));
        let (field, why) = match containers.find(|container| container["name"] == mapping["containerName"]) {
            None => {
                ("containerName", "must match the name of an entry in spec.initContainers.name or spec.containers.name")
            }
            Some(container) if container["resources"]["requests"][text(mapping, "resourceName")].is_null() => (
                "resourceName",
                "must match the extended resource name of an entry in spec.initContainers.resources.requests or \
                 spec.containers.resources.requests",
            ),
            Some(_) => continue,
        };
        causes.invalid(
            format!("status.extendedResourceClaimStatus.requestMappings[{at}].{field}"),
            &mapping[field],
            why,
        );
    }
}

fn user(user: &Value, path: Path<'_>, causes: &mut Causes) {
    for field in ["uid", "gid"] {
        causes.in_range(format_args!("{path}.{field}"), &user[field], 0, i32::MAX.into());
    }
    for (at, group) in items(&user["supplementalGroups"]).iter().enumerate() {
        causes.in_range(format_args!("{path}.supplementalGroups[{at}]"), group, 0, i32::MAX.into());
    }
}

fn device_health(allocated: &[Value], path: &str, causes: &mut Causes) {
    const HEALTH: [&str; 3] = ["Healthy", "Unhealthy", "Unknown"];
    for (at, resource) in allocated.iter().enumerate() {
        let mut seen = HashSet::new();
        for (index, device) in items(&resource["resources"]).iter().enumerate() {
            let (health, id) = (text(device, "health"), text(device, "resourceID"));
            if !HEALTH.contains(&health) {
                causes.not_supported(format_args!("{path}[{at}].resources[{index}].health"), health, &HEALTH);
            }
            if !seen.insert(id) {
                causes.duplicate(format_args!("{path}[{at}].resources[{index}].resourceID"), &id.into());
            }
        }
    }
}

/// Checks that a container that has terminated permanently does not run again.
fn ends(spec: &Value, containers: &str, before: &Value, after: &Value, statuses: &str, causes: &mut Causes) {
    let named = |list: &'_ Value, name: &str| items(list).iter().find(|of| text(of, "name") == name).cloned();
    for (at, was) in items(&before[statuses]).iter().enumerate() {
        let (name, ended) = (text(was, "name"), &was["state"]["terminated"]);
        if ended.is_null() {
            continue;
        }
        let container = named(&spec[containers], name).unwrap_or_default();
        // The container's own policy applies, and restart rules may restart it regardless of that policy.
        let again = match (containers, text(&container, "restartPolicy"), text(spec, "restartPolicy")) {
            ("ephemeralContainers", ..) => false,
            _ if !container["restartPolicyRules"].is_null() => true,
            (_, "", of_pod) => of_pod == "Always" || of_pod == "OnFailure" && ended["exitCode"] != 0,
            (_, own, _) => own == "Always" || own == "OnFailure" && ended["exitCode"] != 0,
        };
        let now = named(&after[statuses], name);
        if !again && now.is_some_and(|now| now["state"]["terminated"].is_null()) {
            let why = "may not be transitioned to non-terminated state";
            causes.forbidden(format!("status.{statuses}[{at}].state"), why);
        }
    }
}

fn addresses(status: &Value, causes: &mut Causes) {
    for list in ["podIPs", "hostIPs"] {
        let field = format!("status.{list}");
        let mut families = Vec::new();
        for (at, ip) in items(&status[list]).iter().enumerate() {
            match text(ip, "ip").parse::<IpAddr>() {
                Ok(ip) => families.push(ip.is_ipv4()),
                Err(_) => causes.invalid(format!("{field}[{at}]"), &text(ip, "ip").into(), NO_IP),
            }
        }
        if families.len() > 2 || matches!(families[..], [one, two] if one == two) {
            causes.invalid(field, &status[list], "may specify no more than one IP for each IP family");
        }
    }
    let first = &status["hostIPs"][0]["ip"];
    if !first.is_null() && *first != status["hostIP"] {
        causes.invalid("status.hostIPs[0].ip", first, "must be equal to `hostIP`");
    }
}
