//! Carries out what [`core`](super::core) decides for one Job.
//!
//! Writes the status first, guarded by the resource version that it was decided on; see [`super`] for the order of the
//! other writes.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use futures::future::try_join_all;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::core::{self, Plan};
use super::facts::{TRACKING, is_foreign, is_tracked, over, tracked_by};
use super::tally::{is_news, uid_of, uncounted};
use super::template::new_pod;
use crate::index::{Index, concerned};
use crate::members::{AHEAD_CHECK, Members};
use crate::ownership::{Claim, claim, controller_reference, is_controlled_by, key_of, revision_of, selects};
use crate::pods;
use crate::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler};
use crate::replicaset::core::Failure;
use crate::starts::Starts;
use crate::watches::{Synced, Watches, feed};
use crate::writer::{Writer, until};
use phalanx_api::{LabelSelector, Patch, Status};
use phalanx_objects::{DeleteOptions, InformerEvent, ListOptions, Propagation};

/// The maximum number of concurrent pod writes.
const WRITES: usize = 64;
/// The label with the UID of a pod's Job.
const JOB_UID: &str = "batch.kubernetes.io/controller-uid";

/// The controller of Jobs.
pub struct Jobs {
    writer: Writer,
    watches: Watches,
    jobs: Mutex<Index<Job>>,
    pods: Members,
    /// The pods with the finalizer, by the Job that must count them, whether or not it exists.
    tracked: Mutex<HashMap<String, HashSet<String>>>,
    starts: Starts,
    synced: Synced,
}

impl Jobs {
    pub fn new(writer: Writer, watches: Watches) -> Jobs {
        let pods = Members::new(writer.clone(), "Job");
        Jobs {
            writer,
            watches,
            jobs: Mutex::default(),
            pods,
            tracked: Mutex::default(),
            starts: Starts::default(),
            synced: Synced::of(2),
        }
    }

    fn on_job(&self, event: &InformerEvent<Job>, keys: &mut Vec<Key>) {
        if self.jobs.lock().follow(event, keys) {
            self.synced.mark(0);
        }
    }

