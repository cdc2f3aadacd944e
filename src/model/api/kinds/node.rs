//! Node: a machine, or a part of one, that runs pods.

use std::collections::HashSet;

use ipnet::IpNet;
use serde_json::{Value, json};

use super::{KindDef, PROXY_VERBS, Rules, SubDef};
use crate::fields::{absent, entries, items, text, text_or};
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME, NONE, Row, UNKNOWN};
use crate::validate::network::NO_CIDR;
use crate::validate::{Causes, meta as meta_rules, resources};
use crate::{Object, meta};

pub static KIND: KindDef = KindDef {
    short_names: &["no"],
    namespaced: false,
    subresources: &[SubDef::new("proxy", "NodeProxyOptions", PROXY_VERBS)],
    selectable_fields: &["spec.unschedulable"],
    has_status: true,
    rules: Rules {
        defaults,
        // A node registers itself with its status.
        status_on_create: true,
        validate,
        validate_update,
        validate_status: |old, new, causes| {
            amounts(new, causes);
            causes.since(old, new, addresses);
        },
        prepare_status: offer_extended,
        columns: &[
            NAME,
            Column::text("Status", "The status of the node"),
            Column::text("Roles", "The roles of the node"),
            AGE,
            Column::text("Version", "NodeSystemInfo.kubeletVersion").of_status(),
            Column::text("Internal-IP", "NodeStatus.addresses").of_status().wide(),
            Column::text("External-IP", "NodeStatus.addresses").of_status().wide(),
            Column::text("OS-Image", "NodeSystemInfo.osImage").wide(),
            Column::text("Kernel-Version", "NodeSystemInfo.kernelVersion").wide(),
            Column::text("Container-Runtime", "NodeSystemInfo.containerRuntimeVersion").wide(),
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "Node", "nodes")
};

fn validate(node: &Object, causes: &mut Causes) {
    meta_rules::taints(&node["spec"]["taints"], &"metadata.taints", causes);
    amounts(node, causes);
    let ranges = pod_ranges(&node["spec"]);
    let mut families = Vec::new();
    for (at, range) in ranges.iter().enumerate() {
        match range.as_str().unwrap_or_default().parse::<IpNet>() {
            Ok(range) => families.push(range.addr().is_ipv4()),
            Err(_) => causes.invalid(format!("spec.podCIDRs[{at}]"), range, NO_CIDR),
        }
    }
    if families.len() > 2 || matches!(families[..], [one, two] if one == two) {
        let why = "may specify no more than one CIDR for each IP family";
        causes.invalid("spec.podCIDRs", &node["spec"]["podCIDRs"], why);
    }
}

/// Applies an administrator's changes of extended resources in `capacity` to `allocatable` too, as a kubelet would on
/// its next sync.
fn offer_extended(old: &Object, new: &mut Object) {
    let (was, is) = (&old["status"], &new["status"]);
    // A missing `allocatable` defaults to the whole capacity.
    if is["allocatable"].is_null() {
        return;
    }
    let is_new = |name: &&String| {
        let differs = |list: &str| was[list][*name] != is[list][*name];
        resources::is_extended(name) && differs("capacity") && !differs("allocatable")
    };
    let names = entries(&was["capacity"]).keys().chain(entries(&is["capacity"]).keys());
    let offered: Vec<(String, Value)> =
        names.filter(is_new).map(|name| (name.clone(), is["capacity"][name].clone())).collect();
    for (name, amount) in offered {
        let allocatable = child_mut(&mut new["status"], "allocatable");
        if amount.is_null() {
            allocatable.remove(&name);
        } else {
            allocatable.insert(name, amount);
        }
    }
}

/// Validates `capacity` and `allocatable`.
fn amounts(node: &Object, causes: &mut Causes) {
    for list in ["capacity", "allocatable"] {
        for (name, value) in entries(&node["status"][list]) {
            resources::amount(name, value, &format!("status.{list}.{name}"), causes);
        }
    }
}

fn addresses(node: &Object, causes: &mut Causes) {
    let addresses = items(&node["status"]["addresses"]);
    let mut seen = HashSet::new();
    for (at, address) in addresses.iter().enumerate() {
        if !seen.insert((text(address, "type"), text(address, "address"))) {
            causes.duplicate(format_args!("status.addresses[{at}]"), address);
        }
    }
}

/// The node's pod ranges. `podCIDR` is the first of `podCIDRs`, and wins if they differ, for older clients.
fn pod_ranges(spec: &Value) -> Vec<Value> {
    let (first, all) = (&spec["podCIDR"], items(&spec["podCIDRs"]));
    if text(spec, "podCIDR").is_empty() || all.first() == Some(first) { all.to_vec() } else { vec![first.clone()] }
}

/// A node's external identifiers can be set only once.
fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    let (before, after) = (&old["spec"], &new["spec"]);
    let why = |field: &str| format!("node updates may not change {field} except from \"\" to valid");
    let ranges = pod_ranges(before);
    if !ranges.is_empty() && ranges != pod_ranges(after) {
        causes.forbidden("spec.podCIDRs", &why("podCIDR"));
    }
    if !text(before, "providerID").is_empty() && before["providerID"] != after["providerID"] {
        causes.forbidden("spec.providerID", &why("providerID"));
    }
    if text(before, "externalID") != text(after, "externalID") {
        causes.forbidden("spec.externalID", "may not be updated");
    }
}

