//! Computes a PodDisruptionBudget's status, and finds pods that were evicted but not deleted.
//!
//! Pure. Uses the arithmetic of [`disruption`], as evictions do. Must never count a pod again that is being evicted: an
//! eviction's entry stays until the pod ends or the entry times out.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use serde_json::{Map, Value};

use crate::ownership::{Labels, is_empty, selects};
use crate::pods;
use phalanx_api::disruption::{self, EVICTION_WAIT, Member};
use phalanx_api::{Object, meta};

/// The reason of a `DisruptionTarget` condition that the node set. The node will terminate the pod, however long that
/// takes.
const BY_NODE: &str = "TerminationByKubelet";

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The new status, if it differs from the stored one.
    pub status: Option<PodDisruptionBudgetStatus>,
    /// The pods that were evicted but have not been deleted in time.
    pub overdue: Vec<Arc<Pod>>,
    /// When to reconcile again without an event.
    pub again_at: Option<Timestamp>,
}

/// Whether a budget covers this pod. An empty selector matches all pods of the namespace, and a missing one matches
/// none.
pub fn is_for(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    let Some(selector) = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else { return false };
    is_empty(selector) || selects(selector, pod.metadata.labels.as_ref())
}

/// Labels that all pods of a budget have.
pub(super) fn required(budget: &PodDisruptionBudget) -> Option<&Labels> {
    budget.spec.as_ref()?.selector.as_ref()?.match_labels.as_ref()
}

/// Whether a change of a pod can affect the status of its budgets.
pub fn matters(old: &Pod, new: &Pod) -> bool {
    let counts = |pod: &Pod| (pods::is_ready(pod), pods::is_terminating(pod), pods::is_finished(pod));
    counts(old) != counts(new) || old.metadata.labels != new.metadata.labels || old.metadata.uid != new.metadata.uid
}

/// Plans one pass. `pods` are the pods that the budget covers, and `scale` is their expected number.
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
    let replicas = pods::failover::one_each(pods, pods::is_ready);
    let count = disruption::count(&object, replicas.iter().map(|pod| member(pod)), scale, now);
    plan.status = changed(budget, disruption::counted(&object, &count, count.allowed(), awaited, now));
    plan
}

/// The status of a budget whose pods cannot be counted, when it differs from what is stored.
pub fn uncounted(budget: &PodDisruptionBudget, why: &str, now: Timestamp) -> Option<PodDisruptionBudgetStatus> {
    changed(budget, disruption::uncounted(&untyped(budget), why, now))
}

/// The budget as the untyped object that evictions use.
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

/// When a pod's `DisruptionTarget` condition becomes stale because the pod has not been deleted. A condition without a
/// time counts as old, as in Kubernetes.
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
