//! Explains why a pod is unscheduled. Turns the scheduler's message into a sentence, and keeps the original as
//! evidence.
//!
//! Pure. Unknown reasons are passed through unchanged.

use phalanx_api::meta::OUT_OF_SERVICE;
use phalanx_api::priority::SYSTEM_CLASSES;
use phalanx_pods::needs::NO_CONTAINERS_REFUSAL;
use phalanx_pods::unschedulable::{ADVICE, AVAILABLE, ClaimWait, Reason, TIE, insufficient_resource};
use serde_json::Value;

use crate::facts::{Facts, Finding, condition, flag, stated, written};
use crate::pod::claims;
use crate::text::{self, because, int_at, list_at, listed, str_at};
use crate::{events, node, storage};

/// The taint of nodes without a pod network. Their `NetworkUnavailable` condition has the cause.
const NO_NETWORK: &str = "node.kubernetes.io/network-unavailable";
/// The taint of lost nodes.
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// The scheduler's reason for lost nodes.
const LOST: Reason<'static> = Reason::Taint { key: UNREACHABLE, value: "" };
/// The maximum number of budgets that a finding names.
const BUDGETS_MAX: usize = 3;

/// Whether the pod is unscheduled for a reason whose details or remedy only the nodes have.
pub fn needs_nodes(pod: &Value) -> bool {
    let message = stated(pod, "PodScheduled").map_or("", |condition| str_at(condition, "/message"));
    message.contains(NO_NETWORK) || message.contains(NO_CONTAINERS_REFUSAL) || Reason::Cordoned.is_in(message)
}

