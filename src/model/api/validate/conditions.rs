//! Validates the standard conditions (`metav1.Condition`) in a status.

use std::collections::HashSet;

use serde_json::Value;

use super::{Causes, items, names, text};
use crate::Object;

const REASON_LEN_MAX: usize = 1 << 10;
const MESSAGE_LEN_MAX: usize = 32 << 10;

/// Validates the conditions that are new or changed, so that a stored one cannot block a controller or an eviction.
pub fn update(old: &Object, new: &Object, causes: &mut Causes) {
    let (old, new) = (items(&old["status"]["conditions"]), items(&new["status"]["conditions"]));
    let mut seen = HashSet::new();
    let had_duplicates = old.iter().map(|of| text(of, "type")).collect::<HashSet<_>>().len() < old.len();
    let old: HashSet<&Value> = old.iter().collect();
    for (at, condition) in new.iter().enumerate() {
        let (path, of) = (format!("status.conditions[{at}]"), text(condition, "type"));
        if !seen.insert(of) && !had_duplicates {
            causes.duplicate(format!("{path}.type"), &of.into());
        }
        if old.contains(condition) {
            continue;
        }
        if let Err(why) = names::qualified_name(of) {
            causes.invalid(format!("{path}.type"), &of.into(), &why);
        }
        let status = Value::from(text(condition, "status"));
        causes.one_of_if_any(format!("{path}.status"), &status, &["False", "True", "Unknown"]);
        causes.not_negative(format!("{path}.observedGeneration"), &condition["observedGeneration"]);
        if condition["lastTransitionTime"].is_null() {
            causes.required(format!("{path}.lastTransitionTime"), "");
        }
        causes.required_form(format!("{path}.reason"), text(condition, "reason"), reason);
        for (field, max) in [("reason", REASON_LEN_MAX), ("message", MESSAGE_LEN_MAX)] {
            if text(condition, field).len() > max {
                causes.too_long(format!("{path}.{field}"), max);
            }
        }
    }
}

fn reason(reason: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ',' | ':');
    let has_good_ends = reason.starts_with(|c: char| c.is_ascii_alphabetic()) && !reason.ends_with([',', ':']);
    if has_good_ends && reason.chars().all(is_allowed) {
        return Ok(());
    }
    Err("a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric \
         characters or '_,:', and must end with an alphanumeric character or '_'"
        .to_owned())
}
