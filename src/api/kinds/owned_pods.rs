//! Additional template validation for the controllers that keep pods running: StatefulSet, DaemonSet and
//! ReplicationController.

use serde_json::{Value, json};

use crate::LabelSelector;
use crate::fields::text;
use crate::validate::{Causes, meta};

/// Checks that a `metav1.LabelSelector` is not empty and matches the template's labels.
pub(super) fn selector(spec: &Value, of: &str, causes: &mut Causes) {
    let selector = &spec["selector"];
    if !selector.is_null() {
        meta::label_selector(selector, &"spec.selector", causes);
        let empty = |field: &str| selector[field].as_object().is_none_or(serde_json::Map::is_empty);
        if empty("matchLabels") && selector["matchExpressions"].as_array().is_none_or(Vec::is_empty) {
            causes.invalid("spec.selector", selector, &format!("empty selector is invalid for {of}"));
            return;
        }
    }
    let labels = spec["template"]["metadata"]["labels"].as_object();
    match LabelSelector::from_object(selector) {
        Ok(selector) if selector.matches(labels) => {}
        // The invalid part has been reported.
        Err(_) if !selector.is_null() => {}
        _ => mismatch(&spec["template"], causes),
    }
}

pub(super) fn mismatch(template: &Value, causes: &mut Causes) {
    let labels = &template["metadata"]["labels"];
    let shown = if labels.is_null() { json!({}) } else { labels.clone() };
    causes.invalid("spec.template.metadata.labels", &shown, "`selector` does not match template `labels`");
}

/// Pods that are kept running must always restart and may not have a deadline.
pub(super) fn run_always(template: &Value, of: &str, causes: &mut Causes) {
    let spec = &template["spec"];
    let policy = text(spec, "restartPolicy");
    if matches!(policy, "OnFailure" | "Never") {
        causes.not_supported("spec.template.spec.restartPolicy", policy, &["Always"]);
    }
    if !spec["activeDeadlineSeconds"].is_null() {
        let why = format!("activeDeadlineSeconds in {of} is not Supported");
        causes.forbidden("spec.template.spec.activeDeadlineSeconds", &why);
    }
}

/// Checks that `collisionCount` never decreases.
pub(super) fn collisions(old: &Value, new: &Value, causes: &mut Causes) {
    let count = |object: &Value| object["status"]["collisionCount"].as_i64();
    if count(new) < count(old) {
        causes.invalid("status.collisionCount", &count(new).unwrap_or(0).into(), "cannot be decremented");
    }
}
