//! CSINode: the CSI drivers that run on a node.

use std::collections::HashSet;

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::{items, text};
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME};
use crate::validate::{Causes, qualified_name, storage};

pub static KIND: KindDef = KindDef {
    namespaced: false,
    example: "{spec: {drivers: []}}",
    rules: Rules {
        defaults: |node| {
            child_mut(node, "spec");
        },
        validate,
        validate_update,
        columns: &[
            NAME,
            Column::of("integer", "Drivers", "Drivers indicates the number of CSI drivers registered on the node"),
            AGE,
        ],
        cells: |row| vec![row.name(), items(&row.object["spec"]["drivers"]).len().into(), row.age()],
        is_report: true,
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new("storage.k8s.io", "v1", "CSINode", "csinodes")
};

const NODE_ID_LEN_MAX: usize = 256;

fn validate(node: &Object, causes: &mut Causes) {
    let mut seen = HashSet::new();
    for (at, driver) in items(&node["spec"]["drivers"]).iter().enumerate() {
        let (path, name) = (format!("spec.drivers[{at}]"), text(driver, "name"));
        if name.is_empty() {
            causes.required(format!("{path}.name"), "");
        }
        storage::driver(name, &format!("{path}.name"), causes);
        let id = text(driver, "nodeID");
        if id.is_empty() {
            causes.required(format!("{path}.nodeID"), "");
        }
        if id.len() > NODE_ID_LEN_MAX {
            let why = format!("must be {NODE_ID_LEN_MAX} characters or less");
            causes.invalid(format!("{path}.nodeID"), &id.into(), &why);
        }
        causes.not_negative(format!("{path}.allocatable.count"), &driver["allocatable"]["count"]);
        if !seen.insert(name) {
            causes.duplicate(format!("{path}.name"), &name.into());
        }
        let mut keys = HashSet::new();
        for key in items(&driver["topologyKeys"]) {
            if !keys.insert(key.as_str()) {
                causes.duplicate(&path, key);
            }
            if let Err(why) = qualified_name(key.as_str().unwrap_or_default()) {
                causes.invalid(&path, key, &why);
            }
        }
    }
}

/// A driver's entry may be removed, but only its `allocatable` may change.
fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    for driver in items(&old["spec"]["drivers"]) {
        let same = items(&new["spec"]["drivers"]).iter().find(|other| other["name"] == driver["name"]);
        if let Some(other) = same.filter(|other| ["nodeID", "topologyKeys"].iter().any(|of| other[*of] != driver[*of]))
        {
            causes.invalid("spec.drivers", other, "field is immutable");
        }
    }
}
