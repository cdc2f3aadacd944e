//! Carries out what [`core`](super::core) decides for one ReplicaSet or ReplicationController.
//!
//! Reads from the indexes that the feeds maintain, writes through the registry, and adds its writes to the indexes at
//! once. Makes no decisions itself.

use std::sync::Arc;
use std::time::Instant;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use super::{Replicated, classes, core};
use crate::completions::Completions;
use crate::deployment::template::{DESIRED_REPLICAS, replicas_annotation};
use crate::index::{Index, concerned};
use crate::members::{AHEAD_CHECK, Members};
use crate::ownership::{controller_of, controller_reference};
use crate::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler, Urgency};
use crate::watches::{Synced, Watches, feed};
use crate::writer::{Writer, until};
use phalanx_api::Status;
use phalanx_objects::InformerEvent;

/// The controller of one kind that keeps a number of pods.
pub struct Replicas<K> {
    writer: Writer,
    watches: Watches,
    sets: Mutex<Index<K>>,
    pods: Members,
    synced: Synced,
}

impl<K: Replicated> Replicas<K> {
    pub fn new(writer: Writer, watches: Watches) -> Replicas<K> {
        let pods = Members::new(writer.clone(), K::KIND);
        Replicas { writer, watches, sets: Mutex::default(), pods, synced: Synced::of(2) }
    }

    fn on_set(&self, event: &InformerEvent<K>, keys: &mut Vec<Key>) {
        if self.sets.lock().follow(event, keys) {
            self.synced.mark(0);
        }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        self.pods.shown(event, |pod| self.concerned(pod, keys));
        if matches!(event, InformerEvent::Resynced) {
            self.synced.mark(1);
        }
    }

    /// Adds the key of the set that controls the pod, or of the sets that may adopt it.
    fn concerned(&self, pod: &Pod, keys: &mut Vec<Key>) {
        concerned(&self.sets, K::KIND, &pod.metadata, |set| set.wants(pod.metadata.labels.as_ref()), keys);
    }

    /// The object, its view as a ReplicaSet, and its plan.
    fn plan(&self, key: &str) -> Option<(Arc<K>, Arc<ReplicaSet>, core::Plan)> {
        let sets = self.sets.lock();
        let object = Arc::clone(sets.get(key)?);
        let siblings = controller_of(object.metadata()).map(|owner| sets.owned_by(&owner.uid)).unwrap_or_default();
        drop(sets);
        let candidates = self.pods.candidates(object.metadata());
        let related: Vec<Arc<Pod>> =
            siblings.iter().flat_map(|sibling| self.pods.owned_by(sibling.metadata())).collect();
        let related = if related.is_empty() { &candidates } else { &related };
        let set = K::as_set(&object);
        let plan = core::plan(&set, &candidates, related, Timestamp::now());
        Some((object, set, plan))
    }

    /// Records in running pods that they must not start without the control plane.
    async fn annotate(&self, plan: &core::Plan) -> Result<(), Status> {
        // A large set that shrinks has more pods to delete first.
        if !plan.delete.is_empty() {
            return Ok(());
        }

        for pod in classes::reclassified(plan, &self.watches) {
            self.pods.keep(self.writer.unasked().update_status(&pod).await?);
        }
        Ok(())
    }
}

impl<K: Replicated> Reconciler for Replicas<K> {
    const NAME: &'static str = K::ACTOR;

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (sets, pods) = (Arc::clone(self), Arc::clone(self));
        vec![
            feed(K::hub(&self.watches).subscribe(), move |event, keys| sets.on_set(event, keys)),
            feed(self.watches.pods.subscribe(), move |event, keys| pods.on_pod(event, keys)),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.sets.lock().contains(key)
    }

    fn ready(&self) -> Option<Ready> {
        Some(self.synced.complete())
    }

    fn urgency(&self, key: &str) -> Urgency {
        let Some(object) = self.sets.lock().get(key).cloned() else { return Urgency::Later };
        let wanted = K::as_set(&object).spec.as_ref().and_then(|spec| spec.replicas);
        self.pods.urgency(object.metadata(), wanted)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        self.watches.classes_synced().await;
        let Some((mut object, set, plan)) = self.plan(&key) else { return Ok(Next::Gone) };
        self.pods.claim(&*object, &plan.adopt, &plan.release).await.map_err(ReconcileError::from)?;

        // Only a Deployment's set is a revision. It keeps its record when a rollout scales it down.
        let wanted = replicas_annotation(&set.metadata, DESIRED_REPLICAS).and_then(|all| usize::try_from(all).ok());
        let mut completions = Completions::of(&set.metadata, &plan.owned, |_| wanted.unwrap_or(0));
        if let Some(written) = completions.save(&self.writer, &*object).await? {
            object = Arc::new(written);
            self.sets.lock().wrote(Arc::clone(&object), Instant::now());
        }

        let (allowed, paced) = crate::pacing::allowance(plan.create, &plan.owned, Timestamp::now());
        let creates = allowed > 0 || !plan.extras.is_empty();
        let held = if creates { core::held_until(&set, &plan.owned, Timestamp::now()) } else { None };
        let mut failure = None;
        if creates && held.is_none() {
            let pod = core::new_pod(&set, controller_reference(K::API_VERSION, K::KIND, object.metadata()));
            let pod = classes::kept_from_offline_start(&pod, &self.watches).unwrap_or(pod);
            let mut distinct: Vec<Pod> = plan.extras.iter().map(|extra| extra.apply(pod.clone())).collect();
            let alike = if completions.record().is_empty() { allowed } else { 0 };
            distinct.extend((alike..allowed).map(|_| pod.clone()));
            for pod in &mut distinct {
                completions.pass_on(pod);
            }

            let pods: Vec<&Pod> = std::iter::repeat_n(&pod, alike).chain(&distinct).collect();
            failure = self.pods.create_all(&*object, &pods).await;
        }
        let failure = self.pods.delete_all(&*object, &plan.delete).await.or(failure);
        for pod in classes::superseded(&plan, &self.watches) {
            self.pods.delete_superseded(&*object, &pod).await?;
        }
        let now = Timestamp::now();
        // The pods just created or deleted are in the index, and appear in the status in the next pass.
        let (status, next) = core::status(&set, &plan.owned, failure.as_ref(), now);
        if let Some(update) = object.with_status(status) {
            let written = self.writer.update_status(&update).await.map_err(ReconcileError::from)?;
            self.sets.lock().wrote(Arc::new(written), Instant::now());
        }
        if let Some(failure) = failure {
            return Err(failure.into());
        }
        self.annotate(&plan).await?;
        Ok(match next.into_iter().chain(held).chain(paced).chain(plan.recheck_at).min() {
            Some(at) => Next::After(until(at, now)),
            None if self.pods.is_ahead() => Next::After(AHEAD_CHECK),
            None => Next::Settled,
        })
    }
}
