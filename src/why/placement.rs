//! Explains why a pod is unscheduled. Turns the scheduler's message into a sentence, and keeps the original as
//! evidence.
//!
//! Pure. Unknown reasons are passed through unchanged.

use phalanx_api::priority::SYSTEM_CLASSES;
use serde_json::Value;

use crate::facts::{Facts, Finding, condition, stated, written};
use crate::pod::claims;
use crate::text::{self, because, int_at, list_at, listed, str_at};
use crate::{events, node, storage};

/// Separates the reasons from the advice in a message from the scheduler or a node.
pub const ADVICE: &str = " What would help: ";
/// In a scheduler message, introduces the only node that the pod can run on, and why it does not fit there.
pub const TIE: &str = " It is tied to ";
/// The scheduler's reason when a claim must be bound before the pod can be scheduled.
const UNBOUND: &str = "unbound immediate PersistentVolumeClaims";
/// The scheduler's reason when no existing volume suits a claim that waits for its first consumer.
const NO_VOLUME: &str = "node(s) didn't find available persistent volumes to bind";
/// The taint of nodes without a pod network. Their `NetworkUnavailable` condition has the cause.
const NO_NETWORK: &str = "node.kubernetes.io/network-unavailable";
/// The scheduler's reason for lost nodes.
const LOST: &str = "node(s) had untolerated taint {node.kubernetes.io/unreachable: }";
/// The scheduler's reason for nodes that are not ready, including lost ones.
const NOT_READY: &str = "node(s) were not ready";
/// The maximum number of budgets that a finding names.
const BUDGETS_MAX: usize = 3;
/// Each scheduler reason, with our phrase for one node and for several.
const REFUSALS: [(&str, &str, &str); 18] = [
    ("node(s) didn't have the runtime of the pod's RuntimeClass", "lacks the pod's runtime", "lack the pod's runtime"),
    (
        "node(s) didn't have the runtime of the pod's RuntimeClass (--allow-process-runtime)",
        "was not started with --allow-process-runtime",
        "were not started with --allow-process-runtime",
    ),
    (
        "node(s) didn't isolate the pod as its namespace's Pod Security level requires",
        "would run it without the isolation that its namespace enforces",
        "would run it without the isolation that its namespace enforces",
    ),
    ("Too many pods", "has reached its pod limit", "have reached their pod limit"),
    ("node(s) were unschedulable", "is cordoned", "are cordoned"),
    (NOT_READY, "is not ready", "are not ready"),
    (
        "node(s) didn't match Pod's node affinity/selector",
        "lacks the labels that the pod requires",
        "lack the labels that the pod requires",
    ),
    (
        "node(s) didn't match PersistentVolume's node affinity",
        "cannot access the pod's volume",
        "cannot access the pod's volume",
    ),
    (NO_VOLUME, "has no available volume for the pod's claims", "have no available volume for the pod's claims"),
    ("node(s) exceed max volume count", "has reached its volume limit", "have reached their volume limit"),
    ("cannot allocate all claims", "lacks free devices that the pod claims", "lack free devices that the pod claims"),
    (
        "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode",
        "would fit, but another pod is using a ReadWriteOncePod claim",
        "would fit, but another pod is using a ReadWriteOncePod claim",
    ),
    (
        "node(s) didn't have free ports for the requested pod ports",
        "has a conflicting host port in use",
        "have a conflicting host port in use",
    ),
    (
        "node(s) didn't match pod affinity rules",
        "has no pods that match the pod's affinity",
        "have no pods that match the pod's affinity",
    ),
    (
        "node(s) didn't match pod anti-affinity rules",
        "has a pod that matches the pod's anti-affinity",
        "have a pod that matches the pod's anti-affinity",
    ),
    (
        "node(s) didn't satisfy existing pods anti-affinity rules",
        "has a pod whose anti-affinity excludes this one",
        "have a pod whose anti-affinity excludes this one",
    ),
    (
        "node(s) didn't match pod topology spread constraints",
        "would violate the topology spread constraints",
        "would violate the topology spread constraints",
    ),
    (
        "node(s) didn't match pod topology spread constraints (missing required label)",
        "lacks the topology label of the spread constraints",
        "lack the topology label of the spread constraints",
    ),
];

/// Whether the pod is unscheduled because nodes have no pod network.
pub fn lacks_network(pod: &Value) -> bool {
    stated(pod, "PodScheduled").is_some_and(|condition| str_at(condition, "/message").contains(NO_NETWORK))
}

