//! One pass over a project: the next state of its release, or the writes that its state calls for.
//!
//! Pure. A verdict is stored before any object is touched, so a new leader finishes what the last one began.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use phalanx_api::release::{Change, Outcome, Record, Stamp, State};
use phalanx_api::{Object, meta};

use super::faults::Fault;
use super::member::{Member, is_published, is_stopping, is_workload};
use super::outcome;
use crate::revisions::probation::PERIOD;

/// How long a command may send no heartbeat before it counts as ended.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a new pod may be unable to start, for example while its node copies a loaded image.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a Job that nothing depends on holds up the verdict. A service with `restart: "no"` need not ever finish.
const JOB_WAIT: Duration = Duration::from_secs(30);
/// How long the nodes get to open the ports of a Service, or fail to.
const BIND_WAIT: Duration = Duration::from_secs(2);
/// How long a [`Fault::Delay`] may last.
const SLOW_START_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct View<'a> {
    pub record: Option<&'a Record>,
    /// The project's workloads, Jobs and Services.
    pub objects: &'a [Object],
    pub pods: &'a [Pod],
    /// For how long this controller has seen neither a change of the record nor the progress of a rollout.
    pub quiet: Duration,
    /// The worst fault of the release, and for how long it has been the same.
    pub fault: Option<(Fault, Duration)>,
    pub now: Timestamp,
}

/// The writes of a pass, in their order.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub delete: Vec<Object>,
    /// Objects in their earlier form.
    pub restore: Vec<Object>,
    /// Objects of which only the stamp changes.
    pub restamp: Vec<Object>,
    pub state: Option<State>,
}

pub(super) fn plan(view: &View<'_>) -> Plan {
    let mut plan = Plan::default();
    let current = view.record.filter(|record| record.state != State::FINAL);
    let is_current = |stamp: &Stamp| current.is_some_and(|record| record.id == stamp.id);

    let mut members = Vec::new();
    for object in view.objects {
        match Member::of(object, view.pods) {
            Some(member) if is_current(&member.stamp) => members.push(member),
            // A migration that ran in a failed attempt is not run again, so it counts until a release succeeds.
            Some(job) if job.is_job() && !job.has_ended("Failed") && current.is_some() => members.push(job),
            Some(member) => plan.keep(&member, Change::Closed),
            None => {
                let outdated = Stamp::of(object).filter(|stamp| !is_current(stamp) && stamp.change != Change::Closed);
                plan.restamp.extend(outdated.map(|stamp| stamped(object, &stamp.id, Change::Closed)));
            }
        }
    }

    let Some(record) = current else { return plan };
    match &record.state {
        State::RolledBack { outcome, is_complete: false } if members.iter().all(Member::is_job) => {
            plan.leave_report(view, &record.id, outcome);
            plan.state = Some(State::RolledBack { outcome: outcome.clone(), is_complete: true });
        }
        // A write of the command may arrive after the rollback.
        State::RolledBack { outcome, .. } => plan.roll_back(&members, outcome),
        _ => plan.state = judge(view, record, &members),
    }
    plan
}

