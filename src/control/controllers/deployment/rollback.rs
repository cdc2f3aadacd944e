//! Automatic rollback to the last complete revision, if a later one crashes or misses its `progressDeadlineSeconds`,
//! and the Deployment opts in.
//!
//! Pure. A rollback happens once: a revision that was complete before is never rolled back itself. See
//! `revisions/probation` for the life of a revision.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DeploymentStatus, ReplicaSet};
use k8s_openapi::api::core::v1::Pod;
use phalanx_api::release::Change;

use super::core::Pass;
use super::rollout::{desired, has_default_budget, max_surge, replicas};
use super::status::{
    PROGRESSING, REPLICA_FAILURE, TIMED_OUT, available, condition, has_progress_deadline, progress_deadline,
    remove_condition, says_complete, set_condition,
};
use super::template::{HASH_LABEL, annotate, revision};
use crate::ownership::is_controlled_by;
use crate::pods;
use crate::revisions::probation::{PERIOD, Probation, min_ready_seconds, was_complete};
use crate::revisions::rollback::{Rollback, in_release, is_wanted, may_return_alone};

/// The annotation of a ReplicaSet or a ControllerRevision that was rolled out, and did not crash.
pub const COMPLETE: &str = "phalanx.dev/complete";
/// The condition of a Deployment that was rolled back automatically.
pub const ROLLED_BACK: &str = "RolledBack";
/// The reason of that condition after a crash.
const CRASHED: &str = "RestartIntensityExceeded";
/// Its reason after the failure of a project's release.
const RELEASE_FAILED: &str = "ReleaseFailed";

