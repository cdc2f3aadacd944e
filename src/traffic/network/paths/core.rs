//! Decides, from acknowledged probes and pings, how pod traffic goes to each node and whether it gets there. Pure.
//!
//! Both nodes of a pair must choose the same path, so they share a counter, the *epoch*: probes take the default path in even epochs and the tunnel
//! in odd ones. A node whose probes are lost increments it, and its peer adopts the higher value.
//! ```text
//!  path in use fails ──▶ probes alone try the other path ──┬─ works in both directions ──▶ pod traffic moves to it
//!         ▲                                                └─ fails too ──▶ the pair is blocked
//!         └────────────────────────── and keeps trying both ◀──────────────────────┘
//! ```
//! Must never read a clock. Driven by `paths`.
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::hold::{Evidence, Hold, Verdict};
use super::losses::Losses;
use super::{Condition, Member, Report};
use crate::encryption;
use crate::pods::{NodeRoute, Overlay, Path, PodNetworkConfig, Routing, VXLAN_PORT, possible_numbers};

/// The shortest time between two batches of rounds, unless connections wait for them.
const TICK: Duration = Duration::from_millis(100);
/// The rounds in one batch; the others wait for the next.
const ROUNDS_PER_TICK_MAX: usize = 64;
/// The interval between rounds while connections wait. The path is then chosen before TCP retransmits, after a second.
const URGENT: Duration = Duration::from_millis(30);
/// The interval between rounds with a peer whose path is in doubt, with a blocked peer, and with any other.
const FAST: Duration = TICK;
const BLOCKED: Duration = Duration::from_secs(1);
const SLOW: Duration = Duration::from_secs(2);
/// Above these peer counts the intervals grow in proportion, so that a node sends and receives at most 500 rounds per
/// second, and 5 when all paths work.
const URGENT_PEERS: u32 = 15;
const FAST_PEERS: u32 = 50;
const SLOW_PEERS: u32 = 10;
/// A path has failed after this many consecutive acknowledged pings without an acknowledged probe. Random loss of any
/// rate causes that less than once in 65,000 times.
const MISSES_MAX: u32 = 16;
/// The limit for a path that has worked before. It is long enough to outlast a firewall reload.
const MISSES_PROVEN_MAX: u32 = 100;
/// The same limits for the probes from a node's own address.
const NODE_LIMITS: [u32; 2] = [MISSES_MAX, MISSES_PROVEN_MAX];
/// The limit for the current path of a blocked pair, which is the more likely one to recover.
const MISSES_BLOCKED_MAX: u32 = 30;
/// After this many unanswered rounds, a peer is down, partitioned, or too old to answer. Its lease then decides its
/// fate.
const UNANSWERED_MAX: u32 = 20;
/// The search for the path MTU ends after this many rounds without a larger probe.
const SEARCH_ROUNDS: u32 = 8;
/// The size of the probe that every path carries.
const SMALL: u32 = 64;
/// Every IPv4 host accepts packets of this size (RFC 791).
const MTU_MIN: u32 = 576;
/// The number of peers that a condition names. The rest are only counted.
const NAMED_MAX: usize = 5;

/// The condition's reason if all paths work.
pub(super) const REACHABLE: &str = "Reachable";

/// How long a new peer that answers nothing is avoided. It may not know this node yet, or may never answer.
const PROBATION: Duration = Duration::from_secs(5);
/// How long a new peer is still avoided after the path has changed, so that it can change its own route.
const HANDOVER: Duration = Duration::from_millis(500);

