//! Advice on what would help a pod that fits nowhere.
//!
//! ```text
//!   each node ──all plugins──▶ its obstacles ──each one's remedy──▶ one step is enough: "uncordon a"
//!                                              └─ on no node ─▶ a new node, or two steps: "uncordon a and label a disk=ssd"
//! ```
//!
//! Advice is given only if following it would let the pod be scheduled. If the pod can run on only one node, the advice
//! names that node and all its obstacles, or states that it is gone. Pure. Part of the snapshot; the text for each
//! plugin is in [`super::plugins`].

use std::collections::BTreeMap;

use phalanx_pods::unschedulable::{ADVICE, AWAY_FROM_PEERS, TIE};

use super::fit::Causes;
use super::plugins::{Plugin, node_affinity, node_resources};
use super::requests::{Operator, PodInfo, Term};
use super::state::{NodeFacts, NodeIndex, Snapshot};

/// No advice is given for a node that more plugins than this reject.
const STEPS_MAX: u32 = 2;
/// The number of groups of equivalent pods whose advice is cached.
const ADVISED_MAX: usize = 16;
const HOSTNAME: &str = "kubernetes.io/hostname";

/// The obstacles that a new node would not have.
const TRANSIENT: Causes = Causes::UNSCHEDULABLE.with(Causes::TAINT).with(Causes::NOT_READY).with(Causes::PORTS);
/// The obstacles that a suitably configured new node would remove.
const LACKING: Causes = Causes::RESOURCES.with(Causes::LABELS).with(Causes::PEERS);

/// A node, and all plugins that reject it.
type Refused = (NodeIndex, Causes);

impl Snapshot {
    /// The advice for a pod that was just rejected, to follow the reasons. Equivalent pods get cached advice until
    /// something changes, because running all plugins on all nodes costs more than the rejection.
    pub fn advice(&mut self, pod: &PodInfo) -> String {
        // There is no way to predict what an embedding program's function would return for a changed node.
        if self.present == 0 || self.profiles.get(pod.profile).chooses() {
            return String::new();
        }
        if let Some((_, advice)) = self.promises.advised.iter().find(|(other, _)| other.is_like(pod)) {
            return advice.clone();
        }
        // Other pods may have been placed meanwhile.
        self.verdicts.classify(self.rules, &pod.constraints, &self.nodes);
        self.prepare(pod);
        let names = named(pod);
        let refused = self.refused(pod, names.as_deref());
        if refused.iter().any(|(_, by)| by.is_empty()) {
            // The pod fits by now, and will be placed on its next attempt.
            return String::new();
        }
        let tie = match names.as_deref() {
            Some([name]) => self.tie(pod, name, refused.first()),
            _ => String::new(),
        };
        let advice = format!("{tie}{}", self.help(pod, &refused));
        let advised = &mut self.promises.advised;
        if advised.len() >= ADVISED_MAX {
            advised.pop_front();
        }
        advised.push_back((pod.clone(), advice.clone()));
        advice
    }

    /// All nodes, or those with these names, each with all its obstacles.
    fn refused(&self, pod: &PodInfo, names: Option<&[&str]>) -> Vec<Refused> {
        let (class, rules) = (self.verdicts.of(pod), self.rules.all());
        let is_named = |facts: &NodeFacts, names: &[&str]| {
            let host = facts.labels.get(HOSTNAME).map(String::as_str);
            names.iter().any(|name| **name == *facts.name || Some(*name) == host)
        };
        let is_candidate = |facts: &NodeFacts| facts.present && names.is_none_or(|names| is_named(facts, names));
        let mut refused: Vec<Refused> = Vec::new();
        for (node, facts) in (0..).zip(&self.nodes).filter(|(_, facts)| is_candidate(facts)) {
            let refuses = |plugin: &Plugin| plugin.admits.is_some_and(|admits| !admits(&pod.constraints, facts));
            let mut by = Causes::NONE;
            if !class.admits(node) {
                let places = (0..rules.len()).filter(|&place| refuses(&rules[place]));
                by = places.fold(by, |all, place| all.with(Causes::by(place)));
            }
            refused.push((node, by));
        }
        for (place, plugin) in rules.iter().enumerate() {
            let Some(filter) = plugin.filter else { continue };
            let mut left: Vec<NodeIndex> = refused.iter().map(|(node, _)| *node).collect();
            filter(self, pod, &mut left);
            // `left` and `refused` are in the same order.
            let mut left = left.into_iter().peekable();
            for (node, by) in &mut refused {
                if left.next_if(|next| *next == *node).is_none() {
                    *by = by.with(Causes::by(place));
                }
            }
        }
        refused
    }

