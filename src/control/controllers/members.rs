//! The pods of one kind of workload: its controller's cache of them, and how it adopts, creates and deletes them.
//!
//! Writes enter the cache at once, so that no pass acts on state that the previous pass has changed. The workload's
//! core decides which pods to create or delete; this module only carries that out.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::index::Index;
use super::ownership::controller_of;
use super::pods::failover::is_displaced;
use super::pods::is_active;
use super::reconcile::Urgency;
use super::replicaset::core::{Failure, batches};
use super::writer::{Writer, is_namespace_terminating};
use phalanx_api::Status;
use phalanx_failover::surge::is_unscheduled_extra;
use phalanx_objects::{ApiObject, DeleteOptions, Deleted, EventType, InformerEvent, lean_pod};

/// When to reconcile a workload again whose writes the informer has not reported, in case it never does.
pub const AHEAD_CHECK: Duration = Duration::from_secs(6);
/// The pods that large batches of all workloads may create at once; further batches wait. A creation holds several
/// copies of its pod before the store can reject it.
const CREATIONS_MAX: usize = 256;
/// Batches up to this size never wait, so that a large workload cannot delay a failover.
const SMALL_BATCH: usize = 16;

/// The cache and the writer of one workload kind's pods.
pub struct Members {
    writer: Writer,
    /// The kind that owns them, such as `ReplicaSet`.
    owner: &'static str,
    /// Only the pods of this kind of owner, and orphans: a cluster may have a million pods and several workload kinds.
    pods: Mutex<Index<Pod>>,
    creations: Semaphore,
}

impl Members {
    pub fn new(writer: Writer, owner: &'static str) -> Members {
        Members { writer, owner, pods: Mutex::default(), creations: Semaphore::new(CREATIONS_MAX) }
    }

    /// Applies an informer event. Calls `affected` with each pod whose owner may need reconciling: its new state, and
    /// its old one if its owners changed.
    pub fn shown(&self, event: &InformerEvent<Pod>, mut affected: impl FnMut(&Pod)) {
        match event {
            InformerEvent::Applied { new, old } => {
                let mut pods = self.pods.lock();
                if controller_of(&new.metadata).is_none_or(|owner| owner.kind == self.owner) {
                    pods.applied(new);
                } else {
                    pods.deleted(new);
                }
                drop(pods);
                affected(new);
                if let Some(old) =
                    old.as_ref().filter(|old| old.metadata.owner_references != new.metadata.owner_references)
                {
                    affected(old);
                }
            }
            InformerEvent::Deleted(old) => {
                self.pods.lock().deleted(old);
                affected(old);
            }
            InformerEvent::Resynced => {}
        }
    }

    /// The pods that `owner` controls, and the orphans of its namespace.
    pub fn candidates(&self, owner: &ObjectMeta) -> Vec<Arc<Pod>> {
        let mut pods = self.pods.lock();
        pods.expire(Instant::now());
        let mut candidates = pods.owned_by(owner.uid.as_deref().unwrap_or_default());
        candidates.extend(pods.orphans_in(owner.namespace.as_deref().unwrap_or_default()));
        candidates
    }

    /// By `namespace/name`.
    pub fn get(&self, key: &str) -> Option<Arc<Pod>> {
        self.pods.lock().get(key).cloned()
    }

    /// Removes a pod that a write has found to be gone.
    pub fn forget(&self, pod: &ObjectMeta) {
        self.pods.lock().removed(pod, Instant::now());
    }

    pub fn owned_by(&self, owner: &ObjectMeta) -> Vec<Arc<Pod>> {
        self.pods.lock().owned_by(owner.uid.as_deref().unwrap_or_default())
    }

    /// How urgently to reconcile an owner with `wanted` replicas. Missing pods are urgent.
    pub fn urgency(&self, owner: &ObjectMeta, wanted: Option<i32>) -> Urgency {
        let active = self.owned_by(owner).iter().filter(|pod| is_active(pod) && !is_displaced(pod)).count();
        let is_short = usize::try_from(wanted.unwrap_or(1)).is_ok_and(|wanted| active < wanted);
        if is_short { Urgency::Now } else { Urgency::Later }
    }

