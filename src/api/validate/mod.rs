//! Whether an object follows the rules of its kind, in Kubernetes' words: clients show them, and some match on them.
//!
//! Run on conformed and defaulted objects, so types are right and defaults are there. All problems are reported, not only
//! the first.
//!
//! What one kind alone demands is in its file in `kinds/`; the modules here are rules that several have in common.
//!
//! Kubernetes' own rules are in `pkg/apis/*/validation`: what it takes is taken here, and what it refuses is refused with the same field and the
//! same words. A rule that comes later than an object does not hold the object up: see [`Causes::since`].

mod annotations;
mod certificates;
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

/// Where a value stands, such as `spec.containers[0]`. Made by `format_args!`, so that it becomes a text only where something is wrong there: each
/// write asks for hundreds of them, and nearly none is read.
pub(crate) type Path<'a> = &'a dyn Display;

/// Why this object may not be created; empty if it may. Run on a defaulted object that has its name.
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

/// What must hold in every state, beside the schema of a custom kind: that one forgives by value, not by message.
fn state(kind: &Kind, obj: &Object, causes: &mut Causes) {
    meta::object(kind, obj, causes);
    (kind.rules.validate)(obj, causes);
}

/// Why this update through `subresource` (empty: the object itself) is not allowed; empty if it is. Run on defaulted objects.
pub fn validate_update(kind: &Kind, subresource: &str, old: &Object, new: &Object) -> Vec<Cause> {
    validate_update_and_warn(kind, subresource, old, new, &|_| ())
}

/// As [`validate_update`]. `warn` is told which rules of a custom kind are broken where nothing has changed, as Kubernetes does it.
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
        // All but the status and the metadata is as it was.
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

/// What of a write, to a new object or to `old`, is not for users, beside all that is for nobody.
pub fn validate_user(kind: &Kind, old: Option<&Object>, new: &Object) -> Vec<Cause> {
    let mut causes = Causes::default();
    (kind.rules.validate_user)(old, new, &mut causes);
    causes.list
}

/// The problems found so far. There are a thousand places that may find one, so what notes it is called there, and not a part of each.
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

    /// What `check` has against the new state and had not against the old one. So an object that an earlier version of the program took can
    /// still be changed, and finished, but not be made worse.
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
        // As Go prints what is not there.
        let shown = if value.is_null() { "\"null\"".to_owned() } else { value.to_string() };
        self.push("FieldValueInvalid", field, format!("Invalid value: {shown}: {why}"));
    }

    /// A text that must have a form, unless it is empty.
    pub fn form(&mut self, field: impl Display, text: &str, check: fn(&str) -> Result<(), String>) {
        if !text.is_empty()
            && let Err(why) = check(text)
        {
            self.invalid(field, &text.into(), &why);
        }
    }

    /// A text that must be there, and have a form.
    pub fn required_form(&mut self, field: impl Display, text: &str, check: fn(&str) -> Result<(), String>) {
        if text.is_empty() { self.required(field, "") } else { self.form(field, text, check) }
    }

    /// A value that stays what it was.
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

    /// A text that must be one of `supported`; an empty one is a missing one.
    pub fn one_of(&mut self, field: impl Display, value: &Value, supported: &[&str]) {
        match value.as_str().unwrap_or_default() {
            "" => self.required(field, ""),
            text if supported.contains(&text) => {}
            text => self.not_supported(field, text, supported),
        }
    }

    /// A text that must be one of `supported`, if there is one.
    pub fn one_of_if_any(&mut self, field: impl Display, value: &Value, supported: &[&str]) {
        if !value.is_null() && !supported.iter().any(|word| value == word) {
            self.not_supported(field, value.as_str().unwrap_or_default(), supported);
        }
    }

    /// A whole number that must lie between two others; nothing is fine.
    pub fn in_range(&mut self, field: impl Display, value: &Value, least: i64, most: i64) {
        if value.as_i64().is_some_and(|number| !(least..=most).contains(&number)) {
            self.invalid(field, value, &format!("must be between {least} and {most}, inclusive"));
        }
    }

    /// A whole number that must not be negative; nothing is fine.
    pub fn not_negative(&mut self, field: impl Display, value: &Value) {
        if value.as_i64().is_some_and(|n| n < 0) {
            self.invalid(field, value, "must be greater than or equal to 0");
        }
    }
}

/// A value that is none of those allowed.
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
