//! The rules of placing, one file each, and the list of them.
//!
//! A new rule is a file here with a `PLUGIN`, and its line in [`PLUGINS`]. The file says all there is to say of the rule:
//! - *which nodes it refuses*: by `admits`, where a node's description decides, which is remembered; by `filter`, where what
//!   runs there does. `filter` gets the list of all nodes that are left, and is a loop over arrays: it runs for every pod.
//! - *which nodes it prefers*: by `leans` (description, remembered) or `score` (what runs there, the whole list at once).
//! - *how it compares nodes*: `bearing`, which spares a look at all nodes for each of many pods that are alike. Every rule with a `filter`, or a `score` that
//!   has a weight, needs it: one without has all nodes looked at for each pod, and fails a test of [`crate::ranking`].
//! - *in which words it refuses*: `explain`, in Kubernetes' where it has the rule. They are what users search for.
//! - *what would help*, in words for people: `remedy`. It is named where nothing else is in the way: see [`super::remedies`].
//! - *what may help*: `eased_by`. A pod that was refused is tried again after such an event, and else only after minutes.
//! - *what it must know*: facts about pods are in `phalanx-pods`, those about nodes in [`NodeFacts`]. What nobody else wants
//!   to know is read by `pod_note` and `node_note`, as text, and found among the notes of [`Constraints`] and [`NodeFacts`].
//!
//! A rule that only prefers refuses nobody, so it has no words, remedy or event: `explain`, `remedy` and `eased_by` are for what `admits` or `filter`
//! takes away.
//!
//! Rules are pure and keep nothing; one that counts what runs does so in the snapshot, as [`spread`] does in its `Groups` and in the
//! [`crate::affinity_index`].
//! Copy [`node_unschedulable`] for a description, [`node_ports`] for what runs. Called by [`super::core`] only.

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
pub mod volume_affinity;
pub mod volume_limits;
pub mod volume_restrictions;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Pod};

use super::fit::Causes;
use super::requests::{Constraints, PodInfo, Requests};
use super::state::{NodeFacts, NodeIndex, Snapshot};

