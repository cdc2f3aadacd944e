//! ControllerRevisions: the template history of StatefulSets and DaemonSets, which allows rollbacks.
//!
//! They have no controller of their own; the controllers of both kinds use this module. [`core`] decides, [`Revisions`]
//! writes, and [`rollback`] decides on automatic rollbacks.

pub mod core;
pub(crate) mod probation;
pub mod rollback;

use std::sync::Arc;
use std::time::Instant;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use parking_lot::Mutex;

use self::core::Found;
use self::rollback::Rollback;
use crate::deployment::COMPLETE;
use crate::deployment::template::annotate;
use crate::index::Index;
use crate::ownership::{Claim, claim, controller_of, controller_reference, is_controlled_by, key_of};
use crate::reconcile::Key;
use crate::writer::Writer;
use phalanx_api::Status;
use phalanx_objects::{ApiObject, DeleteOptions, Deleted, EventType, InformerEvent};

/// How many other names are tried after a collision. Hashes have only 32 bits.
const COLLISIONS_MAX: i32 = 8;

/// A controller's cache and writer of revisions.
pub struct Revisions {
    writer: Writer,
    index: Mutex<Index<ControllerRevision>>,
}

impl Revisions {
    pub fn new(writer: Writer) -> Revisions {
        Revisions { writer, index: Mutex::default() }
    }

    /// Applies an informer event. Adds the key of an owner of `kind` that has lost a revision.
    pub fn shown(&self, event: &InformerEvent<ControllerRevision>, kind: &str, keys: &mut Vec<Key>) {
        self.index.lock().shown(event);
        if let InformerEvent::Deleted(old) = event
            && let Some(owner) = controller_of(&old.metadata).filter(|owner| owner.kind == kind)
        {
            let namespace = old.metadata.namespace.as_deref().unwrap_or_default();
            keys.push(format!("{namespace}/{}", owner.name).into());
        }
    }

    /// The revisions of `owner`, the oldest first. Adopts the orphans that it selects.
    pub async fn of<O: ApiObject>(
        &self,
        owner: &O,
        selector: &LabelSelector,
    ) -> Result<Vec<Arc<ControllerRevision>>, Status> {
        let meta = owner.metadata();
        let (mut own, orphans) = {
            let mut index = self.index.lock();
            index.expire(Instant::now());
            let own = index.owned_by(meta.uid.as_deref().unwrap_or_default());
            (own, index.orphans_in(meta.namespace.as_deref().unwrap_or_default()))
        };
        for orphan in orphans {
            if claim(meta, selector, &orphan.metadata) == Claim::Adopt {
                self.writer.still_exists(owner).await?;
                own.push(self.keep(self.writer.adopt(owner, &*orphan).await?));
            }
        }
        core::sort(&mut own);
        Ok(own)
    }

    /// The revision of `template`: one of `known`, renumbered to be the newest if necessary, or a new one. `collisions`
    /// counts name collisions.
    pub async fn current<O: ApiObject>(
        &self,
        owner: &O,
        template: &PodTemplateSpec,
        hash_label: &str,
        known: &[Arc<ControllerRevision>],
        collisions: &mut i32,
    ) -> Result<Arc<ControllerRevision>, Status> {
        let data = core::data(template);
        let number = match core::find(known, &data) {
            Found::Newest(revision) => return Ok(revision),
            Found::Again(revision) => return Ok(self.keep(self.writer.update(&*revision).await?)),
            Found::None(number) => number,
        };
        let meta = owner.metadata();
        let last = collisions.saturating_add(COLLISIONS_MAX);
        loop {
            let reference = controller_reference(O::API_VERSION, O::KIND, meta);
            let revision = core::new(meta, reference, template, hash_label, number, *collisions);
            let taken = match self.writer.create(meta.namespace.as_deref(), &revision).await {
                Ok(created) => return Ok(self.keep(created)),
                Err(status) if status.http_code() == 409 => status,
                Err(status) => return Err(status),
            };
            let api = self.writer.registry().api::<ControllerRevision>();
            let there = api.get(meta.namespace.as_deref(), core::name(&revision)).await?;
            let ours = is_controlled_by(&there.metadata, meta.uid.as_deref().unwrap_or_default());
            if ours && there.data == revision.data {
                // Created earlier, and not in the cache yet.
                return Ok(self.keep(there));
            }
            if *collisions >= last {
                return Err(taken);
            }
            *collisions += 1;
        }
    }

    /// Marks a revision's rollout as having been complete.
    pub async fn note_complete(&self, revision: &ControllerRevision) -> Result<(), Status> {
        let mut complete = revision.clone();
        annotate(&mut complete.metadata, COMPLETE, "true".to_owned());
        self.keep(self.writer.update(&complete).await?);
        Ok(())
    }

    /// Marks a revision as complete if that is `due`. Returns when to reconcile again.
    pub(crate) async fn complete_at(
        &self,
        revision: &ControllerRevision,
        due: Option<Timestamp>,
    ) -> Result<Option<Timestamp>, Status> {
        if due.is_some_and(|due| due <= Timestamp::now()) {
            self.note_complete(revision).await?;
        }

        Ok(due)
    }

    /// Rolls a workload back, using `put` to set its template. `seen` is the version that was decided on; a later
    /// change by a user takes precedence.
    pub async fn go_back<O: ApiObject>(
        &self,
        workloads: &Mutex<Index<O>>,
        seen: &O,
        back: &Rollback,
        put: impl FnOnce(&mut O, PodTemplateSpec),
    ) -> Result<(), Status> {
        let newest = workloads.lock().get(&key_of(seen.metadata())).cloned();
        let same = newest.filter(|newest| newest.metadata().generation == seen.metadata().generation);
        let release = rollback::in_release(seen.metadata());
        let same = same.filter(|newest| rollback::in_release(newest.metadata()) == release);
        let Some(workload) = same else { return Ok(()) };
        let mut next = (*workload).clone();
        put(&mut next, back.template.clone());

        let written = self.writer.update(&next).await?;
        workloads.lock().wrote(Arc::new(written), Instant::now());
        self.writer.remember(&*workload, EventType::Warning, &format!("{}Rollback", O::KIND), &back.message);
        Ok(())
    }

    /// Deletes the unused revisions of `known` beyond `limit`.
    pub async fn prune(
        &self,
        known: &[Arc<ControllerRevision>],
        limit: Option<i32>,
        in_use: impl Fn(&ControllerRevision) -> bool,
    ) -> Result<(), Status> {
        for revision in core::surplus(known, limit, in_use) {
            if let Some(Deleted::Removed(_)) | None = self.writer.delete(&*revision, DeleteOptions::default()).await? {
                self.index.lock().removed(&revision.metadata, Instant::now());
            }
        }
        Ok(())
    }

    pub(crate) fn keep(&self, revision: ControllerRevision) -> Arc<ControllerRevision> {
        let revision = Arc::new(revision);
        self.index.lock().wrote(Arc::clone(&revision), Instant::now());
        revision
    }
}
