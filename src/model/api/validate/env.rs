//! Validates environment variables and downward API references.

use serde_json::Value;

use super::{Causes, Path, items, names, text};
use crate::quantity::Quantity;

/// The pod fields that an environment variable may reference.
const OF_VARIABLES: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// The pod fields that a volume file may reference.
pub const OF_FILES: [&str; 5] =
    ["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];
/// Fields that are known but not exposed to containers.
const KNOWN: [&str; 4] = ["spec.host", "spec.restartPolicy", "spec.schedulerName", "status.phase"];
const RESOURCES: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
/// The allowed divisors for memory and storage.
const UNITS: [&str; 13] = ["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];
const SOURCES: [&str; 5] = ["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef", "fileKeyRef"];

pub fn variables(env: &Value, path: Path<'_>, causes: &mut Causes) {
    for (at, variable) in items(env).iter().enumerate() {
        let path = format_args!("{path}[{at}]");
        causes.required_form(format_args!("{path}.name"), text(variable, "name"), names::env_name);
        if variable["valueFrom"].is_null() {
            continue;
        }
        let (source, path) = (&variable["valueFrom"], format_args!("{path}.valueFrom"));
        for kind in SOURCES.into_iter().filter(|kind| !source[*kind].is_null()) {
            let (of, path) = (&source[kind], format_args!("{path}.{kind}"));
            match kind {
                "fieldRef" => field(of, &OF_VARIABLES, &path, causes),
                "resourceFieldRef" => resource(of, false, &path, causes),
                "fileKeyRef" => {
                    causes.required_form(format_args!("{path}.key"), text(of, "key"), names::env_name);
                    causes.required_form(format_args!("{path}.volumeName"), text(of, "volumeName"), names::dns_label);
                    causes.required_form(format_args!("{path}.path"), text(of, "path"), names::file_path);
                }
                _ => {
                    let name = text(of, "name");
                    if let Err(why) = names::dns_subdomain(name) {
                        causes.invalid(format_args!("{path}.name"), &name.into(), &why);
                    }
                    causes.required_form(format_args!("{path}.key"), text(of, "key"), names::config_key);
                }
            }
        }
        let why = match SOURCES.iter().filter(|kind| !source[**kind].is_null()).count() {
            0 => {
                "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`"
            }
            _ if !text(variable, "value").is_empty() => "may not be specified when `value` is not empty",
            1 => continue,
            _ => "may not have more than one field specified at a time",
        };
        causes.invalid(path, &"".into(), why);
    }
}

pub fn whole_sources(sources: &Value, path: Path<'_>, causes: &mut Causes) {
    for (at, source) in items(sources).iter().enumerate() {
        let field = format_args!("{path}[{at}]");
        causes.form(format_args!("{field}.prefix"), text(source, "prefix"), names::env_name);
        let kinds = || ["configMapRef", "secretRef"].into_iter().filter(|kind| !source[*kind].is_null());
        for kind in kinds() {
            causes.required_form(
                format_args!("{field}.{kind}.name"),
                text(&source[kind], "name"),
                names::dns_subdomain,
            );
        }
        match kinds().count() {
            0 => causes.invalid(path, &"".into(), "must specify one of: `configMapRef` or `secretRef`"),
            1 => {}
            _ => causes.invalid(path, &"".into(), "may not have more than one field specified at a time"),
        }
    }
}

/// A `fieldRef`, whose field must be one of `allowed`, or a single label or annotation.
pub fn field(of: &Value, allowed: &[&str], path: Path<'_>, causes: &mut Causes) {
    let (version, name) = (text(of, "apiVersion"), text(of, "fieldPath"));
    let field = format_args!("{path}.fieldPath");
    let unknown = |why: String| format!("error converting fieldPath: {why}");
    if version.is_empty() {
        return causes.required(format_args!("{path}.apiVersion"), "");
    }
    if name.is_empty() {
        return causes.required(field, "");
    }
    if version != "v1" {
        return causes.invalid(field, &name.into(), &unknown(format!("unsupported pod version: {version}")));
    }
    // Such as `metadata.labels['app']`.
    let subscript = name.strip_suffix("']").and_then(|name| name.split_once("['")).filter(|(map, _)| !map.is_empty());
    match subscript {
        Some(("metadata.labels", key)) => causes.form(path, key, names::label_key),
        Some(("metadata.annotations", key)) => {
            if let Err(why) = names::qualified_name(&key.to_ascii_lowercase()) {
                causes.invalid(path, &key.into(), &why);
            }
        }
        Some(_) => {
            let why = unknown(format!("field label does not support subscript: {name}"));
            causes.invalid(field, &name.into(), &why);
        }
        None if allowed.contains(&name) => {}
        None if [&OF_VARIABLES[..], &OF_FILES, &KNOWN].concat().contains(&name) => {
            causes.not_supported(field, name, allowed);
        }
        None => causes.invalid(field, &name.into(), &unknown(format!("field label not supported: {name}"))),
    }
}

/// Validates a `resourceFieldRef`. In a `file`, it must name its container.
pub fn resource(of: &Value, file: bool, path: Path<'_>, causes: &mut Causes) {
    let name = text(of, "resource");
    let pages = ["limits.hugepages-", "requests.hugepages-"].iter().any(|prefix| name.starts_with(prefix));
    if file && text(of, "containerName").is_empty() {
        causes.required(format_args!("{path}.containerName"), "");
    } else if name.is_empty() {
        causes.required(format_args!("{path}.resource"), "");
    } else if !RESOURCES.contains(&name) && !pages {
        causes.not_supported(format_args!("{path}.resource"), name, &RESOURCES);
    }
    let Some(unit) = Quantity::from_value(&of["divisor"]).ok().filter(|unit| !unit.is_zero()) else { return };
    let (what, units) = match name.split_once('.').map_or("", |(_, what)| what) {
        "cpu" => ("cpu", &["1m", "1"][..]),
        "memory" => ("memory", &UNITS[..]),
        "ephemeral-storage" => ("local ephemeral storage", &UNITS[..]),
        _ if pages => ("hugepages", &UNITS[..]),
        _ => return,
    };
    if !units.contains(&&*unit.to_string()) {
        let list = units.join(if what == "cpu" { " and " } else { ", " });
        let why = format!("only divisor's values {list} are supported with the {what} resource");
        causes.invalid(format_args!("{path}.divisor"), &name.into(), &why);
    }
}
