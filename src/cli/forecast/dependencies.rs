//! Passes outages on to the Compose services that name the stopped ones in their `depends_on`. Pure.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use phalanx_api::meta::COMPOSE_PROJECT;
use phalanx_compose::live::Dependency;
use serde_json::json;

use crate::cluster::{Cluster, ReplicaId, label};
use crate::report::worsen;
use crate::scenario::Scenario;
use crate::timing::probe_lag;
use crate::{Cause, Line, Outcome, Remedy, Subject};

/// A dependency with this condition has done its work before its dependents start.
const COMPLETED: &str = "service_completed_successfully";

/// When each replica stops that is preempted by a replacement. All others stop with the machine.
pub type Preempted = BTreeMap<ReplicaId, Duration>;

/// The length in seconds of each outage of a subject, by its start. Those that start together overlap.
type Outages = BTreeMap<Duration, u64>;

#[derive(Default)]
pub struct Dependencies {
    /// The workloads that depend on each name, by namespace.
    dependents: HashMap<String, HashMap<String, Vec<Dependent>>>,
}

struct Dependent {
    workload: Subject,
    /// False if its `depends_on` could not be read, and so may name any service of its project.
    is_declared: bool,
}

impl Dependencies {
    pub fn new(cluster: &Cluster<'_>) -> Self {
        let mut all = Self::default();
        let project = |workload: &Subject| {
            let replica = &cluster.replicas[*cluster.workloads[workload].first()?];
            label(&replica.pod.metadata, COMPOSE_PROJECT)
        };

        for workload in cluster.workloads.keys() {
            if let Some(metadata) = cluster.metadata(workload) {
                for dependency in Dependency::all_of(&json!({"metadata": {"annotations": metadata.annotations}})) {
                    if dependency.is_required && dependency.condition != COMPLETED {
                        all.add(&dependency.service, Dependent { workload: workload.clone(), is_declared: true });
                    }
                }
            } else if workload.kind == "DaemonSet" && project(workload).is_some() {
                let others = cluster.workloads.keys().filter(|other| other.namespace == workload.namespace);
                for other in others.filter(|other| *other != workload && project(other) == project(workload)) {
                    all.add(&other.name, Dependent { workload: workload.clone(), is_declared: false });
                }
            }
        }
        all
    }

    /// Worsens or adds the lines of the workloads that depend on a subject of `workloads` or `others`.
    pub fn apply(&self, scenario: &Scenario<'_>, preempted: &Preempted, workloads: &mut Vec<Line>, others: &[Line]) {
        let stopped = workloads.iter().chain(others).filter(|line| line.outcome != Outcome::KeepsServing);
        let mut causes: BTreeMap<Subject, Line> = stopped.map(|line| (line.subject.clone(), line.clone())).collect();
        let own: HashMap<Subject, Outages> =
            causes.values().map(|line| (line.subject.clone(), outages_of(scenario.cluster, preempted, line))).collect();
        let mut outages = own.clone();

        // Each round follows one link. No chain is longer than this, and a cycle must not add up forever.
        for _ in 0..scenario.cluster.workloads.len() {
            for cause in std::mem::take(&mut causes).into_values() {
                for dependent in self.dependents_of(&cause.subject) {
                    let workload = &dependent.workload;
                    let line = match cause.outcome {
                        _ if !dependent.is_declared => unread(workload, &cause),
                        Outcome::DownFor { .. } => {
                            let seconds = pass_on(scenario, &mut outages, &cause, workload, own.contains_key(workload));
                            inherited(scenario, workload, Outcome::DownFor { seconds }, &cause)
                        }
                        _ => inherited(scenario, workload, Outcome::Unknown, &cause),
                    };

                    if worsen(workloads, line.clone()) {
                        causes.insert(workload.clone(), line);
                    }
                }
            }
        }
    }

    fn add(&mut self, name: &str, dependent: Dependent) {
        let names = self.dependents.entry(dependent.workload.namespace.clone()).or_default();
        names.entry(name.to_owned()).or_default().push(dependent);
    }

    fn dependents_of(&self, subject: &Subject) -> &[Dependent] {
        let dependents = self.dependents.get(&subject.namespace).and_then(|names| names.get(&subject.name));
        dependents.map_or(&[], Vec::as_slice)
    }
}

fn outages_of(cluster: &Cluster<'_>, preempted: &Preempted, line: &Line) -> Outages {
    let Outcome::DownFor { seconds } = line.outcome else { return Outages::new() };
    let replicas = cluster.workloads.get(&line.subject).into_iter().flatten();
    let start = replicas.filter_map(|id| preempted.get(id)).max().copied().unwrap_or_default();

    Outages::from([(start, seconds)])
}

/// Adds the outages of a dependency to those of a workload, and returns their sum.
fn pass_on(
    scenario: &Scenario<'_>,
    outages: &mut HashMap<Subject, Outages>,
    cause: &Line,
    workload: &Subject,
    is_replaced: bool,
) -> u64 {
    let cluster = scenario.cluster;
    let passed = outages.get(&cause.subject).cloned().unwrap_or_default();
    let own = outages.entry(workload.clone()).or_default();

    for (start, seconds) in passed {
        let lags =
            cluster.workloads[workload].iter().map(|id| probe_lag(cluster.replicas[*id].pod, seconds, is_replaced));
        let length = own.entry(start).or_default();
        *length = seconds.saturating_add(lags.max().unwrap_or(0)).max(*length);
    }
    own.values().copied().fold(0, u64::saturating_add)
}

fn inherited(scenario: &Scenario<'_>, workload: &Subject, outcome: Outcome, cause: &Line) -> Line {
    let subject = &cause.subject;
    let state = match cause.outcome {
        Outcome::Unknown => "may be down".to_owned(),
        other if outcome > other => format!("is {}, and the delays add up", other.text(scenario.name)),
        other => format!("is {}", other.text(scenario.name)),
    };
    let remedy = cause.remedy.as_ref().map(|_| Remedy::manual(format!("follow the remedy for {subject}")));

    Line::new(workload, outcome, Cause::Dependency, format!("it depends on {subject}, which {state}")).remedied(remedy)
}

fn unread(workload: &Subject, cause: &Line) -> Line {
    let reason = format!("it may depend on {}, but you may not read its depends_on", cause.subject);
    Line::new(workload, Outcome::Unknown, Cause::NotSeen, reason)
        .remedied(Remedy::manual("get the permission to list daemonsets"))
}
