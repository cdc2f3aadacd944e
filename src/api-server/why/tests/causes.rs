//! Advice follows the type of a failure, whatever the words of its message.

use phalanx_api::cause::Cause;
use serde_json::{Value, json};

use crate::{Facts, advice, explain, lines};

/// A message that suggests many causes.
const MISLEADING: &str = "not found: 401 unauthorized, no space left on device, couldn't find key, runAsNonRoot, \
    memory, exceeded quota: q, EmptyDir volume, admission webhook, conversion webhook, missing request for";

fn pod(state: &Value) -> Facts {
    let container = json!({"name": "probe", "image": "web:1", "resources": {"limits": {"memory": "128m"}}});
    let volume = json!({"name": "v", "image": {"reference": "r.test/data:1"}});
    let object = json!({
        "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"nodeName": "n1", "containers": [container], "volumes": [volume]},
        "status": {"phase": "Pending", "containerStatuses": [{"name": "probe", "state": state}]},
    });
    Facts { object, ..Facts::default() }
}

fn waiting(reason: &str, message: &str) -> Facts {
    pod(&json!({"waiting": {"reason": reason, "message": message}}))
}

fn with_event(mut facts: Facts, reason: &str, message: &str) -> Facts {
    let whom = json!({"kind": facts.object["kind"], "name": "p"});
    facts.events.push(json!({"type": "Warning", "reason": reason, "message": message, "involvedObject": whom}));
    facts
}

fn help(facts: &Facts) -> Option<String> {
    explain(facts).remove(0).finding.help
}

/// The ways in which a failed pull is reported.
fn pulls(message: &str) -> Vec<Facts> {
    vec![
        waiting("ErrImagePull", message),
        waiting("ImagePullBackOff", &format!("Back-off pulling image \"web:1\": ErrImagePull: {message}")),
        waiting("ErrImagePull", &format!("cannot pull r.test/data:1: {message}")),
        waiting("ImagePullBackOff", &format!("Back-off pulling image \"r.test/data:1\": ErrImagePull: {message}")),
    ]
}

/// Each place in which only a message describes a failure.
fn reports(message: &str) -> Vec<Facts> {
    let of = |object| Facts { object, ..Facts::default() };
    let stating = |kind: &str, condition: &str, status: &str| {
        let conditions = json!([{"type": condition, "status": status, "message": message}]);
        json!({"kind": kind, "metadata": {"name": "p"}, "status": {"conditions": conditions}})
    };
    let mut namespace = stating("Namespace", "NamespaceDeletionContentFailure", "True");
    namespace["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");

    let mut all = pulls(message);
    all.extend([
        waiting("CreateContainerConfigError", message),
        waiting("RunContainerError", message),
        pod(&json!({"terminated": {"exitCode": 128, "reason": "StartError", "message": message}})),
        with_event(waiting("ContainerCreating", ""), "FailedMount", message),
        with_event(of(json!({"kind": "Job", "metadata": {"name": "p"}})), "FailedCreate", message),
        of(json!({"kind": "Pod", "status": {"phase": "Failed", "reason": "Evicted", "message": message}})),
        of(stating("Deployment", "ReplicaFailure", "True")),
        of(stating("HorizontalPodAutoscaler", "ScalingActive", "False")),
        of(namespace),
    ]);
    all
}

#[test]
fn an_unknown_cause_is_shown_without_advice() {
    for message in [MISLEADING.to_owned(), format!("{MISLEADING} [CauseOfTheFuture]")] {
        for facts in reports(&message) {
            assert_eq!(help(&facts), None, "{}", facts.object);
            assert!(lines(&facts)[0].contains(&message), "{:?}", lines(&facts));
        }
    }
}

#[test]
fn only_the_mark_chooses_the_advice_and_it_is_not_printed() {
    for facts in reports(&Cause::WrongPlatform.mark(MISLEADING)) {
        assert_eq!(help(&facts).as_deref(), Some(advice::of(Cause::WrongPlatform)), "{}", facts.object);
        assert!(!crate::json(&facts).to_string().contains("WrongPlatform"), "{:?}", lines(&facts));
    }
}

#[test]
fn a_correct_image_name_is_not_blamed() {
    for (cause, expected) in [
        (Cause::RegistryRateLimit, "imagePullSecrets"),
        (Cause::RegistryOutage, "wait"),
        (Cause::RegistryUnreachable, "can reach"),
        (Cause::PullSecretUnusable, "pull secret"),
        (Cause::WrongPlatform, "platform"),
    ] {
        for facts in pulls(&cause.mark("refused; a loaded image has a similar name: web:2")) {
            let help = help(&facts).expect("advice");
            assert!(help.contains(expected) && !help.split([' ', ',']).any(|word| word == "name"), "{help}");
        }
    }
}

#[test]
fn the_image_to_load_is_the_one_that_failed() {
    let failures = pulls(&Cause::ImageNotFound.mark("gone"));
    for (facts, image) in failures.iter().zip(["web:1", "web:1", "r.test/data:1", "r.test/data:1"]) {
        assert!(lines(facts)[0].contains(&format!("image {image}: gone.")), "{:?}", lines(facts));
        assert!(help(facts).expect("advice").ends_with(&format!("`phalanx image load {image}`")));
    }
}

#[test]
fn a_pull_secret_is_reported_only_if_a_pull_lacks_it() {
    let warned = |facts| lines(&with_event(facts, "FailedToRetrieveImagePullSecret", "no login")).concat();

    assert_eq!(warned(waiting("ContainerCreating", "")), "pod/p: It is starting on n1.");
    assert!(warned(waiting("ErrImagePull", &Cause::PullSecretUnusable.mark("denied"))).contains("no login"));
}

#[test]
fn a_memory_limit_in_the_wrong_unit_gets_the_right_one() {
    let refused = waiting("CreateContainerConfigError", &Cause::MemoryLimitTooLow.mark("too little"));
    let killed = pod(&json!({"terminated": {"exitCode": 137, "reason": "OOMKilled"}}));
    for facts in [refused, killed] {
        assert!(help(&facts).expect("advice").starts_with("write 128Mi"));
    }
}

#[test]
fn the_name_of_a_container_is_no_failed_probe() {
    let killed = pod(&json!({"terminated": {"exitCode": 137, "reason": "Error"}}));
    assert_eq!(help(&with_event(killed, "Killing", "Stopping container probe")), None);
}
