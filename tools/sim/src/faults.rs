//! Injects faults into a simulation. The seed determines which faults occur and when.
//!
//! One or all servers crash and restart from their disks. The network is partitioned, slow, lossy or stalled. Disks are
//! slow or flip a bit in the log. Leadership is transferred, and servers are replaced. With nodes, processes also crash
//! or restart gracefully while their containers keep running, machines are proven dead, and zones are partitioned.
//! With actors, a graceful stop drains them first, and the machine or the leader may crash during that handover.
//! Programs are also paused and suspended, and after each storm machines crash one at a time.

use std::sync::Arc;
use std::time::Duration;

use phalanx_store::{ReplicatedStore, ServerId};
use tokio::time::{Instant, sleep, timeout};

use crate::chance::Chance;
use crate::invariants::converges::{run_pods, take_writes};
use crate::invariants::events::every_event_arrives;
use crate::invariants::instances::every_key_answers;
use crate::members::{End, zone};
use crate::nodes::{NODE_IDS, is_node};
use crate::packets::addr;
use crate::servers::name;
use crate::world::World;

/// Between two faults: mostly long enough for an election, which takes 220 to 320 ms.
const PAUSE_MS: std::ops::RangeInclusive<u64> = 50..=800;
/// Between two replacements of a server.
const REPLACEMENT_MS: std::ops::RangeInclusive<u64> = 1_000..=8_000;
/// From the start of a drain to the crash that interrupts it. A handover takes a few round trips.
const DRAIN_MS: std::ops::RangeInclusive<u64> = 1..=30;
/// The length of a pause or a suspend. The actors' lease is 500 ms.
const FREEZE_MS: std::ops::RangeInclusive<u64> = 50..=1_500;
/// How long a machine is without a network after a suspend.
const RECONNECT_MS: std::ops::RangeInclusive<u64> = 50..=600;
/// How long a machine stays down after a single crash.
const DOWN_MS: std::ops::RangeInclusive<u64> = 1..=1_500;
/// The timeouts of a whole membership change and of one attempt.
const CHANGE_MAX: Duration = Duration::from_secs(60);
const TRY_MAX: Duration = Duration::from_secs(2);

/// Injects faults until `end`, then heals everything.
pub async fn storm(world: &World, chance: &mut Chance, end: Duration) -> Result<(), String> {
    while world.elapsed() < end {
        for id in world.down() {
            if chance.below(3) == 0 {
                world.log(format_args!("{} restarts", called(id)));
                world.start_again(id).await?;
            }
        }
        if chance.below(3) == 0 {
            clear(world);
        }
        strike(world, chance).await?;
        sleep(chance.ms(PAUSE_MS)).await;
    }
    clear(world);
    if let Some(program) = world.program() {
        program.resumed().await;
        world.servers.weather.thawed().await;
    }
    world.log("all faults are healed");
    for id in world.down() {
        world.start_again(id).await?;
    }
    Ok(())
}

/// Crashes `count` machines of a healthy cluster, one at a time. No idempotent call may fail meanwhile. Does nothing
/// without actors.
pub async fn single_crashes(world: &World, chance: &mut Chance, count: u64) -> Result<(), String> {
    let Some(program) = world.program() else { return Ok(()) };

    world.invariants.lock().idempotent.shelter(true);
    for _ in 0..count {
        sleep(chance.ms(PAUSE_MS)).await;
        let leader = world.servers.running().into_iter().find(|(_, store)| store.is_heard()).map(|(id, _)| id);
        let Some(victim) = leader.filter(|_| chance.below(2) == 0).or(chance.pick(&world.up())) else { break };
        world.strike("single crashes", format_args!("{} crashes, and no other fault occurs", called(victim)));
        world.crash(victim).await;

        sleep(chance.ms(DOWN_MS)).await;
        // Before the restart, which would report a loss to every subscriber.
        every_event_arrives(world).await?;

        world.log(format_args!("{} restarts", called(victim)));
        world.start_again(victim).await?;
        take_writes(world, "calm").await?;
        run_pods(world).await?;
        every_key_answers(world).await?;
    }

    // A call that is stuck must not be excused by the next storm.
    program.answered().await;
    world.invariants.lock().idempotent.shelter(false);
    Ok(())
}

