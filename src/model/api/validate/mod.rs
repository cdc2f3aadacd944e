//! Validates objects with Kubernetes' messages, which clients show and sometimes match on.
//!
//! Runs on conformed and defaulted objects, so types are correct and defaults are present. All errors are reported, not
//! only the first.
//!
//! Rules for a single kind are in its file in `kinds/`. The modules here have the shared rules.
//!
//! The reference is `pkg/apis/*/validation` in Kubernetes. What it accepts is accepted here, and what it rejects is
//! rejected with the same field and message. A rule that is newer than an object does not block updates to it: see
//! `Causes::since`.

mod annotations;
mod certificates;
pub(crate) mod conditions;
pub(crate) mod container;
pub(crate) mod data;
mod env;
mod handler;
pub(crate) mod landlock;
pub(crate) mod meta;
pub(crate) mod names;
pub(crate) mod network;
pub(crate) mod placement;
pub(crate) mod pod;
pub(crate) mod pod_status;
pub(crate) mod pod_update;
pub(crate) mod remote;
pub(crate) mod resources;
pub(crate) mod security;
pub(crate) mod storage;
pub(crate) mod volumes;
mod windows;
pub(crate) mod workload;

use std::fmt::Display;

use serde_json::Value;

pub use names::{dns_label, dns_subdomain, label_key, label_value, qualified_name};
pub use resources::is_extended as is_extended_resource;

use super::fields::{items, text};
use super::{Cause, Kind, Object};

/// A field path such as `spec.containers[0]`. Built with `format_args!`, so that it is formatted only on error: each
/// write builds hundreds, and almost none are read.
pub(crate) type Path<'a> = &'a dyn Display;

/// Validates a new object, which must be defaulted and named. Returns no causes if it is valid.
pub fn validate_create(kind: &Kind, obj: &Object) -> Vec<Cause> {
    let mut causes = Causes::default();
    state(kind, obj, &mut causes);
    (kind.rules.validate_create)(obj, &mut causes);
    if let Some(custom) = &kind.custom {
        custom.check(None, obj, &mut causes);
        custom.check_rules(None, obj, &mut causes);
    }
    causes.list
}

/// The checks for every state, except a custom kind's schema, which ratchets by value instead of by message.
fn state(kind: &Kind, obj: &Object, causes: &mut Causes) {
    meta::object(kind, obj, causes);
    (kind.rules.validate)(obj, causes);
}

/// Validates an update through `subresource`, which is empty for the object itself. Both objects must be defaulted.
/// Returns no causes if it is valid.
pub fn validate_update(kind: &Kind, subresource: &str, old: &Object, new: &Object) -> Vec<Cause> {
    validate_update_and_warn(kind, subresource, old, new, &|_| ())
}

/// Like [`validate_update`]. As in Kubernetes, `warn` receives a custom kind's rule violations in unchanged values.
pub fn validate_update_and_warn(
    kind: &Kind,
    subresource: &str,
    old: &Object,
    new: &Object,
    warn: &dyn Fn(String),
) -> Vec<Cause> {
    let mut causes = Causes::default();
    meta::update(old, new, &mut causes);
    if subresource == "status" {
        // Only the status and the metadata can have changed.
        causes.since(old, new, |object, causes| meta::object(kind, object, causes));
        custom_update(kind, old, new, &mut causes, warn);
        (kind.rules.validate_status)(old, new, &mut causes);
        return causes.list;
    }
    causes.since(old, new, |object, causes| state(kind, object, causes));
    let what_may_change = kind.rules.part(subresource).map_or(kind.rules.validate_update, |part| part.validate);
    what_may_change(old, new, &mut causes);
    custom_update(kind, old, new, &mut causes, warn);
    causes.list
}

fn custom_update(kind: &Kind, old: &Object, new: &Object, causes: &mut Causes, warn: &dyn Fn(String)) {
    let Some(custom) = &kind.custom else { return };
    custom.check(Some(old), new, causes);
    for forgiven in custom.check_rules(Some(old), new, causes) {
        warn(format!("{}: {}", forgiven.field, forgiven.message));
    }
}

/// Additional validation for a user's create or update: rejects what only the system may write.
pub fn validate_user(kind: &Kind, old: Option<&Object>, new: &Object) -> Vec<Cause> {
    let mut causes = Causes::default();
    (kind.rules.validate_user)(old, new, &mut causes);
    causes.list
}

/// The errors found so far. Its methods are not inlined, because they have a thousand call sites.
#[derive(Default)]
pub(crate) struct Causes {
    list: Vec<Cause>,
}

impl Causes {
    pub fn into_list(self) -> Vec<Cause> {
        self.list
    }

    pub fn len(&self) -> usize {
        self.list.len()
    }

    /// Whether there is a cause with one of these reasons.
    pub fn has_any(&self, reasons: &[&str]) -> bool {
        self.list.iter().any(|cause| reasons.contains(&cause.reason.as_str()))
    }

