//! The report of one simulated run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::pace::Storms;
use crate::plan::Plan;
use crate::world::World;

/// The maximum number of violations to print. Further ones are only counted.
const PRINTED_MAX: usize = 10;

/// The results of one run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The run's parameters.
    pub plan: Plan,
    /// How long the run took, in virtual time.
    pub elapsed: Duration,
    /// The number and duration of storms.
    pub storms: Storms,
    /// How many faults of each kind its servers had.
    pub faults: BTreeMap<&'static str, u64>,
    /// How many messages servers sent to each other, or packets over the transport.
    pub messages: u64,
    /// The number of client operations and observations, by kind.
    pub counts: BTreeMap<&'static str, u64>,
    /// The timestamped log of faults.
    pub story: Vec<String>,
    /// The violated invariants. Empty if the run passed.
    pub broken: Vec<String>,
    /// The number of histories that exceeded the linearizability checker's budget.
    pub undecided: u64,
    /// A hash of the client histories, for comparing runs.
    pub fingerprint: u64,
}

impl Report {
    /// `failed` is the error that aborted the run, if any.
    pub(crate) fn of(world: &World, plan: Plan, failed: Option<String>) -> Report {
        let invariants = world.invariants.lock();
        let (broken, undecided) = invariants.check();
        Report {
            plan,
            elapsed: world.elapsed(),
            storms: *world.storms.lock(),
            faults: world.faults(),
            messages: world.servers.weather.messages(),
            counts: world.counts(),
            story: world.story(),
            broken: failed.into_iter().chain(broken).collect(),
            undecided,
            fingerprint: invariants.linearizable.fingerprint() ^ invariants.instances.fingerprint,
        }
    }

    /// Returns the empty report of a run that was abandoned after `elapsed`.
    pub(crate) fn cut_short(plan: Plan, elapsed: Duration) -> Report {
        Report {
            plan,
            elapsed,
            storms: Storms::default(),
            faults: BTreeMap::new(),
            messages: 0,
            counts: BTreeMap::new(),
            story: Vec::new(),
            broken: Vec::new(),
            undecided: 0,
            fingerprint: 0,
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { plan, elapsed, messages, fingerprint, .. } = self;
        let (seconds, faults, counts) = (elapsed.as_secs_f64(), listed(&self.faults), listed(&self.counts));
        write!(f, "seed {}: {seconds:.1} s, {faults}; {counts}; {messages} messages between servers, ", plan.seed)?;
        write!(f, "fingerprint {fingerprint:016x}")?;
        write_violations(f, self.undecided, &self.story, &self.broken)?;
        if self.broken.is_empty() {
            return Ok(());
        }
        write!(f, "\n  to reproduce: {} {plan}", command())
    }
}

/// Returns the command that runs this program with the same build flags, which affect determinism.
fn command() -> String {
    let flags = if cfg!(tokio_unstable) { "RUSTFLAGS=\"--cfg tokio_unstable\" " } else { "" };
    let features = if cfg!(feature = "processes") { "" } else { " --no-default-features" };
    format!("{flags}cargo run --profile sim -p phalanx-sim{features} --")
}

pub(crate) fn listed(counts: &BTreeMap<&'static str, u64>) -> String {
    counts.iter().map(|(what, count)| format!("{count} {what}")).collect::<Vec<_>>().join(", ")
}

/// Writes the number of undecided histories and, for a failed run, the fault log and the violations.
pub(crate) fn write_violations(
    f: &mut fmt::Formatter<'_>,
    undecided: u64,
    story: &[String],
    broken: &[String],
) -> fmt::Result {
    if undecided > 0 {
        write!(f, "\n  undecided: the histories of {undecided} keys exceeded the search budget")?;
    }
    if broken.is_empty() {
        return Ok(());
    }
    for line in story {
        write!(f, "\n  {line}")?;
    }
    for what in broken.iter().take(PRINTED_MAX) {
        write!(f, "\n  VIOLATED {what}")?;
    }
    if broken.len() > PRINTED_MAX {
        write!(f, "\n  and {} more", broken.len() - PRINTED_MAX)?;
    }
    Ok(())
}