/// Wakes a machine from a suspend of `length`, and leaves it without a network for `offline`.
pub fn suspend(world: &World, id: ServerId, length: Duration, offline: Duration) {
    world.strike("suspends", format_args!("{} wakes up after {length:?}, and is offline for {offline:?}", called(id)));
    world.servers.weather.freeze(id, offline);

    // The only server needs no network to renew its lease.
    let needs_network = world.machines().into_iter().any(|other| other != id && !is_node(other));
    if world.program().is_some_and(|program| program.suspend(&name(id), length)) && needs_network {
        let until = world.elapsed() + offline;
        world.invariants.lock().callbacks.overslept(&name(id), until.as_millis());
    }
}

/// Describes a machine for the log.
fn called(id: ServerId) -> String {
    match is_node(id) {
        true => format!("node {}", id - NODE_IDS),
        false => format!("server {id}"),
    }
}

fn clear(world: &World) {
    world.servers.weather.clear();
    world.servers.heal_disks();
}

async fn strike(world: &World, chance: &mut Chance) -> Result<(), String> {
    let running = world.servers.running();
    let ids = world.up();
    let (Some(one), Some((other, store))) = (chance.pick(&ids), chance.pick(&running)) else { return Ok(()) };
    let weather = &world.servers.weather;
    let kinds = match (&world.nodes, world.program()) {
        (None, _) => 15,
        (Some(_), None) => 21,
        (Some(_), Some(_)) => 30,
    };
    match chance.below(kinds) {
        0..=2 => {
            world.strike("crashes", format_args!("{} crashes", called(one)));
            world.crash(one).await;
        }
        3 => {
            world.strike("crashes of all servers", "all servers crash");
            for id in world.servers.voters() {
                world.servers.crash(id).await;
            }
        }
        4 | 5 => {
            // Either cut each direction of each link independently, or split the machines into two sides.
            let is_split = chance.below(2) == 0;
            let side: Vec<bool> = ids.iter().map(|_| chance.below(2) == 0).collect();
            let mut cuts = Vec::new();
            for (from, from_side) in ids.iter().zip(&side) {
                for (to, to_side) in ids.iter().zip(&side).filter(|(to, _)| *to != from) {
                    let is_cut = if is_split { from_side != to_side } else { chance.below(4) == 0 };
                    if is_cut {
                        weather.cut(*from, *to);
                        cuts.push(format!("{}>{}", name(*from), name(*to)));
                    }
                }
            }
            world.strike("cuts", format_args!("the network is partitioned: {}", cuts.join(" ")));
        }
        6 => {
            world.strike("cuts", format_args!("{} receives no messages", called(one)));
            ids.iter().filter(|id| **id != one).for_each(|id| weather.cut(*id, one));
        }
        7 => {
            world.strike("stalls", format_args!("the traffic of {} is stalled", called(one)));
            weather.hold(one);
        }
        8 | 9 => {
            let ms = chance.within(2..=60);
            world.strike("slow links", format_args!("messages of {} are delayed by up to {ms} ms", called(one)));
            weather.slow(one, ms);
        }
        10 => {
            let percent = chance.within(5..=40);
            world.strike("losses", format_args!("{percent}% of all messages are lost"));
            weather.lose(percent);
        }
        11 => {
            let write = chance.ms(5..=150);
            // Only servers have simulated disks.
            let id = if is_node(one) { other } else { one };
            world.strike("slow disks", format_args!("disk writes on server {id} take {write:?}"));
            world.servers.slow_disk(id, write);
        }
        12 => {
            if world.servers.spoil(other, chance.below(u64::MAX)).await? {
                world.strike("damaged logs", format_args!("server {other} crashes, and its log is damaged"));
            }
        }
        15 | 16 => {
            world.strike("graceful restarts", format_args!("{} stops gracefully", called(one)));
            world.stop(one, End::Orderly).await;
        }
        17 | 18 => {
            world.strike("process crashes", format_args!("{} crashes, and its containers keep running", called(one)));
            world.stop(one, End::Crash).await;
        }
        19 => {
            world.strike("proven deaths", format_args!("{} is proven dead", called(one)));
            world.stop(one, End::ProvenDeath).await;
        }
        20 => {
            world.strike("zone cuts", format_args!("the zone of {} is cut off", called(one)));
            weather.split(&world.machines(), |id| zone(id) == zone(one));
        }
        21..=23 => {
            let Some(program) = world.program() else { return Ok(()) };
            let leader = running.iter().find(|(_, store)| store.is_heard()).map(|(id, _)| *id);
            let victim = leader.filter(|_| chance.below(2) == 0).unwrap_or(one);
            world.strike(
                "crashes during drains",
                format_args!("{} drains, and {} crashes", called(one), called(victim)),
            );
            let _ = timeout(chance.ms(DRAIN_MS), program.drain(&name(one))).await;
            world.stop(victim, End::Crash).await;
            // A drained machine takes no shards until it restarts.
            world.stop(one, End::Orderly).await;
        }
        24..=27 => {
            let Some(program) = world.program() else { return Ok(()) };
            let length = chance.ms(FREEZE_MS);
            program.pause(&name(one), length);

            // With its network still running, calls queue up for the paused actors.
            if chance.below(3) == 0 {
                world.strike("pauses", format_args!("the actors of {} pause for {length:?}", called(one)));
            } else {
                world.strike("pauses", format_args!("{} pauses for {length:?}", called(one)));
                weather.freeze(one, length);
            }
        }
        28 | 29 => suspend(world, one, chance.ms(FREEZE_MS), chance.ms(RECONNECT_MS)),
        _ => {
            let Some((heir, _)) = chance.pick(&running) else { return Ok(()) };
            world.strike("handovers", format_args!("server {other} requests a leadership transfer to {heir}"));
            // The transfer may be rejected, and its result is ignored.
            tokio::spawn(async move { store.transfer_leadership(heir).await });
        }
    }
    Ok(())
}