    fn rejecting_plugins(&self, by: Causes) -> Vec<&'static Plugin> {
        let rules = self.rules.all().iter().enumerate();
        rules.filter(|(place, _)| by.meets(Causes::by(*place))).map(|(_, plugin)| plugin).collect()
    }

    /// Describes the only node that can take the pod, and its obstacles.
    fn tie(&self, pod: &PodInfo, name: &str, there: Option<&Refused>) -> String {
        let Some(&(node, by)) = there else {
            let placed = volumes_of(pod).iter().zip(&pod.volumes.placed);
            let lost = placed.filter(|(terms, _)| names_of(terms).is_some_and(|names| names == [name]));
            let claims: Vec<&str> = lost.map(|(_, claim)| claim.as_str()).collect();
            let (has, claims, begin) = match claims.as_slice() {
                [] => return format!("{TIE}{name}, which is not in the cluster."),
                [claim] => ("its volume", format!("claim {claim}"), "an empty volume"),
                [others @ .., last] => {
                    ("its volumes", format!("claims {} and {last}", others.join(", ")), "empty volumes")
                }
            };
            return format!(
                "{TIE}{name}, which has {has} and is not in the cluster.{ADVICE}join a \
                 machine with that disk as {name}, or delete the {claims} and the pod to begin with {begin}."
            );
        };
        let mut reasons = Vec::new();
        for plugin in self.rejecting_plugins(by) {
            (plugin.explain)(self, pod, node, &mut |reason| reasons.push(reason.to_owned()));
        }
        format!("{TIE}{}: {}.", self.node_name(node), reasons.join("; "))
    }

    fn help(&self, pod: &PodInfo, refused: &[Refused]) -> String {
        // If no node's program can run the pod, no change to a node would help.
        if let Some(remedy) = self.tasks.remedy(pod, refused.iter().map(|(node, _)| *node)) {
            return format!("{ADVICE}{remedy}.");
        }
        let mut alike: BTreeMap<Causes, Vec<NodeIndex>> = BTreeMap::new();
        for &(node, by) in refused {
            alike.entry(by).or_default().push(node);
        }
        let options = alike.into_iter().filter_map(|(by, nodes)| self.steps_for(pod, by, nodes));
        let (short, long): (Vec<_>, Vec<_>) = options.partition(|steps| steps.len() == 1);
        let mut remedies = short.concat();
        if remedies.is_empty() {
            remedies.extend(self.new_node(pod, refused));
            remedies.extend(long.first().map(|steps| steps.join(" and ")));
        }
        match remedies.is_empty() {
            true => String::new(),
            false => format!("{ADVICE}{}.", remedies.join(", or ")),
        }
    }

    /// The steps after which one of these nodes accepts the pod. The same plugins reject all of them.
    fn steps_for(&self, pod: &PodInfo, by: Causes, mut nodes: Vec<NodeIndex>) -> Option<Vec<String>> {
        if by.is_empty() || by.count() > STEPS_MAX {
            return None;
        }
        let rules = self.rejecting_plugins(by);
        let ask = |nodes: &mut Vec<NodeIndex>| -> Option<Vec<String>> {
            rules.iter().map(|plugin| (plugin.remedy)(self, pod, nodes)).collect()
        };
        let steps = ask(&mut nodes)?;
        if steps.len() == 1 {
            return Some(steps);
        }
        // All steps must apply to the same node: the first that every plugin's remedy has kept.
        nodes.truncate(1);
        ask(&mut nodes)
    }

    /// Advice to add a node like an existing one, plus what the pod lacks there.
    fn new_node(&self, pod: &PodInfo, refused: &[Refused]) -> Option<String> {
        let (constraints, view) = (&pod.constraints, &self.crowd.view);
        // A new node would have another name, no access to the pod's volumes, and none of the pods that it must be
        // near.
        if named(pod).is_some() || !constraints.volumes.is_empty() || !pod.peer.near.is_empty() {
            return None;
        }
        let is_template = |(_, by): &&Refused| by.meets(LACKING) && by.is_within(LACKING.with(TRANSIENT));
        let &(node, by) = refused.iter().find(is_template)?;
        let has_peer_conflict = by.meets(Causes::PEERS);
        // The existing node must satisfy the requirements that the advice cannot describe.
        let has_other_needs = !constraints.needs.is_empty()
            || !constraints.notes.is_empty()
            || view.is_bound()
            || view.even.iter().any(|even| even.required);
        let mut what = "add a node".to_owned();
        if has_other_needs && !has_peer_conflict {
            what.push_str(&format!(" like {}", self.node_name(node)));
        }
        let mut asked = node_affinity::asked(constraints);
        asked.extend(node_resources::asked(&pod.requests));
        if !asked.is_empty() {
            what.push_str(&format!(" with {}", asked.join(" and ")));
        }
        if has_peer_conflict {
            what.push_str(AWAY_FROM_PEERS);
        }
        Some(what)
    }
}

/// The sorted names of the only nodes that can take a pod, if the pod or one of its volumes names them.
fn named(pod: &PodInfo) -> Option<Vec<&str>> {
    let constraints = &pod.constraints;
    let selector = constraints.node_selector.iter().filter(|(key, _)| key == HOSTNAME);
    let listed = constraints.required.iter().chain(volumes_of(pod)).filter_map(|terms| names_of(terms));
    selector.map(|(_, name)| vec![name.as_str()]).chain(listed).min_by_key(Vec::len)
}

/// Whether only this node can take the pod.
pub fn is_tied(pod: &PodInfo, node: &str) -> bool {
    named(pod).is_some_and(|names| names == [node])
}

/// The node affinity of a pod's bound volumes. Unbound claims may still get a volume elsewhere.
fn volumes_of(pod: &PodInfo) -> &[Vec<Term>] {
    let volumes = &pod.constraints.volumes;
    &volumes[..volumes.len().saturating_sub(pod.volumes.open)]
}

/// The sorted node names that these alternatives allow, if each of them names nodes.
fn names_of(terms: &[Term]) -> Option<Vec<&str>> {
    let names: Option<Vec<&[String]>> = terms.iter().map(names_in).collect();
    let mut names: Vec<&str> = names?.into_iter().flatten().map(String::as_str).collect();
    names.sort();
    names.dedup();
    Some(names)
}

/// The node names that a term allows, if it names any.
fn names_in(term: &Term) -> Option<&[String]> {
    let hosts = term.labels.iter().filter(|want| want.key == HOSTNAME);
    term.fields.iter().chain(hosts).find(|want| want.operator == Operator::In).map(|want| want.values.as_slice())
}

#[cfg(test)]
mod tests;
