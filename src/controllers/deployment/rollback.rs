//! Automatic rollback to the last complete revision, if a later one misses its `progressDeadlineSeconds` and the
//! Deployment opts in.
//!
//! Pure. A rollback happens once: a revision that was complete before is never rolled back itself.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DeploymentStatus, ReplicaSet};

use super::core::Pass;
use super::status::{
    PROGRESSING, TIMED_OUT, condition, progress_deadline, remove_condition, says_complete, set_condition,
};
use super::template::{HASH_LABEL, annotate, annotation, revision};
use crate::revisions::rollback::{Rollback, is_wanted};

/// The annotation of a ReplicaSet, or of a DaemonSet's revision, whose rollout was once complete.
pub const COMPLETE: &str = "phalanx.dev/complete";
/// The condition of a Deployment that was rolled back automatically.
pub const ROLLED_BACK: &str = "RolledBack";

fn was_complete(set: &ReplicaSet) -> bool {
    annotation(&set.metadata, COMPLETE).is_some()
}

impl Pass<'_> {
    /// Marks the set whose rollout is complete according to the stored status.
    pub(super) fn note_complete(&mut self, stored: Option<&DeploymentStatus>) {
        let Some(stored) = stored.filter(|_| is_wanted(&self.deployment.metadata)) else { return };
        for member in self.members.iter_mut().filter(|member| says_complete(stored, &member.set)) {
            member.changed |= annotate(&mut member.set.metadata, COMPLETE, "true".to_owned());
        }
    }

    /// Restarts the deadline for a set that is used again, because the missed deadline was another set's.
    pub(super) fn give_time(&mut self, set: &str) {
        let (goes_back, now) = (is_wanted(&self.deployment.metadata), self.now);
        let status = self.deployment.status.get_or_insert_default();
        let reason = condition(status, PROGRESSING).and_then(|condition| condition.reason.as_deref());
        if goes_back && reason == Some(TIMED_OUT) {
            let message = format!("Found new replica set \"{set}\"");
            set_condition(status, PROGRESSING, "True", "FoundNewReplicaSet", message, now);
        }
    }

    /// Decides on a rollback from the status after this pass, and records the decision there. If it is too early to
    /// decide, returns when to try again.
    pub(super) fn roll_back(&self, status: &mut DeploymentStatus) -> (Option<Rollback>, Option<Timestamp>) {
        let new = self.new.map(|new| &self.members[new].set);
        let Some(new) = new.filter(|new| !was_complete(new)) else { return (None, None) };
        let is_late =
            condition(status, PROGRESSING).is_some_and(|progressing| progressing.reason.as_deref() == Some(TIMED_OUT));
        let old = self.old_by_age().into_iter().map(|at| &self.members[at].set);
        let good = old
            .filter(|set| was_complete(set) && set.metadata.deletion_timestamp.is_none())
            .max_by_key(|set| revision(&set.metadata))
            .filter(|_| is_late && is_wanted(&self.deployment.metadata));
        let Some((good, mut template)) = good.and_then(|good| Some((good, good.spec.as_ref()?.template.clone()?)))
        else {
            remove_condition(status, ROLLED_BACK);
            return (None, None);
        };
        let deadline = progress_deadline(&self.deployment).unwrap_or_default();
        // The whole cluster may have been off before this controller started, so give the rollout its full time.
        let due = self.since.checked_add(deadline).unwrap_or(Timestamp::MAX);
        if due > self.now {
            return (None, Some(due));
        }
        if let Some(labels) = template.metadata.as_mut().and_then(|meta| meta.labels.as_mut()) {
            labels.remove(HASH_LABEL);
        }
        let (deadline, from, to) = (deadline.as_secs(), revision(&new.metadata), revision(&good.metadata));
        let message = format!("Revision {from} made no progress for {deadline} s: rolling back to revision {to}");
        set_condition(status, ROLLED_BACK, "True", TIMED_OUT, message.clone(), self.now);
        (Some(Rollback { template, message }), None)
    }
}
