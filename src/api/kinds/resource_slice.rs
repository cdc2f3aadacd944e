//! ResourceSlice: the devices that a driver offers on one or more nodes.

use std::collections::HashSet;

use serde_json::Value;

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::{items, text, text_or};
use crate::table::{AGE, Column, NAME, NONE, Row, UNSET, number};
use crate::validate::{Causes, dns_label, dns_subdomain, placement, storage};

pub static KIND: KindDef = KindDef {
    namespaced: false,
    selectable_fields: &["spec.driver", "spec.nodeName"],
    has_generation: true,
    example: "{spec: {driver: example.org, nodeName: a, pool: {name: a, generation: 1, resourceSliceCount: 1}}}",
    rules: Rules {
        validate,
        validate_update: |old: &Object, new: &Object, causes: &mut Causes| {
            let (before, after) = (&old["spec"], &new["spec"]);
            causes.immutable("spec.pool.name", &before["pool"]["name"], &after["pool"]["name"]);
            for field in ["driver", "nodeName"] {
                causes.immutable(format!("spec.{field}"), &before[field], &after[field]);
            }
        },
        columns: &[
            NAME,
            Column::text("Node", "ResourceSliceSpec.nodeName"),
            Column::text("Driver", "ResourceSliceSpec.driver"),
            Column::text("Pool", "ResourcePool.name"),
            AGE,
        ],
        cells,
        is_report: true,
        ..Rules::NONE
    },
    ..KindDef::new("resource.k8s.io", "v1", "ResourceSlice", "resourceslices")
};

const POOL_NAME_LEN_MAX: usize = 253;
const DEVICES_MAX: usize = 128;
/// The fields that select the nodes with access to the devices. Exactly one must be set.
const NODE_SELECTION_FIELDS: [&str; 4] = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];

fn validate(slice: &Object, causes: &mut Causes) {
    let spec = &slice["spec"];
    if text(spec, "driver").is_empty() {
        causes.required("spec.driver", "");
    }
    storage::driver(text(spec, "driver"), &"spec.driver", causes);
    pool(&spec["pool"], causes);
    causes.form("spec.nodeName", text(spec, "nodeName"), dns_subdomain);
    if !spec["nodeSelector"].is_null() {
        placement::node_selector(&spec["nodeSelector"], &"spec.nodeSelector", causes);
    }
    let set_fields: Vec<String> = NODE_SELECTION_FIELDS
        .iter()
        .filter(|field| !spec[**field].is_null())
        .map(|field| format!("`{field}`"))
        .collect();
    let fields = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    match set_fields.len() {
        0 => causes.required("spec", fields),
        1 => {}
        _ => {
            let shown = format!("{{{}}}", set_fields.join(", "));
            causes.invalid("spec", &shown.into(), &format!("{fields}, but multiple fields are set"));
        }
    }
    let devices = items(&spec["devices"]);
    causes.too_many("spec.devices", devices.len(), DEVICES_MAX);
    let mut seen = HashSet::new();
    for (at, device) in devices.iter().enumerate() {
        let (path, name) = (format!("spec.devices[{at}]"), text(device, "name"));
        causes.required_form(format!("{path}.name"), name, dns_label);
        if !seen.insert(name) {
            causes.duplicate(format!("{path}.name"), &name.into());
        }
    }
}

fn pool(pool: &Value, causes: &mut Causes) {
    let (name, path) = (text(pool, "name"), "spec.pool.name");
    if name.is_empty() {
        causes.required(path, "");
    } else if name.len() > POOL_NAME_LEN_MAX {
        causes.too_long(path, POOL_NAME_LEN_MAX);
    }
    for part in name.split('/').filter(|_| !name.is_empty()) {
        if let Err(why) = dns_subdomain(part) {
            causes.invalid(path, &part.into(), &why);
        }
    }
    let (slices, path) = (&pool["resourceSliceCount"], "spec.pool.resourceSliceCount");
    if number(slices) <= 0 {
        causes.invalid(path, &number(slices).into(), "must be greater than zero");
    }
    causes.not_negative("spec.pool.generation", &pool["generation"]);
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let spec = &row.object["spec"];
    let node = if spec["nodeName"].is_null() { UNSET } else { text_or(&spec["nodeName"], NONE) };
    let (driver, pool) = (text(spec, "driver"), text(&spec["pool"], "name"));
    vec![row.name(), node.into(), driver.into(), pool.into(), row.age()]
}