    /// Reports only the errors that `check` finds in the new state and not in the old one. So an object that an earlier
    /// release accepted can still be updated and deleted, but not made worse.
    pub fn since(&mut self, old: &Object, new: &Object, check: impl Fn(&Object, &mut Causes)) {
        let mut now = Causes::default();
        check(new, &mut now);
        if now.list.is_empty() {
            return;
        }
        let mut before = Causes::default();
        check(old, &mut before);
        self.list.extend(now.list.into_iter().filter(|cause| !before.list.contains(cause)));
    }

    #[cold]
    #[inline(never)]
    pub fn push(&mut self, reason: &str, field: impl Display, message: String) {
        self.list.push(Cause { reason: reason.to_owned(), message, field: field.to_string() });
    }

    #[cold]
    #[inline(never)]
    pub fn required(&mut self, field: impl Display, why: &str) {
        let message = if why.is_empty() { "Required value".to_owned() } else { format!("Required value: {why}") };
        self.push("FieldValueRequired", field, message);
    }

    #[cold]
    #[inline(never)]
    pub fn invalid(&mut self, field: impl Display, value: &Value, why: &str) {
        // Go prints a missing value this way.
        let shown = if value.is_null() { "\"null\"".to_owned() } else { value.to_string() };
        self.push("FieldValueInvalid", field, format!("Invalid value: {shown}: {why}"));
    }

    /// Checks the format of a string, unless it is empty.
    pub fn form(&mut self, field: impl Display, text: &str, check: fn(&str) -> Result<(), String>) {
        if !text.is_empty()
            && let Err(why) = check(text)
        {
            self.invalid(field, &text.into(), &why);
        }
    }

    /// Checks that a string is present and has the right format.
    pub fn required_form(&mut self, field: impl Display, text: &str, check: fn(&str) -> Result<(), String>) {
        if text.is_empty() { self.required(field, "") } else { self.form(field, text, check) }
    }

    /// Checks that a value is unchanged.
    pub fn immutable(&mut self, field: impl Display, old: &Value, new: &Value) {
        if old != new {
            self.invalid(field, new, "field is immutable");
        }
    }

    #[cold]
    #[inline(never)]
    pub fn forbidden(&mut self, field: impl Display, why: &str) {
        self.push("FieldValueForbidden", field, format!("Forbidden: {why}"));
    }

    #[cold]
    #[inline(never)]
    pub fn duplicate(&mut self, field: impl Display, value: &Value) {
        self.push("FieldValueDuplicate", field, format!("Duplicate value: {value}"));
    }

    #[cold]
    #[inline(never)]
    pub fn not_found(&mut self, field: impl Display, value: &Value) {
        self.push("FieldValueNotFound", field, format!("Not found: {value}"));
    }

    #[cold]
    #[inline(never)]
    pub fn too_long(&mut self, field: impl Display, max: usize) {
        self.push("FieldValueTooLong", field, format!("Too long: may not be more than {max} bytes"));
    }

    pub fn too_many(&mut self, field: impl Display, count: usize, max: usize) {
        if count > max {
            self.push("FieldValueTooMany", field, format!("Too many: {count}: must have at most {max} items"));
        }
    }

    #[cold]
    #[inline(never)]
    pub fn not_supported(&mut self, field: impl Display, value: &str, supported: &[&str]) {
        self.list.push(not_supported(&field.to_string(), value, supported));
    }

    /// Checks that a string is one of `supported`. An empty string counts as missing.
    pub fn one_of(&mut self, field: impl Display, value: &Value, supported: &[&str]) {
        match value.as_str().unwrap_or_default() {
            "" => self.required(field, ""),
            text if supported.contains(&text) => {}
            text => self.not_supported(field, text, supported),
        }
    }

    /// Checks that a string, if present, is one of `supported`.
    pub fn one_of_if_any(&mut self, field: impl Display, value: &Value, supported: &[&str]) {
        if !value.is_null() && !supported.iter().any(|word| value == word) {
            self.not_supported(field, value.as_str().unwrap_or_default(), supported);
        }
    }

    /// Checks that an integer, if present, is within an inclusive range.
    pub fn in_range(&mut self, field: impl Display, value: &Value, least: i64, most: i64) {
        if value.as_i64().is_some_and(|number| !(least..=most).contains(&number)) {
            self.invalid(field, value, &format!("must be between {least} and {most}, inclusive"));
        }
    }

    /// Checks that an integer, if present, is not negative.
    pub fn not_negative(&mut self, field: impl Display, value: &Value) {
        if value.as_i64().is_some_and(|n| n < 0) {
            self.invalid(field, value, "must be greater than or equal to 0");
        }
    }
}

/// The cause for an unsupported value.
pub fn not_supported(field: &str, value: &str, supported: &[&str]) -> Cause {
    let list: Vec<String> = supported.iter().map(|word| format!("{word:?}")).collect();
    Cause {
        reason: "FieldValueNotSupported".to_owned(),
        message: format!("Unsupported value: {value:?}: supported values: {}", list.join(", ")),
        field: field.to_owned(),
    }
}

#[cfg(test)]
pub(crate) mod tests;
