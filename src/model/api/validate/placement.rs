//! Validates node affinity, pod affinity and topology spread constraints.

use std::collections::HashMap;

use serde_json::Value;

use super::{Causes, Path, items, meta, names, text};
use crate::fields::entries;

/// The maximum weight of a preferred term.
const WEIGHT_MAX: i64 = 100;
/// The maximum length of each list that refers to other pods. Kubernetes has no limit, but the scheduler counts pods on
/// all nodes for each entry.
const PEERS_MAX: usize = 100;

pub fn affinity(affinity: &Value, path: Path<'_>, causes: &mut Causes) {
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let preferred = "preferredDuringSchedulingIgnoredDuringExecution";
    let (node, field) = (&affinity["nodeAffinity"], format_args!("{path}.nodeAffinity"));
    if !node[required].is_null() {
        node_selector(&node[required], &format_args!("{field}.{required}"), causes);
    }
    for (at, wish) in items(&node[preferred]).iter().enumerate() {
        let path = format_args!("{field}.{preferred}[{at}]");
        weight(wish, &path, causes);
        node_selector_term(&wish["preference"], false, &format_args!("{path}.preference"), causes);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let (pods, field) = (&affinity[kind], format_args!("{path}.{kind}"));
        for list in [required, preferred] {
            causes.too_many(format_args!("{field}.{list}"), items(&pods[list]).len(), PEERS_MAX);
        }
        for (at, term) in items(&pods[required]).iter().enumerate() {
            pod_term(term, &format_args!("{field}.{required}[{at}]"), causes);
        }
        for (at, wish) in items(&pods[preferred]).iter().enumerate() {
            let path = format_args!("{field}.{preferred}[{at}]");
            weight(wish, &path, causes);
            pod_term(&wish["podAffinityTerm"], &format_args!("{path}.podAffinityTerm"), causes);
        }
    }
}

fn weight(wish: &Value, path: Path<'_>, causes: &mut Causes) {
    let weight = wish["weight"].as_i64().unwrap_or(0);
    if !(1..=WEIGHT_MAX).contains(&weight) {
        causes.invalid(format_args!("{path}.weight"), &weight.into(), "must be in the range 1-100");
    }
}

/// Validates a `v1.NodeSelector`.
pub fn node_selector(selector: &Value, path: Path<'_>, causes: &mut Causes) {
    let (terms, path) = (items(&selector["nodeSelectorTerms"]), format_args!("{path}.nodeSelectorTerms"));
    if terms.is_empty() {
        causes.required(path, "must have at least one node selector term");
    }
    for (at, term) in terms.iter().enumerate() {
        node_selector_term(term, true, &format_args!("{path}[{at}]"), causes);
    }
}

/// A preferred term may have invalid label values. It then never matches.
fn node_selector_term(term: &Value, must: bool, path: Path<'_>, causes: &mut Causes) {
    for (at, expression) in items(&term["matchExpressions"]).iter().enumerate() {
        let path = format_args!("{path}.matchExpressions[{at}]");
        let values = items(&expression["values"]);
        match text(expression, "operator") {
            "Gt" | "Lt" if values.len() != 1 => {
                let why = "must be specified single value when `operator` is 'Lt' or 'Gt'";
                causes.required(format_args!("{path}.values"), why);
            }
            "Gt" | "Lt" => {}
            _ => meta::operator(expression, &path, causes),
        }
        let key = text(expression, "key");
        if let Err(why) = names::label_key(key) {
            causes.invalid(format_args!("{path}.key"), &key.into(), &why);
        }
        for (at, value) in values.iter().enumerate().filter(|_| must) {
            causes.form(format_args!("{path}.values[{at}]"), value.as_str().unwrap_or_default(), names::label_value);
        }
    }
    for (at, field) in items(&term["matchFields"]).iter().enumerate() {
        let path = format_args!("{path}.matchFields[{at}]");
        let values = items(&field["values"]);
        match text(field, "operator") {
            "In" | "NotIn" if values.len() != 1 => {
                let why = "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
                causes.required(format_args!("{path}.values"), why);
            }
            "In" | "NotIn" => {}
            other => causes.invalid(format_args!("{path}.operator"), &other.into(), "not a valid selector operator"),
        }
        if field["key"] == "metadata.name" {
            for (at, value) in values.iter().enumerate() {
                let name = value.as_str().unwrap_or_default();
                if let Err(why) = names::dns_subdomain(name) {
                    causes.invalid(format_args!("{path}.values[{at}]"), value, &why);
                }
            }
        } else {
            causes.invalid(format_args!("{path}.key"), &text(field, "key").into(), "not a valid field selector key");
        }
    }
}

