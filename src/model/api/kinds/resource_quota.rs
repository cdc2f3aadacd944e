//! ResourceQuota: limits a namespace's total resource usage.

use serde_json::Value;

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::{entries, items, text};
use crate::meta::child_mut;
use crate::quantity::Quantity;
use crate::table::{AGE, Column, NAME, Row};
use crate::validate::{Causes, qualified_name, resources};

pub static KIND: KindDef = KindDef {
    short_names: &["quota"],
    has_status: true,
    example: "{spec: {hard: {services.loadbalancers: '1'}}}",
    rules: Rules {
        defaults: |quota| {
            child_mut(quota, "spec");
            child_mut(quota, "status");
        },
        validate,
        validate_update,
        validate_status: |_, new, causes| {
            for list in ["hard", "used"] {
                amounts(&new["status"][list], &format!("status.{list}"), causes);
            }
        },
        columns: &[
            NAME,
            Column::text("Request", "Request represents a minimum amount of cpu/memory that a container may consume.")
                .of_status(),
            Column::text(
                "Limit",
                "Limits control the maximum amount of cpu/memory that a container may use independent of contention on the node.",
            )
            .of_status(),
            AGE,
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "ResourceQuota", "resourcequotas")
};

/// The pod resources that a quota can track.
const COMPUTE: [&str; 6] = ["cpu", "memory", "limits.cpu", "limits.memory", "requests.cpu", "requests.memory"];
/// The other standard resources that a quota can track.
const COUNTED: [&str; 13] = [
    "ephemeral-storage",
    "limits.ephemeral-storage",
    "requests.ephemeral-storage",
    "requests.storage",
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "persistentvolumeclaims",
    "configmaps",
    "services.nodeports",
    "services.loadbalancers",
];
/// The quota scopes. The two scopes of a pair are mutually exclusive.
const SCOPES: [&str; 7] = [
    "BestEffort",
    "NotBestEffort",
    "Terminating",
    "NotTerminating",
    "PriorityClass",
    "CrossNamespacePodAffinity",
    "VolumeAttributesClass",
];

fn is_standard(name: &str) -> bool {
    let huge = name.strip_prefix("requests.").unwrap_or(name).starts_with("hugepages-");
    huge || COMPUTE.contains(&name) || COUNTED.contains(&name)
}

fn amounts(list: &Value, path: &str, causes: &mut Causes) {
    for (name, value) in entries(list) {
        let path = format!("{path}[{name}]");
        if let Err(why) = qualified_name(name) {
            causes.invalid(&path, &name.as_str().into(), &why);
        } else if !name.contains('/') && !is_standard(name) {
            causes.invalid(&path, &name.as_str().into(), "must be a standard resource for quota");
        }
        resources::amount(name, value, &path, causes);
    }
}

fn validate(quota: &Object, causes: &mut Causes) {
    let spec = &quota["spec"];
    amounts(&spec["hard"], "spec.hard", causes);
    let scopes: Vec<&str> = items(&spec["scopes"]).iter().filter_map(Value::as_str).collect();
    for scope in &scopes {
        if !SCOPES.contains(scope) {
            causes.invalid("spec.scopes", &spec["scopes"], "unsupported scope");
        }
        applies(scope, spec, "spec.scopes", &spec["scopes"], causes);
    }
    conflicts(&scopes, &spec["scopes"], causes);
    let (expressions, path) =
        (items(&spec["scopeSelector"]["matchExpressions"]), "spec.scopeSelector.matchExpressions");
    for expression in expressions {
        let (scope, operator) = (text(expression, "scopeName"), text(expression, "operator"));
        if !SCOPES.contains(&scope) {
            causes.invalid(format!("{path}.scopeName"), &scope.into(), "unsupported scope");
        }
        applies(scope, spec, path, &spec["scopeSelector"], causes);
        if SCOPES.contains(&scope)
            && !matches!(scope, "PriorityClass" | "VolumeAttributesClass")
            && operator != "Exists"
        {
            let why = "must be 'Exist' when scope is any of ResourceQuotaScopeTerminating, ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";
            causes.invalid(format!("{path}.operator"), &operator.into(), why);
        }
        let none = items(&expression["values"]).is_empty();
        match operator {
            "In" | "NotIn" if none => {
                let why = "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
                causes.required(format!("{path}.values"), why);
            }
            "Exists" | "DoesNotExist" if !none => {
                let why = "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector";
                causes.invalid(format!("{path}.values"), &expression["values"], why);
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            _ => causes.invalid(format!("{path}.operator"), &operator.into(), "not a valid selector operator"),
        }
    }
    let selected: Vec<&str> = expressions.iter().map(|expression| text(expression, "scopeName")).collect();
    conflicts(&selected, &spec["scopes"], causes);
}

/// Checks that a scope applies to all resources in the quota.
fn applies(scope: &str, spec: &Value, path: &str, shown: &Value, causes: &mut Causes) {
    let has_scope = |name: &str| match scope {
        "BestEffort" => name == "pods",
        "VolumeAttributesClass" => matches!(name, "persistentvolumeclaims" | "requests.storage"),
        _ => name == "pods" || COMPUTE.contains(&name),
    };
    for _ in entries(&spec["hard"]).keys().filter(|name| is_standard(name) && !has_scope(name)) {
        causes.invalid(path, shown, "unsupported scope applied to resource");
    }
}

fn conflicts(scopes: &[&str], shown: &Value, causes: &mut Causes) {
    for pair in [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]] {
        if pair.iter().all(|scope| scopes.contains(scope)) {
            causes.invalid("spec.scopes", shown, "conflicting scopes");
        }
    }
}

fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    let scopes = |quota: &Object| {
        let mut scopes = items(&quota["spec"]["scopes"]).iter().filter_map(Value::as_str).collect::<Vec<_>>();
        scopes.sort();
        scopes.dedup();
        scopes.join(",")
    };
    if scopes(old) != scopes(new) {
        causes.invalid("spec.scopes", &new["spec"]["scopes"], "field is immutable");
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let status = &row.object["status"];
    let mut shown = [Vec::new(), Vec::new()];
    for (name, hard) in entries(&status["hard"]) {
        let amount = |value: &Value| Quantity::from_value(value).unwrap_or(Quantity::ZERO);
        let column = usize::from(name.starts_with("limits."));
        shown[column].push(format!("{name}: {}/{}", amount(&status["used"][name]), amount(hard)));
    }
    let [requests, limits] = shown.map(|list| list.join(", "));
    vec![row.name(), requests.into(), limits.into(), row.age()]
}
