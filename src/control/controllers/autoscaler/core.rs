//! Turns the replica counts that an autoscaler's metrics propose into one decision.
//!
//! ```text
//!   highest proposal ──▶ stabilization window ──▶ scaling policies ──▶ minReplicas and maxReplicas
//! ```
//!
//! Pure. Follows Kubernetes' horizontal controller. An autoscaler without `behavior` gets Kubernetes' default.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{
    HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition,
    HorizontalPodAutoscalerSpec, HorizontalPodAutoscalerStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::metrics::{Proposal, Tolerance, Unknown};
use crate::pods::clock::is_ahead;
use crate::pods::requests::milli;

/// The default stabilization window for scaling down.
const KEPT_SECONDS: i32 = 300;
const TOLERANCE: f64 = 0.1;
/// How long history is kept. Validation allows a stabilization window of an hour, and a policy period of half that.
const MEMORY: SignedDuration = SignedDuration::from_hours(1);

/// How long a new autoscaler reports no failure: Kubernetes' first 15 s, and one more because timestamps are truncated.
const SETTLING: SignedDuration = SignedDuration::from_secs(16);

/// An autoscaler's recent recommendations and scaling events.
#[derive(Clone, Debug, Default)]
pub struct History {
    recommended: Vec<(Timestamp, i32)>,
    /// The changes of the target's replica count.
    changed: Vec<(Timestamp, i32)>,
}

impl History {
    /// Records a change of the target's replica count.
    pub fn note(&mut self, now: Timestamp, change: i32) {
        self.changed.push((now, change));
    }

    fn forget(&mut self, now: Timestamp) {
        for list in [&mut self.recommended, &mut self.changed] {
            list.retain(|(at, _)| now.duration_since(*at) <= MEMORY && !is_ahead(*at, now));
        }
    }

    fn recommended_within(&self, seconds: i32, now: Timestamp) -> impl Iterator<Item = i32> {
        within(&self.recommended, seconds, now)
    }

    /// The replica count `seconds` ago.
    fn before(&self, replicas: i32, seconds: i32, now: Timestamp) -> i32 {
        replicas.saturating_sub(within(&self.changed, seconds, now).sum())
    }
}

fn within(list: &[(Timestamp, i32)], seconds: i32, now: Timestamp) -> impl Iterator<Item = i32> {
    let window = SignedDuration::from_secs(i64::from(seconds));
    list.iter().filter(move |(at, _)| now.duration_since(*at) < window).map(|(_, number)| *number)
}

/// The value of a condition: `ScalingActive`, `ScalingLimited` or `AbleToScale`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub type_: &'static str,
    pub holds: bool,
    pub reason: &'static str,
    pub message: String,
}