fn pod_term(term: &Value, path: Path<'_>, causes: &mut Causes) {
    let selector = &term["labelSelector"];
    for field in ["labelSelector", "namespaceSelector"].into_iter().filter(|field| !term[*field].is_null()) {
        meta::label_selector(&term[field], &format_args!("{path}.{field}"), causes);
    }
    for name in items(&term["namespaces"]) {
        if let Err(why) = names::dns_label(name.as_str().unwrap_or_default()) {
            causes.invalid(format_args!("{path}.namespace"), name, &why);
        }
    }
    let others = items(&term["mismatchLabelKeys"]);
    for field in ["matchLabelKeys", "mismatchLabelKeys"].into_iter().filter(|field| !items(&term[*field]).is_empty()) {
        label_keys(&term[field], selector, &format_args!("{path}.{field}"), causes);
    }
    for (at, key) in items(&term["matchLabelKeys"]).iter().enumerate().filter(|(_, key)| others.contains(key)) {
        let why = "exists in both matchLabelKeys and mismatchLabelKeys";
        causes.invalid(format_args!("{path}.matchLabelKeys[{at}]"), key, why);
    }
    let (key, path) = (text(term, "topologyKey"), format_args!("{path}.topologyKey"));
    if key.is_empty() {
        causes.required(path, "can not be empty");
    }
    if let Err(why) = names::label_key(key) {
        causes.invalid(path, &key.into(), &why);
    }
}

/// Validates label keys whose values are taken from the pod itself.
fn label_keys(keys: &Value, selector: &Value, path: Path<'_>, causes: &mut Causes) {
    if selector.is_null() {
        return causes.forbidden(path, "must not be specified when labelSelector is not set");
    }
    for (at, key) in items(keys).iter().enumerate() {
        let name = key.as_str().unwrap_or_default();
        if let Err(why) = names::label_key(name) {
            causes.invalid(format_args!("{path}[{at}]"), key, &why);
        }
    }
}

pub fn spread(constraints: &Value, path: Path<'_>, causes: &mut Causes) {
    let constraints = items(constraints);
    causes.too_many(path, constraints.len(), PEERS_MAX);
    let kind = |of| (text(of, "topologyKey"), text(of, "whenUnsatisfiable"));
    let last: HashMap<_, _> = constraints.iter().enumerate().map(|(at, of)| (kind(of), at)).collect();
    for (at, constraint) in constraints.iter().enumerate() {
        let path = format_args!("{path}[{at}]");
        let positive = |of: &Value| of.as_i64().is_some_and(|number| number > 0);
        let skew = constraint["maxSkew"].as_i64().unwrap_or(0);
        if skew <= 0 {
            causes.invalid(format_args!("{path}.maxSkew"), &skew.into(), "must be greater than zero");
        }
        let (key, action) = kind(constraint);
        if key.is_empty() {
            causes.required(format_args!("{path}.topologyKey"), "can not be empty");
        }
        if !matches!(action, "DoNotSchedule" | "ScheduleAnyway") {
            let field = format_args!("{path}.whenUnsatisfiable");
            causes.not_supported(field, action, &["DoNotSchedule", "ScheduleAnyway"]);
        }
        if last.get(&(key, action)).is_some_and(|last| *last > at) {
            let field = format_args!("{path}.{{topologyKey, whenUnsatisfiable}}");
            causes.duplicate(field, &format!("{{{key}, {action}}}").into());
        }
        let domains = &constraint["minDomains"];
        if !domains.is_null() {
            if !positive(domains) {
                causes.invalid(format_args!("{path}.minDomains"), domains, "must be greater than zero");
            }
            if action != "DoNotSchedule" {
                let why = format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {action}");
                causes.invalid(format_args!("{path}.minDomains"), domains, &why);
            }
        }
        for policy in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            causes.one_of_if_any(format_args!("{path}.{policy}"), &constraint[policy], &["Honor", "Ignore"]);
        }
        let selector = &constraint["labelSelector"];
        if !items(&constraint["matchLabelKeys"]).is_empty() {
            let field = format_args!("{path}.matchLabelKeys");
            label_keys(&constraint["matchLabelKeys"], selector, &field, causes);
            let named = |key: &Value| {
                let expressions = items(&selector["matchExpressions"]).iter();
                let mut named = entries(&selector["matchLabels"]).keys().map(String::as_str);
                named.any(|name| key == name) || expressions.map(|of| &of["key"]).any(|name| name == key)
            };
            for (at, key) in items(&constraint["matchLabelKeys"]).iter().enumerate().filter(|(_, key)| named(key)) {
                causes.invalid(format_args!("{field}[{at}]"), key, "exists in both matchLabelKeys and labelSelector");
            }
        }
        meta::label_selector(selector, &format_args!("{path}.labelSelector"), causes);
    }
}
