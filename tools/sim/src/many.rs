//! Runs many simulations in parallel, one per seed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use parking_lot::Mutex;

use crate::{Plan, Report, Storms};

/// The combined results of many runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The number of runs.
    pub runs: u64,
    /// The total virtual time.
    pub elapsed: Duration,
    /// The part of that time with distant servers.
    pub far: Duration,
    /// The number and duration of storms.
    pub storms: Storms,
    /// The number of injected faults, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// The number of client operations and observations, by kind.
    pub counts: BTreeMap<&'static str, u64>,
    /// The number of messages between servers.
    pub messages: u64,
    /// The number of histories that exceeded the linearizability checker's budget.
    pub undecided: u64,
    /// The seeds of the failed runs.
    pub broken: Vec<u64>,
    /// The seed from which to resume. All runs with earlier seeds have finished.
    pub next: u64,
}

impl Tally {
    fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.elapsed += report.elapsed;
        if report.plan.far {
            self.far += report.elapsed;
        }
        self.storms.add(report.storms);
        self.messages += report.messages;
        self.undecided += report.undecided;
        for (all, one) in [(&mut self.faults, &report.faults), (&mut self.counts, &report.counts)] {
            one.iter().for_each(|(what, count)| *all.entry(*what).or_default() += *count);
        }
        if !report.broken.is_empty() {
            self.broken.push(report.plan.seed);
            self.broken.sort_unstable();
        }
    }
}

struct Work<T> {
    next: Plan,
    /// The seeds of the runs in progress.
    running: BTreeSet<u64>,
    /// The total fault time of the started runs. Each run takes slightly longer.
    begun: Duration,
    tally: Tally,
    failed: Option<io::Error>,
    on_report: T,
}

/// Runs `first`, and then the same plan with consecutive seeds, `at_once` at a time, until `wanted` virtual time is
/// covered. Calls `on_report` with each report and the tally so far.
///
/// # Errors
/// Fails if the servers' files cannot be written.
pub fn run_many(
    first: Plan,
    wanted: Duration,
    at_once: usize,
    on_report: impl FnMut(&Report, &Tally) + Send,
) -> io::Result<Tally> {
    let (running, tally) = (BTreeSet::new(), Tally { next: first.seed, ..Tally::default() });
    let work = Work { next: first, running, begun: Duration::ZERO, tally, failed: None, on_report };
    let work = Mutex::new(work);
    let one_after_the_other = || {
        loop {
            let Some(plan) = work.lock().take(wanted) else { return };
            let report = crate::run(plan);
            work.lock().note(report);
        }
    };
    std::thread::scope(|threads| {
        for _ in 0..at_once.max(1) {
            threads.spawn(one_after_the_other);
        }
    });
    let Work { tally, failed, .. } = work.into_inner();
    failed.map_or(Ok(tally), Err)
}

impl<T: FnMut(&Report, &Tally)> Work<T> {
    fn take(&mut self, wanted: Duration) -> Option<Plan> {
        let is_first = self.begun.is_zero();
        if self.failed.is_some() || (!is_first && self.begun >= wanted) {
            return None;
        }
        let plan = self.next.one_of_many();
        self.running.insert(plan.seed);
        // Count at least 1 ms, so that runs without faults also make progress.
        self.begun += plan.faults.max(Duration::from_millis(1));
        self.next.seed = plan.seed.wrapping_add(1);
        Some(plan)
    }

    fn note(&mut self, report: io::Result<Report>) {
        match report {
            Ok(report) => {
                self.running.remove(&report.plan.seed);
                self.tally.next = self.running.first().copied().unwrap_or(self.next.seed);
                self.tally.add(&report);
                (self.on_report)(&report, &self.tally);
            }
            Err(error) => self.failed = Some(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_seed_runs_once_until_time_limit() {
        let (mut seeds, mut last) = (Vec::new(), Tally::default());
        let plan = Plan::new(5, Duration::from_millis(20));
        let on_report = |report: &Report, tally: &Tally| {
            seeds.push(report.plan.seed);
            last = tally.clone();
        };
        let tally = run_many(plan, Duration::from_millis(60), 2, on_report).unwrap();
        seeds.sort_unstable();
        assert_eq!((seeds, tally.runs, tally.next), (vec![5, 6, 7], 3, 8));
        assert!(
            tally.elapsed >= Duration::from_millis(60) && tally.storms.count == 3 && tally.messages > 0,
            "{tally:?}"
        );
        assert_eq!((&tally, tally.broken.len()), (&last, 0));
        assert_eq!(run_many(plan, Duration::ZERO, 4, |_, _| {}).unwrap().runs, 1);
    }
}
