//! Carries out what [`core`](super::core) decides for one StatefulSet.
//!
//! Reads from the indexes that the feeds maintain, writes through the registry, and adds its writes to the indexes at
//! once. Makes no decisions itself.

use std::sync::Arc;
use std::time::Instant;

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use parking_lot::Mutex;

use super::core::{self, Birth, Plan, Revision, View};
use super::identity::{ordinal_of, revision_of};
use super::storage::has_claim;
use crate::completions::carry_over;
use crate::index::{Index, concerned};
use crate::members::{AHEAD_CHECK, Members};
use crate::ownership::{key_of, selects};
use crate::pauses::Pauses;
use crate::pods::is_finished;
use crate::reconcile::{Feed, Key, Next, Ready, ReconcileError, Reconciler, Urgency};
use crate::revisions::probation::{Probation, was_complete};
use crate::revisions::rollback::may_return_alone;
use crate::revisions::rollback::waits_since;
use crate::revisions::{self, Revisions};
use crate::starts::{Starts, wall_time};
use crate::watches::{Synced, Watches, feed};
use crate::writer::{Writer, is_namespace_terminating, until};
use phalanx_api::Status;
use phalanx_objects::{EventType, InformerEvent};

const KIND: &str = "StatefulSet";
/// The label with a revision's hash, as Kubernetes names it for this kind.
const HASH_LABEL: &str = "controller.kubernetes.io/hash";

/// The controller of StatefulSets.
pub struct StatefulSets {
    writer: Writer,
    watches: Watches,
    sets: Mutex<Index<StatefulSet>>,
    claims: Mutex<Index<PersistentVolumeClaim>>,
    pods: Members,
    revisions: Revisions,
    pauses: Mutex<Pauses>,
    /// When the controller started.
    since: Instant,
    starts: Starts,
    synced: Synced,
}

impl StatefulSets {
    pub fn new(writer: Writer, watches: Watches) -> StatefulSets {
        StatefulSets {
            pods: Members::new(writer.clone(), KIND),
            revisions: Revisions::new(writer.clone()),
            writer,
            watches,
            sets: Mutex::default(),
            claims: Mutex::default(),
            pauses: Mutex::default(),
            since: Instant::now(),
            starts: Starts::default(),
            synced: Synced::of(4),
        }
    }

