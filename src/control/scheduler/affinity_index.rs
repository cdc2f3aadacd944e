//! Counts of running pods for inter-pod affinity and topology spread.
//!
//! ```text
//!   pods ──▶ sorts: groups of equivalent pods, counted by node
//!              │  each knows the tallies that it counts in
//!              ▼
//!   tallies: matching pods by topology domain ◀── view: the tallies that matter to the pod being placed
//! ```
//!
//! Adding or removing a pod changes one number in each matching tally, so placing a pod never iterates over pods. A
//! tally is built when a pod first needs it, and all are dropped when a node's properties change. Pure. Part of the
//! snapshot; the plugins [`super::plugins::inter_pod_affinity`] and [`super::plugins::spread`] read the view.

use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::sync::Arc;

use super::peers::{Namespaces, Peer, PeerTerm, Selection, Spread};
use super::ranking::mixed;
use super::requests::Constraints;
use super::state::{NodeFacts, NodeIndex};

/// The maximum number of tallies. Beyond it all are dropped, and rebuilt on demand.
const TALLIES_MAX: usize = 512;

/// The score weight of a running pod's required affinity, as in Kubernetes' default profile.
const NEAR_WEIGHT: i32 = 1;

/// The index of a group of equivalent pods.
pub type SortId = u32;

#[derive(Debug, Default)]
pub struct Crowd {
    namespaces: Namespaces,
    ids: HashMap<Arc<Peer>, SortId>,
    sorts: Vec<Sort>,
    /// The free indexes of removed sorts.
    free: Vec<SortId>,
    /// The affinity terms of running pods, with the number of sorts that have each.
    term_counts: HashMap<WeightedTerm, u32>,
    questions: HashMap<Arc<Question>, usize>,
    tallies: Vec<Tally>,
    /// The pod that `view` was built for.
    studied: Option<(Arc<Peer>, Arc<Constraints>)>,
    pub view: View,
    /// The number of views built so far.
    views: u64,
}

/// A group of pods that are equivalent for other pods' constraints.
#[derive(Debug, Default)]
struct Sort {
    peer: Arc<Peer>,
    weighted_terms: Vec<WeightedTerm>,
    on_node: HashMap<NodeIndex, u32>,
    tallies: Vec<usize>,
}

/// A running pod's affinity term, which applies to incoming pods.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct WeightedTerm {
    /// 0 for required anti-affinity.
    weight: i32,
    term: PeerTerm,
}

/// Which pods a tally counts, and by which topology key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Question {
    whom: Whom,
    topology_key: String,
    within: Option<Within>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Whom {
    /// The pods that match all of these selections.
    Selected {
        by: Vec<Selection>,
        staying: bool,
    },
    HavingTerm(WeightedTerm),
}

/// Which nodes count.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Within {
    constraints: Arc<Constraints>,
    affinity: bool,
    taints: bool,
    /// The labels that a node must have.
    keys: Vec<String>,
}

/// The number of matching pods in each node's domain.
#[derive(Debug)]
struct Tally {
    question: Arc<Question>,
    /// The domain of each node; 0 for a node without one.
    domain_of: Vec<u32>,
    /// The count of each domain. Index 0 means no domain, and stays 0.
    counts: Vec<u32>,
    /// Whether each domain has exactly one node.
    single: Vec<bool>,
    total: u64,
}

/// The tallies that matter to one pending pod, by index.
#[derive(Debug, Default)]
pub struct View {
    near: Vec<usize>,
    /// The pod matches its own affinity terms, so the first such pod may go anywhere.
    is_own_neighbour: bool,
    apart: Vec<usize>,
    /// The tallies of running pods whose anti-affinity matches this pod.
    unwelcome: Vec<usize>,
    liked: Vec<(i64, usize)>,
    pub even: Vec<Even>,
}

/// A topology spread constraint.
#[derive(Clone, Copy, Debug)]
pub struct Even {
    tally: usize,
    pub required: bool,
    pub max_skew: u32,
    min_domains: usize,
    /// 1 if the pod itself counts.
    own: u32,
    /// The smallest count of any domain when the view was built.
    least: u32,
}

