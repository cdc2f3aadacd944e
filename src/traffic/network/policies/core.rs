//! Computes a node's policy table from NetworkPolicies, pods and namespaces. Pure.
//!
//! ```text
//! a pod of this node ──▶ the policies that select it ──▶ one chain for each direction: what is allowed; all else is dropped
//! a peer of a rule   ──▶ a set of addresses, named after the selector rather than its current members
//! ```
//! Pods that the same policies select therefore share a chain, and adding or removing a pod anywhere in the cluster
//! changes one set element.
//!
//! As in Kubernetes, a pod is unrestricted in a direction unless a policy selects it, the rules of several policies add
//! up, and a pod can always reach itself. Traffic between a pod and its own node is never filtered, so probes and
//! queries to the node's DNS server work. The built-in Ingress of the other nodes counts as a pod; see `ingress`.
mod networks;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use phalanx_api::ingress::peer as ingress_pod;

use super::ingress;
use crate::catalog::Catalog;
use crate::nft::{Element, Field, Ip, Rule, Type, Value, Verdict};
use crate::objects::Object;

/// All of the cluster's objects that affect policies.
#[derive(Clone, Debug, Default)]
pub struct Objects<'a> {
    pub policies: Vec<&'a NetworkPolicy>,
    pub pods: Vec<&'a Pod>,
    pub namespaces: Vec<&'a Namespace>,
    /// They hold the Compose networks.
    pub services: Vec<&'a Service>,
}

impl<'a> FromIterator<&'a Object> for Objects<'a> {
    /// Collects the relevant objects and ignores the rest.
    fn from_iter<I: IntoIterator<Item = &'a Object>>(objects: I) -> Self {
        let mut sorted = Self::default();
        for object in objects {
            match object {
                Object::NetworkPolicy(policy) => sorted.policies.push(policy),
                Object::Pod(pod) => sorted.pods.push(pod),
                Object::Namespace(namespace) => sorted.namespaces.push(namespace),
                Object::Service(service) => sorted.services.push(service),
                Object::Node(_) | Object::EndpointSlice(_) | Object::Ingress(_) | Object::IngressClass(_) => {}
            }
        }
        sorted
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Direction {
    Ingress,
    Egress,
    /// From this node's pods to a pod of any node whose Compose networks isolate.
    Network,
    /// From a pod of this node whose Compose networks are all internal.
    Internal,
}

impl Direction {
    pub const ALL: [Self; 4] = [Self::Ingress, Self::Egress, Self::Network, Self::Internal];

    /// The name of the map from a pod to its chain.
    pub fn map(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
            Self::Network => "network",
            Self::Internal => "internal",
        }
    }

    /// The field with the peer's address.
    fn peer(self) -> Field {
        match self {
            Self::Ingress | Self::Network => Field::Source,
            Self::Egress | Self::Internal => Field::Destination,
        }
    }
}

/// The key type of a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Keys {
    Addresses,
    /// Address, protocol and port, because a named port can have a different number in each pod.
    Ports,
}

impl Keys {
    pub fn types(self, ip: Ip) -> Vec<Type> {
        let all = [Type::Address(ip), Type::Protocol, Type::Port];
        if self == Self::Ports { all.to_vec() } else { all[..1].to_vec() }
    }
}

