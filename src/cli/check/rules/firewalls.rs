//! The check of what other hosts can reach although a node's firewall is closed.

use std::collections::BTreeSet;

use phalanx_cli_base::text::{int_at, list_at, name, str_at};
use serde_json::Value;

use super::Found;
use crate::Severity::Medium;
use crate::facts::Facts;

pub fn firewalls(facts: &Facts, found: &mut Found) {
    let mut reports = found.reports(facts, &["server", "agent"], "firewall");
    reports.retain(|(_, report)| report["forwards"] == true);

    let mut ports = Vec::new();
    for (node, report) in &reports {
        if report["admitsAllHosts"] == true {
            let message =
                format!("any host on the network of {node} can reach pods and cluster IPs, whatever its firewall");
            let fix = format!("restart {node} with `--pod-clients none`, or with the networks that you route to pods");
            found.add(Medium, node, message, fix);
        }

        let host_ports = list_at(report, "/hostPorts").iter().filter_map(Value::as_str);
        ports.extend(host_ports.collect::<BTreeSet<_>>().iter().map(|port| format!("{port} (host port on {node})")));
    }

    if !reports.is_empty() {
        ports.extend(found.read(&facts.services).unwrap_or_default().iter().flat_map(published));
    }
    if !ports.is_empty() {
        found.notes.push(format!("open despite the nodes' firewalls: {}", ports.join(", ")));
    }
}

/// The ports at which nodes forward other hosts' connections to a Service.
fn published(service: &Value) -> Vec<String> {
    let owner = format!("{}/{}", str_at(service, "/metadata/namespace"), name(service));
    let external = list_at(service, "/spec/externalIPs").iter();
    let balanced = list_at(service, "/status/loadBalancer/ingress").iter().map(|address| &address["ip"]);
    let addresses: Vec<&str> = external.chain(balanced).filter_map(Value::as_str).collect();

    let mut ports = Vec::new();
    for port in list_at(service, "/spec/ports") {
        let protocol = port["protocol"].as_str().unwrap_or("TCP").to_lowercase();
        if let Some(number) = port["nodePort"].as_u64() {
            ports.push(format!("{number}/{protocol} (node port of {owner})"));
        }
        if !addresses.is_empty() {
            ports.push(format!("{}/{protocol} ({owner} at {})", int_at(port, "/port"), addresses.join(" and ")));
        }
    }
    ports
}