/// Why a node is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    Near,
    Apart,
    Unwelcome,
}

impl Crowd {
    /// Whether no pod is counted.
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty() && self.term_counts.is_empty()
    }

    /// Counts a pod on a node. Replaces `peer` with the copy that its sort shares.
    pub fn add(&mut self, peer: &mut Arc<Peer>, node: NodeIndex) -> SortId {
        let id = self.ids.get(&*peer).copied().unwrap_or_else(|| self.admit(Arc::clone(peer)));
        let sort = &mut self.sorts[id as usize];
        if !Arc::ptr_eq(peer, &sort.peer) {
            *peer = Arc::clone(&sort.peer);
        }
        *sort.on_node.entry(node).or_default() += 1;
        for &tally in &sort.tallies {
            self.tallies[tally].add(node, 1);
        }
        id
    }

    pub fn remove(&mut self, id: SortId, node: NodeIndex) {
        let sort = &mut self.sorts[id as usize];
        for &tally in &sort.tallies {
            self.tallies[tally].remove(node);
        }
        if let Some(pods) = sort.on_node.get_mut(&node) {
            *pods -= 1;
            if *pods == 0 {
                sort.on_node.remove(&node);
            }
        }
        if sort.on_node.is_empty() {
            self.dismiss(id);
        }
    }

    /// Drops all tallies, because nodes have changed or been added.
    pub fn look_anew(&mut self) {
        self.studied = None;
        if self.tallies.is_empty() {
            return;
        }
        self.tallies.clear();
        self.questions.clear();
        for sort in &mut self.sorts {
            sort.tallies.clear();
        }
    }

    /// The labels of a namespace, if it is known.
    pub(crate) fn namespace(&self, name: &str) -> Option<&BTreeMap<String, String>> {
        self.namespaces.get(name)
    }

    /// Sets the labels of a namespace; `None` if it was deleted. Returns whether they changed.
    pub fn set_namespace(&mut self, name: &str, labels: Option<&BTreeMap<String, String>>) -> bool {
        let changed = self.namespaces.get(name) != labels;
        if changed {
            match labels {
                Some(labels) => drop(self.namespaces.insert(name.to_owned(), labels.clone())),
                None => drop(self.namespaces.remove(name)),
            }
            self.look_anew();
        }
        changed
    }

    /// Builds the view for a pod, unless the current one was built for an equivalent pod.
    pub fn study(&mut self, peer: &Arc<Peer>, constraints: &Arc<Constraints>, nodes: &[NodeFacts]) {
        let known = self
            .studied
            .as_ref()
            .is_some_and(|(of, within)| of == peer && (peer.spread.is_empty() || within == constraints));
        if !known {
            if self.tallies.len() > TALLIES_MAX {
                self.look_anew();
            }
            self.view = self.view_of(peer, constraints, nodes);
            self.views += 1;
        }
        // Keep these very `Arc`s, so that the next plugin's comparison is a pointer check.
        self.studied = Some((Arc::clone(peer), Arc::clone(constraints)));
        for even in &mut self.view.even {
            even.least = self.tallies[even.tally].least(even.min_domains);
        }
    }

    fn view_of(&mut self, peer: &Peer, constraints: &Arc<Constraints>, nodes: &[NodeFacts]) -> View {
        let mut view = View::default();
        let applicable: Vec<WeightedTerm> = self
            .term_counts
            .keys()
            .filter(|weighted| weighted.term.whom.selects(peer, &self.namespaces))
            .cloned()
            .collect();
        for weighted in applicable {
            let weight = weighted.weight;
            let topology_key = weighted.term.topology_key.clone();
            let tally = self.tally(Question { whom: Whom::HavingTerm(weighted), topology_key, within: None }, nodes);
            match weight {
                0 => view.unwelcome.push(tally),
                _ => view.liked.push((i64::from(weight), tally)),
            }
        }
        let selected = |by: Vec<Selection>, topology_key: &str| Question {
            whom: Whom::Selected { by, staying: false },
            topology_key: topology_key.to_owned(),
            within: None,
        };
        // A single pod must match all terms.
        let all: Vec<Selection> = peer.near.iter().map(|term| term.whom.clone()).collect();
        view.is_own_neighbour = all.iter().all(|whom| whom.selects(peer, &self.namespaces));
        view.near = peer.near.iter().map(|term| self.tally(selected(all.clone(), &term.topology_key), nodes)).collect();
        let mut of = |term: &PeerTerm| self.tally(selected(vec![term.whom.clone()], &term.topology_key), nodes);
        view.apart = peer.apart.iter().map(&mut of).collect();
        view.liked.extend(peer.preferred.iter().map(|(weight, term)| (i64::from(*weight), of(term))));
        view.even = peer.spread.iter().map(|spread| self.even(spread, peer, constraints, nodes)).collect();
        view
    }

    fn even(&mut self, spread: &Spread, peer: &Peer, constraints: &Arc<Constraints>, nodes: &[NodeFacts]) -> Even {
        let alike = peer.spread.iter().filter(|other| other.required == spread.required);
        let within = Within {
            constraints: Arc::clone(constraints),
            affinity: spread.honors_affinity,
            taints: spread.honors_taints,
            keys: alike.map(|other| other.topology_key.clone()).collect(),
        };
        let question = Question {
            whom: Whom::Selected { by: vec![spread.whom.clone()], staying: true },
            topology_key: spread.topology_key.clone(),
            within: Some(within),
        };
        Even {
            tally: self.tally(question, nodes),
            required: spread.required,
            max_skew: spread.max_skew,
            min_domains: spread.min_domains,
            own: u32::from(spread.whom.selects(peer, &self.namespaces)),
            least: 0,
        }
    }

    fn tally(&mut self, question: Question, nodes: &[NodeFacts]) -> usize {
        if let Some(&known) = self.questions.get(&question) {
            return known;
        }
        let (at, question) = (self.tallies.len(), Arc::new(question));
        let mut tally = Tally::new(Arc::clone(&question), nodes);
        for sort in self.sorts.iter_mut().filter(|sort| !sort.on_node.is_empty()) {
            if question.is_about(&sort.peer, &sort.weighted_terms, &self.namespaces) {
                sort.tallies.push(at);
                for (&node, &pods) in &sort.on_node {
                    tally.add(node, pods);
                }
            }
        }
        self.tallies.push(tally);
        self.questions.insert(question, at);
        at
    }

    /// Adds a sort for its first pod.
    fn admit(&mut self, peer: Arc<Peer>) -> SortId {
        let weighted_terms = weighted_terms_of(&peer);
        let about = |tally: &Tally| tally.question.is_about(&peer, &weighted_terms, &self.namespaces);
        let tallies = (0..).zip(&self.tallies).filter(|(_, tally)| about(tally)).map(|(at, _)| at).collect();
        for weighted in &weighted_terms {
            let sorts = self.term_counts.entry(weighted.clone()).or_default();
            *sorts += 1;
            if *sorts == 1 {
                self.studied = None;
            }
        }
        let sort = Sort { peer: Arc::clone(&peer), weighted_terms, on_node: HashMap::new(), tallies };
        let id = match self.free.pop() {
            Some(id) => {
                self.sorts[id as usize] = sort;
                id
            }
            None => {
                self.sorts.push(sort);
                (self.sorts.len() - 1) as SortId
            }
        };
        self.ids.insert(peer, id);
        id
    }

    /// Removes a sort after its last pod is gone.
    fn dismiss(&mut self, id: SortId) {
        let Sort { peer, weighted_terms, .. } = mem::take(&mut self.sorts[id as usize]);
        for weighted in &weighted_terms {
            if let Some(sorts) = self.term_counts.get_mut(weighted) {
                *sorts -= 1;
                if *sorts == 0 {
                    // A view that still refers to its tally finds it empty.
                    self.term_counts.remove(weighted);
                }
            }
        }
        self.ids.remove(&peer);
        self.free.push(id);
    }

    /// Why other pods keep the current pod off a node, if they do.
    pub fn refuses(&self, node: NodeIndex) -> Option<Refusal> {
        let view = &self.view;
        let around = |tally: &usize| self.tallies[*tally].around(node);
        if !view.near.is_empty() {
            let is_first = view.is_own_neighbour && view.near.iter().all(|tally| self.tallies[*tally].total == 0);
            let is_near = |tally: &usize| match is_first {
                true => self.tallies[*tally].has_domain(node),
                false => around(tally) > 0,
            };
            if !view.near.iter().all(is_near) {
                return Some(Refusal::Near);
            }
        }
        if view.apart.iter().any(|tally| around(tally) > 0) {
            return Some(Refusal::Apart);
        }
        view.unwelcome.iter().any(|tally| around(tally) > 0).then_some(Refusal::Unwelcome)
    }

    /// Whether a node could take the current pod if pods of the `leaving` sorts left it. Pods on other nodes of the
    /// domain still count.
    pub fn could_take(&self, node: NodeIndex, leaving: &[SortId]) -> bool {
        let View { apart, unwelcome, even, .. } = &self.view;
        let counted = |tally: usize| {
            let sorts = leaving.iter().filter(|&&sort| self.sorts[sort as usize].tallies.contains(&tally));
            sorts.count() as u32
        };
        let mut away = apart.iter().chain(unwelcome);
        let mut required = even.iter().filter(|even| even.required);
        self.refuses(node) != Some(Refusal::Near)
            && away.all(|&tally| self.tallies[tally].around(node) <= counted(tally))
            && required.all(|even| {
                self.skew(even, node).is_some_and(|skew| skew.saturating_sub(counted(even.tally)) <= even.max_skew)
            })
    }

    /// A node's affinity score, from the preferences of both the current pod and the running pods. May be negative.
    pub fn liking(&self, node: NodeIndex) -> i64 {
        self.view.liked.iter().map(|(weight, tally)| weight * i64::from(self.tallies[*tally].around(node))).sum()
    }

    /// The skew of the node's domain if it got the pod; `None` if the node has no domain.
    pub fn skew(&self, even: &Even, node: NodeIndex) -> Option<u32> {
        let tally = &self.tallies[even.tally];
        tally.has_domain(node).then(|| (tally.around(node) + even.own).saturating_sub(even.least))
    }

    /// A number that changes with each new view.
    pub fn views(&self) -> u64 {
        self.views
    }

    /// A hash that is equal for nodes whose domains hold the same pods, as far as the view is concerned. It changes
    /// only with the node's own pods.
    pub fn surroundings(&self, node: NodeIndex) -> u64 {
        let View { near, apart, unwelcome, liked, even, .. } = &self.view;
        let tallies = near.iter().chain(apart).chain(unwelcome).copied();
        let tallies = tallies.chain(liked.iter().map(|(_, tally)| *tally)).chain(even.iter().map(|even| even.tally));
        tallies.fold(0, |sum, tally| mixed(sum, self.tallies[tally].surroundings(node)))
    }

    /// The number of matching pods in the node's domain; `None` if the node has no domain.
    pub fn fullness(&self, even: &Even, node: NodeIndex) -> Option<u32> {
        let tally = &self.tallies[even.tally];
        tally.has_domain(node).then(|| tally.around(node))
    }

    pub fn domains(&self, even: &Even) -> usize {
        self.tallies[even.tally].counts.len() - 1
    }
}

