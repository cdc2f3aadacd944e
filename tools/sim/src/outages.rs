//! Injects long outages into clusters with nodes, one at a time, with lengths near the lease and eviction timeouts.
//!
//! Storms (`faults`) find races. Outages last long enough for evictions, and give the `harm` invariant an unambiguous
//! start of each silence. Some overlap at a random moment with a restart or a leader change.

use std::sync::Weak;
use std::time::Duration;

use phalanx_store::ServerId;
use tokio::time::{Instant, sleep};

use crate::chance::Chance;
use crate::invariants::converges::run_pods;
use crate::invariants::harm::{NOTICED_AFTER, Truth};
use crate::invariants::instances::every_key_answers;
use crate::members::{End, zone};
use crate::nodes::is_node;
use crate::pace::Storms;
use crate::pods::workloads::Times;
use crate::servers::name;
use crate::world::World;

/// How often the faults are sampled for the invariant. Every fault lasts at least 50 ms.
const OBSERVE_EVERY: Duration = Duration::from_millis(25);
/// How long an orderly restart or a change of the leader keeps a process down.
const BRIEF_MS: std::ops::RangeInclusive<u64> = 100..=1_500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    Cut,
    /// The machine can send but not receive.
    Deaf,
    /// The machine can receive but not send.
    Mute,
    /// Its link is down for up to 1.5 s, again and again.
    Flapping,
    /// Its packets take up to 400 ms.
    SlowLink,
    /// Its packets are held back, and arrive all at once.
    Standstill,
    ZoneCut,
    /// A majority of servers crashes. Their containers run on.
    QuorumLoss,
    /// The process dies, and its containers keep running.
    Crash,
    PowerLoss,
    ProvenDeath,
    OrderlyRestart,
    Handover,
    /// The leader's machine loses power.
    Election,
}

impl Outage {
    const LONG: [Outage; 11] = [
        Outage::Cut,
        Outage::Deaf,
        Outage::Mute,
        Outage::Flapping,
        Outage::SlowLink,
        Outage::Standstill,
        Outage::ZoneCut,
        Outage::QuorumLoss,
        Outage::Crash,
        Outage::PowerLoss,
        Outage::ProvenDeath,
    ];
    /// On their own, these must stop no container, not even a fenced one.
    const BRIEF: [Outage; 3] = [Outage::OrderlyRestart, Outage::Handover, Outage::Election];

    fn counted_as(self) -> &'static str {
        match self {
            Outage::Cut => "cuts",
            Outage::Deaf | Outage::Mute => "one-way cuts",
            Outage::Flapping => "flapping links",
            Outage::SlowLink => "slow links",
            Outage::Standstill => "stalls",
            Outage::ZoneCut => "zone cuts",
            Outage::QuorumLoss => "quorum losses",
            Outage::Crash => "process crashes",
            Outage::PowerLoss => "power losses",
            Outage::ProvenDeath => "proven deaths",
            Outage::OrderlyRestart => "graceful restarts",
            Outage::Handover => "handovers",
            Outage::Election => "leader deaths",
        }
    }

    /// Injects the fault around one machine, and ends it after `length`.
    pub async fn inflict(
        self,
        world: &World,
        id: ServerId,
        length: Duration,
        mut chance: Chance,
    ) -> Result<(), String> {
        let leader = world.servers.running().into_iter().find(|(_, store)| store.is_heard());
        let id = leader.as_ref().filter(|_| self == Outage::Election).map_or(id, |(leader, _)| *leader);
        world.strike(self.counted_as(), format_args!("{self:?} of {} for {length:?}", name(id)));
        let (weather, all) = (&world.servers.weather, world.machines());
        let (mut end, mut stopped) = (Instant::now() + length, Vec::new());
        match self {
            Outage::Cut => weather.split(&all, |other| other == id),
            Outage::Deaf => all.iter().filter(|other| **other != id).for_each(|other| weather.cut(*other, id)),
            Outage::Mute => all.iter().filter(|other| **other != id).for_each(|other| weather.cut(id, *other)),
            Outage::Flapping => {
                while Instant::now() < end {
                    weather.split(&all, |other| other == id);
                    sleep(chance.ms(100..=1_500)).await;
                    weather.clear();
                    sleep(chance.ms(200..=5_000)).await;
                }
            }
            Outage::SlowLink => weather.slow(id, chance.within(50..=400)),
            Outage::Standstill => weather.hold(id),
            Outage::ZoneCut => weather.split(&all, |other| zone(other) == zone(id)),
            Outage::QuorumLoss => {
                let servers: Vec<ServerId> = all.iter().copied().filter(|id| !is_node(*id)).collect();
                let first = servers.iter().position(|server| *server == id).unwrap_or_default();
                let majority = servers.iter().cycle().skip(first).take(servers.len() / 2 + 1);
                stopped.extend(majority.map(|server| (*server, End::Crash)));
            }
            Outage::Crash => stopped.push((id, End::Crash)),
            Outage::PowerLoss | Outage::Election => stopped.push((id, End::PowerLoss)),
            Outage::ProvenDeath => stopped.push((id, End::ProvenDeath)),
            Outage::OrderlyRestart => stopped.push((id, End::Orderly)),
            Outage::Handover => {
                if let Some((_, store)) = leader {
                    store.hand_over().await;
                }
            }
        }
        for (id, how) in &stopped {
            world.stop(*id, *how).await;
            end = Instant::now() + length;
        }
        tokio::time::sleep_until(end).await;
        if !Outage::BRIEF.contains(&self) {
            weather.clear();
        }
        for (id, _) in stopped {
            world.start_again(id).await?;
        }
        Ok(())
    }
}

