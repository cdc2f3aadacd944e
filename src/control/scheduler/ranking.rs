//! A ranking of the nodes for a run of equivalent pods, so that each finds its node without a scan of all nodes.
//!
//! ```text
//!   sorts: nodes that differ only in capacity and usage ──the best of each──▶ comparing plugins ──▶ the best of all
//!     ▲
//!     └── a node that gains or loses a pod is reinserted
//! ```
//! Pure. Returns the node that a full scan would choose, or none, in which case the caller scans. This relies on each
//! plugin's [`Bearing`], and tests compare both methods for every pod that they place. Code that changes what a plugin
//! reads from the snapshot must call [`Ranking::touch`] for a change on one node, and [`Ranking::forget`] for any
//! other.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

use super::core::lean;
use super::plugins::{Bearing, Plugin, Sort};
use super::requests::PodInfo;
use super::state::{NodeIndex, Snapshot};

/// The number of consecutive equivalent pods after which ranking the nodes pays off.
const STREAK: u32 = 4;
/// With fewer nodes per sort than this, a full scan is as fast.
const NODES_OF_A_SORT: usize = 4;
/// Up to this many sorts are always ranked; in a small cluster it makes no difference.
const SORTS_ALWAYS: usize = 64;
/// The number of entries per node, including stale ones, at which the ranking is rebuilt.
const PLACES_OF_A_NODE: usize = 8;

#[derive(Debug, Default)]
pub struct Ranking {
    /// The last pod, and the length of the current run of equivalent pods.
    last: Option<PodInfo>,
    streak: u32,
    /// The affinity view that the ranking was built for; `None` if it is out of date.
    view: Option<u64>,
    sorts: HashMap<u64, BinaryHeap<Place>>,
    /// The number of entries that were inserted since the last rebuild.
    places: usize,
    /// By node.
    standings: Vec<Standing>,
    /// The nodes whose rank may have changed.
    touched: Vec<NodeIndex>,
    left: Vec<NodeIndex>,
    scores: Vec<i64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Standing {
    /// The score from the plugins that depend only on this node.
    score: i64,
    /// Entries with another age are stale.
    age: u32,
}

/// A node's entry within its sort. The greatest is the best, in the order of [`Snapshot::best`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    score: i64,
    pods: Reverse<u32>,
    number: Reverse<u32>,
    node: NodeIndex,
    age: u32,
}

impl Ranking {
    /// Invalidates the ranking after a change that affects more than single nodes.
    pub fn forget(&mut self) {
        self.view = None;
        self.touched.clear();
    }

    /// Reports that a node's pods or capacity have changed.
    pub fn touch(&mut self, node: NodeIndex) {
        if self.view.is_none() {
            return;
        }
        if self.touched.len() >= self.standings.len() {
            return self.forget();
        }
        self.touched.push(node);
    }

    /// The best node for a pod that has been prepared; `None` if a full scan is needed.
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

    /// Inserts the nodes in `left` that would accept the pod.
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

    /// Compares the best node of each sort. The other nodes of a sort cannot change the result.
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

/// The plugins that evaluate each node independently.
fn alone<'a>(rules: &'a [Plugin], snapshot: &'a Snapshot, pod: &'a PodInfo) -> impl Iterator<Item = &'a Plugin> {
    rules.iter().filter(move |plugin| matches!(plugin.bears(snapshot, pod), Bearing::Alone))
}

/// The plugins that compare nodes, each with its sort key.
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

/// Combines two keys into one. After a collision, a slightly worse node may be chosen, but never an unsuitable one.
pub fn mixed(one: u64, other: u64) -> u64 {
    (one.rotate_left(23) ^ other).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

#[cfg(test)]
mod tests;
