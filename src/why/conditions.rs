//! Finds the conditions that report an error, on objects of any kind, so that no such object is called healthy.
//!
//! Pure. A condition does not declare whether `True` is good, so the words of its type and reason decide.

use serde_json::Value;

use crate::facts::{Finding, written};
use crate::text::{because, list_at, str_at};

/// Words that name a problem, anywhere in a type or reason.
const BAD: &[&str] = &[
    "Conflicted",
    "Corrupt",
    "Dangling",
    "Deadlock",
    "Degraded",
    "Denied",
    "Err",
    "Error",
    "Errors",
    "Failed",
    "Failing",
    "Failure",
    "Frequent",
    "Invalid",
    "Pressure",
    "Problem",
    "Readonly",
    "Stalled",
    "Unavailable",
    "Unhealthy",
];
/// Last words of the types that should be `True`.
const GOOD: &[&str] = &[
    "Accepted",
    "Available",
    "Established",
    "Healthy",
    "Installed",
    "Programmed",
    "Ready",
    "Reconciled",
    "Refs",
    "Schema",
    "Succeeded",
    "Synced",
    "Valid",
];
const NEGATIONS: &[&str] = &["No", "Non", "Not", "Without"];

/// One finding for each condition that reports an error. Includes the conditions in lists of the status, such as a
/// route's `parents`.
pub fn findings(object: &Value) -> Vec<Finding> {
    // A completed pod is not ready, and need not be.
    if object["kind"] == "Pod" && str_at(object, "/status/phase") == "Succeeded" {
        return Vec::new();
    }
    let status = &object["status"];
    let parts = status.as_object().into_iter().flat_map(|fields| fields.values()).filter_map(Value::as_array).flatten();
    let all = std::iter::once(status).chain(parts).flat_map(|part| list_at(part, "/conditions"));
    // This error stays after its change is reverted. `storage` reports it while it applies.
    all.filter(|condition| condition["type"] != "ModifyVolumeError" && is_error(condition)).map(finding).collect()
}

fn finding(condition: &Value) -> Finding {
    let kind = str_at(condition, "/type");
    let what = match condition["status"] == "False" && should_hold(kind) == Some(true) {
        true => format!("It is not {kind}"),
        false => format!("Its condition {kind} reports a problem"),
    };
    let why = match str_at(condition, "/message") {
        "" => str_at(condition, "/reason"),
        message => message,
    };
    Finding::new(because(&what, why)).by([written(condition)])
}

fn is_error(condition: &Value) -> bool {
    let holds = condition["status"] == "True";
    match should_hold(str_at(condition, "/type")) {
        Some(should) => holds != should,
        None => should_hold(str_at(condition, "/reason")) == Some(false),
    }
}

/// Whether a name in CamelCase describes a good state. `None` if its words do not show that.
fn should_hold(name: &str) -> Option<bool> {
    let starts: Vec<usize> = name.match_indices(|c: char| c.is_ascii_uppercase()).map(|(at, _)| at).collect();
    let ends = starts.iter().copied().skip(1).chain([name.len()]);
    let words: Vec<&str> = starts.iter().zip(ends).map(|(&start, end)| &name[start..end]).collect();
    let has = |known: &[&str]| words.iter().any(|word| known.contains(word));
    match has(BAD) {
        true => Some(has(NEGATIONS)),
        false => GOOD.contains(words.last()?).then(|| !has(NEGATIONS)),
    }
}
