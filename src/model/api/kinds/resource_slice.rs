//! ResourceSlice: the devices that a driver offers on one or more nodes.

use serde_json::{Map, Value};

use super::{KindDef, Rules, device_claims};
use crate::Object;
use crate::fields::{absent, each, entries, items, present, text, text_or};
use crate::meta::{self, child_mut};
use crate::table::{AGE, Column, NAME, NONE, Row, UNSET, number};
use crate::validate::{Causes, dns_label, dns_subdomain, label_key, label_value, placement};

pub static KIND: KindDef = KindDef {
    namespaced: false,
    selectable_fields: &["spec.driver", "spec.nodeName"],
    has_generation: true,
    example: "{spec: {driver: example.org, nodeName: a, pool: {name: a, generation: 1, resourceSliceCount: 1}}}",
    rules: Rules {
        defaults,
        prepare_create: stamp_taints,
        stamp: |_, slice, now| stamp_taints(slice, now),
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
/// The maximum number of attributes and capacities of one device, together.
const ATTRIBUTES_MAX: usize = 32;
const ATTRIBUTE_LEN_MAX: usize = 64;
const BINDING_CONDITIONS_MAX: usize = 4;
/// The fields that select the nodes with access to the devices. Exactly one must be set.
const NODE_SELECTION_FIELDS: [&str; 4] = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];

/// Sets the zero values that Go always encodes.
fn defaults(slice: &mut Object) {
    let amounts = |parent: &mut Map<String, Value>, field: &str| {
        let amounts = present(parent, field).into_iter().flat_map(Map::values_mut);
        amounts.filter_map(Value::as_object_mut).for_each(|amount| absent(amount, "value", "0"));
    };
    let spec = child_mut(slice, "spec");
    if let Some(pool) = present(spec, "pool") {
        absent(pool, "generation", 0);
    }
    each(spec, "sharedCounters").for_each(|set| amounts(set, "counters"));
    for device in each(spec, "devices") {
        amounts(device, "capacity");
        each(device, "consumesCounters").for_each(|set| amounts(set, "counters"));
    }
}

fn stamp_taints(slice: &mut Object, now: jiff::Timestamp) {
    for device in each(child_mut(slice, "spec"), "devices") {
        each(device, "taints").for_each(|taint| absent(taint, "timeAdded", meta::time(now)));
    }
}

fn validate(slice: &Object, causes: &mut Causes) {
    let spec = &slice["spec"];
    device_claims::driver(text(spec, "driver"), "spec.driver", causes);
    pool(&spec["pool"], causes);
    node_selection(spec, &NODE_SELECTION_FIELDS, "spec", causes);
    counter_sets(&spec["sharedCounters"], "name", "spec.sharedCounters", causes);
    let devices = items(&spec["devices"]);
    causes.too_many("spec.devices", devices.len(), DEVICES_MAX);
    for (at, device) in devices.iter().enumerate() {
        let (path, own_fields) = (format!("spec.devices[{at}]"), &NODE_SELECTION_FIELDS[..3]);
        self::device(device, &path, causes);
        if spec["perDeviceNodeSelection"] == Value::Bool(true) {
            node_selection(device, own_fields, &path, causes);
        } else if own_fields.iter().any(|field| !device[*field].is_null()) {
            let why = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to \
                       true in the ResourceSlice spec";
            causes.invalid(path, &Value::Null, why);
        }
    }
    device_claims::unique(devices, "name", "spec.devices", causes);
}

/// Checks that a slice or a device sets exactly one of `fields`.
fn node_selection(of: &Value, fields: &[&str], path: &str, causes: &mut Causes) {
    causes.form(format!("{path}.nodeName"), text(of, "nodeName"), dns_subdomain);
    let selector = &of["nodeSelector"];
    if !selector.is_null() {
        placement::node_selector(selector, &format!("{path}.nodeSelector"), causes);
        let terms = &selector["nodeSelectorTerms"];
        if items(terms).len() != 1 {
            let why = "must have exactly one node selector term";
            causes.invalid(format!("{path}.nodeSelector.nodeSelectorTerms"), terms, why);
        }
    }
    let mut set_fields = Vec::new();
    for field in fields {
        let (value, path) = (&of[*field], format!("{path}.{field}"));
        match value {
            Value::Null => {}
            Value::Bool(false) => causes.invalid(path, value, "must be either unset or set to true"),
            Value::String(name) if name.is_empty() => {
                causes.invalid(path, value, "must be either unset or set to a non-empty string");
            }
            _ => set_fields.push(format!("`{field}`")),
        }
    }
    let why = format!("exactly one of `{}` is required", fields.join("`, `"));
    match set_fields.len() {
        0 => causes.required(path, &why),
        1 => {}
        _ => {
            let shown = format!("{{{}}}", set_fields.join(", "));
            causes.invalid(path, &shown.into(), &format!("{why}, but multiple fields are set"));
        }
    }
}

fn device(device: &Value, path: &str, causes: &mut Causes) {
    causes.required_form(format!("{path}.name"), text(device, "name"), dns_label);
    let (attributes, capacities) = (entries(&device["attributes"]), entries(&device["capacity"]));
    let count = attributes.len() + capacities.len();
    if count > ATTRIBUTES_MAX {
        let why = format!("the total number of attributes and capacities must not exceed {ATTRIBUTES_MAX}");
        causes.invalid(path, &count.into(), &why);
    }
    for (name, value) in attributes {
        let path = format!("{path}.attributes[{name}]");
        device_claims::attribute_name(name, &path, causes);
        attribute(value, &path, causes);
    }
    for (name, capacity) in capacities {
        let path = format!("{path}.capacity[{name}]");
        device_claims::attribute_name(name, &path, causes);
        if !capacity["requestPolicy"].is_null() && device["allowMultipleAllocations"] != Value::Bool(true) {
            causes.forbidden(format!("{path}.requestPolicy"), "allowMultipleAllocations must be true");
        }
    }
    for (at, taint) in items(&device["taints"]).iter().enumerate() {
        let path = format!("{path}.taints[{at}]");
        causes.required_form(format!("{path}.key"), text(taint, "key"), label_key);
        causes.form(format!("{path}.value"), text(taint, "value"), label_value);
        causes.one_of(format!("{path}.effect"), &taint["effect"], &device_claims::TAINT_EFFECTS);
    }
    counter_sets(&device["consumesCounters"], "counterSet", &format!("{path}.consumesCounters"), causes);
    let (success, failure) = ("bindingConditions", "bindingFailureConditions");
    for (field, other) in [(success, failure), (failure, success)] {
        let (conditions, path) = (items(&device[field]), format!("{path}.{field}"));
        causes.too_many(&path, conditions.len(), BINDING_CONDITIONS_MAX);
        for (at, condition) in conditions.iter().enumerate() {
            causes.required_form(format!("{path}[{at}]"), condition.as_str().unwrap_or_default(), label_key);
        }
        if conditions.is_empty() && !items(&device[other]).is_empty() {
            causes.invalid(path, &Value::Null, &format!("{field} are required to use {other}"));
        }
    }
}

fn attribute(value: &Value, path: &str, causes: &mut Causes) {
    match entries(value).len() {
        0 => causes.required(path, "exactly one value must be specified"),
        1 => {}
        _ => causes.invalid(path, value, "exactly one value must be specified"),
    }
    for field in ["string", "version"].into_iter().filter(|field| text(value, field).len() > ATTRIBUTE_LEN_MAX) {
        causes.too_long(format!("{path}.{field}"), ATTRIBUTE_LEN_MAX);
    }
    if value["version"].as_str().is_some_and(|version| phalanx_cel::Value::version(version).is_none()) {
        let why = "must be a string compatible with semver.org spec 2.0.0";
        causes.invalid(format!("{path}.version"), &value["version"], why);
    }
}

/// Validates the sets of counters that a slice shares or a device consumes. `key` is the field with a set's name.
fn counter_sets(sets: &Value, key: &str, path: &str, causes: &mut Causes) {
    for (at, set) in items(sets).iter().enumerate() {
        let (path, counters) = (format!("{path}[{at}]"), entries(&set["counters"]));
        causes.required_form(format!("{path}.{key}"), text(set, key), dns_label);
        if counters.is_empty() {
            causes.required(format!("{path}.counters"), "");
        }
        for name in counters.keys() {
            causes.required_form(format!("{path}.counters[{name}]"), name, dns_label);
        }
    }
    device_claims::unique(items(sets), key, path, causes);
}

pub(super) fn pool_name(name: &str, path: &str, causes: &mut Causes) {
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
}

fn pool(pool: &Value, causes: &mut Causes) {
    pool_name(text(pool, "name"), "spec.pool.name", causes);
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::validate::tests::problems;

    #[test]
    fn devices_are_validated() {
        let zeros = json!({"a": {"bool": false}, "a.org/b": {"int": 0}, "c": {"string": ""}});
        for (field, value, wrong) in [
            ("attributes", zeros, None),
            ("attributes", json!({"a-b": {"int": 1}}), Some(".attributes[a-b]")),
            ("attributes", json!({"a": {"int": 1, "bool": true}}), Some(".attributes[a]")),
            ("attributes", json!({"a": {"version": "1.2"}}), Some(".attributes[a].version")),
            ("taints", json!([{"key": "a"}]), Some(".taints[0].effect")),
            ("consumesCounters", json!([{"counterSet": "a"}]), Some(".consumesCounters[0].counters")),
            ("bindingConditions", json!(["Ready"]), Some(".bindingFailureConditions")),
            ("allNodes", json!(true), Some("")),
        ] {
            let found = problems(json!({
                "apiVersion": "resource.k8s.io/v1", "kind": "ResourceSlice", "metadata": {"name": "s"},
                "spec": {
                    "driver": "a.org", "nodeName": "n", "pool": {"name": "p", "resourceSliceCount": 1},
                    "devices": [{"name": "d", (field): value}],
                },
            }));
            let fields: Vec<&str> = found.iter().filter_map(|problem| problem.split(':').next()).collect();
            assert_eq!(fields, Vec::from_iter(wrong.map(|path| format!("spec.devices[0]{path}"))), "{found:?}");
        }
    }
}
