//! Chooses the pods to evict so that a pod of higher priority can run.
//!
//! ```text
//!   statically suitable nodes ─▶ those with lower-priority pods in the way ─▶ does the pod fit without all of them?
//!        ─▶ reprieve victims, highest priority first ─▶ the node with the smallest loss
//!        ─▶ its capacity is reserved ("promised") for the pod (`status.nominatedNodeName`)
//! ```
//!
//! Pure: it simulates on the snapshot itself with the normal plugins, and then restores it. Follows Kubernetes'
//! DefaultPreemption, except that only a critical pod violates a budget as a last resort; in Kubernetes any pod does.
//! For other pods, the actor evicts through the registry, which checks the budgets again.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use phalanx_api::priority::SYSTEM_CLASSES;

use super::affinity_index::SortId;
use super::budgets::Spent;
use super::plugins::node_resources;
use super::requests::{PodInfo, Requests};
use super::state::{NodeIndex, Room, Snapshot};

/// The maximum number of candidate nodes that are compared.
const CANDIDATES_MAX: usize = 32;
/// The maximum number of nodes that are simulated in one turn, during which the scheduler does nothing else. Kubernetes
/// compares as many.
const TRIALS_MAX: usize = 100;
/// The minimum number of simulations for each pod of a gang, however large the gang is.
const TRIALS_LEAST: usize = 2;
/// The maximum number of unfinished searches that are kept for the next turn.
const SEARCHES_MAX: usize = 16;
/// The maximum number of pods that are remembered as having no victims. Beyond it, the oldest is forgotten.
const HOPELESS_MAX: usize = 16;

/// A plan to free capacity for a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Preemption {
    pub node: NodeIndex,
    /// Empty if enough pods are already terminating.
    pub victims: Vec<Victim>,
}

/// Why preemption found no plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fruitless {
    /// No eviction would help, the pod may not preempt, or it is already waiting for victims.
    Nowhere,
    /// Some nodes have not been searched yet; the search continues in the next turn.
    Unfinished,
    /// Other pods have used up this turn's simulations.
    Busy,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Victim {
    pub namespace: String,
    pub name: Arc<str>,
    pub uid: Arc<str>,
}

/// The capacity that is reserved for pods that have preempted others. Pods of lower priority cannot use it.
#[derive(Debug, Default)]
pub struct Promises {
    by_node: HashMap<NodeIndex, Vec<Promise>>,
    /// The nominated node of each pod.
    nodes: HashMap<Arc<str>, NodeIndex>,
    /// Where the next search starts, so that searches do not all examine the same few nodes.
    from: NodeIndex,
    trials: usize,
    /// The budget allowances that earlier pods of the same gang have used.
    spent: Spent,
    searches: VecDeque<Search>,
    /// The pods that currently have no possible victims, one per group of equivalent pods.
    hopeless: VecDeque<PodInfo>,
    /// The cached advice for unschedulable pods, one per group of equivalent pods. See [`super::remedies`].
    pub(super) advised: VecDeque<(PodInfo, String)>,
}

/// An unfinished search.
#[derive(Debug)]
struct Search {
    /// The search applies to all pods that are equivalent to this one.
    pod: PodInfo,
    next: NodeIndex,
    nodes_left: usize,
    /// Set for a critical pod's second search, after one within the budgets has failed.
    violates_budgets: bool,
}

/// Whether the pod has a system-critical priority, so that no budget keeps it from running.
pub(super) fn is_critical(pod: &PodInfo) -> bool {
    SYSTEM_CLASSES.iter().any(|(_, value, _)| i64::from(pod.priority) >= *value)
}

/// A reservation on one node for one pod.
#[derive(Clone, Debug)]
pub(super) struct Promise {
    uid: Arc<str>,
    priority: i32,
    requests: Requests,
    victims: Vec<Arc<str>>,
}

impl Promises {
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Drops the cached results after a change that may allow other victims or other advice.
    pub fn look_anew(&mut self) {
        self.hopeless.clear();
        self.advised.clear();
    }