    /// Whether the informer has yet to report an own write.
    pub fn is_ahead(&self) -> bool {
        self.pods.lock().is_ahead()
    }

    /// Makes `owner` the controller of the `adopt` pods, and releases the `release` pods.
    pub async fn claim<O: ApiObject>(&self, owner: &O, adopt: &[Arc<Pod>], release: &[Arc<Pod>]) -> Result<(), Status> {
        if !adopt.is_empty() {
            self.writer.still_exists(owner).await?;
        }
        for pod in adopt {
            self.keep(self.writer.adopt(owner, &**pod).await?);
        }
        for pod in release {
            self.keep(self.writer.release(owner.metadata(), &**pod).await?);
        }
        Ok(())
    }

    /// Caches a pod that was just written. During a large scale-up, thousands of these wait for the informer.
    pub fn keep(&self, pod: Pod) {
        let pod = lean_pod(pod);
        self.pods.lock().wrote(pod, Instant::now());
    }

    /// Creates a pod, and returns its name.
    pub async fn create(&self, pod: &Pod) -> Result<String, Status> {
        let created = self.writer.create(pod.metadata.namespace.as_deref(), pod).await?;
        let name = created.metadata.name.clone().unwrap_or_default();
        self.keep(created);
        Ok(name)
    }

    /// Deletes a pod with its own grace period. A pod that is already gone is not an error.
    pub async fn delete(&self, pod: &Pod) -> Result<(), Status> {
        self.delete_if(&self.writer, pod, None).await.map(drop)
    }

    /// Deletes a single replica in favor of its replacement, unless it has changed. Skips webhooks, which may run on
    /// its silent node.
    pub(crate) async fn delete_superseded<O: ApiObject>(&self, owner: &O, pod: &Pod) -> Result<(), Status> {
        if self.delete_if(&self.writer.unasked(), pod, pod.metadata.resource_version.clone()).await? {
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            let message = format!("Deleted pod: {name}, which did not answer and has been replaced");
            self.writer.note_once(owner, "SuccessfulDelete", message);
        }
        Ok(())
    }

    /// Like [`Members::delete`], but returns false and deletes nothing if the pod no longer has `resource_version`.
    async fn delete_if(&self, writer: &Writer, pod: &Pod, resource_version: Option<String>) -> Result<bool, Status> {
        let is_conditional = resource_version.is_some();
        match writer.delete(pod, DeleteOptions { resource_version, ..DeleteOptions::default() }).await? {
            // The pod has changed or is gone. The informer will report which, and that triggers another pass.
            None if is_conditional => return Ok(false),
            Some(Deleted::Terminating(object)) => {
                if let Ok(pod) = phalanx_api::typed_of(&object) {
                    self.keep(pod);
                }
            }
            Some(Deleted::Removed(_)) | None => self.pods.lock().removed(&pod.metadata, Instant::now()),
        }
        Ok(true)
    }

    /// Creates pods in batches that double in size, so that a rejection costs one batch and not hundreds of attempts.
    /// Records events.
    pub async fn create_all<O: ApiObject>(&self, owner: &O, pods: &[&Pod]) -> Option<Failure> {
        let mut failure = None;
        let mut left = pods;
        for size in batches(pods.len()) {
            let (batch, rest) = left.split_at(size);
            left = rest;
            let _permits = match size > SMALL_BATCH {
                true => self.creations.acquire_many(size.min(CREATIONS_MAX) as u32).await.ok(),
                false => None,
            };
            for result in join_all(batch.iter().map(|pod| self.create(pod))).await {
                match result {
                    Ok(name) => self.writer.note_once(owner, "SuccessfulCreate", format!("Created pod: {name}")),
                    Err(status) if is_namespace_terminating(&status) => return None,
                    Err(status) => {
                        let message = format!("Error creating: {}", status.marked_message());
                        self.writer.note(owner, EventType::Warning, "FailedCreate", &message);
                        failure = Some(Failure { reason: "FailedCreate", message: status.marked_message() });
                    }
                }
            }
            if failure.is_some() {
                break;
            }
        }
        failure
    }

