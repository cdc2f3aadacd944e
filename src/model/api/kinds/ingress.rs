//! Ingress: routes external requests to Services.

use std::net::IpAddr;

use serde_json::Value;

use super::{Access, KindDef, Rules};
use crate::Object;
use crate::fields::{items, text, text_or};
use crate::meta::{annotation, child_mut};
use crate::service::balancer_defaults;
use crate::table::{AGE, Column, NAME, NONE, Row, balancer, some};
use crate::validate::{Causes, names, network};

pub static KIND: KindDef = KindDef {
    short_names: &["ing"],
    has_status: true,
    has_generation: true,
    access: Access::Write,
    example: "{spec: {defaultBackend: {service: {name: a, port: {number: 80}}}}}",
    rules: Rules {
        defaults,
        validate,
        validate_create,
        validate_status: |_, new, causes| network::balancer(&new["status"], causes),
        columns: &[
            NAME,
            Column::text(
                "Class",
                "The name of the IngressClass resource that should be used for additional configuration",
            ),
            Column::text("Hosts", "Hosts that incoming requests are matched against before the ingress rule"),
            Column::text("Address", "Address is a list containing ingress points for the load-balancer").of_status(),
            Column::text("Ports", "Ports of TLS configurations that open"),
            AGE,
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("networking.k8s.io", "v1", "Ingress", "ingresses")
};

/// The annotation that named the class before the field existed.
const CLASS: &str = "kubernetes.io/ingress.class";
/// Sequences that are not allowed in an Ingress path.
const PATH_SEQUENCES: [&str; 5] = ["//", "/./", "/../", "%2f", "%2F"];

fn defaults(ingress: &mut Object) {
    child_mut(ingress, "spec");
    balancer_defaults(ingress, false);
}

fn validate(obj: &Object, causes: &mut Causes) {
    let spec = &obj["spec"];
    let rules = items(&spec["rules"]);
    if rules.is_empty() && spec["defaultBackend"].is_null() {
        // As Go prints an empty list.
        let why = "Invalid value: null: either `defaultBackend` or `rules` must be specified";
        causes.push("FieldValueInvalid", "spec", why.to_owned());
    }
    if !spec["defaultBackend"].is_null() {
        backend(&spec["defaultBackend"], "spec.defaultBackend", causes);
    }
    for (at, rule) in rules.iter().enumerate() {
        let path = format!("spec.rules[{at}]");
        let host = text(rule, "host");
        if host.parse::<IpAddr>().is_ok() {
            causes.invalid(format!("{path}.host"), &host.into(), "must be a DNS name, not an IP address");
        }
        causes.form(format!("{path}.host"), host, names::host_pattern);
        if rule["http"].is_null() {
            continue;
        }
        let paths = items(&rule["http"]["paths"]);
        if paths.is_empty() {
            causes.required(format!("{path}.http.paths"), "");
        }
        for (n, entry) in paths.iter().enumerate() {
            http_path(entry, &format!("{path}.http.paths[{n}]"), causes);
        }
    }
    for (at, tls) in items(&spec["tls"]).iter().enumerate() {
        for (n, name) in items(&tls["hosts"]).iter().enumerate() {
            let name = name.as_str().unwrap_or_default();
            if let Err(why) = names::host_pattern(name) {
                causes.invalid(format!("spec.tls[{at}].hosts[{n}]"), &name.into(), &why);
            }
        }
        causes.form(format!("spec.tls[{at}].secretName"), text(tls, "secretName"), names::dns_subdomain);
    }
    network::form_if_set("spec.ingressClassName", &spec["ingressClassName"], names::dns_subdomain, causes);
}

fn validate_create(obj: &Object, causes: &mut Causes) {
    let class = &obj["spec"]["ingressClassName"];
    if let Some(old_way) = annotation(obj, CLASS).filter(|name| !class.is_null() && class != name) {
        let why = "must match `ingressClassName` when both are specified";
        causes.invalid(format!("annotations.{CLASS}"), &old_way.into(), why);
    }
}

fn http_path(entry: &Value, path: &str, causes: &mut Causes) {
    let value = text(entry, "path");
    match text(entry, "pathType") {
        "" => return causes.required(format!("{path}.pathType"), "pathType must be specified"),
        "Exact" | "Prefix" => {
            if !value.starts_with('/') {
                causes.invalid(format!("{path}.path"), &value.into(), "must be an absolute path");
            }
            for sequence in PATH_SEQUENCES.iter().filter(|sequence| value.contains(**sequence)) {
                causes.invalid(format!("{path}.path"), &value.into(), &format!("must not contain '{sequence}'"));
            }
            for end in ["/..", "/."].into_iter().filter(|end| value.ends_with(end)) {
                causes.invalid(format!("{path}.path"), &value.into(), &format!("cannot end with '{end}'"));
            }
        }
        "ImplementationSpecific" if !value.is_empty() && !value.starts_with('/') => {
            causes.invalid(format!("{path}.path"), &value.into(), "must be an absolute path");
        }
        "ImplementationSpecific" => {}
        other => {
            let supported = ["Exact", "ImplementationSpecific", "Prefix"];
            causes.not_supported(format!("{path}.pathType"), other, &supported);
        }
    }
    backend(&entry["backend"], &format!("{path}.backend"), causes);
}

fn backend(backend: &Value, path: &str, causes: &mut Causes) {
    let service = &backend["service"];
    match (service.is_null(), backend["resource"].is_null()) {
        (false, false) => causes.invalid(path, &"".into(), "cannot set both resource and service backends"),
        (true, true) => causes.invalid(path, &"".into(), "resource or service backend is required"),
        (true, false) => {
            let (resource, path) = (&backend["resource"], format!("{path}.resource"));
            network::form_if_set(format!("{path}.apiGroup"), &resource["apiGroup"], names::dns_subdomain, causes);
            for field in ["kind", "name"] {
                causes.required_form(format!("{path}.{field}"), text(resource, field), names::path_segment);
            }
        }
        (false, true) => {
            match text(service, "name") {
                "" => causes.required(format!("{path}.service.name"), ""),
                name => {
                    if let Err(why) = names::dns_label(name) {
                        causes.invalid(format!("{path}.service.name"), &name.into(), &why);
                    }
                }
            }
            let (name, number) = (text(&service["port"], "name"), &service["port"]["number"]);
            match (name.is_empty(), number.as_i64().unwrap_or(0) == 0) {
                (false, false) => causes.invalid(path, &"".into(), "cannot set both port name & port number"),
                (true, true) => causes.required(path, "port name or number is required"),
                (false, true) => {
                    if let Err(why) = names::port_name(name) {
                        causes.invalid(format!("{path}.service.port.name"), &name.into(), &why);
                    }
                }
                (true, false) => network::port(format!("{path}.service.port.number"), number, causes),
            }
        }
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let object = row.object;
    let spec = &object["spec"];
    let hosts: Vec<String> = items(&spec["rules"])
        .iter()
        .map(|rule| text_or(&rule["host"], "").to_owned())
        .filter(|host| !host.is_empty())
        .collect();
    let [http, https] = crate::ingress::served_ports(&object["status"]["loadBalancer"]["ingress"][0]);
    let ports = if items(&spec["tls"]).is_empty() { http.to_string() } else { format!("{http}, {https}") };
    vec![
        row.name(),
        text_or(&spec["ingressClassName"], NONE).into(),
        some(&hosts, "*").into(),
        balancer(&object["status"]).into(),
        ports.into(),
        row.age(),
    ]
}
