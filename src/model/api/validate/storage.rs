//! Validation shared by volumes and claims, both in pods and as separate objects.

use serde_json::Value;

use super::{Causes, Path, items, meta, names, text};
use crate::quantity::Quantity;

const ACCESS_MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
const VOLUME_MODES: [&str; 2] = ["Block", "Filesystem"];
/// The maximum length of a CSI driver name.
const DRIVER_LEN_MAX: usize = 63;

/// Validates a claim spec, either of a PersistentVolumeClaim or of an ephemeral volume.
pub fn claim(spec: &Value, path: Path<'_>, causes: &mut Causes) {
    access_modes(spec, path, "at least 1 access mode is required", causes);
    if !spec["selector"].is_null() {
        meta::label_selector(&spec["selector"], &format_args!("{path}.selector"), causes);
    }
    storage(&format_args!("{path}.resources[storage]"), &spec["resources"]["requests"]["storage"], causes);
    class_name(spec, path, causes);
    causes.one_of_if_any(format_args!("{path}.volumeMode"), &spec["volumeMode"], &VOLUME_MODES);
    let (source, reference) = (&spec["dataSource"], &spec["dataSourceRef"]);
    for (field, of) in [("dataSource", source), ("dataSourceRef", reference)] {
        if !of.is_null() {
            data_source(of, &format_args!("{path}.{field}"), causes);
        }
    }
    if !source.is_null() && !reference.is_null() {
        let same = ["apiGroup", "kind", "name"].iter().all(|field| source[*field] == reference[*field]);
        let shown = format!("{path}.dataSource").into();
        if !text(reference, "namespace").is_empty() {
            causes.invalid(path, &shown, "may not be specified when dataSourceRef.namespace is specified");
        } else if !same {
            causes.invalid(path, &shown, "must match dataSourceRef");
        }
    }
    causes.form(
        format_args!("{path}.volumeAttributesClassName"),
        text(spec, "volumeAttributesClassName"),
        names::dns_subdomain,
    );
}

fn data_source(of: &Value, path: Path<'_>, causes: &mut Causes) {
    for field in ["name", "kind"].into_iter().filter(|field| text(of, field).is_empty()) {
        causes.required(format_args!("{path}.{field}"), "");
    }
    let (group, kind) = (text(of, "apiGroup"), text(of, "kind"));
    if group.is_empty() && kind != "PersistentVolumeClaim" {
        causes.invalid(path, &kind.into(), "must be 'PersistentVolumeClaim' when referencing the default apiGroup");
    }
    causes.form(format_args!("{path}.apiGroup"), group, names::dns_subdomain);
    causes.form(format_args!("{path}.namespace"), text(of, "namespace"), names::dns_label);
}

pub fn access_modes(spec: &Value, path: Path<'_>, why: &str, causes: &mut Causes) {
    let modes = items(&spec["accessModes"]);
    if modes.is_empty() {
        causes.required(format_args!("{path}.accessModes"), why);
    }
    for mode in modes.iter().filter_map(Value::as_str).filter(|mode| !ACCESS_MODES.contains(mode)) {
        causes.not_supported(format_args!("{path}.accessModes"), mode, &ACCESS_MODES);
    }
    let alone = |mode: &Value| mode == "ReadWriteOncePod";
    let known = |mode: &Value| ACCESS_MODES.iter().any(|known| mode == known);
    if modes.iter().any(alone) && modes.iter().any(|mode| known(mode) && !alone(mode)) {
        let why = "may not use ReadWriteOncePod with other access modes";
        causes.forbidden(format_args!("{path}.accessModes"), why);
    }
}

pub fn class_name(spec: &Value, path: Path<'_>, causes: &mut Causes) {
    causes.form(format_args!("{path}.storageClassName"), text(spec, "storageClassName"), names::dns_subdomain);
}

/// The name of a CSI driver.
pub fn driver(name: &str, field: Path<'_>, causes: &mut Causes) {
    if name.len() > DRIVER_LEN_MAX {
        causes.too_long(field, DRIVER_LEN_MAX);
    }
    if let (false, Err(why)) = (name.is_empty(), names::dns_subdomain(&name.to_ascii_lowercase())) {
        causes.invalid(field, &name.into(), &why);
    }
}

/// Validates a required storage size.
pub fn storage(field: Path<'_>, value: &Value, causes: &mut Causes) {
    match Quantity::from_value(value) {
        _ if value.is_null() => causes.required(field, ""),
        Ok(quantity) if !quantity.is_zero() && !quantity.is_negative() => {}
        _ => causes.invalid(field, value, "must be greater than zero"),
    }
}
