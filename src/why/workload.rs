//! What keeps something that makes pods, or anything else, from what it is for: refusals, rollouts that stand still, Jobs that failed.
//!
//! Pure. What its pods lack is told of them.

use phalanx_api::quota;
use serde_json::Value;

use crate::daemonset;
use crate::events;
use crate::facts::{Facts, Finding, condition, named, written};
use crate::text::{self, because, counted, int_at, list_at, sentence, str_at};
use crate::{disk_space, pod};

/// What a Deployment says whose rollout has made no progress for too long.
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
/// What a refusal says for which a quota had no room. The name of the quota follows.
const OVER_QUOTA: &str = "exceeded quota: ";

pub fn findings(object: &Value, facts: &Facts) -> Vec<Finding> {
    let (spec, shown) = (&object["spec"], named(object));
    let mut found = Vec::new();
    found.extend(refusal(object, facts).or_else(|| disk_space::finding(facts)));
    found.extend(condition(object, "Failed").map(|failed| end(object, failed)));
    found.extend(rollout(object, facts));
    if spec["paused"] == true {
        let finding = Finding::new("It is paused: changes of its template reach no pods.");
        found.push(finding.helped_by(format!("`phalanx rollout resume {shown}`")));
    }
    if spec["suspend"] == true {
        found.push(suspended("It is suspended.", &shown));
    }
    if spec["replicas"] == 0 {
        let finding = Finding::new("It is to have no pods.");
        found.push(finding.helped_by(format!("`phalanx scale {shown} --replicas 1`")));
    }
    if found.is_empty() && facts.pods.is_empty() {
        found.extend(lacking(object));
        found.extend(daemonset::nowhere(object, facts));
        if int_at(object, "/spec/replicas") > 0 {
            found.push(Finding::new("It has no pods yet."));
        }
    }
    found
}

pub fn suspended(obstacle: &str, shown: &str) -> Finding {
    Finding::new(obstacle).helped_by(format!("`phalanx patch {shown} -p '{{\"spec\":{{\"suspend\":false}}}}'`"))
}

/// What an object without pods says itself of its state: a kind, an API.
fn lacking(object: &Value) -> Vec<Finding> {
    let good = ["Available", "Established", "NamesAccepted", "Ready"];
    let missing = list_at(object, "/status/conditions").iter().filter(|condition| {
        condition["status"] == "False"
            && good.contains(&str_at(condition, "/type"))
            && !str_at(condition, "/message").is_empty()
    });
    let told = missing.map(|c| {
        let why = sentence(str_at(c, "/message"));
        Finding::new(format!("It is not {}: {why}", str_at(c, "/type"))).by([written(c)])
    });
    told.collect()
}

/// It has failed, and is not tried again.
fn end(object: &Value, failed: &Value) -> Finding {
    let limit = |field: &str| text::scalar(&object["spec"][field]);
    let again = "delete it and create it again";
    let (why, help) = match str_at(failed, "/reason") {
        "BackoffLimitExceeded" => {
            let why =
                format!("its pods have failed more often than its backoffLimit of {} allows.", limit("backoffLimit"));
            (why, format!("mend what they lack, then {again}"))
        }
        "DeadlineExceeded" => {
            let why = format!("it took longer than its activeDeadlineSeconds of {}.", limit("activeDeadlineSeconds"));
            (why, format!("raise that, then {again}"))
        }
        _ => (str_at(failed, "/message").to_owned(), again.to_owned()),
    };
    Finding::new(because("It has failed for good", &why)).helped_by(help).by([written(failed)])
}

/// New pods do not come, though the template has changed.
fn rollout(object: &Value, facts: &Facts) -> Option<Finding> {
    let wanted = object["spec"]["replicas"].as_i64().unwrap_or(1);
    let progress = list_at(object, "/status/conditions").iter().find(|c| c["type"] == "Progressing");
    if let Some(late) = progress.filter(|c| c["reason"] == TIMED_OUT) {
        let (new, good) = (int_at(object, "/status/updatedReplicas"), int_at(object, "/status/availableReplicas"));
        let obstacle = format!(
            "Its rollout stands still: {new} of {} {} the new template, and {good} {} available.",
            counted(wanted, "pod"),
            if new == 1 { "has" } else { "have" },
            if good == 1 { "is" } else { "are" }
        );
        let help = format!("mend what its new pods lack, or `phalanx rollout undo {}`", named(object));
        return Some(Finding::new(obstacle).helped_by(help).by([written(late)]));
    }
    let status = |field: &str| &object["status"][field];
    let is_new = match str_at(object, "/kind") {
        "StatefulSet" => status("currentRevision") != status("updateRevision"),
        "DaemonSet" => {
            int_at(object, "/status/updatedNumberScheduled") < int_at(object, "/status/desiredNumberScheduled")
        }
        _ => return None,
    };
    if is_new && object["spec"]["updateStrategy"]["type"] == "OnDelete" {
        return Some(
            Finding::new("Its pods keep their old template until somebody deletes them (updateStrategy OnDelete).")
                .helped_by("delete them one after the other, or choose RollingUpdate"),
        );
    }
    ordered(object, facts, wanted)
}

