//! Finds signs of a problem that objects of any kind show outside their conditions: an error or a phase in the status,
//! a change that no controller has processed, or a recent warning.
//!
//! Pure. These are conventions, not rules, so they are consulted only when nothing else explains an object.

use jiff::SignedDuration;
use phalanx_api::meta;
use serde_json::Value;

use crate::facts::{Facts, Finding, condition};
use crate::text::{because, list_at, parse_time, str_at};
use crate::{conditions, events, history};

/// How long a warning applies. Operators built with controller-runtime retry at least every 1,000 seconds.
const WARNING_AGE_MAX: SignedDuration = SignedDuration::from_mins(20);

pub fn finding(object: &Value, facts: &Facts) -> Option<Finding> {
    if ["Ready", "Complete"].iter().any(|kind| condition(object, kind).is_some()) {
        return unobserved(object);
    }
    error(object).or_else(|| warning(object, facts)).or_else(|| phase(object)).or_else(|| unobserved(object))
}

/// An error field of the status, such as a VolumeSnapshot's `error` or a VolumeAttachment's `attachError`.
fn error(object: &Value) -> Option<Finding> {
    let is_error = |field: &str| field == "error" || (field.ends_with("Error") && !field.starts_with("last"));
    object["status"].as_object()?.iter().filter(|(field, _)| is_error(field)).find_map(|(field, error)| {
        let why = error.as_str().or_else(|| error["message"].as_str()).filter(|why| !why.is_empty())?;
        Some(Finding::new(because(&format!("Its status.{field} reports a problem"), why)))
    })
}

fn phase(object: &Value) -> Option<Finding> {
    ["phase", "state"].iter().find_map(|field| {
        let value = object["status"][*field].as_str()?;
        let is_bad = ["pending", "failed", "error"].iter().any(|bad| value.eq_ignore_ascii_case(bad));
        (is_bad || conditions::should_hold(value) == Some(false))
            .then(|| Finding::new(because(&format!("Its {field} is {value}"), str_at(object, "/status/message"))))
    })
}

fn unobserved(object: &Value) -> Option<Finding> {
    let (seen, latest) = (object["status"]["observedGeneration"].as_i64()?, meta::generation(object));
    (seen < latest).then(|| {
        Finding::new("Its controller has not processed its latest change yet.")
            .helped_by("if this lasts, check that the controller is running")
            .by([format!("generation {latest}, observedGeneration {seen}")])
    })
}

/// The newest event, if it is a recent warning and the object has not been edited since.
fn warning(object: &Value, facts: &Facts) -> Option<Finding> {
    let last = facts.events_of(object).filter(|event| meta::label(event, history::HISTORY).is_none()).last()?;
    (last["type"] == "Warning" && is_current(last, object, facts)).then(|| {
        let finding = Finding::new(because("Its latest event is a warning", str_at(last, "/message")));
        finding.by([events::describe(last, facts.now)])
    })
}

/// Whether an event is recent, and its object has not been edited since.
pub(crate) fn is_current(event: &Value, object: &Value, facts: &Facts) -> bool {
    let Some(at) = parse_time(&events::last_seen(event)) else { return false };
    let mut edits = list_at(object, "/metadata/managedFields").iter().filter(|edit| edit["subresource"] != "status");
    let is_edited = edits.any(|edit| parse_time(&edit["time"]).is_some_and(|edited| edited > at));
    !is_edited && facts.now.duration_since(at) <= WARNING_AGE_MAX
}