    fn on_pod(&self, event: &InformerEvent<Pod>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Applied { new, old } => self.track(old.as_ref(), Some(new)),
            InformerEvent::Deleted(old) => self.track(Some(old), None),
            InformerEvent::Resynced => self.synced.mark(1),
        }
        self.pods.shown(event, |pod| self.concerned(pod, keys));
    }

    /// Updates the record of which Job must count the pod.
    fn track(&self, old: Option<&Arc<Pod>>, new: Option<&Arc<Pod>>) {
        let mut tracked = self.tracked.lock();
        if let Some((pod, job)) = old.and_then(|pod| Some((pod, tracked_by(pod)?)))
            && let Some(pods) = tracked.get_mut(&job)
        {
            pods.remove(&key_of(&pod.metadata));
            if pods.is_empty() {
                tracked.remove(&job);
            }
        }
        if let Some((pod, job)) = new.and_then(|pod| Some((pod, tracked_by(pod)?))) {
            tracked.entry(job).or_default().insert(key_of(&pod.metadata));
        }
    }

    /// The Job that controls the pod or must count it, and the Jobs that may adopt it.
    fn concerned(&self, pod: &Pod, keys: &mut Vec<Key>) {
        keys.extend(tracked_by(pod).map(Key::from));
        let wants = |job: &Job| {
            let selector = job.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            selector.is_some_and(|selector| selects(selector, pod.metadata.labels.as_ref()))
        };
        concerned(&self.jobs, "Job", &pod.metadata, wants, keys);
    }

    async fn patch(&self, pod: &Pod, patch: &Patch) -> Result<Option<Arc<Pod>>, Status> {
        let meta = &pod.metadata;
        let api = self.writer.registry().api::<Pod>();
        let name = meta.name.as_deref().unwrap_or_default();
        match api.patch(meta.namespace.as_deref(), name, None, patch, &self.writer.options()).await {
            Ok(patched) => {
                self.pods.keep(patched.clone());
                Ok(Some(Arc::new(patched)))
            }
            Err(status) if status.http_code() == 404 => {
                self.pods.forget(meta);
                Ok(None)
            }
            Err(status) => Err(status),
        }
    }

    /// Removes the finalizer from pods that have been counted, or never will be.
    async fn untrack(&self, pods: &[Arc<Pod>]) -> Result<(), Status> {
        self.release(pods, |_| None).await
    }

    /// Removes the finalizer from running pods, provided that they are unchanged: one that has succeeded meanwhile must
    /// be counted.
    async fn withdraw(&self, pods: &[Arc<Pod>]) -> Result<(), Status> {
        self.release(pods, |pod| pod.metadata.resource_version.as_deref()).await
    }

    /// `version` returns the resource version that a pod must still have.
    async fn release(&self, pods: &[Arc<Pod>], version: fn(&Pod) -> Option<&str>) -> Result<(), Status> {
        for some in pods.chunks(WRITES) {
            let writes = some.iter().filter(|pod| is_tracked(pod)).map(|pod| async move {
                let mut change = json!({"uid": pod.metadata.uid, "$deleteFromPrimitiveList/finalizers": [TRACKING]});
                if let Some(version) = version(pod) {
                    change["resourceVersion"] = version.into();
                }
                self.patch(pod, &Patch::Strategic(json!({"metadata": change}))).await
            });
            try_join_all(writes).await?;
        }
        Ok(())
    }

    /// Adopts and releases pods by the Job's selector, and returns the Job's pods.
    async fn claim(&self, job: &Job) -> Result<Vec<Arc<Pod>>, Status> {
        let selector = job.spec.as_ref().and_then(|spec| spec.selector.clone()).unwrap_or_default();
        let candidates = self.pods.candidates(&job.metadata);
        let (mut owned, mut changes) = (Vec::with_capacity(candidates.len()), Vec::new());
        for pod in candidates {
            let claim = claim(&job.metadata, &selector, &pod.metadata);
            match claim {
                Claim::Own => owned.push(pod),
                Claim::Ignore => {}
                Claim::Adopt | Claim::Release => changes.push((pod, claim)),
            }
        }
        if changes.iter().any(|(_, claim)| *claim == Claim::Adopt) {
            self.writer.still_exists(job).await?;
        }
        for (pod, claim) in changes {
            let meta = &pod.metadata;
            let mut owners = meta.owner_references.clone().unwrap_or_default();
            let mut finalizers = meta.finalizers.clone().unwrap_or_default();
            if claim == Claim::Adopt {
                owners.push(controller_reference("batch/v1", "Job", &job.metadata));
                // A pod that has finished without the finalizer was counted before.
                if pods::is_active(&pod) && !is_tracked(&pod) {
                    finalizers.push(TRACKING.to_owned());
                }
            } else {
                owners.retain(|owner| Some(&owner.uid) != job.metadata.uid.as_ref());
                finalizers.retain(|finalizer| finalizer != TRACKING);
            }
            let change: Value = json!({"uid": meta.uid, "resourceVersion": meta.resource_version,
                "ownerReferences": owners, "finalizers": finalizers});
            let written = self.patch(&pod, &Patch::Merge(json!({"metadata": change}))).await?;
            owned.extend(written.filter(|_| claim == Claim::Adopt));
        }
        Ok(owned)
    }

    /// Reads the pods from this server's store, so that they are at least as new as the Job. With a stale cache, a pod
    /// that was counted before this controller started could be counted again.
    async fn certain(&self, job: &Job, owned: Vec<Arc<Pod>>) -> Result<Vec<Arc<Pod>>, Status> {
        let api = self.writer.registry().api::<Pod>();
        let mut certain = Vec::with_capacity(owned.len());
        for pod in owned {
            if !is_news(job, &pod) {
                certain.push(pod);
                continue;
            }
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            let stored = api.get_local(pod.metadata.namespace.as_deref(), name).await;
            match stored {
                Ok(stored) if stored.metadata.uid == pod.metadata.uid => {
                    let is_newer = revision_of(&stored.metadata) > revision_of(&pod.metadata);
                    certain.push(if is_newer { Arc::new(stored) } else { pod });
                }
                Ok(_) => {}
                Err(status) if status.http_code() == 404 => {}
                Err(status) => return Err(status),
            }
        }
        if uncounted(job).next().is_none() {
            return Ok(certain);
        }
        let known: HashSet<String> = certain.iter().map(|pod| uid_of(pod).to_owned()).collect();
        if uncounted(job).all(|uid| known.contains(uid)) {
            return Ok(certain);
        }
        // A pod that is not here is gone, or was never in the cache.
        let uid = job.metadata.uid.as_deref().unwrap_or_default();
        let has_label = job.spec.as_ref().is_some_and(|spec| spec.manual_selector != Some(true));
        let label =
            if has_label { LabelSelector::parse(&format!("{JOB_UID}={uid}"))? } else { LabelSelector::default() };
        let options = ListOptions { label, resource_version: "0".to_owned(), ..ListOptions::default() };
        let stored = api.list(job.metadata.namespace.as_deref(), &options).await?;
        let unseen =
            stored.into_iter().filter(|pod| is_controlled_by(&pod.metadata, uid) && !known.contains(uid_of(pod)));
        certain.extend(unseen.map(Arc::new));
        Ok(certain)
    }

    /// The pods that no Job will count: theirs is gone, has finished, or has released them.
    fn strays(&self, key: &str, job: Option<&Job>) -> Vec<Arc<Pod>> {
        let keys: Vec<String> = self.tracked.lock().get(key).into_iter().flatten().cloned().collect();
        let counts = job.filter(|job| over(job).is_none()).and_then(|job| job.metadata.uid.as_deref());
        let tracked = keys.iter().filter_map(|key| self.pods.get(key)).filter(|pod| is_tracked(pod));
        tracked.filter(|pod| counts.is_none_or(|uid| !is_controlled_by(&pod.metadata, uid))).collect()
    }

    /// Removes the finalizers from the pods of a deleted Job.
    async fn free(&self, key: &str) -> Result<Next, ReconcileError> {
        let strays = self.strays(key, None);
        if strays.is_empty() {
            // The informer will report these writes shortly. Until then a stopped actor would only be started again.
            return Ok(if self.exists(key) { Next::After(AHEAD_CHECK) } else { Next::Gone });
        }
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        match self.writer.registry().api::<Job>().get_local(Some(namespace), name).await {
            // The Job is new, and will be in the cache shortly.
            Ok(_) => {}
            Err(status) if status.http_code() == 404 => self.untrack(&strays).await?,
            Err(status) => return Err(status.into()),
        }
        Ok(Next::After(AHEAD_CHECK))
    }

    async fn carry_out(&self, job: &Arc<Job>, plan: &Plan) -> Result<(), ReconcileError> {
        if job.status.as_ref() != Some(&plan.status) {
            let update = Job { status: Some(plan.status.clone()), ..(**job).clone() };
            let written = self.writer.update_status(&update).await?;
            self.jobs.lock().wrote(Arc::new(written), Instant::now());
        }
        for (event_type, reason, message) in &plan.notes {
            self.writer.note(&**job, *event_type, reason, message);
        }
        self.untrack(&plan.untrack).await?;
        self.withdraw(&plan.withdraw).await?;
        let surplus: Vec<Arc<Pod>> = plan.stop.iter().chain(&plan.withdraw).cloned().collect();
        done(self.pods.delete_all(&**job, &surplus).await)?;
        let made: Vec<Pod> = plan.create.iter().map(|attempt| new_pod(job, *attempt)).collect();
        done(self.pods.create_all(&**job, &made.iter().collect::<Vec<_>>()).await)
    }

    /// Deletes a Job whose `ttlSecondsAfterFinished` has passed, or returns when it will.
    async fn expire(&self, job: &Job, restarted: Option<Timestamp>, now: Timestamp) -> Result<Next, ReconcileError> {
        match core::expires_at(job, restarted) {
            _ if job.metadata.deletion_timestamp.is_some() => Ok(Next::Settled),
            None => Ok(Next::Settled),
            Some(at) if at > now => Ok(Next::After(until(at, now))),
            Some(_) => {
                // Only if the Job is unchanged, since its TTL may have been extended.
                let options = DeleteOptions {
                    propagation: Some(Propagation::Foreground),
                    resource_version: job.metadata.resource_version.clone(),
                    ..DeleteOptions::default()
                };
                self.writer.delete(job, options).await?;
                Ok(Next::After(AHEAD_CHECK))
            }
        }
    }
}

