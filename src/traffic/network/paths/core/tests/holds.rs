//! When new connections may take a new path.
use super::*;

/// When TCP first retransmits a SYN.
const RETRANSMISSION: Duration = Duration::from_secs(1);

impl World {
    fn is_held(&self, from: usize, to: usize) -> bool {
        self.nodes[from].routing().held.contains(&member(to).route.number)
    }

    /// Runs until a path is released, and returns how long that took.
    fn until_released(&mut self, from: usize, to: usize) -> Duration {
        let start = self.now;
        let end = start + Duration::from_secs(60);
        assert!(self.is_held(from, to));
        while self.is_held(from, to) {
            assert!(self.now < end, "the path is never released");
            self.tick(end);
        }
        self.now - start
    }

    fn join(&mut self) {
        let count = self.nodes.len() + 1;
        for paths in &mut self.nodes {
            list(paths, (0..count).map(member).collect());
        }
        self.nodes.push(node(count - 1, count, Overlay::Auto, BTreeMap::new()));
    }
}

#[test]
fn a_new_path_is_released_on_the_way_that_works_before_tcp_retransmits() {
    let one_way: Carries = |from, _, tunnel, _| tunnel || from == 0;
    for (carries, tunnel, limit) in
        [(ALL, false, 2 * TICK), (CLOUD, true, RETRANSMISSION), (one_way, true, RETRANSMISSION)]
    {
        for (from, to) in [(0, 1), (1, 0)] {
            let mut world = World::new(2, carries);
            assert!(world.until_released(from, to) < limit);
            assert_eq!(world.path(from, to).tunnel, tunnel);
        }
    }
}

#[test]
fn a_path_that_probes_cannot_prove_gets_its_route() {
    let mut blocked = World::new(2, |_, _, _, _| false);
    assert!(blocked.until_released(0, 1) < Duration::from_secs(3));
    blocked.watch(100, |world| assert!(!world.is_held(0, 1) && !world.path(0, 1).tunnel));

    let mut silent = World { silent: Some(1), ..World::new(2, ALL) };
    assert_eq!(silent.until_released(0, 1).as_secs(), 5);
    silent.silent = None;
    silent.watch(10, |world| assert!(!world.is_held(0, 1)));
}

#[test]
fn a_peer_that_starts_late_gets_the_whole_time() {
    let mut world = World { silent: Some(1), ..World::new(2, CLOUD) };
    world.run(4);
    for _ in 0..8 {
        world.tick(world.now + TICK);
    }

    world.silent = None;
    world.nodes[1] = node(1, 2, Overlay::Auto, BTreeMap::new());
    world.until_released(0, 1);
    assert!(world.path(0, 1).tunnel);
}

#[test]
fn a_restart_holds_nothing_but_a_reboot_and_a_new_address_do() {
    let mut world = World::new(2, CLOUD);
    world.run(2);
    world.nodes[0] = node(0, 2, Overlay::Auto, world.nodes[0].routing().paths);
    assert!(!world.is_held(0, 1));
    world.watch(10, |world| assert!(!world.is_held(0, 1) && !world.is_held(1, 0)));

    world.nodes[0] = node(0, 2, Overlay::Auto, BTreeMap::new());
    assert!(world.until_released(0, 1) < RETRANSMISSION);
    assert!(world.path(0, 1).tunnel && !world.is_held(1, 0));

    let mut moved = member(1);
    moved.route.address = [10, 20, 0, 99].into();
    list(&mut world.nodes[0], vec![member(0), moved]);
    assert!(world.until_released(0, 1) < RETRANSMISSION);
    assert!(world.path(0, 1).tunnel);
}

#[test]
fn only_neighbours_are_held() {
    let mut paths = node(0, 3, Overlay::Auto, BTreeMap::new());
    paths.set_neighbours(&BTreeSet::from([2]));
    assert_eq!(paths.routing().held, BTreeSet::from([2]));
}

#[test]
fn a_peer_outside_the_sample_follows_its_verdict_but_one_inside_is_probed() {
    let not_directly_to_the_last: Carries = |from, to, tunnel, _| tunnel || from.max(to) < 4;
    for (carries, unlinked, is_held) in
        [(ALL, Some(4), false), (CLOUD, Some(4), true), (not_directly_to_the_last, None, true)]
    {
        let mut world = World { unlinked, ..World::new(4, carries) };
        world.run(2);
        world.join();
        world.tick(world.now + TICK);
        assert_eq!(world.is_held(0, 4), is_held);
    }
}

#[test]
fn a_node_that_joins_a_network_of_tunnels_gets_its_own_sooner_unless_its_routes_work() {
    let directly_to_the_last: Carries = |from, to, tunnel, _| tunnel || from.max(to) == 4;
    for (carries, tunnel) in [(CLOUD, true), (directly_to_the_last, false)] {
        let mut world = World::new(4, carries);
        world.run(2);
        world.join();
        assert!(world.until_released(0, 4) < 4 * TICK);
        assert_eq!(world.path(0, 4).tunnel, tunnel);
    }
}

#[test]
fn paths_that_work_are_released_within_a_few_ticks_in_a_large_cluster() {
    let mut world = World::new(2, ALL);
    world.nodes = (0..2).map(|number| node(number, 1_001, Overlay::Auto, BTreeMap::new())).collect();
    for paths in &mut world.nodes {
        paths.set_ceilings(&BTreeMap::from([(0, 1500), (1, 1500)]));
    }
    assert!(world.until_released(0, 1) <= 4 * TICK);
}

#[test]
fn a_held_peer_that_has_been_heard_is_probed_before_those_outside_the_sample() {
    let now = Instant::now();
    let mut joiner = node(0, 1_001, Overlay::Auto, BTreeMap::new());
    let ping = node(1_000, 1_001, Overlay::Auto, BTreeMap::new()).rounds(now, &|_| None).remove(0).ping;

    joiner.receive(&member(1_000).name, &ping);

    assert_eq!(joiner.rounds(now, &|_| None)[0].node, 1_000);
}
