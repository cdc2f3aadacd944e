//! ResourceClaim: a request for devices, and their allocation.

use super::{Access, KindDef, Rules, device_claims};
use crate::Object;
use crate::fields::{items, text};
use crate::meta::{self, child_mut};
use crate::table::{AGE, Column, NAME};
use crate::validate::Causes;

pub static KIND: KindDef = KindDef {
    has_status: true,
    access: Access::Write,
    example: "{spec: {devices: {requests: [{name: r, exactly: {deviceClassName: example.org}}]}}}",
    rules: Rules {
        defaults: |claim| {
            device_claims::defaults(child_mut(claim, "spec"));
            child_mut(claim, "status");
        },
        validate: |claim, causes| device_claims::validate(&claim["spec"], "spec", causes),
        validate_update: |old: &Object, new: &Object, causes: &mut Causes| {
            causes.immutable("spec", &old["spec"], &new["spec"]);
        },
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

fn validate_status(old: &Object, new: &Object, causes: &mut Causes) {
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
