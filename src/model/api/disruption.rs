//! Computes how many voluntary disruptions a PodDisruptionBudget currently allows.
//!
//! Pure. Follows Kubernetes' disruption controller and eviction API. Used by the object registry for each eviction, and
//! by the controller that writes the budget's status.

use jiff::{SignedDuration, Timestamp};
use serde_json::{Map, Value, json};

use super::fields::{entries, items, text};
use super::kinds::pod_has_ended;
use super::{LabelSelector, Object, meta};

/// How long a pod that was approved for eviction counts as disrupted while it still exists.
pub const EVICTION_WAIT: SignedDuration = SignedDuration::from_secs(120);

/// The condition of a pod that is being terminated by something other than its owner. Job failure policies use it.
pub const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// The budget condition that reports whether a disruption is allowed.
const ALLOWED: &str = "DisruptionAllowed";

/// The pod counts of a budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// The expected number of pods.
    pub expected: i64,
    pub healthy: i64,
    /// The number of pods that must stay healthy.
    pub desired: i64,
}

impl Count {
    /// The number of further disruptions allowed.
    pub fn allowed(&self) -> i64 {
        if self.expected <= 0 { 0 } else { (self.healthy - self.desired).max(0) }
    }
}

/// Whether a budget selects this pod. A budget without a selector selects none.
pub fn is_for(budget: &Object, pod: &Object) -> bool {
    let selector = &budget["spec"]["selector"];
    !selector.is_null() && LabelSelector::from_object(selector).is_ok_and(|of| of.matches(meta::labels(pod)))
}

/// Whether a pod can be evicted regardless of its budget, because it is not running or is already terminating.
pub fn is_over(pod: &Object) -> bool {
    let phase = text(&pod["status"], "phase");
    phase == "Pending" || pod_has_ended(phase) || meta::is_terminating(pod)
}

pub fn is_ready(pod: &Object) -> bool {
    items(&pod["status"]["conditions"]).iter().any(|c| c["type"] == "Ready" && c["status"] == "True")
}

/// The fields of a pod that a budget needs.
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    pub name: &'a str,
    pub created: Option<Timestamp>,
    /// Ready and not terminating.
    pub is_healthy: bool,
}

impl<'a> Member<'a> {
    pub fn of(pod: &'a Object) -> Member<'a> {
        let is_healthy = is_ready(pod) && !meta::is_terminating(pod);
        Member { name: meta::name(pod), created: meta::creation_timestamp(pod), is_healthy }
    }

    /// Whether the pod counts as disrupted by an eviction approved at `since`. That eviction may have been for an
    /// earlier pod with the same name.
    pub fn is_awaited(&self, since: Timestamp, now: Timestamp) -> bool {
        self.created.is_none_or(|created| created <= since) && is_recent(since, now)
    }
}

/// Whether a budget depends on the expected number of pods.
pub fn needs_scale(budget: &Object) -> bool {
    !budget["spec"]["maxUnavailable"].is_null() || budget["spec"]["minAvailable"].is_string()
}

/// Counts the pods of a budget. `scale` is their controllers' total desired replicas, used only if [`needs_scale`].
pub fn count<'a>(budget: &Object, pods: impl IntoIterator<Item = Member<'a>>, scale: i64, now: Timestamp) -> Count {
    let (spec, evicted) = (&budget["spec"], entries(&budget["status"]["disruptedPods"]));
    let (mut present, mut healthy) = (0, 0);
    for pod in pods {
        present += 1;
        let goes = evicted.get(pod.name).and_then(time).is_some_and(|since| pod.is_awaited(since, now));
        healthy += i64::from(pod.is_healthy && !goes);
    }
    let (least, most) = (&spec["minAvailable"], &spec["maxUnavailable"]);
    let (expected, desired) = if !most.is_null() {
        (scale, (scale - part(most, scale)).max(0))
    } else if least.is_string() {
        (scale, part(least, scale))
    } else {
        (present, part(least, 0))
    };
    Count { expected, healthy, desired }
}

fn time(text: &Value) -> Option<Timestamp> {
    text.as_str()?.parse().ok()
}

fn is_recent(since: Timestamp, now: Timestamp) -> bool {
    now.duration_since(since).abs() < EVICTION_WAIT
}

/// A number, or a percentage of `whole`, rounded up.
fn part(amount: &Value, whole: i64) -> i64 {
    let percent = amount.as_str().and_then(|text| text.strip_suffix('%')?.parse::<i64>().ok());
    match percent {
        Some(percent) => (whole.saturating_mul(percent).saturating_add(99)) / 100,
        None => amount.as_i64().unwrap_or(0),
    }
}

/// The budget's status after approving the eviction of `pod`.
pub fn status(budget: &Object, count: &Count, pod: &str, now: Timestamp) -> Value {
    let mut evicted = entries(&budget["status"]["disruptedPods"]).clone();
    evicted.retain(|_, since| time(since).is_some_and(|since| is_recent(since, now)));
    evicted.insert(pod.to_owned(), meta::time(now).into());
    counted(budget, count, (count.allowed() - 1).max(0), evicted, now)
}

