//! Explains the problems of one pod.
//!
//! Pure. Reads the same status reasons and events that Kubernetes' scheduler and kubelet write.

use std::collections::HashMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use phalanx_api::cause::Cause;
use phalanx_api::failover::{Fencing, fencing, is_stateful};
use phalanx_api::kinds::pod_has_ended;
use phalanx_api::quantity::human_duration;
use phalanx_api::{meta, typed_of};
use phalanx_pods::class::{Class, Reason};
use phalanx_pods::failover::unreachable_toleration;
use phalanx_pods::requests::Constraints;
use phalanx_pods::tasks;
use phalanx_pods::ties::{LocalData, Tie};
use phalanx_pods::unschedulable::ADVICE;
use serde_json::Value;

use crate::facts::{Facts, Finding, Role, condition, flag, is_ready, is_responsive, stated, written};
use crate::text::{self, because, counted, list_at, str_at};
use crate::{
    advice, completion, conditions, container, deadlock, ending, events, image, limits, network, node, placement,
    replication, storage, volume_data,
};

/// Whether the pod is healthy: running and ready, or finished with success, and not being deleted.
pub fn is_well(pod: &Value) -> bool {
    match str_at(pod, "/status/phase") {
        _ if pod["metadata"]["deletionTimestamp"].is_string() => false,
        "Succeeded" => true,
        "Pending" | "Running" if completion::is_idle(pod) => true,
        "Running" => is_responsive(pod),
        _ => false,
    }
}

/// Filters out failed pods that their ReplicaSet has since replaced with a healthy one. A Job's failed pods are kept,
/// because the Job counts them.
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

/// The UID of the ReplicaSet or ReplicationController that controls the pod.
pub(crate) fn replica_set(pod: &Value) -> Option<&str> {
    let maker = meta::controller(pod)?;
    matches!(str_at(maker, "/kind"), "ReplicaSet" | "ReplicationController").then(|| str_at(maker, "/uid"))
}

/// The workload that controls a pod, such as `deployment/web`. `None` for other objects.
pub fn owner(pod: &Value) -> Option<String> {
    let owner = meta::controller(pod).filter(|owner| pod["kind"] == "Pod" && owner["kind"] != "Node")?;
    let name = str_at(owner, "/name");
    let deployment =
        meta::label(pod, deadlock::TEMPLATE_HASH).and_then(|hash| name.strip_suffix(hash)?.strip_suffix('-'));

    Some(match deployment {
        Some(name) => format!("deployment/{name}"),
        None => format!("{}/{name}", str_at(owner, "/kind").to_lowercase()),
    })
}

/// Whether the pod is terminating and still within its grace period.
pub fn is_ending(pod: &Value, now: Timestamp) -> bool {
    text::parse_time(&pod["metadata"]["deletionTimestamp"]).is_some_and(|until| now.as_second() <= until.as_second())
}

/// Whether the pod is in a terminal phase.
pub fn is_over(pod: &Value) -> bool {
    pod_has_ended(str_at(pod, "/status/phase"))
}

/// Whether the pod uses the claim and is not in a terminal phase.
pub fn uses(pod: &Value, claim: &str) -> bool {
    claims(pod).any(|name| name == claim) && !is_over(pod)
}

/// The names of the pod's claims, including those of its ephemeral volumes.
pub fn claims(pod: &Value) -> impl Iterator<Item = String> {
    list_at(pod, "/spec/volumes").iter().filter_map(move |volume| claim_of(pod, volume))
}

/// The name of the claim behind one of the pod's volumes.
pub fn claim_of(pod: &Value, volume: &Value) -> Option<String> {
    match volume["ephemeral"].is_object() {
        true => Some(format!("{}-{}", text::name(pod), str_at(volume, "/name"))),
        false => volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned),
    }
}

/// The summary for a pod without findings. `nothing` is the opening phrase, which depends on whether everything could
/// be read.
pub fn well(facts: &Facts, nothing: &str) -> String {
    let pod = &facts.object;
    if is_over(pod) {
        return "It has completed.".to_owned();
    }

    // The event outlasts the shortage, so it does not make a ready pod unhealthy.
    let limit = container::thread_limit(pod, facts).map_or_else(String::new, |limit| format!(" {}", limit.says()));
    match container::restarted(pod, facts) {
        None if limit.is_empty() => format!("{nothing}; it is running."),
        None => format!("It is running.{limit}"),
        Some((times, why)) => {
            let times = counted(times, "restart");
            format!("It is running after {times}. {}{limit}", why.says())
        }
    }
}

