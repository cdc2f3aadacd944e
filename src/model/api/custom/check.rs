//! Validates a value against its schema, with the messages of Kubernetes' validator (`pkg/validation` of kube-openapi).

use std::collections::HashMap;

use serde_json::Value;

use super::formats::Check;
use super::rules;
use super::schema::{Additional, Bounds, Checks, ListKind, Schema, Type};
use crate::fields::items;
use crate::json::{At, join};
use crate::validate::Causes;

/// What Go prints for a field that the validator cannot name.
const NO_FIELD: &str = "<nil>";

impl Schema {
    /// Validates `value` at `path`, which is empty for the whole object. `old` is its previous value.
    pub(crate) fn check(&self, path: &str, value: &Value, old: Option<&Value>, causes: &mut Causes) {
        add(causes, self.outcome(&At::Field(&At::Root, path), value, old).causes);
    }

    fn outcome(&self, path: &At<'_>, value: &Value, old: Option<&Value>) -> Outcome {
        if old == Some(value) {
            // Validation ratcheting: a schema that has become stricter blocks only changes to this value.
            return Outcome::default();
        }
        let mut found = Outcome::default();
        found.ty(self, path, value);
        let Some(checks) = self.checks.as_deref() else {
            found.inside(self, path, value, old);
            return found;
        };
        if value.is_null() {
            found.values(checks, path, value);
            return found;
        }
        found.combined(checks, path, value);
        match value {
            Value::String(text) => found.text(self, checks, path, text),
            Value::Number(_) => found.number(checks, path, value),
            Value::Array(list) => found.count(checks.items, path, list.len(), "items"),
            _ => {}
        }
        found.values(checks, path, value);
        if let Value::Object(map) = value {
            found.count(checks.properties, path, map.len(), "properties");
        }
        found.inside(self, path, value, old);
        if let Value::Object(map) = value {
            for name in checks.required.iter().filter(|name| !map.contains_key(*name)) {
                found.causes.required(At::Field(path, name), "");
            }
        }
        found
    }
}

fn add(causes: &mut Causes, more: Causes) {
    more.into_list().into_iter().for_each(|cause| causes.push(&cause.reason, cause.field, cause.message));
}

/// The errors, and a score of what matched. If no alternative schema matches, the closest one is reported.
#[derive(Default)]
struct Outcome {
    causes: Causes,
    right: usize,
}

impl Outcome {
    fn is_good(&self) -> bool {
        self.causes.len() == 0
    }

    fn take(&mut self, other: Outcome) {
        add(&mut self.causes, other.causes);
        self.right += other.right;
    }

    fn wrong_type(&mut self, path: &At<'_>, wanted: &str, found: &str) {
        let message = format!("Invalid value: {found:?}: {path} in body must be of type {wanted}: {found:?}");
        self.causes.push("FieldValueTypeInvalid", named(&path.path()), message);
    }

    fn wrong(&mut self, path: &At<'_>, value: &Value, why: &str) {
        self.causes.invalid(named(&path.path()), value, &format!("{path} in body {why}"));
    }

    fn ty(&mut self, schema: &Schema, path: &At<'_>, value: &Value) {
        let whole =
            |value: &Value| value.is_i64() || value.is_u64() || value.as_f64().is_some_and(|n| n.fract() == 0.0);
        let (wanted, fits) = match schema.ty {
            Type::Any => return,
            _ if value.is_null() && schema.nullable => return,
            Type::Object => ("object", value.is_object()),
            Type::Array => ("array", value.is_array()),
            Type::String => ("string", value.is_string()),
            Type::Integer => ("integer", whole(value)),
            Type::Number => ("number", value.is_number()),
            Type::Boolean => ("boolean", value.is_boolean()),
            Type::IntOrString => ("integer,string", value.is_string() || whole(value)),
        };
        if fits {
            self.right += 1;
            return;
        }
        let found = match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(number) if number.is_f64() => "number",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        self.wrong_type(path, wanted, found);
    }

    fn text(&mut self, schema: &Schema, checks: &Checks, path: &At<'_>, text: &str) {
        let length = text.chars().count() as u64;
        if let Some(max) = checks.length.max.filter(|max| length > *max) {
            return self.causes.too_long(named(&path.path()), usize::try_from(max).unwrap_or(usize::MAX));
        }
        if let Some(min) = checks.length.min.filter(|min| length < *min) {
            return self.wrong(path, &text.into(), &format!("should be at least {min} chars long"));
        }
        if let Some(pattern) = checks.pattern.as_ref().filter(|pattern| !pattern.matches(text)) {
            return self.wrong(path, &text.into(), &format!("should match '{}'", pattern.text));
        }
        if let (Type::Any | Type::String, Some(format)) = (schema.ty, &checks.format)
            && let Check::Text(fits) = format.check
            && !fits(text)
        {
            let message = format!("Invalid value: {text:?}: {path} in body must be of type {}: {text:?}", format.name);
            return self.causes.push("FieldValueTypeInvalid", named(&path.path()), message);
        }
        self.right += 1;
    }