    fn give(&mut self, pod: &PodInfo, plan: &Preemption) {
        let promise = Promise {
            uid: Arc::clone(&pod.uid),
            priority: pod.priority,
            requests: pod.requests.clone(),
            victims: plan.victims.iter().map(|victim| Arc::clone(&victim.uid)).collect(),
        };
        self.look_anew();
        self.by_node.entry(plan.node).or_default().push(promise);
        self.nodes.insert(Arc::clone(&pod.uid), plan.node);
    }

    fn take_back(&mut self, uid: &str) -> bool {
        let Some(node) = self.nodes.remove(uid) else { return false };
        self.look_anew();
        if let Some(promises) = self.by_node.get_mut(&node) {
            promises.retain(|promise| &*promise.uid != uid);
            if promises.is_empty() {
                self.by_node.remove(&node);
            }
        }
        true
    }

    /// A pod's reservation and its node.
    fn of(&self, uid: &str) -> Option<(NodeIndex, &Promise)> {
        let node = *self.nodes.get(uid)?;
        let promise = self.by_node.get(&node)?.iter().find(|promise| &*promise.uid == uid)?;
        Some((node, promise))
    }
}

impl Snapshot {
    /// The reservations on a node for other pods of equal or higher priority. They count as if those pods were running.
    pub(super) fn promised<'a>(&'a self, pod: &'a PodInfo, node: NodeIndex) -> impl Iterator<Item = &'a Requests> {
        let promises = self.promises.by_node.get(&node).into_iter().flatten();
        let others = promises.filter(move |promise| promise.priority >= pod.priority && promise.uid != pod.uid);
        others.map(|promise| &promise.requests)
    }

    /// Like [`Snapshot::promised`], on all nodes.
    pub(super) fn promised_anywhere<'a>(&'a self, pod: &'a PodInfo) -> impl Iterator<Item = &'a Requests> {
        let promises = self.promises.by_node.values().flatten();
        let others = promises.filter(move |promise| promise.priority >= pod.priority && promise.uid != pod.uid);
        others.map(|promise| &promise.requests)
    }

    /// A node's capacity and usage as this pod sees it: reservations for other pods count as used.
    pub(super) fn room_for(&self, pod: &PodInfo, node: NodeIndex) -> Room {
        let mut room = self.room[node as usize];
        for requests in self.promised(pod, node) {
            room.pods += 1;
            room.cpu_used_milli += requests.cpu_milli;
            room.memory_used_bytes += requests.memory_bytes;
        }
        room
    }

    /// The name of the pod's nominated node.
    pub fn nominated(&self, uid: &str) -> Option<&Arc<str>> {
        self.promises.nodes.get(uid).map(|&node| self.node_name(node))
    }

    /// Whether the pod's victims, or other terminating pods, are still on its nominated node. Until they are gone, it
    /// preempts no others.
    pub fn waits_for_victims(&self, uid: &str) -> bool {
        let Some((node, promise)) = self.promises.of(uid) else { return false };
        let leaves =
            |(priority, other): &(i32, Arc<str>)| *priority < promise.priority && self.pods[other].peer.leaving;
        promise.victims.iter().any(|victim| self.is_accounted(victim))
            || self.residents[node as usize].iter().any(leaves)
    }

    /// Restores an earlier leader's reservation from the pod's status. Otherwise a new search might end before it
    /// reaches that node, and evict more pods while the earlier victims are still terminating.
    pub fn promise_as_told(&mut self, pod: &PodInfo, node: &str) {
        let Some(&node) = self.by_name.get(node).filter(|&&node| self.nodes[node as usize].present) else { return };
        self.renounce(&pod.uid);
        self.promises.give(pod, &Preemption { node, victims: Vec::new() });
        if !self.waits_for_victims(&pod.uid) {
            self.renounce(&pod.uid);
        }
    }

    /// Releases a pod's reservation. Returns whether it had one.
    pub fn renounce(&mut self, uid: &str) -> bool {
        self.promises.take_back(uid)
    }

    /// The reservations of these pods with their nodes, for [`Snapshot::promise_again`].
    pub(super) fn promised_to(&self, pods: &[PodInfo]) -> Vec<(NodeIndex, Promise)> {
        let promised = pods.iter().filter_map(|pod| self.promises.of(&pod.uid));
        promised.map(|(node, promise)| (node, promise.clone())).collect()
    }

