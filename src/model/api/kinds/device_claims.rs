//! Defaults and validation for device requests, shared by claims, claim templates and device classes.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use crate::devices::Selector;
use crate::fields::{absent, each, items, present, text};
use crate::table::number;
use crate::validate::{Causes, dns_label, dns_subdomain, label_key, label_value, storage};

const REQUESTS_MAX: usize = 32;
const SUBREQUESTS_MAX: usize = 8;
const SELECTORS_MAX: usize = 32;
const CONSTRAINTS_MAX: usize = 32;
const CONFIGS_MAX: usize = 32;
const TOLERATIONS_MAX: usize = 16;
const IDENTIFIER_LEN_MAX: usize = 32;
const EXPRESSION_LEN_MAX: usize = 10 << 10;
const PARAMETERS_LEN_MAX: usize = 10 << 10;
pub(super) const TAINT_EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

/// The names of a claim's requests, each with the names of its subrequests.
pub(super) type Names<'a> = HashMap<&'a str, HashSet<&'a str>>;

/// Each request defaults to one device.
pub(super) fn defaults(spec: &mut Map<String, Value>) {
    absent(spec, "devices", Map::new());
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
    let names = request_names(spec);
    let mut seen = HashSet::new();
    for (at, request) in requests.iter().enumerate() {
        let path = format!("{path}.requests[{at}]");
        let (name, exactly, first) = (text(request, "name"), &request["exactly"], items(&request["firstAvailable"]));
        causes.required_form(format!("{path}.name"), name, dns_label);
        if !seen.insert(name) {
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
        unique(first, "name", &format!("{path}.firstAvailable"), causes);
    }
    let constraints = items(&devices["constraints"]);
    causes.too_many(format!("{path}.constraints"), constraints.len(), CONSTRAINTS_MAX);
    for (at, constraint) in constraints.iter().enumerate() {
        let path = format!("{path}.constraints[{at}]");
        references(&constraint["requests"], &names, &format!("{path}.requests"), causes);
        for field in ["matchAttribute", "distinctAttribute"] {
            let Some(name) = constraint[field].as_str() else { continue };
            attribute_name(name, &format!("{path}.{field}"), causes);
            if !name.contains('/') {
                causes.invalid(format!("{path}.{field}"), &name.into(), "must include a domain");
            }
        }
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

/// Rejects a change of the spec. `defaults` completes an old object that an earlier release stored with fewer defaults.
pub(super) fn same_spec(old: &Value, new: &Value, defaults: fn(&mut Value), causes: &mut Causes) {
    if old["spec"] != new["spec"] {
        let mut old = old.clone();
        defaults(&mut old);
        causes.immutable("spec", &old["spec"], &new["spec"]);
    }
}

pub(super) fn request_names(spec: &Value) -> Names<'_> {
    let mut names = Names::new();
    for request in items(&spec["devices"]["requests"]) {
        let parts = items(&request["firstAvailable"]).iter().map(|part| text(part, "name"));
        names.entry(text(request, "name")).or_default().extend(parts);
    }
    names
}

pub(super) fn references(of: &Value, names: &Names<'_>, path: &str, causes: &mut Causes) {
    let mut seen = HashSet::new();
    for (at, name) in items(of).iter().enumerate() {
        let (path, name) = (format!("{path}[{at}]"), name.as_str().unwrap_or_default());
        reference(name, names, &path, causes);
        if !seen.insert(name) {
            causes.duplicate(path, &name.into());
        }
    }
}

pub(super) fn reference(name: &str, names: &Names<'_>, path: &str, causes: &mut Causes) {
    let known = match name.split_once('/') {
        Some((request, part)) => names.get(request).is_some_and(|parts| parts.contains(part)),
        None => names.contains_key(name),
    };
    if !known {
        let why =
            "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
        causes.invalid(path, &name.into(), why);
    }
}

/// Reports the items that repeat an earlier item's `key`.
pub(super) fn unique(list: &[Value], key: &str, path: &str, causes: &mut Causes) {
    let mut seen = HashSet::new();
    for (at, item) in list.iter().enumerate() {
        if !seen.insert(text(item, key)) {
            causes.duplicate(format!("{path}[{at}].{key}"), &text(item, key).into());
        }
    }
}

pub(super) fn driver(name: &str, path: &str, causes: &mut Causes) {
    if name.is_empty() {
        causes.required(path, "");
    }
    storage::driver(name, &path, causes);
}

/// Validates the name of an attribute or a capacity: a C identifier with an optional domain.
pub(super) fn attribute_name(name: &str, path: &str, causes: &mut Causes) {
    let identifier = match name.split_once('/') {
        // Kubernetes does not check a name with several slashes.
        Some((_, rest)) if rest.contains('/') => return,
        Some((domain, identifier)) => {
            driver(domain, path, causes);
            identifier
        }
        None => name,
    };
    if identifier.len() > IDENTIFIER_LEN_MAX {
        causes.too_long(path, IDENTIFIER_LEN_MAX);
    }
    let starts_well = identifier.starts_with(|c: char| !c.is_ascii_digit());
    if !starts_well || !identifier.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
        let why = "a valid C identifier must start with alphabetic character or '_', followed by a string of \
                   alphanumeric characters or '_'";
        causes.invalid(path, &identifier.into(), why);
    }
}

fn device(request: &Value, path: &str, causes: &mut Causes) {
    causes.required_form(format!("{path}.deviceClassName"), text(request, "deviceClassName"), dns_subdomain);
    selectors(&request["selectors"], &format!("{path}.selectors"), causes);
    tolerations(&request["tolerations"], &format!("{path}.tolerations"), causes);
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

pub(super) fn tolerations(of: &Value, path: &str, causes: &mut Causes) {
    causes.too_many(path, items(of).len(), TOLERATIONS_MAX);
    for (at, toleration) in items(of).iter().enumerate() {
        let (path, value) = (format!("{path}[{at}]"), text(toleration, "value"));
        causes.form(format!("{path}.key"), text(toleration, "key"), label_key);
        match text(toleration, "operator") {
            "" | "Equal" => causes.form(format!("{path}.value"), value, label_value),
            "Exists" if value.is_empty() => {}
            "Exists" => causes.invalid(format!("{path}.value"), &value.into(), "must be empty for operator `Exists`"),
            other => causes.not_supported(format!("{path}.operator"), other, &["Equal", "Exists"]),
        }
        if !text(toleration, "effect").is_empty() {
            causes.one_of(format!("{path}.effect"), &toleration["effect"], &TAINT_EFFECTS);
        }
    }
}

pub(super) fn selectors(of: &Value, path: &str, causes: &mut Causes) {
    let selectors = items(of);
    causes.too_many(path, selectors.len(), SELECTORS_MAX);
    for (at, selector) in selectors.iter().enumerate() {
        let path = format!("{path}[{at}].cel");
        let expression = text(&selector["cel"], "expression");
        if selector["cel"].is_null() {
            causes.required(path, "");
        } else if expression.len() > EXPRESSION_LEN_MAX {
            causes.too_long(format!("{path}.expression"), EXPRESSION_LEN_MAX);
        } else if let Err(why) = Selector::compile(expression) {
            causes.invalid(format!("{path}.expression"), &expression.into(), &format!("compilation failed: {why}"));
        }
    }
}

/// Validates opaque configuration, which only the driver interprets.
pub(super) fn configurations(of: &Value, path: &str, causes: &mut Causes) {
    causes.too_many(path, items(of).len(), CONFIGS_MAX);
    opaque_parameters(of, path, causes);
}

/// Like [`configurations`], for a list of any length.
pub(super) fn opaque_parameters(of: &Value, path: &str, causes: &mut Causes) {
    for (at, configuration) in items(of).iter().enumerate() {
        let (opaque, path) = (&configuration["opaque"], format!("{path}[{at}].opaque"));
        if opaque.is_null() {
            causes.required(path, "");
            continue;
        }
        driver(text(opaque, "driver"), &format!("{path}.driver"), causes);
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