/// Whether the pod lacks capacity, and has a raised priority that lets it preempt only within budgets.
pub fn would_preempt(pod: &Value) -> bool {
    let priority = int_at(pod, "/spec/priority");
    priority > 0
        && SYSTEM_CLASSES.iter().all(|(_, critical, _)| priority < *critical)
        && pod["spec"]["preemptionPolicy"] != "Never"
        && str_at(pod, "/status/nominatedNodeName").is_empty()
        && stated(pod, "PodScheduled").is_some_and(|condition| str_at(condition, "/message").contains("Insufficient "))
}

/// The name of the only node that the pod can run on, if the scheduler could not place it there.
pub fn tied_to(pod: &Value) -> Option<&str> {
    let (_, tie) = str_at(stated(pod, "PodScheduled")?, "/message").split_once(TIE)?;
    tie.split([':', ',']).next()
}

/// The finding for an unscheduled pod.
pub fn finding(pod: &Value, facts: &Facts) -> Finding {
    let gates: Vec<&str> = list_at(pod, "/spec/schedulingGates").iter().map(|gate| str_at(gate, "/name")).collect();
    if !gates.is_empty() {
        return Finding::new(format!("It cannot be scheduled yet: it is gated by {}.", gates.join(", ")))
            .helped_by("the controller that set these scheduling gates must remove them");
    }
    let unscheduled = stated(pod, "PodScheduled").filter(|condition| condition["status"] == "False");
    let message = unscheduled.map(|condition| str_at(condition, "/message")).unwrap_or_default();
    let unbound = unbound(pod, facts);
    // A message about a missing or terminating claim stays until the pod is scheduled, so it may be stale.
    let is_past = |claim: &&Value| {
        !claim["metadata"]["deletionTimestamp"].is_string()
            && message.contains(&format!("persistentvolumeclaim {:?} ", text::name(claim)))
    };
    let message = if unbound.iter().any(is_past) { "" } else { message };
    // Without events, the claim's finding would be a guess.
    if message.is_empty()
        && let Some(finding) = without_volume(pod, facts).filter(|finding| !finding.evidence.is_empty())
    {
        return finding;
    }
    if let Some(finding) = without_claim(pod, message, facts) {
        return finding;
    }
    if message.is_empty()
        && let Some(claim) = unbound.first().map(|claim| text::name(claim))
    {
        // The scheduler has chosen a node and reports nothing until the volume exists.
        return Finding::new(format!("It will start when the volume for its claim {claim} has been provisioned."))
            .helped_by(format!("run `phalanx why pvc/{claim}`"));
    }
    if message.is_empty() {
        return match str_at(pod, "/spec/schedulerName") {
            "" | "default-scheduler" => Finding::new("The scheduler has not processed it yet."),
            other => Finding::new(format!("It is waiting for the scheduler {other}, which has not processed it."))
                .helped_by(format!(
                    "start {other}, add it to the ConfigMap kube-system/scheduler-profiles, or remove schedulerName"
                )),
        };
    }
    let (reasons, advice) = message.split_once(ADVICE).unwrap_or((message, ""));
    if reasons.contains(UNBOUND)
        && let Some(finding) = without_volume(pod, facts)
    {
        return finding.by(unscheduled.map(written));
    }
    if reasons.contains(NO_VOLUME)
        && let Some(finding) = unbound.iter().find_map(|claim| of_pod(claim, storage::unsuited(claim, facts)?))
    {
        return finding.by(unscheduled.map(written));
    }
    let plain = plain(reasons).unwrap_or_else(|| because("It fits on no node", reasons));
    let mut finding = Finding::new(plain).by(unscheduled.map(written));
    let nominated = str_at(pod, "/status/nominatedNodeName");
    if !nominated.is_empty() {
        finding.obstacle.push_str(&format!(" Pods are being preempted for it on {nominated}."));
    }
    let budgets = facts.others("PodDisruptionBudget").unwrap_or_default().iter();
    let spent: Vec<String> = budgets
        .filter(|budget| {
            int_at(budget, "/status/expectedPods") > 0 && int_at(budget, "/status/disruptionsAllowed") <= 0
        })
        .map(|budget| format!("{}/{}", text::namespace(budget), text::name(budget)))
        .take(BUDGETS_MAX)
        .collect();
    if !spent.is_empty() && would_preempt(pod) {
        let budgets = listed(&spent);
        finding.obstacle.push_str(&format!(
            " It may not preempt pods whose PodDisruptionBudget allows no evictions, such as {budgets}."
        ));
    }
    let idle = facts.nodes.iter().find_map(|node| Some((node, condition(node, "NetworkUnavailable")?)));
    if let Some((node, why)) = idle.filter(|_| reasons.contains(NO_NETWORK)) {
        let sentence = because(&format!(" {} reports", text::name(node)), str_at(why, "/message"));
        finding.obstacle.push_str(&sentence);
        finding.evidence.push(written(why));
    }
    match advice.trim_end_matches('.') {
        "" if reasons.contains("persistentvolumeclaim ") && reasons.contains(" not found") => {
            finding.helped_by("create that claim, or use an existing one")
        }
        "" => match lost(reasons) {
            Some(name) => finding.helped_by(node::return_of(name, facts.node(name))),
            None => finding,
        },
        advice => finding.helped_by(advice),
    }
}