/// One allowed combination of peer and port.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Allowed {
    peer: Peer,
    ports: Ports,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Peer {
    Anyone,
    /// The pods in this set.
    Pods(String),
    Block(IpNet, Vec<IpNet>),
    /// The built-in Ingress of any node.
    Ingress,
    /// Anyone but the pods in this set.
    Except(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Ports {
    Any,
    /// All ports of a protocol.
    Protocol(u8),
    Range(u8, u16, u16),
    /// The ports are in the peer's set.
    OfPeer,
}

/// The content of a node's table for one IP version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub sets: BTreeMap<String, (Keys, BTreeSet<Element>)>,
    pub chains: BTreeMap<String, (Direction, BTreeSet<Allowed>)>,
    /// The chain of each pod that is isolated in a direction.
    pub pods: BTreeMap<(Direction, IpAddr), String>,
}

impl Plan {
    /// Whether no pod is isolated.
    pub fn is_empty(&self) -> bool {
        self.pods.is_empty()
    }

    /// Whether the rules would allow this as a new connection. Used to check connections that are already open.
    pub fn allows(&self, protocol: u8, client: IpAddr, server: SocketAddr) -> bool {
        let sides = [
            (Direction::Egress, client, server.ip()),
            (Direction::Ingress, server.ip(), client),
            (Direction::Network, server.ip(), client),
            (Direction::Internal, client, server.ip()),
        ];
        client == server.ip()
            || sides.into_iter().all(|(direction, pod, peer)| {
                let chain = self.pods.get(&(direction, pod)).and_then(|chain| self.chains.get(chain));
                chain.is_none_or(|(_, allowed)| allowed.iter().any(|of| self.covers(of, peer, protocol, server.port())))
            })
    }

    /// Restricts a pod in one direction. Pods with the same rules share the chain.
    fn add_chain(&mut self, direction: Direction, pod: &Candidate<'_>, allowed: BTreeSet<Allowed>) {
        let chain = name(direction.map(), &allowed);
        for address in &pod.addresses {
            self.pods.insert((direction, *address), chain.clone());
        }
        self.chains.insert(chain, (direction, allowed));
    }

    fn covers(&self, allowed: &Allowed, peer: IpAddr, protocol: u8, port: u16) -> bool {
        let is_peer = match &allowed.peer {
            Peer::Anyone => true,
            Peer::Pods(set) => {
                let key = [Value::Ip(peer), Value::Protocol(protocol), Value::Port(port)];
                let key = if allowed.ports == Ports::OfPeer { &key[..] } else { &key[..1] };
                self.sets.get(set).is_some_and(|(_, elements)| elements.contains(&Element::new(key)))
            }
            Peer::Block(net, except) => net.contains(&peer) && !except.iter().any(|except| except.contains(&peer)),
            // An open connection does not show whether its node has masqueraded it.
            Peer::Ingress => false,
            Peer::Except(set) => {
                self.sets.get(set).is_none_or(|(_, elements)| !elements.contains(&Element::new(&[Value::Ip(peer)])))
            }
        };
        is_peer
            && match allowed.ports {
                Ports::Any | Ports::OfPeer => true,
                Ports::Protocol(of) => of == protocol,
                Ports::Range(of, first, last) => of == protocol && (first..=last).contains(&port),
            }
    }
}

/// Computes the plan for the node with this name. `nodes` are the addresses of all nodes.
pub fn plan(node: &str, objects: &Objects<'_>, nodes: &BTreeSet<IpAddr>, ip: Ip) -> Plan {
    let labels = |namespace: &Namespace| namespace.metadata.labels.clone().unwrap_or_default();
    let name = |namespace: &Namespace| namespace.metadata.name.clone().unwrap_or_default();
    let namespaces = objects.namespaces.iter().map(|namespace| (name(namespace), labels(namespace))).collect();
    let pods: Vec<Candidate<'_>> = objects.pods.iter().filter_map(|pod| Candidate::new(pod, ip)).collect();

    // A CNI plugin may give a pod the first address of a range.
    let mut nodes: BTreeSet<IpAddr> = nodes.iter().copied().filter(|address| Ip::of(*address) == ip).collect();
    for address in pods.iter().flat_map(|pod| &pod.addresses) {
        nodes.remove(address);
    }

    let mut planner = Planner { ip, namespaces, pods, nodes, plan: Plan::default() };
    for pod in
        objects.pods.iter().filter(|pod| pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(node))
    {
        let Some(pod) = Candidate::new(pod, ip) else { continue };
        for direction in [Direction::Ingress, Direction::Egress] {
            planner.isolate(&pod, direction, &objects.policies);
        }
    }
    networks::separate(&mut planner.plan, node, &planner.pods, objects);
    planner.plan
}

/// A pod that has addresses of its own.
struct Candidate<'a> {
    pod: &'a Pod,
    namespace: &'a str,
    addresses: Vec<IpAddr>,
}