impl View {
    /// Whether other pods can make a node unsuitable for the current pod.
    pub fn is_bound(&self) -> bool {
        !(self.near.is_empty() && self.apart.is_empty() && self.unwelcome.is_empty())
    }

    pub fn is_liked(&self) -> bool {
        !self.liked.is_empty()
    }
}

/// The terms of a pod that apply to later pods. As in Kubernetes, all terms are symmetric, but required affinity then
/// counts only as a preference.
fn weighted_terms_of(peer: &Peer) -> Vec<WeightedTerm> {
    let apart = peer.apart.iter().map(|term| (0, term));
    let near = peer.near.iter().map(|term| (NEAR_WEIGHT, term));
    let preferred = peer.preferred.iter().filter(|(weight, _)| *weight != 0).map(|(weight, term)| (*weight, term));
    let mut all: Vec<WeightedTerm> = Vec::new();
    for (weight, term) in apart.chain(near).chain(preferred) {
        let weighted = WeightedTerm { weight, term: term.clone() };
        if !all.contains(&weighted) {
            all.push(weighted);
        }
    }
    all
}

impl Question {
    fn is_about(&self, peer: &Peer, weighted_terms: &[WeightedTerm], namespaces: &Namespaces) -> bool {
        match &self.whom {
            Whom::Selected { by, staying } => {
                !(*staying && peer.leaving) && by.iter().all(|whom| whom.selects(peer, namespaces))
            }
            Whom::HavingTerm(weighted) => weighted_terms.contains(weighted),
        }
    }
}

