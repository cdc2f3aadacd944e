//! Seeded simulation of control planes and whole clusters under faults, in virtual time.
//!
//! ```text
//!   faults ──► servers: the whole store (Raft, log, snapshots, watches) ◄── weather: the simulated network
//!                 ▲           ▲
//!                 │        members: leases of servers and nodes ──► pods: leader, agents and containers
//!                 │                                                      │
//!              clients ──► invariants, one file each ◄───────────────────┘
//!                             └── linear: the linearizability checker
//! ```
//! A run has three to five servers, or two and a witness, and replaces some of them along the way. Clients write, read,
//! swap and watch. The seed determines the faults and the requests, so a failure can be reproduced. After the last
//! fault the cluster must converge within a bounded time, and the invariants are checked. Finally, the servers must
//! tolerate the loss of their leader.
//!
//! By default a run is one *storm*, with several faults per second. With `--calm`, it resembles a real cluster: storms
//! last a few seconds, the cluster must converge after each, and long calm periods separate them. In a calm period,
//! latency is constant and clients send about a dozen requests per minute. One in three such runs has distant servers,
//! with matching timeouts.
//!
//! Raft messages are passed in memory, or optionally over the real transport and a simulated packet network.
//!
//! With `--nodes`, nodes and servers hold leases, using the real lease code over the real transport. Each machine has
//! an agent that runs replicas, Jobs and StatefulSet pods, fenced and unfenced. The product's own cores make the
//! decisions, and a model carries them out (see `pods`). No unfenced container may be stopped that Kubernetes would
//! leave running, no fenced or stateful pod may run twice, and each workload must end up with exactly its pods.
//! `--outages` replaces the storms with long outages, one at a time. In one run of two, or with `--resting`, the nodes
//! behave as in a large cluster: they hold a lease only while they have a fenced pod, and watch each other.
//!
//! With `--actors` as well, every machine hosts counters on the real `phalanx_sharding`, as entities and as a
//! singleton, with the shortest lease. Clients increment them through all machines (see `program`). No key may have two
//! live instances, and no acknowledged increment may be lost or applied twice. Durable entities get idempotent calls,
//! set alarms and publish events, each of which must take effect as promised. Programs are also paused and suspended,
//! and an instance that was replaced meanwhile must do nothing more. A bank of entities runs in an older
//! or a newer edition at each boot. Its money must add up, and every transfer must end. Its wallets also decline
//! transfers, get stuck and are repaired by an operator, in most runs on a database that goes back in time.
//!
//! # Limits
//!
//! Not simulated: the gateway, the registry, the control plane's actors, real containers, threads, clock skew, and
//! pauses of whole processes (a stalled server is silent, but its own clock keeps running). `phalanx_failover` tests the
//! last two against the lease cores. Only a program's actors pause; see `program::pauses`. Snapshots are real files, and
//! so is the log in one run of eight; otherwise the log is in memory and survives crashes.
//!
//! Tokio picks among ready tasks at random, so runs with one seed can differ. `RUSTFLAGS="--cfg tokio_unstable"` seeds
//! that choice too. A report's fingerprint shows whether two runs were identical.
//!
//! # Long runs
//!
//! This simulates many hours on all CPUs, with an optimized build that omits the clients for real processes:
//!
//! ```text
//! cargo run --profile sim -p phalanx-sim --no-default-features -- --hours 100 --calm 300
//! ```
//! Virtual time skips idle periods, so the cost of a run is that of the servers' messages, which use real timings. Each
//! progress line has the seed from which to resume after an interruption. The summary describes an average hour, and
//! each failed run prints the command that reproduces it. `--nodes 10` costs many times as much, because of the lease
//! heartbeats.
//!
//! # Real processes
//!
//! `cargo run --bin phalanx-sim -- --processes target/debug/phalanx --minutes 1` runs similar clients over HTTPS against
//! real processes, and kills, freezes, partitions and slows down the servers. See [`processes`].
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod chance;
mod clients;
mod faults;
mod invariants;
mod linear;
mod many;
mod members;
mod nodes;
mod notes;
mod outages;
mod pace;
mod packets;
mod plan;
mod pods;
#[cfg(feature = "processes")]
pub mod processes;
mod program;
mod progress;
mod report;
mod servers;
mod watched;
mod weather;
mod world;

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

pub use many::{Tally, run_many};
pub use pace::Storms;
use phalanx_store::{ServerId, StoreError};
pub use plan::Plan;
pub use progress::Progress;
pub use report::Report;
use tokio::runtime::Runtime;
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::{sleep, timeout};

