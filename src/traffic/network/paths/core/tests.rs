//! Nodes on a simulated network, in virtual time.
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::ClusterNetwork;

mod holds;

/// Whether a probe arrives: from, to, through the tunnel, and its size.
type Carries = fn(usize, usize, bool, u32) -> bool;

const ALL: Carries = |_, _, _, _| true;
const CLOUD: Carries = |_, _, tunnel, _| tunnel;
const TUNNEL: Path = Path { tunnel: true, probe_tunnel: true, mtu: None };

struct World {
    nodes: Vec<Paths>,
    now: Instant,
    random: StdRng,
    carries: Carries,
    /// The share of all packets that is lost.
    loss: f64,
    /// A node that answers nothing.
    silent: Option<usize>,
    behind_nat: Option<usize>,
    /// A node that drops the probes from other nodes' own addresses.
    refuses_nodes: Option<usize>,
    /// A node whose version neither sends nor acknowledges those.
    old: Option<usize>,
    /// A node without control connections, as one outside the others' samples.
    unlinked: Option<usize>,
}

fn member(number: usize) -> Member {
    let number = u32::try_from(number).unwrap();
    let address = std::net::Ipv4Addr::from(0x0a14_0000 + number).into();
    Member { name: format!("n{number}"), route: NodeRoute { number, address } }
}

fn node(number: usize, of: usize, overlay: Overlay, inherited: BTreeMap<u32, Path>) -> Paths {
    let NodeRoute { number, address: node_ip } = member(number).route;
    let cluster = ClusterNetwork::default();
    let config = PodNetworkConfig { cluster, number, node_ip, mtu: None, overlay, plugins: false };
    let mut paths = Paths::new(config, inherited, 1_000);
    list(&mut paths, (0..of).map(member).collect());
    paths
}

/// Sets the members, which are all neighbours.
fn list(paths: &mut Paths, members: Vec<Member>) {
    paths.set_members(members);
    paths.set_ceilings(&paths.peers.keys().map(|number| (*number, 1500)).collect());
    paths.set_neighbours(&paths.peers.keys().copied().collect());
}

impl World {
    fn new(count: usize, carries: Carries) -> Self {
        let nodes = (0..count).map(|number| node(number, count, Overlay::Auto, BTreeMap::new())).collect();
        let random = StdRng::seed_from_u64(7);
        Self {
            nodes,
            now: Instant::now(),
            random,
            carries,
            loss: 0.0,
            silent: None,
            behind_nat: None,
            refuses_nodes: None,
            old: None,
            unlinked: None,
        }
    }

    /// Calls `check` after every tick.
    fn watch(&mut self, seconds: u32, check: impl Fn(&Self)) {
        let end = self.now + Duration::from_secs(seconds.into());
        while self.now < end {
            self.tick(end);
            check(self);
        }
    }

    fn tick(&mut self, end: Instant) {
        self.now = self.nodes.iter().map(|node| self.now + node.pause()).fold(end, Instant::min);
        let hidden = self.behind_nat.map(|node| member(node).name);
        let source_of = |name: &str| (hidden.as_deref() == Some(name)).then(|| [192, 0, 2, 1].into());
        let unlinked = self.unlinked.map(|node| member(node).name);

        for from in 0..self.nodes.len() {
            self.nodes[from].review_holds(self.now, &|name| unlinked.as_deref() != Some(name));
            for round in self.nodes[from].rounds(self.now, &source_of) {
                self.exchange(from, &round);
            }
        }
    }

    fn run(&mut self, seconds: u32) {
        self.watch(seconds, |_| {});
    }

    fn exchange(&mut self, from: usize, round: &Round) {
        let to = round.node as usize;
        if [self.silent, self.unlinked].into_iter().flatten().any(|node| node == from || node == to) {
            return;
        }
        let (tunnel, mut answers) = (self.path(from, to).probe_tunnel, Vec::new());
        if self.old != Some(from) {
            self.nodes[from].set_source(round.node, Some(member(from).route.address));
            let is_refused = [self.old, self.refuses_nodes].contains(&Some(to));
            if !is_refused && (self.carries)(from, to, tunnel, SMALL) && self.passes() {
                let ack = self.nodes[to].acknowledge(member(from).route.number, round.ping.round, None);
                answers.extend(ack.map(|(_, ack)| ack));
            }
        }
        for size in &round.sizes {
            // Reverse path filtering drops what does not arrive the way that an answer would leave.
            if (self.carries)(from, to, tunnel, *size) && tunnel == self.path(to, from).probe_tunnel && self.passes() {
                let ack = self.nodes[to].acknowledge(member(from).route.number, round.ping.round, Some(*size));
                answers.extend(ack.map(|(_, ack)| ack));
            }
        }
        if self.passes() {
            answers.extend(self.nodes[to].receive(&member(from).name, &round.ping));
        }
        for answer in answers {
            if self.passes() {
                self.nodes[from].receive(&round.name, &answer);
            }
        }
    }

