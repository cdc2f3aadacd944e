//! Placement: chooses a pod's node, or explains why there is none.
//!
//! ```text
//!   static verdicts ──▶ remaining nodes ──filters──▶ remaining nodes ──scores──▶ the best
//!   (cached per pair of                  (each plugin gets the whole list at once)
//!    constraints and node)
//! ```
//!
//! Pure. All rules are in [`super::plugins`]. A plugin's verdict on a node's static properties is computed once per set
//! of constraints. What remains for each pod is a few allocation-free passes over integer arrays, and
//! [`super::ranking`] skips even those for a run of equivalent pods.

use std::collections::HashMap;
use std::sync::Arc;
use std::{mem, slice};

use super::fit::{Causes, Count, Unschedulable};
use super::plugins::Rules;
use super::requests::{Constraints, PodInfo};
use super::state::NodeFacts;
pub use super::state::{Eased, NodeIndex, Snapshot};

/// The maximum number of cached constraint sets; a full cache is cleared. A cluster has as many as it has pod templates
/// in use at one time.
const CLASSES_MAX: usize = 512;

/// The number of nodes that one plugin reads before the next plugin runs, chosen to fit the CPU cache.
const BLOCK_NODES: usize = 64;

/// The plugins' cached verdicts on nodes' static properties, by set of constraints.
#[derive(Debug, Default)]
pub struct Verdicts {
    classes: HashMap<Arc<Constraints>, Class>,
}

/// The verdicts of one set of constraints on every node.
#[derive(Debug, Default)]
pub(super) struct Class {
    verdicts: Vec<Verdict>,
    /// The static scores, by plugin index and node. Empty for a plugin whose scores are all zero.
    pub leanings: Vec<Vec<i64>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Fits,
    Absent,
    /// Holds the index of the first plugin that rejects the node.
    Refused(u8),
}

/// Buffers that are reused between calls, so that placing a pod allocates nothing.
#[derive(Debug, Default)]
pub struct Buffers {
    left: Vec<NodeIndex>,
    scores: Vec<i64>,
}

impl Snapshot {
    /// Like [`Snapshot::try_place`], but a failure includes advice on what would help.
    pub fn place(&mut self, pod: &PodInfo) -> Result<NodeIndex, Unschedulable> {
        self.try_place(pod).map_err(|why| Unschedulable { help: self.advice(pod), ..why })
    }

    /// The best node for a pod. Ties go to the node with the fewest pods, then to the first by name. A failure has no
    /// advice, because pending pods are retried often and rarely have anything new to report; call [`Snapshot::advice`]
    /// for that.
    pub fn try_place(&mut self, pod: &PodInfo) -> Result<NodeIndex, Unschedulable> {
        self.number_names();
        self.verdicts.classify(self.rules, &pod.constraints, &self.nodes);
        self.prepare(pod);
        let mut ranking = mem::take(&mut self.ranking);
        let first = ranking.best(self, pod);
        self.ranking = ranking;
        // Tests compare the ranking's choice with a full scan.
        if let Some(first) = first
            && !cfg!(test)
        {
            return Ok(first);
        }
        let mut buffers = mem::take(&mut self.buffers);
        let best = self.choose(pod, &mut buffers);
        self.buffers = buffers;
        if cfg!(test) {
            assert!(first.is_none() || first == best, "the node ranking is out of date for {}", pod.name);
        }
        best.ok_or_else(|| self.explain(pod))
    }

    /// Lets the plugins precompute what they need for a pod.
    pub(super) fn prepare(&mut self, pod: &PodInfo) {
        for prepare in self.rules.all().iter().filter_map(|plugin| plugin.prepare) {
            prepare(self, pod);
        }
    }

    /// The nodes whose static properties admit the pod. Call it right after trying to place that pod.
    pub(super) fn admitting(&self, pod: &PodInfo) -> Vec<NodeIndex> {
        let Some(class) = self.verdicts.classes.get(&pod.constraints) else { return Vec::new() };
        (0..).zip(&class.verdicts).filter(|(_, verdict)| **verdict == Verdict::Fits).map(|(node, _)| node).collect()
    }

    /// Whether a node that statically admits the pod has capacity for it now.
    pub(super) fn fits_on(&mut self, pod: &PodInfo, node: NodeIndex) -> bool {
        self.prepare(pod);
        let mut left = vec![node];
        for filter in self.rules.all().iter().filter_map(|plugin| plugin.filter) {
            filter(self, pod, &mut left);
        }
        !left.is_empty()
    }

    fn choose(&self, pod: &PodInfo, Buffers { left, scores }: &mut Buffers) -> Option<NodeIndex> {
        let class = &self.verdicts.classes[&pod.constraints];
        left.clear();
        left.extend((0..).zip(&class.verdicts).filter(|(_, verdict)| **verdict == Verdict::Fits).map(|(node, _)| node));
        for filter in self.rules.all().iter().filter_map(|plugin| plugin.filter) {
            filter(self, pod, left);
        }
        scores.clear();
        scores.resize(left.len(), 0);
        let profile = self.profiles.get(pod.profile);
        for (plugin, leanings) in self.rules.all().iter().zip(&class.leanings) {
            let weight = profile.weight(plugin);
            if !leanings.is_empty() {
                lean(weight, leanings, left, scores);
            }
            if let Some(score) = plugin.score {
                score(self, pod, weight, left, scores);
            }
        }
        self.best(left, scores)
    }