    fn number(&mut self, checks: &Checks, path: &At<'_>, value: &Value) {
        let before = self.causes.len();
        if let Some(format) = &checks.format
            && matches!(format.check, Check::Int32)
            && value.as_i64().is_none_or(|number| i32::try_from(number).is_err())
        {
            let why = format!("Invalid value: \"\": Checked value must be of type integer with format int32 in {path}");
            self.causes.push("FieldValueInvalid", NO_FIELD, why);
        }
        let number = value.as_f64().unwrap_or_default();
        if let Some(factor) = checks.multiple_of.filter(|factor| *factor > 0.0) {
            let times = if factor < 1.0 { 1.0 / factor * number } else { number / factor };
            if (times - times.round()).abs() > 1e-9 {
                self.wrong(path, value, &format!("should be a multiple of {factor}"));
            }
        }
        if let Some((min, excluded)) = &checks.minimum {
            let order = compare(value, min);
            if order.is_lt() || (*excluded && order.is_eq()) {
                let than = if *excluded { "greater than" } else { "greater than or equal to" };
                self.wrong(path, value, &format!("should be {than} {}", plain(min)));
            }
        }
        if let Some((max, excluded)) = &checks.maximum {
            let order = compare(value, max);
            if order.is_gt() || (*excluded && order.is_eq()) {
                let than = if *excluded { "less than" } else { "less than or equal to" };
                self.wrong(path, value, &format!("should be {than} {}", plain(max)));
            }
        }
        self.right += usize::from(self.causes.len() == before);
    }

    fn count(&mut self, bounds: Bounds, path: &At<'_>, count: usize, what: &str) {
        if let Some(min) = bounds.min.filter(|min| (count as u64) < *min) {
            self.wrong(path, &count.into(), &format!("should have at least {min} {what}"));
        }
        if let Some(max) = bounds.max.and_then(|max| usize::try_from(max).ok()).filter(|max| count > *max) {
            self.causes.too_many(named(&path.path()), count, max);
        }
    }

    fn values(&mut self, checks: &Checks, path: &At<'_>, value: &Value) {
        let same = |allowed: &Value| {
            allowed == value || (allowed.is_number() && value.is_number() && compare(allowed, value).is_eq())
        };
        if checks.values.is_empty() || checks.values.iter().any(same) {
            return;
        }
        let word = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let allowed: Vec<String> = checks.values.iter().map(|value| format!("{:?}", word(value))).collect();
        let message = format!("Unsupported value: {value}: supported values: {}", allowed.join(", "));
        self.causes.push("FieldValueNotSupported", named(&path.path()), message);
    }

    /// Checks `anyOf`, `oneOf`, `allOf` and `not`. Ratcheting applies to the combination, not within each alternative.
    fn combined(&mut self, checks: &Checks, path: &At<'_>, value: &Value) {
        let add_cause = |causes: &mut Causes, why: &str| {
            causes.invalid(NO_FIELD, &"".into(), &format!("{:?} must {why}", path.path()))
        };
        if !checks.any_of.is_empty() {
            let (good, best) = choose(&checks.any_of, path, value);
            if good == 0 {
                add_cause(&mut self.causes, "validate at least one schema (anyOf)");
            }
            self.take(best);
        }
        if !checks.one_of.is_empty() {
            let (good, best) = choose(&checks.one_of, path, value);
            if good != 1 {
                let found =
                    if good == 0 { "Found none valid".to_owned() } else { format!("Found {good} valid alternatives") };
                add_cause(&mut self.causes, &format!("validate one and only one schema (oneOf). {found}"));
            }
            self.take(best);
        }
        let mut good = 0;
        for schema in &checks.all_of {
            let outcome = schema.outcome(path, value, None);
            good += usize::from(outcome.is_good());
            self.take(outcome);
        }
        if good != checks.all_of.len() {
            let none = if good == 0 { ". None validated" } else { "" };
            add_cause(&mut self.causes, &format!("validate all the schemas (allOf){none}"));
        }
        if checks.not.as_ref().is_some_and(|schema| schema.outcome(path, value, None).is_good()) {
            add_cause(&mut self.causes, "not validate the schema (not)");
        }
    }

