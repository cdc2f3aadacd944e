//! Explains problems of workloads and of kinds without a module of their own: rejected pods, stalled rollouts and
//! failed Jobs.
//!
//! Pure. Problems of individual pods are reported by `pod`.

use std::collections::BTreeSet;

use phalanx_api::cause::Cause;
use phalanx_api::{meta, quota};
use serde_json::Value;

use crate::daemonset;
use crate::events;
use crate::facts::{Facts, Finding, argument, condition, flag, named, written};
use crate::source::{self, Source};
use crate::text::{self, because, counted, int_at, list_at, str_at};
use crate::{advice, conditions, deadlock, disk_space, pod, rollback, symptoms};

/// The condition reason of a Deployment whose rollout has made no progress for too long.
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
/// The `managedBy` of the Jobs that the cluster runs itself.
const JOB_CONTROLLER: &str = "kubernetes.io/job-controller";
/// The key in [`Facts::others`] of the pod that has the name which a StatefulSet needs next.
pub const NAMESAKE: &str = "Namesake";

pub fn findings(object: &Value, facts: &Facts) -> Vec<Finding> {
    let spec = &object["spec"];
    let shown = argument(object);
    let mut found = Vec::new();
    found.extend(refusal(object, facts).or_else(|| disk_space::finding(facts)));
    found.extend(condition(object, "Failed").map(|failed| end(object, failed)));
    found.extend(taken(object, facts));
    found.extend(rollout(object, facts));
    if spec["paused"] == true {
        let finding = Finding::new("It is paused: template changes are not rolled out.");
        let command = format!("rollout resume {shown}");
        found.push(finding.helped_by(source::advice(object, &["spec", "paused"], "set `paused: false`", &command)));
    }
    if spec["suspend"] == true {
        found.push(suspended("It is suspended.", object));
    }
    if spec["replicas"] == 0 {
        let finding = Finding::new("It is scaled to zero.");
        let command = format!("scale {shown} --replicas 1");
        found.push(finding.helped_by(source::advice(object, &["spec", "replicas"], "set `replicas: 1`", &command)));
    }
    let pods = pod::but_replaced(&facts.pods);
    if !found.is_empty() || !pods.iter().copied().all(pod::is_well) {
        return found;
    }
    // The pods explain nothing.
    found.extend(idle(object).or_else(|| unavailable(object)));
    found.extend(conditions::findings(object));
    found.extend(daemonset::nowhere(object, facts));
    if found.is_empty() {
        found.extend(symptoms::finding(object, facts));
    }
    let wanted = disk_space::wanted(object);
    if pods.is_empty() && int_at(object, "/spec/replicas").max(int_at(object, "/status/desiredNumberScheduled")) > 0 {
        found.push(Finding::new("It has no pods yet."));
    } else if (1..wanted).contains(&pods.len()) {
        found.push(Finding::new(format!("It has {} of {wanted} pods.", pods.len())));
    }
    found
}

/// Returns a finding if the cluster starts no pods for an unfinished Job.
fn idle(object: &Value) -> Option<Finding> {
    if object["kind"] != "Job" || condition(object, "Complete").is_some() {
        return None;
    }
    let manager = str_at(object, "/spec/managedBy");
    if !["", JOB_CONTROLLER].contains(&manager) && object["status"]["startTime"].is_null() {
        let finding = Finding::new(format!("It is managed by {manager}, which has not started it."));
        return Some(finding.helped_by("check that this controller is running, or recreate the Job without managedBy"));
    }
    (object["spec"]["parallelism"] == 0)
        .then(|| Finding::new("It starts no pods: its parallelism is 0.").helped_by("raise its parallelism"))
}

/// Returns a finding if ready pods do not count as available yet, which holds up a rollout.
fn unavailable(object: &Value) -> Option<Finding> {
    let most = |one: &str, other: &str| int_at(&object["status"], one).max(int_at(&object["status"], other));
    let young = most("/readyReplicas", "/numberReady") - most("/availableReplicas", "/numberAvailable");
    let seconds = int_at(object, "/spec/minReadySeconds");
    (young > 0 && seconds > 0).then(|| {
        let young = counted(young, "pod");
        Finding::new(format!("It is waiting for {young} to stay ready for its minReadySeconds of {seconds}."))
    })
}

/// The name of the first pod that a StatefulSet should own and does not.
pub fn next_pod(object: &Value, pods: &[Value]) -> Option<String> {
    if object["kind"] != "StatefulSet" || meta::is_terminating(object) {
        return None;
    }
    let (start, wanted) = (int_at(object, "/spec/ordinals/start"), object["spec"]["replicas"].as_i64().unwrap_or(1));
    let own: BTreeSet<i64> = pods.iter().filter(|pod| controls(object, pod)).filter_map(ordinal).collect();
    let next = (start..start + wanted).find(|number| !own.contains(number))?;
    Some(format!("{}-{next}", text::name(object)))
}

fn controls(object: &Value, pod: &Value) -> bool {
    meta::controller(pod).is_some_and(|owner| owner["uid"] == meta::uid(object))
}