/// The pod's findings, most severe first.
pub fn findings(pod: &Value, facts: &Facts) -> Vec<Finding> {
    if pod["metadata"]["deletionTimestamp"].is_string() {
        return vec![leaves(pod, facts)];
    }
    match str_at(pod, "/status/phase") {
        "Succeeded" => return Vec::new(),
        "Failed" => return failed(pod, facts),
        _ => {}
    }
    if str_at(pod, "/status/phase") == "Pending"
        && let Some(finding) = volume_data::of_pod(pod, facts).or_else(|| replication::of_pending(pod, facts))
    {
        return vec![finding];
    }
    if str_at(pod, "/spec/nodeName").is_empty() {
        return vec![unscheduled(pod, facts)];
    }
    let mut found = Vec::new();
    found.extend(lost_node(pod, facts));
    if found.is_empty() && str_at(pod, "/status/phase") == "Pending" {
        let unbound = placement::unbound(pod, facts);
        let bypassed = unbound.into_iter().find_map(|claim| storage::bypassed(claim, pod, facts));
        if let Some(finding) = bypassed.or_else(|| placement::without_volume(pod, facts)) {
            return vec![finding];
        }
    }
    let mut containers = container::findings(pod, facts);
    if found.is_empty()
        && let Some(outdated) = deadlock::outdated(pod, facts)
    {
        found.push(outdated);
        // Their advice is about a template that has already been changed.
        for finding in &mut containers {
            finding.help = None;
        }
    }
    found.extend(containers);
    found.extend(resize(pod));
    if found.is_empty() && !is_well(pod) {
        found.push(outlived(pod).unwrap_or_else(|| begins(pod, facts)));
    }
    found.extend(limits::held_on_node(pod, facts));
    found.extend(network::of_pod(pod, facts));
    found
}

fn unscheduled(pod: &Value, facts: &Facts) -> Finding {
    let finding = deadlock::surge(pod, facts).unwrap_or_else(|| placement::finding(pod, facts));
    if let Some(told) = replication::on_silent_node(pod, &finding.obstacle, facts) {
        return told.by(finding.evidence);
    }

    let Some(Some(tie @ Tie::Volume(_))) = facts.ties.get(text::name(pod)) else { return finding };
    let told = tied(pod, &finding.obstacle, tie, facts).by(finding.evidence);

    // A node of a local cluster can always be started again, which loses no data.
    let is_local = placement::waits_for(pod).and_then(|name| facts.node(name)).is_some_and(node::is_local);
    if is_local { Finding { help: finding.help, ..told } } else { told }
}

/// The errors in the conditions of a pod that is otherwise healthy.
pub fn reported(pod: &Value) -> Vec<Finding> {
    resize(pod).filter(|_| !is_over(pod)).map_or_else(|| conditions::findings(pod), |finding| vec![finding])
}

/// The finding for a terminating pod.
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
        let why = because("It has terminated and is waiting for volume drivers", str_at(event, "/message"));
        return Finding::new(why).by([events::describe(event, facts.now)]);
    }
    let node = str_at(pod, "/spec/nodeName");
    let late_s = text::parse_time(&pod["metadata"]["deletionTimestamp"])
        .map_or(0, |until| facts.now.as_second() - until.as_second());
    if late_s <= 0 {
        let left = human_duration(-late_s);
        return Finding::new(format!("It is terminating, with {left} of its grace period left."))
            .with_role(Role::Normal);
    }
    let late = human_duration(late_s);
    if facts.node(node).is_none_or(is_responsive) {
        return Finding::new(format!("It should have terminated {late} ago, but {node} has not confirmed it."))
            .helped_by(format!("run `phalanx describe node {node}`"));
    }

    let silent = format!("It should have terminated {late} ago, but its node {node} is not responding.");
    if let Some(finding) = replication::on_silent_node(pod, &silent, facts) {
        return finding;
    }

    match facts.ties.get(text::name(pod)) {
        // Nothing needs to replace a pod without a controller, or that of a DaemonSet.
        Some(Some(tie)) if *tie != Tie::NoController && !is_of_node(pod) => tied(pod, &silent, tie, facts),
        _ => Finding::new(silent).helped_by(format!(
            "{}; or {}",
            node::return_of(node, facts.node(node)),
            node::proof_of_death(node)
        )),
    }
}

