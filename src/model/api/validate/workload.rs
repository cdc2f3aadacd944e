//! Validation shared by workloads: the selector, the template that it must match, and replica counts.

use serde_json::{Value, json};

use super::{Causes, meta, pod};
use crate::fields::{entries, items, text};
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
    if selector.is_null() {
        causes.required("spec.selector", "");
    }
    not_empty(selector, "deployment", causes);
    if !selector_of(spec, causes) {
        causes.invalid("spec.selector", selector, "invalid label selector");
    }
    let template = &spec["template"];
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

/// Checks that a selector, if present, does not select all pods. `of` names the kind.
pub fn not_empty(selector: &Value, of: &str, causes: &mut Causes) {
    if !selector.is_null()
        && entries(&selector["matchLabels"]).is_empty()
        && items(&selector["matchExpressions"]).is_empty()
    {
        causes.invalid("spec.selector", selector, &format!("empty selector is invalid for {of}"));
    }
}

/// Validates a spec's selector, and checks that it matches the template's labels. Returns false for a malformed
/// selector, which is not compared with them.
pub fn selector_of(spec: &Value, causes: &mut Causes) -> bool {
    let before = causes.len();
    meta::label_selector(&spec["selector"], &"spec.selector", causes);
    if causes.len() > before {
        return false;
    }
    let labels = spec["template"]["metadata"]["labels"].as_object();
    if !LabelSelector::from_object(&spec["selector"]).is_ok_and(|selector| selector.matches(labels)) {
        mismatch(&spec["template"], causes);
    }
    true
}

pub fn mismatch(template: &Value, causes: &mut Causes) {
    let labels = &template["metadata"]["labels"];
    let shown = if labels.is_null() { json!({}) } else { labels.clone() };
    causes.invalid("spec.template.metadata.labels", &shown, "`selector` does not match template `labels`");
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