/// The status of a budget that allows `allowed` more disruptions. `evicted` maps the names of disrupted pods to their
/// eviction times.
pub fn counted(budget: &Object, count: &Count, allowed: i64, evicted: Map<String, Value>, now: Timestamp) -> Value {
    let state = if allowed > 0 { ("True", "SufficientPods", "") } else { ("False", "InsufficientPods", "") };
    let mut status = json!({
        "currentHealthy": count.healthy,
        "desiredHealthy": count.desired,
        "disruptionsAllowed": allowed,
        "expectedPods": count.expected,
        "observedGeneration": meta::generation(budget),
        "conditions": conditions(budget, state, now),
    });
    if !evicted.is_empty() {
        status["disruptedPods"] = evicted.into();
    }
    status
}

/// The status of a budget that cannot be computed. It allows no disruptions.
pub fn uncounted(budget: &Object, why: &str, now: Timestamp) -> Value {
    let mut status = budget["status"].clone();
    if !status.is_object() {
        status = json!({});
    }
    status["disruptionsAllowed"] = 0.into();
    status["observedGeneration"] = meta::generation(budget).into();
    status["conditions"] = conditions(budget, ("False", "SyncFailed", why), now).into();
    status
}

/// The budget's conditions, with [`ALLOWED`] set to this status, reason and message.
fn conditions(budget: &Object, (holds, reason, message): (&str, &str, &str), now: Timestamp) -> Vec<Value> {
    let mut all = items(&budget["status"]["conditions"]).to_vec();
    let before = all.iter().position(|condition| condition["type"] == ALLOWED).map(|at| all.remove(at));
    let since = before.filter(|before| before["status"] == holds).map(|before| before["lastTransitionTime"].clone());
    let since = since.filter(|since| !since.is_null());
    all.push(json!({
        "type": ALLOWED,
        "status": holds,
        "reason": reason,
        "message": message,
        "observedGeneration": meta::generation(budget),
        "lastTransitionTime": since.unwrap_or_else(|| meta::time(now).into()),
    }));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, ready: bool) -> Object {
        json!({"metadata": {"name": name, "labels": {"app": "web"}},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}]}})
    }

    fn allowed(spec: Value, scale: i64) -> i64 {
        let pods = [pod("a", true), pod("b", true), pod("c", false)];
        count(&json!({"spec": spec}), pods.iter().map(Member::of), scale, Timestamp::UNIX_EPOCH).allowed()
    }

    #[test]
    fn already_unavailable_pods_count_against_the_budget() {
        assert_eq!(allowed(json!({"minAvailable": 1}), 3), 1);
        assert_eq!(allowed(json!({"minAvailable": 2}), 3), 0);
        assert_eq!(allowed(json!({"minAvailable": "50%"}), 3), 0);
        assert_eq!(allowed(json!({"maxUnavailable": 1}), 3), 0);
        assert_eq!(allowed(json!({"maxUnavailable": "67%"}), 3), 2);
        assert_eq!(allowed(json!({"maxUnavailable": 0}), 3), 0);
    }

    #[test]
    fn a_pod_being_evicted_does_not_count_as_healthy() {
        let (now, pods) = (Timestamp::UNIX_EPOCH, [pod("a", true), pod("b", true)]);
        let allowed = |budget: &Object, pods: &[Object], now: Timestamp| {
            count(budget, pods.iter().map(Member::of), 2, now).allowed()
        };
        let mut budget = json!({"spec": {"minAvailable": 1}});
        let first = count(&budget, pods.iter().map(Member::of), 2, now);
        assert_eq!(first.allowed(), 1);
        budget["status"] = status(&budget, &first, "a", now);
        assert_eq!(budget["status"]["conditions"][0]["reason"], "InsufficientPods");
        assert_eq!(allowed(&budget, &pods, now), 0);
        let later = now + SignedDuration::from_secs(121);
        assert_eq!(allowed(&budget, &pods, later), 1, "it was not evicted after all");
        let mut next = pods.clone();
        next[0]["metadata"]["creationTimestamp"] = meta::time(now + SignedDuration::from_secs(1)).into();
        assert_eq!(allowed(&budget, &next, now), 1, "another pod has its name");
    }

    #[test]
    fn a_budget_applies_only_to_the_pods_it_selects() {
        let budget = |selector: Value| json!({"spec": {"selector": selector}});
        assert!(is_for(&budget(json!({})), &pod("a", true)), "an empty selector is for all");
        assert!(is_for(&budget(json!({"matchLabels": {"app": "web"}})), &pod("a", true)));
        assert!(!is_for(&budget(json!({"matchLabels": {"app": "db"}})), &pod("a", true)));
        assert!(!is_for(&budget(Value::Null), &pod("a", true)));
    }
}
