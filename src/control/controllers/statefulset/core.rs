//! One pass over a StatefulSet: which pods to create and delete, and its status.
//!
//! ```text
//!   StatefulSet, its pods and claims, two revisions --plan--> Plan --(reconciler)--> store --events--> next pass
//! ```
//!
//! Pure. Follows Kubernetes' `pkg/controller/statefulset`. A pod's name contains its ordinal, and names are unique. So
//! a pod is created only when no pod with its ordinal is left, and the old one is removed only when its node has
//! stopped it or it is fenced.
//!
//! Unlike in Kubernetes, a pod of an old template that is not even running does not block an update. In Kubernetes, a
//! StatefulSet with a broken template waits until its pod is deleted manually.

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
use crate::revisions::probation;
use crate::revisions::rollback::is_wanted;

/// A revision of the set: the name that pods carry, and the template that it stands for.
#[derive(Clone, Debug, PartialEq)]
pub struct Revision {
    pub name: String,
    pub template: PodTemplateSpec,
}

/// The input of a pass.
pub struct View<'a> {
    pub set: &'a StatefulSet,
    /// The revision of the pods before the update in progress.
    pub current: &'a Revision,
    /// The revision of the set's template.
    pub update: &'a Revision,
    /// The set's own pods.
    pub pods: &'a [Arc<Pod>],
    /// Finds a claim of its namespace by name.
    pub claim: &'a dyn Fn(&str) -> Option<Arc<PersistentVolumeClaim>>,
    /// The number of name collisions of revisions.
    pub collisions: i32,
    /// When the controller started.
    pub since: Timestamp,
    pub now: Timestamp,
}

/// A pod to create, after its missing claims.
#[derive(Clone, Debug, PartialEq)]
pub struct Birth {
    pub claims: Vec<PersistentVolumeClaim>,
    pub pod: Pod,
}

/// What to do, in this order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The claims whose owner changes.
    pub claims: Vec<PersistentVolumeClaim>,
    /// The claims that were deleted, each with the pod that waits for it.
    pub missing: Vec<(Arc<Pod>, PersistentVolumeClaim)>,
    /// Pods that lack the label with their name.
    pub update: Vec<Pod>,
    pub create: Vec<Birth>,
    pub delete: Vec<Arc<Pod>>,
    pub status: StatefulSetStatus,
    /// Set if the update has failed and its template is to be reverted.
    pub rollback: Option<Rollback>,
    /// When to reconcile again without an event.
    pub again_at: Option<Timestamp>,
}

/// Decides which pods the set owns. Only pods whose name has the set's pattern qualify.
pub fn claimed(set: &StatefulSet, candidates: &[Arc<Pod>]) -> Claimed {
    let Some(spec) = &set.spec else { return Claimed::default() };
    ownership::claimed(&set.metadata, &spec.selector, candidates, |pod| ordinal_of(set, pod).is_some())
}

/// Plans one pass for a set that is not being deleted.
pub fn plan(view: &View<'_>) -> Plan {
    view.set.spec.as_ref().map(|spec| Pass::of(view, spec).run()).unwrap_or_default()
}

/// Whether a pod is running, ready, and not being deleted.
fn is_healthy(pod: &Pod) -> bool {
    pods::phase(pod) == "Running" && pods::is_ready(pod) && !pods::is_terminating(pod)
}

/// Whether all containers of a pod have started. A pod whose image was never pulled, or that is in a crash backoff, has
/// nothing to lose.
fn runs(pod: &Pod) -> bool {
    let statuses = pod.status.as_ref().and_then(|status| status.container_statuses.as_deref()).unwrap_or_default();
    let waits = |status: &ContainerStatus| status.state.as_ref().is_some_and(|state| state.waiting.is_some());
    pods::phase(pod) == "Running" && !statuses.iter().any(waits)
}

fn rolling(spec: &StatefulSetSpec) -> Option<&RollingUpdateStatefulSetStrategy> {
    spec.update_strategy.as_ref()?.rolling_update.as_ref()
}

pub(super) fn is_rolling(spec: &StatefulSetSpec) -> bool {
    spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete")
}

/// How many pods an update may make unavailable at a time; at least one.
fn max_unavailable(spec: &StatefulSetSpec) -> usize {
    let most = rolling(spec).and_then(|rolling| rolling.max_unavailable.as_ref());
    let most = most.map_or(1, |most| resolve(Some(most), spec.replicas.unwrap_or(1), false));
    usize::try_from(most).unwrap_or(0).max(1)
}

/// One of the set's pods.
struct Member<'a> {
    pod: &'a Arc<Pod>,
    /// Ready for long enough, and not being deleted.
    available: bool,
}

