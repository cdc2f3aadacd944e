//! PersistentVolumeClaim: a request for storage.

use serde_json::Value;

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::{absent, entries, replace, text, text_or};
use crate::lifecycle::{PVC_PROTECTION, protect};
use crate::meta::{annotation, child_mut};
use crate::quantity::Quantity;
use crate::table::{AGE, Column, NAME, Row, UNSET, access_modes, phase};
use crate::validate::{Causes, names, storage};

pub static KIND: KindDef = KindDef {
    short_names: &["pvc"],
    has_status: true,
    example: "{spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}",
    rules: Rules {
        defaults: |claim| {
            absent(child_mut(claim, "spec"), "volumeMode", "Filesystem");
            absent(child_mut(claim, "status"), "phase", "Pending");
        },
        prepare_create: |claim, _| {
            protect(claim, PVC_PROTECTION);
            mirror_source(&mut claim["spec"]);
        },
        prepare_update: |old, new| {
            let Some(spec) = new.get_mut("spec") else { return };
            if old["spec"]["dataSource"].is_null() {
                drop_unknown_source(spec);
            }
            mirror_source(spec);
        },
        validate: |claim, causes| {
            storage::claim(&claim["spec"], &"spec", causes);
            crate::volume_data::validate(claim, causes);
        },
        validate_update,
        validate_status: |old, new, causes| {
            sizes(&new["status"], causes);
            causes.since(old, new, allocated_names);
        },
        columns: &[
            NAME,
            Column::text("Status", "PersistentVolumeClaimStatus.phase").of_status(),
            Column::text("Volume", "PersistentVolumeClaimSpec.volumeName"),
            Column::text("Capacity", "PersistentVolumeClaimStatus.capacity").of_status(),
            Column::text("Access Modes", "PersistentVolumeClaimStatus.accessModes").of_status(),
            Column::text("StorageClass", "StorageClass of the pvc"),
            Column::text("VolumeAttributesClass", "VolumeAttributesClass of the pvc"),
            AGE,
            Column::text("VolumeMode", "PersistentVolumeClaimSpec.volumeMode").wide(),
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "PersistentVolumeClaim", "persistentvolumeclaims")
};

/// The annotation that named the class before the field existed.
const CLASS: &str = "volume.beta.kubernetes.io/storage-class";
/// The states of a volume expansion.
const GROWTH: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizePending",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
];

/// Drops a `dataSource` that is neither a claim nor a snapshot, so that the manifest of a claim that was stored without
/// it can still be applied. A new claim keeps it, unlike in Kubernetes, or it would get an empty volume.
fn drop_unknown_source(spec: &mut Value) {
    let source = &spec["dataSource"];
    let is_known = matches!(
        (text(source, "apiGroup"), text(source, "kind")),
        ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
    );
    if !is_known && spec["dataSourceRef"].is_null() {
        replace(spec, "dataSource", Value::Null);
    }
}

/// Fills in `dataSource` or `dataSourceRef` from the other, because provisioners and populators read only one of them.
fn mirror_source(spec: &mut Value) {
    let (source, mut reference) = (spec["dataSource"].clone(), spec["dataSourceRef"].clone());
    if reference.is_null() {
        replace(spec, "dataSourceRef", source);
    } else if source.is_null() && text(&reference, "namespace").is_empty() {
        replace(&mut reference, "namespace", Value::Null);
        replace(spec, "dataSource", reference);
    }
}

/// Checks that each allocated resource is `storage`, or has a third party's prefix.
fn allocated_names(claim: &Object, causes: &mut Causes) {
    for list in ["allocatedResources", "allocatedResourceStatuses"] {
        for name in entries(&claim["status"][list]).keys() {
            if let Err(why) = names::qualified_name(name) {
                causes.invalid(format!("status.{list}"), &name.as_str().into(), &why);
            } else if name != "storage" && (!name.contains('/') || name.contains("kubernetes.io/")) {
                causes.not_supported(format!("status.{list}"), name, &["storage"]);
            }
        }
    }
}

