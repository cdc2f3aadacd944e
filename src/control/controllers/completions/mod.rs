//! Keeps a completed task from running again when its pod is replaced. See [`crate::pods::completion`].
//!
//! The record is on the ReplicaSet or ControllerRevision, so a new template runs its tasks, and a rollback does not. It
//! is written before any pod is created or deleted, and without webhooks, which must not hold up a failover.

mod core;

use std::sync::Arc;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::Pod;
use phalanx_api::Status;
use phalanx_objects::ApiObject;

pub(crate) use self::core::Completions;
use crate::deployment::template::{annotate, annotation};
use crate::pods::completion::{COMPLETED_TASKS, may_complete};
use crate::revisions::Revisions;
use crate::revisions::core::{POD_REVISION, name};
use crate::writer::Writer;

impl Completions {
    /// Writes the record, and returns the revision if that has changed it.
    pub async fn save<K: ApiObject>(&self, writer: &Writer, revision: &K) -> Result<Option<K>, Status> {
        let record = self.record();
        if annotation(revision.metadata(), COMPLETED_TASKS).unwrap_or_default() == record {
            return Ok(None);
        }

        tracing::debug!(revision = ?revision.metadata().name, %record, "recording completed tasks");
        let mut revision = revision.clone();
        annotate(revision.metadata_mut(), COMPLETED_TASKS, record);
        writer.unasked().update(&revision).await.map(Some)
    }
}

/// Records the completions of a StatefulSet's or DaemonSet's `pods` in its `known` revisions, and marks the `new` pods.
/// `is_wanted` returns whether an ordinal or a node still exists.
pub(crate) async fn carry_over(
    writer: &Writer,
    revisions: &Revisions,
    known: &[Arc<ControllerRevision>],
    pods: &[Arc<Pod>],
    mut new: Vec<&mut Pod>,
    is_wanted: &(dyn Fn(&str) -> bool + Sync),
) -> Result<(), Status> {
    for revision in known {
        let own: Vec<Arc<Pod>> = pods.iter().filter(|pod| may_complete(pod) && is_of(pod, revision)).cloned().collect();
        let mut completions = Completions::of(&revision.metadata, &own, |place| usize::from(is_wanted(place)));
        if let Some(written) = completions.save(writer, &**revision).await? {
            revisions.keep(written);
        }

        for pod in &mut new {
            if is_of(pod, revision) {
                completions.pass_on(pod);
            }
        }
    }
    Ok(())
}

/// A StatefulSet's pod has the name of its revision, and a DaemonSet's pod has the same label as its revision.
fn is_of(pod: &Pod, revision: &ControllerRevision) -> bool {
    let [own, hash] = [&pod.metadata, &revision.metadata].map(|meta| meta.labels.as_ref()?.get(POD_REVISION));
    own.is_some_and(|own| own == name(revision) || Some(own) == hash)
}

#[cfg(test)]
mod tests;