struct Pass<'a> {
    view: &'a View<'a>,
    spec: &'a StatefulSetSpec,
    /// `OrderedReady`: one pod at a time, and no step while a pod is unavailable.
    ordered: bool,
    /// The ordinals that must have a pod.
    wanted: Range<i32>,
    /// The lowest ordinal that an update applies to.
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
            let at = pods::available_from(pod, min_ready_seconds(view, pod), view.now).filter(|_| is_healthy(pod));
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

    /// Sets the owners of claims according to the retention policy.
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

    /// Creates the missing pods. Returns false if later steps must wait.
    fn fill(&mut self) -> bool {
        let may_replace = self.under_way() < max_unavailable(self.spec);
        for ordinal in self.wanted.clone() {
            let Some(Member { pod, available }) = self.members.get(&ordinal) else {
                let birth = self.birth(ordinal);
                self.plan.create.extend(birth);
                // The next pass creates more.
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

    /// The number of updated pods that are not available yet, plus the old pods that are terminating for them. At the
    /// limit, no other pod is deleted: it may only be restarting, and the new template may never run.
    fn under_way(&self) -> usize {
        let begins = |member: &&Member<'a>| {
            let is_replaced = !self.is_old(member.pod) || pods::is_terminating(member.pod);
            is_replaced && !member.available && !pods::is_finished(member.pod)
        };
        self.members.range(self.wanted.clone()).map(|(_, member)| member).filter(begins).count()
    }

    /// Deletes surplus pods, the highest ordinal first. Returns false if later steps must wait.
    fn shrink(&mut self) -> bool {
        let surplus = self.members.iter().filter(|(ordinal, _)| !self.wanted.contains(*ordinal));
        let surplus: Vec<&Member<'a>> = surplus.map(|(_, member)| member).collect();
        let first_unhealthy = surplus.iter().position(|member| !member.available);
        for (at, member) in surplus.iter().enumerate().rev() {
            // With `OrderedReady`, wait for unhealthy pods. Only the first unhealthy one, and pods that are not
            // running, may be deleted as they are.
            let is_due = !self.ordered || member.available || first_unhealthy == Some(at) || !runs(member.pod);
            if is_due && !pods::is_terminating(member.pod) {
                self.plan.delete.push(Arc::clone(member.pod));
            }
            if self.ordered {
                return false;
            }
        }
        true
    }

    /// Deletes pods of old revisions, the highest ordinal first, within `maxUnavailable`.
    fn roll(&mut self) {
        let most = max_unavailable(self.spec);
        let (mut unavailable, mut replaced) = (0, 0);
        let (mut unhealthy, mut healthy) = (Vec::new(), Vec::new());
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
                let old = if member.available { &mut healthy } else { &mut unhealthy };
                old.push(Arc::clone(member.pod));
            }
        }
        // Replacing an unavailable pod costs no availability, but it may hold valuable state, so the same limit
        // applies.
        self.plan.delete.extend(unhealthy.into_iter().take(most.saturating_sub(replaced)));
        self.plan.delete.extend(healthy.into_iter().take(most.saturating_sub(unavailable)));
    }

    fn is_old(&self, pod: &Pod) -> bool {
        revision_of(pod) != self.view.update.name
    }

    /// A pod with its missing claims; `None` while one of its claims is being deleted, since the pod would bind to it.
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

/// How long a pod must be ready to be available. With automatic rollback, the pods of an update must stay up for longer.
fn min_ready_seconds(view: &View<'_>, pod: &Pod) -> i32 {
    let own = view.set.spec.as_ref().and_then(|spec| spec.min_ready_seconds);
    let is_new = view.update.name != view.current.name && revision_of(pod) == view.update.name;
    let seconds = if is_new { probation::min_ready_seconds(&view.set.metadata, own) } else { own };

    seconds.unwrap_or(0)
}

/// Computes the status from the current pods.
fn status(view: &View<'_>) -> StatefulSetStatus {
    let count = |holds: &dyn Fn(&Pod) -> bool| {
        i32::try_from(view.pods.iter().filter(|pod| holds(pod)).count()).unwrap_or(i32::MAX)
    };
    let is_ready = |pod: &Pod| pods::phase(pod) == "Running" && pods::is_ready(pod);
    let replicas = count(&|_| true);
    let ready = count(&is_ready);
    let available = count(&|pod| is_ready(pod) && pods::is_available(pod, min_ready_seconds(view, pod), view.now));
    let of = |revision: &Revision| count(&|pod| !pods::is_terminating(pod) && revision_of(pod) == revision.name);
    let (mut on_current, updated) = (of(view.current), of(view.update));
    let mut current = &view.current.name;
    // The update is complete only when no pod is missing: a lost pod below the partition must return with its old
    // revision.
    let is_whole = |spec: &StatefulSetSpec| is_rolling(spec) && spec.replicas.unwrap_or(1) == replicas;
    let up = if is_wanted(&view.set.metadata) { available } else { ready };
    if view.set.spec.as_ref().is_some_and(is_whole) && updated == replicas && up == replicas {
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
