//! Explains a workload that looks healthy only because its latest release was rolled back automatically.
//!
//! Pure. The finding ends when somebody applies a template again.

use phalanx_api::meta;
use phalanx_api::release::{Change, Stamp};
use serde_json::Value;

use crate::events;
use crate::facts::{Facts, Finding, Role, condition};
use crate::text::{because, list_at, parse_time, str_at};

/// The condition of such a Deployment. Other workloads have only an event in their history.
pub const ROLLED_BACK: &str = "RolledBack";

pub fn finding(object: &Value, facts: &Facts) -> Option<Finding> {
    match Stamp::of(object).map(|stamp| stamp.change) {
        Some(Change::Returned(report) | Change::Stayed(report)) => {
            let finding = Finding::new(because("The project's latest release was rolled back", &report));
            return Some(Finding {
                role: Role::SharedCause,
                ..finding.helped_by("correct the release, and apply it again")
            });
        }
        Some(Change::Replaced) | None => {}
        Some(_) => return None,
    }

    let message = own_rollback(object, &facts.past, &facts.pods)?;
    let finding = Finding::new(because("Its latest release was rolled back", message));
    Some(finding.helped_by("correct the release, and apply it again"))
}

/// Why a workload's controller has rolled it back, unless a template was applied since. `events` are oldest first.
pub fn own_rollback<'a>(object: &'a Value, events: &'a [Value], pods: &[Value]) -> Option<&'a str> {
    let reason = format!("{}Rollback", meta::kind(object));
    let is_it = |event: &&Value| event["reason"] == reason && event["involvedObject"]["uid"] == meta::uid(object);
    let event = events.iter().rfind(is_it);

    let message = match meta::kind(object) {
        "Deployment" => str_at(condition(object, ROLLED_BACK)?, "/message"),
        _ => str_at(event?, "/message"),
    };
    let mut revisions = pods.iter().filter_map(|pod| meta::label(pod, "controller-revision-hash"));
    let is_superseded = revisions.any(|revision| !message.contains(revision))
        || event.is_some_and(|event| event["message"] == message && is_applied_after(object, event));

    (!is_superseded).then_some(message)
}

fn is_applied_after(object: &Value, event: &Value) -> bool {
    let at = parse_time(&events::last_seen(event));
    let mut edits = list_at(object, "/metadata/managedFields").iter();
    edits.any(|edit| edit["fieldsV1"]["f:spec"]["f:template"].is_object() && parse_time(&edit["time"]) > at)
}
