//! Keeps a line from promising more than its workload declares that it needs: a disruption budget, the majority of a
//! StatefulSet, and the services in its `depends_on`. Pure.
//!
//! A declaration does not prove an outage. So a line gets the time until the need is met again, or else is unknown.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use phalanx_api::{LabelSelector, disruption};
use phalanx_pods::{is_active, node_name};
use serde_json::json;

use crate::cluster::{Cluster, ReplicaId, key};
use crate::dependencies::{Dependencies, Preempted};
use crate::report::worsen;
use crate::scenario::Scenario;
use crate::timing::probe_delay;
use crate::{Cause, Line, Outcome, Remedy, Subject};

/// How many stopped workloads a line names. All have lines of their own.
const NAMED_MAX: usize = 5;

/// How long each replica is missing that a machine's loss stops.
pub type Stopped = BTreeMap<ReplicaId, Outcome>;

/// What the workloads of a cluster declare that they need.
#[derive(Default)]
pub struct Needs {
    groups: Vec<Group>,
    /// Indexes of `groups`.
    groups_of: HashMap<ReplicaId, Vec<usize>>,
    dependencies: Dependencies,
}

/// Replicas of which a number must serve.
struct Group {
    /// `None` for the majority of a StatefulSet.
    budget: Option<String>,
    members: Vec<ReplicaId>,
    size: usize,
    needed: usize,
}

impl Needs {
    pub fn new(cluster: &Cluster<'_>) -> Self {
        let mut needs = Self { dependencies: Dependencies::new(cluster), ..Self::default() };
        let mut by_namespace: HashMap<&str, Vec<ReplicaId>> = HashMap::new();
        for (id, replica) in cluster.replicas.iter().enumerate() {
            by_namespace.entry(replica.workload.namespace.as_str()).or_default().push(id);
        }

        let unscheduled = cluster.facts.pods.iter().filter(|pod| is_active(pod) && node_name(pod).is_none());
        let unscheduled: Vec<&Pod> = unscheduled.map(|pod| &**pod).collect();

        for budget in &cluster.facts.budgets {
            let candidates = by_namespace.get(key(&budget.metadata).0).map_or(&[][..], Vec::as_slice);
            if let Some(group) = Group::of_budget(cluster, budget, candidates, &unscheduled) {
                needs.add(group);
            }
        }

        for (workload, members) in &cluster.workloads {
            let size = cluster.wanted(workload);
            if workload.kind == "StatefulSet" && size > 1 {
                // Exactly half is no majority, but is enough for a set whose owner has stated a budget instead.
                let has_budget = needs.groups_of.get(&members[0]).into_iter().flatten().any(|index| {
                    // One that it shares with other workloads states nothing about the set.
                    needs.groups[*index].members == *members
                });
                let needed = if has_budget { size.div_ceil(2) } else { size / 2 + 1 };
                needs.add(Group { budget: None, members: members.clone(), size, needed });
            }
        }
        needs
    }

    /// Worsens or adds the lines of the workloads whose needs a machine's loss leaves unmet.
    pub fn apply(
        &self,
        scenario: &Scenario<'_>,
        stopped: &Stopped,
        preempted: &Preempted,
        lines: Vec<Line>,
    ) -> Vec<Line> {
        let cluster = scenario.cluster;
        let (mut workloads, others): (Vec<Line>, Vec<Line>) = lines
            .into_iter()
            .partition(|line| cluster.workloads.contains_key(&line.subject) || cluster.unready.contains(&line.subject));

        let affected: BTreeSet<_> = stopped.keys().filter_map(|id| self.groups_of.get(id)).flatten().collect();
        for index in affected {
            for line in self.groups[*index].lines(scenario, stopped) {
                worsen(&mut workloads, line);
            }
        }

        self.dependencies.apply(scenario, preempted, &mut workloads, &others);

        name_stopped(cluster, &mut workloads);
        workloads.extend(others);
        workloads
    }

    fn add(&mut self, group: Group) {
        for id in &group.members {
            self.groups_of.entry(*id).or_default().push(self.groups.len());
        }
        self.groups.push(group);
    }
}

impl Group {
    fn of_budget(
        cluster: &Cluster<'_>,
        budget: &PodDisruptionBudget,
        candidates: &[ReplicaId],
        unscheduled: &[&Pod],
    ) -> Option<Self> {
        let object = json!({"spec": budget.spec});
        let selector = LabelSelector::from_object(&object["spec"]["selector"]).ok()?;
        let no_labels = BTreeMap::new();
        let is_selected = |pod: &Pod| {
            pod.metadata.namespace == budget.metadata.namespace
                && selector.matches_map(pod.metadata.labels.as_ref().unwrap_or(&no_labels))
        };
        let members: Vec<ReplicaId> =
            candidates.iter().copied().filter(|id| is_selected(cluster.replicas[*id].pod)).collect();

        // A budget also expects the replicas of a workload that has no pod on a node.
        let mut workloads: BTreeSet<_> = members.iter().map(|id| cluster.replicas[*id].workload.clone()).collect();
        workloads.extend(unscheduled.iter().filter(|pod| is_selected(pod)).map(|pod| cluster.workload_of(pod)));
        let scale: usize = workloads.iter().map(|workload| cluster.wanted(workload)).sum();
        let count = disruption::count(&object, [], i64::try_from(scale).ok()?, cluster.facts.now);

        Some(Self {
            budget: Some(key(&budget.metadata).1.to_owned()),
            size: if disruption::needs_scale(&object) { scale } else { members.len() },
            needed: usize::try_from(count.desired).ok()?,
            members,
        })
    }

