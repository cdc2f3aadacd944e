//! One pass over a DaemonSet: which nodes need a pod, which pods to delete, and its status.
//!
//! ```text
//!   DaemonSet, its pods, all nodes --plan--> Plan --(reconciler)--> store --events--> next pass
//! ```
//!
//! Pure. Follows Kubernetes' `pkg/controller/daemon`: each pod names its node in its affinity, and the scheduler binds
//! it. Missing and surplus pods are handled first; only a pass that finds none takes a step of a rolling update.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec, DaemonSetStatus, RollingUpdateDaemonSet};
use k8s_openapi::api::core::v1::{Node, Pod};

use super::placement::{Fit, Placement, is_unchanged, target};
use super::rollback::Way;
use crate::deployment::resolve;
use crate::pods;
use crate::replicaset::core::BURST_REPLICAS;
use crate::revisions::core::POD_REVISION;
use crate::revisions::probation;
use crate::revisions::rollback::{self, Rollback};

/// The input of a pass.
pub struct View<'a> {
    pub set: &'a DaemonSet,
    /// The revision label of pods with the current template.
    pub hash: &'a str,
    /// The DaemonSet's own pods.
    pub pods: &'a [Arc<Pod>],
    pub nodes: &'a [Arc<Node>],
    /// The automatic rollback that is possible, if any.
    pub way: Option<&'a Way>,
    /// The number of name collisions of revisions.
    pub collisions: i32,
    /// When the controller started.
    pub since: Timestamp,
    pub now: Timestamp,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Names of nodes that need a pod.
    pub create: Vec<String>,
    pub delete: Vec<Arc<Pod>>,
    /// Pods that have finished although they should run, each with its node. They are deleted with a backoff.
    pub ended: Vec<(String, Arc<Pod>)>,
    pub status: DaemonSetStatus,
    /// Set if the update has failed and its template is to be reverted.
    pub rollback: Option<Rollback>,
    /// When to reconcile again without an event.
    pub again_at: Option<Timestamp>,
}

/// Plans one pass for a DaemonSet that is not being deleted.
pub fn plan(view: &View<'_>) -> Plan {
    view.set.spec.as_ref().map(|spec| Pass::of(view, spec).run()).unwrap_or_default()
}

/// A node, and the DaemonSet's pods that are on it or meant for it, ordered by [`rank`].
struct Place<'a> {
    name: &'a str,
    fit: Fit,
    pods: Vec<&'a Arc<Pod>>,
}

/// An optional pod.
type Known<'a> = Option<&'a Arc<Pod>>;

struct Pass<'a> {
    view: &'a View<'a>,
    spec: &'a DaemonSetSpec,
    places: Vec<Place<'a>>,
    plan: Plan,
}

/// Whether the pod was created from the template with this hash.
pub fn is_of(pod: &Pod, hash: &str) -> bool {
    pod.metadata.labels.as_ref().and_then(|labels| labels.get(POD_REVISION)).is_some_and(|own| own == hash)
}

/// Orders the pods of a node: bound pods first, then the oldest.
fn rank(pod: &Pod) -> (bool, Option<Timestamp>, Option<&str>) {
    let created = pod.metadata.creation_timestamp.as_ref().map(|at| at.0);
    (pods::node_name(pod).is_none(), created, pod.metadata.name.as_deref())
}

fn rolling(spec: &DaemonSetSpec) -> Option<&RollingUpdateDaemonSet> {
    spec.update_strategy.as_ref()?.rolling_update.as_ref()
}

/// `maxSurge` and `maxUnavailable` for this many nodes.
fn bounds(spec: &DaemonSetSpec, nodes: usize) -> (usize, usize) {
    let nodes = i32::try_from(nodes).unwrap_or(i32::MAX);
    let count = |value| usize::try_from(resolve(Some(value), nodes, true)).unwrap_or(0);
    let surge = rolling(spec).and_then(|rolling| rolling.max_surge.as_ref()).map_or(0, count);
    let unavailable = rolling(spec).and_then(|rolling| rolling.max_unavailable.as_ref()).map_or(1, count);
    (surge, if surge == 0 { unavailable.max(1) } else { unavailable })
}

