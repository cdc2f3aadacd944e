//! IPAddress: records that an address is allocated.

use std::net::IpAddr;

use serde_json::Value;

use super::{KindDef, Rules, in_group};
use crate::Object;
use crate::fields::text;
use crate::table::{Column, NAME, Row};
use crate::validate::{Causes, dns_subdomain, names, network};

pub static KIND: KindDef = KindDef {
    short_names: &["ip"],
    namespaced: false,
    example: "{metadata: {name: 10.200.0.7}, spec: {parentRef: {resource: services, name: a, namespace: default}}}",
    rules: Rules {
        name: |name| match name.parse::<IpAddr>() {
            Ok(ip) if ip.to_string() == name => Ok(()),
            Ok(ip) => Err(format!("must be in canonical form (\"{ip}\")")),
            Err(_) => Err(network::NO_IP.to_owned()),
        },
        validate,
        validate_update: |old: &Object, new: &Object, causes: &mut Causes| {
            causes.immutable("spec.parentRef", &old["spec"]["parentRef"], &new["spec"]["parentRef"]);
        },
        columns: &[NAME, Column::text("ParentRef", "IPAddressSpec.parentRef")],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("networking.k8s.io", "v1", "IPAddress", "ipaddresses")
};

fn validate(address: &Object, causes: &mut Causes) {
    let (parent, path) = (&address["spec"]["parentRef"], "spec.parentRef");
    if parent.is_null() {
        return causes.required(path, "");
    }
    causes.form(format!("{path}.group"), text(parent, "group"), dns_subdomain);
    for field in ["resource", "name"] {
        causes.required_form(format!("{path}.{field}"), text(parent, field), names::path_segment);
    }
    causes.form(format!("{path}.namespace"), text(parent, "namespace"), names::path_segment);
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let parent = &row.object["spec"]["parentRef"];
    let resource = in_group(text(parent, "resource"), text(parent, "group"));
    let words = [resource.as_str(), text(parent, "namespace"), text(parent, "name")];
    let words: Vec<&str> = words.into_iter().filter(|word| !word.is_empty()).collect();
    vec![row.name(), words.join("/").into()]
}
