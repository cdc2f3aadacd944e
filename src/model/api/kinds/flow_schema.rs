//! FlowSchema: assigns requests to a priority level.

use std::collections::HashSet;

use serde_json::Value;

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::{absent, items, text, text_or};
use crate::meta::{self, child_mut};
use crate::table::{AGE, Column, NAME, NONE, Row, number};
use crate::validate::{Causes, dns_label, dns_subdomain};

pub static KIND: KindDef = KindDef {
    namespaced: false,
    has_status: true,
    has_generation: true,
    example: "{spec: {priorityLevelConfiguration: {name: global-default}}}",
    rules: Rules {
        defaults: |schema| {
            absent(child_mut(schema, "spec"), "matchingPrecedence", 1_000);
            child_mut(schema, "status");
        },
        validate,
        validate_status: |_, new, causes| conditions(&new["status"], causes),
        columns: &[
            NAME,
            Column::text("PriorityLevel", "PriorityLevelConfigurationReference.name"),
            Column::text("MatchingPrecedence", "FlowSchemaSpec.matchingPrecedence"),
            Column::text("DistinguisherMethod", "FlowSchemaSpec.distinguisherMethod"),
            AGE,
            Column::text("MissingPL", "references a broken or non-existent PriorityLevelConfiguration"),
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("flowcontrol.apiserver.k8s.io", "v1", "FlowSchema", "flowschemas")
};

const PRECEDENCE_MAX: i64 = 10_000;
const VERBS: [&str; 9] = ["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];
/// Each subject kind, and the field that holds it.
const SUBJECTS: [(&str, &str); 3] = [("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")];

fn validate(schema: &Object, causes: &mut Causes) {
    let spec = &schema["spec"];
    let (precedence, path) = (&spec["matchingPrecedence"], "spec.matchingPrecedence");
    match number(precedence) {
        ..=0 => causes.invalid(path, precedence, "must be a positive value"),
        1 if meta::name(schema) != "exempt" => {
            causes.invalid(path, precedence, "only the schema named 'exempt' may have matchingPrecedence 1");
        }
        high if high > PRECEDENCE_MAX => {
            causes.invalid(path, precedence, &format!("must not be greater than {PRECEDENCE_MAX}"));
        }
        _ => {}
    }
    let method = &spec["distinguisherMethod"];
    if !method.is_null() && !matches!(text(method, "type"), "ByUser" | "ByNamespace") {
        causes.not_supported("spec.distinguisherMethod.type", text(method, "type"), &["ByNamespace", "ByUser"]);
    }
    match text(&spec["priorityLevelConfiguration"], "name") {
        "" => causes.required("spec.priorityLevelConfiguration.name", "must reference a priority level"),
        name => causes.form("spec.priorityLevelConfiguration.name", name, dns_subdomain),
    }
    for (at, rule) in items(&spec["rules"]).iter().enumerate() {
        self::rule(rule, &format!("spec.rules[{at}]"), causes);
    }
}

fn rule(rule: &Value, path: &str, causes: &mut Causes) {
    let subjects = items(&rule["subjects"]);
    if subjects.is_empty() {
        causes.required(format!("{path}.subjects"), "subjects must contain at least one value");
    }
    for (at, subject) in subjects.iter().enumerate() {
        self::subject(subject, &format!("{path}.subjects[{at}]"), causes);
    }
    let (resources, others) = (items(&rule["resourceRules"]), items(&rule["nonResourceRules"]));
    if resources.is_empty() && others.is_empty() {
        causes.required(path, "at least one of resourceRules and nonResourceRules has to be non-empty");
    }
    for (at, of) in resources.iter().enumerate() {
        let path = format!("{path}.resourceRules[{at}]");
        verbs(&of["verbs"], &format!("{path}.verbs"), causes);
        list(&of["apiGroups"], "api group", &format!("{path}.apiGroups"), causes);
        list(&of["resources"], "resource", &format!("{path}.resources"), causes);
        let namespaces = items(&of["namespaces"]);
        if namespaces.is_empty() && of["clusterScope"] != true {
            let why = "resource rules that are not cluster scoped must supply at least one namespace";
            causes.required(format!("{path}.namespaces"), why);
        }
        if namespaces.iter().any(|name| name == "*") {
            if namespaces.len() > 1 {
                let why = "if '*' is present, must not specify other namespaces";
                causes.invalid(format!("{path}.namespaces"), &of["namespaces"], why);
            }
            continue;
        }
        for (at, name) in namespaces.iter().enumerate() {
            if let Err(why) = dns_label(name.as_str().unwrap_or_default()) {
                let why = format!("each member of this list must be '*' or a DNS-1123 label; {why}");
                causes.invalid(format!("{path}.namespaces[{at}]"), name, &why);
            }
        }
    }
    for (at, of) in others.iter().enumerate() {
        let path = format!("{path}.nonResourceRules[{at}]");
        verbs(&of["verbs"], &format!("{path}.verbs"), causes);
        urls(&of["nonResourceURLs"], &format!("{path}.nonResourceURLs"), causes);
    }
}

fn list(value: &Value, what: &str, path: &str, causes: &mut Causes) {
    let words = items(value);
    if words.is_empty() {
        causes.required(path, &format!("resource rules must supply at least one {what}"));
    } else if words.len() > 1 && words.iter().any(|word| word == "*") {
        causes.invalid(path, value, &format!("if '*' is present, must not specify other {what}s"));
    }
}

fn verbs(value: &Value, path: &str, causes: &mut Causes) {
    let verbs: Vec<&str> = items(value).iter().filter_map(Value::as_str).collect();
    if verbs.is_empty() {
        causes.required(path, "verbs must contain at least one value");
    } else if verbs.contains(&"*") {
        if verbs.len() > 1 {
            causes.invalid(path, value, "if '*' is present, must not specify other verbs");
        }
    } else if verbs.iter().any(|verb| !VERBS.contains(verb)) {
        causes.not_supported(path, &verbs.join(","), &VERBS);
    }
}

fn urls(value: &Value, path: &str, causes: &mut Causes) {
    let urls = items(value);
    if urls.is_empty() {
        causes.required(path, "nonResourceURLs must contain at least one value");
    } else if urls.iter().any(|url| url == "*") {
        if urls.len() > 1 {
            causes.invalid(path, value, "if '*' is present, must not specify other non-resource URLs");
        }
        return;
    }
    for (at, url) in urls.iter().enumerate() {
        let text = url.as_str().unwrap_or_default();
        let why = match text {
            "" => "must not be empty",
            "/" => continue,
            _ if !text.starts_with('/') => "must start with slash",
            _ if text.contains(' ') => "must not contain white-space",
            _ if text.contains("//") => "must not contain double slash",
            _ if text.strip_suffix("/*").unwrap_or(text).contains('*') => "wildcard can only do suffix matching",
            _ => continue,
        };
        causes.invalid(format!("{path}[{at}]"), url, why);
    }
}

fn subject(subject: &Value, path: &str, causes: &mut Causes) {
    let of = text(subject, "kind");
    let Some((_, own)) = SUBJECTS.iter().find(|(kind, _)| *kind == of) else {
        return causes.not_supported(format!("{path}.kind"), of, &SUBJECTS.map(|(kind, _)| kind));
    };
    for (kind, field) in SUBJECTS.iter().filter(|(_, field)| field != own && !subject[*field].is_null()) {
        let why = format!("{field} is forbidden when subject kind is not '{kind}'");
        causes.forbidden(format!("{path}.{field}"), &why);
    }
    let (member, path) = (&subject[*own], format!("{path}.{own}"));
    if member.is_null() {
        return causes.required(path, &format!("{own} is required when subject kind is '{of}'"));
    }
    let name = text(member, "name");
    if name.is_empty() {
        causes.required(format!("{path}.name"), "");
    }
    if of == "ServiceAccount" {
        if name != "*" {
            causes.form(format!("{path}.name"), name, dns_subdomain);
        }
        match text(member, "namespace") {
            "" => causes.required(format!("{path}.namespace"), "must specify namespace for service account"),
            namespace => causes.form(format!("{path}.namespace"), namespace, dns_label),
        }
    }
}

/// Validates the conditions of a FlowSchema or a PriorityLevelConfiguration.
pub(super) fn conditions(status: &Value, causes: &mut Causes) {
    let mut seen = HashSet::new();
    for (at, condition) in items(&status["conditions"]).iter().enumerate() {
        let (path, kind) = (format!("status.conditions[{at}].type"), text(condition, "type"));
        if !seen.insert(kind) {
            causes.duplicate(&path, &kind.into());
        }
        if kind.is_empty() {
            causes.required(path, "must not be empty");
        }
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (spec, status) = (&row.object["spec"], &row.object["status"]);
    let dangling = items(&status["conditions"]).iter().find(|condition| condition["type"] == "Dangling");
    vec![
        row.name(),
        text(&spec["priorityLevelConfiguration"], "name").into(),
        number(&spec["matchingPrecedence"]).into(),
        text_or(&spec["distinguisherMethod"]["type"], NONE).into(),
        row.age(),
        dangling.map_or("?", |condition| text(condition, "status")).into(),
    ]
}