impl Within {
    fn has(&self, node: &NodeFacts) -> bool {
        let pod = &self.constraints;
        let tolerated = |(key, value, effect): &(String, String, String)| {
            !matches!(effect.as_str(), "NoSchedule" | "NoExecute") || pod.tolerates(key, value, effect)
        };
        self.keys.iter().all(|key| node.labels.contains_key(key))
            && (!self.affinity || pod.selects(&node.name, &node.labels))
            && (!self.taints || node.taints.iter().all(tolerated))
    }
}

impl Tally {
    fn new(question: Arc<Question>, nodes: &[NodeFacts]) -> Tally {
        let mut domains: HashMap<&str, u32> = HashMap::new();
        let domain_of = nodes.iter().map(|node| {
            let counts = node.present && question.within.as_ref().is_none_or(|within| within.has(node));
            let Some(value) = node.labels.get(&question.topology_key).filter(|_| counts) else { return 0 };
            let next = domains.len() as u32 + 1;
            *domains.entry(value).or_insert(next)
        });
        let domain_of: Vec<u32> = domain_of.collect();
        let mut sizes = vec![0_u32; domains.len() + 1];
        for &domain in &domain_of {
            sizes[domain as usize] += 1;
        }
        let single = sizes.iter().map(|size| *size == 1).collect();
        Tally { question, domain_of, counts: vec![0; domains.len() + 1], single, total: 0 }
    }