/// Whether the pod lacks capacity, and has a raised priority that lets it preempt only within budgets.
pub fn would_preempt(pod: &Value) -> bool {
    let priority = int_at(pod, "/spec/priority");
    priority > 0
        && SYSTEM_CLASSES.iter().all(|(_, critical, _)| priority < *critical)
        && pod["spec"]["preemptionPolicy"] != "Never"
        && str_at(pod, "/status/nominatedNodeName").is_empty()
        && stated(pod, "PodScheduled")
            .and_then(|condition| insufficient_resource(str_at(condition, "/message")))
            .is_some()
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
    let wait = ClaimWait::find(message);
    // A message about a missing or terminating claim stays until the pod is scheduled, so it may be stale.
    let is_past = |claim: &&Value| {
        let Some(ClaimWait::NotFound(name) | ClaimWait::Terminating(name)) = wait else { return false };
        name == text::name(claim) && !claim["metadata"]["deletionTimestamp"].is_string()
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
            .helped_by(format!("run `phalanx why pvc/{claim}{}`", flag(pod)));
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
    if wait == Some(ClaimWait::Unbound)
        && let Some(finding) = without_volume(pod, facts)
    {
        return finding.by(unscheduled.map(written));
    }
    if Reason::NoVolume.is_in(reasons)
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
    if reasons.contains(NO_CONTAINERS_REFUSAL) {
        let explained = |node: &Value| Some(format!("node {}: {}", text::name(node), node::isolation(node)?.obstacle));
        finding.evidence.extend(facts.nodes.iter().find_map(explained));
    }
    match advice.trim_end_matches('.') {
        "" if matches!(wait, Some(ClaimWait::NotFound(_))) => {
            finding.helped_by("create that claim, or use an existing one")
        }
        "" => match lost(reasons) {
            Some(name) => finding.helped_by(node::return_of(name, facts.node(name))),
            None => finding,
        },
        advice => {
            let choices = advice.split(", or ").map(|choice| uncordon(choice, facts).unwrap_or_else(|| choice.into()));
            finding.helped_by(Vec::from_iter(choices).join(", or "))
        }
    }
}

/// Turns the scheduler's advice to uncordon a node into a command, if it is certain which node would do.
fn uncordon(advice: &str, facts: &Facts) -> Option<String> {
    let wanted = advice.strip_prefix("uncordon ")?;
    let cordoned = facts.nodes.iter().filter(|node| node["spec"]["unschedulable"] == true);
    let cordoned: Vec<&str> = cordoned.map(text::name).collect();

    let is_any = wanted == format!("one of {} nodes", cordoned.len());
    cordoned.iter().find(|name| is_any || **name == wanted).map(|name| format!("`phalanx uncordon {name}`"))
}

/// The lost node that the pod is waiting for.
pub fn waits_for(pod: &Value) -> Option<&str> {
    lost(str_at(stated(pod, "PodScheduled")?, "/message"))
}

/// The only node that the pod can run on, if the sole problem is that this node is lost.
fn lost(reasons: &str) -> Option<&str> {
    let (_, tie) = reasons.split_once(TIE)?;
    let (name, refusals) = tie.trim_end_matches('.').split_once(": ")?;
    let reasons: Vec<_> = refusals.split("; ").map(Reason::parse).collect();
    let is_proof = |reason: &Option<Reason<'_>>| matches!(reason, Some(Reason::Taint { key: OUT_OF_SERVICE, .. }));

    // A node that is back can still have the proof of its death.
    let is_dead = reasons.iter().any(is_proof) && reasons.contains(&Some(Reason::NotReady));
    let is_silence = |reason: &Option<Reason<'_>>| matches!(reason, Some(LOST | Reason::NotReady)) || is_proof(reason);
    ((LOST.is_in(refusals) || is_dead) && reasons.iter().all(is_silence)).then_some(name)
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
        // kube-scheduler has further messages about a claim.
        "FailedBinding" => {
            message.contains("persistentvolumeclaim")
                || matches!(ClaimWait::find(message), Some(ClaimWait::NotOwned { .. }))
        }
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
    let (nodes, refusals) = reasons.strip_prefix("0/")?.split_once(AVAILABLE)?;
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
fn does(text: &str, is_one: bool) -> String {
    let Some(reason) = Reason::parse(text) else {
        return match text.strip_prefix("node(s) ") {
            Some(did) => did.to_owned(),
            None => format!("{} it ({text})", if is_one { "rejects" } else { "reject" }),
        };
    };

    let [is, was, has, lacks, its] =
        if is_one { ["is", "was", "has", "lacks", "its"] } else { ["are", "were", "have", "lack", "their"] };
    match reason {
        Reason::Insufficient(resource) => format!("{lacks} free {resource}"),
        Reason::Taint { key: UNREACHABLE, .. } => format!("{is} lost"),
        Reason::Taint { key: NO_NETWORK, .. } => format!("{has} no pod network"),
        Reason::Taint { key, value } => {
            let between = if value.is_empty() { "" } else { "=" };
            format!("{has} the taint {key}{between}{value}, which the pod does not tolerate")
        }
        Reason::NoRuntime => format!("{lacks} the pod's runtime"),
        Reason::NoProcessRuntime => format!("{was} not started with --allow-process-runtime"),
        Reason::NotIsolated => "would run it without the isolation that its namespace enforces".to_owned(),
        Reason::TooManyPods => format!("{has} reached {its} pod limit"),
        Reason::Cordoned => format!("{is} cordoned"),
        Reason::NotReady => format!("{is} not ready"),
        Reason::NodeAffinity => format!("{lacks} the labels that the pod requires"),
        Reason::VolumeAffinity => "cannot access the pod's volume".to_owned(),
        Reason::NoVolume => format!("{has} no available volume for the pod's claims"),
        Reason::VolumeLimit => format!("{has} reached {its} volume limit"),
        Reason::NoDevices => format!("{lacks} free devices that the pod claims"),
        Reason::ClaimInUse => "would fit, but another pod is using a ReadWriteOncePod claim".to_owned(),
        Reason::HostPorts => format!("{has} a conflicting host port in use"),
        Reason::PodAffinity => format!("{has} no pods that match the pod's affinity"),
        Reason::PodAntiAffinity => format!("{has} a pod that matches the pod's anti-affinity"),
        Reason::ExistingAntiAffinity => format!("{has} a pod whose anti-affinity excludes this one"),
        Reason::Skew => "would violate the topology spread constraints".to_owned(),
        Reason::NoTopologyLabel => format!("{lacks} the topology label of the spread constraints"),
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
    fn scheduler_reasons_have_singular_and_plural_text() {
        for (reason, one, many) in [
            (Reason::Cordoned, "is cordoned", "are cordoned"),
            (Reason::NoRuntime, "lacks the pod's runtime", "lack the pod's runtime"),
            (Reason::HostPorts, "has a conflicting host port in use", "have a conflicting host port in use"),
            (Reason::TooManyPods, "has reached its pod limit", "have reached their pod limit"),
            (Reason::VolumeAffinity, "cannot access the pod's volume", "cannot access the pod's volume"),
            (LOST, "is lost", "are lost"),
        ] {
            assert_eq!(does(&reason.text(), true), one);
            assert_eq!(does(&reason.text(), false), many);
        }
    }
}
