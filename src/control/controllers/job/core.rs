//! Decides what a Job needs next: its status, and the pods to count, create and terminate.
//!
//! ```text
//!   Job, its pods --plan--> status, then: untrack [..], stop [..], withdraw [..], create [..]     (carried out by the reconciler)
//! ```
//!
//! Pure. Follows Kubernetes' job controller, with two differences: a pod that was lost with its node, drained or
//! deleted is replaced without a backoff, and a pod that ended because its node was stopped gracefully does not count
//! as a failure.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use phalanx_actors::Backoff;
use phalanx_objects::EventType;

use super::facts::{
    containers, ended_at, failures_before, holds, index_of, is_disrupted, is_ending, is_indexed, is_tracked, over,
    waits_for_the_end, was_stopped,
};
use super::indexes::Indexes;
use super::policy::{Verdict, judge, success};
use super::tally::Tally;
use crate::pods;
use crate::pods::clock::is_ahead;

/// The maximum number of pods that one pass creates or deletes for a Job, as in Kubernetes.
const BURST_PODS: usize = 500;
/// The backoff before a failed pod is replaced, as in Kubernetes.
const PAUSES: Backoff = Backoff::doubling(Duration::from_secs(10), Duration::from_secs(600));

#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Must be stored before the rest of the plan is carried out.
    pub status: JobStatus,
    /// The events to record after that.
    pub notes: Vec<(EventType, String, String)>,
    /// The pods that the status accounts for, whose finalizer can be removed.
    pub untrack: Vec<Arc<Pod>>,
    /// The pods to terminate. They count as failed.
    pub stop: Vec<Arc<Pod>>,
    /// The pods that are no longer needed. Their finalizer is removed so that they never count, and then they are
    /// deleted.
    pub withdraw: Vec<Arc<Pod>>,
    pub create: Vec<Attempt>,
    /// When to reconcile again without an event.
    pub again_at: Option<Timestamp>,
}

/// A pod to create.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempt {
    pub index: Option<i32>,
    /// With `backoffLimitPerIndex`: the index's earlier failures that count, and those that the failure policy ignores.
    pub failures: Option<(i32, i32)>,
}

/// How a job ends.
struct End {
    has_failed: bool,
    reason: String,
    message: String,
}

impl End {
    fn failure(reason: &str, message: &str) -> End {
        End { has_failed: true, reason: reason.to_owned(), message: message.to_owned() }
    }

    fn success(reason: &str, message: &str) -> End {
        End { has_failed: false, ..End::failure(reason, message) }
    }

    /// The outcome that an earlier pass decided.
    fn known(job: &Job) -> Option<End> {
        let words = |known: &JobCondition| {
            let text = |text: &Option<String>| text.clone().unwrap_or_default();
            (text(&known.reason), text(&known.message))
        };
        if let Some((reason, message)) = holds(job, "SuccessCriteriaMet").map(words) {
            return Some(End { has_failed: false, reason, message });
        }
        holds(job, "FailureTarget").map(words).map(|(reason, message)| End { has_failed: true, reason, message })
    }
}

