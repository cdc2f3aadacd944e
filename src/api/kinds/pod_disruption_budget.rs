//! PodDisruptionBudget: limits the voluntary disruptions of an application's pods.

use std::collections::HashSet;

use serde_json::Value;

use super::{Access, KindDef, Rules};
use crate::Object;
use crate::fields::{absent, items, text};
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME, Row, number};
use crate::validate::{Causes, meta, names, workload};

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
            conditions(items(&old["status"]["conditions"]), items(&new["status"]["conditions"]), causes);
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

const REASON_LEN_MAX: usize = 1 << 10;
const MESSAGE_LEN_MAX: usize = 32 << 10;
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

/// Validates the conditions that are new or changed, so that a stored one cannot block the controller or an eviction.
fn conditions(old: &[Value], new: &[Value], causes: &mut Causes) {
    let mut seen = HashSet::new();
    let had_duplicates = old.iter().map(|of| text(of, "type")).collect::<HashSet<_>>().len() < old.len();
    let old: HashSet<&Value> = old.iter().collect();
    for (at, condition) in new.iter().enumerate() {
        let (path, of) = (format!("status.conditions[{at}]"), text(condition, "type"));
        if !seen.insert(of) && !had_duplicates {
            causes.duplicate(format!("{path}.type"), &of.into());
        }
        if old.contains(condition) {
            continue;
        }
        if let Err(why) = names::qualified_name(of) {
            causes.invalid(format!("{path}.type"), &of.into(), &why);
        }
        let status = Value::from(text(condition, "status"));
        causes.one_of_if_any(format!("{path}.status"), &status, &["False", "True", "Unknown"]);
        causes.not_negative(format!("{path}.observedGeneration"), &condition["observedGeneration"]);
        if condition["lastTransitionTime"].is_null() {
            causes.required(format!("{path}.lastTransitionTime"), "");
        }
        causes.required_form(format!("{path}.reason"), text(condition, "reason"), reason);
        for (field, max) in [("reason", REASON_LEN_MAX), ("message", MESSAGE_LEN_MAX)] {
            if text(condition, field).len() > max {
                causes.too_long(format!("{path}.{field}"), max);
            }
        }
    }
}

fn reason(reason: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ',' | ':');
    let has_good_ends = reason.starts_with(|c: char| c.is_ascii_alphabetic()) && !reason.ends_with([',', ':']);
    if has_good_ends && reason.chars().all(is_allowed) {
        return Ok(());
    }
    Err("a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric \
         characters or '_,:', and must end with an alphanumeric character or '_'"
        .to_owned())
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
