//! An exclusive pod while its machine is cut off in all shapes, stands still, or dies. Its copies write into one file all the time: once another has
//! written, an earlier one must never write again. `--nocapture` shows who wrote from when to when.

use std::path::PathBuf;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::world::World;
use super::{ends_at_once, ready};

const MACHINES: usize = 5;
const SERVERS: usize = 3;
const AGENT: usize = 3;
/// A copy writes a line in 10 ms or more. So many take longer than a lease lasts.
const LINES_A_LEASE: usize = 50;

/// The pod goes to this machine where it can.
const HOME: &str = "home";

fn scribe(world: &World) -> String {
    let write = "read copy < /proc/sys/kernel/random/uuid; \
                 while :; do read now idle < /proc/uptime; echo $NODE $copy $now >> /log/lines; usleep 10000; done";
    let at_home = json!({"matchExpressions": [{"key": HOME, "operator": "Exists"}]});
    let prefers = json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": at_home}]});
    json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "scribe"},
        "spec": {
            "serviceName": "scribe", "selector": {"matchLabels": {"app": "scribe"}},
            "template": {
                "metadata": {"labels": {"app": "scribe"}},
                "spec": {
                    "os": {"name": "linux"}, "affinity": {"nodeAffinity": prefers},
                    "containers": [{
                        "name": "c", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", write],
                        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
                        "lifecycle": ends_at_once(), "volumeMounts": [{"name": "log", "mountPath": "/log"}],
                    }],
                    "volumes": [{"name": "log", "hostPath": {"path": log_dir(world), "type": "DirectoryOrCreate"}}],
                },
            },
        },
    })
    .to_string()
}

fn log_dir(world: &World) -> PathBuf {
    world.dir().join("log")
}

/// Lines that one copy has written with no other's between them. Times are seconds since the computer began.
#[derive(Debug)]
struct Turn {
    node: String,
    copy: String,
    from: f64,
    to: f64,
    lines: usize,
}

fn turns_in(log: &str) -> Vec<Turn> {
    let whole = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    let lines: Vec<Vec<&str>> = whole.map(|line| line.split_whitespace().collect()).collect();
    let time = |line: &[&str]| line[2].parse().expect("seconds");
    let turn = |lines: &[Vec<&str>]| Turn {
        node: lines[0][0].to_owned(),
        copy: lines[0][1].to_owned(),
        from: time(&lines[0]),
        to: time(&lines[lines.len() - 1]),
        lines: lines.len(),
    };
    lines.chunk_by(|one, next| one[1] == next[1]).map(turn).collect()
}

/// The first turn of a copy that has had one before.
fn second_turn(turns: &[Turn]) -> Option<&Turn> {
    let is_second = |(at, turn): &(usize, &Turn)| turns[..*at].iter().any(|earlier| earlier.copy == turn.copy);
    turns.iter().enumerate().find(is_second).map(|(_, turn)| turn)
}

/// All until now. Fails where two copies have run at once.
fn turns(world: &World) -> Vec<Turn> {
    let turns = turns_in(&std::fs::read_to_string(log_dir(world).join("lines")).unwrap_or_default());
    if let Some(turn) = second_turn(&turns) {
        panic!("a copy wrote after another had begun: {turn:?} of {turns:#?}");
    }
    turns
}

/// Waits until so many more lines are written, the last of them on a machine that is `wanted`.
fn written(world: &World, lines: usize, what: &str, wanted: impl Fn(&str) -> bool) {
    let all = |turns: &[Turn]| turns.iter().map(|turn| turn.lines).sum::<usize>();
    let enough = all(&turns(world)) + lines;
    world.wait_for(what, |world| {
        let turns = turns(world);
        all(&turns) >= enough && turns.last().is_some_and(|turn| wanted(&turn.node))
    });
}

fn leader(world: &World) -> usize {
    let mut found = None;
    world.wait_for("a leader", |world| {
        let status: Value = serde_json::from_slice(&world.run(0, &["status", "-o", "json"]).stdout).unwrap_or_default();
        found = world.machines.iter().position(|machine| status["leader"] == machine.name);
        found.is_some()
    });
    found.expect("it was waited for")
}

