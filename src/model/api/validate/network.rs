//! Validates the ports, protocols and addresses of Services and their endpoints.

use std::fmt::Display;
use std::net::IpAddr;

use serde_json::{Value, json};

use super::{Causes, items, names, text};
use crate::Object;

pub const PORT_RANGE: &str = "must be between 1 and 65535, inclusive";
pub const NO_IP: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
pub const NO_CIDR: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
pub const PROTOCOLS: [&str; 3] = ["SCTP", "TCP", "UDP"];

fn is_port(value: &Value) -> bool {
    value.as_i64().is_some_and(|port| (1..=65_535).contains(&port))
}

/// Validates a port number.
pub fn port(field: impl Display, value: &Value, causes: &mut Causes) {
    if !is_port(value) {
        causes.invalid(field, &if value.is_null() { json!(0) } else { value.clone() }, PORT_RANGE);
    }
}

/// Checks the format of an optional string for which empty is not the same as missing.
pub fn form_if_set(field: impl Display, value: &Value, check: fn(&str) -> Result<(), String>, causes: &mut Causes) {
    if let Some(Err(why)) = value.as_str().map(check) {
        causes.invalid(field, value, &why);
    }
}

/// The error for an address that clients cannot be sent to: unspecified, loopback or link-local.
fn special(ip: IpAddr) -> Option<String> {
    let local = "may not be in the link-local range (169.254.0.0/16, fe80::/10)";
    let multicast = "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)";
    let why = match ip {
        ip if ip.is_unspecified() => return Some(format!("may not be unspecified ({ip})")),
        ip if ip.is_loopback() => "may not be in the loopback range (127.0.0.0/8, ::1/128)",
        IpAddr::V4(ip) if ip.is_link_local() => local,
        IpAddr::V6(ip) if ip.is_unicast_link_local() => local,
        IpAddr::V4(ip) if ip.octets()[..3] == [224, 0, 0] => multicast,
        IpAddr::V6(ip) if ip.segments()[0] == 0xff02 => multicast,
        _ => return None,
    };
    Some(why.to_owned())
}

/// Validates an external IP address.
pub fn outside(field: impl Display, value: &Value, causes: &mut Causes) {
    match value.as_str().unwrap_or_default().parse().map(special) {
        Ok(None) => {}
        Ok(Some(why)) => causes.invalid(field, value, &why),
        Err(_) => causes.invalid(field, value, NO_IP),
    }
}

/// Rejects newly added special addresses in a user's write, because they would direct nodes to themselves or outside
/// the cluster. Controllers may write them, because pods without their own network have such addresses.
pub fn special_addresses(
    addresses: fn(&Object) -> Vec<(String, String)>,
    old: Option<&Object>,
    new: &Object,
    causes: &mut Causes,
) {
    let known: Vec<String> = old.map(addresses).into_iter().flatten().map(|(_, ip)| ip).collect();
    for (field, ip) in addresses(new).into_iter().filter(|(_, ip)| !known.contains(ip)) {
        if let Some(why) = ip.parse().ok().and_then(special) {
            causes.invalid(field, &ip.into(), &why);
        }
    }
}

/// Validates the load balancer status of a Service or an Ingress.
pub fn balancer(status: &Value, causes: &mut Causes) {
    for (at, place) in items(&status["loadBalancer"]["ingress"]).iter().enumerate() {
        let path = format!("status.loadBalancer.ingress[{at}]");
        let (ip, host) = (text(place, "ip"), text(place, "hostname"));
        if !ip.is_empty() && ip.parse::<IpAddr>().is_err() {
            causes.invalid(format_args!("{path}.ip"), &ip.into(), NO_IP);
        }
        causes.form(format_args!("{path}.hostname"), host, names::dns_subdomain);
        if host.parse::<IpAddr>().is_ok() {
            causes.invalid(format_args!("{path}.hostname"), &host.into(), "must be a DNS name, not an IP address");
        }
        let mode = &place["ipMode"];
        if !mode.is_null() && ip.is_empty() {
            causes.forbidden(format_args!("{path}.ipMode"), "may not be specified when `ip` is not set");
        } else {
            causes.one_of_if_any(format_args!("{path}.ipMode"), mode, &["Proxy", "VIP"]);
        }
    }
}