fn done(failure: Option<Failure>) -> Result<(), ReconcileError> {
    failure.map_or(Ok(()), |failure| Err(failure.into()))
}

impl Reconciler for Jobs {
    const NAME: &'static str = "jobs";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (jobs, pods) = (Arc::clone(self), Arc::clone(self));
        vec![
            feed(self.watches.jobs.subscribe(), move |event, keys| jobs.on_job(event, keys)),
            feed(self.watches.pods.subscribe(), move |event, keys| pods.on_pod(event, keys)),
        ]
    }

    /// A deleted Job keeps its actor until all its pods have lost the finalizer.
    fn exists(&self, key: &str) -> bool {
        self.jobs.lock().contains(key) || self.tracked.lock().contains_key(key)
    }

    fn ready(&self) -> Option<Ready> {
        Some(self.synced.complete())
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        let job = self.jobs.lock().get(&key).cloned();
        let Some(job) = job else {
            self.starts.forget(&key);
            return self.free(&key).await;
        };
        let now = Timestamp::now();
        let restarted = self.starts.replacement(&key, core::waits_since(&job), now);
        if over(&job).is_some() {
            if !is_foreign(&job) {
                self.untrack(&self.strays(&key, Some(&job))).await?;
            }
            return self.expire(&job, restarted, now).await;
        }
        if is_foreign(&job) {
            return Ok(Next::Settled);
        }
        let owned = self.claim(&job).await?;
        self.untrack(&self.strays(&key, Some(&job))).await?;
        let owned = self.certain(&job, owned).await?;
        let mut plan = core::plan(&job, &owned, restarted, now);
        let (allowed, paced) = crate::pacing::allowance(plan.create.len(), &owned, now);
        plan.create.truncate(allowed);
        self.carry_out(&job, &plan).await?;
        Ok(match plan.again_at.into_iter().chain(paced).min() {
            Some(at) => Next::After(until(at, now)),
            None if self.pods.is_ahead() => Next::After(AHEAD_CHECK),
            None => Next::Settled,
        })
    }
}