impl<'a> Candidate<'a> {
    /// Returns `None` for a pod that has no address of this IP version, uses the host's network, or has ended (its
    /// address may have been reused).
    fn new(pod: &'a Pod, ip: Ip) -> Option<Self> {
        let status = pod.status.as_ref()?;
        let of_node = pod.spec.as_ref().and_then(|spec| spec.host_network).unwrap_or_default();
        if of_node || matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            return None;
        }
        let all = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str()).chain(status.pod_ip.as_deref());
        let mut addresses: Vec<IpAddr> = all.filter_map(|ip| ip.parse().ok()).filter(|a| Ip::of(*a) == ip).collect();
        addresses.sort();
        addresses.dedup();
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        (!addresses.is_empty()).then_some(Self { pod, namespace, addresses })
    }

    fn is_selected(&self, selector: &LabelSelector) -> bool {
        selects(selector, self.pod.metadata.labels.as_ref().unwrap_or(&BTreeMap::new()))
    }

    /// The number of the container port with this name.
    fn named_port(&self, name: &str, protocol: u8) -> Option<u16> {
        let spec = self.pod.spec.as_ref()?;
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
        let port =
            ports.find(|port| port.name.as_deref() == Some(name) && number(port.protocol.as_deref()) == Some(protocol));
        u16::try_from(port?.container_port).ok()
    }
}

/// Whether the policies would let the Ingress of another node connect to an endpoint of this namespace.
pub fn admits_ingress(catalog: &Catalog, namespace: &str, endpoint: SocketAddr) -> bool {
    let ip = Ip::of(endpoint.ip());
    let pods = catalog.pods.range((namespace.to_owned(), String::new())..).take_while(|((of, _), _)| of == namespace);
    let mut candidates = pods.filter_map(|(_, pod)| Candidate::new(pod, ip));
    let Some(pod) = candidates.find(|pod| pod.addresses.contains(&endpoint.ip())) else { return true };

    let home = catalog.namespaces.get(ingress_pod::NAMESPACE).and_then(|home| home.metadata.labels.clone());
    let namespaces = BTreeMap::from([(ingress_pod::NAMESPACE.to_owned(), home.unwrap_or_default())]);
    let nodes = ingress::node_addresses(catalog.nodes.values().map(|node| &**node));
    let policies: Vec<&NetworkPolicy> = catalog.policies.values().map(|policy| &**policy).collect();
    let mut planner = Planner { ip, namespaces, pods: Vec::new(), nodes, plan: Plan::default() };
    planner.isolate(&pod, Direction::Ingress, &policies);

    let Planner { nodes, plan, .. } = planner;
    let admits = |allowed: &Allowed| {
        let peer = if allowed.peer == Peer::Ingress { Peer::Anyone } else { allowed.peer.clone() };
        let allowed = Allowed { peer, ports: allowed.ports };
        nodes.iter().any(|node| plan.covers(&allowed, *node, super::TCP, endpoint.port()))
    };
    plan.chains.values().all(|(_, allowed)| allowed.iter().any(admits))
}

/// Whether policies associate this address with the pod.
pub fn is_at(pod: &Pod, ip: IpAddr) -> bool {
    Candidate::new(pod, Ip::of(ip)).is_some_and(|pod| pod.addresses.contains(&ip))
}

/// Whether a policy selects the pod.
pub fn applies_to(policy: &NetworkPolicy, pod: &Pod) -> bool {
    let Some(spec) = &policy.spec else { return false };
    let is_selected = |selector| selects(selector, pod.metadata.labels.as_ref().unwrap_or(&BTreeMap::new()));
    policy.metadata.namespace == pod.metadata.namespace && spec.pod_selector.as_ref().is_none_or(is_selected)
}

