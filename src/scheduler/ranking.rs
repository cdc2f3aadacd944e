//! Nodes in the order in which they suit pods that are alike: the next of these finds its node without a look at all of them.
//!
//! ```text
//!   sorts: nodes that are equal but for what each has and runs ──the best of each──▶ rules that compare nodes ──▶ the best of all
//!     ▲
//!     └── a node on which a pod came or went is put in anew
//! ```
//! Pure. It gives the node that a look at all of them would give, or none: then all are looked at. That rests on what each rule says of itself by
//! [`Bearing`], and tests compare both ways for each pod that they place. Whoever changes what a rule reads of the snapshot tells it here: what is on
//! one node by [`Ranking::touch`], all else by [`Ranking::forget`].

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

use super::core::lean;
use super::plugins::{Bearing, Plugin, Sort};
use super::requests::PodInfo;
use super::state::{NodeIndex, Snapshot};

/// So many pods that are alike have to come one after another before it is worth to put the nodes in order.
const STREAK: u32 = 4;
/// With more sorts than one for so many nodes a look at all nodes is as good.
const NODES_OF_A_SORT: usize = 4;
/// In a small cluster there is nothing to gain, and nothing to lose.
const SORTS_ALWAYS: usize = 64;
/// Places for each node, old ones included, before all are put in order anew.
const PLACES_OF_A_NODE: usize = 8;

#[derive(Debug, Default)]
pub struct Ranking {
    /// The pod that came last, and how many like it have come since another one did.
    last: Option<PodInfo>,
    streak: u32,
    /// The view of the crowd for which the order is; `None` where it is out of date.
    view: Option<u64>,
    sorts: HashMap<u64, BinaryHeap<Place>>,
    /// Places that were given since all nodes were put in order.
    places: usize,
    /// By node.
    standings: Vec<Standing>,
    /// Nodes that may stand elsewhere by now.
    touched: Vec<NodeIndex>,
    left: Vec<NodeIndex>,
    scores: Vec<i64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Standing {
    /// What the rules say that look at this node alone.
    score: i64,
    /// Places of another age are out of date.
    age: u32,
}

/// A node among those of its sort. The greatest is the best, as [`Snapshot::best`] has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    score: i64,
    pods: Reverse<u32>,
    number: Reverse<u32>,
    node: NodeIndex,
    age: u32,
}

impl Ranking {
    /// More has changed than what is on single nodes.
    pub fn forget(&mut self) {
        self.view = None;
        self.touched.clear();
    }

    /// A pod came to this node or left it, or it has more or less room.
    pub fn touch(&mut self, node: NodeIndex) {
        if self.view.is_none() {
            return;
        }
        if self.touched.len() >= self.standings.len() {
            return self.forget();
        }
        self.touched.push(node);
    }

    /// The best node for a pod for which everything is prepared; `None` where all nodes have to be looked at.
    pub fn best(&mut self, snapshot: &Snapshot, pod: &PodInfo) -> Option<NodeIndex> {
        if !self.last.as_ref().is_some_and(|last| last.is_like(pod)) {
            self.forget();
            self.last = Some(pod.clone());
            self.streak = 0;
        }
        self.streak = self.streak.saturating_add(1);
        let rules = snapshot.rules.all();
        if self.streak < STREAK || rules.iter().any(|plugin| matches!(plugin.bears(snapshot, pod), Bearing::All)) {
            return None;
        }
        let (view, nodes) = (snapshot.crowd.views(), snapshot.nodes.len());
        let class = snapshot.verdicts.of(pod);
        self.left.clear();
        if self.view != Some(view) || self.places > PLACES_OF_A_NODE * nodes {
            self.view = Some(view);
            self.places = 0;
            self.sorts.clear();
            self.touched.clear();
            self.standings.clear();
            self.standings.resize(nodes, Standing::default());
            self.left.extend((0..nodes as NodeIndex).filter(|&node| class.admits(node)));
        } else {
            self.touched.sort_unstable();
            self.touched.dedup();
            for node in self.touched.drain(..) {
                let standing = &mut self.standings[node as usize];
                standing.age = standing.age.wrapping_add(1);
                if class.admits(node) {
                    self.left.push(node);
                }
            }
        }
        self.put_in_order(snapshot, pod);
        if self.sorts.len() > SORTS_ALWAYS.max(nodes / NODES_OF_A_SORT) {
            return None;
        }
        self.choose(snapshot, pod)
    }