    /// Restores the reservations of pods after a tentative placement.
    pub(super) fn promise_again(&mut self, promised: Vec<(NodeIndex, Promise)>) {
        for (node, promise) in promised {
            self.promises.take_back(&promise.uid);
            self.promises.nodes.insert(Arc::clone(&promise.uid), node);
            self.promises.by_node.entry(node).or_default().push(promise);
        }
    }

    /// Whether this pod may preempt, and some pod has a lower priority.
    pub fn may_preempt(&self, pod: &PodInfo) -> bool {
        pod.preempts && self.priorities.first_key_value().is_some_and(|(&least, _)| least < pod.priority)
    }

    /// Records that a victim's eviction was rejected. Its budget is not tried again until it is updated.
    pub fn spare(&mut self, uid: &str) {
        self.promises.look_anew();
        if let Some(pod) = self.pods.get(uid) {
            self.budgets.refused(&pod.peer);
        }
    }

    /// Starts a new turn, which resets the limit on simulations.
    pub fn next_turn(&mut self) {
        self.promises.trials = 0;
    }

    /// Finds the node with the smallest loss for a pod that [`Snapshot::place`] has just rejected, and reserves the
    /// capacity.
    ///
    /// # Errors
    /// If there is no such node, or none has been found yet.
    pub fn preempt(&mut self, pod: &PodInfo) -> Result<Preemption, Fruitless> {
        if !self.may_preempt(pod) || self.waits_for_victims(&pod.uid) {
            return Err(Fruitless::Nowhere);
        }
        self.renounce(&pod.uid);
        if self.promises.hopeless.iter().any(|known| known.is_like(pod)) {
            return Err(Fruitless::Nowhere);
        }
        if self.promises.trials >= TRIALS_MAX {
            return Err(Fruitless::Busy);
        }
        if self.suspect_has_room_for(pod) {
            return Err(Fruitless::Nowhere);
        }
        self.prepare(pod);
        let nodes = self.admitting(pod);
        let known = self.promises.searches.iter().position(|search| search.pod.is_like(pod));
        let known = known.and_then(|at| self.promises.searches.remove(at));
        let (next, nodes_left) = (self.promises.from, nodes.len());
        let whole = |violates_budgets: bool| Search { pod: pod.clone(), next, nodes_left, violates_budgets };
        let search = known.unwrap_or_else(|| whole(false));
        let has_last_resort = is_critical(pod) && !search.violates_budgets;
        let mut best = self.search_victims(pod, &nodes, search)?;
        if best.is_none() && has_last_resort {
            best = self.search_victims(pod, &nodes, whole(true))?;
        }
        let Some(plan) = best else {
            let hopeless = &mut self.promises.hopeless;
            if hopeless.len() >= HOPELESS_MAX {
                hopeless.pop_front();
            }
            hopeless.push_back(pod.clone());
            return Err(Fruitless::Nowhere);
        };
        self.promises.give(pod, &plan);
        Ok(plan)
    }

    /// Like [`Snapshot::preempt`], over as many turns as the search takes. For predictions, which block no scheduler.
    pub fn preempt_in_one_call(&mut self, pod: &PodInfo) -> Option<Preemption> {
        loop {
            self.next_turn();
            match self.preempt(pod) {
                Ok(plan) => return Some(plan),
                Err(Fruitless::Nowhere) => return None,
                Err(Fruitless::Unfinished | Fruitless::Busy) => {}
            }
        }
    }

