//! Counts a Job's finished pods by outcome: those that its status includes, and those that have yet to be recorded.
//!
//! Pure. Called by [`core`](super::core) only.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::Pod;

use super::facts::{ended_at, failures_before, has_failed, index_of, is_indexed, is_tracked};
use super::indexes::Indexes;
use super::policy::{Verdict, judge};
use crate::pods;

/// The maximum number of uncounted pods that a status lists, as in Kubernetes. The rest wait for a later pass.
const UNCOUNTED_MAX: usize = 500;

/// How a finished pod counts for its Job.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Succeeded,
    Failed,
    /// It does not count.
    Dropped,
}

pub(super) struct Tally {
    is_indexed: bool,
    completions: i32,
    /// The final counts of succeeded and failed pods.
    settled: [i32; 2],
    /// The UIDs that the status lists and whose pods still have the finalizer: succeeded, then failed.
    waiting: [Vec<String>; 2],
    /// The finished pods that are not in the status yet.
    news: Vec<(Arc<Pod>, Outcome)>,
    /// The pods that the status lists and that still have the finalizer.
    named: Vec<Arc<Pod>>,
    pub completed: Indexes,
    pub failed_indexes: Indexes,
    /// Why the failure policy ends the job.
    pub fatal: Option<String>,
}

impl Tally {
    pub fn of(job: &Job, spec: &JobSpec, all: &[Arc<Pod>]) -> Tally {
        let status = job.status.clone().unwrap_or_default();
        let completions = spec.completions.unwrap_or(0);
        let tracked: HashSet<&str> = all.iter().filter(|pod| is_tracked(pod)).map(|pod| uid_of(pod)).collect();
        let uncounted = status.uncounted_terminated_pods.unwrap_or_default();
        let mut settled = [status.succeeded.unwrap_or(0), status.failed.unwrap_or(0)];
        let mut waiting = [uncounted.succeeded.unwrap_or_default(), uncounted.failed.unwrap_or_default()];
        for (uids, settled) in waiting.iter_mut().zip(&mut settled) {
            let before = uids.len();
            uids.retain(|uid| tracked.contains(uid.as_str()));
            *settled += i32::try_from(before - uids.len()).unwrap_or(i32::MAX);
        }
        let parse = |text: &Option<String>| Indexes::parse(text.as_deref().unwrap_or_default(), completions);
        let mut tally = Tally {
            is_indexed: is_indexed(spec),
            completions,
            settled,
            waiting,
            news: Vec::new(),
            named: Vec::new(),
            completed: parse(&status.completed_indexes),
            failed_indexes: parse(&status.failed_indexes),
            fatal: None,
        };
        tally.count_finished(spec, all);
        tally
    }

    fn count_finished(&mut self, spec: &JobSpec, all: &[Arc<Pod>]) {
        let named: HashSet<String> = self.waiting.iter().flatten().cloned().collect();
        let (mut completed, mut failed) = (Vec::new(), Vec::new());
        for pod in all.iter().filter(|pod| is_tracked(pod)) {
            if named.contains(uid_of(pod)) {
                self.named.push(Arc::clone(pod));
                continue;
            }
            let index = index_of(pod).filter(|index| *index < self.completions);
            let outcome = if self.is_indexed && index.is_none() {
                let has_ended = pods::is_finished(pod) || has_failed(spec, pod);
                has_ended.then_some(Outcome::Dropped)
            } else if pods::phase(pod) == "Succeeded" {
                completed.extend(index);
                Some(Outcome::Succeeded)
            } else if has_failed(spec, pod) {
                let verdict = judge(spec, pod);
                let (before, _) = failures_before(pod);
                let is_last = spec.backoff_limit_per_index.is_some_and(|limit| before >= limit);
                if verdict == Verdict::FailsIndex || (is_last && verdict == Verdict::Counts) {
                    failed.extend(index.filter(|_| spec.backoff_limit_per_index.is_some()));
                }
                let outcome = if verdict == Verdict::Ignored { Outcome::Dropped } else { Outcome::Failed };
                if let Verdict::FailsJob(why) = verdict {
                    self.fatal.get_or_insert(why);
                }
                Some(outcome)
            } else {
                None
            };
            self.news.extend(outcome.map(|outcome| (Arc::clone(pod), outcome)));
        }
        if self.is_indexed {
            self.completed = self.completed.with(completed);
            let completed = &self.completed;
            self.failed_indexes =
                self.failed_indexes.with(failed.into_iter().filter(|index| !completed.contains(*index)));
        }
    }

