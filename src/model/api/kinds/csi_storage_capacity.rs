//! CSIStorageCapacity: a driver's available capacity for a StorageClass in one topology segment.

use super::{KindDef, Rules};
use crate::Object;
use crate::quantity::Quantity;
use crate::table::{CREATED_AT, NAME};
use crate::validate::{Causes, dns_subdomain, meta};

pub static KIND: KindDef = KindDef {
    example: "{storageClassName: a}",
    rules: Rules {
        validate,
        validate_update: |old: &Object, new: &Object, causes: &mut Causes| {
            for field in ["nodeTopology", "storageClassName"] {
                causes.immutable(field, &old[field], &new[field]);
            }
        },
        columns: &[NAME, CREATED_AT],
        cells: |row| vec![row.name(), row.created()],
        is_report: true,
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new("storage.k8s.io", "v1", "CSIStorageCapacity", "csistoragecapacities")
};

fn validate(capacity: &Object, causes: &mut Causes) {
    meta::label_selector(&capacity["nodeTopology"], &"nodeTopology", causes);
    let class = &capacity["storageClassName"];
    if let Err(why) = dns_subdomain(class.as_str().unwrap_or_default()) {
        causes.invalid("storageClassName", class, &why);
    }
    if Quantity::from_value(&capacity["capacity"]).is_ok_and(|amount| amount.is_negative()) {
        causes.invalid("capacity", &capacity["capacity"], "must be greater than or equal to 0");
    }
}
