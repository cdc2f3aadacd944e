//! Explains why a HorizontalPodAutoscaler is not scaling.
//!
//! Pure. Reads the reasons and messages that Kubernetes' controller writes to the `autoscaling/v2` conditions.

use serde_json::Value;

use crate::advice;
use crate::facts::{Finding, condition, flag, stated, written};
use crate::text::{because, int_at, quoted, str_at};

/// Prefixes that precede the cause in a condition's message.
const PREFIXES: [&str; 4] = [
    "the HPA controller was unable to get the target's current scale: ",
    "the HPA controller was unable to update the target scale: ",
    "the HPA was unable to compute the replica count: ",
    "invalid metrics (1 invalid out of 1), first error is: ",
];
/// The reasons for a metric that is unavailable.
const METRIC_FAILURES: [&str; 5] = [
    "FailedGetResourceMetric",
    "FailedGetContainerResourceMetric",
    "FailedGetPodsMetric",
    "FailedGetObjectMetric",
    "FailedGetExternalMetric",
];

pub fn findings(object: &Value) -> Vec<Finding> {
    let target = &object["spec"]["scaleTargetRef"];
    let target = format!("{}/{}", str_at(target, "/kind").to_lowercase(), str_at(target, "/name"));
    let lacks = |kind: &str| stated(object, kind).filter(|condition| condition["status"] == "False");
    let mut found = Vec::new();
    if stated(object, "AbleToScale").is_none() && stated(object, "ScalingActive").is_none() {
        let finding = Finding::new(format!("It has not found {target} yet."));
        found.push(finding.helped_by("ask again when it is 20 s old, because a new autoscaler reports no failures"));
    }
    if let Some(unable) = lacks("AbleToScale") {
        let finding = Finding::new(because(&format!("It cannot scale {target}"), cause(unable)));
        found.push(match str_at(unable, "/reason") {
            "FailedGetScale" => finding.helped_by(format!("create {target}, or correct its scaleTargetRef")),
            _ => finding,
        });
    }
    if let Some(inactive) = lacks("ScalingActive") {
        let why = cause(inactive);
        found.push(match str_at(inactive, "/reason") {
            "ScalingDisabled" => Finding::new(format!("It is inactive because {target} is scaled to zero."))
                .helped_by(format!("run `phalanx why {}{}`", quoted(&target), flag(object))),
            reason => {
                let for_metric = "check that its metrics are available and that the pods are running";
                let help = advice::for_message(why).or(METRIC_FAILURES.contains(&reason).then_some(for_metric));
                Finding::new(because(&format!("It cannot compute how many pods {target} needs"), why))
                    .maybe_helped_by(help)
            }
        });
    }
    if let Some(limited) = condition(object, "ScalingLimited").filter(|limited| limited["reason"] == "TooManyReplicas")
    {
        let most = int_at(object, "/spec/maxReplicas");
        let finding = Finding::new(format!("It needs more pods than its maxReplicas of {most} allows."));
        found.push(finding.helped_by("raise maxReplicas").by([written(limited)]));
    }
    found
}

/// The condition's message without its prefixes.
fn cause(condition: &Value) -> &str {
    let mut why = str_at(condition, "/message");
    while let Some(rest) = PREFIXES.iter().find_map(|prefix| why.strip_prefix(prefix)) {
        why = rest;
    }
    why
}