/// The lost node that the pod is waiting for.
pub fn waits_for(pod: &Value) -> Option<&str> {
    lost(str_at(stated(pod, "PodScheduled")?, "/message"))
}

/// The only node that the pod can run on, if the sole problem is that this node is lost.
fn lost(reasons: &str) -> Option<&str> {
    let (_, tie) = reasons.split_once(TIE)?;
    let (name, refusals) = tie.trim_end_matches('.').split_once(": ")?;
    let is_lost = refusals.contains(LOST) && refusals.split("; ").all(|reason| [LOST, NOT_READY].contains(&reason));
    is_lost.then_some(name)
}

/// The claims of the pod that have no volume yet.
pub fn unbound<'a>(pod: &Value, facts: &'a Facts) -> Vec<&'a Value> {
    let known = facts.others("PersistentVolumeClaim").unwrap_or_default();
    let named = |name: String| {
        known.iter().find(|claim| text::name(claim) == name && text::namespace(claim) == text::namespace(pod))
    };
    claims(pod).filter_map(named).filter(|claim| str_at(claim, "/status/phase") == "Pending").collect()
}

/// Rewrites the claim's finding (`It has no volume yet: ...`) as a finding about the pod.
pub fn without_volume(pod: &Value, facts: &Facts) -> Option<Finding> {
    // A claim that waits for its first consumer does not block scheduling.
    let claim = unbound(pod, facts).into_iter().find(|claim| !storage::is_late(claim, facts))?;
    of_pod(claim, storage::claim(claim, facts)?)
}

/// Returns a finding if the scheduler waits for a claim that a controller has failed to create for the pod.
fn without_claim(pod: &Value, message: &str, facts: &Facts) -> Option<Finding> {
    let is_failure =
        |event: &&Value| matches!(str_at(event, "/reason"), "FailedBinding" | "FailedResourceClaimCreation");
    let event = facts.events_of(pod).filter(is_failure).last()?;
    let is_awaited = match str_at(event, "/reason") {
        "FailedBinding" => message.contains("persistentvolumeclaim") || message.contains("not created for pod"),
        _ => {
            let templated = |claim: &&Value| claim["resourceClaimTemplateName"].is_string();
            let wanted = list_at(pod, "/spec/resourceClaims").iter().filter(templated).count();
            list_at(pod, "/status/resourceClaimStatuses").len() < wanted
        }
    };
    let finding = Finding::new(because("Its claim cannot be created", str_at(event, "/message")));
    is_awaited.then(|| finding.by([events::describe(event, facts.now)]))
}

/// Makes the claim the subject of its finding.
fn of_pod(claim: &Value, mut finding: Finding) -> Option<Finding> {
    let sentence = finding.obstacle.strip_prefix("It ")?;
    finding.obstacle = format!("Its claim {} {sentence}", text::name(claim));
    Some(finding)
}