impl<'a> Pass<'a> {
    fn of(view: &'a View<'a>, spec: &'a DaemonSetSpec) -> Pass<'a> {
        let mut by_node: BTreeMap<&str, Vec<&Arc<Pod>>> = BTreeMap::new();
        for pod in view.pods {
            // An adopted pod without a node is handled once it has one.
            if let Some(name) = target(pod) {
                by_node.entry(name).or_default().push(pod);
            }
        }
        let placement = Placement::of(spec).among(view.nodes);
        let mut places: Vec<Place<'a>> = Vec::with_capacity(view.nodes.len());
        for node in view.nodes {
            let name = node.metadata.name.as_deref().unwrap_or_default();
            let mut pods = by_node.remove(name).unwrap_or_default();
            pods.sort_by(|a, b| rank(a).cmp(&rank(b)));
            places.push(Place { name, fit: placement.fit(node), pods });
        }
        // Sorted by name, so that each pass continues where the previous one stopped.
        places.sort_by_key(|place| place.name);
        let mut plan = Plan::default();
        // Nothing else deletes a pending pod whose node does not exist.
        let lost = by_node.into_values().flatten().filter(|pod| pods::node_name(pod).is_none());
        plan.delete.extend(lost.filter(|pod| !pods::is_terminating(pod)).cloned());
        Pass { view, spec, places, plan }
    }

    fn run(mut self) -> Plan {
        self.count();
        self.manage();
        let is_settled = self.plan.create.is_empty() && self.plan.delete.is_empty();
        let strategy = self.spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref());
        let is_rolling = strategy != Some("OnDelete");
        if is_settled && is_rolling {
            self.roll();
        }
        if let Some(way) = self.view.way.filter(|_| is_rolling) {
            self.go_back(way);
        }
        self.plan.create.truncate(BURST_REPLICAS);
        self.plan.delete.truncate(BURST_REPLICAS);
        self.plan
    }

    fn is_new(&self, pod: &Pod) -> bool {
        is_of(pod, self.view.hash) || is_unchanged(self.view.set, pod)
    }

    fn is_available(&self, pod: &Pod) -> bool {
        pods::is_available(pod, self.min_ready_seconds(pod), self.view.now)
    }

    /// The pods of a revision that can be rolled back must stay up for longer.
    fn min_ready_seconds(&self, pod: &Pod) -> i32 {
        let own = self.spec.min_ready_seconds;
        let is_new = self.view.way.is_some() && self.is_new(pod);
        let seconds = if is_new { probation::min_ready_seconds(&self.view.set.metadata, own) } else { own };

        seconds.unwrap_or(0)
    }

    /// A node's new and old pod, among those that stay; `None` if there are several of either, or one has finished.
    fn pair(&self, place: &Place<'a>) -> Option<(Known<'a>, Known<'a>)> {
        let (mut new, mut old) = (None, None);
        for &pod in place.pods.iter().filter(|pod| !pods::is_terminating(pod)) {
            let one = if self.is_new(pod) { &mut new } else { &mut old };
            if pods::is_finished(pod) || one.replace(pod).is_some() {
                return None;
            }
        }
        Some((new, old))
    }

    /// Creates missing pods and deletes surplus ones.
    fn manage(&mut self) {
        let wanted = self.places.iter().filter(|place| place.fit == Fit::Runs).count();
        let surges = bounds(self.spec, wanted).0 > 0;
        for place in &self.places {
            if place.fit == Fit::Never {
                self.plan.delete.extend(place.pods.iter().filter(|pod| !pods::is_terminating(pod)).copied().cloned());
                continue;
            }
            let staying = place.pods.iter().copied().filter(|pod| !pods::is_terminating(pod));
            let (ended, mut running): (Vec<&Arc<Pod>>, Vec<&Arc<Pod>>) =
                staying.partition(|pod| pods::is_finished(pod));
            // Of several pods, keep an available one.
            running.sort_by_key(|pod| !self.is_available(pod));
            // Without surge, a new pod waits until its predecessor has ended.
            let is_free = place.pods.is_empty() || surges && ended.is_empty() && running.is_empty();
            self.plan.ended.extend(ended.into_iter().map(|pod| (place.name.to_owned(), Arc::clone(pod))));
            if is_free && place.fit == Fit::Runs {
                self.plan.create.push(place.name.to_owned());
            } else if !surges {
                self.plan.delete.extend(running.into_iter().skip(1).cloned());
            } else {
                let (new, old): (Vec<_>, Vec<_>) = running.into_iter().partition(|pod| self.is_new(pod));
                // The old pod stays until the new one can take over, unless it is unavailable itself.
                let is_replaced = new
                    .first()
                    .is_some_and(|new| self.is_available(new) || old.first().is_some_and(|old| !pods::is_ready(old)));
                self.plan.delete.extend(new.into_iter().skip(1).cloned());
                self.plan.delete.extend(old.into_iter().skip(usize::from(!is_replaced)).cloned());
            }
        }
    }