/// The fields of `status.nodeInfo` that Go always writes. Generated clients reject a node without them.
const INFO: [&str; 10] = [
    "architecture",
    "bootID",
    "containerRuntimeVersion",
    "kernelVersion",
    "kubeProxyVersion",
    "kubeletVersion",
    "machineID",
    "operatingSystem",
    "osImage",
    "systemUUID",
];

fn defaults(node: &mut Object) {
    let ranges = pod_ranges(&node["spec"]);
    let spec = child_mut(node, "spec");
    if let Some(first) = ranges.first().cloned() {
        spec.insert("podCIDR".to_owned(), first);
        spec.insert("podCIDRs".to_owned(), ranges.into());
    }
    // Kubernetes removed dynamic kubelet configuration, and drops its fields.
    spec.remove("configSource");
    let status = child_mut(node, "status");
    status.remove("config");
    if let (None, Some(capacity)) = (status.get("allocatable"), status.get("capacity").cloned()) {
        status.insert("allocatable".to_owned(), capacity);
    }
    absent(status, "daemonEndpoints", json!({}));
    absent(child_mut(&mut node["status"]["daemonEndpoints"], "kubeletEndpoint"), "Port", 0);
    let info = child_mut(&mut node["status"], "nodeInfo");
    INFO.iter().for_each(|field| absent(info, field, ""));
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let object = row.object;
    let status = &object["status"];
    let ready = items(&status["conditions"]).iter().find(|condition| condition["type"] == "Ready");
    let mut state = match ready.map(|condition| text_or(&condition["status"], "")) {
        Some("True") if crate::failover::is_suspect(object) => "Suspect",
        Some("True") => "Ready",
        Some(_) => "NotReady",
        None => "Unknown",
    }
    .to_owned();
    if object["spec"]["unschedulable"] == Value::Bool(true) {
        state.push_str(",SchedulingDisabled");
    }
    let address = |kind: &str| {
        let found = items(&status["addresses"]).iter().find(|address| address["type"] == kind);
        found.map_or(NONE, |address| text_or(&address["address"], NONE)).to_owned()
    };
    let info = &status["nodeInfo"];
    let mut kernel = text_or(&info["kernelVersion"], UNKNOWN).to_owned();
    if let (true, Some(arch)) = (kernel != UNKNOWN, info["architecture"].as_str().filter(|arch| !arch.is_empty())) {
        kernel = format!("{kernel} ({arch})");
    }
    vec![
        row.name(),
        state.into(),
        roles(object).into(),
        row.age(),
        text_or(&info["kubeletVersion"], "").into(),
        address("InternalIP").into(),
        address("ExternalIP").into(),
        text_or(&info["osImage"], UNKNOWN).into(),
        kernel.into(),
        text_or(&info["containerRuntimeVersion"], UNKNOWN).into(),
    ]
}

fn roles(object: &Object) -> String {
    let mut roles: Vec<&str> = meta::labels(object)
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| match key.strip_prefix("node-role.kubernetes.io/") {
            Some(role) => Some(role),
            None if key == "kubernetes.io/role" => value.as_str(),
            None => None,
        })
        .filter(|role| !role.is_empty())
        .collect();
    roles.sort();
    roles.dedup();
    if roles.is_empty() { NONE.to_owned() } else { roles.join(",") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extended_resource_capacity_changes_update_allocatable() {
        let old = json!({"status": {"capacity": {"cpu": "4", "example.com/old": "1"}, "allocatable": {"cpu": "3", "example.com/old": "1"}}});
        let capacity = json!({"cpu": "4", "example.com/new": "2"});
        let mut new = json!({"status": {"capacity": capacity, "allocatable": {"cpu": "3", "example.com/old": "1"}}});
        offer_extended(&old, &mut new);
        assert_eq!(new["status"]["allocatable"], json!({"cpu": "3", "example.com/new": "2"}));
        // If the writer sets both, both are kept.
        let mut less = new.clone();
        less["status"]["capacity"]["example.com/new"] = "4".into();
        less["status"]["allocatable"]["example.com/new"] = "3".into();
        offer_extended(&new, &mut less);
        assert_eq!(less["status"]["allocatable"]["example.com/new"], "3");
        let mut without = json!({"status": {"capacity": capacity}});
        offer_extended(&old, &mut without);
        defaults(&mut without);
        assert_eq!(without["status"]["allocatable"], capacity);
    }
}
