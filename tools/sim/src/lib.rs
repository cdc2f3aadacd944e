//! Control planes under faults, in virtual time, from a seed, and whole clusters.
//!
//! ```text
//!   faults ──► servers: the whole store (Raft, log, snapshots, watches) ◄── weather: the network between them
//!                 ▲           ▲
//!                 │        members: leases of servers and nodes ──► pods: leader, agents and containers
//!                 │                                                      │
//!              clients ──► invariants, one file each ◄───────────────────┘
//!                             └── linear: is there an order in which all answers are right?
//! ```
//! One run has three to five servers, or two and a witness, of which some are replaced while it lasts. Clients write, read, swap and watch meanwhile.
//! What goes wrong, and when, and what each client asks for follows from the run's seed, so what a seed shows can be looked at again. After the last
//! fault all must come to rest within a bounded time, and then the invariants are judged. In the end the servers must go on without their leader.
//!
//! That is one storm, with several faults a second. Runs may also be like the life of real clusters: storms of a few seconds, after each of which all
//! must come to rest, and long calm between them, in which servers hear of each other, all messages take the same time, and clients ask some dozen
//! times a minute. Of such runs one in three has its servers far from each other, with the timings for that.
//!
//! The servers' requests travel in memory as they are, or, if a run's plan says so, over the real transport and a network of packets.
//!
//! Where the plan asks for nodes, they and the servers hold leases, with the real code of both sides over the real transport, and the store says who
//! leads. Each machine has an agent that runs replicas, Jobs and StatefulSet pods, fenced and not. The product's own cores decide what happens to them,
//! and a model carries that out: the header of `pods` says which is which. No container may be stopped that Kubernetes would have left running, unless
//! it asked for fencing; a fenced or stateful pod must never run twice; and when all is well again, each workload must have exactly its pods. Such a
//! cluster has storms, or with `--outages` one long outage after the other.
//!
//! What is *not* simulated: the gateway, the registry and the actors above the store, real containers, threads, clocks that differ, and
//! processes that stand still by themselves: to the others they do, and their own time goes on. Both are played with the cores of leases alone, in
//! `phalanx_failover`. Snapshots are real files, written when virtual time says so. So is the log of one run in eight; the others have its rows in memory,
//! where a crash leaves what was written. And what is not quite the same each time: who of several that wait for the same thing goes first, which tokio
//! decides by chance.
//! `RUSTFLAGS="--cfg tokio_unstable"` has that follow from the seed, too; the fingerprint of a report tells whether two runs were the same.
//!
//! Many hours are simulated on all processors, and by an optimised build, which needs no clients of real processes:
//!
//! ```text
//! cargo run --profile sim -p phalanx-sim --no-default-features -- --hours 100 --calm 300
//! ```
//! Virtual time skips what nobody does, so a run costs what its servers say to each other: their timings are those of real ones. Many runs may be
//! broken off: each line says with which seed to go on. In the end they say what an hour had in it, and each that broke something how to have it again.
//! With `--nodes 10` each run is a cluster with so many nodes, which costs many times as much: they speak of their leases all the time.
//!
//! What is not simulated is tried for real: `cargo run -p phalanx-sim -- --processes target/debug/phalanx --minutes 1` has such clients use a cluster
//! of processes, over HTTPS, and kills, freezes, cuts off and slows down its servers. See [`processes`].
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
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use chance::Chance;
use invariants::converges::{agree, lose_leader, run_pods, take_writes};
use nodes::NODE_IDS;
use pods::workloads::KINDS;
use watched::Watched;
use world::World;

const SHARING_CLIENTS: u64 = 5;
const LEDGER_CLIENTS: u64 = 2;
const WATCHERS: u64 = 2;
/// With outages, one run in so many has a single server.
const ONE_SERVER_ONE_IN: u64 = 4;
/// For so many machines there is one workload of each kind.
const MACHINES_PER_KIND: usize = 6;
/// Clients go on for so long after all is well again.
const CALM: Duration = Duration::from_millis(300);
/// How long a storm takes, where there is calm between two.
const STORM_MS: RangeInclusive<u64> = 500..=5_000;
/// How long whoever takes part may take to end, in virtual time: longer than any request waits.
const END_MAX: Duration = Duration::from_secs(70);

/// Runs one control plane under faults, and judges what was seen.
///
/// # Errors
/// The files of the servers cannot be written.
pub fn run(plan: Plan) -> io::Result<Report> {
    watched::run(plan, watched::LOOK, move |watched| run_here(plan, watched))
}

