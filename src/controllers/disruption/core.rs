//! What a PodDisruptionBudget comes to, and which pods were to go and have not.
//!
//! Pure. The arithmetic is that of [`disruption`], by which evictions are decided, too. Must never let a pod count again that is being evicted:
//! what an eviction has written stays until the pod ends, or has had its time.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use serde_json::{Map, Value};

use crate::ownership::{is_empty, selects};
use crate::pods;
use phalanx_api::disruption::{self, EVICTION_WAIT, Member};
use phalanx_api::{Object, meta};

/// Reason of the condition `DisruptionTarget` that a node itself sets: it ends the pod, however long that takes.
const BY_NODE: &str = "TerminationByKubelet";

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// When it differs from what is stored.
    pub status: Option<PodDisruptionBudgetStatus>,
    /// Pods that were to be evicted, and are still there.
    pub overdue: Vec<Arc<Pod>>,
    /// When to look again although nothing happens.
    pub again_at: Option<Timestamp>,
}

/// Whether a budget is for this pod. An empty selector is for all of its namespace, none is for no pod.
pub fn is_for(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    let Some(selector) = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else { return false };
    is_empty(selector) || selects(selector, pod.metadata.labels.as_ref())
}

/// Whether a change of a pod may change what its budgets come to.
pub fn matters(old: &Pod, new: &Pod) -> bool {
    let counts = |pod: &Pod| (pods::is_ready(pod), pods::is_terminating(pod), pods::is_finished(pod));
    counts(old) != counts(new) || old.metadata.labels != new.metadata.labels || old.metadata.uid != new.metadata.uid
}

/// `pods`: those that the budget is for. `scale`: how many there should be.
pub fn plan(budget: &PodDisruptionBudget, pods: &[Arc<Pod>], scale: i64, now: Timestamp) -> Plan {
    let mut plan = Plan::default();
    let object = untyped(budget);
    let evicted = budget.status.as_ref().and_then(|status| status.disrupted_pods.as_ref());
    let mut awaited = Map::new();
    for pod in pods.iter().filter(|pod| !pods::is_terminating(pod)) {
        let member = member(pod);
        let Some(since) = evicted.and_then(|evicted| evicted.get(member.name)).map(|since| since.0) else { continue };
        if member.is_awaited(since, now) {
            awaited.insert(member.name.to_owned(), meta::time(since).into());
            let until = since.saturating_add(EVICTION_WAIT).unwrap_or(Timestamp::MAX);
            plan.again_at = Some(plan.again_at.map_or(until, |at| at.min(until)));
        } else if member.created.is_none_or(|created| created <= since) {
            plan.overdue.push(Arc::clone(pod));
        }
    }
    let count = disruption::count(&object, pods.iter().map(|pod| member(pod)), scale, now);
    plan.status = changed(budget, disruption::counted(&object, &count, count.allowed(), awaited, now));
    plan
}

/// The status of a budget whose pods cannot be counted, when it differs from what is stored.
pub fn uncounted(budget: &PodDisruptionBudget, why: &str, now: Timestamp) -> Option<PodDisruptionBudgetStatus> {
    changed(budget, disruption::uncounted(&untyped(budget), why, now))
}

/// As evictions see it.
pub fn untyped(budget: &PodDisruptionBudget) -> Object {
    serde_json::to_value(budget).unwrap_or_default()
}

fn changed(budget: &PodDisruptionBudget, status: Value) -> Option<PodDisruptionBudgetStatus> {
    let status: PodDisruptionBudgetStatus = phalanx_api::typed_of(&status).ok()?;
    (budget.status.as_ref() != Some(&status)).then_some(status)
}

fn member(pod: &Pod) -> Member<'_> {
    Member {
        name: pod.metadata.name.as_deref().unwrap_or_default(),
        created: pod.metadata.creation_timestamp.as_ref().map(|time| time.0),
        is_healthy: pods::is_ready(pod) && !pods::is_terminating(pod),
    }
}

/// From when on a pod is no longer about to be disrupted, though its condition `DisruptionTarget` says so: whoever wrote that has not deleted it.
/// One without a time counts as old, as in Kubernetes.
pub fn spared_at(pod: &Pod) -> Option<Timestamp> {
    if !pods::is_active(pod) {
        return None;
    }
    let target = pods::disruption(pod)?;
    if target.reason.as_deref() == Some(BY_NODE) {
        return None;
    }
    let since = target.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    since.checked_add(EVICTION_WAIT).ok()
}

#[cfg(test)]
mod tests;