/// All rules. A node counts for the first that refuses it: descriptions come before what runs there, and both in the order in
/// which Kubernetes runs its filters.
pub const PLUGINS: &[Plugin] = &[
    node_unschedulable::PLUGIN,
    taint_toleration::PLUGIN,
    readiness::PLUGIN,
    node_affinity::PLUGIN,
    needs::PLUGIN,
    volume_affinity::PLUGIN,
    runtime_class::PLUGIN,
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

/// Takes a reason why a node is refused, to be read after a number of nodes.
pub type Say<'a> = &'a mut dyn FnMut(&str);

/// Takes nodes off the list.
pub type Filter = fn(&Snapshot, &PodInfo, &mut Vec<NodeIndex>);
/// Adds to the scores of nodes, with the weight that the pod's profile gives the rule.
pub type Score = fn(&Snapshot, &PodInfo, i64, &[NodeIndex], &mut [i64]);

/// Finds words for what would help, and takes the other nodes off the list.
pub type Remedy = fn(&Snapshot, &PodInfo, &mut Vec<NodeIndex>) -> Option<String>;

/// The same number for nodes that are the same to a rule. It changes only with what the node itself has and runs.
pub type Sort = fn(&Snapshot, &PodInfo, NodeIndex) -> u64;

/// How far what a rule's `filter` and `score` say of a node depends on other nodes. See [`crate::ranking`], which looks at all of them no more where
/// the rules allow it.
#[derive(Clone, Copy, Debug)]
pub enum Bearing {
    /// Not at all: it changes only with what the node itself has and runs.
    Alone,
    /// They say the same of nodes of one sort, however many of them are on the list.
    Sorts(Sort),
    /// In ways that only a look at all of them shows.
    All,
}

impl Bearing {
    /// Of rules that look at the node alone, and at what is promised there.
    fn unless_promised(snapshot: &Snapshot, _: &PodInfo) -> Bearing {
        if snapshot.promises.is_empty() { Bearing::Alone } else { Bearing::All }
    }
}

/// One rule of placing. What it has nothing to say about it leaves as in [`Plugin::SILENT`].
#[derive(Clone, Copy, Debug)]
pub struct Plugin {
    /// Kubernetes' name for it, or ours where Kubernetes has no such rule.
    pub name: &'static str,
    /// Whether a node will do for a pod, by its description alone.
    pub admits: Option<fn(&Constraints, &NodeFacts) -> bool>,
    /// How much a node is preferred for its description, or, below 0, avoided. Any unit: the strongest among the nodes that
    /// are left counts 100 times `weight`.
    pub leans: Option<fn(&Constraints, &NodeFacts) -> i64>,
    /// Counts what `filter` and `score` are going to look at.
    pub prepare: Option<fn(&mut Snapshot, &PodInfo)>,
    /// Takes those nodes off the list where what runs leaves no place for the pod.
    pub filter: Option<Filter>,
    /// Adds to the scores of the nodes that are left, which are in step with them: 0 to 100 times `weight` each.
    pub score: Option<Score>,
    /// As in Kubernetes' default profile, or 0 for a rule that only counts where a profile enables it. Another profile may have another one.
    pub weight: i64,
    /// How `filter` and `score` compare nodes for this pod now. A rule that says nothing is asked about all nodes for every pod.
    pub bearing: fn(&Snapshot, &PodInfo) -> Bearing,
    /// Says why this rule refuses the pod this node, one reason or several; nothing where it does not. `phalanx why` makes a sentence of `node(s) ` and a
    /// verb in the past tense, as in `node(s) had no lift`. Of other words that it does not know it makes "refuses it (...)".
    pub explain: fn(&Snapshot, &PodInfo, NodeIndex, Say<'_>),
    /// What people could do so that this rule, which refused all of these nodes, would let the pod to one of them: "uncordon n1". Those that this
    /// does not help are taken off the list. Read after "What would help:", among others.
    pub remedy: Remedy,
    /// Whether a pod that this rule refused may fit after this event.
    pub eased_by: fn(&Event<'_>) -> bool,
    /// What the rule must know of a pod and no field of [`Constraints`] says. Pods that are noted differently share no
    /// verdicts, so this is nothing that each pod has for itself, such as its name.
    pub pod_note: fn(&Pod) -> Option<String>,
    /// What the rule must know of a node and no field of [`NodeFacts`] says.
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

    /// As `bearing`, also for rules that neither filter nor score by what runs, or whose score has no weight for this pod.
    pub fn bears(&self, snapshot: &Snapshot, pod: &PodInfo) -> Bearing {
        let scores = || self.score.is_some() && snapshot.profiles.get(pod.profile).weight(self) != 0;
        match self.filter.is_some() || scores() {
            true => (self.bearing)(snapshot, pod),
            false => Bearing::Alone,
        }
    }
}

/// What happened in the cluster, as far as it may help a pod that was refused. A node that is new, or back, helps all.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    Node {
        before: &'a NodeFacts,
        now: &'a NodeFacts,
        /// It has more of a resource than before.
        grown: bool,
    },
    /// A pod that took this from its node is gone, or has ended.
    PodGone(&'a Requests),
    /// A pod has a node, or is another one to others than before.
    PodCame,
    /// A node is gone, and with it a place that others were compared with.
    NodeGone,
    /// A namespace has other labels.
    Namespace,
}

/// Nodes in words: the name of a single one, else how many.
fn one_of(snapshot: &Snapshot, nodes: &[NodeIndex]) -> String {
    match nodes {
        [node] => snapshot.node_name(*node).to_string(),
        _ => format!("one of {} nodes", nodes.len()),
    }
}

/// The plugins that a snapshot follows: all, except in tests.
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
