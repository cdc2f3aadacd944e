//! Who has to go so that a pod of more priority can run.
//!
//! ```text
//!   nodes that would do by their description ─▶ where somebody worth less is in the way ─▶ without all of those: does it fit?
//!        ─▶ who can stay after all, the worthiest first ─▶ the node where least is lost
//!        ─▶ its room is promised to the pod (`status.nominatedNodeName`)
//! ```
//!
//! Pure: it tries on the snapshot itself, with the rules of placing, and puts everything back. As Kubernetes' plugin DefaultPreemption,
//! but that no budget is ever broken: there, one may be as a last resort. The actor evicts through the registry, which counts once more.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use super::affinity_index::SortId;
use super::budgets::Spent;
use super::plugins::node_resources;
use super::requests::{PodInfo, Requests};
use super::state::{NodeIndex, Room, Snapshot};

/// Nodes on which a pod could take somebody's place that are compared.
const CANDIDATES_MAX: usize = 32;
/// Nodes from which pods are taken away on trial in one turn of the scheduler, which does nothing else meanwhile. Kubernetes compares as many.
const TRIALS_MAX: usize = 100;
/// For each pod of a gang, however large that is.
const TRIALS_LEAST: usize = 2;
/// Searches that are remembered to go on in the next turn.
const SEARCHES_MAX: usize = 16;
/// Pods that are remembered as those for which nobody can go; of more the oldest is looked at anew.
const HOPELESS_MAX: usize = 16;

/// Room that is made for a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Preemption {
    pub node: NodeIndex,
    /// Empty when all that is needed is leaving already.
    pub victims: Vec<Victim>,
}

/// Why no room is made for a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fruitless {
    /// Nothing would help, it may not have others go, or it waits for some already.
    Nowhere,
    /// There are nodes on which nobody has looked yet: the search goes on there.
    Unfinished,
    /// Others have had all trials of this turn.
    Busy,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Victim {
    pub namespace: String,
    pub name: Arc<str>,
    pub uid: Arc<str>,
}

/// Room that waits for the pods that others had to go for. Pods of less priority leave it alone.
#[derive(Debug, Default)]
pub struct Promises {
    by_node: HashMap<NodeIndex, Vec<Promise>>,
    /// By pod.
    nodes: HashMap<Arc<str>, NodeIndex>,
    /// Where the next search begins, so that not all look at the same few nodes.
    from: NodeIndex,
    trials: usize,
    /// What the pods of a gang that were looked at before have taken from budgets.
    spent: Spent,
    searches: VecDeque<Search>,
    /// Pods for which nobody can go as things are, one of each sort.
    hopeless: VecDeque<PodInfo>,
    /// What would help pods that fit nowhere as things are, one of each sort. See [`super::remedies`].
    pub(super) advised: VecDeque<(PodInfo, String)>,
}

/// One that is to go on.
#[derive(Debug)]
struct Search {
    /// It is for all that are like this one.
    pod: PodInfo,
    next: NodeIndex,
    nodes_left: usize,
}

/// Room on one node, for one pod.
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

    /// Something has changed that may let others go, or have something else help.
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

    /// What is promised to a pod, and on which node.
    fn of(&self, uid: &str) -> Option<(NodeIndex, &Promise)> {
        let node = *self.nodes.get(uid)?;
        let promise = self.by_node.get(&node)?.iter().find(|promise| &*promise.uid == uid)?;
        Some((node, promise))
    }
}

impl Snapshot {
    /// What is promised on a node to others that are worth as much as the pod, or more. It counts as if they ran.
    pub(super) fn promised<'a>(&'a self, pod: &'a PodInfo, node: NodeIndex) -> impl Iterator<Item = &'a Requests> {
        let promises = self.promises.by_node.get(&node).into_iter().flatten();
        let others = promises.filter(move |promise| promise.priority >= pod.priority && promise.uid != pod.uid);
        others.map(|promise| &promise.requests)
    }

