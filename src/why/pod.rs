//! What stands in the way of one pod.
//!
//! Pure. Reasons are those that Kubernetes' scheduler and kubelet write into a pod's status, and their events.

use std::collections::HashMap;

use jiff::Timestamp;
use phalanx_api::failover::{Fencing, fencing, is_stateful};
use phalanx_api::kinds::pod_has_ended;
use phalanx_api::meta;
use phalanx_api::quantity::human_duration;
use serde_json::Value;

use crate::facts::{Facts, Finding, condition, is_ready, stated, written};
use crate::text::{self, because, counted, int_at, list_at, str_at};
use crate::{container, ending, events, node, placement};

/// Whether all is well with it: it serves, or has done what it was for.
pub fn is_well(pod: &Value) -> bool {
    match str_at(pod, "/status/phase") {
        _ if pod["metadata"]["deletionTimestamp"].is_string() => false,
        "Succeeded" => true,
        "Running" => is_ready(pod),
        _ => false,
    }
}

/// All but those that are history: they failed, and their ReplicaSet has made another one since, which is well. A Job counts its failures, so its
/// pods stay.
pub fn but_replaced(pods: &[Value]) -> Vec<&Value> {
    let mut newest = HashMap::new();
    for pod in pods.iter().filter(|pod| is_well(pod)) {
        if let (Some(maker), Some(made)) = (replica_set(pod), meta::creation_timestamp(pod)) {
            let last = newest.entry(maker).or_insert(made);
            *last = made.max(*last);
        }
    }
    let is_replaced = |pod: &Value| {
        let last = replica_set(pod).and_then(|maker| newest.get(maker));
        let made = meta::creation_timestamp(pod);
        str_at(pod, "/status/phase") == "Failed" && made.zip(last).is_some_and(|(made, last)| made < *last)
    };
    pods.iter().filter(|pod| !is_replaced(pod)).collect()
}

/// What replaces it when it has failed, by its uid.
fn replica_set(pod: &Value) -> Option<&str> {
    let maker = meta::controller(pod)?;
    matches!(str_at(maker, "/kind"), "ReplicaSet" | "ReplicationController").then(|| str_at(maker, "/uid"))
}

/// Whether it is to end, and still has time for that.
pub fn is_ending(pod: &Value, now: Timestamp) -> bool {
    text::parse_time(&pod["metadata"]["deletionTimestamp"]).is_some_and(|until| now.as_second() <= until.as_second())
}

/// Whether nothing of it runs any more, for good.
pub fn is_over(pod: &Value) -> bool {
    pod_has_ended(str_at(pod, "/status/phase"))
}

/// Whether it needs a claim, and may still run.
pub fn uses(pod: &Value, claim: &str) -> bool {
    claims(pod).any(|name| name == claim) && !is_over(pod)
}

/// The claims that its volumes name, and those that are made for it alone.
pub fn claims(pod: &Value) -> impl Iterator<Item = String> {
    list_at(pod, "/spec/volumes").iter().filter_map(move |volume| match volume["ephemeral"].is_object() {
        true => Some(format!("{}-{}", text::name(pod), str_at(volume, "/name"))),
        false => volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned),
    })
}

/// What to say of one in whose way nothing stands. `nothing`: how sure that is.
pub fn well(facts: &Facts, nothing: &str) -> String {
    let pod = &facts.object;
    if is_over(pod) {
        return "It has done its work, and ended.".to_owned();
    }
    match container::restarted(pod, facts) {
        None => format!("{nothing}; it runs."),
        Some((times, why)) => {
            let times = counted(times, "restart");
            format!("It runs now, after {times}. {}", why.says())
        }
    }
}

/// What stands in the way, worst first.
pub fn findings(pod: &Value, facts: &Facts) -> Vec<Finding> {
    if pod["metadata"]["deletionTimestamp"].is_string() {
        return vec![leaves(pod, facts)];
    }
    match str_at(pod, "/status/phase") {
        "Succeeded" => return Vec::new(),
        "Failed" => return failed(pod, facts),
        _ => {}
    }
    if str_at(pod, "/spec/nodeName").is_empty() {
        return vec![placement::finding(pod, facts)];
    }
    let mut found = Vec::new();
    found.extend(lost_node(pod, facts));
    found.extend(container::findings(pod, facts));
    found.extend(resize(pod));
    if found.is_empty() && !is_well(pod) {
        found.push(begins(pod, facts));
    }
    found.extend(held_on_node(pod, facts));
    found
}

