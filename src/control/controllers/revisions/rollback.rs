//! Automatic rollback to the previous revision, if an updated pod crashes or does not become ready.
//!
//! Pure. Used by StatefulSets and DaemonSets, which have no field for a progress deadline. Deployments have one, and
//! share only the annotation and [`Rollback`].

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_api::release::{Change, RELEASE, Stamp};
use phalanx_api::rollback::AUTO_ROLLBACK;

use super::probation::Probation;
use crate::deployment::template::annotation;
use crate::pods;
use crate::pods::clock::is_ahead;
use crate::release::REVISION;

/// How long a new pod may be unready. The default progress deadline of Deployments.
const DEADLINE: SignedDuration = SignedDuration::from_mins(10);

#[derive(Clone, Debug, PartialEq)]
pub struct Rollback {
    /// The template to restore.
    pub template: PodTemplateSpec,
    pub message: String,
}

/// Whether a workload opts in to automatic rollback.
pub fn is_wanted(workload: &ObjectMeta) -> bool {
    annotation(workload, AUTO_ROLLBACK) == Some("true")
}

/// What a project's release did to a workload, if its verdict replaces the workload's own rollback.
pub(crate) fn in_release(workload: &ObjectMeta) -> Option<Change> {
    let stamp = Stamp::parse(annotation(workload, RELEASE)?)?;
    Some(stamp.change).filter(|change| *change != Change::Replaced)
}

/// Whether a workload's own rollback would undo no part of a release. That of a later restart does not.
pub(crate) fn may_return_alone(workload: &ObjectMeta, from: &PodTemplateSpec, to: &PodTemplateSpec) -> bool {
    let revisions = [from, to].map(|template| annotation(template.metadata.as_ref()?, REVISION));

    match in_release(workload) {
        None => true,
        Some(Change::Added | Change::Updated(_)) => false,
        Some(_) => from.spec == to.spec && revisions[0] == revisions[1],
    }
}

/// Since when a pod has been unready. `None` if its condition has no time, since it may have been ready a moment ago.
fn unready_since(pod: &Pod) -> Option<Timestamp> {
    let since = match pods::condition(pod, "Ready") {
        Some(ready_condition) => ready_condition.last_transition_time.as_ref(),
        None => pod.metadata.creation_timestamp.as_ref(),
    };
    since.map(|at| at.0)
}

/// The latest recorded time from which the deadline of one of these pods may count.
pub(crate) fn waits_since(all: &[Arc<Pod>]) -> Option<Timestamp> {
    all.iter().filter(|pod| !pods::is_ready(pod)).filter_map(|pod| unready_since(pod)).max()
}

/// Returns the rollback to perform now, if any, and when to check again. `new` are the pods of the revision `from`, and
/// `to` is the previous revision with its template. `since` is when the controller started; earlier time does not
/// count, because the whole cluster may have been off. If a pod's time is in the future, it is when that was noticed.
pub fn decide<'a>(
    new: impl Iterator<Item = &'a Pod>,
    from: &str,
    (to, template): (&str, &PodTemplateSpec),
    (since, now): (Timestamp, Timestamp),
) -> (Option<Rollback>, Option<Timestamp>) {
    let unready = new.filter(|pod| !pods::is_terminating(pod) && !pods::is_ready(pod));
    let start = |pod| unready_since(pod).map(|at| if is_ahead(at, now) { since } else { at.max(since) });
    let late = unready.filter_map(|pod| Some((start(pod)?.checked_add(DEADLINE).ok()?, pod)));
    match late.min_by_key(|(late_at, _)| *late_at) {
        Some((late_at, pod)) if late_at <= now => {
            let (pod, minutes) = (pod.metadata.name.as_deref().unwrap_or_default(), DEADLINE.as_mins());
            let message = format!(
                "Pod {pod} of revision {from} was not ready for {minutes} minutes: rolling back to revision {to}"
            );
            (Some(Rollback { template: template.clone(), message }), None)
        }
        Some((late_at, _)) => (None, Some(late_at)),
        None => (None, None),
    }
}

/// Returns the rollback for a revision that has exceeded its restart intensity. The arguments are those of [`decide`].
pub(crate) fn after_crash<'a>(
    workload: &ObjectMeta,
    mut new: impl Iterator<Item = &'a Pod>,
    from: &str,
    (to, template): (&str, &PodTemplateSpec),
    now: Timestamp,
) -> Option<Rollback> {
    let probation = Probation::of(workload)?;
    let crash = new.find_map(|pod| probation.crash(pod, now))?;

    Some(Rollback { template: template.clone(), message: crash.message(from, to) })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn after_a_release_only_a_restart_is_rolled_back_alone() {
        let template = |revision: &str, image: &str, restart: &str| -> PodTemplateSpec {
            let metadata = json!({"annotations": {REVISION: revision, "kubectl.kubernetes.io/restartedAt": restart}});
            let spec = json!({"containers": [{"name": "c", "image": image}]});
            serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        };

        for (change, revision, image, expected) in [
            ("Closed", "2", "new", true),
            ("Closed", "1", "new", false),
            ("Closed", "2", "old", false),
            ("Added", "2", "new", false),
            ("Replaced", "1", "old", true),
        ] {
            let stamp = json!({"id": "a", "change": change}).to_string();
            let workload: ObjectMeta = serde_json::from_value(json!({"annotations": {RELEASE: stamp}})).unwrap();

            let may = may_return_alone(&workload, &template("2", "new", "now"), &template(revision, image, ""));
            assert_eq!(may, expected, "{change} {revision} {image}");
        }
    }

    #[test]
    fn only_a_pod_known_to_be_past_the_deadline_triggers_a_rollback() {
        let now: Timestamp = "2026-01-02T00:00:00Z".parse().unwrap();
        let decided_by = |since: Timestamp, conditions: Value| {
            let metadata = json!({"name": "p", "creationTimestamp": "2026-01-01T00:00:00Z"});
            let pod: Pod =
                serde_json::from_value(json!({"metadata": metadata, "status": {"conditions": conditions}})).unwrap();
            let (rollback, later) = decide([&pod].into_iter(), "b", ("a", &PodTemplateSpec::default()), (since, now));
            (rollback.is_some(), later.map(|at| at.to_string()))
        };
        let decided = |conditions| decided_by(Timestamp::UNIX_EPOCH, conditions);
        let unready = |since: Value| json!([{"type": "Ready", "status": "False", "lastTransitionTime": since}]);
        assert_eq!(decided(unready(json!("2026-01-01T23:50:00Z"))), (true, None));
        let soon = Some("2026-01-02T00:05:00Z".to_owned());
        assert_eq!(decided(unready(json!("2026-01-01T23:55:00Z"))), (false, soon));
        assert_eq!(decided(unready(Value::Null)), (false, None), "nobody knows since when");
        assert_eq!(decided(json!([])), (true, None), "its node has never said anything");
        let restarted: Timestamp = "2026-01-01T23:55:00Z".parse().unwrap();
        let ahead = unready(json!("2027-01-01T00:00:00Z"));
        assert_eq!(decided_by(restarted, ahead), (false, Some("2026-01-02T00:05:00Z".to_owned())));
        assert_eq!(decided_by(restarted, json!([])), (false, Some("2026-01-02T00:05:00Z".to_owned())));
    }
}