    /// The same on all nodes.
    pub(super) fn promised_anywhere<'a>(&'a self, pod: &'a PodInfo) -> impl Iterator<Item = &'a Requests> {
        let promises = self.promises.by_node.values().flatten();
        let others = promises.filter(move |promise| promise.priority >= pod.priority && promise.uid != pod.uid);
        others.map(|promise| &promise.requests)
    }

    /// What a node has and what is taken of it, as far as this pod may see it: room that is promised to others is taken.
    pub(super) fn room_for(&self, pod: &PodInfo, node: NodeIndex) -> Room {
        let mut room = self.room[node as usize];
        for requests in self.promised(pod, node) {
            room.pods += 1;
            room.cpu_used_milli += requests.cpu_milli;
            room.memory_used_bytes += requests.memory_bytes;
        }
        room
    }

    /// The name of the node where room is being made for the pod.
    pub fn nominated(&self, uid: &str) -> Option<&Arc<str>> {
        self.promises.nodes.get(uid).map(|&node| self.node_name(node))
    }

    /// Whether pods that have to go for this one are still there, or others that leave its node anyway. As long as any are, nobody else has to go.
    pub fn waits_for_victims(&self, uid: &str) -> bool {
        let Some((node, promise)) = self.promises.of(uid) else { return false };
        let leaves =
            |(priority, other): &(i32, Arc<str>)| *priority < promise.priority && self.pods[other].peer.leaving;
        promise.victims.iter().any(|victim| self.is_accounted(victim))
            || self.residents[node as usize].iter().any(leaves)
    }

    /// Takes up the promise of a leader before this one, which the pod's status tells. While those leave that had to go for it, nobody else has to:
    /// a search may end before it comes to their node.
    pub fn promise_as_told(&mut self, pod: &PodInfo, node: &str) {
        let Some(&node) = self.by_name.get(node).filter(|&&node| self.nodes[node as usize].present) else { return };
        self.renounce(&pod.uid);
        self.promises.give(pod, &Preemption { node, victims: Vec::new() });
        if !self.waits_for_victims(&pod.uid) {
            self.renounce(&pod.uid);
        }
    }

    /// The pod needs the room no more that was promised to it. Returns whether there was any.
    pub fn renounce(&mut self, uid: &str) -> bool {
        self.promises.take_back(uid)
    }

    /// What is promised to some pods, each with its node, for [`Snapshot::promise_again`].
    pub(super) fn promised_to(&self, pods: &[PodInfo]) -> Vec<(NodeIndex, Promise)> {
        let promised = pods.iter().filter_map(|pod| self.promises.of(&pod.uid));
        promised.map(|(node, promise)| (node, promise.clone())).collect()
    }

    /// Pods that had places on trial wait for their room as before.
    pub(super) fn promise_again(&mut self, promised: Vec<(NodeIndex, Promise)>) {
        for (node, promise) in promised {
            self.promises.take_back(&promise.uid);
            self.promises.nodes.insert(Arc::clone(&promise.uid), node);
            self.promises.by_node.entry(node).or_default().push(promise);
        }
    }

    /// Whether any pod is worth less than this one and would have to go for it.
    pub fn may_preempt(&self, pod: &PodInfo) -> bool {
        pod.preempts && self.priorities.first_key_value().is_some_and(|(&least, _)| least < pod.priority)
    }

    /// A pod that was to go may not: its budget is not asked again until that is written anew.
    pub fn spare(&mut self, uid: &str) {
        self.promises.look_anew();
        if let Some(pod) = self.pods.get(uid) {
            self.budgets.refused(&pod.peer);
        }
    }

    /// The scheduler has done something else meanwhile: there may be trials again.
    pub fn next_turn(&mut self) {
        self.promises.trials = 0;
    }