    fn add(&mut self, node: NodeIndex, pods: u32) {
        let domain = self.domain_of[node as usize];
        if domain != 0 {
            self.counts[domain as usize] += pods;
            self.total += u64::from(pods);
        }
    }

    fn remove(&mut self, node: NodeIndex) {
        let domain = self.domain_of[node as usize];
        if domain != 0 {
            self.counts[domain as usize] -= 1;
            self.total -= 1;
        }
    }

    fn has_domain(&self, node: NodeIndex) -> bool {
        self.domain_of[node as usize] != 0
    }

    /// See [`Crowd::surroundings`]: the count if the node is alone in its domain, or else the domain's number.
    fn surroundings(&self, node: NodeIndex) -> u64 {
        match self.domain_of[node as usize] {
            0 => 0,
            domain if self.single[domain as usize] => (u64::from(self.counts[domain as usize]) << 1) | 1,
            domain => u64::from(domain) << 1,
        }
    }

    fn around(&self, node: NodeIndex) -> u32 {
        self.counts[self.domain_of[node as usize] as usize]
    }

    /// The smallest count of any domain; 0 while there are fewer than `min_domains`.
    fn least(&self, min_domains: usize) -> u32 {
        let domains = &self.counts[1..];
        if domains.len() < min_domains { 0 } else { domains.iter().copied().min().unwrap_or(0) }
    }
}

#[cfg(test)]
mod tests;