    /// One step of a rolling update. Nodes that accept no new pods keep theirs, so an unreachable node does not block
    /// the update.
    fn roll(&mut self) {
        let wanted = self.places.iter().filter(|place| place.fit == Fit::Runs).count();
        let (surge, unavailable) = bounds(self.spec, wanted);
        // The number of updates in progress, the unavailable old pods, and the available old pods.
        let (mut busy, mut unavailable_old, mut available_old) = (0, Vec::new(), Vec::new());
        for place in self.places.iter().filter(|place| place.fit == Fit::Runs) {
            match self.pair(place) {
                Some((None, Some(old))) if self.is_available(old) => available_old.push((place.name, old)),
                Some((None, Some(old))) => unavailable_old.push((place.name, old)),
                Some((Some(new), None)) if surge > 0 || self.is_available(new) => {}
                Some((None, None)) if surge > 0 => {}
                _ => busy += 1,
            }
        }
        let most = if surge > 0 { surge } else { unavailable };
        available_old.truncate(most.saturating_sub(busy + unavailable_old.len()));
        for (name, old) in unavailable_old.into_iter().chain(available_old) {
            if surge > 0 {
                self.plan.create.push(name.to_owned());
            } else {
                self.plan.delete.push(Arc::clone(old));
            }
        }
    }

    /// Decides whether the update has failed. Only reachable nodes count, since others prove nothing about a template.
    fn go_back(&mut self, way: &Way) {
        let there = self.places.iter().filter(|place| place.fit == Fit::Runs);
        let new = there.flat_map(|place| &place.pods).map(|pod| &***pod).filter(|pod| self.is_new(pod));
        let to = (way.to.as_str(), &way.template);

        let crashed = rollback::after_crash(&self.view.set.metadata, new.clone(), &way.from, to, self.view.now);
        let (late, later) = rollback::decide(new, &way.from, to, (self.view.since, self.view.now));
        self.plan.rollback = crashed.or(late);
        self.plan.again_at = self.plan.again_at.into_iter().chain(later).min();
    }

    /// Computes the status. On each node, the oldest pod counts.
    fn count(&mut self) {
        let (mut ready, mut available, mut updated) = (0, 0, 0);
        let (mut desired, mut current, mut misplaced) = (0, 0, 0);
        for place in &self.places {
            let first = place.pods.first();
            if place.fit != Fit::Runs {
                misplaced += i32::from(first.is_some());
                continue;
            }
            desired += 1;
            let Some(pod) = first else { continue };
            current += 1;
            updated += i32::from(self.is_new(pod));
            ready += i32::from(pods::is_ready(pod));
            available += i32::from(self.is_available(pod));
            for pod in &place.pods {
                let at = pods::available_from(pod, self.min_ready_seconds(pod), self.view.now)
                    .filter(|at| *at > self.view.now);
                self.plan.again_at = self.plan.again_at.into_iter().chain(at).min();
            }
        }
        let some = |count: i32| (count > 0).then_some(count);
        let before = self.view.set.status.as_ref();
        self.plan.status = DaemonSetStatus {
            // Once written, the count must not be unset, even if it is 0.
            collision_count: some(self.view.collisions).or(before.and_then(|status| status.collision_count)),
            conditions: before.and_then(|status| status.conditions.clone()),
            current_number_scheduled: current,
            desired_number_scheduled: desired,
            number_available: some(available),
            number_misscheduled: misplaced,
            number_ready: ready,
            number_unavailable: some(desired - available),
            observed_generation: self.view.set.metadata.generation,
            updated_number_scheduled: some(updated),
        };
    }
}

#[cfg(test)]
mod tests;