    /// Finds the node where least has to go for a pod that [`Snapshot::place`] has just refused, and promises it the room.
    ///
    /// # Errors
    /// There is none, or none yet.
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
        self.prepare(pod);
        let nodes = self.admitting(pod);
        let known = self.promises.searches.iter().position(|search| search.pod.is_like(pod));
        let known = known.and_then(|at| self.promises.searches.remove(at));
        let (from, nodes_left) =
            known.map_or((self.promises.from, nodes.len()), |search| (search.next, search.nodes_left));
        let start = nodes.partition_point(|&node| node < from);
        let mut best: Option<(Loss, Preemption)> = None;
        let mut found = 0;
        for (seen, &node) in nodes[start..].iter().chain(&nodes[..start]).take(nodes_left).enumerate() {
            let Some(lower) = self.in_the_way(pod, node) else { continue };
            if self.promises.trials >= TRIALS_MAX {
                self.promises.from = node;
                if best.is_none() {
                    self.go_on_later(Search { pod: pod.clone(), next: node, nodes_left: nodes_left - seen });
                    return Err(Fruitless::Unfinished);
                }
                break;
            }
            self.promises.trials += 1;
            let Some((loss, victims)) = self.victims_on(pod, node, lower) else { continue };
            if best.as_ref().is_none_or(|(least, _)| loss < *least) {
                best = Some((loss, Preemption { node, victims }));
            }
            found += 1;
            if found == CANDIDATES_MAX {
                self.promises.from = node + 1;
                break;
            }
        }
        let Some((_, plan)) = best else {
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

    /// The same for pods that begin together, which [`Snapshot::place_gang`] has just refused: a plan for each of them, or for none.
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
                    // Also takes the promise back, which counts when all have one.
                    self.assume(pod, plan.node);
                    plans.push(plan);
                }
                Err(why) => {
                    // Its mates had no other places to begin with: next time all of them are sought anew.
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

    fn go_on_later(&mut self, search: Search) {
        let searches = &mut self.promises.searches;
        if searches.len() >= SEARCHES_MAX {
            searches.pop_front();
        }
        searches.push_back(search);
    }

    /// Who is worth less than the pod on a node, if it might fit there without them. Told from what is counted: most nodes are left out
    /// without touching anything. The pod must be prepared for.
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
        // There is no such device, or others of as much worth have it.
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

    /// Who has to go from a node so that the pod fits there, of those that are worth less.
    fn victims_on(
        &mut self,
        pod: &PodInfo,
        node: NodeIndex,
        mut lower: Vec<(i32, Arc<str>)>,
    ) -> Option<(Loss, Vec<Victim>)> {
        lower.sort_unstable();
        let (mut spent, mut leaving, mut out) = (self.promises.spent.clone(), Vec::new(), Vec::new());
        for (_, uid) in lower {
            let peer = &self.pods[&uid].peer;
            let goes_anyway = peer.leaving;
            if goes_anyway || self.budgets.spend(peer, &mut spent) {
                let taken = self.take(&uid);
                if goes_anyway { leaving.extend(taken) } else { out.extend(taken) }
            }
        }
        let fits = self.fits_on(pod, node);
        let mut victims = Vec::new();
        while let Some((uid, other)) = out.pop() {
            self.account(Arc::clone(&uid), other);
            if fits && !self.fits_on(pod, node) {
                victims.extend(self.take(&uid));
            }
        }
        let loss = Loss {
            highest: victims.iter().map(|(_, other)| other.priority).max(),
            sum: victims.iter().map(|(_, other)| i64::from(other.priority) - i64::from(i32::MIN) + 1).sum(),
            number: self.room[node as usize].number,
        };
        let told = victims.iter().map(|(uid, other)| Victim {
            namespace: other.peer.namespace.clone(),
            name: Arc::clone(&other.name),
            uid: Arc::clone(uid),
        });
        let told = told.collect();
        for (uid, other) in victims.into_iter().chain(leaving) {
            self.account(uid, other);
        }
        // The next node is compared with all that run again.
        self.prepare(pod);
        fits.then_some((loss, told))
    }
}

/// What is lost on a node; the least is taken. In Kubernetes' order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Loss {
    /// The priority of the worthiest victim; `None`, where there is none, is least.
    highest: Option<i32>,
    /// Of all priorities, from the lowest that there is: more pods are more.
    sum: i64,
    /// The node's place among the names.
    number: u32,
}

#[cfg(test)]
mod tests;
