//! ValidatingAdmissionPolicyBinding: sets a policy's scope, parameters and actions.

use std::collections::HashSet;

use serde_json::Value;

use super::{KindDef, Rules, admission_rules};
use crate::Object;
use crate::fields::{items, text};
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME, Row, UNSET};
use crate::validate::Causes;

pub static KIND: KindDef = KindDef {
    categories: &["api-extensions"],
    namespaced: false,
    has_generation: true,
    example: "{spec: {policyName: a, validationActions: [Deny]}}",
    rules: Rules {
        defaults: |binding| admission_rules::default_match(child_mut(binding, "spec"), "matchResources"),
        validate: |binding, causes| {
            admission_rules::binding(&binding["spec"], causes);
            actions(binding, causes);
        },
        columns: &COLUMNS,
        cells,
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new(
        "admissionregistration.k8s.io",
        "v1",
        "ValidatingAdmissionPolicyBinding",
        "validatingadmissionpolicybindings",
    )
};

pub(super) const COLUMNS: [Column; 4] = [
    NAME,
    Column::text("PolicyName", "PolicyName indicates the policy definition which the policy binding binded to"),
    Column::text("ParamRef", "ParamRef indicates the param resource which sets the configuration param"),
    AGE,
];
const ACTIONS: [&str; 3] = ["Audit", "Deny", "Warn"];

fn actions(binding: &Object, causes: &mut Causes) {
    let (value, path) = (&binding["spec"]["validationActions"], "spec.validationActions");
    let mut seen = HashSet::new();
    for (at, action) in items(value).iter().enumerate() {
        let word = action.as_str().unwrap_or_default();
        if !ACTIONS.contains(&word) {
            causes.not_supported(format!("{path}[{at}]"), word, &ACTIONS);
        }
        if !seen.insert(word) {
            causes.duplicate(format!("{path}[{at}]"), action);
        }
    }
    if seen.contains("Deny") && seen.contains("Warn") {
        causes.invalid(path, value, "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)");
    }
    if seen.is_empty() {
        causes.required(path, "at least one validation action is required");
    }
}

pub(super) fn cells(row: &Row<'_>) -> Vec<Value> {
    let spec = &row.object["spec"];
    let reference = &spec["paramRef"];
    let parameters = match (text(reference, "namespace"), text(reference, "name")) {
        _ if reference.is_null() => UNSET.to_owned(),
        ("", "") => "*/*".to_owned(),
        ("", name) => format!("*/{name}"),
        (namespace, "") => format!("{namespace}/*"),
        (namespace, name) => format!("{namespace}/{name}"),
    };
    vec![row.name(), text(spec, "policyName").into(), parameters.into(), row.age()]
}