/// A ping or an acknowledgement, with the sender's view of the pair. Later versions may add fields that have defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Message {
    pub kind: Kind,
    pub round: u64,
    epoch: u32,
    view: View,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kind {
    Ping,
    Pong,
    /// A probe of this size has arrived.
    Arrived(u32),
    /// A probe from the node's own address has arrived. Versions that do not know this send no such probes.
    ArrivedFromNode,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct View {
    overlay: Overlay,
    /// The sender's probes arrive in this epoch.
    works: bool,
    /// The number of peers with which the sender is blocked.
    blocked: usize,
    /// Where the receiver's packets come from, if that is not the receiver's address.
    translated: Option<IpAddr>,
    /// The source address of the sender's own packets to the receiver's pods. Only a node that reports one acknowledges
    /// probes from such addresses.
    #[serde(default)]
    source: Option<IpAddr>,
    /// Those packets are lost, although the ones from the sender's pods arrive.
    #[serde(default)]
    is_node_refused: bool,
}

/// The probes and the ping to send to one peer.
pub(super) struct Round {
    pub node: u32,
    pub name: String,
    pub sizes: Vec<u32>,
    pub ping: Message,
}

/// The paths of one node to all others.
pub(super) struct Paths {
    config: PodNetworkConfig,
    nodes: Vec<NodeRoute>,
    peers: BTreeMap<u32, Peer>,
    numbers: HashMap<String, u32>,
    /// The paths that the previous agent left, which are kept until they fail.
    inherited: BTreeMap<u32, Path>,
    /// Rounds start at a random number, so that a forged or very late probe acknowledges none.
    first_round: u64,
    blocked: usize,
    is_encrypted: bool,
}

impl Paths {
    pub fn new(config: PodNetworkConfig, inherited: BTreeMap<u32, Path>, seed: u64) -> Self {
        let (nodes, peers, numbers) = Default::default();
        Self { config, nodes, peers, numbers, inherited, first_round: seed >> 1, blocked: 0, is_encrypted: false }
    }

    /// Sets whether all paths use WireGuard, and returns whether that is a change.
    pub fn set_encrypted(&mut self, is_encrypted: bool) -> bool {
        std::mem::replace(&mut self.is_encrypted, is_encrypted) != is_encrypted
    }

    /// A peer whose address has changed starts afresh.
    pub fn set_members(&mut self, members: Vec<Member>) {
        self.nodes = members.iter().map(|member| member.route).collect();
        let mut known = std::mem::take(&mut self.peers);
        self.numbers.clear();
        for member in members.into_iter().filter(|member| member.route.number != self.config.number) {
            let number = member.route.number;
            self.numbers.insert(member.name.clone(), number);
            let peer = known.remove(&number).filter(|peer| peer.member == member).unwrap_or_else(|| {
                let path = self.inherited.remove(&number);
                Peer::new(member, self.config.overlay, path, self.first_round)
            });
            self.peers.insert(number, peer);
        }
    }

    /// Sets the largest packet that the interface toward each node takes. Nodes without one share this machine and are not probed.
    pub fn set_ceilings(&mut self, ceilings: &BTreeMap<u32, u32>) {
        for (number, peer) in &mut self.peers {
            peer.ceiling = ceilings.get(number).copied();
        }
    }

    /// Sets the nodes for which there is a choice between a route and the tunnel. Waiting for others would gain nothing.
    pub fn set_neighbours(&mut self, neighbours: &BTreeSet<u32>) {
        for (number, peer) in &mut self.peers {
            peer.is_neighbour = neighbours.contains(number);
            if !peer.is_neighbour {
                peer.hold = Hold::Released;
            }
        }
    }

    /// Releases the new paths that need not wait any longer. Call it before applying the routing. `is_linked` returns
    /// whether a peer has or will get a control connection, without which it is not probed.
    pub fn review_holds(&mut self, now: Instant, is_linked: &dyn Fn(&str) -> bool) {
        let proven = self.peers.values().filter(|peer| peer.is_neighbour && peer.has_worked && peer.forced().is_none());
        let tunnels = proven.clone().filter(|peer| peer.tunnel).count();
        let verdict = Verdict::of(proven.count() - tunnels, tunnels);

        for peer in self.peers.values_mut().filter(|peer| peer.hold.is_on()) {
            // In a network that is known to drop pod addresses, one lost probe is enough to try the tunnel.
            if verdict == Verdict::Tunnel && peer.epoch == 0 && peer.misses > 0 {
                peer.enter(1);
            }

            let evidence = if peer.has_worked || peer.is_blocked() {
                Evidence::Decided
            } else if is_linked(&peer.member.name) {
                Evidence::Pending
            } else {
                Evidence::Unprobed(verdict)
            };
            peer.hold = peer.hold.review(now, evidence);
        }
    }

    /// The shortest time until the next batch of rounds.
    pub fn pause(&self) -> Duration {
        let is_urgent = self.peers.values().any(Peer::is_urgent);
        if is_urgent { scaled(URGENT, URGENT_PEERS, self.count()).min(TICK) } else { TICK }
    }

    /// Sets the source address of this node's own packets to another node's pods, if probes from there can be sent.
    pub fn set_source(&mut self, node: u32, source: Option<IpAddr>) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.source = source;
        }
    }

    /// Returns the answer, if the message needs one.
    pub fn receive(&mut self, from: &str, message: &Message) -> Option<Message> {
        let peer = self.peers.get_mut(self.numbers.get(from)?).filter(|peer| peer.ceiling.is_some())?;
        peer.receive(message);
        if let Some(source) = message.view.source.filter(|source| !IpNet::V4(self.config.cluster.pods).contains(source))
        {
            peer.other_source = (source != peer.member.route.address).then_some(source);
        }
        (message.kind == Kind::Ping).then(|| peer.message(Kind::Pong, message.round, self.blocked))
    }

    /// Returns the rounds that are due. `source_of` returns the address that a peer's control packets come from.
    pub fn rounds(&mut self, now: Instant, source_of: &dyn Fn(&str) -> Option<IpAddr>) -> Vec<Round> {
        self.blocked = self.peers.values().filter(|peer| peer.is_blocked()).count();
        let (count, blocked) = (self.count(), self.blocked);
        let due = self.peers.values_mut().filter(|peer| peer.due(now, count).is_some_and(|at| at <= now));
        let mut due: Vec<&mut Peer> = due.collect();
        // In a large cluster, most of the others are outside the sample, and would use up many batches.
        due.sort_by_key(|peer| !peer.is_urgent());

        let start = |peer: &mut Peer| {
            if let Some(source) = source_of(&peer.member.name) {
                peer.translated = (source != peer.member.route.address).then_some(source);
            }
            peer.start_round(now, blocked)
        };
        due.into_iter().take(ROUNDS_PER_TICK_MAX).map(start).collect()
    }

    pub fn next_round(&self, now: Instant) -> Option<Instant> {
        let rounds = self.peers.values().filter_map(|peer| peer.due(now, self.count()));
        let reviews = self.peers.values().flat_map(|peer| [peer.probation.end(), peer.hold.next_review(now)]);
        rounds.chain(reviews.flatten()).min()
    }

    /// Returns the pod ranges of new nodes, to which no path is known to work yet. Call it after applying the routing.
    pub fn unproven(&mut self, now: Instant) -> Vec<IpNet> {
        self.peers.values_mut().for_each(|peer| peer.review_probation(now));
        if self.config.plugins || !self.has_remote_peers() {
            return Vec::new();
        }

        // A node's endpoints can arrive before the member list names it, and so before there is a route.
        let is_unproven = |number: &u32| {
            let is_avoided = |peer: &Peer| peer.probation.end().is_some();
            *number != self.config.number && self.peers.get(number).is_none_or(is_avoided)
        };
        let numbers = possible_numbers(self.config.cluster, &self.nodes);
        IpNet::aggregate(&numbers.filter(is_unproven).flat_map(|number| self.config.cluster.parts(number)).collect())
    }

    /// Returns the acknowledgement for a received probe, and its recipient. One from a node's own address has no size.
    pub fn acknowledge(&self, node: u32, round: u64, size: Option<u32>) -> Option<(&str, Message)> {
        let peer = self.peers.get(&node)?;
        let kind = size.map_or(Kind::ArrivedFromNode, Kind::Arrived);
        Some((&peer.member.name, peer.message(kind, round, self.blocked)))
    }

    pub fn has_remote_peers(&self) -> bool {
        self.peers.values().any(|peer| peer.ceiling.is_some())
    }

    /// The peers whose paths differ from what this node would use without probing.
    pub fn adapted(&self) -> Vec<String> {
        let differs = |peer: &&Peer| {
            let is_set_otherwise = peer.has_worked && peer.theirs.overlay != peer.overlay;
            let has_moved = peer.tunnel != (peer.overlay == Overlay::Vxlan);
            let has_other_source = peer.other_source.is_some();
            is_set_otherwise || has_moved || has_other_source || peer.mtu.limit.is_some() || peer.is_blocked()
        };
        self.peers.values().filter(differs).map(|peer| peer.member.name.clone()).collect()
    }

    /// Probes the peers that have never answered at the initial rate again, because they may get a connection now.
    pub fn retry_unheard(&mut self) {
        for peer in self.peers.values_mut().filter(|peer| !peer.has_worked && peer.failures == 0) {
            peer.unanswered = 0;
        }
    }

    pub fn routing(&self) -> Routing {
        let path = |peer: &Peer| Path { tunnel: peer.tunnel, probe_tunnel: peer.probes_tunnel(), mtu: peer.mtu.limit };
        let paths = self.peers.iter().map(|(number, peer)| (*number, path(peer))).collect();
        let sources = self.peers.values().flat_map(|peer| [peer.translated, peer.other_source]).flatten().collect();
        let held = self.peers.iter().filter(|(_, peer)| peer.hold.is_on()).map(|(number, _)| *number).collect();
        Routing { nodes: self.nodes.clone(), paths, held, sources }
    }

    /// `failure` is the kernel's last error for a route, if it still fails.
    pub fn report(&self, failure: Option<&str>) -> Report {
        let blocked: Vec<&Peer> = self.peers.values().filter(|peer| peer.is_blocked()).collect();
        let unreachable = blocked.iter().flat_map(|peer| self.config.cluster.parts(peer.member.route.number)).collect();
        let is_known = !blocked.is_empty() || self.peers.values().any(|peer| peer.has_worked);

        let of_pods = is_known.then(|| self.condition(&blocked, failure));
        let of_nodes = self.refusal().filter(|_| of_pods.as_ref().is_some_and(|condition| condition.is_ready));
        Report { unreachable, condition: of_nodes.or(of_pods) }
    }

    /// The condition of a node whose pods are reached by other nodes' pods, but not by those nodes themselves.
    fn refusal(&self) -> Option<Condition> {
        let is_refused = |peer: &&Peer| peer.theirs.is_node_refused && peer.unanswered < UNANSWERED_MAX;
        let refused: Vec<&Peer> = self.peers.values().filter(is_refused).collect();

        let message = format!(
            "the Ingress and node ports of {} cannot reach its pods, because a firewall drops pod traffic from the \
             addresses of nodes. Allow forwarding from them to {}; `phalanx doctor` has the commands for firewalld",
            names(&refused),
            self.config.cluster.pods
        );
        (!refused.is_empty()).then_some(Condition { is_ready: false, reason: "NodeTrafficBlocked", message })
    }

    /// Of a blocked pair, the node behind NAT is at fault, or else the one with more blocked peers, or else both.
    fn condition(&self, blocked: &[&Peer], failure: Option<&str>) -> Condition {
        let is_our_fault = |peer: &&Peer| {
            let theirs = (peer.translated.is_some(), peer.theirs.blocked);
            // A count of zero is from before the peer noticed.
            peer.theirs.blocked > 0 && (peer.theirs.translated.is_some(), blocked.len()) >= theirs
        };
        let names = names(blocked);
        let ready = |reason, message| Condition { is_ready: true, reason, message };
        if blocked.is_empty() {
            return ready(REACHABLE, "pod traffic reaches every node that answers probes".to_owned());
        }
        if failure.is_none() && !blocked.iter().any(is_our_fault) {
            return ready(
                "PeersUnreachable",
                format!("pod traffic reaches every node that answers probes except {names}"),
            );
        }
        let own = self.nodes.iter().find(|node| node.number == self.config.number);
        let (address, pods) = (own.map_or(self.config.node_ip, |node| node.address), self.config.cluster.pods);
        let translated = blocked.iter().find_map(|peer| peer.theirs.translated);
        let conflict = blocked.iter().any(|peer| {
            matches!(
                (self.config.overlay, peer.theirs.overlay),
                (Overlay::Routes, Overlay::Vxlan) | (Overlay::Vxlan, Overlay::Routes)
            )
        });
        let (reason, cause) = match (failure, translated) {
            (Some(error), _) => ("RouteFailed", error.to_owned()),
            _ if self.is_encrypted => (
                "TrafficBlocked",
                format!(
                    "it must be encrypted, but WireGuard does not carry it. Check the condition {} of these nodes, and allow UDP port {} between them",
                    encryption::POD_TRAFFIC_ENCRYPTED,
                    encryption::PORT
                ),
            ),
            (None, Some(seen)) => (
                "BehindNAT",
                format!(
                    "this node is behind NAT (its address is {address}, but its packets arrive from {seen}). Give it an address that the other nodes can reach: a public one with --advertise-address, or one in a VPN. Or start a server with --encrypt-pod-traffic, whose tunnels pass NAT"
                ),
            ),
            _ if conflict => ("OverlayMismatch", "their --overlay differs. Use the same value on all nodes".to_owned()),
            _ if self.config.overlay == Overlay::Routes => (
                "TrafficBlocked",
                format!(
                    "routed packets are dropped. Route and allow {pods} between the nodes, or remove --overlay routes"
                ),
            ),
            _ => (
                "TrafficBlocked",
                format!(
                    "control traffic passes, but pod packets are dropped, also in VXLAN. Allow UDP port {VXLAN_PORT} between the nodes, and forwarding of {pods} on them"
                ),
            ),
        };
        Condition { is_ready: false, reason, message: format!("no pod traffic passes to or from {names}: {cause}") }
    }

    fn count(&self) -> u32 {
        u32::try_from(self.peers.len()).unwrap_or(u32::MAX)
    }
}

