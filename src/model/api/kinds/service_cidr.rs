//! ServiceCIDR: a range from which Services get their addresses.

use ipnet::IpNet;
use serde_json::Value;

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::items;
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME, Row};
use crate::validate::{Causes, network};

pub static KIND: KindDef = KindDef {
    namespaced: false,
    has_status: true,
    example: "{spec: {cidrs: [10.200.0.0/16]}}",
    rules: Rules {
        defaults: |range| {
            child_mut(range, "spec");
            child_mut(range, "status");
        },
        validate,
        validate_update: |old: &Object, new: &Object, causes: &mut Causes| {
            causes.immutable("spec.cidrs", &old["spec"]["cidrs"], &new["spec"]["cidrs"]);
        },
        columns: &[NAME, Column::text("CIDRs", "ServiceCIDRSpec.cidrs"), AGE],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("networking.k8s.io", "v1", "ServiceCIDR", "servicecidrs")
};

fn validate(range: &Object, causes: &mut Causes) {
    let path = "spec.cidrs";
    let (spec, cidrs) = (&range["spec"], items(&range["spec"]["cidrs"]));
    let parsed = |value: &Value| value.as_str().unwrap_or_default().parse::<IpNet>().ok();
    match cidrs {
        [] => return causes.required(path, "at least one CIDR required"),
        [_] => {}
        [first, second] => {
            let families = [first, second].map(|value| parsed(value).map(|net| net.addr().is_ipv4()));
            if families[0].is_none() || families[1].is_none() || families[0] == families[1] {
                let why = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
                return causes.invalid(path, spec, why);
            }
        }
        _ => return causes.invalid(path, spec, "may only hold up to 2 values"),
    }
    for (at, value) in cidrs.iter().enumerate() {
        let (path, text) = (format!("{path}[{at}]"), value.as_str().unwrap_or_default());
        let Some(net) = parsed(value) else {
            causes.invalid(path, value, network::NO_CIDR);
            continue;
        };
        if net.addr() != net.network() {
            causes.invalid(&path, value, "wrong CIDR format, IP doesn't match network IP address");
        }
        if net.to_string() != text {
            causes.invalid(path, value, "CIDR not in RFC 5952 canonical format");
        }
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let cidrs: Vec<&str> = items(&row.object["spec"]["cidrs"]).iter().filter_map(Value::as_str).collect();
    vec![row.name(), cidrs.join(",").into(), row.age()]
}