    fn passes(&mut self) -> bool {
        !self.random.random_bool(self.loss)
    }

    fn path(&self, from: usize, to: usize) -> Path {
        self.nodes[from].routing().paths[&member(to).route.number]
    }

    #[track_caller]
    fn assert_all(&self, expected: Path) {
        for node in &self.nodes {
            assert!(node.routing().paths.values().all(|path| *path == expected), "{:?}", node.routing());
            let report = node.report(None);
            assert!(report.unreachable.is_empty() && report.condition.is_none_or(|condition| condition.is_ready));
        }
    }

    fn reasons(&self) -> Vec<&'static str> {
        self.nodes.iter().map(|node| node.report(None).condition.map_or("", |condition| condition.reason)).collect()
    }
}

#[test]
fn loss_outages_and_silent_peers_change_nothing() {
    let unchanged = |world: &World| world.assert_all(Path::default());
    for loss in [0.1, 0.5, 0.9, 1.0] {
        let mut world = World { loss, ..World::new(3, ALL) };
        world.watch(300, unchanged);
    }
    // Dead or too old to answer, even where the path is broken.
    let mut world = World { silent: Some(1), ..World::new(2, CLOUD) };
    world.watch(60, unchanged);
    assert_eq!(world.reasons(), ["", ""]);

    // A firewall that is being reloaded drops pod traffic alone.
    let mut world = World::new(2, ALL);
    world.run(1);
    world.carries = |_, _, _, _| false;
    world.watch(9, unchanged);
    world.carries = ALL;
    world.watch(20, unchanged);
    assert_eq!(world.reasons(), ["Reachable", "Reachable"]);
}

#[test]
fn pings_that_were_queued_during_an_outage_count_once() {
    let mut world = World::new(2, ALL);
    let later = |tick| world.now + TICK * tick;
    let queued: Vec<Round> = (0..=MISSES_MAX).flat_map(|tick| world.nodes[0].rounds(later(tick), &|_| None)).collect();
    for round in queued {
        let pong = world.nodes[1].receive("n0", &round.ping).unwrap();
        world.nodes[0].receive("n1", &pong);
    }
    world.assert_all(Path::default());
}

#[test]
fn both_nodes_move_to_the_tunnel_and_a_restarted_agent_stays_there() {
    let one_way: Carries = |from, _, tunnel, _| tunnel || from == 0;
    for carries in [CLOUD, one_way] {
        let mut world = World::new(2, carries);
        world.run(3);
        world.assert_all(TUNNEL);
        world.nodes[0] = node(0, 2, Overlay::Auto, world.nodes[0].routing().paths);
        world.watch(20, |world| world.assert_all(TUNNEL));
        // After a reboot the peer remembers.
        world.nodes[0] = node(0, 2, Overlay::Auto, BTreeMap::new());
        world.run(1);
        world.assert_all(TUNNEL);
    }
}

#[test]
fn an_overlay_that_one_node_sets_holds_for_its_peers() {
    let mut world = World::new(2, ALL);
    world.nodes[0] = node(0, 2, Overlay::Vxlan, BTreeMap::new());
    world.run(1);
    world.assert_all(TUNNEL);
    world.nodes[1] = node(1, 2, Overlay::Routes, BTreeMap::new());
    world.run(20);
    assert_eq!(world.reasons(), ["OverlayMismatch", "OverlayMismatch"]);

    let mut world = World::new(2, CLOUD);
    world.nodes[0] = node(0, 2, Overlay::Routes, BTreeMap::new());
    world.watch(10, |world| assert!(!world.path(0, 1).tunnel && !world.path(1, 0).tunnel));
    assert_eq!(world.reasons(), ["TrafficBlocked", "TrafficBlocked"]);
}