    fn on_set(&self, event: &InformerEvent<StatefulSet>, keys: &mut Vec<Key>) {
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

    fn on_revision(&self, event: &InformerEvent<ControllerRevision>, keys: &mut Vec<Key>) {
        self.revisions.shown(event, KIND, keys);
        if matches!(event, InformerEvent::Resynced) {
            self.synced.mark(2);
        }
    }

    /// A claim matters when it is deleted, since a pod may be waiting for it, and when it loses its controller flag.
    fn on_claim(&self, event: &InformerEvent<PersistentVolumeClaim>, keys: &mut Vec<Key>) {
        match event {
            InformerEvent::Applied { new, .. } => {
                self.claims.lock().applied(new);
                // Not when it loses the whole reference: the set may be orphaning it, and must not take it back.
                let namespace = new.metadata.namespace.as_deref().unwrap_or_default();
                let owners = new.metadata.owner_references.iter().flatten();
                let demoted = owners.filter(|owner| owner.kind == KIND && owner.controller != Some(true));
                keys.extend(demoted.map(|owner| Key::from(format!("{namespace}/{}", owner.name))));
            }
            InformerEvent::Deleted(old) => {
                self.claims.lock().deleted(old);
                let name = old.metadata.name.as_deref().unwrap_or_default();
                let sets = self.sets.lock().in_namespace(old.metadata.namespace.as_deref().unwrap_or_default());
                let concerned = sets.iter().filter(|set| has_claim(set, name));
                keys.extend(concerned.map(|set| Key::from(key_of(&set.metadata))));
            }
            InformerEvent::Resynced => self.synced.mark(3),
        }
    }

    /// Adds the key of the set that controls the pod, or of the sets that may adopt it.
    fn concerned(&self, pod: &Pod, keys: &mut Vec<Key>) {
        let labels = pod.metadata.labels.as_ref();
        let is_selected = |set: &StatefulSet| set.spec.as_ref().is_some_and(|spec| selects(&spec.selector, labels));
        let wants = |set: &StatefulSet| is_selected(set) && ordinal_of(set, pod).is_some();
        concerned(&self.sets, KIND, &pod.metadata, wants, keys);
    }

    /// Adopts and releases pods, and returns the set's own.
    async fn claim(&self, set: &StatefulSet) -> Result<Vec<Arc<Pod>>, Status> {
        let claimed = core::claimed(set, &self.pods.candidates(&set.metadata));
        self.pods.claim(set, &claimed.adopt, &claimed.release).await?;
        if claimed.adopt.is_empty() {
            return Ok(claimed.own);
        }
        // Read them again, as they were just written.
        Ok(core::claimed(set, &self.pods.candidates(&set.metadata)).own)
    }

    async fn plan(&self, set: &StatefulSet, spec: &StatefulSetSpec) -> Result<Plan, Status> {
        let pods = self.claim(set).await?;
        let known = self.revisions.of(set, &spec.selector).await?;
        let mut collisions = set.status.as_ref().and_then(|status| status.collision_count).unwrap_or(0);
        let newest = self.revisions.current(set, &spec.template, HASH_LABEL, &known, &mut collisions).await?;
        let update = Revision { name: revisions::core::name(&newest).to_owned(), template: spec.template.clone() };
        let before = set.status.as_ref().and_then(|status| status.current_revision.as_deref());
        let before = known.iter().find(|revision| Some(revisions::core::name(revision)) == before);
        let current = before.and_then(|revision| {
            let template = revisions::core::template(revision)?;
            Some(Revision { name: revisions::core::name(revision).to_owned(), template })
        });
        let current = current.unwrap_or_else(|| update.clone());
        let in_use = |revision: &ControllerRevision| {
            let name = revisions::core::name(revision);
            name == current.name || name == update.name || pods.iter().any(|pod| revision_of(pod) == name)
        };
        self.revisions.prune(&known, spec.revision_history_limit, in_use).await?;
        self.claims.lock().expire(Instant::now());
        let namespace = set.metadata.namespace.as_deref().unwrap_or_default();
        let claim = |name: &str| self.claims.lock().get(&format!("{namespace}/{name}")).cloned();

        let unproven = Probation::of(&set.metadata).zip(before.filter(|before| !was_complete(&before.metadata)));
        let now = Timestamp::now();
        let restarted = self.starts.replacement(&key_of(&set.metadata).into(), waits_since(&pods), now);
        let mut plan = {
            let view = View {
                set,
                current: &current,
                update: &update,
                pods: &pods,
                claim: &claim,
                collisions,
                since: restarted.unwrap_or_else(|| wall_time(self.since, now)),
                now,
            };
            let mut plan = core::plan(&view);
            if unproven.is_some() {
                let (rollback, later) = super::rollback::to_last_good(&view, &newest, &known).unwrap_or_default();
                plan.rollback = rollback;
                plan.again_at = plan.again_at.into_iter().chain(later).min();
            }
            plan
        };

        if let Some((probation, before)) = unproven {
            let own = pods.iter().filter(|pod| revision_of(pod) == current.name);
            let due = probation.completes_at(before, &newest, &known, own, now).filter(|_| plan.rollback.is_none());
            let later = self.revisions.complete_at(before, due).await?;
            plan.again_at = plan.again_at.into_iter().chain(later).min();
        }

        Ok(plan)
    }

    /// Removes from `delete` the finished pods that are still in their backoff. Returns when the first is due.
    fn hold_back(&self, key: &Key, delete: &mut Vec<Arc<Pod>>) -> Option<Timestamp> {
        let (mut pauses, now) = (self.pauses.lock(), Timestamp::now());
        let mut later: Option<Timestamp> = None;
        delete.retain(|pod| {
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            let due = if is_finished(pod) { pauses.replace(key, name, now) } else { None };
            later = later.into_iter().chain(due).min();
            due.is_none()
        });
        later
    }

    /// Carries out as much of the plan as possible, and returns the first error.
    async fn carry_out(&self, set: &StatefulSet, plan: &Plan) -> Result<(), Status> {
        for claim in &plan.claims {
            self.keep_claim(self.writer.update(claim).await?);
        }
        for (pod, claim) in &plan.missing {
            self.create_claim(set, claim, pod.metadata.name.as_deref().unwrap_or_default()).await?;
        }
        for pod in &plan.update {
            self.pods.keep(self.writer.update(pod).await?);
        }
        let created = join_all(plan.create.iter().map(|birth| self.create(set, birth))).await;
        let deleted = join_all(plan.delete.iter().map(|pod| self.delete(set, pod))).await;
        created.into_iter().chain(deleted).collect()
    }

    /// A name conflict is not reported to users: the existing pod will reach the cache shortly, and the next pass
    /// decides again.
    async fn create(&self, set: &StatefulSet, birth: &Birth) -> Result<(), Status> {
        let pod = birth.pod.metadata.name.as_deref().unwrap_or_default();
        for claim in &birth.claims {
            self.create_claim(set, claim, pod).await?;
        }
        let done = self.pods.create(&birth.pod).await.map(drop);
        self.record(set, "Create", &format!("Pod {pod}"), done)
    }

    async fn create_claim(&self, set: &StatefulSet, claim: &PersistentVolumeClaim, pod: &str) -> Result<(), Status> {
        let name = claim.metadata.name.as_deref().unwrap_or_default();
        let created = self.writer.create(claim.metadata.namespace.as_deref(), claim).await;
        let done = created.map(|claim| self.keep_claim(claim));
        self.record(set, "Create", &format!("Claim {name} Pod {pod}"), done)
    }

    async fn delete(&self, set: &StatefulSet, pod: &Pod) -> Result<(), Status> {
        let done = self.pods.delete(pod).await;
        self.record(set, "Delete", &format!("Pod {}", pod.metadata.name.as_deref().unwrap_or_default()), done)
    }

    /// Records the result as an event, with Kubernetes' message.
    fn record(&self, set: &StatefulSet, verb: &str, what: &str, done: Result<(), Status>) -> Result<(), Status> {
        let message = format!("{verb} {what} in {KIND} {}", set.metadata.name.as_deref().unwrap_or_default());
        match &done {
            Ok(()) => {
                self.writer.note(
                    set,
                    EventType::Normal,
                    &format!("Successful{verb}"),
                    &format!("{message} successful"),
                );
            }
            Err(status) if status.http_code() == 409 || is_namespace_terminating(status) => {}
            Err(status) => {
                let message = format!("{message} failed error: {}", status.marked_message());
                self.writer.note(set, EventType::Warning, &format!("Failed{verb}"), &message);
            }
        }
        done
    }

    fn keep_claim(&self, claim: PersistentVolumeClaim) {
        self.claims.lock().wrote(Arc::new(claim), Instant::now());
    }
}

impl Reconciler for StatefulSets {
    const NAME: &'static str = "statefulsets";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (sets, pods) = (Arc::clone(self), Arc::clone(self));
        let (revisions, claims) = (Arc::clone(self), Arc::clone(self));
        vec![
            feed(self.watches.stateful_sets.subscribe(), move |event, keys| sets.on_set(event, keys)),
            feed(self.watches.pods.subscribe(), move |event, keys| pods.on_pod(event, keys)),
            feed(self.watches.revisions.subscribe(), move |event, keys| revisions.on_revision(event, keys)),
            feed(self.watches.claims.subscribe(), move |event, keys| claims.on_claim(event, keys)),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.sets.lock().contains(key)
    }

