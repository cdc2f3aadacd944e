//! NetworkPolicy: the allowed ingress and egress traffic of pods.

use ipnet::IpNet;
use serde_json::{Map, Value, json};

use super::{Access, KindDef, Rules};
use crate::Object;
use crate::fields::{absent, each, items, text};
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME, selector};
use crate::validate::network::NO_CIDR;
use crate::validate::{Causes, meta, names, network};

pub static KIND: KindDef = KindDef {
    short_names: &["netpol"],
    has_generation: true,
    access: Access::Write,
    example: "{spec: {podSelector: {}}}",
    rules: Rules {
        defaults,
        validate,
        columns: &[NAME, Column::text("Pod-Selector", "NetworkPolicySpec.podSelector"), AGE],
        cells: |row| vec![row.name(), selector(&row.object["spec"]["podSelector"]).into(), row.age()],
        ..Rules::NONE
    },
    ..KindDef::new("networking.k8s.io", "v1", "NetworkPolicy", "networkpolicies")
};

fn defaults(policy: &mut Object) {
    let spec = child_mut(policy, "spec");
    absent(spec, "podSelector", Map::new());
    let has = |spec: &Map<String, Value>, rules: &str| {
        spec.get(rules).and_then(Value::as_array).is_some_and(|rules| !rules.is_empty())
    };
    let types = if has(spec, "egress") { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) };
    absent(spec, "policyTypes", types);
    for rules in ["ingress", "egress"] {
        for rule in each(spec, rules) {
            each(rule, "ports").for_each(|port| absent(port, "protocol", "TCP"));
        }
    }
}

fn validate(obj: &Object, causes: &mut Causes) {
    let spec = &obj["spec"];
    meta::label_selector(&spec["podSelector"], &"spec.podSelector", causes);
    for (rules, peers) in [("ingress", "from"), ("egress", "to")] {
        for (at, rule) in items(&spec[rules]).iter().enumerate() {
            let path = format!("spec.{rules}[{at}]");
            for (n, port) in items(&rule["ports"]).iter().enumerate() {
                policy_port(port, &format!("{path}.ports[{n}]"), causes);
            }
            for (n, peer) in items(&rule[peers]).iter().enumerate() {
                policy_peer(peer, &format!("{path}.{peers}[{n}]"), causes);
            }
        }
    }
    let types = items(&spec["policyTypes"]);
    if types.len() > 2 {
        causes.invalid("spec.policyTypes", &spec["policyTypes"], "may not specify more than two policyTypes");
        return;
    }
    for (at, kind) in types.iter().enumerate() {
        let word = kind.as_str().unwrap_or_default();
        if !matches!(word, "Egress" | "Ingress") {
            causes.not_supported(format!("spec.policyTypes[{at}]"), word, &["Ingress", "Egress"]);
        }
    }
}

fn policy_port(port: &Value, path: &str, causes: &mut Causes) {
    let protocol = text(port, "protocol");
    if !matches!(protocol, "TCP" | "UDP" | "SCTP") {
        causes.not_supported(format!("{path}.protocol"), protocol, &["TCP", "UDP", "SCTP"]);
    }
    let end = &port["endPort"];
    match &port["port"] {
        Value::Null if !end.is_null() => {
            causes.invalid(format!("{path}.endPort"), end, "may not be specified when `port` is not specified");
        }
        Value::Null => {}
        Value::String(name) => {
            if !end.is_null() {
                let why = "may not be specified when `port` is non-numeric";
                causes.invalid(format!("{path}.endPort"), end, why);
            }
            if let Err(why) = names::port_name(name) {
                causes.invalid(format!("{path}.port"), &name.as_str().into(), &why);
            }
        }
        number => {
            network::port(format!("{path}.port"), number, causes);
            if !end.is_null() {
                if end.as_i64() < number.as_i64() {
                    causes.invalid(format!("{path}.endPort"), end, "must be greater than or equal to `port`");
                }
                network::port(format!("{path}.endPort"), end, causes);
            }
        }
    }
}

fn policy_peer(peer: &Value, path: &str, causes: &mut Causes) {
    let mut others = 0_u8;
    for field in ["podSelector", "namespaceSelector"] {
        if !peer[field].is_null() {
            others += 1;
            meta::label_selector(&peer[field], &format!("{path}.{field}"), causes);
        }
    }
    let block = &peer["ipBlock"];
    match (block.is_null(), others) {
        (true, 0) => causes.required(path, "must specify a peer"),
        (true, _) => {}
        (false, 1..) => causes.forbidden(path, "may not specify both ipBlock and another peer"),
        (false, 0) => ip_block(block, &format!("{path}.ipBlock"), causes),
    }
}

fn ip_block(block: &Value, path: &str, causes: &mut Causes) {
    let range = match text(block, "cidr") {
        "" => return causes.required(format!("{path}.cidr"), ""),
        text => text.parse::<IpNet>(),
    };
    let Ok(range) = range else {
        return causes.invalid(format!("{path}.cidr"), &block["cidr"], NO_CIDR);
    };
    for (at, except) in items(&block["except"]).iter().enumerate() {
        let field = format!("{path}.except[{at}]");
        match except.as_str().unwrap_or_default().parse::<IpNet>() {
            Err(_) => causes.invalid(field, except, NO_CIDR),
            Ok(except_range) => {
                if !range.contains(&except_range) || range.prefix_len() >= except_range.prefix_len() {
                    causes.invalid(field, except, "must be a strict subset of `cidr`");
                }
            }
        }
    }
}