#[test]
fn the_unreachable_node_is_blamed_until_its_path_recovers() {
    let not_to_the_first: Carries = |_, to, _, _| to != 0;
    for (count, behind_nat, reasons) in [
        (2, Some(0), &["BehindNAT", "PeersUnreachable"][..]),
        (3, None, &["TrafficBlocked", "PeersUnreachable", "PeersUnreachable"]),
    ] {
        let mut world = World { behind_nat, ..World::new(count, not_to_the_first) };
        world.run(7);
        world.watch(100, |world| {
            assert_eq!(world.reasons(), reasons);
            assert!(!world.path(0, 1).tunnel && !world.path(1, 0).tunnel, "pod traffic moved to an unproven path");
        });
        let unreachable = world.nodes[1].report(None).unreachable;
        assert_eq!(Vec::from_iter(unreachable), ["10.244.0.0/24".parse().unwrap()]);
        world.carries = ALL;
        world.run(3);
        world.assert_all(Path::default());
    }
}

#[test]
fn the_path_mtu_is_found_and_follows_the_path() {
    let mut world = World { loss: 0.05, ..World::new(2, ALL) };
    let steps: [(Carries, _); 4] = [
        (|_, _, _, size| size <= 1230, Some(1230)),
        (|_, _, _, size| size <= 1411, Some(1411)),
        (|_, _, _, size| size <= 1000, Some(1000)),
        (ALL, None),
    ];
    for (carries, mtu) in steps {
        world.carries = carries;
        world.run(10);
        world.assert_all(Path { mtu, ..Path::default() });
    }
}

#[test]
fn the_cost_is_bounded_in_a_large_cluster() {
    let (mut paths, start) = (node(0, 1_001, Overlay::Auto, BTreeMap::new()), Instant::now());
    let mut rounds_in = |ticks: std::ops::Range<u32>| -> usize {
        ticks.map(|tick| paths.rounds(start + TICK * tick, &|_| None).len()).sum()
    };
    assert_eq!(rounds_in(0..100), 10 * 500);
    rounds_in(100..500);
    assert_eq!(rounds_in(500..2_500), 200 * 5);
}

#[test]
fn peers_that_had_no_connection_are_probed_quickly_again() {
    let (mut paths, mut now) = (node(0, 2, Overlay::Auto, BTreeMap::new()), Instant::now());
    for _ in 0..UNANSWERED_MAX {
        now += FAST;
        paths.review_holds(now, &|_| true);
        assert_eq!(paths.rounds(now, &|_| None).len(), 1);
    }
    assert_eq!(paths.next_round(now), Some(now + SLOW));
    paths.retry_unheard();
    assert_eq!(paths.next_round(now), Some(now + FAST));
}

/// Whether the first node avoids the pods of another.
fn avoids(world: &mut World, number: u32) -> bool {
    let pods = IpNet::V4(ClusterNetwork::default().node(number).unwrap());
    world.nodes[0].unproven(world.now).iter().any(|range| range.contains(&pods))
}

#[test]
fn a_new_node_is_avoided_until_its_path_works_or_cannot_be_probed() {
    let none: Carries = |_, _, _, _| false;
    for (carries, silent, seconds) in [(ALL, None, 1), (CLOUD, None, 2), (ALL, Some(1), 5), (none, None, 30)] {
        let mut world = World { silent, ..World::new(2, carries) };
        let mut avoided = 0;
        for _ in 0..30 {
            avoided += u32::from(avoids(&mut world, 1));
            world.run(1);
        }
        assert_eq!(avoided, seconds);
        assert!(avoids(&mut world, 2), "there is no route to a node that is not listed yet");
        assert!(!avoids(&mut world, 0));

        world.nodes[0] = node(0, 2, Overlay::Auto, world.nodes[0].routing().paths);
        assert!(!avoids(&mut world, 1), "a restart moves no traffic");
    }
}

#[test]
fn a_firewall_that_drops_only_the_packets_of_nodes_is_reported_by_its_node_and_changes_no_path() {
    let mut world = World { refuses_nodes: Some(1), old: Some(2), ..World::new(3, ALL) };
    world.run(10);
    assert_eq!(world.reasons(), [REACHABLE, "NodeTrafficBlocked", REACHABLE]);
    assert!(world.nodes.iter().all(|node| node.report(None).unreachable.is_empty()));
    assert_eq!(world.path(0, 1), Path::default());

    world.refuses_nodes = None;
    world.run(5);
    assert_eq!(world.reasons(), [REACHABLE; 3]);
}

#[test]
fn a_node_that_sends_from_a_second_address_is_admitted_with_it() {
    let mut world = World::new(2, ALL);
    let second: IpAddr = [10, 20, 0, 99].into();
    world.nodes[0].set_source(1, Some(second));

    let ping = world.nodes[0].rounds(world.now, &|_| None).remove(0).ping;
    world.nodes[1].receive("n0", &ping);
    assert_eq!(world.nodes[1].routing().sources, BTreeSet::from([second]));
}