/// The pods of a StatefulSet begin one after the other.
fn ordered(object: &Value, facts: &Facts, wanted: i64) -> Option<Finding> {
    let (there, first) = (facts.pods.len(), named(awaited(object, facts, wanted)?));
    Some(Finding::new(format!("It has {there} of {wanted} pods: the next begins when {first} is ready.")))
}

/// The pod of a StatefulSet that has to be ready before the next begins. `None` where none waits for that.
fn awaited<'a>(object: &Value, facts: &'a Facts, wanted: i64) -> Option<&'a Value> {
    let is_ordered = object["kind"] == "StatefulSet" && object["spec"]["podManagementPolicy"] != "Parallel";
    if !is_ordered || usize::try_from(wanted).is_ok_and(|wanted| facts.pods.len() >= wanted) {
        return None;
    }
    facts.pods.iter().filter(|pod| !pod::is_well(pod)).min_by_key(|pod| ordinal(pod))
}

/// The number in the name of a StatefulSet's pod.
fn ordinal(pod: &Value) -> Option<i64> {
    text::name(pod).rsplit('-').next()?.parse().ok()
}

/// Of a pod that there is not: its StatefulSet is to have it, and begins others first.
pub fn to_come(facts: &Facts) -> Option<Finding> {
    let set = facts.others("StatefulSet")?.first()?;
    let (own, wanted) = (ordinal(&facts.object)?, set["spec"]["replicas"].as_i64().unwrap_or(1));
    let start = int_at(set, "/spec/ordinals/start");
    let first = awaited(set, facts, wanted).filter(|first| ordinal(first).is_some_and(|first| first < own))?;
    let (set, first) = (named(set), named(first));
    let finding = Finding::new(format!("It waits for its turn: {set} begins its next pod when {first} is ready."));
    (start..start + wanted).contains(&own).then(|| finding.helped_by(format!("look at `phalanx why {first}`")))
}

/// Why the last pod that it wanted was not made: a condition says so, or its events do.
pub fn refusal(object: &Value, facts: &Facts) -> Option<Finding> {
    let (message, evidence) = match condition(object, "ReplicaFailure") {
        Some(failure) => (str_at(failure, "/message"), written(failure)),
        None => {
            let is_try = |event: &&Value| matches!(str_at(event, "/reason"), "FailedCreate" | "SuccessfulCreate");
            let last = facts.events_of(object).filter(is_try).last()?;
            if last["reason"] != "FailedCreate" {
                return None;
            }
            (str_at(last, "/message"), events::told(last, facts.now))
        }
    };
    let why = message.trim_start_matches("Error creating: ");
    if let Some(quota) = named_after(OVER_QUOTA, why).filter(|quota| has_room(quota, why, facts)) {
        let obstacle = format!("Its pods were refused since the ResourceQuota {quota} was full.");
        return Some(Finding::new(format!("{obstacle} There is room now, and they are tried again.")));
    }
    let finding = Finding::new(because("Its pods are refused", why)).by([evidence]);
    Some(match remedy(why) {
        Some(help) => finding.helped_by(help),
        None => finding,
    })
}

/// Whether a quota was in the way of something of this object. It may have room by now.
pub fn was_over_quota(object: &Value, events: &[Value]) -> bool {
    let told = list_at(object, "/status/conditions").iter().chain(events);
    told.map(|told| str_at(told, "/message")).any(|message| message.contains(OVER_QUOTA))
}

/// Whether the quota of this name, as it is now, has room for what it refused; so it is when it is gone.
fn has_room(name: &str, why: &str, facts: &Facts) -> bool {
    let Some(quotas) = facts.others("ResourceQuota") else { return false };
    quotas.iter().find(|quota| text::name(quota) == name).is_none_or(|quota| quota::has_room(quota, why))
}

/// The name that follows these words.
fn named_after<'a>(mark: &str, why: &'a str) -> Option<&'a str> {
    let (_, rest) = why.split_once(mark)?;
    rest.split([',', ':', ' ']).next().filter(|name| !name.is_empty())
}

/// What would help against a refusal, by the words of who refused.
fn remedy(why: &str) -> Option<String> {
    if let Some(quota) = named_after(OVER_QUOTA, why) {
        return Some(format!("raise the ResourceQuota {quota}, or request less"));
    }
    if let Some(quota) = named_after("failed quota: ", why) {
        return Some(format!("have its containers say what the ResourceQuota {quota} counts, or make a LimitRange"));
    }
    let known = [
        ("violates PodSecurity", "keep to that standard, or change the namespace's pod-security labels"),
        ("usage per", "keep to the namespace's LimitRange, or change that"),
        ("failed calling webhook", "see that whoever answers this webhook runs, or delete its configuration"),
        ("admission webhook", "keep to the rule of this webhook, or change it"),
        ("serviceaccount", "create that ServiceAccount"),
        ("PriorityClass", "create that PriorityClass"),
        ("ValidatingAdmissionPolicy", "keep to that policy, or change it"),
    ];
    known.iter().find(|(mark, _)| why.contains(*mark)).map(|(_, help)| (*help).to_owned())
}
