//! ValidatingAdmissionPolicy: CEL expressions that validate objects on admission.

use std::collections::HashSet;

use serde_json::Value;

use super::{KindDef, Rules, admission_rules};
use crate::Object;
use crate::fields::{absent, items, text, text_or};
use crate::meta::{self, child_mut};
use crate::table::{AGE, Column, NAME, Row, UNSET};
use crate::validate::{Causes, conditions, qualified_name};

pub static KIND: KindDef = KindDef {
    categories: &["api-extensions"],
    namespaced: false,
    has_status: true,
    has_generation: true,
    example: "{spec: {matchConstraints: {resourceRules: [{apiGroups: [example.org], apiVersions: [v1], \
              resources: [nothing], operations: [CREATE]}]}, validations: [{expression: 'true'}]}}",
    rules: Rules {
        defaults: |policy| {
            let spec = child_mut(policy, "spec");
            absent(spec, "failurePolicy", "Fail");
            admission_rules::default_match(spec, "matchConstraints");
            child_mut(policy, "status");
        },
        validate,
        validate_status: |old, new, causes| {
            conditions::update(old, new, causes);
            causes.since(old, new, type_warnings);
        },
        columns: &[
            NAME,
            Column::of(
                "integer",
                "Validations",
                "Validations indicates the number of validation rules defined in this configuration",
            ),
            Column::text("ParamKind", "ParamKind specifies the kind of resources used to parameterize this policy"),
            AGE,
        ],
        cells: |row| self::cells(row, "validations"),
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new("admissionregistration.k8s.io", "v1", "ValidatingAdmissionPolicy", "validatingadmissionpolicies")
};

const AUDIT_ANNOTATIONS_MAX: usize = 20;
const VALUE_EXPRESSION_LEN_MAX: usize = 5 << 10;
const REASONS: [&str; 3] = ["Forbidden", "Invalid", "RequestEntityTooLarge"];

/// The cells for the number of rules and the parameter kind.
pub(super) fn cells(row: &Row<'_>, list: &str) -> Vec<Value> {
    let spec = &row.object["spec"];
    let parameters = match &spec["paramKind"] {
        Value::Null => UNSET.to_owned(),
        kind => format!("{}/{}", text_or(&kind["apiVersion"], ""), text_or(&kind["kind"], "")),
    };
    vec![row.name(), items(&spec[list]).len().into(), parameters.into(), row.age()]
}

fn validate(policy: &Object, causes: &mut Causes) {
    let spec = &policy["spec"];
    admission_rules::policy(spec, causes);
    let (validations, annotations) = (items(&spec["validations"]), items(&spec["auditAnnotations"]));
    if validations.is_empty() && annotations.is_empty() {
        for field in ["validations", "auditAnnotations"] {
            let why = "validations or auditAnnotations must contain at least one item";
            causes.required(format!("spec.{field}"), why);
        }
    }
    for (at, validation) in validations.iter().enumerate() {
        let path = format!("spec.validations[{at}]");
        let (message, expression) = (text(validation, "message"), text(validation, "messageExpression"));
        if text(validation, "expression").trim().is_empty() {
            causes.required(format!("{path}.expression"), "expression is not specified");
        }
        if !expression.is_empty() && expression.trim().is_empty() {
            let why = "must be non-empty if specified";
            causes.invalid(format!("{path}.messageExpression"), &expression.into(), why);
        }
        if !message.is_empty() && message.trim().is_empty() {
            causes.invalid(format!("{path}.message"), &message.into(), "message must be non-empty if specified");
        } else if message.trim().contains(['\n', '\r']) {
            causes.invalid(format!("{path}.message"), &message.into(), "message must not contain line breaks");
        }
        causes.one_of_if_any(format!("{path}.reason"), &validation["reason"], &REASONS);
    }
    if annotations.len() > AUDIT_ANNOTATIONS_MAX {
        let why = format!("must not have more than {AUDIT_ANNOTATIONS_MAX} auditAnnotations");
        causes.invalid("spec.auditAnnotations", &spec["auditAnnotations"], &why);
    }
    let mut seen = HashSet::new();
    for (at, annotation) in annotations.iter().enumerate() {
        let (path, key) = (format!("spec.auditAnnotations[{at}]"), text(annotation, "key"));
        let full = format!("{}/{key}", meta::name(policy));
        if let Err(why) = qualified_name(&full) {
            causes.invalid(format!("{path}.key"), &full.as_str().into(), &why);
        }
        let expression = text(annotation, "valueExpression").trim();
        if expression.is_empty() {
            causes.required(format!("{path}.valueExpression"), "valueExpression is not specified");
        } else if expression.len() > VALUE_EXPRESSION_LEN_MAX {
            let why = format!("must not exceed {VALUE_EXPRESSION_LEN_MAX} bytes in length");
            causes.required(format!("{path}.valueExpression"), &why);
        }
        if !seen.insert(key) {
            causes.duplicate(format!("{path}.key"), &key.into());
        }
    }
    crate::policy::check(policy, causes);
}

fn type_warnings(policy: &Object, causes: &mut Causes) {
    for (at, warning) in items(&policy["status"]["typeChecking"]["expressionWarnings"]).iter().enumerate() {
        for field in ["fieldRef", "warning"].into_iter().filter(|field| text(warning, field).trim().is_empty()) {
            causes.required(format_args!("status.typeChecking.expressionWarnings[{at}].{field}"), "");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::validate::tests::{problems, problems_of_status};

    #[test]
    fn the_status_and_an_empty_reason_are_validated() {
        let mut policy = crate::yaml::value(KIND.example).unwrap();
        policy["apiVersion"] = "admissionregistration.k8s.io/v1".into();
        policy["kind"] = KIND.kind.into();
        policy["metadata"] = json!({"name": "p"});
        let condition = json!({"type": "A", "status": "True", "lastTransitionTime": "2026-01-02T03:04:05Z"});
        let status = json!({"conditions": [condition], "typeChecking": {"expressionWarnings": [{"warning": "w"}]}});
        assert_eq!(
            problems_of_status(policy.clone(), |policy| policy["status"] = status),
            [
                "status.conditions[0].reason: Required value",
                "status.typeChecking.expressionWarnings[0].fieldRef: Required value"
            ]
        );
        policy["spec"]["validations"][0]["reason"] = "".into();
        let found = problems(policy);
        assert!(found.len() == 1 && found[0].starts_with("spec.validations[0].reason: Unsupported"), "{found:?}");
    }
}
