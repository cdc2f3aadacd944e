//! Explains rollouts that cannot finish, because the controller and a pod wait for each other.
//!
//! Pure. As in Kubernetes, the controllers keep a running pod in these cases, so the user must decide.

use phalanx_api::{LabelSelector, meta};
use phalanx_pods::unschedulable::{AWAY_FROM_PEERS, Reason, TIE, insufficient_resource};
use serde_json::Value;

use crate::facts::{Facts, Finding, flag, named, stated, written};
use crate::text::{self, int_at, list_at, str_at};
use crate::{placement, pod, workload};

/// The keys in [`Facts::others`] of a pod's workload, and of that workload's pods.
pub const WORKLOAD: &str = "Workload";
pub const SIBLINGS: &str = "Pod";
/// The labels with a pod's revision: a Deployment's, and that of the other workloads.
pub const TEMPLATE_HASH: &str = "pod-template-hash";
const REVISION_HASH: &str = "controller-revision-hash";
const ANTI_AFFINITY: &str = "/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution";

/// The workload that is being explained, or that owns the pod that is being explained, with its pods.
fn workload_of(facts: &Facts) -> (&Value, &[Value]) {
    match facts.others(WORKLOAD).and_then(<[Value]>::first) {
        Some(set) => (set, facts.others(SIBLINGS).unwrap_or_default()),
        None => (&facts.object, facts.pods.as_slice()),
    }
}

fn revision(pod: &Value) -> Option<&str> {
    meta::label(pod, TEMPLATE_HASH).or_else(|| meta::label(pod, REVISION_HASH))
}

/// Returns a finding if a StatefulSet waits for this pod to become ready before it replaces the pod's old template.
pub fn outdated(pod: &Value, facts: &Facts) -> Option<Finding> {
    let (set, pods) = workload_of(facts);
    let (spec, update) = (&set["spec"], set["status"]["updateRevision"].as_str()?);
    let is_ordered = spec["podManagementPolicy"] != "Parallel" && spec["updateStrategy"]["type"] != "OnDelete";
    let first = int_at(spec, "/ordinals/start") + int_at(spec, "/updateStrategy/rollingUpdate/partition");
    let is_due = meta::label(pod, REVISION_HASH)? != update && workload::ordinal(pod)? >= first;
    let is_unready = str_at(pod, "/status/phase") == "Running" && !pod::is_well(pod);
    // If the current template fails too, deleting this pod would not help.
    let fails_too = pods.iter().any(|other| meta::label(other, REVISION_HASH) == Some(update) && !pod::is_well(other));
    if set["kind"] != "StatefulSet" || !is_ordered || !is_due || !is_unready || fails_too {
        return None;
    }
    let obstacle = format!(
        "It has an outdated template and is not ready, and {} replaces a running pod only when it is ready.",
        named(set)
    );
    let help =
        format!("`phalanx delete pod {}{}` to recreate it from the current template", text::name(pod), flag(pod));
    Some(Finding::new(obstacle).helped_by(help))
}

/// Returns a finding if an unscheduled pod conflicts with an old pod that the rollout keeps until this one is ready.
pub fn surge(pod: &Value, facts: &Facts) -> Option<Finding> {
    let (set, pods) = workload_of(facts);
    let (setting, change) = keeps_old_pods(set)?;
    // A nominated pod only waits for its victims to exit.
    let unscheduled = stated(pod, "PodScheduled").filter(|_| str_at(pod, "/status/nominatedNodeName").is_empty())?;
    let message = str_at(unscheduled, "/message");
    // If the pod is tied to one node, the other nodes are irrelevant.
    let reasons = message.split_once(TIE).map_or(message, |(_, own)| own);
    let node = placement::tied_to(pod);
    let is_old = |old: &&Value| {
        pod::is_well(old)
            && revision(old) != revision(pod)
            && meta::creation_timestamp(old) <= meta::creation_timestamp(pod)
            && node.is_none_or(|node| str_at(old, "/spec/nodeName") == node)
    };
    let (old, conflict) = pods.iter().filter(is_old).find_map(|old| Some((old, conflict(pod, old, reasons)?)))?;
    let (old, set) = (named(old), named(set));
    let obstacle = format!(
        "The rollout is deadlocked: the old {old} {conflict}, and is kept until the new pod is ready ({setting})."
    );
    Some(Finding::new(obstacle).helped_by(format!("set {change} in {set}, or delete {old}")).by([written(unscheduled)]))
}

