//! Keeps this node's pods from the Compose services with which they share no network. Pure.
//!
//! A connection must pass these chains and those of the policies, so neither admits what the other denies. The client's
//! node enforces them. It knows its pods before they start, so a new pod is neither admitted nor refused by mistake.
//! Only pods are refused, which leaves probes, external clients and the built-in Ingress alone.
//!
//! A pod that is only in internal networks connects to nothing but their members, its own node and the cluster's DNS.
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use phalanx_api::meta::COMPOSE_PROJECT;

use super::{Allowed, Candidate, Direction, Keys, Objects, Peer, Plan, Ports, applies_to, name, number};
use crate::dns::settings::{self, PORT};
use crate::membership::{Membership, is_internal_only, isolates, selects};
use crate::nft::{Element, Value};

/// A pod with its networks.
struct Member<'a> {
    pod: &'a Candidate<'a>,
    is_compose: bool,
    is_internal: bool,
    memberships: Vec<Membership>,
}

/// Adds a chain for each isolated pod of the cluster from which a pod of `node` must be kept, and for each pod of `node`
/// that is only in internal networks.
pub(super) fn separate(plan: &mut Plan, node: &str, pods: &[Candidate<'_>], objects: &Objects<'_>) {
    if !objects.services.iter().copied().any(isolates) {
        return;
    }

    let mut by_namespace: BTreeMap<&str, Vec<&Service>> = BTreeMap::new();
    for service in objects.services.iter().copied() {
        by_namespace.entry(service.metadata.namespace.as_deref().unwrap_or_default()).or_default().push(service);
    }

    let mut local = Vec::new();
    let mut remote = Vec::new();
    let mut servers = Vec::new();
    for pod in pods {
        let in_namespace = by_namespace.get(pod.namespace).map(Vec::as_slice).unwrap_or_default();
        let services: Vec<&Service> =
            in_namespace.iter().copied().filter(|service| selects(service, pod.pod)).collect();

        let project = project_of(&pod.pod.metadata);
        let mut own = memberships(&services);
        if own.is_empty()
            && let Some(project) = project
        {
            own = only_network(project, in_namespace);
        }

        let is_internal = services.iter().copied().any(is_internal_only);
        let member = Member { pod, is_compose: project.is_some(), is_internal, memberships: own };
        if pod.pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(node) {
            local.push(member);
        } else {
            remote.push(member);
        }
        if services.iter().copied().any(isolates) {
            servers.push((pod, services));
        }
    }

    for (server, services) in servers {
        let has_policy = objects.policies.iter().any(|policy| applies_to(policy, server.pod) && is_for_ingress(policy));
        close(plan, server, &services, has_policy, &local);
    }

    let dns = dns_pods(pods, &objects.services);
    for client in local.iter().filter(|client| client.is_internal) {
        let peers = local.iter().chain(&remote).filter(|peer| peer.meets(&client.memberships));
        let set = name("members", &client.memberships);
        plan.sets.entry(set.clone()).or_insert_with(|| (Keys::Addresses, peers.flat_map(Member::addresses).collect()));

        let mut allowed = dns.clone();
        allowed.insert(Allowed { peer: Peer::Pods(set), ports: Ports::Any });
        plan.add_chain(Direction::Internal, client.pod, allowed);
    }
}

impl Member<'_> {
    fn meets(&self, others: &[Membership]) -> bool {
        self.memberships.iter().any(|own| others.iter().any(|other| other.meets(own)))
    }

    fn addresses(&self) -> Vec<Element> {
        self.pod.addresses.iter().map(|address| Element::new(&[Value::Ip(*address)])).collect()
    }
}