/// One outage after the other until `end`.
pub async fn live_through(world: &World, seed: u64, times: Times, end: Duration) -> Result<(), String> {
    let mut chance = Chance::of(seed, 4);
    for number in 1_u64.. {
        if world.elapsed() >= end {
            break;
        }
        let (begun, machines) = (world.elapsed(), world.machines());
        let mut draw = |among: &[Outage]| chance.pick(among).zip(chance.pick(&machines)).ok_or("there is no machine");
        let ((long, victim), (brief, other)) = (draw(&Outage::LONG)?, draw(&Outage::BRIEF)?);
        let (length, brief_length) = (length(&mut chance, times), chance.ms(BRIEF_MS));
        let (delay, kind) = (length.mul_f64(chance.below(100) as f64 / 100.0), chance.below(5));
        let part = |part: u64| Chance::of(seed, (number << 32) + part);
        let (long, brief_fault) =
            (long.inflict(world, victim, length, part(5)), brief.inflict(world, other, brief_length, part(6)));
        match kind {
            0 => {
                // There is no election without another server.
                let is_survived = brief != Outage::Election || world.servers.voters().len() > 1;
                world.invariants.lock().harm.spares_fenced = is_survived;
                brief_fault.await?;
            }
            1 | 2 => long.await?,
            _ => {
                let later = async {
                    sleep(delay).await;
                    brief_fault.await
                };
                futures::future::try_join(long, later).await?;
            }
        }
        world.storms.lock().add(Storms { count: 1, time: world.elapsed().saturating_sub(begun) });
        recover(world, times).await?;
    }
    Ok(())
}

/// Waits until the cluster has recovered from the last outage.
pub async fn recover(world: &World, times: Times) -> Result<(), String> {
    run_pods(world).await?;
    // A pod's own lease may be near its end until the next renewal.
    sleep(NOTICED_AFTER + times.own_lease / 10).await;
    run_pods(world).await?;
    world.invariants.lock().harm.spares_fenced = false;
    every_key_answers(world).await
}

/// Returns a very short length, or one near a pod's own lease or an eviction timeout.
fn length(chance: &mut Chance, times: Times) -> Duration {
    let (from, to) = match chance.below(6) {
        0 | 1 => (Duration::from_millis(200), Duration::from_millis(1_200)),
        2 => (times.own_lease / 2, times.own_lease * 3 / 2),
        3 => (times.own_toleration / 2, times.own_toleration * 3 / 2),
        4 => (times.toleration / 2, times.toleration),
        _ => (times.toleration, times.toleration * 5 / 4 + NOTICED_AFTER),
    };
    chance.ms(from.as_millis() as u64..=to.as_millis() as u64)
}

/// Reports each machine's true state to the `harm` invariant, until the world is dropped.
pub async fn observe(world: Weak<World>, times: Times) {
    while let Some(world) = world.upgrade() {
        for (id, truth) in truths(&world) {
            world.invariants.lock().harm.observe(world.elapsed(), &name(id), truth, times);
        }
        drop(world);
        sleep(OBSERVE_EVERY).await;
    }
}

/// Derives each machine's state from the injected faults only. In doubt it counts as silent: under packet loss, or when
/// the state depends on which server leads or votes.
fn truths(world: &World) -> Vec<(ServerId, Truth)> {
    let (all, up, weather) = (world.machines(), world.up(), &world.servers.weather);
    let servers: Vec<ServerId> = all.iter().copied().filter(|id| !is_node(*id)).collect();
    let linked = |a: ServerId, b: ServerId| up.contains(&a) && up.contains(&b) && (a == b || weather.is_open(a, b));
    let reached = |id: ServerId| -> Vec<ServerId> { servers.iter().copied().filter(|to| linked(id, *to)).collect() };
    // Half may be enough while a server is being replaced.
    let may_have_quorum = servers.iter().any(|server| reached(*server).len() * 2 >= servers.len());
    let truth = |id: ServerId| {
        let reached = reached(id);
        let is_whole = reached.iter().all(|a| reached.iter().all(|b| linked(*a, *b)));
        if world.nodes.as_ref().is_some_and(|nodes| nodes.cluster.is_proven_dead(id)) {
            Truth::ProvenDead
        } else if !may_have_quorum {
            Truth::NoQuorum
        } else if reached.len() * 2 > servers.len() && is_whole && !weather.is_lossy() {
            Truth::InContact
        } else {
            Truth::Silent
        }
    };
    all.iter().map(|id| (*id, truth(*id))).collect()
}

#[cfg(test)]
mod tests;
