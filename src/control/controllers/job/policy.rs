//! Evaluates a Job's `podFailurePolicy` and `successPolicy`.
//!
//! Pure. The rules and messages are those of Kubernetes' job controller. A pod that was deleted, drained or lost with
//! its node always counts as a `DisruptionTarget`, because a lost node cannot write that condition. Unless a rule
//! matches, a pod that failed only because its node was stopped does not count: stopping and restarting a cluster must
//! not fail a Job.

use k8s_openapi::api::batch::v1::{JobSpec, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule};
use k8s_openapi::api::core::v1::Pod;

use super::facts::{containers, is_disrupted};
use super::indexes::Indexes;
use crate::pods::{self, DISRUPTION_TARGET};

/// How a failed pod affects its Job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It counts against the limits.
    Counts,
    /// It is replaced without counting.
    Ignored,
    /// Its index has failed for good.
    FailsIndex,
    /// The whole job has failed, for this reason.
    FailsJob(String),
}

/// Applies the failure policy to a failed pod. The first matching rule decides.
pub fn judge(spec: &JobSpec, pod: &Pod) -> Verdict {
    let rules = spec.pod_failure_policy.iter().flat_map(|policy| &policy.rules);
    for (at, rule) in rules.enumerate() {
        let Some(why) = matched(rule, pod) else { continue };
        match rule.action.as_str() {
            "Ignore" => return Verdict::Ignored,
            "FailIndex" => return Verdict::FailsIndex,
            "FailJob" => return Verdict::FailsJob(format!("{why} matching FailJob rule at index {at}")),
            "Count" => return Verdict::Counts,
            // An action of a later Kubernetes version.
            _ => {}
        }
    }
    if pod.status.as_ref().is_some_and(pods::is_stopped) { Verdict::Ignored } else { Verdict::Counts }
}

/// Describes how a rule matches the pod, if it does.
fn matched(rule: &PodFailurePolicyRule, pod: &Pod) -> Option<String> {
    let meta = &pod.metadata;
    let [namespace, name] = [&meta.namespace, &meta.name].map(|text| text.as_deref().unwrap_or_default());
    if let Some(codes) = &rule.on_exit_codes {
        return containers(pod).find_map(|container| {
            let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
            let is_meant = codes.container_name.as_ref().is_none_or(|name| *name == container.name);
            (is_meant && is_listed(codes, code)).then(|| {
                format!("Container {} for pod {namespace}/{name} failed with exit code {code}", container.name)
            })
        });
    }
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let met = rule.on_pod_conditions.iter().flatten().find(|pattern| {
        let wanted = pattern.status.as_deref().unwrap_or("True");
        let is_disruption = pattern.type_ == DISRUPTION_TARGET && wanted == "True";
        conditions.iter().any(|condition| condition.type_ == pattern.type_ && condition.status == wanted)
            || (is_disruption && is_disrupted(pod))
    })?;
    Some(format!("Pod {namespace}/{name} has condition {}", met.type_))
}

/// Exit code 0 never matches.
fn is_listed(codes: &PodFailurePolicyOnExitCodesRequirement, code: i32) -> bool {
    let is_in = codes.values.contains(&code);
    code != 0
        && match codes.operator.as_str() {
            "In" => is_in,
            "NotIn" => !is_in,
            _ => false,
        }
}

/// A message that names the rule of the success policy that the succeeded indexes meet, if any.
pub fn success(spec: &JobSpec, succeeded: &Indexes) -> Option<String> {
    let completions = spec.completions.unwrap_or(0);
    let rules = &spec.success_policy.as_ref().filter(|_| succeeded.count() > 0)?.rules;
    let met = rules.iter().position(|rule| {
        let (done, all) = match &rule.succeeded_indexes {
            Some(text) => {
                let meant = Indexes::parse(text, completions);
                (meant.shared(succeeded), meant.count())
            }
            None => (succeeded.count(), completions),
        };
        done >= rule.succeeded_count.unwrap_or(all)
    })?;
    Some(format!("Matched rules at index {met}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn spec(value: Value) -> JobSpec {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn the_first_rule_that_matches_decides_about_a_failed_pod() {
        let spec = spec(json!({"template": {}, "podFailurePolicy": {"rules": [
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
            {"action": "FailJob", "onExitCodes": {"containerName": "main", "operator": "In", "values": [42]}},
            {"action": "FailIndex", "onExitCodes": {"operator": "NotIn", "values": [1, 2]}},
        ]}}));
        let ended = |container: &str, code: i32, conditions: Value| {
            let status = json!({"name": container, "image": "i", "imageID": "", "ready": false, "restartCount": 0,
                "state": {"terminated": {"exitCode": code}}});
            let pod = json!({"metadata": {"name": "p", "namespace": "n"},
                "status": {"phase": "Failed", "containerStatuses": [status], "conditions": conditions}});
            judge(&spec, &serde_json::from_value(pod).unwrap())
        };
        let disrupted = json!([{"type": "DisruptionTarget", "status": "True"}]);
        assert_eq!(ended("main", 42, disrupted), Verdict::Ignored);
        let why = "Container main for pod n/p failed with exit code 42 matching FailJob rule at index 1";
        assert_eq!(ended("main", 42, json!([])), Verdict::FailsJob(why.to_owned()));
        assert_eq!(ended("other", 42, json!([])), Verdict::FailsIndex);
        assert_eq!(ended("main", 2, json!([])), Verdict::Counts);
        assert_eq!(ended("main", 0, json!([])), Verdict::Counts, "a container that succeeded is not meant");
        let lost = json!({"metadata": {"name": "p", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
        assert_eq!(judge(&spec, &serde_json::from_value(lost).unwrap()), Verdict::Ignored);
    }

    #[test]
    fn a_pod_stopped_with_its_node_counts_as_failed_only_if_a_rule_requires_it() {
        let stopped = json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0,
            "state": {"terminated": {"exitCode": 143, "reason": "NodeStopped"}}});
        let target = json!([{"type": "DisruptionTarget", "status": "True"}]);
        let status = json!({"phase": "Failed", "containerStatuses": [stopped], "conditions": target});
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "status": status})).unwrap();
        assert_eq!(judge(&spec(json!({"template": {}})), &pod), Verdict::Ignored);
        let rule = json!({"action": "Count", "onPodConditions": [{"type": "DisruptionTarget"}]});
        let counts = spec(json!({"template": {}, "podFailurePolicy": {"rules": [rule]}}));
        assert_eq!(judge(&counts, &pod), Verdict::Counts);
    }

    #[test]
    fn a_success_policy_requires_specific_indexes_or_a_count() {
        let met = |rule: Value, succeeded: &[i32]| {
            let spec = spec(json!({"template": {}, "completions": 10, "successPolicy": {"rules": [rule]}}));
            success(&spec, &Indexes::default().with(succeeded.iter().copied())).is_some()
        };
        let leader = json!({"succeededIndexes": "0"});
        assert!(met(leader.clone(), &[0, 5]) && !met(leader, &[1, 5]));
        let two = json!({"succeededCount": 2});
        assert!(met(two.clone(), &[3, 4]) && !met(two, &[3]));
        let two_of = json!({"succeededIndexes": "1-4", "succeededCount": 2});
        assert!(met(two_of.clone(), &[1, 4]) && !met(two_of, &[1, 7]));
    }
}
