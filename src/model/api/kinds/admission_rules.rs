//! Defaults and validation for the request matching that admission webhooks and policies share.

use std::collections::HashSet;

use phalanx_cel::RESERVED;
use serde_json::{Map, Value};

use super::parse_group_version;
use crate::fields::{absent, each, items, present, text};
use crate::validate::{Causes, dns_subdomain, meta, names, qualified_name};

pub(super) const FAILURE_POLICIES: [&str; 2] = ["Fail", "Ignore"];
pub(super) const MATCH_POLICIES: [&str; 2] = ["Equivalent", "Exact"];
pub(super) const REINVOCATION_POLICIES: [&str; 2] = ["IfNeeded", "Never"];
const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
const SCOPES: [&str; 3] = ["*", "Cluster", "Namespaced"];
const CONDITIONS_MAX: usize = 64;

/// A rule's scope defaults to `*`.
pub(super) fn default_rules(of: &mut Map<String, Value>, list: &str) {
    each(of, list).for_each(|rule| absent(rule, "scope", "*"));
}

/// By default, requests match in equivalent versions, in all namespaces, and for all objects.
pub(super) fn default_match(of: &mut Map<String, Value>, field: &str) {
    let Some(resources) = present(of, field) else { return };
    absent(resources, "matchPolicy", "Equivalent");
    absent(resources, "namespaceSelector", Map::new());
    absent(resources, "objectSelector", Map::new());
    default_rules(resources, "resourceRules");
    default_rules(resources, "excludeResourceRules");
}

fn words(value: &Value) -> Vec<&str> {
    items(value).iter().filter_map(Value::as_str).collect()
}

/// Validates a rule's operations, groups, versions and resources.
pub(super) fn rule(rule: &Value, path: &str, causes: &mut Causes) {
    let operations = words(&rule["operations"]);
    if operations.is_empty() {
        causes.required(format!("{path}.operations"), "");
    }
    for (at, operation) in operations.iter().enumerate() {
        if !OPERATIONS.contains(operation) {
            causes.not_supported(format!("{path}.operations[{at}]"), operation, &OPERATIONS);
        }
    }
    for (field, what) in [("operations", "operations"), ("apiGroups", "API groups"), ("apiVersions", "API versions")] {
        let list = words(&rule[field]);
        if list.is_empty() && field != "operations" {
            causes.required(format!("{path}.{field}"), "");
        }
        if list.len() > 1 && list.contains(&"*") {
            let why = format!("if '*' is present, must not specify other {what}");
            causes.invalid(format!("{path}.{field}"), &rule[field], &why);
        }
    }
    for (at, _) in words(&rule["apiVersions"]).iter().enumerate().filter(|(_, version)| version.is_empty()) {
        causes.required(format!("{path}.apiVersions[{at}]"), "");
    }
    resources(&rule["resources"], &format!("{path}.resources"), causes);
    causes.one_of_if_any(format!("{path}.scope"), &rule["scope"], &SCOPES);
}

fn resources(value: &Value, path: &str, causes: &mut Causes) {
    let list = words(value);
    if list.is_empty() {
        causes.required(path, "");
    }
    let (mut any_part, mut of_any) = (HashSet::new(), HashSet::new());
    for (at, word) in list.iter().enumerate() {
        if word.is_empty() {
            causes.required(format!("{path}[{at}]"), "");
        }
        let Some((resource, part)) = word.split_once('/') else { continue };
        let covered = [
            any_part.contains(resource).then(|| format!("{resource}/*")),
            of_any.contains(part).then(|| format!("*/{part}")),
        ];
        for all in covered.into_iter().flatten() {
            let why = format!("if '{all}' is present, must not specify {word}");
            causes.invalid(format!("{path}[{at}]"), &(*word).into(), &why);
        }
        if part == "*" {
            any_part.insert(resource);
        }
        if resource == "*" {
            of_any.insert(part);
        }
    }
    if list.len() > 1 && list.contains(&"*/*") {
        causes.invalid(path, value, "if '*/*' is present, must not specify other resources");
    }
    if list.contains(&"*") && list.iter().any(|word| !word.contains('/') && *word != "*") {
        let why = "if '*' is present, must not specify other resources without subresources";
        causes.invalid(path, value, why);
    }
}

