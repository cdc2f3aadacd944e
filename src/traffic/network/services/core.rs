//! Converts a Service port to nftables map elements, and builds the chains that pick an endpoint. Pure.
//!
//! ```text
//! services      address . protocol . port          ──▶ the chain for that number of endpoints, e.g. `cluster-3`
//! cluster-3     picks a number below 3
//! endpoints     address . protocol . port . number ──▶ address . port of an endpoint
//! ```
//! A connection thus costs two lookups regardless of the number of Services. Services share a few chains, which matters
//! because the kernel validates all chains whenever one changes. Node ports use maps of the same form without the
//! address, and Services that forward all ports use maps with only the address.
//!
//! For session affinity, the kernel records each client's endpoint (`nft::Memory`) until the client is idle for
//! `timeoutSeconds` or the endpoint leaves the Service. As in kube-proxy, each node then chooses at random. The record
//! outlives the agent.
use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;

use crate::nft::{Element, Field, Ip, LOCAL, Memory, ORIGINAL, Rule, Set, Type, Value, Verdict, status};
use crate::{Protocol, ServicePort};

/// The packet mark bit that requests masquerading. It is kube-proxy's, which other programs already avoid.
pub const MASQUERADE_MARK: u32 = 0x4000;
/// The packet mark bit of a connection to a cluster IP that may come from another host. The pods' gate checks its sender,
/// and clears the bit. kube-proxy has reserved it for packets to drop.
pub(crate) const UNCHECKED_MARK: u32 = 0x8000;
/// The chain that refuses connections to services without endpoints.
pub const REJECT: &str = "reject";
/// The first index of this node's local endpoints in the endpoint maps.
const NEAR: u32 = 1 << 16;
/// The seed of the hash for clients that the kernel has no room to record.
const SEED: u32 = 0x7068_616c;

/// The sets and maps of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Place {
    Services,
    Endpoints,
    NodePorts,
    NodePortEndpoints,
    /// The addresses without endpoints, and their verdicts.
    Refused,
    RefusedNodePorts,
    /// The addresses that are restricted by source, and the allowed sources.
    Guarded,
    Sources,
    GuardedNodePorts,
    NodePortSources,
    /// The ports of all external addresses.
    Published,
    /// The (endpoint, same endpoint) address pairs on this node, for hairpin traffic.
    Selves,
    /// The endpoints of Services with session affinity, by Service key. Local endpoints also have their own sets.
    Members,
    NearMembers,
    NodePortMembers,
    NearNodePortMembers,
    /// The cluster IPs that forward all ports, and their endpoints.
    AllPorts,
    AllPortsEndpoints,
    /// The endpoints whose refusal of a connection is hidden, so that the client tries again.
    Retried,
    /// The same for all ports of an address.
    RetriedAddresses,
}

impl Place {
    pub const ALL: [Self; 20] = [
        Self::Services,
        Self::Endpoints,
        Self::NodePorts,
        Self::NodePortEndpoints,
        Self::Refused,
        Self::RefusedNodePorts,
        Self::Guarded,
        Self::Sources,
        Self::GuardedNodePorts,
        Self::NodePortSources,
        Self::Published,
        Self::Selves,
        Self::Members,
        Self::NearMembers,
        Self::NodePortMembers,
        Self::NearNodePortMembers,
        Self::AllPorts,
        Self::AllPortsEndpoints,
        Self::Retried,
        Self::RetriedAddresses,
    ];

    /// Whether several Service ports can need the same element.
    pub fn is_shared(self) -> bool {
        matches!(self, Self::Selves | Self::Retried | Self::RetriedAddresses)
    }