impl Finding {
    pub fn new(type_: &'static str, holds: bool, reason: &'static str, message: impl Into<String>) -> Finding {
        Finding { type_, holds, reason, message: message.into() }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    pub replicas: i32,
    /// The reason for the count, for users.
    pub reason: String,
    pub findings: Vec<Finding>,
}

/// How far usage may deviate from its target before the autoscaler acts.
pub fn tolerance(spec: &HorizontalPodAutoscalerSpec) -> Tolerance {
    let of = |rules: Option<&HPAScalingRules>| {
        let given = rules.and_then(|rules| rules.tolerance.as_ref());
        given.map_or(TOLERANCE, |given| milli(given) as f64 / 1_000.0)
    };
    let behavior = spec.behavior.as_ref();
    Tolerance {
        up: of(behavior.and_then(|behavior| behavior.scale_up.as_ref())),
        down: of(behavior.and_then(|behavior| behavior.scale_down.as_ref())),
    }
}

/// Decides the replica count of a target that has `replicas` now.
pub fn decide(
    spec: &HorizontalPodAutoscalerSpec,
    replicas: i32,
    proposals: &[Result<Proposal, Unknown>],
    history: &mut History,
    now: Timestamp,
) -> Decision {
    let (least, most) = (spec.min_replicas.unwrap_or(1), spec.max_replicas);
    let able = |reason, message: &str| Finding::new("AbleToScale", true, reason, message);
    let fixed = |replicas, reason: &str, findings| Decision { replicas, reason: reason.to_owned(), findings };
    history.forget(now);
    if replicas == 0 && least != 0 {
        let message = "scaling is disabled since the replica count of the target is zero";
        let off = Finding::new("ScalingActive", false, "ScalingDisabled", message);
        return fixed(0, "", vec![able("SucceededGetScale", GOT_SCALE), off]);
    }
    if replicas > most || replicas < least {
        let findings = vec![able("SucceededGetScale", GOT_SCALE)];
        return if replicas > most {
            fixed(most, "Current number of replicas above Spec.MaxReplicas", findings)
        } else {
            fixed(least, "Current number of replicas below Spec.MinReplicas", findings)
        };
    }
    let unknown = proposals.iter().find_map(|proposal| proposal.as_ref().err());
    let greatest = proposals.iter().flatten().max_by_key(|proposal| proposal.replicas);
    let Some(greatest) = greatest.filter(|greatest| unknown.is_none() || greatest.replicas >= replicas) else {
        // The missing metric may be the one that needs the pods.
        let (reason, why) = unknown.map_or(("NoMetrics", ""), |unknown| (unknown.reason, unknown.message.as_str()));
        let message = format!("the HPA was unable to compute the replica count: {why}");
        let off = Finding::new("ScalingActive", false, reason, message);
        return fixed(replicas, "", vec![able("SucceededGetScale", GOT_SCALE), off]);
    };
    let message = format!("the HPA was able to successfully calculate a replica count from {}", greatest.metric);
    let active = Finding::new("ScalingActive", true, "ValidMetricFound", message);
    let calm = stabilized(spec, replicas, greatest.replicas, history, now);
    let able = match calm.cmp(&greatest.replicas) {
        std::cmp::Ordering::Equal => able("ReadyForNewScale", "recommended size matches current size"),
        std::cmp::Ordering::Greater => able(
            "ScaleDownStabilized",
            "recent recommendations were higher than current one, applying the highest recent recommendation",
        ),
        std::cmp::Ordering::Less => able(
            "ScaleUpStabilized",
            "recent recommendations were lower than current one, applying the lowest recent recommendation",
        ),
    };
    let (wanted, limited) = limited(spec, replicas, calm, history, now);
    let reason = match wanted.cmp(&replicas) {
        std::cmp::Ordering::Greater => format!("{} above target", greatest.metric),
        std::cmp::Ordering::Less => "All metrics below target".to_owned(),
        std::cmp::Ordering::Equal => String::new(),
    };
    Decision { replicas: wanted, reason, findings: vec![able, active, limited] }
}

const GOT_SCALE: &str = "the HPA controller was able to get the target's current scale";

/// Records a recommendation, and returns it stabilized over the window.
fn stabilized(
    spec: &HorizontalPodAutoscalerSpec,
    replicas: i32,
    wanted: i32,
    history: &mut History,
    now: Timestamp,
) -> i32 {
    if history.recommended.is_empty() {
        // A new leader has no history, so it treats the current count as a recommendation.
        history.recommended.push((now, replicas));
    }
    let behavior = spec.behavior.as_ref();
    let window = |rules: Option<&HPAScalingRules>, none| {
        rules.and_then(|rules| rules.stabilization_window_seconds).unwrap_or(none)
    };
    let up = window(behavior.and_then(|behavior| behavior.scale_up.as_ref()), 0);
    let down = window(behavior.and_then(|behavior| behavior.scale_down.as_ref()), KEPT_SECONDS);
    let lowest = history.recommended_within(up, now).fold(wanted, i32::min);
    let highest = history.recommended_within(down, now).fold(wanted, i32::max);
    history.recommended.push((now, wanted));
    replicas.max(lowest).min(highest)
}

/// `wanted` within the policies and limits, and what limited it.
fn limited(
    spec: &HorizontalPodAutoscalerSpec,
    replicas: i32,
    wanted: i32,
    history: &History,
    now: Timestamp,
) -> (i32, Finding) {
    let finding = |holds, reason, message: &str| Finding::new("ScalingLimited", holds, reason, message);
    let (least, most) = (spec.min_replicas.unwrap_or(1), spec.max_replicas);
    let behavior = spec.behavior.as_ref();
    if wanted > replicas {
        let rules = behavior.and_then(|behavior| behavior.scale_up.as_ref());
        let limit = bound(rules, &[("Pods", 4), ("Percent", 100)], replicas, true, history, now);
        if wanted > limit.min(most) {
            return if limit < most {
                let message = "the desired replica count is increasing faster than the maximum scale rate";
                (limit, finding(true, "ScaleUpLimit", message))
            } else {
                (
                    most,
                    finding(
                        true,
                        "TooManyReplicas",
                        "the desired replica count is more than the maximum replica count",
                    ),
                )
            };
        }
    }
    if wanted < replicas {
        let rules = behavior.and_then(|behavior| behavior.scale_down.as_ref());
        let limit = bound(rules, &[("Percent", 100)], replicas, false, history, now);
        if wanted < limit.max(least) {
            return if limit > least {
                let message = "the desired replica count is decreasing faster than the maximum scale rate";
                (limit, finding(true, "ScaleDownLimit", message))
            } else {
                (
                    least,
                    finding(true, "TooFewReplicas", "the desired replica count is less than the minimum replica count"),
                )
            };
        }
    }
    (wanted, finding(false, "DesiredWithinRange", "the desired count is within the acceptable range"))
}

/// The limit that the policies set now: an upper one when scaling up, a lower one when scaling down. Never on the other
/// side of `replicas`.
fn bound(
    rules: Option<&HPAScalingRules>,
    defaults: &[(&str, i32)],
    replicas: i32,
    is_up: bool,
    history: &History,
    now: Timestamp,
) -> i32 {
    let select = rules.and_then(|rules| rules.select_policy.as_deref()).unwrap_or("Max");
    if select == "Disabled" {
        return replicas;
    }
    let default = |(type_, value): &(&str, i32)| HPAScalingPolicy {
        type_: (*type_).to_owned(),
        value: *value,
        period_seconds: 15,
    };
    let given = rules.and_then(|rules| rules.policies.clone()).filter(|policies| !policies.is_empty());
    let policies = given.unwrap_or_else(|| defaults.iter().map(default).collect());
    let limits = policies.iter().map(|policy| {
        let before = i64::from(history.before(replicas, policy.period_seconds, now));
        let value = i64::from(policy.value);
        let limit = match (policy.type_.as_str(), is_up) {
            ("Pods", true) => before + value,
            ("Pods", false) => before - value,
            // Rounded up, and so that one pod can become two.
            (_, true) => (before * (100 + value) + 99).div_euclid(100),
            (_, false) => (before * (100 - value)).div_euclid(100),
        };
        i32::try_from(limit.clamp(0, i64::from(i32::MAX))).unwrap_or(i32::MAX)
    });
    // `Max` selects the greatest change.
    let limit = if is_up == (select == "Max") { limits.max() } else { limits.min() };
    let limit = limit.unwrap_or(replicas);
    if is_up { limit.max(replicas) } else { limit.min(replicas) }
}

/// The status after a decision. `has_scaled` is whether the target was just scaled.
pub fn status(
    autoscaler: &HorizontalPodAutoscaler,
    (replicas, decision, has_scaled): (i32, &Decision, bool),
    proposals: &[Result<Proposal, Unknown>],
    now: Timestamp,
) -> HorizontalPodAutoscalerStatus {
    let old = autoscaler.status.clone().unwrap_or_default();
    // Clients match statuses to metrics by position, so a missing metric gets an empty entry, as in Kubernetes.
    let statuses =
        proposals.iter().map(|proposal| proposal.as_ref().map(|known| known.status.clone()).unwrap_or_default());
    let metrics: Vec<_> = statuses.collect();
    HorizontalPodAutoscalerStatus {
        conditions: Some(conditions(old.conditions.unwrap_or_default(), &decision.findings, now)),
        current_metrics: proposals.iter().any(Result::is_ok).then_some(metrics),
        current_replicas: Some(replicas),
        desired_replicas: decision.replicas,
        last_scale_time: if has_scaled { Some(Time(now)) } else { old.last_scale_time },
        observed_generation: autoscaler.metadata.generation,
    }
}

/// Drops the failures of a new autoscaler, whose target and metrics may not exist yet. Argo CD would fail its sync.
pub(super) fn drop_early_failures(autoscaler: &HorizontalPodAutoscaler, findings: &mut Vec<Finding>, now: Timestamp) {
    // Another server's clock set the timestamp, and may be far ahead.
    let created = autoscaler.metadata.creation_timestamp.as_ref();
    if created.is_some_and(|created| now.duration_since(created.0).abs() < SETTLING) {
        findings.retain(|finding| !finding.reason.starts_with("Failed") && finding.reason != "InvalidSelector");
    }
}

/// The previous conditions, updated with the new findings.
pub fn conditions(
    mut conditions: Vec<HorizontalPodAutoscalerCondition>,
    findings: &[Finding],
    now: Timestamp,
) -> Vec<HorizontalPodAutoscalerCondition> {
    for finding in findings {
        let status = if finding.holds { "True" } else { "False" };
        let known = conditions.iter().position(|condition| condition.type_ == finding.type_);
        let since = known.filter(|at| conditions[*at].status == status);
        let condition = HorizontalPodAutoscalerCondition {
            type_: finding.type_.to_owned(),
            status: status.to_owned(),
            reason: Some(finding.reason.to_owned()),
            message: Some(finding.message.clone()),
            last_transition_time: since.map_or(Some(Time(now)), |at| conditions[at].last_transition_time.clone()),
        };
        match known {
            Some(at) => conditions[at] = condition,
            None => conditions.push(condition),
        }
    }
    conditions
}

#[cfg(test)]
mod tests;
