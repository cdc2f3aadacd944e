//! One pass over a StatefulSet: which of its pods to make and to delete, and its status.
//!
//! ```text
//!   StatefulSet, its pods and claims, two revisions --plan--> Plan --(reconciler)--> store --events--> next pass
//! ```
//!
//! Pure. Follows Kubernetes' `pkg/controller/statefulset`. A pod has its ordinal in its name, and no two objects have one name: so a pod is made
//! only where none of its ordinal is left, and what is left goes only when its node has stopped it or is fenced.
//!
//! Beyond Kubernetes: a pod of an old template that does not even run holds up no update. There a StatefulSet with a mistake in its template
//! waits until somebody deletes its pod by hand. Called by the reconciler of this folder only.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{RollingUpdateStatefulSetStrategy, StatefulSet, StatefulSetSpec, StatefulSetStatus};
use k8s_openapi::api::core::v1::{ContainerStatus, PersistentVolumeClaim, Pod, PodTemplateSpec};

use super::identity::{has_identity, new_pod, ordinal_of, revision_of, with_identity};
use super::rollback::{self, Rollback};
use super::storage::{claims_of, is_going, owned_as_wanted};
use crate::deployment::resolve;
use crate::ownership::{self, Claimed};
use crate::pods;
use crate::replicaset::core::BURST_REPLICAS;

/// A revision of the set: the name that pods carry, and the template that it stands for.
#[derive(Clone, Debug, PartialEq)]
pub struct Revision {
    pub name: String,
    pub template: PodTemplateSpec,
}

/// What a pass looks at.
pub struct View<'a> {
    pub set: &'a StatefulSet,
    /// What its pods had before the update that is under way, or have.
    pub current: &'a Revision,
    /// What its template asks for.
    pub update: &'a Revision,
    /// Its own.
    pub pods: &'a [Arc<Pod>],
    /// Finds a claim of its namespace by name.
    pub claim: &'a dyn Fn(&str) -> Option<Arc<PersistentVolumeClaim>>,
    /// Names that were taken when revisions were made.
    pub collisions: i32,
    /// When the controller began to watch.
    pub since: Timestamp,
    pub now: Timestamp,
}

/// A pod to make, after the claims that it lacks.
#[derive(Clone, Debug, PartialEq)]
pub struct Birth {
    pub claims: Vec<PersistentVolumeClaim>,
    pub pod: Pod,
}

/// What to do, in this order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Claims that go with another object than before, or with none.
    pub claims: Vec<PersistentVolumeClaim>,
    /// Claims that somebody has deleted, each with the pod that waits for it.
    pub missing: Vec<(Arc<Pod>, PersistentVolumeClaim)>,
    /// Pods that lack the label with their name.
    pub update: Vec<Pod>,
    pub create: Vec<Birth>,
    pub delete: Vec<Arc<Pod>>,
    pub status: StatefulSetStatus,
    /// The update has failed: its template goes.
    pub rollback: Option<Rollback>,
    /// When to look again although nothing happens.
    pub again_at: Option<Timestamp>,
}

/// Only pods with a name of the set can be its own.
pub fn claimed(set: &StatefulSet, candidates: &[Arc<Pod>]) -> Claimed {
    let Some(spec) = &set.spec else { return Claimed::default() };
    ownership::claimed(&set.metadata, &spec.selector, candidates, |pod| ordinal_of(set, pod).is_some())
}

/// Decides for a set that is not being deleted.
pub fn plan(view: &View<'_>) -> Plan {
    view.set.spec.as_ref().map(|spec| Pass::of(view, spec).run()).unwrap_or_default()
}

/// Whether it runs, is ready, and is to stay.
fn is_healthy(pod: &Pod) -> bool {
    pods::phase(pod) == "Running" && pods::is_ready(pod) && !pods::is_terminating(pod)
}

/// Whether each of its containers has begun. One that was never pulled, or that waits to be tried again, has nothing to lose.
fn runs(pod: &Pod) -> bool {
    let statuses = pod.status.as_ref().and_then(|status| status.container_statuses.as_deref()).unwrap_or_default();
    let waits = |status: &ContainerStatus| status.state.as_ref().is_some_and(|state| state.waiting.is_some());
    pods::phase(pod) == "Running" && !statuses.iter().any(waits)
}

fn rolling(spec: &StatefulSetSpec) -> Option<&RollingUpdateStatefulSetStrategy> {
    spec.update_strategy.as_ref()?.rolling_update.as_ref()
}

fn is_rolling(spec: &StatefulSetSpec) -> bool {
    spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete")
}

/// How many pods an update may take away at a time: one at least.
fn max_unavailable(spec: &StatefulSetSpec) -> usize {
    let most = rolling(spec).and_then(|rolling| rolling.max_unavailable.as_ref());
    let most = most.map_or(1, |most| resolve(Some(most), spec.replicas.unwrap_or(1), false));
    usize::try_from(most).unwrap_or(0).max(1)
}