struct Planner<'a> {
    ip: Ip,
    namespaces: BTreeMap<String, BTreeMap<String, String>>,
    pods: Vec<Candidate<'a>>,
    nodes: BTreeSet<IpAddr>,
    plan: Plan,
}

impl Planner<'_> {
    fn isolate(&mut self, pod: &Candidate<'_>, direction: Direction, policies: &[&NetworkPolicy]) {
        let mut allowed = BTreeSet::new();
        let mut free = true;
        for policy in policies {
            let namespace = policy.metadata.namespace.as_deref().unwrap_or_default();
            let Some(spec) = policy.spec.as_ref().filter(|_| namespace == pod.namespace) else { continue };
            let everything = LabelSelector::default();
            if !pod.is_selected(spec.pod_selector.as_ref().unwrap_or(&everything)) {
                continue;
            }
            let types = spec.policy_types.as_deref().unwrap_or_default();
            let concerned = match direction {
                Direction::Ingress => types.is_empty() || types.iter().any(|t| t == "Ingress"),
                Direction::Egress if types.is_empty() => spec.egress.as_ref().is_some_and(|rules| !rules.is_empty()),
                Direction::Egress => types.iter().any(|t| t == "Egress"),
                Direction::Network | Direction::Internal => false,
            };
            if !concerned {
                continue;
            }
            free = false;
            match direction {
                Direction::Ingress => spec.ingress.iter().flatten().for_each(|rule| {
                    let (peers, ports) = (rule.from.as_deref(), rule.ports.as_deref());
                    self.allow(pod, direction, namespace, peers, ports, &mut allowed);
                }),
                Direction::Egress => spec.egress.iter().flatten().for_each(|rule| {
                    let (peers, ports) = (rule.to.as_deref(), rule.ports.as_deref());
                    self.allow(pod, direction, namespace, peers, ports, &mut allowed);
                }),
                Direction::Network | Direction::Internal => {}
            }
        }
        if !free {
            self.plan.add_chain(direction, pod, allowed);
        }
    }

    /// Adds one rule: each of its peers at each of its ports. An empty list means all.
    fn allow(
        &mut self,
        pod: &Candidate<'_>,
        direction: Direction,
        namespace: &str,
        peers: Option<&[NetworkPolicyPeer]>,
        ports: Option<&[NetworkPolicyPort]>,
        allowed: &mut BTreeSet<Allowed>,
    ) {
        let peers: Vec<Option<&NetworkPolicyPeer>> = match peers.unwrap_or_default() {
            [] => vec![None],
            peers => peers.iter().map(Some).collect(),
        };
        let ports: Vec<Option<&NetworkPolicyPort>> = match ports.unwrap_or_default() {
            [] => vec![None],
            ports => ports.iter().map(Some).collect(),
        };
        for peer in peers {
            for port in &ports {
                let one = match port.map(range) {
                    None => Some((peer, Ports::Any)),
                    Some(Port::Unknown) => None,
                    Some(Port::Numbers(ports)) => Some((peer, ports)),
                    Some(Port::Named(name, protocol)) if direction == Direction::Ingress => {
                        pod.named_port(name, protocol).map(|port| (peer, Ports::Range(protocol, port, port)))
                    }
                    Some(Port::Named(name, protocol)) => {
                        if let Some(set) = self.named(namespace, peer, name, protocol) {
                            allowed.insert(Allowed { peer: Peer::Pods(set), ports: Ports::OfPeer });
                        }
                        None
                    }
                };
                let Some((peer, ports)) = one else { continue };
                if direction == Direction::Ingress && peer.is_some_and(|peer| self.is_ingress(namespace, peer)) {
                    allowed.extend(self.ingress().map(|peer| Allowed { peer, ports }));
                }
                let peer = match peer {
                    None => Some(Peer::Anyone),
                    Some(NetworkPolicyPeer { ip_block: Some(block), .. }) => self.block(block),
                    Some(peer) => Some(Peer::Pods(self.members(namespace, peer))),
                };
                allowed.extend(peer.map(|peer| Allowed { peer, ports }));
            }
        }
    }

    /// Whether a peer would select a pod with the namespace and the label of the built-in Ingress.
    fn is_ingress(&self, namespace: &str, peer: &NetworkPolicyPeer) -> bool {
        let is_near = match &peer.namespace_selector {
            None => namespace == ingress_pod::NAMESPACE,
            Some(selector) => {
                self.namespaces.get(ingress_pod::NAMESPACE).is_some_and(|labels| selects(selector, labels))
            }
        };
        let (key, value) = ingress_pod::LABEL;
        let has_label = |selector| selects(selector, &BTreeMap::from([(key.to_owned(), value.to_owned())]));
        peer.ip_block.is_none() && is_near && peer.pod_selector.as_ref().is_none_or(has_label)
    }

    /// Returns `None` if no node has an address of this IP version.
    fn ingress(&mut self) -> Option<Peer> {
        if self.nodes.is_empty() {
            return None;
        }

        let elements = || self.nodes.iter().map(|address| Element::new(&[Value::Ip(*address)])).collect();
        self.plan.sets.entry(ingress::SOURCES.to_owned()).or_insert_with(|| (Keys::Addresses, elements()));
        Some(Peer::Ingress)
    }

    /// Returns `None` if the CIDR is invalid or of the other IP version.
    fn block(&self, block: &IPBlock) -> Option<Peer> {
        let net: IpNet = block.cidr.parse().ok().filter(|net: &IpNet| Ip::of(net.addr()) == self.ip)?;
        let except = block.except.iter().flatten().filter_map(|net| net.parse::<IpNet>().ok());
        let mut except: Vec<IpNet> = except.filter(|except| net.contains(except)).map(|net| net.trunc()).collect();
        except.sort();
        Some(Peer::Block(net.trunc(), except))
    }

    /// The set of the pods that a peer selects.
    fn members(&mut self, namespace: &str, peer: &NetworkPolicyPeer) -> String {
        let set = name("pods", &(self.scope(namespace, Some(peer)), format!("{peer:?}")));
        if !self.plan.sets.contains_key(&set) {
            let found = self.found(namespace, Some(peer));
            let addresses = found.flat_map(|pod| pod.addresses.iter().map(|ip| Element::new(&[Value::Ip(*ip)])));
            let addresses = addresses.collect();
            self.plan.sets.insert(set.clone(), (Keys::Addresses, addresses));
        }
        set
    }

    /// The set of a named port on the pods that a peer selects. An IP block has no named ports.
    fn named(&mut self, namespace: &str, peer: Option<&NetworkPolicyPeer>, port: &str, protocol: u8) -> Option<String> {
        if peer.is_some_and(|peer| peer.ip_block.is_some()) {
            return None;
        }
        let set = name("ports", &(self.scope(namespace, peer), format!("{peer:?}"), port, protocol));
        if !self.plan.sets.contains_key(&set) {
            let mut elements = BTreeSet::new();
            for pod in self.found(namespace, peer) {
                let Some(number) = pod.named_port(port, protocol) else { continue };
                let element =
                    |ip: &IpAddr| Element::new(&[Value::Ip(*ip), Value::Protocol(protocol), Value::Port(number)]);
                elements.extend(pod.addresses.iter().map(element));
            }
            self.plan.sets.insert(set.clone(), (Keys::Ports, elements));
        }
        Some(set)
    }

    /// The policy's namespace, if it affects which pods the peer selects.
    fn scope<'n>(&self, namespace: &'n str, peer: Option<&NetworkPolicyPeer>) -> &'n str {
        if peer.is_some_and(|peer| peer.namespace_selector.is_none()) { namespace } else { "" }
    }

    fn found<'s>(
        &'s self,
        namespace: &'s str,
        peer: Option<&'s NetworkPolicyPeer>,
    ) -> impl Iterator<Item = &'s Candidate<'s>> {
        let (of_namespace, of_pod) =
            peer.map_or((None, None), |peer| (peer.namespace_selector.as_ref(), peer.pod_selector.as_ref()));
        self.pods.iter().filter(move |pod| {
            let near = match of_namespace {
                None => peer.is_none() || pod.namespace == namespace,
                Some(selector) => self.namespaces.get(pod.namespace).is_some_and(|labels| selects(selector, labels)),
            };
            near && of_pod.is_none_or(|selector| pod.is_selected(selector))
        })
    }
}

