//! ResourceClaim: a request for devices, and their allocation.

use std::collections::HashSet;

use serde_json::{Map, Value};

use super::{Access, KindDef, Rules, device_claims};
use crate::Object;
use crate::fields::{absent, items, present, text};
use crate::meta::{self, child_mut};
use crate::table::{AGE, Column, NAME};
use crate::validate::{Causes, dns_label, placement};

pub static KIND: KindDef = KindDef {
    has_status: true,
    access: Access::Write,
    example: "{spec: {devices: {requests: [{name: r, exactly: {deviceClassName: example.org}}]}}}",
    rules: Rules {
        defaults,
        prepare_status,
        validate: |claim, causes| device_claims::validate(&claim["spec"], "spec", causes),
        validate_update: |old, new, causes| device_claims::same_spec(old, new, defaults, causes),
        validate_status,
        columns: &[
            NAME,
            Column::text("State", "A summary of the current state (allocated, pending, reserved, etc.).").of_status(),
            AGE,
        ],
        cells: |row| vec![row.name(), state(row.object).into(), row.age()],
        ..Rules::NONE
    },
    ..KindDef::new("resource.k8s.io", "v1", "ResourceClaim", "resourceclaims")
};

const RESERVED_MAX: usize = 256;

fn defaults(claim: &mut Object) {
    device_claims::defaults(child_mut(claim, "spec"));
    child_mut(claim, "status");
}

fn prepare_status(old: &Object, new: &mut Object) {
    let before = &old["status"]["allocation"];
    let status = child_mut(new, "status");
    match present(status, "allocation") {
        // An allocation is immutable, so one that was stored without this default stays without it.
        Some(allocation) if before.is_null() || !before["devices"].is_null() => {
            absent(allocation, "devices", Map::new())
        }
        // What the drivers reported ends with the allocation.
        None if !before.is_null() => {
            status.remove("devices");
        }
        _ => {}
    }
}

fn allocation(claim: &Object, causes: &mut Causes) {
    let (allocation, names) = (&claim["status"]["allocation"], device_claims::request_names(&claim["spec"]));
    let results = items(&allocation["devices"]["results"]);
    for (at, result) in results.iter().enumerate() {
        let path = format!("status.allocation.devices.results[{at}]");
        device_claims::reference(text(result, "request"), &names, &format!("{path}.request"), causes);
        device_claims::driver(text(result, "driver"), &format!("{path}.driver"), causes);
        super::resource_slice::pool_name(text(result, "pool"), &format!("{path}.pool"), causes);
        causes.required_form(format!("{path}.device"), text(result, "device"), dns_label);
    }
    let (configs, path) = (&allocation["devices"]["config"], "status.allocation.devices.config");
    for (at, config) in items(configs).iter().enumerate() {
        causes.one_of(format!("{path}[{at}].source"), &config["source"], &["FromClaim", "FromClass"]);
        device_claims::references(&config["requests"], &names, &format!("{path}[{at}].requests"), causes);
    }
    device_claims::opaque_parameters(configs, path, causes);
    if !allocation["nodeSelector"].is_null() {
        placement::node_selector(&allocation["nodeSelector"], &"status.allocation.nodeSelector", causes);
    }
    let id = |device: &Value| ["driver", "pool", "device", "shareID"].map(|field| text(device, field)).join("/");
    let (allocated, mut seen): (HashSet<String>, _) = (results.iter().map(id).collect(), HashSet::new());
    for (at, device) in items(&claim["status"]["devices"]).iter().enumerate() {
        let (path, id) = (format!("status.devices[{at}]"), id(device));
        let shown = Value::from(id.trim_end_matches('/'));
        if !allocated.contains(&id) {
            causes.invalid(path, &shown, "must be an allocated device in the claim");
        } else if !seen.insert(id) {
            causes.duplicate(path, &shown);
        }
    }
}

fn validate_status(old: &Object, new: &Object, causes: &mut Causes) {
    causes.since(old, new, allocation);
    let (before, after) = (&old["status"], &new["status"]);
    let (reserved, path) = (items(&after["reservedFor"]), "status.reservedFor");
    causes.too_many(path, reserved.len(), RESERVED_MAX);
    for (at, consumer) in reserved.iter().enumerate() {
        for field in ["resource", "name", "uid"].into_iter().filter(|field| text(consumer, field).is_empty()) {
            causes.required(format!("{path}[{at}].{field}"), "");
        }
        if reserved[..at].iter().any(|other| other["uid"] == consumer["uid"]) {
            causes.duplicate(format!("{path}[{at}]"), &consumer["uid"]);
        }
    }
    if !reserved.is_empty() && after["allocation"].is_null() {
        causes.forbidden(path, "may not be specified when `allocated` is not set");
    } else if meta::is_terminating(new) && reserved.iter().any(|one| !items(&before["reservedFor"]).contains(one)) {
        let why = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
        causes.forbidden(path, why);
    }
    if !before["allocation"].is_null() && !after["allocation"].is_null() {
        causes.immutable("status.allocation", &before["allocation"], &after["allocation"]);
    }
}

fn state(claim: &Object) -> String {
    let status = &claim["status"];
    let mut words = Vec::new();
    if meta::is_terminating(claim) {
        words.push("deleted");
    }
    if status["allocation"].is_null() {
        if words.is_empty() {
            words.push("pending");
        }
    } else {
        words.push("allocated");
        if !items(&status["reservedFor"]).is_empty() {
            words.push("reserved");
        }
    }
    words.join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::validate::tests::{problems, problems_of_status};

    fn claim(exactly: Value) -> Object {
        json!({
            "apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim", "metadata": {"name": "c"},
            "spec": {"devices": {"requests": [{"name": "r", "exactly": exactly}]}},
        })
    }

    #[test]
    fn selectors_and_tolerations_of_a_request_are_validated() {
        for (field, value, why) in [
            ("selectors", json!([{"cel": {"expression": "Device.driver == 'a'"}}]), "compilation failed"),
            ("tolerations", json!([{"operator": "equal"}]), "operator: Unsupported value"),
        ] {
            let found = problems(claim(json!({"deviceClassName": "a", (field): value})));
            assert!(found.len() == 1 && found[0].contains(why), "{found:?}");
        }
    }

    #[test]
    fn device_status_needs_an_allocation_and_does_not_block_its_release() {
        let mut claim = claim(json!({"deviceClassName": "a"}));
        let devices = json!([{"driver": "a.org", "pool": "p", "device": "d"}]);
        let found = problems_of_status(claim.clone(), |claim| claim["status"]["devices"] = devices.clone());
        assert!(found.len() == 1 && found[0].contains("must be an allocated device"), "{found:?}");
        let results = json!([{"request": "r", "driver": "a.org", "pool": "p", "device": "d"}]);
        let status = json!({"allocation": {"devices": {"results": results}}, "devices": devices});
        assert_eq!(problems_of_status(claim.clone(), |claim| claim["status"] = status.clone()), [""; 0]);
        claim["status"] = status;
        assert_eq!(problems_of_status(claim, |claim| claim["status"] = json!({"devices": devices})), [""; 0]);
    }
}