/// Adds the chain of one pod. `services` are those that select it.
fn close(plan: &mut Plan, server: &Candidate<'_>, services: &[&Service], has_policy: bool, clients: &[Member<'_>]) {
    let own = memberships(services);
    let mut denied = BTreeSet::new();
    let mut denied_compose = BTreeSet::new();
    for client in clients.iter().filter(|client| !client.meets(&own)) {
        if client.is_compose {
            denied_compose.extend(client.addresses());
        }
        // Other pods cannot join a network, so a policy is the way to admit them.
        if client.is_compose || !has_policy {
            denied.extend(client.addresses());
        }
    }
    if denied.is_empty() {
        return;
    }

    let all_set = name("denied", &(&own, has_policy));
    let compose_set = name("denied-compose", &own);
    plan.sets.insert(all_set.clone(), (Keys::Addresses, denied));
    plan.sets.insert(compose_set.clone(), (Keys::Addresses, denied_compose));

    let mut allowed = BTreeSet::from([Allowed { peer: Peer::Except(all_set), ports: Ports::Any }]);
    allowed.extend(host_ports(server).into_iter().map(|ports| Allowed { peer: Peer::Anyone, ports }));
    for spec in services.iter().filter_map(|service| service.spec.as_ref()) {
        // Another Ingress controller is a pod, and needs the ports of the Services to which it routes.
        let is_published = matches!(spec.type_.as_deref(), Some("LoadBalancer" | "NodePort"));
        let peer = if is_published { Peer::Anyone } else { Peer::Except(compose_set.clone()) };
        let targets = spec.ports.iter().flatten().filter_map(|port| target(server, port));
        allowed.extend(targets.map(|ports| Allowed { peer: peer.clone(), ports }));
    }

    plan.add_chain(Direction::Network, server, allowed);
}

/// The DNS ports of the pods with which an administrator has replaced the nodes' own DNS servers.
fn dns_pods(pods: &[Candidate<'_>], services: &[&Service]) -> BTreeSet<Allowed> {
    let is_dns = |service: &&Service| {
        let metadata = &service.metadata;
        metadata.namespace.as_deref() == Some(settings::NAMESPACE) && metadata.name.as_deref() == Some(settings::NAME)
    };
    let mut allowed = BTreeSet::new();
    let Some(service) = services.iter().copied().find(is_dns) else { return allowed };

    for pod in pods.iter().filter(|pod| pod.namespace == settings::NAMESPACE && selects(service, pod.pod)) {
        let listed = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        for ports in listed.filter(|port| port.port == i32::from(PORT)).filter_map(|port| target(pod, port)) {
            let peers = pod.addresses.iter().map(|address| Peer::Block((*address).into(), Vec::new()));
            allowed.extend(peers.map(|peer| Allowed { peer, ports }));
        }
    }
    allowed
}

fn memberships(services: &[&Service]) -> Vec<Membership> {
    services.iter().copied().filter_map(Membership::of).collect()
}

/// The memberships of a pod that has no Service, as that of `compose run`: its project's, unless that has several
/// networks. `services` are those of its namespace.
fn only_network(project: &str, services: &[&Service]) -> Vec<Membership> {
    let own = Vec::from_iter(services.iter().copied().filter(|service| project_of(&service.metadata) == Some(project)));
    if own.iter().copied().any(isolates) { Vec::new() } else { memberships(&own) }
}

fn project_of(metadata: &ObjectMeta) -> Option<&str> {
    metadata.labels.as_ref()?.get(COMPOSE_PROJECT).map(String::as_str)
}

fn is_for_ingress(policy: &NetworkPolicy) -> bool {
    let types = policy.spec.as_ref().and_then(|spec| spec.policy_types.as_deref()).unwrap_or_default();
    types.is_empty() || types.iter().any(|kind| kind == "Ingress")
}

/// The port of a pod to which a Service's port leads.
fn target(pod: &Candidate<'_>, port: &ServicePort) -> Option<Ports> {
    let protocol = number(port.protocol.as_deref())?;
    let target = match &port.target_port {
        Some(IntOrString::String(name)) => pod.named_port(name, protocol)?,
        Some(IntOrString::Int(target)) => u16::try_from(*target).ok()?,
        None => u16::try_from(port.port).ok()?,
    };
    Some(Ports::Range(protocol, target, target))
}

/// The ports of a pod that are published on its node, unless only the node itself can reach them there.
fn host_ports(pod: &Candidate<'_>) -> Vec<Ports> {
    let containers =
        pod.pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let declared = containers.flat_map(|container| container.ports.iter().flatten());

    let published = declared.filter(|port| port.host_port.is_some_and(|host_port| host_port > 0));
    let is_loopback = |address: &str| address.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    let reachable = published.filter(|port| !port.host_ip.as_deref().is_some_and(is_loopback));
    let ports = reachable.filter_map(|port| {
        let target = u16::try_from(port.container_port).ok()?;
        Some(Ports::Range(number(port.protocol.as_deref())?, target, target))
    });
    ports.collect()
}
