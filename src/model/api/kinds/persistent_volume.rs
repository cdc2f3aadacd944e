//! PersistentVolume: storage that outlives pods.

use serde_json::Value;

use super::{KindDef, Rules};
use crate::Object;
use crate::defaults::volume_source;
use crate::fields::{absent, entries, text, text_or};
use crate::lifecycle::{PV_PROTECTION, protect};
use crate::meta::{self, child_mut};
use crate::table::{AGE, Column, NAME, Row, UNSET, access_modes, phase};
use crate::validate::remote::Owner;
use crate::validate::{Causes, names, placement, storage, volumes};

pub static KIND: KindDef = KindDef {
    short_names: &["pv"],
    namespaced: false,
    has_status: true,
    example: "{spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: '/x'}}}",
    rules: Rules {
        defaults,
        prepare_create: |volume, now| {
            protect(volume, PV_PROTECTION);
            child_mut(volume, "status").insert("lastPhaseTransitionTime".to_owned(), meta::time(now).into());
        },
        stamp,
        validate,
        validate_update,
        columns: &[
            NAME,
            Column::text("Capacity", "PersistentVolumeSpec.capacity"),
            Column::text("Access Modes", "PersistentVolumeSpec.accessModes"),
            Column::text("Reclaim Policy", "PersistentVolumeSpec.persistentVolumeReclaimPolicy"),
            Column::text("Status", "PersistentVolumeStatus.phase").of_status(),
            Column::text("Claim", "PersistentVolumeSpec.claimRef"),
            Column::text("StorageClass", "StorageClass of the pv"),
            Column::text("VolumeAttributesClass", "VolumeAttributesClass of the pv"),
            Column::text("Reason", "PersistentVolumeStatus.reason").of_status(),
            AGE,
            Column::text("VolumeMode", "PersistentVolumeSpec.volumeMode").wide(),
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "PersistentVolume", "persistentvolumes")
};

/// The fields of a PersistentVolume's spec that are not volume sources.
const VOLUME_FIELDS: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

fn defaults(volume: &mut Object) {
    let spec = child_mut(volume, "spec");
    absent(spec, "persistentVolumeReclaimPolicy", "Retain");
    absent(spec, "volumeMode", "Filesystem");
    volume_source(spec);
    absent(child_mut(volume, "status"), "phase", "Pending");
}

/// Records when the phase changed, unless the writer did.
fn stamp(old: &Object, new: &mut Object, now: jiff::Timestamp) {
    const SINCE: &str = "lastPhaseTransitionTime";
    let (was, is) = (&old["status"], &new["status"]);
    let is_same_phase = text_or(&was["phase"], "Pending") == text_or(&is["phase"], "Pending");
    if !is[SINCE].is_null() && is[SINCE] != was[SINCE] {
        return;
    }
    let since = if is_same_phase { was[SINCE].clone() } else { meta::time(now).into() };
    if !since.is_null() {
        child_mut(new, "status").insert(SINCE.to_owned(), since);
    }
}

/// The storage source of a PersistentVolume: `hostPath`, `local`, `nfs` and so on.
fn sources(spec: &Value) -> Vec<&str> {
    let fields = spec.as_object().into_iter().flatten().map(|(field, _)| field.as_str());
    fields.filter(|field| !VOLUME_FIELDS.contains(field)).collect()
}

fn validate(obj: &Object, causes: &mut Causes) {
    let spec = &obj["spec"];
    storage::access_modes(spec, &"spec", "", causes);
    match &spec["capacity"] {
        Value::Object(capacity) if !capacity.is_empty() => {
            if capacity.len() != 1 || !capacity.contains_key("storage") {
                let other = capacity.keys().find(|key| *key != "storage").map_or("", String::as_str);
                causes.not_supported("spec.capacity", other, &["storage"]);
            }
            storage::storage(&"spec.capacity[storage]", &capacity.get("storage").cloned().unwrap_or_default(), causes);
        }
        _ => causes.required("spec.capacity", ""),
    }
    volumes::source(spec, Owner { name: meta::name(obj), is_persistent: true }, &"spec", causes);
    let affinity = &spec["nodeAffinity"];
    if !affinity.is_null() {
        match affinity["required"].is_null() {
            true => causes.required("spec.nodeAffinity.required", "must specify required node constraints"),
            false => placement::node_selector(&affinity["required"], &"spec.nodeAffinity.required", causes),
        }
    } else if !spec["local"].is_null() {
        causes.required("spec.nodeAffinity", "Local volume requires node affinity");
    }
    if !spec["csi"].is_null() {
        csi(&spec["csi"], causes);
    }
    let policy = &spec["persistentVolumeReclaimPolicy"];
    causes.one_of("spec.persistentVolumeReclaimPolicy", policy, &["Delete", "Recycle", "Retain"]);
    let directory = text(&spec["hostPath"], "path");
    if !directory.is_empty() && directory.split('/').all(|part| matches!(part, "" | ".")) && policy == "Recycle" {
        let why = "may not be 'recycle' for a hostPath mount of '/'";
        causes.forbidden("spec.persistentVolumeReclaimPolicy", why);
    }
    causes.one_of_if_any("spec.volumeMode", &spec["volumeMode"], &["Block", "Filesystem"]);
    storage::class_name(spec, &"spec", causes);
    if let Some(class) = spec["volumeAttributesClassName"].as_str() {
        if class.is_empty() {
            causes.required("spec.volumeAttributesClassName", "an empty string is disallowed");
        }
        causes.form("spec.volumeAttributesClassName", class, names::dns_subdomain);
        if spec["csi"].is_null() {
            causes.required("spec.csi", "has to be specified when using volumeAttributesClassName");
        }
    }
}

/// Validates a CSI source: its driver, handle and secret references.
fn csi(csi: &Value, causes: &mut Causes) {
    if text(csi, "volumeHandle").is_empty() {
        causes.required("spec.csi.volumeHandle", "");
    }
    // Kubernetes does not validate the reference for staging.
    let is_checked = |field: &str| field.ends_with("SecretRef") && field != "nodeStageSecretRef";
    for (field, of) in entries(csi).iter().filter(|(field, _)| is_checked(field)) {
        let path = format!("spec.csi.{field}");
        causes.required_form(format!("{path}.name"), text(of, "name"), names::dns_subdomain);
        causes.required_form(format!("{path}.namespace"), text(of, "namespace"), names::dns_label);
    }
}

fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    // The secret for volume expansion may be added later.
    let may_come = old["spec"]["csi"]["controllerExpandSecretRef"].is_null();
    let source = |object: &Object| -> Vec<(String, Value)> {
        let mut spec = object["spec"].clone();
        if let Some(csi) = spec.get_mut("csi").and_then(Value::as_object_mut).filter(|_| may_come) {
            csi.remove("controllerExpandSecretRef");
        }
        sources(&spec).into_iter().map(|field| (field.to_owned(), spec[field].clone())).collect()
    };
    let is_switch = crate::volume_data::is_switch(old, new);
    if source(old) != source(new) && !is_switch {
        let why = "spec.persistentvolumesource is immutable after creation";
        causes.forbidden("spec.persistentvolumesource", why);
    }
    causes.immutable("volumeMode", &old["spec"]["volumeMode"], &new["spec"]["volumeMode"]);
    let affinity = &old["spec"]["nodeAffinity"];
    let may_move = is_switch || crate::replication::is_takeover(old, new);
    if !affinity.is_null() && *affinity != new["spec"]["nodeAffinity"] && !may_move {
        let why = "field is immutable, except for updating from beta label to GA";
        causes.invalid("nodeAffinity", &new["spec"]["nodeAffinity"], why);
    }
    if !old["spec"]["volumeAttributesClassName"].is_null() && new["spec"]["volumeAttributesClassName"].is_null() {
        causes.forbidden("spec.volumeAttributesClassName", "update from non-nil value to nil is forbidden");
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let object = row.object;
    let (spec, status) = (&object["spec"], &object["status"]);
    let claim = match &spec["claimRef"] {
        Value::Null => String::new(),
        claim => format!("{}/{}", text_or(&claim["namespace"], ""), text_or(&claim["name"], "")),
    };
    vec![
        row.name(),
        text_or(&spec["capacity"]["storage"], "").into(),
        access_modes(&spec["accessModes"]).into(),
        text_or(&spec["persistentVolumeReclaimPolicy"], "").into(),
        phase(object),
        claim.into(),
        text_or(&spec["storageClassName"], "").into(),
        text_or(&spec["volumeAttributesClassName"], UNSET).into(),
        text_or(&status["reason"], "").into(),
        row.age(),
        text_or(&spec["volumeMode"], UNSET).into(),
    ]
}
