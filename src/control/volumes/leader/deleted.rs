//! Gives a claim the data of a deleted one, and erases such data when a copy needs its space.

use futures::future::join_all;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use phalanx_api::replication::Record;
use phalanx_api::volume_data::{DeletedClaim, Place, may_restore};
use phalanx_pods::volumes::local_directory;

use super::VolumeData;
use super::error::Failure;
use super::nodes::{JOB_TIMEOUT, target};
use super::records::{Subject, name, namespace};
use crate::deleted::{listing, merged};
use crate::jobs::{Cause, DeletedJob, Job, Report};

impl VolumeData {
    /// Finds the data of the deleted claim `of`, if the namespace of `claim` may have it.
    pub(super) async fn deleted_claim(
        &self,
        claim: &PersistentVolumeClaim,
        of: &str,
        id: &str,
    ) -> Result<DeletedClaim, Failure> {
        let job = listing(namespace(claim), Some(of));
        let nodes: Vec<String> =
            self.watches.nodes.informer().objects().iter().map(|node| name(&**node).to_owned()).collect();
        let answers = join_all(nodes.iter().map(|node| self.nodes.ask(node, &job))).await;
        let all = merged(nodes.iter().cloned().zip(answers.into_iter().map(Result::ok)));

        // A node learns only a little later that a volume uses what it has revived.
        let volumes = self.watches.volumes.informer().objects();
        let is_free = |path: &str| volumes.iter().all(|volume| local_directory(volume) != Some(path));
        let owner = self.watches.namespaces.informer().get(namespace(claim));
        let is_allowed = |origin: &str| owner.as_ref().is_some_and(|owner| may_restore(&owner.metadata, origin));

        let is_wanted = |found: &DeletedClaim| {
            found.snapshot.id == id && is_allowed(&found.snapshot.namespace_uid) && is_free(&found.path)
        };
        let is_pending = |volume: &PersistentVolume| {
            let is_named = DeletedClaim::of(volume, 0)
                .is_some_and(|other| other.snapshot.id == id && other.namespace == namespace(claim));
            is_named && Record::of(volume).is_some_and(|record| !record.primary.is_erased)
        };
        match (all.items.into_iter().find(is_wanted), all.silent.into_iter().next()) {
            (Some(found), _) => Ok(found),
            _ if volumes.iter().any(|volume| is_pending(volume)) => Err(Failure::DeletedPending(of.to_owned())),
            (None, Some(node)) => Err(Failure::DeletedUnknown { claim: of.to_owned(), node }),
            (None, None) => Err(Failure::DeletedGone(of.to_owned())),
        }
    }

    /// Whether a deleted claim's data is still whole. Its node stops listing it before it erases any file.
    pub(super) async fn is_still_kept(&self, deleted: &DeletedClaim) -> Result<bool, Failure> {
        let job = listing(&deleted.namespace, Some(&deleted.snapshot.claim));
        let report = self.nodes.run(&deleted.node, &job, JOB_TIMEOUT).await?;
        Ok(matches!(report, Report::Deleted(all) if all.iter().any(|kept| kept.path == deleted.path)))
    }

    /// Renames a deleted claim's directory to `to`. Returns false if it must be copied instead.
    pub(super) async fn revive(&self, deleted: &DeletedClaim, to: &Place, subject: &Subject) -> Result<bool, Failure> {
        if deleted.node != to.node {
            return Ok(false);
        }

        let job = DeletedJob::Revive { id: deleted.snapshot.id.clone(), into: target(to, &subject.volume) };
        Ok(matches!(self.nodes.run(&to.node, &Job::Deleted(job), JOB_TIMEOUT).await?, Report::Answer(true)))
    }

    /// Returns whether a copy that has ended with this `failure` is worth another attempt, because deleted claims have
    /// made room for it. `count` starts at 1, and doubles so that many small claims need few attempts.
    pub(super) async fn makes_room(&self, failure: Option<&Failure>, to: &Place, count: &mut usize) -> bool {
        let Some(&Failure::OnNode { cause: Cause::NoSpace, missing_bytes, .. }) = failure else { return false };

        let job = Job::Deleted(DeletedJob::MakeRoom { path: to.path.clone().into(), count: *count, missing_bytes });
        *count = count.saturating_mul(2);
        matches!(self.nodes.run(&to.node, &job, JOB_TIMEOUT).await, Ok(Report::Answer(true)))
    }
}