/// Has the pod run on this machine.
fn bring(world: &World, machine: usize) {
    let name = world.machines[machine].name.as_str();
    world.phalanx(0, &["label", "node", name, &format!("{HOME}=yes")]);
    world.wait_for("the pod is at home", |world| match ready(world).first() {
        Some(pod) if pod["spec"]["nodeName"] == name => turns(world).last().is_some_and(|turn| turn.node == name),
        Some(_) => {
            world.phalanx(0, &["delete", "pod", "scribe-0", "--wait=false", "--ignore-not-found"]);
            false
        }
        None => false,
    });
    world.phalanx(0, &["label", "node", name, &format!("{HOME}-")]);
}

/// A fault, which is over when this is dropped.
enum Fault<'w> {
    /// These machines have a table of this name, by which they do not hear all others.
    Cut(&'w World, String, Vec<usize>),
    /// A member's process, and the `nsenter` above it, which stops when that does.
    Frozen([Pid; 2]),
}

impl Drop for Fault<'_> {
    fn drop(&mut self) {
        match self {
            Fault::Cut(world, table, deaf) => {
                deaf.iter()
                    .for_each(|machine| drop(world.machines[*machine].sh(&format!("nft delete table ip {table}"))));
            }
            Fault::Frozen(both) => both.iter().for_each(|pid| _ = kill(*pid, Signal::SIGCONT)),
        }
    }
}

/// Loses all that one machine sends to another, where `is_lost` says so of the two. Nobody is told, as with a cable far away.
fn cut(world: &World, is_lost: impl Fn(usize, usize) -> bool) -> Fault<'_> {
    let (table, mut deaf) = (format!("cut{}", uuid::Uuid::new_v4().simple()), Vec::new());
    for to in 0..MACHINES {
        let unheard = (0..MACHINES).filter(|from| *from != to && is_lost(*from, to));
        let rules: String = unheard.map(|from| format!("ip saddr {} drop; ", world.machines[from].address)).collect();
        if !rules.is_empty() {
            let chain = format!("chain in {{ type filter hook input priority 0; {rules}}}");
            world.machines[to].must(&format!("nft 'table ip {table} {{ {chain}; }}'"));
            deaf.push(to);
        }
    }
    Fault::Cut(world, table, deaf)
}

/// Cuts the ways between these machines and the others.
fn apart<'w>(world: &'w World, these: &[usize]) -> Fault<'w> {
    cut(world, |from, to| these.contains(&from) != these.contains(&to))
}

/// Cuts the ways between a machine and some others.
fn between(world: &World, one: usize, is_other: impl Fn(usize) -> bool) -> Fault<'_> {
    cut(world, |from, to| (from == one && is_other(to)) || (to == one && is_other(from)))
}

/// The process of the member on a machine, and the `nsenter` above it.
fn member(world: &World, machine: usize) -> [Pid; 2] {
    let above = world.running[machine].id();
    let children = std::fs::read_to_string(format!("/proc/{above}/task/{above}/children")).expect("it runs");
    [children.trim().parse().expect("one child"), i32::try_from(above).expect("a pid")].map(Pid::from_raw)
}

fn freeze(world: &World, machine: usize) -> Fault<'_> {
    let both = member(world, machine);
    kill(both[0], Signal::SIGSTOP).expect("frozen");
    Fault::Frozen(both)
}

/// Starts the agent again when it has ended.
fn restart(world: &mut World) {
    world.running[AGENT].wait().expect("it ends");
    world.start(AGENT, "agent", None);
    drop(world.running.swap_remove(AGENT).wait());
}

/// Where the pod runs while a fault lasts.
#[derive(Clone, Copy, PartialEq)]
enum Runs {
    Elsewhere,
    /// It may stay. On a busy computer it does not always.
    Anywhere,
}

/// Has the pod's machine suffer, until the pod runs as it should and for a lease longer, and then all come to rest.
fn endure<'w, Over>(world: &'w World, what: &str, machine: usize, runs: Runs, fault: impl FnOnce(&'w World) -> Over) {
    bring(world, machine);
    let (name, first) = (&world.machines[machine].name, turns(world).len() - 1);
    let fault = fault(world);
    for _ in 0..2 {
        written(world, LINES_A_LEASE, what, |node| runs == Runs::Anywhere || node != name);
    }
    drop(fault);
    tell(what, &turns(world)[first..]);
}