enum Port<'a> {
    Numbers(Ports),
    Named(&'a str, u8),
    /// An invalid protocol or port number.
    Unknown,
}

fn range(port: &NetworkPolicyPort) -> Port<'_> {
    let Some(protocol) = number(port.protocol.as_deref()) else { return Port::Unknown };
    match &port.port {
        None => Port::Numbers(Ports::Protocol(protocol)),
        Some(IntOrString::String(name)) => Port::Named(name, protocol),
        Some(IntOrString::Int(first)) => {
            let last = port.end_port.unwrap_or(*first);
            match (u16::try_from(*first), u16::try_from(last)) {
                (Ok(first), Ok(last)) => Port::Numbers(Ports::Range(protocol, first, last)),
                _ => Port::Unknown,
            }
        }
    }
}

fn number(protocol: Option<&str>) -> Option<u8> {
    match protocol.unwrap_or("TCP") {
        "TCP" => Some(6),
        "UDP" => Some(17),
        "SCTP" => Some(132),
        _ => None,
    }
}

/// Whether labels match a selector. An empty selector matches everything, and an unknown operator nothing.
fn selects(selector: &LabelSelector, labels: &BTreeMap<String, String>) -> bool {
    let expressions = selector.match_expressions.iter().flatten();
    let expressions = expressions.map(|term| (&term.key, &term.operator, term.values.as_deref()));
    phalanx_api::selector::satisfies(labels, selector.match_labels.as_ref(), expressions)
}