/// Plans one pass for a Job that has not finished. `all` are its pods.
/// `restarted` replaces the Job's start time for its deadline, because that field is immutable.
pub fn plan(job: &Job, all: &[Arc<Pod>], restarted: Option<Timestamp>, now: Timestamp) -> Plan {
    let mut plan = Plan { status: job.status.clone().unwrap_or_default(), ..Plan::default() };
    let Some(spec) = &job.spec else { return plan };
    let is_suspended = spec.suspend == Some(true);
    if plan.status.start_time.is_none() && !is_suspended {
        plan.status.start_time = Some(Time(now));
    }
    let tally = Tally::of(job, spec, all);
    let running: Vec<Arc<Pod>> = all.iter().filter(|pod| pods::is_active(pod) && is_tracked(pod)).cloned().collect();
    let deadline = if is_suspended { None } else { deadline(spec, &plan.status, restarted) };
    let is_late = deadline.is_some_and(|at| at <= now);
    let mut kept = HashMap::new();
    let end = End::known(job).or_else(|| ended(spec, &tally, &running, is_late));
    if job.metadata.deletion_timestamp.is_none() {
        // The pods that an earlier pass did not get to delete.
        plan.withdraw = all.iter().filter(|pod| pods::is_active(pod) && !is_tracked(pod)).cloned().collect();
    }
    if end.is_some() {
        plan.stop.clone_from(&running);
    } else if job.metadata.deletion_timestamp.is_none() {
        plan.again_at = deadline;
        if spec.backoff_limit_per_index.is_some() {
            kept = tally.to_replace(&Indexes::default().with(running.iter().filter_map(|pod| index_of(pod))));
        }
        suspend_or_resume(&mut plan, is_suspended, now);
        if is_suspended {
            plan.withdraw.extend(running.iter().cloned());
        } else {
            manage(&mut plan, spec, &tally, all, &running, &kept, now);
        }
    }
    let size = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
    let ending = all.iter().filter(|pod| is_ending(pod)).count();
    plan.status.active = Some(size(running.len())).filter(|active| *active > 0);
    plan.status.ready = Some(size(running.iter().filter(|pod| pods::is_ready(pod)).count()));
    plan.status.terminating = Some(size(ending));
    plan.untrack = tally.record(&mut plan.status, spec, &kept);
    if let Some(end) = end {
        let is_settled = ending == 0 && !all.iter().any(|pod| is_tracked(pod) || pods::is_active(pod));
        finish(&mut plan, &end, is_settled, now);
    }
    plan
}

/// When the Job exceeds `activeDeadlineSeconds`.
fn deadline(spec: &JobSpec, status: &JobStatus, restarted: Option<Timestamp>) -> Option<Timestamp> {
    let start = restarted.unwrap_or(status.start_time.as_ref()?.0);
    start.checked_add(SignedDuration::from_secs(spec.active_deadline_seconds?)).ok()
}

/// The Job's outcome, if it must end now.
fn ended(spec: &JobSpec, tally: &Tally, running: &[Arc<Pod>], is_late: bool) -> Option<End> {
    if let Some(why) = &tally.fatal {
        return Some(End::failure("PodFailurePolicy", why));
    }
    let limit = spec.backoff_limit.unwrap_or(6);
    if tally.failed() > limit || restarts(spec, running) > limit.max(1) - 1 {
        return Some(End::failure("BackoffLimitExceeded", "Job has reached the specified backoff limit"));
    }
    if is_late {
        return Some(End::failure("DeadlineExceeded", "Job was active longer than specified deadline"));
    }
    if is_indexed(spec) {
        let (failed, completions) = (tally.failed_indexes.count(), spec.completions.unwrap_or(0));
        if spec.max_failed_indexes.is_some_and(|most| failed > most) {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return Some(End::failure("MaxFailedIndexesExceeded", message));
        }
        if failed > 0 && failed + tally.completed.count() >= completions {
            return Some(End::failure("FailedIndexes", "Job has failed indexes"));
        }
        if let Some(met) = success(spec, &tally.completed) {
            return Some(End::success("SuccessPolicy", &met));
        }
    }
    // Without `completions` the first success is enough, and the other pods finish by themselves.
    let is_enough = tally.succeeded() >= spec.completions.unwrap_or(1);
    let is_done = is_enough && running.is_empty();
    is_done.then(|| End::success("CompletionsReached", "Reached expected number of succeeded pods"))
}

/// The number of container restarts within the pods. As in Kubernetes, limits of 0 and 1 both allow none. A container
/// that restarted with its node counts only if it has failed by itself since.
fn restarts(spec: &JobSpec, running: &[Arc<Pod>]) -> i32 {
    let policy = spec.template.spec.as_ref().and_then(|pod| pod.restart_policy.as_deref());
    if policy != Some("OnFailure") {
        return 0;
    }
    let restarted = running.iter().flat_map(|pod| containers(pod)).filter(|container| !was_stopped(container));
    restarted.map(|container| container.restart_count).sum()
}

