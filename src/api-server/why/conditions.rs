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
    "Succeeded",
    "Synced",
    "Valid",
];
/// Last words of types that should be `True` unless a bad word describes them, as in `InvalidSchema`.
const NOUNS: &[&str] = &["Refs", "Schema"];
/// Words before `Available` that make it an offer, as in `UpdateAvailable`.
const OFFERS: &[&str] = &["Update", "Updates", "Upgrade", "Upgrades", "Version"];
/// Conditions that can look like an error without being one. Other modules report them while they apply.
const JUDGED: &[&str] = &["ModifyVolumeError", crate::node::INGRESS_READY, crate::rollback::ROLLED_BACK];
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
    all.filter(|condition| !JUDGED.contains(&str_at(condition, "/type")) && is_error(condition)).map(finding).collect()
}

fn finding(condition: &Value) -> Finding {
    let kind = str_at(condition, "/type");
    let what = match str_at(condition, "/status") {
        "False" if should_hold(kind) == Some(true) => format!("It is not {kind}"),
        "Unknown" => format!("Its condition {kind} is Unknown"),
        _ => format!("Its condition {kind} reports a problem"),
    };
    let why = match str_at(condition, "/message") {
        "" => str_at(condition, "/reason"),
        message => message,
    };
    Finding::new(because(&what, why)).by([written(condition)])
}

fn is_error(condition: &Value) -> bool {
    // Some kinds, such as Argo CD's, list only the conditions that hold, without a status.
    let holds = condition["status"] == "True" || condition["status"].is_null();
    match should_hold(str_at(condition, "/type")) {
        Some(should) => holds != should,
        None => should_hold(str_at(condition, "/reason")) == Some(false),
    }
}

/// Whether a name in CamelCase describes a good state. `None` if its words do not show that.
pub fn should_hold(name: &str) -> Option<bool> {
    let starts: Vec<usize> = name.match_indices(|c: char| c.is_ascii_uppercase()).map(|(at, _)| at).collect();
    let ends = starts.iter().copied().skip(1).chain([name.len()]);
    let words: Vec<&str> = starts.iter().zip(ends).map(|(&start, end)| &name[start..end]).collect();
    let has = |known: &[&str]| words.iter().any(|word| known.contains(word));
    match words.as_slice() {
        [.., offer, "Available"] if OFFERS.contains(offer) => None,
        // The words before it are its subject, as in `FailureDomainsReady`.
        [.., last] if GOOD.contains(last) && !name.starts_with("Failed") => Some(!has(NEGATIONS)),
        _ if has(BAD) => Some(has(NEGATIONS)),
        [.., last] if NOUNS.contains(last) => Some(!has(NEGATIONS)),
        _ => None,
    }
}
