//! Validates a pod status that is written through the API.

use std::net::IpAddr;

use serde_json::Value;

use super::network::NO_IP;
use super::{Causes, annotations, items, names, text};
use crate::Object;

pub fn update(old: &Object, new: &Object, causes: &mut Causes) {
    annotations::update(old, new, causes);
    let (before, after) = (&old["status"], &new["status"]);
    for (at, condition) in items(&after["conditions"]).iter().enumerate() {
        let kind = text(condition, "type");
        if let Err(why) = names::qualified_name(kind) {
            causes.invalid(format!("metadata.conditions[{at}].Type"), &kind.into(), &why);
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