fn failed(pod: &Value, facts: &Facts) -> Vec<Finding> {
    let (reason, message) = (str_at(pod, "/status/reason"), str_at(pod, "/status/message"));
    if !reason.is_empty() || !message.is_empty() {
        let why = if message.is_empty() { reason } else { message };
        let finding = Finding::new(because("It has failed permanently", why));
        return vec![match reason {
            "Evicted" => finding.maybe_helped_by(advice::for_message(message)),
            "DeadlineExceeded" => finding.helped_by("raise its activeDeadlineSeconds"),
            _ => finding,
        }];
    }
    let mut found = container::findings(pod, facts);
    if found.is_empty() {
        found.push(Finding::new("It has failed permanently."));
    }
    found
}

/// Whether the pod must never run twice. Mirrors `phalanx_pods::must_run_once`.
fn must_run_once(pod: &Value) -> bool {
    is_stateful(pod) || fencing(pod) != Fencing::Off
}

fn lost_node(pod: &Value, facts: &Facts) -> Option<Finding> {
    let name = str_at(pod, "/spec/nodeName");
    if facts.knows_nodes && facts.node(name).is_none() {
        if must_run_once(pod) {
            let stays =
                format!("There is no node {name}. The pod is kept because the machine may still be running it.");
            let delete = format!(
                "`phalanx delete pod {}{} --force`, once you are sure that it has stopped",
                text::name(pod),
                flag(pod)
            );
            return Some(Finding::new(stays).helped_by(delete));
        }
        let finding = Finding::new(format!("There is no node {name}: the pod will be deleted soon."));
        // A controller recreates its pods, so only a bare pod needs advice.
        return Some(match meta::controller(pod) {
            None => finding.helped_by("create it again with another nodeName, or without one"),
            Some(_) => finding,
        });
    }
    // An account that may not read nodes still sees the pod's own condition.
    if let Some(suspect) = condition(pod, meta::SUSPECT).filter(|_| !facts.knows_nodes && facts.node(name).is_none()) {
        return Some(on_silent_node(pod, &format!("Its node {name} is not responding."), facts).by([written(suspect)]));
    }
    let node = facts.node(name).filter(|node| !is_responsive(node))?;
    if is_ready(node) {
        let finding = on_silent_node(pod, &format!("Its node {name} is not responding."), facts);
        return Some(finding.by(stated(pod, meta::SUSPECT).or(stated(node, meta::SUSPECT)).map(written)));
    }
    let ready = stated(node, "Ready");
    let why = ready.map_or("", |condition| str_at(condition, "/message"));
    let not_ready = because(&format!("Its node {name} is not ready"), why);
    let finding = match ready.is_some_and(|ready| ready["status"] == "Unknown") {
        true => on_silent_node(pod, &not_ready, facts),
        false => Finding::new(not_ready),
    };
    Some(finding.by(ready.map(written)))
}

fn is_task(pod: &Value, node: Option<&Value>) -> bool {
    let node = node.and_then(|node| typed_of(node).ok()).unwrap_or_default();
    typed_of(pod).is_ok_and(|pod| tasks::is_task(&pod, &node))
}

