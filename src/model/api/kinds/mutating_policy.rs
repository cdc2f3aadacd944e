//! MutatingAdmissionPolicy: CEL expressions that mutate objects on admission.

use super::{KindDef, Rules, admission_rules, validating_policy};
use crate::Object;
use crate::fields::{absent, items, text};
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME};
use crate::validate::Causes;

pub static KIND: KindDef = KindDef {
    categories: &["api-extensions"],
    namespaced: false,
    has_generation: true,
    example: "{spec: {matchConstraints: {resourceRules: [{apiGroups: [example.org], apiVersions: [v1], \
              resources: [nothing], operations: [CREATE]}]}, mutations: [{patchType: ApplyConfiguration, \
              applyConfiguration: {expression: 'Object{}'}}], reinvocationPolicy: Never}}",
    rules: Rules {
        defaults: |policy| {
            let spec = child_mut(policy, "spec");
            absent(spec, "failurePolicy", "Fail");
            admission_rules::default_match(spec, "matchConstraints");
        },
        validate,
        columns: &[
            NAME,
            Column::of(
                "integer",
                "Mutations",
                "Mutation indicates the number of mutations rules defined in this configuration",
            ),
            Column::text("ParamKind", "ParamKind specifies the kind of resources used to parameterize this policy"),
            AGE,
        ],
        cells: |row| validating_policy::cells(row, "mutations"),
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new("admissionregistration.k8s.io", "v1", "MutatingAdmissionPolicy", "mutatingadmissionpolicies")
};

/// DELETE is excluded, because there is no object to mutate.
const OPERATIONS: [&str; 4] = ["*", "CONNECT", "CREATE", "UPDATE"];
/// Each patch type, and the field that holds its expression.
const PATCHES: [(&str, &str); 2] = [("ApplyConfiguration", "applyConfiguration"), ("JSONPatch", "jsonPatch")];

fn validate(policy: &Object, causes: &mut Causes) {
    let spec = &policy["spec"];
    admission_rules::policy(spec, causes);
    for rule in items(&spec["matchConstraints"]["resourceRules"]) {
        for operation in items(&rule["operations"]).iter().filter_map(|word| word.as_str()) {
            if !OPERATIONS.contains(&operation) {
                causes.not_supported("spec.matchConstraints.resourceRules.operations", operation, &OPERATIONS);
            }
        }
    }
    let mutations = items(&spec["mutations"]);
    if mutations.is_empty() {
        causes.required("spec.mutations", "mutations must contain at least one item");
    }
    for (at, mutation) in mutations.iter().enumerate() {
        let (path, of) = (format!("spec.mutations[{at}]"), text(mutation, "patchType"));
        if !PATCHES.iter().any(|(kind, _)| *kind == of) {
            causes.one_of(format!("{path}.patchType"), &mutation["patchType"], &PATCHES.map(|(kind, _)| kind));
            continue;
        }
        for (kind, field) in PATCHES {
            let field_path = format!("{path}.{field}");
            match (kind == of, &mutation[field]) {
                (true, patch) if patch.is_null() => {
                    causes.required(field_path, &format!("must be specified when patchType is {of}"));
                }
                (true, patch) if text(patch, "expression").trim().is_empty() => {
                    causes.required(format!("{field_path}.expression"), "expression is not specified");
                }
                (false, patch) if !patch.is_null() => {
                    let why = format!("must not be specified when patchType is {of}");
                    causes.invalid(field_path, &format!("{{{field}}}").into(), &why);
                }
                _ => {}
            }
        }
    }
    causes.one_of("spec.reinvocationPolicy", &spec["reinvocationPolicy"], &admission_rules::REINVOCATION_POLICIES);
    crate::policy::check(policy, causes);
}
