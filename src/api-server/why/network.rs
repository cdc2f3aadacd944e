//! Explains what the nodes' probes have found about firewalls and pod traffic.
//!
//! Pure. Each node reports that in its condition `PodNetworkReady`.

use serde_json::Value;

use crate::facts::{Facts, Finding, stated, written};
use crate::text::{self, because, list_at, str_at};

/// The key of the nodes in `Facts::others` that were read only for this module.
pub const NODES: &str = "ProbingNode";

const CONDITION: &str = "PodNetworkReady";
const DNS_BLOCKED: &str = "DNSBlocked";
const INGRESS_FILTERED: &str = "IngressFiltered";

pub fn of_node(node: &Value) -> Option<Finding> {
    failure(node).map(|state| finding("Its pod network does not work", state))
}

pub fn of_pod(pod: &Value, facts: &Facts) -> Option<Finding> {
    if pod["spec"]["hostNetwork"] == true {
        return None;
    }

    let name = str_at(pod, "/spec/nodeName");
    let node =
        facts.nodes.iter().chain(facts.others(NODES).unwrap_or_default()).find(|node| text::name(node) == name)?;
    failure(node).map(|state| finding(&format!("The pod network of its node {name} does not work"), state))
}

pub fn of_ingress(ingress: &Value, facts: &Facts) -> Vec<Finding> {
    let addresses = list_at(ingress, "/status/loadBalancer/ingress");
    let slices = facts.others("EndpointSlice").unwrap_or_default().iter().filter(|slice| is_backend(ingress, slice));
    let endpoints: Vec<&Value> = slices.flat_map(|slice| list_at(slice, "/endpoints")).collect();

    let of_one = |node: &Value| {
        let name = text::name(node);
        let state = stated(node, CONDITION)?;
        let has_backend = endpoints.iter().any(|endpoint| endpoint["nodeName"] == name);

        match str_at(state, "/reason") {
            INGRESS_FILTERED if !addresses.is_empty() => {
                Some(finding(&format!("Visitors may not reach it on {name}"), state))
            }
            DNS_BLOCKED => None,
            _ => failure(node)
                .filter(|_| has_backend)
                .map(|_| finding(&format!("Its backends on {name} are cut off"), state)),
        }
    };
    facts.others(NODES).unwrap_or_default().iter().filter_map(of_one).collect()
}

/// Whether an EndpointSlice belongs to one of the Ingress's Services.
fn is_backend(ingress: &Value, slice: &Value) -> bool {
    let service = &slice["metadata"]["labels"]["kubernetes.io/service-name"];
    let paths = list_at(ingress, "/spec/rules").iter().flat_map(|rule| list_at(rule, "/http/paths"));
    let mut backends = paths.map(|path| &path["backend"]).chain([&ingress["spec"]["defaultBackend"]]);
    service.is_string() && backends.any(|backend| backend["service"]["name"] == *service)
}

fn failure(node: &Value) -> Option<&Value> {
    stated(node, CONDITION).filter(|state| state["status"] == "False")
}

fn finding(obstacle: &str, state: &Value) -> Finding {
    Finding::new(because(obstacle, str_at(state, "/message"))).by([written(state)])
}
