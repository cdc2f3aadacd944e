//! EndpointSlice: a subset of a Service's endpoints.

use std::collections::HashSet;

use serde_json::{Map, Value};

use super::{Access, KindDef, Rules};
use crate::Object;
use crate::fields::{absent, each, items, text, text_or};
use crate::table::{AGE, Column, NAME, Row, UNSET, some};
use crate::validate::network::{PROTOCOLS, special_addresses};
use crate::validate::{Causes, names, network};

pub static KIND: KindDef = KindDef {
    has_generation: true,
    access: Access::Read,
    example: "{addressType: IPv4, endpoints: [{addresses: [10.1.2.3]}]}",
    rules: Rules {
        defaults,
        validate,
        validate_update,
        validate_user: |old, new, causes| special_addresses(addresses, old, new, causes),
        columns: &[
            NAME,
            Column::text("AddressType", "EndpointSlice.addressType"),
            Column::text("Ports", "EndpointSlice.ports"),
            Column::text("Endpoints", "EndpointSlice.endpoints"),
            AGE,
        ],
        cells,
        is_report: true,
        ..Rules::NONE
    },
    ..KindDef::new("discovery.k8s.io", "v1", "EndpointSlice", "endpointslices")
};

/// The maximum numbers of endpoints and ports in a slice, and of addresses and topology hints in an endpoint.
const ENDPOINTS_MAX: usize = 1_000;
const PORTS_MAX: usize = 20_000;
const ADDRESSES_MAX: usize = 100;
const HINTS_MAX: usize = 8;

fn defaults(slice: &mut Object) {
    let Some(slice) = slice.as_object_mut() else { return };
    for port in each(slice, "ports") {
        absent(port, "name", "");
        absent(port, "protocol", "TCP");
    }
    each(slice, "endpoints").for_each(|endpoint| absent(endpoint, "conditions", Map::new()));
}

/// Each address with its field path.
fn addresses(slice: &Object) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for (at, endpoint) in items(&slice["endpoints"]).iter().enumerate() {
        for (n, ip) in items(&endpoint["addresses"]).iter().enumerate() {
            found.push((format!("endpoints[{at}].addresses[{n}]"), ip.as_str().unwrap_or_default().to_owned()));
        }
    }
    found
}

fn validate(obj: &Object, causes: &mut Causes) {
    causes.one_of("addressType", &obj["addressType"], &["FQDN", "IPv4", "IPv6"]);
    let (endpoints, ports) = (items(&obj["endpoints"]), items(&obj["ports"]));
    causes.too_many("endpoints", endpoints.len(), ENDPOINTS_MAX);
    causes.too_many("ports", ports.len(), PORTS_MAX);
    for (at, endpoint) in endpoints.iter().enumerate() {
        let field = format!("endpoints[{at}].addresses");
        let addresses = items(&endpoint["addresses"]);
        if addresses.is_empty() {
            causes.required(&field, "must contain at least 1 address");
        }
        causes.too_many(&field, addresses.len(), ADDRESSES_MAX);
        for (n, address) in addresses.iter().enumerate() {
            let (field, word) = (format!("{field}[{n}]"), address.as_str().unwrap_or_default());
            let valid = match text(obj, "addressType") {
                "IPv4" => {
                    word.parse::<std::net::Ipv4Addr>().map(drop).map_err(|_| "must be a valid IPv4 address".to_owned())
                }
                "IPv6" => {
                    word.parse::<std::net::Ipv6Addr>().map(drop).map_err(|_| "must be a valid IPv6 address".to_owned())
                }
                _ => names::full_domain(word),
            };
            if let Err(why) = valid {
                causes.invalid(field, address, &why);
            }
        }
        let path = format!("endpoints[{at}]");
        network::form_if_set(format!("{path}.hostname"), &endpoint["hostname"], names::dns_label, causes);
        network::form_if_set(format!("{path}.nodeName"), &endpoint["nodeName"], names::dns_subdomain, causes);
        for list in ["forZones", "forNodes"] {
            let (hints, path) = (items(&endpoint["hints"][list]), format!("{path}.hints.{list}"));
            causes.too_many(&path, hints.len(), HINTS_MAX);
            let mut seen = HashSet::new();
            for (at, hint) in hints.iter().enumerate() {
                let (name, field) = (text(hint, "name"), format!("{path}[{at}].name"));
                if !seen.insert(name) {
                    causes.duplicate(&field, &name.into());
                }
                let check = if list == "forNodes" { names::dns_subdomain } else { names::label_value };
                if let Err(why) = check(name) {
                    causes.invalid(field, &name.into(), &why);
                }
            }
        }
    }
    let mut seen = HashSet::new();
    for (at, port) in ports.iter().enumerate() {
        let name = text(port, "name");
        if !name.is_empty()
            && let Err(why) = names::dns_label(name)
        {
            causes.invalid(format!("ports[{at}].name"), &name.into(), &why);
        }
        if !seen.insert(name) {
            causes.duplicate(format!("ports[{at}].name"), &name.into());
        }
        causes.one_of_if_any(format!("ports[{at}].protocol"), &port["protocol"], &PROTOCOLS);
        network::form_if_set(format!("ports[{at}].appProtocol"), &port["appProtocol"], names::qualified_name, causes);
    }
}

fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    causes.immutable("addressType", &old["addressType"], &new["addressType"]);
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let object = row.object;
    let ports: Vec<String> = items(&object["ports"])
        .iter()
        .map(|port| {
            port["port"].as_i64().map_or_else(|| text_or(&port["name"], "*").to_owned(), |port| port.to_string())
        })
        .collect();
    let addresses: Vec<String> = items(&object["endpoints"])
        .iter()
        .flat_map(|endpoint| items(&endpoint["addresses"]))
        .filter_map(|address| address.as_str().map(str::to_owned))
        .collect();
    let address_type = text_or(&object["addressType"], "");
    vec![row.name(), address_type.into(), some(&ports, UNSET).into(), some(&addresses, UNSET).into(), row.age()]
}
