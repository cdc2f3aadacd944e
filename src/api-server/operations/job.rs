//! Runs a CronJob by hand. Pure.

use serde_json::{Value, json};

use crate::text;

/// Builds a Job from a CronJob's template.
pub fn of_cron_job(cron_job: &Value, name: &str) -> Value {
    let template = &cron_job["spec"]["jobTemplate"];
    let mut job =
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": template["spec"]});
    if template["metadata"]["labels"].is_object() {
        job["metadata"]["labels"] = template["metadata"]["labels"].clone();
    }
    let annotations = template["metadata"]["annotations"].clone();
    job["metadata"]["annotations"] = if annotations.is_object() { annotations } else { json!({}) };
    job["metadata"]["annotations"]["cronjob.kubernetes.io/instantiate"] = "manual".into();
    job["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "batch/v1", "kind": "CronJob", "name": text::name(cron_job),
        "uid": cron_job["metadata"]["uid"], "controller": true,
    }]);
    job
}
