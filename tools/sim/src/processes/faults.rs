//! Injects faults into real servers, one at a time. The seed determines each fault, its target and its duration.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::try_join_all;
use nix::sys::signal::Signal;

use super::Scene;
use crate::chance::Chance;

/// How long a server stays killed, frozen or partitioned.
const HARM_MS: RangeInclusive<u64> = 100..=3_000;
/// Between two faults.
const CALM_MS: RangeInclusive<u64> = 200..=1_200;
const DELAY_MS: RangeInclusive<u64> = 5..=200;

/// Injects faults until `end`, measured from the start of the run. Each fault is healed before the next.
pub async fn storm(scene: &Scene, mut chance: Chance, end: Duration) -> Result<(), String> {
    let cluster = &scene.cluster;
    while scene.elapsed() < end {
        tokio::time::sleep(chance.ms(CALM_MS)).await;
        // Always draw every value, so that later faults do not depend on which server leads.
        let (fault, hits_leader) = (chance.below(12), chance.below(2) == 0);
        let (harm, delay) = (chance.ms(HARM_MS), chance.within(DELAY_MS).to_string());
        let Some(any) = chance.pick(&cluster.servers) else { return Err("there is no server".to_owned()) };
        let leader = cluster.leader().await;
        let name = match &leader {
            Some(leader) if hits_leader || fault < 5 => leader.clone(),
            _ => any.name,
        };
        let role = if leader.as_ref() == Some(&name) { " (the leader)" } else { "" };
        match fault {
            0..=5 => {
                scene.log(format_args!("{name}{role} is killed for {harm:?}"));
                scene.count("kills");
                if !role.is_empty() {
                    scene.pauses.lock().killed(scene.elapsed());
                }
                cluster.signal(&name, Signal::SIGKILL);
            }
            6..=7 => {
                scene.log(format_args!("{name}{role} is frozen for {harm:?}"));
                scene.count("freezes");
                cluster.signal(&name, Signal::SIGSTOP);
            }
            8..=9 => {
                scene.log(format_args!("{name}{role} is partitioned for {harm:?}"));
                scene.count("cuts");
                inject(scene, &["partition", &name]).await;
            }
            10 => {
                scene.log(format_args!("{name}{role} is delayed by {delay} ms for {harm:?}"));
                scene.count("delays");
                inject(scene, &["delay", &name, "--ms", &delay]).await;
            }
            _ => {
                scene.log(format_args!("all servers are killed for {harm:?}"));
                scene.count("kills of all servers");
                for server in &cluster.servers {
                    cluster.signal(&server.name, Signal::SIGKILL);
                }
                tokio::time::sleep(harm).await;
                // Time without any running server does not count as a pause.
                scene.pauses.lock().forget();
                heal(scene).await?;
                continue;
            }
        }
        tokio::time::sleep(harm).await;
        cluster.heal(&name).await?;
    }
    Ok(())
}

/// Runs `phalanx chaos`. The fault is skipped if a server that has just restarted is too busy to accept it.
async fn inject(scene: &Scene, harm: &[&str]) {
    if let Err(why) = scene.cluster.chaos(harm).await {
        scene.log(format_args!("the fault was skipped: {why}"));
    }
}

/// Heals and restarts all servers.
pub async fn heal(scene: &Scene) -> Result<(), String> {
    // Concurrently, because one server alone has no quorum to start with.
    try_join_all(scene.cluster.servers.iter().map(|server| scene.cluster.heal(&server.name))).await?;
    scene.log("all servers are running");
    Ok(())
}