    /// Returns a line for each of its workloads, unless enough replicas remain.
    fn lines(&self, scenario: &Scenario<'_>, stopped: &Stopped) -> Vec<Line> {
        let replicas = &scenario.cluster.replicas;
        let serving = || self.members.iter().filter(|id| replicas[**id].is_serving);
        let remaining = serving().filter(|id| !stopped.contains_key(*id)).count();
        let mut returns: Vec<Outcome> = serving().filter_map(|id| stopped.get(id).copied()).collect();
        if remaining >= self.needed || returns.is_empty() {
            return Vec::new();
        }

        returns.sort();
        let met_again = returns.get(self.needed - remaining - 1).copied().unwrap_or(Outcome::Unknown);
        let (outcome, cause, need) = match &self.budget {
            Some(name) => (met_again.min(Outcome::Unknown), Cause::Budget, format!("the disruption budget {name}")),
            // New members may be unable to join without a majority.
            None => (Outcome::Unknown, Cause::Majority, "a majority".to_owned()),
        };
        let verb = if remaining == 1 { "remains" } else { "remain" };
        let reason = format!("{remaining} of {} replicas {verb}, but {need} needs {}", self.size, self.needed);

        let workloads: BTreeSet<_> = self.members.iter().map(|id| &replicas[*id].workload).collect();
        let remedy = self.remedy(serving().count());
        let line = |workload: &Subject| Line::new(workload, outcome, cause, reason.as_str()).remedied(remedy.clone());
        workloads.into_iter().map(line).collect()
    }

    fn remedy(&self, serving: usize) -> Remedy {
        Remedy::manual(match (serving.saturating_sub(self.needed), &self.budget) {
            (0, _) if serving < self.size => "get all its replicas Ready".to_owned(),
            (0, Some(name)) => format!("change the disruption budget {name} or the replicas, so that it allows a loss"),
            (0, None) => "add a replica on another node, or state in a disruption budget that one is enough".to_owned(),
            (spare, _) => format!("spread its replicas, so that no node has more than {spare}"),
        })
    }
}

/// With `OrderedReady`, a StatefulSet replaces a pod only once all pods with lower ordinals are available.
pub fn in_order(cluster: &Cluster<'_>, stopped: &Stopped) -> Stopped {
    let mut delayed = stopped.clone();
    let workloads: BTreeSet<_> = stopped.keys().map(|id| &cluster.replicas[*id].workload).collect();

    for workload in workloads {
        let spec = cluster.stateful_set(workload).and_then(|set| set.spec.as_ref());
        let Some(spec) = spec.filter(|spec| spec.pod_management_policy.as_deref() != Some("Parallel")) else {
            continue;
        };
        let min_ready_seconds = u64::try_from(spec.min_ready_seconds.unwrap_or(0)).unwrap_or(0);

        // The names differ only in their ordinals.
        let mut members = cluster.workloads[workload].clone();
        members.sort_by_key(|id| {
            let (_, name) = key(&cluster.replicas[*id].pod.metadata);
            (name.len(), name)
        });

        // A pod that has no node may have any ordinal.
        let is_complete = members.len() >= cluster.wanted(workload);
        let mut previous = if is_complete { Outcome::KeepsServing } else { Outcome::Unknown };
        for id in members {
            let replica = &cluster.replicas[id];
            if let Some(outcome) = delayed.get_mut(&id) {
                if let Outcome::DownFor { seconds } = &mut previous {
                    *seconds += min_ready_seconds + probe_delay(replica.pod).as_secs();
                }
                previous = previous.max(*outcome);
                *outcome = previous;
            }
            if !replica.is_serving {
                previous = previous.max(Outcome::Unknown);
            }
        }
    }
    delayed
}

/// Most dependencies are not declared, so a workload that keeps serving names the neighbors that do not.
fn name_stopped(cluster: &Cluster<'_>, lines: &mut [Line]) {
    let mut stopped: HashMap<String, BTreeSet<String>> = HashMap::new();
    for Line { subject, outcome, .. } in lines.iter() {
        if *outcome != Outcome::KeepsServing && !cluster.unready.contains(subject) {
            stopped.entry(subject.namespace.clone()).or_default().insert(subject.name.clone());
        }
    }

    for line in lines.iter_mut().filter(|line| line.outcome == Outcome::KeepsServing) {
        let Some(all) = stopped.get(&line.subject.namespace) else { continue };
        let mut names: Vec<String> = all.iter().take(NAMED_MAX).cloned().collect();
        if all.len() > NAMED_MAX {
            names.push(format!("{} more", all.len() - NAMED_MAX));
        }

        let last = names.pop().unwrap_or_default();
        let listed = if names.is_empty() { last } else { format!("{} or {last}", names.join(", ")) };
        line.reason = format!("{}; fails if it needs {listed}", line.reason);
    }
}
