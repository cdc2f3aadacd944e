//! The scheduler's plugins, one per file, and the list of them. All are pure.
//!
//! To add a plugin, add a file with a `PLUGIN` constant, and list it in [`PLUGINS`]. Its fields define:
//! - *Which nodes it rejects.* `admits` decides by a node's static properties, and is cached. `filter` decides by what
//!   runs on the node; it runs for every pod and gets all remaining nodes, so keep it a loop over arrays.
//! - *Which nodes it prefers.* `leans` is the static, cached score; `score` is the dynamic one, for all nodes at once.
//! - *How its results depend on other nodes.* `bearing` lets [`crate::ranking`] avoid a scan of all nodes for
//!   equivalent pods. Every plugin with a `filter` or a weighted `score` needs it, and a test of the ranking fails
//!   otherwise.
//! - *Its failure message.* `explain` uses Kubernetes' message if the plugin exists there, because users search for it.
//! - *Its advice.* `remedy` is shown if nothing else blocks the pod; see [`super::remedies`].
//! - *Which events may help.* After an event that matches `eased_by`, a rejected pod is retried; otherwise only after
//!   minutes.
//! - *Its inputs.* Facts about pods are in `phalanx-pods`, and facts about nodes in [`NodeFacts`]. Anything that only
//!   this plugin needs is extracted as text by `pod_note` and `node_note`, into the notes of [`Constraints`] and
//!   [`NodeFacts`].
//!
//! A plugin that only scores rejects no node, so it needs no `explain`, `remedy` or `eased_by`.
//!
//! Plugins keep no state. One that counts running pods does so in the snapshot, as [`spread`] does in its `Groups` and
//! in the [`crate::affinity_index`]. Start from [`node_unschedulable`] for a static rule, or from [`node_ports`] for a
//! dynamic one.

pub mod balanced_allocation;
pub mod choice;
pub mod dynamic_resources;
pub mod image_locality;
pub mod inter_pod_affinity;
pub mod needs;
pub mod node_affinity;
pub mod node_ports;
pub mod node_resources;
pub mod node_unschedulable;
pub mod readiness;
pub mod runtime_class;
pub mod spread;
pub mod taint_toleration;
pub mod tasks;
pub mod volume_affinity;
pub mod volume_limits;
pub mod volume_restrictions;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Pod};

use super::fit::Causes;
use super::requests::{Constraints, PodInfo, Requests};
use super::state::{NodeFacts, NodeIndex, Snapshot};

/// All plugins. A rejection is attributed to the first plugin that rejects the node. Static rules come before dynamic
/// ones, each in the order of Kubernetes' filters.
pub const PLUGINS: &[Plugin] = &[
    node_unschedulable::PLUGIN,
    taint_toleration::PLUGIN,
    readiness::PLUGIN,
    node_affinity::PLUGIN,
    needs::PLUGIN,
    volume_affinity::PLUGIN,
    runtime_class::PLUGIN,
    tasks::PLUGIN,
    dynamic_resources::PLUGIN,
    node_ports::PLUGIN,
    node_resources::PLUGIN,
    volume_restrictions::PLUGIN,
    volume_limits::PLUGIN,
    spread::PLUGIN,
    inter_pod_affinity::PLUGIN,
    image_locality::PLUGIN,
    balanced_allocation::PLUGIN,
    choice::PLUGIN,
];

/// Receives a reason why a node is rejected. In the message it follows a number of nodes.
pub type Say<'a> = &'a mut dyn FnMut(&str);

/// Removes the unsuitable nodes from the list.
pub type Filter = fn(&Snapshot, &PodInfo, &mut Vec<NodeIndex>);
/// Adds to the scores of nodes, with the plugin's weight in the pod's profile.
pub type Score = fn(&Snapshot, &PodInfo, i64, &[NodeIndex], &mut [i64]);

/// Returns advice on what would help, and removes from the list the nodes where it would not.
pub type Remedy = fn(&Snapshot, &PodInfo, &mut Vec<NodeIndex>) -> Option<String>;

/// A key that is equal for nodes that a plugin treats alike. It changes only with the node's own properties and pods.
pub type Sort = fn(&Snapshot, &PodInfo, NodeIndex) -> u64;

/// How a plugin's `filter` and `score` for one node depend on other nodes. [`crate::ranking`] uses this to avoid a scan
/// of all nodes.
#[derive(Clone, Copy, Debug)]
pub enum Bearing {
    /// Not at all: the result changes only with the node's own properties and pods.
    Alone,
    /// The result is the same for all nodes with one key, however many of them are in the list.
    Sorts(Sort),
    /// In ways that require a scan of all nodes.
    All,
}

impl Bearing {
    /// For plugins that depend only on the node itself, and on the preemption reservations there.
    fn unless_promised(snapshot: &Snapshot, _: &PodInfo) -> Bearing {
        if snapshot.promises.is_empty() { Bearing::Alone } else { Bearing::All }
    }
}

