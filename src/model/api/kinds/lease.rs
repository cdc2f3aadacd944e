//! Lease: records the holder of a lock and when it expires.

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::text;
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME};
use crate::validate::{Causes, names};

pub static KIND: KindDef = KindDef {
    example: "{spec: {holderIdentity: a}}",
    rules: Rules {
        defaults: |lease| {
            child_mut(lease, "spec");
        },
        validate,
        columns: &[NAME, Column::text("Holder", "LeaseSpec.holderIdentity"), AGE],
        cells: |row| vec![row.name(), text(&row.object["spec"], "holderIdentity").into(), row.age()],
        is_report: true,
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new("coordination.k8s.io", "v1", "Lease", "leases")
};

fn validate(obj: &Object, causes: &mut Causes) {
    let spec = &obj["spec"];
    if spec["leaseDurationSeconds"].as_i64().is_some_and(|n| n <= 0) {
        causes.invalid("spec.leaseDurationSeconds", &spec["leaseDurationSeconds"], "must be greater than 0");
    }
    causes.not_negative("spec.leaseTransitions", &spec["leaseTransitions"]);
    if let Some(strategy) = spec["strategy"].as_str() {
        match strategy.contains('/') {
            true => causes.form("spec.strategy.strategy", strategy, names::qualified_name),
            false if strategy == "OldestEmulationVersion" => {}
            false => causes.not_supported("spec.strategy.strategy", strategy, &["OldestEmulationVersion"]),
        }
    }
    if !text(spec, "preferredHolder").is_empty() && text(spec, "strategy").is_empty() {
        causes.forbidden("spec.preferredHolder", "may only be specified if `strategy` is defined");
    }
}