    /// A table and its sets outlive the agent, so a set whose types change needs a new name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Services => "services",
            Self::Endpoints => "endpoints",
            Self::NodePorts => "node-ports",
            Self::NodePortEndpoints => "node-port-endpoints",
            Self::Refused => "refused",
            Self::RefusedNodePorts => "refused-node-ports",
            Self::Guarded => "guarded",
            Self::Sources => "sources",
            Self::GuardedNodePorts => "guarded-node-ports",
            Self::NodePortSources => "node-port-sources",
            Self::Published => "published",
            Self::Selves => "selves",
            Self::Members => "members-anywhere",
            Self::NearMembers => "members-near",
            Self::NodePortMembers => "node-port-members-anywhere",
            Self::NearNodePortMembers => "node-port-members-near",
            Self::AllPorts => "all-ports",
            Self::AllPortsEndpoints => "all-ports-endpoints",
            Self::Retried => "retried",
            Self::RetriedAddresses => "retried-addresses",
        }
    }

    pub fn set(self, ip: Ip) -> Set {
        let address = Type::Address(ip);
        let key = [address, Type::Protocol, Type::Port];
        let endpoint = [address, Type::Port];
        match self {
            Self::Services | Self::Refused => Set::verdict_map(self.name(), &key),
            Self::NodePorts | Self::RefusedNodePorts => Set::verdict_map(self.name(), &key[1..]),
            Self::AllPorts => Set::verdict_map(self.name(), &[address]),
            Self::AllPortsEndpoints => Set::map(self.name(), &[address, Type::Number], &[address]),
            Self::Endpoints => Set::map(self.name(), &[address, Type::Protocol, Type::Port, Type::Number], &endpoint),
            Self::NodePortEndpoints => Set::map(self.name(), &[Type::Protocol, Type::Port, Type::Number], &endpoint),
            Self::Guarded | Self::Published => Set::new(self.name(), &key),
            Self::GuardedNodePorts => Set::new(self.name(), &key[1..]),
            Self::NodePortSources => Set::new(self.name(), &[Type::Protocol, Type::Port, address]).with_ranges(),
            Self::Sources => Set::new(self.name(), &[address, Type::Protocol, Type::Port, address]).with_ranges(),
            Self::Retried => Set::new(self.name(), &endpoint),
            Self::RetriedAddresses => Set::new(self.name(), &[address]),
            Self::Selves => Set::new(self.name(), &[address, address]),
            Self::Members | Self::NearMembers => Set::new(self.name(), &[&key[..], &endpoint].concat()),
            Self::NodePortMembers | Self::NearNodePortMembers => {
                Set::new(self.name(), &[&key[1..], &endpoint].concat())
            }
        }
    }
}

/// The session affinity maps, which only the kernel writes.
const CLIENTS: &str = "clients";
const NODE_PORT_CLIENTS: &str = "node-port-clients";

pub fn clients(ip: Ip) -> [Set; 2] {
    let key = [Type::Address(ip), Type::Protocol, Type::Port, Type::Address(ip)];
    [(CLIENTS, &key[..]), (NODE_PORT_CLIENTS, &key[1..])]
        .map(|(name, key)| Set::map(name, key, &[Type::Address(ip), Type::Port]).with_timeouts())
}

/// All sets and maps of a table.
pub fn sets(ip: Ip) -> Vec<Set> {
    Place::ALL.iter().map(|place| place.set(ip)).chain(clients(ip)).collect()
}

/// The kind of Service address on which a connection arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Face {
    Cluster,
    /// External IPs and load balancer addresses.
    External,
    NodePort,
    /// The ports of a cluster IP that its Service does not list.
    AllPorts,
}

impl Face {
    /// The fields that, with an endpoint's index, form the key of the endpoint map.
    pub fn key(self) -> &'static [Field] {
        const KEY: [Field; 3] = [Field::Destination, Field::Protocol, Field::DestinationPort];
        match self {
            Self::Cluster | Self::External => &KEY,
            Self::NodePort => &KEY[1..],
            Self::AllPorts => &KEY[..1],
        }
    }

    /// The set of the keys that are restricted by source, and the set of their allowed sources.
    pub fn guards(self) -> (Place, Place) {
        match self {
            Self::NodePort => (Place::GuardedNodePorts, Place::NodePortSources),
            Self::Cluster | Self::External | Self::AllPorts => (Place::Guarded, Place::Sources),
        }
    }

    fn endpoints(self) -> Place {
        match self {
            Self::Cluster | Self::External => Place::Endpoints,
            Self::NodePort => Place::NodePortEndpoints,
            Self::AllPorts => Place::AllPortsEndpoints,
        }
    }

    fn members(self, near: bool) -> Place {
        match (self, near) {
            (Self::NodePort, false) => Place::NodePortMembers,
            (Self::NodePort, true) => Place::NearNodePortMembers,
            (_, false) => Place::Members,
            (_, true) => Place::NearMembers,
        }
    }
}