    fn total(&self, at: usize, outcome: Outcome) -> i32 {
        let news = self.news.iter().filter(|(_, of)| *of == outcome).count() + self.waiting[at].len();
        self.settled[at].saturating_add(i32::try_from(news).unwrap_or(i32::MAX))
    }

    pub fn succeeded(&self) -> i32 {
        if self.is_indexed { self.completed.count() } else { self.total(0, Outcome::Succeeded) }
    }

    pub fn failed(&self) -> i32 {
        self.total(1, Outcome::Failed)
    }

    /// The last failed pod of each index that will be retried. It is kept until a new pod has taken over its failure
    /// count.
    pub fn to_replace(&self, running: &Indexes) -> HashMap<i32, Arc<Pod>> {
        let mut last: HashMap<i32, Arc<Pod>> = HashMap::new();
        let age = |pod: &Pod| {
            let (counted, ignored) = failures_before(pod);
            (counted.saturating_add(ignored), ended_at(pod))
        };
        for (pod, outcome) in &self.news {
            let Some(index) = index_of(pod).filter(|index| *index < self.completions) else { continue };
            if *outcome == Outcome::Succeeded
                || [&self.completed, &self.failed_indexes, running].iter().any(|known| known.contains(index))
            {
                continue;
            }
            if last.get(&index).is_none_or(|known| age(known) <= age(pod)) {
                last.insert(index, Arc::clone(pod));
            }
        }
        last
    }

    /// Records the finished pods in `status`, except for `kept`. Returns the pods whose finalizer can be removed once
    /// the status is stored.
    pub fn record(mut self, status: &mut JobStatus, spec: &JobSpec, kept: &HashMap<i32, Arc<Pod>>) -> Vec<Arc<Pod>> {
        let kept: HashSet<&str> = kept.values().map(|pod| uid_of(pod)).collect();
        let mut free = std::mem::take(&mut self.named);
        for (pod, outcome) in &self.news {
            let uid = uid_of(pod);
            let at = match outcome {
                _ if kept.contains(uid) => continue,
                Outcome::Succeeded if !self.is_indexed => 0,
                Outcome::Failed => 1,
                Outcome::Succeeded | Outcome::Dropped => {
                    free.push(Arc::clone(pod));
                    continue;
                }
            };
            if self.waiting.iter().map(Vec::len).sum::<usize>() < UNCOUNTED_MAX {
                self.waiting[at].push(uid.to_owned());
                free.push(Arc::clone(pod));
            }
        }
        let counted = |count: i32| (count > 0).then_some(count);
        status.succeeded = counted(if self.is_indexed { self.completed.count() } else { self.settled[0] });
        status.failed = counted(self.settled[1]);
        status.completed_indexes = Some(self.completed.to_string()).filter(|text| !text.is_empty());
        status.failed_indexes = spec.backoff_limit_per_index.map(|_| self.failed_indexes.to_string());
        let [succeeded, failed] = self.waiting.map(|uids| (!uids.is_empty()).then_some(uids));
        status.uncounted_terminated_pods = Some(UncountedTerminatedPods { failed, succeeded });
        free
    }
}

/// Whether the pod has finished and the Job's status does not show it yet.
pub(super) fn is_news(job: &Job, pod: &Pod) -> bool {
    let Some(spec) = &job.spec else { return false };
    let has_ended = pods::is_finished(pod) || has_failed(spec, pod);
    has_ended && is_tracked(pod) && !uncounted(job).any(|uid| uid == uid_of(pod))
}

/// The UIDs in `status.uncountedTerminatedPods`.
pub(super) fn uncounted(job: &Job) -> impl Iterator<Item = &String> {
    let uids = job.status.as_ref().and_then(|status| status.uncounted_terminated_pods.as_ref());
    uids.into_iter().flat_map(|uids| uids.succeeded.iter().chain(&uids.failed).flatten())
}

pub(super) fn uid_of(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}
