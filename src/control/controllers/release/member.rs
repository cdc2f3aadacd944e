//! One object that a release has changed, and how its new pods are doing. Pure.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use phalanx_api::release::{Change, RELEASE, RETIRED, Stamp};
use phalanx_api::rollback::{AUTO_ROLLBACK, MONITOR, monitor_seconds};
use phalanx_api::{Object, meta};
use phalanx_pods::unschedulable::ClaimWait;
use serde_json::Value;

use super::{REVISION, SERVICE};
use crate::deployment::template::annotation;
use crate::pods;
use crate::pods::exits::{Cause, Exit};
use crate::revisions::probation::{PERIOD, Probation};

/// The default of Deployments. The other kinds have no such field.
const PROGRESS_DEADLINE_S: u64 = 600;
/// The reasons for which a container does not start without help: a missing image, and others.
const NO_IMAGE: [&str; 4] = ["ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"];
const NOT_CREATED: [&str; 2] = ["CreateContainerConfigError", "CreateContainerError"];

pub(super) struct Member<'a> {
    pub object: &'a Object,
    pub stamp: Stamp,
    /// The object before the release, if that is known.
    pub before: Option<Object>,
    pub new_pods: Vec<&'a Pod>,
    old_pods: Vec<&'a Pod>,
}

impl<'a> Member<'a> {
    /// Returns `None` unless the object has an open stamp. `all` are the pods of the project.
    pub fn of(object: &'a Object, all: &'a [Pod]) -> Option<Self> {
        let stamp = Stamp::of(object).filter(Stamp::is_open)?;
        let before = match &stamp.change {
            Change::Updated(undo) => Some(undo.restore(object)),
            _ => None,
        };

        let is_own = |pod: &&Pod| {
            let service = pod.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE));
            service.is_some_and(|service| service == meta::name(object)) && !pods::is_terminating(pod)
        };
        let is_new = |pod: &&Pod| annotation(&pod.metadata, REVISION) == revision(object);
        let (new_pods, old_pods) = all.iter().filter(is_own).partition(is_new);
        Some(Self { object, stamp, before, new_pods, old_pods })
    }

    pub fn name(&self) -> String {
        named(self.object)
    }

    pub fn service(&self) -> Option<&'a str> {
        meta::label(self.object, SERVICE)
    }

    pub fn is_retired(&self) -> bool {
        meta::label(self.object, RELEASE) == Some(RETIRED)
    }

    /// Whether it is meant to keep pods running.
    pub fn runs(&self) -> bool {
        is_workload(self.object) && !self.is_retired() && !meta::is_terminating(self.object)
    }

    pub fn asks_for_rollback(&self) -> bool {
        meta::annotation(self.object, AUTO_ROLLBACK) == Some("true")
    }

    pub fn is_job(&self) -> bool {
        meta::kind(self.object) == "Job"
    }

    /// Whether it is a Job with this condition.
    pub fn has_ended(&self, how: &str) -> bool {
        self.is_job() && self.has_condition(how)
    }

    pub fn has_condition(&self, name: &str) -> bool {
        items(&self.object["status"]["conditions"]).any(|found| found["type"] == name && found["status"] == "True")
    }

    /// Whether it is a Job or another task that has completed, and so may have migrated data.
    pub fn has_run(&self) -> bool {
        self.has_ended("Complete") || self.replaces_pods() && self.new_pods.iter().any(|pod| has_completed(pod))
    }

    /// Why it has failed, if it has.
    pub fn failure(&self, now: Timestamp) -> Option<String> {
        if self.has_ended("Failed") {
            return Some(format!("{} ended with an error", self.name()));
        }

        // The release is not the cause if it has only scaled these pods.
        if !self.replaces_pods() {
            return None;
        }
        if revision(self.object) != meta::annotation(self.object, REVISION) {
            return Some(format!("{} was rolled back", self.name()));
        }

        // Another try costs nothing while all the old pods are still there.
        let can_wait = self.old_pods.len() >= self.replicas();
        self.new_pods.iter().find_map(|pod| {
            let crash = self.probation().crash(pod, now)?;
            let gets_another_try = match self.asks_for_rollback() {
                true => crash.may_be_bad_luck() && (can_wait || pods::is_ready(pod)),
                // It may have been waiting for another service, and have recovered.
                false => !crash.is_third() || is_running(pod),
            };
            (!gets_another_try).then(|| format!("{} keeps crashing ({crash})", self.name()))
        })
    }

    /// Whether it was still starting when the last failed run of `other` began, which may need it.
    pub fn excuses(&self, other: &Self, now: Timestamp) -> bool {
        if other.asks_for_rollback() || !other.replaces_pods() || !self.replaces_pods() {
            return false;
        }

        let exits = other.new_pods.iter().flat_map(|pod| Exit::all_of(pod));
        let retried = exits.filter(|exit| !exit.is_final && matches!(exit.cause, Cause::Failed | Cause::Ended));
        let Some(tried) = retried.filter_map(|exit| exit.state.started_at.as_ref().map(|at| at.0)).max() else {
            return false;
        };

        // A database without a health check is ready before it listens.
        let warm_up = if meta::kind(self.object) == "StatefulSet" { PERIOD } else { SignedDuration::ZERO };
        let was_up = |pod: &Pod| {
            let since = pods::condition(pod, "Ready").and_then(|ready| ready.last_transition_time.as_ref());
            has_completed(pod) || pods::is_ready(pod) && since.is_none_or(|at| tried.duration_since(at.0) > warm_up)
        };
        self.replicas() > 0 && self.failure(now).is_none() && !self.new_pods.iter().copied().any(was_up)
    }

    /// Whether all its pods are new, and have stayed up.
    pub fn is_up(&self, now: Timestamp) -> bool {
        let probation = self.probation();
        // A container that has crashed must outlive that run, or it may crash at the same point again.
        let has_stayed_up = |pod: &Pod| {
            let exits = Exit::all_of(pod).filter(|exit| self.replaces_pods() && exit.cause != Cause::NotStarted);
            let ran = exits.filter(|exit| exit.is_crash(probation.monitor())).map(|exit| exit.ran().as_secs()).max();
            let longer = ran.and_then(|ran| i32::try_from(ran).ok()).unwrap_or(0);
            pods::is_available(pod, probation.monitor_seconds.saturating_add(longer), now)
        };
        let up = self.new_pods.iter().filter(|pod| has_stayed_up(pod) || has_completed(pod));
        let is_observed = self.object["status"]["observedGeneration"].as_i64() >= Some(meta::generation(self.object));

        !self.runs() || self.object["spec"]["paused"] == true || is_observed && up.count() >= self.replicas()
    }

    /// Whether it has new pods, and none of them is ready.
    pub fn is_down(&self) -> bool {
        let is_well = self.new_pods.iter().any(|pod| pods::is_ready(pod) || has_completed(pod));
        self.runs() && !self.new_pods.is_empty() && !is_well
    }

    /// Whether it has new pods, and all of them have started this container from the image with this digest.
    pub fn has_started_only(&self, container: &str, digest: &str) -> bool {
        let is_match = |status: &ContainerStatus| status.name == container && status.image_id.ends_with(digest);
        !self.new_pods.is_empty() && self.new_pods.iter().all(|pod| containers(pod).iter().any(is_match))
    }

    /// Whether no new pod has found its image.
    pub fn lacks_image(&self) -> bool {
        let lacks = |status: &ContainerStatus| waits_for(status).is_some_and(|reason| NO_IMAGE.contains(&reason));
        self.is_down() && self.new_pods.iter().all(|pod| containers(pod).iter().any(lacks))
    }

    /// What keeps a new pod from starting, if waiting is unlikely to help.
    pub fn obstacle(&self) -> Option<String> {
        let is_lasting = |reason: &&str| NO_IMAGE.contains(reason) || NOT_CREATED.contains(reason);

        self.new_pods.iter().filter(|_| self.replaces_pods() || self.is_job()).find_map(|pod| {
            // A volume may take minutes to be provisioned.
            let unscheduled = pods::condition(pod, "PodScheduled").filter(|found| found.status == "False");
            let message = unscheduled.map(|found| found.message.as_deref().unwrap_or_default());
            let has_no_node = message.is_some_and(|message| ClaimWait::find(message) != Some(ClaimWait::Unbound));

            let waiting = containers(pod).iter().filter_map(waits_for).find(is_lasting);
            let reason = waiting.or(has_no_node.then_some("Unschedulable"))?;
            Some(format!("{} cannot start ({reason})", self.name()))
        })
    }

    /// How long its rollout may make no progress.
    pub fn deadline(&self) -> Duration {
        let own = self.object["spec"]["progressDeadlineSeconds"].as_u64().unwrap_or(PROGRESS_DEADLINE_S);
        Duration::from_secs(own) + self.probation().monitor().unsigned_abs()
    }

    pub fn replaces_pods(&self) -> bool {
        self.runs() && self.before.as_ref().is_none_or(|before| revision(before) != revision(self.object))
    }

    pub fn replicas(&self) -> usize {
        let scheduled = self.object["status"]["desiredNumberScheduled"].as_u64();
        self.object["spec"]["replicas"].as_u64().or(scheduled).unwrap_or(0) as usize
    }

    fn probation(&self) -> Probation {
        Probation { monitor_seconds: monitor_seconds(meta::annotation(self.object, MONITOR)) }
    }
}

