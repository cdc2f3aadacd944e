//! MutatingAdmissionPolicyBinding: sets a policy's scope and parameters.

use super::{KindDef, Rules, admission_rules, validating_policy_binding};
use crate::meta::child_mut;

pub static KIND: KindDef = KindDef {
    categories: &["api-extensions"],
    namespaced: false,
    has_generation: true,
    example: "{spec: {policyName: a}}",
    rules: Rules {
        defaults: |binding| admission_rules::default_match(child_mut(binding, "spec"), "matchResources"),
        validate: |binding, causes| admission_rules::binding(&binding["spec"], causes),
        columns: &validating_policy_binding::COLUMNS,
        cells: validating_policy_binding::cells,
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new(
        "admissionregistration.k8s.io",
        "v1",
        "MutatingAdmissionPolicyBinding",
        "mutatingadmissionpolicybindings",
    )
};