fn tell(what: &str, turns: &[Turn]) {
    println!("{what}");
    for (at, turn) in turns.iter().enumerate() {
        let after = turns[..at].last().map(|last| format!(", {:.2} s after the last", turn.from - last.to));
        println!("  {} wrote from {:.2} to {:.2}{}", turn.node, turn.from, turn.to, after.unwrap_or_default());
    }
}

/// Whoever was away would go on with the pod now, if ever.
fn rest(world: &World) {
    world.wait_for_nodes();
    written(world, LINES_A_LEASE, "it runs when all is well", |_| true);
}

#[test]
fn an_exclusive_pod_never_runs_twice_whatever_befalls_its_machine() {
    let Some(mut world) = World::with(&["nft"], MACHINES) else { return };
    world.found(SERVERS);
    world.load_busybox();
    world.apply(&scribe(&world));

    type Case = (&'static str, Runs, fn(&World, usize) -> Fault<'_>);
    let cases: [Case; 5] = [
        ("is cut off", Runs::Elsewhere, |world, own| apart(world, &[own])),
        ("hears, and is not heard", Runs::Elsewhere, |world, own| cut(world, |from, _| from == own)),
        ("is heard, and does not hear", Runs::Elsewhere, |world, own| cut(world, |_, to| to == own)),
        ("reaches agents, and no server", Runs::Elsewhere, |world, own| between(world, own, |other| other < SERVERS)),
        ("has a frozen process", Runs::Elsewhere, freeze),
    ];
    for (what, runs, fault) in cases {
        endure(&world, &format!("an agent's machine {what}"), AGENT, runs, |world| fault(world, AGENT));
        rest(&world);
        let leader = leader(&world);
        endure(&world, &format!("the leader's machine {what}"), leader, runs, |world| fault(world, leader));
        rest(&world);
    }
    let cases: [Case; 2] = [
        ("is cut off together with the leader", Runs::Elsewhere, |world, own| apart(world, &[own, leader(world)])),
        ("reaches all but the leader", Runs::Anywhere, |world, own| {
            let leader = leader(world);
            between(world, own, |other| other == leader)
        }),
    ];
    for (what, runs, fault) in cases {
        endure(&world, &format!("an agent's machine {what}"), AGENT, runs, |world| fault(world, AGENT));
        rest(&world);
    }

    // Its pod stops meanwhile, and only the leader could start it again.
    let fault = |world| {
        let leader = leader(world);
        let lasting = between(world, AGENT, |other| other == leader);
        let lapses = || world.log(AGENT).matches("the lease has lapsed").count();
        let (before, _passing) = (lapses(), between(world, AGENT, |other| other < SERVERS));
        world.wait_for("its lease has lapsed", |_| lapses() > before);
        lasting
    };
    endure(&world, "an agent's machine reaches no server, then all but the leader", AGENT, Runs::Anywhere, fault);
    rest(&world);

    let kills = |world| kill(member(world, AGENT)[0], Signal::SIGKILL).expect("killed");
    endure(&world, "an agent is killed, and its machine runs on", AGENT, Runs::Elsewhere, kills);
    restart(&mut world);
    rest(&world);

    // The new agent is back in time, and has its lease passed on. Only the leader could tell it that the pod is still its own.
    bring(&world, AGENT);
    let (first, leader) = (turns(&world).len() - 1, leader(&world));
    kill(member(&world, AGENT)[0], Signal::SIGTERM).expect("asked to end");
    world.running[AGENT].wait().expect("it ends");
    // The cut ends with the machines.
    std::mem::forget(between(&world, AGENT, |other| other == leader));
    restart(&mut world);
    let what = "an agent is restarted, and reaches all but the leader";
    world.wait_for(what, |world| turns(world).len() > first + 1);
    tell(what, &turns(&world)[first..]);
}

#[test]
fn a_copy_that_writes_after_the_next_one_is_found() {
    let log = "h1 a 1.00\nh1 a 1.01\nh2 b 1.50\n";
    assert!(second_turn(&turns_in(log)).is_none());
    assert!(second_turn(&turns_in(&format!("{log}h1 a"))).is_none(), "half a line is still being written");
    let twice = turns_in(&format!("{log}h1 a 1.51\n"));
    assert_eq!(second_turn(&twice).map(|turn| (turn.node.as_str(), turn.from)), Some(("h1", 1.51)));
}
