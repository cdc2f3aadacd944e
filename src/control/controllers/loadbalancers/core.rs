//! Chooses the address of a LoadBalancer Service, and the node that announces it.
//!
//! Pure. A Service keeps its address while the pool contains it and the Service requests no other. It keeps its node
//! while that is ready, is on the address's network if any node is, and has an endpoint if the traffic policy is local.
//! So nothing moves unnecessarily.
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::Ipv4Addr;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{LoadBalancerIngress, LoadBalancerStatus, Node, Service, ServiceSpec, ServiceStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use phalanx_api::meta::SUSPECT;
use phalanx_api::service::{ANNOUNCED, BALANCED, BALANCED_BY};
use phalanx_failover::taints::{is_not_ready, is_out_of_service, is_silent};
use phalanx_network::load_balancer::{AddressPool, Networks, ON_NETWORKS};

use crate::pods::clock::is_ahead;

/// The `spec.loadBalancerClass` that this cluster serves, besides Services without a class.
const CLASS: &str = "phalanx.dev/load-balancer";
/// How long a suspect node may keep an address. It learns of no change to the endpoints meanwhile.
const SUSPECT_MAX: SignedDuration = SignedDuration::from_secs(15);

/// The nodes that can announce addresses, each with its networks; `None` for a node that reports none.
pub type Nodes = BTreeMap<String, Option<Networks>>;

/// The inputs of a decision, besides the Service.
pub struct View<'a> {
    /// `None` if no pool is configured.
    pub pool: Option<&'a AddressPool>,
    /// The addresses of other Services, and the virtual IP of the API.
    pub taken: BTreeSet<Ipv4Addr>,
    pub nodes: &'a Nodes,
    /// The nodes with a ready endpoint of the Service.
    pub local: BTreeSet<String>,
}

/// The desired state of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub address: Option<Ipv4Addr>,
    pub node: Option<String>,
    /// Why there is no address.
    pub complaint: Option<String>,
    /// Why the address may be unreachable.
    pub warning: Option<String>,
}

/// Whether this cluster gives the service an address.
pub fn is_ours(service: &Service) -> bool {
    let ours = |spec: &ServiceSpec| {
        spec.type_.as_deref() == Some("LoadBalancer")
            && spec.load_balancer_class.as_deref().is_none_or(|of| of == CLASS)
    };
    service.metadata.deletion_timestamp.is_none() && service.spec.as_ref().is_some_and(ours)
}

/// The address that a service was given. Its status still has it after a client has replaced the annotations.
pub fn address(service: &Service) -> Option<Ipv4Addr> {
    reserved(service).or_else(|| shown(service).filter(|_| is_ours(service)))
}

/// The address that the store has reserved for a Service.
fn reserved(service: &Service) -> Option<Ipv4Addr> {
    annotated(service).or_else(|| announcement(service).and_then(|_| shown(service)))
}

pub fn annotated(service: &Service) -> Option<Ipv4Addr> {
    service.metadata.annotations.as_ref()?.get(BALANCED)?.parse().ok()
}

fn shown(service: &Service) -> Option<Ipv4Addr> {
    service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?.first()?.ip.as_ref()?.parse().ok()
}

/// A Service's condition [`ANNOUNCED`].
pub fn announcement(service: &Service) -> Option<&Condition> {
    service.status.as_ref()?.conditions.iter().flatten().find(|condition| condition.type_ == ANNOUNCED)
}

/// The node that a Service's address is assigned to.
pub fn holder(service: &Service) -> Option<&String> {
    let annotated = service.metadata.annotations.as_ref().and_then(|all| all.get(BALANCED_BY));
    annotated.or_else(|| announcement(service).map(|condition| &condition.message))
}

/// Whether a node has been suspect so briefly that it may keep an address for which its machine still answers.
pub fn is_briefly_suspect(node: &Node, now: Timestamp) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    // A returning node loses this condition before its taint.
    let since = conditions.find(|of| of.type_ == SUSPECT).and_then(|of| of.last_transition_time.as_ref());
    let is_recent = since.is_none_or(|since| now.duration_since(since.0) < SUSPECT_MAX && !is_ahead(since.0, now));
    is_silent(node) && is_recent && !is_not_ready(node) && !is_out_of_service(node)
}

/// The address that `other` keeps from `service`. An outdated status does not take an address from its holder.
pub fn taken_by(other: &Service, service: &Service) -> Option<Ipv4Addr> {
    reserved(other).or_else(|| address(other).filter(|address| reserved(service) != Some(*address)))
}