    /// Deletes pods concurrently, and records events. An unscheduled extra pod is deleted only if it is unchanged.
    pub async fn delete_all<O: ApiObject>(&self, owner: &O, pods: &[Arc<Pod>]) -> Option<Failure> {
        let precondition = |pod: &Pod| pod.metadata.resource_version.clone().filter(|_| is_unscheduled_extra(pod));
        let deleted = join_all(pods.iter().map(|pod| self.delete_if(&self.writer, pod, precondition(pod)))).await;
        let mut failure = None;
        for (pod, result) in pods.iter().zip(deleted) {
            match result {
                Ok(false) => {}
                Ok(true) => {
                    let message = format!("Deleted pod: {}", pod.metadata.name.as_deref().unwrap_or_default());
                    self.writer.note_once(owner, "SuccessfulDelete", message);
                }
                Err(status) => {
                    let message = format!("Error deleting: {}", status.message);
                    self.writer.note(owner, EventType::Warning, "FailedDelete", &message);
                    failure = Some(Failure { reason: "FailedDelete", message: status.message });
                }
            }
        }
        failure
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::ReplicaSet;
    use phalanx_api::Kinds;
    use phalanx_objects::{Binding, Recorder, Registry};
    use phalanx_store::store_of_one;
    use serde_json::json;

    use super::*;
    use crate::ownership::controller_reference;
    use crate::pods::failover::REPLACES;
    use crate::replicaset::core::{new_pod, plan};

    #[tokio::test]
    async fn an_extra_pod_that_was_bound_after_the_plan_is_neither_deleted_nor_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let writer = Writer::new(registry.clone(), Recorder::start(registry.clone()), "tester");
        let template =
            json!({"metadata": {"labels": {"app": "x"}}, "spec": {"containers": [{"name": "c", "image": "x"}]}});
        let spec = json!({"replicas": 2, "selector": {"matchLabels": {"app": "x"}}, "template": template});
        let set: ReplicaSet = serde_json::from_value(json!({"metadata": {"name": "r"}, "spec": spec})).unwrap();
        let set = writer.create(Some("default"), &set).await.unwrap();
        let members = Members::new(writer, "ReplicaSet");
        for name in ["bound", "waiting"] {
            let mut pod = new_pod(&set, controller_reference("apps/v1", "ReplicaSet", &set.metadata));
            pod.metadata.name = Some(name.to_owned());
            pod.metadata.annotations = Some([(REPLACES.to_owned(), format!("original-of-{name}"))].into());
            members.create(&pod).await.unwrap();

            let cached = members.get(&format!("default/{name}")).unwrap();
            let volumes = cached.spec.as_ref().unwrap().volumes.as_ref().unwrap();
            assert_eq!(volumes.capacity(), 0, "own writes are cached as lean pods");
        }

        // Both originals are gone, and the cache shows both extra pods without a node.
        let stale = plan(&set, &members.candidates(&set.metadata), &[], jiff::Timestamp::now());
        assert_eq!(stale.delete.len(), 2);
        let binding =
            Binding { namespace: "default".into(), name: "bound".into(), node: "n1".into(), ..Binding::default() };
        assert_eq!(registry.bind_many(vec![binding]).await, [Ok(())]);
        assert_eq!(members.delete_all(&set, &stale.delete).await, None);

        let pods = registry.api::<Pod>();
        assert!(is_active(&pods.get(Some("default"), "bound").await.unwrap()));
        assert_eq!(pods.get(Some("default"), "waiting").await.unwrap_err().http_code(), 404);
        assert_eq!(
            plan(&set, &members.candidates(&set.metadata), &[], jiff::Timestamp::now()).create,
            1,
            "the bound pod still counts"
        );
        store.shutdown().await;
    }
}