/// The cause and the advice, if a rollout keeps the old pods that fill the quota which rejects its new ones.
pub fn quota(set: &Value, quota: &str) -> Option<(String, String)> {
    let (setting, change) = keeps_old_pods(set)?;
    let count = |field: &str| set["status"][field].as_i64().unwrap_or_default();
    let old = match str_at(set, "/kind") {
        "DaemonSet" => count("currentNumberScheduled") - count("updatedNumberScheduled"),
        _ => count("replicas") - count("updatedReplicas"),
    };
    let cause = format!(
        "The rollout is deadlocked: the old pods count against the quota, and are kept until a new pod is ready \
         ({setting})."
    );
    (old > 0).then(|| (cause, format!("raise the ResourceQuota {quota}, or set {change} in {}", named(set))))
}

/// If a rollout removes no pod before a new one is ready: the setting that causes this, and the one that would not.
fn keeps_old_pods(set: &Value) -> Option<(&'static str, &'static str)> {
    let percent = |value: &Value| value.as_str()?.strip_suffix('%')?.parse::<i64>().ok();
    match str_at(set, "/kind") {
        "DaemonSet" => {
            let surge = &set["spec"]["updateStrategy"]["rollingUpdate"]["maxSurge"];
            (surge.as_i64().or_else(|| percent(surge))? > 0)
                .then_some(("maxSurge", "maxSurge to 0 and maxUnavailable to 1"))
        }
        "Deployment" => {
            let most = &set["spec"]["strategy"]["rollingUpdate"]["maxUnavailable"];
            let most =
                most.as_i64().or_else(|| Some(percent(most)?.saturating_mul(int_at(set, "/spec/replicas")) / 100))?;
            (most == 0).then_some(("maxUnavailable amounts to 0 pods", "maxUnavailable to 1"))
        }
        _ => None,
    }
}

/// How the old pod causes one of the scheduler's `reasons`.
fn conflict(new: &Value, old: &Value, reasons: &str) -> Option<String> {
    let port = host_ports(new).find(|port| host_ports(old).any(|used| used == *port));
    if let Some(port) = port.filter(|_| Reason::HostPorts.is_in(reasons)) {
        return Some(format!("uses the host port {port}"));
    }
    let claim = pod::claims(new).find(|claim| pod::uses(old, claim));
    if let Some(claim) = claim.filter(|_| Reason::ClaimInUse.is_in(reasons)) {
        return Some(format!("uses the claim {claim}"));
    }
    let repels = |one: &Value, other: &Value| {
        let selectors =
            list_at(one, ANTI_AFFINITY).iter().map(|term| &term["labelSelector"]).filter(|of| of.is_object());
        selectors.filter_map(|of| LabelSelector::from_object(of).ok()).any(|of| of.matches(meta::labels(other)))
    };
    let is_repelled = Reason::PodAntiAffinity.is_in(reasons)
        || Reason::ExistingAntiAffinity.is_in(reasons)
        || reasons.contains(AWAY_FROM_PEERS);
    if is_repelled && (repels(new, old) || repels(old, new)) {
        return Some("excludes the new one by anti-affinity".to_owned());
    }
    let counts_old = |spread: &Value| {
        spread["whenUnsatisfiable"] == "DoNotSchedule"
            && list_at(spread, "/matchLabelKeys").is_empty()
            && spread["labelSelector"].is_object()
            && LabelSelector::from_object(&spread["labelSelector"]).is_ok_and(|of| of.matches(meta::labels(old)))
    };
    let is_skewed = Reason::Skew.count_in(reasons) > Reason::NoTopologyLabel.count_in(reasons);
    if is_skewed && list_at(new, "/spec/topologySpreadConstraints").iter().any(counts_old) {
        return Some("counts against the new one's topology spread constraints".to_owned());
    }
    let resource = insufficient_resource(reasons)?;
    // With other requests, the new pod might not fit in the old one's place either.
    let requests = |pod: &Value| -> Vec<Value> {
        list_at(pod, "/spec/containers").iter().map(|of| of["resources"]["requests"][resource].clone()).collect()
    };
    (requests(new) == requests(old)).then(|| format!("holds the {resource} that the new one needs"))
}

fn host_ports(pod: &Value) -> impl Iterator<Item = i64> {
    let ports = list_at(pod, "/spec/containers").iter().flat_map(|container| list_at(container, "/ports"));
    ports.map(|port| int_at(port, "/hostPort")).filter(|port| *port > 0)
}