/// Whether a node can announce addresses: it is ready, and its pods have an isolated network.
pub fn can_answer(node: &Node) -> bool {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut holding = conditions.filter(|of| of.status == "True");
    let ready = holding.clone().any(|of| of.type_ == "Ready") && !is_silent(node);
    ready && holding.any(|of| of.type_ == "PodsIsolated" && of.reason.as_deref() == Some("Isolated"))
}

/// The networks that a node reports.
pub fn networks(node: &Node) -> Option<Networks> {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    Some(Networks::told(conditions.find(|of| of.type_ == ON_NETWORKS)?.message.as_deref()?))
}

pub fn plan(service: &Service, view: &View<'_>) -> Plan {
    if !is_ours(service) {
        return Plan::default();
    }
    let spec = service.spec.clone().unwrap_or_default();
    let asked = spec.load_balancer_ip.as_deref().filter(|ip| !ip.is_empty());
    let address = match choose(address(service), asked, view) {
        Ok(address) => address,
        Err(why) => return Plan { complaint: Some(why), ..Plan::default() },
    };
    let only_local = spec.external_traffic_policy.as_deref() == Some("Local");
    let fits = |node: &String| !only_local || view.local.contains(node);
    let is_near = |node: &String| view.nodes[node].as_ref().is_none_or(|networks| networks.have(address));
    let mut able: Vec<&String> = view.nodes.keys().filter(|node| fits(node)).collect();
    let is_far = !able.iter().any(|node| is_near(node));
    able.retain(|node| is_far || is_near(node));
    let node = holder(service).filter(|now| able.contains(now));
    // Rendezvous hashing spreads the addresses, and moves only those of a node that leaves.
    let node = node.or_else(|| able.into_iter().max_by_key(|node| weight(address, node)));
    let warning = node.filter(|_| is_far).map(|node| {
        format!(
            "no node that can announce {address} is on its network: clients reach it only through a route to {node}"
        )
    });
    Plan { address: Some(address), node: node.cloned(), complaint: None, warning }
}

fn choose(now: Option<Ipv4Addr>, asked: Option<&str>, view: &View<'_>) -> Result<Ipv4Addr, String> {
    let none =
        "no load balancer address pool is configured: start `phalanx up` or a server with --load-balancer-addresses";
    let pool = view.pool.ok_or(none)?;
    let free = |address: &Ipv4Addr| pool.contains(*address) && !view.taken.contains(address);
    if let Some(asked) = asked {
        let wanted = asked.parse().ok().filter(|address| pool.contains(*address));
        let wanted = wanted.ok_or_else(|| format!("{asked} is not in the load balancer address pool ({pool})"))?;
        return Some(wanted).filter(free).ok_or_else(|| format!("another service has the address {asked}"));
    }
    let chosen = now.filter(free).or_else(|| pool.addresses().find(free));
    chosen.ok_or_else(|| format!("all addresses in the load balancer pool ({pool}) are in use"))
}

fn weight(address: Ipv4Addr, node: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (address, node).hash(&mut hasher);
    hasher.finish()
}

/// A Service's desired annotations. Unrelated ones are kept.
pub fn annotations(service: &Service, plan: &Plan) -> BTreeMap<String, String> {
    let mut annotations = service.metadata.annotations.clone().unwrap_or_default();
    let address = plan.address.map(|address| address.to_string());
    for (name, value) in [(BALANCED, address), (BALANCED_BY, plan.node.clone())] {
        match value {
            Some(value) => drop(annotations.insert(name.to_owned(), value)),
            None => drop(annotations.remove(name)),
        }
    }
    annotations
}

/// A Service's status for this plan.
pub fn status(service: &Service, plan: &Plan) -> ServiceStatus {
    let ingress = |address: Ipv4Addr| LoadBalancerIngress {
        ip: Some(address.to_string()),
        ip_mode: Some("VIP".to_owned()),
        ..LoadBalancerIngress::default()
    };
    let balancer = LoadBalancerStatus { ingress: plan.address.map(|address| vec![ingress(address)]) };
    ServiceStatus { load_balancer: Some(balancer), ..service.status.clone().unwrap_or_default() }
}