/// It is to end, and has not yet.
fn leaves(pod: &Value, facts: &Facts) -> Finding {
    let runs = |status: &Value| !status["state"]["terminated"].is_object();
    let is_over = is_over(pod)
        || str_at(pod, "/spec/nodeName").is_empty()
        || !list_at(pod, "/status/containerStatuses").iter().any(runs);
    if is_over && let Some(held) = ending::ending(pod, facts) {
        return held;
    }
    let kept = facts.events_of(pod).filter(|event| event["reason"] == "FailedUnMount").last();
    if is_over && let Some(event) = kept {
        let why = because("It has ended, and waits for drivers", str_at(event, "/message"));
        return Finding::new(why).by([events::told(event, facts.now)]);
    }
    let node = str_at(pod, "/spec/nodeName");
    let late_s = text::parse_time(&pod["metadata"]["deletionTimestamp"])
        .map_or(0, |until| facts.now.as_second() - until.as_second());
    if late_s <= 0 {
        let left = human_duration(-late_s);
        return Finding::new(format!("It is ending, and has {left} left to do so."));
    }
    let late = human_duration(late_s);
    match facts.node(node).is_some_and(|node| !is_ready(node)) {
        true => Finding::new(format!("It should have ended {late} ago, and its node {node} does not answer."))
            .helped_by(format!("{}; or {}", node::return_of(node, facts.node(node)), node::proof_of_death(node))),
        false => Finding::new(format!("It should have ended {late} ago, and {node} has not said that it has."))
            .helped_by(format!("look at `phalanx describe node {node}`")),
    }
}

fn failed(pod: &Value, facts: &Facts) -> Vec<Finding> {
    let (reason, message) = (str_at(pod, "/status/reason"), str_at(pod, "/status/message"));
    if !reason.is_empty() || !message.is_empty() {
        let why = if message.is_empty() { reason } else { message };
        let finding = Finding::new(because("It has failed for good", why));
        return vec![match reason {
            "Evicted" => finding.helped_by(eviction_help(message)),
            "DeadlineExceeded" => finding.helped_by("raise its activeDeadlineSeconds"),
            _ => finding,
        }];
    }
    let mut found = container::findings(pod, facts);
    if found.is_empty() {
        found.push(Finding::new("It has failed for good."));
    }
    found
}

/// What would help a pod that had to go, by what its node said.
fn eviction_help(message: &str) -> &'static str {
    let less = "raise its limit of ephemeral-storage, or have it write less";
    let known = [
        ("EmptyDir volume", "raise the sizeLimit of that volume, or have less written there"),
        ("ephemeral storage limit", less),
        ("ephemeral local storage usage", less),
    ];
    let found = known.iter().find(|(mark, _)| message.contains(*mark));
    found.map_or("have its containers request what they use, or free that on the node", |(_, help)| *help)
}

/// Whether it must never run twice, as the controllers see it (`phalanx_pods::must_run_once`).
fn must_run_once(pod: &Value) -> bool {
    is_stateful(pod) || fencing(pod) != Fencing::Off
}

fn lost_node(pod: &Value, facts: &Facts) -> Option<Finding> {
    let name = str_at(pod, "/spec/nodeName");
    if facts.knows_nodes && facts.node(name).is_none() {
        if must_run_once(pod) {
            let stays = format!("There is no node {name}. The pod stays, for its machine may live on and run it.");
            let delete = format!("`phalanx delete pod {} --force`, once nothing of it runs there", text::name(pod));
            return Some(Finding::new(stays).helped_by(delete));
        }
        let finding = Finding::new(format!("There is no node {name}: the pod is removed soon."));
        // Who made it makes another.
        return Some(match meta::controller(pod) {
            None => finding.helped_by("create it again with another nodeName, or without one"),
            Some(_) => finding,
        });
    }
    let node = facts.node(name).filter(|node| !is_ready(node))?;
    let ready = stated(node, "Ready");
    let why = ready.map_or("", |condition| str_at(condition, "/message"));
    let not_ready = because(&format!("Its node {name} is not ready"), why);
    let finding = match ready.is_some_and(|ready| ready["status"] == "Unknown") {
        true => on_silent_node(pod, &not_ready, facts),
        false => Finding::new(not_ready),
    };
    Some(finding.by(ready.map(written)))
}

