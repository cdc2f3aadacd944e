//! Groups on simulated nodes that are partitioned, crash and restart while members join and leave. After the network
//! heals, every node must see the same members, and each watch must have reported each join and leave exactly once.
//!
//! A failure reports its seed. `GROUPS_SEED=<seed>` runs only that seed and prints its history, and
//! `GROUPS_SEEDS=<count>` sets the number of seeds.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use phalanx_actors::{
    Actor, ChildSpec, Ctx, Group, GroupEvent, Handler, Message, Ref, Reply, Restart, Strategy, SupervisorRef,
    SupervisorSpec, System,
};
use phalanx_transport::{PeerEvent, Remote, Timings};
use phalanx_transport_sim::{Node, Stage, addr};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde::{Deserialize, Serialize};

const NODES: [&str; 3] = ["a", "b", "c"];

/// The default number of seeds.
const SEEDS: u64 = 30;

/// How long faults are injected.
const STORM: Duration = Duration::from_secs(4);

/// All views must agree within this time after the network heals.
const RECOVERY_MAX: Duration = Duration::from_secs(5);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Asks for a member's name.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Who;

impl Message for Who {
    type Reply = String;
}

impl Remote for Who {
    const NAME: &'static str = "test/Who";
    type Reply = String;
}

struct Worker(String);

impl Actor for Worker {}

impl Handler<Who> for Worker {
    fn handle(&mut self, _: Who, _: &mut Ctx<Self>) -> Reply<String> {
        self.0.clone().into()
    }
}

/// The current boot of a node.
#[derive(Clone)]
struct Here {
    system: System,
    top: SupervisorRef,
    group: Group<Who>,
    told: Rc<RefCell<Told>>,
}

/// The events that a node's watch has reported.
#[derive(Default)]
struct Told {
    members: BTreeSet<u64>,
    ever: BTreeSet<u64>,
    broken: Vec<String>,
}

#[derive(Clone, Default)]
struct World {
    nodes: Rc<RefCell<BTreeMap<String, Here>>>,
    workers: Rc<RefCell<u64>>,
}

impl World {
    fn here(&self, node: &str) -> Option<Here> {
        self.nodes.borrow().get(node).cloned()
    }
}

impl Told {
    fn hear(&mut self, event: &GroupEvent<Who>) {
        let id = event.member().id();
        let as_promised = match event {
            GroupEvent::Joined(_) => self.ever.insert(id) && self.members.insert(id),
            GroupEvent::Left(_) => self.members.remove(&id),
        };
        if !as_promised {
            self.broken.push(format!("told not once, or in the wrong order: {event:?}"));
        }
    }
}

fn boot(node: &Node, world: &World) {
    for other in NODES.iter().filter(|other| **other != &**node.transport.node()) {
        node.transport.set_peer(other, addr(other));
    }
    let (own, world) = (node.clone(), world.clone());
    node.spawn(async move {
        let name = own.transport.node().to_string();
        let system = System::builder(&name).local().build().expect("starts");
        let top = system.start(SupervisorSpec::new("top", Strategy::Dynamic).unlimited()).await.expect("starts");
        own.transport.attach(&system).expect("the first");
        let group = own.transport.distribute_group::<Who>("g").expect("attached");
        let (members, mut watch) = group.watch();
        assert!(members.is_empty());
        let told = Rc::new(RefCell::new(Told::default()));
        let in_view = group.clone();
        world.nodes.borrow_mut().insert(name.clone(), Here { system, top, group, told: told.clone() });
        let (alone, seen) = (own.clone(), told.clone());
        own.spawn(async move {
            let mut events = alone.transport.events();
            while let Ok(event) = events.recv().await {
                let nobody = NODES.iter().all(|node| *node == name || !alone.transport.is_connected(node));
                let elsewhere = in_view.members().iter().any(|member| member.pid().is_none());
                if matches!(event, PeerEvent::Down { .. }) && nobody && elsewhere {
                    seen.borrow_mut().broken.push(format!("members of a lost node after {event:?}"));
                }
            }
        });
        loop {
            let event = watch.next().await;
            told.borrow_mut().hear(&event);
            let what = if matches!(event, GroupEvent::Joined(_)) { "joined" } else { "left" };
            own.note(format_args!("{what} {}", event.member().id()));
        }
    });
}