    /// Like [`Snapshot::preempt`], for a gang that [`Snapshot::place_gang`] has just rejected: a plan for every pod, or
    /// for none.
    ///
    /// # Errors
    /// As [`Snapshot::preempt`].
    pub fn preempt_for_all(&mut self, pods: &[PodInfo]) -> Result<Vec<Preemption>, Fruitless> {
        if !pods.iter().any(|pod| self.may_preempt(pod)) || pods.iter().any(|pod| self.waits_for_victims(&pod.uid)) {
            return Err(Fruitless::Nowhere);
        }
        for pod in pods {
            self.renounce(&pod.uid);
        }
        let before = self.promises.trials;
        if before >= TRIALS_MAX {
            return Err(Fruitless::Busy);
        }
        let (share, mut used) = (((TRIALS_MAX - before) / pods.len().max(1)).max(TRIALS_LEAST), 0);
        let (mut plans, mut gone, mut fruitless) = (Vec::with_capacity(pods.len()), Vec::new(), None);
        for pod in pods {
            self.promises.trials = TRIALS_MAX - share;
            let plan = match self.try_place(pod) {
                Ok(node) => Ok(Preemption { node, victims: Vec::new() }),
                Err(_) => self.preempt(pod),
            };
            used += self.promises.trials + share - TRIALS_MAX;
            match plan {
                Ok(plan) => {
                    for victim in &plan.victims {
                        let Some((uid, other)) = self.take(&victim.uid) else { continue };
                        self.budgets.spend(&other.peer, &mut self.promises.spent);
                        gone.push((uid, other));
                    }
                    // This also releases the reservation, which is restored once all pods have a plan.
                    self.assume(pod, plan.node);
                    plans.push(plan);
                }
                Err(why) => {
                    // The other pods' nodes were not searched either, so start the whole search again next time.
                    self.promises.searches.retain(|search| !search.pod.is_like(pod));
                    fruitless = Some(why);
                    break;
                }
            }
        }
        for pod in &pods[..plans.len()] {
            self.forget(&pod.uid);
        }
        for (uid, other) in gone {
            self.account(uid, other);
        }
        self.promises.spent.clear();
        self.promises.trials = before + used;
        if let Some(why) = fruitless {
            return Err(why);
        }
        for (pod, plan) in pods.iter().zip(&plans) {
            self.promises.give(pod, plan);
        }
        Ok(plans)
    }

    /// Continues a search of `nodes`. Returns the plan with the smallest loss, or `None` if no node has victims.
    fn search_victims(
        &mut self,
        pod: &PodInfo,
        nodes: &[NodeIndex],
        search: Search,
    ) -> Result<Option<Preemption>, Fruitless> {
        let start = nodes.partition_point(|&node| node < search.next);
        let mut best: Option<(Loss, Preemption)> = None;
        let mut found = 0;
        for (seen, &node) in nodes[start..].iter().chain(&nodes[..start]).take(search.nodes_left).enumerate() {
            let Some(lower) = self.in_the_way(pod, node) else { continue };
            if self.promises.trials >= TRIALS_MAX {
                self.promises.from = node;
                if best.is_none() {
                    self.go_on_later(Search { next: node, nodes_left: search.nodes_left - seen, ..search });
                    return Err(Fruitless::Unfinished);
                }
                break;
            }
            self.promises.trials += 1;
            let Some((loss, victims)) = self.victims_on(pod, node, lower, search.violates_budgets) else { continue };
            if best.as_ref().is_none_or(|(least, _)| loss < *least) {
                best = Some((loss, Preemption { node, victims }));
            }
            found += 1;
            if found == CANDIDATES_MAX {
                self.promises.from = node + 1;
                break;
            }
        }
        Ok(best.map(|(_, plan)| plan))
    }

    fn go_on_later(&mut self, search: Search) {
        let searches = &mut self.promises.searches;
        if searches.len() >= SEARCHES_MAX {
            searches.pop_front();
        }
        searches.push_back(search);
    }

