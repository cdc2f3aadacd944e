//! Zone hints for `service.kubernetes.io/topology-mode: Auto`: each zone gets endpoints in proportion to its CPU.
//!
//! Pure. The safeguards are those of Kubernetes. If one applies, no endpoint has a hint, and nodes use all of them.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, ForZone};

use crate::pods::requests::milli;
use phalanx_failover::taints::is_silent;
use phalanx_network::ports::is_ready;
use phalanx_scheduler::state::ZONE_LABEL;

/// The annotations that request automatic topology hints, in order of precedence.
const MODES: [&str; 2] = ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
const SERVER_ROLES: [&str; 2] = ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
/// The highest expected load of an endpoint, as a percentage of an even share.
const LOAD_PERCENT_MAX: u128 = 120;

/// A node's zone, empty if it has none, and its allocatable CPU in millicores.
pub(super) type Capacity = (String, u64);
/// The allocatable CPU of each zone, in millicores.
pub(super) type Zones = BTreeMap<String, u128>;

pub(super) fn is_auto(service: &Service) -> bool {
    let mode = MODES.iter().find_map(|key| service.metadata.annotations.as_ref()?.get(*key));
    matches!(mode.map(String::as_str), Some("Auto" | "auto"))
}

/// Returns `None` for a node that does not count. Kubernetes excludes all servers, but ours run pods unless tainted.
pub(super) fn capacity(node: &Node) -> Option<Capacity> {
    let status = node.status.as_ref()?;
    let label = |key: &str| node.metadata.labels.as_ref()?.get(key);
    let is_ready = status.conditions.iter().flatten().any(|of| of.type_ == "Ready" && of.status == "True");
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let is_server = SERVER_ROLES.into_iter().any(|role| label(role).is_some());
    if !is_ready || is_silent(node) || (is_server && taints.any(|taint| taint.effect != "PreferNoSchedule")) {
        return None;
    }
    let cpu = status.allocatable.as_ref().and_then(|all| all.get("cpu")).map_or(0, milli);
    Some((label(ZONE_LABEL).cloned().unwrap_or_default(), u64::try_from(cpu).unwrap_or_default()))
}

/// Sums the nodes' capacities. The result is empty if a node lacks a zone or CPU.
pub(super) fn zones<'a>(nodes: impl IntoIterator<Item = &'a Capacity>) -> Zones {
    let mut zones = Zones::new();
    for (zone, cpu) in nodes {
        if zone.is_empty() || *cpu == 0 {
            return Zones::new();
        }
        *zones.entry(zone.clone()).or_default() += u128::from(*cpu);
    }
    zones
}

/// Sets the hints of the ready endpoints, which must be of one IP family. They stay in their own zone where possible.
pub(super) fn assign<'a>(endpoints: impl Iterator<Item = &'a mut Endpoint>, zones: &Zones) {
    let mut ready: Vec<&mut Endpoint> = endpoints.filter(|endpoint| is_ready(endpoint)).collect();
    let Some(mut quotas) = quotas(&ready, zones) else { return };
    for is_own in [true, false] {
        for endpoint in ready.iter_mut().filter(|endpoint| endpoint.hints.is_none()) {
            let suits = |zone: &str| !is_own || endpoint.zone.as_deref() == Some(zone);
            let Some(quota) = quotas.iter_mut().find(|quota| quota.count > 0 && suits(quota.zone)) else { continue };
            quota.count -= 1;
            let for_zones = Some(vec![ForZone { name: quota.zone.to_owned() }]);
            endpoint.hints = Some(EndpointHints { for_nodes: None, for_zones });
        }
    }
}

/// How many endpoints a zone gets.
struct Quota<'a> {
    zone: &'a str,
    count: u128,
    /// The endpoints that are in the zone.
    own: u128,
    /// The exact proportion, multiplied by the CPU of all zones.
    share: u128,
}