/// Explains what happens to a pod on an unreachable node, and how to move it sooner.
fn on_silent_node(pod: &Value, silent: &str, facts: &Facts) -> Finding {
    let node = str_at(pod, "/spec/nodeName");
    if is_of_node(pod) {
        return Finding::new(silent).helped_by(node::return_of(node, facts.node(node)));
    }
    if let Some(finding) = replication::on_silent_node(pod, silent, facts) {
        return finding;
    }

    let unchecked = match (facts.ties.get(text::name(pod)), claims(pod).next()) {
        (Some(Some(tie)), _) => return tied(pod, silent, tie, facts),
        (None, Some(claim)) => format!(" Whether another node can use its claim {claim} was not checked."),
        _ => String::new(),
    };
    let stays = |what: &str| Finding::new(format!("{silent} {what}{unchecked}"));

    let toleration = unreachable_toleration(&typed_of(pod).unwrap_or_default());
    if toleration == Some(None) {
        return stays("It tolerates an unreachable node, so it is kept until its node returns.")
            .helped_by(release(pod));
    }

    let reason = replica_set(pod).and_then(|set| *facts.classes.get(set)?);
    let opt_in = format!("If two copies may run at once, annotate its workload with {}=true", meta::EXTRA_REPLICA);
    match (reason.map(|reason| (reason.class(), reason)), meta::annotation(pod, meta::DISPLACED)) {
        (Some((Class::Single, _)), Some(_)) => {
            let when = facts.waits.takeover(pod);
            return stays(&format!("It has not answered either, so it is replaced for good {when}."));
        }
        (_, Some(_)) => {
            return stays("It may still be running there, so it is kept and an extra replica runs in its place.");
        }
        (Some((Class::Single, reason)), None) => {
            let when = facts.waits.replacement(pod);
            let witness = if is_task(pod, facts.node(node)) { "its node's process" } else { "it or its machine" };
            return stays(&format!(
                "Because {reason}, it is kept while {witness} answers, or half of all machines are silent. \
                 Otherwise it is replaced, {when}."
            ))
            .helped_by(format!("{}. {opt_in}", node::proof_of_death(node)));
        }
        (Some((Class::Interchangeable, reason)), None) => {
            return stays(&format!("An extra replica is about to start, because {reason}."));
        }
        (Some((Class::Stationary, _)) | None, None) => {}
    }

    match fencing(pod) {
        Fencing::Off if is_stateful(pod) => stays("It may still be running there, so it is not started elsewhere.")
            .helped_by(format!(
                "{}. With the annotation {}: \"10s\" in its template, future pods fail over automatically",
                node::proof_of_death(node),
                meta::EXCLUSIVE
            )),
        Fencing::Off => {
            let mut help = node::proof_of_death(node);
            match reason {
                Some(Reason::WritableVolume | Reason::NoSurge | Reason::OptedOut) => help += &format!(". {opt_in}"),
                None if replica_set(pod).is_some() => {
                    help +=
                        &format!(". {opt_in}; that has no effect with the Recreate strategy or a ReadWriteOnce claim");
                }
                _ => {}
            }

            let also = reason.map(|reason| format!(" and {reason}")).unwrap_or_default();
            let until = facts.waits.eviction(pod, facts.node(node));
            stays(&format!("It may still be running there{also}, so it is kept {until}.")).helped_by(help)
        }
        _ => stays("It is fenced: it will be replaced when its lease and tolerations expire.")
            .maybe_helped_by(toleration.map(|_| release(pod))),
    }
}

/// Advice to have a pod on an unreachable node replaced now.
fn release(pod: &Value) -> String {
    let proof = node::proof_of_death(str_at(pod, "/spec/nodeName"));
    let typed: Pod = typed_of(pod).unwrap_or_default();
    let ignores_proof = unreachable_toleration(&typed) == Some(None)
        && typed.spec.is_some_and(|spec| Constraints::of(&spec).tolerates(meta::OUT_OF_SERVICE, "", "NoExecute"));

    if ignores_proof && !meta::is_terminating(pod) {
        format!("{proof}, and then `phalanx delete pod {}{}`", text::name(pod), flag(pod))
    } else {
        proof
    }
}

/// Whether the pod exists only for its node.
fn is_of_node(pod: &Value) -> bool {
    meta::controller(pod).is_some_and(|owner| matches!(str_at(owner, "/kind"), "DaemonSet" | "Node"))
}

/// Explains a pod on an unreachable node for which proof of death alone would not help.
fn tied(pod: &Value, silent: &str, tie: &Tie, facts: &Facts) -> Finding {
    let node = placement::waits_for(pod).unwrap_or_else(|| str_at(pod, "/spec/nodeName"));
    let back = node::restart_of(node, facts.node(node));
    // Such a pod is replaced only when it is known to have stopped.
    let then = if must_run_once(pod) { format!(", and {}", release(pod)) } else { String::new() };

    let help = match tie {
        Tie::Volume(LocalData { claim, has_backup, restore_to: Some(target), lacks_room, .. }) => {
            let restore = format!("phalanx volume restore {claim}{} --node {target}", flag(pod));
            let restore = match has_backup {
                true => format!("`{restore}`, which loses the changes since the backup"),
                false => format!("`{restore} --empty`, which starts without the data"),
            };
            // A node that is only suspect is not removed without --force.
            let force = if facts.node(node).is_some_and(is_ready) { " --force" } else { "" };
            let room = if *lacks_room { format!("make room for the pod on {target}, ") } else { String::new() };
            format!("{back}. If it will not return, {room}run `phalanx node remove {node}{force}`, and then {restore}")
        }
        Tie::Volume(LocalData { claim, .. }) => format!("{back}. No other node has the data of the claim {claim}"),
        Tie::NoController => format!("{back}, or run the pod as a Deployment"),
        Tie::HostPath { is_pinned: true, .. } => back,
        Tie::HostPath { .. } => {
            format!("{back}. If the pod can do without these files, {}", release(pod))
        }
        Tie::NodeName => format!("{back}; or remove nodeName from its template{then}"),
        Tie::Placement if must_run_once(pod) => {
            format!("{back}; or provide another node that admits it, and ask again")
        }
        Tie::Placement => format!("{back}; or provide another node that admits it, or relax its constraints"),
        Tie::NoRoom => format!("{back}; or make room on another node or add one, and ask again"),
    };
    Finding::new(format!("{silent} It cannot move to another node: {tie}.")).helped_by(help)
}