/// One of the set's pods.
struct Member<'a> {
    pod: &'a Arc<Pod>,
    /// Ready for long enough, and to stay.
    available: bool,
}

struct Pass<'a> {
    view: &'a View<'a>,
    spec: &'a StatefulSetSpec,
    /// One pod after the other, and no step while one is not available.
    ordered: bool,
    /// The ordinals that have a pod.
    wanted: Range<i32>,
    /// The first ordinal that an update concerns.
    partition: i32,
    members: BTreeMap<i32, Member<'a>>,
    plan: Plan,
}

impl<'a> Pass<'a> {
    fn of(view: &'a View<'a>, spec: &'a StatefulSetSpec) -> Pass<'a> {
        let mut plan = Plan { status: status(view), ..Plan::default() };
        let mut members = BTreeMap::new();
        for pod in view.pods {
            let Some(ordinal) = ordinal_of(view.set, pod) else { continue };
            let at = pods::available_at(pod, spec.min_ready_seconds.unwrap_or(0)).filter(|_| is_healthy(pod));
            if let Some(at) = at.filter(|at| *at > view.now) {
                plan.again_at = Some(plan.again_at.map_or(at, |soonest: Timestamp| soonest.min(at)));
            }
            members.insert(ordinal, Member { pod, available: at.is_some_and(|at| at <= view.now) });
        }
        let start = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
        let partition = rolling(spec).and_then(|rolling| rolling.partition).unwrap_or(0);
        Pass {
            view,
            spec,
            ordered: spec.pod_management_policy.as_deref() != Some("Parallel"),
            wanted: start..start.saturating_add(spec.replicas.unwrap_or(1).max(0)),
            partition: start.saturating_add(partition),
            members,
            plan,
        }
    }

    fn run(mut self) -> Plan {
        self.own_claims();
        if self.fill() && self.shrink() && is_rolling(self.spec) {
            self.roll();
        }
        if is_rolling(self.spec) {
            let (rollback, later) = rollback::decide(self.view);
            self.plan.rollback = rollback;
            self.plan.again_at = self.plan.again_at.into_iter().chain(later).min();
        }
        self.plan.delete.truncate(BURST_REPLICAS);
        self.plan
    }

    /// Has claims go with their pod or with the set, as the set says.
    fn own_claims(&mut self) {
        for (ordinal, member) in &self.members {
            let wanted = self.wanted.contains(ordinal);
            for name in claims_of(self.view.set, *ordinal).filter_map(|claim| claim.metadata.name) {
                let known = (self.view.claim)(&name);
                let owned = known.and_then(|known| owned_as_wanted(self.view.set, member.pod, wanted, &known));
                self.plan.claims.extend(owned);
            }
        }
    }

    /// Sees to it that each ordinal has its pod. False when nothing else may be done yet.
    fn fill(&mut self) -> bool {
        let may_replace = self.under_way() < max_unavailable(self.spec);
        for ordinal in self.wanted.clone() {
            let Some(Member { pod, available }) = self.members.get(&ordinal) else {
                let birth = self.birth(ordinal);
                self.plan.create.extend(birth);
                // The next pass makes more.
                if self.ordered || self.plan.create.len() >= BURST_REPLICAS {
                    return false;
                }
                continue;
            };
            if !has_identity(pod) {
                self.plan.update.push(with_identity(pod));
            }
            if pods::phase(pod) == "Pending" && !pods::is_terminating(pod) {
                let view = self.view;
                let known = |claim: &PersistentVolumeClaim| (view.claim)(claim.metadata.name.as_deref()?);
                let missing = claims_of(view.set, ordinal).filter(|claim| known(claim).is_none());
                self.plan.missing.extend(missing.map(|claim| (Arc::clone(pod), claim)));
            }
            let is_hopeless = ordinal >= self.partition && is_rolling(self.spec) && self.is_old(pod) && !runs(pod);
            if !pods::is_terminating(pod) && (pods::is_finished(pod) || self.ordered && is_hopeless && may_replace) {
                self.plan.delete.push(Arc::clone(pod));
                if self.ordered {
                    return false;
                }
            }
            if self.ordered && !available {
                return false;
            }
        }
        true
    }

    /// How many pods of the update do not serve yet, with those that make way for them. As long as that many may be away, no other goes: it may only
    /// be beginning again, and the new template may never run.
    fn under_way(&self) -> usize {
        let begins = |member: &&Member<'a>| {
            let is_replaced = !self.is_old(member.pod) || pods::is_terminating(member.pod);
            is_replaced && !member.available && !pods::is_finished(member.pod)
        };
        self.members.range(self.wanted.clone()).map(|(_, member)| member).filter(begins).count()
    }