/// What becomes of a pod whose node is silent, and what would move it sooner.
fn on_silent_node(pod: &Value, silent: &str, facts: &Facts) -> Finding {
    let node = str_at(pod, "/spec/nodeName");
    let stays = |what: &str| Finding::new(format!("{silent} {what}"));
    let kind = meta::controller(pod).map(|owner| str_at(owner, "/kind"));
    if matches!(kind, Some("DaemonSet" | "Node")) {
        return Finding::new(silent).helped_by(node::return_of(node, facts.node(node)));
    }
    if meta::annotation(pod, meta::DISPLACED).is_some() {
        return stays("It may still run there, so it stays, and an extra replica stands in for it.");
    }
    match fencing(pod) {
        Fencing::Off if is_stateful(pod) => {
            stays("It may still run there, so it is not started elsewhere.").helped_by(format!(
                "{}. With the annotation {}: \"10s\" in its template, later pods move by themselves",
                node::proof_of_death(node),
                meta::EXCLUSIVE
            ))
        }
        Fencing::Off => {
            stays("It may still run there, so it stays until it is evicted, by default after five minutes.")
                .helped_by(node::proof_of_death(node))
        }
        _ => stays("It is fenced: it is replaced when its lease and its tolerations have ended."),
    }
}

/// Its node gives it no more than it has.
fn resize(pod: &Value) -> Option<Finding> {
    let pending = condition(pod, "PodResizePending")?;
    let why = because("It runs with what it had before", str_at(pending, "/message"));
    let finding = Finding::new(why).by([written(pending)]);
    Some(match str_at(pending, "/reason") {
        "Infeasible" => finding.helped_by("ask for less, or replace the pod, so that it may go to another node"),
        _ => finding.helped_by("free that on its node"),
    })
}

/// It has a node, and no container says what it lacks: volumes, a network, a condition of somebody else's.
fn begins(pod: &Value, facts: &Facts) -> Finding {
    let gates = list_at(pod, "/spec/readinessGates").iter().map(|gate| str_at(gate, "/conditionType"));
    let missing: Vec<&str> = gates.filter(|kind| condition(pod, kind).is_none()).collect();
    if condition(pod, "ContainersReady").is_some() && !missing.is_empty() {
        return Finding::new(format!(
            "Its containers are ready, and it waits for the condition {}.",
            missing.join(", ")
        ))
        .helped_by("see that whoever its readiness gates name runs");
    }
    let node = str_at(pod, "/spec/nodeName");
    // Why it had no node before is over.
    let counts = |event: &&Value| event["type"] == "Warning" && event["reason"] != "FailedScheduling";
    let last = facts.events_of(pod).filter(counts).last();
    match last {
        Some(event) => {
            let message = str_at(event, "/message");
            let (reasons, advice) = match message.split_once(placement::ADVICE) {
                // Without a kubelet's words before them.
                Some((reasons, advice)) => (reasons.split_once(" : ").map_or(reasons, |(_, own)| own), advice),
                None => (message, ""),
            };
            let why = because(&format!("It cannot begin on {node}"), reasons);
            let finding = Finding::new(why).by([events::told(event, facts.now)]);
            match str_at(event, "/reason") {
                _ if !advice.is_empty() => finding.helped_by(advice),
                "FailedMount" if message.ends_with("but is specified in volumeMounts") => {
                    finding.helped_by("name it in volumeDevices, or claim a volume with the volumeMode Filesystem")
                }
                "FailedMount" if message.ends_with("but is specified in volumeDevices") => {
                    finding.helped_by("name it in volumeMounts, or claim a volume with the volumeMode Block")
                }
                "FailedMount" => finding.helped_by("create what its volumes name, or see that their storage answers"),
                _ => finding,
            }
        }
        None => Finding::new(format!("It is just beginning on {node}.")),
    }
}

/// It is well, and its node waits for it to go.
pub fn held_on_node(pod: &Value, facts: &Facts) -> Option<Finding> {
    let name = str_at(pod, "/spec/nodeName");
    facts.node(name).filter(|node| node["spec"]["unschedulable"] == true)?;
    let budget = facts.budgets_of(pod).find(|budget| int_at(budget, "/status/disruptionsAllowed") <= 0)?;
    let (healthy, desired) = (int_at(budget, "/status/currentHealthy"), int_at(budget, "/status/desiredHealthy"));
    let (budget, pods) = (text::name(budget), counted(desired, "healthy pod"));
    let there = if healthy == 1 { "there is 1".to_owned() } else { format!("there are {healthy}") };
    Some(
        Finding::new(format!(
            "It cannot leave the cordoned node {name}: the PodDisruptionBudget {budget} wants {pods}, and {there}."
        ))
        .helped_by(format!("add replicas, or lower what {budget} asks for")),
    )
}

#[cfg(test)]
mod tests;