/// Adds a worker on a running node.
async fn join(node: Node, world: World) {
    let Some(here) = world.here(node.transport.node()) else { return };
    let n = {
        let mut workers = world.workers.borrow_mut();
        *workers += 1;
        *workers
    };
    let name = format!("{n}@{}/{}", node.transport.node(), node.transport.incarnation());
    let child = ChildSpec::actor(n.to_string(), move || Worker(name.clone())).restart(Restart::Temporary);
    here.top.start_child(child).await.expect("starts");
    let worker: Ref<Worker> = here.system.lookup(&format!("top/{n}")).expect("runs");
    here.group.join(&worker).expect("lives");
}

/// Makes one of this node's members exit or leave, if there is one.
async fn leave(node: Node, world: World, which: usize, ends: bool) {
    let Some(here) = world.here(node.transport.node()) else { return };
    let own: Vec<_> = here.group.members().iter().filter_map(|member| member.pid()).collect();
    if let Some(pid) = own.get(which % own.len().max(1)) {
        match ends {
            true => pid.kill(),
            false => drop(here.group.leave(pid)),
        }
    }
}

fn misfortune(stage: &mut Stage, world: &World, random: &mut StdRng, gone: &mut BTreeSet<&'static str>) {
    let one = NODES[random.random_range(0..3)];
    let other = NODES.iter().copied().filter(|node| *node != one).nth(random.random_range(0..2)).expect("two others");
    let (pick, which) = (random.random_range(0..20), random.random_range(0..100));
    // A task started on a crashed node runs on its next boot.
    match pick {
        0..5 => drop(stage.start(one, {
            let world = world.clone();
            move |node| join(node, world)
        })),
        5..9 => {
            let world = world.clone();
            stage.start(one, move |node| leave(node, world, which, pick % 2 == 0));
        }
        9 => stage.partition(one, other),
        10 => stage.cut(one, other),
        11..14 => stage.repair(one, other),
        14 => drop(stage.start(one, move |node| async move { node.transport.remove_peer(other) })),
        15 => drop(stage.start(one, move |node| async move { node.transport.set_peer(other, addr(other)) })),
        16 => drop(stage.start(one, |node| async move { node.transport.undistribute_group::<Who>("g") })),
        17 => drop(stage.start(one, |node| async move { drop(node.transport.distribute_group::<Who>("g")) })),
        _ if gone.remove(one) => stage.restart(one),
        18 => {
            world.nodes.borrow_mut().remove(one);
            stage.crash(one);
            gone.insert(one);
        }
        // Restart immediately, while the others still hold the old connection.
        _ => {
            world.nodes.borrow_mut().remove(one);
            stage.crash(one);
            stage.restart(one);
        }
    }
}

/// Heals the network, and ensures that every node is running, has distributed the group, and dials the others.
fn clear(stage: &mut Stage, gone: &BTreeSet<&'static str>) {
    stage.note("the storm is over");
    for (i, one) in NODES.iter().enumerate() {
        NODES[i + 1..].iter().for_each(|other| stage.repair(one, other));
        if gone.contains(one) {
            stage.restart(one);
        }
        stage.start(one, move |node| async move {
            // The node may have only just booted.
            while node.transport.distribute_group::<Who>("g").is_err() {
                tokio::time::sleep(ms(1)).await;
            }
            for other in NODES.iter().filter(|other| *other != one) {
                node.transport.set_peer(other, addr(other));
            }
        });
    }
}

/// Returns the names of the members in a node's view.
fn view(stage: &mut Stage, world: &World, node: &str) -> Vec<String> {
    let here = world.here(node);
    let asked = stage.run(node, |_| async move {
        let mut names = vec![];
        for member in here.iter().flat_map(|here| here.group.members()) {
            let asked = tokio::time::timeout(ms(2_000), member.recipient().ask(Who)).await;
            names.push(asked.map_or_else(|late| late.to_string(), |name| format!("{name:?}")));
        }
        names
    });
    let mut names = asked;
    names.sort();
    names
}

/// Returns the number of members, if all nodes agree on it.
fn agreed(world: &World) -> Option<usize> {
    let nodes = world.nodes.borrow();
    let own = |here: &Here| here.group.members().iter().filter(|member| member.pid().is_some()).count();
    let all = nodes.values().map(own).sum();
    (nodes.len() == NODES.len() && nodes.values().all(|here| here.group.len() == all)).then_some(all)
}