    /// Takes away what is too much, the highest first. False when nothing else may be done yet.
    fn shrink(&mut self) -> bool {
        let surplus = self.members.iter().filter(|(ordinal, _)| !self.wanted.contains(*ordinal));
        let surplus: Vec<&Member<'a>> = surplus.map(|(_, member)| member).collect();
        let first_ill = surplus.iter().position(|member| !member.available);
        for (at, member) in surplus.iter().enumerate().rev() {
            // In order, pods that are ill are waited for; only the last of them may go as it is, and what does not even run.
            let is_due = !self.ordered || member.available || first_ill == Some(at) || !runs(member.pod);
            if is_due && !pods::is_terminating(member.pod) {
                self.plan.delete.push(Arc::clone(member.pod));
            }
            if self.ordered {
                return false;
            }
        }
        true
    }

    /// Takes away pods of old revisions, the highest first and only so many that enough are left.
    fn roll(&mut self) {
        let most = max_unavailable(self.spec);
        let (mut unavailable, mut replaced) = (0, 0);
        let (mut ill, mut well) = (Vec::new(), Vec::new());
        for ordinal in self.wanted.clone().rev() {
            let Some(member) = self.members.get(&ordinal) else {
                (unavailable, replaced) = (unavailable + 1, replaced + 1);
                continue;
            };
            let is_under_way =
                !self.is_old(member.pod) || pods::is_terminating(member.pod) || pods::is_finished(member.pod);
            unavailable += usize::from(!member.available);
            replaced += usize::from(!member.available && is_under_way);
            if ordinal >= self.partition && !is_under_way {
                let old = if member.available { &mut well } else { &mut ill };
                old.push(Arc::clone(member.pod));
            }
        }
        // To replace one that does not serve costs nothing; but what it holds may be dear, so it is no more of them at a time.
        self.plan.delete.extend(ill.into_iter().take(most.saturating_sub(replaced)));
        self.plan.delete.extend(well.into_iter().take(most.saturating_sub(unavailable)));
    }

    fn is_old(&self, pod: &Pod) -> bool {
        revision_of(pod) != self.view.update.name
    }

    /// A pod with the claims that it lacks; nothing while one of them is on its way out, as the pod would bind to it.
    fn birth(&self, ordinal: i32) -> Option<Birth> {
        let is_kept = is_rolling(self.spec) && ordinal < self.partition;
        let revision = if is_kept { self.view.current } else { self.view.update };
        let pod = new_pod(self.view.set, revision, ordinal);
        let mut claims = Vec::new();
        for claim in claims_of(self.view.set, ordinal) {
            match (self.view.claim)(claim.metadata.name.as_deref().unwrap_or_default()) {
                Some(known) if is_going(&known, &pod) => return None,
                Some(_) => {}
                None => claims.push(claim),
            }
        }
        Some(Birth { claims, pod })
    }
}

/// The status of the pods as they are.
fn status(view: &View<'_>) -> StatefulSetStatus {
    let min_ready_seconds = view.set.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or(0);
    let count = |holds: &dyn Fn(&Pod) -> bool| {
        i32::try_from(view.pods.iter().filter(|pod| holds(pod)).count()).unwrap_or(i32::MAX)
    };
    let is_ready = |pod: &Pod| pods::phase(pod) == "Running" && pods::is_ready(pod);
    let replicas = count(&|_| true);
    let ready = count(&is_ready);
    let available = count(&|pod| is_ready(pod) && pods::is_available(pod, min_ready_seconds, view.now));
    let of = |revision: &Revision| count(&|pod| !pods::is_terminating(pod) && revision_of(pod) == revision.name);
    let (mut on_current, updated) = (of(view.current), of(view.update));
    let mut current = &view.current.name;
    // Done only when none is missing: a pod below the partition that was just lost has to come back as it was.
    let is_whole = |spec: &StatefulSetSpec| is_rolling(spec) && spec.replicas.unwrap_or(1) == replicas;
    if view.set.spec.as_ref().is_some_and(is_whole) && updated == replicas && ready == replicas {
        (on_current, current) = (updated, &view.update.name);
    }
    let some = |count: i32| (count > 0).then_some(count);
    StatefulSetStatus {
        available_replicas: Some(available),
        collision_count: Some(view.collisions),
        conditions: view.set.status.as_ref().and_then(|status| status.conditions.clone()),
        current_replicas: some(on_current),
        current_revision: Some(current.clone()),
        observed_generation: view.set.metadata.generation,
        ready_replicas: some(ready),
        replicas,
        update_revision: Some(view.update.name.clone()),
        updated_replicas: some(updated),
    }
}

#[cfg(test)]
mod tests;