    /// Gives those nodes in `left` a place that would take the pod.
    fn put_in_order(&mut self, snapshot: &Snapshot, pod: &PodInfo) {
        if self.left.is_empty() {
            return;
        }
        let rules = snapshot.rules.all();
        for filter in alone(rules, snapshot, pod).filter_map(|plugin| plugin.filter) {
            filter(snapshot, pod, &mut self.left);
        }
        self.scores.clear();
        self.scores.resize(self.left.len(), 0);
        let profile = snapshot.profiles.get(pod.profile);
        for plugin in alone(rules, snapshot, pod) {
            if let Some(score) = plugin.score {
                score(snapshot, pod, profile.weight(plugin), &self.left, &mut self.scores);
            }
        }
        let sorts_of: Vec<_> = comparing(rules, snapshot, pod).map(|(_, sort)| sort).collect();
        let leanings: Vec<_> = snapshot.verdicts.of(pod).leanings.iter().filter(|all| !all.is_empty()).collect();
        for (&node, &score) in self.left.iter().zip(&self.scores) {
            let sort = sorts_of.iter().fold(0, |sort, of| mixed(sort, of(snapshot, pod, node)));
            let sort = leanings.iter().fold(sort, |sort, all| mixed(sort, all[node as usize].cast_unsigned()));
            let (standing, room) = (&mut self.standings[node as usize], &snapshot.room[node as usize]);
            standing.score = score;
            let (pods, number) = (Reverse(room.pods), Reverse(room.number));
            self.sorts.entry(sort).or_default().push(Place { score, pods, number, node, age: standing.age });
        }
        self.places += self.left.len();
    }

    /// Compares the best of each sort. Which others of it there are changes nothing.
    fn choose(&mut self, snapshot: &Snapshot, pod: &PodInfo) -> Option<NodeIndex> {
        let Ranking { sorts, standings, left, scores, .. } = self;
        left.clear();
        sorts.retain(|_, places| {
            while places.peek().is_some_and(|best| standings[best.node as usize].age != best.age) {
                places.pop();
            }
            left.extend(places.peek().map(|best| best.node));
            !places.is_empty()
        });
        let rules = snapshot.rules.all();
        for filter in comparing(rules, snapshot, pod).filter_map(|(plugin, _)| plugin.filter) {
            filter(snapshot, pod, left);
        }
        scores.clear();
        scores.extend(left.iter().map(|&node| standings[node as usize].score));
        let profile = snapshot.profiles.get(pod.profile);
        for (plugin, leanings) in rules.iter().zip(&snapshot.verdicts.of(pod).leanings) {
            if !leanings.is_empty() {
                lean(profile.weight(plugin), leanings, left, scores);
            }
        }
        for (plugin, _) in comparing(rules, snapshot, pod) {
            if let Some(score) = plugin.score {
                score(snapshot, pod, profile.weight(plugin), left, scores);
            }
        }
        snapshot.best(left, scores)
    }
}

/// The rules that look at each node alone.
fn alone<'a>(rules: &'a [Plugin], snapshot: &'a Snapshot, pod: &'a PodInfo) -> impl Iterator<Item = &'a Plugin> {
    rules.iter().filter(move |plugin| matches!(plugin.bears(snapshot, pod), Bearing::Alone))
}

/// The rules that compare nodes, and by what they tell them apart.
fn comparing<'a>(
    rules: &'a [Plugin],
    snapshot: &'a Snapshot,
    pod: &'a PodInfo,
) -> impl Iterator<Item = (&'a Plugin, Sort)> {
    rules.iter().filter_map(move |plugin| match plugin.bears(snapshot, pod) {
        Bearing::Sorts(sort) => Some((plugin, sort)),
        Bearing::Alone | Bearing::All => None,
    })
}

/// One number of two. Where two sorts get the same, a node that is nearly as good may be chosen, and never one that will not do.
pub fn mixed(one: u64, other: u64) -> u64 {
    (one.rotate_left(23) ^ other).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

#[cfg(test)]
mod tests;
