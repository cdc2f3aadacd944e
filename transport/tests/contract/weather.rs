//! The fault scenarios ("weather"): random network and machine failures, injected by the simulation's script. This
//! module checks nothing.

use std::time::Duration;

use phalanx_transport::{Direction, Target};
use phalanx_transport_sim::Stage;
use rand::{RngExt, rngs::StdRng};

use super::{IDLE_TIMEOUT_MS, NODES, records::Shared};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Weather {
    Calm,
    Loss,
    Reordering,
    Duplication,
    Delay,
    /// Partitions, one-way cuts, and their repair.
    Cuts,
    /// A node's traffic stalls for a while and is then delivered all at once.
    Standstill,
    /// Power failures, graceful stops and restarts.
    Crashes,
    Everything,
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn direction(random: &mut StdRng) -> Direction {
    [Direction::Both, Direction::In, Direction::Out][random.random_range(0..3)]
}

/// Injects random faults for this duration.
pub fn storm(weather: Weather, stage: &mut Stage, records: &Shared, random: &mut StdRng, duration: Duration) {
    let mut gone: Vec<&str> = vec![];
    while stage.elapsed() < duration {
        stage.pass(ms(random.random_range(20..250)));
        let kind = match weather {
            Weather::Everything => [
                Weather::Loss,
                Weather::Reordering,
                Weather::Duplication,
                Weather::Delay,
                Weather::Cuts,
                Weather::Cuts,
                Weather::Standstill,
                Weather::Crashes,
            ][random.random_range(0..8)],
            other => other,
        };
        misfortune(kind, stage, records, random, &mut gone);
    }
}

fn misfortune(kind: Weather, stage: &mut Stage, records: &Shared, random: &mut StdRng, gone: &mut Vec<&'static str>) {
    let one = NODES[random.random_range(0..3)];
    let other = NODES.iter().copied().filter(|node| *node != one).nth(random.random_range(0..2)).expect("two others");
    let (way, chance) = (direction(random), random.random_range(0.0..0.3));
    let by = ms(random.random_range(1..60));
    let pick = random.random_range(0..4);
    match kind {
        Weather::Calm => {}
        Weather::Loss => suffer(stage, one, move |f| f.drop_direction(Target::All, way, chance)),
        Weather::Reordering => suffer(stage, one, move |f| f.reorder_direction(Target::All, way, chance, by)),
        Weather::Duplication => suffer(stage, one, move |f| f.duplicate_direction(Target::All, way, chance)),
        Weather::Delay if pick == 0 => stage.latency(one, other, by),
        Weather::Delay => suffer(stage, one, move |f| f.delay_direction(Target::All, way, by)),
        Weather::Cuts => match pick {
            0 => stage.partition(one, other),
            1 => stage.cut(one, other),
            2 => stage.repair(one, other),
            _ => NODES.iter().filter(|node| **node != one).for_each(|node| stage.repair(one, node)),
        },
        Weather::Standstill => {
            // Half of the stalls end before the idle timeout.
            let still = ms(random.random_range(20..2 * IDLE_TIMEOUT_MS));
            let others = || NODES.iter().filter(|node| **node != one);
            others().for_each(|node| stage.hold(one, node));
            stage.pass(still);
            others().for_each(|node| stage.release(one, node));
        }
        Weather::Crashes | Weather::Everything => {
            if let Some(at) = gone.iter().position(|node| *node == one) {
                gone.remove(at);
                stage.restart(one);
            } else if pick == 0 {
                // Restart immediately, while the others may still hold the old connection.
                end(stage, records, one);
                stage.crash(one);
                stage.restart(one);
            } else if pick == 1 {
                stage.note(format_args!("close of {one}"));
                end(stage, records, one);
                stage.start(one, |node| async move { node.transport.close().await });
                // Let it begin before any other fault hits the node.
                stage.pass(ms(1));
                gone.push(one);
            } else if pick == 2 {
                end(stage, records, one);
                stage.crash(one);
                gone.push(one);
            }
        }
    }
}

fn suffer(stage: &mut Stage, node: &str, change: impl Fn(phalanx_transport::Faults) + 'static) {
    stage.start(node, move |node| async move {
        change(node.transport.faults());
        node.note("the weather changes");
    });
}

/// Records that a node's current boot is about to end.
fn end(stage: &Stage, records: &Shared, node: &str) {
    let boot = (node.to_owned(), stage.boots(node));
    records.lock().gone.insert(boot);
}

/// Heals the network and restarts every stopped node.
pub fn clear(stage: &mut Stage, records: &Shared) {
    stage.note("the storm is over");
    for (i, one) in NODES.iter().enumerate() {
        for other in &NODES[i + 1..] {
            stage.repair(one, other);
            stage.latency(one, other, ms(2));
        }
        if records.lock().gone.contains(&((*one).to_owned(), stage.boots(one))) {
            stage.restart(one);
        }
        stage.start(one, |node| async move { node.transport.faults().heal(Target::All) });
    }
}