/// One scheduling rule. Fields that it does not need come from [`Plugin::SILENT`].
#[derive(Clone, Copy, Debug)]
pub struct Plugin {
    /// The plugin's name in Kubernetes, if it exists there.
    pub name: &'static str,
    /// Whether a node's static properties admit a pod.
    pub admits: Option<fn(&Constraints, &NodeFacts) -> bool>,
    /// A node's static score; negative to avoid it. The unit is arbitrary: the strongest among the remaining nodes
    /// counts 100 times `weight`.
    pub leans: Option<fn(&Constraints, &NodeFacts) -> i64>,
    /// Precomputes what `filter` and `score` need.
    pub prepare: Option<fn(&mut Snapshot, &PodInfo)>,
    /// Removes the nodes whose running pods leave no place for this pod.
    pub filter: Option<Filter>,
    /// Adds 0 to 100 times `weight` to the score of each remaining node. The scores are in the order of the nodes.
    pub score: Option<Score>,
    /// The default weight, as in Kubernetes' default profile; 0 for a plugin that scores only if a profile enables it.
    pub weight: i64,
    /// How `filter` and `score` depend on other nodes for this pod. The default causes a scan of all nodes for every
    /// pod.
    pub bearing: fn(&Snapshot, &PodInfo) -> Bearing,
    /// Reports the reasons why this plugin rejects the node, if it does. Use `node(s) ` and a verb in the past tense,
    /// as in `node(s) had no GPU`, which `phalanx why` turns into a sentence. It quotes other unknown messages.
    pub explain: fn(&Snapshot, &PodInfo, NodeIndex, Say<'_>),
    /// What a user could do so that this plugin admits the pod to one of these rejected nodes, such as "uncordon n1".
    /// Removes the nodes where that would not help. The text follows "What would help:".
    pub remedy: Remedy,
    /// Whether a pod that this plugin rejected may fit after this event.
    pub eased_by: fn(&Event<'_>) -> bool,
    /// Extracts what the plugin needs from a pod, beyond the fields of [`Constraints`]. Pods with different notes share
    /// no cached verdicts, so avoid values that are unique to a pod, such as its name.
    pub pod_note: fn(&Pod) -> Option<String>,
    /// Extracts what the plugin needs from a node, beyond the fields of [`NodeFacts`].
    pub node_note: fn(&Node) -> Option<String>,
}

impl Plugin {
    /// Admits every pod to every node and prefers none.
    pub const SILENT: Plugin = Plugin {
        name: "",
        admits: None,
        leans: None,
        prepare: None,
        filter: None,
        score: None,
        weight: 1,
        bearing: |_, _| Bearing::All,
        explain: |_, _, _, _| {},
        remedy: |_, _, _| None,
        eased_by: |_| false,
        pod_note: |_| None,
        node_note: |_| None,
    };

    /// Like `bearing`, but also covers plugins without a `filter` or `score`, or whose score has no weight for this
    /// pod.
    pub fn bears(&self, snapshot: &Snapshot, pod: &PodInfo) -> Bearing {
        let scores = || self.score.is_some() && snapshot.profiles.get(pod.profile).weight(self) != 0;
        match self.filter.is_some() || scores() {
            true => (self.bearing)(snapshot, pod),
            false => Bearing::Alone,
        }
    }
}

/// A cluster change that may help a rejected pod. A new or returning node helps every pod, and needs no event.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    Node {
        before: &'a NodeFacts,
        now: &'a NodeFacts,
        /// The node has more of some resource than before.
        grown: bool,
    },
    /// A pod with these requests was deleted or has finished.
    PodGone(&'a Requests),
    /// A pod was bound, or has changed in a way that other pods' constraints can see.
    PodCame,
    /// A node was deleted, and perhaps with it a topology domain.
    NodeGone,
    /// The labels of a namespace have changed.
    Namespace,
}

/// Describes nodes: the name of a single one, or else their number.
fn one_of(snapshot: &Snapshot, nodes: &[NodeIndex]) -> String {
    match nodes {
        [node] => snapshot.node_name(*node).to_string(),
        _ => format!("one of {} nodes", nodes.len()),
    }
}

/// The plugins that a snapshot uses: all of them, except in tests.
#[derive(Clone, Copy, Debug)]
pub struct Rules(&'static [Plugin]);

impl Default for Rules {
    fn default() -> Rules {
        Rules(PLUGINS)
    }
}

impl Rules {
    #[cfg(test)]
    pub(super) fn only(plugins: &'static [Plugin]) -> Rules {
        Rules(plugins)
    }

    pub(super) fn all(self) -> &'static [Plugin] {
        self.0
    }

    pub(super) fn notes(self, read: impl Fn(&Plugin) -> Option<String>) -> BTreeMap<&'static str, String> {
        self.0.iter().filter_map(|plugin| Some((plugin.name, read(plugin)?))).collect()
    }

    pub(super) fn eased_by(self, event: &Event<'_>) -> Causes {
        let eased = self.0.iter().enumerate().filter(|(_, plugin)| (plugin.eased_by)(event));
        eased.fold(Causes::NONE, |all, (place, _)| all.with(Causes::by(place)))
    }
}