fn run_here(plan: Plan, watched: &Watched) -> io::Result<Report> {
    phalanx_store::chance_from(plan.seed);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true);
    let on_others = watched.clone();
    runtime.on_thread_start(move || on_others.enter());
    #[cfg(tokio_unstable)]
    runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(&plan.seed.to_le_bytes()));
    let runtime = runtime.build()?;
    runtime.spawn(watched.clone().count_seconds());
    runtime.block_on(simulate(plan))
}

async fn simulate(plan: Plan) -> io::Result<Report> {
    let world = Arc::new(World::new(&plan)?);
    let failed = play(&world, plan).await.err();
    world.end_clients();
    world.end().await;
    Ok(Report::of(&world, plan, failed))
}

/// A seed that nobody has chosen, short enough to be typed.
pub fn fresh_seed() -> u64 {
    RandomState::new().hash_one(0) % 1_000_000_000
}

/// All of a run. An error is what kept it from its end, which is as bad as a broken invariant.
async fn play(world: &Arc<World>, plan: Plan) -> Result<(), String> {
    let part = |part: u64| Chance::of(plan.seed, part);
    if plan.outages && plan.nodes > 0 {
        found(world, if part(0).below(ONE_SERVER_ONE_IN) == 0 { 1 } else { 3 }).await?;
        populate(world, plan.nodes).await?;
        outages::recover(world, plan.times()).await?;
        return outages::live_through(world, plan.seed, plan.times(), world.elapsed() + plan.faults).await;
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
    lose_leader(world).await
}

/// Storms until `end`, and the calm after each. `next` is the first new server.
async fn live_through(world: &Arc<World>, plan: Plan, mut next: ServerId, end: Duration) -> Result<(), String> {
    let mut chance = Chance::of(plan.seed, 2);
    for storm in 0_u64.. {
        let begun = world.elapsed();
        let until = if plan.calm.is_zero() { end } else { end.min(begun + chance.ms(STORM_MS)) };
        // Another part for each storm.
        let replacing = faults::replace(world.clone(), Chance::of(plan.seed, 1 + (storm << 32)), next, until);
        let replacing = tokio::spawn(replacing);
        faults::storm(world, &mut chance, until).await?;
        world.storms.lock().add(Storms { count: 1, time: world.elapsed().saturating_sub(begun) });
        next = ended("a change of members", replacing).await??;
        take_writes(world, "calm").await?;
        run_pods(world).await?;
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

/// A control plane of the servers 1 to `count`.
async fn found(world: &World, count: u64) -> Result<(), String> {
    let failed = |error: StoreError| format!("the control plane was not founded: {error}");
    world.servers.start(1).await?;
    let Some((_, first)) = world.servers.running().pop() else { return Err("there is no server".to_owned()) };
    first.bootstrap().await.map_err(failed)?;
    first.wait_for_leader(END_MAX).await.map_err(failed)?;
    for id in 2..=count {
        join(world, id).await?;
    }
    world.tell(format_args!("{count} servers are there"));
    Ok(())
}

/// Adds nodes, and once all machines hold their leases workloads of all kinds.
async fn populate(world: &Arc<World>, count: u64) -> Result<(), String> {
    let Some(nodes) = &world.nodes else { return Ok(()) };
    for node in 1..=count {
        nodes.start(NODE_IDS + node)?;
    }
    run_pods(world).await?;
    tokio::spawn(outages::observe(Arc::downgrade(world), nodes.cluster.times));
    nodes.cluster.set_workloads(KINDS.len() * world.machines().len().div_ceil(MACHINES_PER_KIND));
    run_pods(world).await
}

/// Starts one more, and has the first server let it in.
async fn join(world: &World, id: ServerId) -> Result<(), String> {
    world.servers.start(id).await?;
    let first = world.servers.running().into_iter().next();
    let (_, first) = first.ok_or("there is no server")?;
    let joined = first.add_server(id, &servers::name(id), &packets::addr(id).to_string()).await;
    joined.map_err(|error| format!("server {id} is not let in: {error}"))
}

async fn ended<T>(who: &str, task: JoinHandle<T>) -> Result<T, String> {
    let done = timeout(END_MAX, task).await.map_err(|_| format!("{who} did not come to its end in {END_MAX:?}"))?;
    done.map_err(|error| format!("{who} failed: {error}"))
}