use chance::Chance;
use invariants::alarms::every_alarm_has_its_effect;
use invariants::bank::every_transfer_ends;
use invariants::converges::{agree, lose_leader, run_pods, take_writes};
use invariants::events::every_event_arrives;
use invariants::instances::every_key_answers;
use nodes::NODE_IDS;
use pods::workloads::KINDS;
use watched::Watched;
use world::World;

const SHARING_CLIENTS: u64 = 5;
const LEDGER_CLIENTS: u64 = 2;
const WATCHERS: u64 = 2;
/// With outages, one in this many runs has a single server.
const ONE_SERVER_ONE_IN: u64 = 4;
/// There is one workload of each kind per this many machines.
const MACHINES_PER_KIND: usize = 6;
/// The same where nodes rest, so that most of them have no fenced pod.
const MACHINES_PER_KIND_RESTING: usize = 12;
/// How long clients keep running after the cluster has converged.
const CALM: Duration = Duration::from_millis(300);
/// The length of a storm in runs with calm periods.
const STORM_MS: RangeInclusive<u64> = 500..=5_000;
/// With actors, each storm is followed by a single crash, and by another for each this many of its seconds.
const STORM_SECONDS_PER_CRASH: u64 = 10;
/// The timeout for a task to exit, in virtual time. Longer than any request timeout.
const END_MAX: Duration = Duration::from_secs(70);

/// Runs one simulation and checks the invariants.
///
/// # Errors
/// Fails if the servers' files cannot be written.
pub fn run(plan: Plan) -> io::Result<Report> {
    watched::run(plan, watched::POLL_INTERVAL, move |watched| run_here(plan, watched))
}

fn run_here(plan: Plan, watched: &Watched) -> io::Result<Report> {
    let on_others = watched.clone();
    let runtime = runtime(plan.seed, move || on_others.enter())?;
    runtime.spawn(watched.clone().count_seconds());
    runtime.block_on(locally(simulate(plan)))
}

/// Runs a future that may start machines with actors. Their tasks are dropped while the runtime still exists.
async fn locally<T>(future: impl Future<Output = T>) -> T {
    LocalSet::new().run_until(future).await
}

/// Returns a runtime with virtual time, and seeds the current thread. It is no `LocalRuntime`, which would take the
/// tasks of each machine's `LocalSet`.
fn runtime(seed: u64, on_thread_start: impl Fn() + Send + Sync + 'static) -> io::Result<Runtime> {
    phalanx_store::chance_from(seed);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).on_thread_start(on_thread_start);
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    builder.build()
}

async fn simulate(plan: Plan) -> io::Result<Report> {
    let world = Arc::new(World::new(&plan)?);
    let failed = play(&world, plan).await.err();
    world.end_clients();
    world.end().await;
    Ok(Report::of(&world, plan, failed))
}

/// Returns a random seed that is short enough to type.
pub fn fresh_seed() -> u64 {
    RandomState::new().hash_one(0) % 1_000_000_000
}

/// Performs a run. An error aborts it, and counts like a violated invariant.
async fn play(world: &Arc<World>, plan: Plan) -> Result<(), String> {
    let part = |part: u64| Chance::of(plan.seed, part);
    if plan.outages && plan.nodes > 0 {
        found(world, if part(0).below(ONE_SERVER_ONE_IN) == 0 { 1 } else { 3 }).await?;
        populate(world, plan.nodes).await?;
        outages::recover(world, plan.times()).await?;
        outages::live_through(world, plan.seed, plan.times(), world.elapsed() + plan.faults).await?;
        world.end_clients();
        return settle_entities(world).await;
    }
    let servers = if plan.with_witness { 2 } else { part(0).within(3..=5) };
    found(world, servers).await?;
    if plan.with_witness {
        join(world, servers::WITNESS).await?;
    }
    populate(world, plan.nodes).await?;
    let end = world.elapsed() + plan.faults;

    let mut clients = vec![tokio::spawn(clients::observe(world.clone()))];
    clients.extend((0..SHARING_CLIENTS).map(|n| tokio::spawn(clients::share(world.clone(), part(100 + n)))));
    clients.extend((0..LEDGER_CLIENTS).map(|n| tokio::spawn(clients::fill_ledger(world.clone(), n, part(200 + n)))));
    let watchers: Vec<_> =
        (0..WATCHERS).map(|n| tokio::spawn(clients::watch(world.clone(), n, part(300 + n)))).collect();

    live_through(world, plan, servers + 1, end).await?;
    world.end_clients();
    for client in clients {
        ended("a client", client).await?;
    }
    take_writes(world, clients::END).await?;
    for watcher in watchers {
        ended("a watcher", watcher).await?;
    }
    for (server, found) in agree(world).await? {
        world.invariants.lock().acknowledged.check(server, &found);
    }
    lose_leader(world).await?;
    every_key_answers(world).await?;
    settle_entities(world).await
}