/// Returns `None` if there are fewer than two zones, an endpoint has no zone, or an endpoint would be overloaded.
fn quotas<'a>(ready: &[&mut Endpoint], zones: &'a Zones) -> Option<Vec<Quota<'a>>> {
    if zones.len() < 2 || ready.iter().any(|endpoint| endpoint.zone.as_deref().is_none_or(str::is_empty)) {
        return None;
    }
    let (endpoints, total) = (ready.len() as u128, zones.values().sum::<u128>());
    let mut quotas = Vec::new();
    for (zone, cpu) in zones {
        let own = ready.iter().filter(|endpoint| endpoint.zone.as_ref() == Some(zone)).count() as u128;
        let share = cpu * endpoints;
        quotas.push(Quota { zone, count: (share * 100).div_ceil(total * LOAD_PERCENT_MAX), own, share });
    }
    let spare = endpoints.checked_sub(quotas.iter().map(|quota| quota.count).sum::<u128>())?;
    for _ in 0..spare {
        // Among the zones below their share, prefer one that has a further endpoint of its own.
        let neediest = quotas.iter_mut().max_by_key(|quota| {
            let deficit = quota.share.saturating_sub(quota.count * total);
            (deficit > 0 && quota.count < quota.own, deficit)
        });
        neediest?.count += 1;
    }
    Some(quotas)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The hints for endpoints in these zones, given the CPU of the zones `a`, `b` and so on. A capital is an endpoint
    /// that is not ready, and `-` is none.
    fn hinted(endpoints: &str, cpus: &[u64]) -> String {
        let nodes: Vec<Capacity> = ('a'..='z').map(String::from).zip(cpus.iter().copied()).collect();
        let endpoint = |zone: char| -> Endpoint {
            let (ready, zone) = (!zone.is_uppercase(), (zone != '-').then(|| zone.to_lowercase().to_string()));
            serde_json::from_value(json!({"addresses": [], "zone": zone, "conditions": {"ready": ready}})).unwrap()
        };
        let mut endpoints: Vec<Endpoint> = endpoints.chars().map(endpoint).collect();
        assign(endpoints.iter_mut(), &zones(&nodes));
        let hint = |endpoint: Endpoint| Some(endpoint.hints?.for_zones?.pop()?.name);
        endpoints.into_iter().map(|endpoint| hint(endpoint).unwrap_or_else(|| "-".to_owned())).collect()
    }

    #[test]
    fn zones_get_endpoints_in_proportion_to_their_cpu() {
        assert_eq!(hinted("abc", &[1, 1, 1]), "abc");
        assert_eq!(hinted("aabB", &[2, 1]), "aab-");
        assert_eq!(hinted("aaaa", &[1, 1]), "aabb");
        assert_eq!(hinted("aabb", &[1, 3]), "abbb");
        assert_eq!(hinted("azbz", &[1, 1]), "aabb", "no node of zone z counts");
        for uneven in ["aaaabbb", "aaabbbb"] {
            assert_eq!(hinted(uneven, &[1, 1]), uneven);
        }
    }

    #[test]
    fn no_endpoint_has_a_hint_if_a_safeguard_applies() {
        assert_eq!(hinted("aa", &[1]), "--", "one zone");
        assert_eq!(hinted("ab", &[1, 1, 1]), "--", "fewer endpoints than zones");
        assert_eq!(hinted("aab", &[1, 1]), "---", "one would get half of the traffic");
        assert_eq!(hinted("a-", &[1, 1]), "--", "an endpoint without a zone");
        assert_eq!(hinted("ab", &[1, 1, 0]), "--", "a node without CPU");
    }

    #[test]
    fn ready_nodes_count_unless_they_are_tainted_servers() {
        let of = |ready: &str, taints: Value| {
            let labels = json!({ZONE_LABEL: "a", "node-role.kubernetes.io/control-plane": ""});
            let status = json!({"allocatable": {"cpu": "2"}, "conditions": [{"type": "Ready", "status": ready}]});
            let node = json!({"metadata": {"labels": labels}, "spec": {"taints": taints}, "status": status});
            capacity(&serde_json::from_value(node).unwrap())
        };
        assert_eq!(of("True", json!([])), Some(("a".to_owned(), 2_000)));
        assert_eq!(of("False", json!([])), None);
        assert_eq!(of("True", json!([{"key": "k", "effect": "NoSchedule"}])), None);
    }
}