/// How an endpoint is picked, and from how many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Pick {
    /// Whether to pick among this node's local endpoints.
    near: bool,
    /// The affinity timeout.
    sticky_s: Option<u32>,
    count: u32,
}

impl Pick {
    fn offset(self) -> u32 {
        if self.near { NEAR } else { 0 }
    }

    fn memory(self, face: Face) -> Option<Memory<'static>> {
        Some(Memory {
            service: face.key(),
            clients: if face == Face::NodePort { NODE_PORT_CLIENTS } else { CLIENTS },
            members: face.members(self.near).name(),
            lasts: Duration::from_secs(self.sticky_s?.into()),
        })
    }
}

impl Display for Pick {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.near { "near-" } else { "" })?;
        if let Some(seconds) = self.sticky_s {
            write!(f, "sticky-{seconds}-")?;
        }
        write!(f, "{}", self.count)
    }
}

/// The behavior of a chain, shared by all Services that need the same. `inside` applies to this node and its pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ChainSpec {
    face: Face,
    inside: Option<Pick>,
    outside: Option<Pick>,
}

/// The pod ranges. `None` if unknown; all sources then count as external.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ranges {
    pub pods: Option<IpNet>,
    /// This node's pod range.
    pub own: Option<IpNet>,
    /// Whether this node's pods may have addresses in other nodes' ranges.
    pub mixed: bool,
}

impl Ranges {
    /// Restricts a rule to the pods of other nodes. Returns `None` if their addresses do not identify them.
    pub fn of_others(self, rule: Rule) -> Option<Rule> {
        let (pods, own) = self.pods.zip(self.own).filter(|_| !self.mixed)?;
        Some(rule.within(Field::Source, pods).outside(Field::Source, own))
    }
}

impl ChainSpec {
    pub fn chain(&self) -> String {
        let face = match self.face {
            Face::Cluster => "cluster",
            Face::External => "external",
            Face::NodePort => "node-port",
            Face::AllPorts => "all-ports",
        };
        let pick = |pick: Option<Pick>| pick.map_or("none".to_owned(), |pick| pick.to_string());
        if self.inside == self.outside {
            format!("{face}-{}", pick(self.inside))
        } else {
            format!("{face}-{}-else-{}", pick(self.inside), pick(self.outside))
        }
    }

    pub fn rules(&self, ip: Ip, ranges: Ranges) -> Vec<Rule> {
        let rule = || Rule::new(ip);
        let is_cluster_ip = matches!(self.face, Face::Cluster | Face::AllPorts);
        let mut rules = Vec::new();
        if is_cluster_ip && let Some(own) = ranges.own {
            rules.push(rule().outside(Field::Source, own).is_not(Field::SourceType, LOCAL).set_mark(UNCHECKED_MARK));
        }
        if self.inside == self.outside {
            // Leave the pods of another node on this machine to that node's table. It knows their close endpoints, and
            // may still get updates while this node is partitioned.
            if is_cluster_ip && let Some(others) = ranges.of_others(rule()) {
                // The host may use the first address of any node's range. Leave it to that node's table only if it
                // needs close endpoints.
                let near = self.inside.is_some_and(|pick| pick.near);
                let others = if near { others } else { others.is_not(Field::SourceType, LOCAL) };
                rules.push(others.verdict(&Verdict::Return));
            }
            // A remote endpoint replies to the source that it sees. At a cluster IP that works for all pods, because
            // their own node translates the reply. At a node port, only replies to this node's pods pass through here.
            let known = if is_cluster_ip { ranges.pods } else { ranges.own };
            let foreign = known.map_or_else(rule, |known| rule().outside(Field::Source, known));
            rules.push(foreign.set_mark(MASQUERADE_MARK));
            self.pick(self.inside, rule, &mut rules);
            return rules;
        }
        let node = || rule().is(Field::SourceType, LOCAL);
        rules.push(node().set_mark(MASQUERADE_MARK));
        self.pick(self.inside, node, &mut rules);
        if let Some(own) = ranges.own {
            self.pick(self.inside, || rule().within(Field::Source, own), &mut rules);
        }
        self.pick(self.outside, rule, &mut rules);
        rules
    }

