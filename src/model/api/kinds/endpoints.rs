//! Endpoints: a Service's endpoints, in the form that predates EndpointSlices.

use std::net::IpAddr;

use serde_json::Value;

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::{absent, each, items, text, text_or};
use crate::table::{AGE, Column, NAME, NONE, Row, some};
use crate::validate::network::{NO_IP, PROTOCOLS, special_addresses};
use crate::validate::{Causes, names, network};

pub static KIND: KindDef = KindDef {
    short_names: &["ep"],
    rules: Rules {
        defaults,
        validate,
        validate_user: |old, new, causes| special_addresses(addresses, old, new, causes),
        columns: &[NAME, Column::text("Endpoints", "Endpoints.subsets"), AGE],
        cells,
        is_report: true,
        deprecation: Some("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice"),
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "Endpoints", "endpoints")
};

fn defaults(endpoints: &mut Object) {
    let Some(endpoints) = endpoints.as_object_mut() else { return };
    for subset in each(endpoints, "subsets") {
        each(subset, "ports").for_each(|port| absent(port, "protocol", "TCP"));
    }
}

/// Each address with its field path.
fn addresses(endpoints: &Object) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for (at, subset) in items(&endpoints["subsets"]).iter().enumerate() {
        for list in ["addresses", "notReadyAddresses"] {
            for (n, address) in items(&subset[list]).iter().enumerate() {
                found.push((format!("subsets[{at}].{list}[{n}].ip"), text(address, "ip").to_owned()));
            }
        }
    }
    found
}

fn validate(obj: &Object, causes: &mut Causes) {
    for (at, subset) in items(&obj["subsets"]).iter().enumerate() {
        let path = format!("subsets[{at}]");
        let (ready, waiting) = (items(&subset["addresses"]), items(&subset["notReadyAddresses"]));
        if ready.is_empty() && waiting.is_empty() {
            causes.required(&path, "must specify `addresses` or `notReadyAddresses`");
        }
        for (field, list) in [("addresses", ready), ("notReadyAddresses", waiting)] {
            for (n, address) in list.iter().enumerate() {
                let path = format!("{path}.{field}[{n}]");
                if text(address, "ip").parse::<IpAddr>().is_err() {
                    causes.invalid(format!("{path}.ip"), &text(address, "ip").into(), NO_IP);
                }
                causes.form(format!("{path}.hostname"), text(address, "hostname"), names::dns_label);
                network::form_if_set(format!("{path}.nodeName"), &address["nodeName"], names::dns_subdomain, causes);
            }
        }
        let ports = items(&subset["ports"]);
        for (n, port) in ports.iter().enumerate() {
            if ports.len() > 1 && text(port, "name").is_empty() {
                causes.required(format!("{path}.ports[{n}].name"), "");
            }
            causes.form(format!("{path}.ports[{n}].name"), text(port, "name"), names::dns_label);
            network::form_if_set(
                format!("{path}.ports[{n}].appProtocol"),
                &port["appProtocol"],
                names::qualified_name,
                causes,
            );
            network::port(format!("{path}.ports[{n}].port"), &port["port"], causes);
            causes.one_of(format!("{path}.ports[{n}].protocol"), &port["protocol"], &PROTOCOLS);
        }
    }
}

/// `1.2.3.4:80`, or `[::1]:80`.
fn host_port(ip: &str, port: &Value) -> String {
    if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let object = row.object;
    let subsets = items(&object["subsets"]);
    let mut shown = Vec::new();
    for subset in subsets {
        let addresses = || items(&subset["addresses"]).iter().map(|address| text_or(&address["ip"], ""));
        let ports = items(&subset["ports"]);
        if ports.is_empty() {
            shown.extend(addresses().map(str::to_owned));
        }
        for port in ports {
            shown.extend(addresses().map(|ip| host_port(ip, &port["port"])));
        }
    }
    vec![row.name(), some(&shown, if subsets.is_empty() { NONE } else { "" }).into(), row.age()]
}