/// Whether an object is a Deployment, a StatefulSet or a DaemonSet.
pub(super) fn is_workload(object: &Object) -> bool {
    !matches!(meta::kind(object), "Service" | "Job")
}

/// Whether an object is a Service with ports of the nodes.
pub(super) fn is_published(object: &Object) -> bool {
    matches!(object["spec"]["type"].as_str(), Some("LoadBalancer" | "NodePort"))
}

/// Whether a pod of a service is terminating.
pub(super) fn is_stopping(all: &[Pod]) -> bool {
    let is_replica = |pod: &Pod| pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(SERVICE));
    all.iter().any(|pod| is_replica(pod) && pods::is_terminating(pod))
}

pub(super) fn named(object: &Object) -> String {
    format!("{}/{}", meta::kind(object).to_lowercase(), meta::name(object))
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn revision(workload: &Object) -> Option<&str> {
    meta::annotation(&workload["spec"]["template"], REVISION)
}

fn containers(pod: &Pod) -> &[ContainerStatus] {
    pod.status.as_ref().and_then(|status| status.container_statuses.as_deref()).unwrap_or_default()
}

fn waits_for(status: &ContainerStatus) -> Option<&str> {
    status.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
}

pub(super) fn is_running(pod: &Pod) -> bool {
    let runs = |status: &ContainerStatus| status.state.as_ref().is_some_and(|state| state.running.is_some());
    pods::is_ready(pod) || !containers(pod).is_empty() && containers(pod).iter().all(runs)
}

fn has_completed(pod: &Pod) -> bool {
    Exit::all_of(pod).any(|exit| exit.cause == Cause::Completed && containers(pod).contains(exit.container))
}