/// Waits until all views agree.
fn recovered(stage: &mut Stage, world: &World) -> Result<usize, String> {
    let until = stage.elapsed() + RECOVERY_MAX;
    // Let pending operations finish.
    stage.pass(ms(500));
    while stage.elapsed() < until {
        if let Some(members) = agreed(world) {
            return Ok(members);
        }
        stage.pass(ms(10));
    }
    let views: Vec<_> = world.nodes.borrow().iter().map(|(node, here)| format!("{node}: {:?}", here.group)).collect();
    Err(format!("no agreement {RECOVERY_MAX:?} after the network has healed: {views:?}"))
}

/// Checks that each node's view matches its watch and the other nodes' views.
fn check(stage: &mut Stage, world: &World) -> Vec<String> {
    let mut broken = vec![];
    if let Err(error) = recovered(stage, world) {
        return vec![error];
    }
    let views: Vec<_> = NODES.iter().map(|node| view(stage, world, node)).collect();
    let distinct: BTreeSet<_> = views[0].iter().collect();
    if views[1..].iter().any(|other| *other != views[0]) || distinct.len() != views[0].len() {
        broken.push(format!("views differ: {views:?}"));
    }
    if views[0].iter().any(|name| !name.starts_with("Ok(")) {
        broken.push(format!("a member that nobody is: {:?}", views[0]));
    }
    for (node, here) in world.nodes.borrow().iter() {
        let told = here.told.borrow();
        let members: BTreeSet<u64> = here.group.members().iter().map(|member| member.id()).collect();
        if told.members != members {
            broken.push(format!("{node} was told {:?} and has {members:?}", told.members));
        }
        broken.extend(told.broken.iter().map(|what| format!("{node}: {what}")));
    }
    broken
}

/// Runs one simulation and returns the violations and the history.
fn simulate(seed: u64) -> (Vec<String>, String) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut stage = Stage::new(seed, ms(1)..=ms(8));
    stage.configure(|config| {
        // Shorter than the defaults, so that more happens per simulated second.
        config.timings = Timings {
            keep_alive_ms: 80,
            idle_timeout_ms: 400,
            connect_timeout_ms: 600,
            backoff_initial_ms: 20,
            backoff_max_ms: 200,
            ..Timings::default()
        };
    });
    let world = World::default();
    for node in NODES {
        let world = world.clone();
        stage.node(node, move |node| boot(node, &world));
    }
    for node in NODES {
        let world = world.clone();
        stage.until(move |_| world.here(node).is_some());
    }
    let mut gone = BTreeSet::new();
    while stage.elapsed() < STORM {
        stage.pass(ms(random.random_range(1..60)));
        misfortune(&mut stage, &world, &mut random, &mut gone);
    }
    clear(&mut stage, &gone);
    let mut broken = check(&mut stage, &world);
    // Finally, all members leave.
    for node in NODES {
        let world = world.clone();
        stage.start(node, move |node| async move {
            let here = world.here(node.transport.node()).expect("runs");
            here.group.members().iter().filter_map(|member| member.pid()).for_each(|pid| pid.kill());
        });
    }
    match recovered(&mut stage, &world) {
        Ok(0) => broken.extend(check(&mut stage, &world)),
        other => broken.push(format!("members that are left when everybody has ended: {other:?}")),
    }
    let history = stage.history();
    (broken, history)
}

#[test]
fn views_converge_after_faults_and_watches_see_each_change_once() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    if let Some(seed) = number("GROUPS_SEED") {
        let (broken, history) = simulate(seed);
        println!("{history}");
        assert!(broken.is_empty(), "seed {seed}:\n{}", broken.join("\n"));
        return;
    }
    let (mut joined, mut left) = (0, 0);
    for seed in 0..number("GROUPS_SEEDS").unwrap_or(SEEDS) {
        let (broken, history) = simulate(seed);
        assert!(
            broken.is_empty(),
            "seed {seed} (GROUPS_SEED={seed} runs it alone and prints its history):\n{}",
            broken.join("\n")
        );
        joined += history.lines().filter(|line| line.contains(": joined ")).count();
        left += history.lines().filter(|line| line.contains(": left ")).count();
    }
    // Make sure that the runs were not trivial.
    assert!(joined > 100 && left > 100, "{joined} joined, {left} left");
}

#[test]
fn the_same_seed_gives_the_same_joins_and_leaves_in_the_same_order() {
    for seed in [1_001, 1_002] {
        let (first, again) = (simulate(seed).1, simulate(seed).1);
        if first != again {
            let differs = first.lines().zip(again.lines()).position(|(a, b)| a != b);
            panic!("seed {seed} differs at line {differs:?}\n{first}\n----\n{again}");
        }
    }
}
