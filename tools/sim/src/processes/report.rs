//! The report of a run against real processes.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::pauses::percentile;
use super::{ProcessPlan, Scene};
use crate::report::{listed, write_violations};

/// The results of one run.
#[derive(Clone, Debug)]
pub struct ProcessReport {
    /// The run's parameters.
    pub plan: ProcessPlan,
    /// The run's duration.
    pub elapsed: Duration,
    /// The number of faults and client operations, by kind.
    pub counts: BTreeMap<&'static str, u64>,
    /// The longest time between two acknowledged writes while any server ran.
    pub longest_pause: Duration,
    /// From each kill of a leader to the next write, the shortest first.
    pub after_kills: Vec<Duration>,
    /// The timestamped log of faults.
    pub story: Vec<String>,
    /// The violated invariants. Empty if the run passed.
    pub broken: Vec<String>,
    /// The number of histories that exceeded the linearizability checker's budget.
    pub undecided: u64,
}

impl ProcessReport {
    /// `failed` is the error that aborted the run, if any.
    pub(super) fn of(scene: &Scene, plan: ProcessPlan, failed: Option<String>) -> ProcessReport {
        let (broken, undecided) = scene.invariants.lock().check();
        let pauses = scene.pauses.lock();
        ProcessReport {
            plan,
            elapsed: scene.elapsed(),
            counts: scene.counts(),
            longest_pause: pauses.longest(),
            after_kills: pauses.after_kills(),
            story: scene.story(),
            broken: failed.into_iter().chain(broken).collect(),
            undecided,
        }
    }
}

impl fmt::Display for ProcessReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProcessPlan { program, minutes, seed } = &self.plan;
        write!(f, "seed {seed}: {:.1} s, {}", self.elapsed.as_secs_f64(), listed(&self.counts))?;
        write!(f, "\n  longest pause in writes: {} ms", self.longest_pause.as_millis())?;
        let kills = &self.after_kills;
        if let (Some(p50), Some(p99)) = (percentile(kills, 50), percentile(kills, 99)) {
            let (p50, p99) = (p50.as_millis(), p99.as_millis());
            write!(f, "\n  next write after {} kills of a leader: p50 {p50} ms, p99 {p99} ms", kills.len())?;
        }
        write_violations(f, self.undecided, &self.story, &self.broken)?;
        if self.broken.is_empty() {
            return Ok(());
        }
        let program = program.display();
        write!(
            f,
            "\n  to repeat these faults: cargo run --bin phalanx-sim -- \
             --processes {program} --minutes {minutes} --seed {seed}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_actions_and_how_to_reproduce_failures() {
        let mut report = ProcessReport {
            plan: ProcessPlan { program: "target/debug/phalanx".into(), minutes: 1, seed: 7 },
            elapsed: Duration::from_secs(61),
            counts: BTreeMap::from([("kills", 2), ("writes", 900)]),
            longest_pause: Duration::from_millis(420),
            after_kills: vec![Duration::from_millis(200), Duration::from_millis(400)],
            story: vec!["n1 is killed".to_owned()],
            broken: Vec::new(),
            undecided: 0,
        };
        let said = "seed 7: 61.0 s, 2 kills, 900 writes\n  longest pause in writes: 420 ms\n  \
                    next write after 2 kills of a leader: p50 200 ms, p99 400 ms";
        assert_eq!(report.to_string(), said);
        report.broken.push("a write is lost".to_owned());
        let rest = "\n  n1 is killed\n  VIOLATED a write is lost\n  to repeat these faults: \
                    cargo run --bin phalanx-sim -- --processes target/debug/phalanx --minutes 1 --seed 7";
        assert_eq!(report.to_string(), format!("{said}{rest}"));
    }
}