    fn ready(&self) -> Option<Ready> {
        Some(self.synced.complete())
    }

    fn urgency(&self, key: &str) -> Urgency {
        let Some(set) = self.sets.lock().get(key).cloned() else { return Urgency::Later };
        self.pods.urgency(&set.metadata, set.spec.as_ref().and_then(|spec| spec.replicas))
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        self.synced.wait().await;
        let Some(set) = self.sets.lock().get(&key).cloned() else {
            self.pauses.lock().forget(&key);
            self.starts.forget(&key);
            return Ok(Next::Gone);
        };
        let Some(spec) = set.spec.as_ref().filter(|_| set.metadata.deletion_timestamp.is_none()) else {
            return Ok(Next::Settled);
        };
        let mut plan = self.plan(&set, spec).await?;
        let later = self.hold_back(&key, &mut plan.delete);
        let replaceable = super::replacement::check(&self.writer, &set, spec, &mut plan).await;
        let owned = self.pods.owned_by(&set.metadata);
        let (allowed, paced) = crate::pacing::allowance(plan.create.len(), &owned, Timestamp::now());
        plan.create.truncate(allowed);

        let start = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
        let ordinals = start..start.saturating_add(spec.replicas.unwrap_or(1));
        let is_wanted = |ordinal: &str| ordinal.parse::<i32>().is_ok_and(|ordinal| ordinals.contains(&ordinal));
        let known = self.revisions.of(&*set, &spec.selector).await?;
        let new: Vec<&mut Pod> = plan.create.iter_mut().map(|birth| &mut birth.pod).collect();
        carry_over(&self.writer, &self.revisions, &known, &owned, new, &is_wanted).await?;

        let done = self.carry_out(&set, &plan).await.and(replaceable);
        if set.status.as_ref() != Some(&plan.status) {
            let update = StatefulSet { status: Some(plan.status.clone()), ..(*set).clone() };
            let written = self.writer.update_status(&update).await?;
            self.sets.lock().wrote(Arc::new(written), Instant::now());
        }
        if let Some(back) = &plan.rollback
            && set.spec.as_ref().is_some_and(|spec| may_return_alone(&set.metadata, &spec.template, &back.template))
        {
            let put = |set: &mut StatefulSet, template| set.spec.get_or_insert_default().template = template;
            self.revisions.go_back(&self.sets, &set, back, put).await?;
        }
        done?;
        Ok(match plan.again_at.into_iter().chain(later).chain(paced).min() {
            Some(at) => Next::After(until(at, Timestamp::now())),
            None if self.pods.is_ahead() => Next::After(AHEAD_CHECK),
            None => Next::Settled,
        })
    }
}