/// Returns the next state of a release whose verdict is not final, once that is due.
fn judge(view: &View<'_>, record: &Record, members: &[Member<'_>]) -> Option<State> {
    let roll_back = |why: &str, blames_unready: bool| State::RolledBack {
        outcome: outcome::decide(members, why, blames_unready, view.now),
        is_complete: false,
    };
    if let State::Applying(Some(abort)) = &record.state {
        return Some(roll_back(&abort.why, abort.blames_unready));
    }

    // After a success, the earlier code must not return to migrated data, and nothing is left to delete later.
    let is_final = members.is_empty() || members.iter().any(|member| member.has_run() || member.is_retired());
    if let State::Kept { probation_until: Some(until) } = record.state {
        if is_final {
            return Some(State::FINAL);
        }
        if let Some(why) = members.iter().find_map(|member| member.failure(view.now)) {
            return Some(roll_back(&why, false));
        }

        let is_over = view.now.as_second() >= until || view.quiet >= PERIOD.unsigned_abs();
        let is_down = members.iter().any(|member| member.asks_for_rollback() && member.is_down());
        return is_over.then_some(if is_down { State::Watched } else { State::FINAL });
    }

    // A service that does not ask for rollback may be waiting for one that is starting, or has yet to be applied.
    let is_applied = record.state == State::Watched;
    let mut judged = members.iter().filter(|member| {
        member.asks_for_rollback() || is_applied && !members.iter().any(|other| other.excuses(member, view.now))
    });
    if let Some(why) = judged.find_map(|member| member.failure(view.now)) {
        return Some(roll_back(&why, false));
    }
    if !is_applied {
        let why = "`apply` ended before it had applied all services";
        return (view.quiet >= COMMAND_TIMEOUT).then(|| roll_back(why, false));
    }

    // A pod that stops may be making room.
    let own = || members.iter().filter(|member| member.stamp.id == record.id);
    let is_stuck = view.quiet >= START_TIMEOUT && !is_stopping(view.pods);
    if let Some(why) = own().find_map(Member::obstacle).filter(|_| is_stuck) {
        return Some(roll_back(&why, true));
    }

    let fault = match &view.fault {
        Some((Fault::Mistake(why), age)) => Some((why, *age, START_TIMEOUT)),
        // Files also publish ports on which nothing ever listens. Only a waiting `apply` promises that they answer.
        Some((Fault::Delay(why), age)) if record.timeout_seconds.is_some() => {
            // Each replica gets the whole time.
            Some((why, view.quiet.min(*age), SLOW_START_TIMEOUT))
        }
        _ => None,
    };
    if let Some((why, age, least)) = fault {
        // A fault that keeps changing must end the release too.
        let age = age.max(view.quiet.saturating_sub(SLOW_START_TIMEOUT * 2));
        if age >= least.max(Duration::from_secs(record.timeout_seconds.unwrap_or(0))) {
            return Some(roll_back(why, true));
        }
    }

    let pending = members.iter().filter(|member| !member.is_up(view.now));
    let Some(first) = pending.min_by_key(|member| member.deadline()) else {
        let awaits_job = view.quiet < JOB_WAIT && own().any(|member| member.is_job() && !member.has_run());
        let awaits_ports = fault.is_some() || view.quiet < BIND_WAIT && own().any(|it| is_published(it.object));
        let probation_until = (!is_final).then_some(view.now.as_second() + PERIOD.as_secs());
        return (!awaits_job && !awaits_ports).then_some(State::Kept { probation_until });
    };
    let why = format!("{} made no progress for {} s", first.name(), first.deadline().as_secs());
    (view.quiet >= first.deadline()).then(|| roll_back(&why, true))
}

impl Plan {
    /// Leaves an object as the release wants it.
    fn keep(&mut self, member: &Member<'_>, change: Change) {
        if member.is_retired() {
            self.remove(member);
        } else {
            self.restamp.push(stamped(member.object, &member.stamp.id, change));
        }
    }

    fn remove(&mut self, member: &Member<'_>) {
        if !meta::is_terminating(member.object) {
            self.delete.push(member.object.clone());
        }
    }

    fn roll_back(&mut self, members: &[Member<'_>], outcome: &Outcome) {
        let stays = |member: &Member<'_>| outcome.staying.contains(&member.name());
        let has_successor = members.iter().any(|it| is_workload(it.object) && it.before.is_none() && !stays(it));

        for member in members.iter().filter(|member| !member.is_job()) {
            let report = outcome.report.clone();
            match &member.before {
                _ if stays(member) || member.stamp.change == Change::Replaced => {
                    self.keep(member, Change::Stayed(report));
                }
                // Both might write to one volume.
                Some(before) if has_successor && member.is_retired() && is_workload(before) => {}
                Some(before) => self.restore.push(stamped(before, &member.stamp.id, Change::Returned(report))),
                None => self.remove(member),
            }
        }
    }

    /// Puts the report where `why` finds it, if the release has left no workload that has it.
    fn leave_report(&mut self, view: &View<'_>, id: &str, outcome: &Outcome) {
        let mut workloads = view.objects.iter().filter(|object| is_workload(object));
        if workloads.clone().filter_map(Stamp::of).all(|stamp| stamp.id != id) {
            let change = Change::Stayed(outcome.report.clone());
            self.restamp.extend(workloads.next().map(|workload| stamped(workload, id, change)));
        }
    }
}

/// Only a workload keeps a stamp, which stops its own controller from rolling it back alone.
fn stamped(object: &Object, id: &str, change: Change) -> Object {
    let is_on_its_own = change != Change::Closed && Stamp::of(object).is_some_and(|it| it.change == Change::Replaced);

    let mut object = object.clone();
    if is_workload(&object) && !is_on_its_own {
        Stamp { id: id.to_owned(), change }.write_to(&mut object);
    } else {
        Stamp::remove_from(&mut object);
    }
    object
}