/// Returns a finding if a StatefulSet cannot create a pod because of a name conflict, which no event reports.
fn taken(object: &Value, facts: &Facts) -> Option<Finding> {
    let pod = facts.others(NAMESAKE)?.first().filter(|pod| !controls(object, pod))?;
    let whose = match meta::controller(pod) {
        Some(owner) => format!("belongs to another owner, {} {}", str_at(owner, "/kind"), str_at(owner, "/name")),
        None => "is not its own".to_owned(),
    };
    let name = text::name(pod);
    let finding = Finding::new(format!("It cannot create the pod {name}: a pod of that name exists and {whose}."));
    Some(finding.helped_by(match meta::is_terminating(pod) {
        true => format!("run `phalanx why pod/{name}{}`", flag(object)),
        false => "delete that pod if it is no longer needed, or use another name for the StatefulSet".to_owned(),
    }))
}

pub fn suspended(obstacle: &str, object: &Value) -> Finding {
    let command = format!("patch {} -p '{{\"spec\":{{\"suspend\":false}}}}'", argument(object));
    Finding::new(obstacle).helped_by(source::advice(object, &["spec", "suspend"], "set `suspend: false`", &command))
}

/// Advice for returning to the previous template. `apply` takes the fields back after an undo, but others do not.
fn undo(object: &Value) -> String {
    match Source::of(object, &["spec", "template", "spec", "containers"]) {
        Some(Source::Helm(release)) => format!("`helm rollback {}{}`", text::quoted(&release), flag(object)),
        Some(source @ (Source::Applier(_) | Source::Controller(_))) => format!("revert the change in {source}"),
        Some(Source::Compose | Source::Manifest) | None => format!("`phalanx rollout undo {}`", argument(object)),
    }
}

/// The finding for a Job that has failed permanently.
fn end(object: &Value, failed: &Value) -> Finding {
    let limit = |field: &str| text::scalar(&object["spec"][field]);
    let again = "delete it and create it again";
    let (why, help) = match str_at(failed, "/reason") {
        "BackoffLimitExceeded" => {
            let why =
                format!("its pods have failed more often than its backoffLimit of {} allows.", limit("backoffLimit"));
            (why, format!("fix the pods' problems, then {again}"))
        }
        "DeadlineExceeded" => {
            let why = format!("it took longer than its activeDeadlineSeconds of {}.", limit("activeDeadlineSeconds"));
            (why, format!("raise that, then {again}"))
        }
        _ => (str_at(failed, "/message").to_owned(), again.to_owned()),
    };
    Finding::new(because("It has failed permanently", &why)).helped_by(help).by([written(failed)])
}

/// Returns a finding if the template has changed but the pods are not being replaced.
fn rollout(object: &Value, facts: &Facts) -> Option<Finding> {
    let wanted = object["spec"]["replicas"].as_i64().unwrap_or(1);
    let progress = list_at(object, "/status/conditions").iter().find(|c| c["type"] == "Progressing");
    // After an automatic rollback, `rollout undo` would deploy the failed revision again.
    let progress = progress.filter(|_| condition(object, rollback::ROLLED_BACK).is_none());
    if let Some(late) = progress.filter(|c| c["reason"] == TIMED_OUT) {
        let (new, good) = (int_at(object, "/status/updatedReplicas"), int_at(object, "/status/availableReplicas"));
        let obstacle = format!(
            "Its rollout has stalled: {new} of {} {} the new template, and {good} {} available.",
            counted(wanted, "pod"),
            if new == 1 { "has" } else { "have" },
            if good == 1 { "is" } else { "are" }
        );
        let help = match meta::annotation(object, "deployment.kubernetes.io/revision") {
            Some("1") => "fix its pods' problems".to_owned(),
            _ => format!("fix the new pods' problems, or {}", undo(object)),
        };
        return Some(Finding::new(obstacle).helped_by(help).by([written(late)]));
    }
    let status = |field: &str| &object["status"][field];
    let is_new = match str_at(object, "/kind") {
        // With OnDelete, `currentRevision` never advances.
        "StatefulSet" => {
            status("currentRevision") != status("updateRevision")
                && int_at(object, "/status/updatedReplicas") < int_at(object, "/status/replicas")
        }
        "DaemonSet" => {
            int_at(object, "/status/updatedNumberScheduled") < int_at(object, "/status/desiredNumberScheduled")
        }
        _ => return None,
    };
    if is_new && object["spec"]["updateStrategy"]["type"] == "OnDelete" {
        return Some(
            Finding::new("Its pods keep their old template until they are deleted (updateStrategy OnDelete).")
                .helped_by("delete them one at a time, or use RollingUpdate"),
        );
    }
    let partition = int_at(object, "/spec/updateStrategy/rollingUpdate/partition");
    let is_held = is_new && partition > 0 && int_at(object, "/status/updatedReplicas") >= wanted - partition;
    ordered(object, facts, wanted).or_else(|| {
        is_held.then(|| {
            Finding::new(format!("Its pods below the partition {partition} keep their old template."))
                .helped_by("lower updateStrategy.rollingUpdate.partition to continue the rollout")
        })
    })
}