    fn pick(&self, pick: Option<Pick>, matching: impl Fn() -> Rule, rules: &mut Vec<Rule>) {
        let Some(pick) = pick else { return };
        // A packet in flight while the endpoint count shrinks may pick a missing index. Index 0 always exists.
        let first = Field::Random { modulus: 1, offset: pick.offset() };
        let key = |number| -> Vec<Field> { self.face.key().iter().copied().chain([number]).collect() };
        let endpoints = self.face.endpoints().name();
        let (modulus, offset) = (pick.count, pick.offset());
        let mut choice = Field::Random { modulus, offset };
        if let Some(memory) = pick.memory(self.face) {
            rules.extend([matching().stay(&memory), matching().return_to(&memory), matching().forget(&memory)]);
            rules.extend([matching().remember(&memory, &key(choice), endpoints), matching().return_to(&memory)]);
            // If the map is full, a hash keeps the client at one endpoint until the endpoints change.
            choice = Field::SourceHash { modulus, seed: SEED, offset };
        }
        for number in [choice, first] {
            let translate = if self.face == Face::AllPorts { Rule::dnat_address_from } else { Rule::dnat_from };
            rules.push(translate(matching(), &key(number), endpoints));
        }
    }
}

/// The table content for one or more Service ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// Sorted; an element of a [shared](Place::is_shared) place may belong to several services.
    pub elements: BTreeSet<(Place, Element)>,
    pub chain_specs: BTreeSet<ChainSpec>,
}

/// A Service's endpoints of one IP version, by index.
struct Spread {
    pick: Pick,
    slots: Vec<SocketAddr>,
}

/// The content that a Service port needs in the table of this IP version.
pub fn content(port: &ServicePort, ip: Ip) -> Content {
    let mut content = Content::default();
    let of = |address: &&IpAddr| Ip::of(**address) == ip;
    let spread = |near: bool| {
        let endpoints = if near { &port.local_endpoints } else { &port.endpoints };
        let slots: Vec<SocketAddr> = endpoints.iter().copied().filter(|e| Ip::of(e.ip()) == ip).collect();
        let sticky_s = port.affinity_s;
        // Local endpoints start at index `NEAR`, far above any real endpoint count.
        let count = u32::try_from(slots.len()).unwrap_or(NEAR).min(NEAR);
        (count > 0).then_some(Spread { pick: Pick { near, sticky_s, count }, slots })
    };
    let (all, near) = (spread(false), spread(true));
    let protocol = Value::Protocol(number(port.protocol));

    for address in port.cluster_ips.iter().filter(of) {
        let pick = if port.internal_local { &near } else { &all };
        let key = [Value::Ip(*address), protocol.clone(), Value::Port(port.port)];
        if port.is_all_ports {
            // Without endpoints, it is refused like any unknown address in the Service range.
            content.lead(Place::AllPorts, Face::AllPorts, &key[..1], pick.as_ref(), pick.as_ref());
        } else {
            content.add(Face::Cluster, &key, pick.as_ref(), pick.as_ref(), all.is_none());
        }
    }
    let outside = if port.external_local { &near } else { &all };
    for address in port.external_ips.iter().filter(of) {
        let key = [Value::Ip(*address), protocol.clone(), Value::Port(port.port)];
        content.add(Face::External, &key, all.as_ref(), outside.as_ref(), all.is_none());
        content.elements.insert((Place::Published, Element::new(&key)));
        if !port.source_ranges.is_empty() {
            content.guard(Face::External, &key, ranges(&port.source_ranges, ip));
        }
    }
    if let Some(node_port) = port.node_port.filter(|_| port.cluster_ips.iter().any(|address| of(&address))) {
        let key = [protocol, Value::Port(node_port)];
        content.add(Face::NodePort, &key, all.as_ref(), outside.as_ref(), all.is_none());
        if port.restricts_node_port() {
            content.guard(Face::NodePort, &key, ranges(&port.source_ranges, ip));
        }
    }
    if !content.elements.is_empty() {
        let local = port.local_endpoints.iter().map(SocketAddr::ip).filter(|address| of(&address));
        let selves = local.map(|address| (Place::Selves, Element::new(&[Value::Ip(address), Value::Ip(address)])));
        content.elements.extend(selves);
    }
    if port.retries_refused {
        let retried = all.iter().flat_map(|all| &all.slots);
        content.elements.extend(retried.map(|at| match at.port() {
            0 => (Place::RetriedAddresses, Element::new(&[Value::Ip(at.ip())])),
            port => (Place::Retried, Element::new(&[Value::Ip(at.ip()), Value::Port(port)])),
        }));
    }
    content
}