fn suspend_or_resume(plan: &mut Plan, is_suspended: bool, now: Timestamp) {
    let (status, reason, message) =
        if is_suspended { ("True", "JobSuspended", "Job suspended") } else { ("False", "JobResumed", "Job resumed") };
    if is_suspended {
        plan.status.start_time = None;
    }
    if set_condition(&mut plan.status, "Suspended", status, reason, message, now) {
        let event = if is_suspended { "Suspended" } else { "Resumed" };
        plan.notes.push((EventType::Normal, event.to_owned(), message.to_owned()));
    }
}

/// Creates and deletes pods until the desired number runs.
fn manage(
    plan: &mut Plan,
    spec: &JobSpec,
    tally: &Tally,
    all: &[Arc<Pod>],
    running: &[Arc<Pod>],
    to_replace: &HashMap<i32, Arc<Pod>>,
    now: Timestamp,
) {
    let count = |number: i32| usize::try_from(number).unwrap_or(0);
    let parallelism = count(spec.parallelism.unwrap_or(1));
    let wanted = match spec.completions {
        None if tally.succeeded() > 0 => running.len(),
        None => parallelism,
        Some(completions) => count(completions - tally.succeeded()).min(parallelism),
    };
    let (placed, mut surplus) = if is_indexed(spec) {
        by_index(running, spec.completions.unwrap_or(0))
    } else {
        (running.to_vec(), Vec::new())
    };
    surplus.extend(pods::to_delete(&placed, &placed, placed.len().saturating_sub(wanted)));
    if !surplus.is_empty() {
        surplus.truncate(BURST_PODS);
        plan.withdraw.extend(surplus);
        return;
    }
    let ending: Vec<&Arc<Pod>> = all.iter().filter(|pod| waits_for_the_end(spec) && is_ending(pod)).collect();
    let missing = wanted.saturating_sub(placed.len() + ending.len()).min(BURST_PODS);
    if missing == 0 {
        return;
    }
    let mut held: Option<Timestamp> = None;
    let mut may_start = |pause: Option<Timestamp>| match pause.filter(|until| *until > now) {
        Some(until) => {
            held = Some(held.map_or(until, |soonest| soonest.min(until)));
            false
        }
        None => true,
    };
    let may_any = spec.backoff_limit_per_index.is_some() || may_start(pause(all, now));
    if may_any && is_indexed(spec) {
        let taken = tally.completed.with(running.iter().chain(ending).filter_map(|pod| index_of(pod)));
        let open = taken.missing(spec.completions.unwrap_or(0)).filter(|index| !tally.failed_indexes.contains(*index));
        let attempts = open.filter_map(|index| {
            let before = to_replace.get(&index);
            let failures = spec.backoff_limit_per_index.map(|_| before.map_or((0, 0), |pod| failures(spec, pod)));
            may_start(before.and_then(|pod| pause_of(pod, now))).then_some(Attempt { index: Some(index), failures })
        });
        plan.create = attempts.take(missing).collect();
    } else if may_any {
        plan.create = vec![Attempt::default(); missing];
    }
    plan.again_at = plan.again_at.into_iter().chain(held).min();
}

/// Splits pods into one per index, and those that are duplicates or have no index.
fn by_index(running: &[Arc<Pod>], completions: i32) -> (Vec<Arc<Pod>>, Vec<Arc<Pod>>) {
    let mut indexes: HashMap<i32, Vec<Arc<Pod>>> = HashMap::new();
    let mut surplus = Vec::new();
    for pod in running {
        match index_of(pod).filter(|index| *index < completions) {
            Some(index) => indexes.entry(index).or_default().push(Arc::clone(pod)),
            None => surplus.push(Arc::clone(pod)),
        }
    }
    let mut placed = Vec::with_capacity(indexes.len());
    for mut same in indexes.into_values() {
        if same.len() > 1 {
            same = pods::to_delete(&same, &same, same.len());
        }
        placed.extend(same.pop());
        surplus.extend(same);
    }
    (placed, surplus)
}

/// The failures of a failed pod's index, including this pod.
fn failures(spec: &JobSpec, pod: &Pod) -> (i32, i32) {
    let (counted, ignored) = failures_before(pod);
    if judge(spec, pod) == Verdict::Ignored {
        (counted, ignored.saturating_add(1))
    } else {
        (counted.saturating_add(1), ignored)
    }
}