/// Waits for the last calls, alarms, events and transfers, after the clients were told to end.
async fn settle_entities(world: &World) -> Result<(), String> {
    let Some(program) = world.program() else { return Ok(()) };
    program.answered().await;
    every_alarm_has_its_effect(world).await;
    every_event_arrives(world).await?;
    every_transfer_ends(world, async || program.audit_all().await).await;
    program.settle_wallets(program::SETTLE_MAX).await;
    Ok(())
}

/// Alternates storms and calm periods until `end`. `next` is the first unused server ID.
async fn live_through(world: &Arc<World>, plan: Plan, mut next: ServerId, end: Duration) -> Result<(), String> {
    let mut chance = Chance::of(plan.seed, 2);
    for storm in 0_u64.. {
        let begun = world.elapsed();
        let until = if plan.calm.is_zero() { end } else { end.min(begun + chance.ms(STORM_MS)) };
        // Each storm has its own random sequence.
        let replacing = faults::replace(world.clone(), Chance::of(plan.seed, 1 + (storm << 32)), next, until);
        let replacing = tokio::task::spawn_local(replacing);
        faults::storm(world, &mut chance, until).await?;
        world.storms.lock().add(Storms { count: 1, time: world.elapsed().saturating_sub(begun) });
        next = ended("a membership change", replacing).await??;
        take_writes(world, "calm").await?;
        run_pods(world).await?;
        every_key_answers(world).await?;
        every_event_arrives(world).await?;

        let crashes = 1 + until.saturating_sub(begun).as_secs() / STORM_SECONDS_PER_CRASH;
        faults::single_crashes(world, &mut chance, crashes).await?;
        sleep(CALM).await;
        let left = end.saturating_sub(world.elapsed());
        if left.is_zero() {
            break;
        }
        if world.servers.is_one_spoiled() {
            faults::replace_one(world, &mut chance, next).await?;
            next += 1;
        }
        let calm_ms = u64::try_from(plan.calm.as_millis()).unwrap_or(u64::MAX / 4);
        world.set_calm(true);
        sleep(chance.ms(0..=2 * calm_ms).min(left)).await;
        world.set_calm(false);
    }
    Ok(())
}

/// Creates a control plane with the servers 1 to `count`.
async fn found(world: &World, count: u64) -> Result<(), String> {
    let failed = |error: StoreError| format!("cannot bootstrap the control plane: {error}");
    world.servers.start(1).await?;
    let Some((_, first)) = world.servers.running().pop() else { return Err("there is no server".to_owned()) };
    first.bootstrap().await.map_err(failed)?;
    first.wait_for_leader(END_MAX).await.map_err(failed)?;
    for id in 2..=count {
        join(world, id).await?;
    }
    world.log(format_args!("{count} servers are running"));
    Ok(())
}

/// Adds nodes and, once all machines hold their leases, workloads of all kinds and the clients of the actors.
async fn populate(world: &Arc<World>, count: u64) -> Result<(), String> {
    let Some(nodes) = &world.nodes else { return Ok(()) };
    for node in 1..=count {
        nodes.start(NODE_IDS + node)?;
    }
    run_pods(world).await?;
    program::start_clients(world);
    tokio::spawn(outages::observe(Arc::downgrade(world), nodes.cluster.times));
    let machines_per_kind = if nodes.cluster.rests { MACHINES_PER_KIND_RESTING } else { MACHINES_PER_KIND };
    nodes.cluster.set_workloads(KINDS.len() * world.machines().len().div_ceil(machines_per_kind));
    run_pods(world).await
}

/// Starts a server and adds it through the first one.
async fn join(world: &World, id: ServerId) -> Result<(), String> {
    world.servers.start(id).await?;
    let first = world.servers.running().into_iter().next();
    let (_, first) = first.ok_or("there is no server")?;
    let joined = first.add_server(id, &servers::name(id), &packets::addr(id).to_string()).await;
    joined.map_err(|error| format!("server {id} cannot join: {error}"))
}

async fn ended<T>(who: &str, task: JoinHandle<T>) -> Result<T, String> {
    let done = timeout(END_MAX, task).await.map_err(|_| format!("{who} did not finish within {END_MAX:?}"))?;
    done.map_err(|error| format!("{who} failed: {error}"))
}