impl Content {
    /// Admits only these ranges of clients. If all ranges are of the other IP version, nobody is admitted.
    fn guard(&mut self, face: Face, key: &[Value], allowed: Vec<(IpAddr, IpAddr)>) {
        let (guarded, sources) = face.guards();
        self.elements.insert((guarded, Element::new(key)));
        for (first, last) in allowed {
            let with = |source: IpAddr| [key, &[Value::Ip(source)]].concat();
            self.elements.insert((sources, Element::range(&with(first), &with(last))));
        }
    }

    fn add(&mut self, face: Face, key: &[Value], inside: Option<&Spread>, outside: Option<&Spread>, none: bool) {
        let (services, refused) = match face {
            Face::NodePort => (Place::NodePorts, Place::RefusedNodePorts),
            _ => (Place::Services, Place::Refused),
        };
        if outside.is_none() {
            // Reject if there is no endpoint anywhere. If there is only no local one, drop: the client retries, perhaps
            // at another node.
            let verdict = if none { Verdict::Goto(REJECT.to_owned()) } else { Verdict::Drop };
            self.elements.insert((refused, Element::new(key).verdict(verdict)));
        }
        self.lead(services, face, key, inside, outside);
    }

    /// Leads a key of the verdict map `services` to its endpoints, if there are any.
    fn lead(&mut self, services: Place, face: Face, key: &[Value], inside: Option<&Spread>, outside: Option<&Spread>) {
        if inside.is_none() && outside.is_none() {
            return;
        }
        let chain_spec =
            ChainSpec { face, inside: inside.map(|spread| spread.pick), outside: outside.map(|spread| spread.pick) };
        self.elements.insert((services, Element::new(key).verdict(Verdict::Goto(chain_spec.chain()))));
        self.chain_specs.insert(chain_spec);
        for spread in [inside, outside].into_iter().flatten() {
            for (n, endpoint) in (spread.pick.offset()..).zip(&spread.slots) {
                let element = Element::new(&[key, &[Value::Number(n)]].concat());
                let place = [Value::Ip(endpoint.ip()), Value::Port(endpoint.port())];
                let given = if face == Face::AllPorts { &place[..1] } else { &place[..] };
                self.elements.insert((face.endpoints(), element.gives(given)));
                if spread.pick.sticky_s.is_some() {
                    let member = Element::new(&[key, &place].concat());
                    self.elements.insert((face.members(spread.pick.near), member));
                }
            }
        }
    }
}

/// Drops the reset with which an endpoint in [`Place::Retried`] refuses a connection. Conntrack has seen that reset and
/// forgotten the connection, so the client's next SYN picks an endpoint again.
pub fn hide_refusals(ip: Ip) -> [Rule; 2] {
    let refusal = Rule::new(ip)
        .lacks(Field::ConnectionStatus, status::ASSURED)
        .has(Field::ConnectionStatus, status::DNAT)
        .is_not(Field::ConnectionDirection, ORIGINAL)
        .is(Field::Protocol, Value::Protocol(number(Protocol::Tcp)))
        .has_reset_flag();

    let of_port = refusal.clone().in_set(&[Field::Source, Field::SourcePort], Place::Retried.name());
    let of_address = refusal.in_set(&[Field::Source], Place::RetriedAddresses.name());
    [of_port, of_address].map(|rule| rule.verdict(&Verdict::Drop))
}