/// The end of the backoff for the failures since the last success.
fn pause(all: &[Arc<Pod>], now: Timestamp) -> Option<Timestamp> {
    let ends = |phase| all.iter().filter(move |pod| pods::phase(pod) == phase);
    let last_success = ends("Succeeded").filter_map(|pod| past_end(pod, now)).max();
    let failures = ends("Failed").filter(|pod| !is_disrupted(pod)).filter_map(|pod| past_end(pod, now));
    let failures: Vec<Timestamp> = failures.filter(|at| last_success.is_none_or(|success| *at > success)).collect();
    after(failures.iter().max().copied()?, failures.len() - 1)
}

/// The end of the backoff for a failed pod's index.
fn pause_of(pod: &Pod, now: Timestamp) -> Option<Timestamp> {
    let (counted, ignored) = failures_before(pod);
    let before = usize::try_from(counted.saturating_add(ignored)).unwrap_or(0);
    if is_disrupted(pod) { None } else { after(past_end(pod, now)?, before) }
}

/// When a pod ended. If only its node's clock is ahead, its creation time still provides a backoff.
fn past_end(pod: &Pod, now: Timestamp) -> Option<Timestamp> {
    let created = pod.metadata.creation_timestamp.as_ref().map(|at| at.0);
    ended_at(pod).into_iter().chain(created).find(|at| !is_ahead(*at, now))
}

fn after(end: Timestamp, failures_before: usize) -> Option<Timestamp> {
    let pause = PAUSES.delay(u32::try_from(failures_before).unwrap_or(u32::MAX), 0.0);
    end.checked_add(SignedDuration::try_from(pause).ok()?).ok()
}

/// Records the Job's outcome and, once no pod is left to terminate or count, that it has finished.
fn finish(plan: &mut Plan, end: &End, is_settled: bool, now: Timestamp) {
    let (interim, last) = if end.has_failed { ("FailureTarget", "Failed") } else { ("SuccessCriteriaMet", "Complete") };
    set_condition(&mut plan.status, interim, "True", &end.reason, &end.message, now);
    if !is_settled {
        return;
    }
    set_condition(&mut plan.status, last, "True", &end.reason, &end.message, now);
    if end.has_failed {
        plan.notes.push((EventType::Warning, end.reason.clone(), end.message.clone()));
    } else {
        plan.status.completion_time = Some(Time(now));
        plan.notes.push((EventType::Normal, "Completed".to_owned(), "Job completed".to_owned()));
    }
}

/// Sets a condition, and returns whether it changed. A condition that was never true is not added as false.
fn set_condition(
    status: &mut JobStatus,
    type_: &str,
    holds: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> bool {
    let conditions = status.conditions.get_or_insert_default();
    let known = conditions.iter().position(|condition| condition.type_ == type_);
    let is_same = known.map_or(holds == "False", |at| conditions[at].status == holds);
    if !is_same {
        let condition = JobCondition {
            type_: type_.to_owned(),
            status: holds.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_probe_time: Some(Time(now)),
            last_transition_time: Some(Time(now)),
        };
        match known {
            Some(at) => conditions[at] = condition,
            None => conditions.push(condition),
        }
    }
    if conditions.is_empty() {
        status.conditions = None;
    }
    !is_same
}

/// The recorded time from which a finished Job's TTL counts, or a running Job's deadline.
pub(super) fn waits_since(job: &Job) -> Option<Timestamp> {
    let since = match over(job) {
        Some(end) => &end.last_transition_time,
        None => &job.status.as_ref()?.start_time,
    };
    since.as_ref().map(|at| at.0)
}

/// When a finished Job is to be deleted. `restarted` replaces the time at which it finished.
pub fn expires_at(job: &Job, restarted: Option<Timestamp>) -> Option<Timestamp> {
    let ttl = job.spec.as_ref()?.ttl_seconds_after_finished?;
    let end = restarted.unwrap_or(over(job)?.last_transition_time.as_ref()?.0);
    end.checked_add(SignedDuration::from_secs(i64::from(ttl))).ok()
}

#[cfg(test)]
mod tests;