impl Pass<'_> {
    /// Marks the sets that have proven themselves according to the stored status.
    pub(super) fn note_complete(&mut self, stored: Option<&DeploymentStatus>) {
        let Some(stored) = stored else { return };
        let Some(probation) = Probation::of(&self.deployment.metadata) else { return };

        for at in 0..self.members.len() {
            let set = &self.members[at].set;
            let is_proven = match self.new == Some(at) {
                true => probation_ends(stored, set).is_some_and(|end| end <= self.now) && !self.is_down(set),
                false => self.was_serving(stored, set, probation),
            };

            if is_proven {
                let member = &mut self.members[at];
                member.changed |= annotate(&mut member.set.metadata, COMPLETE, "true".to_owned());
            }
        }
    }

    /// Restarts the deadline for a set that is used again, because the recorded progress was another set's.
    pub(super) fn give_time(&mut self, set: &str) {
        if is_wanted(&self.deployment.metadata) && has_progress_deadline(&self.deployment) {
            let status = self.deployment.status.get_or_insert_default();
            let message = format!("Found new replica set \"{set}\"");
            set_condition(status, PROGRESSING, "True", "FoundNewReplicaSet", message, self.now);
        }
    }

    /// The `minReadySeconds` of the current set. A rollback does not wait for the monitor, and a finished rollout no
    /// longer needs it.
    pub(super) fn min_ready_seconds(&self) -> Option<i32> {
        let own = self.deployment.spec.as_ref().and_then(|spec| spec.min_ready_seconds);
        let Some(status) = &self.deployment.status else { return min_ready_seconds(&self.deployment.metadata, own) };

        let is_rolled_out = self.new.is_some_and(|new| says_complete(status, &self.members[new].set));
        let is_returning = self.new.is_some() && self.unproven().is_none() && condition(status, ROLLED_BACK).is_some();

        if is_rolled_out || is_returning { own } else { min_ready_seconds(&self.deployment.metadata, own) }
    }

    /// Whether each old pod stays until a new one has stayed up, although the default `maxUnavailable` would allow less.
    /// That ends when new pods find no room beside the old ones.
    pub(super) fn keeps_old_pods(&self) -> bool {
        let deployment = &self.deployment;
        if !is_wanted(&deployment.metadata) || !has_default_budget(deployment) || max_surge(deployment) == 0 {
            return false;
        }

        let is_refused = deployment.status.as_ref().and_then(|status| condition(status, REPLICA_FAILURE)).is_some();
        let has_no_node = |pod: &Pod| pods::condition(pod, "PodScheduled").is_some_and(|found| found.status == "False");

        !is_refused && self.unproven().is_some_and(|new| !self.pods_of(new).any(has_no_node))
    }

    /// Decides on a rollback from the status after this pass, and records the decision there. If it is too early to
    /// decide, returns when to try again.
    pub(super) fn roll_back(&self, status: &mut DeploymentStatus) -> (Option<Rollback>, Option<Timestamp>) {
        let change = in_release(&self.deployment.metadata);
        let has_returned = matches!(change, Some(Change::Returned(_)));
        if let Some(change) = change.filter(|_| !self.can_return_alone()) {
            self.show_verdict(change, status);
            let ends = self.unproven().and_then(|new| probation_ends(status, new));
            return (None, ends.filter(|end| *end > self.now));
        }

        let Some(new) = self.unproven() else { return (None, None) };
        // The release's failure would be reported again.
        if !has_returned {
            remove_condition(status, ROLLED_BACK);
        }

        let Some(probation) = Probation::of(&self.deployment.metadata) else { return (None, None) };
        let Some(deadline) = progress_deadline(&self.deployment) else { return (None, None) };
        let ends = probation_ends(status, new);
        let undecided = (None, ends.filter(|end| *end > self.now));
        let Some(good) = self.last_good() else { return undecided };
        let Some(mut template) = good.spec.as_ref().and_then(|spec| spec.template.clone()) else { return undecided };

        let from = revision(&new.metadata);
        let to = revision(&good.metadata);
        // A set that outlasts its probation has had no ready pod since then.
        let down_since = ends.filter(|end| *end <= self.now);
        let is_late = down_since.is_some()
            || condition(status, PROGRESSING).is_some_and(|found| found.reason.as_deref() == Some(TIMED_OUT));
        // The whole cluster may have been off before this controller started, so give the rollout its full time.
        let due =
            down_since.map_or(self.since, |down| down.max(self.since)).checked_add(deadline).unwrap_or(Timestamp::MAX);

        // Another try costs nothing while all the good pods are still there.
        let can_wait = replicas(good) >= desired(&self.deployment);
        let failure = |pod| {
            let crash = probation.crash(pod, self.now)?;
            (!(crash.may_be_bad_luck() && (can_wait || pods::is_ready(pod)))).then_some(crash)
        };

        let (reason, message) = match self.pods_of(new).find_map(failure) {
            Some(crash) => (CRASHED, crash.message(from, to)),
            None if !is_late => return undecided,
            None if due > self.now => return (None, Some(due)),
            None => {
                let seconds = deadline.as_secs();
                (TIMED_OUT, format!("Revision {from} made no progress for {seconds} s: rolling back to revision {to}"))
            }
        };

        // `kubectl rollout status` fails only for this reason.
        set_condition(status, PROGRESSING, "False", TIMED_OUT, message.clone(), self.now);
        set_condition(status, ROLLED_BACK, "True", reason, message.clone(), self.now);

        if let Some(labels) = template.metadata.as_mut().and_then(|meta| meta.labels.as_mut()) {
            labels.remove(HASH_LABEL);
        }

        (Some(Rollback { template, message }), None)
    }

    fn can_return_alone(&self) -> bool {
        let templates = [self.unproven(), self.last_good()].map(|set| set?.spec.as_ref()?.template.as_ref());

        matches!(templates, [Some(from), Some(to)] if may_return_alone(&self.deployment.metadata, from, to))
    }

    /// Reports the rollback of a whole release like the Deployment's own.
    fn show_verdict(&self, change: Change, status: &mut DeploymentStatus) {
        let is_own = condition(status, ROLLED_BACK).is_some_and(|it| it.reason.as_deref() != Some(RELEASE_FAILED));
        let report = match change {
            Change::Returned(report) => report,
            Change::Closed | Change::Stayed(_) if is_own => return,
            _ => return remove_condition(status, ROLLED_BACK),
        };

        if condition(status, ROLLED_BACK).is_none() {
            set_condition(status, PROGRESSING, "False", TIMED_OUT, report.clone(), self.now);
            set_condition(status, ROLLED_BACK, "True", RELEASE_FAILED, report, self.now);
        }
    }

    /// Whether an old set was rolled out when the next revision followed it.
    fn was_serving(&self, stored: &DeploymentStatus, set: &ReplicaSet, probation: Probation) -> bool {
        let wanted = desired(&self.deployment);
        let is_rolled_out = says_complete(stored, set);
        if !is_rolled_out && (wanted == 0 || (self.new.is_some() && self.unproven().is_none())) {
            return false;
        }

        // A first revision that has only just started is better than none.
        if self.last_good().is_none() {
            return is_rolled_out
                || self.pods_of(set).filter(|pod| probation.is_up(pod, self.now)).count() >= wanted as usize;
        }

        // It may be replaced because it fails.
        let is_steady = !self.is_down(set) && self.pods_of(set).all(|pod| probation.is_steady(pod, self.now));
        is_steady && (is_rolled_out || available(set) >= wanted)
    }

    /// Whether a set has pods, and none of them is ready.
    fn is_down(&self, set: &ReplicaSet) -> bool {
        self.pods_of(set).next().is_some() && !self.pods_of(set).any(pods::is_ready)
    }

    /// The set of the current template, unless it is complete.
    fn unproven(&self) -> Option<&ReplicaSet> {
        Some(&self.members[self.new?].set).filter(|new| !was_complete(&new.metadata))
    }

    fn last_good(&self) -> Option<&ReplicaSet> {
        let old = self.old_by_age().into_iter().map(|at| &self.members[at].set);

        old.filter(|set| was_complete(&set.metadata) && set.metadata.deletion_timestamp.is_none())
            .max_by_key(|set| revision(&set.metadata))
    }

    fn pods_of<'a>(&'a self, set: &'a ReplicaSet) -> impl Iterator<Item = &'a Pod> {
        let uid = set.metadata.uid.as_deref().unwrap_or_default();

        self.pods
            .iter()
            .map(|pod| &**pod)
            .filter(move |pod| pods::is_active(pod) && is_controlled_by(&pod.metadata, uid))
    }
}

/// When a set that is rolled out becomes complete.
fn probation_ends(status: &DeploymentStatus, set: &ReplicaSet) -> Option<Timestamp> {
    let rolled_out = condition(status, PROGRESSING).filter(|_| says_complete(status, set))?;

    rolled_out.last_update_time.as_ref()?.0.checked_add(PERIOD).ok()
}