pub fn number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
        Protocol::Sctp => 132,
    }
}

/// The first and last address of each network of this IP version. Nested networks are omitted, because ranges must not
/// overlap.
fn ranges(nets: &[IpNet], ip: Ip) -> Vec<(IpAddr, IpAddr)> {
    let nets: Vec<IpNet> = nets.iter().copied().filter(|net| Ip::of(net.addr()) == ip).collect();
    IpNet::aggregate(&nets).into_iter().map(|net| (net.network(), net.broadcast())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nft::{Gives, TYPES_MAX};

    fn port() -> ServicePort {
        ServicePort {
            cluster_ips: vec!["10.96.0.20".parse().unwrap()],
            endpoints: vec!["10.244.1.2:8080".parse().unwrap(), "10.244.2.2:8080".parse().unwrap()],
            local_endpoints: vec!["10.244.1.2:8080".parse().unwrap()],
            ..ServicePort::new("default/web:http", Protocol::Tcp, 80)
        }
    }

    fn chains(content: &Content) -> Vec<String> {
        content.chain_specs.iter().map(ChainSpec::chain).collect()
    }

    fn count(content: &Content, place: Place) -> usize {
        content.elements.iter().filter(|(p, _)| *p == place).count()
    }

    #[test]
    fn port_has_one_element_per_address_and_per_endpoint() {
        let plain = content(&port(), Ip::V4);
        assert_eq!(chains(&plain), ["cluster-2"]);
        assert_eq!((count(&plain, Place::Services), count(&plain, Place::Endpoints), plain.elements.len()), (1, 2, 4));
        assert_eq!(content(&port(), Ip::V6), Content::default());
    }

    #[test]
    fn traffic_policies_select_endpoints_per_client() {
        let near = content(&ServicePort { internal_local: true, ..port() }, Ip::V4);
        assert_eq!(chains(&near), ["cluster-near-1"]);
        let external = ServicePort { external_local: true, node_port: Some(30_080), ..port() };
        assert_eq!(chains(&content(&external, Ip::V4)), ["cluster-2", "node-port-2-else-near-1"]);
        // Without local endpoints, internal clients are still served and external ones are dropped.
        let elsewhere = content(&ServicePort { local_endpoints: vec![], ..external }, Ip::V4);
        assert_eq!(chains(&elsewhere), ["cluster-2", "node-port-2-else-none"]);
        assert_eq!(count(&elsewhere, Place::RefusedNodePorts), 1);
        let nowhere = content(&ServicePort { endpoints: vec![], local_endpoints: vec![], ..port() }, Ip::V4);
        assert_eq!((chains(&nowhere).len(), count(&nowhere, Place::Refused), nowhere.elements.len()), (0, 1, 1));
    }

    #[test]
    fn session_affinity_has_member_sets_for_each_selection_mode() {
        let external = ServicePort { external_local: true, node_port: Some(30_080), ..port() };
        let sticky = content(&ServicePort { affinity_s: Some(600), ..external }, Ip::V4);
        let places = [Place::Members, Place::NearMembers, Place::NodePortMembers, Place::NearNodePortMembers];
        assert_eq!(places.map(|place| count(&sticky, place)), [2, 0, 2, 1]);
    }

    #[test]
    fn no_set_has_more_types_than_nft_can_list() {
        for set in [Ip::V4, Ip::V6].into_iter().flat_map(sets) {
            let given = if let Some(Gives::Values(types)) = &set.gives { types.len() } else { 0 };
            assert!(set.key.len().max(given) <= TYPES_MAX, "{set:?}");
        }
    }

    #[test]
    fn source_ranges_do_not_overlap() {
        let nets: Vec<IpNet> = ["10.0.0.0/8", "10.1.0.0/16", "fd00::/8"].map(|net| net.parse().unwrap()).to_vec();
        let all = ("10.0.0.0".parse().unwrap(), "10.255.255.255".parse().unwrap());
        assert_eq!(ranges(&nets, Ip::V4), [all]);
    }
}
