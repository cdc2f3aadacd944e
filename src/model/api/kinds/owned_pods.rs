//! Additional template validation for the controllers that keep pods running: StatefulSet, DaemonSet and
//! ReplicationController.

use serde_json::Value;

use crate::fields::text;
use crate::validate::Causes;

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
