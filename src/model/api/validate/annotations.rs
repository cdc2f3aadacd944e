//! Validates the well-known annotations of pods and pod templates.

use serde_json::Value;

use super::{Causes, Path, landlock, security, text};
use crate::fields::entries;
use crate::meta::{DELETION_COST, EXCLUSIVE, MIRROR};

/// Validates the annotations at `path` of a pod or template with this `spec`.
pub fn of_pod(annotations: &Value, spec: &Value, path: Path<'_>, causes: &mut Causes) {
    let node = text(spec, "nodeName");
    if let Some(value) = annotations.get(MIRROR).filter(|_| node.is_empty()) {
        causes.invalid(
            format_args!("{path}[{MIRROR}]"),
            value,
            "must set spec.nodeName if mirror pod annotation is set",
        );
    }
    if let Some(cost) = annotations.get(DELETION_COST) {
        let digits = cost.as_str().unwrap_or_default();
        // The number must round-trip, as in Go, so `+1` and `01` are invalid.
        if digits.parse::<i32>().ok().is_none_or(|number| number.to_string() != digits) {
            causes.invalid(format_args!("{path}[{DELETION_COST}]"), cost, "must be a 32bit integer");
        }
    }
    security::annotations(annotations, spec, path, causes);
}

/// Validates an update of a pod's annotations.
pub fn update(old: &Value, new: &Value, causes: &mut Causes) {
    let path = "metadata.annotations";
    let (before, after) = (entries(&old["metadata"]["annotations"]), entries(&new["metadata"]["annotations"]));
    if before == after {
        return;
    }
    let kind = |key: &str| match key {
        MIRROR => Some("mirror pod annotation"),
        // Fencing is fixed once a pod is on a node.
        EXCLUSIVE if !text(&old["spec"], "nodeName").is_empty() => {
            Some("the fencing of a scheduled pod; recreate the pod")
        }
        _ if key.starts_with(security::APP_ARMOR_OF) => Some("AppArmor annotations"),
        _ => None,
    };
    for (key, value) in before.iter().filter(|(key, value)| after.get(*key) != Some(value)) {
        let _ = value;
        if let Some(what) = kind(key) {
            causes.forbidden(format_args!("{path}[{key}]"), &format!("may not remove or update {what}"));
        }
    }
    for key in after.keys().filter(|key| !before.contains_key(*key)) {
        if let Some(what) = kind(key) {
            causes.forbidden(format_args!("{path}[{key}]"), &format!("may not add {what}"));
        }
    }
    landlock::update(old, new, causes);
}
