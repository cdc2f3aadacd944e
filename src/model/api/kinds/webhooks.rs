//! Defaults and validation shared by both kinds of webhook configuration.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::admission_rules::{self, FAILURE_POLICIES, MATCH_POLICIES, REINVOCATION_POLICIES};
use crate::fields::{absent, each, items, present, text};
use crate::table::{AGE, Column, NAME, Row};
use crate::validate::{Causes, dns_subdomain, meta, names, network};
use crate::{Object, policy};

pub(super) const COLUMNS: [Column; 3] = [
    NAME,
    Column::of("integer", "Webhooks", "Webhooks indicates the number of webhooks registered in this configuration"),
    AGE,
];
const TIMEOUT_SECONDS_MAX: i64 = 30;
const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const SIDE_EFFECTS: [&str; 2] = ["None", "NoneOnDryRun"];

pub(super) fn cells(row: &Row<'_>) -> Vec<Value> {
    vec![row.name(), items(&row.object["webhooks"]).len().into(), row.age()]
}

pub(super) fn defaults(hook: &mut Map<String, Value>) {
    absent(hook, "failurePolicy", "Fail");
    absent(hook, "matchPolicy", "Equivalent");
    absent(hook, "namespaceSelector", Map::new());
    absent(hook, "objectSelector", Map::new());
    absent(hook, "timeoutSeconds", 10);
    admission_rules::default_rules(hook, "rules");
    if let Some(service) = present(hook, "clientConfig").and_then(|client| present(client, "service")) {
        absent(service, "port", 443);
    }
}

pub(super) fn each_hook(configuration: &mut Object) -> impl Iterator<Item = &mut Map<String, Value>> {
    configuration.as_object_mut().into_iter().flat_map(|configuration| each(configuration, "webhooks"))
}

pub(super) fn validate(configuration: &Object, causes: &mut Causes) {
    let mut seen = HashSet::new();
    for (at, hook) in items(&configuration["webhooks"]).iter().enumerate() {
        let (path, name) = (format!("webhooks[{at}]"), text(hook, "name"));
        self::hook(hook, &path, causes);
        if !name.is_empty() && !seen.insert(name) {
            causes.duplicate(format!("{path}.name"), &name.into());
        }
    }
}

fn hook(hook: &Value, path: &str, causes: &mut Causes) {
    let at = |field: &str| format!("{path}.{field}");
    let name = text(hook, "name");
    if name.is_empty() {
        causes.required(at("name"), "");
    } else if let Err(why) = dns_subdomain(name) {
        causes.invalid(at("name"), &name.into(), &why);
    } else if name.matches('.').count() < 2 {
        let why = "should be a domain with at least three segments separated by dots";
        causes.invalid(at("name"), &name.into(), why);
    }
    for (n, rule) in items(&hook["rules"]).iter().enumerate() {
        admission_rules::rule(rule, &format!("{path}.rules[{n}]"), causes);
    }
    for (field, supported) in [
        ("failurePolicy", FAILURE_POLICIES),
        ("matchPolicy", MATCH_POLICIES),
        ("reinvocationPolicy", REINVOCATION_POLICIES),
    ] {
        causes.one_of_if_any(at(field), &hook[field], &supported);
    }
    match text(hook, "sideEffects") {
        "" => causes.required(at("sideEffects"), "must specify one of None, NoneOnDryRun"),
        word if SIDE_EFFECTS.contains(&word) => {}
        other => causes.not_supported(at("sideEffects"), other, &SIDE_EFFECTS),
    }
    let timeout = &hook["timeoutSeconds"];
    if timeout.as_i64().is_some_and(|seconds| !(1..=TIMEOUT_SECONDS_MAX).contains(&seconds)) {
        causes.invalid(at("timeoutSeconds"), timeout, "the timeout value must be between 1 and 30 seconds");
    }
    for field in ["namespaceSelector", "objectSelector"] {
        meta::label_selector(&hook[field], &at(field), causes);
    }
    client(&hook["clientConfig"], &at("clientConfig"), causes);
    admission_rules::conditions(&hook["matchConditions"], &at("matchConditions"), causes);
    policy::check_conditions(&hook["matchConditions"], &at("matchConditions"), causes);
    versions(&hook["admissionReviewVersions"], &at("admissionReviewVersions"), causes);
}

pub(super) fn versions(value: &Value, path: &str, causes: &mut Causes) {
    let versions = items(value);
    if versions.is_empty() {
        return causes.required(path, "must specify one of v1, v1beta1");
    }
    let mut seen = HashSet::new();
    for (at, version) in versions.iter().enumerate() {
        let text = version.as_str().unwrap_or_default();
        if !seen.insert(text) {
            causes.invalid(format!("{path}[{at}]"), version, "duplicate version");
        } else if let Err(why) = names::dns_1035_label(text) {
            causes.invalid(format!("{path}[{at}]"), version, &why);
        }
    }
    if !REVIEW_VERSIONS.iter().any(|version| seen.contains(version)) {
        causes.invalid(path, value, "must include at least one of v1, v1beta1");
    }
}

pub(super) fn client(client: &Value, path: &str, causes: &mut Causes) {
    let service = &client["service"];
    match (client["url"].as_str(), service.is_null()) {
        (Some(url), true) => self::url(url, &format!("{path}.url"), causes),
        (None, false) => {
            let path = format!("{path}.service");
            for field in ["name", "namespace"].into_iter().filter(|field| text(service, field).is_empty()) {
                causes.required(format!("{path}.{field}"), &format!("service {field} is required"));
            }
            let port = &service["port"];
            if !port.as_i64().is_some_and(|port| (1..=65_535).contains(&port)) {
                let why = format!("port is not valid: {}", network::PORT_RANGE);
                causes.invalid(format!("{path}.port"), port, &why);
            }
            service_path(text(service, "path"), &format!("{path}.path"), causes);
        }
        _ => causes.required(path, "exactly one of url or service is required"),
    }
}

fn service_path(given: &str, path: &str, causes: &mut Causes) {
    if given.is_empty() || given == "/" {
        return;
    }
    let segments = given.strip_prefix('/').unwrap_or_else(|| {
        causes.invalid(path, &given.into(), "must start with a '/'");
        given
    });
    for (at, segment) in segments.strip_suffix('/').unwrap_or(segments).split('/').enumerate() {
        if segment.is_empty() {
            causes.invalid(path, &given.into(), &format!("segment[{at}] may not be empty"));
        } else if let Err(why) = dns_subdomain(segment) {
            causes.invalid(path, &given.into(), &format!("segment[{at}]: {why}"));
        }
    }
}

fn url(url: &str, path: &str, causes: &mut Causes) {
    const FORM: &str = "; desired format: https://host[/path]";
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    if scheme != "https" {
        causes.invalid(path, &json!(scheme), &format!("'https' is the only allowed URL scheme{FORM}"));
    }
    let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let authority = rest.split('/').next().unwrap_or_default();
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    if scheme.is_empty() || host.is_empty() {
        causes.invalid(path, &"".into(), &format!("host must be specified{FORM}"));
    }
    for (part, what) in [(user, "user information is"), (fragment, "fragments are"), (query, "query parameters are")] {
        if !part.is_empty() {
            causes.invalid(path, &part.into(), &format!("{what} not permitted in the URL"));
        }
    }
}