/// Stretches an interval that is meant for `up_to` peers.
fn scaled(interval: Duration, up_to: u32, peers: u32) -> Duration {
    interval * peers.max(up_to) / up_to
}

fn names(peers: &[&Peer]) -> String {
    let names = peers.iter().take(NAMED_MAX).map(|peer| &*peer.member.name).collect::<Vec<_>>().join(", ");
    match peers.len().saturating_sub(NAMED_MAX) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

/// The time in which Services avoid a new peer. It never begins again.
#[derive(Clone, Copy)]
enum Probation {
    /// The peer has no route yet, or shares this machine.
    NotBegun,
    Until(Instant),
    Over,
}

impl Probation {
    fn end(self) -> Option<Instant> {
        match self {
            Self::Until(end) => Some(end),
            Self::NotBegun | Self::Over => None,
        }
    }
}

struct Peer {
    member: Member,
    probation: Probation,
    hold: Hold,
    /// See [`Paths::set_neighbours`].
    is_neighbour: bool,
    /// A message from it has arrived, so it is ready for probes.
    is_heard: bool,
    /// This node's own setting.
    overlay: Overlay,
    ceiling: Option<u32>,
    /// Where the peer's packets come from, if that is not its address.
    translated: Option<IpAddr>,
    /// The source address of this node's own packets to the peer's pods.
    source: Option<IpAddr>,
    /// That of the peer's packets to this node's pods, if it is neither its address nor that of a tunnel.
    other_source: Option<IpAddr>,
    /// Of the probes from this node's own address.
    node_losses: Losses,
    /// The last round in which such a probe has arrived.
    node_delivered: u64,
    theirs: View,
    epoch: u32,
    /// Pod traffic takes the tunnel, even if the peer is on the same network.
    tunnel: bool,
    /// Our probes arrive in this epoch.
    works: bool,
    has_worked: bool,
    /// The epochs that have ended since probes last arrived in both directions.
    failures: u32,
    /// The last round that was sent, and when.
    round: u64,
    sent_at: Option<Instant>,
    /// The last round before this epoch.
    round_before: u64,
    /// The last round whose probe has arrived.
    delivered: u64,
    misses: u32,
    /// The value of `round` at the last miss.
    missed_in: u64,
    unanswered: u32,
    mtu: Mtu,
}

impl Peer {
    fn new(member: Member, overlay: Overlay, inherited: Option<Path>, round: u64) -> Self {
        let path = inherited.unwrap_or_default();
        let tunnel = overlay == Overlay::Vxlan || (overlay == Overlay::Auto && path.tunnel);
        Self {
            member,
            probation: if inherited.is_some() { Probation::Over } else { Probation::NotBegun },
            hold: if inherited.is_some() { Hold::Released } else { Hold::New },
            is_neighbour: false,
            is_heard: false,
            overlay,
            ceiling: None,
            translated: None,
            source: None,
            other_source: None,
            node_losses: Losses::default(),
            node_delivered: round,
            theirs: View::default(),
            epoch: tunnel.into(),
            tunnel,
            works: false,
            has_worked: false,
            failures: 0,
            round,
            sent_at: None,
            round_before: round,
            delivered: round,
            misses: 0,
            missed_in: round,
            unanswered: 0,
            mtu: Mtu { limit: path.mtu, ..Mtu::default() },
        }
    }

    fn receive(&mut self, message: &Message) {
        self.unanswered = 0;
        if !std::mem::replace(&mut self.is_heard, true) && self.hold.is_on() {
            // Earlier probes came too soon, so they and their time do not count.
            self.hold = Hold::New;
            self.sent_at = None;
        }
        if message.epoch > self.epoch {
            self.enter(message.epoch);
        }
        self.theirs = View { works: message.view.works && message.epoch == self.epoch, ..message.view };
        let round = message.round;
        match message.kind {
            _ if round <= self.round_before || round > self.round => {}
            Kind::Arrived(size) => {
                if !self.works && self.hold.is_on() {
                    // The peer waits for this news.
                    self.sent_at = None;
                }
                (self.works, self.misses, self.delivered) = (true, 0, self.delivered.max(round));
                if let Some(ceiling) = self.ceiling.filter(|_| !self.is_on_trial()) {
                    self.mtu.arrived(round, size, self.round, ceiling);
                }
                if self.source.is_none() || self.theirs.source.is_none() {
                    self.node_losses = Losses::default();
                } else if size == SMALL && round > self.node_delivered && !self.is_on_trial() {
                    self.node_losses.record(false);
                }
            }
            Kind::ArrivedFromNode => {
                self.node_delivered = self.node_delivered.max(round);
                self.node_losses.record(true);
            }
            // One miss a round: after an outage the transport delivers the pings that it has queued, all at once.
            Kind::Pong if round > self.delivered && self.missed_in < self.round => {
                (self.misses, self.missed_in) = (self.misses + 1, self.round);
                if self.misses >= self.misses_max() {
                    self.enter(self.epoch.saturating_add(1));
                }
            }
            Kind::Ping | Kind::Pong => {}
        }
        let is_proven = self.works && self.theirs.works;
        if is_proven {
            (self.failures, self.has_worked) = (0, true);
        }
        if self.is_on_trial() && (is_proven || self.forced().is_some()) {
            (self.tunnel, self.mtu) = (!self.tunnel, Mtu::default());
        }
    }

    fn review_probation(&mut self, now: Instant) {
        let has_answered = self.works || self.misses > 0 || self.failures > 0;
        let is_searching = has_answered && !self.has_worked && self.unanswered < UNANSWERED_MAX;
        self.probation = match self.probation {
            Probation::NotBegun if self.ceiling.is_some() => Probation::Until(now + PROBATION),
            Probation::Until(_) if self.has_worked && !self.tunnel => Probation::Over,
            Probation::Until(_) if is_searching => Probation::Until(now + PROBATION),
            Probation::Until(end) if end <= now => Probation::Over,
            Probation::Until(end) if self.has_worked => Probation::Until(end.min(now + HANDOVER)),
            unchanged => unchanged,
        };
    }

    fn enter(&mut self, epoch: u32) {
        (self.epoch, self.round_before, self.failures) = (epoch, self.round, self.failures.saturating_add(1));
        (self.works, self.theirs.works, self.misses) = (false, false, 0);
        self.mtu = Mtu { limit: self.mtu.limit, ..Mtu::default() };
    }

    fn start_round(&mut self, now: Instant, blocked: usize) -> Round {
        (self.round, self.sent_at, self.unanswered) = (self.round + 1, Some(now), self.unanswered.saturating_add(1));
        let ceiling = self.ceiling.filter(|_| !self.is_on_trial());
        let mut sizes = ceiling.map(|ceiling| self.mtu.sizes(ceiling)).unwrap_or_default();
        sizes.push(SMALL);
        let ping = self.message(Kind::Ping, self.round, blocked);
        Round { node: self.member.route.number, name: self.member.name.clone(), sizes, ping }
    }

    fn message(&self, kind: Kind, round: u64, blocked: usize) -> Message {
        let view = View {
            overlay: self.overlay,
            works: self.works,
            blocked,
            translated: self.translated,
            source: self.source,
            is_node_refused: self.node_losses.has_failed(NODE_LIMITS),
        };
        Message { kind, round, epoch: self.epoch, view }
    }

    fn due(&self, now: Instant, peers: u32) -> Option<Instant> {
        self.ceiling?;
        let is_in_doubt = self.misses > 0 || self.node_losses.is_in_doubt(NODE_LIMITS);
        let is_settled = self.works && self.theirs.works && !is_in_doubt && self.mtu.is_settled();
        let interval = match self.is_blocked() && !self.is_on_trial() {
            _ if is_settled || self.unanswered >= UNANSWERED_MAX => scaled(SLOW, SLOW_PEERS, peers),
            _ if self.is_urgent() => scaled(URGENT, URGENT_PEERS, peers),
            true => scaled(BLOCKED, FAST_PEERS, peers),
            false => scaled(FAST, FAST_PEERS, peers),
        };
        Some(self.sent_at.map_or(now, |at| at + interval))
    }

    /// Giving up the route too soon costs only the tunnel's overhead. Giving up the tunnel too would block the pair.
    fn is_urgent(&self) -> bool {
        self.hold.is_on() && self.is_heard && (self.failures == 0 || self.misses == 0)
    }

    fn misses_max(&self) -> u32 {
        match (self.is_on_trial(), self.is_blocked(), self.works) {
            (false, true, _) => MISSES_BLOCKED_MAX,
            (false, false, true) => MISSES_PROVEN_MAX,
            _ => MISSES_MAX,
        }
    }

    /// Whether the tunnel is required or ruled out by either node's `--overlay`.
    fn forced(&self) -> Option<bool> {
        let set = [self.overlay, self.theirs.overlay].into_iter().find(|overlay| *overlay != Overlay::Auto);
        set.map(|overlay| overlay == Overlay::Vxlan)
    }

    fn probes_tunnel(&self) -> bool {
        self.forced().unwrap_or(self.epoch % 2 == 1)
    }

    /// Whether probes take another path than pod traffic.
    fn is_on_trial(&self) -> bool {
        self.probes_tunnel() != self.tunnel
    }

    fn is_blocked(&self) -> bool {
        self.failures >= 2 && self.unanswered < UNANSWERED_MAX
    }
}

/// Path MTU discovery by probes, as in RFC 8899, which needs no ICMP. Small probes are the control for large ones, as pings are for small ones.
#[derive(Default)]
struct Mtu {
    /// The path MTU, if it is below the interface's.
    limit: Option<u32>,
    /// During a search, the largest size that has arrived.
    best: Option<u32>,
    /// The rounds after `since` in which only the small probe has arrived.
    misses: u32,
    since: u64,
}

impl Mtu {
    fn arrived(&mut self, round: u64, size: u32, last_sent: u64, ceiling: u32) {
        let current = self.limit.map_or(ceiling, |limit| limit.min(ceiling));
        if size > self.best.unwrap_or(current) {
            (self.best, self.misses, self.since) = (Some(size.min(ceiling)), 0, last_sent);
        } else if size == current && self.best.is_none() {
            (self.misses, self.since) = (0, self.since.max(round));
        } else if size == SMALL && round > self.since {
            self.misses += 1;
        }
        match self.best {
            None if self.misses >= MISSES_MAX => (self.best, self.misses, self.since) = (Some(MTU_MIN), 0, last_sent),
            Some(best) if best == ceiling || self.misses >= SEARCH_ROUNDS => {
                *self = Self { limit: (best < ceiling).then_some(best), best: None, misses: 0, since: last_sent };
            }
            _ => {}
        }
    }

    fn sizes(&self, ceiling: u32) -> Vec<u32> {
        match (self.best, self.limit) {
            (Some(best), _) => (0..16).rev().map(|bit| best + (1 << bit)).filter(|size| *size <= ceiling).collect(),
            // One byte more shows when the path has grown.
            (None, Some(limit)) if limit < ceiling => vec![limit + 1, limit],
            (None, _) => vec![ceiling],
        }
    }

    fn is_settled(&self) -> bool {
        self.best.is_none() && self.misses == 0
    }
}

#[cfg(test)]
mod tests;