/// Returns a finding if an in-place resize has failed or is pending.
fn resize(pod: &Value) -> Option<Finding> {
    if let Some(failed) = condition(pod, "PodResizeInProgress").filter(|progress| progress["reason"] == "Error") {
        let finding = Finding::new(because("Its resize has failed and is being retried", str_at(failed, "/message")));
        return Some(
            finding.helped_by("revert the resize, or recreate the pod with the new resources").by([written(failed)]),
        );
    }
    let pending = condition(pod, "PodResizePending")?;
    let why = because("Its resize is pending", str_at(pending, "/message"));
    let finding = Finding::new(why).by([written(pending)]);
    Some(match str_at(pending, "/reason") {
        "Infeasible" => finding.helped_by("request less, or recreate the pod so that it can move to another node"),
        _ => finding.helped_by("free that resource on its node"),
    })
}

/// The finding for a scheduled pod whose containers report no problem. The cause is a volume, the network or a
/// readiness gate.
fn begins(pod: &Value, facts: &Facts) -> Finding {
    let gates = list_at(pod, "/spec/readinessGates").iter().map(|gate| str_at(gate, "/conditionType"));
    let missing: Vec<&str> = gates.filter(|kind| condition(pod, kind).is_none()).collect();
    if condition(pod, "ContainersReady").is_some() && !missing.is_empty() {
        return Finding::new(format!(
            "Its containers are ready, but it is waiting for the condition {}.",
            missing.join(", ")
        ))
        .helped_by("check that the controllers for its readiness gates are running");
    }
    let node = str_at(pod, "/spec/nodeName");
    // Scheduling failures no longer apply, and an image may not need the pull secret.
    let harmless = ["FailedScheduling", image::UNUSABLE_SECRET];
    let counts = |event: &&Value| event["type"] == "Warning" && !harmless.contains(&str_at(event, "/reason"));
    // Volumes and the network come before the image, so their failures are over.
    if facts.events_of(pod).last().is_some_and(|event| event["reason"] == "Pulling") {
        return Finding::new(format!("It is pulling an image on {node}."));
    }
    let Some(event) = facts.events_of(pod).filter(counts).last() else {
        return Finding::new(format!("It is starting on {node}."));
    };

    let (message, cause) = Cause::split(str_at(event, "/message"));
    let (why, help) = match message.split_once(ADVICE) {
        // The node has written its own advice. Drop the kubelet-style prefix.
        Some((why, help)) => (why.split_once(" : ").map_or(why, |(_, own)| own), Some(help)),
        None => (message, cause.map(advice::of)),
    };
    Finding::new(because(&format!("It cannot start on {node}"), why))
        .maybe_helped_by(help.map(|help| storage::in_namespace(help, pod)))
        .by([events::describe(event, facts.now)])
}

/// Returns a finding if the pod would have completed, but for containers that still run.
fn outlived(pod: &Value) -> Option<Finding> {
    let in_state = |state: &str| -> Vec<&str> {
        let all = list_at(pod, "/status/containerStatuses").iter();
        all.filter(|status| status["state"][state].is_object()).map(|status| str_at(status, "/name")).collect()
    };
    let (done, running) = (in_state("terminated"), in_state("running"));
    if done.is_empty() || running.is_empty() || !matches!(str_at(pod, "/spec/restartPolicy"), "Never" | "OnFailure") {
        return None;
    }
    let (done, running) = (text::listed(&done), text::listed(&running));
    let obstacle = format!("It completes only when all containers have exited. Exited: {done}. Running: {running}.");
    Some(Finding::new(obstacle).helped_by("move sidecars to initContainers, with restartPolicy: Always"))
}

#[cfg(test)]
mod tests;