    /// Validates the items and fields of a value.
    fn inside(&mut self, schema: &Schema, path: &At<'_>, value: &Value, old: Option<&Value>) {
        match value {
            Value::Array(list) => {
                let Some(each) = &schema.items else { return };
                let before = old.map_or(&[][..], items);
                let keyed: HashMap<String, &Value> = match &schema.list {
                    ListKind::Map(keys) => before.iter().map(|item| (rules::key(keys, item), item)).collect(),
                    ListKind::Atomic | ListKind::Set => HashMap::new(),
                };
                for (at, value) in list.iter().enumerate() {
                    let old = match &schema.list {
                        ListKind::Map(keys) if !keyed.is_empty() => keyed.get(&rules::key(keys, value)).copied(),
                        // Other items have no identity, so all of them are checked once the list changes.
                        ListKind::Map(_) | ListKind::Atomic | ListKind::Set => None,
                    };
                    self.take(each.outcome(&At::Item(path, at), value, old));
                }
            }
            Value::Object(map) => {
                for (name, value) in map {
                    let old = old.and_then(|old| old.get(name));
                    match (schema.properties.get(name), &schema.additional) {
                        (Some(field), _) => self.take(field.outcome(&At::Field(path, name), value, old)),
                        (None, Additional::Each(each)) => self.take(each.outcome(&At::Field(path, name), value, old)),
                        (None, Additional::Nothing) => {
                            let why = format!("{path}.{name} in body is a forbidden property");
                            self.causes.invalid(named(&path.path()), &name.as_str().into(), &why);
                        }
                        (None, Additional::Unsaid | Additional::Anything) => {}
                    }
                }
            }
            _ => {}
        }
    }
}

/// The number of schemas that a value matches, and the outcome of a matching one or else of the closest.
fn choose(schemas: &[Schema], path: &At<'_>, value: &Value) -> (usize, Outcome) {
    let mut good = 0;
    let mut best: Option<Outcome> = None;
    for schema in schemas {
        let outcome = schema.outcome(path, value, None);
        let better = match &best {
            None => true,
            Some(best) => !best.is_good() && (outcome.is_good() || outcome.right > best.right),
        };
        good += usize::from(outcome.is_good());
        if better {
            best = Some(outcome);
        }
    }
    (good, best.unwrap_or_default())
}

/// The path of a field, or Go's placeholder for the whole object.
pub(super) fn named(path: &str) -> &str {
    if path.is_empty() { NO_FIELD } else { path }
}

/// Compares numbers: exactly for integers, otherwise as floats.
fn compare(a: &Value, b: &Value) -> std::cmp::Ordering {
    match (a.as_i64(), b.as_i64()) {
        (Some(a), Some(b)) => a.cmp(&b),
        _ => a.as_f64().unwrap_or_default().total_cmp(&b.as_f64().unwrap_or_default()),
    }
}

/// A number as Go prints it: `1`, not `1.0`.
fn plain(number: &Value) -> String {
    match number.as_f64() {
        Some(value) if number.is_f64() && value.fract() == 0.0 && value.abs() < 1e21 => format!("{value:.0}"),
        _ => number.to_string(),
    }
}

/// Reports duplicate items in set and map lists (`pkg/apiserver/schema/listtype`). `path` is empty for the whole
/// object.
pub(super) fn duplicates(schema: &Schema, path: &str, value: &Value, causes: &mut Causes) {
    match value {
        Value::Object(map) => {
            for (name, value) in map.iter().filter(|(_, value)| value.is_object() || value.is_array()) {
                if let Some(field) = schema.properties.get(name) {
                    duplicates(field, &join(path, name), value, causes);
                } else if let Additional::Each(each) = &schema.additional {
                    duplicates(each, &format!("{path}[{name}]"), value, causes);
                }
            }
        }
        Value::Array(list) => {
            let key = |value: &Value| match &schema.list {
                ListKind::Map(keys) => {
                    let own = keys.iter().filter_map(|key| Some((key.clone(), value.get(key)?.clone())));
                    Value::Object(own.collect())
                }
                _ => value.clone(),
            };
            if let (ListKind::Map(_), Some((at, other))) =
                (&schema.list, list.iter().enumerate().find(|(_, value)| !value.is_object() && !value.is_null()))
            {
                let why = "must be an object for an array of list-type map";
                return causes.invalid(format!("{path}[{at}]"), other, why);
            }
            if schema.list != ListKind::Atomic && list.len() > 1 {
                let mut seen = HashMap::new();
                for (at, value) in list.iter().enumerate() {
                    let key = key(value);
                    let times = seen.entry(key.to_string()).or_insert(0);
                    *times += 1;
                    if *times == 2 {
                        causes.duplicate(format!("{path}[{at}]"), &key);
                    }
                }
            }
            let Some(each) = &schema.items else { return };
            for (at, value) in list.iter().enumerate().filter(|(_, value)| value.is_object() || value.is_array()) {
                duplicates(each, &format!("{path}[{at}]"), value, causes);
            }
        }
        _ => {}
    }
}