    /// The node with the highest score. Ties go to the node with the fewest pods, then to the first by name.
    pub(super) fn best(&self, left: &[NodeIndex], scores: &[i64]) -> Option<NodeIndex> {
        let rank = |node: NodeIndex| {
            let room = &self.room[node as usize];
            (room.pods, room.number)
        };
        let mut best: Option<(i64, NodeIndex)> = None;
        for (&node, &score) in left.iter().zip(scores) {
            if best.is_none_or(|(most, so_far)| score > most || (score == most && rank(node) < rank(so_far))) {
                best = Some((score, node));
            }
        }
        best.map(|(_, node)| node)
    }

    /// Counts, for each node, the reasons of the first plugin that rejects it.
    fn explain(&self, pod: &PodInfo) -> Unschedulable {
        if self.present == 0 {
            return Unschedulable { causes: Causes::ALL, ..Unschedulable::default() };
        }
        let mut count = Count::default();
        let mut refuses = |place: usize, node: NodeIndex| {
            let mut refused = false;
            (self.rules.all()[place].explain)(self, pod, node, &mut |reason| {
                refused = true;
                count.add(Causes::by(place), reason);
            });
            refused
        };
        let filters: Vec<usize> =
            (0..self.rules.all().len()).filter(|&at| self.rules.all()[at].filter.is_some()).collect();
        for (node, verdict) in (0..).zip(&self.verdicts.classes[&pod.constraints].verdicts) {
            let explained = match *verdict {
                Verdict::Absent => true,
                Verdict::Refused(place) => refuses(usize::from(place), node),
                Verdict::Fits => filters.iter().any(|&place| refuses(place, node)),
            };
            debug_assert!(explained, "a plugin rejects {} without giving a reason", self.node_name(node));
        }
        count.of(self.present)
    }
}

/// Adds a plugin's static scores for the remaining nodes, normalized so that the strongest counts 100.
pub(super) fn lean(weight: i64, leanings: &[i64], left: &[NodeIndex], scores: &mut [i64]) {
    let most = left.iter().map(|&node| leanings[node as usize].abs()).max().unwrap_or(0);
    if most > 0 {
        for (score, &node) in scores.iter_mut().zip(left) {
            *score += weight * (leanings[node as usize] * 100 / most);
        }
    }
}

impl Verdicts {
    /// The verdicts for a pod that is being placed.
    pub(super) fn of(&self, pod: &PodInfo) -> &Class {
        &self.classes[&pod.constraints]
    }

    /// Makes sure that the constraints have a verdict on every node.
    pub(super) fn classify(&mut self, rules: Rules, constraints: &Arc<Constraints>, nodes: &[NodeFacts]) {
        if self.classes.contains_key(constraints) {
            return;
        }
        if self.classes.len() >= CLASSES_MAX {
            self.classes.clear();
        }
        let mut class =
            Class { verdicts: vec![Verdict::Absent; nodes.len()], leanings: vec![Vec::new(); rules.all().len()] };
        for (block, nodes) in nodes.chunks(BLOCK_NODES).enumerate() {
            class.evaluate(rules, constraints, block * BLOCK_NODES, nodes);
        }
        self.classes.insert(Arc::clone(constraints), class);
    }

    /// Recomputes the verdicts on a node that has changed or was deleted.
    pub(super) fn rejudge(&mut self, rules: Rules, node: NodeIndex, facts: &NodeFacts) {
        for (constraints, class) in &mut self.classes {
            class.evaluate(rules, constraints, node as usize, slice::from_ref(facts));
        }
    }

    /// Adds a slot for a node that is not known yet.
    pub(super) fn add_absent(&mut self) {
        for class in self.classes.values_mut() {
            class.verdicts.push(Verdict::Absent);
            for leanings in class.leanings.iter_mut().filter(|leanings| !leanings.is_empty()) {
                leanings.push(0);
            }
        }
    }
}

impl Class {
    /// Whether a node's static properties admit the pod.
    pub fn admits(&self, node: NodeIndex) -> bool {
        self.verdicts[node as usize] == Verdict::Fits
    }

    /// Runs each plugin on a block of nodes that starts at index `first`.
    fn evaluate(&mut self, rules: Rules, constraints: &Constraints, first: usize, nodes: &[NodeFacts]) {
        let count = self.verdicts.len();
        let verdicts = &mut self.verdicts[first..first + nodes.len()];
        for (verdict, facts) in verdicts.iter_mut().zip(nodes) {
            *verdict = if facts.present { Verdict::Fits } else { Verdict::Absent };
        }
        for (place, plugin) in rules.all().iter().enumerate() {
            let Some(admits) = plugin.admits else { continue };
            for (verdict, facts) in verdicts.iter_mut().zip(nodes) {
                if *verdict == Verdict::Fits && !admits(constraints, facts) {
                    *verdict = Verdict::Refused(place as u8);
                }
            }
        }
        for (plugin, leanings) in rules.all().iter().zip(&mut self.leanings) {
            let Some(leans) = plugin.leans else { continue };
            for (at, facts) in (first..).zip(nodes) {
                let leaning = leans(constraints, facts);
                if leaning != 0 && leanings.is_empty() {
                    leanings.resize(count, 0);
                }
                if let Some(known) = leanings.get_mut(at) {
                    *known = leaning;
                }
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