/// Returns a finding if a StatefulSet is waiting for one pod before it starts the next.
fn ordered(object: &Value, facts: &Facts, wanted: i64) -> Option<Finding> {
    let (there, first) = (facts.pods.len(), named(awaited(object, facts, wanted)?));
    Some(Finding::new(format!("It has {there} of {wanted} pods: the next starts when {first} is ready.")))
}

/// The StatefulSet pod that must become ready before the next one starts, if any.
fn awaited<'a>(object: &Value, facts: &'a Facts, wanted: i64) -> Option<&'a Value> {
    let is_ordered = object["kind"] == "StatefulSet" && object["spec"]["podManagementPolicy"] != "Parallel";
    if !is_ordered || usize::try_from(wanted).is_ok_and(|wanted| facts.pods.len() >= wanted) {
        return None;
    }
    facts.pods.iter().filter(|pod| !pod::is_well(pod)).min_by_key(|pod| ordinal(pod))
}

/// The number in the name of a StatefulSet's pod.
pub fn ordinal(pod: &Value) -> Option<i64> {
    text::name(pod).rsplit('-').next()?.parse().ok()
}

/// The finding for a pod that does not exist because its StatefulSet starts other pods first.
pub fn to_come(facts: &Facts) -> Option<Finding> {
    let set = facts.others("StatefulSet")?.first()?;
    let (own, wanted) = (ordinal(&facts.object)?, set["spec"]["replicas"].as_i64().unwrap_or(1));
    let start = int_at(set, "/spec/ordinals/start");
    let first = awaited(set, facts, wanted).filter(|first| ordinal(first).is_some_and(|first| first < own))?;
    let (set, first) = (named(set), named(first));
    let finding =
        Finding::new(format!("It has not been created yet: {set} starts its next pod when {first} is ready."));
    (start..start + wanted)
        .contains(&own)
        .then(|| finding.helped_by(format!("run `phalanx why {first}{}`", flag(&facts.object))))
}

/// Explains why the last creation of a pod, or of a CronJob's job, was rejected, from a condition or from events.
pub fn refusal(object: &Value, facts: &Facts) -> Option<Finding> {
    let (message, evidence) = match condition(object, "ReplicaFailure") {
        Some(failure) => (str_at(failure, "/message"), written(failure)),
        None => {
            let is_try = |event: &&Value| matches!(str_at(event, "/reason"), "FailedCreate" | "SuccessfulCreate");
            let last = facts.events_of(object).filter(is_try).last()?;
            if last["reason"] != "FailedCreate" {
                return None;
            }
            (str_at(last, "/message"), events::describe(last, facts.now))
        }
    };
    let (message, cause) = Cause::split(message);
    let why = message.trim_start_matches("Error creating: ").trim_start_matches("Error creating job: ");
    let what = if object["kind"] == "CronJob" { "jobs" } else { "pods" };
    let exceeded = quota::named_in(why).filter(|_| cause == Some(Cause::QuotaExceeded));
    if let Some(quota) = exceeded.filter(|quota| has_room(quota, why, facts)) {
        let obstacle = format!("Its {what} were rejected because the ResourceQuota {quota} was full.");
        return Some(Finding::new(format!("{obstacle} The quota has capacity now, and creation will be retried.")));
    }
    let finding = Finding::new(because(&format!("Its {what} are rejected"), why)).by([evidence]);
    if let Some((cause, help)) = exceeded.and_then(|quota| deadlock::quota(object, quota)) {
        return Some(Finding { obstacle: format!("{} {cause}", finding.obstacle), ..finding }.helped_by(help));
    }
    Some(finding.maybe_helped_by(cause.map(|cause| remedy(cause, why, object))))
}

/// Whether a quota rejected a request for this object. The quota may have capacity again by now.
pub fn was_over_quota(object: &Value, events: &[Value]) -> bool {
    let sources = list_at(object, "/status/conditions").iter().chain(events);
    sources.map(|source| Cause::split(str_at(source, "/message")).1).any(|cause| cause == Some(Cause::QuotaExceeded))
}

/// Whether the named quota would now admit the request that it rejected. True if the quota was deleted.
fn has_room(name: &str, why: &str, facts: &Facts) -> bool {
    let Some(quotas) = facts.others("ResourceQuota") else { return false };
    quotas.iter().find(|quota| text::name(quota) == name).is_none_or(|quota| quota::has_room(quota, why))
}

/// Advice for a rejection, which names the quota or the account if that is known.
fn remedy(cause: Cause, why: &str, object: &Value) -> String {
    let account = str_at(object, "/spec/template/spec/serviceAccountName");
    match (cause, quota::named_in(why)) {
        (Cause::QuotaExceeded, Some(quota)) => format!("raise the ResourceQuota {quota}, or request less"),
        // The rejection may be about an earlier template, with another account.
        (Cause::MissingServiceAccount, _) if why.contains(&format!("{account:?}")) => {
            format!("`phalanx create serviceaccount {}{}`", text::quoted(account), flag(object))
        }
        _ => advice::of(cause).to_owned(),
    }
}