/// A Service's desired conditions. Unrelated ones are kept.
pub fn conditions(service: &Service, plan: &Plan, now: Timestamp) -> Vec<Condition> {
    let mut conditions = service.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let (status, reason, message) = match plan.node.as_deref() {
        Some(node) => ("True", "NodeChosen", node),
        None => ("False", "NoNode", "no node can announce the address"),
    };
    if plan.address.is_some() && announcement(service).is_some_and(|of| of.status == status && of.message == message) {
        return conditions;
    }
    conditions.retain(|condition| condition.type_ != ANNOUNCED);
    conditions.extend(plan.address.map(|_| Condition {
        type_: ANNOUNCED.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_transition_time: Time(now),
        observed_generation: None,
    }));
    conditions
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn service(spec: Value, annotations: Value) -> Service {
        let mut spec = spec;
        spec["type"] = "LoadBalancer".into();
        serde_json::from_value(json!({"metadata": {"name": "s", "annotations": annotations}, "spec": spec})).unwrap()
    }

    fn named(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    /// Nodes that report no networks.
    fn nodes(names: &[&str]) -> Nodes {
        names.iter().map(|name| ((*name).to_owned(), None)).collect()
    }

    fn ip(last: u8) -> Ipv4Addr {
        [192, 168, 1, last].into()
    }

    #[test]
    fn addresses_are_stable_can_be_requested_and_can_run_out() {
        let pool: AddressPool = "192.168.1.1-192.168.1.3".parse().unwrap();
        let all = nodes(&["n1"]);
        let plan_with = |spec: Value, annotations: Value, taken: &[u8], pool: Option<&AddressPool>| {
            let taken = taken.iter().map(|last| ip(*last)).collect();
            let view = View { pool, taken, nodes: &all, local: BTreeSet::new() };
            let plan = plan(&service(spec, annotations), &view);
            plan.address.ok_or(plan.complaint.unwrap_or_default())
        };
        let has = |last: u8| json!({BALANCED: ip(last).to_string()});
        let (some, none) = (Some(&pool), json!({}));
        assert_eq!(plan_with(none.clone(), none.clone(), &[1], some), Ok(ip(2)));
        assert_eq!(plan_with(none.clone(), has(3), &[1], some), Ok(ip(3)));
        // The pool has changed.
        assert_eq!(plan_with(none.clone(), has(9), &[1], some), Ok(ip(2)));
        let asks = |last: u8| json!({"loadBalancerIP": ip(last).to_string()});
        assert_eq!(plan_with(asks(1), has(3), &[], some), Ok(ip(1)));
        let refused = |result: Result<Ipv4Addr, String>, why: &str| {
            let said = result.expect_err("refused");
            assert!(said.contains(why), "{said}");
        };
        refused(plan_with(asks(1), none.clone(), &[1], some), "another service has");
        refused(plan_with(asks(9), none.clone(), &[], some), "not in the load balancer address pool");
        refused(plan_with(none.clone(), none.clone(), &[1, 2, 3], some), "all addresses");
        refused(plan_with(none.clone(), none.clone(), &[], None), "--load-balancer-addresses");
        let other = json!({"loadBalancerClass": "example.com/other"});
        assert_eq!(plan_with(other, has(1), &[], some), Err(String::new()), "it is not ours, and nothing is said");
    }

    #[test]
    fn an_address_survives_the_removal_of_its_annotation() {
        let (pool, all) = ("192.168.1.1-192.168.1.3".parse::<AddressPool>().unwrap(), nodes(&["n1"]));
        let view = View { pool: Some(&pool), taken: BTreeSet::new(), nodes: &all, local: BTreeSet::new() };
        let mut replaced = service(json!({}), json!({}));
        replaced.status = Some(status(&replaced, &Plan { address: Some(ip(3)), ..Plan::default() }));
        assert_eq!(plan(&replaced, &view).address, Some(ip(3)));
        let mut holder = service(json!({}), json!({}));
        assert_eq!(taken_by(&replaced, &holder), Some(ip(3)));
        holder.metadata.annotations = Some([(BALANCED.to_owned(), ip(3).to_string())].into());
        assert_eq!((taken_by(&replaced, &holder), taken_by(&holder, &replaced)), (None, Some(ip(3))));
        replaced.spec.as_mut().unwrap().load_balancer_class = Some("example.com/other".to_owned());
        assert_eq!(address(&replaced), None, "another controller wrote that status");
    }

    #[test]
    fn the_condition_keeps_the_address_and_the_node() {
        let (pool, all) = ("192.168.1.1-192.168.1.3".parse::<AddressPool>().unwrap(), nodes(&["n1", "n2"]));
        let view = View { pool: Some(&pool), taken: BTreeSet::new(), nodes: &all, local: BTreeSet::new() };
        for node in ["n1", "n2"] {
            let given = Plan { address: Some(ip(3)), node: Some(node.to_owned()), ..Plan::default() };
            let mut outdated = service(json!({}), json!({}));
            outdated.status = Some(status(&outdated, &given));
            let (mut holder, written) = (outdated.clone(), conditions(&outdated, &given, Timestamp::UNIX_EPOCH));
            holder.status.as_mut().unwrap().conditions = Some(written.clone());
            assert_eq!(plan(&holder, &view), given);
            assert_eq!(conditions(&holder, &given, Timestamp::MAX), written);
            assert!(conditions(&holder, &Plan::default(), Timestamp::MAX).is_empty());
            assert_eq!((taken_by(&outdated, &holder), taken_by(&holder, &outdated)), (None, Some(ip(3))));
        }
    }

    #[test]
    fn an_address_moves_only_when_its_node_cannot_answer() {
        let pool: AddressPool = "192.168.1.0/28".parse().unwrap();
        let at = |service: &Service, all: &[&str], local: &[&str]| {
            let all = nodes(all);
            plan(service, &View { pool: Some(&pool), taken: BTreeSet::new(), nodes: &all, local: named(local) }).node
        };
        let on = |node: &str| json!({BALANCED_BY: node, BALANCED: "192.168.1.5"});
        for node in ["n1", "n2", "n3"] {
            let held = service(json!({}), on(node));
            assert_eq!(at(&held, &["n1", "n2", "n3"], &[]).as_deref(), Some(node));
            let others: Vec<&str> = ["n1", "n2", "n3"].into_iter().filter(|other| *other != node).collect();
            let next = at(&held, &others, &[]).expect("another");
            assert!(others.contains(&next.as_str()));
        }
        let local = service(json!({"externalTrafficPolicy": "Local"}), on("n1"));
        assert_eq!(at(&local, &["n1", "n2"], &["n2"]).as_deref(), Some("n2"));
        assert_eq!(at(&local, &["n1", "n2"], &["n3"]), None);
    }

    #[test]
    fn a_node_on_the_subnet_of_an_address_announces_it() {
        let pool: AddressPool = "192.168.1.0/28".parse().unwrap();
        let node = |networks: &str| {
            let condition = json!({"type": ON_NETWORKS, "status": "True", "message": networks});
            super::networks(&serde_json::from_value(json!({"status": {"conditions": [condition]}})).unwrap())
        };
        assert_eq!(super::networks(&Node::default()), None);
        let (near, far) = ("10.0.0.0/8, 192.168.1.0/24", "10.0.0.0/8");
        let with = |spec: Value, by: &str, all: [Option<&str>; 3], local: &[&str]| {
            let all = ["n1", "n2", "n3"].into_iter().zip(all);
            let all: Nodes = all.map(|(name, on)| (name.to_owned(), on.and_then(node))).collect();
            let view = View { pool: Some(&pool), taken: BTreeSet::new(), nodes: &all, local: named(local) };
            let plan = plan(&service(spec, json!({BALANCED_BY: by})), &view);
            (plan.node.expect("one of them"), plan.warning.is_some())
        };
        let any = || json!({});
        for (number, name) in ["n1", "n2", "n3"].into_iter().enumerate() {
            let mut all = [Some(far); 3];
            // If no node is on the network, the choice is the same as if none had reported its networks.
            assert_eq!(with(any(), name, all, &[]), (name.to_owned(), true));
            all[number] = Some(near);
            for by in ["n1", "n2", "n3"] {
                assert_eq!(with(any(), by, all, &[]), (name.to_owned(), false));
            }
            // A node that reports no networks may be on it.
            all[number] = None;
            assert_eq!(with(any(), "n0", all, &[]), (name.to_owned(), false));
        }
        let local = json!({"externalTrafficPolicy": "Local"});
        let all = [Some(near), Some(far), Some(far)];
        assert_eq!(with(local, "n1", all, &["n2"]), ("n2".to_owned(), true));
    }

    #[test]
    fn a_suspicion_from_the_future_keeps_no_address() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let node = phalanx_failover::taints::marked_suspect(&Node::default(), false, at(9_000)).unwrap();

        assert_eq!([10, 8_990, 9_014, 9_015].map(|now| is_briefly_suspect(&node, at(now))), [false, true, true, false]);
    }
}
