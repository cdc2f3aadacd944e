//! PodDisruptionBudget: limits the voluntary disruptions of an application's pods.

use serde_json::Value;

use super::{Access, KindDef, Rules};
use crate::Object;
use crate::fields::absent;
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME, Row, number};
use crate::validate::{Causes, conditions, meta, names, workload};

pub static KIND: KindDef = KindDef {
    short_names: &["pdb"],
    has_status: true,
    has_generation: true,
    access: Access::Write,
    example: "{spec: {minAvailable: 1, selector: {matchLabels: {a: b}}}}",
    rules: Rules {
        name: names::path_segment,
        defaults: |budget| {
            child_mut(budget, "spec");
            let status = child_mut(budget, "status");
            COUNTS.iter().for_each(|field| absent(status, field, 0));
        },
        validate,
        validate_status: |old, new, causes| {
            conditions::update(old, new, causes);
            COUNTS.iter().for_each(|field| causes.not_negative(format!("status.{field}"), &new["status"][*field]));
        },
        columns: &[
            NAME,
            Column::text("Min Available", "The minimum number of pods that must be available."),
            Column::text("Max Unavailable", "The maximum number of pods that may be unavailable."),
            Column::of(
                "integer",
                "Allowed Disruptions",
                "Calculated number of pods that may be disrupted at this time.",
            )
            .of_status(),
            AGE,
        ],
        cells,
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new("policy", "v1", "PodDisruptionBudget", "poddisruptionbudgets")
};

const COUNTS: [&str; 4] = ["currentHealthy", "desiredHealthy", "disruptionsAllowed", "expectedPods"];

fn validate(budget: &Object, causes: &mut Causes) {
    let spec = &budget["spec"];
    if !spec["minAvailable"].is_null() && !spec["maxUnavailable"].is_null() {
        causes.invalid("spec", spec, "minAvailable and maxUnavailable cannot be both set");
    }
    for field in ["minAvailable", "maxUnavailable"] {
        let (value, path) = (&spec[field], format!("spec.{field}"));
        if workload::amount(value, &path, causes).is_some_and(|amount| value.is_string() && amount > 100) {
            causes.invalid(path, value, "must not be greater than 100%");
        }
    }
    meta::label_selector(&spec["selector"], &"spec.selector", causes);
    let policies = ["AlwaysAllow", "IfHealthyBudget"];
    causes.one_of_if_any("spec.unhealthyPodEvictionPolicy", &spec["unhealthyPodEvictionPolicy"], &policies);
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let spec = &row.object["spec"];
    let amount = |field: &str| match &spec[field] {
        Value::Null => "N/A".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    vec![
        row.name(),
        amount("minAvailable").into(),
        amount("maxUnavailable").into(),
        number(&row.object["status"]["disruptionsAllowed"]).into(),
        row.age(),
    ]
}