/// Rephrases a message such as `0/3 nodes are available: 2 Insufficient cpu, 1 Too many pods.` Returns `None` for other
/// formats.
fn plain(reasons: &str) -> Option<String> {
    // If the pod is tied to one node, the other nodes are irrelevant.
    if let Some((_, tie)) = reasons.split_once(TIE) {
        let Some((node, refusals)) = tie.trim_end_matches('.').split_once(": ") else {
            return Some(format!("It is tied to {tie}"));
        };
        let why: Vec<String> = refusals.split("; ").map(|reason| does(reason, true)).collect();
        return Some(format!("It is tied to {node}, which {}.", why.join(", and ")));
    }
    // Other schedulers append the result of preemption.
    let reasons = reasons.split(" preemption: ").next().unwrap_or(reasons).trim();
    let (nodes, refusals) = reasons.strip_prefix("0/")?.split_once(" nodes are available: ")?;
    let nodes: usize = nodes.parse().ok()?;
    let refusals = refusals.trim_end_matches('.');
    let Some(refusals) = counts(refusals) else {
        return Some(because("It cannot be scheduled yet", refusals));
    };
    if nodes == 1 {
        let why: Vec<String> = refusals.iter().map(|(_, reason)| does(reason, true)).collect();
        return Some(format!("The only node cannot run it: it {}.", why.join(", and it ")));
    }
    let why: Vec<String> = refusals.iter().map(|(count, why)| format!("{count} {}", does(why, *count == 1))).collect();
    Some(format!("None of the {nodes} nodes can run it: {}.", why.join(", ")))
}

/// Parses the reasons and their node counts. Returns `None` if there are no counts.
fn counts(text: &str) -> Option<Vec<(usize, String)>> {
    let mut all: Vec<(usize, String)> = Vec::new();
    for piece in text.split(", ") {
        let counted = piece.split_once(' ').and_then(|(count, reason)| Some((count.parse::<usize>().ok()?, reason)));
        if let Some((count, reason)) = counted {
            all.push((count, reason.to_owned()));
        } else {
            // A reason may itself contain a comma.
            let (_, reason) = all.last_mut()?;
            reason.push_str(", ");
            reason.push_str(piece);
        }
    }
    Some(all)
}

/// Our phrase for a scheduler reason, in the singular or the plural.
fn does(reason: &str, is_one: bool) -> String {
    if let Some(resource) = reason.strip_prefix("Insufficient ") {
        return format!("{} free {resource}", if is_one { "lacks" } else { "lack" });
    }
    let taint = reason.strip_prefix("node(s) had untolerated taint {").and_then(|taint| taint.strip_suffix('}'));
    if let Some(taint) = taint {
        let (key, value) = taint.split_once(':').map_or((taint, ""), |(key, value)| (key, value.trim()));
        if key == "node.kubernetes.io/unreachable" {
            return if is_one { "is lost" } else { "are lost" }.to_owned();
        }
        let between = if value.is_empty() { "" } else { "=" };
        let has = if is_one { "has" } else { "have" };
        if key == NO_NETWORK {
            return format!("{has} no pod network");
        }
        return format!("{has} the taint {key}{between}{value}, which the pod does not tolerate");
    }
    match REFUSALS.iter().find(|(known, _, _)| *known == reason) {
        Some((_, one, many)) => (*if is_one { one } else { many }).to_owned(),
        None => match reason.strip_prefix("node(s) ") {
            Some(did) => did.to_owned(),
            None => format!("{} it ({reason})", if is_one { "rejects" } else { "reject" }),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_rejections_are_summarized_in_one_sentence() {
        for (reasons, expected) in [
            (
                "0/3 nodes are available: 1 node(s) had untolerated taint {dedicated: db}, 2 Insufficient memory.",
                "None of the 3 nodes can run it: 1 has the taint dedicated=db, which the pod does not tolerate, 2 lack free memory.",
            ),
            (
                "0/1 nodes are available: 1 Insufficient cpu, 1 Too many pods.",
                "The only node cannot run it: it lacks free cpu, and it has reached its pod limit.",
            ),
            (
                "0/2 nodes are available: 1 node(s) had untolerated taint {node.kubernetes.io/unreachable: }, 1 odd, very odd. \
                 preemption: 0/2 nodes are available: 2 No preemption victims found.",
                "None of the 2 nodes can run it: 1 is lost, 1 rejects it (odd, very odd).",
            ),
            (
                "0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector. \
                 It is tied to n9, which is not in the cluster.",
                "It is tied to n9, which is not in the cluster.",
            ),
            (
                "0/2 nodes are available: persistentvolumeclaim \"data\" not found.",
                "It cannot be scheduled yet: persistentvolumeclaim \"data\" not found.",
            ),
        ] {
            assert_eq!(plain(reasons).as_deref(), Some(expected));
        }
        assert_eq!(plain("no nodes available to schedule pods"), None);
    }

    #[test]
    fn every_scheduler_reason_has_singular_and_plural_text() {
        for (reason, one, many) in REFUSALS {
            assert_eq!((does(reason, true), does(reason, false)), (one.to_owned(), many.to_owned()));
        }
    }
}
