//! Defaults and validation for device requests, shared by claims, claim templates and device classes.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use crate::fields::{absent, each, items, present, text};
use crate::table::number;
use crate::validate::{Causes, dns_label, dns_subdomain, storage};

const REQUESTS_MAX: usize = 32;
const SUBREQUESTS_MAX: usize = 8;
const SELECTORS_MAX: usize = 32;
const CONSTRAINTS_MAX: usize = 32;
const CONFIGS_MAX: usize = 32;
const EXPRESSION_LEN_MAX: usize = 10 << 10;
const PARAMETERS_LEN_MAX: usize = 10 << 10;

/// Each request defaults to one device.
pub(super) fn defaults(spec: &mut Map<String, Value>) {
    let Some(devices) = present(spec, "devices") else { return };
    let one = |request: &mut Map<String, Value>| {
        absent(request, "allocationMode", "ExactCount");
        if request.get("allocationMode").is_some_and(|mode| mode == "ExactCount") {
            absent(request, "count", 1);
        }
        each(request, "tolerations").for_each(|toleration| absent(toleration, "operator", "Equal"));
    };
    for request in each(devices, "requests") {
        present(request, "exactly").into_iter().for_each(one);
        each(request, "firstAvailable").for_each(one);
    }
}

pub(super) fn validate(spec: &Value, path: &str, causes: &mut Causes) {
    let (devices, path) = (&spec["devices"], format!("{path}.devices"));
    let requests = items(&devices["requests"]);
    causes.too_many(format!("{path}.requests"), requests.len(), REQUESTS_MAX);
    let mut names: HashMap<&str, HashSet<&str>> = HashMap::new();
    for (at, request) in requests.iter().enumerate() {
        let path = format!("{path}.requests[{at}]");
        let (name, exactly, first) = (text(request, "name"), &request["exactly"], items(&request["firstAvailable"]));
        causes.required_form(format!("{path}.name"), name, dns_label);
        let parts: HashSet<&str> = first.iter().map(|part| text(part, "name")).collect();
        if names.insert(name, parts).is_some() {
            causes.duplicate(&path, &name.into());
        }
        match (exactly.is_null(), first.is_empty()) {
            (true, true) => causes.required(&path, "exactly one of `exactly` or `firstAvailable` is required"),
            (false, false) => {
                let why = "exactly one of `exactly` or `firstAvailable` is required, but multiple fields are set";
                causes.invalid(&path, &Value::Null, why);
            }
            (false, true) => device(exactly, &format!("{path}.exactly"), causes),
            (true, false) => {}
        }
        causes.too_many(format!("{path}.firstAvailable"), first.len(), SUBREQUESTS_MAX);
        for (at, part) in first.iter().enumerate() {
            let path = format!("{path}.firstAvailable[{at}]");
            causes.required_form(format!("{path}.name"), text(part, "name"), dns_label);
            device(part, &path, causes);
        }
    }
    let constraints = items(&devices["constraints"]);
    causes.too_many(format!("{path}.constraints"), constraints.len(), CONSTRAINTS_MAX);
    for (at, constraint) in constraints.iter().enumerate() {
        let path = format!("{path}.constraints[{at}]");
        references(&constraint["requests"], &names, &format!("{path}.requests"), causes);
        if constraint["matchAttribute"].is_null() && constraint["distinctAttribute"].is_null() {
            causes.required(
                path,
                "exactly one of \"matchAttribute\" or \"distinctAttribute\" is required, but multiple fields are set",
            );
        }
    }
    for (at, config) in items(&devices["config"]).iter().enumerate() {
        references(&config["requests"], &names, &format!("{path}.config[{at}].requests"), causes);
    }
    configurations(&devices["config"], &format!("{path}.config"), causes);
}

fn references(of: &Value, names: &HashMap<&str, HashSet<&str>>, path: &str, causes: &mut Causes) {
    for (at, reference) in items(of).iter().enumerate() {
        let word = reference.as_str().unwrap_or_default();
        let known = match word.split_once('/') {
            Some((request, part)) => names.get(request).is_some_and(|parts| parts.contains(part)),
            None => names.contains_key(word),
        };
        if !known {
            let why =
                "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
            causes.invalid(format!("{path}[{at}]"), reference, why);
        }
    }
}

fn device(request: &Value, path: &str, causes: &mut Causes) {
    causes.required_form(format!("{path}.deviceClassName"), text(request, "deviceClassName"), dns_subdomain);
    selectors(&request["selectors"], &format!("{path}.selectors"), causes);
    let (count, path_of_count) = (number(&request["count"]), format!("{path}.count"));
    match text(request, "allocationMode") {
        "All" if count != 0 => {
            causes.invalid(path_of_count, &count.into(), "must not be specified when allocationMode is 'All'");
        }
        "All" => {}
        "ExactCount" if count <= 0 => causes.invalid(path_of_count, &count.into(), "must be greater than zero"),
        "ExactCount" => {}
        other => causes.not_supported(format!("{path}.allocationMode"), other, &["All", "ExactCount"]),
    }
}

pub(super) fn selectors(of: &Value, path: &str, causes: &mut Causes) {
    let selectors = items(of);
    causes.too_many(path, selectors.len(), SELECTORS_MAX);
    for (at, selector) in selectors.iter().enumerate() {
        let path = format!("{path}[{at}].cel");
        if selector["cel"].is_null() {
            causes.required(path, "");
        } else if text(&selector["cel"], "expression").len() > EXPRESSION_LEN_MAX {
            causes.too_long(format!("{path}.expression"), EXPRESSION_LEN_MAX);
        }
    }
}

/// Validates opaque configuration, which only the driver interprets.
pub(super) fn configurations(of: &Value, path: &str, causes: &mut Causes) {
    let configurations = items(of);
    causes.too_many(path, configurations.len(), CONFIGS_MAX);
    for (at, configuration) in configurations.iter().enumerate() {
        let (opaque, path) = (&configuration["opaque"], format!("{path}[{at}].opaque"));
        if opaque.is_null() {
            causes.required(path, "");
            continue;
        }
        if text(opaque, "driver").is_empty() {
            causes.required(format!("{path}.driver"), "");
        }
        storage::driver(text(opaque, "driver"), &format!("{path}.driver"), causes);
        let (parameters, path) = (&opaque["parameters"], format!("{path}.parameters"));
        if parameters.is_null() {
            causes.required(path, "");
        } else if !parameters.is_object() {
            causes.invalid(path, &"<value omitted>".into(), "must be a valid JSON object");
        } else if parameters.to_string().len() > PARAMETERS_LEN_MAX {
            causes.too_long(path, PARAMETERS_LEN_MAX);
        }
    }
}
