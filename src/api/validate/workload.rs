//! Validation shared by workloads: the selector, the template that it must match, and replica counts.

use serde_json::{Value, json};

use super::{Causes, meta, pod};
use crate::fields::text;
use crate::{LabelSelector, Object};

pub fn selector_update(old: &Object, new: &Object, causes: &mut Causes) {
    causes.immutable("spec.selector", &old["spec"]["selector"], &new["spec"]["selector"]);
}

pub fn selector_and_template(spec: &Value, causes: &mut Causes) {
    let replicas = &spec["replicas"];
    causes.not_negative("spec.replicas", replicas);
    // Controllers count in 32 bits. Decoding enforces that range, and this check covers writes that bypass decoding.
    causes.in_range("spec.replicas", &replicas.as_i64().unwrap_or(0).max(0).into(), 0, i32::MAX.into());
    let selector = &spec["selector"];
    let empty = |field: &str| selector[field].as_object().is_none_or(|m| m.is_empty());
    let no_expressions = selector["matchExpressions"].as_array().is_none_or(|list| list.is_empty());
    if selector.is_null() {
        causes.required("spec.selector", "");
    } else {
        meta::label_selector(selector, &"spec.selector", causes);
        if empty("matchLabels") && no_expressions {
            causes.invalid("spec.selector", selector, "empty selector is invalid for deployment");
        }
    }
    let template = &spec["template"];
    let labels = template["metadata"]["labels"].as_object();
    match LabelSelector::from_object(selector) {
        Ok(selector) if selector.matches(labels) => {}
        Err(_) if !selector.is_null() => causes.invalid("spec.selector", selector, "invalid label selector"),
        _ => {
            let shown = labels.map_or(json!({}), |labels| Value::Object(labels.clone()));
            causes.invalid("spec.template.metadata.labels", &shown, "`selector` does not match template `labels`");
        }
    }
    pod::template(template, &"spec.template", causes);
    let policy = text(&template["spec"], "restartPolicy");
    if matches!(policy, "OnFailure" | "Never") {
        causes.not_supported("spec.template.spec.restartPolicy", policy, &["Always"]);
    }
    if !template["spec"]["activeDeadlineSeconds"].is_null() {
        causes.forbidden(
            "spec.template.spec.activeDeadlineSeconds",
            "activeDeadlineSeconds in ReplicaSet is not Supported",
        );
    }
}

/// Validates a pod count or a percentage, and returns its number.
pub fn amount(value: &Value, path: &str, causes: &mut Causes) -> Option<i64> {
    if let Some(number) = value.as_i64() {
        causes.not_negative(path, value);
        return Some(number);
    }
    let word = value.as_str()?;
    let digits =
        word.strip_suffix('%').filter(|digits| !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit()));
    if digits.is_none() {
        causes.invalid(path, value, "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')");
    }
    // Saturate a number that is too large.
    digits.map(|digits| digits.parse().unwrap_or(i64::MAX))
}

/// Validates the pod counts in a status: none is negative, and each pair in `at_most` is in order.
pub fn counts(new: &Object, fields: &[&str], at_most: &[(&str, &str)], causes: &mut Causes) {
    let status = &new["status"];
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    for field in ["observedGeneration", "replicas", "terminatingReplicas", "collisionCount"].iter().chain(fields) {
        causes.not_negative(format!("status.{field}"), &status[*field]);
    }
    for (less, more) in at_most.iter().filter(|(less, more)| count(less) > count(more)) {
        let shown = if *more == "replicas" { "status.replicas" } else { more };
        causes.invalid(format!("status.{less}"), &count(less).into(), &format!("cannot be greater than {shown}"));
    }
}
