//! Faults of members and of the network between machines, for the tests of the failure model.
//!
//! Functions that restart a member expect `World::running[n]` to be the member of machine `n`, as `World::found` leaves it.
use std::path::PathBuf;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::world::World;

/// Returns a program of the last release: `phalanx`, its example `auction`, or `auction-rebuilt` with our library.
pub fn released(program: &str) -> PathBuf {
    let dir = std::env::var_os("PHALANX_LAST_RELEASE").expect("run this with `cargo xtask release-check upgrade`");
    PathBuf::from(dir).join(program)
}

/// Returns the binary of 0.1.7.
pub fn older_release() -> PathBuf {
    std::env::var_os("PHALANX_OLDER_RELEASE").expect("run this with `cargo xtask release-check upgrade`").into()
}

/// Replaces the cluster's failover settings.
pub fn configure(world: &World, settings: &Value) {
    let metadata = json!({"name": "phalanx-failover", "namespace": "kube-system"});
    world.apply(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": settings}).to_string());
}

/// Returns the machine of the current leader, waiting until there is one.
pub fn leader(world: &World) -> usize {
    let mut found = None;
    world.wait_for("a leader", |world| {
        let status: Value = serde_json::from_slice(&world.run(0, &["status", "-o", "json"]).stdout).unwrap_or_default();
        found = world.machines.iter().position(|machine| status["leader"] == machine.name);
        found.is_some()
    });
    found.expect("it was waited for")
}

/// Confirms to the cluster that an unresponsive machine is dead.
pub fn declare_dead(world: &World, machine: usize) {
    let taint = json!({"key": "node.kubernetes.io/out-of-service", "value": "nodeshutdown", "effect": "NoExecute"});
    let patch = json!([{"op": "add", "path": "/spec/taints/-", "value": taint}]).to_string();
    let name = &world.machines[machine].name;
    // Fails until the node has a list of taints, which it gets when it is suspect.
    world.wait_for("the taint out-of-service", |world| {
        world.run(0, &["patch", "node", name, "--type", "json", "-p", &patch]).status.success()
    });
}

/// A fault that is healed when this is dropped.
pub enum Fault<'w> {
    /// An nftables table of this name on the switch.
    Filter(&'w World, String),
    /// A member's process, and the `nsenter` above it, which stops when its child does.
    Frozen([Pid; 2]),
}

impl Drop for Fault<'_> {
    fn drop(&mut self) {
        match self {
            // A second panic would abort all tests, and the switch is about to be dropped anyway.
            Fault::Filter(..) if std::thread::panicking() => {}
            Fault::Filter(world, table) => drop(world.outside(&format!("nft delete table bridge {table}"))),
            Fault::Frozen(both) => both.iter().for_each(|pid| _ = kill(*pid, Signal::SIGCONT)),
        }
    }
}

/// Makes the switch silently drop the frames that match any of these nftables expressions.
pub fn drop_frames(world: &World, matches: impl IntoIterator<Item = String>) -> Fault<'_> {
    let table = format!("fault{}", uuid::Uuid::new_v4().simple());
    let rules: String = matches.into_iter().map(|matches| format!("{matches} drop; ")).collect();
    let chain = format!("chain through {{ type filter hook forward priority 0; {rules}}}");
    world.outside(&format!("nft 'table bridge {table} {{ {chain}; }}'"));
    Fault::Filter(world, table)
}

/// Drops what one machine sends to another, pod traffic included, where `is_lost(from, to)`. ARP passes, so a cut can be one-way.
pub fn cut(world: &World, is_lost: impl Fn(usize, usize) -> bool) -> Fault<'_> {
    let machines = world.machines.len();
    let pairs = (0..machines).flat_map(|from| (0..machines).map(move |to| (from, to)));
    let lost = pairs.filter(|(from, to)| from != to && is_lost(*from, *to));
    drop_frames(world, lost.map(|(from, to)| format!("ether type != arp iifname p{} oifname p{}", from + 1, to + 1)))
}

/// Partitions these machines from all others.
pub fn apart<'w>(world: &'w World, these: &[usize]) -> Fault<'w> {
    cut(world, |from, to| these.contains(&from) != these.contains(&to))
}

/// Cuts the links between one machine and some others.
pub fn between(world: &World, one: usize, is_other: impl Fn(usize) -> bool) -> Fault<'_> {
    cut(world, |from, to| (from == one && is_other(to)) || (to == one && is_other(from)))
}

/// Returns the pids of the member on a machine and of its parent `nsenter`.
fn member(world: &World, machine: usize) -> [Pid; 2] {
    let above = world.running[machine].id();
    let children = std::fs::read_to_string(format!("/proc/{above}/task/{above}/children")).expect("it runs");
    [children.trim().parse().expect("one child"), i32::try_from(above).expect("a pid")].map(Pid::from_raw)
}

pub fn signal(world: &World, machine: usize, signal: Signal) {
    kill(member(world, machine)[0], signal).expect("the member runs");
}

/// Stops the member's process. Its containers keep running.
pub fn freeze(world: &World, machine: usize) -> Fault<'_> {
    signal(world, machine, Signal::SIGSTOP);
    Fault::Frozen(member(world, machine))
}

/// Signals the members on these machines together, and waits until they have exited.
pub fn stop(world: &mut World, machines: &[usize], how: Signal) {
    machines.iter().for_each(|machine| signal(world, *machine, how));
    for machine in machines {
        world.running[*machine].wait().expect("it exits");
    }
}

/// Restarts members that have exited or are about to. They start together, since a server is not ready without a
/// quorum.
pub fn start_again(world: &mut World, machines: &[usize], role: &str) {
    for machine in machines {
        world.running[*machine].wait().expect("it exits");
    }
    let members: Vec<_> = std::thread::scope(|scope| {
        let world = &*world;
        let start = |machine| scope.spawn(move || world.launch(machine, role, None, &[]));
        let starting: Vec<_> = machines.iter().copied().map(start).collect();
        starting.into_iter().map(|member| member.join().expect("it starts")).collect()
    });
    for (machine, member) in machines.iter().zip(members) {
        world.running[*machine] = member;
    }
}

/// Restarts a member, like `systemctl restart`.
pub fn restart(world: &mut World, machine: usize, role: &str) {
    stop(world, &[machine], Signal::SIGTERM);
    start_again(world, &[machine], role);
}

/// Returns all machines with their roles in upgrade order: followers, the leader, agents.
pub fn upgrade_order(world: &World, servers: usize) -> Vec<(usize, &'static str)> {
    let leader = leader(world);
    let followers = (0..servers).filter(|server| *server != leader);
    let agents = (servers..world.machines.len()).map(|agent| (agent, "agent"));
    followers.chain([leader]).map(|server| (server, "server")).chain(agents).collect()
}