/// A name derived from the content. It must be stable only within this process, because the next agent rewrites the
/// table.
fn name(kind: &str, content: &impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    format!("{kind}-{:016x}", hasher.finish())
}

/// The rules of a chain: return for allowed traffic, and drop everything else.
pub fn rules(direction: Direction, allowed: &BTreeSet<Allowed>, ip: Ip) -> Vec<Rule> {
    let mut rules: Vec<Rule> =
        allowed.iter().map(|allowed| allowed.rule(direction, ip).verdict(&Verdict::Return)).collect();
    rules.push(Rule::new(ip).verdict(&Verdict::Drop));
    rules
}

impl Allowed {
    fn rule(&self, direction: Direction, ip: Ip) -> Rule {
        let (rule, peer) = (Rule::new(ip), direction.peer());
        let rule = match (&self.peer, self.ports) {
            (Peer::Anyone, _) => rule,
            (Peer::Ingress, _) => ingress::recognize(rule),
            (Peer::Except(set), _) => rule.not_in_set(&[peer], set),
            (Peer::Pods(set), Ports::OfPeer) => {
                return rule.in_set(&[peer, Field::Protocol, Field::DestinationPort], set);
            }
            (Peer::Pods(set), _) => rule.in_set(&[peer], set),
            (Peer::Block(net, except), _) => {
                except.iter().fold(rule.within(peer, *net), |rule, except| rule.outside(peer, *except))
            }
        };
        match self.ports {
            Ports::Any | Ports::OfPeer => rule,
            Ports::Protocol(protocol) => rule.is(Field::Protocol, Value::Protocol(protocol)),
            Ports::Range(protocol, first, last) => {
                let rule = rule.is(Field::Protocol, Value::Protocol(protocol));
                rule.between(Field::DestinationPort, Value::Port(first), Value::Port(last))
            }
        }
    }
}