/// `matchConstraints` of a policy, or `matchResources` of a binding.
pub(super) fn matching(of: &Value, path: &str, causes: &mut Causes) {
    if of.is_null() {
        return;
    }
    causes.one_of(format!("{path}.matchPolicy"), &of["matchPolicy"], &MATCH_POLICIES);
    for field in ["namespaceSelector", "objectSelector"] {
        meta::label_selector(&of[field], &format!("{path}.{field}"), causes);
    }
    for list in ["resourceRules", "excludeResourceRules"] {
        for (at, named) in items(&of[list]).iter().enumerate() {
            let path = format!("{path}.{list}[{at}]");
            let mut seen = HashSet::new();
            for (at, name) in items(&named["resourceNames"]).iter().enumerate() {
                let (text, path) = (name.as_str().unwrap_or_default(), format!("{path}.resourceNames[{at}]"));
                causes.form(&path, text, names::path_segment);
                if !seen.insert(text) {
                    causes.duplicate(path, name);
                }
            }
            rule(named, &path, causes);
        }
    }
}

/// Validates the fields that both policy kinds share: failure policy, parameters, constraints, conditions and
/// variables.
pub(super) fn policy(spec: &Value, causes: &mut Causes) {
    causes.one_of("spec.failurePolicy", &spec["failurePolicy"], &FAILURE_POLICIES);
    if !spec["paramKind"].is_null() {
        parameters(&spec["paramKind"], "spec.paramKind", causes);
    }
    let constraints = &spec["matchConstraints"];
    if constraints.is_null() {
        causes.required("spec.matchConstraints", "");
    } else {
        matching(constraints, "spec.matchConstraints", causes);
        if items(&constraints["resourceRules"]).is_empty() {
            causes.required("spec.matchConstraints.resourceRules", "");
        }
    }
    conditions(&spec["matchConditions"], "spec.matchConditions", causes);
    for (at, variable) in items(&spec["variables"]).iter().enumerate() {
        let (path, name) = (format!("spec.variables[{at}]"), text(variable, "name"));
        let is_word = name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
        if name.trim().is_empty() {
            causes.required(format!("{path}.name"), "name is not specified");
        } else if !is_word || name.as_bytes()[0].is_ascii_digit() || RESERVED.contains(&name) {
            causes.invalid(format!("{path}.name"), &name.into(), "name is not a valid CEL identifier");
        }
        if text(variable, "expression").trim().is_empty() {
            causes.required(format!("{path}.expression"), "expression is not specified");
        }
    }
}

fn parameters(kind: &Value, path: &str, causes: &mut Causes) {
    let (api_version, name) = (text(kind, "apiVersion"), text(kind, "kind"));
    let (group, version) = parse_group_version(api_version);
    if api_version.is_empty() {
        causes.required(format!("{path}.apiVersion"), "");
    } else if version.contains('/') {
        let why = format!("unexpected GroupVersion string: {api_version}");
        causes.invalid(format!("{path}.apiVersion"), &api_version.into(), &why);
    } else {
        causes.form(format!("{path}.apiVersion"), group, dns_subdomain);
        causes.form(format!("{path}.apiVersion"), version, names::dns_1035_label);
    }
    if name.is_empty() {
        causes.required(format!("{path}.kind"), "");
    } else if let Err(why) = names::dns_1035_label(&name.to_ascii_lowercase()) {
        let why = format!("may have mixed case, but should otherwise match: {why}");
        causes.invalid(format!("{path}.kind"), &name.into(), &why);
    }
}

pub(super) fn conditions(of: &Value, path: &str, causes: &mut Causes) {
    let (conditions, mut seen) = (items(of), HashSet::new());
    causes.too_many(path, conditions.len(), CONDITIONS_MAX);
    for (at, condition) in conditions.iter().enumerate() {
        let (path, name) = (format!("{path}[{at}]"), text(condition, "name"));
        if text(condition, "expression").trim().is_empty() {
            causes.required(format!("{path}.expression"), "");
        }
        causes.required_form(format!("{path}.name"), name, qualified_name);
        if !name.is_empty() && !seen.insert(name) {
            causes.duplicate(format!("{path}.name"), &name.into());
        }
    }
}

/// Validates a binding, except for its actions.
pub(super) fn binding(spec: &Value, causes: &mut Causes) {
    causes.required_form("spec.policyName", text(spec, "policyName"), dns_subdomain);
    let (reference, path) = (&spec["paramRef"], "spec.paramRef");
    if !reference.is_null() {
        let (name, selector) = (text(reference, "name"), &reference["selector"]);
        causes.form(format!("{path}.name"), name, names::path_segment);
        meta::label_selector(selector, &format!("{path}.selector"), causes);
        match (name.is_empty(), selector.is_null()) {
            (false, false) => {
                for field in ["name", "selector"] {
                    causes.forbidden(format!("{path}.{field}"), "name and selector are mutually exclusive");
                }
            }
            (true, true) => causes.required(path, "one of name or selector must be specified"),
            _ => {}
        }
        let action = format!("{path}.parameterNotFoundAction");
        causes.one_of(action, &reference["parameterNotFoundAction"], &["Deny", "Allow"]);
    }
    matching(&spec["matchResources"], "spec.matchResources", causes);
}