/// Repeatedly replaces the oldest server until `end`, finishing any replacement in progress. `next` is the first unused
/// server ID; the new first unused ID is returned.
pub async fn replace(
    world: Arc<World>,
    mut chance: Chance,
    mut next: ServerId,
    end: Duration,
) -> Result<ServerId, String> {
    loop {
        let pause = chance.ms(REPLACEMENT_MS);
        if world.elapsed() + pause >= end {
            return Ok(next);
        }
        sleep(pause).await;
        replace_one(&world, &mut chance, next).await?;
        next += 1;
    }
}

/// Replaces a server with a damaged log, or else the oldest one, by the server `next`.
pub async fn replace_one(world: &World, chance: &mut Chance, next: ServerId) -> Result<(), String> {
    let Some(old) = world.servers.oldest() else { return Ok(()) };
    world.log(format_args!("server {next} replaces server {old}"));
    world.servers.start(next).await?;
    change(world, chance, Change::Add(next)).await?;
    change(world, chance, Change::Remove(old)).await?;
    world.servers.retire(old).await;
    world.strike("replaced servers", format_args!("server {old} is removed"));
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Add(ServerId),
    Remove(ServerId),
}

/// Retries a membership change on random servers until it succeeds.
async fn change(world: &World, chance: &mut Chance, change: Change) -> Result<(), String> {
    let (Change::Add(id) | Change::Remove(id)) = change;
    let deadline = Instant::now() + CHANGE_MAX;
    let mut last = "no response".to_owned();
    while Instant::now() < deadline {
        // Do not ask the affected server: a non-member does not learn the result.
        let members: Vec<_> = world.servers.running().into_iter().filter(|(member, _)| *member != id).collect();
        if let Some((_, store)) = chance.pick(&members) {
            match timeout(TRY_MAX, ask(&store, change)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => last = error,
                Err(_) => {}
            }
        }
        sleep(chance.ms(PAUSE_MS)).await;
    }
    Err(format!("the cluster converges: {change:?} did not complete within {CHANGE_MAX:?}: {last}"))
}

async fn ask(store: &ReplicatedStore, change: Change) -> Result<(), String> {
    let done = match change {
        Change::Add(id) => store.add_server(id, &name(id), &addr(id).to_string()).await,
        Change::Remove(id) => store.remove_server(id).await,
    };
    done.map_err(|error| error.to_string())
}