    /// The lower-priority pods on a node, if the pod might fit there without them. Uses only the counts, so most nodes
    /// are excluded cheaply. Call `prepare` for the pod first.
    fn in_the_way(&self, pod: &PodInfo, node: NodeIndex) -> Option<Vec<(i32, Arc<str>)>> {
        let residents = &self.residents[node as usize];
        let lower: Vec<(i32, Arc<str>)> =
            residents.iter().filter(|(priority, _)| *priority < pod.priority).cloned().collect();
        let mut room = self.room_for(pod, node);
        for (_, uid) in &lower {
            let other = &self.pods[uid];
            room.pods -= 1;
            room.cpu_used_milli -= other.requests.cpu_milli;
            room.memory_used_bytes -= other.requests.memory_bytes;
        }
        if lower.is_empty() || !node_resources::has_room(&room, &pod.requests) {
            return None;
        }
        // The node has no such resource, or pods of equal or higher priority use it.
        let lacks = |(resource, amount): &(Arc<str>, i64)| {
            let held = lower.iter().flat_map(|(_, uid)| self.pods[uid].requests.extended.iter());
            let freed: i64 = held.filter(|(name, _)| name == resource).map(|(_, amount)| amount).sum();
            !self.special[node as usize].has(resource, amount - freed)
        };
        if pod.requests.extended.iter().any(lacks) {
            return None;
        }
        let ports = &pod.requests.host_ports;
        if !ports.is_empty() {
            let staying = residents.iter().filter(|(priority, _)| *priority >= pod.priority);
            let staying = staying.map(|(_, uid)| &self.pods[uid].requests).chain(self.promised(pod, node));
            let mut taken = staying.flat_map(|other| other.host_ports.iter());
            if taken.any(|used| ports.iter().any(|port| used.conflicts(port))) {
                return None;
            }
        }
        if self.users.beside(pod).any(|(_, user)| lower.iter().all(|(_, uid)| uid != user)) {
            return None;
        }
        let view = &self.crowd.view;
        if view.is_bound() || !view.even.is_empty() {
            let sorts: Vec<SortId> = lower.iter().map(|(_, uid)| self.pods[uid].sort).collect();
            if !self.crowd.could_take(node, &sorts) {
                return None;
            }
        }
        Some(lower)
    }

    /// The lower-priority pods that must be evicted from a node so that the pod fits.
    fn victims_on(
        &mut self,
        pod: &PodInfo,
        node: NodeIndex,
        mut lower: Vec<(i32, Arc<str>)>,
        violates_budgets: bool,
    ) -> Option<(Loss, Vec<Victim>)> {
        lower.sort_unstable();
        let (mut spent, mut leaving, mut out) = (self.promises.spent.clone(), Vec::new(), Vec::new());
        let mut protected = Vec::new();
        for (_, uid) in lower {
            let peer = &self.pods[&uid].peer;
            let goes_anyway = peer.leaving;
            if goes_anyway || self.budgets.spend(peer, &mut spent) {
                let taken = self.take(&uid);
                if goes_anyway { leaving.extend(taken) } else { out.extend(taken) }
            } else if violates_budgets {
                protected.push(uid);
            }
        }
        // Last in the list, so that they are reprieved first.
        out.extend(protected.iter().filter_map(|uid| self.take(uid)));
        let fits = self.fits_on(pod, node);
        let mut victims = Vec::new();
        while let Some((uid, other)) = out.pop() {
            self.account(Arc::clone(&uid), other);
            if fits && !self.fits_on(pod, node) {
                victims.extend(self.take(&uid));
            }
        }
        let loss = Loss {
            violations: victims.iter().filter(|(uid, _)| protected.contains(uid)).count(),
            highest: victims.iter().map(|(_, other)| other.priority).max(),
            sum: victims.iter().map(|(_, other)| i64::from(other.priority) - i64::from(i32::MIN) + 1).sum(),
            number: self.room[node as usize].number,
        };
        let evicted = victims.iter().map(|(uid, other)| Victim {
            namespace: other.peer.namespace.clone(),
            name: Arc::clone(&other.name),
            uid: Arc::clone(uid),
        });
        let evicted = evicted.collect();
        for (uid, other) in victims.into_iter().chain(leaving) {
            self.account(uid, other);
        }
        // Restore the counts for the next node.
        self.prepare(pod);
        fits.then_some((loss, evicted))
    }
}

/// The cost of preempting on a node, compared in Kubernetes' order. The smallest wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Loss {
    /// The number of victims that their budgets do not allow.
    violations: usize,
    /// The highest priority of any victim. `None`, for no victims, is the smallest.
    highest: Option<i32>,
    /// The sum of the victims' priorities, each offset from the minimum so that more victims cost more.
    sum: i64,
    /// The node's rank by name.
    number: u32,
}

#[cfg(test)]
mod tests;
