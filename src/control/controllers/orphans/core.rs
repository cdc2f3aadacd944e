//! Decides on pods whose node does not exist.
//!
//! Pure. Follows Kubernetes' pod garbage collector (`podgc`), with its times and messages.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::pods;

/// How long a node must be missing before its pods are deleted. Kubernetes' `quarantineTime`.
pub const ABSENT_MAX: SignedDuration = SignedDuration::from_secs(40);

/// Whether a pod may be deleted without confirmation that it has stopped. Its machine may still run it, so a pod that
/// must never run twice stays until a user force-deletes it.
pub fn may_go(pod: &Pod) -> bool {
    pods::is_finished(pod) || !pods::must_run_once(pod)
}

/// The pod marked as failed, which is written before its deletion so that watchers learn the reason. `None` if it has
/// already finished.
pub fn failed(pod: &Pod, now: Timestamp) -> Option<Pod> {
    if pods::is_finished(pod) {
        return None;
    }
    let mut failed = pod.clone();
    let status = failed.status.get_or_insert_default();
    status.phase = Some("Failed".to_owned());
    let conditions = status.conditions.get_or_insert_default();
    conditions.retain(|condition| condition.type_ != pods::DISRUPTION_TARGET);
    conditions.push(PodCondition {
        type_: pods::DISRUPTION_TARGET.to_owned(),
        status: "True".to_owned(),
        reason: Some("DeletionByPodGC".to_owned()),
        message: Some("PodGC: node no longer exists".to_owned()),
        last_transition_time: Some(Time(now)),
        ..PodCondition::default()
    });
    Some(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exclusive_pod_is_deleted_only_after_it_has_terminated() {
        let mut pod = Pod::default();
        assert!(may_go(&pod));
        pod.metadata.annotations = Some([("phalanx.dev/exclusive".to_owned(), "true".to_owned())].into());
        assert!(!may_go(&pod));
        pod.status.get_or_insert_default().phase = Some("Failed".to_owned());
        assert!(may_go(&pod));
    }

    #[test]
    fn a_pod_without_a_node_is_failed_with_a_reason_unless_already_terminated() {
        let mut pod = Pod::default();
        let failed = failed(&pod, Timestamp::UNIX_EPOCH).unwrap().status.unwrap();
        let condition = &failed.conditions.unwrap()[0];
        assert_eq!((failed.phase.as_deref(), condition.reason.as_deref()), (Some("Failed"), Some("DeletionByPodGC")));
        pod.status.get_or_insert_default().phase = Some("Succeeded".to_owned());
        assert_eq!(super::failed(&pod, Timestamp::UNIX_EPOCH), None);
    }
}
