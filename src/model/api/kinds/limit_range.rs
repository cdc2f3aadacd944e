//! LimitRange: resource bounds and defaults for each pod, container or claim in a namespace. [`crate::limits`] applies
//! them.

use std::collections::{BTreeSet, HashSet};

use serde_json::{Map, Value};

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::{absent, each, entries, items, text};
use crate::meta::{self, child_mut};
use crate::quantity::Quantity;
use crate::table::{CREATED_AT, NAME};
use crate::validate::{Causes, qualified_name, resources};

pub static KIND: KindDef = KindDef {
    short_names: &["limits"],
    example: "{spec: {limits: [{type: PersistentVolumeClaim, max: {storage: 10Gi}}]}}",
    rules: Rules {
        defaults: |range| each(child_mut(range, "spec"), "limits").for_each(of_containers),
        prepare_create: |range, _| name_by_uid(range),
        validate,
        columns: &[NAME, CREATED_AT],
        cells: |row| vec![row.name(), row.created()],
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "LimitRange", "limitranges")
};

/// As in Kubernetes, this is the only kind that needs neither a name nor a prefix.
fn name_by_uid(range: &mut Object) {
    if meta::name(range).is_empty() {
        let uid = meta::uid(range).to_owned();
        meta::set_text(range, "name", &uid);
    }
}

/// The default limit defaults to the maximum. The default request defaults to the default limit, or else the minimum.
fn of_containers(limit: &mut Map<String, Value>) {
    if limit.get("type").is_none_or(|of| of != "Container") {
        return;
    }
    for (from, to) in [("max", "default"), ("default", "defaultRequest"), ("min", "defaultRequest")] {
        let amounts = limit.get(from).map(|amounts| entries(amounts).clone()).unwrap_or_default();
        if amounts.is_empty() {
            continue;
        }
        absent(limit, to, Map::new());
        let own = limit.get_mut(to).and_then(Value::as_object_mut);
        if let Some(own) = own {
            amounts.into_iter().for_each(|(name, amount)| absent(own, &name, amount));
        }
    }
}

fn validate(range: &Object, causes: &mut Causes) {
    let mut seen = HashSet::new();
    for (at, limit) in items(&range["spec"]["limits"]).iter().enumerate() {
        let (path, of) = (format!("spec.limits[{at}]"), text(limit, "type"));
        if of.is_empty() {
            causes.required(format!("{path}.type"), "");
        } else if !of.contains('/') && !matches!(of, "Pod" | "Container" | "PersistentVolumeClaim") {
            causes.invalid(format!("{path}.type"), &of.into(), "must be a standard limit type or fully qualified");
        } else {
            causes.form(format!("{path}.type"), of, qualified_name);
        }
        if !seen.insert(of) {
            causes.duplicate(format!("{path}.type"), &of.into());
        }
        let mut names = BTreeSet::new();
        for list in ["min", "max", "default", "defaultRequest", "maxLimitRequestRatio"] {
            let amounts = entries(&limit[list]);
            if of == "Pod" && list.starts_with("default") {
                if !amounts.is_empty() {
                    causes.forbidden(format!("{path}.{list}"), "may not be specified when `type` is 'Pod'");
                }
                continue;
            }
            for name in amounts.keys() {
                let path = format!("{path}.{list}[{name}]");
                if matches!(of, "Container" | "Pod") {
                    resources::name_of(resources::Of::Container, name, &path, causes);
                } else if let Err(why) = qualified_name(name) {
                    causes.invalid(&path, &name.as_str().into(), &why);
                }
                names.insert(name.as_str());
            }
        }
        if of == "PersistentVolumeClaim" && limit["min"]["storage"].is_null() && limit["max"]["storage"].is_null() {
            let why = "either minimum or maximum storage value is required, but neither was provided";
            causes.required(format!("{path}.limits"), why);
        }
        names.into_iter().for_each(|name| order(limit, name, &path, causes));
    }
}

/// Checks that the minimum, default request, default limit and maximum are in order.
fn order(limit: &Value, name: &str, path: &str, causes: &mut Causes) {
    let amount = |list: &str| Quantity::from_value(&limit[list][name]).ok();
    let words = |list: &str| match list {
        "min" => "min",
        "max" => "max",
        "default" => "default",
        _ => "default request",
    };
    for (less, more, at) in [
        ("min", "max", "min"),
        ("min", "defaultRequest", "defaultRequest"),
        ("defaultRequest", "max", "defaultRequest"),
        ("defaultRequest", "default", "defaultRequest"),
        ("min", "default", "default"),
        ("default", "max", "default"),
    ] {
        if let (Some(small), Some(great)) = (amount(less), amount(more))
            && small > great
        {
            let end = if less == "defaultRequest" && more == "default" { "default limit" } else { words(more) };
            let why = format!("{} value {small} is greater than {end} value {great}", words(less));
            causes.invalid(format!("{path}.{at}[{name}]"), &limit[at][name], &why);
        }
    }
    let Some(ratio) = amount("maxLimitRequestRatio") else { return };
    let at = format!("{path}.maxLimitRequestRatio[{name}]");
    if ratio < Quantity::from_whole(1) {
        causes.invalid(&at, &limit["maxLimitRequestRatio"][name], &format!("ratio {ratio} is less than 1"));
    }
    if let (Some(least), Some(most)) = (amount("min"), amount("max"))
        && !least.is_zero()
    {
        let possible = most.milli() as f64 / least.milli() as f64;
        if ratio.milli() as f64 / 1000.0 > possible {
            let why = format!("ratio {ratio} is greater than max/min = {possible:.6}");
            causes.invalid(at, &limit["maxLimitRequestRatio"][name], &why);
        }
    }
}
