//! Facts about a Job's pods: their index, whether they failed, and whether they have yet to be counted.
//!
//! Pure. Names and rules are those of Kubernetes' job controller.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use crate::ownership::controller_of;
use crate::pods;
use phalanx_api::kinds::NODE_STOPPED;

/// The finalizer of a pod that is not yet counted.
pub const TRACKING: &str = "batch.kubernetes.io/job-tracking";
/// The annotation and label with a pod's completion index.
pub const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// The annotations with the earlier failures of a pod's index: those that count, and those that the failure policy
/// ignores.
pub const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
pub const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// The default of `spec.managedBy`.
const MANAGER: &str = "kubernetes.io/job-controller";
/// The labels that name the Job of an orphaned pod: the current one and the legacy one.
const JOB_NAMES: [&str; 2] = ["batch.kubernetes.io/job-name", "job-name"];

/// Whether a pod still has the tracking finalizer.
pub fn is_tracked(pod: &Pod) -> bool {
    pod.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == TRACKING)
}

/// The Job, as `namespace/name`, that must count the pod: its controller, or the one that its labels name.
pub fn tracked_by(pod: &Pod) -> Option<String> {
    let meta = &pod.metadata;
    let name = match controller_of(meta) {
        Some(owner) if owner.kind == "Job" => &owner.name,
        // Another controller uses the same finalizer.
        Some(_) => return None,
        None => {
            let labels = meta.labels.as_ref();
            let named = JOB_NAMES.iter().find_map(|label| labels?.get(*label));
            // The pod names no Job. Its own name most likely matches none either, and then the finalizer is removed.
            named.or(meta.name.as_ref())?
        }
    };
    is_tracked(pod).then(|| format!("{}/{name}", meta.namespace.as_deref().unwrap_or_default()))
}

pub fn index_of(pod: &Pod) -> Option<i32> {
    number(pod.metadata.annotations.as_ref(), INDEX)
}

/// The earlier failures of a pod's index: those that count, and those that are ignored.
pub fn failures_before(pod: &Pod) -> (i32, i32) {
    let of = |key| number(pod.metadata.annotations.as_ref(), key).unwrap_or(0);
    (of(FAILURES), of(IGNORED_FAILURES))
}

fn number(annotations: Option<&BTreeMap<String, String>>, key: &str) -> Option<i32> {
    annotations?.get(key)?.parse::<i32>().ok().filter(|number| *number >= 0)
}

/// Whether a pod is being deleted and may still run.
pub fn is_ending(pod: &Pod) -> bool {
    pods::is_terminating(pod) && !pods::is_finished(pod) && !pods::is_given_up(pod)
}

/// Whether a pod that is being deleted is replaced only once it has ended.
pub fn waits_for_the_end(spec: &JobSpec) -> bool {
    spec.pod_failure_policy.is_some() || spec.pod_replacement_policy.as_deref() == Some("Failed")
}

/// Whether a pod counts as failed. So does one that is being deleted, since it may never succeed.
pub fn has_failed(spec: &JobSpec, pod: &Pod) -> bool {
    match pods::phase(pod) {
        "Failed" => true,
        "Succeeded" => false,
        _ => pods::is_terminating(pod) && (pods::is_given_up(pod) || !waits_for_the_end(spec)),
    }
}

/// Whether a pod was ended from outside: its node was lost or drained, or it was deleted.
pub fn is_disrupted(pod: &Pod) -> bool {
    pods::is_terminating(pod) || pods::disruption(pod).is_some()
}

/// The statuses of a pod's containers, regular ones before init containers.
pub fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let status = pod.status.as_ref();
    let main = status.and_then(|status| status.container_statuses.as_deref()).unwrap_or_default();
    let init = status.and_then(|status| status.init_container_statuses.as_deref()).unwrap_or_default();
    main.iter().chain(init)
}

/// Whether a container last ended because its node was stopped.
pub fn was_stopped(container: &ContainerStatus) -> bool {
    let mut states = [&container.state, &container.last_state].into_iter().flatten();
    let last = states.find_map(|state| state.terminated.as_ref());
    last.is_some_and(|end| end.reason.as_deref() == Some(NODE_STOPPED))
}

/// When a pod's last container ended; its creation time if none ever ran.
pub fn ended_at(pod: &Pod) -> Option<Timestamp> {
    let ends = containers(pod).filter_map(|container| {
        let ended = container.state.as_ref()?.terminated.as_ref()?;
        ended.finished_at.as_ref().map(|at| at.0)
    });
    ends.max().or_else(|| pod.metadata.creation_timestamp.as_ref().map(|at| at.0))
}

/// The condition of this type, if it is true.
pub fn holds<'a>(job: &'a Job, type_: &str) -> Option<&'a JobCondition> {
    let conditions = job.status.as_ref()?.conditions.as_deref()?;
    conditions.iter().find(|condition| condition.type_ == type_ && condition.status == "True")
}

/// `Complete` or `Failed`, once the job is over.
pub fn over(job: &Job) -> Option<&JobCondition> {
    holds(job, "Complete").or_else(|| holds(job, "Failed"))
}

/// Whether another controller manages the Job.
pub fn is_foreign(job: &Job) -> bool {
    let manager = job.spec.as_ref().and_then(|spec| spec.managed_by.as_deref());
    manager.is_some_and(|manager| manager != MANAGER)
}

pub fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}