fn sizes(status: &Value, causes: &mut Causes) {
    for list in ["capacity", "allocatedResources"] {
        for (name, value) in entries(&status[list]) {
            let amount = Quantity::from_value(value).unwrap_or(Quantity::ZERO);
            if amount.is_negative() {
                let why = "must be a valid resource quantity";
                causes.invalid(format!("status.{list}[{name}]"), &amount.value().into(), why);
            }
        }
    }
    for (name, state) in entries(&status["allocatedResourceStatuses"]) {
        if !GROWTH.iter().any(|known| state == known) {
            causes.not_supported("status.allocatedResourceStatus", name, &GROWTH);
        }
    }
}

/// A claim's volume and class can be set only once. After that, only the requests of a bound claim may grow.
fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    let (mut before, mut after) = (old["spec"].clone(), new["spec"].clone());
    // Earlier versions stored only the field that the user wrote.
    mirror_source(&mut before);
    mirror_source(&mut after);
    for field in ["volumeName", "storageClassName"] {
        if before[field].is_null()
            && let (Some(before), Some(value)) = (before.as_object_mut(), after.get(field))
            // Quotas have counted the claim for the class in its annotation.
            && (field == "volumeName" || annotation(old, CLASS).is_none_or(|class| value == class))
        {
            before.insert(field.to_owned(), value.clone());
        }
    }
    let bound = old["status"]["phase"] == "Bound";
    for side in [&mut before, &mut after] {
        let Some(spec) = side.as_object_mut() else { continue };
        if bound {
            spec.remove("volumeAttributesClassName");
            spec.get_mut("resources").and_then(Value::as_object_mut).map(|resources| resources.remove("requests"));
        }
        spec.retain(|_, value| !value.is_null());
    }
    if before != after {
        causes.forbidden(
            "spec",
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims",
        );
    }
    let (was, is) = (annotation(old, CLASS), annotation(new, CLASS));
    let now_a_field = is.is_none() && was.is_some() && new["spec"]["storageClassName"].as_str() == was;
    if was != is && !now_a_field {
        causes.invalid(format!("metadata.annotations.{CLASS}"), &is.unwrap_or_default().into(), "field is immutable");
    }
    let amount = |value: &Value| Quantity::from_value(value).unwrap_or(Quantity::ZERO);
    let request = |object: &Object| amount(&object["spec"]["resources"]["requests"]["storage"]);
    // A request may be lowered after a failed expansion, but must stay above the current capacity.
    if request(new) < request(old) && request(new) <= amount(&old["status"]["capacity"]["storage"]) {
        causes.forbidden("spec.resources.requests.storage", "field can not be less than status.capacity");
    }
    causes.immutable("volumeMode", &old["spec"]["volumeMode"], &new["spec"]["volumeMode"]);
    // An applied attributes class cannot be unset, but a change that never took effect can be reverted.
    let [was, class] = [old, new].map(|claim| &claim["spec"]["volumeAttributesClassName"]);
    if was == class || old["status"]["currentVolumeAttributesClassName"].is_null() {
        return;
    }
    let to = match class.as_str() {
        None => "nil",
        Some("") => "empty string",
        Some(_) => return,
    };
    let why = format!("update to {to} is forbidden when status.currentVolumeAttributesClassName is not nil");
    causes.forbidden("spec.volumeAttributesClassName", &why);
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let object = row.object;
    let (spec, status) = (&object["spec"], &object["status"]);
    let volume = text_or(&spec["volumeName"], "");
    let (capacity, modes) = match volume {
        "" => ("", String::new()),
        _ => (text_or(&status["capacity"]["storage"], ""), access_modes(&status["accessModes"])),
    };
    vec![
        row.name(),
        phase(object),
        volume.into(),
        capacity.into(),
        modes.into(),
        text_or(&spec["storageClassName"], "").into(),
        text_or(&spec["volumeAttributesClassName"], UNSET).into(),
        row.age(),
        text_or(&spec["volumeMode"], UNSET).into(),
    ]
}
